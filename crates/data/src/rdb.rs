//! Values in Redis's serialization: what `DUMP` answers and `RESTORE` takes.
//!
//! A payload is a byte that says what follows, the value, the version of the format (2 bytes) and a CRC-64 over all of
//! that, little-endian. Values are written in the encodings of Redis 7.2 that are closest to how they are kept here. All
//! encodings since Redis 2.6 are read, apart from zipmaps (which no Redis since 2.6 writes), modules, and types that are not here.
//! A value whose members have TTLs, and a stream with idempotent producers, are written in a version of Redis that has such values.
//! What no Redis has is written with a type of Quorate's own. A server that would lose a part of the value therefore refuses it.
//!
//! Payloads come from clients: nothing in one is trusted, and nothing is allocated that its length does not justify.

pub mod file;
mod functions;
mod load;
mod lzf;
mod reader;
mod save;
mod stream;
mod timed;
mod ziplist;

use crc::{CRC_64_REDIS, Crc, Table};

pub use self::functions::{dump_functions, restore_functions};
use self::reader::Reader;
use crate::{
    level::Behaviour,
    rules::Rules,
    types::{
        queue::{Owner, PortableQueue, Queue},
        stream::Stream,
    },
    value::Value,
};

/// A version of the format that values are written in. Every later one reads it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// Redis 7.0's: no packed sets, and no times at which consumers of streams were active.
    V10,
    /// Redis 7.2's.
    #[default]
    V11,
}

impl Version {
    /// The version of this number.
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

/// Later versions of the format.
const REDIS_7_4: u16 = 12;
const REDIS_8_8: u16 = 14;
const REDIS_8_12: u16 = 17;
const VALKEY_9: u16 = 80;
const VALKEY_10: u16 = 82;

/// Whose numbers say the type: behind version 11, the same one means different things.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Family {
    Both,
    Redis,
    Valkey,
}

/// Version and checksum.
const FOOTER_LEN: usize = 10;

static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// What the first byte says.
mod kind {
    pub(super) const STRING: u8 = 0;
    /// Elements one by one.
    pub(super) const LIST: u8 = 1;
    pub(super) const SET: u8 = 2;
    /// Scores as text.
    pub(super) const SORTED_SET: u8 = 3;
    pub(super) const HASH: u8 = 4;
    /// Scores as 8 bytes.
    pub(super) const SORTED_SET_2: u8 = 5;
    pub(super) const LIST_ZIPLIST: u8 = 10;
    pub(super) const SET_INTSET: u8 = 11;
    pub(super) const SORTED_SET_ZIPLIST: u8 = 12;
    pub(super) const HASH_ZIPLIST: u8 = 13;
    /// Ziplists.
    pub(super) const LIST_QUICKLIST: u8 = 14;
    pub(super) const STREAM: u8 = 15;
    pub(super) const HASH_LISTPACK: u8 = 16;
    pub(super) const SORTED_SET_LISTPACK: u8 = 17;
    /// Listpacks and long elements.
    pub(super) const LIST_QUICKLIST_2: u8 = 18;
    /// With what tells how far groups have got.
    pub(super) const STREAM_2: u8 = 19;
    pub(super) const SET_LISTPACK: u8 = 20;
    /// With the times at which consumers were active.
    pub(super) const STREAM_3: u8 = 21;

    /// Of Redis: with deadlines of fields, as its candidates for 7.4 wrote them.
    pub(super) const HASH_TIMED_EARLY: u8 = 22;
    pub(super) const HASH_LISTPACK_TIMED_EARLY: u8 = 23;
    pub(super) const HASH_TIMED: u8 = 24;
    pub(super) const HASH_LISTPACK_TIMED: u8 = 25;
    /// With the numbers of producers.
    pub(super) const STREAM_4: u8 = 26;
    /// With entries that were given back.
    pub(super) const STREAM_5: u8 = 27;
    /// All fields, then all values.
    pub(super) const HASH_TEMPLATE_LISTPACK: u8 = 29;
    pub(super) const HASH_TEMPLATE: u8 = 31;
    pub(super) const SET_LISTPACK_TIMED: u8 = 34;
    pub(super) const SET_TIMED: u8 = 35;

    pub(super) const VALKEY_HASH_TIMED: u8 = 22;
    pub(super) const VALKEY_SET_TIMED: u8 = 24;

    /// Quorate's own, far from the types and the opcodes of Redis.
    pub(super) const SORTED_SET_TIMED: u8 = 160;
    /// `MAXLEN` and `MAXAGE`, and then a stream as in [`STREAM_5`].
    pub(super) const STREAM_WITH_RETENTION: u8 = 161;
    pub(super) const QUEUE: u8 = 162;
}

/// Why a payload is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// It is damaged, or of a later version.
    Footer,
    /// It holds no value.
    Format,
    /// It is packed, and would take more memory than a value may.
    TooLarge,
}

