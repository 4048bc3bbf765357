//! Replays the logs of all shards together, so that the replay can stop anywhere without splitting a
//! cross-shard transaction.
//!
//! Entries are ordered by timestamp. Clocks differ and logs end at different times, so an entry also waits
//! for its causal predecessors in other shards: a commit record waits for all locks, a participant's commit
//! for the commit record, and the removal of the commit record for all participants. A transaction that still
//! has locks at the end has then either committed, and its coordinator shard knows its writes, or left no
//! trace.
//!
//! The initial snapshots are from different times. A transaction's timestamp shows what they may contain:
//! none of its locks is later, and no shard's time is earlier once it has committed there (R30). A log's time
//! can stand still, so a backup also records the last index that other snapshots may depend on.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::rc::Rc;

use quorate_env::Env;
use quorate_env::calendar::utc;
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::{DATABASES_DEFAULT, Keyspace, MergeError, NoHost, TxnId, TxnRecord};
use quorate_log::Log;

use super::archived_log::ArchivedLog;
use super::outline::NewScratchFile;
use super::replay::{Replay, Source, time_of};
use super::{RecoveryPoint, RecoveryTarget, refused};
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
    /// Shards created after the base backup whose first entries cannot be read. That is an error only if
    /// another shard needs them.
    unreadable_new: BTreeSet<usize>,
    /// Shards without a copy. Their replays are empty, and no entry waits for them (R200).
    pub(super) lost: BTreeSet<u64>,
    /// If the replays are outlines: how to start the real ones.
    reopen: Option<Open>,
}

/// Starts the replay of a shard.
pub(super) type Open = Rc<dyn Fn(usize) -> io::Result<Replay>>;

/// With this, a replay to the target has only the outlines of the logs in memory.
pub(super) type Outlining<'a> = Option<(RecoveryTarget, NewScratchFile<'a>)>;

impl ClusterReplay {
    /// Starts the replays of `count` shards. Those from `base_count` on were created after the base backup.
    pub(super) fn open(
        base_count: usize,
        count: usize,
        open: Open,
        outlining: Outlining<'_>,
    ) -> io::Result<Self> {
        let outlining = outlining.filter(|_| count > 1);
        let start = |shard| match outlining {
            Some((target, new_file)) => open(shard)?.into_outline(shard, target, new_file()?),
            None => open(shard),
        };
        let mut replays: Vec<_> = (0..count).map(start).collect::<io::Result<_>>()?;
        let unreadable_new = (base_count..count).filter(|shard| replays[*shard].peek(0).is_err()).collect();
        Ok(Self { replays, unreadable_new, lost: BTreeSet::new(), reopen: outlining.map(|_| open) })
    }

