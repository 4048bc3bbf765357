//! The documents of an index, by ID and by key. Both tables grow in parts, so that no insertion moves all
//! entries.

use std::rc::Rc;

use hashbrown::HashTable;
use quorate_memory::owned_bytes;
use roaring::RoaringBitmap;

use crate::record::Record;

const CHUNK_SLOTS: usize = 4096;
const TABLES: usize = 256;
/// A record with its reference counts, its slot, and its share of a hash table.
const DOCUMENT_BYTES: usize = size_of::<Record>() + 16 + size_of::<Slot>() + 16;

#[derive(Default)]
struct Slot {
    record: Option<Rc<Record>>,
    /// The number of words.
    length: u64,
}

pub(super) struct Documents {
    chunks: Vec<Vec<Slot>>,
    /// A part of the key's hash, and the ID.
    tables: Vec<HashTable<(u32, u32)>>,
    free_ids: RoaringBitmap,
    count: u32,
    /// The sum of all lengths.
    pub(super) total_length: u64,
    pub(super) memory_bytes: usize,
}

/// The table of a key's hash, and the part that the table stores. The low 16 bits of a hash are zero.
fn split(hash: u64) -> (usize, u32) {
    ((hash >> 56) as usize, (hash >> 16) as u32)
}

fn widen(part: u32) -> u64 {
    u64::from(part) << 32 | u64::from(part)
}

#[expect(clippy::disallowed_methods, reason = "indexes are node-local")]
fn record_bytes(record: &Record) -> usize {
    DOCUMENT_BYTES + record.key.heap_bytes() + owned_bytes(&record.value)
}

impl Documents {
    pub(super) fn new() -> Self {
        Self {
            chunks: Vec::new(),
            tables: vec![HashTable::new(); TABLES],
            free_ids: RoaringBitmap::new(),
            count: 0,
            total_length: 0,
            memory_bytes: 0,
        }
    }

    pub(super) fn count(&self) -> usize {
        self.count as usize
    }

    fn slot(&self, id: u32) -> &Slot {
        &self.chunks[id as usize / CHUNK_SLOTS][id as usize % CHUNK_SLOTS]
    }

    fn slot_mut(&mut self, id: u32) -> &mut Slot {
        &mut self.chunks[id as usize / CHUNK_SLOTS][id as usize % CHUNK_SLOTS]
    }

    #[inline]
    pub(super) fn record(&self, id: u32) -> &Rc<Record> {
        self.slot(id).record.as_ref().expect("postings name only existing documents")
    }

    /// Starts to load these documents into the CPU's cache.
    pub(super) fn prefetch(&self, ids: &[u32]) {
        ids.iter().for_each(|id| quorate_memory::prefetch(Rc::as_ptr(self.record(*id))));
        ids.iter().for_each(|id| self.record(*id).value.prefetch());
    }

    pub(super) fn length(&self, id: u32) -> u64 {
        self.slot(id).length
    }

    pub(super) fn add_length(&mut self, id: u32, words: i64) {
        self.slot_mut(id).length = self.length(id).wrapping_add_signed(words);
        self.total_length = self.total_length.wrapping_add_signed(words);
    }

    pub(super) fn find(&self, hash: u64, key: &[u8]) -> Option<u32> {
        let (table, part) = split(hash);
        let is_key = |&(known, id): &(u32, u32)| known == part && self.record(id).key() == key;
        self.tables[table].find(widen(part), is_key).map(|(_, id)| *id)
    }

    /// The lowest free ID, for a new key. [`Self::replace`] must follow.
    pub(super) fn allocate(&mut self, hash: u64) -> u32 {
        let id = self.free_ids.min().unwrap_or(self.count);
        if !self.free_ids.remove(id) {
            self.chunks.resize_with(id as usize / CHUNK_SLOTS + 1, Vec::new);
            self.chunks[id as usize / CHUNK_SLOTS].push(Slot::default());
        }
        self.count = self.count.checked_add(1).expect("an index has fewer than 2^32 documents");
        let (table, part) = split(hash);
        self.tables[table].insert_unique(widen(part), (part, id), |(part, _)| widen(*part));
        id
    }

    /// Returns the old record. Without a new one, the ID becomes free.
    pub(super) fn replace(&mut self, hash: u64, id: u32, record: Option<Rc<Record>>) -> Option<Rc<Record>> {
        if let Some(record) = &record {
            self.memory_bytes += record_bytes(record);
        } else {
            let (table, part) = split(hash);
            let table = &mut self.tables[table];
            table.find_entry(widen(part), |entry| entry.1 == id).expect("each ID is in its table").remove();
            if table.len() < table.capacity() / 8 {
                table.shrink_to(2 * table.len(), |(part, _)| widen(*part));
            }
            self.free_ids.insert(id);
            self.count -= 1;
        }
        let old = std::mem::replace(&mut self.slot_mut(id).record, record)?;
        self.memory_bytes = self.memory_bytes.saturating_sub(record_bytes(&old));
        Some(old)
    }

    pub(super) fn into_records(self) -> impl Iterator<Item = Rc<Record>> {
        self.chunks.into_iter().flatten().filter_map(|slot| slot.record)
    }
}
