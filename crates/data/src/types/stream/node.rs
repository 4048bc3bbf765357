//! A stream node: consecutive entries in one listpack, with the same layout as in Redis.
//!
//! The node starts with the counts of live and deleted entries, the number and the names of the first entry's
//! fields, and a zero. Each entry then has:
//!
//! - flags, and its ID as a delta from the first ID;
//! - the number and the names of its fields, only if they differ from those of the first entry;
//! - its values;
//! - its number of listpack elements, for backward iteration.

use std::sync::Arc;

use quorate_memory::{Footprint, Mover, Visitor};

use super::id::StreamId;
use crate::listpack::{self, Appender, Element, Text};

const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;

/// The flags and the two parts of the ID.
const HEAD_ELEMENTS: i64 = 3;

/// The hard limit on the size of a node, regardless of the configuration.
pub(super) const BYTES_MAX: usize = 1 << 30;

/// A listpack of consecutive entries, shared between clones.
#[derive(Clone, Debug)]
pub struct Node {
    /// The id of the first entry, which may be deleted.
    first: StreamId,
    pack: Arc<Vec<u8>>,
}

/// The parsed header of a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Head<'a> {
    first: StreamId,
    pack: &'a [u8],
    /// The offset and the number of the first entry's field names.
    fields_at: usize,
    fields: usize,
    /// The offset of the first entry.
    pub(super) begin: usize,
}

/// An entry of a stream.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// The entry ID.
    pub id: StreamId,
    pack: &'a [u8],
    /// The offset of the entry in the listpack.
    at: usize,
    is_deleted: bool,
    /// Number of pairs.
    fields: usize,
    /// The offset of the node's shared field names, or `None` if the entry's names alternate with its values.
    names_at: Option<usize>,
    values_at: usize,
}

impl Node {
    /// Creates a node with one entry, given as alternating fields and values.
    pub(super) fn new(id: StreamId, pairs: &[&[u8]]) -> Self {
        /// Space for the integer elements. Most strings need 2 more bytes each, for the header and the
        /// backlen.
        const NUMBERS_BYTES: usize = 32;
        let bytes: usize = pairs.iter().map(|text| text.len() + 2).sum();
        let mut pack = listpack::new(bytes + NUMBERS_BYTES);
        let mut appender = Appender::new(&mut pack);
        let fields = pairs.len() / 2;
        appender.int(1);
        appender.int(0);
        appender.int(fields as i64);
        pairs.iter().step_by(2).for_each(|field| appender.text(field));
        appender.int(0);
        for n in [SAME_FIELDS, 0, 0] {
            appender.int(n);
        }
        pairs.iter().skip(1).step_by(2).for_each(|value| appender.text(value));
        appender.int(fields as i64 + HEAD_ELEMENTS);
        appender.finish();
        Self { first: id, pack: Arc::new(pack) }
    }

    /// Validates `pack` as a node whose IDs are relative to `first`.
    pub fn from_listpack(first: StreamId, pack: Vec<u8>) -> Option<Self> {
        listpack::validate(&pack)?;
        let node = Self { first, pack: Arc::new(pack) };
        node.is_valid().then_some(node)
    }

    /// The id of its first entry.
    pub fn first(&self) -> StreamId {
        self.first
    }

    /// The raw listpack.
    pub fn listpack(&self) -> &[u8] {
        &self.pack
    }

