//! Effects: what a write has done to one key, in a form that any region can run on any value.
//!
//! An effect is its operation (1 byte), the key's expiry time after the write, and byte strings as arguments.
//! The highest bits of the operation are [`CONDITIONAL`] and [`NOT_REPLAYED`].

use std::sync::Arc;

use quorate_data::encodings::EncodingRules;
use quorate_data::number::{I64_TEXT_BYTES_MAX, parse_i64};
use quorate_data::rdb::{self, Version};
use quorate_data::small_bytes::SmallBytes;
use quorate_data::types::json::path_text;
use quorate_data::types::stream::StreamId;
use quorate_data::value::Value;
use quorate_data::varint::{put_bytes, put_varint, take_bytes, take_varint};
use quorate_inject::{Bug, is_injected};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::changeset::{Vector, number_in};
use super::documents::names_of;
use super::filters::command_args;
use super::table::RegionId;
use crate::state::observers::events::NotifyFlags;
use crate::state::snapshots::contents::take_whole;

/// Defines [`Op`] with the command and the notification class of each operation.
macro_rules! ops {
    ($($(#[$doc:meta])* $name:ident $command:literal $class:ident,)*) => {
        /// The operation of an effect. Its position is its code, so a new one goes to the end.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Op {
            $($(#[$doc])* $name,)*
        }

        const OPS: &[(Op, &str, NotifyFlags)] = &[$((Op::$name, $command, NotifyFlags::$class),)*];
    };
}

ops! {
    /// Stands for an unknown code.
    Invalid "invalid" GENERIC,
    Del "del" GENERIC,
    /// The whole value, in the snapshot encoding.
    Put "restore" GENERIC,
    /// Sets or removes the TTL. From cluster version 8 on, it has the old expiry time for the lost-writes
    /// file.
    Ttl "expire" GENERIC,
    IncrBy "incrby" STRING,
    IncrByFloat "incrbyfloat" STRING,
    Append "append" STRING,
    SetRange "setrange" STRING,
    /// Bit offset, number of bits, and those bits as an `i64`.
    SetBits "setbit" STRING,
    PfAdd "pfadd" STRING,
    /// The next six have a member, a value or increment, and the member's expiry time.
    HSet "hset" HASH,
    SAdd "sadd" SET,
    ZAdd "zadd" SORTED_SET,
    HIncrBy "hincrby" HASH,
    HIncrByFloat "hincrbyfloat" HASH,
    ZIncrBy "zincrby" SORTED_SET,
    HDel "hdel" HASH,
    SRem "srem" SET,
    ZRem "zrem" SORTED_SET,
    /// A member, an empty string, and the member's expiry time.
    MemberTtl "hpexpireat" GENERIC,
    LPush "lpush" LIST,
    RPush "rpush" LIST,
    /// The next four name the elements that they have removed from that end (R164). Only cluster version 7
    /// writes them.
    LPop "lpop" LIST,
    RPop "rpop" LIST,
    LTrim "ltrim" LIST,
    RTrim "ltrim" LIST,
    /// BEFORE or AFTER, pivot, element.
    LInsert "linsert" LIST,
    /// Only cluster version 7 writes it, for homed keys.
    LSet "lset" LIST,
    /// An ID of 16 bytes, then fields and values.
    XAdd "xadd" STREAM,
    /// The next two name IDs.
    XDel "xdel" STREAM,
    XTrim "xtrim" STREAM,
    /// Last ID, entries added, highest deleted ID.
    XSetId "xsetid" STREAM,
    /// ID, producer, idempotency ID.
    XProducer "xadd" STREAM,
    /// The change of the consumer groups.
    XGroups "xgroup" STREAM,
    /// The change of a job queue and, from cluster version 8 on, its reverse for the lost-writes file.
    Queue "qset" GENERIC,
    /// Like `Del`, but no client has asked for it. It and the following ones exist from cluster version 8 on.
    Evict "del" GENERIC,
    /// The next two are like `ZAdd`, but only raise or lower an existing score.
    ZMax "zadd" SORTED_SET,
    ZMin "zadd" SORTED_SET,
    /// The next two name the elements of a pop, which are at or near that end (R164).
    PopFront "lpop" LIST,
    PopBack "rpop" LIST,
    /// The next two name the elements of a trim, which must be at that end.
    TrimFront "ltrim" LIST,
    TrimBack "ltrim" LIST,
    /// The start and the stop of an LTRIM that limits the length: `0 n` or `-n -1`.
    Cap "ltrim" LIST,
    /// The number of removed elements, negative from the back, and the element.
    LRem "lrem" LIST,
    /// LSET: the index, the new element, the old one, and the length.
    LReplace "lset" LIST,
    /// The next six have a path and JSON texts. The first three may have more arguments for the lost-writes
    /// file: a check after NX or a change by position, or else the SHA-1 of the replaced value, which is
    /// empty for a scalar.
    JsonSet "json.set" MODULE,
    JsonDel "json.del" MODULE,
    /// Replaces anything but an object by an empty one.
    JsonObject "json.merge" MODULE,
    JsonIncrBy "json.numincrby" MODULE,
    JsonAppendText "json.strappend" MODULE,
    JsonAppend "json.arrappend" MODULE,
    /// Capacity, error rate and expansion.
    BloomReserve "bf.reserve" MODULE,
    /// The same, and items.
    BloomAdd "bf.insert" MODULE,
    /// For a homed key: checks or other facts for the lost-writes file, encoded like a path, and a command
    /// without its key.
    Command "" MODULE,
}

/// The write depends on what it has read, so it conflicts with a concurrent write even if their effects are
/// equal (R207).
pub(crate) const CONDITIONAL: u8 = 0x80;
/// The lost-writes file omits the effect.
pub(crate) const NOT_REPLAYED: u8 = 0x40;
const _: () = assert!(OPS.len() <= NOT_REPLAYED as usize);

impl Op {
    /// Whether it leaves nothing of the earlier value.
    pub(crate) fn is_whole(self) -> bool {
        matches!(self, Self::Put | Self::Del | Self::Evict)
    }

    /// Whether a client has deleted a key or a member with it.
    pub(crate) fn is_deletion(self) -> bool {
        matches!(self, Self::Del | Self::HDel | Self::SRem | Self::ZRem | Self::JsonDel)
    }

    /// Whether its first argument is a path in a JSON document.
    pub(crate) fn has_path(self) -> bool {
        use Op::*;
        matches!(self, JsonSet | JsonDel | JsonObject | JsonIncrBy | JsonAppendText | JsonAppend)
    }

    /// The name of its command, in lower case.
    pub(crate) fn name(self) -> &'static str {
        OPS[self as usize].1
    }
}

/// The changeset of an effect.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) region: RegionId,
    /// The number of its first part.
    pub(crate) number: u64,
    pub(crate) seen: Vector,
}

/// An effect with its place in the order of all effects.
#[derive(Clone, Debug)]
pub(crate) struct Effect {
    pub(crate) origin: Arc<Origin>,
    pub(crate) time_ms: u64,
    pub(crate) bytes: SmallBytes,
}

/// The arguments of an effect.
pub(crate) type Args<'a> = SmallVec<&'a [u8], 4>;

/// Encodes an effect. `scratch` saves an allocation.
pub(crate) fn encode(scratch: &mut Vec<u8>, code: u8, expiry_ms: u64, args: &[&[u8]]) -> SmallBytes {
    scratch.clear();
    scratch.push(code);
    put_varint(scratch, expiry_ms);
    args.iter().for_each(|arg| put_bytes(scratch, arg));
    SmallBytes::new(scratch)
}

/// A number among the arguments; 0 if it is missing or invalid.
pub(crate) fn number(args: &[&[u8]], at: usize) -> u64 {
    args.get(at).and_then(|text| parse_i64(text)).unwrap_or(0) as u64
}

pub(crate) fn stream_id(bytes: &[u8]) -> Option<StreamId> {
    bytes.try_into().ok().map(StreamId::from_bytes)
}

/// The DUMP payload of a value, if Redis has its type.
pub(crate) fn dump(value: &Value) -> Option<Vec<u8>> {
    value.info().exists_in_redis.then(|| rdb::dump(value, Version::V11))
}

impl Effect {
    fn row(&self) -> &'static (Op, &'static str, NotifyFlags) {
        let code = self.bytes.as_bytes().first().map_or(0, |code| code & !(CONDITIONAL | NOT_REPLAYED));
        OPS.get(usize::from(code)).unwrap_or(&OPS[0])
    }

    /// See [`CONDITIONAL`].
    pub(crate) fn is_conditional(&self) -> bool {
        self.bytes.as_bytes().first().is_some_and(|code| code & CONDITIONAL != 0)
            && !is_injected(Bug::EqualWritesUnlisted)
    }

    /// Whether it competes with an earlier effect on the same place: it had not seen that, and does not
    /// merely repeat it.
    pub(crate) fn contests(&self, earlier: &Self) -> bool {
        let is_equal = || match self.op() {
            op if op != earlier.op() => false,
            // The further arguments describe what each has replaced.
            Op::JsonSet | Op::JsonObject => {
                let ((own_ms, own), (other_ms, other)) = (self.parse(), earlier.parse());
                own_ms == other_ms && own.get(..2) == other.get(..2)
            }
            _ => self.bytes.as_bytes().get(1..) == earlier.bytes.as_bytes().get(1..),
        };
        !self.saw(earlier) && (self.is_conditional() || !is_equal())
    }

    /// Whether both set a TTL with the same end, or this one ends later without a duration that is over a
    /// second longer.
    pub(crate) fn refreshes(&self, earlier: &Self) -> bool {
        let [new_ms, old_ms] = match (self.op(), earlier.op()) {
            (Op::Ttl, Op::Ttl) => [self, earlier].map(|effect| effect.parse().0),
            (Op::MemberTtl, Op::MemberTtl) => [self, earlier].map(|effect| number(&effect.parse().1, 2)),
            _ => return false,
        };
        new_ms == old_ms
            || (1..=new_ms).contains(&old_ms)
                && new_ms - old_ms <= self.time_ms.saturating_sub(earlier.time_ms) + 1000
    }

    /// See [`NOT_REPLAYED`].
    pub(crate) fn is_replayed(&self) -> bool {
        self.bytes.as_bytes().first().is_some_and(|code| code & NOT_REPLAYED == 0)
    }

    pub(crate) fn op(&self) -> Op {
        self.row().0
    }

    pub(crate) fn region(&self) -> RegionId {
        self.origin.region
    }

    /// Effects run in this order (R161). Those of one region and one millisecond keep the order of their
    /// changesets.
    pub(crate) fn order(&self) -> (u64, RegionId) {
        (self.time_ms, self.origin.region)
    }

    /// Whether the write that had this effect had seen an earlier one.
    pub(crate) fn saw(&self, earlier: &Self) -> bool {
        self.region() == earlier.region() || earlier.is_in(&self.origin.seen)
    }

    pub(crate) fn is_in(&self, vector: &Vector) -> bool {
        number_in(vector, self.region()) >= self.origin.number
    }

    /// The key's expiry time after the write, or 0, and the arguments.
    pub(crate) fn parse(&self) -> (u64, Args<'_>) {
        let mut rest = self.bytes.as_bytes().get(1..).unwrap_or_default();
        let expiry_ms = take_varint(&mut rest).unwrap_or(0);
        (expiry_ms, std::iter::from_fn(|| take_bytes(&mut rest).ok()).collect())
    }

    /// The keyspace notification that other regions publish for it, if any.
    pub(crate) fn event(&self) -> Option<(NotifyFlags, &'static str)> {
        let is_string = || {
            self.parse().1.first().and_then(|value| value.first())
                == Some(&quorate_data::collection::kind::STRING)
        };
        match *self.row() {
            (Op::Invalid | Op::XProducer | Op::XGroups | Op::Queue | Op::MemberTtl, ..) => None,
            (Op::BloomReserve | Op::BloomAdd | Op::Command, ..) => None,
            (Op::Put, ..) if is_string() => Some((NotifyFlags::STRING, "set")),
            (Op::Ttl, _, class) if self.parse().0 == 0 => Some((class, "persist")),
            (Op::ZIncrBy, _, class) => Some((class, "zincr")),
            (Op::Evict, ..) => Some((NotifyFlags::EVICTED, "evicted")),
            (_, event, class) => Some((class, event)),
        }
    }

    /// Commands that repeat the effect on a list, a string or a key. Unlike [`Self::command_line`], a server
    /// accepts all of them.
    pub(crate) fn executable_lines(&self, key: &[u8], rules: &EncodingRules) -> Vec<Vec<Vec<u8>>> {
        let count: &[u8] = match self.op() {
            Op::LPop | Op::LTrim | Op::PopFront | Op::TrimFront => b"1",
            Op::RPop | Op::RTrim | Op::PopBack | Op::TrimBack => b"-1",
            _ => return vec![self.command_line(key, rules)],
        };
        self.parse()
            .1
            .iter()
            .map(|element| [b"LREM", key, count, element].map(<[u8]>::to_vec).into())
            .collect()
    }

    /// The effect as a command line, for people. Pops and trims are followed by the elements that they have
    /// removed.
    pub(crate) fn command_line(&self, key: &[u8], rules: &EncodingRules) -> Vec<Vec<u8>> {
        let ((expiry_ms, args), (op, name, _)) = (self.parse(), *self.row());
        let (expiry, mut scratch) = (expiry_ms.to_string(), [0; I64_TEXT_BYTES_MAX]);
        let line = |name: &str, rest: &[&[u8]]| -> Vec<Vec<u8>> {
            let rest = [key].into_iter().chain(rest.iter().copied()).map(<[u8]>::to_vec);
            [name.to_ascii_uppercase().into_bytes()].into_iter().chain(rest).collect()
        };
        let id_text = |id: &&[u8]| stream_id(id).unwrap_or(StreamId::MIN).to_string().into_bytes();
        match (op, &args[..]) {
            (Op::Put, [value]) => match take_whole(value, rules) {
                Some(Value::String(text)) if expiry_ms == 0 => line("set", &[text.bytes(&mut scratch)]),
                Some(Value::String(text)) => {
                    line("set", &[text.bytes(&mut scratch), b"PXAT", expiry.as_bytes()])
                }
                value => {
                    let payload = value.as_ref().and_then(dump).unwrap_or_default();
                    line(name, &[expiry.as_bytes(), &payload, b"REPLACE", b"ABSTTL"])
                }
            },
            (Op::Del, _) => line(name, &[]),
            (Op::Ttl, _) if expiry_ms == 0 => line("persist", &[]),
            (Op::Ttl, _) => line("pexpireat", &[expiry.as_bytes()]),
            (Op::SetBits, [offset, b"1", bit]) => line(name, &[offset, bit]),
            (Op::SetBits, [offset, bits, value]) => line(
                "bitfield",
                &[b"SET", &[if *bits == b"64" { b"i" } else { b"u" }, *bits].concat(), offset, value],
            ),
            (Op::HSet | Op::HIncrBy | Op::HIncrByFloat, [field, value, _]) => line(name, &[field, value]),
            (Op::SAdd, [member, ..]) => line(name, &[member]),
            (Op::ZAdd | Op::ZIncrBy, [member, score, _]) => line(name, &[score, member]),
            (Op::ZMax, [member, score, _]) => line(name, &[b"GT", score, member]),
            (Op::ZMin, [member, score, _]) => line(name, &[b"LT", score, member]),
            (Op::LReplace, [index, element, ..]) => line(name, &[index, element]),
            (Op::MemberTtl, [member, _, b"0"]) => line("hpersist", &[b"FIELDS", b"1", member]),
            (Op::MemberTtl, [member, _, ms]) => line(name, &[ms, b"FIELDS", b"1", member]),
            (Op::XAdd | Op::XProducer, [id, rest @ ..]) => line(name, &[&[&id_text(id)[..]], rest].concat()),
            (Op::XSetId, [id, ..]) => line(name, &[&id_text(id)]),
            (Op::XDel | Op::XTrim, ids) => {
                line("xdel", &[]).into_iter().chain(ids.iter().map(id_text)).collect()
            }
            (Op::JsonDel, [path, ..]) => line(name, &[&path_text(&names_of(path))]),
            (Op::JsonSet | Op::JsonObject, [path, value, ..]) => {
                line(name, &[&path_text(&names_of(path)), value])
            }
            (_, [path, rest @ ..]) if op.has_path() => {
                line(name, &[&[&path_text(&names_of(path))[..]], rest].concat())
            }
            (Op::BloomReserve | Op::BloomAdd, args) => line(name, &command_args(op, args)),
            (Op::Command, [_, name, rest @ ..]) => line(&String::from_utf8_lossy(name), rest),
            (_, args) => line(name, args),
        }
    }
}
