//! The histories of the keys that are not at rest: a base value, the effects that are not folded into it yet,
//! and marks.
//!
//! An effect before the fold point can no longer be preceded by another one. Folding runs it on the base and
//! judges its conflicts. A key is folded when it is written again, or when the sweep reaches it. The sweep
//! also drops the histories that nothing needs any more.
#![allow(clippy::disallowed_methods, reason = "memory accounting is node-local")]

use std::sync::Arc;

use quorate_data::encodings::EncodingRules;
use quorate_inject::{Bug, is_injected};
use quorate_memory::size;
use smallvec::SmallVec;

use super::Target;
use super::bases::Bases;
use super::conflicts::Conflicts;
use super::effect::Effect;
use super::marks::{Mark, Marks, MemberMarks};
use super::progress::{LAG_MAX_MS, Progress};
use super::run::{Stored, expire, run};
use crate::state::keyspace::is_past;
use crate::state::storage::key::Key;
use crate::state::versions::retention::measure::is_large;

/// Sweeps and installs advance by ranges of hashes, of which there are this many.
pub(crate) const RANGES: usize = 1 << 12;
/// A range has one bucket at first, and this many from `SPLIT_LEN` histories on. The first change of a bucket
/// after a snapshot copies it, and one exchange may change all. The layout is not replicated.
const BUCKETS_PER_RANGE_MAX: usize = 8;
const SPLIT_LEN: usize = 160_000;
/// The approximate memory of an effect and of a history, without their byte strings.
pub(crate) const EFFECT_BYTES: u64 = 128;
pub(crate) const HISTORY_BYTES: usize = 200;
/// A rebuild remembers for this long that a key was deleted which no other region has.
const DELETION_MS: u64 = 10_000;
/// More marks than this are freed lazily.
const FREED_MARKS_MAX: usize = 256;
/// See [`KeyHistory::defers_fold`]: the most effects, and the size of each.
const DEFERRED_MAX: (usize, u64) = (4, 4096);
/// In a sweep, dropping the marks of a member costs as much as visiting this many keys.
const KEYS_PER_MARK: u64 = 6;
/// One millisecond can have any number of effects on a key. From cluster version 8 on, a rebuild folds this
/// many of them for each as many that it receives, and at least this many in a sweep.
const FOLD_STEP: usize = 64;

/// A key with its database and its hash.
#[derive(Clone, Copy)]
pub(crate) struct KeyId<'a> {
    pub(crate) hash: u64,
    pub(crate) db: usize,
    pub(crate) key: &'a [u8],
}

/// How the value that clients see differs from a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum Lag {
    /// It lacks this many of the last effects.
    Effects(usize),
    /// It must be computed from the base.
    Replay,
}

/// What folding needs beside the history.
pub(crate) struct Fold<'a> {
    pub(crate) progress: &'a Progress,
    pub(crate) rules: &'a EncodingRules,
    pub(super) conflicts: &'a mut Conflicts,
    /// See [`super::Regions::follows_merge_rules`].
    pub(super) follows_merge_rules: bool,
    pub(super) target: Target,
    /// The number of members whose stable marks may still be dropped.
    marks_budget: u64,
    /// The most effects of one key that are folded at once.
    pub(crate) effects_max: usize,
    /// Whether a key had more old ones. Recent ones do not count, because a busy key always has some.
    pub(crate) is_behind: bool,
    bases: &'a mut Bases,
    /// The number and the bytes of the effects that were added, and the bytes of those that were folded.
    added: (u64, u64),
    folded_bytes: u64,
}

impl<'a> Fold<'a> {
    pub(crate) fn new(
        progress: &'a Progress,
        rules: &'a EncodingRules,
        conflicts: &'a mut Conflicts,
        bases: &'a mut Bases,
        follows_merge_rules: bool,
        target: Target,
    ) -> Self {
        Self {
            progress,
            rules,
            conflicts,
            follows_merge_rules,
            target,
            marks_budget: if follows_merge_rules { 0 } else { u64::MAX },
            bases,
            effects_max: if follows_merge_rules && target == Target::Rebuild {
                FOLD_STEP
            } else {
                usize::MAX
            },
            is_behind: false,
            added: (0, 0),
            folded_bytes: 0,
        }
    }

