//! The size classes of mimalloc, the server's allocator.
//!
//! `maxmemory` subtracts caches and old values from the allocator's total. All must round alike, or the
//! difference would count as data.

/// Large blocks are a multiple of this page size.
const PAGE_BYTES: usize = 4 << 10;
/// Above this size mimalloc allocates whole pages. Up to it, mimalloc uses size classes.
const LARGE_BYTES: usize = 128 << 10;

/// The size of the block for `size` bytes: multiples of 16 up to 64, then four size classes per power of two.
#[inline]
#[must_use]
pub const fn allocated_bytes(size: usize) -> usize {
    match size {
        0..=8 => 8,
        9..=LARGE_BYTES => round_up(size, 1 << (((size - 1) | 64).ilog2() - 2)),
        _ => round_up(size, PAGE_BYTES),
    }
}

/// Like `next_multiple_of`, without a division. Every allocation pays for it.
#[inline]
const fn round_up(size: usize, power_of_two: usize) -> usize {
    ((size - 1) | (power_of_two - 1)) + 1
}
