//! Derives the effects on counters and bitmaps. A counter is sent as its increment, so that concurrent ones
//! add up (R165).

use quorate_data::number::{I64_TEXT_BYTES_MAX, increment_by_float, parse_i64};
use quorate_data::value::Value;

use super::{KeyEffects, is, text};
use crate::command::Change;
use crate::command::types::bitmaps::field::written_bits;
use crate::state::regions::effect::Op;

/// The bits from an offset on, as a number. `None` if the string ends before them.
fn read_bits(bytes: &[u8], offset: u64, bits: u64) -> Option<i64> {
    let mut value = 0;
    for at in offset..offset + bits {
        let byte = bytes.get((at / 8) as usize)?;
        value = (value << 1) | i64::from((byte >> (7 - at % 8)) & 1);
    }
    Some(value)
}

fn counter_text(value: Option<&Value>) -> Vec<u8> {
    match value {
        Some(Value::String(string)) => string.bytes(&mut [0; I64_TEXT_BYTES_MAX]).to_vec(),
        _ => b"0".to_vec(),
    }
}

/// A method that returns false cannot describe the change.
impl KeyEffects<'_> {
    /// Writes what INCR, DECR or DECRBY has added.
    pub(super) fn step(&mut self, change: Change, args: &[&[u8]]) -> bool {
        let amount = args.get(2).and_then(|amount| parse_i64(amount)).unwrap_or(1);
        let by = if change == Change::Increment { amount } else { amount.wrapping_neg() };
        self.put(Op::IncrBy, &[text(by).as_bytes()])
    }

    /// Writes the bits that SETBIT or BITFIELD has written, as they are now.
    pub(super) fn bits(&mut self, change: Change, args: &[&[u8]], new: Option<&Value>) -> bool {
        let Some(Value::String(string)) = new else { return true };
        let mut scratch = [0; I64_TEXT_BYTES_MAX];
        let bytes = string.bytes(&mut scratch);

        let ranges = match change {
            Change::SetBit => Vec::from_iter(parse_i64(args[2]).map(|offset| (offset as u64, 1))),
            _ => written_bits(args),
        };
        for (offset, bits) in ranges {
            let Some(value) = read_bits(bytes, offset, bits) else { return false };
            self.put(Op::SetBits, &[text(offset).as_bytes(), text(bits).as_bytes(), text(value).as_bytes()]);
        }
        true
    }

    /// Writes what INCREX has added, which its bounds may have reduced.
    pub(super) fn counter(&mut self, args: &[&[u8]], old: Option<&Value>, new: &Value) -> bool {
        let before = counter_text(old);
        let after = counter_text(Some(new));

        // A difference of floats would be rounded, so only the command's own increment is sent.
        if let Some([_, by]) = args[2..].array_windows().find(|[option, _]| is(option, "byfloat")) {
            let is_exact = increment_by_float(&before, by).is_ok_and(|sum| sum.as_bytes() == after);
            return is_exact && self.put(Op::IncrByFloat, &[by]);
        }

        let Some(after) = parse_i64(&after) else { return false };
        let Some(by) = parse_i64(&before).and_then(|before| after.checked_sub(before)) else { return false };
        self.put(Op::IncrBy, &[text(by).as_bytes()])
    }
}
