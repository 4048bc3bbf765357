//! The timeout of an append request. A request that times out is sent again from its first byte, so on a slow
//! link a fixed timeout would stop replication for good.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use quorate_inject::inject;

use super::{NS_PER_BYTE, STALL_TIMEOUT};
use crate::types::NodeId;

/// Each timeout divides the assumed speed of the link by this.
const SLOWDOWN_STEP: u64 = 4;
/// After this many, the assumed speed is 5 kB/s.
const TIMEOUTS_MAX: u32 = 6;
/// A follower is stalled after this many timeouts without a new acknowledgement.
const STALLS_MAX: u32 = 2;

/// The timeouts of a leader's current replication tasks. Clones share their state.
#[derive(Clone, Default)]
pub(crate) struct AppendTimeouts(Arc<Mutex<BTreeMap<NodeId, Weak<AppendTimeout>>>>);

impl AppendTimeouts {
    /// Registers the timeout of the task that streams entries to a follower.
    pub(super) fn register(&self, follower: NodeId, timeout: &Arc<AppendTimeout>) {
        let mut all = self.0.lock().expect("not poisoned");
        all.retain(|_, timeout| timeout.strong_count() > 0);
        all.insert(follower, Arc::downgrade(timeout));
    }

    /// Whether the entries for a follower keep timing out. Its heartbeats may still succeed, as on a path
    /// that drops large packets.
    pub(crate) fn is_stalled(&self, follower: NodeId) -> bool {
        inject!(StalledReplicationKeepsQuorum => return false);

        let timeout = self.0.lock().expect("not poisoned").get(&follower).and_then(Weak::upgrade);
        timeout.is_some_and(|timeout| timeout.stalls.load(Ordering::Relaxed) >= STALLS_MAX)
    }
}

/// What the earlier streams to one follower have shown about its link.
#[derive(Default)]
pub(super) struct AppendTimeout {
    /// The streams that have timed out since the follower last had all that was sent.
    timeouts: AtomicU32,
    /// The highest index that they have sent.
    sent_up_to: AtomicU64,
    /// The streams that have timed out since the follower has last acknowledged a new entry.
    stalls: AtomicU32,
    /// The highest index that the follower has acknowledged.
    acknowledged: AtomicU64,
}

impl AppendTimeout {
    /// How long a request of this size may go without progress.
    pub(super) fn of(&self, bytes: usize) -> Duration {
        let slowdown = SLOWDOWN_STEP.pow(self.timeouts.load(Ordering::Relaxed));
        STALL_TIMEOUT + Duration::from_nanos(bytes as u64 * NS_PER_BYTE * slowdown)
    }

    /// Records that a stream has timed out after it had sent the entry at `index`.
    pub(super) fn record_timeout(&self, index: u64) {
        let timeouts = self.timeouts.load(Ordering::Relaxed);
        self.timeouts.store(TIMEOUTS_MAX.min(timeouts + 1), Ordering::Relaxed);
        self.sent_up_to.fetch_max(index, Ordering::Relaxed);
        self.stalls.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that the follower has the entry at `index`.
    pub(super) fn record_acknowledged(&self, index: u64) {
        let has_all = index >= self.sent_up_to.load(Ordering::Relaxed);
        if has_all {
            self.timeouts.store(0, Ordering::Relaxed);
        }
        if self.acknowledged.fetch_max(index, Ordering::Relaxed) < index || has_all {
            self.stalls.store(0, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_grows_until_the_follower_has_the_entry() {
        let timeout = AppendTimeout::default();
        let seconds = || timeout.of(20_000_000).as_secs();
        assert_eq!(seconds(), 4);

        timeout.record_timeout(9);
        // Each stream begins with a search for the end of the follower's log.
        timeout.record_acknowledged(8);
        timeout.record_timeout(9);
        assert_eq!((seconds(), timeout.of(100).as_secs()), (19, 3));

        (0..100).for_each(|_| timeout.record_timeout(9));
        assert_eq!(seconds(), 4099);
        timeout.record_acknowledged(9);
        assert_eq!(seconds(), 4);
    }

    #[test]
    fn a_follower_is_stalled_until_it_acknowledges_a_new_entry() {
        let all = AppendTimeouts::default();
        let timeout = Arc::<AppendTimeout>::default();
        all.register(2, &timeout);
        for is_stalled in [false, true] {
            timeout.record_acknowledged(5);
            timeout.record_timeout(9);
            assert_eq!(all.is_stalled(2), is_stalled);
        }
        timeout.record_acknowledged(6);
        assert!(!all.is_stalled(2));
    }
}
