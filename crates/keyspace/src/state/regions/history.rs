//! The histories of the keys that are not at rest: a base value, the effects that are not folded into it yet, and marks.
//!
//! An effect before the fold point can no longer be preceded by another one. Folding runs it on the base and judges its conflicts. A key is
//! folded when it is written again, or when the sweep reaches it. The sweep also drops the histories that nothing needs any more.
#![allow(clippy::disallowed_methods, reason = "memory accounting is node-local")]

use std::sync::Arc;

use quorate_data::encodings::EncodingRules;
use quorate_data::number::{I64_TEXT_BYTES_MAX, format_f64};
use quorate_data::value::{Parts, Value};
use quorate_inject::{Bug, is_injected};
use quorate_memory::size;
use smallvec::SmallVec;

use super::bases::Bases;
use super::conflicts::{Conflict, Conflicts, LostValue, Reason};
use super::effect::{Effect, Op, dump, number};
use super::marks::{Mark, Marks, Place, until};
use super::progress::Progress;
use super::run::{Stored, expire, fits, only_removes, run};
use crate::state::key::Key;
use crate::state::retention::measure::is_large;

const BUCKET_BITS: u32 = 12;
pub(crate) const BUCKETS: usize = 1 << BUCKET_BITS;
/// A sweep visits this many keys, and two more for each effect since the last sweep.
const SWEEP_KEYS_MIN: u64 = 8192;
/// The approximate memory of an effect and of a history, without their byte strings.
const EFFECT_BYTES: u64 = 128;
const HISTORY_BYTES: usize = 200;
/// A conflict keeps an overwritten collection of up to this many fields and bytes.
const LOST_COLLECTION_MAX: (usize, usize) = (4096, 1 << 20);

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
    conflicts: &'a mut Conflicts,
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
    ) -> Self {
        Self { progress, rules, conflicts, bases, added: (0, 0), folded_bytes: 0 }
    }

    fn discard(&mut self, stored: Option<Stored>) {
        self.bases.garbage.extend(stored.map(|stored| stored.value).filter(is_large));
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
    pub(crate) effects: SmallVec<[Effect; 1]>,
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
        if self.effects.first().is_some_and(|first| first.time_ms < fold.progress.point_ms) {
            self.fold(fold);
        }
        fold.added = (fold.added.0 + 1, fold.added.1 + bytes_of(&effect));
        self.effects.push(effect);
    }

    /// Drops the effects that have the changeset and the time of `next`, if that replaces the whole value and they take `bytes_min`. No
    /// effect of another region can come between them. Returns whether it has dropped them.
    pub(crate) fn drop_superseded(&mut self, next: &Effect, bytes_min: usize, fold: &mut Fold<'_>) -> bool {
        if !matches!(next.op(), Op::Put | Op::Del) || self.lag != Lag::Effects(0) {
            return false;
        }
        let is_superseded = |effect: &Effect| {
            (effect.time_ms, effect.region(), effect.origin.number)
                == (next.time_ms, next.region(), next.origin.number)
        };
        let bytes: u64 =
            self.effects.iter().rev().take_while(|effect| is_superseded(effect)).map(bytes_of).sum();
        if bytes >= bytes_min as u64 {
            fold.folded_bytes +=
                self.effects.iter().filter(|effect| is_superseded(effect)).map(bytes_of).sum::<u64>();
            self.effects.retain(|effect| !is_superseded(effect));
        }
        bytes >= bytes_min as u64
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

    /// Returns the value that clients must see at `now_ms`, and ends the lag. `current` is the value that they see.
    pub(crate) fn catch_up(
        &mut self,
        current: impl FnOnce() -> Option<Stored>,
        now_ms: u64,
        rules: &EncodingRules,
    ) -> Option<Stored> {
        let (mut value, first) = match std::mem::replace(&mut self.lag, Lag::Effects(0)) {
            Lag::Effects(count) => (current(), self.effects.len().saturating_sub(count)),
            Lag::Replay => {
                self.sort();
                // Nothing before the last whole value matters.
                let last_whole =
                    self.effects.iter().rposition(|effect| matches!(effect.op(), Op::Put | Op::Del));
                (self.base.clone(), last_whole.unwrap_or(0))
            }
        };
        for effect in &self.effects[first..] {
            run(&mut value, effect, rules);
        }
        if expire(&mut value, now_ms, rules) {
            self.expired_ms = now_ms;
        }
        value
    }

    fn fold(&mut self, fold: &mut Fold<'_>) {
        // Whether a sweep looks for stable marks depends on the replica's history, so that must not reorder the effects.
        if self.has_foldable(fold.progress) {
            self.sort();
        }
        let mut effects = std::mem::take(&mut self.effects);
        let count = effects.iter().take_while(|effect| effect.time_ms < fold.progress.point_ms).count();
        for effect in effects.drain(..count) {
            fold.folded_bytes += bytes_of(&effect);
            self.fold_one(effect, fold);
        }
        if effects.capacity() > 8 + 4 * effects.len() {
            effects.shrink_to_fit();
        }
        self.effects = effects;
        self.measure_base();
        if let Some(marks) = &mut self.marks {
            marks.drop_stable(&fold.progress.stable);
        }
        self.marks.take_if(|marks| marks.is_empty());
    }

    /// Runs an effect on the base, lists the conflicts that it causes, and leaves its mark.
    fn fold_one(&mut self, effect: Effect, fold: &mut Fold<'_>) {
        expire(&mut self.base, effect.time_ms, fold.rules);
        let (op, (expiry_ms, args)) = (effect.op(), effect.parse());
        let place = Place::of(op, &args);
        let (db, key, rules) = (self.db, &self.key, fold.rules);
        let mut list = |reason, loser: &Effect, writes, value, winner: Option<&Effect>| {
            let (key, loser, winner) = (key.clone(), loser.clone(), winner.cloned());
            let is_unlisted = match reason {
                Reason::Expires => is_injected(Bug::ShortenedWriteUnlisted),
                Reason::Refused => is_injected(Bug::RefusedEffectUnlisted),
                _ => false,
            };
            if !is_unlisted {
                fold.conflicts.add(Conflict { db, key, reason, loser, writes, value, winner });
            }
        };
        match (&self.base, &mut self.marks) {
            (Some(Stored { value, .. }), Some(marks)) if fits(op, value) => {
                let is_concurrent = |mark: &Mark| !effect.saw(&mark.last) && mark.last.bytes != effect.bytes;
                let mut lose =
                    |reason, mark: &Mark, value| list(reason, &mark.last, mark.writes, value, Some(&effect));
                if replaces(op) {
                    marks.replace(op, &place, |mark| {
                        if let Some(lost) =
                            is_concurrent(mark).then(|| lost_value(&mark.last, value, rules)).flatten()
                        {
                            lose(Reason::Overwritten, mark, lost);
                        }
                    });
                }
                let mut shortened = |mark: &Mark| {
                    if is_concurrent(mark) {
                        lose(Reason::Expires, mark, LostValue::None);
                    }
                };
                match (op, &place) {
                    (Op::Ttl, _) => marks.shorten(until(expiry_ms), shortened),
                    (Op::MemberTtl, Place::Member(member)) => {
                        let is_shorter =
                            |mark: &&Mark| until(number(&args, 2)) < until(number(&mark.last.parse().1, 2));
                        marks.of_member(member).iter().filter(is_shorter).for_each(&mut shortened);
                    }
                    _ => {}
                }
            }
            (None, marks) => *marks = None,
            _ => {}
        }
        let old = self.base.take_if(|_| matches!(op, Op::Put | Op::Del));
        let is_done = run(&mut self.base, &effect, rules);
        let written = self.base.as_ref().filter(|_| is_done && !only_removes(op));
        let is_cut_short = |base: &Stored| {
            let member_ms = |member| until(base.value.expiry_of(member).unwrap_or(0));
            until(base.expiry_ms) < until(expiry_ms)
                || matches!(place, Place::Member(member) if member_ms(member) < until(number(&args, 2)))
        };
        if !is_done {
            list(Reason::Refused, &effect, 1, LostValue::None, None);
        } else if written.is_some_and(is_cut_short) {
            list(Reason::Expires, &effect, 1, LostValue::None, None);
        }
        if let Some(base) = written {
            let until_ms = until(base.expiry_ms);
            drop(args);
            self.marks.get_or_insert_default().add(Mark { last: effect, writes: 1, until_ms });
        }
        fold.discard(old);
    }

    /// Whether no effect can arrive any more that needs the base.
    fn is_base_obsolete(&self, progress: &Progress) -> bool {
        self.marks.is_none()
            && self.expired_ms.max(progress.replaced_ms) < progress.point_ms
            && self.lag == Lag::Effects(0)
    }

    /// Whether the history can go without being folded: it has only whole values of one region, which all regions have seen.
    fn is_obsolete(&self, progress: &Progress) -> bool {
        let is_over = |effect: &Effect| {
            effect.time_ms < progress.point_ms
                && effect.region() == self.effects[0].region()
                && matches!(effect.op(), Op::Put | Op::Del)
                && effect.is_in(&progress.stable)
        };
        self.is_base_obsolete(progress) && self.effects.iter().all(is_over)
    }

    fn has_foldable(&self, progress: &Progress) -> bool {
        self.effects.iter().any(|effect| effect.time_ms < progress.point_ms)
    }

    fn needs_fold(&self, progress: &Progress) -> bool {
        self.has_foldable(progress)
            || self.marks.as_ref().is_some_and(|marks| marks.may_have_stable(&progress.stable))
    }
}