    pub(super) fn discard(&mut self, stored: Option<Stored>, marks: Option<Box<MemberMarks>>) {
        if let Some(stored) = stored.filter(|stored| is_large(&stored.value)) {
            self.bases.garbage.push(stored.value);
        }
        if let Some(marks) = marks.filter(|marks| marks.len() > FREED_MARKS_MAX) {
            self.bases.dropped_marks.push(*marks);
        }
    }
}

fn bytes_of(effect: &Effect) -> u64 {
    EFFECT_BYTES + effect.bytes.as_bytes().len() as u64
}

/// The history of one key.
#[derive(Clone, Debug)]
pub(crate) struct KeyHistory {
    pub(crate) db: usize,
    pub(crate) key: Key,
    /// The value after the folded effects. It is kept although it has expired since (R166).
    pub(crate) base: Option<Stored>,
    /// In timestamp order, unless the lag is [`Lag::Replay`] or this is a rebuild.
    pub(crate) effects: SmallVec<Effect, 1>,
    pub(crate) marks: Option<Box<Marks>>,
    /// When the value that clients see last expired, wholly or in part.
    pub(crate) expired_ms: u64,
    pub(crate) lag: Lag,
    /// The memory of a small base. [`Bases`] counts a large one. Not replicated.
    base_bytes: Option<usize>,
}

impl KeyHistory {
    pub(crate) fn new(id: KeyId<'_>) -> Self {
        let (effects, lag) = (SmallVec::new(), Lag::Effects(0));
        Self {
            db: id.db,
            key: Key::new(id.key),
            base: None,
            effects,
            marks: None,
            expired_ms: 0,
            lag,
            base_bytes: Some(0),
        }
    }

