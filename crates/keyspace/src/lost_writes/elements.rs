//! Repeats the removal or the move of elements by their values. A position, a range or a random choice would
//! select other elements at the target than those that the client has received.

use quorate_data::number::I64_TEXT_BYTES_MAX;
use quorate_data::types::list::{End, List};
use quorate_data::types::sample::sample;
use quorate_data::value::Value;

use super::commands::Cause;
use super::keys::KeyChange;
use super::scripts::REMOVE_SCORED;
use super::{SCRIPT_ARGS_MAX, fits_script};
use crate::command::{Change, Repeat};
use crate::psync::documents::slices;
use crate::psync::translate::{KeyWriter, removed_range};
use crate::state::keyspace::Keyspace;

impl Keyspace {
    /// Writes the change within a value. `source` is the key that elements were taken from. Returns false if
    /// the whole value is needed.
    pub(super) fn put_delta(
        &self,
        out: &mut KeyWriter<'_>,
        cause: &mut Cause<'_>,
        change: &KeyChange<'_>,
        source: &KeyChange<'_>,
    ) -> bool {
        // A missing key counts as an empty collection.
        let empty = match change.old_value().or(change.new_value()) {
            Some(Value::List(_)) => Value::List(Default::default()),
            Some(Value::Hash(_)) => Value::Hash(Default::default()),
            Some(Value::Set(_)) => Value::Set(Default::default()),
            Some(Value::SortedSet(_)) => Value::SortedSet(Default::default()),
            _ => return false,
        };
        let old = change.old_value().unwrap_or(&empty);
        let new = change.new_value().unwrap_or(&empty);
        let rules = &self.settings.rules;

        match (old, new) {
            (Value::List(old), Value::List(new)) => {
                let is_source = change.at == source.at;
                put_list_delta(out, cause, old, new, is_source);
                true
            }
            (Value::Set(before), Value::Set(after)) if cause.repeat == Repeat::Elements => {
                // The random numbers of the command find its members without a scan of the set. If they
                // select a member that is still there, all members are compared.
                let picked = sample(&mut cause.random, before.len(), before.len() - after.len());
                let mut scratch = [0; I64_TEXT_BYTES_MAX];
                let mut names =
                    Vec::from_iter(before.at(&picked).map(|member| member.bytes(&mut scratch).to_vec()));
                if names.iter().any(|name| after.contains(rules, name)) {
                    names = before.iter().map(|member| member.bytes(&mut scratch).to_vec()).collect();
                }
                out.members(&slices(&names), old, new, rules)
            }
            (Value::SortedSet(set), _)
                if cause.effects.change == Change::RemoveScores && old.expirations().is_none() =>
            {
                for members in removed_range(Some(old), change.new_value()).chunks(SCRIPT_ARGS_MAX / 8) {
                    put_scored_removal(out, members, |member| set.score(rules, member).unwrap_or_default());
                }
                true
            }
            _ if cause.repeat == Repeat::Elements => {
                out.members(&removed_range(source.old_value(), source.new_value()), old, new, rules)
            }
            _ => out.members(cause.args, old, new, rules),
        }
    }
}

/// Writes the pops from a list, and the push if it is the destination of a move.
fn put_list_delta(out: &mut KeyWriter<'_>, cause: &Cause<'_>, old: &List, new: &List, is_source: bool) {
    let (from, to) = cause.effects.ends.of(cause.args);

    // The push comes first, so that a list that is rotated keeps its TTL.
    if let Some(to) = to.filter(|_| out.key == cause.args[2]) {
        out.line(if to == End::Front { "LPUSH" } else { "RPUSH" }, new.peek(to).as_slice());
    }

    let popped = if to.is_some() { usize::from(is_source) } else { old.len() - new.len() };
    let (first, side) = if from == End::Front { (0, "1") } else { (old.len() - popped, "-1") };
    for element in old.range(first, popped) {
        out.line("LREM", &[side.as_bytes(), element]);
    }
}

/// Removes members that were selected by their scores, unless the target has given them other scores.
fn put_scored_removal(out: &mut KeyWriter<'_>, members: &[&[u8]], score_of: impl Fn(&[u8]) -> f64) {
    let scores = Vec::from_iter(members.iter().map(|member| format!("{:e}", score_of(member))));
    let pairs = members.iter().zip(&scores).flat_map(|(member, score)| [*member, score.as_bytes()]);
    let pairs = Vec::from_iter(pairs);

    if fits_script(&pairs) {
        out.script(REMOVE_SCORED, &pairs);
    } else {
        out.line("ZREM", members);
    }
}
