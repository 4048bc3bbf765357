//! What a node has found and repaired in its data directory since it started.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Mutex;
use std::sync::atomic::{
    AtomicBool, AtomicU64,
    Ordering::{Relaxed, SeqCst},
};

use quorate_log::ShardId;

/// The results of the background comparisons of contents.
#[derive(Clone, Debug, Default)]
pub struct Comparisons {
    /// The comparisons with at least one other replica.
    pub completed: u64,
    /// The comparisons that lacked this replica's digest or all others.
    pub incomplete: u64,
    /// The shards whose contents differ from another replica's, and are not confirmed by a majority.
    pub diverged: BTreeSet<u32>,
}

/// The counters of repair and scrubbing. All shards of a node share them.
#[derive(Debug, Default)]
pub struct Integrity {
    repairs: AtomicU64,
    scrubbed_bytes: AtomicU64,
    /// A read has met damage that the scrubber should look for now.
    is_suspect: AtomicBool,
    comparisons: Mutex<Comparisons>,
    /// The shards that this start has replaced, because they had diverged.
    replaced: Mutex<BTreeSet<ShardId>>,
    is_restarting: AtomicBool,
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

    /// The results of the background comparisons of contents.
    pub fn comparisons(&self) -> Comparisons {
        self.update_comparisons(|comparisons| comparisons.clone())
    }

    pub(crate) fn update_comparisons<R>(&self, update: impl FnOnce(&mut Comparisons) -> R) -> R {
        update(&mut self.comparisons.lock().expect("not poisoned"))
    }

    pub(crate) fn note_replaced(&self, shard: ShardId) {
        self.replaced.lock().expect("not poisoned").insert(shard);
    }

    pub(crate) fn was_replaced(&self, shard: ShardId) -> bool {
        self.replaced.lock().expect("not poisoned").contains(&shard)
    }

    /// Announces or withdraws a restart for a repair. Returns the previous value.
    pub(crate) fn set_restarting(&self, is_restarting: bool) -> bool {
        self.is_restarting.swap(is_restarting, SeqCst)
    }

    pub(crate) fn is_restarting(&self) -> bool {
        self.is_restarting.load(SeqCst)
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
