//! Notes: what a changeset carries beside the effects on keys, from cluster version 8 on.
//!
//! A note has the place of an effect in the body, with the database [`NOTE_DB`] and an empty key.

use std::collections::BTreeMap;

use quorate_data::small_bytes::SmallBytes;
use quorate_data::tree::Tree;
use quorate_data::varint::{put_bytes, put_varint};
use serde::{Deserialize, Serialize};

use super::changeset::{from_bytes, to_bytes};
use crate::state::patterns::once_sessions::BYTES_MAX;
use crate::state::timelines::deferred_effects::DbKey;
use crate::state::timelines::fork_retries::WINDOW;

/// No cluster has this many databases.
pub(crate) const NOTE_DB: usize = 1 << 16;
/// The approximate memory of a pending result without its bytes.
const RESULT_BYTES: usize = 96;

/// An item of a changeset that is no effect on a key.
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
    /// The next effects are those of the job with this database, queue and number, or of none.
    Job(Option<(usize, Vec<u8>, u64)>),
    /// A command with its database, which the lost-writes file has in place of its effects.
    Command(usize, Vec<Vec<u8>>),
    /// This many effects before it are those of one command, script or transaction that has written a JSON
    /// document.
    Transaction(usize),
    /// From cluster version 9 on: the number of effects before it that are those of one command, script or
    /// transaction. If that has decided on data, `reads` has the keys that it has used and not written. A key
    /// in [`NOTE_DB`] stands for keys that it has read without naming them.
    Write { effects: usize, reads: Option<Vec<DbKey>> },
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
        // The database, the key and the time of an effect.
        put_varint(out, NOTE_DB as u64);
        put_bytes(out, b"");
        put_varint(out, 0);
        put_bytes(out, &to_bytes(self));
    }
}

/// The notes that a rebuild has received. They take effect with its keys, because a takeover may still make
/// them void (R208).
#[derive(Clone, Debug, Default)]
pub(crate) struct PendingNotes {
    /// Encoded, and sorted by session and sequence number.
    results: Tree<((u64, u64), SmallBytes)>,
    captures: BTreeMap<String, SmallBytes>,
    /// The approximate memory of the results.
    pub(crate) bytes: usize,
}

impl PendingNotes {
    /// Takes an encoded note. Unless it `is_new`, it has already taken effect. Of each session, one window of
    /// results stays.
    pub(crate) fn add(&mut self, bytes: &[u8], is_new: bool) {
        match from_bytes(bytes) {
            Ok(Note::Capture { name, .. }) if is_new => {
                _ = self.captures.insert(name, SmallBytes::new(bytes))
            }
            Ok(Note::Capture { name, .. }) => _ = self.captures.remove(&name),
            Ok(Note::Session { token, request: Some(Executed { n, .. }), .. }) if is_new => {
                self.add_result(token, n, bytes);
            }
            _ => {}
        }
    }

    /// Adds the result of request `n` of a session, and drops those that have left its window.
    fn add_result(&mut self, token: u64, n: u64, bytes: &[u8]) {
        let at = self.results.position(|(id, _)| *id <= (token, n));
        self.results.insert(at, ((token, n), SmallBytes::new(bytes)));
        self.bytes += RESULT_BYTES + bytes.len();

        let end = self.results.position(|((session, _), _)| *session <= token);
        let newest = self.results.get(end - 1).map_or(n, |((_, newest), _)| *newest);
        debug_assert!(newest >= n, "the results of a session are sorted");
        self.drop_results(token, |other| other.saturating_add(WINDOW) <= newest);
    }

    /// Drops the first results of a session, while `is_old` accepts their numbers.
    fn drop_results(&mut self, token: u64, is_old: impl Fn(u64) -> bool) {
        let first = self.results.position(|((session, _), _)| *session < token);
        while let Some(((session, n), note)) = self.results.get(first)
            && *session == token
            && is_old(*n)
        {
            self.bytes -= RESULT_BYTES + note.as_bytes().len();
            self.results.remove(first);
        }
    }

    /// Beyond the memory limit of sessions, drops the oldest one and returns it. The caller must end it.
    pub(crate) fn drop_excess(&mut self) -> Option<u64> {
        let ((token, _), _) = *self.results.get(0).filter(|_| self.bytes > BYTES_MAX)?;
        self.drop_results(token, |_| true);
        Some(token)
    }

    /// The encoded notes from a position on.
    pub(crate) fn iter_from(&self, at: usize) -> impl Iterator<Item = &[u8]> {
        let count = self.results.len();
        let results = self.results.range(at.min(count)..count).map(|(_, note)| note);
        results.chain(self.captures.values().skip(at.saturating_sub(count))).map(SmallBytes::as_bytes)
    }
}
