//! Redis's RDB serialization: the payloads of `DUMP` and `RESTORE`.
//!
//! A payload consists of a type byte, the value, the RDB version (2 bytes) and a CRC-64 of all preceding
//! bytes. The last two are little-endian. The writer uses the Redis 7.2 encoding that is closest to the
//! in-memory one. The reader accepts all encodings since Redis 2.6, except zipmaps (which Redis stopped
//! writing in 2.6) and types that Quorate does not have.
//!
//! Values with member TTLs and streams with idempotent producers are written with an RDB version that
//! supports them. Values that no Redis supports get a Quorate-specific type byte. A server that would lose
//! part of a value therefore rejects the payload.
//!
//! Payloads are untrusted client input. The reader never allocates more than the length of the payload
//! justifies.
//!
//! | module | contents |
//! |---|---|
//! | `save`, `load` | serialization and deserialization of values |
//! | `size` | rejects a large value without serializing it |
//! | `stream`, `member_ttl`, `functions` | streams, values with member TTLs, and function libraries |
//! | [`module`], `filters` | JSON documents, and Bloom and cuckoo filters |
//! | `reader`, `lzf`, `ziplist` | primitives, decompression, and the encodings before Redis 7 |
//! | [`file`](mod@file) | the framing of RDB files |

pub mod file;
mod filters;
mod functions;
mod load;
mod lzf;
pub mod module;
mod reader;
mod save;
mod size;
mod stream;
mod ziplist;

use crc::{CRC_64_REDIS, Crc, Table};

pub use self::reader::DECOMPRESSED_BYTES_MAX;
use self::reader::Reader;
use crate::encodings::EncodingRules;
use crate::level::Behaviour;
use crate::types::queue::{Owner, PortableQueue, Queue};
use crate::types::stream::Stream;
use crate::value::Value;

pub use self::functions::{dump_functions, restore_functions};
pub use self::size::may_fit;

/// An RDB version that values can be written in. Every later Redis can read it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// Redis 7.0. It has no listpack sets and no active times of stream consumers.
    V10,
    /// Redis 7.2.
    #[default]
    V11,
}

impl Version {
    /// The version with this number, if it is supported.
    pub fn from_number(number: i64) -> Option<Self> {
        [Self::V10, Self::V11].into_iter().find(|version| i64::from(version.number()) == number)
    }

    fn number(self) -> u16 {
        match self {
            Self::V10 => 10,
            Self::V11 => 11,
        }
    }
}

/// RDB versions after 11.
const REDIS_7_4: u16 = 12;
const REDIS_8_8: u16 = 14;
const REDIS_8_12: u16 = 17;
const VALKEY_9: u16 = 80;
const VALKEY_10: u16 = 82;

/// Selects the meaning of type bytes. After RDB version 11, Redis and Valkey use the same bytes for different
/// types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Family {
    Both,
    Redis,
    Valkey,
}

/// The size of the version and the checksum.
const FOOTER_LEN: usize = 10;

static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// RDB type bytes.
mod kind {
    pub(super) const STRING: u8 = 0;
    /// A plain sequence of elements.
    pub(super) const LIST: u8 = 1;
    pub(super) const SET: u8 = 2;
    /// Scores are text.
    pub(super) const SORTED_SET: u8 = 3;
    pub(super) const HASH: u8 = 4;
    /// Scores are 8-byte doubles.
    pub(super) const SORTED_SET_2: u8 = 5;
    pub(super) const MODULE: u8 = 7;
    pub(super) const LIST_ZIPLIST: u8 = 10;
    pub(super) const SET_INTSET: u8 = 11;
    pub(super) const SORTED_SET_ZIPLIST: u8 = 12;
    pub(super) const HASH_ZIPLIST: u8 = 13;
    /// The nodes are ziplists.
    pub(super) const LIST_QUICKLIST: u8 = 14;
    pub(super) const STREAM: u8 = 15;
    pub(super) const HASH_LISTPACK: u8 = 16;
    pub(super) const SORTED_SET_LISTPACK: u8 = 17;
    /// The nodes are listpacks or single large elements.
    pub(super) const LIST_QUICKLIST_2: u8 = 18;
    /// Adds the counters for the lag of consumer groups.
    pub(super) const STREAM_2: u8 = 19;
    pub(super) const SET_LISTPACK: u8 = 20;
    /// Adds the active times of consumers.
    pub(super) const STREAM_3: u8 = 21;

