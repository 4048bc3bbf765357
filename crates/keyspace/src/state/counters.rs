//! What a node counts of its own work on the data. Not part of the state: no entry and no reply can see it (R11).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Counters since the keyspace was made, or since those that it took over were.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Keys that commands of this node's clients looked up to read them, and found.
    pub hits: u64,
    /// Those that were not there.
    pub misses: u64,
    /// Keys that went because their deadline had come.
    pub expired: u64,
    /// Hash fields and members of sets and sorted sets that expired.
    pub expired_members: u64,
    /// Keys that went because memory was short.
    pub evicted: u64,
    /// Keys and large values that were freed bit by bit, after they were dropped.
    pub freed: u64,
    /// Commands under ONCE that came again, and were answered as the first time.
    pub repeated: u64,
    /// Those of which it was not known any more whether they were carried out.
    pub forgotten: u64,
}

impl std::ops::Add for Usage {
    type Output = Self;

    /// Of two shards.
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

/// The same while it counts. Reads count too, and only share the keyspace; one thread has it at a time.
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
    met_expired: AtomicBool,
}

fn add(counter: &AtomicU64, n: u64) {
    if n > 0 {
        // No other thread counts at the same time, so that no locked instruction is needed.
        counter.store(counter.load(Ordering::Relaxed) + n, Ordering::Relaxed);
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

    pub(crate) fn met_expired(&self) {
        self.met_expired.store(true, Ordering::Relaxed);
    }

    pub(crate) fn take_met_expired(&self) -> bool {
        self.met_expired.swap(false, Ordering::Relaxed)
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

    pub(crate) fn go_on_from(&self, usage: Usage) {
        self.looked_up(usage.hits, usage.misses);
        add(&self.expired, usage.expired);
        add(&self.expired_members, usage.expired_members);
        add(&self.evicted, usage.evicted);
        add(&self.freed, usage.freed);
        add(&self.repeated, usage.repeated);
        add(&self.forgotten, usage.forgotten);
    }
}
