//! The order of the entries of a cross-shard transaction in different logs.
//!
//! A commit record waits for all locks, a participant's commit for the commit record, and the removal of the
//! commit record for all participants. No entry waits for a lost shard (R200). An entry waits forever for a
//! shard that the source lacks.
//!
//! The initial snapshots are from different times. A transaction's timestamp shows what they may contain:
//! none of its locks is later, and no shard's time is earlier once it has committed there (R30). A log's time
//! can stand still, so a backup also records the last index that other snapshots may depend on.

use std::io;

use quorate_inject::inject;
use quorate_keyspace::{TxnId, TxnRecord};

use super::replay::{Replay, time_of};
use super::shards::ClusterReplay;

impl ClusterReplay {
    /// Whether a shard's next entry depends on an entry that another shard has not applied yet.
    pub(super) fn has_unmet_dependency(&mut self, shard: usize) -> io::Result<bool> {
        let entry = self.replays[shard].peek(0)?.filter(|entry| time_of(entry).is_some());
        let Some(entry) = entry else { return Ok(false) };
        inject!(ShardsRestoredApart => return Ok(false));

        let is_early = entry.index <= self.replays[shard].horizon;
        for (tid, record) in self.replays[shard].keyspace.txn_records(entry.term, &entry.payload, true) {
            if self.must_wait(shard, tid, record, is_early)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether one transaction record in a shard's next entry depends on an entry that is not applied yet.
    /// `is_early` means that the snapshots may already reflect the record.
    fn must_wait(
        &mut self,
        shard: usize,
        tid: TxnId,
        record: TxnRecord<'_>,
        is_early: bool,
    ) -> io::Result<bool> {
        let here = &self.replays[shard].keyspace;
        let mut waits = false;

        match (record, here.coordinator_of(tid)) {
            // A commit record waits for the locks of all participants.
            (TxnRecord::Commit(time_ms, _, parts), Some(_)) => {
                for (other, steps) in parts {
                    waits |= self.lacks_locks(other, tid, time_ms, Some(steps), is_early)?;
                }
            }
            // The commit of shared locks waits for those locks in all other logs.
            (TxnRecord::Order(time_ms, logs), _) if !here.is_decided(tid) => {
                inject!(OrderRestoredBeforePrepare => return Ok(false));
                for other in logs.into_iter().filter(|log| *log != shard as u64) {
                    waits |= self.lacks_locks(other, tid, time_ms, None, is_early)?;
                }
            }
            // A participant's writes wait for the commit record. Without it, the others would abort.
            (TxnRecord::ParticipantCommit(time_ms, steps), Some(coordinator)) if !steps.is_empty() => {
                waits = self.lacks_commit_record(coordinator, tid, time_ms, is_early)?;
            }
            // The commit record has the writes of a participant, so it keeps them until that one has
            // committed.
            (TxnRecord::Acknowledged(others), _) => {
                let Some((time_ms, mut parts)) = here.commit_record(tid) else { return Ok(false) };
                parts.retain(|(other, steps)| others.contains(other) && !steps.is_empty());
                for other in parts.into_iter().map(|(other, _)| other).collect::<Vec<_>>() {
                    waits |= self.lacks_participant_commit(other, tid, time_ms)?;
                }
            }
            _ => {}
        }
        Ok(waits)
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

        let has_lock_ahead = will_lock(replay, tid, time_ms)?;
        if has_lock_ahead == Some(true) {
            return Ok(true);
        }

        // A participant without writes has nothing to lose.
        if steps.is_some_and(<[u8]>::is_empty) {
            return Ok(false);
        }

        // Without locks, the participant's commit must already be in its snapshot.
        if !replay.keyspace.is_locked_by(tid) {
            let may_be_in_snapshot = is_early && replay.base_ms >= time_ms;
            return Ok(!may_be_in_snapshot);
        }

        // Locks are taken in rounds. If the log ends too early to exclude another round, the keys decide.
        let ends_too_early = has_lock_ahead.is_none();
        Ok(ends_too_early && steps.is_some_and(|steps| !replay.keyspace.is_locked_for(tid, steps)))
    }

    /// Whether the coordinator shard has yet to apply the commit record. `is_early` means that the snapshots
    /// may already reflect the waiting entry.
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
        if replay.keyspace.commit_record(tid).is_some() {
            return Ok(false);
        }

        // The record is also missing if the coordinator shard has removed it before its snapshot.
        let may_have_forgotten = is_early && replay.base_ms >= time_ms;
        Ok(!may_have_forgotten || self.lacks_participant_commit(coordinator, tid, time_ms)?)
    }

    /// Whether a shard has yet to commit its part of a transaction with this timestamp.
    fn lacks_participant_commit(&mut self, shard: u64, tid: TxnId, time_ms: u64) -> io::Result<bool> {
        if self.lost.contains(&shard) {
            return Ok(false);
        }
        let Some(replay) = self.replays.get_mut(shard as usize) else { return Ok(true) };

        // A shard that has committed has no lock, and its time is not earlier than the timestamp (R30).
        let is_before = replay.keyspace.is_locked_by(tid) || replay.keyspace.time_ms() < time_ms;
        Ok(is_before || will_lock(replay, tid, time_ms)? == Some(true))
    }
}

/// Whether the log still has a lock entry of the transaction with this timestamp, or the commit record of its
/// shared locks. Returns `None` if the log ends too early to tell.
fn will_lock(replay: &mut Replay, tid: TxnId, time_ms: u64) -> io::Result<Option<bool>> {
    // No lock of a transaction is later than its timestamp (R30).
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
        let takes_lock = |record: &TxnRecord<'_>| matches!(record, TxnRecord::Prepare | TxnRecord::Order(..));
        if records.iter().any(|(of, record)| *of == tid && takes_lock(record)) {
            return Ok(Some(true));
        }
    }
    Ok(None)
}
