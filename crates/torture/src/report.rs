//! The report of a run, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::time::Duration;

use quorate_checkers::{Availability, OpOutcome, Promise, Violation};
use serde::Serialize;

use crate::faults::FaultRecord;
use crate::history::Event;
use crate::selection::NOT_ASKED_FOR;
use crate::upgrade;
use crate::verdict::Findings;
use crate::watcher::Observations;
use crate::workloads::WorkloadVerdict;

/// A gap between two acknowledged writes counts as a pause if it is longer than this.
const PAUSE_THRESHOLD: Duration = Duration::from_millis(100);
/// A pause is attributed to a fault if it starts within this time after the fault.
const ATTRIBUTION_WINDOW: Duration = Duration::from_millis(500);
/// The memory allowance of a node apart from its data and queues, in bytes: the binary, threads and log
/// caches.
const BASE_MEMORY: u64 = 192 << 20;
/// The memory allowance for each client write, in bytes: the key, the value (always short) and the log entry.
const WRITE_MEMORY: u64 = 1 << 10;
/// The number of violations that are shown per promise.
const EXAMPLES_MAX: usize = 5;

/// The report of a run. Its fields are those of `report.json` and of `--json`.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    pub(crate) target: String,
    pub(crate) seconds: u64,
    pub(crate) nodes: u64,
    pub(crate) shards: u32,
    pub(crate) clients: u16,
    pub(crate) seed: u64,
    pub(crate) verdicts: Vec<Verdict>,
    pub(crate) workloads: Vec<WorkloadVerdict>,
    pub(crate) violations: u64,
    pub(crate) operations: Operations,
    /// The kind of network between the nodes.
    pub(crate) network: &'static str,
    /// Why network namespaces were not available, if the run fell back to the proxy.
    pub(crate) network_reason: Option<String>,
    /// Whether the clients and the cluster bus used TLS.
    pub(crate) tls: bool,
    /// The rolling upgrade, if there was one and it has finished.
    pub(crate) upgrade: Option<upgrade::Summary>,
    /// The number of faults, by kind.
    pub(crate) faults: BTreeMap<&'static str, u64>,
    /// The kinds of faults that were not used, each with the reason.
    pub(crate) faults_left_out: BTreeMap<&'static str, String>,
    /// The memory use of the nodes, if they report it.
    pub(crate) memory: Option<Memory>,
    pub(crate) pauses: Pauses,
    /// The number of terms that had a leader, through elections and transfers.
    pub(crate) terms: usize,
    /// The recovery time after the last fault, in milliseconds.
    pub(crate) healed_ms: Option<u64>,
    /// The point in time that was restored from the backups, in milliseconds since the clients started.
    pub(crate) restored_ms: Option<u64>,
    /// The directory with the history and the logs, if it is kept.
    #[serde(rename = "folder")]
    pub(crate) dir: Option<String>,
}

/// Whether a promise was kept.
#[derive(Debug, Serialize)]
pub(crate) struct Verdict {
    pub(crate) promise: &'static str,
    pub(crate) verdict: &'static str,
    /// A description of what was checked.
    pub(crate) checked: String,
    pub(crate) violations: usize,
    /// The first violations.
    pub(crate) examples: Vec<String>,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<20} {:<7} {}", self.promise, self.verdict, self.checked)?;
        for example in &self.examples {
            writeln!(f, "    {example}")?;
        }
        if self.violations > self.examples.len() {
            writeln!(f, "    ... and {} more", self.violations - self.examples.len())?;
        }
        Ok(())
    }
}

/// Statistics of the client operations.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Operations {
    pub(crate) total: u64,
    pub(crate) acknowledged: u64,
    pub(crate) refused: u64,
    pub(crate) unknown: u64,
    pub(crate) by_kind: BTreeMap<&'static str, u64>,
    /// The number of errors, by error code.
    pub(crate) errors: BTreeMap<String, u64>,
    /// The number of acknowledged unique writes that were lost.
    pub(crate) lost: u64,
    /// The number of acknowledged unique writes.
    pub(crate) unique_acknowledged: u64,
}

