//! The values of Redis modules: a 64-bit ID, and then tagged items up to the tag 0. The ID has the type's
//! name in 9 × 6 bits, and a version in 10 bits.

use std::borrow::Cow;

use super::reader::Reader;
use super::save::put_length;
use super::{filters, kind};
use crate::types::json::Document;
use crate::value::Value;

const END: u64 = 0;
const UNSIGNED: u64 = 2;
const DOUBLE: u64 = 4;
const BYTES: u64 = 5;

/// Every RedisJSON since 2.0 reads this version.
pub(super) const JSON_TEXT: u64 = id(b"ReJSON-RL", 3);
/// Redis 8.8 writes this version.
const JSON_CBOR: u64 = id(b"ReJSON-RL", 4);
const FILTER_VERSION: u16 = 4;
pub(super) const BLOOM: u64 = id(b"MBbloom--", FILTER_VERSION);
pub(super) const CUCKOO: u64 = id(b"MBbloomCF", FILTER_VERSION);

/// The digits of a name are those of base64url.
const fn id(mut name: &[u8], version: u16) -> u64 {
    let mut id = 0;
    while let [letter, rest @ ..] = name {
        let digit = match *letter {
            b'A'..=b'Z' => *letter - b'A',
            b'a'..=b'z' => *letter - b'a' + 26,
            b'-' => 62,
            _ => panic!("no supported name has this character"),
        };
        (id, name) = (id << 6 | digit as u64, rest);
    }
    id << 10 | version as u64
}

/// Whether `RESTORE` reads the type and the version of an ID.
pub fn is_supported(id: u64) -> bool {
    matches!(id, JSON_TEXT | JSON_CBOR | BLOOM | CUCKOO)
}

/// A JSON document as another server has written it.
pub enum JsonSource<'a> {
    /// In encoding version 3.
    Text(Cow<'a, [u8]>),
    /// In encoding version 4.
    Cbor(Cow<'a, [u8]>),
}

/// The document in a payload, before it is decoded. `None` for any other type.
pub fn json_source(payload: &[u8]) -> Option<JsonSource<'_>> {
    let mut reader = Reader::new(payload.strip_prefix(&[kind::MODULE])?, true);
    match reader.length()? {
        JSON_TEXT => take_bytes(&mut reader).map(JsonSource::Text),
        JSON_CBOR => take_bytes(&mut reader).map(JsonSource::Cbor),
        _ => None,
    }
}

/// Appends the type byte and a value.
pub(super) fn put(out: &mut Vec<u8>, id: u64, put_items: impl FnOnce(&mut Vec<u8>)) {
    out.push(kind::MODULE);
    put_length(out, id);
    put_items(out);
    put_length(out, END);
}

/// Reads what follows the type byte.
pub(super) fn take(reader: &mut Reader<'_>) -> Option<Value> {
    let value = match reader.length()? {
        JSON_TEXT => Value::Json(Document::parse(&take_bytes(reader)?).ok()?),
        JSON_CBOR => Value::Json(Document::from_cbor(&take_bytes(reader)?)?),
        BLOOM => Value::Bloom(Box::new(filters::take_bloom(reader, FILTER_VERSION)?)),
        CUCKOO => Value::Cuckoo(Box::new(filters::take_cuckoo(reader, FILTER_VERSION)?)),
        _ => return None,
    };
    (reader.length()? == END).then_some(value)
}

pub(super) fn put_unsigned(out: &mut Vec<u8>, n: u64) {
    put_length(out, UNSIGNED);
    put_length(out, n);
}

pub(super) fn put_double(out: &mut Vec<u8>, x: f64) {
    put_length(out, DOUBLE);
    out.extend_from_slice(&x.to_le_bytes());
}

pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_bytes_header(out, bytes.len());
    out.extend_from_slice(bytes);
}

/// Starts an item of `len` bytes, which follow.
pub(super) fn put_bytes_header(out: &mut Vec<u8>, len: usize) {
    put_length(out, BYTES);
    put_length(out, len as u64);
}

pub(super) fn take_unsigned(reader: &mut Reader<'_>) -> Option<u64> {
    (reader.length()? == UNSIGNED).then(|| reader.length())?
}

pub(super) fn take_double(reader: &mut Reader<'_>) -> Option<f64> {
    (reader.length()? == DOUBLE).then(|| reader.double())?
}

pub(super) fn take_bytes<'a>(reader: &mut Reader<'a>) -> Option<Cow<'a, [u8]>> {
    (reader.length()? == BYTES).then(|| reader.string())?
}
