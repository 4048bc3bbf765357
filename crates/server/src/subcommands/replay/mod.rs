//! `quorate replay`: applies each write of a lost-writes file once, and reports those that it withholds or
//! that fail (R196).
//!
//! `choice` finds the file, `file` reads its writes, `history` refuses one that could take effect twice,
//! and `target` applies a batch of writes together with the progress. The [`Planner`] decides on each write.

mod choice;
mod file;
mod history;
mod target;

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use quorate_client::admin;
use quorate_client::login::LoginOptions;
use quorate_keyspace::level::NEWEST;
use quorate_keyspace::lost_writes::needs_version_above;
use quorate_keyspace::lost_writes::replay::{Options, Planner};

use file::Writes;
use history::Summary;
use target::{Link, Target};

const REPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// The limits of a batch of several writes.
const BATCH_WRITES: usize = 256;
const BATCH_BYTES: usize = 1 << 20;

/// Apply the writes of a lost-writes file to a cluster.
///
/// A write applies if the cluster has not changed its keys since the fork, or if it only adds to them. Any
/// other write is withheld, and is listed with both values. If the replay stops, run the same command again:
/// it applies no write twice. Exits with 1 if it stops, if a write fails or is withheld, or if another file
/// may have further writes.
#[derive(Debug, Args)]
pub(crate) struct Replay {
    /// The files of one or more nodes, such as lost-writes-1.resp, or directories with them. The most
    /// complete file is replayed
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,

    /// Address of any node of the cluster; below cluster version 8, of the leader
    #[arg(long, value_name = "HOST:PORT|URL", default_value = "127.0.0.1:6379")]
    addr: String,

    /// Print the writes with their numbers, and apply nothing
    #[arg(long)]
    list: bool,

    /// Leave out the writes with these numbers
    #[arg(long, value_name = "NUMBER,...", value_delimiter = ',')]
    skip: Vec<u64>,

    /// Apply the writes with these numbers although they would be withheld. This can destroy newer writes
    #[arg(long, value_name = "NUMBER,...", value_delimiter = ',')]
    overwrite: Vec<u64>,

    /// The same for all writes. It leaves out users and settings that have changed, grants of access, and
    /// the keys of a cache origin with write=
    #[arg(long)]
    overwrite_all: bool,

    /// Send the failed commands of the writes with these numbers again. Their keys are not checked, so this
    /// can destroy newer writes
    #[arg(long, value_name = "NUMBER,...", value_delimiter = ',')]
    retry: Vec<u64>,

    /// Apply the writes of missing keys unless the node has a record of their deletion. This can bring
    /// deleted keys back
    #[arg(long)]
    create_missing: bool,

    /// Confirm that no worker takes jobs or stream entries until the replay is complete. A file needs this if
    /// its transactions acknowledge any
    #[arg(long)]
    workers_stopped: bool,

    /// Replay a file although the cluster has some of its writes. Leave those out with --skip, or they are
    /// applied twice
    #[arg(long)]
    allow_overlap: bool,

    /// Prepend this to the names of the keys that record the progress. Use the same one in every run
    #[arg(long, value_name = "PREFIX", default_value = "")]
    key_prefix: String,

    /// Send a command of the file under the name that the cluster has for it. May be repeated
    #[arg(long, num_args = 2, value_names = ["COMMAND", "NAME"])]
    rename_command: Vec<String>,

    #[command(flatten)]
    login: LoginOptions,
}

