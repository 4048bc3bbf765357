//! The global allocator: mimalloc, with a count of the bytes in use.
//!
//! The RSS falls only when whole pages become free, but `maxmemory` must see the effect of a deletion at
//! once. So each allocation is counted, at the size of the block that mimalloc uses for it. Each thread keeps
//! its own counter and flushes it to the global one in batches, so most allocations touch no shared memory.
//! The resident pages of the binary, the other memory of the process at startup, and the HNSW graphs are
//! added on top.
//!
//! The count is within 10 % of the RSS only without transparent huge pages, which `main.rs` disables. With
//! them, any use of a 2 MB page makes all of it resident.

#![allow(unsafe_code, reason = "GlobalAlloc is an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::c_void;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use libmimalloc_sys::{mi_malloc, mi_realloc};
use mimalloc::MiMalloc;
use quorate_memory::allocated_bytes;
use quorate_search::Graphs;
use quorate_session::Pages;

use super::large_blocks;

/// A thread flushes its counter when it reaches this many bytes, in either direction.
const FLUSH_BYTES: i64 = 16 << 10;
/// An allowance for the code pages that a node faults in shortly after it starts serving.
const CODE_ALLOWANCE_BYTES: u64 = 2 << 20;

/// A counter at this value is so far from 0 that every change exceeds the threshold.
const ALWAYS_FLUSH: i64 = i64::MAX / 2;
/// Defragmentation empties the pages of which at most this percentage is in use.
const SPARSE_PERCENT: usize = 70;

unsafe extern "C" {
    /// With a null heap, it answers for the pages of all threads. It is false for the page that the allocator
    /// is filling.
    fn mi_unsafe_heap_page_is_under_utilized(heap: *mut c_void, block: *const c_void, percent: usize)
    -> bool;
    fn mi_collect(is_forced: bool);
}

/// What defragmentation needs of mimalloc.
pub(crate) const PAGES: Pages = Pages {
    // SAFETY: the caller owns a block at this address, so its page stays. The counts of another thread's page
    // may be out of date.
    is_sparse: |block| unsafe {
        mi_unsafe_heap_page_is_under_utilized(std::ptr::null_mut(), block.cast(), SPARSE_PERCENT)
    },
    // SAFETY: any thread may call this at any time.
    release: || unsafe { mi_collect(true) },
};

/// The bytes that all threads have flushed.
static FLUSHED: AtomicI64 = AtomicI64::new(0);

/// The resident size of the binary itself.
static BINARY_BYTES: AtomicU64 = AtomicU64::new(0);

/// The anonymous memory outside of allocated blocks at startup: the binary's relocated tables, stacks, and
/// partly used pages.
static OVERHEAD_BYTES: AtomicU64 = AtomicU64::new(0);

/// The allocated bytes before the node opened its data.
static STARTUP: AtomicU64 = AtomicU64::new(0);

/// Their memory is allocated by C++ code.
static GRAPHS: OnceLock<Graphs> = OnceLock::new();

thread_local! {
    /// The bytes that this thread has not flushed yet, plus the baseline. It has no destructor, so it is
    /// usable until the thread exits.
    static UNFLUSHED: Cell<i64> = const { Cell::new(ALWAYS_FLUSH) };
    /// The value to which a flush resets the thread's counter.
    static BASELINE: Cell<i64> = const { Cell::new(ALWAYS_FLUSH) };
    /// Whether the thread has registered [`ON_EXIT`]. Its first allocation does that.
    static IS_REGISTERED: Cell<bool> = const { Cell::new(false) };
    static ON_EXIT: FlushOnExit = const { FlushOnExit };
    /// The bytes that this thread has flushed.
    static OWN_FLUSHED: Cell<i64> = const { Cell::new(0) };
}

/// What this thread has allocated, minus what it has freed. It may wrap around.
pub(crate) fn thread_bytes() -> i64 {
    OWN_FLUSHED.get().wrapping_add(UNFLUSHED.get() - BASELINE.get())
}

/// The bytes in use: exact for this thread's allocations, approximate for those of other threads.
pub(crate) fn bytes_in_use() -> u64 {
    bytes_in_blocks() + fixed_bytes() + GRAPHS.get().map_or(0, Graphs::native_bytes)
}

fn bytes_in_blocks() -> u64 {
    u64::try_from(FLUSHED.load(Ordering::Relaxed) + (UNFLUSHED.get() - BASELINE.get())).unwrap_or(0)
}