/// Whether an operation leaves nothing of earlier writes to its place.
fn replaces(op: Op) -> bool {
    use Op::*;
    matches!(op, Put | Del | Ttl | SetRange | SetBits | HSet | SAdd | ZAdd | HDel | SRem | ZRem | MemberTtl)
}

/// What a value holds at the place of an effect. `None` if that member has expired.
fn lost_value(effect: &Effect, value: &Value, rules: &EncodingRules) -> Option<LostValue> {
    Some(match (Place::of(effect.op(), &effect.parse().1), value) {
        (Place::Member(field), Value::Hash(hash)) => LostValue::Text(hash.get(rules, field)?.to_vec()),
        (Place::Member(member), Value::SortedSet(set)) => {
            LostValue::Text(format_f64(set.score(rules, member)?).into_bytes())
        }
        (Place::Member(member), _) => {
            value.has_member(rules, member).then(|| LostValue::Text(member.to_vec()))?
        }
        (Place::Ttl | Place::Bits(_), _) => LostValue::None,
        (Place::Value, value) => match value.parts() {
            Parts::String(string) => LostValue::Text(string.bytes(&mut [0; I64_TEXT_BYTES_MAX]).to_vec()),
            Parts::Collection(collection) => {
                let (fields_max, bytes_max) = LOST_COLLECTION_MAX;
                let is_small = collection.field_count() <= fields_max
                    && collection.fields_from(0).map(|field| field.len()).sum::<usize>() <= bytes_max;
                is_small.then(|| dump(value)).flatten().map_or(LostValue::None, LostValue::Dump)
            }
        },
    })
}

