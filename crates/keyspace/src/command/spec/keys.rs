//! Key specifications: where the keys of a command are.

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;

use super::KeyFlags;

/// The indexes of keys among the arguments.
pub type KeyPositions = smallvec::SmallVec<usize, 4>;

/// A key specification: where some keys of a command are, and how it accesses them.
#[derive(Clone, Copy, Debug)]
pub struct KeySpec {
    /// How the keys are accessed.
    pub flags: KeyFlags,
    /// How to find the first key.
    pub begin: BeginSearch,
    /// How to find the remaining keys.
    pub find: FindKeys,
}

/// How to find the first key (`begin_search` in `COMMAND INFO`).
#[derive(Clone, Copy, Debug)]
pub enum BeginSearch {
    /// At this index.
    Index(usize),
    /// By a function, which may find none. Reported to clients as `unknown`.
    Custom(Finder),
    /// By a function. Cluster versions without [`Behaviour::finds_keys_as_commands_do`] use the second one.
    CustomVersioned(Finder, Finder),
    /// By a function. Reported to clients as this index.
    CustomIndex(usize, Finder),
    /// By a function. Reported to clients as a keyword and the index at which to start searching for it; a
    /// negative index searches backwards from the end. Cluster versions without
    /// [`Behaviour::finds_keys_as_commands_do`] use the plain keyword search if the index is not negative.
    CustomKeyword(&'static str, i64, Finder),
}

/// Finds the index of the first key among the arguments.
pub type Finder = fn(&[&[u8]]) -> Option<usize>;

/// How to find the remaining keys (`find_keys` in `COMMAND INFO`).
#[derive(Clone, Copy, Debug)]
pub enum FindKeys {
    /// A range of arguments.
    Range {
        /// The offset of the last key from the first. If negative, it counts from the end of the arguments
        /// (-1: the last one).
        last: i32,
        /// The distance from one key to the next.
        step: usize,
    },
    /// An argument gives the number of keys. Offsets count from the index that [`BeginSearch`] found.
    KeyNum {
        /// The offset of the number.
        number: usize,
        /// The offset of the first key.
        first: usize,
        /// The distance from one key to the next.
        step: usize,
    },
    /// The first of several equal parts of the remaining arguments, such as the first half in XREAD.
    Part {
        /// The number of parts.
        parts: usize,
        /// The distance from one key to the next.
        step: usize,
    },
}

impl KeySpec {
    /// Appends the positions of the keys.
    pub(crate) fn positions(
        &self,
        args: &[&[u8]],
        level: &Behaviour,
        out: &mut KeyPositions,
    ) -> Result<(), CommandError> {
        const INVALID: CommandError = CommandError::fixed("ERR Invalid arguments specified for command");
        let is_exact = level.finds_keys_as_commands_do;
        let begin = match self.begin {
            BeginSearch::Index(i) => Some(i),
            BeginSearch::CustomKeyword(word, from @ 0.., _) if !is_exact => {
                let is_word = |arg: &&[u8]| arg.eq_ignore_ascii_case(word.as_bytes());
                let from = from as usize;
                args.iter().skip(from).position(is_word).map(|i| from + i + 1)
            }
            BeginSearch::CustomVersioned(_, before) if !is_exact => before(args),
            BeginSearch::Custom(find)
            | BeginSearch::CustomVersioned(find, _)
            | BeginSearch::CustomIndex(_, find)
            | BeginSearch::CustomKeyword(_, _, find) => find(args),
        };
        let Some(begin) = begin else { return Ok(()) };
        match self.find {
            FindKeys::Range { last, step } => {
                let end = match usize::try_from(last) {
                    Ok(last) => begin + last,
                    Err(_) => args.len().saturating_sub(last.unsigned_abs() as usize),
                };
                out.extend((begin..=end.min(args.len() - 1)).step_by(step));
            }
            FindKeys::Part { parts, step } => {
                let end = begin + args.len().saturating_sub(begin) / parts;
                out.extend((begin..end).step_by(step));
            }
            FindKeys::KeyNum { number, first, step } => {
                let count = args.get(begin + number).and_then(|arg| quorate_data::number::parse_i64(arg));
                let count = count.and_then(|n| usize::try_from(n).ok()).ok_or(INVALID)?;
                if count > args.len() || begin + first + count.saturating_sub(1) * step >= args.len() {
                    return Err(INVALID);
                }
                out.extend((0..count).map(|i| begin + first + i * step));
            }
        }
        Ok(())
    }
}
