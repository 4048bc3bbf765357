//! A file of commands for `quorate replay`. It gets its name when it is complete.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_env::{Disk, Op};
use quorate_keyspace::lost_writes::{Commands, fits_transaction, is_annotation};
use quorate_resp::encode_command;

/// How much is written at once.
const BUFFER_BYTES: usize = 1 << 20;

/// Which writes are put between MULTI and EXEC, if they fit into a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::recovery) enum Wrapping {
    IfSeveralCommands,
    Always,
}

/// An unfinished file. All methods block.
pub(in crate::recovery) struct CommandFile<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    temporary: Arc<Path>,
    buffer: Vec<u8>,
    /// How many bytes have been written to the file.
    offset: u64,
    /// The database that the last SELECT has chosen.
    db: Option<usize>,
    writes: usize,
}

impl<'a> CommandFile<'a> {
    pub(in crate::recovery) fn create(disk: &'a dyn Disk, dir: &'a Path) -> io::Result<Self> {
        let temporary: Arc<Path> = dir.join("lost-writes.new").into();
        disk.run(vec![Op::Create { path: temporary.to_path_buf(), len: 0 }])?;
        Ok(Self { disk, dir, temporary, buffer: Vec::new(), offset: 0, db: None, writes: 0 })
    }

    pub(in crate::recovery) fn is_empty(&self) -> bool {
        self.writes == 0
    }

    /// Adds writes, each of which consists of one or more commands.
    pub(in crate::recovery) fn add_all(
        &mut self,
        writes: Vec<Commands>,
        wrapping: Wrapping,
    ) -> io::Result<()> {
        for commands in writes {
            self.add(commands, wrapping);
        }
        if self.buffer.len() >= BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    fn add(&mut self, mut commands: Commands, wrapping: Wrapping) {
        let (_, first) = &commands[0];
        if is_annotation(first) {
            let (_, annotation) = commands.remove(0);
            self.buffer.extend(annotation);
        }

        let needs_transaction = wrapping == Wrapping::Always || commands.len() > 1;
        let is_transaction = needs_transaction && fits_transaction(&commands);
        self.writes += 1;

        let (first_db, _) = commands[0];
        self.select(first_db);
        if is_transaction {
            encode_command(&mut self.buffer, &["MULTI"]);
        }
        for (db, bytes) in commands {
            self.select(db);
            self.buffer.extend(bytes);
        }
        if is_transaction {
            encode_command(&mut self.buffer, &["EXEC"]);
        }
    }

    fn select(&mut self, db: usize) {
        if self.db.replace(db) != Some(db) {
            encode_command(&mut self.buffer, &["SELECT", &db.to_string()]);
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        let bytes = std::mem::take(&mut self.buffer);
        let offset = self.offset;
        self.offset += bytes.len() as u64;
        self.disk.run(vec![Op::Write { path: self.temporary.clone(), offset, bufs: vec![bytes.into()] }])
    }

    pub(in crate::recovery) fn discard(self) -> io::Result<()> {
        self.disk.run(vec![Op::Remove { path: self.temporary.to_path_buf() }])
    }

    /// Makes the file durable, and only then gives it its name. So a crash leaves no partial file at `path`.
    pub(in crate::recovery) fn finish(mut self, path: PathBuf) -> io::Result<()> {
        if !self.buffer.is_empty() {
            self.flush()?;
        }

        tracing::warn!(writes = self.writes, "saving the lost writes in {}", path.display());
        self.disk.run(vec![
            Op::Sync { path: self.temporary.clone() },
            Op::Close { path: self.temporary.clone() },
            Op::Rename { from: self.temporary.to_path_buf(), to: path },
            Op::SyncDir { path: self.dir.to_path_buf() },
        ])
    }
}
