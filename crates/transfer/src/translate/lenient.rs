//! Malformed commands that a server executes and replicates as the client wrote them. Quorate refuses these
//! forms.

use quorate_resp::parse_integer;

use super::{Words, is};

/// The options of SET that compare the old value, each followed by an argument.
const COMPARISONS: [&str; 4] = ["ifeq", "ifne", "ifdeq", "ifdne"];

/// Valkey doubles the number of fields of HSETEX before it checks it, and that can overflow to the right
/// number.
pub(super) fn wrap_field_count(words: &mut Words<'_>) {
    let keyword = (2..words.len() - 1).find(|at| is(&words[*at], "fields"));
    keyword.into_iter().for_each(|at| map_integer(words, at + 1, |count| count & i64::MAX));
}

pub(super) fn map_integer(words: &mut Words<'_>, at: usize, map: impl Fn(i64) -> i64) {
    if let Some(number) = parse_integer(&words[at]).filter(|number| map(*number) != *number) {
        words[at] = map(number).to_string().into_bytes().into();
    }
}

/// Redis 8 accepts several conditions in some orders. They were met, or the command would not be replicated.
pub(super) fn drop_conflicting_conditions(words: &mut Words<'_>) {
    let (mut conditions, mut at) = (Vec::new(), 3);
    while let Some(option) = words.get(at) {
        let is_comparison = COMPARISONS.iter().any(|name| is(option, name));
        let end = words.len().min(at + 1 + usize::from(is_comparison));
        if is_comparison || is(option, "nx") || is(option, "xx") {
            conditions.push(at..end);
        }
        at = end;
    }
    if conditions.len() > 1 {
        conditions.into_iter().rev().for_each(|condition| drop(words.drain(condition)));
    }
}