    pub(crate) fn id(&self, hash: u64) -> KeyId<'_> {
        KeyId { hash, db: self.db, key: self.key.as_bytes() }
    }

    /// Sets the first base.
    pub(crate) fn with_base(mut self, base: Option<Stored>) -> Self {
        self.base = base;
        self.measure_base();
        self
    }

    fn measure_base(&mut self) {
        let of_small = |base: &Stored| (!is_large(&base.value)).then(|| size(&base.value, usize::MAX).bytes);
        self.base_bytes = self.base.as_ref().map_or(Some(0), of_small);
    }

    pub(super) fn has_large_base(&self) -> bool {
        self.base_bytes.is_none()
    }

    /// Whether it may take long to free.
    pub(super) fn is_large(&self) -> bool {
        self.has_large_base()
            || self.marks.as_ref().is_some_and(|marks| marks.member_count() > FREED_MARKS_MAX)
    }

    /// The memory without the effects and the base.
    pub(crate) fn metadata_bytes(&self) -> usize {
        HISTORY_BYTES + self.key.heap_bytes() + self.marks.as_ref().map_or(0, |marks| marks.bytes())
    }

    /// The same with a small base.
    fn bytes(&self) -> usize {
        self.metadata_bytes() + self.base_bytes.unwrap_or(0)
    }

    /// Appends an effect that the value of the clients already has, or that [`Self::lag`] accounts for.
    pub(crate) fn push(&mut self, effect: Effect, fold: &mut Fold<'_>) {
        if self.effects.first().is_some_and(|first| first.time_ms < fold.progress.point_ms)
            && (self.effects.len() < fold.effects_max || self.effects.len().is_multiple_of(fold.effects_max))
            && !self.defers_fold(fold, &effect)
        {
            self.fold(fold);
        }
        fold.added = (fold.added.0 + 1, fold.added.1 + bytes_of(&effect));
        self.effects.push(effect);
    }

    /// The memory of the list of effects, which doubles as it grows. This follows from its length, because
    /// the real capacity differs between nodes.
    pub(super) fn capacity_bytes(&self) -> u64 {
        /// The memory of one effect in the list.
        const SLOT_BYTES: u64 = 48;
        /// [`EFFECT_BYTES`] covers the growth of a shorter list.
        const LEN_MIN: usize = 256;
        self.effects.len().max(LEN_MIN).next_power_of_two() as u64 * SLOT_BYTES
    }

    /// Drops the effects that have the changeset and the time of `next`, if that replaces the whole value and
    /// they take `bytes_min`. No effect of another region can come between them. Returns their memory, or 0
    /// if they stay.
    pub(crate) fn drop_superseded(&mut self, next: &Effect, bytes_min: usize, fold: &mut Fold<'_>) -> u64 {
        if !next.op().is_whole() || self.lag != Lag::Effects(0) {
            return 0;
        }
        let is_superseded = |effect: &Effect| {
            (effect.time_ms, effect.region(), effect.origin.number)
                == (next.time_ms, next.region(), next.origin.number)
        };
        let bytes: u64 =
            self.effects.iter().rev().take_while(|effect| is_superseded(effect)).map(bytes_of).sum();
        if bytes < bytes_min as u64 {
            return 0;
        }
        let dropped: u64 = self.effects.iter().filter(|effect| is_superseded(effect)).map(bytes_of).sum();
        fold.folded_bytes += dropped;
        self.effects.retain(|effect| !is_superseded(effect));
        dropped
    }

    /// Appends an effect of another region, which the value of the clients lacks.
    pub(crate) fn push_remote(&mut self, effect: Effect, fold: &mut Fold<'_>) {
        let is_last = self.effects.last().is_none_or(|last| last.order() <= effect.order());
        let is_in_order = (is_last || is_injected(Bug::EffectsInArrivalOrder))
            && effect.time_ms > self.expired_ms.max(fold.progress.replaced_ms);
        self.lag = match self.lag {
            Lag::Effects(count) if is_in_order => Lag::Effects(count + 1),
            _ => Lag::Replay,
        };
        self.push(effect, fold);
    }

    /// Removes the effects for which `is_void` holds.
    pub(crate) fn remove_effects(&mut self, fold: &mut Fold<'_>, is_void: impl Fn(&Effect) -> bool) {
        fold.folded_bytes += self.effects.iter().filter(|effect| is_void(effect)).map(bytes_of).sum::<u64>();
        self.effects.retain(|effect| !is_void(effect));
        self.lag = Lag::Replay;
    }

    fn sort(&mut self) {
        if !is_injected(Bug::EffectsInArrivalOrder) {
            self.effects.sort_by_key(Effect::order);
        }
    }

    /// Returns the value that clients must see at `now_ms`, and ends the lag. `current` is the value that
    /// they see. The flag tells whether the last effects have turned one into the other, each in order and
    /// without a failure or an expiry.
    pub(crate) fn catch_up(
        &mut self,
        current: impl FnOnce() -> Option<Stored>,
        now_ms: u64,
        rules: &EncodingRules,
    ) -> (Option<Stored>, bool) {
        let (mut value, first, mut is_exact) = match std::mem::replace(&mut self.lag, Lag::Effects(0)) {
            Lag::Effects(count) => (current(), self.effects.len().saturating_sub(count), true),
            Lag::Replay => {
                self.sort();
                // Nothing before the last whole value matters.
                let last_whole = self.effects.iter().rposition(|effect| effect.op().is_whole());
                (self.base.clone(), last_whole.unwrap_or(0), false)
            }
        };
        for effect in &self.effects[first..] {
            is_exact &= !expire(&mut value, effect.time_ms, rules) & run(&mut value, effect, rules);
        }
        if expire(&mut value, now_ms, rules) {
            (self.expired_ms, is_exact) = (now_ms, false);
        }
        (value, is_exact)
    }

    /// What [`Self::catch_up`] would return for [`Lag::Replay`].
    pub(crate) fn replayed(&self, now_ms: u64, rules: &EncodingRules) -> Option<Stored> {
        let (key, base, effects) = (self.key.clone(), self.base.clone(), self.effects.clone());
        Self { key, base, effects, marks: None, lag: Lag::Replay, ..*self }.catch_up(|| None, now_ms, rules).0
    }

    fn fold(&mut self, fold: &mut Fold<'_>) {
        if self.has_foldable(fold.progress) {
            self.sort();
        }
        let mut effects = std::mem::take(&mut self.effects);
        let foldable = effects.iter().take_while(|effect| effect.time_ms < fold.progress.point_ms).count();
        let count = foldable.min(fold.effects_max);
        fold.is_behind |=
            effects.get(count).is_some_and(|next| next.time_ms + LAG_MAX_MS < fold.progress.point_ms);
        for effect in effects.drain(..count) {
            fold.folded_bytes += bytes_of(&effect);
            self.fold_one(effect, fold);
        }
        if effects.capacity() > 8 + 4 * effects.len() {
            effects.shrink_to_fit();
        }
        self.effects = effects;
        self.measure_base();
        // The remaining effects may not have seen a stable mark (R170).
        if let Some(marks) =
            self.marks.as_mut().filter(|_| count == foldable || is_injected(Bug::MarksDroppedEarly))
        {
            // Marks must go faster than they come.
            fold.marks_budget = fold.marks_budget.saturating_add(2 * count as u64);
            marks.drop_stable(&fold.progress.stable, &mut fold.marks_budget);
        }
        self.marks.take_if(|marks| marks.is_empty());
    }

    /// Whether no effect can arrive any more that needs the base.
    fn is_base_obsolete(&self, progress: &Progress) -> bool {
        self.marks.is_none()
            && self.expired_ms.max(progress.replaced_ms) < progress.point_ms
            && self.lag == Lag::Effects(0)
    }

    /// Whether the history can go without being folded: it has only whole values of one region, which all
    /// regions have seen.
    pub(crate) fn is_obsolete(&self, progress: &Progress) -> bool {
        let is_over = |effect: &Effect| {
            effect.time_ms < progress.point_ms
                && effect.region() == self.effects[0].region()
                && (effect.is_in(&progress.stable) || is_injected(Bug::UnseenHistoryDropped))
                && effect.op().is_whole()
        };
        self.is_base_obsolete(progress) && self.effects.iter().all(is_over)
    }

    /// Whether it only says that the key is missing.
    fn is_blank(&self) -> bool {
        self.base.is_none() && self.effects.is_empty() && self.marks.is_none()
    }

    /// In a rebuild: whether the key has expired or was deleted, and no conflict with that is still expected.
    /// `is_new`: it did not exist at the checkpoint.
    pub(crate) fn has_ended(
        &self,
        progress: &Progress,
        checkpoint: &Progress,
        is_new: impl FnOnce() -> bool,
    ) -> bool {
        let point_ms = progress.point_ms;
        self.effects.is_empty()
            && match (&self.base, &self.marks) {
                (Some(base), marks) => is_past(base.expiry_ms, point_ms) && (marks.is_none() || is_new()),
                (None, None) => true,
                (None, Some(marks)) => {
                    let is_old = |mark: &Mark| {
                        mark.last.time_ms + DELETION_MS < point_ms
                            && (!progress.may_outlive(&mark.last.origin, checkpoint)
                                || is_injected(Bug::KnownKeyCountsAsNew))
                    };
                    marks.of_key().iter().all(is_old) && is_new() && marks.of_members(0).all(is_old)
                }
            }
    }

    fn has_foldable(&self, progress: &Progress) -> bool {
        self.effects.iter().any(|effect| effect.time_ms < progress.point_ms)
    }

    /// Whether it has only a few recent effects of the region of `last`, which not all regions have seen yet.
    /// Such a history usually becomes obsolete, and then never needs a new base or a mark.
    fn defers_fold(&self, fold: &Fold<'_>, last: &Effect) -> bool {
        let (count_max, bytes_max) = DEFERRED_MAX;
        let may_wait = |effect: &Effect| {
            effect.time_ms + LAG_MAX_MS > fold.progress.point_ms
                && bytes_of(effect) <= bytes_max
                && effect.region() == last.region()
        };
        fold.follows_merge_rules
            && fold.target == Target::Live
            && self.marks.is_none()
            && self.effects.len() <= count_max
            && self.effects.iter().all(may_wait)
            && !last.is_in(&fold.progress.stable)
    }

    fn needs_fold(&self, fold: &Fold<'_>) -> bool {
        self.has_foldable(fold.progress)
            && self.effects.last().is_some_and(|last| !self.defers_fold(fold, last))
            || self.marks.as_ref().is_some_and(|marks| marks.has_stable(&fold.progress.stable))
    }
}

