//! The SHA-1 digests that identify scripts.

use std::cmp::Ordering;
use std::fmt;

use sha1::{Digest, Sha1};

/// A SHA-1 digest, displayed in hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Sha([u8; 20]);

/// The order of the bytes. Each run of a script looks its digest up several times, so this avoids a call of
/// `memcmp`.
impl Ord for Sha {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let words = |Self([high @ .., a, b, c, d]): Self| {
            (u128::from_be_bytes(high), u32::from_be_bytes([a, b, c, d]))
        };
        words(*self).cmp(&words(*other))
    }
}

impl PartialOrd for Sha {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Sha {
    /// Computes the digest of a script.
    pub fn of(code: &[u8]) -> Self {
        Self(Sha1::digest(code).into())
    }

    /// Parses 40 hexadecimal digits in either case.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let mut bytes = [0; 20];
        hex::decode_to_slice(text, &mut bytes).ok()?;
        Some(Self(bytes))
    }
}

impl fmt::Display for Sha {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for Sha {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_ordered_as_their_bytes() {
        let with = |at: usize, byte| Sha(std::array::from_fn(|i| if i == at { byte } else { 1 }));
        let all: Vec<Sha> = (0..20).flat_map(|at| [with(at, 0), with(at, 200)]).collect();
        assert!(all.iter().all(|a| all.iter().all(|b| a.cmp(b) == a.0.cmp(&b.0))));
    }

    #[test]
    fn names_are_read_in_either_case() {
        let sha = Sha::of(b"return 1");
        assert_eq!(sha.to_string(), "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
        assert_eq!(Sha::parse(sha.to_string().to_uppercase().as_bytes()), Some(sha));
        for bad in ["", "e0e1", &"g".repeat(40), &"0".repeat(41)] {
            assert_eq!(Sha::parse(bad.as_bytes()), None, "{bad}");
        }
    }
}
