//! `quorate replay`: applies each write of a lost-writes file once, and reports those that fail (R196).
//!
//! The writes are sent in transactions. Each transaction also updates a key with the progress, so an interrupted replay resumes exactly.

mod file;

use std::fmt::Display;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use quorate_client::Client;
use quorate_client::login::LoginOptions;
use quorate_resp::Value;

use file::{Write, Writes};

const REPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// A transaction takes no further write once it has this many, or this many bytes.
const BATCH_WRITES: usize = 256;
const BATCH_BYTES: usize = 1 << 20;
/// A larger write is a single command that may not fit into a transaction.
const TRANSACTION_BYTES_MAX: usize = 500 << 20;

/// Apply the writes of a lost-writes file to a cluster.
///
/// If the replay stops, run the same command again: it applies no write twice. Exits with 1 if it stops, or if a write fails.
#[derive(Debug, Args)]
pub(crate) struct Replay {
    /// The file, such as lost-writes-1.resp in a node's data directory
    file: PathBuf,

    /// Address of any node of the cluster
    #[arg(long, value_name = "HOST:PORT|URL", default_value = "127.0.0.1:6379")]
    addr: String,

    /// Print the writes with their numbers, and apply nothing
    #[arg(long)]
    list: bool,

    /// Leave out the writes with these numbers
    #[arg(long, value_name = "NUMBER,...", value_delimiter = ',')]
    skip: Vec<u64>,

    /// The key in database 0 that records the progress
    #[arg(long, value_name = "KEY", default_value = "quorate:lost-writes:replayed")]
    progress_key: String,

    #[command(flatten)]
    login: LoginOptions,
}

pub(crate) fn run(command: &Replay) -> anyhow::Result<ExitCode> {
    // The first pass refuses a damaged file before anything is applied.
    let mut writes = Writes::open(&command.file)?;
    while let Some(write) = writes.next()? {
        if command.list {
            writeln!(io::stdout(), "{write}")?;
        }
    }
    let (digest, total) = (writes.digest(), writes.count());
    if let Some(number) = command.skip.iter().find(|number| !(1..=total).contains(number)) {
        bail!("--skip {number}: the file has the writes 1 to {total}");
    }
    if command.list {
        return Ok(ExitCode::SUCCESS);
    }
    let (addr, login) = command.login.resolve("--addr", &command.addr)?;
    let client =
        login.open(&addr, REPLY_TIMEOUT).with_context(|| format!("the node {addr} is unreachable"))?;
    let mut target = Target { client, command, digest, total, failed: 0 };
    target.check_permissions()?;
    let earlier = target.watch_progress()?;
    if earlier > 0 {
        writeln!(io::stdout(), "an earlier run has replayed {earlier} of {total} writes")?;
    }
    target.apply_after(earlier)?;
    let skipped = (earlier + 1..=total).filter(|number| command.skip.contains(number)).count() as u64;
    let (applied, failed) = (total - earlier - skipped - target.failed, target.failed);
    writeln!(io::stdout(), "{applied} writes replayed, {failed} failed, {skipped} left out")?;
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The cluster that receives the writes.
struct Target<'a> {
    client: Client,
    command: &'a Replay,
    /// Identifies the file.
    digest: String,
    /// The number of writes in the file.
    total: u64,
    /// The number of writes of which a command has failed.
    failed: u64,
}

fn words(line: &[&dyn Display]) -> Vec<Vec<u8>> {
    line.iter().map(|word| word.to_string().into()).collect()
}