/// The peak memory use of the nodes, and its limit.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Memory {
    /// The highest resident memory of any node.
    pub(crate) peak_bytes: u64,
    pub(crate) node: u64,
    pub(crate) samples: u64,
    /// [`BASE_MEMORY`], plus the queue limit and the preloaded data, plus [`WRITE_MEMORY`] for each write
    /// that was not refused.
    pub(crate) limit_bytes: u64,
    pub(crate) queue_limit_bytes: u64,
    pub(crate) writes: u64,
}

impl Memory {
    pub(crate) fn new(observations: &Observations, events: &[Event], preload_bytes: u64) -> Self {
        let writes =
            events.iter().filter(|event| event.call.writes() && event.answer.outcome() != OpOutcome::Refused);
        let (writes, queues) = (writes.count() as u64, observations.memory.queue_limit);
        Self {
            peak_bytes: observations.memory.peak,
            node: observations.memory.node,
            samples: observations.memory.samples,
            limit_bytes: BASE_MEMORY + preload_bytes + queues + writes * WRITE_MEMORY,
            queue_limit_bytes: queues,
            writes,
        }
    }

    pub(crate) fn violation(&self) -> Option<Violation> {
        (self.peak_bytes > self.limit_bytes).then(|| {
            let what = format!(
                "node {} used {} MB, and the limit is {} MB",
                self.node,
                mb(self.peak_bytes),
                mb(self.limit_bytes)
            );
            Violation::new(Promise::Bounded, what)
        })
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "peak {} MB per node; the limit is {} MB: {} MB base, {} MB for queues (queue-memory-limit), {} \
             KB per write",
            mb(self.peak_bytes),
            mb(self.limit_bytes),
            mb(self.limit_bytes - self.queue_limit_bytes - self.writes * WRITE_MEMORY),
            mb(self.queue_limit_bytes),
            WRITE_MEMORY >> 10
        )
    }
}

fn mb(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20)
}

/// Write availability. A pause is a gap of more than 100 ms between two acknowledged writes, over all
/// clients.
#[derive(Debug, Serialize)]
pub(crate) struct Pauses {
    pub(crate) longest_ms: u64,
    pub(crate) count: usize,
    pub(crate) total_ms: u64,
    /// The percentage of the run outside of pauses.
    pub(crate) available_percent: f64,
    pub(crate) nines: f64,
    /// The pauses after faults that hit the leader of an otherwise healthy cluster, in milliseconds, by kind.
    /// For `kill-all` this includes the time until the nodes were restarted.
    pub(crate) after: BTreeMap<&'static str, Summary>,
}

/// Summary statistics of a sample.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Summary {
    pub(crate) count: usize,
    pub(crate) median: u64,
    pub(crate) max: u64,
}

/// Counts the operations by outcome and by kind.
pub(crate) fn operations(events: &[Event], errors: BTreeMap<String, u64>, findings: &Findings) -> Operations {
    let mut operations = Operations {
        errors,
        lost: findings.lost,
        unique_acknowledged: findings.acknowledged,
        ..Operations::default()
    };
    for event in events {
        operations.total += 1;
        match event.answer.outcome() {
            OpOutcome::Acknowledged => operations.acknowledged += 1,
            OpOutcome::Refused => operations.refused += 1,
            OpOutcome::Unknown => operations.unknown += 1,
        }
        *operations.by_kind.entry(event.call.kind()).or_default() += 1;
    }
    operations
}

