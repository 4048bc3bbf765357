//! Applies batches of lost writes. Each batch is a transaction that also updates a key with the progress, so
//! a replay resumes exactly.

mod retry;

use std::io::{self, Write as _};

use anyhow::{Context, bail, ensure};
use quorate_client::{Client, admin};
use quorate_keyspace::lost_writes::replay::{Connection, Decision, Plan, Planner};
use quorate_keyspace::lost_writes::{PROGRESS_KEY, Span, replays_request};
use quorate_resp::Value;

use super::file::{Line, TRANSACTION_BYTES_MAX, Write};
use super::history::history_key;

/// How often a transaction is sent if it is aborted although no key is found changed.
const ATTEMPTS_MAX: usize = 20;

/// The numbers in the progress key.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// The last write that was executed, withheld or left out.
    pub(super) done: u64,
    /// The last write whose errors were printed.
    pub(super) reported: u64,
    /// How many writes up to that one have failed, or have an unknown result.
    pub(super) failed: u64,
}

/// The connection to the cluster.
pub(super) struct Link {
    pub(super) client: Client,
    /// Old and new names of commands, in turn.
    pub(super) renames: Vec<String>,
}

impl Connection for Link {
    fn send(&mut self, mut commands: Vec<Line>) -> io::Result<Vec<Value>> {
        for words in &mut commands {
            if let Some(pair) =
                self.renames.chunks(2).find(|pair| pair[0].as_bytes().eq_ignore_ascii_case(&words[0]))
            {
                words[0] = pair[1].clone().into();
            }
        }
        self.client.pipeline(commands)
    }
}

/// A command that has failed.
struct Failure<'a> {
    write: &'a Write,
    /// Its position in [`Write::lines`]. `None` if the whole write was refused.
    position: Option<usize>,
    why: String,
}

/// What has become of a transaction.
enum Outcome<'a> {
    /// With the errors of its writes.
    Executed(Vec<Failure<'a>>),
    /// A watched key has changed, or there was a failover.
    Aborted,
    Refused(String),
}

/// The cluster that receives the writes.
pub(super) struct Target {
    link: Link,
    pub(super) planner: Planner,
    key: String,
    /// The hash of the failed commands that a later run can [repeat](retry). Its name has the digest of the
    /// file, because another file may contain the lost writes of a replay.
    failures_key: String,
    /// Ends the value of the key, and identifies the file.
    suffix: String,
    progress: Progress,
    /// The command that records the span of the file for good. A file of release 0.2.0 has none.
    record_span: Option<Line>,
    /// Below cluster version 8, the node records a replayed ONCE request only after its transaction.
    records_requests_late: bool,
}

/// The write that a command belongs to, and its position there. `None` for the replay's own commands.
type Owner<'a> = Option<(&'a Write, usize)>;
/// Commands to send.
type Lines<'a> = Vec<(Owner<'a>, Line)>;

fn lines_of(write: &Write) -> impl Iterator<Item = (Owner<'_>, Line)> {
    write.lines().enumerate().map(move |(position, line)| (Some((write, position)), line))
}

