//! `quorate recover`: inspects the data directory of a stopped node, and runs unsafe recovery after the
//! permanent loss of a majority.

mod spread;

use std::fmt::Write as _;
use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail};
use quorate_env::calendar::utc;
use quorate_env::{Env, real};
use quorate_replica::dropped;
use quorate_replica::recovery::point_in_time::{self, DeletionReport};
use quorate_replica::recovery::predecessor::{Predecessor, Succession};
use quorate_replica::recovery::unsafe_recovery::{
    self, ConsistentCut, Inspection, NewCluster, PartialTransaction,
};
use serde_json::{Value, json};

use crate::{cli, location};

/// The directory that marks a node as removed. With `--rejoin`, its next start moves its data there.
pub const REMOVED_NEW: &str = "removed.new";
/// The file in that directory if the node has removed itself.
pub const LEFT: &str = "left";

/// A recovered node is a member again, so `--rejoin` must not set its data aside.
fn forget_removal(data_dir: &Path) -> io::Result<()> {
    let marker = data_dir.join(REMOVED_NEW);
    if !marker.exists() {
        return Ok(());
    }
    if marker.join(LEFT).exists() {
        fs::remove_file(marker.join(LEFT))?;
    }
    fs::remove_dir(marker)?;
    fs::File::open(data_dir)?.sync_all()
}

