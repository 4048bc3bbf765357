//! Compare-and-set conditions on a string: IFEQ and IFNE on its value, IFDEQ and IFDNE on its digest.

use std::mem::discriminant;

use quorate_data::{error::CommandError, level::Behaviour, types::string::Str};
use xxhash_rust::xxh3::xxh3_64;

use crate::command::estimates::BYTES_PER_STEP;
use crate::command::reply::Reply;

const NO_DIGEST: CommandError =
    CommandError::fixed("ERR a digest has 16 hexadecimal characters, as DIGEST tells them");
const DIGEST_LENGTH: CommandError = CommandError::fixed("ERR must be exactly 16 hexadecimal characters");
const DIGEST_CHARACTERS: usize = 16;

/// A comparison of a key's string with a value or a digest.
#[derive(Clone, Copy, Debug)]
pub(super) struct Condition<'a> {
    other: Other<'a>,
    /// Whether the string must be equal or different.
    is_equal: bool,
}

#[derive(Clone, Copy, Debug)]
enum Other<'a> {
    Value(&'a [u8]),
    /// As the client sent it.
    Digest(&'a [u8]),
}

impl<'a> Condition<'a> {
    /// Parses an option and its argument; `None` if the option is not a condition.
    pub(super) fn parse(
        option: &[u8],
        next: Option<&'a [u8]>,
        level: &Behaviour,
    ) -> Result<Option<Self>, CommandError> {
        let known =
            [("IFEQ", false, true), ("IFNE", false, false), ("IFDEQ", true, true), ("IFDNE", true, false)];
        let found = known.into_iter().find(|(name, ..)| option.eq_ignore_ascii_case(name.as_bytes()));
        let Some((_, by_digest, is_equal)) = found else { return Ok(None) };
        let next = next.ok_or(CommandError::SYNTAX)?;
        if by_digest && !level.follows_redis_8_8 && parse_digest(next).is_none() {
            return Err(NO_DIGEST);
        }
        let other = if by_digest { Other::Digest(next) } else { Other::Value(next) };
        Ok(Some(Self { other, is_equal }))
    }

    /// Whether both conditions were given by the same option.
    pub(super) fn is_same_option(&self, other: &Self) -> bool {
        self.is_equal == other.is_equal && discriminant(&self.other) == discriminant(&other.other)
    }

    /// Whether it is met. A missing key equals nothing, and the length of a digest is checked only if the key
    /// exists.
    pub(super) fn holds(&self, held: Option<&Str>, reply: &mut Reply<'_>) -> Result<bool, CommandError> {
        let mut scratch = [0; _];
        let is_same = match (held.map(|held| held.bytes(&mut scratch)), self.other) {
            (None, _) => false,
            (Some(bytes), Other::Value(value)) => bytes == value,
            (_, Other::Digest(text)) if text.len() != DIGEST_CHARACTERS => return Err(DIGEST_LENGTH),
            (Some(bytes), Other::Digest(text)) => {
                reply.set_scanned(bytes.len() as u64 / BYTES_PER_STEP);
                parse_digest(text) == Some(xxh3_64(bytes))
            }
        };
        Ok(is_same == self.is_equal)
    }
}

fn parse_digest(text: &[u8]) -> Option<u64> {
    if text.len() != DIGEST_CHARACTERS || !text.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    u64::from_str_radix(std::str::from_utf8(text).ok()?, 16).ok()
}

/// The reply of DIGEST: the XXH3 hash in hexadecimal.
pub(super) fn digest(bytes: &[u8]) -> String {
    format!("{:016x}", xxh3_64(bytes))
}
