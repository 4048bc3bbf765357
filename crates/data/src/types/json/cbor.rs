//! Reads the CBOR (RFC 8949) in which Redis 8.8 stores a document. Arrays of numbers are tagged byte strings
//! (RFC 8746).

use ciborium_ll::{Decoder, Header, simple};
use half::{bf16, f16};

use super::encoding::{Encoder, little_endian};
use super::{Document, Kind, Number};

/// What CBOR says about a document beyond its values.
#[derive(Clone, Copy, Debug, Default)]
pub struct CborSummary {
    /// The members of all objects, including those with a repeated name.
    pub members: usize,
    /// An array of 16-bit or 32-bit floats has a number that needs more digits as a double.
    pub has_widened_floats: bool,
}

impl CborSummary {
    /// `None` if the bytes do not start with a JSON value within the limits.
    pub fn of(mut bytes: &[u8]) -> Option<Self> {
        let mut summary = Some(Self::default());
        take_value(&mut bytes, &mut Encoder::default(), false, &mut summary)?;
        summary
    }
}

impl Document {
    /// `None` if the bytes are not exactly one JSON value within the limits.
    pub fn from_cbor(mut bytes: &[u8]) -> Option<Self> {
        let mut encoder = Encoder::with_capacity(bytes.len());
        take_value(&mut bytes, &mut encoder, false, &mut None)?;
        bytes.is_empty().then(|| Self::from_encoded(&encoder.bytes))
    }
}

fn take_header(bytes: &mut &[u8]) -> Option<Header> {
    Decoder::from(bytes).pull().ok()
}

fn take_value(
    bytes: &mut &[u8],
    out: &mut Encoder,
    is_name: bool,
    summary: &mut Option<CborSummary>,
) -> Option<()> {
    let header = take_header(bytes)?;
    let value = match header {
        Header::Simple(simple::NULL) => Kind::Null,
        Header::Simple(code @ (simple::FALSE | simple::TRUE)) => Kind::Boolean(code == simple::TRUE),
        Header::Positive(n) => Kind::Number(n.into()),
        Header::Negative(n) => Kind::Number(Number::Signed(!i64::try_from(n).ok()?)),
        Header::Float(x) => Kind::Number(Number::Float(x)),
        Header::Text(len) => Kind::String(bytes.split_off(..len?)?),
        Header::Array(_) | Header::Tag(_) => Kind::Array,
        Header::Map(_) => Kind::Object,
        _ => return None,
    };
    out.put_checked(value, is_name)?;
    match header {
        Header::Array(len) => (0..len?).try_for_each(|_| take_value(bytes, out, false, summary))?,
        Header::Map(len) => {
            (0..len?.checked_mul(2)?).try_for_each(|at| take_value(bytes, out, at % 2 == 0, summary))?;
            if let Some(summary) = summary {
                summary.members += len?;
            }
        }
        Header::Tag(tag) => take_numbers(bytes, out, tag, summary)?,
        _ => return Some(()),
    }
    out.close();
    Some(())
}

fn take_numbers(
    bytes: &mut &[u8],
    out: &mut Encoder,
    tag: u64,
    summary: &mut Option<CborSummary>,
) -> Option<()> {
    let (width, decode): (usize, fn(u64) -> Number) = match tag {
        64 | 69..=71 => (1 << (tag & 3), Number::from),
        72 => (1, |word| Number::Signed((word as i8).into())),
        77 => (2, |word| Number::Signed((word as i16).into())),
        78 => (4, |word| Number::Signed((word as i32).into())),
        79 => (8, |word| Number::Signed(word as i64)),
        84 => (2, |word| Number::Float(f16::from_bits(word as u16).to_f64())),
        85 => (4, |word| Number::Float(f32::from_bits(word as u32).into())),
        86 => (8, |word| Number::Float(f64::from_bits(word))),
        65536 => (2, |word| Number::Float(bf16::from_bits(word as u16).to_f64())),
        _ => return None,
    };
    let Header::Bytes(len) = take_header(bytes)? else { return None };
    let packed = bytes.split_off(..len.filter(|len| len.is_multiple_of(width))?)?;
    let mut numbers = packed.chunks(width).map(|number| decode(little_endian(number)));

    if let Some(summary) = summary.as_mut().filter(|_| width < size_of::<f64>()) {
        let is_widened =
            |number| matches!(number, Number::Float(x) if (x as f32).to_string() != x.to_string());
        summary.has_widened_floats |= numbers.clone().any(is_widened);
    }
    numbers.try_for_each(|number| out.put_checked(Kind::Number(number), false))
}
