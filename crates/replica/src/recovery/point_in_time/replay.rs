//! Replays the log of one shard.

use std::collections::VecDeque;
use std::io;
use std::path::Path;

use quorate_env::Env;
use quorate_keyspace::batch::parse_header;
use quorate_keyspace::{DATABASES_DEFAULT, Host, Keyspace, NoHost, Outcome};
use quorate_log::{Entry, Log, ShardId};

use super::archived_log::ArchivedLog;
use super::outline::OutlineFile;
use super::timestamps::{StoredLog, Survey, Timestamps};
use super::{READ_BYTES, RecoveryPoint, command_offset, open_log_read_only};
use crate::backup::Base;
use crate::codec::EntryKind;
use crate::raft::discards::covered_barrier;
use crate::recovery::data_directory::{shard_count, snapshot_dir, snapshot_files, snapshots_of};
use crate::snapshot::load::load;

/// The source of the entries.
pub(super) enum Source {
    Log(Log, ShardId),
    Archive(Box<ArchivedLog>),
    Outline(OutlineFile),
    /// There are no more entries.
    Ended,
}

impl Source {
    /// Reads some entries from index `next` on. An empty result means the end of the log.
    fn read(&mut self, next: u64, state: &Keyspace) -> io::Result<VecDeque<Entry>> {
        match self {
            Self::Log(log, shard) => {
                let last = log.state(*shard).last.map_or(0, |(index, _)| index);
                let entries =
                    if next <= last { log.read(*shard, next..last + 1, READ_BYTES)? } else { Vec::new() };
                Ok(entries.into())
            }
            Self::Archive(log) => log.read(next, state),
            Self::Outline(file) => file.read(),
            Self::Ended => Ok(VecDeque::new()),
        }
    }
}

/// The leader's timestamp in an entry. Only batches have one.
pub(super) fn time_of(entry: &Entry) -> Option<u64> {
    parse_header(&entry.payload)
        .ok()
        .filter(|_| entry.kind == EntryKind::Batch as u8)
        .map(|head| head.time_ms)
}

/// The oldest state from which a shard's log continues.
fn oldest_state(env: &Env, dir: &Path, log: &Log, shard: ShardId) -> io::Result<Keyspace> {
    let state = log.state(shard);
    let is_alone = shard_count(log) == 1;
    let empty = Keyspace::new(DATABASES_DEFAULT);
    let all = snapshot_files(env, dir, shard)?;

    // The node may not have purged an entry with a discarded request yet. Only a snapshot has the state after
    // it.
    let barrier = covered_barrier(env, &snapshot_dir(dir, shard), all.iter().map(|((index, _), _)| *index))?;
    let start = state.purged.map(|(purged, _)| purged).max(barrier);
    if start.is_none() && is_alone {
        return Ok(empty);
    }

    // A snapshot beyond the end of the log replaces the whole log, and the other shards may depend on it.
    let snapshots = snapshots_of(env, dir, log, shard)?;
    let all = all.iter().map(|((index, _), file)| (*index, file));
    let beyond =
        all.clone().rfind(|(index, _)| !is_alone && state.last.is_none_or(|(last, _)| *index > last));
    let usable = all.filter(|(index, _)| beyond.is_none() && start.is_some_and(|start| *index >= start));

    let mut loaded = beyond.into_iter().chain(usable).map(|(_, file)| load(snapshots.reader(file)?));
    let Some(oldest) = loaded.next() else { return Ok(empty) };
    // A running node verifies only its newest snapshot, so an older one may have been damaged for long.
    oldest.or_else(|error| loaded.find_map(Result::ok).ok_or(error))
}

/// Replays a shard's log in memory. Blocks, and changes nothing on disk.
pub struct Replay {
    source: Source,
    pub(super) keyspace: Keyspace,
    /// The time of the initial state.
    pub(super) base_ms: u64,
    /// No snapshot of another shard depends on entries after this index.
    pub(super) horizon: u64,
    /// Entries that have been read but not applied.
    ahead: VecDeque<Entry>,
    /// The source has no more entries.
    has_ended: bool,
    /// Looks ahead in the log, without keeping its entries.
    pub(super) timestamps: Timestamps,
    /// The latest result of such a look.
    pub(super) survey: Option<Survey>,
    /// The entries up to this index precede the target, whatever their timestamps are.
    pub(super) due_until: u64,
}

impl Replay {
    /// Starts with the oldest state from which the log of shard 0 continues.
    pub fn open(env: &Env, dir: &Path) -> io::Result<Self> {
        Self::of_log(env, dir, &open_log_read_only(env, dir)?, ShardId(0))
    }