/// The memory that is measured once. It is part of [`startup_bytes`], so it does not count towards
/// `maxmemory`.
fn fixed_bytes() -> u64 {
    BINARY_BYTES.load(Ordering::Relaxed) + OVERHEAD_BYTES.load(Ordering::Relaxed)
}

/// Includes the node's HNSW graphs in the bytes in use.
pub(crate) fn count_graphs(graphs: Graphs) {
    let _first = GRAPHS.set(graphs);
}

/// Records the memory in use before the node opens its data. `anonymous_bytes` is the part of the RSS that no
/// file backs.
pub(crate) fn record_startup(anonymous_bytes: u64) {
    let blocks = bytes_in_blocks();
    STARTUP.store(blocks, Ordering::Relaxed);
    OVERHEAD_BYTES.store(anonymous_bytes.saturating_sub(blocks), Ordering::Relaxed);
}

/// The memory in use at startup, including the binary.
pub(crate) fn startup_bytes() -> u64 {
    STARTUP.load(Ordering::Relaxed) + fixed_bytes()
}

/// Sets the resident size of the binary, when the node starts serving. Only the first call counts, so that
/// code that is paged in later does not bring the node closer to `maxmemory`.
pub(crate) fn set_binary_bytes(bytes: u64) {
    let bytes = bytes + CODE_ALLOWANCE_BYTES;
    let _known = BINARY_BYTES.compare_exchange(0, bytes, Ordering::Relaxed, Ordering::Relaxed);
}

/// mimalloc with byte counting.
pub(crate) struct CountingAllocator;

/// Returns whether it has flushed the counter, as it does for every large block.
#[inline]
fn count(bytes: i64) -> bool {
    let own = UNFLUSHED.get() + bytes;
    if own.abs() < FLUSH_BYTES {
        UNFLUSHED.set(own);
        return false;
    }
    flush_counter(own);
    true
}

#[cold]
fn flush_counter(own: i64) {
    UNFLUSHED.set(BASELINE.get());
    OWN_FLUSHED.set(OWN_FLUSHED.get().wrapping_add(own - BASELINE.get()));
    FLUSHED.fetch_add(own - BASELINE.get(), Ordering::Relaxed);
    if !IS_REGISTERED.replace(true) && ON_EXIT.try_with(|_| ()).is_ok() {
        BASELINE.set(0);
        UNFLUSHED.set(0);
    }
}

/// Adds this thread's counter to the global one.
pub(crate) fn flush() {
    flush_counter(UNFLUSHED.get());
}

/// Flushes when its thread exits, and at every later allocation. The unflushed bytes would otherwise be
/// miscounted forever.
struct FlushOnExit;

impl Drop for FlushOnExit {
    fn drop(&mut self) {
        flush();
        BASELINE.set(ALWAYS_FLUSH);
        UNFLUSHED.set(ALWAYS_FLUSH);
    }
}

/// Whether any block of `size` bytes has the alignment of `layout`. Asking mimalloc for an alignment doubles
/// the cost of an allocation.
#[inline]
fn is_aligned_anyway(size: usize, layout: Layout) -> bool {
    /// What `malloc` guarantees for a block of at least this size.
    const ALIGN_MAX: usize = 16;
    layout.align() <= ALIGN_MAX && layout.align() <= size
}

#[inline]
fn block_bytes(size: usize) -> i64 {
    allocated_bytes(size) as i64
}

/// Counts the allocation (1) or release (-1) of a small block, unless the counter must be flushed. Returns
/// whether it has. This makes no call, so the functions of the allocator save no registers.
#[inline(always)]
fn count_small(size: usize, sign: i64) -> bool {
    /// The block size for each number of words.
    static BLOCK_BYTES: [u16; 129] = {
        let (mut table, mut words) = ([0; _], 0);
        while words < table.len() {
            table[words] = allocated_bytes(8 * words) as u16;
            words += 1;
        }
        table
    };
    let Some(bytes) = BLOCK_BYTES.get((size + 7) >> 3) else { return false };
    let own = UNFLUSHED.get() + sign * i64::from(*bytes);
    let fits = (-FLUSH_BYTES..FLUSH_BYTES).contains(&own);
    if fits {
        UNFLUSHED.set(own);
    }
    fits
}

impl CountingAllocator {
    /// The contract is that of [`GlobalAlloc::alloc`].
    #[inline(never)]
    unsafe fn alloc_any(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        let memory = unsafe { MiMalloc.alloc(layout) };
        if !memory.is_null() {
            count(block_bytes(layout.size()));
        }
        memory
    }

