//! Slot migrations: how the slot map changes, chunk by chunk.
//!
//! Each migrating key has a *rank*, made of its source shard, its target shard, its slot and a hash of its
//! name. Keys migrate in rank order. A single number therefore describes the progress, and a chunk can be
//! small however many keys a slot has.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

use super::SlotMap;
use super::ranges::{self, KeyRange};
use crate::state::sharding::slot::{SLOTS, hash_tag, slot};

/// The most range rules. Every change of the slot map carries all of them.
const RULES_MAX: usize = 1024;
/// The most bytes of pinned keys, for the same reason.
const PINS_BYTES_MAX: usize = 64 << 10;

/// The position of a key in the order of a migration.
pub(crate) type Rank = u64;

/// The lowest rank in a slot.
fn rank(from: usize, to: usize, slot: u16) -> Rank {
    (from as u64) << 56 | (to as u64) << 48 | u64::from(slot) << 32
}

pub(super) fn slot_at(rank: Rank) -> u16 {
    (rank >> 32) as u16
}

fn shard_to(rank: Rank) -> usize {
    usize::from((rank >> 48) as u8)
}

/// A slot migration: a set of keys and their target shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlotMigration {
    /// The keys of a slot range, except those covered by a range rule.
    Slots(Range<u16>, usize),
    /// The keys of a key range. Without a shard, each key returns to the shard of its slot.
    Range(KeyRange, Option<usize>),
}

/// The part of a migration that goes from one shard to one other shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigrationLeg {
    /// The source shard.
    pub from: usize,
    /// The target shard.
    pub to: usize,
    pub(crate) of: SlotMigration,
    pub(crate) ranks: Range<Rank>,
}

impl MigrationLeg {
    /// Its part up to the end of the slot in which the keys below rank `done` end. That is at least one slot.
    pub(crate) fn up_to(&self, done: Rank) -> Self {
        let last = slot_at(done.saturating_sub(1).max(self.ranks.start));
        Self {
            ranks: self.ranks.start..rank(self.from, self.to, last + 1).min(self.ranks.end),
            ..self.clone()
        }
    }

    /// The slots in which it moves keys.
    #[must_use]
    pub fn slots(&self) -> Range<u16> {
        slot_at(self.ranks.start)..slot_at(self.ranks.end)
    }
}

impl SlotMigration {
    /// Parses keys (`7`, `0-99` or `user:0..100`) and a target (a shard number or `hash`).
    ///
    /// # Errors
    /// A message for the operator if either is invalid.
    pub fn parse(keys: &str, to: &str) -> Result<Self, &'static str> {
        let to = (!to.eq_ignore_ascii_case("hash")).then(|| to.parse()).transpose();
        let to = to.map_err(|_| "a shard is named by its number")?;
        if keys.contains("..") {
            return Ok(Self::Range(keys.parse()?, to));
        }
        let (first, last) = keys.split_once('-').unwrap_or((keys, keys));
        match (first.parse::<u16>(), last.parse()) {
            (Ok(first), Ok(last)) if first <= last && last < SLOTS => {
                Ok(Self::Slots(first..last + 1, to.ok_or("only ranges of keys go back TO HASH")?))
            }
            _ => Err("slots look like 7 or 0-99, up to 16383; a range of keys like user:0..100"),
        }
    }

    /// The target shard, if there is a single one.
    #[must_use]
    pub fn to(&self) -> Option<usize> {
        match self {
            Self::Slots(_, to) => Some(*to),
            Self::Range(_, to) => *to,
        }
    }

    /// The encoding in replicated settings.
    pub(super) fn encode(&self) -> String {
        self.to_string().replace(" TO ", ">")
    }

    pub(super) fn decode(word: &str) -> Option<Self> {
        word.rsplit_once('>').and_then(|(keys, to)| Self::parse(keys, to).ok())
    }
}

/// Formats the arguments of QUORATE SLOTS MOVE.
impl fmt::Display for SlotMigration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Slots(slots, to) => write!(f, "{}-{} TO {to}", slots.start, slots.end - 1),
            Self::Range(range, Some(to)) => write!(f, "{range} TO {to}"),
            Self::Range(range, None) => write!(f, "{range} TO HASH"),
        }
    }
}

