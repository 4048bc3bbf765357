//! Replays the entries that a node is about to drop, and saves their effects (R196).

use std::collections::VecDeque;
use std::io;
use std::path::Path;

use quorate_env::{Env, clock};
use quorate_inject::inject;
use quorate_keyspace::batch::{BatchReader, parse_header};
use quorate_keyspace::lost_writes::{Commands, ForkPoint, LostWrites, Span, untranslated};
use quorate_keyspace::regions::Regions;
use quorate_keyspace::{DATABASES_DEFAULT, Keyspace, NoHost};
use quorate_log::{Entry, IndexTerm, Log, Recovery, SalvagedEntry, salvage};

use super::command_file::{CommandFile, Wrapping};
use super::sequences::{Admission, Sequences};
use crate::codec::EntryKind;
use crate::dropped::DroppedData;
use crate::raft::discards::covered_barrier;
use crate::recovery::data_directory::{snapshot_dir, snapshot_files};
use crate::recovery::unsafe_recovery::SHARD;
use crate::snapshot::load::load;
use crate::snapshot::{Reader, SnapshotFile};

/// How many entries before a fork are read to find the batches that were sent again after it.
const SEQUENCE_ENTRIES: u64 = 4096;

/// All entries and snapshots of log 0 in a data directory, also those behind damage.
pub(in crate::recovery) struct History<'a> {
    env: &'a Env,
    dir: &'a Path,
    entries: Vec<SalvagedEntry>,
    snapshots: Vec<(IndexTerm, SnapshotFile)>,
    /// Damage may hide entries after the last one.
    may_lack_end: bool,
    /// The node has no memory for a keyspace.
    is_witness: bool,
}

/// What a pass over the lost entries has found.
struct Listing {
    /// The last entry that could be read.
    last_read: u64,
    /// Whether the file has the effects of every entry up to `last_read`.
    is_complete: bool,
    /// Whether the entries may have commands of clients, even if the file needs none of them.
    has_commands: bool,
}

impl<'a> History<'a> {
    /// Finds the entries and the snapshots. `log` and `recovery` are the result of opening the log of `dir`.
    pub(in crate::recovery) fn read(
        env: &'a Env,
        dir: &'a Path,
        log: &Log,
        recovery: &Recovery,
        is_witness: bool,
    ) -> io::Result<Self> {
        let mut entries = salvage(&*env.disk, &dir.join("log"), SHARD)?;
        let snapshots = snapshot_files(env, dir, SHARD)?;

        let is_damaged = recovery.corruption().is_some();
        let last_readable = log.state(SHARD).last.map(|(index, _)| index);
        let ends_at_damage = entries.last().map(|entry| entry.index) <= last_readable;
        if !is_damaged {
            // The node has not acknowledged a torn write.
            entries.retain(|entry| last_readable.is_some_and(|last| entry.index <= last));
        }

        // The node may have ended before it purged an entry with a discarded request, which must not run here
        // either.
        let covered = snapshots.iter().map(|((index, _), _)| *index);
        if let Some(barrier) = covered_barrier(env, &snapshot_dir(dir, SHARD), covered)? {
            entries.retain(|entry| entry.index != barrier);
        }

        Ok(Self { env, dir, entries, snapshots, may_lack_end: is_damaged && ends_at_damage, is_witness })
    }

    /// The index and the term of each entry and snapshot.
    pub(super) fn positions(&self) -> impl Iterator<Item = IndexTerm> {
        self.entries
            .iter()
            .map(|entry| (entry.index, entry.term))
            .chain(self.snapshots.iter().map(|(last, _)| *last))
    }

    /// Writes the lost-writes file for the entries after `kept`, unless an earlier attempt has. Returns false
    /// if they certainly contain no write of a client.
    pub(in crate::recovery) fn save_after(&self, kept: u64, copy: &DroppedData<'_>) -> io::Result<bool> {
        let last = self.positions().map(|(index, _)| index).max().unwrap_or(0);
        if last <= kept {
            return Ok(self.may_lack_end);
        }
        if copy.has_lost_writes()? {
            return Ok(true);
        }
        inject!(LostWritesNotSaved => return Ok(true));

        let mut file = CommandFile::create(&*self.env.disk, self.dir)?;
        let listing = self.list_after(kept, &mut file)?;
        let is_complete = listing.is_complete && listing.last_read == last && !self.may_lack_end;

        if file.is_empty() {
            file.discard()?;
            return Ok(listing.has_commands || !is_complete);
        }
        copy.create()?;
        file.finish(copy.lost_writes_path(is_complete))?;
        Ok(true)
    }

