//! Appends with direct I/O, which saves the kernel the allocation and the writeback of pages.
//!
//! A direct write covers whole blocks. It repeats the earlier bytes of its first block, as the writeback of
//! that page would, and fills its last block with zeros. It is durable only after an fdatasync, like any
//! other write.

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
    /// All of its aligned part from here on is zero.
    zeros_from: usize,
}

impl DirectTail {
    /// Switches a descriptor to direct mode, until [`Self::end`].
    pub(super) fn begin(path: Arc<Path>, file: &OwnedFd) -> Result<Self, Errno> {
        let file_bytes = fstat(file)?.st_size.try_into().unwrap_or(0);
        fcntl_setfl(file, OFlags::DIRECT)?;
        Ok(Self { path, file_bytes, memory: vec![0; 3 * BLOCK_BYTES], start: 0, filled: 0, zeros_from: 0 })
    }

    pub(super) fn end(&self, file: &OwnedFd) -> Result<(), Errno> {
        fcntl_setfl(file, OFlags::empty())
    }

    /// Writes `bufs` at `offset`. Returns false if an ordinary write must do that. `EINVAL` means that the
    /// file has no direct I/O.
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
        } else if head > 0 {
            self.zeros_from = self.zeros_from.max(BLOCK_BYTES);
            if retry_on_intr(|| pread(file, &mut blocks[..BLOCK_BYTES], start))? < head {
                return Ok(false);
            }
        }
        if blocks.len() < len {
            let mut memory = vec![0; len.next_power_of_two() + BLOCK_BYTES];
            aligned(&mut memory)[..head].copy_from_slice(&blocks[..head]);
            (self.memory, self.zeros_from) = (memory, head);
        }
        let memory = aligned(&mut self.memory);
        // Earlier appends may have left bytes behind the new end.
        memory[end..self.zeros_from.max(end)].fill(0);
        self.zeros_from = end;

        let (blocks, mut at) = (&mut memory[..len], head);
        if is_injected(Bug::DirectWriteLosesHead) {
            blocks[..head].fill(0);
        }
        for buf in bufs {
            blocks[at..at + buf.len()].copy_from_slice(buf);
            at += buf.len();
        }
        debug_assert!(
            blocks[end..].iter().all(|byte| *byte == 0),
            "recovery takes zeros for the end of the log"
        );
        (self.start, self.filled) = (start, end);
        Ok(retry_on_intr(|| pwrite(file, blocks, start))? == len)
    }
}

fn aligned(memory: &mut [u8]) -> &mut [u8] {
    let address = memory.as_ptr().addr();
    &mut memory[address.next_multiple_of(BLOCK_BYTES) - address..]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The padding reuses zeros from earlier appends, whatever their sizes were and wherever they went.
    #[test]
    fn an_append_keeps_the_bytes_before_it_and_pads_with_zeros() {
        const FILE_BYTES: usize = 1 << 20;
        let file = OwnedFd::from(tempfile::tempfile().unwrap());
        let mut expected = vec![0xee; FILE_BYTES];
        pwrite(&file, &expected, 0).unwrap();
        let memory = vec![0; 3 * BLOCK_BYTES];
        let path = Path::new("log").into();
        let mut tail =
            DirectTail { path, file_bytes: FILE_BYTES as u64, memory, start: 0, filled: 0, zeros_from: 0 };
        let lengths = [100, 3900, 96, 1, 9000, 10, 5000, 40_000, 7, 4096, 8000, 3];
        let mut offset = 0;
        for (number, len) in lengths.into_iter().cycle().take(60).enumerate() {
            // After a gap, the start of the block is read from the file.
            offset += if number % 7 == 6 { 5000 } else { 0 };
            let (bytes, end) = (vec![number as u8 + 1; len], offset + len);
            expected[offset..end].copy_from_slice(&bytes);
            expected[end..end.next_multiple_of(BLOCK_BYTES)].fill(0);
            assert_eq!(tail.append(&file, offset as u64, &[bytes.into()]), Ok(true));
            let mut found = vec![0; FILE_BYTES];
            assert_eq!(pread(&file, &mut found[..], 0), Ok(FILE_BYTES));
            assert!(found == expected, "append {number}");
            offset = end;
        }
    }
}
