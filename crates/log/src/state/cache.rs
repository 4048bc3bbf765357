//! The cache of recent entries. The shards hold the entries; this evicts them in LSN order.

use quorate_memory::allocated_bytes;

use super::LogState;
use crate::entry::{Entry, ShardId};
use crate::shard::Location;

/// The memory overhead of a cached entry, in addition to its payload.
const CACHED_ENTRY_BYTES: u64 = 64;

/// An entry of this size or more stays cached only until it is written and applied.
const LARGE_BYTES: u32 = 4 << 20;

/// Unapplied entries stay cached up to this multiple of [`crate::Options::cache_bytes`].
const UNRELEASED_FACTOR: u64 = 4;

/// The size of the cache while nothing is appended, if [`crate::Options::cache_bytes`] is not less.
const IDLE_CACHE_BYTES: u64 = 256 << 10;

impl LogState {
    /// Adds a new entry to the size of the cache and to the eviction order.
    pub(super) fn count_cached(&mut self, shard: ShardId, entry: &Entry, location: Location) {
        self.stats.bytes_cached += cost(entry);
        self.cached_entries += 1;
        self.cache_order.push_back((shard, location.lsn));
        if location.len >= LARGE_BYTES {
            self.large.push_back((shard, location.lsn));
        }
    }

    /// Allows eviction of a shard's entries below `index`, which have been handed to apply.
    pub(crate) fn release(&mut self, shard: ShardId, index: u64) {
        self.shards.entry(shard).or_default().release(index);
        if !self.large.is_empty() || self.stats.bytes_cached > self.options.cache_bytes as u64 {
            self.evict();
        }
    }

    /// Evicts most released entries if nothing was appended since the last call.
    pub(crate) fn shrink_idle_cache(&mut self) {
        let end_before = std::mem::replace(&mut self.end_seen, self.end);
        if end_before == self.end {
            self.evict_to(IDLE_CACHE_BYTES.min(self.options.cache_bytes as u64));
        }
    }

    pub(super) fn evict(&mut self) {
        self.evict_to(self.options.cache_bytes as u64);
    }

    /// Evicts released entries down to `released_max` bytes.
    fn evict_to(&mut self, released_max: u64) {
        // Unapplied entries will be read again soon, so they stay cached longer.
        let unreleased_max = (self.options.cache_bytes as u64).saturating_mul(UNRELEASED_FACTOR);
        while let Some((shard, lsn)) = self.cache_order.front().copied() {
            let log = self.shards.get_mut(&shard).expect("shards are never removed");

            // If the shard's oldest cached entry is another one, this one was truncated or purged.
            if let Some(location) = log.cached_from().filter(|location| location.lsn == lsn) {
                let is_released = log.oldest_cached_is_released();
                let bytes_max = if is_released { released_max } else { unreleased_max };
                let is_over_limit = self.stats.bytes_cached > bytes_max;
                // Small entries stay cached for followers that lag slightly. A large one would fill the
                // cache by itself, so it goes at once, with all that precede it.
                let precedes_large =
                    is_released && self.large.front().is_some_and(|(_, large)| *large >= lsn);
                // An entry that is not written has no other copy.
                let is_written = location.end() <= self.written;
                if !is_written || !(is_over_limit || precedes_large) {
                    return;
                }

                let entry = log.evict().expect("the entry is cached");
                self.stats.bytes_cached -= cost(&entry);
                self.cached_entries -= 1;
            }

            self.cache_order.pop_front();
            // This also drops large entries that were truncated.
            while self.large.front().is_some_and(|(_, large)| *large <= lsn) {
                self.large.pop_front();
            }
        }
        self.large.clear();
    }

    /// Removes truncated and purged entries from the eviction queue.
    pub(super) fn trim_cache_order(&mut self) {
        if self.cache_order.len() <= 2 * self.cached_entries + 1024 {
            return;
        }
        let LogState { shards, cache_order, .. } = self;
        cache_order.retain(|(shard, lsn)| shards.get(shard).is_some_and(|log| log.has_cached_at(*lsn)));
    }
}

/// The memory that a cached entry takes.
pub(super) fn cost(entry: &Entry) -> u64 {
    allocated_bytes(entry.payload.len()) as u64 + CACHED_ENTRY_BYTES
}
