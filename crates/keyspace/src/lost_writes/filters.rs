//! Repeats the writes of filters that could cause false negatives at the target.

use quorate_data::number::parse_i64;
use quorate_data::types::cuckoo::{Cuckoo, Item};
use quorate_data::types::filter::Budget;
use quorate_data::value::Value;
use quorate_script::Sha;

use super::checks::check_reply;
use super::{SCRIPT_ARGS_MAX, Words};
use crate::command::FilterWrite;

/// A script compares a chunk with one reply of SCANDUMP, which has at most this size.
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// Splits CF.INSERT before its items.
fn split_items<'a, 'b>(args: &'a [&'b [u8]]) -> (&'a [&'b [u8]], &'a [&'b [u8]]) {
    let keyword = args.iter().skip(2).position(|word| word.eq_ignore_ascii_case(b"items"));
    args.split_at(keyword.map_or(args.len(), |at| at + 3))
}

/// One byte for each item of CF.INSERT, which is 1 if it did not fit.
fn refusals(mut filter: Cuckoo, args: &[&[u8]], skips_known: bool) -> Vec<u8> {
    let mut budget = Budget::new(args.len());
    let (_, items) = split_items(args);

    let mut refusals = Vec::with_capacity(items.len());
    for item in items.iter().map(|item| Item::of(item)) {
        let fits = if skips_known && filter.count(item) > 0 {
            true
        } else if let Ok(Some(insertion)) = filter.plan(item, &mut budget) {
            filter.insert(insertion);
            true
        } else {
            false
        };
        refusals.push(u8::from(!fits));
    }
    refusals
}

impl FilterWrite {
    /// What [`Self::replay`] must know of the filter: the [`refusals`] of an insertion, or else checks.
    pub(crate) fn facts(self, args: &[&[u8]], old: Option<&Value>, new: Option<&Value>) -> Words {
        match (self, old, new) {
            (Self::Load, Some(old @ Value::Bloom(_)), _) => check_reply(old, &[b"BF.INFO"]).into(),
            (Self::Load, Some(old), _) => check_reply(old, &[b"CF.INFO"]).into(),
            // If the target has deleted the item too, a second deletion could take the fingerprint of
            // another.
            (Self::Delete, Some(old @ Value::Cuckoo(filter)), _) => {
                let sha = Sha::of(filter.header().deletions.to_string().as_bytes()).to_string();
                let deletions = [b"deletions".into(), sha.into(), Vec::new()];
                [check_reply(old, &[b"CF.COUNT", args[2]]), deletions].concat()
            }
            (Self::Insert { skips_known }, Some(Value::Cuckoo(old)), Some(Value::Cuckoo(new))) => {
                let (_, items) = split_items(args);
                let has_all = new.header().items.wrapping_sub(old.header().items) == items.len() as u64;
                let may_have_refused = old.header().expansion == 0 && !has_all;
                Vec::from_iter(may_have_refused.then(|| refusals(Cuckoo::clone(old), args, skips_known)))
            }
            _ => Vec::new(),
        }
    }

    /// The checks, and commands that are small enough for a script.
    pub(crate) fn replay(self, args: &[&[u8]], facts: Words) -> (Words, Vec<Words>) {
        let line = |head: &[&[u8]], rest: &[&[u8]]| {
            Words::from_iter(head.iter().chain(rest).map(|word| word.to_vec()))
        };

        match (self, args) {
            // The client was told that the refused items are not in the filter.
            (Self::Insert { .. }, _) => {
                let (head, items) = split_items(args);
                let refused = facts.concat();
                let accepted = (0..items.len()).filter(|at| refused.get(*at) != Some(&1)).map(|at| items[at]);
                let accepted = Vec::from_iter(accepted);

                let lines = accepted.chunks(SCRIPT_ARGS_MAX / 2).map(|items| line(head, items));
                (Vec::new(), lines.collect())
            }
            (Self::Load, [_, _, cursor, bytes]) if bytes.len() > CHUNK_BYTES_MAX => {
                // A cursor is the position after its chunk.
                let mut cursor = parse_i64(cursor).unwrap_or(0) - bytes.len() as i64;
                let lines = bytes.chunks(CHUNK_BYTES_MAX).map(|part| {
                    cursor += part.len() as i64;
                    line(&args[..2], &[cursor.to_string().as_bytes(), part])
                });
                (facts, lines.collect())
            }
            _ => (facts, vec![line(args, &[])]),
        }
    }
}
