//! The binary encoding of JSON values, in memory and in snapshots. Each value has exactly one encoding.
//!
//! | first byte | value | what follows, little-endian |
//! |---|---|---|
//! | 0, 1, 2 | null, false, true | |
//! | 3, 4 | a double | 4 bytes if a float has the same value, otherwise 8 |
//! | 5 | an integer above `i64::MAX` | 8 bytes |
//! | 6, 7, 8 | a string, an array, an object | the size of the body in 4 bytes, and the body |
//! | 0x10 + n | a signed integer | n bytes, from 1 to 8 |
//! | 0x40 + n | an integer n below 64 | |
//! | 0x80 + n | a string | n bytes, fewer than 128 |
//!
//! The body of an array or object is a sequence of values, its *items*. The items of an object are names and
//! values in turn.

use smallvec::SmallVec;

use super::{DEPTH_MAX, DOCUMENT_BYTES_MAX, Kind, Number, Result, TOO_DEEP, TOO_LARGE};

const NULL: u8 = 0;
const FALSE: u8 = 1;
const TRUE: u8 = 2;
const FLOAT: u8 = 3;
const DOUBLE: u8 = 4;
const UNSIGNED: u8 = 5;
const STRING: u8 = 6;
pub(super) const ARRAY: u8 = 7;
pub(super) const OBJECT: u8 = 8;
const SIGNED: u8 = 0x10;
const SMALL: u8 = 0x40;
const SHORT: u8 = 0x80;

/// The size of what precedes a body.
pub(super) const HEADER_BYTES: usize = 5;

pub(super) fn header(tag: u8, body_bytes: usize) -> [u8; HEADER_BYTES] {
    let [a, b, c, d] = (body_bytes as u32).to_le_bytes();
    [tag, a, b, c, d]
}

/// Removes the first value from `bytes`. `None` at their end, or if the value is truncated or has an unknown
/// tag.
#[inline]
pub(super) fn take<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = match *bytes.first()? {
        tag @ SHORT.. => 1 + usize::from(tag - SHORT),
        SMALL..SHORT | NULL | FALSE | TRUE => 1,
        tag @ 0x11..=0x18 => 1 + usize::from(tag - SIGNED),
        FLOAT => 5,
        DOUBLE | UNSIGNED => 9,
        STRING | ARRAY | OBJECT => HEADER_BYTES + u32::from_le_bytes(*bytes[1..].first_chunk()?) as usize,
        _ => return None,
    };
    bytes.split_off(..len)
}

/// The values in `bytes`.
pub(super) fn values(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || take(&mut bytes))
}

/// The size of the first `count` values.
pub(super) fn offset(bytes: &[u8], count: usize) -> usize {
    values(bytes).take(count).map(<[u8]>::len).sum()
}

/// The number in up to 8 bytes.
pub(super) fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte))
}

/// Decodes a value that [`take`] has returned.
#[inline]
pub(super) fn decode(value: &[u8]) -> Kind<'_> {
    let word = || little_endian(&value[1..]);
    Kind::Number(match value[0] {
        SHORT.. => return Kind::String(&value[1..]),
        STRING => return Kind::String(&value[HEADER_BYTES..]),
        NULL => return Kind::Null,
        tag @ (FALSE | TRUE) => return Kind::Boolean(tag == TRUE),
        ARRAY => return Kind::Array,
        OBJECT => return Kind::Object,
        FLOAT => Number::Float(f32::from_bits(word() as u32).into()),
        DOUBLE => Number::Float(f64::from_bits(word())),
        UNSIGNED => word().into(),
        tag @ SMALL..SHORT => Number::Signed((tag - SMALL).into()),
        tag => {
            let unused = 64 - 8 * (tag - SIGNED);
            Number::Signed(((word() << unused) as i64) >> unused)
        }
    })
}