    /// Redis only: a hash with field TTLs, as the release candidates of 7.4 wrote it.
    pub(super) const HASH_TTL_EARLY: u8 = 22;
    pub(super) const HASH_LISTPACK_TTL_EARLY: u8 = 23;
    pub(super) const HASH_TTL: u8 = 24;
    pub(super) const HASH_LISTPACK_TTL: u8 = 25;
    /// Adds the idempotency IDs of producers.
    pub(super) const STREAM_4: u8 = 26;
    /// Adds the entries that `XNACK` has released.
    pub(super) const STREAM_5: u8 = 27;
    /// All field names, then all values.
    pub(super) const HASH_TEMPLATE_LISTPACK: u8 = 29;
    pub(super) const HASH_TEMPLATE: u8 = 31;
    pub(super) const SET_LISTPACK_TTL: u8 = 34;
    pub(super) const SET_TTL: u8 = 35;

    pub(super) const VALKEY_HASH_TTL: u8 = 22;
    pub(super) const VALKEY_SET_TTL: u8 = 24;

    /// Quorate's own types start here, far from the types and opcodes of Redis.
    pub(super) const SORTED_SET_TTL: u8 = 160;
    /// `MAXLEN` and `MAXAGE`, and then a stream as in [`STREAM_5`].
    pub(super) const STREAM_WITH_RETENTION: u8 = 161;
    pub(super) const QUEUE: u8 = 162;
}

/// The reason why a payload is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadError {
    /// The checksum is wrong, or the version is unsupported.
    Footer,
    /// The body is not a valid value.
    Format,
    /// The decoded value would exceed the memory limit for a payload.
    TooLarge,
}

impl PayloadError {
    /// The reason why `reader` failed.
    fn from_reader(reader: &Reader<'_>) -> Self {
        if reader.is_too_large() { Self::TooLarge } else { Self::Format }
    }
}

/// Serializes a value. A value with member TTLs gets a later RDB version, so that an older server rejects it
/// instead of dropping the TTLs.
pub fn dump(value: &Value, version: Version) -> Vec<u8> {
    let Some(expirations) = value.expirations() else { return dump_without_ttls(value, version) };
    let mut out = Vec::new();
    let version = member_ttl::put(&mut out, value, expirations);
    put_numbered_footer(&mut out, version);
    out
}

/// Serializes a value in exactly `version`, dropping any member TTLs.
pub fn dump_without_ttls(value: &Value, version: Version) -> Vec<u8> {
    let mut out = Vec::new();
    save::put_value(&mut out, value, version);
    put_footer(&mut out, version);
    out
}

/// Serializes a stream with its settings and the producers that it recognizes at `now_ms`. The payload has
/// `version` if the stream has neither.
pub fn dump_stream(stream: &Stream, version: Version, now_ms: u64) -> Vec<u8> {
    let mut out = Vec::new();
    let version = stream::put_lossless(&mut out, stream, version, now_ms);
    put_numbered_footer(&mut out, version);
    out
}

/// Serializes a job queue. `name_of` maps a user number to the user's name.
pub fn dump_queue<'a>(queue: &Queue, name_of: impl Fn(u64) -> Owner<'a>) -> Vec<u8> {
    let mut out = vec![kind::QUEUE];
    queue.put_portable(&mut out, name_of);
    put_numbered_footer(&mut out, REDIS_8_12);
    out
}

/// Whether the type byte of a payload is that of a job queue. [`restore`] rejects such a payload, and
/// [`restore_queue`] reads it.
pub fn is_queue(payload: &[u8]) -> bool {
    payload.first() == Some(&kind::QUEUE)
}