fn own<'a>(words: &[&str]) -> (Owner<'a>, Line) {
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
    pub(super) fn open(
        mut link: Link,
        planner: Planner,
        prefix: &str,
        total: u64,
        digest: &str,
        span: &Span,
    ) -> anyhow::Result<Self> {
        let client = &mut link.client;
        // Without the permission for ACL SETUSER, the scripts of the file cannot recognize retried requests.
        client.expect(&["MULTI"])?;
        if let Some(why) = client.call(&["ACL", "SETUSER", "default"])?.as_error() {
            ensure!(!why.starts_with("NOPERM"), "the replay needs a user with all permissions: {why}");
        }
        client.expect(&["DISCARD"])?;
        let version = admin::cluster_version(client);
        let (_, record_span) = own(&["HSET", &history_key(prefix), digest, &span.to_string()]);
        let mut target = Self {
            link,
            planner,
            key: format!("{prefix}{PROGRESS_KEY}"),
            failures_key: format!("{prefix}failed:{digest}:{PROGRESS_KEY}"),
            suffix: format!(" of {total} writes, checksum {digest}"),
            progress: Progress::default(),
            record_span: (!span.is_empty()).then_some(record_span),
            records_requests_late: version.is_none_or(|version| version < 8),
        };
        target.progress = target.watch_progress()?;
        if target.progress.done == 0 {
            // An earlier replay may have left them.
            target
                .delete([target.planner.state_keys(), vec![target.failures_key.clone().into()]].concat())?;
        }
        target.planner.resume(&mut target.link, target.progress.done)?;
        Ok(target)
    }

    pub(super) fn link(&mut self) -> &mut Link {
        &mut self.link
    }

    pub(super) fn progress(&self) -> Progress {
        self.progress
    }

    pub(super) fn needs_own_batch(&self, write: &Write) -> bool {
        let is_request = |line: &Line| replays_request(&Vec::from_iter(line.iter().map(Vec::as_slice)));
        is_sent_as_it_is(write)
            || write.footprint.needs_own_batch()
            || (self.records_requests_late && write.commands.iter().any(is_request))
    }

    /// Applies a batch, prints its withheld writes and its errors, and advances the progress.
    pub(super) fn apply(&mut self, batch: &[Write]) -> anyhow::Result<()> {
        let Some(last) = batch.last() else { return Ok(()) };
        let next = Progress { done: last.number.max(self.progress.done), ..self.progress };
        let footprints = Vec::from_iter(batch.iter().map(|write| (write.number, &write.footprint)));

        let mut attempts = 0;
        let (plan, errors, is_recorded) = loop {
            self.check_progress()?;
            let changed = self.planner.changed_count();
            let plan = self
                .planner
                .plan(&mut self.link, &footprints)
                .map_err(|error| refusal(None, &error.to_string()))?;
            attempts += usize::from(self.planner.changed_count() == changed);

            let is_bare = is_sent_as_it_is(last) && plan.decisions == [Decision::Apply];
            let lines = if is_bare { bare_lines(last) } else { self.transaction(batch, &plan, next) };
            match (self.send(lines)?, batch) {
                (Outcome::Executed(errors), _) => break (plan, errors, !is_bare),
                (Outcome::Aborted, _) => ensure!(
                    attempts < ATTEMPTS_MAX,
                    "other clients keep aborting the transaction of write {}",
                    last.number
                ),
                (Outcome::Refused(why), [write]) if is_final(&why) => {
                    break (plan, vec![Failure { write, position: None, why }], false);
                }
                (Outcome::Refused(why), _) if is_final(&why) => {
                    let (first, second) = batch.split_at(batch.len() / 2);
                    self.apply(first)?;
                    return self.apply(second);
                }
                (Outcome::Refused(why), _) => {
                    return Err(refusal((batch.len() == 1).then_some(last), &why));
                }
            }
        };
        self.planner.commit(&footprints, &plan);

        let failed = next.failed + report(batch, &plan, &errors)?;
        if is_recorded {
            self.progress = next;
        }
        // A stamp is valid only within the transaction of its write, so `plan.after` is not made up for.
        let mut commands = if is_recorded { Vec::new() } else { plan.before };
        commands.extend(self.note_failures(&errors));
        self.record(Progress { reported: next.done, failed, ..next }, commands)
    }

    /// Records that the writes of an earlier run were reported, `unknown` of them without a result.
    pub(super) fn confirm(&mut self, unknown: u64) -> anyhow::Result<()> {
        let Progress { done, failed, .. } = self.progress;
        self.record(Progress { done, reported: done, failed: failed + unknown }, Vec::new())
    }

    /// Deletes the planner's keys, if there are any.
    pub(super) fn delete_state(&mut self) -> anyhow::Result<()> {
        self.delete(self.planner.state_keys())
    }

    fn delete(&mut self, keys: Line) -> anyhow::Result<()> {
        let [exists, delete] = ["EXISTS", "DEL"].map(|name| [vec![name.into()], keys.clone()].concat());
        if self.link.send(vec![exists])? == [Value::Int(0)] {
            Ok(())
        } else {
            self.record(self.progress, vec![delete])
        }
    }

    /// Stores the progress together with further commands.
    fn record(&mut self, next: Progress, before: Vec<Line>) -> anyhow::Result<()> {
        if next == self.progress && before.is_empty() {
            return Ok(());
        }
        let plan = Plan { before, ..Plan::default() };
        for _ in 0..ATTEMPTS_MAX {
            self.check_progress()?;
            match self.send(self.transaction(&[], &plan, next))? {
                Outcome::Aborted => {}
                Outcome::Refused(why) => return Err(refusal(None, &why)),
                Outcome::Executed(_) => {
                    self.progress = next;
                    return Ok(());
                }
            }
        }
        bail!("another client keeps writing the key {}", self.key)
    }

    /// The progress comes first, because a write may revoke the permission for it. It comes last too, because
    /// a write may delete it.
    fn transaction<'a>(&self, batch: &'a [Write], plan: &Plan, progress: Progress) -> Lines<'a> {
        let set = own(&["SET", &self.key, &self.value_of(progress)]);
        let mut lines = vec![own(&["MULTI"]), set.clone()];
        let mut words = batch.iter().flat_map(|write| write.commands.iter().flatten());
        if words.any(|word| word.eq_ignore_ascii_case(b"SWAPDB")) {
            // The keys would stay in another database.
            lines.push(own(&["DEL", &self.key, &self.failures_key]));
        }
        lines.extend(plan.before.iter().map(|line| (None, line.clone())));

        for (write, decision) in batch.iter().zip(&plan.decisions) {
            lines.extend(lines_of(write).filter(|(_, line)| decision.sends(line)));
        }

        lines.push(own(&["SELECT", "0"]));
        lines.extend(plan.after.iter().map(|line| (None, line.clone())));
        lines.extend(self.record_span.clone().filter(|_| progress.done > 0).map(|line| (None, line)));
        lines.extend([set, own(&["EXEC"])]);
        lines
    }

    fn send<'a>(&mut self, lines: Lines<'a>) -> anyhow::Result<Outcome<'a>> {
        let (owners, lines): (Vec<_>, Vec<_>) = lines.into_iter().unzip();
        let mut replies = self.link.send(lines)?;
        let last = replies.pop().context("nothing was sent")?;
        if let Some((owner, why)) =
            owners.iter().zip(&replies).find_map(|(owner, reply)| Some((*owner, reply.as_error()?)))
        {
            return Err(refusal(owner.map(|(write, _)| write), why));
        }

        Ok(match last {
            Value::NullArray => Outcome::Aborted,
            Value::Error(why) => Outcome::Refused(why),
            _ => {
                let results = last.as_array().unwrap_or_default().iter().rev();
                let errors = owners.iter().rev().skip(1).zip(results);
                let errors = errors.filter_map(|(owner, result)| {
                    let (write, position) = (*owner)?;
                    Some(Failure { write, position: Some(position), why: result.as_error()?.to_owned() })
                });
                Outcome::Executed(Vec::from_iter(errors).into_iter().rev().collect())
            }
        })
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
        self.link.client.expect(&["SELECT", "0"])?;
        self.link.client.expect(&["WATCH", key])?;
        let value = self.link.client.expect(&["GET", key])?;
        let Some(text) = value.as_bytes().map(String::from_utf8_lossy) else {
            return Ok(Progress::default());
        };
        let numbers = text.strip_suffix(&self.suffix).unwrap_or_default().split(' ');
        match Vec::from_iter(numbers.map_while(|number| number.parse().ok()))[..] {
            [done, reported, failed] => Ok(Progress { done, reported, failed }),
            _ => bail!(
                "the key {key} shows the replay of another file. If that replay is complete, delete the \
                 key. Of the files that release 0.2.0 has written for one fork, replay only one"
            ),
        }
    }
}

