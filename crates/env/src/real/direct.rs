//! Appends with direct I/O, which saves the kernel the allocation and the writeback of pages.
//!
//! A direct write covers whole blocks. It repeats the earlier bytes of its first block, as the writeback of that page would, and fills its
//! last block with zeros. It is durable only after an fdatasync, like any other write.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use quorate_inject::{Bug, is_injected};
use rustix::fs::{OFlags, fcntl_setfl, fstat};
use rustix::io::{Errno, pread, pwrite, retry_on_intr};

/// The alignment of addresses, offsets and lengths. A device with larger sectors refuses the write.
const BLOCK_BYTES: usize = 4096;
/// A larger append goes through the page cache, which needs no second copy of it in this process.
const APPEND_BYTES_MAX: usize = 512 << 10;

/// The end of a file whose descriptor is in direct mode.
#[derive(Debug)]
pub(super) struct DirectTail {
    pub(super) path: Arc<Path>,
    file_bytes: u64,
    /// Its aligned part starts with `filled` bytes of the file, from the offset `start` on.
    memory: Vec<u8>,
    start: u64,
    filled: usize,
}

impl DirectTail {
    /// Switches a descriptor to direct mode, until [`Self::end`].
    pub(super) fn begin(path: Arc<Path>, file: &OwnedFd) -> Result<Self, Errno> {
        let file_bytes = fstat(file)?.st_size.try_into().unwrap_or(0);
        fcntl_setfl(file, OFlags::DIRECT)?;
        Ok(Self { path, file_bytes, memory: vec![0; 3 * BLOCK_BYTES], start: 0, filled: 0 })
    }

    pub(super) fn end(&self, file: &OwnedFd) -> Result<(), Errno> {
        fcntl_setfl(file, OFlags::empty())
    }

    /// Writes `bufs` at `offset`. Returns false if an ordinary write must do that. `EINVAL` means that the file has no direct I/O.
    pub(super) fn append(&mut self, file: &OwnedFd, offset: u64, bufs: &[Bytes]) -> Result<bool, Errno> {
        let head = (offset % BLOCK_BYTES as u64) as usize;
        let (start, end) = (offset - head as u64, head + bufs.iter().map(Bytes::len).sum::<usize>());
        let len = end.next_multiple_of(BLOCK_BYTES);
        if len > APPEND_BYTES_MAX || start + len as u64 > self.file_bytes {
            return Ok(false);
        }
        let blocks = aligned(&mut self.memory);
        if start >= self.start && offset <= self.start + self.filled as u64 {
            let at = (start - self.start) as usize;
            blocks.copy_within(at..at + head, 0);
        } else if head > 0 && retry_on_intr(|| pread(file, &mut blocks[..BLOCK_BYTES], start))? < head {
            return Ok(false);
        }
        if blocks.len() < len {
            let mut memory = vec![0; len.next_power_of_two() + BLOCK_BYTES];
            aligned(&mut memory)[..head].copy_from_slice(&blocks[..head]);
            self.memory = memory;
        }
        let (blocks, mut at) = (&mut aligned(&mut self.memory)[..len], head);
        if is_injected(Bug::DirectWriteLosesHead) {
            blocks[..head].fill(0);
        }
        for buf in bufs {
            blocks[at..at + buf.len()].copy_from_slice(buf);
            at += buf.len();
        }
        blocks[end..].fill(0);
        (self.start, self.filled) = (start, end);
        Ok(retry_on_intr(|| pwrite(file, blocks, start))? == len)
    }
}

fn aligned(memory: &mut [u8]) -> &mut [u8] {
    let address = memory.as_ptr().addr();
    &mut memory[address.next_multiple_of(BLOCK_BYTES) - address..]
}
