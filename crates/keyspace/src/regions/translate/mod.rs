//! Derives the effects of a command on one key, from its arguments and from the old and the new value.
//!
//! An effect says as little as possible, so that concurrent writes to other parts of the key survive. A
//! change that no translation can describe is sent as the whole new value, which always converges.
//!
//! | module | contents |
//! |---|---|
//! | `choice` | which translation a command gets |
//! | `strings`, `members`, `lists`, `streams`, `modules` | the translations for each type |
//! | `v7` | the frozen translations of cluster version 7 |

mod choice;
mod lists;
mod members;
mod modules;
mod streams;
mod strings;
mod v7;

use std::cell::Cell;

use quorate_data::encodings::EncodingRules;
use quorate_data::random::Random;
use quorate_data::small_bytes::SmallBytes;
use quorate_data::types::json::Dialect;
use quorate_data::types::list::List;
use quorate_data::types::stream::Stream;
use quorate_data::value::Value;
use quorate_inject::inject;
use smallvec::SmallVec;

use crate::command::{Change, Command, Effects, Region, Repeat};
use crate::psync::documents::JsonLines;
use crate::state::keyspace::is_past;
use crate::state::regions::effect::{CONDITIONAL, NOT_REPLAYED, Op, encode};
use crate::state::regions::recorder::Touched;
use crate::state::snapshots::contents::put_whole;
use crate::state::storage::table::Record;

use lists::ListChange;
pub(super) use modules::event_of;

/// Most whole values fit in this much.
const WHOLE_BYTES: usize = 256;

fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

fn text(number: impl itoa::Integer) -> SmallBytes {
    SmallBytes::new(itoa::Buffer::new().format(number).as_bytes())
}

/// The command that has changed keys.
pub(super) struct Cause<'a> {
    effects: &'static Effects,
    pub(super) translation: Region,
    /// It depends on what it has read (R207). Never at cluster version 7.
    pub(super) is_conditional: bool,
    /// It moves members from its first key to its second one. Never at cluster version 7.
    pub(super) is_move: bool,
    /// The flag of the cluster version that has this name.
    pub(super) evaluates_conditions: bool,
    /// The flag of the cluster version that has this name.
    pub(super) increments_before_ttl: bool,
    follows_merge_rules: bool,
    pub(super) db: usize,
    pub(super) args: &'a [&'a [u8]],
    random: Random,
    pub(super) json: JsonLines<'a>,
    /// The length of the JSON texts whose digests its effects carry.
    pub(super) hashed_bytes: Cell<usize>,
}

/// A key that a command has changed.
pub(super) struct ChangedKey<'a> {
    pub(super) old: &'a Touched,
    pub(super) new: Option<&'a Record>,
    pub(super) time_ms: u64,
    /// Several regions write it.
    pub(super) is_shared: bool,
    /// The result of [`Cause::moved_members`].
    pub(super) moved: &'a [Vec<u8>],
}

/// The effects on one key.
struct KeyEffects<'a> {
    list: &'a mut SmallVec<SmallBytes, 1>,
    scratch: &'a mut Vec<u8>,
    rules: &'a EncodingRules,
    /// The key's expiry time after the command.
    expiry_ms: u64,
    /// The next effect gets the flag [`CONDITIONAL`].
    is_conditional: bool,
    /// The command is conditional, even if the key is homed. The replay of void writes needs that for the
    /// values and the TTLs of locks.
    has_condition: bool,
    follows_merge_rules: bool,
    /// The lost-writes file repeats these effects.
    is_replayed: bool,
    /// The operation that writes a member, if that is not the usual one.
    member_op: Option<Op>,
    /// The length of the JSON texts whose digests the command's effects carry.
    hashed_bytes: &'a Cell<usize>,
}