/// The histories with the same leading bits of their hash, in order of hash, database and key.
pub(crate) type Bucket = Vec<(u64, Arc<KeyHistory>)>;

/// The histories of a merge state. A clone shares all buckets and histories until one of them changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Histories {
    /// Empty while there is no history.
    pub(crate) buckets: Vec<Option<Arc<Bucket>>>,
    /// The range at which the next sweep starts, and the number of effects since the last sweep.
    pub(crate) sweep: (usize, u64),
    len: usize,
    unfolded_bytes: u64,
    /// The approximate memory without the effects; not replicated.
    other_bytes: usize,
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
        for entry in old.into_iter().flatten().flat_map(Arc::unwrap_or_clone) {
            let at = self.bucket_of(entry.0);
            Arc::make_mut(self.buckets[at].get_or_insert_default()).push(entry);
        }
    }

    pub(crate) fn contains(&self, id: KeyId<'_>) -> bool {
        self.get(id).is_some()
    }

    pub(crate) fn get(&self, id: KeyId<'_>) -> Option<&KeyHistory> {
        let bucket = self.buckets.get(self.bucket_of(id.hash))?.as_deref()?;
        Some(&bucket[search(bucket, id).ok()?].1)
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
            && bucket[at].1.is_blank()
        {
            self.other_bytes -= Arc::make_mut(bucket).remove(at).1.bytes();
            self.len -= 1;
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &(u64, Arc<KeyHistory>)> {
        self.buckets.iter().flatten().flat_map(|bucket| bucket.iter())
    }

    /// The history of a key, which `create` supplies if there is none.
    fn entry(&mut self, id: KeyId<'_>, create: impl FnOnce() -> Arc<KeyHistory>) -> &mut Arc<KeyHistory> {
        if self.buckets.is_empty() || self.buckets.len() == RANGES && self.len >= SPLIT_LEN {
            self.grow();
        }
        let at = self.bucket_of(id.hash);
        let bucket = Arc::make_mut(self.buckets[at].get_or_insert_default());
        let at = search(bucket, id).unwrap_or_else(|at| {
            let history = create();
            (self.len, self.other_bytes) = (self.len + 1, self.other_bytes + history.bytes());
            self.unfolded_bytes += history.effects.iter().map(bytes_of).sum::<u64>();
            bucket.insert(at, (id.hash, history));
            at
        });
        &mut bucket[at].1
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
        fold.bases.note(id.hash, history);
        let result = change(history, fold);
        fold.bases.note(id.hash, history);
        self.other_bytes = history.bytes() + self.other_bytes - before;
        self.account(fold);
        result
    }

    fn account(&mut self, fold: &mut Fold<'_>) {
        let ((count, bytes), folded_bytes) =
            (std::mem::take(&mut fold.added), std::mem::take(&mut fold.folded_bytes));
        (self.sweep.1, self.unfolded_bytes) =
            (self.sweep.1 + count, self.unfolded_bytes + bytes - folded_bytes);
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
        let mut budget = keys_min + 2 * std::mem::take(&mut self.sweep.1);
        fold.marks_budget = fold.marks_budget.max(budget / KEYS_PER_MARK);
        let (count, first) = (self.buckets.len(), self.buckets_of(self.sweep.0));
        for at in (first.start..count).chain(0..first.start) {
            if at & (first.len() - 1) == 0 {
                if budget == 0 || fold.marks_budget == 0 || self.len == 0 {
                    break;
                }
                self.sweep.0 = (self.sweep.0 + 1) % RANGES;
            }
            let slot = &mut self.buckets[at];
            let Some(bucket) = slot else { continue };
            budget = budget.saturating_sub(bucket.len() as u64);
            if !bucket.iter().any(|(hash, history)| history.needs_fold(fold) || is_obsolete(*hash, history)) {
                continue;
            }
            Arc::make_mut(bucket).retain_mut(|(hash, history)| {
                self.other_bytes -= history.bytes();
                if !is_obsolete(*hash, history) && history.needs_fold(fold) {
                    fold.bases.note(*hash, history);
                    Arc::make_mut(history).fold(fold);
                    fold.bases.note(*hash, history);
                }
                if !is_obsolete(*hash, history) {
                    self.other_bytes += history.bytes();
                    return true;
                }
                fold.folded_bytes += history.effects.iter().map(bytes_of).sum::<u64>();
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
        if self.len == 0 {
            self.buckets = Vec::new();
        }
        self.account(fold);
    }
}
