//! Encoding of Raft log entries, votes and messages.
//!
//! - `v5`: the stable encoding of openraft's types.
//! - `archived_entry`: an entry in the log archive.
//! - `unsupported_version`: the error for data that another version wrote.

pub(crate) mod archived_entry;
pub(crate) mod unsupported_version;
pub(crate) mod v5;

use std::fmt::Debug;
use std::io;

use bytes::Bytes;
use openraft::EntryPayload;

use crate::types::{Batch, Entry, Vote, log_id, term_of};
use unsupported_version::other_version;

/// The type of a log record. The values are part of the disk and wire formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum EntryKind {
    Blank = 0,
    Batch = 1,
    Membership = 2,
}

/// Decodes the vote stored with the log.
pub(crate) fn decode_vote(bytes: &[u8]) -> io::Result<Vote> {
    v5::decode(bytes)
        .map_err(|e| other_version(format!("the vote in the log directory cannot be decoded ({e})")))
}

/// Converts an entry to a log record. The bytes of a batch are shared, not copied.
pub(crate) fn encode_entry(entry: &Entry) -> quorate_log::Entry {
    let (kind, payload) = match &entry.payload {
        EntryPayload::Blank => (EntryKind::Blank, Bytes::new()),
        EntryPayload::Normal(batch) => (EntryKind::Batch, batch.bytes.clone()),
        EntryPayload::Membership(m) => (EntryKind::Membership, v5::encode(m)),
    };
    quorate_log::Entry { index: entry.log_id.index, term: term_of(&entry.log_id), kind: kind as u8, payload }
}

/// Converts a log record to an entry. The log has already verified its checksum.
pub(crate) fn decode_entry(record: quorate_log::Entry) -> io::Result<Entry> {
    let payload = match record.kind {
        k if k == EntryKind::Blank as u8 => EntryPayload::Blank,
        k if k == EntryKind::Batch as u8 => EntryPayload::Normal(Batch::new(record.payload)),
        k if k == EntryKind::Membership as u8 => {
            let membership = v5::decode(&record.payload);
            EntryPayload::Membership(membership.map_err(|e| {
                other_version(format!("the membership in log entry {} cannot be decoded ({e})", record.index))
            })?)
        }
        k => {
            return Err(other_version(format!(
                "log entry {} is of kind {k}, this release supports kinds up to {}",
                record.index,
                EntryKind::Membership as u8
            )));
        }
    };
    Ok(Entry { log_id: log_id(record.term, record.index), payload })
}

/// Encodes a value with postcard. Not for the hot path.
pub(crate) fn encode<T: serde::Serialize>(value: &T) -> Bytes {
    postcard::to_vec(value).expect("encoding to memory cannot fail").into()
}

/// Decodes the output of [`encode`]. The input is untrusted.
pub(crate) fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    decode_first(bytes).map(|(value, _)| value)
}

/// Like [`decode`], and also returns the remaining bytes.
pub(crate) fn decode_first<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> io::Result<(T, &[u8])> {
    let foreign = |e| invalid(format!("this version cannot decode the data: {e}"));
    postcard::take_from_bytes(bytes).map_err(foreign)
}

pub(crate) fn invalid(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}
