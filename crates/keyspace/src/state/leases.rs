//! Who is filling which missing or old key of a cache, so that one asks its origin, not all, and no old answer overtakes a new one.
//!
//! A lease is beside the keys, since a missing key must stay missing. It ends with whatever names its key as written, even if that changes
//! nothing (R59); that the key expires is no news (R60).

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

/// One user may have so many. A long key counts as one more for each [`KEY_BYTES`].
const PER_USER_MAX: usize = 100_000;
const KEY_BYTES: usize = 1024;
/// When all users together have so many, only a user with fewer than [`RESERVED`] gets another one.
const TOTAL_MAX: usize = 4 * PER_USER_MAX;
const RESERVED: usize = 100;

/// A key of a database.
pub(crate) type Place = (usize, Box<[u8]>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    /// 0: nobody is given one until then.
    pub(crate) token: u64,
    pub(crate) until_ms: u64,
    /// The user that took it. Leases of the nodes themselves, and those from before level 7, have none.
    pub(crate) owner: Option<u64>,
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leases {
    by_place: BTreeMap<Place, Lease>,
    by_end: BTreeSet<(u64, Place)>,
    /// What each owner has, as it counts against the limits.
    weights: BTreeMap<Option<u64>, usize>,
    weight: usize,
    /// While things can be put back: what there was at places that changed.
    before: Option<Vec<(Place, Option<Lease>)>>,
    /// The same since the first [`Leases::mark`], which only a bench sets.
    trail: Option<Vec<(Place, Option<Lease>)>>,
}

fn weight(key: &[u8]) -> usize {
    1 + key.len() / KEY_BYTES
}

impl Leases {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_place.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.by_place.len()
    }

    /// Whether the limit of before level 7, which all users share, is reached.
    pub(crate) fn is_full(&self) -> bool {
        self.by_place.len() >= PER_USER_MAX
    }

    /// Whether this owner may not take a lease on this key.
    pub(crate) fn is_full_for(&self, owner: Option<u64>, key: &[u8]) -> bool {
        let own = self.weights.get(&owner).copied().unwrap_or(0) + weight(key);
        own > PER_USER_MAX || self.weight >= TOTAL_MAX && own > RESERVED
    }

    /// The users that have leases.
    pub(crate) fn owners(&self) -> impl Iterator<Item = u64> {
        self.weights.keys().copied().flatten()
    }

    fn remove(&mut self, place: &Place) -> Option<Lease> {
        let lease = self.by_place.remove(place)?;
        self.by_end.remove(&(lease.until_ms, place.clone()));
        self.weight -= weight(&place.1);
        if let Entry::Occupied(mut own) = self.weights.entry(lease.owner) {
            *own.get_mut() -= weight(&place.1);
            if *own.get() == 0 {
                own.remove();
            }
        }
        Some(lease)
    }

    pub(crate) fn get(&self, db: usize, key: &[u8]) -> Option<Lease> {
        // Most states have none, and a look costs a copy of the key.
        if self.is_empty() { None } else { self.by_place.get(&(db, key.into())).copied() }
    }

    pub(crate) fn put(&mut self, db: usize, key: &[u8], lease: Lease) {
        self.end(db, key);
        let place = (db, Box::from(key));
        self.note(&place, None);
        self.by_end.insert((lease.until_ms, place.clone()));
        self.by_place.insert(place, lease);
        *self.weights.entry(lease.owner).or_default() += weight(key);
        self.weight += weight(key);
    }

    /// False if there was none.
    pub(crate) fn end(&mut self, db: usize, key: &[u8]) -> bool {
        if self.is_empty() {
            return false;
        }
        let place = (db, Box::from(key));
        let ended = self.remove(&place);
        self.note(&place, ended);
        ended.is_some()
    }

    fn note(&mut self, place: &Place, was: Option<Lease>) {
        self.before.iter_mut().chain(&mut self.trail).for_each(|notes| notes.push((place.clone(), was)));
    }

    /// From here on [`Leases::changed_since`] tells what has changed.
    pub(crate) fn mark(&mut self) -> usize {
        self.trail.get_or_insert_default().len()
    }

    /// The places that have another lease than at the mark, or none any more; in order.
    pub(crate) fn changed_since(&self, mark: usize) -> Vec<Place> {
        let mut was = BTreeMap::new();
        for (place, lease) in self.trail.as_deref().and_then(|trail| trail.get(mark..)).unwrap_or_default() {
            was.entry(place).or_insert(lease.as_ref());
        }
        was.retain(|place, lease| self.by_place.get(*place) != *lease);
        was.into_keys().cloned().collect()
    }

    /// What changes from now on can be put back.
    pub(crate) fn begin_undo(&mut self) {
        self.before = Some(Vec::new());
    }

    /// Puts back what has changed, if that is wanted.
    pub(crate) fn end_undo(&mut self, undone: bool) {
        for ((db, key), lease) in self.before.take().into_iter().flatten().rev().filter(|_| undone) {
            match lease {
                Some(lease) => self.put(db, &key, lease),
                None => drop(self.end(db, &key)),
            }
        }
    }

    pub(crate) fn end_all(&mut self, db: usize) {
        let places: Vec<Place> = self.by_place.keys().filter(|(other, _)| *other == db).cloned().collect();
        for place in places {
            let lease = self.remove(&place);
            self.trail.iter_mut().for_each(|trail| trail.push((place.clone(), lease)));
        }
    }

    /// When the first one ends whose key is not held.
    pub(crate) fn first_end(&self, is_held: impl Fn(&[u8]) -> bool) -> Option<u64> {
        self.by_end.iter().find(|(_, (_, key))| !is_held(key)).map(|(until_ms, _)| *until_ms)
    }

    /// One whose time is over, and whose key is not held.
    pub(crate) fn take_over(&mut self, now_ms: u64, is_held: impl Fn(&[u8]) -> bool) -> Option<Place> {
        self.by_end.first().filter(|(until_ms, _)| *until_ms <= now_ms)?;
        let mut over = self.by_end.iter().take_while(|(until_ms, _)| *until_ms <= now_ms);
        let first = over.find(|(_, (_, key))| !is_held(key)).cloned()?;
        self.remove(&first.1);
        Some(first.1)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Place, &Lease)> {
        self.by_place.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_end_by_name_database_or_time() {
        let mut leases = Leases::default();
        for (db, key, until_ms) in [(0, "a", 30), (0, "b", 10), (1, "a", 20)] {
            leases.put(db, key.as_bytes(), Lease { token: until_ms, until_ms, owner: None });
        }
        leases.put(0, b"a", Lease { token: 5, until_ms: 40, owner: Some(2) });
        assert_eq!(
            (leases.first_end(|_| false), leases.get(0, b"a").map(|lease| lease.token)),
            (Some(10), Some(5))
        );
        assert_eq!(leases.take_over(10, |_| false).map(|(_, key)| key), Some(Box::from(*b"b")));
        assert_eq!(leases.take_over(10, |_| false), None);
        assert_eq!((leases.take_over(40, |_| true), leases.first_end(|key| key == b"a")), (None, None));
        leases.end_all(0);
        assert!(leases.end(1, b"a") && !leases.end(1, b"a"));
        assert_eq!(leases, Leases::default());
    }

    #[test]
    fn what_has_changed_since_a_mark_is_told() {
        let (mut leases, lease) = (Leases::default(), Lease { token: 1, until_ms: 10, owner: None });
        [(0, b"a"), (0, b"b"), (0, b"c"), (1, b"d")]
            .iter()
            .for_each(|(db, key)| leases.put(*db, *key, lease));
        let first = leases.mark();
        leases.end(0, b"b");
        leases.put(0, b"a", lease);
        let second = leases.mark();
        leases.put(0, b"e", lease);
        leases.end(0, b"f");
        leases.end_all(1);
        let keys = |mark| leases.changed_since(mark).iter().map(|(_, key)| key[0]).collect::<Vec<_>>();
        assert_eq!((keys(first), keys(second)), (b"bed".to_vec(), b"ed".to_vec()));
    }

    #[test]
    fn some_users_cannot_take_the_leases_of_all() {
        let mut leases = Leases::default();
        let key = |user: u8, n: u8| [&[user, n][..], &[0; 999 * KEY_BYTES]].concat();
        for user in 2..6 {
            let owner = Some(u64::from(user));
            for n in 0..100 {
                assert!(!leases.is_full_for(owner, &key(user, n)));
                leases.put(0, &key(user, n), Lease { token: 1, until_ms: 1, owner });
            }
            assert!(leases.is_full_for(owner, b"k"));
        }
        assert!(!leases.is_full_for(Some(9), b"k") && leases.is_full_for(Some(9), &key(9, 0)));
    }
}
