//! `quorate recover` for a spread cluster, in which no data directory has all shards.

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail};
use quorate_env::Env;
use quorate_replica::recovery::point_in_time::{
    self, MergedCopies, RecoverySource, RecoveryTarget, StoredCopies, StoredCopy,
};
use quorate_replica::recovery::restore::check_empty;
use serde_json::json;

use crate::cli;
use crate::restore::create_cluster;

const ADVICE: &str = "A copy lacks every write that other nodes acknowledged after its last entry. What to do:
- If nodes of the cluster still run, use QUORATE RECOVER there. The other shards keep serving.
- Otherwise name all surviving directories, and add --accept-loss --into NEW. NEW becomes the first node of a new cluster.
- If no copy of a shard has survived, also add --yes. The new cluster lacks the keys of that shard.";

/// The copies in a directory, if its node does not host all shards.
pub(super) fn if_incomplete(env: &Env, dir: &Path) -> Option<StoredCopies> {
    let copies = StoredCopies::find(env, &[dir.to_owned()]).ok()?;
    // A shard that is being created has no copy either, but it has no snapshot.
    let has_snapshot = |shard: usize| {
        env.disk.list(&dir.join(format!("shards/{shard}/snapshots"))).is_ok_and(|names| !names.is_empty())
    };
    (1..copies.0.len()).any(|shard| copies.0[shard].is_empty() && has_snapshot(shard)).then_some(copies)
}

pub(super) fn run(env: &Env, command: &cli::Recover, copies: StoredCopies) -> anyhow::Result<ExitCode> {
    if command.deletions {
        return super::print_deletions(
            &point_in_time::find_mass_deletions(env, RecoverySource::Nodes(copies))?,
            command.json,
        );
    }
    let mut lines = Vec::new();
    for (shard, copies) in copies.0.iter().enumerate() {
        let line = |StoredCopy { dir, last: (term, index), .. }: &StoredCopy| {
            format!("shard {shard:<4} term {term}, index {index} in {}", dir.display())
        };
        lines.extend(
            copies
                .iter()
                .map(line)
                .chain(copies.is_empty().then(|| format!("shard {shard:<4} NO COPY here"))),
        );
    }
    let as_json =
        |copy: &StoredCopy| json!({"dir": copy.dir, "last": {"term": copy.last.0, "index": copy.last.1}});
    let mut report = json!({"copies": copies.0.iter().map(|copies| copies.iter().map(as_json).collect()).collect::<Vec<Vec<_>>>()});
    if command.accept_loss {
        let into = command.into.as_deref().context(
            "nothing was changed: the cluster is spread. Name all \
             surviving directories, and an empty one with --into",
        )?;
        check_empty(env, into)?;
        let MergedCopies { state, kept, partial, lost } =
            copies.merge(env, command.before.map_or(RecoveryTarget::Newest, RecoveryTarget::Before))?;
        if let Some((shard, slots)) = lost.first().filter(|_| !command.yes) {
            bail!(
                "nothing was changed: no directory has a copy of shard {shard} (slots {slots}). Add the \
                 directory of a node that hosted it, or confirm with --yes that the keys of every shard \
                 without a copy are lost"
            );
        }
        let partial: Vec<_> =
            partial.iter().map(|tid| format!("{}.{}.{}", tid.node, tid.start, tid.n)).collect();
        lines.extend(kept.iter().enumerate().map(|(shard, index)| {
            match lost.iter().find(|(lost, _)| *lost == shard) {
                Some((_, slots)) => format!("shard {shard:<4} IS LOST with the keys of slots {slots}"),
                None => format!("shard {shard:<4} is kept up to index {index}"),
            }
        }));
        lines.extend(partial.iter().map(|tid| format!("MAY BE HALF DONE   transaction {tid}")));
        let (predecessor, fate) = super::find_predecessor(env, command)?;
        lines.extend([create_cluster(env, state, into, predecessor)?, fate]);
        report["lost"] = lost.iter().map(|(shard, slots)| json!({"shard": shard, "slots": slots})).collect();
        (report["kept"], report["halved"]) = (json!(kept), json!(partial));
    } else {
        lines.push(format!("\n{ADVICE}"));
    }
    writeln!(
        io::stdout(),
        "{}",
        if command.json { serde_json::to_string_pretty(&report)? } else { lines.join("\n") }
    )?;
    Ok(ExitCode::SUCCESS)
}
