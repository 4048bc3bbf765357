//! Bitmap commands. Bit 0 is the most significant bit of the first byte.

pub(crate) mod field;
mod operation;
mod range;

use quorate_data::error::CommandError;
use quorate_data::number::{I64_TEXT_BYTES_MAX, parse_i64};
use quorate_data::types::string::Str;

use self::range::{BitRange, Unit};
use crate::command::estimates::BYTES_PER_STEP;
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::state::keyspace::Expiry;
use crate::state::observers::events::NotifyFlags;

pub(crate) use self::field::{bitfield, bitfield_ro};
pub(crate) use self::operation::bitop;

const BIT_OFFSET: CommandError = CommandError::fixed("ERR bit offset is not an integer or out of range");

/// Longest string, in bytes: Redis's default for `proto-max-bulk-len`.
const STRING_BYTES_MAX: u64 = 512 << 20;

type Outcome = Result<(), CommandError>;

/// The bytes of a string; empty for a missing key.
fn bytes_of<'a>(string: Option<&'a Str>, scratch: &'a mut [u8; I64_TEXT_BYTES_MAX]) -> &'a [u8] {
    string.map_or(b"", |string| string.bytes(scratch))
}

fn parse_offset(text: &[u8]) -> Result<u64, CommandError> {
    let offset = parse_i64(text).and_then(|offset| u64::try_from(offset).ok());
    offset.filter(|offset| offset / 8 < STRING_BYTES_MAX).ok_or(BIT_OFFSET)
}

fn bit_at(bytes: &[u8], offset: u64) -> bool {
    bytes.get((offset / 8) as usize).is_some_and(|byte| byte >> (7 - offset % 8) & 1 == 1)
}

/// `SETBIT key offset value`
pub(crate) fn setbit(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    const BIT: CommandError = CommandError::fixed("ERR bit is not an integer or out of range");
    let (key, offset) = (ctx.arg(1), parse_offset(ctx.arg(2))?);
    let bit = match parse_i64(ctx.arg(3)) {
        Some(bit @ (0 | 1)) => bit == 1,
        _ => return Err(BIT),
    };
    let len = (offset / 8) as usize + 1;
    let string = ctx.get_string(key)?;
    let old_bit = bit_at(bytes_of(string, &mut [0; _]), offset);
    if old_bit != bit || string.is_none_or(|string| string.len() < len) {
        let put = |bytes: &mut [u8]| {
            let mask = 0x80 >> (offset % 8);
            bytes[len - 1] = bytes[len - 1] & !mask | if bit { mask } else { 0 };
        };
        change(ctx, key, len, std::iter::once(len - 1..len), put)?;
        ctx.notify(NotifyFlags::STRING, "setbit", key);
    }
    reply.int(i64::from(old_bit));
    Ok(())
}

/// Pads a string with zeros to at least `len` bytes, then changes it within `ranges`. Creates the key if it
/// is missing.
fn change(
    ctx: &mut WriteCtx<'_>,
    key: &[u8],
    len: usize,
    ranges: impl Iterator<Item = std::ops::Range<usize>>,
    change: impl FnOnce(&mut [u8]),
) -> Outcome {
    if let Some(string) = ctx.edit_string(key, ranges)? {
        change(string.bytes_mut(len));
    } else {
        let mut bytes = vec![0; len];
        change(&mut bytes);
        ctx.set(key, Str::raw(bytes), Expiry::Clear);
    }
    Ok(())
}

/// `GETBIT key offset`
pub(crate) fn getbit(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let offset = parse_offset(ctx.arg(2))?;
    let string = ctx.get_string(ctx.arg(1))?;
    reply.int(i64::from(bit_at(bytes_of(string, &mut [0; _]), offset)));
    Ok(())
}

/// `BITCOUNT key [start end [BYTE | BIT]]`
pub(crate) fn bitcount(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let range = match ctx.args.get(2..).unwrap_or_default() {
        [] => BitRange::ALL,
        [start, end, rest @ ..] if rest.len() <= 1 => {
            let (start, end) = (parse_index(start)?, parse_index(end)?);
            BitRange { start, end: Some(end), unit: Unit::parse(rest.first().copied())? }
        }
        _ => return Err(CommandError::SYNTAX),
    };
    let mut scratch = [0; _];
    let bytes = bytes_of(ctx.get_string(ctx.arg(1))?, &mut scratch);
    let bits = if range.is_backwards() { None } else { range.resolve(bytes.len()) };
    reply.set_scanned(bits.as_ref().map_or(0, |bits| bits.len() as u64 / 8 / BYTES_PER_STEP));
    reply.count(bits.map_or(0, |bits| range::count_ones(bytes, bits)));
    Ok(())
}

fn parse_index(text: &[u8]) -> Result<i64, CommandError> {
    parse_i64(text).ok_or(CommandError::NOT_AN_INTEGER)
}

/// `BITPOS key bit [start [end [BYTE | BIT]]]`
pub(crate) fn bitpos(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    const BIT: CommandError = CommandError::fixed("ERR The bit argument must be 1 or 0.");
    let bit = match parse_index(ctx.arg(2))? {
        bit @ (0 | 1) => bit == 1,
        _ => return Err(BIT),
    };
    let range = match ctx.args.get(3..).unwrap_or_default() {
        [] => BitRange::ALL,
        [start] => BitRange { start: parse_index(start)?, ..BitRange::ALL },
        [start, end, rest @ ..] if rest.len() <= 1 => {
            let start = parse_index(start)?;
            let unit = Unit::parse(rest.first().copied())?;
            BitRange { start, end: Some(parse_index(end)?), unit }
        }
        _ => return Err(CommandError::SYNTAX),
    };
    let Some(string) = ctx.get_string(ctx.arg(1))? else {
        // A missing key counts as an endless run of zeros.
        reply.int(if bit { -1 } else { 0 });
        return Ok(());
    };
    let mut scratch = [0; _];
    let bytes = string.bytes(&mut scratch);
    let found = range.resolve(bytes.len()).and_then(|bits| {
        let behind = (!bit && range.end.is_none()).then_some(bits.end);
        let found = range::find(bytes, bits.clone(), bit);
        reply.set_scanned((found.unwrap_or(bits.end) - bits.start) as u64 / 8 / BYTES_PER_STEP);
        found.or(behind)
    });
    reply.int(found.map_or(-1, |position| position as i64));
    Ok(())
}
