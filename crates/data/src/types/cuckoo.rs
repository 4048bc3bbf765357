//! Cuckoo filters (Fan et al., 2014), with the same bytes as in Redis.
//!
//! A slot holds a fingerprint of one byte, or 0. An item has two buckets in each layer. The numbers of
//! buckets are powers of two that never decrease, so two items that are indistinguishable in one layer are so
//! in all older layers. That is why a fingerprint may move to an older layer, and why a deletion must take
//! the newest match.

use std::collections::BTreeMap;

use quorate_inject::{Bug, is_injected};
use quorate_memory::{Footprint, Mover, Visitor};

use super::filter::{Budget, Filter, Header, LAYERS_MAX, Position, put_numbers, take_numbers};
use super::murmur::murmur64a;
use super::pages::{PAGE_BYTES, Pages};
use crate::error::CommandError;
use crate::value::Value;

const EMPTY: u8 = 0;
/// The widths of the numbers in an encoded header.
const HEADER_WIDTHS: [usize; 7] = [8, 8, 8, 8, 2, 2, 2];
/// Scanning this many slots counts as one step.
const SLOTS_PER_STEP: usize = 32;
/// What planning to displace a fingerprint counts for.
const DISPLACEMENT_STEPS: usize = 4;
/// What moving a fingerprint to another layer counts for.
const MOVE_STEPS: usize = 16;

/// A cuckoo filter.
pub type Cuckoo = Filter<CuckooHeader>;

/// What a filter knows of an item.
#[derive(Clone, Copy, Debug)]
pub struct Item {
    fingerprint: u8,
    /// Its low bits select the first bucket.
    hash: u64,
}

impl Item {
    /// Hashes an item.
    #[must_use]
    pub fn of(item: &[u8]) -> Self {
        let hash = murmur64a(item, 0);
        Self { fingerprint: (hash % 255 + 1) as u8, hash }
    }

    /// Selects the second bucket.
    fn other_hash(self) -> u64 {
        self.hash ^ (u64::from(self.fingerprint) * 0x5bd1_e995)
    }
}

/// The parameters of a new filter.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The number of slots in the first layer, before rounding.
    pub capacity: u32,
    /// The slots in a bucket: at least 1.
    pub bucket_size: u8,
    /// The most fingerprints that one insertion displaces: at least 1.
    pub iterations_max: u16,
    /// The factor between the sizes of successive layers, before rounding: at most 32,768. With 0 the filter
    /// does not grow.
    pub expansion: u16,
}

impl Default for Settings {
    fn default() -> Self {
        Self { capacity: 1024, bucket_size: 2, iterations_max: 20, expansion: 1 }
    }
}

/// The parameters and counters of a cuckoo filter.
#[derive(Clone, Debug)]
pub struct CuckooHeader {
    /// Insertions minus deletions.
    pub items: u64,
    /// The buckets of the first layer.
    pub buckets: u64,
    /// Deletions since the last compaction.
    pub deletions: u64,
    pub(crate) layers: usize,
    /// See [`Settings`].
    pub bucket_size: u8,
    /// See [`Settings`].
    pub iterations_max: u16,
    /// 0 or a power of two.
    pub expansion: u16,
}

/// A planned insertion. It is valid until the filter changes.
#[derive(Debug)]
pub struct Insertion {
    /// The new contents of occupied slots in the newest layer, by offset.
    displaced: BTreeMap<usize, u8>,
    /// It may be in a layer that does not exist yet.
    free_slot: Position,
    fingerprint: u8,
}

impl CuckooHeader {
    /// The header of an empty filter.
    #[must_use]
    pub fn new(Settings { capacity, bucket_size, iterations_max, expansion }: Settings) -> Self {
        let buckets = (u64::from(capacity) / u64::from(bucket_size)).next_power_of_two();
        let expansion = if expansion == 0 { 0 } else { expansion.next_power_of_two() };
        Self { items: 0, buckets, deletions: 0, layers: 1, bucket_size, iterations_max, expansion }
    }

    pub(crate) fn buckets_in(&self, layer: usize) -> u64 {
        self.buckets.saturating_mul(u64::from(self.expansion).saturating_pow(layer as u32))
    }

    fn layer_size(&self, layer: usize) -> usize {
        self.buckets_in(layer).saturating_mul(self.bucket_size.into()) as usize
    }

    /// The offset of a bucket.
    fn bucket(&self, layer: usize, hash: u64) -> usize {
        (hash & (self.buckets_in(layer) - 1)) as usize * usize::from(self.bucket_size)
    }
}

