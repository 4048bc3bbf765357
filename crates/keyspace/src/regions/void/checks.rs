//! The checks of the void effects on JSON documents and filters.

use super::scripts::Line;
use crate::command::{Region, named};
use crate::lost_writes::checks::sha_of_match;
use crate::psync::documents::slices;
use crate::state::regions::documents::names_of;
use crate::state::regions::effect::{Effect, Op};

/// A write by name replaces a newer value of these types, as HSET does.
const SCALARS: &[u8] = b"none null boolean integer number string";

/// The checks of an effect whose command is `line`, and the commands that repeat it.
pub(super) fn checked_lines(effect: &Effect, line: Line) -> (Line, Vec<Line>) {
    let owned = |words: &[&[u8]]| Line::from_iter(words.iter().map(|word| word.to_vec()));
    let checks = match (effect.op(), &effect.parse().1[..]) {
        (Op::Command, [facts, ..]) => {
            let (args, facts) = (slices(&line), owned(&names_of(facts)));
            match named(&args).map(|command| command.effects.region) {
                Some(Region::Filter(write)) => return write.replay(&args, facts),
                _ => facts,
            }
        }
        (Op::JsonSet, [_, _, check @ ..]) if check.len() > 1 => owned(check),
        (Op::JsonSet, [_, new, old @ ..]) => {
            owned(&[&line[2], &[old.concat(), sha_of_match(new)].concat(), SCALARS])
        }
        (Op::JsonDel, [_, old @ ..]) => owned(&[&line[2], &old.concat(), SCALARS]),
        (Op::JsonObject, [_, _, old @ ..]) => {
            owned(&[&line[2], &old.concat(), &[SCALARS, b" object"].concat()])
        }
        _ => Vec::new(),
    };
    (checks, vec![line])
}
