//! Which shard has which slots.
//!
//! Each shard has a copy among its settings, which is right about its own slots; that of the first shard is right about all. As text it is
//! `epoch count first:shard ...`: from each first slot on, up to the next one, slots belong to that shard.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Range,
};

use crate::state::slot::{SLOTS, slot};

/// So many shards there can be.
pub const SHARDS_MAX: usize = 128;

/// The setting that holds it. Without it there is one shard.
pub const DIVISION_SETTING: &str = "shards.map";

/// Settings of the first shard: behind this the number of another one, and as value who votes in that at first.
pub const FOUNDERS_PREFIX: &str = "shards.founders.";

/// See the module.
#[derive(Clone, PartialEq, Eq)]
pub struct Division {
    epoch: u64,
    count: usize,
    /// By slot.
    owners: Vec<u8>,
}

/// Slots that go from one shard to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The shard that has them.
    pub from: usize,
    /// The one that gets them.
    pub to: usize,
    /// Which.
    pub slots: Range<u16>,
}

impl Default for Division {
    fn default() -> Self {
        Self::even(1)
    }
}

impl Division {
    /// So many shards with one range each.
    #[must_use]
    pub fn even(count: usize) -> Self {
        let slots = usize::from(SLOTS);
        Self { epoch: 0, count, owners: (0..slots).map(|slot| (slot * count / slots) as u8).collect() }
    }

    /// The one that these settings have.
    #[must_use]
    pub fn of(directory: &BTreeMap<String, Vec<u8>>) -> Option<Self> {
        Self::parse(directory.get(DIVISION_SETTING)?)
    }

    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let mut words = std::str::from_utf8(text).ok()?.split(' ');
        let epoch = words.next()?.parse().ok()?;
        let count = words.next()?.parse().ok().filter(|count| *count <= SHARDS_MAX)?;
        let (mut owners, mut end) = (vec![0; usize::from(SLOTS)], usize::from(SLOTS));
        for word in words.rev() {
            let (first, shard) = word.split_once(':')?;
            let shard = shard.parse().ok().filter(|shard: &u8| usize::from(*shard) < count)?;
            let first = first.parse().ok()?;
            owners.get_mut(first..end)?.fill(shard);
            end = first;
        }
        (end == 0).then_some(Self { epoch, count, owners })
    }

    /// Goes up with each change.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// How many shards there are. A new one has no slots at first.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// The shard that has a slot.
    #[must_use]
    pub fn owner(&self, slot: u16) -> usize {
        self.owners[usize::from(slot)].into()
    }

    /// The shard that has a key.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> usize {
        self.owner(slot(key))
    }

    /// All slots in order, in ranges of one shard each.
    pub fn ranges(&self) -> impl Iterator<Item = (Range<u16>, usize)> {
        self.owners.chunk_by(|a, b| a == b).scan(0, |next, run| {
            let first = std::mem::replace(next, *next + run.len() as u16);
            Some((first..*next, usize::from(run[0])))
        })
    }

    /// The slots of each shard.
    #[must_use]
    pub fn slots(&self) -> Vec<Vec<Range<u16>>> {
        let mut all = vec![Vec::new(); self.count];
        self.ranges().for_each(|(slots, shard)| all[shard].push(slots));
        all
    }

    /// Whether both give a shard the same slots.
    #[must_use]
    pub fn agrees_on(&self, other: &Self, shard: usize) -> bool {
        let shard = shard as u8;
        let both = self.owners.iter().zip(&other.owners);
        self.epoch == other.epoch || both.fold(true, |all, (a, b)| all & ((*a == shard) == (*b == shard)))
    }

    /// With one more shard.
    #[must_use]
    pub fn grown(&self) -> Self {
        Self { epoch: self.epoch + 1, count: self.count + 1, owners: self.owners.clone() }
    }

    /// After a move.
    #[must_use]
    pub fn moved(&self, of: &Move) -> Self {
        let mut owners = self.owners.clone();
        owners[of.slots.start.into()..of.slots.end.into()].fill(of.to as u8);
        Self { epoch: self.epoch + 1, count: self.count, owners }
    }

    /// How many slots each of so many shards has beyond its share.
    fn surplus(&self, count: usize) -> Vec<isize> {
        let (slots, count) = (usize::from(SLOTS), count.max(self.count));
        let share = |shard: usize| slots / count + usize::from(shard < slots % count);
        let mut surplus: Vec<isize> = (0..count).map(|shard| -(share(shard) as isize)).collect();
        self.ranges().for_each(|(slots, shard)| surplus[shard] += slots.len() as isize);
        surplus
    }

    /// How many slots have to move until each of so many shards has its share.
    #[must_use]
    pub fn slots_to_move(&self, count: usize) -> usize {
        self.surplus(count).into_iter().filter_map(|more| usize::try_from(more).ok()).sum()
    }

    /// What brings the shards nearer to their shares, without the slots that `stay`. Shares only fall, so a shard that has given
    /// never gets, and no slot returns to where it was: a replica that has a key by its own division, and by a newer one, has had it since.
    #[must_use]
    pub fn next_move(&self, stay: &BTreeSet<u16>) -> Option<Move> {
        let surplus = self.surplus(self.count);
        let to = surplus.iter().rposition(|more| *more < 0)?;
        let may_go = |slot: &u16| surplus[self.owner(*slot)] > 0 && !stay.contains(slot);
        let last = (0..SLOTS).rev().find(may_go)?;
        let from = self.owner(last);
        let run = (0..=last).rev().take_while(|slot| self.owner(*slot) == from && may_go(slot));
        let first = run.take(surplus[from].min(-surplus[to]).unsigned_abs()).last()?;
        Some(Move { from, to, slots: first..last + 1 })
    }
}

impl fmt::Display for Division {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.epoch, self.count)?;
        self.ranges().try_for_each(|(slots, shard)| write!(f, " {}:{shard}", slots.start))
    }
}

impl fmt::Debug for Division {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_division_survives_as_text() {
        let division = Division::even(2).grown().moved(&Move { from: 0, to: 2, slots: 5..7 });
        assert_eq!(division.to_string(), "2 3 0:0 5:2 7:0 8192:1");
        assert_eq!(Division::parse(b"2 3 0:0 5:2 7:0 8192:1"), Some(division));
        for text in ["", "1 1", "1 1 1:0", "1 1 0:1", "1 2 9:0 0:1", "1 2 0:0 20000:1", "1 999 0:0"] {
            assert_eq!(Division::parse(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn growing_moves_no_more_slots_than_it_must_and_none_that_stay() {
        let (mut division, stay) = (Division::default(), BTreeSet::from([9000, SLOTS - 1]));
        for count in [2, 3, 7, 20] {
            let mut left = division.slots_to_move(count);
            while division.count() < count {
                division = division.grown();
            }
            while let Some(next) = division.next_move(&stay) {
                assert!(
                    next.from < next.to && next.slots.clone().all(|slot| division.owner(slot) == next.from)
                );
                left -= next.slots.len();
                division = division.moved(&next);
            }
            let sizes = division.slots().into_iter().map(|slots| slots.into_iter().flatten().count());
            assert!(
                sizes.into_iter().all(|size| size.abs_diff(usize::from(SLOTS) / count) <= 1) && left == 0
            );
            assert!(stay.iter().all(|slot| division.owner(*slot) == 0));
        }
    }
}
