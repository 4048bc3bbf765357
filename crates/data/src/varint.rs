//! Variable-length integers (LEB128) and length-prefixed byte strings.

/// The input is truncated or contains an invalid number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecodeError;

/// Appends a number in groups of seven bits, lowest first.
#[inline]
pub fn put_varint(out: &mut Vec<u8>, mut n: u64) {
    while n >= 0x80 {
        out.push(n as u8 | 0x80);
        n >>= 7;
    }
    out.push(n as u8);
}

/// Appends a length and the bytes.
#[inline]
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// The inverse of [`put_varint`].
///
/// # Errors
/// If the bytes do not begin with such a number.
#[inline]
pub fn take_varint(bytes: &mut &[u8]) -> Result<u64, DecodeError> {
    let mut n = 0_u64;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = bytes.split_first().ok_or(DecodeError)?;
        *bytes = rest;
        let group = u64::from(byte & 0x7f);
        if shift == 63 && group > 1 {
            break;
        }
        n |= group << shift;
        if byte < 0x80 {
            return Ok(n);
        }
    }
    Err(DecodeError)
}

/// The inverse of [`put_bytes`].
///
/// # Errors
/// If the input is truncated or the length is invalid.
#[inline]
pub fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let len = usize::try_from(take_varint(bytes)?).map_err(|_| DecodeError)?;
    let (taken, rest) = bytes.split_at_checked(len).ok_or(DecodeError)?;
    *bytes = rest;
    Ok(taken)
}

/// Consumes the first `N` bytes.
///
/// # Errors
/// If the input is shorter.
#[inline]
pub fn take_array<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], DecodeError> {
    let (head, rest) = bytes.split_first_chunk().ok_or(DecodeError)?;
    *bytes = rest;
    Ok(*head)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn numbers_survive(n in any::<u64>()) {
            let mut bytes = Vec::new();
            put_varint(&mut bytes, n);
            prop_assert_eq!(take_varint(&mut &bytes[..]), Ok(n));
        }
    }
}
