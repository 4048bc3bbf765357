//! A cache of `PFCOUNT` results. It is not replicated state: an estimate depends only on the bytes of the
//! value, and is recomputed on a miss (R11).

use std::sync::Mutex;

/// The number of cached results.
const SLOTS: usize = 64;

/// A direct-mapped cache. Reads on several threads fill it, so each slot has a lock (R126).
#[derive(Debug)]
pub(crate) struct HllCache(Box<[Mutex<Slot>; SLOTS]>);

#[derive(Debug, Default)]
struct Slot {
    key: u64,
    /// 0 marks an empty slot.
    version: u64,
    count: u64,
}

impl Default for HllCache {
    fn default() -> Self {
        Self(Box::new(std::array::from_fn(|_| Mutex::default())))
    }
}

impl HllCache {
    /// The estimate for the key with hash `key` that last changed at `version`.
    pub(crate) fn get(&self, key: u64, version: u64) -> Option<u64> {
        let slot = self.slot(key).try_lock().ok()?;
        (version > 0 && (slot.key, slot.version) == (key, version)).then_some(slot.count)
    }

    /// Caches an estimate. The key must not change again at this version.
    pub(crate) fn insert(&self, key: u64, version: u64, count: u64) {
        if let Ok(mut slot) = self.slot(key).try_lock() {
            *slot = Slot { key, version, count };
        }
    }

    fn slot(&self, key: u64) -> &Mutex<Slot> {
        &self.0[(key % SLOTS as u64) as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_estimate_is_of_one_key_at_one_version() {
        let estimates = HllCache::default();
        assert_eq!(estimates.get(0, 0), None);
        estimates.insert(5, 7, 1000);
        assert_eq!([(5, 7), (5, 8), (6, 7)].map(|(key, v)| estimates.get(key, v)), [Some(1000), None, None]);
        estimates.insert(5 + SLOTS as u64, 9, 3);
        assert_eq!(estimates.get(5, 7), None);
    }
}