/// The commands of a write that [is sent as it is](is_sent_as_it_is).
fn bare_lines(write: &Write) -> Lines<'_> {
    let mut lines = Vec::from_iter(lines_of(write));
    if write.is_once_transaction() {
        lines.insert(1, own(&["MULTI"]));
        lines.push(own(&["EXEC"]));
    }
    lines
}

/// Prints the writes that were withheld or have failed, and returns the number of the latter.
fn report(batch: &[Write], plan: &Plan, errors: &[Failure<'_>]) -> io::Result<u64> {
    let mut out = io::stdout();
    for (write, decision) in batch.iter().zip(&plan.decisions) {
        let Decision::Withhold(reasons) = decision else { continue };
        writeln!(out, "{write}")?;
        if !write.footprint.commands.is_empty() {
            writeln!(out, "  ran as: {}", write.footprint.commands)?;
        }
        reasons.iter().try_for_each(|why| writeln!(out, "  withheld: CONFLICT {why}"))?;
    }

    let mut failed = 0;
    for of_write in by_write(errors) {
        failed += 1;
        writeln!(out, "{}", of_write[0].write)?;
        of_write.iter().try_for_each(|failure| writeln!(out, "  failed: {}", failure.why))?;
    }
    Ok(failed)
}

fn by_write<'a, 'w>(failures: &'a [Failure<'w>]) -> impl Iterator<Item = &'a [Failure<'w>]> {
    failures.chunk_by(|a, b| a.write.number == b.write.number)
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
