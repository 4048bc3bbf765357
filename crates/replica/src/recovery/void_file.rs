//! The lost-writes files of an active-active region that is no member any more (R160).
//!
//! A node writes them once for each membership. The file `void-writes-saved` names the last such membership,
//! so that an operator may move or delete them.

use std::io;
use std::path::Path;

use quorate_env::Disk;
use quorate_env::replace::replace_file;
use quorate_keyspace::lost_writes::Commands;
use quorate_keyspace::regions::RegionId;

use super::rewind::command_file::{CommandFile, Wrapping};
use crate::changesets::Changesets;
use crate::dropped::{lost_writes_name, next_number};
use crate::durable::read_if_present;

const MARKER: &str = "void-writes-saved";

/// Writes the lost-writes files of one membership. All methods block.
pub struct VoidFile<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    membership: String,
    /// The file that is being written. The first write creates it.
    file: Option<CommandFile<'a>>,
}

impl<'a> VoidFile<'a> {
    /// The file for a membership: a group, and this region's ID in it.
    #[must_use]
    pub fn new(changesets: &'a Changesets, (group, region): (u64, RegionId)) -> Self {
        let (disk, dir) = changesets.data_dir();
        Self { disk, dir, membership: format!("{group:016x}-{region:x}\n"), file: None }
    }

    /// Whether this node has finished it before.
    ///
    /// # Errors
    /// If the disk fails. A second file could make an operator replay the writes twice.
    pub fn is_saved(&self) -> io::Result<bool> {
        let remedy = "delete the file. The node may then save the same writes again";
        let marker = read_if_present(self.disk, &self.dir.join(MARKER), 64, remedy)?;
        Ok(marker.is_some_and(|bytes| bytes == self.membership))
    }

    /// Appends writes.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn add(&mut self, writes: Vec<Commands>) -> io::Result<()> {
        if writes.is_empty() {
            return Ok(());
        }

        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(CommandFile::create(self.disk, self.dir)?),
        };
        file.add_all(writes, Wrapping::IfSeveralCommands)
    }

    /// Makes the writes so far durable under a name, if there are any. Further writes go to another file.
    /// `subject` ends the name.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn close(&mut self, subject: &str, is_complete: bool) -> io::Result<()> {
        let Some(file) = self.file.take() else { return Ok(()) };

        let name = lost_writes_name(next_number(&self.disk.list(self.dir)?), is_complete);
        let subject = subject.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
        file.finish(self.dir.join(name.replace(".resp", &format!("{subject}.resp"))))
    }

    /// Records that all files are written.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn finish(self) -> io::Result<()> {
        let marker = self.dir.join(MARKER);
        replace_file(self.disk, &marker, &marker.with_extension("new"), &self.membership.into())
    }
}
