//! A set of hash slots.

use std::ops::Range;

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;

use super::slot::SLOTS;

/// A set of hash slots, as a bitmap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotSet([u64; SLOTS as usize / 64]);

impl Default for SlotSet {
    fn default() -> Self {
        Self([0; _])
    }
}

impl SlotSet {
    /// Whether the set has a slot, which must be below [`SLOTS`].
    #[must_use]
    pub fn contains(&self, slot: u16) -> bool {
        self.0[usize::from(slot / 64)] >> (slot % 64) & 1 == 1
    }

    /// Adds slots, which must be below [`SLOTS`]. The cost is proportional to the number of words.
    pub fn insert(&mut self, Range { mut start, end }: Range<u16>) {
        while start < end {
            let count = (64 - start % 64).min(end - start);
            self.0[usize::from(start / 64)] |= u64::MAX >> (64 - count) << (start % 64);
            start += count;
        }
    }

    /// Adds the slots of another set.
    pub fn insert_all(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word |= other);
    }

    /// The maximal ranges, in order.
    pub fn ranges(&self) -> impl Iterator<Item = Range<u16>> {
        let mut next = 0;
        std::iter::from_fn(move || {
            let start = (next..SLOTS).find(|slot| self.contains(*slot))?;
            next = (start..SLOTS).find(|slot| !self.contains(*slot)).unwrap_or(SLOTS);
            Some(start..next)
        })
    }
}

impl FromIterator<Range<u16>> for SlotSet {
    fn from_iter<I: IntoIterator<Item = Range<u16>>>(ranges: I) -> Self {
        let mut set = Self::default();
        ranges.into_iter().for_each(|range| set.insert(range));
        set
    }
}

/// Parses the number of a slot.
///
/// # Errors
/// It is not a number, or there is no such slot.
pub fn parse_slot(text: &[u8]) -> Result<u16, CommandError> {
    let slot = parse_i64(text).and_then(|slot| u16::try_from(slot).ok()).filter(|slot| *slot < SLOTS);
    slot.ok_or(CommandError::fixed("ERR Invalid or out of range slot"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_merged_across_words() {
        let set: SlotSet = [63..65, 0..1, 65..256, 300..300, SLOTS - 1..SLOTS].into_iter().collect();
        assert_eq!(set.ranges().collect::<Vec<_>>(), [0..1, 63..256, SLOTS - 1..SLOTS]);
    }
}