impl<'a> Cause<'a> {
    /// `has_read`: the command follows a read in its script or transaction.
    pub(super) fn new(
        command: &'static Command,
        db: usize,
        args: &'a [&'a [u8]],
        random: Random,
        has_read: bool,
    ) -> Self {
        let (translation, is_conditional) = Region::current(&command.effects, args, has_read);

        let mut cause = Self::plain(&command.effects, translation, db, args, random);
        cause.is_conditional = is_conditional;
        cause.is_move = command.keys.len() == 2 && matches!(translation, Region::Members | Region::Ranks);
        cause.follows_merge_rules = true;
        cause
    }

    /// The cause of changes outside of commands.
    pub(super) fn none(follows_merge_rules: bool) -> Self {
        Self { follows_merge_rules, ..Self::new_v7(&Effects::VALUE, 0, &[], Random::new(0)) }
    }

    /// A cause with none of the flags.
    fn plain(
        effects: &'static Effects,
        translation: Region,
        db: usize,
        args: &'a [&'a [u8]],
        random: Random,
    ) -> Self {
        Self {
            effects,
            translation,
            is_conditional: false,
            is_move: false,
            evaluates_conditions: false,
            increments_before_ttl: false,
            follows_merge_rules: false,
            db,
            args,
            random,
            json: JsonLines::new(Dialect::Version8),
            hashed_bytes: Cell::new(0),
        }
    }

    /// Whether it is an LTRIM that other regions run on their own length. Cluster version 7 has none.
    fn is_cap(&self) -> bool {
        self.follows_merge_rules && self.effects.change == Change::Trim && !self.is_conditional
    }

    /// The keys that the command writes whatever they hold (R165).
    pub(super) fn unconditional_keys(&self) -> &'a [&'a [u8]] {
        inject!(UnchangedWriteNotSent => return &[]);

        match self.translation {
            Region::Writes(..) | Region::Bits | Region::Verbatim(Op::PfAdd) => &self.args[1..2],
            Region::List if self.is_cap() => &self.args[1..2],
            Region::BloomAdd | Region::BloomInsert => {
                inject!(KnownBloomItemNotSent => return &[]);
                &self.args[1..2]
            }
            Region::Delete => &self.args[1..],
            _ if self.is_move => &self.args[1..3],
            _ => &[],
        }
    }

    /// Whether the lost-writes file repeats the change of a key.
    fn is_replayed(
        &self,
        key: &Touched,
        new: Option<&Value>,
        is_capture_target: impl FnOnce() -> bool,
    ) -> bool {
        match new.or(key.value.as_ref()) {
            // No token of a removed region is valid.
            Some(Value::Lock(_)) => false,
            // A note has the command.
            Some(Value::Stream(_)) if self.effects.change == Change::ConfigureStream => false,
            // The target of the replay captures changes itself.
            Some(Value::Stream(_)) if self.translation == Region::Other && !key.is_replaced => {
                self.effects.lost == Repeat::Stream || !is_capture_target()
            }
            _ => true,
        }
    }

    /// Appends the effects of the command on a key to `list`, which must be empty.
    pub(super) fn translate(
        &mut self,
        key: &ChangedKey<'_>,
        is_capture_target: impl FnOnce() -> bool,
        rules: &EncodingRules,
        scratch: &mut Vec<u8>,
        list: &mut SmallVec<SmallBytes, 1>,
    ) {
        debug_assert!(list.is_empty(), "a whole value replaces all effects in the list");
        debug_assert!(
            self.follows_merge_rules || !self.is_conditional,
            "version 7 has no conditional commands"
        );

        // An expired record may still be in the table, but counts as missing.
        let old_expiry_ms = key.old.expiry_ms.filter(|ms| !is_past(*ms, key.time_ms));
        let old = key.old.value.as_ref().filter(|_| old_expiry_ms.is_some());
        let record = key.new.filter(|record| !is_past(record.expire_at_ms(), key.time_ms));
        let new = record.map(|record| &record.value);

        // A deletion that has found nothing has taken nothing.
        let has_condition = self.is_conditional && (new.is_some() || old_expiry_ms.is_some());
        let out = &mut KeyEffects {
            list,
            scratch,
            rules,
            expiry_ms: record.map_or(0, Record::expire_at_ms),
            is_conditional: has_condition && key.is_shared,
            has_condition,
            follows_merge_rules: self.follows_merge_rules,
            is_replayed: !self.follows_merge_rules || self.is_replayed(key.old, new, is_capture_target),
            member_op: if let Region::Extreme(op) = self.translation { Some(op) } else { None },
            hashed_bytes: &self.hashed_bytes,
        };

        let is_described = match (self.translation, old, new) {
            (Region::Expiry, _, Some(_)) => {
                out.ttl(old_expiry_ms);
                return;
            }
            (Region::Counter, Some(_), Some(new)) if self.increments_before_ttl => {
                // The increment runs before the effect that changes the TTL. With the new expiry time, it
                // would seem to be cut short by the old one.
                let new_expiry_ms = out.expiry_ms;
                out.expiry_ms = old_expiry_ms.unwrap_or(new_expiry_ms);
                let is_described = out.counter(self.args, old, new);
                out.expiry_ms = new_expiry_ms;
                is_described
            }
            (Region::Pick, Some(old), Some(new)) => out.picked_members(&mut self.random, old, new),
            (Region::Json(write), old, Some(new)) => {
                let line = self.json.of(write, self.args, key.old.key.as_bytes());
                out.json(line, old, new, key.is_shared, self.evaluates_conditions)
            }
            _ => self.describe(out, key, old, new),
        };
        if self.is_move
            && key.is_shared
            && let Some(new) = new
        {
            out.unchanged_members(key.moved, old, new);
        }

        if !is_described {
            out.list.clear();
            match new {
                Some(value) => out.whole(value),
                None => out.deletion(self.effects.lost == Repeat::Eviction, old_expiry_ms),
            };
        } else if new.is_some() && old_expiry_ms.is_some_and(|old_ms| old_ms != out.expiry_ms) {
            // An effect on a part of a key that exists leaves its TTL alone.
            out.ttl(old_expiry_ms);
        }
    }

    /// Writes the effects that turn `old` into `new`, apart from the TTL. Returns false if it cannot.
    fn describe(
        &self,
        out: &mut KeyEffects<'_>,
        key: &ChangedKey<'_>,
        old: Option<&Value>,
        new: Option<&Value>,
    ) -> bool {
        let args = self.args;
        let change = self.effects.change;
        let is_in_place = !key.old.is_replaced;

        match (self.translation, old, new) {
            (Region::Verbatim(op), _, Some(_)) => out.put(op, &args[2..]),
            (Region::Step, ..) => out.step(change, args),
            (Region::Bits, ..) => out.bits(change, args, new),
            (Region::Counter, _, Some(new)) => out.counter(args, old, new),

            (Region::Writes(first, step), ..) => {
                args[first..].iter().step_by(step).all(|name| out.named_member(self.effects, name, new))
            }
            (Region::Increments(op, member, by), _, Some(new)) => {
                let expiry_ms = new.expiry_of(args[member]).unwrap_or(0);
                out.put(op, &[args[member], args[by], text(expiry_ms).as_bytes()])
            }
            (Region::Members | Region::Extreme(_), ..) => out.members(args.iter().copied(), old, new),
            (Region::Ranks, ..) => out.members(key.moved.iter().map(Vec::as_slice), old, new),
            (Region::Pick, _, None) => out.members([], old, None),

            (Region::List, ..) => {
                let empty = List::new();
                let change = ListChange {
                    cause: self,
                    key: key.old.key.as_bytes(),
                    old: old.and_then(|value| value.as_list().ok()).unwrap_or(&empty),
                    new: new.and_then(|value| value.as_list().ok()).unwrap_or(&empty),
                    is_shared: key.is_shared,
                };
                if self.follows_merge_rules { change.describe(out) } else { change.describe_v7(out) }
            }

            (Region::BloomReserve | Region::BloomAdd | Region::BloomInsert, _, Some(Value::Bloom(new))) => {
                out.bloom(self.translation, args, new)
            }
            (Region::Filter(write), _, Some(_)) => out.command(args, &write.facts(args, old, new)),
            (Region::Command, _, Some(_)) => out.command(args, &[]),

            (Region::Other, Some(Value::Queue(old)), Some(Value::Queue(new))) if is_in_place => {
                out.queue(change, old, new)
            }
            (Region::Other, Some(Value::Stream(old)), Some(Value::Stream(new))) if is_in_place => {
                out.stream(self, old, new)
            }
            (Region::Other, None, Some(Value::Stream(new))) if change == Change::AddEntry => {
                out.stream(self, &Stream::new(), new)
            }
            _ => false,
        }
    }
}

