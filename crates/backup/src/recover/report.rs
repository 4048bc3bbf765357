//! The output of `quorate recover`, as text and as JSON.

use std::fmt::Write as _;
use std::io::{self, Write};
use std::process::ExitCode;

use quorate_env::calendar::utc;
use quorate_replica::recovery::point_in_time::DeletionReport;
use quorate_replica::recovery::unsafe_recovery::{
    ConsistentCut, Inspection, NewCluster, PartialTransaction, ShardCut,
};
use serde_json::{Value, json};

use crate::cli;

/// Prints one line for each mass deletion.
pub(crate) fn print_deletions(past: &DeletionReport, as_json: bool) -> anyhow::Result<ExitCode> {
    let mut out = io::stdout();
    if as_json {
        writeln!(out, "{}", serde_json::to_string_pretty(&deletions_as_json(past))?)?;
        return Ok(ExitCode::SUCCESS);
    }

    for loss in &past.deletions {
        writeln!(
            out,
            "{:<14} {}  keys {} -> {}  user {}: {}",
            loss.point.to_string(),
            utc(loss.time_ms),
            loss.before,
            loss.after,
            loss.user,
            loss.command
        )?;
    }

    let n = past.deletions.len();
    writeln!(
        out,
        "{n} mass deletions in the entries {} to {}, the range that the available log covers.",
        past.from, past.to
    )?;

    for gap in &past.gaps {
        writeln!(out, "{gap}")?;
    }
    anyhow::ensure!(past.gaps.is_empty(), "{} intervals of the log could not be searched", past.gaps.len());
    Ok(ExitCode::SUCCESS)
}

fn deletions_as_json(past: &DeletionReport) -> Value {
    let deletions = past.deletions.iter().map(|loss| {
        json!({
            "point": loss.point.to_string(),
            "time_ms": loss.time_ms,
            "user": loss.user,
            "command": loss.command,
            "keys_before": loss.before,
            "keys_after": loss.after,
        })
    });
    json!({"from": past.from, "to": past.to, "deletions": Vec::from_iter(deletions)})
}

/// The reasons why the log may lack acknowledged writes.
fn loss_reasons(found: &Inspection) -> Vec<String> {
    let doubts = &found.doubts;
    let all = [
        (
            doubts.unsynced,
            "the machine crashed under appendfsync everysec: about one second of writes before the crash may \
             be lost",
        ),
        (doubts.torn, "the last group of entries is incomplete after a crash, or log/watermark is lost"),
        (doubts.vote, "the last vote cannot be read"),
        (doubts.discarded, "damaged entries were discarded earlier"),
    ];
    let mut reasons: Vec<String> =
        all.iter().filter(|(holds, _)| *holds).map(|(_, why)| (*why).to_owned()).collect();

    if let Some(damage) = &found.damage {
        let file = damage.file.display();
        reasons.push(format!(
            "corruption in the durable part of the log: {file} at byte {}: {}",
            damage.offset, damage.reason
        ));
    }
    reasons
}

/// The ID of a log entry.
pub(super) fn entry_as_json((term, index): (u64, u64)) -> Value {
    json!({"term": term, "index": index})
}

pub(super) fn cut_as_json(cut: &ShardCut) -> Value {
    json!({"last": entry_as_json(cut.last), "kept": cut.kept, "time_ms": cut.time_ms})
}

/// The end of a shard's line, if the cut drops entries of its log.
pub(super) fn describe_dropped(cut: &ShardCut) -> String {
    let (_, index) = cut.last;
    match index.saturating_sub(cut.kept) {
        0 => String::new(),
        count => format!(", without the last {count} entries, which other shards do not reach"),
    }
}