    /// Memory usage in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        /// The reference counts of the `Arc`, the vector, and allocator overhead for two allocations.
        const OVERHEAD_BYTES: usize = 16 + 24 + 16;
        self.pack.capacity() + OVERHEAD_BYTES
    }

    /// Number of entries that are not deleted.
    pub(super) fn len(&self) -> usize {
        self.number_at(listpack::HEADER_LEN) as usize
    }

    fn deleted(&self) -> usize {
        self.number_at(self.deleted_at()) as usize
    }

    fn deleted_at(&self) -> usize {
        listpack::next(&self.pack, listpack::HEADER_LEN)
    }

    fn number_at(&self, at: usize) -> i64 {
        listpack::get(&self.pack, at).int().expect("a valid node has an integer here")
    }

    /// Whether an entry of `bytes` bytes fits within the limits. Deleted entries count towards them.
    pub(super) fn has_room(&self, bytes: usize, bytes_max: usize, entries_max: usize) -> bool {
        let bytes_max = if bytes_max == 0 { BYTES_MAX } else { bytes_max.min(BYTES_MAX) };
        self.pack.len() + bytes < bytes_max && (entries_max == 0 || self.len() + self.deleted() < entries_max)
    }

    /// Appends an entry.
    pub(super) fn append(&mut self, id: StreamId, pairs: &[&[u8]]) {
        let len = self.len();
        let head = self.head();
        let same = head.has_fields(pairs);
        let fields = (pairs.len() / 2) as i64;
        let pack = Arc::make_mut(&mut self.pack);
        listpack::replace_int(pack, listpack::HEADER_LEN, len as i64 + 1);
        let mut appender = Appender::new(pack);
        appender.int(if same { SAME_FIELDS } else { 0 });
        appender.int(id.ms.wrapping_sub(self.first.ms) as i64);
        appender.int(id.seq.wrapping_sub(self.first.seq) as i64);
        if same {
            pairs.iter().skip(1).step_by(2).for_each(|value| appender.text(value));
            appender.int(fields + HEAD_ELEMENTS);
        } else {
            appender.int(fields);
            pairs.iter().for_each(|text| appender.text(text));
            appender.int(2 * fields + 1 + HEAD_ELEMENTS);
        }
        appender.finish();
    }

    /// Frees the spare capacity of a full node. It copies instead of shrinking, because an allocator may keep
    /// a shrunk allocation in place while half of it is in use.
    pub(super) fn seal(&mut self) {
        if self.pack.capacity() > self.pack.len() {
            self.pack = Arc::new(self.pack.to_vec());
        }
    }

    /// Marks the entries at these ascending offsets as deleted.
    pub(super) fn delete(&mut self, places: &[usize]) {
        let (len, deleted, deleted_at) = (self.len(), self.deleted(), self.deleted_at());
        let pack = Arc::make_mut(&mut self.pack);
        // Work from the back: flags that a RESTORE payload encoded with extra bytes shrink, which moves the
        // later entries.
        for &at in places.iter().rev() {
            let flags = listpack::get(pack, at).int().expect("a valid node has flags here");
            listpack::replace_int(pack, at, flags | DELETED);
        }
        listpack::replace_int(pack, deleted_at, (deleted + places.len()) as i64);
        listpack::replace_int(pack, listpack::HEADER_LEN, (len - places.len()) as i64);
    }

    /// Parses the header, which is needed to read entries.
    pub(super) fn head(&self) -> Head<'_> {
        let pack = &self.pack[..];
        let fields_count_at = listpack::next(pack, self.deleted_at());
        let fields = self.number_at(fields_count_at) as usize;
        let fields_at = listpack::next(pack, fields_count_at);
        let zero_at = skip(pack, fields_at, fields);
        Head { first: self.first, pack, fields_at, fields, begin: listpack::next(pack, zero_at) }
    }

    /// All entries, including deleted ones.
    pub(super) fn all_entries(&self) -> impl Iterator<Item = Entry<'_>> {
        let head = self.head();
        let mut at = head.begin;
        std::iter::from_fn(move || {
            let (entry, next) = head.entry_at(at)?;
            at = next;
            Some(entry)
        })
    }

    /// The id of its last entry, which may be deleted.
    pub fn last(&self) -> StreamId {
        let entry = self.head().entry_before(listpack::end(&self.pack));
        entry.map_or(self.first, |entry| entry.id)
    }

    /// Whether the elements of the listpack form a valid node.
    fn is_valid(&self) -> bool {
        let mut check = Validator { pack: &self.pack, at: listpack::HEADER_LEN };
        check.node(self.first).is_some()
    }
}

/// Returns the offset `count` elements after `at`.
fn skip(pack: &[u8], mut at: usize, count: usize) -> usize {
    for _ in 0..count {
        at = listpack::next(pack, at);
    }
    at
}

impl<'a> Head<'a> {
    /// Whether the fields are those of the first entry.
    fn has_fields(&self, pairs: &[&[u8]]) -> bool {
        let mut at = self.fields_at;
        self.fields * 2 == pairs.len()
            && pairs.iter().step_by(2).all(|field| {
                let element = listpack::get(self.pack, at);
                at = listpack::next(self.pack, at);
                element.equals(field)
            })
    }

    /// The entry at offset `at`, and the offset of the next one. `None` at the end.
    pub(super) fn entry_at(&self, at: usize) -> Option<(Entry<'a>, usize)> {
        let pack = self.pack;
        if listpack::is_end(pack, at) {
            return None;
        }
        let number = |at| listpack::get(pack, at).int().expect("a valid node has an integer here");
        let flags = number(at);
        let ms_at = listpack::next(pack, at);
        let seq_at = listpack::next(pack, ms_at);
        let mut rest_at = listpack::next(pack, seq_at);
        let ms = self.first.ms.wrapping_add(number(ms_at) as u64);
        let seq = self.first.seq.wrapping_add(number(seq_at) as u64);
        let (fields, names_at, elements) = if flags & SAME_FIELDS != 0 {
            (self.fields, Some(self.fields_at), self.fields)
        } else {
            let fields = number(rest_at) as usize;
            rest_at = listpack::next(pack, rest_at);
            (fields, None, 2 * fields)
        };
        let count_at = skip(pack, rest_at, elements);
        let is_deleted = flags & DELETED != 0;
        let id = StreamId { ms, seq };
        let entry = Entry { id, pack, at, is_deleted, fields, names_at, values_at: rest_at };
        Some((entry, listpack::next(pack, count_at)))
    }

