//! Finds the keys with the greatest total weight in bounded memory, by the Space-Saving algorithm (Metwally,
//! Agrawal and El Abbadi, 2005).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Every key with more than the inverse of this as its share of all weight is found.
const COUNTERS: usize = 1024;
/// Longer key names are truncated.
const KEY_BYTES_MAX: usize = 1024;

#[derive(Clone, Copy)]
struct Counter {
    /// An upper bound of the key's weight.
    weight: u64,
    /// The part of it that was inherited from the key that had this counter before.
    inherited: u64,
}

#[derive(Default)]
pub(crate) struct TopKeys {
    counters: BTreeMap<Rc<[u8]>, Counter>,
    by_weight: BTreeSet<(u64, Rc<[u8]>)>,
}

impl TopKeys {
    pub(super) fn add(&mut self, key: &[u8], weight: u64) {
        let key = &key[..key.len().min(KEY_BYTES_MAX)];
        let (key, mut counter) = match self.counters.get_key_value(key) {
            Some((key, counter)) => {
                self.by_weight.remove(&(counter.weight, key.clone()));
                (key.clone(), *counter)
            }
            None => {
                let inherited = self.make_room();
                (key.into(), Counter { weight: inherited, inherited })
            }
        };
        counter.weight += weight;
        self.by_weight.insert((counter.weight, key.clone()));
        self.counters.insert(key, counter);
    }

    /// Frees the lightest counter if all are in use, and returns its weight.
    fn make_room(&mut self) -> u64 {
        let lightest = (self.counters.len() >= COUNTERS).then(|| self.by_weight.pop_first());
        let Some((weight, key)) = lightest.flatten() else { return 0 };
        self.counters.remove(&key);
        weight
    }

    /// The `count` heaviest keys, heaviest first, each with the weight that is certainly its own.
    pub(crate) fn top(&self, count: usize) -> Vec<(&[u8], u64)> {
        let mut keys: Vec<_> =
            self.counters.iter().map(|(key, counter)| (&**key, counter.weight - counter.inherited)).collect();
        keys.sort_by_key(|(_, weight)| Reverse(*weight));
        keys.truncate(count);
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_becomes_hot_late_is_found_among_many_others() {
        let mut keys = TopKeys::default();
        for n in 0..20_000_u32 {
            keys.add(&n.to_le_bytes(), 10);
            if n >= 15_000 && n % 50 == 0 {
                keys.add(b"hot", 7);
            }
        }
        assert_eq!(keys.top(1), [(&b"hot"[..], 700)]);
        assert_eq!((keys.counters.len(), keys.by_weight.len()), (COUNTERS, COUNTERS));
    }
}
