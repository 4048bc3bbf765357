//! The table of the histories of one merge state, and the sweep that folds and drops them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Fold, KeyHistory, KeyId};

/// Sweeps and installs advance by ranges of hashes, of which there are this many.
pub(crate) const RANGES: usize = 1 << 12;
/// A range has one bucket at first, and this many from `SPLIT_LEN` histories on. The first change of a bucket
/// after a snapshot copies it, and one exchange may change all. The layout is not replicated.
const BUCKETS_PER_RANGE_MAX: usize = 8;
const SPLIT_LEN: usize = 160_000;
/// In a sweep, dropping the marks of a member costs as much as visiting this many keys.
const KEYS_PER_MARK: u64 = 6;

/// The histories with the same leading bits of their hash, in order of hash, database and key.
pub(crate) type Bucket = Vec<(u64, Arc<KeyHistory>)>;

/// The histories of a merge state. A clone shares all buckets and histories until one of them changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Histories {
    /// Empty while there is no history.
    pub(crate) buckets: Vec<Option<Arc<Bucket>>>,
    pub(crate) sweep: Sweep,
    len: usize,
    unfolded_bytes: u64,
    /// The approximate memory without the effects; not replicated.
    other_bytes: usize,
}

/// The progress of the sweep.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sweep {
    /// The range of hashes at which the next sweep starts.
    pub(crate) next_range: usize,
    /// The number of effects since the last sweep.
    pub(crate) new_effects: u64,
}

fn search(bucket: &Bucket, id: KeyId<'_>) -> Result<usize, usize> {
    bucket.binary_search_by(|(hash, history)| {
        hash.cmp(&id.hash).then_with(|| (history.db, history.key.as_bytes()).cmp(&(id.db, id.key)))
    })
}

impl Histories {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The size of the unfolded effects. It is the same on all replicas.
    pub(crate) fn unfolded_bytes(&self) -> u64 {
        self.unfolded_bytes
    }

    /// The approximate memory.
    pub(crate) fn bytes(&self) -> usize {
        self.other_bytes + self.unfolded_bytes as usize
    }

    fn bucket_of(&self, hash: u64) -> usize {
        ((u128::from(hash) * self.buckets.len() as u128) >> u64::BITS) as usize
    }

    fn buckets_of(&self, range: usize) -> std::ops::Range<usize> {
        let count = self.buckets.len() / RANGES;
        range * count..(range + 1) * count
    }

    /// The histories in one range of hashes.
    pub(crate) fn in_range(&self, range: usize) -> impl Iterator<Item = &(u64, Arc<KeyHistory>)> {
        self.buckets[self.buckets_of(range)].iter().flatten().flat_map(|bucket| bucket.iter())
    }

    fn grow(&mut self) {
        let count = if self.buckets.is_empty() { RANGES } else { RANGES * BUCKETS_PER_RANGE_MAX };
        let old = std::mem::replace(&mut self.buckets, vec![None; count]);
        for (hash, history) in old.into_iter().flatten().flat_map(Arc::unwrap_or_clone) {
            let at = self.bucket_of(hash);
            Arc::make_mut(self.buckets[at].get_or_insert_default()).push((hash, history));
        }
    }

    pub(crate) fn contains(&self, id: KeyId<'_>) -> bool {
        self.get(id).is_some()
    }

    pub(crate) fn get(&self, id: KeyId<'_>) -> Option<&KeyHistory> {
        let bucket = self.buckets.get(self.bucket_of(id.hash))?.as_deref()?;
        let (_, history) = &bucket[search(bucket, id).ok()?];
        Some(history)
    }

    /// The histories of a key in all databases.
    pub(crate) fn of_name(&self, hash: u64, key: &[u8]) -> impl Iterator<Item = &KeyHistory> {
        let bucket =
            self.buckets.get(self.bucket_of(hash)).and_then(Option::as_deref).map_or(&[][..], Vec::as_slice);
        let same = bucket[bucket.partition_point(|(other, _)| *other < hash)..].iter();
        same.take_while(move |(other, _)| *other == hash)
            .map(|(_, history)| &**history)
            .filter(move |history| history.key.as_bytes() == key)
    }

    /// Whether the key has no history, or one that starts from a missing key and has nothing else.
    pub(crate) fn is_blank(&self, id: KeyId<'_>) -> bool {
        self.get(id).is_none_or(KeyHistory::is_blank)
    }

