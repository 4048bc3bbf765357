//! BITOP: bitwise operations on whole strings. A shorter or missing string counts as padded with zeros.

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_data::types::string::Str;

use super::{Outcome, bytes_of};
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::state::keyspace::Expiry;
use crate::state::observers::events::NotifyFlags;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    And,
    Or,
    Xor,
    Not,
    /// In the first source, and in no other.
    Diff,
    /// In another source, and not in the first.
    Diff1,
    /// In the first source, and in another.
    AndOr,
    /// In exactly one source.
    One,
}

impl Operation {
    fn parse(text: &[u8], level: &Behaviour) -> Result<Self, CommandError> {
        match text.to_ascii_lowercase().as_slice() {
            b"and" => Ok(Self::And),
            b"or" => Ok(Self::Or),
            b"xor" => Ok(Self::Xor),
            b"not" => Ok(Self::Not),
            _ if !level.has_newer_options => Err(CommandError::SYNTAX),
            b"diff" => Ok(Self::Diff),
            b"diff1" => Ok(Self::Diff1),
            b"andor" => Ok(Self::AndOr),
            b"one" => Ok(Self::One),
            _ => Err(CommandError::SYNTAX),
        }
    }

    fn check_source_count(self, count: usize) -> Outcome {
        let name = match (self, count) {
            (Self::Not, 2..) => {
                return Err(CommandError::fixed("ERR BITOP NOT must be called with a single source key."));
            }
            (Self::Diff, 1) => "DIFF",
            (Self::Diff1, 1) => "DIFF1",
            (Self::AndOr, 1) => "ANDOR",
            _ => return Ok(()),
        };
        Err(CommandError::new(format!("ERR BITOP {name} must be called with at least two source keys.")))
    }

    /// The result, of `len` bytes.
    fn apply(self, sources: &[Option<&Str>], len: usize) -> Vec<u8> {
        let mut result = vec![0; len];
        let (first, others) = sources.split_at(1);
        // Each operation starts with the union of some sources, and merges the others into it.
        let (united, merged) = match self {
            Self::Or => (sources, &[][..]),
            Self::And | Self::Xor | Self::Diff => (first, others),
            Self::Diff1 | Self::AndOr => (others, first),
            Self::Not | Self::One => (&[][..], sources),
        };
        for source in united {
            merge(&mut result, bytes_of(*source, &mut [0; _]), |a, b| a | b);
        }
        let mut repeated = vec![0; if self == Self::One { len } else { 0 }];
        for source in merged {
            let mut scratch = [0; _];
            let bytes = bytes_of(*source, &mut scratch);
            match self {
                Self::And | Self::AndOr => {
                    merge(&mut result, bytes, |a, b| a & b);
                    result[bytes.len()..].fill(0);
                }
                Self::Or => merge(&mut result, bytes, |a, b| a | b),
                Self::Xor => merge(&mut result, bytes, |a, b| a ^ b),
                Self::Not => merge(&mut result, bytes, |_, b| !b),
                Self::Diff | Self::Diff1 => merge(&mut result, bytes, |a, b| a & !b),
                Self::One => {
                    for ((once, repeated), byte) in result.iter_mut().zip(&mut repeated).zip(bytes) {
                        *repeated |= *once & byte;
                        *once = (*once | byte) & !*repeated;
                    }
                }
            }
        }
        result
    }
}

fn merge(result: &mut [u8], source: &[u8], f: impl Fn(u8, u8) -> u8) {
    result.iter_mut().zip(source).for_each(|(a, b)| *a = f(*a, *b));
}

/// `BITOP AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE destkey key [key ...]`
pub(crate) fn bitop(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (operation, destination) = (Operation::parse(ctx.arg(1), ctx.keyspace.level())?, ctx.arg(2));
    let keys = &ctx.args[3..];
    operation.check_source_count(keys.len())?;
    let sources = keys.iter().map(|key| ctx.get_string(key)).collect::<Result<Vec<_>, _>>()?;
    let len = sources.iter().flatten().map(|string| string.len()).max().unwrap_or(0);
    let result = operation.apply(&sources, len);
    keys.iter().for_each(|key| ctx.count_as_read(key));
    if len == 0 {
        ctx.delete(destination);
    } else {
        ctx.set(destination, Str::raw(result), Expiry::Clear);
        ctx.notify(NotifyFlags::STRING, "set", destination);
    }
    reply.count(len);
    Ok(())
}
