//! Repeats the failed commands of a write, after the operator has removed the cause.
//!
//! A hash has a field for each write whose failed commands can all be repeated: its number, and their
//! positions. The transaction that repeats them deletes the field, so none takes effect twice.

use std::io::{self, Write as _};

use anyhow::{Context, bail};
use quorate_keyspace::lost_writes::can_retry;
use quorate_keyspace::lost_writes::replay::Plan;

use super::super::file::{Line, Write};
use super::{
    ATTEMPTS_MAX, Failure, Lines, Outcome, Progress, Target, by_write, is_sent_as_it_is, lines_of, own,
    refusal, report,
};

/// The positions of the failed commands of one write, if all of them can be repeated.
fn positions_to_retry(failures: &[Failure<'_>]) -> Option<String> {
    let write = failures[0].write;
    let positions: Vec<usize> = failures.iter().map(|failure| failure.position).collect::<Option<_>>()?;

    let lines = Vec::from_iter(write.lines());
    let (mut failed, mut applied) = (Vec::new(), Vec::new());
    for (position, line) in lines.iter().enumerate() {
        if positions.binary_search(&position).is_ok() { &mut failed } else { &mut applied }.push(line);
    }

    // A write with its own batch may flush or swap a database, or change a user.
    let is_allowed =
        !is_sent_as_it_is(write) && !write.footprint.needs_own_batch() && can_retry(&failed, &applied);
    is_allowed.then(|| Vec::from_iter(positions.iter().map(usize::to_string)).join(" "))
}

impl Target {
    /// The commands that record these failures for a later run.
    pub(super) fn note_failures(&self, failures: &[Failure<'_>]) -> Vec<Line> {
        let note = |of_write: &[Failure<'_>]| {
            let number = of_write[0].write.number.to_string();
            let (_, line) = own(&["HSET", &self.failures_key, &number, &positions_to_retry(of_write)?]);
            Some(line)
        };
        by_write(failures).filter_map(note).collect()
    }

    /// The numbers of the writes that [`Self::retry`] accepts, in order.
    pub(in super::super) fn writes_to_retry(&mut self) -> anyhow::Result<Vec<u64>> {
        let fields = self.link.client.expect(&["HKEYS", &self.failures_key])?;
        let fields = fields.as_array().unwrap_or_default().iter();
        let mut numbers =
            Vec::from_iter(fields.filter_map(|field| str::from_utf8(field.as_bytes()?).ok()?.parse().ok()));
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Sends the failed commands of a write again, and prints the result. If the reply is lost, the write
    /// still counts as failed, but is not repeated any more.
    pub(in super::super) fn retry(&mut self, write: &Write) -> anyhow::Result<()> {
        for _ in 0..ATTEMPTS_MAX {
            self.check_progress()?;
            let lines = self.retry_transaction(write)?;
            let failures = match self.send(lines)? {
                Outcome::Aborted => continue,
                Outcome::Refused(why) => return Err(refusal(None, &why)),
                Outcome::Executed(failures) => failures,
            };

            report(&[], &Plan::default(), &failures)?;
            if failures.is_empty() {
                writeln!(io::stdout(), "{write}\n  its failed commands are now applied")?;
            }
            let failed = self.progress.failed.saturating_sub(u64::from(failures.is_empty()));
            return self.record(Progress { failed, ..self.progress }, self.note_failures(&failures));
        }
        bail!("other clients keep aborting the transaction of write {}", write.number)
    }

    /// The transaction with the failed commands of a write. It aborts if another run repeats them first.
    fn retry_transaction<'a>(&mut self, write: &'a Write) -> anyhow::Result<Lines<'a>> {
        let number = write.number.to_string();
        self.link.client.expect(&["WATCH", &self.failures_key])?;
        let positions = self.link.client.expect(&["HGET", &self.failures_key, &number])?;
        let positions = String::from_utf8_lossy(positions.as_bytes().context("another replay is running")?);
        let positions: Vec<usize> = positions.split(' ').map(str::parse).collect::<Result<_, _>>()?;

        let is_sent = |position: &usize, line: &Line| {
            positions.binary_search(position).is_ok() || line[0].eq_ignore_ascii_case(b"SELECT")
        };
        let commands = lines_of(write).enumerate().filter(|(position, (_, line))| is_sent(position, line));

        let mut lines = vec![own(&["MULTI"]), own(&["HDEL", &self.failures_key, &number])];
        lines.extend(commands.map(|(_, command)| command));
        lines.extend([own(&["SELECT", "0"]), own(&["EXEC"])]);
        Ok(lines)
    }
}
