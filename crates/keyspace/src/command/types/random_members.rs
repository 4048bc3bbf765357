//! The count argument of HRANDFIELD, SRANDMEMBER and ZRANDMEMBER.

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_data::types::sample::REPEATED_PICKS_MAX;

/// How many elements to pick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Count(i64);

/// How to sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Picks {
    /// This many distinct elements, or all if there are fewer.
    Distinct(usize),
    /// This many elements, which may repeat.
    Repeated(usize),
}

impl Count {
    /// Parses a count. A negative one allows repeats.
    pub(crate) fn parse(text: &[u8]) -> Result<Self, CommandError> {
        const OUT_OF_RANGE: CommandError = CommandError::fixed(
            "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
        );
        match parse_i64(text) {
            None => Err(CommandError::NOT_AN_INTEGER),
            Some(i64::MIN) => Err(OUT_OF_RANGE),
            Some(count) => Ok(Self(count)),
        }
    }

    /// Checks that the count can be doubled, for WITHVALUES and WITHSCORES.
    pub(crate) fn check_pairs(self) -> Result<(), CommandError> {
        if self.0.unsigned_abs() > i64::MAX as u64 / 2 { Err(OUT_OF_RANGE) } else { Ok(()) }
    }

    /// How to sample from an existing key.
    pub(crate) fn picks(self) -> Result<Picks, CommandError> {
        match usize::try_from(self.0) {
            Ok(count) => Ok(Picks::Distinct(count)),
            Err(_) if self.0.unsigned_abs() > REPEATED_PICKS_MAX => Err(OUT_OF_RANGE),
            Err(_) => Ok(Picks::Repeated(self.0.unsigned_abs() as usize)),
        }
    }
}

const OUT_OF_RANGE: CommandError = CommandError::fixed("ERR value is out of range");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts() {
        let picks = |text: &str| Count::parse(text.as_bytes()).and_then(Count::picks);
        assert_eq!(picks("3"), Ok(Picks::Distinct(3)));
        assert_eq!(picks("0"), Ok(Picks::Distinct(0)));
        assert_eq!(picks("9223372036854775807"), Ok(Picks::Distinct(usize::MAX / 2)));
        assert_eq!(picks("-3"), Ok(Picks::Repeated(3)));
        assert_eq!(picks("-16777217"), Err(OUT_OF_RANGE));
        assert_eq!(picks("x"), Err(CommandError::NOT_AN_INTEGER));
        assert!(picks("-9223372036854775808").is_err());
        assert!(Count::parse(b"4611686018427387903").unwrap().check_pairs().is_ok());
        assert!(Count::parse(b"4611686018427387904").unwrap().check_pairs().is_err());
    }
}
