//! Replays the logs of all shards together, so that the replay can stop anywhere without splitting a
//! cross-shard transaction.
//!
//! Entries are ordered by timestamp. Clocks differ and logs end at different times, so an entry also waits
//! for its [causal predecessors](super::dependencies) in other shards. A transaction that still has locks at
//! the end has then either committed, and its coordinator shard knows its writes, or left no trace.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::rc::Rc;

use quorate_env::Env;
use quorate_keyspace::{DATABASES_DEFAULT, Keyspace, NoHost, TxnId};
use quorate_log::Log;

use super::archived_log::ArchivedLog;
use super::outline::NewScratchFile;
use super::replay::{Replay, Source, time_of};
use super::{RecoveryTarget, Remark};
use crate::backup::Base;
use crate::backup::log_archive::Archive;
use crate::recovery::data_directory::shard_count;

/// The result of replaying to a recovery target.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReplayOutcome {
    Reached,
    /// The snapshots are later than the target. Carries the error to report if there are no older ones.
    TooLate(String),
}

/// The replays of all shards of a cluster.
pub(crate) struct ClusterReplay {
    pub(super) replays: Vec<Replay>,
    /// Shards created after the base backup whose first entries could not be read, each with the error. They
    /// are not replayed, even if a later read would succeed. That is harmless only if the target precedes
    /// them.
    unreadable_new: BTreeMap<usize, io::Error>,
    /// What the operator must know of the result.
    pub(super) remarks: Vec<Remark>,
    /// The shards that have stopped before the target. Each has an omission in `remarks`.
    pub(super) omitted: BTreeSet<usize>,
    /// Shards without a copy. Their replays are empty, and no entry waits for them (R200).
    pub(super) lost: BTreeSet<u64>,
    /// If the replays are outlines: how to start the real ones.
    pub(super) reopen: Option<Open>,
}

/// Starts the replay of a shard.
pub(super) type Open = Rc<dyn Fn(usize) -> io::Result<Replay>>;

/// With this, a replay to the target has only the outlines of the logs in memory.
pub(super) type Outlining<'a> = Option<(RecoveryTarget, NewScratchFile<'a>)>;

/// The writes of one participant of a committed transaction.
pub(super) struct Writes {
    /// The commit time.
    pub(super) time_ms: u64,
    pub(super) steps: Vec<u8>,
}

impl ClusterReplay {
    /// Starts the replays of `count` shards. Those from `base_count` on were created after the base backup.
    pub(super) fn open(
        base_count: usize,
        count: usize,
        open: Open,
        outlining: Outlining<'_>,
    ) -> io::Result<Self> {
        // Outlines save no memory if there is only one log.
        let outlining = outlining.filter(|_| count > 1);
        let start = |shard| match outlining {
            Some((target, new_file)) => open(shard)?.into_outline(shard, target, new_file()?),
            None => open(shard),
        };
        let mut replays: Vec<_> = (0..count).map(start).collect::<io::Result<_>>()?;

        let unreadable_new =
            (base_count..count).filter_map(|shard| Some((shard, replays[shard].peek(0).err()?))).collect();
        let reopen = outlining.map(|_| open);
        Ok(Self {
            replays,
            unreadable_new,
            remarks: Vec::new(),
            omitted: BTreeSet::new(),
            lost: BTreeSet::new(),
            reopen,
        })
    }

    /// Starts with the oldest states in the data directory of a stopped node.
    pub(super) fn of_dir(env: &Env, dir: &Path, log: &Log, outlining: Outlining<'_>) -> io::Result<Self> {
        let count = shard_count(log) as usize;
        let env = env.clone();
        let dir = dir.to_owned();
        let log = log.clone();

        let open = move |shard| Replay::of_log(&env, &dir, &log, log.shard_id(shard as u32));
        Self::open(count, count, Rc::new(open), outlining)
    }

    /// Starts with a base backup of `base_count` shards, and continues with the archived log if there is one.
    pub(super) fn of_backup(
        base_count: usize,
        load: impl Fn(usize) -> io::Result<Base> + 'static,
        archive: Option<Rc<Archive>>,
        outlining: Outlining<'_>,
    ) -> io::Result<Self> {
        let count = archive.as_ref().map_or(0, |archive| archive.shards()).max(base_count);
        let open = move |shard| {
            // A shard that was created after the base backup starts empty.
            let base =
                if shard < base_count { load(shard)? } else { Base::of(Keyspace::new(DATABASES_DEFAULT)) };
            let log = archive.clone().map(|archive| Box::new(ArchivedLog::after(&base, archive, shard)));
            Ok(Replay::from_base(base, log.map_or(Source::Ended, Source::Archive)))
        };
        Self::open(base_count, count, Rc::new(open), outlining)
    }

