//! The writes of one participant in a cross-shard transaction: a sequence of steps, each a command line that
//! this shard can execute alone.
//!
//! ```text
//! steps  step, one after the other until the end
//! step   db, token, seed u64, args, (len, bytes) × args
//! ```
//!
//! `seed` is little-endian. All other numbers are LEB128 varints.

use quorate_data::varint::{DecodeError, put_bytes, put_varint, take_array, take_bytes, take_varint};
use smallvec::SmallVec;

/// One command line of a participant, with the inputs that it had when the transaction ran in its workspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step<'a> {
    /// The database index.
    pub db: usize,
    /// The last fencing token issued before this step: see `Meta::last_token`.
    pub token: u64,
    /// The seed of its random numbers.
    pub seed: u64,
    /// Name and arguments.
    pub args: SmallVec<&'a [u8], 8>,
}

/// Appends a step.
pub fn put_step(out: &mut Vec<u8>, db: usize, token: u64, seed: u64, args: &[&[u8]]) {
    put_varint(out, db as u64);
    put_varint(out, token);
    out.extend_from_slice(&seed.to_le_bytes());
    put_varint(out, args.len() as u64);
    args.iter().for_each(|arg| put_bytes(out, arg));
}

/// Decodes the next step; `None` at the end.
///
/// # Errors
/// If the bytes are not a valid step.
pub fn take_step<'a>(steps: &mut &'a [u8]) -> Result<Option<Step<'a>>, DecodeError> {
    if steps.is_empty() {
        return Ok(None);
    }
    let db = usize::try_from(take_varint(steps)?).map_err(|_| DecodeError)?;
    let (token, seed) = (take_varint(steps)?, u64::from_le_bytes(take_array(steps)?));
    let count = take_varint(steps)?;
    let args = (0..count).map(|_| take_bytes(steps)).collect::<Result<_, _>>()?;
    Ok(Some(Step { db, token, seed, args }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_survive_as_bytes() {
        let mut bytes = Vec::new();
        put_step(&mut bytes, 3, 7, u64::MAX, &[b"SET", b"k", b""]);
        put_step(&mut bytes, 0, 0, 1, &[b"\0gone", b"k"]);
        let mut rest = &bytes[..];
        let first = take_step(&mut rest).unwrap().unwrap();
        assert_eq!(
            (first.db, first.token, first.seed, &first.args[..]),
            (3, 7, u64::MAX, &[&b"SET"[..], b"k", b""][..])
        );
        assert_eq!(take_step(&mut rest).unwrap().unwrap().args.len(), 2);
        assert_eq!(take_step(&mut rest), Ok(None));
        assert!((1..bytes.len() - 1).any(|len| take_step(&mut &bytes[..len]).is_err()));
    }
}
