//! The log of one shard, carried out anew.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::rc::Rc;

use quorate_env::Env;
use quorate_keyspace::batch::parse_header;
use quorate_keyspace::{DATABASES_DEFAULT, Host, Keyspace, Outcome};
use quorate_log::{Entry, Log, Options, ShardId};

use super::READ_BYTES;
use crate::archive::Archive;
use crate::backup::Base;
use crate::recover::{shard_count, snapshots_of};
use crate::replica::load;
use crate::storage::Kind;

/// Where entries come from.
pub(super) enum Source {
    Log(Log, ShardId),
    Archive(Rc<Archive>, usize),
    /// There are no more.
    Ended,
}

impl Source {
    /// Some entries from `next` on. None: there are no more.
    fn read(&self, next: u64) -> io::Result<VecDeque<Entry>> {
        match self {
            Self::Log(log, shard) => {
                let last = log.state(*shard).last.map_or(0, |(index, _)| index);
                let entries =
                    if next <= last { log.read(*shard, next..last + 1, READ_BYTES)? } else { Vec::new() };
                Ok(entries.into())
            }
            Self::Archive(archive, shard) => archive.read(*shard, next),
            Self::Ended => Ok(VecDeque::new()),
        }
    }
}

/// The time that an entry brings, by the clock of who led.
pub(super) fn time_of(entry: &Entry) -> Option<u64> {
    parse_header(&entry.payload).ok().filter(|_| entry.kind == Kind::Batch as u8).map(|head| head.time_ms)
}

/// Carries out anew, in memory, what a folder holds. Blocks, and changes nothing.
pub struct Replay {
    source: Source,
    pub(super) keyspace: Keyspace,
    /// The time of the state that it began with.
    pub(super) base_ms: u64,
    /// See [`Base::horizon`].
    pub(super) horizon: u64,
    /// Read, and not carried out yet.
    ahead: VecDeque<Entry>,
}

impl Replay {
    /// Begins with the oldest state from which the log of the first shard goes on.
    pub fn open(env: &Env, dir: &Path) -> io::Result<Self> {
        let (log, _) =
            Log::look(env.disk.clone(), &dir.join("log"), Options::default()).map_err(io::Error::other)?;
        Self::of_log(env, dir, &log, ShardId(0))
    }

    /// The same of any shard.
    pub(super) fn of_log(env: &Env, dir: &Path, log: &Log, shard: ShardId) -> io::Result<Self> {
        let (state, is_alone) = (log.state(shard), shard_count(log) == 1);
        let mut keyspace = Keyspace::new(DATABASES_DEFAULT);
        if state.purged.is_some() || !is_alone {
            let snapshots = snapshots_of(env, dir, log, shard)?;
            let all = snapshots.all()?;
            let mut all = all.iter().filter_map(|(meta, file)| Some((meta.last_log_id?.index, file)));
            // One that reaches beyond the log replaces all of it, and the other shards may depend on that.
            let beyond =
                all.clone().rfind(|(index, _)| !is_alone && state.last.is_none_or(|(last, _)| *index > last));
            let oldest = all.find(|(index, _)| state.purged.is_some_and(|(purged, _)| *index >= purged));
            if let Some((_, file)) = beyond.or(oldest) {
                keyspace = load(snapshots.reader(file)?)?;
            }
        }
        Ok(Self::behind(
            Base { keyspace, horizon: u64::MAX, tail: VecDeque::new() },
            Source::Log(log.clone(), shard),
        ))
    }

    /// Begins with a backup.
    pub(super) fn behind(Base { keyspace, horizon, tail }: Base, source: Source) -> Self {
        Self { source, base_ms: keyspace.time_ms(), keyspace, horizon, ahead: tail }
    }

    /// The entry that comes after `skipped` others.
    pub(super) fn peek(&mut self, skipped: usize) -> io::Result<Option<Entry>> {
        while self.ahead.len() <= skipped {
            let last = self.ahead.back().map_or(self.keyspace.index(), |entry| entry.index);
            let more = self.source.read(last + 1)?;
            if more.is_empty() {
                self.source = Source::Ended;
                break;
            }
            self.ahead.extend(more);
        }
        Ok(self.ahead.get(skipped).cloned())
    }

    /// The state behind the entry that was carried out last.
    #[must_use]
    pub fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// Carries out the next entry.
    pub fn next(&mut self, host: &mut impl Host) -> io::Result<Option<Entry>> {
        self.peek(0)?;
        let Some(entry) = self.ahead.pop_front() else { return Ok(None) };
        let keyspace = &mut self.keyspace;
        if entry.index <= keyspace.index() {
            let text = format!("the log is damaged: entry {} follows {}", entry.index, keyspace.index());
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        if entry.kind != Kind::Batch as u8 {
            keyspace.apply_blank(entry.index, entry.term);
        } else if keyspace.apply(entry.index, entry.term, &entry.payload, host).outcome
            == Outcome::Unsupported
        {
            let text = format!("entry {} was written by a newer version: use that one", entry.index);
            return Err(io::Error::new(io::ErrorKind::Unsupported, text));
        }
        Ok(Some(entry))
    }
}
