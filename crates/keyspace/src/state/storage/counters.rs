//! Keyspace statistics of one node. They are not replicated state: no entry and no reply of apply depends on
//! them (R11).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Counters since the keyspace was created, including those inherited from a keyspace that it replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Read lookups by this node's clients that found the key.
    pub hits: u64,
    /// Read lookups that did not.
    pub misses: u64,
    /// Keys that expired.
    pub expired: u64,
    /// Hash fields and members of sets and sorted sets that expired.
    pub expired_members: u64,
    /// Keys that were evicted.
    pub evicted: u64,
    /// Keys and large values that were freed lazily.
    pub freed: u64,
    /// Retries under ONCE that got the stored reply.
    pub repeated: u64,
    /// Retries under ONCE whose outcome was no longer known.
    pub forgotten: u64,
}

impl std::ops::Add for Usage {
    type Output = Self;

    /// Sums the counters of two shards.
    fn add(self, other: Self) -> Self {
        Self {
            hits: self.hits + other.hits,
            misses: self.misses + other.misses,
            expired: self.expired + other.expired,
            expired_members: self.expired_members + other.expired_members,
            evicted: self.evicted + other.evicted,
            freed: self.freed + other.freed,
            repeated: self.repeated + other.repeated,
            forgotten: self.forgotten + other.forgotten,
        }
    }
}

/// The live counters. They are atomic because reads update them through a shared reference.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    hits: AtomicU64,
    misses: AtomicU64,
    expired: AtomicU64,
    expired_members: AtomicU64,
    evicted: AtomicU64,
    freed: AtomicU64,
    repeated: AtomicU64,
    forgotten: AtomicU64,
    expired_seen: AtomicBool,
}

fn add(counter: &AtomicU64, n: u64) {
    if n > 0 {
        counter.fetch_add(n, Ordering::Relaxed);
    }
}

impl Counters {
    pub(crate) fn looked_up(&self, hits: u64, misses: u64) {
        add(&self.hits, hits);
        add(&self.misses, misses);
    }

    pub(crate) fn expired(&self) {
        add(&self.expired, 1);
    }

    pub(crate) fn expired_members(&self, n: usize) {
        add(&self.expired_members, n as u64);
    }

    pub(crate) fn expired_seen(&self) {
        self.expired_seen.store(true, Ordering::Relaxed);
    }

    pub(crate) fn take_expired_seen(&self) -> bool {
        self.expired_seen.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn evicted(&self) {
        add(&self.evicted, 1);
    }

    pub(crate) fn freed(&self, n: usize) {
        add(&self.freed, n as u64);
    }

    pub(crate) fn repeated(&self) {
        add(&self.repeated, 1);
    }

    pub(crate) fn forgotten(&self) {
        add(&self.forgotten, 1);
    }

    pub(crate) fn usage(&self) -> Usage {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Usage {
            hits: get(&self.hits),
            misses: get(&self.misses),
            expired: get(&self.expired),
            expired_members: get(&self.expired_members),
            evicted: get(&self.evicted),
            freed: get(&self.freed),
            repeated: get(&self.repeated),
            forgotten: get(&self.forgotten),
        }
    }

    pub(crate) fn inherit(&self, usage: Usage) {
        self.looked_up(usage.hits, usage.misses);
        add(&self.expired, usage.expired);
        add(&self.expired_members, usage.expired_members);
        add(&self.evicted, usage.evicted);
        add(&self.freed, usage.freed);
        add(&self.repeated, usage.repeated);
        add(&self.forgotten, usage.forgotten);
    }
}