    /// The entry that ends at offset `at`. `None` at the start.
    pub(super) fn entry_before(&self, at: usize) -> Option<Entry<'a>> {
        if at <= self.begin {
            return None;
        }
        let count_at = listpack::previous(self.pack, at);
        let count = listpack::get(self.pack, count_at).int().expect("a valid node has an integer here");
        let begin = (0..count).fold(count_at, |at, _| listpack::previous(self.pack, at));
        self.entry_at(begin).map(|(entry, _)| entry)
    }
}

impl<'a> Entry<'a> {
    /// The offset of the entry in its node.
    pub(super) fn offset(&self) -> usize {
        self.at
    }

    /// Whether the entry is a tombstone.
    pub(super) fn is_deleted(&self) -> bool {
        self.is_deleted
    }

    /// Number of its fields.
    #[must_use]
    pub fn len(&self) -> usize {
        self.fields
    }

    /// Always false: an entry has at least one field.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.fields == 0
    }

    /// Its fields and values.
    pub fn pairs(&self) -> impl Iterator<Item = (Text<'a>, Text<'a>)> + use<'a> {
        let (pack, mut names_at, mut at) = (self.pack, self.names_at, self.values_at);
        let take = |at: &mut usize| {
            let element = listpack::get(pack, *at);
            *at = listpack::next(pack, *at);
            element.text()
        };
        (0..self.fields).map(move |_| {
            let name = match &mut names_at {
                Some(names_at) => take(names_at),
                None => take(&mut at),
            };
            (name, take(&mut at))
        })
    }
}

/// Checks that a valid listpack has the structure of a node.
struct Validator<'a> {
    pack: &'a [u8],
    at: usize,
}

impl Validator<'_> {
    fn element(&mut self) -> Option<Element<'_>> {
        let at = self.at;
        if listpack::is_end(self.pack, at) {
            return None;
        }
        self.at = listpack::next(self.pack, at);
        Some(listpack::get(self.pack, at))
    }

    fn number(&mut self) -> Option<i64> {
        self.element()?.int()
    }

    /// Reads a count, which cannot exceed the size of the listpack.
    fn count(&mut self) -> Option<usize> {
        let count = usize::try_from(self.number()?).ok()?;
        (count <= self.pack.len()).then_some(count)
    }

    fn skip(&mut self, count: usize) -> Option<()> {
        for _ in 0..count {
            self.element()?;
        }
        Some(())
    }

    fn node(&mut self, first: StreamId) -> Option<()> {
        let (len, deleted, fields) = (self.count()?, self.count()?, self.count()?);
        self.skip(fields)?;
        if fields == 0 || self.number()? != 0 {
            return None;
        }
        let (mut last, mut found_deleted) = (None, 0);
        for _ in 0..len + deleted {
            let (id, is_deleted) = self.entry(first, fields)?;
            if last.map_or(id < first, |last| id <= last) {
                return None;
            }
            last = Some(id);
            found_deleted += usize::from(is_deleted);
        }
        let is_whole = last.is_some() && found_deleted == deleted && listpack::is_end(self.pack, self.at);
        is_whole.then_some(())
    }

    fn entry(&mut self, first: StreamId, first_fields: usize) -> Option<(StreamId, bool)> {
        let flags = self.number()?;
        if !(0..=DELETED | SAME_FIELDS).contains(&flags) {
            return None;
        }
        let ms = first.ms.wrapping_add(self.number()? as u64);
        let seq = first.seq.wrapping_add(self.number()? as u64);
        let elements = if flags & SAME_FIELDS != 0 {
            self.skip(first_fields)?;
            first_fields
        } else {
            let fields = self.count().filter(|&fields| fields > 0)?;
            self.skip(2 * fields)?;
            2 * fields + 1
        };
        let is_right = self.number()? == elements as i64 + HEAD_ELEMENTS;
        is_right.then_some((StreamId { ms, seq }, flags & DELETED != 0))
    }
}

impl Footprint for Node {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        visitor.buffer(&self.pack);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        self.pack.relocate(mover);
    }
}
