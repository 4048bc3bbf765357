//! The histories of the keys that are not at rest: a base value, the effects that are not folded into it yet,
//! and marks.
//!
//! An effect before the fold point can no longer be preceded by another one. Folding runs it on the base and
//! judges its conflicts. A key is folded when it is written again, or when the sweep reaches it. The sweep
//! also drops the histories that nothing needs any more.
#![allow(clippy::disallowed_methods, reason = "memory accounting is node-local")]

mod table;

use quorate_data::encodings::EncodingRules;
use quorate_inject::inject;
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

pub(crate) use table::{Bucket, Histories, RANGES, Sweep};

/// The approximate memory of an effect and of a history, without their byte strings.
pub(crate) const EFFECT_BYTES: u64 = 128;
pub(crate) const HISTORY_BYTES: usize = 200;
/// A rebuild remembers for this long that a key was deleted which no other region has.
const DELETION_MS: u64 = 10_000;
/// More marks than this are freed lazily.
const FREED_MARKS_MAX: usize = 256;
/// A history defers its fold only with at most this many effects, each of at most this size.
const DEFERRED_EFFECTS_MAX: usize = 4;
const DEFERRED_BYTES_MAX: u64 = 4096;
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

/// A [`KeyId`] that owns its name.
#[derive(Clone, Debug)]
pub(crate) struct OwnedKeyId {
    pub(crate) hash: u64,
    pub(crate) db: usize,
    pub(crate) key: Key,
}

impl OwnedKeyId {
    pub(crate) fn id(&self) -> KeyId<'_> {
        KeyId { hash: self.hash, db: self.db, key: self.key.as_bytes() }
    }
}

