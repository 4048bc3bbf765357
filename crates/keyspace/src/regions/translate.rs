//! Derives the effects of a command on one key, from its arguments and from the old and the new value.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::BTreeSet;

use quorate_data::encodings::EncodingRules;
use quorate_data::number::{I64_TEXT_BYTES_MAX, format_f64, increment_by_float, parse_i64};
use quorate_data::random::Random;
use quorate_data::small_bytes::SmallBytes;
use quorate_data::types::json::Dialect;
use quorate_data::types::list::{End, List};
use quorate_data::types::sample::sample;
use quorate_data::types::stream::{Stream, StreamId};
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};
use smallvec::SmallVec;

use crate::command::types::bitmaps::field::written_bits;
use crate::command::{Change, Effects, Merge, Region, Repeat, score_options};
use crate::psync::documents::JsonLines;
use crate::psync::translate::removed_range;
use crate::state::keyspace::is_past;
use crate::state::regions::effect::{CONDITIONAL, NOT_REPLAYED, Op, encode};
use crate::state::regions::lists;
use crate::state::regions::recorder::Touched;
use crate::state::snapshots::contents::put_whole;
use crate::state::storage::table::Record;

fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

/// Most whole values fit in this much.
const WHOLE_BYTES: usize = 256;

/// The options with which a write depends on the old value.
const CONDITIONS: [&[u8]; 12] =
    [b"NX", b"XX", b"GT", b"LT", b"GET", b"FNX", b"FXX", b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE", b"IFTOKEN"];

/// The start and the stop of an LTRIM that only limits the length of a list.
fn is_cap(args: &[&[u8]]) -> bool {
    matches!([args[2], args[3]].map(parse_i64), [Some(0), Some(0..)] | [Some(..0), Some(-1)])
}

impl Region {
    /// That of a command at cluster version 7.
    pub(crate) fn released(effects: &Effects, args: &[&[u8]]) -> Self {
        if effects.change != Change::SetScores {
            return if matches!(effects.region, Self::Counted(_) | Self::Positions) {
                Self::Members
            } else {
                effects.region
            };
        }
        let options = score_options(args);
        match options.iter().find(|option| !is(option, "ch")) {
            None => Self::Writes(options.len() + 3, 2),
            _ if options.iter().any(|option| is(option, "incr")) => {
                Self::Increments(Op::ZIncrBy, args.len() - 1, args.len() - 2)
            }
            _ => effects.region,
        }
    }

    /// That of a command with these arguments, and whether its effects are conditional. `has_read`: it
    /// follows a read in its script or transaction.
    fn current(effects: &Effects, args: &[&[u8]], has_read: bool) -> (Self, bool) {
        let has_condition = || effects.option_at(args, |word| CONDITIONS.contains(&word)).is_some();
        let is_conditional = match effects.merge {
            Merge::Conditional => true,
            Merge::Overwrites if effects.region == Self::Ranks => false,
            Merge::Overwrites => has_read || has_condition(),
            _ => effects.change == Change::Trim && (has_read || !is_cap(args)),
        };
        // ZADD and GEOADD have their options before their members.
        let has = |name| score_options(args).iter().any(|option| is(option, name));
        match Self::released(effects, args) {
            Self::Members if effects.change == Change::SetScores && !has("nx") && !has("xx") => {
                (Self::Extreme(if has("gt") { Op::ZMax } else { Op::ZMin }), false)
            }
            Self::Members if effects.change == Change::SetScores => (Self::Members, true),
            Self::Members if effects.region == Self::Positions => match has("nx") || has("xx") {
                true => (Self::Members, true),
                false => (Self::Writes(score_options(args).len() + 4, 3), is_conditional),
            },
            Self::Members if let (Self::Counted(step), false) = (effects.region, has_condition()) => {
                let keyword = args.iter().skip(2).position(|word| is(word, "fields") || is(word, "members"));
                let counted = keyword.and_then(|at| Some((at + 4, parse_i64(args.get(at + 3)?)?)));
                // Options may follow the members.
                let last = counted
                    .filter(|(first, count)| args.len() - first == step.saturating_mul(*count as usize));
                (last.map_or(Self::Members, |(first, _)| Self::Writes(first, step)), is_conditional)
            }
            // Only the members that it has found may count as taken.
            Self::Writes(..) if is_conditional && matches!(effects.change, Change::RemoveMembers(_)) => {
                (Self::Members, true)
            }
            translation => (translation, is_conditional),
        }
    }

    /// Whether the effects need no old value.
    pub(super) fn follows_from_arguments(self) -> bool {
        matches!(
            self,
            Self::Verbatim(_)
                | Self::Step
                | Self::Bits
                | Self::Writes(..)
                | Self::Increments(..)
                | Self::Expiry
                | Self::BloomAdd
                | Self::BloomInsert
                | Self::Command
        )
    }
}

/// The command that has changed keys.
pub(super) struct Cause<'a> {
    pub(super) effects: &'static Effects,
    pub(super) translation: Region,
    /// See [`CONDITIONAL`].
    pub(super) is_conditional: bool,
    /// It moves members from its first key to its second one. From cluster version 8 on.
    pub(super) is_move: bool,
    /// The flag of the cluster version that has this name.
    pub(super) evaluates_conditions: bool,
    follows_merge_rules: bool,
    pub(super) db: usize,
    pub(super) args: &'a [&'a [u8]],
    pub(super) random: Random,
    pub(super) json: JsonLines<'a>,
    /// The length of the JSON texts whose digests its effects carry.
    pub(super) hashed_bytes: Cell<usize>,
}

