//! Consecutive commands of one connection, which any thread can encode for the outbox.

use quorate_inject::inject;
use quorate_keyspace::batch::BatchBuilder;

use super::command_buffer::{self, Args};

/// Writes and reads in program order (R1).
#[derive(Default)]
pub struct EncodedCommands {
    pub(super) writes: BatchBuilder,
    pub(crate) reads: Vec<u8>,
    /// For each command, whether it is a write.
    pub(super) is_write: Vec<bool>,
    /// They were added by [`Self::tie`].
    pub(super) are_tied: bool,
}

impl EncodedCommands {
    /// Adds a write of the ACL user with this ID.
    #[inline]
    pub fn write(&mut self, user: u64, db: usize, args: &[&[u8]]) {
        self.writes.command_by(user, db, args);
        self.is_write.push(true);
    }

    /// Adds a command of a run that has writes, for one of several logs. A command that meets a lock there
    /// must stop the later ones (R40), and so must a read (R41). The reads so far therefore become elements
    /// of the entry too.
    #[inline]
    pub fn tie(&mut self, user: u64, db: usize, args: &[&[u8]]) {
        if !std::mem::replace(&mut self.are_tied, true) {
            debug_assert!(self.writes.is_empty(), "the commands are all tied, or none is");
            let reads = std::mem::take(&mut self.reads);
            self.is_write.clear();
            for (db, args) in command_buffer::iter(&reads) {
                self.write_tied(user, db, &args);
            }
        }
        self.write_tied(user, db, args);
    }

    /// Adds a write that runs only if the one before it has run.
    fn write_tied(&mut self, user: u64, db: usize, args: &[&[u8]]) {
        let at = self.writes.len();
        let is_first = self.writes.is_empty();
        self.write(user, db, args);

        inject!(RunIsNotTied => return);
        if !is_first {
            self.writes.follow(at);
        }
    }

    /// Adds a read.
    pub fn read(&mut self, db: usize, args: &[&[u8]]) {
        command_buffer::put(&mut self.reads, db, args);
        self.is_write.push(false);
    }

    /// The arguments of each read.
    pub fn reads(&self) -> impl Iterator<Item = Args<'_>> {
        command_buffer::iter(&self.reads).map(|(_, args)| args)
    }

    /// The database and the first key of each read.
    pub fn read_keys(&self) -> impl Iterator<Item = (usize, &[u8])> {
        command_buffer::first_keys(&self.reads)
    }

    /// Removes all commands, and keeps the buffers.
    pub fn clear(&mut self) {
        self.writes.clear();
        self.reads.clear();
        self.is_write.clear();
        self.are_tied = false;
    }
}