impl Target<'_> {
    /// Without the permission for ACL SETUSER, the scripts of the file cannot recognize retried requests.
    fn check_permissions(&mut self) -> anyhow::Result<()> {
        let replies =
            self.client.pipeline([vec!["MULTI"], vec!["ACL", "SETUSER", "default"], vec!["DISCARD"]])?;
        let refusal = replies.iter().filter_map(Value::as_error).find(|error| error.starts_with("NOPERM"));
        refusal.map_or(Ok(()), |why| bail!("the replay needs a user with all permissions: {why}"))
    }

    /// Returns the number of writes that were replayed. The next transaction aborts if another replay changes it.
    fn watch_progress(&mut self) -> anyhow::Result<u64> {
        let key = &self.command.progress_key;
        self.client.expect(&["SELECT", "0"])?;
        self.client.expect(&["WATCH", key])?;
        let value = self.client.expect(&["GET", key])?;
        let Some(progress) = value.as_bytes().map(String::from_utf8_lossy) else { return Ok(0) };
        let done = progress.strip_suffix(&self.progress_suffix()).and_then(|done| done.parse().ok());
        done.filter(|done| *done <= self.total).with_context(|| {
            format!(
                "the key {key} shows the replay of another file: {progress}. The files of different nodes overlap. If this file is \
                 from another takeover or recovery, delete the key"
            )
        })
    }

    fn progress_suffix(&self) -> String {
        format!(" of {} writes, checksum {}", self.total, self.digest)
    }

    fn apply_after(&mut self, mut done: u64) -> anyhow::Result<()> {
        let mut writes = Writes::open(&self.command.file)?;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(write) = writes.next()? {
            if write.number <= done || self.command.skip.contains(&write.number) {
                continue;
            }
            if batch.len() == BATCH_WRITES || bytes > 0 && bytes + write.bytes > BATCH_BYTES {
                self.apply(&std::mem::take(&mut batch), done, write.number - 1)?;
                (done, bytes) = (write.number - 1, 0);
            }
            bytes += write.bytes;
            batch.push(write);
        }
        if done < self.total { self.apply(&batch, done, self.total) } else { Ok(()) }
    }

    /// Applies a batch, and advances the progress from `done` to `last`.
    fn apply(&mut self, batch: &[Write], done: u64, last: u64) -> anyhow::Result<()> {
        self.try_apply(batch, done, last).with_context(|| {
            format!(
                "the replay has stopped in the writes {} to {last}, and continues if you run it again",
                done + 1
            )
        })
    }

    fn try_apply(&mut self, mut batch: &[Write], done: u64, last: u64) -> anyhow::Result<()> {
        let key = &self.command.progress_key;
        loop {
            ensure!(
                self.watch_progress()? == done,
                "another replay is running, or the key {key} was deleted"
            );
            if let [write] = batch
                && write.bytes > TRANSACTION_BYTES_MAX
            {
                let replies = self.client.pipeline(write.lines())?;
                replies.iter().find_map(Value::as_error).map_or(Ok(()), |why| refuse(write, why))?;
                batch = &[];
                continue;
            }
            // SWAPDB would move the old key to another database.
            let mut lines = vec![(None, words(&[&"MULTI"])), (None, words(&[&"DEL", key]))];
            lines.extend(batch.iter().flat_map(|write| write.lines().map(move |line| (Some(write), line))));
            let progress = format!("{last}{}", self.progress_suffix());
            let end = [words(&[&"SELECT", &0]), words(&[&"SET", key, &progress]), words(&[&"EXEC"])];
            let (owners, lines): (Vec<_>, Vec<_>) =
                lines.into_iter().chain(end.map(|line| (None, line))).unzip();
            let replies = self.client.pipeline(lines)?;
            match owners.iter().zip(&replies).find_map(|(owner, reply)| Some((owner, reply.as_error()?))) {
                Some((Some(write), why)) => return refuse(write, why),
                Some((None, why)) => bail!("{why}"),
                None => {}
            }
            // A failover can abort a transaction although its key is unchanged.
            if let Some(results) = replies.last().and_then(Value::as_array) {
                return self.report(&owners[1..], results);
            }
        }
    }

    /// Prints the errors among the results of a transaction. `owners` has the write of each result.
    fn report(&mut self, owners: &[Option<&Write>], results: &[Value]) -> anyhow::Result<()> {
        let mut previous = None;
        for (owner, why) in
            owners.iter().zip(results).filter_map(|(owner, result)| Some((owner, result.as_error()?)))
        {
            let write = owner.with_context(|| format!("the progress was not recorded: {why}"))?;
            if previous.replace(write.number) != Some(write.number) {
                self.failed += 1;
                writeln!(io::stdout(), "{write}")?;
            }
            writeln!(io::stdout(), "  failed: {why}")?;
        }
        Ok(())
    }
}

fn refuse(write: &Write, why: &str) -> anyhow::Result<()> {
    bail!("the cluster has refused write {0}, which --skip {0} leaves out: {why}", write.number)
}
