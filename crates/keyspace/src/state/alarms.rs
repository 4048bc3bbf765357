//! When queues want to be looked at, though nobody touches them, and streams from which somebody wants what others have had for too
//! long. It follows from what they hold: no part of the state.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::job_counts::JobCounts;

/// A database and a key.
pub(crate) type Place = (usize, Box<[u8]>);

/// The time of a queue that has jobs to remove or to resume because users have changed.
pub(crate) const AT_ONCE: u64 = 0;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Alarms {
    /// Those that may want it at another time now.
    changed: BTreeSet<Place>,
    /// Of all queues, and of streams that have one.
    times: BTreeMap<Place, Option<u64>>,
    order: BTreeSet<(u64, Place)>,
    /// Those that have no time because they are held.
    held: BTreeSet<Place>,
    pub(crate) owners: JobCounts,
    /// Those whose jobs are to be counted again, beside those that have changed.
    uncounted: BTreeSet<Place>,
    /// The change of users that the times are based on.
    users: Option<u64>,
}

impl Alarms {
    /// A queue has changed, or somebody waits for it.
    pub(crate) fn changed(&mut self, db: usize, key: &[u8]) {
        self.changed.insert((db, key.into()));
    }

    /// All keys of a database are gone.
    pub(crate) fn flushed(&mut self, db: usize) {
        self.swapped(db, db, false);
    }

    /// Two databases have been exchanged. `with_new`: queues that the entry in progress has created keep their timers, too.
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

    /// Has all queues with jobs of users looked at, unless that was done for this change of users.
    pub(crate) fn follow_users(&mut self, change: u64) {
        if self.users.replace(change) != Some(change) {
            self.changed.extend(self.owners.places().cloned());
        }
    }

    /// The keys that may hold a queue with jobs of users.
    pub(crate) fn places_with_owners(&self) -> BTreeSet<Place> {
        self.owners.places().chain(&self.changed).chain(&self.uncounted).cloned().collect()
    }

    pub(crate) fn take_uncounted(&mut self) -> BTreeSet<Place> {
        std::mem::take(&mut self.uncounted)
    }

    /// See [`AT_ONCE`].
    pub(crate) fn is_due_at_once(&self, place: &Place) -> bool {
        self.times.get(place) == Some(&Some(AT_ONCE))
    }

    pub(crate) fn all_changed(&self) -> &BTreeSet<Place> {
        &self.changed
    }

    pub(crate) fn take_changed(&mut self) -> BTreeSet<Place> {
        std::mem::take(&mut self.changed)
    }

    /// `None`: there is no queue.
    pub(crate) fn set(&mut self, place: Place, at_ms: Option<Option<u64>>, is_held: bool) {
        let at_ms = at_ms.map(|at_ms| at_ms.filter(|_| !is_held));
        if is_held && at_ms.is_some() {
            self.held.insert(place.clone());
        } else {
            self.held.remove(&place);
        }
        if let Some(Some(before)) = self.times.remove(&place) {
            self.order.remove(&(before, place.clone()));
        }
        if let Some(at_ms) = at_ms {
            self.order.extend(at_ms.map(|at_ms| (at_ms, place.clone())));
            self.times.insert(place, at_ms);
        }
    }

    /// The whole shard is not held any more. Those that were set meanwhile, or have not rung, are set anew, as on a replica that was
    /// restored meanwhile.
    pub(crate) fn release(&mut self, now_ms: u64) {
        self.changed.extend(self.due(now_ms).into_iter().chain(std::mem::take(&mut self.held)));
    }

    /// Where there are queues. Some may be gone since.
    pub(crate) fn places(&self) -> impl Iterator<Item = &Place> {
        self.times.keys()
    }

    /// The first time.
    pub(crate) fn first(&self) -> Option<u64> {
        self.order.first().map(|(ms, _)| *ms)
    }

    /// Those whose time has come, in the order of their keys.
    pub(crate) fn due(&self, ms: u64) -> BTreeSet<Place> {
        self.order.iter().take_while(|(at, _)| *at <= ms).map(|(_, place)| place.clone()).collect()
    }
}
