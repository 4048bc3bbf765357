//! The timers of queues, and of streams with a blocked XREADGROUP CLAIM. A timer fires when the passing of
//! time alone gives a key work to do. Timers are derived from the values and are not replicated state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};

use super::job_counts::{Counts, JobCounts};

/// A database and a key.
pub(crate) type DbKey = (usize, Box<[u8]>);

/// All keys of one database, in a map that is ordered by database and key.
pub(crate) fn keys_of_database(db: usize) -> Range<DbKey> {
    (db, Box::default())..(db + 1, Box::default())
}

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
    /// Set while rollback is possible.
    undo_log: Option<UndoLog>,
}

/// What a rollback of the running element restores.
#[derive(Debug)]
struct UndoLog {
    /// The keys that it has added to [`Timers::changed`].
    newly_changed: Vec<DbKey>,
    /// [`JobCounts::added`] at its start.
    added_jobs: Counts,
}

impl Timers {
    /// Called when a queue has changed or a client blocks on it.
    pub(crate) fn changed(&mut self, db: usize, key: &[u8]) {
        let is_new = self.changed.insert((db, key.into()));
        if is_new && let Some(undo) = &mut self.undo_log {
            undo.newly_changed.push((db, key.into()));
        }
    }

    fn change_all(&mut self, places: Vec<DbKey>) {
        places.into_iter().for_each(|(db, key)| self.changed(db, &key));
    }

    /// Starts the undo log. Its cost does not depend on the keys that earlier elements of the entry have
    /// changed.
    pub(crate) fn begin_undo(&mut self) {
        self.undo_log = Some(UndoLog { newly_changed: Vec::new(), added_jobs: self.owners.added.clone() });
    }

    /// Ends the undo log, and rolls the changes back if `undone`.
    pub(crate) fn end_undo(&mut self, undone: bool) {
        let Some(undo) = self.undo_log.take().filter(|_| undone) else { return };
        for place in &undo.newly_changed {
            self.changed.remove(place);
        }
        self.owners.added = undo.added_jobs;
    }

    /// Called when the home regions of keys have changed.
    pub(crate) fn all_keys_changed(&mut self) {
        self.change_all(self.times.keys().cloned().collect());
    }

    /// Called when a database was flushed.
    pub(crate) fn flushed(&mut self, db: usize) {
        self.swapped(db, db, false);
    }

    /// Called when two databases were swapped. With `with_new`, queues that the current entry has created
    /// keep their timers too.
    pub(crate) fn swapped(&mut self, a: usize, b: usize, with_new: bool) {
        let in_both = |(_, key): &DbKey| [(a, key.clone()), (b, key.clone())];
        let (mut known, mut timed) = (Vec::new(), Vec::new());
        for db in BTreeSet::from([a, b]) {
            let pending = [&self.changed, &self.uncounted].map(|places| places.range(keys_of_database(db)));
            known.extend(self.owners.places_in(db).chain(pending.into_iter().flatten()).flat_map(in_both));
            timed.extend(self.times.range(keys_of_database(db)).flat_map(|(place, _)| in_both(place)));
        }

        if with_new {
            self.change_all(known);
        } else {
            self.uncounted.extend(known);
        }
        self.change_all(timed);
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
            self.change_all(self.owners.places().cloned().collect());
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
        debug_assert!(self.undo_log.is_none(), "timers are recomputed between elements");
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

    /// Called when a lock on the whole shard is released. Timers that were set or became due meanwhile are
    /// recomputed, as they are on a replica that was restored under the lock.
    pub(crate) fn resume(&mut self, now_ms: u64) {
        let suspended = std::mem::take(&mut self.suspended);
        self.change_all(self.due(now_ms).into_iter().chain(suspended).collect());
    }

    /// The keys of all queues. Some may have been deleted since.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &DbKey> {
        self.times.keys()
    }

    /// The same, after `last`.
    pub(crate) fn keys_after(&self, last: Option<DbKey>) -> impl Iterator<Item = &DbKey> {
        let start = last.map_or(Bound::Unbounded, Bound::Excluded);
        self.times.range((start, Bound::Unbounded)).map(|(place, _)| place)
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
