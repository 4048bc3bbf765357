//! [`Copies`]: the memory that a workspace takes for keys that its request does not name. A short request can
//! find any number of those.
//!
//! Only the gateway node has the copies, and it refuses a request before anything is committed. So the
//! charges may differ between nodes.

use quorate_data::error::CommandError;
use quorate_data::value::Value;

use crate::state::keyspace::Keyspace;
use crate::state::storage::table::Record;

/// The error of a request whose copies exceed their limit.
pub const COPIES_TOO_LARGE: CommandError = CommandError::fixed(
    "OOM the transaction was not applied: it must copy more keys across shards than request-memory-max \
     allows. Split it, and send KEYS, SCAN, DBSIZE, RANDOMKEY and INFO on their own",
);

/// The least memory of a key in a workspace: one record from which each run starts, and one in the table.
pub const COPIED_KEY_BYTES: u64 = 192;
/// The memory of a key name in the sets of locked, loaded and missing keys, without its bytes.
const NAME_BYTES: u64 = 128;
/// A clone copies a string up to this length, and shares a longer one.
const UNSHARED_STRING_BYTES_MAX: usize = 256;
/// The most that a clone copies of a list.
const UNSHARED_LIST_BYTES_MAX: usize = 512;
/// What a clone copies of a value whose elements it shares.
const HEAD_BYTES: usize = 256;

/// The charges of one transaction, and their limit.
#[derive(Debug)]
pub(crate) struct Copies {
    bytes: u64,
    pub(crate) bytes_max: u64,
}

impl Default for Copies {
    fn default() -> Self {
        Self { bytes: 0, bytes_max: u64::MAX }
    }
}

impl Copies {
    pub(crate) fn charge(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    /// Whether these further bytes are within the limit.
    pub(crate) fn has_room(&self, bytes: u64) -> bool {
        self.bytes + bytes <= self.bytes_max
    }

    pub(crate) fn is_exceeded(&self) -> bool {
        !self.has_room(0)
    }
}

/// The charge for the name of a key, whether the key exists or not.
pub(crate) fn name_bytes(key: &[u8]) -> u64 {
    NAME_BYTES + 3 * key.len() as u64
}

/// The charge for loading a record. What the clone shares is in a hosted shard, or was charged when it was
/// [fetched](Keyspace::fetched_bytes).
#[expect(clippy::disallowed_methods, reason = "only the gateway node decides whether its copies fit")]
pub(crate) fn record_bytes(record: &Record) -> u64 {
    let cloned = match &record.value {
        value if value.is_compact() => value.memory_bytes(),
        Value::String(string) if string.len() <= UNSHARED_STRING_BYTES_MAX => string.memory_bytes(),
        Value::String(_) | Value::Lock(_) | Value::Json(_) => 0,
        Value::List(list) => list.memory_bytes().min(UNSHARED_LIST_BYTES_MAX),
        _ => HEAD_BYTES,
    };
    COPIED_KEY_BYTES + 2 * (record.key.heap_bytes() + cloned) as u64
}

impl Keyspace {
    /// The memory outside the keys that one request may take on this node now, whatever `maxmemory` is.
    #[must_use]
    pub fn host_allowance(&self) -> u64 {
        self.read_limits().host_bytes
    }

    /// The memory of the keys of a remote read, as its limit counts it.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "only the gateway node decides whether its copies fit")]
    pub fn fetched_bytes(&self) -> u64 {
        let records = self.databases.iter().flat_map(|database| database.table.iter_from(0));
        records.map(|(_, record)| record.memory_bytes() as u64).sum()
    }
}
