//! Applies batches of lost writes. Each batch is a transaction that also updates a key with the progress, so a replay resumes exactly.

use std::io::{self, Write as _};

use anyhow::{Context, bail, ensure};
use quorate_client::{Client, admin};
use quorate_keyspace::lost_writes::{PROGRESS_KEY, replays_request};
use quorate_resp::Value;

use super::file::{Line, Write};

/// A larger write is a single command that may not fit into a transaction.
const TRANSACTION_BYTES_MAX: usize = 500 << 20;
/// How often a transaction is sent if it is aborted although the progress is unchanged.
const ATTEMPTS_MAX: usize = 20;

/// The numbers in the progress key.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// The last write that was executed or left out.
    pub(super) done: u64,
    /// The last write whose errors were printed.
    pub(super) reported: u64,
    /// How many writes up to that one have failed, or have an unknown result.
    pub(super) failed: u64,
}

/// The cluster that receives the writes.
pub(super) struct Target {
    client: Client,
    /// Old and new names of commands, in turn.
    pub(super) renames: Vec<String>,
    key: String,
    /// Ends the value of the key, and identifies the file.
    suffix: String,
    progress: Progress,
    /// Below cluster version 8, the node records a replayed ONCE request only after its transaction.
    records_requests_late: bool,
}

/// Commands to send, each with the write that it belongs to.
type Lines<'a> = Vec<(Option<&'a Write>, Line)>;

fn own<'a>(words: &[&str]) -> (Option<&'a Write>, Line) {
    (None, words.iter().map(|word| word.as_bytes().to_vec()).collect())
}

/// ONCE would cover the progress too. Such a transaction is idempotent without it.
fn is_sent_as_it_is(write: &Write) -> bool {
    write.bytes > TRANSACTION_BYTES_MAX || write.is_once_transaction()
}

/// Whether a transaction was aborted for a token or a ONCE session that will never be valid again.
fn is_final(why: &str) -> bool {
    why.contains("NOCLAIM") || why.contains("FORGOTTEN")
}

impl Target {
    pub(super) fn open(mut client: Client, prefix: &str, total: u64, digest: &str) -> anyhow::Result<Self> {
        // Without the permission for ACL SETUSER, the scripts of the file cannot recognize retried requests.
        client.expect(&["MULTI"])?;
        if let Some(why) = client.call(&["ACL", "SETUSER", "default"])?.as_error() {
            ensure!(!why.starts_with("NOPERM"), "the replay needs a user with all permissions: {why}");
        }
        client.expect(&["DISCARD"])?;
        let version = admin::cluster_version(&mut client);
        let mut target = Self {
            client,
            renames: Vec::new(),
            key: format!("{prefix}{PROGRESS_KEY}"),
            suffix: format!(" of {total} writes, checksum {digest}"),
            progress: Progress::default(),
            records_requests_late: version.is_none_or(|version| version < 8),
        };
        target.progress = target.watch_progress()?;
        Ok(target)
    }

    pub(super) fn progress(&self) -> Progress {
        self.progress
    }

    /// ACL and CONFIG decide whether the cluster accepts the writes after them.
    pub(super) fn needs_own_batch(&self, write: &Write) -> bool {
        is_sent_as_it_is(write)
            || write.commands.iter().any(|line| {
                [&b"ACL"[..], b"CONFIG"].iter().any(|name| line[0].eq_ignore_ascii_case(name))
                    || self.records_requests_late
                        && replays_request(&Vec::from_iter(line.iter().map(Vec::as_slice)))
            })
    }

    /// Applies a batch, prints its errors, and advances the progress to the write `last`.
    pub(super) fn apply(&mut self, batch: &[Write], last: u64) -> anyhow::Result<()> {
        let next = Progress { done: last, ..self.progress };
        let (lines, is_recorded) = match batch {
            [write] if is_sent_as_it_is(write) => {
                let mut lines = Vec::from_iter(write.lines().map(|line| (Some(write), line)));
                if write.is_once_transaction() {
                    lines.insert(1, own(&["MULTI"]));
                    lines.push(own(&["EXEC"]));
                }
                (lines, false)
            }
            _ => (self.transaction(batch, next), true),
        };
        let (errors, is_recorded) = match (self.send(lines)?, batch) {
            (Ok(errors), _) => (errors, is_recorded),
            (Err(why), [write]) if is_final(&why) => (vec![(write, why)], false),
            (Err(why), [_, _, ..]) if is_final(&why) => {
                let (first, second) = batch.split_at(batch.len() / 2);
                self.apply(first, second[0].number - 1)?;
                return self.apply(second, last);
            }
            (Err(why), [write]) => return Err(refusal(Some(write), &why)),
            (Err(why), _) => return Err(refusal(None, &why)),
        };
        if is_recorded {
            self.progress = next;
        }
        let mut failed = 0;
        for of_write in errors.chunk_by(|a, b| a.0.number == b.0.number) {
            failed += 1;
            writeln!(io::stdout(), "{}", of_write[0].0)?;
            of_write.iter().try_for_each(|(_, why)| writeln!(io::stdout(), "  failed: {why}"))?;
        }
        self.record(Progress { done: last, reported: last, failed: next.failed + failed })
    }