    /// Starts with a base backup that is loaded already, and continues with the archived log if there is one.
    pub(super) fn from_bases(bases: Vec<Base>, archive: Option<&Rc<Archive>>) -> Self {
        let base_count = bases.len();
        let bases = RefCell::new(bases.into_iter());
        let load = move |_| Ok(bases.borrow_mut().next().expect("each shard is opened once"));
        Self::of_backup(base_count, load, archive.cloned(), None).expect("nothing is read")
    }

    /// The state of each shard, in shard order.
    pub(crate) fn states(&self) -> impl Iterator<Item = &Keyspace> {
        self.replays.iter().map(Replay::keyspace)
    }

    /// The latest time of any shard.
    pub(super) fn time_ms(&self) -> u64 {
        self.states().map(Keyspace::time_ms).max().unwrap_or(0)
    }

    /// The shards that are replayed.
    pub(super) fn readable_shards(&self) -> Vec<usize> {
        (0..self.replays.len()).filter(|shard| !self.unreadable_new.contains_key(shard)).collect()
    }

    /// The shards whose logs are replayed to their end.
    pub(super) fn ended_shards(&mut self) -> io::Result<Vec<usize>> {
        let mut ended = Vec::new();
        for shard in self.readable_shards() {
            if self.replays[shard].peek(0)?.is_none() {
                ended.push(shard);
            }
        }
        Ok(ended)
    }

