//! Notes: what a changeset carries beside the effects on keys, from cluster version 8 on.
//!
//! A note has the place of an effect in the body, with the database [`NOTE_DB`] and an empty key.

use quorate_data::varint::{put_bytes, put_varint};
use serde::{Deserialize, Serialize};

use super::changeset::to_bytes;

/// No cluster has this many databases.
pub(crate) const NOTE_DB: usize = 1 << 16;

/// See the module.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Note {
    /// A Pub/Sub message.
    Message { channel: Vec<u8>, text: Vec<u8>, is_sharded: bool },
    /// A ONCE session with its owner, and one of its executed requests (R208).
    Session { token: u64, owner: Option<u64>, request: Option<Executed> },
    /// The effects up to the next `Session` are those of its request.
    Request,
    /// The setting of a capture, or its end.
    Capture { name: String, value: Option<Vec<u8>> },
}

/// A ONCE request and its result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Executed {
    pub(crate) n: u64,
    pub(crate) user: u64,
    pub(crate) hash: u64,
    pub(crate) reply: Option<Box<[u8]>>,
}

impl Note {
    /// Appends it to the body of a changeset.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        [NOTE_DB as u64, 0, 0].into_iter().for_each(|number| put_varint(out, number));
        put_bytes(out, &to_bytes(self));
    }
}