impl SlotMap {
    /// The slot or key range that is partly migrated. It must finish before any other migration starts.
    #[must_use]
    pub fn in_progress(&self) -> Option<&SlotMigration> {
        self.migrating.as_ref().map(|(of, _)| of)
    }

    /// The rank of a key, if the migration changes its shard.
    pub(crate) fn rank_in(&self, of: &SlotMigration, key: &[u8]) -> Option<Rank> {
        Some(self.first_rank(of, hash_tag(key), slot(key))? | (xxh3_64(key) >> 32))
    }

    /// The lowest rank of the keys with this hash tag and slot, if the migration changes their shard.
    fn first_rank(&self, of: &SlotMigration, tag: &[u8], slot: u16) -> Option<Rank> {
        let ruled = ranges::find(&self.rules, tag);
        let to = match of {
            SlotMigration::Slots(slots, to) if ruled.is_none() && slots.contains(&slot) => *to,
            SlotMigration::Range(range, to) if range.compare(tag).is_eq() => to.unwrap_or(self.owner(slot)),
            _ => return None,
        };
        let from = ruled.unwrap_or(self.owner(slot));
        (from != to).then(|| rank(from, to, slot))
    }

    /// [`Self::unpinned_shard`] of a key with this hash tag and slot, and with this hash in its rank.
    pub(super) fn shard_at(&self, tag: &[u8], slot: u16, hash: u32) -> usize {
        let gone = self.migrating.as_ref().and_then(|(of, done)| {
            self.first_rank(of, tag, slot).filter(|first| (first | u64::from(hash)) < *done)
        });
        gone.map(shard_to).or_else(|| ranges::find(&self.rules, tag)).unwrap_or_else(|| self.owner(slot))
    }

    /// The shard that owns a key, ignoring pins.
    #[must_use]
    pub fn unpinned_shard(&self, key: &[u8]) -> usize {
        let gone =
            self.migrating.as_ref().and_then(|(of, done)| self.rank_in(of, key).filter(|rank| rank < done));
        gone.map(shard_to).or_else(|| self.rule_shard(key)).unwrap_or_else(|| self.owner(slot(key)))
    }

    /// All legs of a migration in order. For a key range, this includes finished legs.
    fn legs(&self, of: &SlotMigration) -> Vec<MigrationLeg> {
        let leg = |from, to, slots: Range<u16>| {
            let ranks = rank(from, to, slots.start)..rank(from, to, slots.end);
            (from != to && !slots.is_empty()).then(|| MigrationLeg { from, to, of: of.clone(), ranks })
        };
        match of {
            SlotMigration::Slots(slots, to) => {
                let within = |run: Range<u16>| run.start.max(slots.start)..run.end.min(slots.end);
                self.ranges().filter_map(|(run, from)| leg(from, *to, within(run))).collect()
            }
            SlotMigration::Range(..) if self.is_complete(of) => Vec::new(),
            SlotMigration::Range(range, to) => {
                let ruled =
                    self.rules.iter().filter(|(rule, _)| rule.overlaps(range)).map(|(_, shard)| *shard);
                let hashed: BTreeSet<usize> = self.ranges().map(|(_, shard)| shard).collect();
                let pairs: BTreeSet<_> = match to {
                    Some(to) => ruled.chain(hashed).map(|from| (from, *to)).collect(),
                    None => ruled.flat_map(|from| hashed.iter().map(move |to| (from, *to))).collect(),
                };
                pairs.into_iter().filter_map(|(from, to)| leg(from, to, 0..SLOTS)).collect()
            }
        }
    }

    fn legs_left(&self, of: &SlotMigration) -> impl Iterator<Item = MigrationLeg> {
        let done =
            self.migrating.as_ref().filter(|(in_progress, _)| in_progress == of).map_or(0, |(_, done)| *done);
        let left = self.legs(of).into_iter().filter(move |leg| done < leg.ranks.end);
        left.map(move |leg| MigrationLeg { ranks: leg.ranks.start.max(done)..leg.ranks.end, ..leg })
    }