    /// Adds the writes after the entry `kept` to the file.
    ///
    /// While the state is known, the entries are replayed, and the file gets their effects. Otherwise it gets
    /// the commands as the clients sent them.
    fn list_after(&self, kept: u64, file: &mut CommandFile<'_>) -> io::Result<Listing> {
        let (start, state) = self.start_of_listing(kept)?;
        let mut replay = state.map(|state| LostWrites::new(state, clock::wall_ms()));
        let fork = replay.as_ref().map(LostWrites::fork_point).unwrap_or_default();
        let mut sequences = self.sequences_at(start)?;
        let mut listing = Listing { last_read: start, is_complete: true, has_commands: start > kept };

        for found in self.entries_after(start) {
            let Some(entry) = found.read(&*self.env.disk)? else { continue };

            // The state after a missing entry is unknown, until a snapshot supplies it again.
            if entry.index != listing.last_read + 1 {
                listing.is_complete = false;
                sequences.note_gap();
                finish_replay(replay.take(), file)?;
            }
            listing.last_read = entry.index;
            if replay.is_none() {
                replay = self.snapshot_at(entry.index - 1)?.map(|state| fork.resume(state, clock::wall_ms()));
            }

            let admission = admit(&mut sequences, &entry);
            if !listing.has_commands {
                listing.has_commands = !commands_of(&entry, &fork, admission).is_empty();
            }

            let effects = replay.as_mut().and_then(|it| it.apply(entry.index, entry.term, batch_of(&entry)));
            match effects {
                Some(writes) => file.add_all(writes, Wrapping::IfSeveralCommands)?,
                None => {
                    listing.is_complete = false;
                    // A command does not block inside a transaction.
                    file.add_all(commands_of(&entry, &fork, admission), Wrapping::Always)?;
                }
            }
        }

        finish_replay(replay, file)?;
        Ok(listing)
    }

    /// The entry after which writes are lost, and the state after that entry if it is known.
    ///
    /// That entry is `kept`, except in an active-active region: a write that all other regions have confirmed
    /// is not lost.
    fn start_of_listing(&self, kept: u64) -> io::Result<(u64, Option<Keyspace>)> {
        match self.state_at(kept)? {
            Some(state) if state.regions().is_some() => {
                let confirmed = self.last_in_other_regions(state)?;
                debug_assert!(confirmed >= kept, "a kept entry is never listed as lost");
                Ok((confirmed, self.state_at(confirmed)?))
            }
            state => Ok((kept, state)),
        }
    }

    /// The sequence numbers of the gateway nodes after an entry.
    fn sequences_at(&self, index: u64) -> io::Result<Sequences> {
        let mut sequences = Sequences::default();
        let mut previous = index.saturating_sub(SEQUENCE_ENTRIES);

        for found in self.entries_after(previous).iter().take_while(|entry| entry.index <= index) {
            let Some(entry) = found.read(&*self.env.disk)? else { continue };
            if entry.index != previous + 1 {
                sequences.note_gap();
            }
            previous = entry.index;
            admit(&mut sequences, &entry);
        }
        if previous < index {
            sequences.note_gap();
        }

        sequences.is_after_fork = true;
        Ok(sequences)
    }

    /// In an active-active region: the last entry, from that of `state` on, whose writes all other regions
    /// have confirmed.
    fn last_in_other_regions(&self, mut state: Keyspace) -> io::Result<u64> {
        let identity = state.regions().map(Regions::identity);
        let mut last = state.index();
        // The applied entries, each with the changeset that carries its writes to the other regions.
        let mut unconfirmed = VecDeque::new();

        for found in self.entries_after(last) {
            if !self.apply_next(&mut state, found)? {
                break;
            }
            let Some(regions) = state.regions().filter(|it| Some(it.identity()) == identity) else { break };
            unconfirmed.push_back((found.index, regions.changeset_of_writes()));

            let others =
                regions.reports().into_iter().filter(|it| it.id != regions.me() && regions.is_member(it.id));
            let confirmed = others.map(|it| it.confirmed).min();
            let is_confirmed = |(_, changeset): &mut (u64, u64)| Some(*changeset) <= confirmed;
            while let Some((index, _)) = unconfirmed.pop_front_if(is_confirmed) {
                last = index;
            }
        }
        Ok(last)
    }

