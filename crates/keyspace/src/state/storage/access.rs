//! LRU and LFU tracking of keys, for eviction, OBJECT IDLETIME and OBJECT FREQ.
//!
//! The data is local to a node (R12). It is not in snapshots or digests, and no decision or reply of apply
//! depends on it. A logged command counts as an access on every node; a read counts only on the node that
//! executes it.
//!
//! Each record has 24 access bits. Under an LFU policy they hold the minute of the node's clock and a
//! logarithmic counter, which decreases by 1 every `lfu-decay-time` minutes (Morris, "Counting large numbers
//! of events in small registers", CACM 1978). Otherwise they hold the second of the last access. 0 means no
//! access since this node started tracking.
#![allow(clippy::disallowed_methods, reason = "access data is node-local")]

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use quorate_data::random::Random;

use crate::state::catalog::settings::Settings;
use crate::state::keyspace::Keyspace;
use crate::state::storage::table::{ACCESS_BITS, Record};

/// The LFU counter of a new key.
pub(crate) const LFU_INIT_VAL: u8 = 5;

const SECONDS: u64 = 1 << ACCESS_BITS;
const MINUTES: u64 = 1 << 16;

/// The clock and the random state with which a node records key accesses.
#[derive(Debug, Default)]
pub(crate) struct AccessTracker {
    /// The node's clock when tracking started.
    started_s: Option<u64>,
    now_s: u64,
    /// Random state for the LFU counters.
    random: AtomicU64,
}

thread_local! {
    /// Reads are not recorded while this is set. It must not affect the reads on other threads (R126).
    static NO_TOUCH: Cell<bool> = const { Cell::new(false) };
}

impl AccessTracker {
    /// Takes over the clock of another tracker.
    pub(crate) fn follow(&mut self, other: &Self, seed: u64) {
        (self.started_s, self.now_s) = (other.started_s, other.now_s);
        *self.random.get_mut() ^= seed;
    }

    /// Records an access to a record.
    pub(crate) fn record_access(&self, settings: &Settings, record: &Record) {
        if NO_TOUCH.get() {
            return;
        }
        let next = match settings.policy.is_lfu() {
            true => {
                let counter = self.increment(settings, self.frequency(settings, record.stamp.access_bits()));
                self.with_minute(counter)
            }
            false => self.second(),
        };
        // Skip the store if nothing changes, to keep the cache line clean.
        if next != record.stamp.access_bits() {
            record.stamp.set_access_bits(next);
        }
    }

    /// The access bits of a new record.
    pub(crate) fn initial_bits(&self, settings: &Settings) -> u32 {
        if settings.policy.is_lfu() { self.with_minute(LFU_INIT_VAL) } else { self.second() }
    }

    /// The access bits for an access `seconds` ago.
    pub(crate) fn bits_for_idle(&self, seconds: u64) -> u32 {
        let then = self.now_s.wrapping_sub(seconds.min(SECONDS - 1));
        non_zero((then % SECONDS) as u32)
    }

    /// Seconds since the last access.
    pub(crate) fn idle_s(&self, access_bits: u32) -> u64 {
        match access_bits {
            0 => self.now_s - self.started_s.unwrap_or(self.now_s),
            then => self.now_s.wrapping_sub(then.into()) % SECONDS,
        }
    }

    /// Minutes since the last access, under an LFU policy.
    pub(crate) fn idle_minutes(&self, access_bits: u32) -> u64 {
        let then = if access_bits == 0 {
            self.started_s.unwrap_or(self.now_s) / 60
        } else {
            u64::from(access_bits >> 8)
        };
        (self.now_s / 60).wrapping_sub(then) % MINUTES
    }

    /// The LFU counter after decay.
    pub(crate) fn frequency(&self, settings: &Settings, access_bits: u32) -> u8 {
        let (minutes, counter) =
            (self.idle_minutes(access_bits), if access_bits == 0 { LFU_INIT_VAL } else { access_bits as u8 });
        let periods = minutes.checked_div(settings.lfu_decay_minutes).unwrap_or(0);
        counter.saturating_sub(u8::try_from(periods).unwrap_or(u8::MAX))
    }

    /// Packs an LFU counter with the current minute.
    pub(crate) fn with_minute(&self, counter: u8) -> u32 {
        non_zero(((self.now_s / 60 % MINUTES) as u32) << 8 | u32::from(counter))
    }

    fn second(&self) -> u32 {
        non_zero((self.now_s % SECONDS) as u32)
    }

    /// The LFU counter after one more access. The higher it is, the less likely it grows.
    fn increment(&self, settings: &Settings, counter: u8) -> u8 {
        let above = u64::from(counter.saturating_sub(LFU_INIT_VAL));
        let mut random = Random::new(self.random.load(Relaxed));
        let draw = random.next_u64();
        self.random.store(draw, Relaxed);
        // It grows with probability 1 / (above * factor + 1).
        let one_in = above.saturating_mul(settings.lfu_log_factor).saturating_add(1);
        counter.saturating_add(u8::from(draw.is_multiple_of(one_in)))
    }
}

/// Avoids 0, which means "never accessed".
fn non_zero(access_bits: u32) -> u32 {
    access_bits.max(1)
}

impl Keyspace {
    /// Sets the node's clock for access tracking, in seconds. The first call starts tracking and seeds the
    /// LFU counters with `seed`.
    pub fn set_access_clock(&mut self, now_s: u64, seed: u64) {
        let access = &mut self.access;
        // A clock that went back would make keys look idle for half a year.
        access.now_s = access.now_s.max(now_s);
        if access.started_s.is_none() {
            access.started_s = Some(access.now_s);
            *access.random.get_mut() = seed;
        }
    }

    /// Calls `f` without recording its reads as accesses (CLIENT NO-TOUCH).
    pub fn without_touch<R>(&self, f: impl FnOnce() -> R) -> R {
        NO_TOUCH.set(true);
        let result = f();
        NO_TOUCH.set(false);
        result
    }

    /// Records an access to a record.
    pub(crate) fn record_access(&self, db: usize, record: &Record) {
        self.access.record_access(&self.settings, record);
        self.record_access_in_workspace(db, record.key.as_bytes());
    }

    /// A workspace has only copies of the records, so it notes the access for the shard of the key.
    #[inline]
    pub(crate) fn record_access_in_workspace(&self, db: usize, key: &[u8]) {
        if let Some(access_set) = &self.access_set
            && self.settings.policy.tracks_access()
        {
            access_set.record_access(db, key);
        }
    }

    /// Records the accesses that a workspace has noted. Each key comes with its database.
    pub fn record_accesses(&self, keys: &[(usize, Vec<u8>)]) {
        for record in keys.iter().filter_map(|(db, key)| self.record(*db, key)) {
            self.access.record_access(&self.settings, record);
        }
    }

    /// Overwrites the access bits of a key (RESTORE with IDLETIME or FREQ).
    pub(crate) fn set_access_bits(&self, db: usize, key: &[u8], access_bits: u32) {
        if let Some(record) = self.live(db, self.hash(key), key) {
            record.stamp.set_access_bits(access_bits);
        }
    }
}