/// The effects on one key.
pub(super) struct KeyEffects<'a> {
    list: &'a mut SmallVec<SmallBytes, 1>,
    scratch: &'a mut Vec<u8>,
    rules: &'a EncodingRules,
    /// The key's expiry time after the command.
    expiry_ms: u64,
    pub(super) is_conditional: bool,
    /// The same, also for a homed key. The replay of void writes needs that for the values and the TTLs of
    /// locks.
    has_condition: bool,
    follows_merge_rules: bool,
    /// See [`NOT_REPLAYED`].
    is_replayed: bool,
    /// The operation that writes a member, if that is not the usual one.
    member_op: Option<Op>,
    /// See [`Cause::hashed_bytes`].
    pub(super) hashed_bytes: &'a Cell<usize>,
}

impl<'a> Cause<'a> {
    /// `has_read` is `None` below cluster version 8.
    pub(super) fn new(
        effects: &'static Effects,
        db: usize,
        args: &'a [&'a [u8]],
        random: Random,
        has_read: Option<bool>,
    ) -> Self {
        let (translation, is_conditional) = match has_read {
            Some(has_read) => Region::current(effects, args, has_read),
            None => (Region::released(effects, args), false),
        };
        Self {
            effects,
            translation,
            is_conditional,
            is_move: false,
            evaluates_conditions: false,
            follows_merge_rules: has_read.is_some(),
            db,
            args,
            random,
            json: JsonLines::new(Dialect::Version8),
            hashed_bytes: Cell::new(0),
        }
    }

    /// Whether it is an LTRIM that other regions run on their own length.
    fn is_cap(&self) -> bool {
        self.effects.change == Change::Trim && self.follows_merge_rules && !self.is_conditional
    }

    /// The cause of changes outside of commands.
    pub(super) fn none(follows_merge_rules: bool) -> Self {
        Self { follows_merge_rules, ..Self::new(&Effects::VALUE, 0, &[], Random::new(0), None) }
    }

    /// The keys that the command writes whatever they hold.
    pub(super) fn unconditional_keys(&self) -> &'a [&'a [u8]] {
        match self.translation {
            _ if is_injected(Bug::UnchangedWriteNotSent) => &[],
            Region::Writes(..) | Region::Bits | Region::Verbatim(Op::PfAdd) => &self.args[1..2],
            Region::List if self.is_cap() => &self.args[1..2],
            Region::BloomAdd | Region::BloomInsert if !is_injected(Bug::KnownBloomItemNotSent) => {
                &self.args[1..2]
            }
            Region::Delete => &self.args[1..],
            _ if self.is_move => &self.args[1..3],
            _ => &[],
        }
    }

    /// The members that a command of [`Region::Ranks`], or a move of named members, has taken from any of its
    /// keys.
    pub(super) fn moved_members<'k>(
        &self,
        keys: impl Iterator<Item = (&'k Touched, Option<&'k Record>)>,
        rules: &EncodingRules,
    ) -> Vec<Vec<u8>> {
        if self.translation == Region::Members && self.is_move {
            let has = |value: Option<&Value>, name| value.is_some_and(|value| value.has_member(rules, name));
            let taken = keys.flat_map(|(key, new)| {
                let (old, new) = (key.value.as_ref(), new.map(|record| &record.value));
                self.args.iter().copied().filter(move |name| has(old, *name) && !has(new, *name))
            });
            return taken.map(<[u8]>::to_vec).collect();
        }
        if self.translation != Region::Ranks {
            return Vec::new();
        }
        let size = |value: Option<&Value>| value.map_or(0, Value::member_count);
        let shrunk =
            keys.filter(|(key, new)| size(key.value.as_ref()) > size(new.map(|record| &record.value)));
        let ranges =
            shrunk.flat_map(|(key, new)| removed_range(key.value.as_ref(), new.map(|record| &record.value)));
        ranges.map(<[u8]>::to_vec).collect()
    }

    /// Whether the lost-writes file repeats the change of a key. No token of a removed region is valid, the
    /// target captures changes itself, and a note has the command that configures a stream.
    fn is_replayed(
        &self,
        key: &Touched,
        new: Option<&Value>,
        is_capture_target: impl FnOnce() -> bool,
    ) -> bool {
        match new.or(key.value.as_ref()).filter(|_| self.follows_merge_rules) {
            Some(Value::Lock(_)) => false,
            Some(Value::Stream(_)) if self.effects.change == Change::ConfigureStream => false,
            Some(Value::Stream(_)) if self.translation == Region::Other && !key.is_replaced => {
                self.effects.lost == Repeat::Stream || !is_capture_target()
            }
            _ => true,
        }
    }

    /// Appends the effects of the command on a key, which now has the record `new`.
    pub(super) fn translate(
        &mut self,
        key: &Touched,
        new: Option<&Record>,
        (time_ms, is_shared, is_capture_target): (u64, bool, impl FnOnce() -> bool),
        moved: &[Vec<u8>],
        rules: &EncodingRules,
        scratch: &mut Vec<u8>,
        list: &mut SmallVec<SmallBytes, 1>,
    ) {
        let old_expiry_ms = key.expiry_ms.filter(|ms| !is_past(*ms, time_ms));
        let new = new.filter(|record| !is_past(record.expire_at_ms(), time_ms));
        let expiry_ms = new.map_or(0, Record::expire_at_ms);
        // A deletion that has found nothing has taken nothing.
        let has_condition = self.is_conditional && (new.is_some() || old_expiry_ms.is_some());
        let (is_conditional, follows_merge_rules) = (has_condition && is_shared, self.follows_merge_rules);
        let member_op = if let Region::Extreme(op) = self.translation { Some(op) } else { None };
        let is_replayed = self.is_replayed(key, new.map(|record| &record.value), is_capture_target);
        let out = &mut KeyEffects {
            list,
            scratch,
            rules,
            expiry_ms,
            is_conditional,
            has_condition,
            follows_merge_rules,
            is_replayed,
            member_op,
            hashed_bytes: &self.hashed_bytes,
        };
        let (old, new, args) = (
            key.value.as_ref().filter(|_| old_expiry_ms.is_some()),
            new.map(|record| &record.value),
            self.args,
        );
        let is_described = match (self.translation, old, new) {
            (Region::Verbatim(op), _, Some(_)) => out.put(op, &args[2..]),
            (Region::Step, ..) => {
                let by = args.get(2).and_then(|by| parse_i64(by)).unwrap_or(1);
                out.put(
                    Op::IncrBy,
                    &[text(if self.effects.change == Change::Increment { by } else { by.wrapping_neg() })
                        .as_bytes()],
                )
            }
            (Region::Bits, _, new) => out.bits(self.effects.change, args, new),
            (Region::Writes(first, step), _, new) => {
                args[first..].iter().step_by(step).all(|member| match self.effects.change {
                    Change::RemoveMembers(op) => out.put(op, &[member]),
                    _ if new.is_some_and(|new| out.member(new, member)) => true,
                    // Its expiry time has passed.
                    _ => {
                        let removal =
                            if self.effects.region == Region::Counted(1) { Op::SRem } else { Op::HDel };
                        matches!(self.effects.region, Region::Counted(_)) && out.put(removal, &[member])
                    }
                })
            }
            (Region::Increments(op, member, by), _, Some(new)) => out.put(
                op,
                &[args[member], args[by], text(new.expiry_of(args[member]).unwrap_or(0)).as_bytes()],
            ),
            (Region::Members | Region::Extreme(_), old, new) => out.members(args.iter().copied(), old, new),
            (Region::Ranks, old, new) => out.members(moved.iter().map(Vec::as_slice), old, new),
            (Region::Pick, Some(Value::Set(set)), Some(new)) => {
                let positions =
                    sample(&mut self.random, set.len(), set.len().saturating_sub(new.member_count()));
                let picked = Vec::from_iter(
                    set.at(&positions).map(|member| member.bytes(&mut [0; I64_TEXT_BYTES_MAX]).to_vec()),
                );
                out.members(picked.iter().map(Vec::as_slice), old, Some(new))
            }
            (Region::Pick, old, None) => out.members([], old, None),
            (Region::List, old, new) => {
                let (empty, [old, new]) =
                    (List::new(), [old, new].map(|value| value.and_then(|value| value.as_list().ok())));
                self.list(out, key.key.as_bytes(), old.unwrap_or(&empty), new.unwrap_or(&empty), is_shared)
            }
            (Region::Counter, old, Some(new)) => out.counter(args, old, new),
            (Region::Json(write), old, Some(new)) => out.json(
                self.json.of(write, args, key.key.as_bytes()),
                old,
                new,
                is_shared,
                self.evaluates_conditions,
            ),
            (Region::BloomReserve | Region::BloomAdd | Region::BloomInsert, _, Some(Value::Bloom(new))) => {
                out.bloom(self.translation, args, new)
            }
            (Region::Filter(write), old, Some(_)) => out.command(args, &write.facts(args, old, new)),
            (Region::Command, _, Some(_)) => out.command(args, &[]),
            (Region::Expiry, _, Some(_)) => {
                out.ttl(old_expiry_ms.filter(|_| self.follows_merge_rules));
                return;
            }
            (Region::Other, Some(Value::Queue(old)), Some(Value::Queue(new))) if !key.is_replaced => {
                match self.follows_merge_rules {
                    true if self.effects.change == Change::ManageJobs => {
                        out.put(Op::Queue, &[&new.delta_from(old), &old.delta_from(new), b""])
                    }
                    true => out.put(Op::Queue, &[&new.delta_from(old), &old.delta_from(new)]),
                    false => out.put(Op::Queue, &[&new.delta_from(old)]),
                }
            }
            (Region::Other, Some(Value::Stream(old)), Some(Value::Stream(new))) if !key.is_replaced => {
                out.stream(self, old, new)
            }
            (Region::Other, None, Some(Value::Stream(new))) if self.effects.change == Change::AddEntry => {
                out.stream(self, &Stream::new(), new)
            }
            _ => false,
        };
        if let Some(new) = new.filter(|_| self.is_move && is_shared) {
            // The destination of a move may already have the member (R165).
            let unchanged =
                moved.iter().filter(|name| state_of(old, name, rules) == state_of(Some(new), name, rules));
            unchanged.for_each(|name| _ = out.member(new, name));
        }
        if !is_described {
            out.list.clear();
            let mut whole = Vec::with_capacity(WHOLE_BYTES);
            match new {
                Some(value) => put_whole(&mut whole, value),
                None => {
                    let is_eviction = self.follows_merge_rules && self.effects.lost == Repeat::Eviction;
                    out.is_conditional &= !is_eviction;
                    // The replay of a void release recognizes a newer lock by its expiry time.
                    let old_ms = old_expiry_ms
                        .filter(|ms| *ms != 0 && follows_merge_rules && has_condition && !is_eviction)
                        .map(text);
                    out.put(
                        if is_eviction { Op::Evict } else { Op::Del },
                        old_ms.as_ref().map(SmallBytes::as_bytes).as_slice(),
                    );
                    return;
                }
            }
            out.put(Op::Put, &[&whole]);
        } else if new.is_some() && old_expiry_ms.is_some_and(|old| old != out.expiry_ms) {
            out.ttl(old_expiry_ms.filter(|_| self.follows_merge_rules));
        }
    }

    /// The effects of a command of [`Region::List`].
    fn list(&self, out: &mut KeyEffects<'_>, key: &[u8], old: &List, new: &List, is_shared: bool) -> bool {
        let (args, gone) = (self.args, old.len().saturating_sub(new.len()));
        let mut remove = |[at_front, at_back]: [Op; 2], end, count: usize| {
            let elements = match end {
                End::Front => Vec::from_iter(old.range(0, count)),
                End::Back => old.range(old.len() - count, count).rev().collect(),
            };
            elements.is_empty() || out.put(if end == End::Front { at_front } else { at_back }, &elements)
        };
        let (pops, trims) = match self.follows_merge_rules {
            true => ([Op::PopFront, Op::PopBack], [Op::TrimFront, Op::TrimBack]),
            false => ([Op::LPop, Op::RPop], [Op::LTrim, Op::RTrim]),
        };
        match self.effects.change {
            Change::SetElement if is_shared && !self.follows_merge_rules => false,
            Change::SetElement => {
                let index = parse_i64(args[2]).unwrap_or(0).rem_euclid(new.len().max(1) as i64);
                let len = if is_shared && lists::is_distinct(old, index as usize) { old.len() } else { 0 };
                let (replaced, index, len) = (old.get(index as usize), text(index), text(len));
                match replaced.filter(|_| self.follows_merge_rules) {
                    Some(replaced) => {
                        out.put(Op::LReplace, &[index.as_bytes(), args[3], replaced, len.as_bytes()])
                    }
                    None => out.put(Op::LSet, &[index.as_bytes(), args[3]]),
                }
            }
            Change::RemoveElements if self.follows_merge_rules => {
                let count = if args[2].starts_with(b"-") { -(gone as i64) } else { gone as i64 };
                gone == 0 || out.put(Op::LRem, &[text(count).as_bytes(), args[3]])
            }
            Change::Trim if self.is_cap() => out.put(Op::Cap, &args[2..]),
            Change::RemoveElements => {
                out.put(trims[usize::from(args[2].starts_with(b"-"))], &vec![args[3]; gone])
            }
            Change::Trim => {
                let start = parse_i64(args[2]).unwrap_or(0);
                let front = (if start < 0 { start.saturating_add(old.len() as i64) } else { start })
                    .clamp(0, gone as i64) as usize;
                remove(trims, End::Front, front) && remove(trims, End::Back, gone - front)
            }
            _ if let (from, Some(to)) = self.effects.ends.of(args) => {
                let push = if to == End::Front { Op::LPush } else { Op::RPush };
                (key != args[1] || remove(pops, from, 1))
                    && (key != args[2] || new.peek(to).is_some_and(|element| out.put(push, &[element])))
            }
            _ => remove(pops, self.effects.ends.of(args).0, gone),
        }
    }
}

