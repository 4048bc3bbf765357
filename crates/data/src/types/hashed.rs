//! A map ordered by key hash: the `hashtable` encoding of large sets and hashes.
//!
//! The hash is keyed with the cluster's secret, so clients cannot craft collisions. Iteration order, scan
//! cursors and random picks depend only on the contents (R11). Each entry stores its hash, so set operations
//! need not rehash members.

mod pair;

use std::cmp::Ordering;

use quorate_memory::footprint;

use super::expirations::Expirations;
use crate::encodings::EncodingRules;
use crate::tree::{Range, Seek, Tree};

pub use self::pair::Pair;

/// A map from byte strings to byte strings, stored in a [`Tree`] in order of hash and key.
#[derive(Clone, Debug, Default)]
pub struct Hashed {
    entries: Tree<Entry>,
    /// The heap bytes of the pairs.
    heap_bytes: usize,
    /// The total length of the keys and the values.
    content_bytes: usize,
    pub(crate) expirations: Expirations,
}

/// A key with its value and its hash.
#[derive(Clone, Debug)]
pub struct Entry {
    hash: u64,
    pair: Pair,
}

impl Entry {
    /// Creates an entry. `hash` must be the hash of `key`.
    pub fn new(hash: u64, key: &[u8], value: &[u8]) -> Self {
        Self { hash, pair: Pair::new(key, value) }
    }

    /// The key's hash.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// The key.
    pub fn key(&self) -> &[u8] {
        self.pair.key()
    }

    /// The value.
    pub fn value(&self) -> &[u8] {
        self.pair.value()
    }

    fn content_bytes(&self) -> usize {
        self.key().len() + self.value().len()
    }

    fn compare(&self, hash: u64, key: &[u8]) -> Ordering {
        self.hash.cmp(&hash).then_with(|| self.key().cmp(key))
    }
}

/// The search key for an entry.
struct SearchKey<'a> {
    hash: u64,
    key: &'a [u8],
}

impl Seek<Entry> for SearchKey<'_> {
    fn order(&self, entry: &Entry) -> Ordering {
        entry.compare(self.hash, self.key)
    }

    fn hint(entry: &Entry) -> u64 {
        entry.hash
    }

    fn target_hint(&self) -> u64 {
        self.hash
    }
}

impl Hashed {
    /// Builds a map from entries with distinct keys, in any order.
    pub fn new(mut entries: Vec<Entry>) -> Self {
        entries.sort_unstable_by(|a, b| a.compare(b.hash, b.key()));
        let heap_bytes = entries.iter().map(|entry| entry.pair.heap_bytes()).sum();
        let content_bytes = entries.iter().map(Entry::content_bytes).sum();
        Self {
            entries: Tree::from_ordered(entries),
            heap_bytes,
            content_bytes,
            expirations: Expirations::default(),
        }
    }

    /// Builds a map from decoded entries. `None` if they are out of order or a key repeats.
    pub fn from_decoded(rules: &EncodingRules, mut entries: Vec<Entry>) -> Option<Self> {
        if rules.rehashes {
            entries.sort_unstable_by(|a, b| a.compare(b.hash, b.key()));
        }
        let in_order = entries.is_sorted_by(|a, b| a.compare(b.hash, b.key()).is_lt());
        in_order.then(|| Self::new(entries))
    }

    /// Number of entries.
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The total length of the keys and the values.
    pub(crate) fn content_bytes(&self) -> usize {
        self.content_bytes
    }

