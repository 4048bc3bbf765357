//! Finds the logs whose shared state is outdated because they have lost entries, and repairs them (R145).
//!
//! Each node compares its views of all logs, so it does not matter how the entries were lost. The leader of
//! an outdated log gives it the definitions of log 0. A new slot map removes keys, so only the operator
//! installs one, with `QUORATE RECOVER ACCEPT-LOSS`. The same holds for definitions that log 0 has lost.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::inject;
use quorate_keyspace::{
    CommandError, Keyspace, LogComparator, LogDifference, LogStates, ResyncRefusal, SlotMap,
};
use quorate_txn::Gateway;
use quorate_txn::read::read_barrier;
use quorate_txn::remote_read::RemoteReads;
use quorate_txn::two_phase_commit::{CONFLICT, WritesByShard};

use crate::slot_map::{Layout, error_for_client};

const POLL_INTERVAL: Duration = Duration::from_millis(400);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The pause after a fruitless repair, whose locks have delayed the clients.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Makes all shards agree on the slot map and on shared state again, after one of them has lost log entries
/// (R145). The subscribers of all captures get `LOST`. After the outer error, a retry may succeed.
pub async fn resync_shards(node: &Rc<Gateway>) -> Result<Result<(), ResyncRefusal>, CommandError> {
    let resync = |node: &Gateway, logs: &LogStates, writes: &mut WritesByShard| {
        let newest = node.shards.slot_map();
        let has_keys = |log: usize| node.shards.all()[log].shard_size().keys > 0;
        let bootstraps_with_keys = node.replica.with_keyspace(|k| k.level().bootstraps_with_keys);
        logs.recovered_slot_map(&newest, has_keys, bootstraps_with_keys).map(|slot_map| {
            if slot_map != newest.after_lost_change() {
                tracing::warn!(%slot_map, "both logs of a migration have lost it: the source keeps its keys");
            }
            put_steps(node, logs, Some(&slot_map), writes);
        })
    };
    with_all_locked(node, resync).await
}

/// Gives all logs the definitions of log 0. Returns false if no log needs that, or may get them.
async fn resync_definitions(node: &Rc<Gateway>) -> Result<bool, CommandError> {
    let resync = |node: &Gateway, logs: &LogStates, writes: &mut WritesByShard| {
        let is_due = !LogDifference::repairable_logs(&logs.differences()).is_empty();
        if is_due {
            put_steps(node, logs, None, writes);
        }
        is_due
    };
    with_all_locked(node, resync).await
}

/// Locks all logs, and commits the writes that `decide` adds.
async fn with_all_locked<T: 'static>(
    node: &Rc<Gateway>,
    decide: impl FnOnce(&Gateway, &LogStates, &mut WritesByShard) -> T + 'static,
) -> Result<T, CommandError> {
    let count = node.shards.all().len();
    let change = move |node: &Gateway, _: &mut Layout, writes: &mut WritesByShard, _: &RemoteReads| {
        // All shards are locked, so this node has seen the shared state of each.
        let slot_map = node.shards.slot_map();
        if !node.shards.is_newest(&slot_map) || slot_map.count() != count {
            return Err(CONFLICT);
        }
        Ok(decide(node, &states_of(node), writes))
    };
    Layout::change(node, &Vec::from_iter(0..count), None, change).await.map_err(error_for_client)
}

fn put_steps(node: &Gateway, logs: &LogStates, slot_map: Option<&SlotMap>, writes: &mut WritesByShard) {
    let steps = |log| node.replica.with_keyspace(|k| k.resync_steps(logs, log, slot_map));
    writes.extend((0..node.shards.all().len()).map(|log| (log, steps(log))));
}

fn states_of(node: &Gateway) -> LogStates {
    node.shards.all().iter().map(|log| log.with_keyspace(Keyspace::shared_state)).collect()
}

/// Background task: compares the logs, warns while they differ, and repairs their definitions.
pub(crate) async fn run_comparison(node: Rc<Gateway>) {
    inject!(OutdatedLogUnnoticed => return);
    let mut comparison = Comparison::default();
    loop {
        clock::tick(POLL_INTERVAL).await;
        comparison.update(&node).await;
        comparison.publish(&node);
        comparison.repair(&node).await;
    }
}

#[derive(Default)]
struct Comparison {
    comparator: LogComparator,
    /// The differences at the last check.
    suspected: BTreeSet<LogDifference>,
    /// The differences that no transaction and no lagging replica explains.
    confirmed: BTreeSet<LogDifference>,
    /// The logs before the last repair. If it has not helped, another one would only send `LOST` again, until
    /// the definitions change.
    before_repair: Option<LogStates>,
}

impl Comparison {
    async fn update(&mut self, node: &Gateway) {
        let can_resync = node.shards.all().len() > 1 && node.replica.with_keyspace(|k| k.level().scales_out);
        let states = if can_resync { states_of(node) } else { LogStates::default() };
        let found = self.comparator.differences(&states);

        // A commit is usually over by the next check, and then costs no message.
        let lasting = &(&found & &self.suspected) - &self.confirmed;
        self.confirmed.retain(|difference| found.contains(difference));
        self.suspected = found;
        if lasting.is_empty() || !matches!(until_commits_end(node).await, Ok(true)) {
            return;
        }

        let later = states_of(node);
        let is_unchanged = later.has_definitions_of(&states);
        for difference in &lasting & &self.comparator.differences(&later) {
            // The same difference of the definitions may belong to a later transaction.
            if is_unchanged || difference.is_of_slots() {
                tracing::warn!("{difference}");
                self.confirmed.insert(difference);
            }
        }
    }

    fn publish(&self, node: &Gateway) {
        node.cluster.set_outdated_slot_map(self.confirmed.iter().any(LogDifference::is_of_slots));
        node.cluster.set_process_warning("outdated logs", LogDifference::warning(&self.confirmed));
    }

    async fn repair(&mut self, node: &Rc<Gateway>) {
        let logs = LogDifference::repairable_logs(&self.confirmed);
        if logs.is_empty() {
            self.before_repair = None;
        }
        if !logs.iter().any(|log| node.shards.opened()[*log].leads()) {
            return;
        }

        let states = states_of(node);
        if self.before_repair.as_ref().is_some_and(|before| states.has_definitions_of(before)) {
            return;
        }

        match resync_definitions(node).await {
            Ok(true) => {
                tracing::info!(?logs, "these logs now have the shared state of log 0");
                self.before_repair = Some(states);
            }
            Ok(false) => clock::sleep(RETRY_PAUSE).await,
            Err(error) => {
                tracing::warn!(?logs, "cannot repair the shared state of these logs: {}", error.text());
                clock::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Waits until this node sees all writes of each transaction that has committed before the call. Such a
/// transaction has a lock in every log that lacks its writes. Returns false if one takes too long.
async fn until_commits_end(node: &Gateway) -> Result<bool, CommandError> {
    let logs = node.shards.all();
    read_barrier(node, 0..logs.len()).await?;

    let began = Instant::now();
    for log in logs {
        let holders = log.holders(None).await?;
        while !holders.is_empty() && log.is_held_by(holders.clone()).await? {
            if began.elapsed() > node.config.write_timeout() {
                return Ok(false);
            }
            clock::sleep(LOCK_POLL_INTERVAL).await;
        }
    }
    Ok(true)
}