impl Cuckoo {
    /// The newest slot that matches an item.
    pub fn find(&self, item: Item, budget: &mut Budget) -> Option<Position> {
        self.find_in_layers((0..self.layers.len()).rev(), item, item.fingerprint, budget)
    }

    /// An upper bound of the copies of an item. As in Redis, a match counts twice if the item's two buckets
    /// are the same.
    #[must_use]
    pub fn count(&self, item: Item) -> usize {
        let matches = |slots: &[u8]| memchr::memchr_iter(item.fingerprint, slots).count();
        let in_layer = |layer| {
            [item.hash, item.other_hash()]
                .map(|hash| self.with_bucket(layer, self.header.bucket(layer, hash), matches))
        };
        (0..self.layers.len()).flat_map(in_layer).sum()
    }

    /// Plans to add a copy of an item. `None` if the filter is full. Fails if another layer would make it too
    /// large.
    pub fn plan(&self, item: Item, budget: &mut Budget) -> Result<Option<Insertion>, CommandError> {
        let (count, mut displaced) = (self.layers.len(), BTreeMap::new());
        let free =
            self.find_in_layers((0..count).rev(), item, EMPTY, budget).map(|slot| (slot, item.fingerprint));
        if let Some((free_slot, fingerprint)) = free.or_else(|| self.displace(item, &mut displaced, budget)) {
            return Ok(Some(Insertion { displaced, free_slot, fingerprint }));
        }
        if self.header.expansion == 0 || count == LAYERS_MAX {
            return Ok(None);
        }
        budget.check_size(&[self.byte_len(), self.header.layer_size(count)])?;
        budget.count_allocation(self.header.layer_size(count));
        if !is_injected(Bug::DisplacedFingerprintLost) {
            displaced.clear();
        }
        let free_slot = Position { layer: count, offset: self.header.bucket(count, item.hash) };
        Ok(Some(Insertion { displaced, free_slot, fingerprint: item.fingerprint }))
    }

    /// Plans moves in the newest layer until a displaced fingerprint finds a free slot. Returns that slot and
    /// that fingerprint.
    fn displace(
        &self,
        mut item: Item,
        displaced: &mut BTreeMap<usize, u8>,
        budget: &mut Budget,
    ) -> Option<(Position, u8)> {
        let layer = self.layers.len() - 1;
        let mut victims =
            (0..usize::from(self.header.bucket_size)).cycle().take(self.header.iterations_max.into());
        victims.find_map(|victim| {
            budget.spend(DISPLACEMENT_STEPS);
            let offset = self.header.bucket(layer, item.hash) + victim;
            item.fingerprint =
                displaced.insert(offset, item.fingerprint).unwrap_or_else(|| self.layers[layer].get(offset));
            item.hash = item.other_hash();
            // The planned moves change only full buckets, and leave them full.
            Some((self.find_in_bucket(layer, item.hash, EMPTY, budget)?, item.fingerprint))
        })
    }

    /// Adds an item as planned.
    pub fn insert(&mut self, Insertion { displaced, free_slot, fingerprint }: Insertion) {
        let newest = self.layers.len() - 1;
        for (offset, fingerprint) in displaced {
            self.layers[newest].set(offset, fingerprint);
        }
        if free_slot.layer > newest {
            self.layers.push(Pages::zeroed(self.header.layer_size(free_slot.layer)));
            self.header.layers += 1;
        }
        self.set(free_slot, fingerprint);
        self.header.items = self.header.items.saturating_add(1);
    }

    /// Clears a slot that [`Self::find`] has returned. When the deletions exceed a tenth of the items, it
    /// tries to free the newest layers.
    pub fn delete(&mut self, slot: Position, budget: &mut Budget) {
        self.set(slot, EMPTY);
        self.header.items = self.header.items.saturating_sub(1);
        self.header.deletions = self.header.deletions.saturating_add(1);
        if self.layers.len() > 1 && self.header.deletions > self.header.items / 10 {
            self.header.deletions = 0;
            for layer in (1..self.layers.len()).rev() {
                self.drain(layer, budget);
                if self.layers.len() > layer {
                    break;
                }
            }
        }
    }

    /// Moves fingerprints to older layers while the budget lasts, and frees empty layers at the end. Returns
    /// whether anything has changed.
    pub fn compact(&mut self, budget: &mut Budget) -> bool {
        let mut has_changed = std::mem::take(&mut self.header.deletions) > 0;
        for layer in (1..self.layers.len()).rev() {
            has_changed |= self.drain(layer, budget);
        }
        has_changed
    }

