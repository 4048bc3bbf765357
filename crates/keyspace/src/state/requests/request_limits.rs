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
/// An entry gets at least this part of its allowance, whatever the entries before it have stored.
const LEAST_PARTS: u64 = 16;
/// An entry that stores more than this part of its allowance is a large write.
const LARGE_PARTS: u64 = 8;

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
    /// The bytes that all requests of the entry may store on the host.
    pub(crate) entry_bytes: u64,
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
        entry_bytes: u64::MAX,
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
        MemoryStamp::new(free_bytes, self.settings.in_flight.generation)
    }

    /// The memory limit of a request on this node now. `None` if there is none.
    #[must_use]
    pub fn request_memory_limit(&self) -> Option<u64> {
        Some(self.read_limits().bytes).filter(|bytes| *bytes < u64::MAX)
    }

    /// The limits of a read outside the log.
    pub(crate) fn read_limits(&self) -> Limits {
        self.limits_within(u64::MAX, self.memory_stamp(), 0)
    }

    /// The limits for an entry with this stamp and this size.
    pub(crate) fn limits(&self, stamp: MemoryStamp, payload_bytes: u64) -> Limits {
        // A workspace runs at once, so nothing is in flight before it.
        let is_fresh = self.access_set.is_some() || is_injected(Bug::OutdatedMemoryStamp);
        let room = if is_fresh { u64::MAX } else { self.settings.in_flight.room_for(stamp) };
        self.limits_within(room, stamp, payload_bytes)
    }

    /// The limits for an entry to which the writes in flight have left `room` bytes.
    fn limits_within(&self, room: u64, stamp: MemoryStamp, payload_bytes: u64) -> Limits {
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

        if let Some(whole) = stamp.allowance() {
            let least = (whole / LEAST_PARTS).max(ALLOWANCE_BYTES_MIN) + 2 * payload_bytes;
            let allowance = whole.min(room.max(least));
            limits.entry_bytes = room.max(least + least / 2);
            limits.lower_to(allowance, 0);
            limits.host_bytes = allowance;
            limits.interpreter_bytes = (allowance / 2).max(INTERPRETER_BYTES_MIN);
        }
        limits
    }

    /// Whether an entry that stores this much lowers the limits of the entries in flight.
    fn is_large_write(&self, stamp: MemoryStamp, bytes: u64) -> bool {
        self.access_set.is_none()
            && stamp.allowance().is_some_and(|allowance| bytes > allowance / LARGE_PARTS)
    }

    /// Called at the end of an entry that has stored up to `bytes`. After a large write, the stamps of the
    /// entries in flight are outdated.
    pub(in crate::state) fn outdate_stamps(&mut self, stamp: MemoryStamp, bytes: u64) {
        let large_bytes = if self.is_large_write(stamp, bytes) { bytes } else { 0 };
        let in_flight = self.settings.in_flight.after(stamp, large_bytes);
        if in_flight != self.settings.in_flight && self.access_set.is_none() {
            let value = in_flight.encode();
            self.change_separately(|keyspace| {
                _ = keyspace.set_metadata(GENERATION_SETTING, Some(value.as_bytes()));
            });
        }
    }
}