fn text(number: impl itoa::Integer) -> SmallBytes {
    SmallBytes::new(itoa::Buffer::new().format(number).as_bytes())
}

/// The value of a field or the score of a member, and its expiry time.
fn state_of<'v>(
    value: Option<&'v Value>,
    member: &[u8],
    rules: &EncodingRules,
) -> Option<(Cow<'v, [u8]>, u64)> {
    let content = match value? {
        Value::Hash(hash) => hash.get(rules, member)?.into(),
        Value::SortedSet(set) => format_f64(set.score(rules, member)?).into_bytes().into(),
        value => value.has_member(rules, member).then(Cow::default)?,
    };
    Some((content, value?.expiry_of(member).unwrap_or(0)))
}

fn members_of(value: &Value) -> Vec<Vec<u8>> {
    match value {
        Value::Hash(hash) => hash.iter().map(|(field, _)| field.to_vec()).collect(),
        Value::Set(set) => {
            set.iter().map(|member| member.bytes(&mut [0; I64_TEXT_BYTES_MAX]).to_vec()).collect()
        }
        Value::SortedSet(set) => set.iter().map(|(member, _)| member.to_vec()).collect(),
        _ => Vec::new(),
    }
}

/// The operations that write and remove a member of a value.
fn member_ops(value: &Value) -> Option<[Op; 2]> {
    match value {
        Value::Hash(_) => Some([Op::HSet, Op::HDel]),
        Value::Set(_) => Some([Op::SAdd, Op::SRem]),
        Value::SortedSet(_) => Some([Op::ZAdd, Op::ZRem]),
        _ => None,
    }
}