/// Runs `quorate recover`. Prints a report or, with `--accept-loss`, turns the directory into a new
/// single-voter cluster.
pub fn run(command: &cli::Recover) -> anyhow::Result<ExitCode> {
    let env = real::env().context("cannot start the disk threads")?;
    if !command.more.is_empty() || command.into.is_some() {
        return spread::run(
            &env,
            command,
            location::open_directories(&env, &command.data_dir, &command.more)?,
        );
    }
    unsafe_recovery::lock(&env, &command.data_dir).with_context(|| match command.data_dir.is_dir() {
        true => "stop the node first, and give the directory that was its --data-dir",
        false => "there is no such directory",
    })?;
    let found = unsafe_recovery::inspect(&env, &command.data_dir)?;
    if let Some(copies) = spread::if_incomplete(&env, &command.data_dir) {
        return spread::run(&env, command, copies);
    }
    if command.deletions {
        return print_deletions(
            &point_in_time::find_mass_deletions(
                &env,
                point_in_time::RecoverySource::Node(command.data_dir.clone()),
            )?,
            command.json,
        );
    }
    let ends = unsafe_recovery::consistent_cut(&env, &command.data_dir, command.before)
        .context("nothing was changed")?;
    if !command.accept_loss {
        let text = match command.json {
            true => serde_json::to_string_pretty(&as_json(&found, &ends, None))?,
            false => report(&found, &ends, command),
        };
        writeln!(io::stdout(), "{text}")?;
        return Ok(ExitCode::SUCCESS);
    }
    match command.node_id {
        Some(id) if id != found.node_id => {
            bail!(
                "this is the data directory of node {}, not of node {id}: nothing was changed",
                found.node_id
            )
        }
        None if !command.yes => {
            let id = found.node_id;
            bail!(
                "nothing was changed: confirm with --node-id {id}, or with --yes\n\n{}",
                describe_shards(&ends) + &describe_possible_loss(&found)
            )
        }
        _ => {}
    }
    let (predecessor, fate) = find_predecessor(&env, command)?;
    let replaces = predecessor.is_some() && !command.separate;
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let new = runtime
        .block_on(unsafe_recovery::accept_loss_replacing(
            &env,
            &command.data_dir,
            command.before,
            predecessor,
        ))
        .context("recovery did not finish: it is safe to run the command again")?;
    forget_removal(&command.data_dir)
        .with_context(|| format!("cannot delete {REMOVED_NEW}: move it away before the node starts"))?;
    let text = match command.json {
        true => {
            let mut report = as_json(&found, &ends, Some(&new));
            report["new_cluster"]["replaces"] = json!(replaces);
            serde_json::to_string_pretty(&report)?
        }
        false => describe_shards(&ends) + &describe_result(&found, &new, command) + "\n" + &fate,
    };
    writeln!(io::stdout(), "{text}")?;
    for copy in dropped::copies(&env, &command.data_dir).iter().filter(|_| !command.json) {
        writeln!(io::stdout(), "Dropped data is kept in {}, which `quorate restore` reads.", copy.display())?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The cluster that the new one replaces, and a sentence on what happens to the old nodes.
fn find_predecessor(env: &Env, command: &cli::Recover) -> anyhow::Result<(Option<Predecessor>, String)> {
    if command.separate {
        let fate = "It is a separate database. Nodes of the old cluster keep serving. It takes no backups \
                    until you set backup-to again.";
        return Ok((Some(Predecessor::kept_running()), fate.to_owned()));
    }
    let succession = if command.replace {
        Succession::Replaces(Box::new(Predecessor::named_by_operator(env, &command.data_dir)?))
    } else {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(Predecessor::find(env, &command.data_dir)).context("nothing was changed")?
    };
    let fate = match &succession {
        Succession::Replaces(_) => {
            "Nodes of the old cluster stop at their first contact with the new one. Keep clients away from \
             them until then."
                .to_owned()
        }
        Succession::Separate(why) => format!(
            "It is a separate database, because {why}. Nodes of the old cluster keep serving. To stop them, \
             repeat the command with --replace, and start the node at the address of an old member. To keep \
             it out of their backup location, repeat it with --separate."
        ),
    };
    Ok((succession.predecessor(), fate))
}

/// Prints one line for each mass deletion.
pub(crate) fn print_deletions(past: &DeletionReport, as_json: bool) -> anyhow::Result<ExitCode> {
    let mut out = io::stdout();
    if as_json {
        let losses: Vec<Value> = past
            .deletions
            .iter()
            .map(|loss| {
                json!({
                    "point": loss.point.to_string(),
                    "time_ms": loss.time_ms,
                    "user": loss.user,
                    "command": loss.command,
                    "keys_before": loss.before,
                    "keys_after": loss.after,
                })
            })
            .collect();
        let text = json!({"from": past.from, "to": past.to, "deletions": losses});
        writeln!(out, "{}", serde_json::to_string_pretty(&text)?)?;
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
    past.gaps.iter().try_for_each(|gap| writeln!(out, "{gap}"))?;
    anyhow::ensure!(past.gaps.is_empty(), "{} intervals of the log could not be searched", past.gaps.len());
    Ok(ExitCode::SUCCESS)
}

/// The reasons why the log may lack acknowledged writes.
fn loss_reasons(found: &Inspection) -> Vec<String> {
    let d = &found.doubts;
    let all = [
        (
            d.unsynced,
            "the machine crashed under appendfsync everysec: about one second of writes before the crash may \
             be lost",
        ),
        (d.torn, "the last group of entries is incomplete after a crash, or log/watermark is lost"),
        (d.vote, "the last vote cannot be read"),
        (d.discarded, "damaged entries were discarded earlier"),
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

fn as_json(found: &Inspection, ends: &ConsistentCut, new: Option<&NewCluster>) -> Value {
    let members: Vec<Value> = found
        .members
        .iter()
        .map(|(id, member)| {
            json!({"id": id, "addr": member.addr, "bus": member.bus, "votes": found.voters.iter().any(|v| v.contains(id))})
        })
        .collect();
    let damage = found.damage.as_ref().map(|damage| {
        json!({"file": damage.file.display().to_string(), "offset": damage.offset, "reason": damage.reason})
    });
    let new = new.map(|new| {
        json!({
            "cluster": format!("{:016x}", new.cluster),
            "last": {"term": new.last.0, "index": new.last.1},
            "cut": new.cut.is_some(),
        })
    });
    let shards = ends.shards.iter().map(|end| json!({"last": {"term": end.last.0, "index": end.last.1}, "kept": end.kept, "time_ms": end.time_ms}));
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
        "last": {"term": found.last.0, "index": found.last.1},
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
fn describe_shards(ends: &ConsistentCut) -> String {
    let mut text = String::new();
    for (shard, end) in ends.shards.iter().enumerate() {
        let (term, index) = end.last;
        let _ = write!(text, "shard {shard:<12} term {term}, index {index}; kept up to {}", utc(end.time_ms));
        let _ = match index.saturating_sub(end.kept) {
            0 => writeln!(text),
            cut => writeln!(text, ", without the last {cut} entries, which other shards do not reach"),
        };
    }
    for half in &ends.partial {
        let (number, shard, keys) = (transaction_id(half), half.shard, keys(half).join(" "));
        let _ = writeln!(
            text,
            "MAY BE HALF DONE   transaction {number}: shard {shard} lacks its writes. Keys: {keys}"
        );
    }
    text
}

fn report(found: &Inspection, ends: &ConsistentCut, command: &cli::Recover) -> String {
    let mut text = describe_directory(found) + &describe_shards(ends);
    let _ = write!(text, "\n{}\n\n{}", describe_possible_loss(found), advice(found, command));
    text
}

fn describe_directory(found: &Inspection) -> String {
    let number = |n: Option<u64>| n.map_or("none".to_owned(), |n| n.to_string());
    let vote = found.vote.map_or("none".to_owned(), |(term, node)| format!("term {term}, for node {node}"));
    let sets: Vec<String> = found.voters.iter().map(|set| format!("{set:?}")).collect();
    let rows = [
        ("node", found.node_id.to_string()),
        ("cluster", format!("{:016x}", found.cluster)),
        ("incarnation", format!("{:016x}, started {} times", found.incarnation, found.starts)),
        ("last vote", vote),
        ("last entry", format!("term {}, index {}", found.last.0, found.last.1)),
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

fn describe_possible_loss(found: &Inspection) -> String {
    let mut text = format!(
        "What may be missing here: every write that the other voters acknowledged after index {} (term {}). \
         This directory has no record of such writes.",
        found.last.1, found.last.0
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

fn describe_result(found: &Inspection, new: &NewCluster, command: &cli::Recover) -> String {
    let mut text = String::new();
    if let Some(cut) = &new.cut {
        let _ =
            writeln!(text, "The log was cut at {}, byte {}: {}.", cut.file.display(), cut.offset, cut.reason);
    }
    let _ = write!(
        text,
        "Node {} is the only voter of the new cluster {:016x} (it was {:016x}), with everything up to index \
         {}.\n\
         Start it with `quorate server --data-dir {}` and its own --listen. Other nodes --join it with empty \
         data directories; old directories are refused.",
        new.node_id,
        new.cluster,
        found.cluster,
        new.last.1,
        command.data_dir.display()
    );
    text
}
