//! Effects: what a write has done to one key, in a form that any region can run on any value.
//!
//! An effect is its operation (1 byte), the key's expiry time after the write, and byte strings as arguments.
//! The highest bits of the operation are [`CONDITIONAL`] and [`NOT_REPLAYED`]. [`Operands`] names the
//! arguments.

use std::sync::Arc;

use quorate_data::rdb::{self, Version};
use quorate_data::small_bytes::SmallBytes;
use quorate_data::types::stream::StreamId;
use quorate_data::value::Value;
use quorate_data::varint::{put_bytes, put_varint, take_bytes, take_varint};
use quorate_inject::inject;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::changeset::{Vector, number_in};
use super::operands::{Member, Operands};
use super::table::RegionId;
use crate::state::observers::events::NotifyFlags;

/// A TTL still refreshes an earlier one if its duration is longer by this much.
const REFRESH_TOLERANCE_MS: u64 = 1000;

/// Defines [`Op`] with the command and the notification class of each operation.
macro_rules! ops {
    ($($(#[$doc:meta])* $name:ident $command:literal $class:ident,)*) => {
        /// The operation of an effect. Its position is its code, so a new one goes to the end.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Op {
            $($(#[$doc])* $name,)*
        }

        const OPS: &[Row] = &[$(Row { op: Op::$name, command: $command, class: NotifyFlags::$class },)*];
    };
}

/// The properties of an operation.
struct Row {
    op: Op,
    command: &'static str,
    class: NotifyFlags,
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
    /// `HSet` to `ZIncrBy` have a member, a value or increment, and the member's expiry time.
    HSet "hset" HASH,
    SAdd "sadd" SET,
    ZAdd "zadd" SORTED_SET,
    HIncrBy "hincrby" HASH,
    HIncrByFloat "hincrbyfloat" HASH,
    ZIncrBy "zincrby" SORTED_SET,
    HDel "hdel" HASH,
    SRem "srem" SET,
    ZRem "zrem" SORTED_SET,
    /// A member, its old expiry time (empty at cluster version 7), and its new one.
    MemberTtl "hpexpireat" GENERIC,
    LPush "lpush" LIST,
    RPush "rpush" LIST,
    /// `LPop`, `RPop`, `LTrim` and `RTrim` name the elements that they have removed from that end (R164).
    /// Only cluster version 7 writes them.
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
    /// `XDel` and `XTrim` name IDs.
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
    /// `ZMax` and `ZMin` are like `ZAdd`, but only raise or lower an existing score.
    ZMax "zadd" SORTED_SET,
    ZMin "zadd" SORTED_SET,
    /// `PopFront` and `PopBack` name the elements of a pop, which are at or near that end (R164).
    PopFront "lpop" LIST,
    PopBack "rpop" LIST,
    /// `TrimFront` and `TrimBack` name the elements of a trim, which must be at that end.
    TrimFront "ltrim" LIST,
    TrimBack "ltrim" LIST,
    /// The start and the stop of an LTRIM that limits the length: `0 n` or `-n -1`.
    Cap "ltrim" LIST,
    /// The number of removed elements, negative from the back, and the element.
    LRem "lrem" LIST,
    /// LSET: the index, the new element, the old one, and the length.
    LReplace "lset" LIST,
    /// `JsonSet` to `JsonAppend` have a path and JSON texts. The first three may have more arguments for the
    /// lost-writes file: a check after NX or a change by position, or else the SHA-1 of the replaced value,
    /// which is empty for a scalar.
    JsonSet "json.set" MODULE,
    JsonDel "json.del" MODULE,
    /// Replaces anything but an object by an empty one.
    JsonObject "json.merge" MODULE,
    JsonIncrBy "json.numincrby" MODULE,
    JsonAppendText "json.strappend" MODULE,
    JsonAppend "json.arrappend" MODULE,
    /// Capacity, error rate and expansion.
    BloomReserve "bf.reserve" MODULE,
    /// Capacity, error rate, expansion, and items.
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

    /// Whether it sets or removes the TTL of a key or of a member.
    pub(crate) fn sets_ttl(self) -> bool {
        matches!(self, Self::Ttl | Self::MemberTtl)
    }

    /// Whether its first argument is a path in a JSON document.
    pub(crate) fn has_path(self) -> bool {
        use Op::*;
        matches!(self, JsonSet | JsonDel | JsonObject | JsonIncrBy | JsonAppendText | JsonAppend)
    }

    /// The name of its command, in lower case.
    pub(crate) fn name(self) -> &'static str {
        OPS[self as usize].command
    }

    /// The class of its keyspace notification.
    pub(super) fn class(self) -> NotifyFlags {
        OPS[self as usize].class
    }
}

/// The changeset of an effect.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) region: RegionId,
    /// The number of its first part.
    pub(crate) number: u64,
    /// The changesets that its region had applied when it wrote the effect.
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

pub(crate) fn stream_id(bytes: &[u8]) -> Option<StreamId> {
    bytes.try_into().ok().map(StreamId::from_bytes)
}

/// The DUMP payload of a value, if Redis has its type.
pub(crate) fn dump(value: &Value) -> Option<Vec<u8>> {
    value.info().exists_in_redis.then(|| rdb::dump(value, Version::V11))
}

impl Effect {
    pub(crate) fn op(&self) -> Op {
        let code = self.bytes.as_bytes().first().map_or(0, |code| code & !(CONDITIONAL | NOT_REPLAYED));
        OPS.get(usize::from(code)).map_or(Op::Invalid, |row| row.op)
    }

    /// Whether the write depends on what it has read (R207).
    pub(crate) fn is_conditional(&self) -> bool {
        inject!(EqualWritesUnlisted => return false);
        self.bytes.as_bytes().first().is_some_and(|code| code & CONDITIONAL != 0)
    }

    /// Whether the lost-writes file repeats it.
    pub(crate) fn is_replayed(&self) -> bool {
        self.bytes.as_bytes().first().is_some_and(|code| code & NOT_REPLAYED == 0)
    }

    /// Whether it competes with an earlier effect on the same place: it had not seen that, and does not
    /// merely repeat it.
    pub(crate) fn contests(&self, earlier: &Self) -> bool {
        !self.saw(earlier) && (self.is_conditional() || !self.repeats(earlier))
    }

    /// Whether both have the same operation, expiry time and arguments, whatever their flags are.
    fn repeats(&self, earlier: &Self) -> bool {
        match self.op() {
            op if op != earlier.op() => false,
            // Their further arguments describe what each has replaced, and may differ.
            Op::JsonSet | Op::JsonObject => {
                self.expiry_ms() == earlier.expiry_ms() && self.path_and_value() == earlier.path_and_value()
            }
            _ => self.after_code() == earlier.after_code(),
        }
    }

    fn path_and_value(&self) -> Option<(&[u8], &[u8])> {
        match Operands::decode(self.op(), &self.args()) {
            Operands::Json { path, value: Some(value), .. } => Some((path, value)),
            _ => None,
        }
    }

    /// Whether both set a TTL with the same end, or this one ends later without a duration that is over a
    /// second longer.
    pub(crate) fn refreshes(&self, earlier: &Self) -> bool {
        let expiry_of = match (self.op(), earlier.op()) {
            (Op::Ttl, Op::Ttl) => Self::expiry_ms,
            (Op::MemberTtl, Op::MemberTtl) => Self::member_expiry_ms,
            _ => return false,
        };
        let new_ms = expiry_of(self);
        let old_ms = expiry_of(earlier);
        if new_ms == old_ms {
            return true;
        }

        // 0 stands for no TTL, which is never a refresh of a TTL, nor refreshed by one.
        let ends_later = old_ms != 0 && old_ms < new_ms;
        let elapsed_ms = self.time_ms.saturating_sub(earlier.time_ms);
        ends_later && new_ms - old_ms <= elapsed_ms + REFRESH_TOLERANCE_MS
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

    /// Whether a version vector includes its changeset.
    pub(crate) fn is_in(&self, vector: &Vector) -> bool {
        number_in(vector, self.region()) >= self.origin.number
    }

    /// The key's expiry time after the write, or 0, and the arguments.
    pub(crate) fn parse(&self) -> (u64, Args<'_>) {
        let mut rest = self.after_code();
        let expiry_ms = take_varint(&mut rest).unwrap_or(0);
        (expiry_ms, std::iter::from_fn(|| take_bytes(&mut rest).ok()).collect())
    }

    fn after_code(&self) -> &[u8] {
        self.bytes.as_bytes().get(1..).unwrap_or_default()
    }

    /// The key's expiry time after the write, or 0.
    pub(crate) fn expiry_ms(&self) -> u64 {
        take_varint(&mut self.after_code()).unwrap_or(0)
    }

    /// The arguments, for [`Operands::decode`].
    pub(crate) fn args(&self) -> Args<'_> {
        let (_, args) = self.parse();
        args
    }

    /// For an effect on a member: the member's expiry time after the write, or 0.
    pub(crate) fn member_expiry_ms(&self) -> u64 {
        Member::decode(&self.args()).expiry_ms.unsigned()
    }
}
