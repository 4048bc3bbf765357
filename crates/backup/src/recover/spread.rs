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
use serde_json::{Value, json};

use super::report::entry_as_json;
use crate::cli;
use crate::restore::create_cluster;

const ADVICE: &str = "\
A copy lacks every write that other nodes acknowledged after its last entry. What to do:
- If nodes of the cluster still run, use QUORATE RECOVER there. The other shards keep serving.
- Otherwise name all surviving directories, and add --accept-loss --into NEW. NEW becomes the first node of \
a new cluster.
- If no copy of a shard has survived, also add --yes. The new cluster lacks the keys of that shard.";

/// The output in both forms.
struct Report {
    lines: Vec<String>,
    json: Value,
}

/// The copies in a directory, if its node does not host all shards. Damage is left to the recovery of a
/// complete directory, which reports it.
pub(super) fn if_incomplete(env: &Env, dir: &Path) -> io::Result<Option<StoredCopies>> {
    use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
    let copies = match StoredCopies::find(env, &[dir.to_owned()]) {
        Err(error) if matches!(error.kind(), InvalidInput | InvalidData | UnexpectedEof) => return Ok(None),
        copies => copies?,
    };

    // A shard that is being created has no copy either, but it has no snapshot.
    for shard in (1..copies.0.len()).filter(|shard| copies.0[*shard].is_empty()) {
        if !env.disk.list(&dir.join(format!("shards/{shard}/snapshots")))?.is_empty() {
            return Ok(Some(copies));
        }
    }
    Ok(None)
}

/// Lists the copies of each shard or, with `--accept-loss`, merges them into a new cluster.
pub(super) fn run(env: &Env, command: &cli::Recover, copies: StoredCopies) -> anyhow::Result<ExitCode> {
    if command.deletions {
        let deletions = point_in_time::find_mass_deletions(env, RecoverySource::Nodes(copies))?;
        return super::print_deletions(&deletions, command.json);
    }

    let mut report = list_copies(&copies);
    if command.accept_loss {
        accept_loss(env, command, copies, &mut report)?;
    } else {
        report.lines.push(format!("\n{ADVICE}"));
    }

    let text =
        if command.json { serde_json::to_string_pretty(&report.json)? } else { report.lines.join("\n") };
    writeln!(io::stdout(), "{text}")?;
    Ok(ExitCode::SUCCESS)
}

fn list_copies(StoredCopies(shards): &StoredCopies) -> Report {
    let mut lines = Vec::new();
    for (shard, copies) in shards.iter().enumerate() {
        for StoredCopy { dir, last: (term, index), .. } in copies {
            lines.push(format!("shard {shard:<4} term {term}, index {index} in {}", dir.display()));
        }
        if copies.is_empty() {
            lines.push(format!("shard {shard:<4} NO COPY here"));
        }
    }

    let as_json = |copy: &StoredCopy| json!({"dir": copy.dir, "last": entry_as_json(copy.last)});
    let copies = Vec::from_iter(shards.iter().map(|copies| Vec::from_iter(copies.iter().map(as_json))));
    Report { lines, json: json!({"copies": copies}) }
}

/// Merges the copies into the directory `--into`, and adds the result to `report`.
fn accept_loss(
    env: &Env,
    command: &cli::Recover,
    copies: StoredCopies,
    report: &mut Report,
) -> anyhow::Result<()> {
    let into = command.into.as_deref().context(
        "nothing was changed: the cluster is spread. Name all surviving directories, and an empty one with \
         --into",
    )?;
    check_empty(env, into)?;

    let target = command.before.map_or(RecoveryTarget::Newest, RecoveryTarget::Before);
    let MergedCopies { state, kept, partial, lost } = copies.merge(env, target)?;
    // The operator may only have forgotten a directory.
    if let Some((shard, slots)) = lost.first()
        && !command.yes
    {
        bail!(
            "nothing was changed: no directory has a copy of shard {shard} (slots {slots}). Add the \
             directory of a node that hosted it, or confirm with --yes that the keys of every shard \
             without a copy are lost"
        );
    }

    for (shard, index) in kept.iter().enumerate() {
        report.lines.push(match lost.iter().find(|(lost, _)| *lost == shard) {
            Some((_, slots)) => format!("shard {shard:<4} IS LOST with the keys of slots {slots}"),
            None => format!("shard {shard:<4} is kept up to index {index}"),
        });
    }
    let partial: Vec<_> = partial.iter().map(|tid| format!("{}.{}.{}", tid.node, tid.start, tid.n)).collect();
    report.lines.extend(partial.iter().map(|tid| format!("MAY BE HALF DONE   transaction {tid}")));

    let (predecessor, fate) = super::find_predecessor(env, command)?;
    report.lines.extend([create_cluster(env, state, into, predecessor)?, fate]);

    report.json["lost"] = lost.iter().map(|(shard, slots)| json!({"shard": shard, "slots": slots})).collect();
    report.json["kept"] = json!(kept);
    report.json["halved"] = json!(partial);
    Ok(())
}
