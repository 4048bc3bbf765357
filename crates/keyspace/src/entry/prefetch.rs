//! Prefetching the records that upcoming commands will need.
//!
//! A lookup is a chain of dependent memory reads: segment, entry, record, bytes. If the table does not fit in
//! the CPU cache, small commands spend most of their time on these misses. Taking each step for many keys at
//! once overlaps the misses (group prefetching; Chen, Ailamaki, Gibbons, Mowry, ICDE 2004). Prefetching has
//! no effect on state or replies.

use std::hint::black_box;

use smallvec::SmallVec;

use super::batch::{Element, Step};
use crate::state::keyspace::Keyspace;
use crate::state::storage::key::KnownHash;
use crate::state::storage::table::{self, GROUP};

/// A database number and a key.
pub type KeyName<'a> = (usize, &'a [u8]);

impl Keyspace {
    /// Loads the values of these keys into the CPU cache. Missing keys and databases are skipped.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = KeyName<'a>>) {
        let places: SmallVec<_, GROUP> = self
            .worth_prefetching(keys)
            .map(|(db, key)| (&self.databases[db].table, self.hash(key)))
            .collect();
        if places.len() > 1 {
            table::touch(&places, |_| ());
        }
    }

    /// The same for keys that may be about to be created. For a missing key, it loads the memory that the
    /// insertion will change.
    pub(crate) fn prefetch_for_insert<'a>(&self, keys: impl Iterator<Item = KeyName<'a>>) {
        let hashes: SmallVec<_, GROUP> =
            self.worth_prefetching(keys).map(|(db, key)| (&self.databases[db], self.hash(key))).collect();
        let places: SmallVec<_, GROUP> = hashes.iter().map(|(db, hash)| (&db.table, *hash)).collect();
        let mut new: SmallVec<_, GROUP> = SmallVec::new();
        table::touch(&places, |n| new.push(hashes[n]));
        new.iter().for_each(|(db, hash)| db.table.prefetch_insert(*hash));
        black_box(new.iter().fold(0, |sum, (db, hash)| sum ^ db.watch_versions.last(*hash)));
    }

    /// The hashes of at most [`GROUP`] keys of one command, which is about to use all of them. Prefetches
    /// their records and, if the command `inserts`, what the insertion of a missing key will change.
    pub(crate) fn hash_and_prefetch<'a>(
        &self,
        db: usize,
        keys: impl Iterator<Item = &'a [u8]>,
        inserts: bool,
    ) -> [u64; GROUP] {
        let table = &self.databases[db].table;
        let (mut places, mut len) = ([(table, 0); GROUP], 0);
        for (place, key) in places.iter_mut().zip(keys) {
            (place.1, len) = (self.hash(key), len + 1);
        }
        if len > 1 {
            table::touch(&places[..len], |n| {
                if inserts {
                    table.prefetch_insert(places[n].1)
                }
            });
        }
        places.map(|(_, hash)| hash)
    }

    fn worth_prefetching<'a>(
        &self,
        keys: impl Iterator<Item = KeyName<'a>>,
    ) -> impl Iterator<Item = KeyName<'a>> {
        // The same key often repeats.
        let mut last = None;
        keys.filter(move |key| key.0 < self.databases() && last.replace(*key) != Some(*key))
    }

    /// Prefetches the first key of each of these steps of a long transaction.
    pub(crate) fn prefetch_steps(&self, steps: &[Step<'_>]) {
        if self.access_set.is_none() {
            self.prefetch_for_insert(steps.iter().filter_map(|step| match step {
                Step::Command { db, args } => args.get(first_key(args)).map(|key| (*db, *key)),
                Step::Local(_) => None,
            }));
        }
    }

    /// Prefetches the first key of each command, and returns these keys' hashes by element. For a command
    /// without keys, the work is wasted but harmless.
    pub(crate) fn prefetch_elements(&self, elements: &[Element<'_>]) -> [KnownHash; GROUP] {
        let mut hashes = [KnownHash::default(); GROUP];
        // A workspace would record an argument that is not a key in its access set.
        if self.access_set.is_some() {
            return hashes;
        }
        let (mut places, mut last) = (SmallVec::<_, GROUP>::new(), None::<(KeyName<'_>, u64)>);
        for (element, known) in elements.iter().zip(&mut hashes) {
            let Element::Command { db, args, .. } = element else { continue };
            let (Some(database), Some(key)) = (self.databases.get(*db), args.get(first_key(args))) else {
                continue;
            };
            // The same key often repeats.
            let hash =
                last.filter(|(name, _)| *name == (*db, *key)).map(|(_, hash)| hash).unwrap_or_else(|| {
                    let hash = self.hash(key);
                    places.push((&database.table, hash));
                    hash
                });
            (*known, last) = (KnownHash::new(key, hash), Some(((*db, *key), hash)));
        }
        if places.len() > 1 {
            table::touch(&places, |n| places[n].0.prefetch_insert(places[n].1));
        }
        hashes
    }
}

/// The position of a command's first key, if it has one: 3 for scripts and functions, otherwise 1.
fn first_key(args: &[&[u8]]) -> usize {
    let has_prefix = |prefix: &[u8]| {
        args.first()
            .and_then(|name| name.get(..prefix.len()))
            .is_some_and(|name| name.eq_ignore_ascii_case(prefix))
    };
    // By name: a lookup would cost more than a missed prefetch.
    if has_prefix(b"eval") || has_prefix(b"fcall") { 3 } else { 1 }
}
