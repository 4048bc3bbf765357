//! The leader's loop: proposes an exchange every `region-interval`, every second while nothing happens, and
//! at once while it is behind.

use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock, timeout};
use quorate_keyspace::regions::{Changeset, Plan, RegionId, Regions, Request};

use super::CHECK_INTERVAL;
use super::feeds::{Feeds, Tasks};
use crate::node::Node;

/// The time between two exchanges of an idle region. The others need its closing time to fold.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// After a slice of a rebuild, the loop pauses for this fraction of its duration, up to a maximum. The writes
/// that have waited for the slice then commit before the next one.
const PAUSE: (u32, Duration) = (8, Duration::from_millis(4));
/// The void changesets in one entry.
const VOID_BYTES_MAX: usize = 256 << 10;

/// Adapts the slices of a rebuild to their cost, which differs tenfold between strings and the members of a
/// large collection.
struct Slices {
    bytes: usize,
    /// About the time that an exchange takes without any work.
    latency: Duration,
}

impl Slices {
    const BYTES_MIN: usize = 4 << 10;
    const BYTES_MAX: usize = 32 << 10;
    const WORK_MAX: Duration = Duration::from_millis(6);

    /// Takes the duration of an exchange.
    fn adapt(&mut self, took: Duration, is_rebuilding: bool) {
        self.latency = if is_rebuilding { self.latency.min(took) } else { (self.latency * 7 + took) / 8 };
        let may_grow = is_rebuilding && took < self.latency * 2 + Self::WORK_MAX;
        self.bytes =
            if may_grow { self.bytes + 1024 } else { self.bytes / 2 }.clamp(Self::BYTES_MIN, Self::BYTES_MAX);
    }
}

/// Runs while this node leads an active-active region.
pub(super) async fn lead(node: &Rc<Node>) {
    let (feeds, mut tasks, mut last) = (Rc::new(Feeds::default()), Tasks::default(), Instant::now());
    let (leads_for, mut last_backlog) = (node.with_regions(Regions::identity), 0);
    let mut slices = Slices { bytes: Slices::BYTES_MIN, latency: Slices::WORK_MAX };
    while node.replica.leads() && node.with_regions(Regions::identity) == leads_for {
        if node.has_forked_timeline() {
            node.end_membership("a recovery has started a new timeline").await;
        }
        let wanted = node.with_regions(Regions::wanted).unwrap_or_default();
        feeds.follow(node, &wanted, &mut tasks);
        let backlog = node.backlog_bytes();
        // A rebuild must outpace the new writes.
        let rebuild_bytes = slices.bytes + 2 * backlog.saturating_sub(last_backlog) as usize;
        let Some(plan) = plan(node, &feeds, rebuild_bytes) else {
            end_removed_region(node, &feeds, leads_for.unwrap_or_default()).await;
            clock::sleep(CHECK_INTERVAL).await;
            continue;
        };
        let interval = node.config.region_interval();
        let due = if plan.is_behind || plan.is_installing {
            Duration::ZERO
        } else if plan.has_work {
            interval
        } else {
            IDLE_INTERVAL
        };
        if let Some(left) = due.checked_sub(last.elapsed()).filter(|left| !left.is_zero()) {
            // A write of a client does not wake this loop, so it looks again after one interval.
            let _ = timeout(left.min(interval), feeds.grown.notified()).await;
            continue;
        }
        (last, last_backlog) = (Instant::now(), backlog);
        let changesets = Vec::from_iter(plan.changesets.iter().map(Changeset::bytes));
        let is_applied = node.request_in_region(&Request::Exchange(plan.exchange), &changesets).await.is_ok();
        let (took, is_rebuilding) = (last.elapsed(), node.with_regions(Regions::is_rebuilding) == Some(true));
        slices.adapt(took, is_rebuilding);
        if !is_applied || plan.is_behind && node.with_regions(Regions::wanted) == Some(wanted) {
            clock::sleep(CHECK_INTERVAL).await;
        } else if is_rebuilding && took > 2 * PAUSE.1 {
            clock::sleep((took / PAUSE.0).min(PAUSE.1)).await;
        }
        // A busy runtime rarely polls its sockets, so exchanges that follow each other would keep clients
        // waiting.
        tokio::task::yield_now().await;
    }
}

/// The next exchange. `None` if this region takes part in none now.
fn plan(node: &Node, feeds: &Feeds, rebuild_bytes: usize) -> Option<Plan> {
    if feeds.removed_after.get().is_some() || node.has_forked_timeline() || node.cluster.is_out_of_space() {
        return None;
    }
    let (addresses, now_ms) = (node.region_addresses(), node.now_ms());
    node.replica.with_keyspace(|k| {
        let regions = k.regions().filter(|regions| regions.exchanges())?;
        let mut plan = regions.plan(&feeds.inboxes.borrow(), now_ms.max(k.time_ms()), rebuild_bytes);
        let exchange = &mut plan.exchange;
        (exchange.addresses, exchange.links) = (addresses, feeds.links(regions));
        (exchange.history_bytes_max, exchange.conflicts_max) =
            (node.config.region_history_max(), node.config.region_conflicts_max());
        Some(plan)
    })
}

/// Records that the other regions have removed this one, and lists the writes that they never got.
async fn end_removed_region(node: &Node, feeds: &Feeds, identity: (u64, RegionId)) {
    // After a failure, the next turn of the loop tries again.
    if let Some(last) = feeds.removed_after.take() {
        tracing::warn!(
            "the other regions have removed this one: its nodes save its void writes in lost-writes files"
        );
        let _ = node.request_in_region(&Request::Removed { identity, last }, &[]).await;
    }
    while let Some((me, Some(next))) = node.with_regions(|regions| (regions.me(), regions.next_void())) {
        let changesets = node.changesets.read(me, next, VOID_BYTES_MAX);
        let changesets = Vec::from_iter(changesets.iter().map(Changeset::bytes));
        if changesets.is_empty() || node.request_in_region(&Request::Void, &changesets).await.is_err() {
            return;
        }
    }
}
