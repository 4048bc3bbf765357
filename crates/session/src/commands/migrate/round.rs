//! A round of MIGRATE: a batch of keys that are read and sent together.

use std::collections::VecDeque;
use std::ops::Range;

use super::Key;
use crate::node::call::CallReply;

/// The keys of one round, with their serialized values.
pub(super) struct Round {
    /// The version of the state at which all keys were read.
    pub(super) version: u64,
    /// The RDB version of the payloads.
    pub(super) rdb_version: u16,
    pub(super) items: Vec<Item>,
    answer: CallReply,
}

/// A key and the location of its payload.
pub(super) struct Item {
    pub(super) key: Key,
    /// The remaining TTL; 0 for none.
    pub(super) ttl_ms: u64,
    payload: Range<usize>,
}

impl Round {
    /// Takes as many keys from the front of `keys` as the reply to `\0extract` covers. Missing keys are
    /// returned separately.
    pub(super) fn new(
        answer: CallReply,
        rdb_version: u16,
        keys: &mut VecDeque<Key>,
        now_ms: u64,
    ) -> (Self, Vec<Key>) {
        let mut reader = Reader { bytes: &answer.bytes, at: 0 };
        let (mut items, mut missing) = (Vec::new(), Vec::new());
        reader.number(b'*');
        let version = reader.number(b':') as u64;
        for _ in 0..reader.number(b'*') {
            let mut key = keys.pop_front().expect("the reply has no more keys than the request");
            if reader.is_null() {
                missing.push(key);
                continue;
            }
            reader.number(b'*');
            key.expire_at_ms = reader.number(b':') as u64;
            let payload = reader.string();
            if key.has_expired(now_ms) {
                // The key had not yet expired by the leader's clock.
                missing.push(key);
                continue;
            }
            key.sent += 1;
            items.push(Item { ttl_ms: key.expire_at_ms.saturating_sub(now_ms), key, payload });
        }
        (Self { version, rdb_version, items, answer }, missing)
    }

    pub(super) fn payload(&self, item: &Item) -> &[u8] {
        &self.answer.bytes[item.payload.clone()]
    }
}

/// Parses a RESP reply that this node has produced itself.
struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl Reader<'_> {
    /// Reads the number on a line that starts with `kind`.
    fn number(&mut self, kind: u8) -> i64 {
        let line = &self.bytes[self.at..];
        let end = line.iter().position(|&b| b == b'\r').expect("a line ends");
        assert_eq!(line[0], kind, "an internal reply has a known shape");
        self.at += end + 2;
        quorate_resp::parse_integer(&line[1..end]).expect("a number")
    }

    fn is_null(&mut self) -> bool {
        const NULL: &[u8] = b"$-1\r\n";
        let is_null = self.bytes[self.at..].starts_with(NULL);
        self.at += if is_null { NULL.len() } else { 0 };
        is_null
    }

    /// Reads a bulk string and returns its range.
    fn string(&mut self) -> Range<usize> {
        let length = self.number(b'$') as usize;
        let begin = self.at;
        self.at += length + 2;
        begin..begin + length
    }
}
