//! The slot map with which the shards continue after some of them have lost log entries (R145).
//!
//! If both shards of a migration have lost it, the newest map names a shard that lacks the keys, and the
//! source has their only copy. Those keys return to the source.
//!
//! A map cannot express every assignment. So this module builds candidates, and checks each with one
//! [`Probe`] for each set of keys that all maps treat alike.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::SlotMap;
use super::moves::{SlotMigration, slot_at};
use crate::state::sharding::slot::{SLOTS, slot};

/// Keys that a slot map would take from the shard that has their only copy.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StrandedKeys {
    pub(crate) shard: usize,
    /// Their slot ranges for display: `0-99,200-299`.
    pub(crate) slots: String,
}

/// What decides the shard of a key that is not pinned.
#[derive(Clone, Copy)]
struct Probe<'a> {
    tag: &'a [u8],
    slot: u16,
    hash: u32,
}

impl Probe<'_> {
    fn shard_in(self, slot_map: &SlotMap) -> usize {
        slot_map.shard_at(self.tag, self.slot, self.hash)
    }
}

/// The maps of all shards, and the places at which any of them changes from one shard to another.
struct Claims<'a> {
    newest: &'a SlotMap,
    own: &'a [Option<&'a SlotMap>],
    slots: Vec<Range<u16>>,
    tags: BTreeSet<Vec<u8>>,
    hashes: BTreeSet<u32>,
    pinned: BTreeSet<&'a [u8]>,
}

