//! The timers of queues, and of streams with a blocked XREADGROUP CLAIM. A timer fires when the passing of time alone gives a key work to
//! do. Timers are derived from the values and are not replicated state.

use std::collections::{BTreeMap, BTreeSet};

use super::job_counts::JobCounts;

/// A database and a key.
pub(crate) type DbKey = (usize, Box<[u8]>);

/// The timer of a queue that has jobs to remove or to resume because users have changed.
pub(crate) const AT_ONCE: u64 = 0;

/// The timers of one shard, indexed by key and by time.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    /// Keys whose timer must be recomputed.
    changed: BTreeSet<DbKey>,
    /// The timer of every queue, and of each stream that has one.
    times: BTreeMap<DbKey, Option<u64>>,
    order: BTreeSet<(u64, DbKey)>,
    /// Keys whose timer is suspended because they are locked.
    suspended: BTreeSet<DbKey>,
    pub(crate) owners: JobCounts,
    /// Keys whose jobs must be recounted, in addition to `changed`.
    uncounted: BTreeSet<DbKey>,
    /// The value of the user change counter that the timers are based on.
    users: Option<u64>,
}

impl Timers {
    /// Called when a queue has changed or a client blocks on it.
    pub(crate) fn changed(&mut self, db: usize, key: &[u8]) {
        self.changed.insert((db, key.into()));
    }

    /// Called when the home regions of keys have changed.
    pub(crate) fn all_keys_changed(&mut self) {
        self.changed.extend(self.times.keys().cloned());
    }

    /// Called when a database was flushed.
    pub(crate) fn flushed(&mut self, db: usize) {
        self.swapped(db, db, false);
    }

    /// Called when two databases were swapped. With `with_new`, queues that the current entry has created keep their timers too.
    pub(crate) fn swapped(&mut self, a: usize, b: usize, with_new: bool) {
        let known = self.owners.places().chain(&self.changed).chain(&self.uncounted);
        let known = known.filter(|(db, _)| [a, b].contains(db));
        let places: Vec<_> = known.flat_map(|(_, key)| [(a, key.clone()), (b, key.clone())]).collect();
        if with_new {
            self.changed.extend(places)
        } else {
            self.uncounted.extend(places)
        }
        let keys: Vec<_> =
            self.times.keys().filter(|(db, _)| [a, b].contains(db)).map(|(_, key)| key.clone()).collect();
        keys.iter().for_each(|key| [a, b].iter().for_each(|db| self.changed(*db, key)));
    }

    pub(crate) fn len(&self) -> usize {
        self.times.len()
    }

    pub(crate) fn have_changed(&self) -> bool {
        !self.changed.is_empty() || !self.uncounted.is_empty()
    }

    /// Marks all queues with jobs of users as changed, once for each change of users.
    pub(crate) fn on_users_changed(&mut self, change: u64) {
        if self.users.replace(change) != Some(change) {
            self.changed.extend(self.owners.places().cloned());
        }
    }

    /// The keys that may hold a queue with jobs of users.
    pub(crate) fn keys_with_owners(&self) -> BTreeSet<DbKey> {
        self.owners.places().chain(&self.changed).chain(&self.uncounted).cloned().collect()
    }

    pub(crate) fn take_uncounted(&mut self) -> BTreeSet<DbKey> {
        std::mem::take(&mut self.uncounted)
    }

    /// See [`AT_ONCE`].
    pub(crate) fn is_due_at_once(&self, place: &DbKey) -> bool {
        self.times.get(place) == Some(&Some(AT_ONCE))
    }

    pub(crate) fn all_changed(&self) -> &BTreeSet<DbKey> {
        &self.changed
    }

    pub(crate) fn take_changed(&mut self) -> BTreeSet<DbKey> {
        std::mem::take(&mut self.changed)
    }

    /// Sets the timer of a key. An outer `None` removes the key.
    pub(crate) fn set(&mut self, place: DbKey, at_ms: Option<Option<u64>>, is_locked: bool) {
        let at_ms = at_ms.map(|at_ms| at_ms.filter(|_| !is_locked));
        if is_locked && at_ms.is_some() {
            self.suspended.insert(place.clone());
        } else {
            self.suspended.remove(&place);
        }
        if let Some(Some(before)) = self.times.remove(&place) {
            self.order.remove(&(before, place.clone()));
        }
        if let Some(at_ms) = at_ms {
            self.order.extend(at_ms.map(|at_ms| (at_ms, place.clone())));
            self.times.insert(place, at_ms);
        }
    }

    /// Called when a lock on the whole shard is released. Timers that were set or became due meanwhile are recomputed, as they are on a
    /// replica that was restored under the lock.
    pub(crate) fn resume(&mut self, now_ms: u64) {
        self.changed.extend(self.due(now_ms).into_iter().chain(std::mem::take(&mut self.suspended)));
    }

    /// The keys of all queues. Some may have been deleted since.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &DbKey> {
        self.times.keys()
    }

    /// The earliest timer.
    pub(crate) fn first(&self) -> Option<u64> {
        self.order.first().map(|(ms, _)| *ms)
    }

    /// The keys whose timers are due, in key order.
    pub(crate) fn due(&self, ms: u64) -> BTreeSet<DbKey> {
        self.order.iter().take_while(|(at, _)| *at <= ms).map(|(_, place)| place.clone()).collect()
    }
}
