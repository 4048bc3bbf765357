//! Excerpts: small values that stand in for remote ones during one command on several shards.
//!
//! The steps of such a command must not contain what it leaves of an excerpt. They either are command lines,
//! which each shard executes on the real value, or replace the value entirely.

use std::collections::{BTreeMap, BTreeSet};

use quorate_data::level::{NEWEST, behaviour};
use quorate_data::number::parse_i64;
use quorate_data::rdb;
use quorate_data::types::list::{End, List};
use quorate_data::types::set::Set;
use quorate_data::types::sorted_set::{ScoredMember, SortedSet};
use quorate_data::types::string::Str;
use quorate_data::value::Value;

use crate::command::invoke::context::ReadCtx;
use crate::command::types::streams::read::{line_for_one_stream, stream_excerpt};
use crate::command::{Change, Command, Ends, FindKeys, KeyFlags, KeyPositions, Split};
use crate::state::keyspace::Keyspace;
use crate::state::observers::change_capture::{CaptureTarget, VALUE_BYTES_MAX};
use crate::state::snapshots::contents::put_whole;
use crate::state::transactions::remote_keys::messages::{Answer, Part};

/// The part that a command needs of the key at a position, which it accesses with these flags. `None` means
/// the whole value.
fn part_at(command: &Command, args: &[&[u8]], at: usize, flags: KeyFlags) -> Option<Part> {
    let ignores_contents = flags == KeyFlags::RO
        || flags.intersects(KeyFlags::OW | KeyFlags::RM) && !flags.contains(KeyFlags::ACCESS);
    let is_front = || command.effects.ends.of(args).0 == End::Front;
    match command.effects.split {
        _ if matches!(command.keys[0].find, FindKeys::Part { .. }) => {
            line_for_one_stream(args, at).map(Part::Entries)
        }
        Split::Move if command.effects.change == Change::MoveMember => Some(Part::Member(args[3].to_vec())),
        Split::Move => Some(Part::End { is_front: is_front(), count: usize::from(at == 1) }),
        Split::Pop => Some(Part::End { is_front: is_front(), count: pop_count(command, args) }),
        _ => ignores_contents.then_some(Part::Presence),
    }
}

/// The number of elements that a multi-key pop takes at most. A command with a wrong count fails before it
/// looks at its keys.
fn pop_count(command: &Command, args: &[&[u8]]) -> usize {
    match args {
        [.., word, count]
            if matches!(command.effects.ends, Ends::Keyword) && word.eq_ignore_ascii_case(b"count") =>
        {
            parse_i64(count).and_then(|count| usize::try_from(count).ok()).unwrap_or(1)
        }
        _ => 1,
    }
}

/// A value of which only the existence, and whether it is a string, is true.
fn placeholder(value: &Value) -> Value {
    if matches!(value, Value::String(_)) {
        return Str::new(b"").into();
    }
    let mut list = List::new();
    list.push_back(b"");
    Value::List(list)
}

impl Keyspace {
    /// On the gateway node: the part that a command needs of each remote key, and the remote keys that it
    /// needs whole.
    pub(super) fn parts_for<'a>(
        &self,
        command: &Command,
        db: usize,
        args: &[&'a [u8]],
        remote: &BTreeSet<&[u8]>,
    ) -> (BTreeMap<&'a [u8], Part>, BTreeSet<&'a [u8]>) {
        let (mut parts, mut whole) = (BTreeMap::new(), BTreeSet::new());
        for spec in command.keys {
            let mut positions = KeyPositions::new();
            spec.positions(args, behaviour(NEWEST), &mut positions).expect("the caller has found the keys");
            for at in positions.into_iter().filter(|at| remote.contains(args[*at])) {
                let (key, part) = (args[at], part_at(command, args, at, spec.flags));
                let is_enough = |part: &Part| {
                    // A second read of one stream continues where the first has ended.
                    parts.get(key).is_none_or(|earlier| earlier == part && !matches!(part, Part::Entries(_)))
                        && !(command.is_write()
                            && self.targets_of(db, key).any(|target| target == CaptureTarget::Queue))
                };
                match part.filter(is_enough) {
                    Some(part) => _ = parts.insert(key, part),
                    None => _ = whole.insert(key),
                }
            }
        }
        (parts, whole)
    }

