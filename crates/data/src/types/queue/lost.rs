//! The numbers of lost jobs: those that were cancelled, dropped as dead-letter jobs, or dropped with their
//! results.
//!
//! A job that has completed without a result leaves no record. This set lets a later dependent distinguish it
//! from a lost one.

use quorate_memory::footprint;

use super::JobIndex;
use crate::varint::{DecodeError, put_varint, take_varint};

/// Beyond this many ranges, the two oldest become one. The completed jobs between them then count as lost,
/// which is the safe error.
const RANGES_MAX: usize = 256;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct LostJobs {
    pub(super) all: Numbers,
    /// Those without a name, whose number was their ID.
    pub(super) unnamed: Numbers,
}

footprint!(LostJobs: all, unnamed);

impl LostJobs {
    pub(super) fn is_empty(&self) -> bool {
        self.all.ranges.is_empty()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        (self.all.ranges.len() + self.unnamed.ranges.len()) * size_of::<(u64, u64)>()
    }

    pub(super) fn insert(&mut self, number: u64, has_name: bool) {
        self.all.insert(number, number);
        if !has_name {
            self.unnamed.insert(number, number);
        }
    }

    /// Adds the jobs of another queue, whose numbers above `kept` grow by `shift`.
    pub(super) fn add_shifted(&mut self, other: &Self, kept: u64, shift: u64) {
        self.all.add_shifted(&other.all, kept, shift);
        self.unnamed.add_shifted(&other.unnamed, kept, shift);
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        self.all.put(out);
        self.unnamed.put(out);
    }

    /// Reads the result of [`Self::put`] for a queue that has assigned the numbers up to `last_number`.
    pub(super) fn take(bytes: &mut &[u8], last_number: u64) -> Result<Self, DecodeError> {
        let lost =
            Self { all: Numbers::take(bytes, last_number)?, unnamed: Numbers::take(bytes, last_number)? };
        // A snapshot omits an empty set, so that must not hide any state.
        if lost.is_empty() && !lost.unnamed.ranges.is_empty() { Err(DecodeError) } else { Ok(lost) }
    }
}

/// A set of job numbers.
#[derive(Clone, Debug, Default)]
pub(super) struct Numbers {
    /// The first and the last number of each range, in ascending order. At least one number lies between two
    /// ranges.
    ranges: JobIndex,
}

footprint!(Numbers: ranges);

impl PartialEq for Numbers {
    fn eq(&self, other: &Self) -> bool {
        self.ranges.iter().eq(other.ranges.iter())
    }
}

impl Numbers {
    pub(super) fn contains(&self, number: u64) -> bool {
        let at = self.ranges.position(|(_, last)| *last < number);
        self.ranges.get(at).is_some_and(|(first, _)| *first <= number)
    }

    /// Adds the numbers from `first` to `last`.
    fn insert(&mut self, mut first: u64, mut last: u64) {
        // Absorb the ranges that overlap or touch the new one.
        let at = self.ranges.position(|(_, other_last)| other_last.saturating_add(1) < first);
        while let Some(&(other_first, other_last)) = self.ranges.get(at)
            && other_first <= last.saturating_add(1)
        {
            (first, last) = (first.min(other_first), last.max(other_last));
            self.ranges.remove(at);
        }
        self.ranges.insert(at, (first, last));

        if self.ranges.len() > RANGES_MAX
            && let Some((oldest, _)) = self.ranges.remove(0)
        {
            self.ranges.update(0, |range| range.0 = oldest);
        }
    }

    fn add_shifted(&mut self, other: &Self, kept: u64, shift: u64) {
        for &(first, last) in other.ranges.iter() {
            if first <= kept {
                self.insert(first, last.min(kept));
            }
            if last > kept {
                self.insert(first.max(kept + 1) + shift, last + shift);
            }
        }
    }

    /// Appends the number of ranges, and for each range its distance from the previous one and its length.
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.ranges.len() as u64);
        let mut lowest = 1;
        for &(first, last) in self.ranges.iter() {
            put_varint(out, first - lowest);
            put_varint(out, last - first);
            lowest = last.saturating_add(2);
        }
    }

    fn take(bytes: &mut &[u8], last_number: u64) -> Result<Self, DecodeError> {
        let count = take_varint(bytes)?;
        if count > RANGES_MAX as u64 {
            return Err(DecodeError);
        }

        let (mut numbers, mut lowest) = (Self::default(), 1_u64);
        for _ in 0..count {
            let first = lowest.checked_add(take_varint(bytes)?).ok_or(DecodeError)?;
            let last = first.checked_add(take_varint(bytes)?).filter(|last| *last <= last_number);
            let last = last.ok_or(DecodeError)?;
            numbers.insert(first, last);
            lowest = last.checked_add(2).ok_or(DecodeError)?;
        }
        Ok(numbers)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn members(lost: &Numbers, last: u64) -> BTreeSet<u64> {
        (1..=last).filter(|number| lost.contains(*number)).collect()
    }

    #[test]
    fn only_the_oldest_gaps_are_forgotten() {
        // A prime, so that squares are scattered over its remainders.
        const LAST: u64 = 3001;
        for count in [1, 50, 200, 1500] {
            let (mut lost, mut expected) = (Numbers::default(), BTreeSet::new());
            for number in (1..=count).map(|step| step * step * 7 % LAST + 1) {
                lost.insert(number, number);
                expected.insert(number);
            }

            let found = members(&lost, LAST);
            let exact_from = if count <= RANGES_MAX as u64 { 0 } else { lost.ranges.get(0).unwrap().1 };
            assert!(found.is_superset(&expected) && lost.ranges.len() <= RANGES_MAX);
            assert!(found.range(exact_from..).eq(expected.range(exact_from..)));

            let mut bytes = Vec::new();
            lost.put(&mut bytes);
            assert_eq!(members(&Numbers::take(&mut &bytes[..], LAST).unwrap(), LAST), found);
            assert!(Numbers::take(&mut &bytes[..], found.last().unwrap() - 1).is_err());
        }
    }

    #[test]
    fn an_empty_set_has_no_unnamed_jobs() {
        assert!(LostJobs::take(&mut &[0, 0][..], 9).is_ok());
        assert!(LostJobs::take(&mut &[0, 1, 0, 0][..], 9).is_err());
    }

    #[test]
    fn a_merge_renumbers_the_added_jobs() {
        let (mut own, mut other) = (Numbers::default(), Numbers::default());
        own.insert(7, 7);
        other.insert(4, 6);
        own.add_shifted(&other, 5, 3);
        assert_eq!(members(&own, 20), [4, 5, 7, 9].into());
    }
}
