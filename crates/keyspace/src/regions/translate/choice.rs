//! Chooses the translation of a command from its record and its options, before the command runs.

use quorate_data::number::parse_i64;

use super::is;
use crate::command::{Change, Effects, Merge, Region, score_options};
use crate::state::regions::effect::Op;

/// The options with which a write depends on the old value.
const CONDITIONS: [&[u8]; 12] =
    [b"NX", b"XX", b"GT", b"LT", b"GET", b"FNX", b"FXX", b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE", b"IFTOKEN"];

/// Whether an LTRIM has a start and a stop that only limit the length of a list.
fn is_cap(args: &[&[u8]]) -> bool {
    matches!([args[2], args[3]].map(parse_i64), [Some(0), Some(0..)] | [Some(..0), Some(-1)])
}

fn has_condition(effects: &Effects, args: &[&[u8]]) -> bool {
    effects.option_at(args, |word| CONDITIONS.contains(&word)).is_some()
}

/// Whether a write depends on what it or its transaction has read (R207).
fn depends_on_read(effects: &Effects, args: &[&[u8]], has_read: bool) -> bool {
    match effects.merge {
        Merge::Conditional => true,
        Merge::Overwrites if effects.region == Region::Ranks => false,
        Merge::Overwrites => has_read || has_condition(effects, args),
        _ => effects.change == Change::Trim && (has_read || !is_cap(args)),
    }
}

/// The position of the first member after `FIELDS n` or `MEMBERS n`, if each takes `step` arguments. `None`
/// if options follow the members.
fn first_counted_member(args: &[&[u8]], step: usize) -> Option<usize> {
    let keyword = 2 + args.iter().skip(2).position(|word| is(word, "fields") || is(word, "members"))?;
    let count = parse_i64(args.get(keyword + 1)?)?;
    let first = keyword + 2;
    (args.len() - first == step.saturating_mul(count as usize)).then_some(first)
}

impl Region {
    /// The translation of a command at cluster version 7. It is frozen, and today's choice refines it.
    pub(crate) fn released(effects: &Effects, args: &[&[u8]]) -> Self {
        if effects.change != Change::SetScores {
            return match effects.region {
                Self::Counted(_) | Self::Positions => Self::Members,
                region => region,
            };
        }

        // ZADD has the pairs of a score and a member after its options.
        let options = score_options(args);
        match options.iter().find(|option| !is(option, "ch")) {
            None => Self::Writes(options.len() + 3, 2),
            _ if options.iter().any(|option| is(option, "incr")) => {
                Self::Increments(Op::ZIncrBy, args.len() - 1, args.len() - 2)
            }
            _ => effects.region,
        }
    }

    /// The translation of a command with these arguments, and whether its effects are conditional.
    /// `has_read`: it follows a read in its script or transaction.
    pub(super) fn current(effects: &Effects, args: &[&[u8]], has_read: bool) -> (Self, bool) {
        let is_conditional = depends_on_read(effects, args, has_read);
        // ZADD and GEOADD have their options before their members.
        let has = |name| score_options(args).iter().any(|option| is(option, name));
        let checks_existence = || has("nx") || has("xx");

        match Self::released(effects, args) {
            Self::Members if effects.change == Change::SetScores => {
                if checks_existence() {
                    (Self::Members, true)
                } else {
                    // GT and LT give the same result in any order, so they need no condition.
                    (Self::Extreme(if has("gt") { Op::ZMax } else { Op::ZMin }), false)
                }
            }
            Self::Members if effects.region == Self::Positions => {
                if checks_existence() {
                    (Self::Members, true)
                } else {
                    // Each member follows its longitude and its latitude.
                    (Self::Writes(score_options(args).len() + 4, 3), is_conditional)
                }
            }
            Self::Members
                if let Self::Counted(step) = effects.region
                    && !has_condition(effects, args) =>
            {
                let first = first_counted_member(args, step);
                (first.map_or(Self::Members, |first| Self::Writes(first, step)), is_conditional)
            }
            // Only the members that it has found may count as taken.
            Self::Writes(..) if is_conditional && matches!(effects.change, Change::RemoveMembers(_)) => {
                (Self::Members, true)
            }
            translation => (translation, is_conditional),
        }
    }

    /// Whether the effects need no old value.
    pub(in crate::regions) fn follows_from_arguments(self) -> bool {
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
