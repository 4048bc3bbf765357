//! Availability accounting. An outage is a period in which some shard served no node.
//!
//! Every node issues linearizable reads periodically, so it knows when reads last succeeded. When they
//! succeed again, the leader records the outage in the log. All nodes therefore report the same figures,
//! including periods in which no node was running.

use std::rc::Rc;
use std::time::Duration;

use quorate_env::{clock, wall_ms};

use crate::node::Node;

/// The replicated setting `outage.BEGIN` stores an outage's duration in milliseconds. BEGIN is its start in
/// Unix milliseconds.
const PREFIX: &str = "outage.";
/// The replicated setting that stores when accounting started. It is absent in a new or restored cluster.
const SINCE: &str = "outages.since";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A read may be late by this much, or by a third of the minimum election timeout if that is longer, before
/// the gap is an outage.
const LATENESS_MAX: Duration = Duration::from_millis(50);
const DAY_MS: u64 = 24 * 3600 * 1000;
/// How often the node saves the time of its last successful read, for its next start.
const PERSIST_INTERVAL_MS: u64 = 5000;
/// The maximum number of outages kept. The oldest are dropped.
const OUTAGES_MAX: usize = 1000;

/// The downtime of the cluster within the last day, week or month.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Downtime {
    /// `day`, `week` or `month` (30 days).
    pub window: &'static str,
    /// The part of the window that was observed.
    pub watched_ms: u64,
    /// The total duration of outages.
    pub down_ms: u64,
}

impl Downtime {
    const WINDOWS: [(&'static str, u64); 3] = [("day", DAY_MS), ("week", 7 * DAY_MS), ("month", 30 * DAY_MS)];

    fn all(outages: &[(u64, u64)], since_ms: u64, now_ms: u64) -> [Self; 3] {
        Self::WINDOWS.map(|(window, length)| {
            let from = since_ms.max(now_ms.saturating_sub(length));
            let within = |(begin, lasted): &(u64, u64)| {
                (begin + lasted).min(now_ms).saturating_sub((*begin).max(from))
            };
            let watched_ms = now_ms.saturating_sub(from);
            Self { window, watched_ms, down_ms: outages.iter().map(within).sum::<u64>().min(watched_ms) }
        })
    }

    /// The fraction of the observed time in which the cluster was available.
    #[must_use]
    pub fn available(&self) -> f64 {
        1.0 - self.down_ms as f64 / self.watched_ms.max(1) as f64
    }
}

/// Background task: records outages. `served_ms` is the time of the last successful read before this start.
/// `keep` is called periodically to persist that time.
pub async fn record_outages(node: Rc<Node>, served_ms: Option<u64>, keep: impl Fn(u64)) {
    let before_start = node.replica.time_before_start();
    let mut served = served_ms.unwrap_or_default().max(before_start);
    let mut kept = 0;
    loop {
        clock::tick(POLL_INTERVAL).await;
        let now = wall_ms();
        let Some(age) = node.cluster.read_age() else { continue };
        let answered = now.saturating_sub(age.as_millis() as u64);
        let lasted = answered.saturating_sub(served);
        if node.leads() {
            let is_known = node.replica.with_keyspace(|k| k.metadata().contains_key(SINCE));
            if !is_known {
                write(&node, SINCE.to_owned(), answered).await;
            } else if u128::from(lasted) >= node.shortest_outage().as_millis() {
                tracing::warn!(
                    seconds = lasted as f64 / 1000.0,
                    "the cluster is available again after an outage"
                );
                // While this loop waited for a slow write, it would miss reads, and take that for the next
                // outage.
                let node = node.clone();
                tokio::task::spawn_local(async move {
                    write(&node, format!("{PREFIX}{served:013}"), lasted).await;
                    forget_old(&node, now).await;
                });
            }
        }
        served = served.max(answered);
        if served >= kept + PERSIST_INTERVAL_MS {
            keep(served);
            kept = served;
        }
    }
}

async fn write(node: &Node, name: String, ms: u64) {
    let value = ms.to_string();
    // The figures are best effort. If this write fails, another outage is probably starting.
    node.replica.write_internal(&[b"\0directory.set", name.as_bytes(), value.as_bytes()]).await;
}

async fn forget_old(node: &Node, now_ms: u64) {
    let known = node.outages();
    let too_many = known.len().saturating_sub(OUTAGES_MAX);
    let old = known
        .iter()
        .enumerate()
        .filter(|(at, (begin, lasted))| *at < too_many || begin + lasted + 31 * DAY_MS < now_ms);
    let names: Vec<String> = old.map(|(_, (begin, _))| format!("{PREFIX}{begin:013}")).collect();
    if !names.is_empty() {
        let mut line: Vec<&[u8]> = vec![b"\0directory.remove"];
        line.extend(names.iter().map(String::as_bytes));
        node.replica.write_internal(&line).await;
    }
}

impl Node {
    /// The shortest gap between successful reads that counts as an outage.
    fn shortest_outage(&self) -> Duration {
        let usual = self.shards.running().iter().map(|log| log.read_gap_max()).max().unwrap_or_default();
        usual + LATENESS_MAX.max(self.config.election_timeout_min() / 3)
    }

    /// The recorded outages, each as its start in Unix milliseconds and its duration. Must not be called
    /// during apply.
    #[must_use]
    pub fn outages(&self) -> Vec<(u64, u64)> {
        self.replica.with_keyspace(|k| {
            let noted = k.metadata().range(PREFIX.to_owned()..);
            let noted = noted.map_while(|(name, lasted)| Some((name.strip_prefix(PREFIX)?, lasted)));
            let parse = |(begin, lasted): (&str, &Vec<u8>)| {
                Some((begin.parse().ok()?, std::str::from_utf8(lasted).ok()?.parse().ok()?))
            };
            noted.filter_map(parse).collect()
        })
    }

    /// The downtime in each window, including an outage in progress. Must not be called during apply.
    #[must_use]
    pub fn downtime(&self) -> [Downtime; 3] {
        let now = wall_ms();
        let since = self.replica.with_keyspace(|k| {
            let since =
                k.metadata().get(SINCE).and_then(|since| std::str::from_utf8(since).ok()?.parse().ok());
            since.unwrap_or(now)
        });
        let mut outages = self.outages();
        if !self.cluster.can_serve_all_reads()
            && let Some(age) = self.cluster.read_age().filter(|age| *age >= self.shortest_outage())
        {
            let lasts = age.as_millis() as u64;
            outages.push((now.saturating_sub(lasts), lasts));
        }
        Downtime::all(&outages, since, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outages_are_clipped_to_each_window() {
        let now = 100 * DAY_MS;
        // Two seconds an hour ago, an hour that ended within the last day, a minute three weeks ago.
        let outages =
            [(now - 3_600_000, 2000), (now - DAY_MS - 1_800_000, 3_600_000), (now - 21 * DAY_MS, 60_000)];
        let all = Downtime::all(&outages, 0, now);
        assert_eq!(all.map(|d| d.down_ms), [1_802_000, 3_602_000, 3_662_000]);
        assert_eq!(all.map(|d| d.watched_ms), [DAY_MS, 7 * DAY_MS, 30 * DAY_MS]);
        // A cluster that is two hours old.
        let young = Downtime::all(&outages, now - 7_200_000, now);
        assert_eq!(young.map(|d| (d.watched_ms, d.down_ms)), [(7_200_000, 2000); 3]);
        assert!((young[0].available() - (1.0 - 1.0 / 3600.0)).abs() < 1e-9);
        assert!((Downtime::default().available() - 1.0).abs() < 1e-9);
    }
}