    /// Removes a history that only says that its key is missing.
    pub(crate) fn remove_if_blank(&mut self, id: KeyId<'_>) {
        let at = self.bucket_of(id.hash);
        if let Some(Some(bucket)) = self.buckets.get_mut(at)
            && let Ok(at) = search(bucket, id)
            && matches!(&bucket[at], (_, history) if history.is_blank())
        {
            let (_, history) = Arc::make_mut(bucket).remove(at);
            self.other_bytes -= history.bytes();
            self.len -= 1;
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &(u64, Arc<KeyHistory>)> {
        self.buckets.iter().flatten().flat_map(|bucket| bucket.iter())
    }

    /// The history of a key, which `create` supplies if there is none.
    fn entry(&mut self, id: KeyId<'_>, create: impl FnOnce() -> Arc<KeyHistory>) -> &mut Arc<KeyHistory> {
        let is_crowded = self.buckets.len() == RANGES && self.len >= SPLIT_LEN;
        if self.buckets.is_empty() || is_crowded {
            self.grow();
        }

        let at = self.bucket_of(id.hash);
        let bucket = Arc::make_mut(self.buckets[at].get_or_insert_default());
        let at = match search(bucket, id) {
            Ok(at) => at,
            Err(at) => {
                let history = create();
                debug_assert!(
                    history.db == id.db && history.key.as_bytes() == id.key,
                    "a history is stored under its own key"
                );
                self.len += 1;
                self.other_bytes += history.bytes();
                self.unfolded_bytes += history.effect_bytes();
                bucket.insert(at, (id.hash, history));
                at
            }
        };
        let (_, history) = &mut bucket[at];
        history
    }

    pub(crate) fn insert_if_absent(&mut self, hash: u64, history: &Arc<KeyHistory>) {
        self.entry(history.id(hash), || history.clone());
    }

    /// Changes the history of a key, which `create` supplies if there is none.
    pub(crate) fn change<R>(
        &mut self,
        id: KeyId<'_>,
        create: impl FnOnce() -> Arc<KeyHistory>,
        fold: &mut Fold<'_>,
        change: impl FnOnce(&mut KeyHistory, &mut Fold<'_>) -> R,
    ) -> R {
        let history = Arc::make_mut(self.entry(id, create));
        let before = history.bytes();

        // The base may be large only before the change, or only after it.
        fold.bases.note(id.hash, history);
        let result = change(history, fold);
        fold.bases.note(id.hash, history);

        self.other_bytes = history.bytes() + self.other_bytes - before;
        self.account(fold);
        result
    }

    /// Takes over the counts of the effects that were added and folded.
    fn account(&mut self, fold: &mut Fold<'_>) {
        self.sweep.new_effects += std::mem::take(&mut fold.added_count);
        self.unfolded_bytes += std::mem::take(&mut fold.added_bytes);
        self.unfolded_bytes -= std::mem::take(&mut fold.folded_bytes);
    }

    /// Folds the next keys, and drops the histories that `is_obsolete` accepts. It calls `dropped` for each
    /// of those. It visits `keys_min` keys, and two more for each effect since the last sweep.
    pub(crate) fn sweep(
        &mut self,
        keys_min: u64,
        fold: &mut Fold<'_>,
        is_obsolete: impl Fn(u64, &KeyHistory) -> bool,
        mut dropped: impl FnMut(KeyId<'_>),
    ) {
        let mut budget = keys_min + 2 * std::mem::take(&mut self.sweep.new_effects);
        fold.marks_budget = fold.marks_budget.max(budget / KEYS_PER_MARK);

        let first = self.buckets_of(self.sweep.next_range);
        for at in (first.start..self.buckets.len()).chain(0..first.start) {
            // It stops only between ranges, because the number of buckets may differ between replicas.
            let starts_range = at & (first.len() - 1) == 0;
            if starts_range {
                if budget == 0 || fold.marks_budget == 0 || self.len == 0 {
                    break;
                }
                self.sweep.next_range = (self.sweep.next_range + 1) % RANGES;
            }

            let Some(bucket) = &self.buckets[at] else { continue };
            budget = budget.saturating_sub(bucket.len() as u64);
            // A change copies a bucket that a snapshot or a checkpoint shares, so an idle one is left alone.
            if bucket.iter().any(|(hash, history)| history.needs_fold(fold) || is_obsolete(*hash, history)) {
                self.sweep_bucket(at, fold, &is_obsolete, &mut dropped);
            }
        }

        if self.len == 0 {
            debug_assert!(
                self.buckets.iter().flatten().all(|bucket| bucket.is_empty()),
                "all keys are at rest"
            );
            self.buckets = Vec::new();
        }
        self.account(fold);
    }

    fn sweep_bucket(
        &mut self,
        at: usize,
        fold: &mut Fold<'_>,
        is_obsolete: &impl Fn(u64, &KeyHistory) -> bool,
        dropped: &mut impl FnMut(KeyId<'_>),
    ) {
        let slot = &mut self.buckets[at];
        let Some(bucket) = slot else { return };

        Arc::make_mut(bucket).retain_mut(|(hash, history)| {
            self.other_bytes -= history.bytes();
            if !is_obsolete(*hash, history) && history.needs_fold(fold) {
                fold.bases.note(*hash, history);
                Arc::make_mut(history).fold(fold);
                fold.bases.note(*hash, history);
            }

            // The fold may have made it obsolete.
            if !is_obsolete(*hash, history) {
                self.other_bytes += history.bytes();
                return true;
            }

            fold.folded_bytes += history.effect_bytes();
            fold.bases.note(*hash, history);
            if let Some(history) = Arc::get_mut(history) {
                fold.discard(history.base.take(), history.marks.take().and_then(|marks| marks.members));
            }
            dropped(history.id(*hash));
            self.len -= 1;
            false
        });
        slot.take_if(|bucket| bucket.is_empty());
    }
}
