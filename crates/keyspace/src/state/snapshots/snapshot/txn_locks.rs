//! The snapshot encoding of the locks and outcomes of cross-shard transactions.
//!
//! Each record is one frame: its kind, three numbers that identify the transaction or other subject, and the
//! fields listed for its kind.

use quorate_data::varint::{put_bytes, put_varint};

use crate::state::transactions::txn_locks::TxnLocks;

/// Kinds of records.
pub(crate) mod record {
    /// A lock: coordinator shard, time of acquisition, time of the first attempt, whether it covers the whole
    /// shard.
    pub(crate) const LOCK: u8 = 0;
    /// One key of a lock.
    pub(crate) const KEY: u8 = 1;
    /// A commit record: commit time, whether the gateway node has confirmed it.
    pub(crate) const COMMIT: u8 = 2;
    /// A participant shard and a chunk of its writes.
    pub(crate) const STEPS: u8 = 3;
    /// An abort record. It has no further fields.
    pub(crate) const ABORT: u8 = 4;
    /// A reservation: expiry time, whether it covers the whole shard, keys.
    pub(crate) const RESERVATION: u8 = 5;
    /// A blocked client that was skipped because of a lock. The first number is that of the client.
    pub(crate) const SKIPPED_CLIENT: u8 = 6;
    /// The slot range of a lock: its first slot, and the slot after its last. Since cluster version 7.
    pub(crate) const SLOTS: u8 = 7;
    /// A shared lock: time of acquisition, the prepared commands, the fingerprints of their keys. Since
    /// cluster version 7.
    pub(crate) const SHARED_LOCK: u8 = 8;
}

/// Longer writes are split into several records.
const STEPS_BYTES: usize = 1 << 20;

/// Calls `put` with the frame body of each record. There are none without locks, commit records, abort
/// records or reservations.
pub(super) fn put_txn_locks(txn_locks: &TxnLocks, put: &mut dyn FnMut(&mut Vec<u8>)) {
    let mut emit = |kind: u8, numbers: &[u64], bytes: &mut dyn Iterator<Item = &[u8]>| {
        let mut body = vec![kind];
        numbers.iter().for_each(|number| put_varint(&mut body, *number));
        bytes.for_each(|bytes| put_bytes(&mut body, bytes));
        put(&mut body);
    };
    let none = std::iter::empty;
    for (tid, lock) in &txn_locks.by_tid {
        let name = [tid.node, tid.start, tid.n];
        if let Some(prepared) = &lock.prepared {
            let keys = Vec::from_iter(prepared.keys.iter().flat_map(|key| key.to_le_bytes()));
            emit(
                record::SHARED_LOCK,
                &[&name[..], &[lock.since_ms]].concat(),
                &mut [&prepared.payload[..], &keys].into_iter(),
            );
            continue;
        }
        let more = [lock.coordinator, lock.since_ms, lock.first_attempt_ms, lock.scope.whole.into()];
        emit(record::LOCK, &[&name[..], &more].concat(), &mut none());
        if let Some(slots) = &lock.scope.slots {
            emit(record::SLOTS, &[&name[..], &[slots.start.into(), slots.end.into()]].concat(), &mut none());
        }
        lock.scope.keys.iter().for_each(|key| emit(record::KEY, &name, &mut [&**key].into_iter()));
    }
    for (tid, commit_record) in &txn_locks.commit_records {
        let name = [tid.node, tid.start, tid.n];
        let more = [commit_record.time_ms, commit_record.is_confirmed.into()];
        emit(record::COMMIT, &[&name[..], &more].concat(), &mut none());
        for (shard, steps) in &commit_record.participants {
            let name = [tid.node, tid.start, tid.n, *shard];
            // A participant without writes also needs a record, because it must release its locks.
            let pieces = steps.chunks(STEPS_BYTES).chain(steps.is_empty().then_some(&[][..]));
            pieces.for_each(|piece| emit(record::STEPS, &name, &mut [piece].into_iter()));
        }
    }
    for (node, (start, n)) in &txn_locks.abort_records {
        emit(record::ABORT, &[*node, *start, *n], &mut none());
    }
    for ((first_attempt_ms, node, start), reservation) in &txn_locks.reservations {
        let numbers =
            [*first_attempt_ms, *node, *start, reservation.until_ms, reservation.scope.whole.into()];
        emit(record::RESERVATION, &numbers, &mut reservation.scope.keys.iter().map(|key| &**key));
    }
    for number in &txn_locks.skipped_clients {
        emit(record::SKIPPED_CLIENT, &[*number, 0, 0], &mut none());
    }
}