/// Each method returns false if it cannot describe the change.
impl KeyEffects<'_> {
    pub(super) fn put(&mut self, op: Op, args: &[&[u8]]) -> bool {
        let is_conditional = self.is_conditional
            || self.has_condition && self.follows_merge_rules && matches!(op, Op::Put | Op::Ttl);
        let code = op as u8
            | if is_conditional { CONDITIONAL } else { 0 }
            | if self.is_replayed { 0 } else { NOT_REPLAYED };
        self.list.push(encode(self.scratch, code, self.expiry_ms, args));
        true
    }

    fn ttl(&mut self, old_ms: Option<u64>) {
        self.put(Op::Ttl, old_ms.map(text).as_ref().map(SmallBytes::as_bytes).as_slice());
    }

    /// Writes a member as it is now.
    fn member(&mut self, value: &Value, member: &[u8]) -> bool {
        let state = state_of(Some(value), member, self.rules).zip(member_ops(value));
        state.is_some_and(|((content, expiry_ms), [op, _])| {
            self.put(self.member_op.unwrap_or(op), &[member, &content, text(expiry_ms).as_bytes()])
        })
    }

    /// Writes the members that differ. If `names` do not account for the new size, it compares all members.
    fn members<'n>(
        &mut self,
        names: impl IntoIterator<Item = &'n [u8]>,
        old: Option<&Value>,
        new: Option<&Value>,
    ) -> bool {
        let Some([_, remove]) = new.or(old).and_then(member_ops) else { return false };
        let (mut count, mut gone, mut done) =
            (old.map_or(0, Value::member_count), Vec::new(), BTreeSet::new());
        let mut compare = |out: &mut Self, name: &[u8]| {
            if !done.insert(name.to_vec()) {
                return count;
            }
            let [before, after] = [old, new].map(|value| state_of(value, name, out.rules));
            count = count + usize::from(after.is_some()) - usize::from(before.is_some());
            match (before, after, new) {
                (before, after, _) if before == after => {}
                (Some((before, old_ms)), Some((after, ms)), _) if before == after => {
                    let old = if out.follows_merge_rules { text(old_ms) } else { SmallBytes::new(b"") };
                    _ = out.put(Op::MemberTtl, &[name, old.as_bytes(), text(ms).as_bytes()])
                }
                (_, Some(_), Some(new)) => _ = out.member(new, name),
                _ => gone.push(name.to_vec()),
            }
            count
        };
        let counted = names.into_iter().map(|name| compare(self, name)).last();
        if counted != Some(new.map_or(0, Value::member_count)) {
            old.into_iter().chain(new).flat_map(members_of).for_each(|name| _ = compare(self, &name));
        }
        // Removals come last, because removing the last member deletes the key.
        gone.iter().all(|name| self.put(remove, &[name]))
    }

    /// Writes the bits that SETBIT or BITFIELD has written, as they are now.
    fn bits(&mut self, change: Change, args: &[&[u8]], new: Option<&Value>) -> bool {
        let Some(Value::String(string)) = new else { return true };
        let mut scratch = [0; I64_TEXT_BYTES_MAX];
        let bytes = string.bytes(&mut scratch);
        let ranges = match change {
            Change::SetBit => Vec::from_iter(parse_i64(args[2]).map(|offset| (offset as u64, 1))),
            _ => written_bits(args),
        };
        ranges.into_iter().all(|(offset, bits)| {
            let bit = |at: u64| Some(i64::from(bytes.get((at / 8) as usize)? >> (7 - at % 8) & 1));
            let value = (offset..offset + bits).try_fold(0, |value, at| Some(value << 1 | bit(at)?));
            value.is_some_and(|value| {
                self.put(
                    Op::SetBits,
                    &[text(offset).as_bytes(), text(bits).as_bytes(), text(value).as_bytes()],
                )
            })
        })
    }

    /// Writes what INCREX has added, which its bounds may have reduced.
    fn counter(&mut self, args: &[&[u8]], old: Option<&Value>, new: &Value) -> bool {
        let [before, after] = [old, Some(new)].map(|value| match value {
            Some(Value::String(string)) => string.bytes(&mut [0; I64_TEXT_BYTES_MAX]).to_vec(),
            _ => b"0".to_vec(),
        });
        match args[2..].windows(2).find(|pair| is(pair[0], "byfloat")) {
            Some(&[_, by]) => {
                increment_by_float(&before, by).is_ok_and(|sum| sum.as_bytes() == after)
                    && self.put(Op::IncrByFloat, &[by])
            }
            _ => {
                let by = parse_i64(&after)
                    .zip(parse_i64(&before))
                    .and_then(|(after, before)| after.checked_sub(before));
                by.is_some_and(|by| self.put(Op::IncrBy, &[text(by).as_bytes()]))
            }
        }
    }

    fn stream(&mut self, cause: &Cause<'_>, old: &Stream, new: &Stream) -> bool {
        // Even default settings show in XINFO once they are set.
        if cause.effects.change == Change::ConfigureStream && old.extra().is_none() {
            return false;
        }
        if old.extra().map(|extra| extra.config).unwrap_or_default()
            != new.extra().map(|extra| extra.config).unwrap_or_default()
        {
            return false;
        }
        let (mut last_id, mut added) = (old.last_id(), 0);
        for entry in old.last_id().next().into_iter().flat_map(|first| new.entries(first, StreamId::MAX)) {
            let (id, texts) = (entry.id.to_bytes(), Vec::from_iter(entry.pairs().flat_map(<[_; 2]>::from)));
            self.put(
                Op::XAdd,
                &Vec::from_iter([&id[..]].into_iter().chain(texts.iter().map(|text| &**text))),
            );
            (last_id, added) = (entry.id, added + 1);
        }
        let producers = new.extra().map(|extra| &extra.idempotency);
        let newest = producers.and_then(|index| index.iter_from(index.len().saturating_sub(1)).next());
        if let Some(record) = newest.filter(|record| added > 0 && record.id == last_id) {
            self.put(Op::XProducer, &[&last_id.to_bytes(), &record.producer, &record.idempotency_id]);
        }
        let Some(gone) = (old.len() + added).checked_sub(new.len()) else { return false };
        let is_delete = matches!(cause.effects.change, Change::DeleteEntries | Change::DeletePending);
        let named = cause.args.iter().filter_map(|arg| StreamId::parse(arg, 0).filter(|_| is_delete));
        let mut ids = BTreeSet::from_iter(named.filter(|id| old.contains(*id) && !new.contains(*id)));
        if ids.len() != gone {
            let [all, kept] =
                [old, new].map(|stream| stream.entries(StreamId::MIN, StreamId::MAX).map(|entry| entry.id));
            let mut kept = kept.peekable();
            ids = all.filter(|id| kept.next_if_eq(id).is_none()).take(gone).collect();
        }
        let mut max_deleted_id = old.max_deleted_id();
        if let Some(last) = ids.last() {
            max_deleted_id = if is_delete { max_deleted_id.max(*last) } else { max_deleted_id };
            let ids = Vec::from_iter(ids.iter().map(|id| id.to_bytes()));
            self.put(
                if is_delete { Op::XDel } else { Op::XTrim },
                &Vec::from_iter(ids.iter().map(|id| &id[..])),
            );
        }
        let counters = (new.last_id(), new.entries_added(), new.max_deleted_id());
        if counters != (last_id, old.entries_added().wrapping_add(added as u64), max_deleted_id) {
            self.put(
                Op::XSetId,
                &[&counters.0.to_bytes(), text(counters.1 as i64).as_bytes(), &counters.2.to_bytes()],
            );
        }
        let groups = new.group_delta_from(old);
        groups.is_empty() || self.put(Op::XGroups, &[&groups])
    }
}
