//! [`MemoryStamp`]: how much memory the leader's host can spare for a log entry.
//!
//! The leader stamps an entry before it has applied the earlier ones, and those may use the same free memory.
//! So the state has a generation bit, which each entry with a large write flips. A stamp of the other
//! generation is outdated, and allows only what the large writes have [left](InFlight).

/// The replicated setting that stores [`InFlight`]. It exists after the first large write.
pub(crate) const GENERATION_SETTING: &str = "memory.generation";

/// A host without free memory still allows this much, so that scripts can delete data.
pub(crate) const ALLOWANCE_BYTES_MIN: u64 = 20 << 20;

const GENERATION_BIT: u8 = 1 << 7;
/// The size is a floating-point number with this many mantissa bits, after an implicit 1.
const MANTISSA_BITS: u32 = 2;
const EXPONENT_MIN: u32 = 22;

/// One byte of the header of an entry: the generation bit, and an allowance that is rounded down by less than
/// 20 %. 0 means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryStamp(pub u8);

impl MemoryStamp {
    /// The stamp of a node with `free_bytes`. It allows half of them, because charges are estimates.
    pub(crate) fn new(free_bytes: u64, generation: bool) -> Self {
        let bytes = (free_bytes / 2).max(ALLOWANCE_BYTES_MIN);
        let shift = bytes.ilog2() - MANTISSA_BITS;
        let mantissa = (bytes >> shift) as u32 - (1 << MANTISSA_BITS);

        let size = ((shift - EXPONENT_MIN) << MANTISSA_BITS | mantissa).min(u32::from(!GENERATION_BIT));
        debug_assert!(size > 0, "the least allowance differs from no limit");
        Self(size as u8 | if generation { GENERATION_BIT } else { 0 })
    }

    /// The bytes that one request may use. `None` if the memory of the host is unknown.
    #[must_use]
    pub fn allowance(self) -> Option<u64> {
        let size = u32::from(self.0 & !GENERATION_BIT);
        let mantissa = u64::from(size % (1 << MANTISSA_BITS)) + (1 << MANTISSA_BITS);
        (size > 0).then_some(mantissa << (EXPONENT_MIN + (size >> MANTISSA_BITS)))
    }

    pub(crate) fn generation(self) -> bool {
        self.0 & GENERATION_BIT != 0
    }
}

/// What large writes have left of the memory that the stamps in flight promise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct InFlight {
    /// The generation of a stamp that is not outdated.
    pub(crate) generation: bool,
    /// The bytes that entries with an outdated stamp may still store.
    room: u64,
    /// The large writes of those entries. A stamp of the present generation may or may not know of them.
    late_bytes: u64,
}

impl InFlight {
    /// Reads the value of [`GENERATION_SETTING`].
    pub(crate) fn parse(value: &[u8]) -> Self {
        let mut numbers = str::from_utf8(value).unwrap_or_default().split(' ');
        let mut next = || numbers.next().and_then(|word| word.parse::<u64>().ok()).unwrap_or(0);
        Self { generation: next() == 1, room: next(), late_bytes: next() }
    }

    pub(crate) fn encode(self) -> String {
        format!("{} {} {}", u8::from(self.generation), self.room, self.late_bytes)
    }

    /// The bytes that an entry with this stamp may store. Entries in flight share what one entry may store:
    /// 1.5 times the allowance. The rest of the free memory is the margin for the error of the charges.
    pub(crate) fn room_for(self, stamp: MemoryStamp) -> u64 {
        let Some(allowance) = stamp.allowance() else { return u64::MAX };
        let whole = allowance + allowance / 2;
        if stamp.generation() != self.generation {
            return whole.min(self.room);
        }

        // Both are lower bounds. The first counts no write twice, and the second knows of freed memory.
        whole.min(self.room.max(whole.saturating_sub(self.late_bytes)))
    }

    /// The state after an entry whose large write has stored `bytes`, or 0 if it has none.
    pub(crate) fn after(self, stamp: MemoryStamp, bytes: u64) -> Self {
        let room = self.room_for(stamp).saturating_sub(bytes);
        let is_outdated = stamp.generation() != self.generation;
        let has_late_writes = self.late_bytes > 0 && !is_outdated && stamp.allowance().is_some();

        if bytes == 0 && !has_late_writes {
            self
        } else if is_outdated {
            // A second flip would make the outdated stamps valid again.
            Self { room, late_bytes: self.late_bytes.saturating_add(bytes), ..self }
        } else {
            // No older stamp follows this one, and those of the next generation know of all writes so far.
            Self { generation: !self.generation, room, late_bytes: 0 }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowance_is_a_little_less_than_half_of_the_free_memory() {
        let mut free = 2 * ALLOWANCE_BYTES_MIN;
        while free < 1 << 55 {
            let stamp = MemoryStamp::new(free, free % 2 == 1);
            let allowance = stamp.allowance().unwrap();
            assert!(allowance <= free / 2 && allowance > free / 2 * 4 / 5, "{free}: {allowance}");
            assert_eq!(stamp.generation(), free % 2 == 1);
            free += free / 13;
        }
        assert_eq!(MemoryStamp::new(0, false).allowance(), Some(ALLOWANCE_BYTES_MIN));
        assert!(MemoryStamp::new(u64::MAX, false).allowance() > Some(1 << 54));
        assert_eq!(MemoryStamp::default().allowance(), None);
    }
}
