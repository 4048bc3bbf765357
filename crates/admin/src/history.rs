//! One sample per second for the last hour, for the dashboard's charts.

use std::collections::VecDeque;

use quorate_replica::Histogram;
use quorate_session::NodeTotals;
use serde_json::{Value, json};

const SECONDS: usize = 3600;

/// The statistics of one second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Sample {
    pub(crate) at_ms: u64,
    pub(crate) commands: u64,
    pub(crate) errors: u64,
    /// The p50 and p99 write latency in microseconds.
    pub(crate) writes_us: (u64, u64),
    pub(crate) reads_us: (u64, u64),
    pub(crate) memory: u64,
    pub(crate) clients: usize,
    /// The leader's ID, or 0 if no leader is reachable.
    pub(crate) leader: u64,
}

/// The cumulative counters at the previous sample.
#[derive(Default)]
struct Totals {
    tally: NodeTotals,
    writes: Histogram,
    reads: Histogram,
}

#[derive(Default)]
pub(crate) struct History {
    samples: VecDeque<Sample>,
    before: Totals,
}

fn percentiles(now: &Histogram, before: &Histogram) -> (u64, u64) {
    let part = now.since(before);
    match part.total() {
        0 => (0, 0),
        _ => (part.percentile(50.0) / 1000, part.percentile(99.0) / 1000),
    }
}

impl History {
    /// Adds a sample. `sample` holds the gauges. The other arguments are cumulative since the start of the
    /// node.
    pub(crate) fn add(&mut self, sample: Sample, tally: NodeTotals, (writes, reads): (Histogram, Histogram)) {
        let before = std::mem::replace(&mut self.before, Totals { tally, writes, reads });
        let now = &self.before;
        if self.samples.len() >= SECONDS {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample {
            commands: tally.commands.saturating_sub(before.tally.commands),
            errors: tally.errors.saturating_sub(before.tally.errors),
            writes_us: percentiles(&now.writes, &before.writes),
            reads_us: percentiles(&now.reads, &before.reads),
            ..sample
        });
    }

    /// The samples after `since_ms`.
    pub(crate) fn to_json(&self, since_ms: u64) -> Value {
        self.page(since_ms, SECONDS)
    }

    /// The first `most` samples after `since_ms`.
    pub(crate) fn page(&self, since_ms: u64, most: usize) -> Value {
        table(self.samples.iter().filter(|s| s.at_ms > since_ms).take(most))
    }

    /// The last `count` samples.
    pub(crate) fn latest(&self, count: usize) -> Value {
        table(self.samples.range(self.samples.len().saturating_sub(count)..))
    }
}

/// Samples as JSON rows with a list of field names.
fn table<'a>(samples: impl Iterator<Item = &'a Sample>) -> Value {
    let rows: Vec<Value> = samples
        .map(|s| {
            let ((w50, w99), (r50, r99)) = (s.writes_us, s.reads_us);
            json!([s.at_ms, s.commands, s.errors, w50, w99, r50, r99, s.memory, s.clients, s.leader])
        })
        .collect();
    json!({
        "fields": [
            "at", "commands", "errors", "write50", "write99", "read50", "read99", "memory", "clients",
            "leader"
        ],
        "rows": rows,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_holds_the_deltas_of_its_second() {
        let mut history = History::default();
        let mut writes = Histogram::default();
        writes.record_many(1_000_000, 10);
        let tally = |commands| NodeTotals { commands, ..NodeTotals::default() };
        let sample = |at_ms| Sample { at_ms, leader: 2, ..Sample::default() };
        history.add(sample(1000), tally(10), (writes.clone(), Histogram::default()));
        writes.record_many(4_000_000, 10);
        history.add(sample(2000), tally(25), (writes, Histogram::default()));
        let document = history.to_json(1000);
        assert_eq!(document["rows"].as_array().unwrap().len(), 1);
        let row = &document["rows"][0];
        assert_eq!((&row[1], &row[5], &row[9]), (&json!(15), &json!(0), &json!(2)));
        assert!((4000..4200).contains(&row[3].as_u64().unwrap()), "{row}");
        for at in 0..SECONDS as u64 {
            history.add(sample(3000 + at), tally(25), Default::default());
        }
        assert_eq!(history.samples.len(), SECONDS);
    }
}
