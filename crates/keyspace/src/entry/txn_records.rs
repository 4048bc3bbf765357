//! Parses the two-phase commit commands in an entry, for recovery code that replays the logs of all shards
//! side by side.

use quorate_data::number::parse_i64;

use super::batch::{BatchReader, Element, elements};
use crate::command::internal::participant::take_step;
use crate::command::resolve_logged;
use crate::state::keyspace::Keyspace;
use crate::state::transactions::locked_keys::ParticipantWrites;
use crate::state::transactions::txn_locks::TxnId;

/// One command of the two-phase commit protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnRecord<'a> {
    /// `\0hold`, `\0join` or `\0share`: the prepare phase, which acquires locks.
    Prepare,
    /// `\0verdict`: the commit at the coordinator shard, with the commit time, its own writes and those of
    /// the participants.
    Commit(u64, &'a [u8], ParticipantWrites<'a>),
    /// `\0order`: the commit of prepared commands at log 0, with the time of the last lock and the logs that
    /// have commands.
    Order(u64, Vec<u64>),
    /// `\0part`: the commit at a participant, with the commit time and its writes.
    ParticipantCommit(u64, &'a [u8]),
    /// `\0settled`: these participants have committed.
    Acknowledged(Vec<u64>),
}

impl<'a> TxnRecord<'a> {
    /// Parses an element into a transaction id and a record. `None` for any other command.
    #[must_use]
    pub fn of(element: &Element<'a>) -> Option<(TxnId, Self)> {
        let Element::Command { args, .. } = element else { return None };
        let number = |arg: &[u8]| u64::try_from(parse_i64(arg)?).ok();
        let word = match &args[..] {
            [b"\0hold" | b"\0join" | b"\0share", _, ..] => Self::Prepare,
            [b"\0verdict", _, time, steps, participants @ ..] => {
                let participants = participants
                    .as_chunks::<2>()
                    .0
                    .iter()
                    .map(|[shard, steps]| Some((number(shard)?, *steps)));
                Self::Commit(number(time)?, steps, participants.collect::<Option<_>>()?)
            }
            [b"\0order", _, time, logs @ ..] => {
                Self::Order(number(time)?, logs.iter().filter_map(|log| number(log)).collect())
            }
            [b"\0part", _, time, steps] => Self::ParticipantCommit(number(time)?, steps),
            [b"\0settled", _, shards @ ..] => {
                Self::Acknowledged(shards.iter().filter_map(|shard| number(shard)).collect())
            }
            _ => return None,
        };
        Some((TxnId::from_bytes(args[1])?, word))
    }
}

impl Keyspace {
    /// The transaction records in an entry that is not applied yet. Empty if the entry is certain to be
    /// skipped (R15). `is_next` means that it is the next entry to apply.
    #[must_use]
    pub fn txn_records<'a>(
        &self,
        entry_term: u64,
        payload: &'a [u8],
        is_next: bool,
    ) -> Vec<(TxnId, TxnRecord<'a>)> {
        let Ok((header, mut reader)) = BatchReader::new(payload) else { return Vec::new() };
        let last = self.gateway_cursor(header.gateway_node).unwrap_or_default();
        let (old, new) = ((last.start, last.epoch), (header.gateway_start, header.gateway_epoch));
        let due = if new == old { last.seq.saturating_add(1) } else { 1 };
        if header.term != entry_term
            || new < old
            || header.gateway_seq < due
            || is_next && header.gateway_seq > due
        {
            return Vec::new();
        }
        let elements = std::iter::from_fn(|| reader.next_element().ok().flatten());
        elements.filter_map(|element| TxnRecord::of(&element)).collect()
    }

    /// The coordinator shard of a transaction that has locks here.
    #[must_use]
    pub fn coordinator_of(&self, tid: TxnId) -> Option<u64> {
        self.txn_locks.by_tid.get(&tid).map(|lock| lock.coordinator)
    }

    /// The log time at which a transaction acquired a shared lock that it still has here.
    #[must_use]
    pub fn shared_since(&self, tid: TxnId) -> Option<u64> {
        self.txn_locks.by_tid.get(&tid).filter(|lock| lock.prepared.is_some()).map(|lock| lock.since_ms)
    }

    /// Whether a transaction has locked all keys that these writes name. It may acquire its locks in several
    /// rounds.
    #[must_use]
    pub fn is_locked_for(&self, tid: TxnId, steps: &[u8]) -> bool {
        let Some(lock) = self.txn_locks.by_tid.get(&tid) else { return false };
        lock.scope.whole || self.keys_in(steps).iter().all(|key| lock.scope.covers(key))
    }

    /// The keys that a transaction has locked here, and those that its commit record here writes in other
    /// shards.
    #[must_use]
    pub fn keys_of_txn(&self, tid: TxnId) -> Vec<Vec<u8>> {
        let locked =
            self.txn_locks.by_tid.get(&tid).into_iter().flat_map(|lock| &lock.scope.keys).map(|key| &**key);
        let prepared = self.txn_locks.by_tid.get(&tid).and_then(|lock| lock.prepared.as_ref());
        let commands = prepared.into_iter().flat_map(|prepared| elements(&prepared.payload));
        let (_, participants) = self.commit_record(tid).unwrap_or_default();
        locked
            .chain(participants.into_iter().flat_map(|(_, steps)| self.keys_in(steps)))
            .map(<[u8]>::to_vec)
            .chain(commands.flat_map(|element| Vec::from_iter(element.keys().map(<[u8]>::to_vec))))
            .collect()
    }

    pub(crate) fn keys_in<'a>(&self, mut steps: &'a [u8]) -> Vec<&'a [u8]> {
        let mut keys = Vec::new();
        while let Ok(Some(step)) = take_step(&mut steps) {
            let places = resolve_logged(&step.args, self.level())
                .and_then(|command| command.key_positions(&step.args));
            keys.extend(places.iter().flatten().map(|at| step.args[*at]));
        }
        keys
    }
}
