//! Parses the locks and outcomes of cross-shard transactions from a snapshot. The format is in
//! `state::snapshot::txn_locks`.

use quorate_data::varint::{take_array, take_bytes, take_varint};

use super::{RestoreError, Result};
use crate::state::snapshots::snapshot::txn_locks::record;
use crate::state::transactions::shared_locks::PreparedCommands;
use crate::state::transactions::txn_locks::{CommitRecord, LockScope, TxnId, TxnLock, TxnLocks};

/// Restores one record.
pub(super) fn take_txn_record(txn_locks: &mut TxnLocks, mut body: &[u8]) -> Result<()> {
    let [kind] = take_array(&mut body)?;
    let mut number = || take_varint(&mut body);
    let tid = TxnId { node: number()?, start: number()?, n: number()? };
    let is_good = match kind {
        record::LOCK => {
            let (coordinator, since_ms, first_attempt_ms, whole) =
                (number()?, number()?, number()?, number()? == 1);
            let scope = LockScope { whole, ..LockScope::default() };
            txn_locks
                .insert_lock(tid, TxnLock { coordinator, since_ms, first_attempt_ms, scope, prepared: None })
        }
        record::SHARED_LOCK => {
            let (since_ms, payload) = (number()?, take_bytes(&mut body)?.to_vec());
            let keys = take_bytes(&mut body)?.as_chunks().0.iter().map(|key| u64::from_le_bytes(*key));
            crate::batch::check(&payload).is_ok()
                && txn_locks.insert_shared(tid, PreparedCommands::new(payload, keys.collect()), since_ms)
        }
        record::KEY => txn_locks.restore_key(tid, take_bytes(&mut body)?),
        record::SLOTS => match (u16::try_from(number()?), u16::try_from(number()?)) {
            (Ok(start), Ok(end)) => txn_locks.restore_slots(tid, start..end),
            _ => false,
        },
        record::COMMIT => {
            let (time_ms, is_confirmed) = (number()?, number()? == 1);
            let is_new = !txn_locks.commit_records.contains_key(&tid);
            txn_locks.record_commit(tid, CommitRecord { time_ms, is_confirmed, ..CommitRecord::default() });
            is_new
        }
        record::STEPS => {
            let shard = number()?;
            txn_locks.restore_steps(tid, shard, take_bytes(&mut body)?)
        }
        record::ABORT => txn_locks.abort_records.insert(tid.node, (tid.start, tid.n)).is_none(),
        // The first number of a reservation is the time of its first attempt.
        record::RESERVATION => {
            let (until_ms, whole) = (number()?, number()? == 1);
            let reservation = txn_locks.reservations.entry((tid.node, tid.start, tid.n)).or_default();
            (reservation.until_ms, reservation.scope.whole) = (until_ms, whole);
            while !body.is_empty() {
                reservation.scope.keys.insert(take_bytes(&mut body)?.into());
            }
            true
        }
        record::SKIPPED_CLIENT => txn_locks.skipped_clients.insert(tid.node),
        _ => false,
    };
    if is_good && body.is_empty() { Ok(()) } else { Err(RestoreError::Damaged) }
}