pub(crate) fn run(command: &Replay) -> anyhow::Result<ExitCode> {
    let choice::Choice { file, others } = choice::most_complete(&command.files)?;
    let mut planner = Planner::new(Options {
        key_prefix: command.key_prefix.clone(),
        skip: command.skip.iter().copied().collect(),
        overwrite: command.overwrite.iter().copied().collect(),
        overwrites_all: command.overwrite_all,
        creates_missing: command.create_missing,
        origins: Vec::new(),
    });

    // The first pass refuses a damaged file before anything is applied.
    let mut summary = Summary::default();
    let mut writes = Writes::open(&file)?;
    while let Some(write) = writes.next()? {
        planner.scan(write.number, &write.footprint);
        summary.add(&write, command.skip.contains(&write.number));
        if command.list {
            writeln!(io::stdout(), "{write:#}")?;
        }
    }
    let total = writes.count();
    let options =
        [("--skip", &command.skip), ("--overwrite", &command.overwrite), ("--retry", &command.retry)];
    for (option, numbers) in options {
        if let Some(number) = numbers.iter().find(|number| !(1..=total).contains(number)) {
            bail!("{option} {number}: the file has the writes 1 to {total}");
        }
    }
    if command.list {
        return Ok(ExitCode::SUCCESS);
    }

    let (addr, login) = command.login.resolve("--addr", &command.addr)?;
    let mut client =
        login.open(&addr, REPLY_TIMEOUT).with_context(|| format!("the node {addr} is unreachable"))?;
    let version = admin::cluster_version(&mut client).and_then(|version| u16::try_from(version).ok());
    if let Some(version) = version.filter(|version| *version < NEWEST) {
        check_version(&file, &command.skip, version)?;
    }

    let mut renames = command.rename_command.chunks(2);
    let config =
        renames.find(|pair| pair[0].eq_ignore_ascii_case("CONFIG")).map_or("CONFIG", |pair| &pair[1]);
    planner.set_origins(admin::written_origins(&mut client, config)?);

    let link = Link { client, renames: command.rename_command.clone() };
    let mut target =
        Target::open(link, planner, &command.key_prefix, total, &writes.digest(), &summary.span)?;
    let earlier = target.progress();
    if earlier.done == 0 && !command.allow_overlap {
        summary.check_no_other_prefix(target.link(), &command.key_prefix)?;
        summary.check_no_overlap(target.link(), &command.key_prefix, &file)?;
    }
    let has_writes_left =
        earlier.done < total || target.planner.withheld_count() > 0 || !command.retry.is_empty();
    if has_writes_left && !command.workers_stopped {
        summary.check_no_workers_needed()?;
    }

    if earlier.done > 0 {
        writeln!(io::stdout(), "an earlier run has stopped after write {} of {total}", earlier.done)?;
    }
    retry_failed(&file, &command.retry, &mut target)?;
    apply_rest(&file, &command.skip, &mut target)
        .map_err(advise_on_regions)
        .context("the replay has stopped, and continues if you run it again")?;

    let withheld = target.planner.withheld_count() as u64;
    let open = target.progress().failed + withheld;
    writeln!(io::stdout(), "the replay is complete: {open} of {total} writes have failed or need a check")?;
    if withheld > 0 {
        writeln!(
            io::stdout(),
            "withheld writes: {withheld}. Run the replay again with --overwrite NUMBER to apply one, or with \
             --skip NUMBER to drop it"
        )?;
    }
    let to_retry = Vec::from_iter(target.writes_to_retry()?.iter().map(u64::to_string));
    if !to_retry.is_empty() {
        writeln!(
            io::stdout(),
            "to repeat the failed commands, remove the cause, and run the replay again with --retry {}",
            to_retry.join(",")
        )?;
    }
    for other in &others {
        writeln!(io::stdout(), "keep {}: it may have writes that were not replayed", other.display())?;
    }
    Ok(if open == 0 && others.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Adds advice if the keys of the file and the replay's own keys have different writers.
fn advise_on_regions(error: anyhow::Error) -> anyhow::Error {
    let text = format!("{error:#}");
    if !text.contains("CROSSREGION") {
        return error;
    }
    anyhow::anyhow!(
        "{text}. The region of --addr must write all keys of the file, and those of --key-prefix. Use \
         QUORATE REGION WRITERS to give them to a region that has been a member since the fork. Keep the \
         --key-prefix of any earlier run, and move the replay to another region only when both are \
         connected with no backlog. Otherwise it can apply additions twice"
    )
}

/// Refuses a file that needs a higher cluster version than `version`. Its writes would fail.
fn check_version(file: &Path, skip: &[u64], version: u16) -> anyhow::Result<()> {
    let mut writes = Writes::open(file)?;
    while let Some(write) = writes.next()? {
        let number = write.number;
        if !skip.contains(&number) && write.commands.iter().any(|line| needs_version_above(version, line)) {
            bail!(
                "nothing was applied: write {number} needs a higher cluster version than {version}. Raise it \
                 with QUORATE UPGRADE, or drop that write with --skip {number}"
            );
        }
    }
    Ok(())
}

/// Reports the writes of an earlier run whose reply was lost.
fn report_unknown(file: &Path, skip: &[u64], target: &mut Target) -> anyhow::Result<()> {
    let earlier = target.progress();
    let mut writes = Writes::open(file)?;
    let mut unknown = 0;
    while let Some(write) =
        writes.next()?.filter(|write| write.number <= earlier.done && earlier.reported < earlier.done)
    {
        let was_sent =
            !skip.contains(&write.number) && !target.planner.is_pending(write.number, &write.footprint);
        if write.number > earlier.reported && was_sent {
            unknown += 1;
            writeln!(io::stdout(), "{write}\n  unknown: it was executed, but its reply was lost")?;
        }
    }
    target.confirm(unknown)
}

/// Repeats the failed commands of these writes, in the order of the file. Skips any other write, so that the
/// same command line can run twice.
fn retry_failed(file: &Path, numbers: &[u64], target: &mut Target) -> anyhow::Result<()> {
    let Some(last) = numbers.iter().max() else { return Ok(()) };
    let failed = target.writes_to_retry()?;

    let mut writes = Writes::open(file)?;
    while let Some(write) = writes.next()?.filter(|write| write.number <= *last) {
        match (numbers.contains(&write.number), failed.binary_search(&write.number)) {
            (false, _) => {}
            (true, Ok(_)) => target.retry(&write)?,
            (true, Err(_)) => {
                writeln!(
                    io::stdout(),
                    "{write}\n  not retried: it has no failed commands that can be repeated"
                )?;
            }
        }
    }
    Ok(())
}

fn apply_rest(file: &Path, skip: &[u64], target: &mut Target) -> anyhow::Result<()> {
    report_unknown(file, skip, target)?;

    let mut writes = Writes::open(file)?;
    let (mut batch, mut bytes, mut is_closed) = (Vec::new(), 0, false);
    while let Some(write) = writes.next()? {
        if !target.planner.is_pending(write.number, &write.footprint) {
            continue;
        }
        let is_alone = target.needs_own_batch(&write);
        let is_full = batch.len() == BATCH_WRITES || bytes + write.bytes > BATCH_BYTES;
        if is_closed || is_alone || is_full {
            target.apply(&std::mem::take(&mut batch))?;
            bytes = 0;
        }
        bytes += write.bytes;
        is_closed = is_alone;
        batch.push(write);
    }
    target.apply(&batch)?;

    if target.planner.withheld_count() == 0 { target.delete_state() } else { Ok(()) }
}