    /// The contract is that of [`GlobalAlloc::dealloc`].
    #[inline(never)]
    unsafe fn dealloc_any(&self, memory: *mut u8, layout: Layout) {
        let may_be_large = count(-block_bytes(layout.size()));
        // SAFETY: the caller upholds the same contract.
        unsafe {
            if may_be_large { large_blocks::free(memory, layout) } else { MiMalloc.dealloc(memory, layout) }
        }
    }
}

// SAFETY: every call is forwarded to mimalloc, for a large block possibly on another thread. Counting touches
// neither the layout nor the memory, does not allocate and does not panic.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if is_aligned_anyway(layout.size(), layout) && count_small(layout.size(), 1) {
            // SAFETY: any size is allowed.
            return unsafe { mi_malloc(layout.size()).cast() };
        }
        // SAFETY: the caller upholds the same contract.
        unsafe { self.alloc_any(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the same contract.
        unsafe {
            if count_small(layout.size(), -1) {
                MiMalloc.dealloc(memory, layout)
            } else {
                self.dealloc_any(memory, layout)
            }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        let memory = unsafe { MiMalloc.alloc_zeroed(layout) };
        if !memory.is_null() {
            count(block_bytes(layout.size()));
        }
        memory
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        let moved = unsafe {
            match layout.size() >= large_blocks::LARGE_BYTES {
                true => large_blocks::resize(memory, layout, new_size),
                false if is_aligned_anyway(new_size, layout) => mi_realloc(memory.cast(), new_size).cast(),
                false => MiMalloc.realloc(memory, layout, new_size),
            }
        };
        if !moved.is_null() {
            count(block_bytes(new_size) - block_bytes(layout.size()));
        }
        moved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_have_the_sizes_of_mimalloc() {
        let sizes =
            [(1, 8), (8, 8), (9, 16), (17, 32), (64, 64), (65, 80), (100, 112), (128, 128), (129, 160)];
        for (size, block) in sizes {
            assert_eq!(block_bytes(size), block, "{size}");
        }
        assert_eq!(block_bytes(1025), 1280);
        assert_eq!(block_bytes(100_000), 112 << 10);
        assert_eq!(block_bytes((3 << 20) + 1), (3 << 20) + 4096);
    }

    #[test]
    fn blocks_are_aligned_also_after_resizing() {
        for (size, align) in (1..600).flat_map(|size| [1, 8, 16, 32, 64].map(|align| (size, align))) {
            let (layout, new_size) = (Layout::from_size_align(size, align).unwrap(), 601 - size);
            // SAFETY: the sizes are not 0, and each block is freed once, with its layout.
            unsafe {
                for block in [(); 3].map(|()| CountingAllocator.alloc(layout)) {
                    assert!(block.addr().is_multiple_of(align), "{layout:?}");
                    let moved = CountingAllocator.realloc(block, layout, new_size);
                    assert!(moved.addr().is_multiple_of(align), "{layout:?} to {new_size}");
                    CountingAllocator.dealloc(moved, Layout::from_size_align(new_size, align).unwrap());
                }
            }
        }
    }

    #[test]
    fn allocations_are_counted_until_freed() {
        let before = bytes_in_use();
        let blocks: Vec<Box<[u8; 1000]>> = (0..1000).map(|_| Box::new([7; 1000])).collect();
        let grown = bytes_in_use() - before;
        // Other tests allocate concurrently.
        assert!(grown >= 1_024_000, "{grown}");
        drop(blocks);
        assert!(bytes_in_use() < before + grown - 900_000);
    }

    #[test]
    fn threads_that_end_leave_no_error_in_the_count() {
        let before = bytes_in_use();
        for _ in 0..2000 {
            drop(std::thread::Builder::new().spawn(|| vec![1_u8; 10_000]).unwrap().join().unwrap());
        }
        let grown: Vec<_> = (0..30).map(|_| vec![1_u8; 1 << 20]).collect();
        assert!(bytes_in_use() > before + (20 << 20), "{}", grown.len());
    }

    #[test]
    fn another_thread_may_free_an_allocation() {
        let block = std::thread::Builder::new().spawn(|| vec![1_u8; 8 << 20]).unwrap().join().unwrap();
        let with = bytes_in_use();
        drop(block);
        assert!(bytes_in_use() + (6 << 20) < with);
    }
}