    /// [`Self::compact`] for one layer.
    fn drain(&mut self, layer: usize, budget: &mut Budget) -> bool {
        let (mut has_changed, mut is_empty) = (false, true);
        for start in (0..self.layers[layer].len()).step_by(PAGE_BYTES) {
            let slots = self.layers[layer].copy(start, PAGE_BYTES);
            budget.spend(slots.len() / SLOTS_PER_STEP);
            if slots == [EMPTY; PAGE_BYTES] {
                continue;
            }
            for (offset, fingerprint) in (start..).zip(slots).filter(|(_, slot)| *slot != EMPTY) {
                if budget.check_work().is_err() {
                    return has_changed;
                }
                let item = Item { fingerprint, hash: offset as u64 / u64::from(self.header.bucket_size) };
                let Some(free_slot) = self.find_in_layers(0..layer, item, EMPTY, budget) else {
                    is_empty = false;
                    continue;
                };
                budget.spend(MOVE_STEPS);
                self.set(free_slot, fingerprint);
                self.set(Position { layer, offset }, EMPTY);
                has_changed = true;
            }
        }
        let is_freed = is_empty && layer + 1 == self.layers.len();
        if is_freed {
            self.layers.pop();
            self.header.layers -= 1;
        }
        has_changed || is_freed
    }

    /// The first slot with this content in the buckets of an item.
    fn find_in_layers(
        &self,
        mut layers: impl Iterator<Item = usize>,
        item: Item,
        content: u8,
        budget: &mut Budget,
    ) -> Option<Position> {
        layers.find_map(|layer| {
            self.find_in_bucket(layer, item.hash, content, budget)
                .or_else(|| self.find_in_bucket(layer, item.other_hash(), content, budget))
        })
    }

    fn find_in_bucket(&self, layer: usize, hash: u64, content: u8, budget: &mut Budget) -> Option<Position> {
        budget.spend(2 + usize::from(self.header.bucket_size) / SLOTS_PER_STEP);
        let start = self.header.bucket(layer, hash);
        let index = self.with_bucket(layer, start, |slots| memchr::memchr(content, slots))?;
        Some(Position { layer, offset: start + index })
    }

    fn with_bucket<T>(&self, layer: usize, start: usize, read: impl FnOnce(&[u8]) -> T) -> T {
        let slots = &mut [EMPTY; u8::MAX as usize][..self.header.bucket_size.into()];
        self.layers[layer].read(start, slots);
        read(slots)
    }

    fn set(&mut self, slot: Position, content: u8) {
        self.layers[slot.layer].set(slot.offset, content);
    }
}

impl Header for CuckooHeader {
    fn encode(&self) -> Vec<u8> {
        let Self { items, buckets, deletions, layers, bucket_size, iterations_max, expansion } = *self;
        let (size, iterations) = (bucket_size.into(), iterations_max.into());
        let mut out = Vec::new();
        put_numbers(
            &mut out,
            HEADER_WIDTHS,
            [items, buckets, deletions, layers as u64, size, iterations, expansion.into()],
        );
        out
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let [items, buckets, deletions, layers, size @ 1..=255, iterations @ 1..=65535, expansion] =
            take_numbers(&mut bytes, HEADER_WIDTHS)?
        else {
            return None;
        };
        let (layers, bucket_size) = (layers as usize, size as u8);
        let (iterations_max, expansion) = (iterations as u16, expansion as u16);
        let is_valid = bytes.is_empty()
            && buckets.is_power_of_two()
            && (1..=LAYERS_MAX).contains(&layers)
            && (expansion.is_power_of_two() || expansion == 0 && layers == 1);
        is_valid.then_some(Self { items, buckets, deletions, layers, bucket_size, iterations_max, expansion })
    }

    fn layer_sizes(&self) -> Vec<usize> {
        (0..self.layers).map(|layer| self.layer_size(layer)).collect()
    }

    fn wrap(filter: Cuckoo) -> Value {
        Value::Cuckoo(Box::new(filter))
    }

    fn filter(value: &Value) -> Result<&Cuckoo, CommandError> {
        value.as_cuckoo()
    }

    fn filter_mut(value: &mut Value) -> Result<&mut Cuckoo, CommandError> {
        value.as_cuckoo_mut()
    }
}

impl Footprint for CuckooHeader {
    fn visit<'a>(&'a self, _: &mut Visitor<'a>) {}

    fn relocate(&mut self, _: &mut Mover) {}
}