    /// Starts with the oldest states in the data directory of a stopped node.
    pub(super) fn of_dir(env: &Env, dir: &Path, log: &Log, outlining: Outlining<'_>) -> io::Result<Self> {
        let (env, dir, log, count) = (env.clone(), dir.to_owned(), log.clone(), shard_count(log) as usize);
        Self::open(
            count,
            count,
            Rc::new(move |shard| Replay::of_log(&env, &dir, &log, log.shard_id(shard as u32))),
            outlining,
        )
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
            let base =
                if shard < base_count { load(shard)? } else { Base::of(Keyspace::new(DATABASES_DEFAULT)) };
            let log = archive.clone().map(|archive| Box::new(ArchivedLog::after(&base, archive, shard)));
            Ok(Replay::from_base(base, log.map_or(Source::Ended, Source::Archive)))
        };
        Self::open(base_count, count, Rc::new(open), outlining)
    }

    /// The same for a base backup that is loaded already.
    pub(super) fn from_bases(bases: Vec<Base>, archive: Option<&Rc<Archive>>) -> Self {
        let (base_count, bases) = (bases.len(), RefCell::new(bases.into_iter()));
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

    /// Fails if the first entries of a shard that was created after the base backup cannot be read.
    pub(super) fn check_new_shards(&mut self) -> io::Result<()> {
        self.unreadable_new.iter().try_for_each(|shard| self.replays[*shard].peek(0).map(drop))
    }

    /// Picks the shard whose entry is next, among the entries that `may` accepts by shard and time. Returns
    /// `None` if every log has ended or waits for a missing entry.
    pub(super) fn next_shard(&mut self, may: impl Fn(usize, u64) -> bool) -> io::Result<Option<usize>> {
        let mut next = Vec::new();
        for shard in (0..self.replays.len()).filter(|shard| !self.unreadable_new.contains(shard)) {
            let time_ms = self.replays[shard].peek(0)?.map(|entry| time_of(&entry).unwrap_or(0));
            next.extend(time_ms.filter(|ms| may(shard, *ms)).map(|ms| (ms, shard)));
        }
        next.sort_unstable();
        for (_, shard) in next {
            if !self.has_unmet_dependency(shard)? {
                return Ok(Some(shard));
            }
        }
        Ok(None)
    }

    /// Applies the next entry. Returns false if there is none.
    fn step(&mut self, may: impl Fn(usize, u64) -> bool) -> io::Result<bool> {
        let Some(shard) = self.next_shard(may)? else { return Ok(false) };
        Ok(self.replays[shard].next(&mut NoHost)?.is_some())
    }

    /// Whether a shard's next entry depends on an entry that another shard has not applied yet.
    fn has_unmet_dependency(&mut self, shard: usize) -> io::Result<bool> {
        let entry = self.replays[shard].peek(0)?.filter(|entry| time_of(entry).is_some());
        let Some(entry) = entry.filter(|_| !is_injected(Bug::ShardsRestoredApart)) else { return Ok(false) };
        let is_early = entry.index <= self.replays[shard].horizon;
        for (tid, word) in self.replays[shard].keyspace.txn_records(entry.term, &entry.payload, true) {
            let (here, mut waits) = (&self.replays[shard].keyspace, false);
            match (word, here.coordinator_of(tid)) {
                (TxnRecord::Commit(time_ms, _, parts), Some(_)) => {
                    for (other, steps) in parts {
                        waits |= self.lacks_locks(other, tid, time_ms, Some(steps), is_early)?;
                    }
                }
                (TxnRecord::Order(time_ms, logs), _)
                    if !here.is_decided(tid) && !is_injected(Bug::OrderRestoredBeforePrepare) =>
                {
                    for other in logs.into_iter().filter(|log| *log != shard as u64) {
                        waits |= self.lacks_locks(other, tid, time_ms, None, is_early)?;
                    }
                }
                (TxnRecord::ParticipantCommit(time_ms, steps), Some(coordinator)) if !steps.is_empty() => {
                    waits = self.lacks_commit_record(coordinator, tid, time_ms, is_early)?;
                }
                (TxnRecord::Acknowledged(others), _) => {
                    let Some((time_ms, mut parts)) = here.commit_record(tid) else { continue };
                    parts.retain(|(other, steps)| others.contains(other) && !steps.is_empty());
                    for other in parts.into_iter().map(|(other, _)| other).collect::<Vec<_>>() {
                        waits |= self.lacks_participant_commit(other, tid, time_ms)?;
                    }
                }
                _ => {}
            }
            if waits {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a participant has yet to take its locks. `steps` is `None` for a shared lock. `is_early` means
    /// that the snapshots may already reflect the waiting entry.
    fn lacks_locks(
        &mut self,
        shard: u64,
        tid: TxnId,
        time_ms: u64,
        steps: Option<&[u8]>,
        is_early: bool,
    ) -> io::Result<bool> {
        if self.lost.contains(&shard) {
            return Ok(false);
        }
        let Some(replay) = self.replays.get_mut(shard as usize) else { return Ok(true) };
        Ok(match will_lock(replay, tid, time_ms)? {
            Some(true) => true,
            _ if steps.is_some_and(<[u8]>::is_empty) => false,
            // Without locks, the participant's commit must already be in its snapshot.
            _ if !replay.keyspace.is_locked_by(tid) => !is_early || replay.base_ms < time_ms,
            Some(false) => false,
            None => steps.is_some_and(|steps| !replay.keyspace.is_locked_for(tid, steps)),
        })
    }

    fn lacks_commit_record(
        &mut self,
        coordinator: u64,
        tid: TxnId,
        time_ms: u64,
        is_early: bool,
    ) -> io::Result<bool> {
        if self.lost.contains(&coordinator) {
            return Ok(false);
        }
        let Some(replay) = self.replays.get(coordinator as usize) else { return Ok(true) };
        let (knows, may_have_forgotten) =
            (replay.keyspace.commit_record(tid).is_some(), is_early && replay.base_ms >= time_ms);
        Ok(!knows && (!may_have_forgotten || self.lacks_participant_commit(coordinator, tid, time_ms)?))
    }

    fn lacks_participant_commit(&mut self, shard: u64, tid: TxnId, time_ms: u64) -> io::Result<bool> {
        if self.lost.contains(&shard) {
            return Ok(false);
        }
        let Some(replay) = self.replays.get_mut(shard as usize) else { return Ok(true) };
        let is_before = replay.keyspace.is_locked_by(tid) || replay.keyspace.time_ms() < time_ms;
        Ok(is_before || will_lock(replay, tid, time_ms)? == Some(true))
    }

    /// Replays all shards up to `moment`.
    pub(crate) fn replay_to(&mut self, moment: RecoveryTarget) -> io::Result<ReplayOutcome> {
        let base_ms = self.replays.iter().map(|replay| replay.base_ms).max().unwrap_or(0);
        let too_late = Ok(ReplayOutcome::TooLate(format!(
            "the available history reaches back to {} only",
            utc(base_ms)
        )));
        match moment {
            RecoveryTarget::Newest => {
                while self.step(|_, _| true)? {}
                self.check_new_shards()?;
            }
            RecoveryTarget::Time(ms) if ms < base_ms => return too_late,
            RecoveryTarget::Time(ms) => {
                while self.step(|_, time_ms| time_ms <= ms)? {}
                // Entries up to that time may be waiting for a shard that cannot be read.
                if self.next_shard(|_, _| true)?.is_none() {
                    self.check_new_shards()?;
                }
            }
            RecoveryTarget::Before(point) => {
                let Some(replay) = self.replays.get(point.shard) else {
                    return refused(format!("there is no shard {} in this source", point.shard));
                };
                let next = replay.keyspace.index() + 1;
                if point.entry < next {
                    return Ok(ReplayOutcome::TooLate(format!(
                        "the available history reaches back to entry {next} only"
                    )));
                }
                self.replay_before(point)?;
            }
        }
        if self.replays.len() > 1 && self.next_shard(|_, _| true)?.is_some() && !self.is_consistent()? {
            return too_late;
        }
        if let RecoveryTarget::Before(point) = moment {
            self.replays[point.shard].apply_before(point)?;
        }
        Ok(ReplayOutcome::Reached)
    }

    /// Applies everything that precedes an entry, in all shards.
    fn replay_before(&mut self, RecoveryPoint { shard, entry, .. }: RecoveryPoint) -> io::Result<()> {
        let ends = |this: &Self| {
            refused(format!("the available history ends with entry {}", this.replays[shard].keyspace.index()))
        };
        while self.replays[shard].keyspace.index() + 1 < entry || self.has_unmet_dependency(shard)? {
            if !self.step(|_, _| true)? {
                return ends(self);
            }
        }
        if self.replays.len() > 1 {
            let ahead = (0..).map_while(|skipped| self.replays[shard].peek(skipped).transpose());
            let until = ahead.map(|entry| entry.map(|entry| time_of(&entry))).find_map(Result::transpose);
            let until_ms = until.transpose()?.unwrap_or(u64::MAX);
            while self.step(|other, time_ms| other != shard && time_ms <= until_ms)? {}
        }
        Ok(())
    }

    /// The latest snapshot time of all shards except this one.
    fn others_base_ms(&self, shard: usize) -> u64 {
        let others = self.replays.iter().enumerate().filter(|(other, _)| *other != shard);
        others.map(|(_, replay)| replay.base_ms).max().unwrap_or(0)
    }

    /// Whether each shard has applied everything that another shard's snapshot may depend on.
    fn is_consistent(&mut self) -> io::Result<bool> {
        for shard in (0..self.replays.len()).filter(|shard| !self.unreadable_new.contains(shard)) {
            let base_ms = self.others_base_ms(shard);
            let replay = &mut self.replays[shard];
            let is_early = replay.keyspace.time_ms() <= base_ms;
            if is_early && replay.peek(0)?.is_some_and(|entry| time_of(&entry).is_none_or(|ms| ms <= base_ms))
            {
                return Ok(false);
            }
        }
        Ok(self.partial_transactions().is_empty())
    }

    /// The transactions that a snapshot may contain in part, while another shard lacks its writes and cannot
    /// recover them. Each is returned with that shard.
    pub(crate) fn partial_transactions(&self) -> Vec<(TxnId, usize)> {
        let state = |shard: u64| self.replays.get(shard as usize).map(Replay::keyspace);
        let is_past_horizon = |shard: u64| {
            !self.lost.contains(&shard)
                && self
                    .replays
                    .get(shard as usize)
                    .is_some_and(|replay| replay.keyspace.index() >= replay.horizon)
        };
        let mut doubts = Vec::new();
        for (shard, here) in self.states().enumerate() {
            for (tid, coordinator) in here.stale_locks(self.others_base_ms(shard) + 1) {
                let is_known = state(coordinator).is_some_and(|there| {
                    there.commit_record(tid).is_some()
                        || coordinator != shard as u64 && there.is_locked_by(tid)
                        // If a snapshot had its commit, the commit record would exist by now, or this lock
                        // would be gone.
                        || is_past_horizon(coordinator) && is_past_horizon(shard as u64)
                        // Log 0 commits a shared lock without having one itself. Its snapshot is from before
                        // any such commit.
                        || here.shared_since(tid).is_some_and(|ms| self.replays[0].base_ms < ms)
                });
                doubts.extend(
                    (!is_known || self.is_settled_early(tid, coordinator, shard)).then_some((tid, shard)),
                );
            }
            for (tid, _) in here.unresolved_commits() {
                let (time_ms, parts) = here.commit_record(tid).unwrap_or_default();
                let has_it = |there: &Keyspace| there.is_locked_by(tid) || there.time_ms() >= time_ms;
                let lacking = parts
                    .iter()
                    .filter(|(other, steps)| !steps.is_empty() && !state(*other).is_some_and(has_it));
                doubts.extend(lacking.map(|(other, _)| (tid, *other as usize)));
            }
        }
        doubts.retain(|(_, shard)| !self.lost.contains(&(*shard as u64)));
        doubts
    }

    /// Whether the coordinator shard has the commit record, but no longer the writes of a participant that is
    /// still locked.
    fn is_settled_early(&self, tid: TxnId, coordinator: u64, shard: usize) -> bool {
        self.replays[coordinator as usize].keyspace.commit_record(tid).is_some()
            && self.participant_writes(tid, coordinator, shard).is_none()
    }

    /// A transaction's commit time and the writes of one participant, if the coordinator shard has them.
    fn participant_writes(&self, tid: TxnId, coordinator: u64, shard: usize) -> Option<(u64, Vec<u8>)> {
        let (time_ms, parts) = self.replays.get(coordinator as usize)?.keyspace.commit_record(tid)?;
        parts
            .into_iter()
            .find(|(other, _)| *other == shard as u64)
            .map(|(_, steps)| (time_ms, steps.to_vec()))
    }

    /// Commits or aborts every transaction that still has locks, as its coordinator shard decided. `done`
    /// receives each participant's key count before and after.
    pub(crate) fn resolve_locks(&mut self, mut done: impl FnMut(TxnId, usize, [usize; 2])) {
        for shard in 0..self.replays.len() {
            for (tid, coordinator) in self.replays[shard].keyspace.stale_locks(u64::MAX) {
                let part = self.participant_writes(tid, coordinator, shard);
                let keyspace = &mut self.replays[shard].keyspace;
                let before = keyspace.keys();
                keyspace.resolve_txn(tid, part.as_ref().map(|(time_ms, steps)| (*time_ms, &steps[..])));
                done(tid, shard, [before, keyspace.keys()]);
            }
        }
    }

    /// Merges all shards into one keyspace.
    pub(super) fn merge(self) -> io::Result<Keyspace> {
        self.merge_with(RecoveryTarget::Newest, &mut |_| Ok(()))
    }

    /// The same after a replay to `target`. `visit` may first remove the keys of each shard.
    pub(super) fn merge_with(
        mut self,
        target: RecoveryTarget,
        visit: &mut dyn FnMut(&mut Keyspace) -> io::Result<()>,
    ) -> io::Result<Keyspace> {
        // Log 0 comes first. If it has closed the other logs, it has all keys, and they may have old copies.
        let mut generation = None;
        let mut visited = |mut state: Keyspace| {
            if state.log_generation() >= *generation.get_or_insert(state.log_generation()) {
                visit(&mut state)?;
            }
            io::Result::Ok(state)
        };
        let mut states: Vec<_> = if let Some(reopen) = self.reopen.take() {
            let commits = self.real_commits(&reopen, target)?;
            let resolved = |shard| {
                let mut state = self.real_state(&reopen, shard, target)?;
                for (tid, _) in state.stale_locks(u64::MAX) {
                    state.resolve_txn(
                        tid,
                        commits.get(&(tid, shard as u64)).map(|(time_ms, steps)| (*time_ms, &steps[..])),
                    );
                }
                visited(state)
            };
            (0..self.replays.len()).map(resolved).collect::<io::Result<_>>()?
        } else {
            self.resolve_locks(|_, _, _| {});
            self.replays.into_iter().map(|replay| visited(replay.keyspace)).collect::<io::Result<_>>()?
        };
        states.remove(0).merge(states).map_err(|error| merge_error(&error))
    }

    /// Replays a log as far as its outline has been replayed.
    fn real_state(&self, reopen: &Open, shard: usize, target: RecoveryTarget) -> io::Result<Keyspace> {
        let (mut replay, last) = (reopen(shard)?, self.replays[shard].keyspace.index());
        while replay.keyspace.index() < last {
            let before = replay.keyspace.index();
            match target {
                RecoveryTarget::Before(point) if (point.shard, point.entry) == (shard, before + 1) => {
                    replay.apply_before(point)?
                }
                _ => drop(replay.next(&mut NoHost)?),
            }
            if replay.keyspace.index() == before {
                return Err(io::Error::other(format!(
                    "the log of shard {shard} has changed during the restore"
                )));
            }
        }
        Ok(replay.keyspace)
    }

    /// The commit time and the writes of the committed transactions that still have locks, by transaction and
    /// participant.
    fn real_commits(&self, reopen: &Open, target: RecoveryTarget) -> io::Result<Commits> {
        let locks = self.states().flat_map(|state| state.stale_locks(u64::MAX));
        let has_record = |(tid, coordinator): &(TxnId, u64)| {
            self.replays
                .get(*coordinator as usize)
                .is_some_and(|replay| replay.keyspace.commit_record(*tid).is_some())
        };
        let mut commits = Commits::new();
        for coordinator in BTreeSet::from_iter(locks.filter(has_record).map(|(_, coordinator)| coordinator)) {
            let state = self.real_state(reopen, coordinator as usize, target)?;
            for (tid, _) in state.unresolved_commits() {
                let (time_ms, parts) = state.commit_record(tid).unwrap_or_default();
                commits.extend(
                    parts.into_iter().map(|(shard, steps)| ((tid, shard), (time_ms, steps.to_vec()))),
                );
            }
        }
        Ok(commits)
    }
}

type Commits = BTreeMap<(TxnId, u64), (u64, Vec<u8>)>;

pub(crate) fn merge_error(error: &MergeError) -> io::Error {
    let text = format!(
        "this is not all of a cluster at one point in time: {error}. Use a complete backup, or the data \
         directory of another node"
    );
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Whether the log still has a lock entry of the transaction with this timestamp, or the commit record of its
/// shared locks. Returns `None` if the log ends too early to tell.
fn will_lock(replay: &mut Replay, tid: TxnId, time_ms: u64) -> io::Result<Option<bool>> {
    if replay.keyspace.time_ms() > time_ms {
        return Ok(Some(false));
    }
    for skipped in 0.. {
        let Some(entry) = replay.peek(skipped)? else { break };
        let Some(entry_ms) = time_of(&entry) else { continue };
        if entry_ms > time_ms {
            return Ok(Some(false));
        }
        let records = replay.keyspace.txn_records(entry.term, &entry.payload, false);
        if records
            .iter()
            .any(|(of, record)| *of == tid && matches!(record, TxnRecord::Prepare | TxnRecord::Order(..)))
        {
            return Ok(Some(true));
        }
    }
    Ok(None)
}