    /// Starts with the oldest state from which the log of a shard continues.
    pub(super) fn of_log(env: &Env, dir: &Path, log: &Log, shard: ShardId) -> io::Result<Self> {
        let keyspace = oldest_state(env, dir, log, shard)?;
        // A data directory records no horizon, so the other snapshots may depend on any entry.
        let base = Base { keyspace, horizon: u64::MAX, tail: VecDeque::new() };
        let replay = Self::from_base(base, Source::Log(log.clone(), shard));
        if shard == ShardId(0) { replay.skip_to_generation(log.generation()) } else { Ok(replay) }
    }

    /// Replays log 0 until it has closed the logs before `generation`. Its earlier states are incomplete
    /// without those logs (R232).
    pub(super) fn skip_to_generation(mut self, generation: u32) -> io::Result<Self> {
        while self.keyspace.log_generation() < generation {
            if self.next(&mut NoHost)?.is_none() {
                let text = "log 0 ends before the entry that has closed the other logs, so it may lack their \
                            keys. Use the data directory of another node, or a backup";
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
            self.base_ms = self.keyspace.time_ms();
        }
        Ok(self)
    }

    /// Starts from a base backup.
    pub(super) fn from_base(Base { keyspace, horizon, tail }: Base, source: Source) -> Self {
        let stored = match &source {
            Source::Log(log, shard) => StoredLog::Log(log.clone(), *shard),
            Source::Archive(log) => log.stored(),
            Source::Outline(_) | Source::Ended => StoredLog::None,
        };
        Self {
            source,
            timestamps: Timestamps::new(keyspace.index(), &tail, stored),
            base_ms: keyspace.time_ms(),
            keyspace,
            horizon,
            ahead: tail,
            has_ended: false,
            survey: None,
            due_until: 0,
        }
    }

    /// The time by which an entry is ordered among those of other logs. Only batches have a time. Other
    /// entries depend on nothing, and go first.
    pub(super) fn due_ms(&self, entry: &Entry) -> u64 {
        time_of(entry).filter(|_| entry.index > self.due_until).unwrap_or(0)
    }

    /// Returns an upcoming entry, after skipping `skipped` entries.
    pub(super) fn peek(&mut self, skipped: usize) -> io::Result<Option<Entry>> {
        if let Source::Archive(log) = &mut self.source {
            log.confirm(&self.keyspace)?;
        }

        while self.ahead.len() <= skipped && !self.has_ended {
            let last = self.ahead.back().map_or(self.keyspace.index(), |entry| entry.index);
            let more = self.source.read(last + 1, &self.keyspace)?;
            if more.is_empty() {
                self.has_ended = true;
                break;
            }
            self.ahead.extend(more);
        }
        Ok(self.ahead.get(skipped).cloned())
    }

    /// The state after the last applied entry.
    #[must_use]
    pub fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// Removes and returns the next entry, which the caller must apply.
    pub(super) fn take_next(&mut self) -> io::Result<Option<Entry>> {
        self.peek(0)?;
        match self.ahead.pop_front() {
            Some(entry) if entry.index <= self.keyspace.index() => {
                let text =
                    format!("the log is damaged: entry {} follows {}", entry.index, self.keyspace.index());
                Err(io::Error::new(io::ErrorKind::InvalidData, text))
            }
            entry => Ok(entry),
        }
    }

    /// Applies and returns the next entry.
    pub fn next(&mut self, host: &mut impl Host) -> io::Result<Option<Entry>> {
        let Some(entry) = self.take_next()? else { return Ok(None) };
        if entry.kind != EntryKind::Batch as u8 {
            self.keyspace.apply_blank(entry.index, entry.term);
            return Ok(Some(entry));
        }

        let outcome = self.keyspace.apply(entry.index, entry.term, &entry.payload, host).outcome;
        if outcome == Outcome::Unsupported {
            return Err(too_new(&entry));
        }
        Ok(Some(entry))
    }

    /// Applies the commands of the next entry that precede `point`.
    pub(super) fn apply_before(&mut self, point: RecoveryPoint) -> io::Result<()> {
        let entry = self.peek(0)?.filter(|entry| time_of(entry).is_some() && point.command > 1);
        if let Some(entry) = entry
            && let Some(end) = command_offset(&entry.payload, point.command)
        {
            let applied = self.keyspace.apply(entry.index, entry.term, &entry.payload[..end], &mut NoHost);
            if applied.outcome == Outcome::Unsupported {
                return Err(too_new(&entry));
            }
        }
        Ok(())
    }
}

/// The error for an entry that this release cannot apply.
pub(super) fn too_new(entry: &Entry) -> io::Error {
    let text = format!("entry {} was written by a newer version of quorate: use that version", entry.index);
    io::Error::new(io::ErrorKind::Unsupported, text)
}
