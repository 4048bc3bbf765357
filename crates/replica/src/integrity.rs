//! What a node has found and repaired in its data directory since it started.

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// The counters of repair and scrubbing. All shards of a node share them.
#[derive(Debug, Default)]
pub struct Integrity {
    repairs: AtomicU64,
    scrubbed_bytes: AtomicU64,
    /// A read has met damage that the scrubber should look for now.
    is_suspect: AtomicBool,
}

impl Integrity {
    /// Logs and counts a repair.
    pub fn repaired(&self, damage: impl Display, how: impl Display) {
        tracing::warn!("repaired damaged data: {damage}; {how}");
        self.repairs.fetch_add(1, Relaxed);
    }

    /// The number of repairs.
    pub fn repairs(&self) -> u64 {
        self.repairs.load(Relaxed)
    }

    pub(crate) fn count_scrubbed(&self, bytes: usize) {
        self.scrubbed_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// The bytes that scrubbing has read.
    pub fn scrubbed_bytes(&self) -> u64 {
        self.scrubbed_bytes.load(Relaxed)
    }

    /// Asks for scrubbing, because a file could not be read back.
    pub fn suspect(&self) {
        self.is_suspect.store(true, Relaxed);
    }

    /// Whether scrubbing was asked for since the last call.
    pub fn take_suspicion(&self) -> bool {
        self.is_suspect.swap(false, Relaxed)
    }
}
