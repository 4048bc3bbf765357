//! An allocator that records the bytes in use and their peak, in the block sizes of the server.

#![allow(unsafe_code, reason = "GlobalAlloc is an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard, PoisonError};

use quorate_memory::allocated_bytes;

static USED: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);
static CALLS: AtomicUsize = AtomicUsize::new(0);

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every call is forwarded unchanged to the system's allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let bytes = allocated_bytes(layout.size());
        CALLS.fetch_add(1, Relaxed);
        PEAK.fetch_max(USED.fetch_add(bytes, Relaxed) + bytes, Relaxed);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        USED.fetch_sub(allocated_bytes(layout.size()), Relaxed);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(memory, layout) }
    }
}

/// Excludes the other tests of this process.
pub(crate) fn exclusive() -> MutexGuard<'static, ()> {
    static TESTS: Mutex<()> = Mutex::new(());
    TESTS.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn used() -> usize {
    USED.load(Relaxed)
}

/// The number of allocations during a call.
pub(crate) fn allocations_of(run: impl FnOnce()) -> usize {
    let before = CALLS.load(Relaxed);
    run();
    CALLS.load(Relaxed) - before
}

/// The most bytes that were in use during a call.
pub(crate) fn peak_of(run: impl FnOnce()) -> usize {
    PEAK.store(used(), Relaxed);
    run();
    PEAK.load(Relaxed)
}