    /// Approximate memory usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        /// Allows for the small spare capacity of the leaves.
        const ENTRY_BYTES: usize = size_of::<Entry>() * 9 / 8;
        size_of::<Self>() - size_of::<Expirations>()
            + self.expirations.memory_bytes()
            + self.len() * ENTRY_BYTES
            + self.heap_bytes
    }

    /// The entry of a key.
    pub fn get(&self, hash: u64, key: &[u8]) -> Option<&Entry> {
        self.entries.find(&SearchKey { hash, key })
    }

    /// The entry at a position.
    pub fn at(&self, position: usize) -> Option<&Entry> {
        self.entries.get(position)
    }

    /// Iterates over the entries starting at `position`.
    ///
    /// # Panics
    /// If `position` is past the end.
    pub fn iter_from(&self, position: usize) -> Range<'_, Entry> {
        self.entries.range(position..self.entries.len())
    }

    /// Iterates over the entries whose hash is at least `hash`, with their hashes.
    pub fn iter_from_hash(&self, hash: u64) -> impl Iterator<Item = (u64, &Entry)> {
        let position = self.entries.position(|entry| entry.hash < hash);
        self.iter_from(position).map(|entry| (entry.hash, entry))
    }

    /// Inserts or overwrites a key. Returns true if the key is new.
    pub fn insert(&mut self, hash: u64, key: &[u8], value: &[u8]) -> bool {
        let search_key = SearchKey { hash, key };
        let Some(old) = self.entries.find(&search_key) else {
            let entry = Entry::new(hash, key, value);
            self.heap_bytes += entry.pair.heap_bytes();
            self.content_bytes += entry.content_bytes();
            self.entries.insert_at(&search_key, entry);
            return true;
        };
        if old.value() != value {
            let old_bytes = old.pair.heap_bytes();
            self.content_bytes = self.content_bytes + value.len() - old.value().len();
            let new_bytes = self.entries.update_at(&search_key, |entry| {
                entry.pair.set_value(value);
                entry.pair.heap_bytes()
            });
            self.heap_bytes = self.heap_bytes + new_bytes - old_bytes;
        }
        false
    }

    /// Removes a key and its TTL. Returns false if it does not exist.
    pub fn remove(&mut self, hash: u64, key: &[u8]) -> bool {
        let search_key = SearchKey { hash, key };
        let found = self.entries.find(&search_key).is_some();
        if found {
            let entry = self.entries.remove_at(&search_key);
            self.forget(&entry);
        }
        found
    }

    /// Removes the entry at a position, if there is one.
    pub fn remove_at(&mut self, position: usize) {
        if let Some(entry) = self.entries.remove(position) {
            self.forget(&entry);
        }
    }

    /// Removes the TTL and the sizes of an entry that has left the tree.
    fn forget(&mut self, entry: &Entry) {
        self.expirations.remove(entry.key());
        self.heap_bytes -= entry.pair.heap_bytes();
        self.content_bytes -= entry.content_bytes();
    }
}

footprint!(Hashed: entries, expirations; heap_bytes, content_bytes);
footprint!(Entry: pair; hash);

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(u8, Vec<u8>),
        Remove(u8),
        RemoveAt(usize),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let value = (0_usize..400, any::<u8>()).prop_map(|(len, byte)| vec![byte; len]);
        let step = prop_oneof![
            4 => (any::<u8>(), value).prop_map(|(key, value)| Step::Insert(key, value)),
            1 => any::<u8>().prop_map(Step::Remove),
            1 => any::<usize>().prop_map(Step::RemoveAt),
        ];
        prop::collection::vec(step, 0..300)
    }

    /// Has only 8 values, so that many keys collide.
    fn hash(key: u8) -> u64 {
        u64::from(key % 8) << 50
    }

    proptest! {
        #[test]
        fn it_is_a_map_in_the_order_of_hashes(steps in steps()) {
            let mut model: BTreeMap<(u64, Vec<u8>), Vec<u8>> = BTreeMap::new();
            let mut hashed = Hashed::default();
            let clone = hashed.clone();
            for step in steps {
                match step {
                    Step::Insert(key, value) => {
                        let is_new = hashed.insert(hash(key), &[key], &value);
                        prop_assert_eq!(is_new, model.insert((hash(key), vec![key]), value).is_none());
                    }
                    Step::Remove(key) => {
                        let removed = hashed.remove(hash(key), &[key]);
                        prop_assert_eq!(removed, model.remove(&(hash(key), vec![key])).is_some());
                    }
                    Step::RemoveAt(_) if model.is_empty() => hashed.remove_at(0),
                    Step::RemoveAt(position) => {
                        let position = position % model.len();
                        let key = model.keys().nth(position).unwrap().clone();
                        model.remove(&key);
                        hashed.remove_at(position);
                    }
                }
            }
            prop_assert_eq!(hashed.len(), model.len());
            prop_assert_eq!(clone.len(), 0);
            let all = hashed.iter_from(0).map(|e| ((e.hash(), e.key().to_vec()), e.value().to_vec()));
            prop_assert!(all.eq(model.clone()));
            for (position, ((hash, key), value)) in model.iter().enumerate() {
                prop_assert_eq!(hashed.get(*hash, key).map(Entry::value), Some(&value[..]));
                prop_assert_eq!(hashed.at(position).map(Entry::key), Some(&key[..]));
            }
            let entries: Vec<Entry> = hashed.iter_from(0).cloned().collect();
            let heap_bytes: usize = entries.iter().map(|entry| entry.pair.heap_bytes()).sum();
            prop_assert_eq!(hashed.heap_bytes, heap_bytes);
            let rules = EncodingRules::new([0; 16], |_| None);
            let again = Hashed::from_decoded(&rules, entries.clone()).unwrap();
            prop_assert_eq!(again.heap_bytes, heap_bytes);
            prop_assert!(
                entries.len() < 2
                    || Hashed::from_decoded(&rules, entries.into_iter().rev().collect()).is_none()
            );
        }
    }

    #[test]
    fn an_entry_takes_32_bytes() {
        assert_eq!(size_of::<Entry>(), 32);
    }
}
