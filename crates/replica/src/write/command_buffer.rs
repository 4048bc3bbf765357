//! A compact in-memory encoding for sequences of commands.
//!
//! A command is its database, its number of arguments, and each argument with its length. Each number has 4
//! bytes, in little-endian order.

use std::collections::VecDeque;

use quorate_keyspace::batch::BatchBuilder;
use smallvec::SmallVec;

/// The arguments of a command.
pub type Args<'a> = SmallVec<&'a [u8], 8>;

/// Appends a command.
pub(crate) fn put(out: &mut Vec<u8>, db: usize, args: &[&[u8]]) {
    put_len(out, db);
    put_len(out, args.len());
    for arg in args {
        put_len(out, arg.len());
        out.extend_from_slice(arg);
    }
}

/// Decodes the command at the start of `bytes`, which [`put`] encoded. Returns its database, its arguments
/// and the remaining bytes.
#[inline]
pub(crate) fn take(bytes: &[u8]) -> (usize, Args<'_>, &[u8]) {
    let mut rest = bytes;
    let db = take_len(&mut rest);
    let count = take_len(&mut rest);
    let mut args = Args::with_capacity(count);
    for _ in 0..count {
        let len = take_len(&mut rest);
        let (arg, after) = rest.split_at(len);
        args.push(arg);
        rest = after;
    }
    (db, args, rest)
}

/// The database and the arguments of each encoded command.
pub(crate) fn iter(mut lines: &[u8]) -> impl Iterator<Item = (usize, Args<'_>)> {
    std::iter::from_fn(move || {
        let (db, args, rest) = (!lines.is_empty()).then(|| take(lines))?;
        lines = rest;
        Some((db, args))
    })
}

/// Whether `bytes` starts with a whole command that has a name. [`take`] panics otherwise.
pub(crate) fn has_command(bytes: &[u8]) -> bool {
    let number_at = |at: usize| Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize);
    let Some(count @ 1..) = number_at(4) else { return false };

    let mut end = 8;
    for _ in 0..count {
        let Some(length) = number_at(end) else { return false };
        end += 4 + length;
    }
    end <= bytes.len()
}

/// A queue of commands. Its buffers are limited in size, because reallocating a huge one would block the
/// thread (R20).
#[derive(Default)]
pub struct CommandBuffer {
    buffers: VecDeque<Vec<u8>>,
    /// The bytes consumed from the first buffer.
    taken: usize,
    bytes: usize,
}

/// The size limit of a buffer with more than one command.
const BUFFER_BYTES: usize = 256 << 10;
/// The first buffer starts with room for a small transaction.
const FIRST_BUFFER_BYTES: usize = 256;

impl CommandBuffer {
    /// Appends a command.
    pub fn put(&mut self, db: usize, args: &[&[u8]]) {
        put(self.buffer(len_of(args)), db, args);
    }

    /// Appends a large command, and yields to other tasks while copying it.
    pub(crate) async fn put_large(&mut self, db: usize, args: &[&[u8]]) {
        let mut pace = CopyPacer::steps();
        let buffer = self.buffer(len_of(args));
        put_len(buffer, db);
        put_len(buffer, args.len());
        for arg in args {
            put_len(buffer, arg.len());
            for part in arg.chunks(COPY_STEP_BYTES) {
                buffer.extend_from_slice(part);
                pace.copied(part.len()).await;
            }
        }
    }

    /// Returns a buffer that can take `bytes` more.
    fn buffer(&mut self, bytes: usize) -> &mut Vec<u8> {
        self.bytes += bytes;
        if self.buffers.back().is_none_or(|last| last.len() + bytes > BUFFER_BYTES) {
            let capacity = bytes.max(if self.buffers.is_empty() { FIRST_BUFFER_BYTES } else { BUFFER_BYTES });
            self.buffers.push_back(Vec::with_capacity(capacity));
        }
        self.buffers.back_mut().expect("one was just added")
    }

    /// Iterates over all commands. None may have been taken.
    pub fn iter(&self) -> impl Iterator<Item = (usize, Args<'_>)> {
        self.buffers.iter().flat_map(|buffer| iter(buffer))
    }

