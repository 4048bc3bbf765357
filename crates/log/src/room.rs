//! An upper bound of the disk space that appends take. The log stops if it cannot allocate a segment (R7), so
//! a node with little free space asks before it accepts entries.

use crate::segment::SEGMENT_HEADER_BYTES;

/// Room for the records that nobody announces: the start of a segment, truncations, purges, and the entries
/// of a new leader.
const OTHER_RECORDS_BYTES: u64 = 256 << 10;

/// Entries that are about to be appended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Appends {
    bytes: u64,
    /// The size of one entry among them. The larger it is, the closer is the bound.
    largest: u64,
}

impl Appends {
    /// An upper bound of what the log adds to the payload of an entry.
    const OVERHEAD_BYTES: u64 = 128;

    /// `count` entries whose payloads take at most `bytes` together.
    #[must_use]
    pub fn new(count: u64, bytes: u64) -> Self {
        let bytes = bytes + count * Self::OVERHEAD_BYTES;
        Self { bytes, largest: if count == 1 { bytes } else { 0 } }
    }

    /// The entries of both.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self { bytes: self.bytes + other.bytes, largest: self.largest.max(other.largest) }
    }
}

/// The end of the log at one moment.
#[derive(Debug, Clone, Copy)]
pub struct LogRoom {
    pub(crate) segment_bytes: u64,
    /// The bytes of the records in the last segment, including the queued ones.
    pub(crate) used: u64,
    /// The next segment has its disk space already.
    pub(crate) is_prepared: bool,
    /// The disk space that the queued records may still take.
    pub(crate) unallocated: u64,
}

impl LogRoom {
    /// The room of a log whose only segment is empty.
    #[must_use]
    pub fn empty(segment_bytes: u64) -> Self {
        Self { segment_bytes, used: 0, is_prepared: false, unallocated: 0 }
    }

    /// The most disk space that the log takes from this moment on, if `appends` follow in any order.
    #[must_use]
    pub fn disk_needed(self, appends: Appends) -> u64 {
        let size = self.segment_bytes;
        let slack = OTHER_RECORDS_BYTES.min(size / 16);
        let capacity = size.saturating_sub(SEGMENT_HEADER_BYTES);
        let bytes = appends.bytes + slack;

        // The log preallocates the next segment as soon as the last one is half full.
        let fits_last = self.used + bytes <= capacity;
        let fits_half = bytes <= capacity.min(size / 2);
        let segments = if fits_last && self.used + bytes <= size / 2 {
            0
        } else if fits_last || fits_half {
            1
        } else if bytes <= capacity {
            2
        } else {
            // An entry that does not fit leaves the rest of a segment unused, so a segment may be only half
            // full.
            2 + 2 * bytes / capacity.saturating_sub(slack).max(1)
        };
        let mut needed = segments * size;

        if bytes - appends.largest <= capacity.min(size / 2) {
            // The small entries begin at most one segment before the large one, and one after it.
            needed = needed.min(size.max(SEGMENT_HEADER_BYTES + slack + appends.largest) + 2 * size);
        }
        needed.saturating_sub(if self.is_prepared { size } else { 0 }) + self.unallocated
    }
}
