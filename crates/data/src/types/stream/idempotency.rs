//! Idempotent producers (`XADD ... IDMP`): the index of recent idempotency IDs. A retry with a known ID adds
//! no entry.

use std::sync::Arc;

use quorate_memory::{Footprint, Mover, Visitor, footprint, relocate_all};

use super::StreamId;
use crate::tree::Tree;

/// The record of an entry that was added with an idempotency ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdempotencyRecord {
    /// The producer ID.
    pub producer: Box<[u8]>,
    /// The idempotency ID that the producer chose. It can be any string.
    pub idempotency_id: Box<[u8]>,
    /// The ID of the entry.
    pub id: StreamId,
}

/// The idempotency records of a stream, in three sort orders.
#[derive(Clone, Debug, Default)]
pub struct IdempotencyIndex {
    /// By producer and idempotency ID.
    by_name: Tree<Arc<IdempotencyRecord>>,
    /// By producer and entry ID.
    by_age: Tree<Arc<IdempotencyRecord>>,
    /// By entry ID.
    by_entry: Tree<Arc<IdempotencyRecord>>,
}

type Name<'a> = (&'a [u8], &'a [u8]);

fn name(record: &IdempotencyRecord) -> Name<'_> {
    (&record.producer, &record.idempotency_id)
}

/// After XSETID has lowered the last ID, an entry ID can recur. The idempotency ID then breaks the tie.
fn age(record: &IdempotencyRecord) -> (&[u8], StreamId, &[u8]) {
    (&record.producer, record.id, &record.idempotency_id)
}

fn entry(record: &IdempotencyRecord) -> (StreamId, Name<'_>) {
    (record.id, name(record))
}

impl IdempotencyIndex {
    /// The number of records.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_entry.len()
    }

    /// Whether there are no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_entry.is_empty()
    }

    /// The number of distinct producers.
    #[must_use]
    pub fn producers(&self) -> usize {
        let (mut count, mut at) = (0, 0);
        while let Some(first) = self.by_age.get(at) {
            count += 1;
            at = self.by_age.position(|other| other.producer <= first.producer);
        }
        count
    }

    /// Iterates over the records in order of entry ID, starting at index `start`.
    pub fn iter_from(&self, start: usize) -> impl Iterator<Item = &IdempotencyRecord> {
        self.by_entry.range(start.min(self.by_entry.len())..self.by_entry.len()).map(|record| &**record)
    }

    /// Iterates over the records by producer, then by entry ID.
    pub(crate) fn by_producer(&self) -> impl Iterator<Item = &IdempotencyRecord> {
        self.by_age.iter().map(|record| &**record)
    }

    /// The entry that a producer added with this idempotency ID.
    #[must_use]
    pub fn find(&self, producer: &[u8], idempotency_id: &[u8]) -> Option<StreamId> {
        let at = self.by_name.position(|other| name(other) < (producer, idempotency_id));
        self.by_name.get(at).filter(|other| name(other) == (producer, idempotency_id)).map(|record| record.id)
    }

    /// Adds a record. Evicts the producer's oldest records so that at most `max_count` remain.
    pub fn add(&mut self, record: IdempotencyRecord, max_count: usize) {
        let first = self.by_age.position(|other| other.producer < record.producer);
        let last = self.by_age.position(|other| other.producer <= record.producer);
        for _ in max_count..=last - first {
            if let Some(oldest) = self.by_age.get(first).cloned() {
                self.forget(&oldest);
            }
        }
        self.put(Arc::new(record));
    }

    fn put(&mut self, record: Arc<IdempotencyRecord>) {
        self.by_name.insert(self.by_name.position(|other| name(other) < name(&record)), record.clone());
        self.by_age.insert(self.by_age.position(|other| age(other) < age(&record)), record.clone());
        self.by_entry.insert(self.by_entry.position(|other| entry(other) < entry(&record)), record);
    }

    fn forget(&mut self, record: &IdempotencyRecord) {
        self.by_name.remove(self.by_name.position(|other| name(other) < name(record)));
        self.by_age.remove(self.by_age.position(|other| age(other) < age(record)));
        self.by_entry.remove(self.by_entry.position(|other| entry(other) < entry(record)));
    }

    /// Removes the records of entries older than `ms`.
    pub fn forget_before(&mut self, ms: u64) {
        while let Some(oldest) = self.by_entry.get(0).filter(|record| record.id.ms < ms).cloned() {
            self.forget(&oldest);
        }
    }

    /// Adds a record from a snapshot or a payload. Returns false if it is a duplicate.
    pub(crate) fn restore(&mut self, record: IdempotencyRecord) -> bool {
        let fits = self.find(&record.producer, &record.idempotency_id).is_none();
        if fits {
            self.put(Arc::new(record));
        }
        fits
    }
}

footprint!(IdempotencyRecord: producer, idempotency_id; id);

impl Footprint for IdempotencyIndex {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        self.by_name.visit(visitor);
        visitor.index(&self.by_age);
        visitor.index(&self.by_entry);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        relocate_all!(mover; &mut self.by_name, &mut self.by_age, &mut self.by_entry);
    }
}
