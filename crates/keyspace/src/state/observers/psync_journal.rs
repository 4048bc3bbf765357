//! The changes that a node records while a Redis replica follows it; see [`crate::psync`]. Not replicated
//! state.

use std::collections::BTreeMap;

use quorate_data::value::Value;
use quorate_resp::encode_command;

use crate::state::snapshots::snapshot_scan::SnapshotScan;
use crate::state::storage::table::Record;
use crate::state::timelines::deferred_effects::DeferredEffects;
use crate::state::transactions::txn_locks::TxnId;

/// The most bytes that may await sending. Beyond it, the replica needs a new full sync.
pub(crate) const PENDING_BYTES_MAX: usize = 256 << 20;
/// The overhead of one event, without its commands.
pub(crate) const EVENT_BYTES: usize = 96;

/// An encoded Redis command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Line {
    pub(crate) db: usize,
    pub(crate) bytes: Vec<u8>,
    /// The command affects a whole database, so every shard records it.
    pub(crate) is_common: bool,
}

/// One item in the journal of a shard.
#[derive(Debug)]
pub(crate) enum JournalEvent {
    Command(Line),
    /// A cross-shard transaction has acquired locks here.
    Locked(TxnId),
    /// The transaction has committed at its coordinator shard. The listed participants have writes too.
    Commit(TxnId, Vec<usize>, Vec<Line>),
    ParticipantCommit(TxnId, Vec<Line>),
}

/// The state of a key before the changes that are not translated into commands yet.
#[derive(Debug, Default)]
pub(crate) struct OldKey {
    pub(crate) existed: bool,
    pub(crate) expiry_ms: u64,
    /// It was a lock or a queue, which Redis does not have.
    pub(crate) was_quorate_only: bool,
    /// Its value was deleted or replaced.
    pub(crate) is_replaced: bool,
    /// Kept only if needed, because a shared value is partly copied on write.
    pub(crate) value: Option<Value>,
}

/// The recorded changes and the full syncs in progress of one shard.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// The scans of the full syncs in progress, by number.
    pub(crate) scans: BTreeMap<u64, SnapshotScan>,
    pub(crate) touched: BTreeMap<(usize, Box<[u8]>), OldKey>,
    pub(crate) keeps_values: bool,
    /// Redis would execute the current command differently, whatever its record says.
    pub(crate) needs_whole_value: bool,
    pub(crate) events: Vec<JournalEvent>,
    pub(crate) bytes: usize,
    /// A change since the last call of `changes` included something that Redis 7.2 does not have.
    pub(crate) is_incomplete: bool,
    /// The same for a value whose type Redis has only with a module.
    pub(crate) needs_module: bool,
    /// New commands are appended to the last event, which is a cross-shard transaction.
    pub(crate) in_txn: bool,
    /// Set if the journal records lost writes. It is then emptied after each entry, and does not overflow.
    pub(crate) deferred: Option<DeferredEffects>,
    /// The rollback mark of the current element: the number of events, and the marks of the scans.
    mark: (usize, Vec<usize>),
}

/// Whether Redis has no such type.
pub(crate) fn is_quorate_only(value: &Value) -> bool {
    !value.info().exists_in_redis
}

impl Journal {
    /// Called before a record changes or, with `is_removed`, loses its value.
    pub(crate) fn save_old(&mut self, db: usize, record: &Record, is_removed: bool) {
        let changes_by_itself =
            matches!(record.value, Value::Stream(_)) || record.value.expirations().is_some();
        let is_needed = self.keeps_values || !is_removed && changes_by_itself;
        let before = self.touched.entry((db, record.key.as_bytes().into())).or_insert_with(|| OldKey {
            existed: true,
            expiry_ms: record.expire_at_ms(),
            was_quorate_only: is_quorate_only(&record.value),
            is_replaced: false,
            value: is_needed.then(|| record.value.clone()),
        });
        before.is_replaced |= is_removed;
    }

    /// Called when a key is created.
    #[cold]
    pub(in crate::state) fn key_created(&mut self, db: usize, key: &[u8]) {
        self.touched.entry((db, key.into())).or_default();
    }

    /// Records a command on keys of this shard.
    pub(crate) fn line(&mut self, db: usize, args: &[&[u8]]) {
        self.put(db, args, false);
    }

    pub(crate) fn put(&mut self, db: usize, args: &[&[u8]], is_common: bool) {
        let mut bytes = Vec::new();
        encode_command(&mut bytes, args);
        self.bytes += bytes.len();
        let (line, is_joint) = (Line { db, bytes, is_common }, self.in_txn && !self.has_overflowed());
        match self.events.last_mut() {
            Some(JournalEvent::Commit(.., lines) | JournalEvent::ParticipantCommit(_, lines)) if is_joint => {
                lines.push(line)
            }
            _ => self.event(JournalEvent::Command(line)),
        }
    }

    pub(crate) fn event(&mut self, event: JournalEvent) {
        self.bytes += EVENT_BYTES;
        if self.has_overflowed() { self.events.clear() } else { self.events.push(event) }
    }

    /// Whether the journal has overflowed and dropped changes.
    pub(crate) fn has_overflowed(&self) -> bool {
        self.bytes > PENDING_BYTES_MAX && self.deferred.is_none()
    }

    pub(in crate::state) fn begin_undo(&mut self) {
        self.mark = (self.events.len(), self.scans.values().map(SnapshotScan::mark).collect());
    }

    pub(in crate::state) fn undo(&mut self) {
        self.touched.clear();
        self.events.truncate(self.mark.0);
        self.scans.values_mut().zip(&self.mark.1).for_each(|(scan, mark)| scan.rollback_to(*mark));
    }
}