/// The value that clients must see of a key.
pub(crate) struct CaughtUp {
    pub(crate) value: Option<Stored>,
    /// The last effects have turned the value that clients saw into this one, each in order and without a
    /// failure or an expiry.
    pub(crate) is_exact: bool,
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
    /// False below cluster version 8.
    pub(super) follows_merge_rules: bool,
    pub(super) target: Target,
    /// The number of members whose stable marks may still be dropped.
    marks_budget: u64,
    /// The most effects of one key that are folded at once.
    pub(crate) effects_max: usize,
    /// Whether that limit has left old effects. Recent ones do not count, because a busy key always has some.
    pub(crate) is_behind: bool,
    bases: &'a mut Bases,
    /// The effects that were added and folded, until [`Histories`] accounts for them.
    added_count: u64,
    added_bytes: u64,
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
        let mut fold = Self {
            progress,
            rules,
            conflicts,
            follows_merge_rules,
            target,
            marks_budget: 0,
            bases,
            effects_max: if target == Target::Rebuild { FOLD_STEP } else { usize::MAX },
            is_behind: false,
            added_count: 0,
            added_bytes: 0,
            folded_bytes: 0,
        };
        if !follows_merge_rules {
            fold.lift_limits_v7();
        }
        fold
    }

    /// Cluster version 7 folds all old effects and drops all stable marks at once.
    fn lift_limits_v7(&mut self) {
        self.marks_budget = u64::MAX;
        self.effects_max = usize::MAX;
    }

    /// Frees a value and marks. Large ones are freed lazily, so that apply does not pause.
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
        Self {
            db: id.db,
            key: Key::new(id.key),
            base: None,
            effects: SmallVec::new(),
            marks: None,
            expired_ms: 0,
            lag: Lag::Effects(0),
            base_bytes: Some(0),
        }
    }

    pub(crate) fn id(&self, hash: u64) -> KeyId<'_> {
        KeyId { hash, db: self.db, key: self.key.as_bytes() }
    }

    pub(crate) fn owned_id(&self, hash: u64) -> OwnedKeyId {
        OwnedKeyId { hash, db: self.db, key: self.key.clone() }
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

    /// The memory without the effects, and without the base if that is large.
    fn bytes(&self) -> usize {
        self.metadata_bytes() + self.base_bytes.unwrap_or(0)
    }

    fn effect_bytes(&self) -> u64 {
        self.effects.iter().map(bytes_of).sum()
    }

    /// Appends an effect that the value of the clients already has, or that [`Self::lag`] accounts for.
    pub(crate) fn push(&mut self, effect: Effect, fold: &mut Fold<'_>) {
        // Folding here bounds the history of a busy key, however rarely the sweep reaches it.
        let has_old_effect = self.effects.first().is_some_and(|first| first.time_ms < fold.progress.point_ms);
        if has_old_effect && self.is_at_fold_step(fold) && !self.defers_fold(fold, &effect) {
            self.fold(fold);
        }

        fold.added_count += 1;
        fold.added_bytes += bytes_of(&effect);
        self.effects.push(effect);
    }

    /// Each fold sorts all effects, so a long history is folded only once per `effects_max` new ones.
    fn is_at_fold_step(&self, fold: &Fold<'_>) -> bool {
        self.effects.len() < fold.effects_max || self.effects.len().is_multiple_of(fold.effects_max)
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
    /// they take `bytes_min`. No effect of another region can come between them. Returns whether it has.
    pub(crate) fn drop_superseded(&mut self, next: &Effect, bytes_min: usize, fold: &mut Fold<'_>) -> bool {
        if !next.op().is_whole() || self.lag != Lag::Effects(0) {
            return false;
        }

        let is_superseded = |effect: &Effect| {
            (effect.time_ms, effect.region(), effect.origin.number)
                == (next.time_ms, next.region(), next.origin.number)
        };
        let bytes: u64 =
            self.effects.iter().rev().take_while(|effect| is_superseded(effect)).map(bytes_of).sum();
        if bytes < bytes_min as u64 {
            return false;
        }

        let dropped: u64 = self.effects.iter().filter(|effect| is_superseded(effect)).map(bytes_of).sum();
        fold.folded_bytes += dropped;
        self.effects.retain(|effect| !is_superseded(effect));
        true
    }

    /// Appends an effect of another region, which the value of the clients lacks.
    pub(crate) fn push_remote(&mut self, effect: Effect, fold: &mut Fold<'_>) {
        // An expiry since the effect's time may have taken data on which the effect must run (R166).
        let may_precede_expiry = effect.time_ms <= self.expired_ms.max(fold.progress.replaced_ms);
        let runs_on_current = self.is_in_order(&effect) && !may_precede_expiry;
        self.lag = match self.lag {
            Lag::Effects(count) if runs_on_current => Lag::Effects(count + 1),
            _ => Lag::Replay,
        };

        self.push(effect, fold);
    }

    /// Whether an effect comes after all others in timestamp order (R161).
    fn is_in_order(&self, effect: &Effect) -> bool {
        inject!(EffectsInArrivalOrder => return true);
        self.effects.last().is_none_or(|last| last.order() <= effect.order())
    }

    /// Removes the effects for which `is_void` holds.
    pub(crate) fn remove_effects(&mut self, fold: &mut Fold<'_>, is_void: impl Fn(&Effect) -> bool) {
        fold.folded_bytes += self.effects.iter().filter(|effect| is_void(effect)).map(bytes_of).sum::<u64>();
        self.effects.retain(|effect| !is_void(effect));
        self.lag = Lag::Replay;
    }

    /// The sort is stable, so the effects of one region and one millisecond keep their order.
    fn sort(&mut self) {
        inject!(EffectsInArrivalOrder => return);
        self.effects.sort_by_key(Effect::order);
    }

    /// Computes the value that clients must see at `now_ms`, and ends the lag. `current` is the value that
    /// they see.
    pub(crate) fn catch_up(
        &mut self,
        current: impl FnOnce() -> Option<Stored>,
        now_ms: u64,
        rules: &EncodingRules,
    ) -> CaughtUp {
        let lag = std::mem::replace(&mut self.lag, Lag::Effects(0));
        let mut value;
        let first;
        match lag {
            Lag::Effects(count) => {
                value = current();
                first = self.effects.len().saturating_sub(count);
            }
            Lag::Replay => {
                self.sort();
                value = self.base.clone();
                // Nothing before the last whole value matters.
                first = self.effects.iter().rposition(|effect| effect.op().is_whole()).unwrap_or(0);
            }
        }

        let mut is_exact = lag != Lag::Replay;
        for effect in &self.effects[first..] {
            let has_expired = expire(&mut value, effect.time_ms, rules);
            let is_done = run(&mut value, effect, rules);
            is_exact &= is_done && !has_expired;
        }

        if expire(&mut value, now_ms, rules) {
            self.expired_ms = now_ms;
            is_exact = false;
        }
        CaughtUp { value, is_exact }
    }

    /// The value at `now_ms`, computed from the base. The history stays as it is.
    pub(crate) fn replayed(&self, now_ms: u64, rules: &EncodingRules) -> Option<Stored> {
        let mut copy = Self {
            key: self.key.clone(),
            base: self.base.clone(),
            effects: self.effects.clone(),
            marks: None,
            lag: Lag::Replay,
            ..*self
        };
        copy.catch_up(|| None, now_ms, rules).value
    }

    /// Folds the effects before the fold point into the base, and drops stable marks.
    fn fold(&mut self, fold: &mut Fold<'_>) {
        if self.has_foldable(fold.progress) {
            self.sort();
        }

        let point_ms = fold.progress.point_ms;
        let mut effects = std::mem::take(&mut self.effects);
        let foldable = effects.iter().take_while(|effect| effect.time_ms < point_ms).count();
        let count = foldable.min(fold.effects_max);
        fold.is_behind |= effects.get(count).is_some_and(|next| next.time_ms + LAG_MAX_MS < point_ms);

        for effect in effects.drain(..count) {
            fold.folded_bytes += bytes_of(&effect);
            self.fold_one(effect, fold);
        }
        if effects.capacity() > 8 + 4 * effects.len() {
            effects.shrink_to_fit();
        }
        self.effects = effects;
        self.measure_base();

        // An effect that is left before the fold point may not have seen a stable mark (R170).
        let mut may_drop_marks = count == foldable;
        inject!(MarksDroppedEarly => may_drop_marks = true);
        if may_drop_marks && let Some(marks) = &mut self.marks {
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

    /// Whether the history can go without being folded. Folding must be unable to find a conflict, now or
    /// later: it has only whole values of one region, which all regions have seen.
    pub(crate) fn is_obsolete(&self, progress: &Progress) -> bool {
        let is_seen_by_all = |effect: &Effect| {
            inject!(UnseenHistoryDropped => return true);
            effect.is_in(&progress.stable)
        };
        let is_over = |effect: &Effect| {
            effect.time_ms < progress.point_ms
                && effect.region() == self.effects[0].region()
                && is_seen_by_all(effect)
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
        if !self.effects.is_empty() {
            return false;
        }

        // A region that has the key without its deletion can still write it, and the mark must list that.
        let may_be_outlived = |mark: &Mark| {
            inject!(KnownKeyCountsAsNew => return false);
            progress.may_outlive(&mark.last.origin, checkpoint)
        };
        let is_old =
            |mark: &Mark| mark.last.time_ms + DELETION_MS < progress.point_ms && !may_be_outlived(mark);

        match (&self.base, &self.marks) {
            (Some(base), marks) => {
                is_past(base.expiry_ms, progress.point_ms) && (marks.is_none() || is_new())
            }
            (None, None) => true,
            (None, Some(marks)) => {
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
        // Cluster version 7 defers nothing.
        if !fold.follows_merge_rules {
            return false;
        }

        let may_wait = |effect: &Effect| {
            effect.time_ms + LAG_MAX_MS > fold.progress.point_ms
                && bytes_of(effect) <= DEFERRED_BYTES_MAX
                && effect.region() == last.region()
        };
        fold.target == Target::Live
            && self.marks.is_none()
            && self.effects.len() <= DEFERRED_EFFECTS_MAX
            && self.effects.iter().all(may_wait)
            && !last.is_in(&fold.progress.stable)
    }

    /// Whether [`Self::fold`] has effects to fold or marks to drop.
    fn needs_fold(&self, fold: &Fold<'_>) -> bool {
        let has_due_effects = self.has_foldable(fold.progress)
            && self.effects.last().is_some_and(|last| !self.defers_fold(fold, last));
        has_due_effects || self.marks.as_ref().is_some_and(|marks| marks.has_stable(&fold.progress.stable))
    }
}