/// The report of `--json`. `new` is the result of `--accept-loss`.
pub(super) fn as_json(found: &Inspection, ends: &ConsistentCut, new: Option<&NewCluster>) -> Value {
    let members = Vec::from_iter(found.members.iter().map(|(id, member)| {
        let votes = found.voters.iter().any(|set| set.contains(id));
        json!({"id": id, "addr": member.addr, "bus": member.bus, "votes": votes})
    }));
    let damage = found.damage.as_ref().map(|damage| {
        json!({"file": damage.file.display().to_string(), "offset": damage.offset, "reason": damage.reason})
    });
    let new = new.map(|new| {
        json!({
            "cluster": format!("{:016x}", new.cluster),
            "last": entry_as_json(new.last),
            "cut": new.cut.is_some(),
        })
    });
    let shards = ends.shards.iter().map(cut_as_json);
    let halved = ends
        .partial
        .iter()
        .map(|half| json!({"transaction": transaction_id(half), "shard": half.shard, "keys": keys(half)}));

    json!({
        "node": found.node_id,
        "cluster": format!("{:016x}", found.cluster),
        "incarnation": format!("{:016x}", found.incarnation),
        "starts": found.starts,
        "vote": found.vote.map(|(term, node)| json!({"term": term, "for": node})),
        "last": entry_as_json(found.last),
        "durable": found.durable,
        "snapshot": found.snapshot,
        "appendfsync": if found.everysec { "everysec" } else { "always" },
        "clean": found.clean,
        "torn_tail_bytes": found.torn_tail_bytes,
        "sure": found.is_trusted(),
        "doubts": loss_reasons(found),
        "damage": damage,
        "contradiction": found.contradiction,
        "voters": found.voters,
        "members": members,
        "shards": shards.collect::<Vec<_>>(),
        "halved": halved.collect::<Vec<_>>(),
        "new_cluster": new,
    })
}

/// Formats a transaction ID as `NODE.START.SEQUENCE`.
fn transaction_id(half: &PartialTransaction) -> String {
    format!("{}.{}.{}", half.tid.node, half.tid.start, half.tid.n)
}

fn keys(half: &PartialTransaction) -> Vec<String> {
    half.keys.iter().map(|key| key.escape_ascii().to_string()).collect()
}

/// Describes how much of each shard's log is kept, and which cross-shard transactions may be partially
/// applied.
pub(super) fn describe_shards(ends: &ConsistentCut) -> String {
    let mut text = String::new();
    for (shard, end) in ends.shards.iter().enumerate() {
        let (term, index) = end.last;
        let _ = write!(text, "shard {shard:<12} term {term}, index {index}; kept up to {}", utc(end.time_ms));
        let _ = writeln!(text, "{}", describe_dropped(end));
    }

    for half in &ends.partial {
        let number = transaction_id(half);
        let shard = half.shard;
        let keys = keys(half).join(" ");
        let _ = writeln!(
            text,
            "MAY BE HALF DONE   transaction {number}: shard {shard} lacks its writes. Keys: {keys}"
        );
    }
    text
}

/// The whole output without `--accept-loss`.
pub(super) fn describe_inspection(
    found: &Inspection,
    ends: &ConsistentCut,
    command: &cli::Recover,
) -> String {
    let mut text = describe_directory(found) + &describe_shards(ends);
    let _ = write!(text, "\n{}\n\n{}", describe_possible_loss(found), advice(found, command));
    text
}

fn describe_directory(found: &Inspection) -> String {
    let number = |n: Option<u64>| n.map_or("none".to_owned(), |n| n.to_string());
    let vote = found.vote.map_or("none".to_owned(), |(term, node)| format!("term {term}, for node {node}"));
    let sets: Vec<String> = found.voters.iter().map(|set| format!("{set:?}")).collect();
    let (last_term, last_index) = found.last;
    let rows = [
        ("node", found.node_id.to_string()),
        ("cluster", format!("{:016x}", found.cluster)),
        ("incarnation", format!("{:016x}, started {} times", found.incarnation, found.starts)),
        ("last vote", vote),
        ("last entry", format!("term {last_term}, index {last_index}")),
        ("certainly on disk", format!("up to index {}", number(found.durable))),
        ("snapshot", found.snapshot.map_or("none".to_owned(), |index| format!("up to index {index}"))),
        ("appendfsync", if found.everysec { "everysec" } else { "always" }.to_owned()),
        ("stopped cleanly", if found.clean { "yes" } else { "no" }.to_owned()),
        ("log", if found.is_trusted() { "sure" } else { "UNSURE" }.to_owned()),
        ("voters", sets.join(" and ")),
    ];

    let mut text = String::new();
    for (name, value) in rows {
        let _ = writeln!(text, "{name:<18} {value}");
    }
    for why in loss_reasons(found) {
        let _ = writeln!(text, "{:<18} {why}", "why recovering");
    }
    if let Some(why) = &found.contradiction {
        let advice = "Other nodes may have writes that it lacks: see the runbook \"Volume restore\"";
        let _ = writeln!(text, "{:<18} {why}. {advice}", "why stopped");
    }
    for (id, member) in &found.members {
        let _ = writeln!(text, "{:<18} {id}: {}, bus {}", "member", member.addr, member.bus);
    }
    text
}

