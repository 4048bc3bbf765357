//! Ends a replay of several shards: resolves the transactions that still have locks, and merges the shards
//! into one keyspace.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use quorate_keyspace::{Keyspace, MergeError, NoHost, TxnId};

use super::RecoveryTarget;
use super::shards::{ClusterReplay, Open, Writes};

impl ClusterReplay {
    /// Commits or aborts every transaction that still has locks, as its coordinator shard decided. `done`
    /// receives each participant's key count before and after.
    pub(crate) fn resolve_locks(&mut self, mut done: impl FnMut(TxnId, usize, [usize; 2])) {
        for shard in 0..self.replays.len() {
            for (tid, coordinator) in self.replays[shard].keyspace.stale_locks(u64::MAX) {
                let part = self.participant_writes(tid, coordinator, shard);
                let keyspace = &mut self.replays[shard].keyspace;
                let before = keyspace.keys();
                resolve(keyspace, tid, part.as_ref());
                done(tid, shard, [before, keyspace.keys()]);
            }
        }
    }

    /// Merges all shards into one keyspace.
    pub(super) fn merge(self) -> io::Result<Keyspace> {
        self.merge_with(RecoveryTarget::Newest, &mut |_| Ok(()))
    }

    /// Merges all shards into one keyspace, after a replay to `target`. `visit` may first remove the keys of
    /// each shard.
    pub(super) fn merge_with(
        mut self,
        target: RecoveryTarget,
        visit: &mut dyn FnMut(&mut Keyspace) -> io::Result<()>,
    ) -> io::Result<Keyspace> {
        // Log 0 comes first. If it has closed the other logs, it has all keys, and they may have old copies.
        let mut generation = None;
        let mut visited = |mut state: Keyspace| {
            let first_generation = *generation.get_or_insert(state.log_generation());
            if state.log_generation() >= first_generation {
                visit(&mut state)?;
            }
            io::Result::Ok(state)
        };

        let mut states = Vec::new();
        if let Some(reopen) = self.reopen.take() {
            // The replays are outlines, so each log is replayed again, one at a time.
            let commits = self.real_commits(&reopen, target)?;
            for shard in 0..self.replays.len() {
                let mut state = self.real_state(&reopen, shard, target)?;
                for (tid, _) in state.stale_locks(u64::MAX) {
                    resolve(&mut state, tid, commits.get(&(tid, shard as u64)));
                }
                states.push(visited(state)?);
            }
        } else {
            self.resolve_locks(|_, _, _| {});
            for replay in self.replays {
                states.push(visited(replay.keyspace)?);
            }
        }

        states.remove(0).merge(states).map_err(|error| merge_error(&error))
    }

    /// Replays a log as far as its outline has been replayed.
    fn real_state(&self, reopen: &Open, shard: usize, target: RecoveryTarget) -> io::Result<Keyspace> {
        let last = self.replays[shard].keyspace.index();
        let mut replay = reopen(shard)?;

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
            self.state(*coordinator).is_some_and(|state| state.commit_record(*tid).is_some())
        };
        let coordinators = BTreeSet::from_iter(locks.filter(has_record).map(|(_, coordinator)| coordinator));

        let mut commits = Commits::new();
        for coordinator in coordinators {
            let state = self.real_state(reopen, coordinator as usize, target)?;
            for (tid, _) in state.unresolved_commits() {
                let (time_ms, parts) = state.commit_record(tid).unwrap_or_default();
                for (shard, steps) in parts {
                    commits.insert((tid, shard), Writes { time_ms, steps: steps.to_vec() });
                }
            }
        }
        Ok(commits)
    }
}

/// The writes of committed transactions, by transaction and participant.
type Commits = BTreeMap<(TxnId, u64), Writes>;

/// Commits a transaction in one shard with these writes, or aborts it if there are none.
fn resolve(state: &mut Keyspace, tid: TxnId, writes: Option<&Writes>) {
    state.resolve_txn(tid, writes.map(|writes| (writes.time_ms, &writes.steps[..])));
}

/// The error for shards that do not form one cluster.
pub(crate) fn merge_error(error: &MergeError) -> io::Error {
    let text = format!(
        "this is not all of a cluster at one point in time: {error}. Use a complete backup, or the data \
         directory of another node"
    );
    io::Error::new(io::ErrorKind::InvalidData, text)
}
