//! The digests of `DEBUG DIGEST` and `DIGEST-VALUE`. They equal those of Redis for the same data, in any
//! encoding.

use quorate_data::{
    collection::Collection,
    number::{I64_TEXT_BYTES_MAX, format_f64_17g},
    types::stream::{Stream, StreamId},
    value::Value,
};
use sha1::{Digest as _, Sha1};

use crate::state::storage::table::Record;

const BYTES: usize = 20;

/// A digest in progress.
#[derive(Clone, Copy, Default)]
pub(super) struct Digest([u8; BYTES]);

impl Digest {
    /// Adds a database index, which precedes the keys of that database.
    pub(super) fn database(&mut self, db: usize) {
        self.mix(&u32::try_from(db).unwrap_or(u32::MAX).to_be_bytes());
    }

    /// Adds a key and its value. The order of keys does not matter.
    pub(super) fn record(&mut self, record: &Record) {
        let mut digest = Self::default();
        digest.mix(record.key.as_bytes());
        digest.value(record);
        self.xor(&digest.0);
    }

    /// Adds a value, and whether it has a TTL.
    pub(super) fn value(&mut self, record: &Record) {
        self.mix(&type_number(&record.value).to_be_bytes());
        let is_timed = |member: &[u8]| record.value.expiry_of(member).is_some();
        match &record.value {
            Value::String(string) => self.mix(string.bytes(&mut [0; I64_TEXT_BYTES_MAX])),
            Value::Lock(lock) => self.mix(lock.as_string().bytes(&mut [0; I64_TEXT_BYTES_MAX])),
            Value::List(list) => list.iter_from(0).for_each(|element| self.mix(element)),
            Value::Set(set) => set.fields_from(0).for_each(|member| match is_timed(&member) {
                true => self.pair(&member, b"", true),
                false => self.xor(&member),
            }),
            Value::Hash(hash) => {
                let mut fields = hash.fields_from(0);
                while let (Some(field), Some(value)) = (fields.next(), fields.next()) {
                    self.pair(&field, &value, is_timed(&field));
                }
            }
            Value::SortedSet(set) => {
                set.iter().for_each(|(member, score)| {
                    self.pair(member, format_f64_17g(score).as_bytes(), is_timed(member))
                });
            }
            Value::Stream(stream) => self.stream(stream),
            Value::Queue(queue) => queue.fields_from(0).for_each(|field| self.mix(&field)),
            Value::Json(document) => document.fields_from(0).for_each(|field| self.mix(&field)),
            Value::Bloom(filter) => filter.fields_from(0).for_each(|field| self.mix(&field)),
            Value::Cuckoo(filter) => filter.fields_from(0).for_each(|field| self.mix(&field)),
        }
        if record.expire_at_ms() != 0 {
            self.xor(b"!!expire!!");
        }
    }

    fn stream(&mut self, stream: &Stream) {
        for entry in stream.entries(StreamId::MIN, StreamId::MAX) {
            self.mix(format!("{}.{}", entry.id.ms, entry.id.seq).as_bytes());
            for (field, value) in entry.pairs() {
                self.mix(&field);
                self.mix(&value);
            }
        }
    }

    /// Adds a pair, such as a field and its value. The order of pairs does not matter.
    fn pair(&mut self, first: &[u8], second: &[u8], has_deadline: bool) {
        let mut digest = Self::default();
        digest.mix(first);
        digest.mix(second);
        if has_deadline {
            digest.xor(b"!!hexpire!!");
        }
        self.xor(&digest.0);
    }

    /// Adds bytes whose order among the inputs matters.
    fn mix(&mut self, bytes: &[u8]) {
        self.xor(bytes);
        self.0 = Sha1::digest(self.0).into();
    }

    /// Adds bytes whose order among the inputs does not matter.
    fn xor(&mut self, bytes: &[u8]) {
        let hash: [u8; BYTES] = Sha1::digest(bytes).into();
        self.0.iter_mut().zip(hash).for_each(|(byte, other)| *byte ^= other);
    }

    /// In hexadecimal.
    pub(super) fn text(&self) -> String {
        hex::encode(self.0)
    }
}

/// The object type code that Redis uses.
fn type_number(value: &Value) -> u32 {
    match value {
        Value::String(_) => 0,
        Value::List(_) => 1,
        Value::Set(_) => 2,
        Value::SortedSet(_) => 3,
        Value::Hash(_) => 4,
        Value::Json(_) | Value::Bloom(_) | Value::Cuckoo(_) => 5,
        Value::Stream(_) => 6,
        // Above the codes that Redis uses.
        Value::Lock(_) => 100,
        Value::Queue(_) => 101,
    }
}
