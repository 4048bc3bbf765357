//! Derives the effects on the members of hashes, sets and sorted sets.

use std::borrow::Cow;
use std::collections::BTreeSet;

use quorate_data::encodings::EncodingRules;
use quorate_data::number::{I64_TEXT_BYTES_MAX, format_f64};
use quorate_data::random::Random;
use quorate_data::types::sample::sample;
use quorate_data::value::Value;

use super::{Cause, KeyEffects, text};
use crate::command::{Change, Effects, Region};
use crate::psync::translate::removed_range;
use crate::state::regions::effect::Op;
use crate::state::regions::recorder::Touched;
use crate::state::storage::table::Record;

/// What a member holds.
#[derive(PartialEq)]
struct State<'v> {
    /// The value of a field or the score of a member.
    content: Cow<'v, [u8]>,
    expiry_ms: u64,
}

fn state_of<'v>(value: Option<&'v Value>, member: &[u8], rules: &EncodingRules) -> Option<State<'v>> {
    let value = value?;
    let content = match value {
        Value::Hash(hash) => hash.get(rules, member)?.into(),
        Value::SortedSet(set) => format_f64(set.score(rules, member)?).into_bytes().into(),
        value => value.has_member(rules, member).then(Cow::default)?,
    };
    Some(State { content, expiry_ms: value.expiry_of(member).unwrap_or(0) })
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
struct MemberOps {
    write: Op,
    remove: Op,
}

fn member_ops(value: &Value) -> Option<MemberOps> {
    match value {
        Value::Hash(_) => Some(MemberOps { write: Op::HSet, remove: Op::HDel }),
        Value::Set(_) => Some(MemberOps { write: Op::SAdd, remove: Op::SRem }),
        Value::SortedSet(_) => Some(MemberOps { write: Op::ZAdd, remove: Op::ZRem }),
        _ => None,
    }
}

/// Compares the members of an old and a new value, each name once.
struct Comparison<'v> {
    old: Option<&'v Value>,
    new: Option<&'v Value>,
    /// The size of the old value after the differences so far.
    count: usize,
    compared: BTreeSet<Vec<u8>>,
    removed: Vec<Vec<u8>>,
}

impl Comparison<'_> {
    /// Writes the effect on a member that is new or has changed, and notes one that is gone.
    fn compare(&mut self, out: &mut KeyEffects<'_>, name: &[u8]) {
        if !self.compared.insert(name.to_vec()) {
            return;
        }

        let before = state_of(self.old, name, out.rules);
        let after = state_of(self.new, name, out.rules);
        self.count = self.count + usize::from(after.is_some()) - usize::from(before.is_some());

        match (before, after, self.new) {
            (before, after, _) if before == after => {}
            (Some(before), Some(after), _) if before.content == after.content => {
                out.member_ttl(name, before.expiry_ms, after.expiry_ms);
            }
            (_, Some(_), Some(new)) => _ = out.member(new, name),
            _ => self.removed.push(name.to_vec()),
        }
    }
}

impl Cause<'_> {
    /// The members that a command of [`Region::Ranks`], or a move of named members, has taken from any of its
    /// keys.
    pub(in crate::regions) fn moved_members<'k>(
        &self,
        keys: impl Iterator<Item = (&'k Touched, Option<&'k Record>)>,
        rules: &EncodingRules,
    ) -> Vec<Vec<u8>> {
        let values = keys.map(|(key, new)| (key.value.as_ref(), new.map(|record| &record.value)));

        match self.translation {
            Region::Members if self.is_move => {
                let has =
                    |value: Option<&Value>, name| value.is_some_and(|value| value.has_member(rules, name));
                let taken = values.flat_map(|(old, new)| {
                    self.args.iter().copied().filter(move |name| has(old, *name) && !has(new, *name))
                });
                taken.map(<[u8]>::to_vec).collect()
            }
            Region::Ranks => {
                let size = |value: Option<&Value>| value.map_or(0, Value::member_count);
                let shrunk = values.filter(|(old, new)| size(*old) > size(*new));
                shrunk.flat_map(|(old, new)| removed_range(old, new)).map(<[u8]>::to_vec).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// A method that returns false cannot describe the change.
impl KeyEffects<'_> {
    /// Writes a member as it is now.
    fn member(&mut self, value: &Value, name: &[u8]) -> bool {
        let Some(state) = state_of(Some(value), name, self.rules) else { return false };
        let Some(ops) = member_ops(value) else { return false };
        self.put(
            self.member_op.unwrap_or(ops.write),
            &[name, &state.content, text(state.expiry_ms).as_bytes()],
        )
    }

    fn member_ttl(&mut self, name: &[u8], old_ms: u64, new_ms: u64) -> bool {
        if !self.follows_merge_rules {
            return self.member_ttl_v7(name, new_ms);
        }
        self.put(Op::MemberTtl, &[name, text(old_ms).as_bytes(), text(new_ms).as_bytes()])
    }

    /// Writes or removes a member that a command has named, whether or not it has changed here (R165).
    pub(super) fn named_member(&mut self, effects: &Effects, name: &[u8], new: Option<&Value>) -> bool {
        if let Change::RemoveMembers(op) = effects.change {
            return self.put(op, &[name]);
        }
        if new.is_some_and(|new| self.member(new, name)) {
            return true;
        }

        // The command has given it an expiry time that has passed.
        match effects.region {
            Region::Counted(1) => self.put(Op::SRem, &[name]),
            Region::Counted(_) => self.put(Op::HDel, &[name]),
            _ => false,
        }
    }

    /// Writes the members that differ. If `names` do not account for the new size, it compares all members.
    pub(super) fn members<'n>(
        &mut self,
        names: impl IntoIterator<Item = &'n [u8]>,
        old: Option<&Value>,
        new: Option<&Value>,
    ) -> bool {
        let Some(ops) = new.or(old).and_then(member_ops) else { return false };
        let count = old.map_or(0, Value::member_count);
        let mut comparison = Comparison { old, new, count, compared: BTreeSet::new(), removed: Vec::new() };

        for name in names {
            comparison.compare(self, name);
        }
        if comparison.compared.is_empty() || comparison.count != new.map_or(0, Value::member_count) {
            for name in old.into_iter().chain(new).flat_map(members_of) {
                comparison.compare(self, &name);
            }
        }

        // Removals come last, because removing the last member deletes the key.
        comparison.removed.iter().all(|name| self.put(ops.remove, &[name]))
    }

    /// Removes the members that SPOP has taken. `random` is as the command has found it, so it picks the
    /// same.
    pub(super) fn picked_members(&mut self, random: &mut Random, old: &Value, new: &Value) -> bool {
        let Value::Set(set) = old else { return false };

        let positions = sample(random, set.len(), set.len().saturating_sub(new.member_count()));
        let picked = Vec::from_iter(
            set.at(&positions).map(|member| member.bytes(&mut [0; I64_TEXT_BYTES_MAX]).to_vec()),
        );
        self.members(picked.iter().map(Vec::as_slice), Some(old), Some(new))
    }

    /// Writes the moved members that the destination already had. Another region may lack them (R165).
    pub(super) fn unchanged_members(&mut self, moved: &[Vec<u8>], old: Option<&Value>, new: &Value) {
        for name in moved {
            if state_of(old, name, self.rules) == state_of(Some(new), name, self.rules) {
                self.member(new, name);
            }
        }
    }
}