pub(super) fn describe_possible_loss(found: &Inspection) -> String {
    let (term, index) = found.last;
    let mut text = format!(
        "What may be missing here: every write that the other voters acknowledged after index {index} (term \
         {term}). This directory has no record of such writes."
    );
    if found.doubts.unsynced {
        text += " With appendfsync everysec, writes that this node acknowledged in about the last second \
                 before its machine crashed may be missing too.";
    }
    if found.damage.is_some() {
        text += " The log is damaged: the entries after the damage cannot be used.";
    }
    text
}

/// The operator's options, from the one that loses least.
fn advice(found: &Inspection, command: &cli::Recover) -> String {
    let dir = command.data_dir.display();
    let voters = found.voters.iter().map(std::collections::BTreeSet::len).max().unwrap_or(0);
    let mut text = String::from("What to do:\n");
    if found.members.len() == 1 {
        return text
            + &format!(
                "- This node is the only member, so this directory is the only copy. If the node starts, it \
                 needs no recovery.\n\
                 - Otherwise restore a backup into a new directory, or continue with what this one has: \
                 `quorate recover --data-dir {dir} --accept-loss --node-id {}`.",
                found.node_id
            );
    }

    if found.damage.is_some() {
        text += &format!(
            "- If `quorate status` shows that other nodes are ready, do not use this directory: run QUORATE \
             NODE REMOVE {} on one of them, and start this node with --join on a new directory.\n",
            found.node_id
        );
    }
    if found.members.values().any(|member| member.role == quorate_replica::Role::Witness) {
        text += "- A witness may have later writes, which this command cannot use. If one survives, start it \
                 and this node, and see QUORATE RECOVER.\n";
    }
    text += &format!(
        "- Bring the other voters back first, with their data directories. {} of {voters} are enough, and \
         nothing is lost. All of them are needed if a majority may have lost log entries (log UNSURE).\n\
         - Only if that is impossible: run `quorate recover` on every surviving directory, and choose the \
         one with the highest last entry: compare the term first, then the index.\n\
         - On that directory only, run `quorate recover --data-dir {dir} --accept-loss --node-id {}`. The \
         node becomes the only voter of a new cluster with this data. The other nodes --join it on new \
         directories. Keep their old ones, which may have later writes.",
        voters / 2 + 1,
        found.node_id
    );
    text
}

/// The output after `--accept-loss`.
pub(super) fn describe_result(found: &Inspection, new: &NewCluster, command: &cli::Recover) -> String {
    let mut text = String::new();
    if let Some(cut) = &new.cut {
        let _ =
            writeln!(text, "The log was cut at {}, byte {}: {}.", cut.file.display(), cut.offset, cut.reason);
    }

    let (_, last_index) = new.last;
    let _ = write!(
        text,
        "Node {} is the only voter of the new cluster {:016x} (it was {:016x}), with everything up to index \
         {}.\n\
         Start it with `quorate server --data-dir {}` and its own --listen. Other nodes --join it with empty \
         data directories; old directories are refused.",
        new.node_id,
        new.cluster,
        found.cluster,
        last_index,
        command.data_dir.display()
    );
    text
}