/// Appends a scalar, or an empty array or object.
#[inline]
pub(super) fn put(out: &mut Vec<u8>, value: Kind<'_>) {
    let mut put = |tag: u8, rest: &[u8]| {
        out.push(tag);
        out.extend_from_slice(rest);
    };
    match value {
        Kind::Null => put(NULL, &[]),
        Kind::Boolean(yes) => put(if yes { TRUE } else { FALSE }, &[]),
        Kind::Number(Number::Signed(n @ 0..64)) => put(SMALL + n as u8, &[]),
        Kind::Number(Number::Signed(n)) => {
            let len = (65 - n.max(!n).leading_zeros()).div_ceil(8);
            put(SIGNED + len as u8, &n.to_le_bytes()[..len as usize]);
        }
        Kind::Number(Number::Unsigned(n)) => put(UNSIGNED, &n.to_le_bytes()),
        Kind::Number(Number::Float(x)) if f64::from(x as f32) == x => put(FLOAT, &(x as f32).to_le_bytes()),
        Kind::Number(Number::Float(x)) => put(DOUBLE, &x.to_le_bytes()),
        Kind::String(text) if text.len() < 128 => put(SHORT + text.len() as u8, text),
        Kind::String(text) => {
            out.extend_from_slice(&header(STRING, text.len()));
            out.extend_from_slice(text);
        }
        Kind::Array => put(ARRAY, &[0; 4]),
        Kind::Object => put(OBJECT, &[0; 4]),
    }
}

/// The result of [`put`].
pub(super) fn encode(value: Kind<'_>) -> Vec<u8> {
    let mut out = Vec::with_capacity(16);
    put(&mut out, value);
    out
}

/// Encodes a document within its limits.
#[derive(Default)]
pub(super) struct Encoder {
    pub(super) bytes: Vec<u8>,
    /// The offsets of the arrays and objects that are open.
    open: SmallVec<usize, 8>,
}

impl Encoder {
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes.min(DOCUMENT_BYTES_MAX)), ..Self::default() }
    }

    /// Appends a value. The items of an array or object follow, and then [`Self::close`].
    #[inline]
    pub(super) fn put(&mut self, value: Kind<'_>) -> Result {
        match value {
            Kind::String(text) if text.len() > DOCUMENT_BYTES_MAX => return Err(TOO_LARGE),
            Kind::Array | Kind::Object if self.open.len() == DEPTH_MAX => return Err(TOO_DEEP),
            Kind::Array | Kind::Object => self.open.push(self.bytes.len()),
            _ => {}
        }
        put(&mut self.bytes, value);
        if self.bytes.len() > DOCUMENT_BYTES_MAX { Err(TOO_LARGE) } else { Ok(()) }
    }

    /// Like [`Self::put`], for untrusted input that may be no JSON value, or no string although it `is_name`.
    pub(super) fn put_checked(&mut self, value: Kind<'_>, is_name: bool) -> Option<()> {
        let is_valid = match value {
            Kind::String(text) => str::from_utf8(text).is_ok(),
            Kind::Number(number) => !is_name && number.as_f64().is_finite(),
            _ => !is_name,
        };
        if is_valid { self.put(value).ok() } else { None }
    }

    pub(super) fn close(&mut self) {
        let start = self.open.pop().expect("an array or object is open");
        let (tag, body) = (self.bytes[start], start + HEADER_BYTES);
        if tag == OBJECT
            && may_have_duplicates(&self.bytes[body..])
            && let Some(unique) = without_duplicates(&self.bytes[body..])
        {
            self.bytes.truncate(body);
            self.bytes.extend(unique);
        }
        let header = header(tag, self.bytes.len() - body);
        self.bytes[start..body].copy_from_slice(&header);
    }
}

/// Rules out repeated names in a small object, without an allocation.
fn may_have_duplicates(body: &[u8]) -> bool {
    const NAMES_MAX: usize = 64;
    let mut hashes = SmallVec::<u32, NAMES_MAX>::new();
    values(body).step_by(2).any(|name| {
        let hash = name.iter().fold(0_u32, |hash, byte| hash.rotate_left(7) ^ u32::from(*byte));
        let is_suspect = hashes.len() == NAMES_MAX || hashes.contains(&hash);
        hashes.push(hash);
        is_suspect
    })
}

/// The body in which a repeated name has its first place and its last value. `None` if no name is repeated.
fn without_duplicates(body: &[u8]) -> Option<Vec<u8>> {
    let at = |start: u32, items| &body[start as usize..][..offset(&body[start as usize..], items)];
    let next =
        |start: &u32| Some(start + at(*start, 2).len() as u32).filter(|next| (*next as usize) < body.len());
    let mut starts = Vec::from_iter(std::iter::successors(Some(0), next));
    starts.sort_by_key(|start| at(*start, 1));
    let groups = starts.chunk_by(|a, b| at(*a, 1) == at(*b, 1));
    let mut kept = Vec::from_iter(groups.map(|same| (same[0], same[same.len() - 1])));
    (kept.len() < starts.len()).then(|| {
        kept.sort_unstable();
        Vec::from_iter(kept.iter().map(|(_, last)| at(*last, 2))).concat()
    })
}