    /// The next leg of a migration. `None` means that all keys have moved, and the map can advance to
    /// [`Self::after`].
    #[must_use]
    pub fn next_leg(&self, of: &SlotMigration) -> Option<MigrationLeg> {
        self.legs_left(of).next()
    }

    /// Whether a shard can still have keys. Unlike [`Self::uses`], this ignores the rule of a key range that
    /// has left the shard: only log 0 learns that the migration has finished.
    #[must_use]
    pub fn may_have_keys(&self, shard: usize) -> bool {
        match self.in_progress() {
            Some(of) if self.legs_left(of).all(|leg| leg.from != shard) => self.after(of).uses(shard),
            _ => self.uses(shard),
        }
    }

    /// The number of slots in which keys have yet to move. A key range has keys in all slots.
    #[must_use]
    pub fn slots_left(&self, of: &SlotMigration) -> usize {
        let slots =
            self.legs_left(of).map(|leg| usize::from(slot_at(leg.ranks.end) - slot_at(leg.ranks.start)));
        let passes = if let SlotMigration::Range(..) = of { self.legs(of).len().max(1) } else { 1 };
        slots.sum::<usize>().div_ceil(passes)
    }

    /// Whether the map already has the result of a migration.
    #[must_use]
    pub fn is_complete(&self, of: &SlotMigration) -> bool {
        match of {
            SlotMigration::Slots(slots, to) => slots.clone().all(|slot| self.owner(slot) == *to),
            SlotMigration::Range(range, to) => ranges::assign(&self.rules, range, *to) == self.rules,
        }
    }

    /// The map after a migration has finished. No shard gains or loses keys in this step.
    #[must_use]
    pub fn after(&self, of: &SlotMigration) -> Self {
        let mut next = self.next(&[]);
        next.complete(of);
        next
    }

    fn complete(&mut self, of: &SlotMigration) {
        self.migrating = None;
        match of {
            SlotMigration::Slots(slots, to) => {
                self.owners[slots.start.into()..slots.end.into()].fill(*to as u8)
            }
            SlotMigration::Range(range, to) => self.rules = ranges::assign(&self.rules, range, *to),
        }
    }

    /// The map after the keys of a leg below rank `done` have moved, with the keys in `stay` pinned. `None`
    /// if that would pin too many keys.
    pub(crate) fn advanced(&self, leg: &MigrationLeg, done: Rank, stay: Vec<Box<[u8]>>) -> Option<Self> {
        let (mut next, slot) = (self.next(&[leg.from, leg.to]), slot_at(done));
        if let SlotMigration::Slots(..) = leg.of {
            next.complete(&SlotMigration::Slots(slot_at(leg.ranks.start)..slot, leg.to));
            next.migrating = (done > rank(leg.from, leg.to, slot))
                .then_some((SlotMigration::Slots(slot..slot + 1, leg.to), done));
        } else {
            next.migrating = Some((leg.of.clone(), done));
        }
        let pins =
            std::mem::take(&mut next.pins).into_iter().chain(stay.into_iter().map(|key| (key, leg.from)));
        next.pins = pins.filter(|(key, shard)| next.unpinned_shard(key) != *shard).collect();
        (next.pins.keys().map(|key| key.len() + 4).sum::<usize>() <= PINS_BYTES_MAX).then_some(next)
    }

    /// The map after a pinned key has moved to its target shard.
    pub(crate) fn unpinned(&self, key: &[u8]) -> Self {
        let mut next = self.next(&[self.shard_of(key), self.unpinned_shard(key)]);
        next.pins.remove(key);
        next
    }

    /// Validates a migration against the range rules.
    ///
    /// # Errors
    /// A message for the operator.
    pub fn check(&self, of: &SlotMigration) -> Result<(), String> {
        let SlotMigration::Range(range, to) = of else { return Ok(()) };
        if let Some((rule, _)) = self.rules.iter().find(|(rule, _)| rule.clashes_with(range)) {
            return Err(format!(
                "the rule {rule} counts keys of {range} in another way: move it TO HASH first"
            ));
        }
        if ranges::assign(&self.rules, range, *to).len() > RULES_MAX {
            return Err(format!("there may be {RULES_MAX} rules at most"));
        }
        Ok(())
    }
}
