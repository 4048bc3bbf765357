//! Reads the archived log of one shard, and checks that each file continues the history before it.
//!
//! A file's name identifies the position that it follows. Releases up to 0.2.0 recorded none, so their files
//! are only checked for what one history cannot contain.

use std::collections::VecDeque;
use std::rc::Rc;
use std::{fmt, io};

use quorate_env::calendar::stamp;
use quorate_inject::inject;
use quorate_keyspace::Keyspace;
use quorate_log::Entry;

use super::CLOCK_SKEW_MS;
use super::replay::time_of;
use super::timestamps::StoredLog;
use crate::backup::Base;
use crate::backup::log_archive::{Archive, Name};
use crate::backup::position::{BatchId, PositionId};

/// The error for files of two histories.
#[derive(Debug)]
pub(super) struct OtherHistory {
    pub(super) why: String,
    /// The base backup that contradicts the log before it, if that is the evidence.
    pub(super) base: Option<Name>,
}

impl OtherHistory {
    pub(super) fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

impl fmt::Display for OtherHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

impl std::error::Error for OtherHistory {}

fn other_history(kind: io::ErrorKind, name: &Name) -> io::Error {
    let why = format!(
        "{name} belongs to another history than the state before it: the cluster was reverted to a copy of \
         its volumes, or a copy of it has used this location"
    );
    io::Error::new(kind, OtherHistory { why, base: None })
}

/// A reader of one shard's log files.
pub(super) struct ArchivedLog {
    archive: Rc<Archive>,
    shard: usize,
    /// The term of the last entry that was read.
    term: u64,
    /// The last batch that was read. A snapshot does not record it.
    batch: Option<BatchId>,
    /// A file that began within the base backup. Only the digest at its end shows whether it continues that
    /// backup.
    unconfirmed: Option<Name>,
}

impl ArchivedLog {
    /// The log that follows `base`.
    pub(super) fn after(base: &Base, archive: Rc<Archive>, shard: usize) -> Self {
        let term = base.tail.back().map_or(base.keyspace.term(), |entry| entry.term);
        let batch = base.tail.iter().rev().find_map(BatchId::of);
        Self { archive, shard, term, batch, unconfirmed: None }
    }

    /// The files that this reads.
    pub(super) fn stored(&self) -> StoredLog {
        StoredLog::Archive(self.archive.clone(), self.shard)
    }

    /// Reads the entries from index `next` to the end of a file. An empty result means that the log ends
    /// here. `state` may lag behind.
    ///
    /// # Errors
    /// If there is a gap before later entries, or the file is damaged or belongs to another history.
    pub(super) fn read(&mut self, next: u64, state: &Keyspace) -> io::Result<VecDeque<Entry>> {
        let archive = self.archive.clone();
        // The digest identifies the position only if the state has reached it.
        let digest = (state.index() + 1 == next).then(|| state.digest());
        let own = PositionId { digest, batch: self.batch };

        let mut foreign = None;
        for name in archive.logs_containing(self.shard, next) {
            let (earlier, entries) = archive.read_log(name, next)?;
            // A file's name identifies the position before its first entry, which may precede `next`.
            let theirs = PositionId {
                digest: name.follows.digest.filter(|_| earlier.is_empty()),
                batch: earlier.iter().rev().find_map(BatchId::of).or(name.follows.batch),
            };

            let matches = own.matches(&theirs);
            let mut continues = matches.unwrap_or_else(|| self.may_continue(state, name, &earlier, &entries));
            inject!(RestoreJoinsHistories => continues = true);
            if !continues {
                // Another node may have shipped the same entries from the right history.
                foreign.get_or_insert(name);
                continue;
            }

            if matches.is_none() {
                self.unconfirmed = Some(name.clone());
            }
            self.term = entries.back().map_or(self.term, |entry| entry.term);
            self.batch = entries.iter().rev().find_map(BatchId::of).or(self.batch);
            debug_assert!(entries.front().is_none_or(|it| it.index == next), "a replay skips no entry");
            return Ok(entries);
        }

        match foreign {
            Some(name) => Err(other_history(io::ErrorKind::InvalidData, name)),
            None => archive.check_log_ends(self.shard, next).map(|()| VecDeque::new()),
        }
    }

    /// Whether terms and times allow that a file continues the log. `earlier` are its entries that the replay
    /// has already.
    fn may_continue(
        &self,
        state: &Keyspace,
        name: &Name,
        earlier: &VecDeque<Entry>,
        entries: &VecDeque<Entry>,
    ) -> bool {
        let has_other_term = earlier.back().is_some_and(|entry| entry.term != self.term);
        let lowers_term = entries.front().is_some_and(|entry| entry.term < self.term);

        // The time of a state is the latest time of its entries.
        let mut applied = earlier.iter().filter(|entry| entry.index <= state.index());
        let is_after_state = applied.any(|entry| time_of(entry) > Some(state.time_ms()));

        !(has_other_term || lowers_term || is_after_state || self.predates_base(state, name, entries))
    }

    /// Whether a file without an identity is older than the base backup that it would continue. The clocks of
    /// the leader and of the shipping node must agree on that.
    fn predates_base(&self, state: &Keyspace, name: &Name, entries: &VecDeque<Entry>) -> bool {
        if self.shard > 0 || self.batch.is_some() || name.ends.is_known() {
            return false;
        }

        let base_ms = state.time_ms().saturating_sub(CLOCK_SKEW_MS);
        let base_time = stamp(base_ms);
        let is_base = |base: &Name| base.last == state.index() && base.time >= base_time;
        name.time < base_time
            && entries.iter().filter_map(time_of).max().is_some_and(|ms| ms < base_ms)
            && self.archive.backups(|_| true).iter().any(is_base)
    }

    /// Call this between entries. Fails if `state` has reached the end of an unconfirmed file with another
    /// digest than that file records.
    pub(super) fn confirm(&mut self, state: &Keyspace) -> io::Result<()> {
        let Some(name) = self.unconfirmed.as_ref().filter(|name| name.last == state.index()) else {
            return Ok(());
        };
        if name.ends.digest.is_some_and(|digest| digest != state.digest()) {
            // The state is wrong already, and this kind of error does not offer it as an alternative.
            return Err(other_history(io::ErrorKind::InvalidInput, name));
        }

        self.unconfirmed = None;
        Ok(())
    }
}