impl<'a> Claims<'a> {
    fn new(newest: &'a SlotMap, own: &'a [Option<&'a SlotMap>]) -> Self {
        let mut borders = BTreeSet::from([SLOTS]);
        // No range rule has the empty tag.
        let mut tags = BTreeSet::from([Vec::new()]);
        let mut hashes = BTreeSet::from([0]);
        let mut pinned = BTreeSet::new();

        for slot_map in own.iter().flatten().copied().chain([newest]) {
            borders.extend(slot_map.ranges().map(|(slots, _)| slots.start));
            tags.extend(slot_map.rules.iter().flat_map(|(range, _)| range.border_tags()));
            pinned.extend(slot_map.pins().map(|(key, _)| key));

            let Some((of, done)) = &slot_map.migrating else { continue };
            let split = slot_at(*done).min(SLOTS - 1);
            borders.extend([split, split + 1]);
            hashes.insert(*done as u32);
            if let SlotMigration::Range(range, _) = of {
                tags.extend(range.border_tags());
            }
        }

        let borders = Vec::from_iter(borders);
        let slots = borders.windows(2).map(|pair| pair[0]..pair[1]).collect();
        Self { newest, own, slots, tags, hashes, pinned }
    }

    /// The shard that must keep a key, whose shard in any map is `shard_in`. `None` if no shard has it.
    fn holder(&self, shard_in: impl Fn(&SlotMap) -> usize) -> Option<usize> {
        let claimed_at = |shard: usize| {
            let own = self.own.get(shard).copied().flatten()?;
            (shard_in(own) == shard).then_some(own.epoch)
        };

        // Clients write to this shard, even if it has lost entries.
        let owner = shard_in(self.newest);
        if claimed_at(owner).is_some() {
            return Some(owner);
        }
        let claims = (0..self.own.len()).filter_map(|shard| Some((claimed_at(shard)?, shard)));
        claims.max().map(|(_, shard)| shard)
    }

    /// The keys that `slot_map` takes from their holder. Of several such shards, it names the first.
    fn stranded_by(&self, slot_map: &SlotMap) -> Option<StrandedKeys> {
        let mut stranded = BTreeMap::<usize, BTreeSet<u16>>::new();
        let mut check = |slots: Range<u16>, shard_in: &dyn Fn(&SlotMap) -> usize| {
            if let Some(holder) = self.holder(shard_in).filter(|holder| *holder != shard_in(slot_map)) {
                stranded.entry(holder).or_default().extend(slots);
            }
        };

        for slots in &self.slots {
            for tag in &self.tags {
                for hash in &self.hashes {
                    let probe = Probe { tag, slot: slots.start, hash: *hash };
                    check(slots.clone(), &|map: &SlotMap| probe.shard_in(map));
                }
            }
        }
        for key in &self.pinned {
            check(slot(key)..slot(key) + 1, &|map: &SlotMap| map.shard_of(key));
        }

        let (shard, slots) = stranded.pop_first()?;
        let slots = Vec::from_iter(slots);
        let runs = slots.chunk_by(|slot, next| slot + 1 == *next);
        let texts = Vec::from_iter(runs.map(|run| format!("{}-{}", run[0], run[run.len() - 1])));
        Some(StrandedKeys { shard, slots: texts.join(",") })
    }

    /// A map that gives each slot and each pinned key to its holder. It has the range rules and the migration
    /// in progress of `base`.
    fn candidate(&self, base: &SlotMap) -> SlotMap {
        let mut next = self.newest.next(&Vec::from_iter(0..self.newest.count()));
        next.rules.clone_from(&base.rules);
        next.migrating.clone_from(&base.migrating);

        for slots in &self.slots {
            // The key with the highest hash is the last to leave its slot's owner.
            let probe = Probe { tag: &[], slot: slots.start, hash: u32::MAX };
            if let Some(holder) = self.holder(|map| probe.shard_in(map)) {
                next.owners[usize::from(slots.start)..usize::from(slots.end)].fill(holder as u8);
            }
        }

        next.pins.clear();
        for key in self.pinned.iter().copied() {
            let holder = self.holder(|map| map.shard_of(key));
            if let Some(holder) = holder.filter(|holder| *holder != next.unpinned_shard(key)) {
                next.pins.insert(key.into(), holder);
            }
        }
        next
    }
}

impl SlotMap {
    /// This map, which must be the newest, or a successor that takes from no shard the only copy of a key.
    /// `own` has the map of each shard.
    pub(crate) fn keeping_keys(&self, own: &[Option<&Self>]) -> Result<Self, StrandedKeys> {
        let claims = Claims::new(self, own);
        let Some(stranded) = claims.stranded_by(self) else { return Ok(self.clone()) };

        let mut bases = Vec::from_iter(own.iter().flatten().copied().chain([self]));
        bases.sort_by_key(|base| Reverse(base.epoch));
        bases.dedup_by_key(|base| base.epoch);

        let mut candidates = bases.into_iter().map(|base| claims.candidate(base));
        candidates.find(|candidate| claims.stranded_by(candidate).is_none()).ok_or(stranded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys() -> impl Iterator<Item = Vec<u8>> {
        (0..300).flat_map(|n| [format!("u:{n}"), format!("{{c}}{n}")]).map(String::into_bytes)
    }

    /// The maps of a migration to shard 2 of 3. Each leg has chunks that end within the slot of `{c}`.
    fn history(of: &str) -> Vec<SlotMap> {
        let of = SlotMigration::parse(of, "2").unwrap();
        let mut maps = vec![SlotMap::even(3)];
        while let Some(leg) = maps[maps.len() - 1].next_leg(&of) {
            let in_slot = (leg.ranks.start >> 48 << 48) | (u64::from(slot(b"c")) << 32);
            for done in [in_slot | (1 << 30), in_slot | (1 << 31), leg.ranks.end] {
                let last = &maps[maps.len() - 1];
                let leg = last.next_leg(last.in_progress().unwrap_or(&of)).unwrap();
                let next = last.advanced(&leg, done.min(leg.ranks.end), Vec::new()).unwrap();
                maps.push(next);
            }
        }
        maps.push(maps[maps.len() - 1].after(&of));
        maps
    }

    #[test]
    fn each_key_stays_with_a_shard_that_has_it_wherever_a_migration_was_lost() {
        for of in ["7000-7365", "u:0..200"] {
            let maps = history(of);
            let newest = &maps[maps.len() - 1];
            for (source, target) in maps.iter().flat_map(|one| maps.iter().map(move |other| (one, other))) {
                let own = [Some(newest), Some(source), Some(target)];
                let kept = newest.keeping_keys(&own).unwrap();
                assert_eq!(SlotMap::parse(kept.to_string().as_bytes()).as_ref(), Some(&kept));

                for key in keys() {
                    let has_key = |shard: &usize| own[*shard].unwrap().shard_of(&key) == *shard;
                    let holder = [newest.shard_of(&key), 1].into_iter().find(has_key);
                    assert!(holder.is_none_or(|holder| holder == kept.shard_of(&key)), "{source}, {target}");
                }
            }
        }
    }

    #[test]
    fn a_migration_that_one_of_its_shards_has_changes_nothing() {
        let maps = history("7000-7365");
        let old = Some(&maps[0]);
        let newest = &maps[maps.len() - 1];
        for own in [[Some(newest), old, Some(newest)], [Some(newest), Some(newest), old]] {
            assert_eq!(newest.keeping_keys(&own).as_ref(), Ok(newest));
        }
    }

    #[test]
    fn a_key_is_pinned_again_if_both_shards_have_lost_its_move() {
        let pinned = SlotMap::parse(b"1 3 0:0 5462:2 s1=1 s1=2 p63=1").unwrap();
        let newest = pinned.unpinned(b"c");
        let kept = newest.keeping_keys(&[Some(&newest), Some(&pinned), Some(&pinned)]).unwrap();
        assert_eq!((kept.shard_of(b"c"), kept.shard_of(b"{c}1")), (1, 2));
    }

    #[test]
    fn keys_that_no_candidate_keeps_are_named() {
        let old = SlotMap::even(3);
        let newest = SlotMap::parse(b"2 3 0:0 5462:1 10923:2 s2=0 s2=1 s2=2 ru:0..9=2 rv:0..9=0").unwrap();
        let stranded = newest.keeping_keys(&[Some(&newest), Some(&old), Some(&old)]);
        assert_eq!(stranded, Err(StrandedKeys { shard: 1, slots: "5462-10922".to_owned() }));
    }
}
