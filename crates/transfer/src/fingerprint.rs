//! Fingerprints of keys, for comparison. They cover the logical contents, and do not depend on the server or
//! its encoding.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::LazyLock;

use quorate_data::encodings::EncodingRules;
use quorate_data::number::I64_TEXT_BYTES_MAX;
use quorate_data::rdb::module::{JsonSource, json_source};
use quorate_data::types::stream::{Group, Stream, StreamId};
use quorate_data::value::{Parts, Value};
use quorate_data::{level, rdb};
use quorate_env::wall_ms;
use serde::Deserialize;

use crate::connection::{Commands, Connection, check_reply};
use crate::losses::Loss;
use crate::postponed_ttls::{MEMBER_MS_MAX, original};

pub(crate) static RULES: LazyLock<EncodingRules> =
    LazyLock::new(|| EncodingRules::new(fastrand::u128(..).to_le_bytes(), |_| None));

const QUEUE: &str = "queue";
/// The replies to `TYPE` for JSON documents and filters.
pub(crate) const MODULE_TYPES: [&str; 3] = ["ReJSON-RL", "MBbloom--", "MBbloomCF"];

/// Decodes a `DUMP` payload.
pub(crate) fn decode(payload: &[u8]) -> Option<Value> {
    rdb::restore(payload, &RULES, level::behaviour(level::NEWEST)).ok()
}

/// Keys that expire before this time count as absent, because the two servers are not queried simultaneously
/// and their clocks differ.
pub(crate) fn expiry_horizon_ms() -> u64 {
    wall_ms() + 1000
}

/// The state of a key on one server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyState {
    Absent,
    /// The key has a type that Quorate does not support, or that `DUMP` refuses.
    Unsupported,
    Key(Fingerprint),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    kind: &'static str,
    /// The hash of the contents. The next field is the hash of the TTLs of fields or members.
    contents_hash: u64,
    member_ttls: u64,
    /// Hash of the pending IDs of a stream whose entries were deleted.
    dangling_hash: u64,
    /// `MAXLEN` and `MAXAGE` of a stream.
    retention: [u64; 2],
    /// What the decoder has dropped from a document, and the hash of the document before that.
    dropped: Option<(Loss, u64)>,
    /// The expiry time, or 0 for none.
    pub(crate) expire_at_ms: u64,
    /// False before Redis 7, which reports and replicates TTLs as relative times, and whose XCLAIM keeps the
    /// IDs of deleted entries.
    is_exact: bool,
}

impl KeyState {
    /// Returns the state that a key with this payload will have at `by_ms`.
    pub(crate) fn from_payload(payload: &[u8], expire_at_ms: u64, by_ms: u64) -> Self {
        let (expire_at_ms, mut deadlines) = (original(expire_at_ms), 0);
        if (1..=by_ms).contains(&expire_at_ms) {
            return Self::Absent;
        }
        if rdb::is_queue(payload) {
            // The payload of a queue contains nothing that depends on the cluster.
            let (contents, retention) = (hash(payload), [0; 2]);
            return Self::Key(Fingerprint {
                kind: QUEUE,
                contents_hash: contents,
                member_ttls: deadlines,
                dangling_hash: 0,
                retention,
                dropped: None,
                expire_at_ms,
                is_exact: true,
            });
        }
        let Some(mut value) = decode(payload) else { return Self::Unsupported };
        if let Some(all) = value.expirations().cloned() {
            for (ms, member) in all.iter_from(0) {
                match original(ms).min(MEMBER_MS_MAX) {
                    ms if ms > by_ms => deadlines ^= hash((ms, member)),
                    _ => _ = value.remove_member(&RULES, member),
                }
            }
            if value.member_count() == 0 {
                return Self::Absent;
            }
        }
        let config = value.as_stream().ok().and_then(Stream::extra).map(|extra| extra.config);
        Self::Key(Fingerprint {
            kind: value.info().name,
            contents_hash: contents_hash(&value),
            member_ttls: deadlines,
            dangling_hash: value.as_stream().map_or(0, dangling_hash),
            retention: config.map_or([0; 2], |config| [config.max_len, config.max_age_ms]),
            dropped: dropped(payload),
            expire_at_ms,
            is_exact: true,
        })
    }

