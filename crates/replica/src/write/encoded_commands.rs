//! Consecutive commands of one connection, which any thread can encode for the outbox.

use quorate_keyspace::batch::BatchBuilder;

use super::command_buffer::{self, Args};

/// Writes and reads in program order (R1).
#[derive(Default)]
pub struct EncodedCommands {
    pub(super) writes: BatchBuilder,
    pub(crate) reads: Vec<u8>,
    /// For each command, whether it is a write.
    pub(super) is_write: Vec<bool>,
}

impl EncodedCommands {
    /// Adds a write of the ACL user with this ID.
    #[inline]
    pub fn write(&mut self, user: u64, db: usize, args: &[&[u8]]) {
        self.writes.command_by(user, db, args);
        self.is_write.push(true);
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
    }
}
