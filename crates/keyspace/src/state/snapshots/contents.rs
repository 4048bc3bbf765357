//! Incremental serialization of all records. Snapshots and the content digest share this encoding.

use std::borrow::Cow;
use std::collections::VecDeque;

use quorate_data::collection::{self, Collection, kind};
use quorate_data::encodings::EncodingRules;
use quorate_data::types::lock::Lock;
use quorate_data::types::string::Str;
use quorate_data::value::{Parts, Value};
use quorate_data::varint::{put_bytes, put_varint, take_array, take_bytes, take_varint};

use super::snapshot_scan::SnapshotScan;
use crate::state::keyspace::Keyspace;
use crate::state::storage::database::Database;
use crate::state::storage::table::Record;

/// A value with more bytes than this is written in chunks.
const WHOLE_BYTES_MAX: usize = 16 << 10;

/// A value with more fields than this is written in chunks, without adding up their lengths first.
const WHOLE_FIELDS_MAX: usize = 256;

/// The largest chunk of a large value.
const CHUNK_BYTES_MAX: usize = 64 << 10;

/// The number of records visited between two checks of the budget.
const STEPS: usize = 256;

/// The budget that a visited record costs, even if the scan skips it.
const STEP_BYTES: usize = 16;

/// Receives the serialized records.
pub(crate) trait Sink {
    /// A record with its whole value.
    fn record(&mut self, bytes: &[u8]);
    /// The header of a record whose value follows in chunks.
    fn begin_large(&mut self, head: &[u8]);
    /// One chunk of that value.
    fn chunk(&mut self, bytes: &[u8]);
    /// The value is complete.
    fn end_large(&mut self);
}

/// Serializes all records in slices.
#[derive(Debug)]
pub(crate) struct Contents {
    pub(crate) scan: SnapshotScan,
    /// Large values that the scan has reached and that are not fully written yet.
    large: VecDeque<LargeValue>,
    buffer: Vec<u8>,
}

/// A large value, its header, and the progress of writing it.
#[derive(Debug)]
struct LargeValue {
    head: Vec<u8>,
    value: Value,
    begun: bool,
    /// The next field to write.
    index: usize,
    /// The bytes already written of the string, or of that field including its length prefix.
    offset: usize,
    /// That field, if it is partly written and the collection had to encode it. Encoding a huge one again for
    /// each chunk would take quadratic time.
    encoded: Option<Vec<u8>>,
}

impl Contents {
    pub(crate) fn new(scan: SnapshotScan) -> Self {
        Self { scan, large: VecDeque::new(), buffer: Vec::new() }
    }

    /// Writes the old string with this hash now: its rest to `sink` if it has begun, and otherwise all of it
    /// to `aside`.
    pub(in crate::state) fn flush_string<S: Sink>(&mut self, hash: u64, sink: &mut S, aside: &mut S) {
        let is_it =
            |large: &mut LargeValue| self.scan.has_stopped_at(hash) && large.value.as_string().is_ok();
        if let Some(mut large) = self.large.pop_front_if(is_it) {
            while !large.slice(usize::MAX, &mut self.buffer, sink).1 {}
        }
        if let Some((section, record)) = self.scan.take_saved_string(hash) {
            let mut head = Vec::new();
            put_head(&mut head, section, &record);
            let mut large = LargeValue::new(head, record.value);
            while !large.slice(usize::MAX, &mut self.buffer, aside).1 {}
        }
    }

    /// Writes about `budget_bytes` more to the sink. Returns true at the end.
    pub(crate) fn slice(
        &mut self,
        databases: &[Database],
        budget_bytes: usize,
        sink: &mut impl Sink,
    ) -> bool {
        let mut left = budget_bytes.max(1);
        while left > 0 {
            if let Some(large) = self.large.front_mut() {
                let (spent, done) = large.slice(left, &mut self.buffer, sink);
                left = left.saturating_sub(spent);
                if done {
                    self.large.pop_front();
                }
                continue;
            }
            let (large, buffer) = (&mut self.large, &mut self.buffer);
            let done =
                self.scan.advance(databases, STEPS.min(left / STEP_BYTES + 1), &mut |section, record| {
                    left = left.saturating_sub(STEP_BYTES);
                    buffer.clear();
                    put_head(buffer, section, record);
                    if is_whole(&record.value) {
                        put_value(buffer, &record.value);
                        sink.record(buffer);
                        left = left.saturating_sub(buffer.len());
                    } else {
                        large.push_back(LargeValue::new(buffer.clone(), record.value.clone()));
                    }
                    left > 0 && large.is_empty()
                });
            if done && self.large.is_empty() {
                return true;
            }
            left = left.saturating_sub(STEPS);
        }
        false
    }
}

impl LargeValue {
    fn new(head: Vec<u8>, value: Value) -> Self {
        Self { head, value, begun: false, index: 0, offset: 0, encoded: None }
    }

    /// Writes one chunk of at most about `bytes_max`. Returns its length and whether it was the last.
    fn slice(&mut self, bytes_max: usize, buffer: &mut Vec<u8>, sink: &mut impl Sink) -> (usize, bool) {
        if !self.begun {
            self.begun = true;
            sink.begin_large(&self.head);
        }
        let bytes_max = bytes_max.clamp(1 << 10, CHUNK_BYTES_MAX);
        let (len, done) = match self.value.parts() {
            Parts::String(string) => {
                let mut scratch = [0; _];
                let rest = &string.bytes(&mut scratch)[self.offset..];
                let piece = &rest[..rest.len().min(bytes_max)];
                sink.chunk(piece);
                self.offset += piece.len();
                (piece.len(), piece.len() == rest.len())
            }
            Parts::Collection(collection) => {
                buffer.clear();
                (self.index, self.offset) =
                    put_fields(buffer, collection, self.index, self.offset, &mut self.encoded, bytes_max);
                sink.chunk(buffer);
                (buffer.len(), self.index == collection.field_count())
            }
        };
        if done {
            sink.end_large();
        }
        (len, done)
    }
}

