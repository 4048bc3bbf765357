//! The slot map: which shard owns which keys.
//!
//! A key belongs to the shard of its slot, unless a range rule (`ranges`) names another shard. During a slot
//! migration (`moves`), some keys of a slot have moved and others have not. A key whose value was too large
//! to migrate is *pinned* to its old shard. `plan` holds the rebalancing plan. `reconcile` combines the maps
//! of shards that have lost log entries.
//!
//! Each shard stores a copy of the map in its replicated settings. That copy is correct for the shard's own
//! keys, and the copy of shard 0 is correct for all keys. The text format is `epoch count`, followed by these
//! words:
//!
//! | word | meaning |
//! |---|---|
//! | `first:shard` | the slots from `first` up to the next listed slot belong to that shard |
//! | `s` `epoch=shard` | the epoch at which that shard last gained or lost keys |
//! | `r` `range=shard` | a range rule |
//! | `p` `key=shard` | a pinned key, in hexadecimal |
//! | `t` `move=rank` | the migration in progress, and how far it is |

pub(crate) mod moves;
pub(crate) mod plan;
pub(crate) mod ranges;
mod reconcile;
pub(crate) mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use super::slot::{SLOTS, hash_tag, slot};
use moves::{Rank, SlotMigration};
use ranges::KeyRange;

/// The maximum number of shards.
pub const SHARDS_MAX: usize = 128;

/// The replicated setting that holds the slot map. Without it there is one shard.
pub const SLOT_MAP_SETTING: &str = "shards.map";

/// The prefix of settings in shard 0. It is followed by the number of another shard, and the value lists the
/// initial voters of that shard.
pub const INITIAL_VOTERS_PREFIX: &str = "shards.founders.";

/// The assignment of slots, key ranges and pinned keys to shards.
#[derive(Clone, PartialEq, Eq)]
pub struct SlotMap {
    epoch: u64,
    /// For each shard, the epoch at which it last gained or lost keys.
    changed_at: Vec<u64>,
    /// The shard of each slot.
    owners: Vec<u8>,
    /// Sorted and disjoint.
    rules: Vec<(KeyRange, usize)>,
    pins: BTreeMap<Box<[u8]>, usize>,
    /// The migration in progress. Its keys below this rank have moved.
    migrating: Option<(SlotMigration, Rank)>,
}

impl Default for SlotMap {
    fn default() -> Self {
        Self::even(1)
    }
}

impl SlotMap {
    /// A map of `count` shards with one slot range of equal size each.
    #[must_use]
    pub fn even(count: usize) -> Self {
        let slots = usize::from(SLOTS);
        Self::of_slots(count, (0..slots).map(|slot| (slot * count / slots) as u8).collect())
    }

    fn of_slots(count: usize, owners: Vec<u8>) -> Self {
        Self {
            epoch: 0,
            changed_at: vec![0; count],
            owners,
            rules: Vec::new(),
            pins: BTreeMap::new(),
            migrating: None,
        }
    }

    /// The slot map in these replicated settings.
    #[must_use]
    pub fn of(metadata: &BTreeMap<String, Vec<u8>>) -> Option<Self> {
        Self::parse(metadata.get(SLOT_MAP_SETTING)?)
    }

