//! Digests and previews of keys and definitions. A digest covers logical contents only, so it is equal in all
//! regions and encodings.

use quorate_data::number::I64_TEXT_BYTES_MAX;
use quorate_data::rdb::{self, Version};
use quorate_data::types::stream::{Stream, StreamId};
use quorate_data::value::Value;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::state::keyspace::Keyspace;
use crate::state::timelines::footprint::Base;

/// The limits of a preview.
const SHOWN_BYTES: usize = 60;
const SHOWN_ELEMENTS: usize = 6;
const SHOWN_DOCUMENT_BYTES_MAX: usize = 4096;

pub(super) const MISSING: &str = "missing";
/// A lock has no payload. Its expiry time tells it from other locks.
pub(super) const LOCK_DIGEST: u64 = 0;

/// Hashes parts in their order.
fn chain(seed: u64, parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> u64 {
    parts.into_iter().fold(seed, |hash, part| xxh3_64_with_seed(part.as_ref(), hash))
}

/// The digest of any value but a queue, which has that of its payload. Released files depend on it.
pub(super) fn digest(value: &Value) -> u64 {
    let mut scratch = [0; I64_TEXT_BYTES_MAX];
    let kind = xxh3_64(value.info().name.as_bytes());
    let member = |name: &[u8], contents: &[u8]| chain(value.expiry_of(name).unwrap_or(0), [name, contents]);

    match value {
        Value::String(text) => chain(kind, [text.bytes(&mut scratch)]),
        Value::List(list) => chain(kind, list.iter_from(0)),
        // XOR makes the digest independent of the order of the members.
        Value::Hash(hash) => hash.iter().fold(kind, |sum, (field, text)| sum ^ member(field, text)),
        Value::Set(set) => set.iter().fold(kind, |sum, name| sum ^ member(name.bytes(&mut scratch), b"")),
        // Adding 0 removes the sign of -0.
        Value::SortedSet(set) => {
            set.iter().fold(kind, |sum, (name, score)| sum ^ member(name, &(score + 0.0).to_le_bytes()))
        }
        Value::Stream(stream) => stream_digest(kind, stream),
        Value::Json(document) => chain(kind, [document.to_text()]),
        Value::Bloom(_) | Value::Cuckoo(_) => chain(kind, [rdb::dump(value, Version::V11)]),
        Value::Lock(_) | Value::Queue(_) => LOCK_DIGEST,
    }
}

fn stream_digest(seed: u64, stream: &Stream) -> u64 {
    let mut hash = chain(seed, [stream.last_id().to_bytes()]);
    for entry in stream.entries(StreamId::MIN, StreamId::MAX) {
        hash = chain(hash, [entry.id.to_bytes()]);
        hash = entry.pairs().fold(hash, |hash, (field, text)| chain(hash, [&*field, &*text]));
    }
    for group in stream.groups() {
        hash = chain(hash, [group.name(), &group.last_id().to_bytes()]);
        hash = chain(hash, group.pending_from(StreamId::MIN).map(|pending| pending.id.to_bytes()));
    }
    hash
}

/// The start of a byte string, as printable text.
pub(super) fn shortened(bytes: &[u8]) -> String {
    let shown = &bytes[..bytes.len().min(SHOWN_BYTES)];
    format!("{}{}", shown.escape_ascii(), if shown.len() < bytes.len() { "..." } else { "" })
}

/// The size of a collection, and its first elements.
fn elements(count: usize, all: impl Iterator<Item = String>) -> String {
    let shown = Vec::from_iter(all.take(SHOWN_ELEMENTS)).join(", ");
    format!("of {count} [{shown}{}]", if count > SHOWN_ELEMENTS { ", ..." } else { "" })
}

/// The type and the start of a value, for the operator.
pub(super) fn preview(value: &Value, expiry_ms: u64) -> String {
    let mut scratch = [0; I64_TEXT_BYTES_MAX];
    let contents = match value {
        Value::String(text) => format!("\"{}\"", shortened(text.bytes(&mut scratch))),
        Value::List(list) => elements(list.len(), list.iter_from(0).map(shortened)),
        Value::Hash(hash) => elements(
            hash.len(),
            hash.iter().map(|(field, text)| format!("{}={}", shortened(field), shortened(text))),
        ),
        Value::Set(set) => elements(set.len(), set.iter().map(|name| shortened(name.bytes(&mut scratch)))),
        Value::SortedSet(set) => {
            elements(set.len(), set.iter().map(|(name, score)| format!("{}={score}", shortened(name))))
        }
        Value::Stream(stream) => format!("of {} up to {}", stream.len(), stream.last_id()),
        Value::Json(document) if document.byte_len() <= SHOWN_DOCUMENT_BYTES_MAX => {
            shortened(&document.to_text())
        }
        _ => String::new(),
    };

    let text = format!("{} {contents}", value.info().name).trim_end().to_owned();
    if expiry_ms == 0 { text } else { format!("{text}, expires at {expiry_ms}") }
}

impl Base {
    pub(super) fn of_definition(text: Option<&str>) -> Self {
        text.map_or(Self::Missing, |text| Self::Present { digest: xxh3_64(text.as_bytes()), expiry_ms: 0 })
    }
}

impl Keyspace {
    /// The base of a key that has this value and expiry time.
    pub(crate) fn base_of(&self, value: Option<&Value>, expiry_ms: u64) -> Base {
        match value {
            None => Base::Missing,
            Some(queue @ Value::Queue(_)) => {
                Base::Present { digest: xxh3_64(&self.payload_of(queue)), expiry_ms }
            }
            Some(value) => Base::Present { digest: digest(value), expiry_ms },
        }
    }

    /// The base of a key as it is now. An expired key is missing.
    pub(crate) fn current_base(&self, db: usize, key: &[u8]) -> Base {
        let record = self.live(db, self.hash(key), key);
        record.map_or(Base::Missing, |record| self.base_of(Some(&record.value), record.expire_at_ms()))
    }

    /// The [`preview`] of a key as it is now.
    pub(crate) fn preview_of(&self, db: usize, key: &[u8]) -> String {
        let record = self.live(db, self.hash(key), key);
        record.map_or_else(|| MISSING.into(), |record| preview(&record.value, record.expire_at_ms()))
    }
}