/// Names the servers that can read a payload, as a hint to add when a server has rejected it. `None` if Redis
/// 7.2 and later can.
pub fn requirement(payload: &[u8]) -> Option<&'static str> {
    Some(match *payload.first()? {
        kind::HASH_TTL => "a hash with field TTLs requires Redis 7.4 or Quorate",
        kind::SET_TTL | kind::SORTED_SET_TTL => "a set or sorted set with member TTLs requires Quorate",
        kind::STREAM_5 => "a stream with IDMP producers or settings requires Redis 8.8 or Quorate",
        kind::STREAM_WITH_RETENTION => "a stream with MAXLEN or MAXAGE requires Quorate at level 7",
        kind::MODULE => "a JSON document or a filter requires its Redis module, or Quorate at level 8",
        kind::QUEUE => "a queue requires Quorate at level 7",
        _ => return None,
    })
}

/// Splits the payload of a stream with `MAXLEN` or `MAXAGE` into a payload that cluster version 6 accepts,
/// and these two settings.
pub fn split_retention(payload: &[u8]) -> Option<(Vec<u8>, [u64; 2])> {
    let body = payload.strip_prefix(&[kind::STREAM_WITH_RETENTION])?;
    let mut reader = Reader::new(&body[..body.len().checked_sub(FOOTER_LEN)?], true);
    let retention = [reader.length()?, reader.length()?];
    Some((file::payload(kind::STREAM_5, reader.rest(), REDIS_8_8), retention))
}

fn put_footer(out: &mut Vec<u8>, version: Version) {
    put_numbered_footer(out, version.number());
}

fn put_numbered_footer(out: &mut Vec<u8>, version: u16) {
    out.extend_from_slice(&version.to_le_bytes());
    let crc = CRC.checksum(out);
    out.extend_from_slice(&crc.to_le_bytes());
}

/// Deserializes a payload. `rules` selects the in-memory encoding.
pub fn restore(payload: &[u8], rules: &EncodingRules, level: &Behaviour) -> Result<Value, PayloadError> {
    let (value, family) = check_footer(payload, rules.skips_checksums, level).ok_or(PayloadError::Footer)?;
    let mut reader = Reader::new(value, level.limits_decompression).within(rules.unpacked_bytes_max);
    load::take_value(&mut reader, rules, family, level).ok_or_else(|| PayloadError::from_reader(&reader))
}

/// Deserializes the payload of a job queue.
pub fn restore_queue<'a>(
    payload: &'a [u8],
    rules: &EncodingRules,
    level: &Behaviour,
) -> Result<PortableQueue<'a>, PayloadError> {
    match check_footer(payload, rules.skips_checksums, level).ok_or(PayloadError::Footer)? {
        ([kind::QUEUE, body @ ..], Family::Redis) if level.dumps_every_type => {
            PortableQueue::decode(body, level)
        }
        _ => Err(PayloadError::Format),
    }
}

/// The serialized size of a value, without the type byte and the footer.
pub fn serialized_len(value: &Value) -> usize {
    let mut out = Vec::new();
    save::put_value(&mut out, value, Version::default());
    out.len() - 1
}

/// Like [`serialized_len`], for an existing payload.
pub fn value_len(payload: &[u8]) -> usize {
    payload.len().saturating_sub(1 + FOOTER_LEN)
}

/// Verifies the version and the checksum, and returns the bytes before the footer.
fn check_footer<'a>(
    payload: &'a [u8],
    skips_checksum: bool,
    level: &Behaviour,
) -> Option<(&'a [u8], Family)> {
    let begin = payload.len().checked_sub(FOOTER_LEN)?;
    let (body, crc) = payload.split_last_chunk()?;
    let version = u16::from_le_bytes([payload[begin], payload[begin + 1]]);
    let is_valid = || skips_checksum || CRC.checksum(body) == u64::from_le_bytes(*crc);
    let family = match version {
        ..REDIS_7_4 => Family::Both,
        REDIS_7_4..=REDIS_8_12 if level.follows_later_redis => Family::Redis,
        VALKEY_9..=VALKEY_10 if level.follows_later_redis => Family::Valkey,
        _ => return None,
    };
    is_valid().then(|| (&payload[..begin], family))
}

pub(crate) mod member_ttl;
#[cfg(test)]
mod tests;