    /// Applies an entry if it is intact and follows the state. Returns whether it did.
    fn apply_next(&self, state: &mut Keyspace, found: &SalvagedEntry) -> io::Result<bool> {
        let Some(entry) = found.read(&*self.env.disk)?.filter(|entry| entry.index == state.index() + 1)
        else {
            return Ok(false);
        };

        match batch_of(&entry) {
            Some(batch) => _ = state.apply(entry.index, entry.term, batch, &mut NoHost),
            None => state.apply_blank(entry.index, entry.term),
        }
        Ok(true)
    }

    fn entries_after(&self, index: u64) -> &[SalvagedEntry] {
        &self.entries[self.entries.partition_point(|entry| entry.index <= index)..]
    }

    /// The state in the snapshot at this index, if there is an intact one.
    fn snapshot_at(&self, index: u64) -> io::Result<Option<Keyspace>> {
        if self.is_witness {
            return Ok(None);
        }
        let Some((_, file)) = self.snapshots.iter().find(|((last, _), _)| *last == index) else {
            return Ok(None);
        };

        match Reader::open(self.env, file, "").and_then(load) {
            Ok(state) => Ok(Some(state)),
            Err(error)
                if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) =>
            {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// The state after an entry, if an intact snapshot and intact entries lead to it.
    fn state_at(&self, index: u64) -> io::Result<Option<Keyspace>> {
        if self.is_witness {
            return Ok(None);
        }

        let base = self.newest_snapshot_up_to(index)?;
        let mut state = base.unwrap_or_else(|| Keyspace::new(DATABASES_DEFAULT));
        for found in self.entries_after(state.index()).iter().take_while(|entry| entry.index <= index) {
            if !self.apply_next(&mut state, found)? {
                break;
            }
        }
        Ok(Some(state).filter(|state| state.index() == index))
    }

    /// The state in the newest intact snapshot that ends at or before an index.
    fn newest_snapshot_up_to(&self, index: u64) -> io::Result<Option<Keyspace>> {
        for &((last, _), _) in self.snapshots.iter().rev() {
            if last <= index
                && let Some(state) = self.snapshot_at(last)?
            {
                return Ok(Some(state));
            }
        }
        Ok(None)
    }
}

/// Ends a replay, and adds the writes that it has not returned yet to the file.
fn finish_replay(replay: Option<LostWrites>, file: &mut CommandFile<'_>) -> io::Result<()> {
    file.add_all(replay.map(LostWrites::finish).unwrap_or_default(), Wrapping::IfSeveralCommands)
}

fn batch_of(entry: &Entry) -> Option<&[u8]> {
    (entry.kind == EntryKind::Batch as u8).then_some(&entry.payload)
}

/// What apply has done with an entry. One without a valid batch has no commands, and counts as skipped.
fn admit(sequences: &mut Sequences, entry: &Entry) -> Admission {
    let header = batch_of(entry).and_then(|batch| parse_header(batch).ok());
    header.map_or(Admission::Skipped, |header| sequences.admit(&header, entry.term))
}

/// The clients' commands in an entry, whether or not they had an effect.
fn commands_of(entry: &Entry, fork: &ForkPoint, admission: Admission) -> Vec<Commands> {
    let batch = batch_of(entry).filter(|_| admission != Admission::Skipped);
    let Some(Ok((_, mut reader))) = batch.map(BatchReader::new) else { return Vec::new() };

    let is_applied = admission == Admission::Applied;
    let mut writes = Vec::new();
    while let Ok(Some(element)) = reader.next_element() {
        let commands = untranslated(&element, fork, Span::of_entry(entry.term, entry.index), is_applied);
        if !commands.is_empty() {
            writes.push(commands);
        }
    }
    writes
}
