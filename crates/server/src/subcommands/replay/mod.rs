//! `quorate replay`: applies each write of a lost-writes file once, and reports those that fail (R196).
//!
//! `file` reads the writes, and `target` applies a batch of them together with the progress.

mod file;
mod target;

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use quorate_client::login::LoginOptions;

use file::Writes;
use target::Target;

const REPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// The limits of a batch of several writes.
const BATCH_WRITES: usize = 256;
const BATCH_BYTES: usize = 1 << 20;

/// Apply the writes of a lost-writes file to a cluster.
///
/// If the replay stops, run the same command again: it applies no write twice. Exits with 1 if it stops, or if a write fails.
#[derive(Debug, Args)]
pub(crate) struct Replay {
    /// The file, such as lost-writes-1.resp in a node's data directory
    file: PathBuf,

    /// Address of any node of the cluster; below cluster version 8, of the leader
    #[arg(long, value_name = "HOST:PORT|URL", default_value = "127.0.0.1:6379")]
    addr: String,

    /// Print the writes with their numbers, and apply nothing
    #[arg(long)]
    list: bool,

    /// Leave out the writes with these numbers
    #[arg(long, value_name = "NUMBER,...", value_delimiter = ',')]
    skip: Vec<u64>,

    /// Prepend this to the name of the key that records the progress
    #[arg(long, value_name = "PREFIX", default_value = "")]
    key_prefix: String,

    /// Send a command of the file under the name that the cluster has for it. May be repeated
    #[arg(long, num_args = 2, value_names = ["COMMAND", "NAME"])]
    rename_command: Vec<String>,

    #[command(flatten)]
    login: LoginOptions,
}

pub(crate) fn run(command: &Replay) -> anyhow::Result<ExitCode> {
    // The first pass refuses a damaged file before anything is applied.
    let mut writes = Writes::open(&command.file)?;
    while let Some(write) = writes.next()? {
        if command.list {
            writeln!(io::stdout(), "{write:#}")?;
        }
    }
    let total = writes.count();
    if let Some(number) = command.skip.iter().find(|number| !(1..=total).contains(number)) {
        bail!("--skip {number}: the file has the writes 1 to {total}");
    }
    if command.list {
        return Ok(ExitCode::SUCCESS);
    }
    let (addr, login) = command.login.resolve("--addr", &command.addr)?;
    let client =
        login.open(&addr, REPLY_TIMEOUT).with_context(|| format!("the node {addr} is unreachable"))?;
    let mut target = Target::open(client, &command.key_prefix, total, &writes.digest())?;
    target.renames.clone_from(&command.rename_command);
    let earlier = target.progress();
    if earlier.done > 0 {
        writeln!(io::stdout(), "an earlier run has stopped after write {} of {total}", earlier.done)?;
    }
    apply_rest(command, &mut target).context("the replay has stopped, and continues if you run it again")?;
    let failed = target.progress().failed;
    writeln!(io::stdout(), "the replay is complete: {failed} of {total} writes have failed or need a check")?;
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn apply_rest(command: &Replay, target: &mut Target) -> anyhow::Result<()> {
    let (mut writes, earlier) = (Writes::open(&command.file)?, target.progress());
    let (mut batch, mut bytes, mut is_closed, mut unknown) = (Vec::new(), 0, false, 0);
    while let Some(write) = writes.next()? {
        let is_skipped = command.skip.contains(&write.number);
        if write.number <= earlier.done {
            if write.number > earlier.reported && !is_skipped {
                unknown += 1;
                writeln!(io::stdout(), "{write}\n  unknown: it was executed, but its reply was lost")?;
            }
            if write.number == earlier.done {
                target.confirm(unknown)?;
            }
        } else if !is_skipped {
            let is_alone = target.needs_own_batch(&write);
            let is_full = batch.len() == BATCH_WRITES || bytes + write.bytes > BATCH_BYTES;
            if !batch.is_empty() && (is_closed || is_alone || is_full) {
                target.apply(&std::mem::take(&mut batch), write.number - 1)?;
                bytes = 0;
            }
            (bytes, is_closed) = (bytes + write.bytes, is_alone);
            batch.push(write);
        }
    }
    if earlier.done < writes.count() { target.apply(&batch, writes.count()) } else { Ok(()) }
}
