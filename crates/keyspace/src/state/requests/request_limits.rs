//! [`Limits`]: the work and the memory that one request may use. They follow from the replicated settings and
//! the header of the entry.

use std::sync::atomic::Ordering::Relaxed;

use quorate_inject::{Bug, is_injected};

use super::memory_stamp::{ALLOWANCE_BYTES_MIN, GENERATION_SETTING, MemoryStamp};
use crate::state::keyspace::Keyspace;

/// A smaller `maxmemory` counts as this much, so that a small cache evicts instead of refusing.
const MAXMEMORY_BYTES_MIN: u64 = 64 << 20;
/// The least memory of a Lua interpreter: twice that of the shared one, as for `script-memory-max`.
const INTERPRETER_BYTES_MIN: u64 = 64 << 20;
/// The most memory that commands are charged for each byte of their own arguments.
const STORED_PER_PAYLOAD_BYTE: u64 = 16;
/// Charges of up to this part of the limit are only added up.
const UNTRACKED_PARTS: u64 = 16;
/// An outdated stamp allows this part of its allowance.
const OUTDATED_PARTS: u64 = 16;

/// The limits of each request of one entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) steps: u64,
    /// The bytes that it may store and build.
    pub(crate) bytes: u64,
    /// Until the entry has stored this much, the keys that it writes are not recorded.
    pub(crate) untracked_bytes: u64,
    /// An entry that builds more than this beyond its arguments may also store only this much.
    pub(crate) built_bytes: u64,
    /// What `bytes` would be without `maxmemory`.
    pub(crate) host_bytes: u64,
    /// The memory of its Lua interpreter, if the host has less than `script-memory-max`.
    pub(crate) interpreter_bytes: u64,
}

impl Limits {
    pub(crate) const NONE: Self = Self {
        steps: u64::MAX,
        bytes: u64::MAX,
        untracked_bytes: u64::MAX,
        built_bytes: u64::MAX,
        host_bytes: u64::MAX,
        interpreter_bytes: u64::MAX,
    };

    /// Lowers the memory limit. `payload_share` is the part of `bytes` for storing the arguments of the
    /// commands.
    fn lower_to(&mut self, bytes: u64, payload_share: u64) {
        let untracked_bytes = ((bytes - 2 * payload_share) / UNTRACKED_PARTS).saturating_add(payload_share);
        self.bytes = self.bytes.min(bytes);
        self.untracked_bytes = self.untracked_bytes.min(untracked_bytes);
    }
}

impl Keyspace {
    /// Tells the keyspace how much memory its host has left, or `None` if that is unknown. Only reads outside
    /// the log depend on it.
    pub fn set_free_memory(&self, bytes: Option<u64>) {
        self.free_memory.store(bytes.unwrap_or(u64::MAX), Relaxed);
    }

    /// The stamp for an entry that this node proposes now.
    #[must_use]
    pub fn memory_stamp(&self) -> MemoryStamp {
        let free_bytes = self.free_memory.load(Relaxed);
        if free_bytes == u64::MAX || !self.level().charges_commands {
            return MemoryStamp::default();
        }
        MemoryStamp::new(free_bytes, self.settings.memory_generation)
    }

    /// The memory limit of a request on this node now. `None` if there is none.
    #[must_use]
    pub fn request_memory_limit(&self) -> Option<u64> {
        Some(self.read_limits().bytes).filter(|bytes| *bytes < u64::MAX)
    }

    /// The limits of a read outside the log.
    pub(crate) fn read_limits(&self) -> Limits {
        self.limits(self.memory_stamp(), 0)
    }

    /// The limits for an entry with this stamp and this size.
    pub(crate) fn limits(&self, stamp: MemoryStamp, payload_bytes: u64) -> Limits {
        if !self.level().charges_commands {
            return Limits::NONE;
        }
        let settings = &self.settings;
        let mut limits = Limits { steps: settings.request_steps_max, ..Limits::NONE };
        if settings.request_memory_max > 0 {
            limits.lower_to(settings.request_memory_max, 0);
            limits.host_bytes = settings.request_memory_max;
            return limits;
        }

        // The entry itself may store half of the limit, so both terms are doubled.
        if settings.maxmemory > 0 {
            let payload_share = STORED_PER_PAYLOAD_BYTE * payload_bytes;
            limits.built_bytes = (settings.maxmemory as u64).max(MAXMEMORY_BYTES_MIN);
            let half = limits.built_bytes + payload_share;
            limits.lower_to(half.saturating_mul(2), payload_share);
        }

        if let Some(mut allowance) = stamp.allowance() {
            if self.is_outdated(stamp) {
                let part = (allowance / OUTDATED_PARTS).max(ALLOWANCE_BYTES_MIN);
                allowance = allowance.min(part + 2 * payload_bytes);
            }
            limits.lower_to(allowance, 0);
            limits.host_bytes = allowance;
            limits.interpreter_bytes = (allowance / 2).max(INTERPRETER_BYTES_MIN);
        }
        limits
    }

    /// Whether the leader had not applied the last large write when it measured its memory. A workspace runs
    /// at once.
    fn is_outdated(&self, stamp: MemoryStamp) -> bool {
        stamp.generation() != self.settings.memory_generation
            && self.access_set.is_none()
            && !is_injected(Bug::OutdatedMemoryStamp)
    }

    /// Called at the end of an entry that has stored up to `bytes`. After a large write, the stamps of the
    /// entries in flight are outdated.
    pub(in crate::state) fn outdate_stamps(&mut self, stamp: MemoryStamp, bytes: u64) {
        let is_large = stamp.allowance().is_some_and(|allowance| bytes > 2 * allowance / OUTDATED_PARTS);
        // A second flip would make the outdated stamps valid again.
        if is_large && self.access_set.is_none() && !self.is_outdated(stamp) {
            let value = (!self.settings.memory_generation).then_some(&b"1"[..]);
            self.change_separately(|keyspace| _ = keyspace.set_metadata(GENERATION_SETTING, value));
        }
    }
}
