//! Returns very large blocks to the kernel as soon as they are freed or grow, mostly on a thread of their
//! own.
//!
//! mimalloc returns free pages to the kernel within some later call, on any thread. For a few large values
//! that takes longer than an election timeout (R20). Until that call they stay resident, although
//! `used_memory` shows them as free.

#![allow(unsafe_code, reason = "it is part of the global allocator")]
#![allow(clippy::disallowed_methods, reason = "the server binary creates the threads")]

use std::alloc::{GlobalAlloc, Layout};
use std::ffi::c_void;
use std::sync::OnceLock;
use std::sync::mpsc::{self, SyncSender, TrySendError};
use std::{io, thread};

use mimalloc::MiMalloc;
use rustix::mm::{Advice, madvise};

pub(super) const LARGE_BYTES: usize = 32 << 20;
/// The kernel locks the mapping while it releases pages, so one call releases no more than this.
const STEP_BYTES: usize = 16 << 20;
/// Beyond this many waiting blocks, the caller releases its own.
const QUEUED_MAX: usize = 4;

unsafe extern "C" {
    /// The bytes that a block of mimalloc can take without being moved.
    fn mi_usable_size(memory: *const c_void) -> usize;
}

/// Sending on a bounded channel does not allocate.
static QUEUE: OnceLock<SyncSender<Block>> = OnceLock::new();

/// A block of mimalloc that nothing else refers to. Dropping it frees it.
struct Block(*mut u8, Layout);

// SAFETY: the block has one owner, and mimalloc lets any thread free it.
unsafe impl Send for Block {}

impl Block {
    /// Returns the pages that lie entirely within the block to the kernel.
    fn release_pages(&mut self) {
        self.release_range(0, self.1.size());
    }

    /// The same for those between two offsets.
    fn release_range(&mut self, from: usize, to: usize) {
        let (start, page) = (self.0.addr(), rustix::param::page_size());
        let end = (start + to.min(self.1.size())) / page * page;
        for at in ((start + from).next_multiple_of(page)..end).step_by(STEP_BYTES) {
            // SAFETY: the range is within the block, and its contents are not needed. After an error mimalloc
            // releases the pages.
            let _ = unsafe {
                madvise(self.0.with_addr(at).cast(), STEP_BYTES.min(end - at), Advice::LinuxDontNeed)
            };
        }
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        // SAFETY: see the type.
        unsafe { MiMalloc.dealloc(self.0, self.1) }
    }
}

/// Starts the thread. Until then, callers free their own blocks.
pub(crate) fn start() -> io::Result<()> {
    // The first call may allocate, which the allocator must not do.
    let _cached = rustix::param::page_size();
    let (sender, blocks) = mpsc::sync_channel::<Block>(QUEUED_MAX);
    let run = move || blocks.into_iter().for_each(|mut block| block.release_pages());
    thread::Builder::new().name("memory-free".to_owned()).spawn(run)?;
    QUEUE.get_or_init(|| sender);
    Ok(())
}

/// Frees a block of any size.
///
/// # Safety
/// The contract is that of [`GlobalAlloc::dealloc`] for mimalloc.
#[cold]
pub(super) unsafe fn free(memory: *mut u8, layout: Layout) {
    let block = Block(memory, layout);
    if layout.size() >= LARGE_BYTES
        && let Some(queue) = QUEUE.get()
        && let Err(TrySendError::Full(mut block)) = queue.try_send(block)
    {
        block.release_pages();
    }
}

/// Resizes a large block. If it must move, the old pages are released during the copy, so the contents are
/// never resident twice.
///
/// # Safety
/// The contract is that of [`GlobalAlloc::realloc`] for mimalloc.
#[cold]
pub(super) unsafe fn resize(memory: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
    // SAFETY: the caller guarantees a block of mimalloc with `layout`, and a valid new layout. The new block
    // is larger, and distinct.
    unsafe {
        if new_size <= mi_usable_size(memory.cast()) {
            return MiMalloc.realloc(memory, layout, new_size);
        }
        let moved = MiMalloc.alloc(Layout::from_size_align_unchecked(new_size, layout.align()));
        if moved.is_null() {
            return moved;
        }
        let mut old = Block(memory, layout);
        for at in (0..layout.size()).step_by(STEP_BYTES) {
            moved.add(at).copy_from_nonoverlapping(memory.add(at), STEP_BYTES.min(layout.size() - at));
            old.release_range(at, at + STEP_BYTES);
        }
        moved
    }
}

#[cfg(test)]
mod tests {
    use std::mem::ManuallyDrop;

    use super::*;

    #[test]
    fn a_large_block_keeps_its_contents_when_it_moves() {
        let pattern = || (0..(LARGE_BYTES + STEP_BYTES / 3) as u64 / 8).map(|n| n | 1 << 63);
        let mut words = Vec::from_iter(pattern());
        words.reserve_exact(words.len());
        assert!(words.into_iter().eq(pattern()));
    }

    #[test]
    fn only_whole_pages_within_the_block_are_released() {
        let page = rustix::param::page_size();
        let mut bytes = vec![1_u8; STEP_BYTES + 5 * page];
        let first = bytes.as_ptr().align_offset(page);
        let layout = Layout::array::<u8>(STEP_BYTES + 2 * page).unwrap();
        ManuallyDrop::new(Block(bytes[first + 1..].as_mut_ptr(), layout)).release_pages();
        assert_eq!(bytes.iter().position(|byte| *byte == 0), Some(first + page));
        assert_eq!(bytes.iter().rposition(|byte| *byte == 0), Some(first + layout.size() - 1));
    }
}
