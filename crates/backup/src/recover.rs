//! `quorate recover`: inspects the data directory of a stopped node, and runs unsafe recovery after the
//! permanent loss of a majority.
//!
//! | module | contents |
//! |---|---|
//! | `report` | the output, as text and as JSON |
//! | `spread` | the command for a cluster in which no data directory has all shards |

mod report;
mod spread;

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail};
use quorate_env::{Env, real};
use quorate_replica::dropped;
use quorate_replica::recovery::point_in_time::{self, RecoverySource};
use quorate_replica::recovery::predecessor::{Predecessor, Succession};
use quorate_replica::recovery::unsafe_recovery::{self, ConsistentCut, Inspection};
use serde_json::json;

pub(crate) use self::report::print_deletions;
use self::report::{as_json, describe_inspection, describe_possible_loss, describe_result, describe_shards};
pub(crate) use self::spread::if_incomplete;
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
        let copies = location::open_directories(&env, &command.data_dir, &command.more)?;
        return spread::run(&env, command, copies);
    }

    location::lock_directory(&env, &command.data_dir)?;
    let found = unsafe_recovery::inspect(&env, &command.data_dir)?;
    if let Some(copies) = if_incomplete(&env, &command.data_dir)? {
        return spread::run(&env, command, copies);
    }
    if command.deletions {
        let source = RecoverySource::Node(command.data_dir.clone());
        return print_deletions(&point_in_time::find_mass_deletions(&env, source)?, command.json);
    }

    let ends = unsafe_recovery::consistent_cut(&env, &command.data_dir, command.before)
        .context("nothing was changed")?;
    if command.accept_loss {
        check_confirmed(command, &found, &ends)?;
        accept_loss(&env, command, &found, &ends)?;
    } else {
        let text = match command.json {
            true => serde_json::to_string_pretty(&as_json(&found, &ends, None))?,
            false => describe_inspection(&found, &ends, command),
        };
        writeln!(io::stdout(), "{text}")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Checks that the operator means this directory. A `--node-id` of another node is refused even with `--yes`.
fn check_confirmed(command: &cli::Recover, found: &Inspection, ends: &ConsistentCut) -> anyhow::Result<()> {
    let own = found.node_id;
    match command.node_id {
        Some(id) if id != own => {
            bail!("this is the data directory of node {own}, not of node {id}: nothing was changed")
        }
        None if !command.yes => bail!(
            "nothing was changed: confirm with --node-id {own}, or with --yes\n\n{}",
            describe_shards(ends) + &describe_possible_loss(found)
        ),
        _ => Ok(()),
    }
}

/// Turns the directory into a new single-voter cluster, and prints the result.
fn accept_loss(
    env: &Env,
    command: &cli::Recover,
    found: &Inspection,
    ends: &ConsistentCut,
) -> anyhow::Result<()> {
    let dir = &command.data_dir;
    let (predecessor, fate) = find_predecessor(env, command)?;
    let replaces = predecessor.is_some() && !command.separate;

    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let new = runtime
        .block_on(unsafe_recovery::accept_loss_replacing(env, dir, command.before, predecessor))
        .context("recovery did not finish: it is safe to run the command again")?;
    forget_removal(dir)
        .with_context(|| format!("cannot delete {REMOVED_NEW}: move it away before the node starts"))?;

    let text = if command.json {
        let mut report = as_json(found, ends, Some(&new));
        report["new_cluster"]["replaces"] = json!(replaces);
        serde_json::to_string_pretty(&report)?
    } else {
        describe_shards(ends) + &describe_result(found, &new, command) + "\n" + &fate
    };
    writeln!(io::stdout(), "{text}")?;
    for copy in dropped::copies(env, dir).iter().filter(|_| !command.json) {
        writeln!(io::stdout(), "Dropped data is kept in {}, which `quorate restore` reads.", copy.display())?;
    }
    Ok(())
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
