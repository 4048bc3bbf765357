//! Which shard has which keys.
//!
//! A key belongs to the shard of its slot, unless a [rule](ranges) names another one. While a [move](moves) is under way, some of its keys
//! have gone and others have not; and a key whose value was too large to go along is *pinned* where it is.
//!
//! Each shard has a copy among its settings, which is right about its own keys; that of the first shard is right about all. As text it is
//! `epoch count`, and then these words:
//!
//! | word | says |
//! |---|---|
//! | `first:shard` | from this slot on, up to the next one that is named, slots belong to that shard |
//! | `s` `epoch=shard` | when that shard last got or gave keys |
//! | `r` `range=shard` | a rule |
//! | `p` `key=shard` | a pinned key, in hexadecimal |
//! | `t` `move=rank` | the move under way, and how far it is |

pub(crate) mod moves;
pub(crate) mod plan;
pub(crate) mod ranges;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, fmt, ops::Range};

use self::{
    moves::{Move, Rank},
    ranges::KeyRange,
};
use crate::state::slot::{SLOTS, hash_tag, slot};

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
    /// By shard, the epoch at which it last got or gave keys.
    since: Vec<u64>,
    /// By slot.
    owners: Vec<u8>,
    /// In order; no key is in two of them.
    rules: Vec<(KeyRange, usize)>,
    pins: BTreeMap<Box<[u8]>, usize>,
    /// Its keys below this rank have gone.
    transit: Option<(Move, Rank)>,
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
        Self::of_slots(count, (0..slots).map(|slot| (slot * count / slots) as u8).collect())
    }

    fn of_slots(count: usize, owners: Vec<u8>) -> Self {
        Self {
            epoch: 0,
            since: vec![0; count],
            owners,
            rules: Vec::new(),
            pins: BTreeMap::new(),
            transit: None,
        }
    }

    /// The one that these settings have.
    #[must_use]
    pub fn of(directory: &BTreeMap<String, Vec<u8>>) -> Option<Self> {
        Self::parse(directory.get(DIVISION_SETTING)?)
    }

    /// The inverse of its text.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        let mut words = std::str::from_utf8(text).ok()?.split(' ');
        let epoch = words.next()?.parse().ok()?;
        let count = words.next()?.parse().ok().filter(|count| *count <= SHARDS_MAX)?;
        let shard = |word: &str| word.parse().ok().filter(|shard: &usize| *shard < count);
        let mut end = usize::from(SLOTS);
        let mut this = Self { epoch, ..Self::of_slots(count, vec![0; end]) };
        for word in words.rev() {
            let Some((what, number)) = word.rsplit_once('=') else {
                let (first, owner) = word.split_once(':')?;
                let first = first.parse().ok()?;
                this.owners.get_mut(first..end)?.fill(shard(owner)? as u8);
                end = first;
                continue;
            };
            match what.split_at_checked(1)? {
                ("s", epoch) => this.since[shard(number)?] = epoch.parse().ok()?,
                ("r", range) => this.rules.push((range.parse().ok()?, shard(number)?)),
                ("p", key) => _ = this.pins.insert(from_hex(key)?, shard(number)?),
                ("t", of) => {
                    let of = Move::from_word(of).filter(|of| of.to().is_none_or(|to| to < count))?;
                    this.transit = Some((of, number.parse().ok()?));
                }
                _ => return None,
            }
        }
        this.rules.sort();
        (end == 0).then_some(this)
    }

    /// Goes up with each change.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// How many shards there are. A new one has no slots at first.
    #[must_use]
    pub fn count(&self) -> usize {
        self.since.len()
    }

    /// The shard that has a slot.
    #[must_use]
    pub fn owner(&self, slot: u16) -> usize {
        self.owners[usize::from(slot)].into()
    }

    /// Whether each key is in the shard of its slot.
    #[must_use]
    pub fn is_by_slots(&self) -> bool {
        self.rules.is_empty() && !self.splits_slots()
    }

    /// Whether keys with the same hash tag may be in different shards.
    #[must_use]
    pub fn splits_slots(&self) -> bool {
        !self.pins.is_empty() || self.transit.is_some()
    }

    /// The shard that has a key.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> usize {
        if self.is_by_slots() {
            return self.owner(slot(key));
        }
        self.pins.get(key).copied().unwrap_or_else(|| self.due_shard(key))
    }

    /// The shard that a rule gives a key to.
    #[must_use]
    pub fn ruled(&self, key: &[u8]) -> Option<usize> {
        ranges::find(&self.rules, hash_tag(key))
    }

    /// The rules, each with its shard.
    #[must_use]
    pub fn rules(&self) -> &[(KeyRange, usize)] {
        &self.rules
    }

    /// The pinned keys, each with its shard.
    pub fn pins(&self) -> impl ExactSizeIterator<Item = (&[u8], usize)> {
        self.pins.iter().map(|(key, shard)| (&**key, *shard))
    }

    /// Whether any key may belong to a shard.
    #[must_use]
    pub fn uses(&self, shard: usize) -> bool {
        self.owners.contains(&(shard as u8))
            || self.rules.iter().any(|(_, of)| *of == shard)
            || self.pins.values().any(|of| *of == shard)
            || self.under_way().is_some_and(|of| of.to() == Some(shard))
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
        let mut all = vec![Vec::new(); self.count()];
        self.ranges().for_each(|(slots, shard)| all[shard].push(slots));
        all
    }

    /// Whether a shard has neither got nor given keys between the two. That it has the same ones is not enough: they may have been
    /// elsewhere, and changed there.
    #[must_use]
    pub fn agrees_on(&self, other: &Self, shard: usize) -> bool {
        self.since.get(shard).unwrap_or(&0) == other.since.get(shard).unwrap_or(&0)
    }

    /// With one more shard.
    #[must_use]
    pub fn grown(&self) -> Self {
        let mut next = self.next(&[]);
        next.since.push(0);
        next
    }

    /// The next one, in which these shards get or give keys.
    fn next(&self, changed: &[usize]) -> Self {
        let mut next = Self { epoch: self.epoch + 1, ..self.clone() };
        changed.iter().for_each(|shard| next.since[*shard] = next.epoch);
        next
    }
}

fn from_hex(text: &str) -> Option<Box<[u8]>> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok()).collect()
}

impl fmt::Display for Division {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.epoch, self.count())?;
        self.ranges().try_for_each(|(slots, shard)| write!(f, " {}:{shard}", slots.start))?;
        let mut changed = self.since.iter().enumerate().filter(|(_, epoch)| **epoch > 0);
        changed.try_for_each(|(shard, epoch)| write!(f, " s{epoch}={shard}"))?;
        self.rules.iter().try_for_each(|(range, shard)| write!(f, " r{range}={shard}"))?;
        for (key, shard) in &self.pins {
            f.write_str(" p")?;
            key.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
            write!(f, "={shard}")?;
        }
        self.transit.iter().try_for_each(|(of, done)| write!(f, " t{}={done}", of.word()))
    }
}

impl fmt::Debug for Division {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