    /// Whether the key is a JSON document or a filter.
    pub(crate) fn is_of_module(&self) -> bool {
        matches!(self, Self::Key(key) if MODULE_TYPES.contains(&key.kind))
    }

    /// Whether the key is a stream.
    pub(crate) fn is_stream(&self) -> bool {
        matches!(self, Self::Key(key) if key.kind == "stream")
    }

    /// A difference that [`Self::differs_from`] cannot see, because the decoder has dropped it. Returns the
    /// side that had more.
    pub(crate) fn hidden_difference(&self, other: &Self) -> Option<(&'static str, Loss)> {
        let (Self::Key(a), Self::Key(b)) = (self, other) else { return None };
        match (a.dropped, b.dropped) {
            (a, b) if a == b => None,
            (Some((loss, _)), _) => Some(("A", loss)),
            (None, b) => b.map(|(loss, _)| ("B", loss)),
        }
    }

    /// Removes what Redis does not support. Returns `None` if that is the whole key.
    pub(crate) fn supported(self) -> Option<Self> {
        match self {
            Self::Unsupported | Self::Key(Fingerprint { kind: QUEUE, .. }) => None,
            Self::Key(fingerprint) => Some(Self::Key(Fingerprint { retention: [0; 2], ..fingerprint })),
            Self::Absent => Some(self),
        }
    }

    /// Describes the difference of the decoded keys, if there is one. `self` is the key in A, and `other` the
    /// key in B.
    pub(crate) fn differs_from(&self, other: &Self) -> Option<String> {
        let (a, b) = match (self, other) {
            (Self::Absent, Self::Absent) => return None,
            (_, Self::Absent) => return Some("only in A".to_owned()),
            (Self::Absent, _) => return Some("only in B".to_owned()),
            (Self::Key(a), Self::Key(b)) => (a, b),
            _ => return Some("of a type that cannot be compared".to_owned()),
        };
        let deadline = |of: &Fingerprint| {
            if a.is_exact && b.is_exact { of.expire_at_ms } else { of.expire_at_ms.min(1) }
        };
        let describe = |ms: u64| if ms == 0 { "never".to_owned() } else { format!("at {ms}") };
        if a.kind != b.kind {
            Some(format!("a {} in A, a {} in B", a.kind, b.kind))
        } else if a.contents_hash != b.contents_hash
            || a.is_exact && b.is_exact && a.dangling_hash != b.dangling_hash
        {
            Some("the values differ".to_owned())
        } else if a.retention != b.retention {
            Some("MAXLEN or MAXAGE of the stream differs".to_owned())
        } else if deadline(a) != deadline(b) {
            Some(format!("expires {} in A, {} in B", describe(a.expire_at_ms), describe(b.expire_at_ms)))
        } else {
            (a.member_ttls != b.member_ttls).then(|| "deadlines of members differ".to_owned())
        }
    }
}

/// Fetches the fingerprints of keys from a server. Only one value is in memory at a time.
pub(crate) fn fetch(
    conn: &mut Connection,
    db: u64,
    keys: &[&[u8]],
    by_ms: u64,
) -> anyhow::Result<Vec<KeyState>> {
    if keys.is_empty() || !conn.has_database(db)? {
        return Ok(vec![KeyState::Absent; keys.len()]);
    }
    conn.with_retries(|client| {
        let is_exact =
            client.call(&[b"PEXPIRETIME", keys[0]])?.as_error().is_none_or(|text| !text.starts_with("ERR"));
        let mut commands = Commands::in_db(db);
        for key in keys {
            commands.push(&[if is_exact { b"PEXPIRETIME" } else { b"PTTL" }, key]);
            commands.push(&[b"DUMP", key]);
        }
        check_reply(&client.exchange(&[&commands.bytes], 1)?[0])?;
        let next = |_| {
            let replies = client.exchange(&[], 2)?;
            if replies[1]
                .as_error()
                .is_some_and(|text| text.starts_with("ERR") || text.starts_with("WRONGTYPE"))
            {
                return Ok(KeyState::Unsupported);
            }
            replies.iter().try_for_each(check_reply)?;
            let ms = replies[0].as_int().and_then(|ms| u64::try_from(ms).ok());
            let expire_at_ms = ms.map_or(0, |ms| if is_exact { ms } else { wall_ms() + ms });
            Ok(
                match replies[1]
                    .as_bytes()
                    .map(|payload| KeyState::from_payload(payload, expire_at_ms, by_ms))
                {
                    Some(KeyState::Key(fingerprint)) => {
                        KeyState::Key(Fingerprint { is_exact, ..fingerprint })
                    }
                    found => found.unwrap_or(KeyState::Absent),
                },
            )
        };
        keys.iter().map(next).collect()
    })
}

