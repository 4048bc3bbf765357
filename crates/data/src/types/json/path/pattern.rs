//! The regular expressions of `=~`, with bounded work.

use regex_lite::{Regex, RegexBuilder};

use super::super::Result;
use super::Steps;

const PATTERN_BYTES_MAX: usize = 4096;
/// Limits for the size of the compiled automaton. The first one that suffices determines the cost of matching
/// a byte.
const SIZE_CLASSES: [usize; 5] = [1 << 10, 1 << 12, 1 << 14, 1 << 16, 1 << 18];

pub(in super::super) struct Pattern {
    regex: Regex,
    steps_per_byte: usize,
}

impl Pattern {
    /// `None` if the expression is invalid or too large.
    pub(super) fn compile(text: &[u8], steps: &mut Steps) -> Result<Option<Self>> {
        let Some(Ok(text)) = (text.len() <= PATTERN_BYTES_MAX).then(|| str::from_utf8(text)) else {
            return Ok(None);
        };
        for bytes in SIZE_CLASSES {
            steps.charge(text.len() + bytes / 16)?;
            if let Ok(regex) = RegexBuilder::new(text).size_limit(bytes).build() {
                // The first search allocates a table of states and groups.
                steps.charge_bytes(bytes * regex.captures_len())?;
                return Ok(Some(Self { regex, steps_per_byte: bytes >> 9 }));
            }
        }
        Ok(None)
    }

    pub(super) fn is_match(&self, text: &[u8], steps: &mut Steps) -> Result<bool> {
        steps.charge((text.len() + 1) * self.steps_per_byte)?;
        Ok(str::from_utf8(text).is_ok_and(|text| self.regex.is_match(text)))
    }
}