impl Refused {
    /// Why a reader gave nothing.
    fn by(reader: &Reader<'_>) -> Self {
        if reader.is_too_large() { Self::TooLarge } else { Self::Format }
    }
}

/// A value as a payload: of a later version if its members have deadlines, for it is better refused than taken without them.
pub fn dump(value: &Value, version: Version) -> Vec<u8> {
    let Some(deadlines) = value.deadlines() else { return dump_without_deadlines(value, version) };
    let mut out = Vec::new();
    let version = timed::put(&mut out, value, deadlines);
    put_numbered_footer(&mut out, version);
    out
}

/// A value as a payload of exactly this version.
pub fn dump_without_deadlines(value: &Value, version: Version) -> Vec<u8> {
    let mut out = Vec::new();
    save::put_value(&mut out, value, version);
    put_footer(&mut out, version);
    out
}

/// A stream as a payload, with its settings and the producers that it recognizes at `now_ms`. The payload has `version` if the stream
/// has neither.
pub fn dump_stream(stream: &Stream, version: Version, now_ms: u64) -> Vec<u8> {
    let mut out = Vec::new();
    let version = stream::put_whole(&mut out, stream, version, now_ms);
    put_numbered_footer(&mut out, version);
    out
}

/// A queue as a payload. `name_of` returns the name of the user with a number.
pub fn dump_queue<'a>(queue: &Queue, name_of: impl Fn(u64) -> Owner<'a>) -> Vec<u8> {
    let mut out = vec![kind::QUEUE];
    queue.put_portable(&mut out, name_of);
    put_numbered_footer(&mut out, REDIS_8_12);
    out
}

/// Whether a payload claims to hold a queue. [`restore`] refuses such a payload, and [`restore_queue`] reads it.
pub fn is_queue(payload: &[u8]) -> bool {
    payload.first() == Some(&kind::QUEUE)
}

/// Which servers read a payload, as a hint for the error of a server that has refused it. `None`: every server from Redis 7.2 on.
pub fn requirement(payload: &[u8]) -> Option<&'static str> {
    Some(match *payload.first()? {
        kind::HASH_TIMED => "a hash with field TTLs requires Redis 7.4 or Quorate",
        kind::SET_TIMED | kind::SORTED_SET_TIMED => "a set or sorted set with member TTLs requires Quorate",
        kind::STREAM_5 => "a stream with IDMP producers or settings requires Redis 8.8 or Quorate",
        kind::STREAM_WITH_RETENTION => "a stream with MAXLEN or MAXAGE requires Quorate at level 7",
        kind::QUEUE => "a queue requires Quorate at level 7",
        _ => return None,
    })
}

/// Splits the payload of a stream with `MAXLEN` or `MAXAGE` into a payload that level 6 reads, and these two settings.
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

/// The value of a payload, kept as the rules say.
pub fn restore(payload: &[u8], rules: &Rules, level: &Behaviour) -> Result<Value, Refused> {
    let (value, family) = check_footer(payload, rules.skips_checksums, level).ok_or(Refused::Footer)?;
    let mut reader = Reader::new(value, level.limits_unpacking);
    load::take_value(&mut reader, rules, family, level).ok_or_else(|| Refused::by(&reader))
}

/// The queue of a payload.
pub fn restore_queue<'a>(
    payload: &'a [u8],
    rules: &Rules,
    level: &Behaviour,
) -> Result<PortableQueue<'a>, Refused> {
    match check_footer(payload, rules.skips_checksums, level).ok_or(Refused::Footer)? {
        ([kind::QUEUE, body @ ..], Family::Redis) if level.dumps_every_type => PortableQueue::decode(body),
        _ => Err(Refused::Format),
    }
}

/// Bytes of a value in a payload, without what stands around it.
pub fn serialized_len(value: &Value) -> usize {
    let mut out = Vec::new();
    save::put_value(&mut out, value, Version::default());
    out.len() - 1
}

/// The same for a value that is a payload already.
pub fn value_len(payload: &[u8]) -> usize {
    payload.len().saturating_sub(1 + FOOTER_LEN)
}

/// What stands before a footer that fits it.
fn check_footer<'a>(
    payload: &'a [u8],
    skips_checksum: bool,
    level: &Behaviour,
) -> Option<(&'a [u8], Family)> {
    let begin = payload.len().checked_sub(FOOTER_LEN)?;
    let (body, crc) = payload.split_last_chunk()?;
    let version = u16::from_le_bytes([payload[begin], payload[begin + 1]]);
    let is_sound = || skips_checksum || CRC.checksum(body) == u64::from_le_bytes(*crc);
    let family = match version {
        ..REDIS_7_4 => Family::Both,
        REDIS_7_4..=REDIS_8_12 if level.follows_later_redis => Family::Redis,
        VALKEY_9..=VALKEY_10 if level.follows_later_redis => Family::Valkey,
        _ => return None,
    };
    is_sound().then(|| (&payload[..begin], family))
}

#[cfg(test)]
mod tests;