/// Measures the pauses of a run that ended at `end`.
pub(crate) fn pauses(events: &[Event], faults: &[FaultRecord], end: Duration) -> Pauses {
    let acknowledged = events
        .iter()
        .filter(|event| event.call.writes() && event.answer.outcome() == OpOutcome::Acknowledged);
    let mut times: Vec<Duration> = acknowledged.map(Event::answered).collect();
    times.sort_unstable();
    let all = Availability::measure(&times, Duration::ZERO, end, PAUSE_THRESHOLD);
    let mut after: BTreeMap<&'static str, Vec<u64>> = BTreeMap::new();
    for fault in faults.iter().filter(|fault| fault.hits_leader && fault.alone) {
        let begin = Duration::from_nanos(fault.begin);
        let pause = pause_after(&times, begin, end);
        let disturbed = faults.iter().any(|other| {
            let other = Duration::from_nanos(other.begin);
            other > begin && other <= begin + pause.max(ATTRIBUTION_WINDOW)
        });
        if was_healthy(&times, begin) && !disturbed {
            after.entry(fault.kind.name()).or_default().push(millis(pause));
        }
    }
    Pauses {
        longest_ms: millis(all.longest_pause),
        count: all.pauses,
        total_ms: millis(all.down),
        available_percent: all.available * 100.0,
        nines: all.nines(),
        after: after.into_iter().map(|(kind, pauses)| (kind, summarize(pauses))).collect(),
    }
}

/// Whether writes were being acknowledged at `begin`.
fn was_healthy(times: &[Duration], begin: Duration) -> bool {
    let before = times.partition_point(|time| *time <= begin).checked_sub(1);
    before.is_some_and(|at| begin - times[at] <= PAUSE_THRESHOLD)
}

/// The longest gap that was in progress at `begin` or started soon after it.
fn pause_after(times: &[Duration], begin: Duration, end: Duration) -> Duration {
    let from = times.partition_point(|time| *time <= begin).saturating_sub(1);
    let until = times.partition_point(|time| *time <= begin + ATTRIBUTION_WINDOW);
    let next = |at: usize| times.get(at + 1).copied().unwrap_or(end);
    let gaps = (from..until).map(|at| next(at).saturating_sub(times[at]));
    gaps.max().unwrap_or_else(|| end.saturating_sub(begin))
}

fn summarize(mut numbers: Vec<u64>) -> Summary {
    numbers.sort_unstable();
    let at = numbers.len() / 2;
    Summary {
        count: numbers.len(),
        median: numbers.get(at).copied().unwrap_or(0),
        max: numbers.last().copied().unwrap_or(0),
    }
}

pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns one verdict for each promise in `checked`, which also describes what was checked.
pub(crate) fn verdicts(checked: Vec<(Promise, String)>, violations: &[Violation]) -> Vec<Verdict> {
    let verdict = |(promise, checked): (Promise, String)| {
        let broken: Vec<&Violation> = violations.iter().filter(|v| v.promise == promise).collect();
        Verdict {
            promise: promise.name(),
            verdict: if broken.is_empty() { "kept" } else { "BROKEN" },
            checked,
            violations: broken.len(),
            examples: broken.iter().take(EXAMPLES_MAX).map(|v| v.what.clone()).collect(),
        }
    };
    checked.into_iter().map(verdict).collect()
}

impl Report {
    /// Formats the report as text.
    pub(crate) fn text(&self) -> String {
        let mut out = String::new();
        self.write(&mut out).expect("writing to memory does not fail");
        out
    }