    /// Fails if the first entries of a shard that was created after the base backup could not be read.
    pub(super) fn check_new_shards(&mut self) -> io::Result<()> {
        self.unreadable_new.pop_first().map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Fails if a shard that could not be read may have had keys at the target. A shard gets its first slots
    /// by a transaction, for which another shard waits or has a lock.
    pub(super) fn review_new_shards(&mut self, has_stopped_at_target: bool) -> io::Result<()> {
        if self.unreadable_new.is_empty() {
            return Ok(());
        }

        let locks = Vec::from_iter(self.states().flat_map(|state| state.stale_locks(u64::MAX)));
        let has_lock = locks.iter().any(|(_, of)| self.unreadable_new.contains_key(&(*of as usize)));
        let has_log_ended = self.ended_shards()?.len() == self.readable_shards().len();
        if !has_stopped_at_target || has_lock || has_log_ended {
            return self.check_new_shards();
        }

        for (shard, error) in &self.unreadable_new {
            self.remarks.push(Remark::Note(format!("{error}. Shard {shard} had no slots at the target")));
        }
        Ok(())
    }

    /// Picks the shard whose entry is next, among the entries that `may` accepts by shard and time. Returns
    /// `None` if every log has ended or waits for a missing entry.
    pub(super) fn next_shard(&mut self, may: impl Fn(usize, u64) -> bool) -> io::Result<Option<usize>> {
        let mut candidates = Vec::new();
        for shard in (0..self.replays.len()).filter(|shard| !self.unreadable_new.contains_key(shard)) {
            let Some(entry) = self.replays[shard].peek(0)? else { continue };
            let time_ms = self.replays[shard].due_ms(&entry);
            if may(shard, time_ms) {
                candidates.push((time_ms, shard));
            }
        }

        candidates.sort_unstable();
        for (_, shard) in candidates {
            if !self.has_unmet_dependency(shard)? {
                return Ok(Some(shard));
            }
        }
        Ok(None)
    }

    /// Applies the next entry. Returns false if there is none.
    pub(super) fn step(&mut self, may: impl Fn(usize, u64) -> bool) -> io::Result<bool> {
        let Some(shard) = self.next_shard(may)? else { return Ok(false) };
        Ok(self.replays[shard].next(&mut NoHost)?.is_some())
    }

    /// The latest snapshot time of all shards except this one.
    fn others_base_ms(&self, shard: usize) -> u64 {
        let others = self.replays.iter().enumerate().filter(|(other, _)| *other != shard);
        others.map(|(_, replay)| replay.base_ms).max().unwrap_or(0)
    }

    /// Whether each shard has applied everything that another shard's snapshot may depend on.
    pub(super) fn is_consistent(&mut self) -> io::Result<bool> {
        for shard in self.readable_shards() {
            let base_ms = self.others_base_ms(shard);
            let replay = &mut self.replays[shard];
            // After a clock was ahead, no time is later than that of the snapshots, but the index is.
            if replay.keyspace.time_ms() > base_ms || replay.keyspace.index() >= replay.horizon {
                continue;
            }

            let is_needed = |entry| time_of(&entry).is_none_or(|ms| ms <= base_ms);
            if replay.peek(0)?.is_some_and(is_needed) {
                return Ok(false);
            }
        }
        Ok(self.partial_transactions().is_empty())
    }

    /// The transactions that a snapshot may contain in part, while another shard lacks its writes and cannot
    /// recover them. Each is returned with that shard.
    pub(crate) fn partial_transactions(&self) -> Vec<(TxnId, usize)> {
        let mut doubts = Vec::new();
        for (shard, here) in self.states().enumerate() {
            for (tid, coordinator) in here.stale_locks(self.others_base_ms(shard) + 1) {
                let is_known = self.is_outcome_known(tid, coordinator, shard);
                if !is_known || self.is_settled_early(tid, coordinator, shard) {
                    doubts.push((tid, shard));
                }
            }

            // A participant of a committed transaction must have its locks, or have committed.
            for (tid, _) in here.unresolved_commits() {
                let (time_ms, parts) = here.commit_record(tid).unwrap_or_default();
                let has_it = |there: &Keyspace| there.is_locked_by(tid) || there.time_ms() >= time_ms;
                for (other, steps) in parts {
                    if !steps.is_empty() && !self.state(other).is_some_and(has_it) {
                        doubts.push((tid, other as usize));
                    }
                }
            }
        }

        doubts.retain(|(_, shard)| !self.lost.contains(&(*shard as u64)));
        doubts
    }

    /// Whether a transaction that still has a lock in `shard` has certainly committed, or certainly has not.
    /// Otherwise another shard's snapshot may contain its commit.
    fn is_outcome_known(&self, tid: TxnId, coordinator: u64, shard: usize) -> bool {
        let Some(there) = self.state(coordinator) else { return false };

        let is_committed = there.commit_record(tid).is_some();
        let is_undecided = coordinator != shard as u64 && there.is_locked_by(tid);
        // If a snapshot had its commit, the commit record would exist by now, or this lock would be gone.
        let is_after_snapshots = self.is_past_horizon(coordinator) && self.is_past_horizon(shard as u64);
        // Log 0 commits a shared lock without having one itself. Its snapshot is from before any such commit.
        let shared_since = self.replays[shard].keyspace.shared_since(tid);
        let is_shared_after_snapshot = shared_since.is_some_and(|ms| self.replays[0].base_ms < ms);

        is_committed || is_undecided || is_after_snapshots || is_shared_after_snapshot
    }

    /// The state of a shard, if the source has that shard.
    pub(super) fn state(&self, shard: u64) -> Option<&Keyspace> {
        self.replays.get(shard as usize).map(Replay::keyspace)
    }

    /// Whether a shard has applied every entry that a snapshot of another shard may depend on.
    fn is_past_horizon(&self, shard: u64) -> bool {
        let replay = self.replays.get(shard as usize);
        !self.lost.contains(&shard) && replay.is_some_and(|it| it.keyspace.index() >= it.horizon)
    }

    /// Whether the coordinator shard has the commit record, but no longer the writes of a participant that is
    /// still locked.
    fn is_settled_early(&self, tid: TxnId, coordinator: u64, shard: usize) -> bool {
        self.replays[coordinator as usize].keyspace.commit_record(tid).is_some()
            && self.participant_writes(tid, coordinator, shard).is_none()
    }

    /// A transaction's commit time and the writes of one participant, if the coordinator shard has them.
    pub(super) fn participant_writes(&self, tid: TxnId, coordinator: u64, shard: usize) -> Option<Writes> {
        let (time_ms, parts) = self.state(coordinator)?.commit_record(tid)?;
        let (_, steps) = parts.into_iter().find(|(other, _)| *other == shard as u64)?;
        Some(Writes { time_ms, steps: steps.to_vec() })
    }
}