    /// Removes and returns the oldest command.
    ///
    /// # Panics
    /// If the queue is empty.
    pub fn take(&mut self) -> (usize, Args<'_>) {
        if self.buffers.front().is_some_and(|first| first.len() == self.taken) {
            self.buffers.pop_front();
            self.taken = 0;
        }

        let first = self.buffers.front().expect("the caller knows the number of commands");
        let (db, args, rest) = take(&first[self.taken..]);
        self.taken = first.len() - rest.len();
        (db, args)
    }

    /// The total size of all commands that were appended.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The bytes copied between two yields.
pub(super) const COPY_STEP_BYTES: usize = 1 << 20;

/// Yields to other tasks periodically during a large copy (R20).
pub(crate) struct CopyPacer {
    step: usize,
    copied: usize,
}

impl CopyPacer {
    /// For a large copy: yields after each step.
    pub(crate) fn steps() -> Self {
        Self { step: COPY_STEP_BYTES, copied: 0 }
    }

    /// For a small copy: never yields.
    pub(crate) fn at_once() -> Self {
        Self { step: usize::MAX, copied: 0 }
    }

    /// Counts copied bytes, and yields if a step is complete.
    pub(crate) async fn copied(&mut self, bytes: usize) {
        self.copied = self.copied.saturating_add(bytes);
        if self.copied >= self.step {
            self.copied = 0;
            tokio::task::yield_now().await;
        }
    }

    /// Copies the arguments of a command that was opened in a batch.
    pub(crate) async fn put_args(&mut self, batch: &mut BatchBuilder, args: &[&[u8]]) {
        for arg in args {
            batch.open_arg(arg.len());
            for part in arg.chunks(COPY_STEP_BYTES) {
                batch.arg_part(part);
                self.copied(part.len()).await;
            }
        }
    }
}

/// The database and the first argument after the name of each encoded command.
pub(crate) fn first_keys(mut lines: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    std::iter::from_fn(move || {
        if lines.is_empty() {
            return None;
        }

        let db = take_len(&mut lines);
        let count = take_len(&mut lines);
        let mut first = &[][..];
        for n in 0..count {
            let len = take_len(&mut lines);
            let (arg, rest) = lines.split_at(len);
            lines = rest;
            if n == 1 {
                first = arg;
            }
        }
        Some((db, first))
    })
}

/// The encoded size of a command.
fn len_of(args: &[&[u8]]) -> usize {
    8 + args.iter().map(|arg| 4 + arg.len()).sum::<usize>()
}

fn put_len(out: &mut Vec<u8>, n: usize) {
    out.extend_from_slice(&u32::try_from(n).expect("lengths of commands are bounded").to_le_bytes());
}

#[inline]
fn take_len(bytes: &mut &[u8]) -> usize {
    let (head, rest) = bytes.split_first_chunk::<4>().expect("whole commands only");
    *bytes = rest;
    u32::from_le_bytes(*head) as usize
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_truncated_or_nameless_command_is_recognized() {
        let (mut bytes, mut nameless) = (Vec::new(), Vec::new());
        put(&mut bytes, 0, &[b"GET", b"k"]);
        put(&mut nameless, 0, &[]);
        assert!(has_command(&bytes) && !has_command(&nameless));
        assert!((0..bytes.len()).all(|end| !has_command(&bytes[..end])));
    }

    #[test]
    fn lines_come_out_as_they_were_put_in_whatever_their_sizes() {
        let sizes = [0, 10, BUFFER_BYTES, 3, BUFFER_BYTES / 2, BUFFER_BYTES / 2, 3 * COPY_STEP_BYTES, 1];
        let texts: Vec<Vec<u8>> = sizes.iter().zip(0..).map(|(len, n)| vec![n; *len]).collect();
        let mut lines = CommandBuffer::default();
        for (n, text) in texts.iter().enumerate() {
            let args = [&b"set"[..], text, b""];
            if n % 2 == 0 {
                lines.put(n, &args);
            } else {
                let mut put = Box::pin(lines.put_large(n, &args));
                while put.as_mut().now_or_never().is_none() {}
            }
        }
        let put: usize = lines.buffers.iter().map(Vec::len).sum();
        assert_eq!(lines.bytes(), put);
        for buffer in lines.buffers.iter().skip(1) {
            assert!(buffer.len() <= BUFFER_BYTES || buffer.len() == buffer.capacity());
        }
        for (n, text) in texts.iter().enumerate() {
            assert_eq!(lines.take(), (n, Args::from([&b"set"[..], text, b""])));
        }
    }
}
