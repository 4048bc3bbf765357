//! `quorate recover` for a spread cluster, in which no data directory has all shards.

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use quorate_env::Env;
use quorate_env::calendar::utc;
use quorate_replica::recovery::point_in_time::{
    self, MergedCopies, RecoverySource, RecoveryTarget, StoredCopies, StoredCopy,
};
use quorate_replica::recovery::restore::check_empty;
use serde_json::{Value, json};

use super::report::{cut_as_json, describe_dropped, entry_as_json};
use crate::cli;
use crate::restore::create_cluster;

const ADVICE: &str = "\
A copy lacks every write that other nodes acknowledged after its last entry. What to do:
- If nodes of the cluster still run, use QUORATE RECOVER there. The other shards keep serving.
- Otherwise name all surviving directories, and add --accept-loss --into NEW. NEW becomes the first node of \
a new cluster.
- If no copy of a shard has survived, also add --yes. The new cluster lacks the keys of that shard.
- If an old copy would cut the log of another shard, the recovery shows that, and also needs --yes.";

/// The output in both forms.
struct Report {
    lines: Vec<String>,
    json: Value,
}

/// The copies in a directory, if its node does not host all shards. Damage is left to the recovery of a
/// complete directory, which reports it.
pub(crate) fn if_incomplete(env: &Env, dir: &Path) -> io::Result<Option<StoredCopies>> {
    use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
    let copies = match StoredCopies::find(env, &[dir.to_owned()]) {
        Err(error) if matches!(error.kind(), InvalidInput | InvalidData | UnexpectedEof) => return Ok(None),
        copies => copies?,
    };
    Ok(copies.has_unhosted_shard(env, dir)?.then_some(copies))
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
        for StoredCopy { dir, last: (term, index), is_left_behind, .. } in copies {
            let remark = if *is_left_behind { ", of an EARLIER TIMELINE" } else { "" };
            lines.push(format!("shard {shard:<4} term {term}, index {index} in {}{remark}", dir.display()));
        }
        if copies.is_empty() {
            lines.push(format!("shard {shard:<4} NO COPY here"));
        }
    }

    let as_json = |copy: &StoredCopy| json!({"dir": copy.dir, "last": entry_as_json(copy.last)});
    let copies = Vec::from_iter(shards.iter().map(|copies| Vec::from_iter(copies.iter().map(as_json))));
    Report { lines, json: json!({"copies": copies}) }
}

fn describe_cut(merged: &MergedCopies, shard: usize) -> String {
    let cut = &merged.cuts[shard];
    let dropped = if merged.cut_short.contains(&shard) { describe_dropped(cut) } else { String::new() };
    format!("shard {shard:<4} is kept up to index {} of {}{dropped}", cut.kept, utc(cut.time_ms))
}

/// Adds to `report` how much of each shard is kept.
fn add_cuts(merged: &MergedCopies, report: &mut Report) {
    for shard in 0..merged.cuts.len() {
        report.lines.push(match merged.lost.iter().find(|(lost, _)| *lost == shard) {
            Some((_, slots)) => format!("shard {shard:<4} IS LOST with the keys of slots {slots}"),
            None => describe_cut(merged, shard),
        });
    }
    report.lines.extend_from_slice(&merged.omissions);
    report.json["shards"] = merged.cuts.iter().map(cut_as_json).collect();
    report.json["omissions"] = json!(merged.omissions);
}

/// Fails without `--yes` if a shard has no copy, or loses entries from before the target. The operator may
/// only have forgotten a directory.
fn check_confirmed(command: &cli::Recover, merged: &MergedCopies) -> anyhow::Result<()> {
    let mut losses = Vec::new();
    if let Some((shard, slots)) = merged.lost.first() {
        losses.push(format!(
            "no directory has a copy of shard {shard} (slots {slots}). Add the directory of a node that \
             hosted it, or confirm with --yes that the keys of every shard without a copy are lost"
        ));
    }

    let mut lines = Vec::from_iter(merged.cut_short.iter().map(|shard| describe_cut(merged, *shard)));
    lines.extend_from_slice(&merged.omissions);
    if !lines.is_empty() {
        losses.push(format!(
            "an older copy of another shard would make the new cluster drop acknowledged writes:\n{}\n\
             Add a more recent directory of that shard, or confirm the loss with --yes. To keep these \
             writes, omit the older directories, add --yes, and restore their keys afterwards with `quorate \
             restore --into ADDRESS --match PATTERN --partial`",
            lines.join("\n")
        ));
    }

    ensure!(losses.is_empty() || command.yes, "nothing was changed: {}", losses.join(".\nBesides, "));
    Ok(())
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
    let merged = copies.merge(env, target)?;
    check_confirmed(command, &merged)?;
    add_cuts(&merged, report);

    let MergedCopies { state, cuts, partial, lost, .. } = merged;
    let partial: Vec<_> = partial.iter().map(|tid| format!("{}.{}.{}", tid.node, tid.start, tid.n)).collect();
    report.lines.extend(partial.iter().map(|tid| format!("MAY BE HALF DONE   transaction {tid}")));

    let (predecessor, fate) = super::find_predecessor(env, command)?;
    report.lines.extend([create_cluster(env, state, into, predecessor)?, fate]);

    report.json["lost"] = lost.iter().map(|(shard, slots)| json!({"shard": shard, "slots": slots})).collect();
    report.json["kept"] = cuts.iter().map(|cut| cut.kept).collect();
    report.json["halved"] = json!(partial);
    Ok(())
}