    /// Records that the writes of an earlier run were reported, `unknown` of them without a result.
    pub(super) fn confirm(&mut self, unknown: u64) -> anyhow::Result<()> {
        let Progress { done, failed, .. } = self.progress;
        self.record(Progress { done, reported: done, failed: failed + unknown })
    }

    fn record(&mut self, next: Progress) -> anyhow::Result<()> {
        if next != self.progress {
            self.send(self.transaction(&[], next))?.map_err(|why| refusal(None, &why))?;
            self.progress = next;
        }
        Ok(())
    }

    /// The progress comes first, because a write may revoke the permission for it. It comes last too, because a write may delete it.
    fn transaction<'a>(&self, batch: &'a [Write], progress: Progress) -> Lines<'a> {
        let set = own(&["SET", &self.key, &self.value_of(progress)]);
        let mut lines = vec![own(&["MULTI"]), set.clone()];
        let mut words = batch.iter().flat_map(|write| write.commands.iter().flatten());
        if words.any(|word| word.eq_ignore_ascii_case(b"SWAPDB")) {
            // The key would stay in another database.
            lines.push(own(&["DEL", &self.key]));
        }
        lines.extend(batch.iter().flat_map(|write| write.lines().map(move |line| (Some(write), line))));
        lines.extend([own(&["SELECT", "0"]), set, own(&["EXEC"])]);
        lines
    }

    /// Returns the errors of the writes, or the error that is the last reply.
    fn send<'a>(&mut self, lines: Lines<'a>) -> anyhow::Result<Result<Vec<(&'a Write, String)>, String>> {
        let (owners, lines): (Vec<_>, Vec<_>) = lines.into_iter().unzip();
        for _ in 0..ATTEMPTS_MAX {
            self.check_progress()?;
            let renamed = lines.iter().map(|line| {
                let mut words = Vec::from_iter(line.iter().map(Vec::as_slice));
                let pair =
                    self.renames.chunks(2).find(|pair| pair[0].as_bytes().eq_ignore_ascii_case(words[0]));
                words[0] = pair.map_or(words[0], |pair| pair[1].as_bytes());
                words
            });
            let mut replies = self.client.pipeline(renamed)?;
            let last = replies.pop().context("nothing was sent")?;
            if let Some((owner, why)) =
                owners.iter().zip(&replies).find_map(|(owner, reply)| Some((*owner, reply.as_error()?)))
            {
                return Err(refusal(owner, why));
            }
            match last {
                // A failover can abort a transaction although its key is unchanged.
                Value::NullArray => {}
                Value::Error(why) => return Ok(Err(why)),
                _ => {
                    let results = last.as_array().unwrap_or_default().iter().rev();
                    let errors = owners.iter().rev().skip(1).zip(results);
                    let errors =
                        errors.filter_map(|(owner, result)| Some(((*owner)?, result.as_error()?.to_owned())));
                    return Ok(Ok(Vec::from_iter(errors).into_iter().rev().collect()));
                }
            }
        }
        bail!("another client keeps writing the key {}", self.key)
    }

    /// Watches the key, and fails unless it has the progress of this run.
    fn check_progress(&mut self) -> anyhow::Result<()> {
        match self.watch_progress()? {
            found if found == self.progress => Ok(()),
            found if found == Progress::default() => bail!(
                "its progress was deleted, so the next run would apply writes twice. First run: SET {} '{}'",
                self.key,
                self.value_of(self.progress)
            ),
            _ => bail!("another replay is running"),
        }
    }

    fn value_of(&self, Progress { done, reported, failed }: Progress) -> String {
        format!("{done} {reported} {failed}{}", self.suffix)
    }

    /// Reads the progress. The next transaction aborts if another replay changes it.
    fn watch_progress(&mut self) -> anyhow::Result<Progress> {
        let key = self.key.as_str();
        self.client.expect(&["SELECT", "0"])?;
        self.client.expect(&["WATCH", key])?;
        let value = self.client.expect(&["GET", key])?;
        let Some(text) = value.as_bytes().map(String::from_utf8_lossy) else {
            return Ok(Progress::default());
        };
        let numbers = text.strip_suffix(&self.suffix).unwrap_or_default().split(' ');
        match Vec::from_iter(numbers.map_while(|number| number.parse().ok()))[..] {
            [done, reported, failed] => Ok(Progress { done, reported, failed }),
            _ => bail!(
                "the key {key} shows the replay of another file. The files of different nodes overlap. If this file is from another \
                 takeover or recovery, delete the key"
            ),
        }
    }
}

/// Advises `--skip` only if the write itself may be the cause.
fn refusal(write: Option<&Write>, why: &str) -> anyhow::Error {
    let cause = why.rsplit("because of: ").next().unwrap_or(why);
    match (cause.split(' ').next(), write) {
        (Some("OOM"), _) => anyhow::anyhow!("raise maxmemory, or free memory: {why}"),
        (Some("NOPERM"), _) => anyhow::anyhow!("the replay needs a user with all permissions: {why}"),
        (Some("ERR" | "WRONGTYPE" | "CROSSREGION"), Some(Write { number, .. })) => {
            anyhow::anyhow!("the cluster has refused write {number}, which --skip {number} leaves out: {why}")
        }
        _ => anyhow::anyhow!("{why}"),
    }
}