    fn write(&self, out: &mut String) -> fmt::Result {
        let o = &self.operations;
        writeln!(out)?;
        self.verdicts.iter().try_for_each(|verdict| write!(out, "{verdict}"))?;
        let p = &self.pauses;
        writeln!(
            out,
            "{:<20} {:<7} longest pause of writes {}, {} pauses over {} ms, {:.2} % available ({:.1} nines)",
            "fast-failover",
            "figures",
            seconds(p.longest_ms),
            p.count,
            PAUSE_THRESHOLD.as_millis(),
            p.available_percent,
            p.nines
        )?;
        for (kind, spread) in &p.after {
            writeln!(
                out,
                "    {kind} of a healthy cluster's leader: median {}, longest {} ({} times)",
                seconds(spread.median),
                seconds(spread.max),
                spread.count
            )?;
        }
        writeln!(out)?;
        self.workloads.iter().try_for_each(|verdict| write!(out, "{verdict}"))?;
        writeln!(out)?;
        let faults: Vec<String> = self.faults.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        let count: u64 = self.faults.values().sum();
        writeln!(out, "{count} faults: {}", faults.join(", "))?;
        let reason = self.network_reason.as_ref().map_or(String::new(), |why| format!(" ({why})"));
        writeln!(out, "network between the nodes: {}{reason}", self.network)?;
        for (kind, reason) in self.faults_left_out.iter().filter(|(_, reason)| *reason != NOT_ASKED_FOR) {
            writeln!(out, "    left out: {kind} ({reason})")?;
        }
        if self.tls {
            writeln!(out, "the clients and the cluster bus used TLS")?;
        }
        self.upgrade.iter().try_for_each(|upgrade| writeln!(out, "{upgrade}"))?;
        writeln!(
            out,
            "{} operations: {} acknowledged, {} refused (not applied), {} unknown",
            o.total, o.acknowledged, o.refused, o.unknown
        )?;
        if self.terms > 0 {
            writeln!(out, "{} terms with a leader", self.terms)?;
        }
        let lost = format!("{} of {} acknowledged unique writes are lost", o.lost, o.unique_acknowledged);
        writeln!(out, "{lost}")?;
        if let Some(ms) = self.restored_ms {
            writeln!(out, "point-in-time recovery to second {} was checked against the history", ms / 1000)?;
        }
        match self.violations {
            0 => writeln!(out, "No violation.")?,
            1 => writeln!(out, "1 VIOLATION.")?,
            count => writeln!(out, "{count} VIOLATIONS.")?,
        }
        if let Some(dir) = &self.dir {
            writeln!(out, "History, faults and logs: {dir} (start with README.txt)")?;
        }
        Ok(())
    }
}

fn seconds(ms: u64) -> String {
    format!("{:.2} s", Duration::from_millis(ms).as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::FaultKind;
    use crate::history::{Answer, Call};

    fn write(at: u64) -> Event {
        let begin = at * 1_000_000;
        let (call, answer) = (Call::Note(at), Answer::Done);
        Event { client: 0, connection: 0, node: 1, begin, end: begin, call, answer }
    }

    #[test]
    fn pauses_are_attributed_to_their_faults() {
        let events: Vec<Event> = (0..100).filter(|n| !(20..70).contains(n)).map(|n| write(n * 10)).collect();
        let fault = |begin: u64, hits_leader| FaultRecord {
            kind: FaultKind::Kill,
            what: String::new(),
            hits_leader,
            alone: true,
            begin: begin * 1_000_000,
            end: begin * 1_000_000,
        };
        let end = Duration::from_secs(1);
        let one = pauses(&events, &[fault(0, false), fault(195, true)], end);
        assert_eq!((one.longest_ms, one.count, one.total_ms), (510, 1, 510));
        assert_eq!(one.after["kill"], Summary { count: 1, median: 510, max: 510 });
        // A pause is not attributed if another fault overlaps it, or if writes had already paused.
        let disturbed = pauses(&events, &[fault(195, true), fault(500, true)], end);
        assert!(disturbed.after.is_empty(), "{disturbed:?}");
    }

    #[test]
    fn a_broken_promise_is_shown() {
        let violations: Vec<Violation> =
            (0..7).map(|n| Violation::new(Promise::NoLostAck, format!("write {n}"))).collect();
        let checked = vec![(Promise::NoLostAck, "x".to_owned()), (Promise::OneLeader, "y".to_owned())];
        let verdicts = verdicts(checked, &violations);
        let words: Vec<&str> = verdicts.iter().map(|verdict| verdict.verdict).collect();
        assert_eq!(words, ["BROKEN", "kept"]);
        assert_eq!((verdicts[0].violations, verdicts[0].examples.len()), (7, EXAMPLES_MAX));
    }
}