fn hash(what: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    what.hash(&mut hasher);
    hasher.finish()
}

fn dropped(payload: &[u8]) -> Option<(Loss, u64)> {
    let loss = Loss::in_payload(payload).filter(|loss| *loss != Loss::FloatWidth)?;
    let (JsonSource::Text(bytes) | JsonSource::Cbor(bytes)) = json_source(payload)?;
    Some((loss, hash(bytes)))
}

fn contents_hash(value: &Value) -> u64 {
    let mut scratch = [0; I64_TEXT_BYTES_MAX];
    match (value, value.parts()) {
        (_, Parts::String(string)) => match string.bytes(&mut scratch) {
            // A HyperLogLog caches its cardinality in bytes 8 to 15 when it is read.
            bytes if bytes.starts_with(b"HYLL") && bytes.len() > 16 => hash((&bytes[..8], &bytes[16..])),
            bytes => hash(bytes),
        },
        (Value::Hash(fields), _) => fields.iter().fold(0, |sum, pair| sum ^ hash(pair)),
        (Value::Set(set), _) => set.iter().fold(0, |sum, member| sum ^ hash(member.bytes(&mut scratch))),
        // Small sorted sets in Redis lose the sign of zero.
        (Value::SortedSet(set), _) => {
            set.iter().fold(0, |sum, (member, score)| sum ^ hash((member, (score + 0.0).to_bits())))
        }
        (Value::Stream(stream), _) => hash_stream(stream),
        (Value::Json(document), _) => hash_json(&document.to_text()),
        (Value::Bloom(filter), _) => {
            hash(rdb::dump(&Value::Bloom(Box::new(filter.normalized())), rdb::Version::default()))
        }
        (Value::Cuckoo(_), _) => hash(rdb::dump(value, rdb::Version::default())),
        (_, Parts::Collection(list)) => list.fields_from(0).fold(0, |sum, element| hash((sum, element))),
    }
}

/// Hashes a document without the order of its members, which RedisJSON changes when it deletes one.
fn hash_json(text: &[u8]) -> u64 {
    let mut parser = serde_json::Deserializer::from_slice(text);
    // The depth of a document is limited, but to one level more than the parser's default.
    parser.disable_recursion_limit();
    let Ok(mut value) = serde_json::Value::deserialize(&mut parser) else { return hash(text) };
    value.sort_all_objects();
    hash(value.to_string())
}

/// Hashes a stream without delivery times, delivery counts and consumers with no pending entries. Redis does
/// not replicate all of these.
fn hash_stream(stream: &Stream) -> u64 {
    let mut sum = hash(stream.last_id().to_bytes());
    for entry in stream.entries(StreamId::MIN, StreamId::MAX) {
        sum = entry
            .pairs()
            .fold(hash((sum, entry.id.to_bytes())), |sum, (field, value)| hash((sum, &*field, &*value)));
    }
    for group in stream.groups() {
        sum = hash((sum, group.name(), group.last_id().to_bytes()));
        for pending in group.pending_from(StreamId::MIN).filter(|pending| stream.contains(pending.id)) {
            sum = hash((sum, pending.id.to_bytes(), pending.owner.as_deref().unwrap_or_default()));
        }
    }
    sum
}

/// Hashes the pending IDs of deleted entries. Their consumers are ignored, because no command of Redis 7.2
/// can change them.
fn dangling_hash(stream: &Stream) -> u64 {
    let of_group = |group: &Group| {
        let ids =
            group.pending_from(StreamId::MIN).map(|pending| pending.id).filter(|id| !stream.contains(*id));
        ids.fold(0, |sum, id| sum ^ hash((group.name(), id.to_bytes())))
    };
    stream.groups().fold(0, |sum, group| sum ^ of_group(group))
}