/// The histories with the same leading bits of their hash, in order of hash, database and key.
pub(crate) type Bucket = Vec<(u64, Arc<KeyHistory>)>;

/// The histories of a merge state. A clone shares all buckets and histories until one of them changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Histories {
    /// Empty while there is no history.
    pub(crate) buckets: Vec<Option<Arc<Bucket>>>,
    /// The bucket at which the next sweep starts, and the number of effects since the last sweep.
    pub(crate) sweep: (usize, u64),
    len: usize,
    unfolded_bytes: u64,
    /// The approximate memory without the effects; not replicated.
    other_bytes: usize,
}

fn bucket_of(hash: u64) -> usize {
    (hash >> (u64::BITS - BUCKET_BITS)) as usize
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

    pub(crate) fn contains(&self, id: KeyId<'_>) -> bool {
        self.get(id).is_some()
    }

    pub(super) fn get(&self, id: KeyId<'_>) -> Option<&KeyHistory> {
        let bucket = self.buckets.get(bucket_of(id.hash))?.as_deref()?;
        Some(&bucket[search(bucket, id).ok()?].1)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &(u64, Arc<KeyHistory>)> {
        self.buckets.iter().flatten().flat_map(|bucket| bucket.iter())
    }

    /// The history of a key, which `create` supplies if there is none.
    fn entry(&mut self, id: KeyId<'_>, create: impl FnOnce() -> Arc<KeyHistory>) -> &mut Arc<KeyHistory> {
        self.buckets.resize(BUCKETS, None);
        let bucket = Arc::make_mut(self.buckets[bucket_of(id.hash)].get_or_insert_default());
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
        self.entry(KeyId { hash, db: history.db, key: history.key.as_bytes() }, || history.clone());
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

    /// Folds the next keys. With `drops`, it also drops the histories that nothing needs, so that their keys are at rest.
    pub(crate) fn sweep(&mut self, drops: bool, fold: &mut Fold<'_>) {
        let (mut budget, progress) = (SWEEP_KEYS_MIN + 2 * std::mem::take(&mut self.sweep.1), fold.progress);
        for _ in 0..BUCKETS {
            if budget == 0 || self.len == 0 {
                break;
            }
            let slot = &mut self.buckets[self.sweep.0];
            self.sweep.0 = (self.sweep.0 + 1) % BUCKETS;
            let Some(bucket) = slot else { continue };
            budget = budget.saturating_sub(bucket.len() as u64);
            let is_obsolete = |history: &KeyHistory| drops && history.is_obsolete(progress);
            if !bucket.iter().any(|(_, history)| history.needs_fold(progress) || is_obsolete(history)) {
                continue;
            }
            Arc::make_mut(bucket).retain_mut(|(hash, history)| {
                self.other_bytes -= history.bytes();
                if !is_obsolete(history) && history.needs_fold(progress) {
                    fold.bases.note(*hash, history);
                    Arc::make_mut(history).fold(fold);
                    fold.bases.note(*hash, history);
                }
                if !is_obsolete(history) {
                    self.other_bytes += history.bytes();
                    return true;
                }
                fold.folded_bytes += history.effects.iter().map(bytes_of).sum::<u64>();
                fold.bases.note(*hash, history);
                fold.discard(Arc::get_mut(history).and_then(|history| history.base.take()));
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