    /// The targets of the captures that record the changes of a key.
    fn targets_of(&self, db: usize, key: &[u8]) -> impl Iterator<Item = CaptureTarget> {
        self.events
            .cdc
            .captures
            .iter()
            .filter(move |capture| capture.matches(db, key))
            .map(|capture| capture.into)
    }

    /// Whether a change stream may record what remains of a value after the elements of its excerpt are
    /// removed. The gateway node records no value for an excerpt.
    fn may_capture_rest(&self, db: usize, key: &[u8], value: &Value, excerpt: &[u8]) -> bool {
        /// No element takes more in a payload than this many times its size in an excerpt.
        const EXPANSION_MAX: usize = 16;
        self.targets_of(db, key).any(|target| target == CaptureTarget::Stream { values: true })
            && rdb::may_fit(value, VALUE_BYTES_MAX + EXPANSION_MAX * excerpt.len())
    }

    /// On the leader: a part of the key in database `db`, and its presence in the others.
    pub(super) fn excerpt(&self, db: usize, key: &[u8], part: &Part) -> Answer {
        let mut records = Vec::new();
        for number in 0..self.databases() {
            // The gateway node would have to end the lease, even if the command changes nothing.
            if self.meta.leases.get(number, key).is_some() {
                return Answer::NeedsValues;
            }
            let Some(record) = self.live(number, self.hash(key), key) else { continue };
            let part = if number == db { part } else { &Part::Presence };
            let Some(value) = self.part_of(db, &record.value, part) else { return Answer::NeedsValues };
            let mut bytes = Vec::new();
            put_whole(&mut bytes, &value);
            if part.has_elements() && self.may_capture_rest(db, key, &record.value, &bytes) {
                return Answer::NeedsValues;
            }
            records.push((number, record.expire_at_ms(), bytes));
        }
        Answer::Excerpt(records)
    }

    /// A collection keeps one more element than the command takes, so that it becomes empty only if the real
    /// one does.
    fn part_of(&self, db: usize, value: &Value, part: &Part) -> Option<Value> {
        let rules = &self.settings.rules;
        let ranks = |len: usize, is_front: bool, count: usize| {
            let kept = count.saturating_add(1).min(len);
            if is_front { 0..kept } else { len - kept..len }
        };
        Some(match (part, value) {
            (Part::Presence, _) => placeholder(value),
            (&Part::End { is_front, count }, Value::List(list)) => {
                let (ranks, mut end) = (ranks(list.len(), is_front, count), List::new());
                list.range(ranks.start, ranks.len()).for_each(|element| end.push_back(element));
                Value::List(end)
            }
            (&Part::End { is_front, count }, Value::SortedSet(set)) => {
                let members = set.range(ranks(set.len(), is_front, count), false).map(ScoredMember::from);
                Value::SortedSet(SortedSet::of(rules, members.collect()))
            }
            (Part::Member(member), Value::Set(set)) if value.expirations().is_none() => {
                let (has_it, mut few) = (set.contains(rules, member), Set::for_members(rules, member, 2));
                if has_it {
                    few.add(rules, member);
                }
                if set.len() > usize::from(has_it) {
                    few.add(rules, &[&member[..], b"+"].concat());
                }
                Value::Set(few)
            }
            (Part::Entries(line), Value::Stream(stream)) => {
                let args: Vec<&[u8]> = line.iter().map(Vec::as_slice).collect();
                Value::Stream(Box::new(stream_excerpt(
                    &ReadCtx::new(self, db, &args, self.time_ms(), 0),
                    stream,
                )?))
            }
            _ => return None,
        })
    }
}
