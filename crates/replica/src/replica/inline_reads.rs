//! Lets a session execute small reads itself, on a leader whose lease is valid (R3, R4).

use quorate_env::Instant;
use quorate_keyspace::{Keyspace, Random};

use super::{Inner, Replica};
use crate::transport::messages::ReadIndex;

impl Replica {
    /// A read index that is applied already, if this node can grant one to itself without a message.
    pub(super) fn lease_read_index(&self, inner: &Inner) -> Option<ReadIndex> {
        let consensus = &self.shared.consensus;
        let index = inner.keyspace.index();
        let is_current = inner.target.leader == Some(consensus.identity.node_id())
            && inner.non_hosting.is_none()
            && consensus.leadership.is_current(inner.keyspace.term(), index);
        is_current.then(|| ReadIndex { index, now_ms: consensus.clock.now_ms() })
    }

    /// If reads of the local state are linearizable now, calls `read` with that state, the leader's time and
    /// a seed. It runs in the event loop, so it must be quick (R20). Both return the number of reads
    /// executed.
    pub fn read_inline(&self, read: impl FnOnce(&Keyspace, u64, u64) -> usize) -> usize {
        let inner = self.shared.inner.borrow();
        let Some(ReadIndex { index, now_ms }) = self.lease_read_index(&inner) else { return 0 };
        // Queued reads give way to an entry with evictions.
        if inner.evictor.is_far_above() {
            return 0;
        }

        let begun = Instant::now();
        let count = read(&inner.keyspace, now_ms, Random::for_command(now_ms, inner.stats.reads, index));
        drop(inner);

        let mut inner = self.shared.inner.borrow_mut();
        inner.stats.reads += count as u64;
        inner.latencies.reads.record_many(begun.elapsed().as_nanos() as u64, count as u64);
        count
    }
}