/// Appends the fields of a value until `buffer` has `bytes_max`. Takes and returns the position: a field, and
/// an offset in it that includes its length prefix. `encoded` is [`LargeValue::encoded`].
fn put_fields(
    buffer: &mut Vec<u8>,
    collection: &dyn Collection,
    mut index: usize,
    mut offset: usize,
    encoded: &mut Option<Vec<u8>>,
    bytes_max: usize,
) -> (usize, usize) {
    let begun = encoded.take().map(Cow::Owned);
    let next = index + usize::from(begun.is_some());
    let later = (next < collection.field_count()).then(|| collection.fields_from(next));

    for field in begun.into_iter().chain(later.into_iter().flatten()) {
        let mut head = Vec::with_capacity(10);
        put_varint(&mut head, field.len() as u64);
        let whole = [&head[..], &field];
        for (part, begin) in whole.into_iter().zip([0, head.len()]) {
            let skip = offset.saturating_sub(begin).min(part.len());
            let rest = &part[skip..];
            let len = rest.len().min(bytes_max.saturating_sub(buffer.len()));
            buffer.extend_from_slice(&rest[..len]);
            offset += len;
        }
        if offset < head.len() + field.len() {
            if let Cow::Owned(field) = field {
                *encoded = Some(field);
            }
            return (index, offset);
        }
        (index, offset) = (index + 1, 0);
    }
    (index, offset)
}

/// Writes a record header: database, key, expiry time, version, type, layout, and length in bytes or
/// elements.
fn put_head(out: &mut Vec<u8>, db: usize, record: &Record) {
    put_varint(out, db as u64);
    put_bytes(out, record.key.as_bytes());
    put_varint(out, record.expire_at_ms());
    put_varint(out, record.version());
    put_type(out, &record.value);
}

/// Writes type, layout, and length in bytes or elements.
fn put_type(out: &mut Vec<u8>, value: &Value) {
    let (layout, len) = match value.parts() {
        Parts::String(string) => (string.layout(), string.len()),
        Parts::Collection(collection) => (collection.layout(), collection.field_count()),
    };
    out.extend([value.kind(), layout]);
    put_varint(out, len as u64);
}

/// Writes a value of any size in the snapshot encoding.
pub(crate) fn put_whole(out: &mut Vec<u8>, value: &Value) {
    put_type(out, value);
    put_value(out, value);
}

/// Decodes a value that [`put_whole`] wrote.
pub(crate) fn take_whole(mut bytes: &[u8], rules: &EncodingRules) -> Option<Value> {
    let [kind, layout] = take_array(&mut bytes).ok()?;
    let len = take_varint(&mut bytes).ok()?;
    if [kind::STRING, kind::LOCK].contains(&kind) {
        let string = Str::restore(layout, bytes.to_vec())?;
        return if kind == kind::LOCK {
            Lock::from_string(string).map(Value::Lock)
        } else {
            Some(string.into())
        };
    }
    let mut builder = collection::builder(kind, rules)?;
    for _ in 0..len {
        if !builder.push(take_bytes(&mut bytes).ok()?) {
            return None;
        }
    }
    builder.finish(layout).filter(|_| bytes.is_empty())
}

impl Keyspace {
    /// An equal value that shares no memory with this one. Two live keys that share memory take less than
    /// they do after a restart, and deleting one frees less than is counted. Where no request limit can
    /// refuse the copy, the value stays shared beyond a limit for each entry, so that no entry exhausts the
    /// memory.
    #[expect(clippy::disallowed_methods, reason = "both results have the same contents (R204)")]
    pub(crate) fn unshared(&mut self, value: Value) -> Value {
        let before = if self.copied.0 == self.index() { self.copied.1 } else { 0 };
        self.copied = (self.index(), before + value.memory_bytes());
        if self.copied.1 > COPIED_BYTES_MAX && !self.level().charges_commands {
            return value;
        }
        let mut bytes = Vec::new();
        put_whole(&mut bytes, &value);
        take_whole(&bytes, &self.settings.rules).unwrap_or(value)
    }
}

/// The most bytes that [`Keyspace::unshared`] copies in one entry, below cluster version 9.
const COPIED_BYTES_MAX: usize = 32 << 20;

fn is_whole(value: &Value) -> bool {
    match value.parts() {
        Parts::String(string) => string.len() <= WHOLE_BYTES_MAX,
        Parts::Collection(collection) => {
            collection.field_count() <= WHOLE_FIELDS_MAX
                && collection.fields_from(0).map(|field| field.len()).sum::<usize>() <= WHOLE_BYTES_MAX
        }
    }
}

fn put_value(out: &mut Vec<u8>, value: &Value) {
    match value.parts() {
        Parts::String(string) => put_string(out, string),
        Parts::Collection(collection) => {
            for field in collection.fields_from(0) {
                put_bytes(out, &field);
            }
        }
    }
}

fn put_string(out: &mut Vec<u8>, string: &Str) {
    out.extend_from_slice(string.bytes(&mut [0; _]));
}