    /// Parses the text format.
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
                ("s", epoch) => this.changed_at[shard(number)?] = epoch.parse().ok()?,
                ("r", range) => this.rules.push((range.parse().ok()?, shard(number)?)),
                ("p", key) => _ = this.pins.insert(from_hex(key)?, shard(number)?),
                ("t", of) => {
                    let of = SlotMigration::decode(of).filter(|of| of.to().is_none_or(|to| to < count))?;
                    this.migrating = Some((of, number.parse().ok()?));
                }
                _ => return None,
            }
        }
        this.rules.sort();
        (end == 0).then_some(this)
    }

    /// Increases with each change of the map.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The number of shards. A new shard has no slots at first.
    #[must_use]
    pub fn count(&self) -> usize {
        self.changed_at.len()
    }

    /// The shard that owns a slot.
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
        !self.pins.is_empty() || self.migrating.is_some()
    }

    /// The shard that owns a key.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> usize {
        if self.is_by_slots() {
            return self.owner(slot(key));
        }
        self.pins.get(key).copied().unwrap_or_else(|| self.unpinned_shard(key))
    }

    /// The shard that a range rule assigns a key to.
    #[must_use]
    pub fn rule_shard(&self, key: &[u8]) -> Option<usize> {
        ranges::find(&self.rules, hash_tag(key))
    }

    /// The range rules, each with its shard.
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
            || self.in_progress().is_some_and(|of| of.to() == Some(shard))
    }

    /// The maximal slot ranges with a single owner, in order.
    pub fn ranges(&self) -> impl Iterator<Item = (Range<u16>, usize)> {
        /// Periodic tasks call this, so it compares this many slots at once.
        const BLOCK: usize = 64;
        let mut end = 0;
        std::iter::from_fn(move || {
            let (first, owner) = (end, *self.owners.get(end)?);
            let (blocks, _) = self.owners[end..].as_chunks::<BLOCK>();
            end += BLOCK * blocks.iter().take_while(|block| **block == [owner; BLOCK]).count();
            end += self.owners[end..].iter().take_while(|other| **other == owner).count();
            Some((first as u16..end as u16, usize::from(owner)))
        })
    }

    /// The slots of each shard.
    #[must_use]
    pub fn slots(&self) -> Vec<Vec<Range<u16>>> {
        let mut all = vec![Vec::new(); self.count()];
        self.ranges().for_each(|(slots, shard)| all[shard].push(slots));
        all
    }

    /// Whether a shard has neither gained nor lost keys between the two maps. Equal ownership is not enough:
    /// keys may have moved away, changed and moved back.
    #[must_use]
    pub fn agrees_on(&self, other: &Self, shard: usize) -> bool {
        self.changed_at.get(shard).unwrap_or(&0) == other.changed_at.get(shard).unwrap_or(&0)
    }

    /// The next map, with one more shard.
    #[must_use]
    pub fn with_new_shard(&self) -> Self {
        let mut next = self.next(&[]);
        next.changed_at.push(0);
        next
    }

    /// The same assignment, with a higher epoch than a change that only lost log entries have committed.
    #[must_use]
    pub fn after_lost_change(&self) -> Self {
        self.next(&[]).next(&[])
    }

    /// The slot ranges of a shard for display: `0-99,200-299`.
    #[must_use]
    pub fn slots_text(&self, shard: usize) -> String {
        let ranges = self.ranges().filter(|(_, owner)| *owner == shard);
        Vec::from_iter(ranges.map(|(slots, _)| format!("{}-{}", slots.start, slots.end - 1))).join(",")
    }

    /// The next map, in which these shards gain or lose keys.
    fn next(&self, changed: &[usize]) -> Self {
        let mut next = Self { epoch: self.epoch + 1, ..self.clone() };
        changed.iter().for_each(|shard| next.changed_at[*shard] = next.epoch);
        next
    }
}

fn from_hex(text: &str) -> Option<Box<[u8]>> {
    hex::decode(text).ok().map(Vec::into_boxed_slice)
}

impl fmt::Display for SlotMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.epoch, self.count())?;
        self.ranges().try_for_each(|(slots, shard)| write!(f, " {}:{shard}", slots.start))?;
        let mut changed = self.changed_at.iter().enumerate().filter(|(_, epoch)| **epoch > 0);
        changed.try_for_each(|(shard, epoch)| write!(f, " s{epoch}={shard}"))?;
        self.rules.iter().try_for_each(|(range, shard)| write!(f, " r{range}={shard}"))?;
        for (key, shard) in &self.pins {
            write!(f, " p{}={shard}", hex::encode(key))?;
        }
        self.migrating.iter().try_for_each(|(of, done)| write!(f, " t{}={done}", of.encode()))
    }
}

impl fmt::Debug for SlotMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