/// These methods always describe their change, and return true.
impl KeyEffects<'_> {
    fn put(&mut self, op: Op, args: &[&[u8]]) -> bool {
        debug_assert!(op != Op::Invalid, "other regions could not run it");

        let mut code = op as u8;
        if self.is_conditional || (self.has_condition && matches!(op, Op::Put | Op::Ttl)) {
            code |= CONDITIONAL;
        }
        if !self.is_replayed {
            code |= NOT_REPLAYED;
        }
        self.list.push(encode(self.scratch, code, self.expiry_ms, args));
        true
    }

    fn whole(&mut self, value: &Value) -> bool {
        let mut whole = Vec::with_capacity(WHOLE_BYTES);
        put_whole(&mut whole, value);
        self.put(Op::Put, &[&whole])
    }

    /// `old_ms` is the key's old expiry time or 0, and `None` if the key did not exist.
    fn ttl(&mut self, old_ms: Option<u64>) -> bool {
        if !self.follows_merge_rules {
            return self.ttl_v7();
        }

        match old_ms {
            Some(old_ms) => self.put(Op::Ttl, &[text(old_ms).as_bytes()]),
            None => self.put(Op::Ttl, &[]),
        }
    }

    /// `old_ms` is the key's old expiry time or 0, and `None` if the key did not exist.
    fn deletion(&mut self, is_eviction: bool, old_ms: Option<u64>) -> bool {
        if !self.follows_merge_rules {
            return self.deletion_v7();
        }
        if is_eviction {
            self.is_conditional = false;
            return self.put(Op::Evict, &[]);
        }

        match old_ms {
            // The replay of a void release recognizes a newer lock by its expiry time.
            Some(old_ms @ 1..) if self.has_condition => self.put(Op::Del, &[text(old_ms).as_bytes()]),
            _ => self.put(Op::Del, &[]),
        }
    }
}
