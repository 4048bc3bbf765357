//! Replays the entries that a node is about to drop, and saves their effects (R196).

use std::collections::VecDeque;
use std::io;
use std::path::Path;

use quorate_env::{Env, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::batch::{BatchReader, parse_header};
use quorate_keyspace::lost_writes::{Commands, ForkPoint, LostWrites, untranslated};
use quorate_keyspace::regions::Regions;
use quorate_keyspace::{DATABASES_DEFAULT, Keyspace, NoHost};
use quorate_log::{Entry, IndexTerm, Log, Recovery, SalvagedEntry, salvage};

use super::command_file::CommandFile;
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

impl<'a> History<'a> {
    pub(in crate::recovery) fn read(
        env: &'a Env,
        dir: &'a Path,
        log: &Log,
        recovery: &Recovery,
        is_witness: bool,
    ) -> io::Result<Self> {
        let (entries, snapshots) =
            (salvage(&*env.disk, &dir.join("log"), SHARD)?, snapshot_files(env, dir, SHARD)?);
        let ends_at_damage =
            entries.last().map(|entry| entry.index) <= log.state(SHARD).last.map(|(index, _)| index);
        let may_lack_end = recovery.corruption().is_some() && ends_at_damage;
        let mut history = Self { env, dir, entries, snapshots, may_lack_end, is_witness };
        if recovery.corruption().is_none() {
            // The node has not acknowledged a torn write.
            let last = log.state(SHARD).last;
            history.entries.retain(|entry| last.is_some_and(|(last, _)| entry.index <= last));
        }
        // The node may have ended before it purged an entry with a discarded request, which must not run here
        // either.
        let covered = history.snapshots.iter().map(|(last, _)| last.0);
        if let Some(barrier) = covered_barrier(env, &snapshot_dir(dir, SHARD), covered)? {
            history.entries.retain(|entry| entry.index != barrier);
        }
        Ok(history)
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
        if copy.has_lost_writes()? || is_injected(Bug::LostWritesNotSaved) {
            return Ok(true);
        }
        let mut file = CommandFile::create(&*self.env.disk, self.dir)?;
        let (mut state, mut previous) = (self.state_at(kept)?, kept);
        if let Some(of_region) = state.take_if(|state| state.regions().is_some()) {
            previous = self.last_in_other_regions(of_region)?;
            state = self.state_at(previous)?;
        }
        let mut replay = state.map(|state| LostWrites::new(state, clock::wall_ms()));
        let fork = replay.as_ref().map(LostWrites::fork_point).unwrap_or_default();
        let (mut is_complete, mut has_commands) = (!self.may_lack_end, previous > kept);
        let mut sequences = self.sequences_at(previous)?;
        for found in self.entries_after(previous) {
            let Some(entry) = found.read(&*self.env.disk)? else { continue };
            if entry.index != previous + 1 {
                is_complete = false;
                sequences.note_gap();
                file.add_all(replay.take().map(LostWrites::finish).unwrap_or_default(), false)?;
            }
            previous = entry.index;
            if replay.is_none() {
                replay = self.snapshot_at(entry.index - 1)?.map(|state| fork.resume(state, clock::wall_ms()));
            }
            let admission = admit(&mut sequences, &entry);
            has_commands = has_commands || !commands_of(&entry, &fork, admission).is_empty();
            match replay.as_mut().and_then(|replay| replay.apply(entry.index, entry.term, batch_of(&entry))) {
                Some(writes) => file.add_all(writes, false)?,
                None => {
                    is_complete = false;
                    // A command does not block inside a transaction.
                    file.add_all(commands_of(&entry, &fork, admission), true)?;
                }
            }
        }
        file.add_all(replay.map(LostWrites::finish).unwrap_or_default(), false)?;
        is_complete &= previous == last;
        if file.is_empty() {
            return file.discard().map(|()| has_commands || !is_complete);
        }
        copy.create()?;
        file.finish(copy.lost_writes_path(is_complete)).map(|()| true)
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
        let (mut last, mut waiting, identity) =
            (state.index(), VecDeque::new(), state.regions().map(Regions::identity));
        for found in self.entries_after(last) {
            let is_applied = self.apply_next(&mut state, found)?;
            let Some(regions) = state.regions().filter(|it| is_applied && Some(it.identity()) == identity)
            else {
                break;
            };
            waiting.push_back((found.index, regions.changeset_of_writes()));
            let others =
                regions.reports().into_iter().filter(|it| it.id != regions.me() && regions.is_member(it.id));
            let confirmed = others.map(|it| it.confirmed).min();
            while let Some((index, _)) = waiting.pop_front_if(|(_, changeset)| Some(*changeset) <= confirmed)
            {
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
        let found = self.snapshots.iter().find(|(last, _)| last.0 == index && !self.is_witness);
        match found.map(|(_, file)| Reader::open(self.env, file, "").and_then(load)).transpose() {
            Err(error)
                if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) =>
            {
                Ok(None)
            }
            state => state,
        }
    }

    /// The state after an entry, if an intact snapshot and intact entries lead to it.
    fn state_at(&self, index: u64) -> io::Result<Option<Keyspace>> {
        if self.is_witness {
            return Ok(None);
        }
        let bases = self.snapshots.iter().rev().map(|(last, _)| last.0).filter(|base| *base <= index);
        let base = bases.filter_map(|base| self.snapshot_at(base).transpose()).next().transpose()?;
        let mut state = base.unwrap_or_else(|| Keyspace::new(DATABASES_DEFAULT));
        for found in self.entries_after(state.index()).iter().take_while(|entry| entry.index <= index) {
            if !self.apply_next(&mut state, found)? {
                break;
            }
        }
        Ok(Some(state).filter(|state| state.index() == index))
    }
}

fn batch_of(entry: &Entry) -> Option<&[u8]> {
    (entry.kind == EntryKind::Batch as u8).then_some(&entry.payload)
}

fn admit(sequences: &mut Sequences, entry: &Entry) -> Admission {
    let header = batch_of(entry).and_then(|batch| parse_header(batch).ok());
    header.map_or(Admission::Skipped, |header| sequences.admit(&header, entry.term))
}

/// The clients' commands in an entry, whether or not they had an effect.
fn commands_of(entry: &Entry, fork: &ForkPoint, admission: Admission) -> Vec<Commands> {
    let batch = batch_of(entry).filter(|_| admission != Admission::Skipped);
    let Some(Ok((_, mut reader))) = batch.map(BatchReader::new) else { return Vec::new() };
    let elements = std::iter::from_fn(|| {
        Some(untranslated(&reader.next_element().ok()??, fork, admission == Admission::Applied))
    });
    elements.filter(|commands| !commands.is_empty()).collect()
}
