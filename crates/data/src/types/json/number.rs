//! JSON numbers and their arithmetic.

use std::cmp::Ordering;

use super::Result;
use crate::error::CommandError;

const OVERFLOW: CommandError = CommandError::fixed("ERR numeric overflow");
const NOT_FINITE: CommandError = CommandError::fixed("ERR result is not a number");

/// A JSON number. `1` and `1.0` are different values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Number {
    /// A signed 64-bit integer.
    Signed(i64),
    /// An integer above `i64::MAX`.
    Unsigned(u64),
    /// A finite double.
    Float(f64),
}

impl From<u64> for Number {
    fn from(n: u64) -> Self {
        i64::try_from(n).map_or(Self::Unsigned(n), Self::Signed)
    }
}

impl Number {
    fn as_integer(self) -> Option<i128> {
        match self {
            Self::Signed(n) => Some(n.into()),
            Self::Unsigned(n) => Some(n.into()),
            Self::Float(_) => None,
        }
    }

    /// The nearest double.
    pub fn as_f64(self) -> f64 {
        match self {
            Self::Signed(n) => n as f64,
            Self::Unsigned(n) => n as f64,
            Self::Float(x) => x,
        }
    }

    /// Compares the exact values.
    pub(super) fn compare(self, other: Self) -> Ordering {
        let whole = |n: Self| n.as_integer().unwrap_or(n.as_f64() as i128);
        let rounded = self.as_f64().partial_cmp(&other.as_f64()).expect("numbers are finite");
        rounded.then_with(|| whole(self).cmp(&whole(other)))
    }

    pub(super) fn plus(self, other: Self) -> Result<Self> {
        self.combine(other, i128::checked_add, |a, b| a + b)
    }

    pub(super) fn times(self, other: Self) -> Result<Self> {
        self.combine(other, i128::checked_mul, |a, b| a * b)
    }

    /// Two integers give an integer. It may exceed `i64::MAX` only if one of them does.
    fn combine(
        self,
        other: Self,
        exact: fn(i128, i128) -> Option<i128>,
        rounded: fn(f64, f64) -> f64,
    ) -> Result<Self> {
        let Some((a, b)) = self.as_integer().zip(other.as_integer()) else {
            let x = rounded(self.as_f64(), other.as_f64());
            return if x.is_finite() { Ok(Self::Float(x)) } else { Err(NOT_FINITE) };
        };
        let n = exact(a, b).ok_or(OVERFLOW)?;
        match (i64::try_from(n), u64::try_from(n)) {
            (Ok(n), _) => Ok(Self::Signed(n)),
            (_, Ok(n)) if a.max(b) > i64::MAX.into() => Ok(Self::Unsigned(n)),
            _ => Err(OVERFLOW),
        }
    }

    /// Appends the shortest text that parses to the same value.
    pub fn put_text(self, out: &mut Vec<u8>) {
        match self {
            Self::Signed(n) => out.extend_from_slice(itoa::Buffer::new().format(n).as_bytes()),
            Self::Unsigned(n) => out.extend_from_slice(itoa::Buffer::new().format(n).as_bytes()),
            Self::Float(x) => out.extend_from_slice(ryu::Buffer::new().format_finite(x).as_bytes()),
        }
    }
}
