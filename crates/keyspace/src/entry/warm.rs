//! Fetching what commands will need, before they are carried out.
//!
//! A value stands behind several reads of memory that each depend on the one before: segment, entry, record, bytes. In a
//! table that does not fit the processor's cache, small commands do little but wait for them. Going through these steps
//! with many keys side by side lets the processor wait for all of them at once (group prefetching; Chen, Ailamaki,
//! Gibbons, Mowry, ICDE 2004). It changes nothing and decides nothing.

use std::hint::black_box;

use smallvec::SmallVec;

use crate::{
    entry::batch::{Element, Step},
    state::{
        keyspace::Keyspace,
        table::{self, GROUP},
    },
};

/// The name of a key and the number of its database.
pub type KeyName<'a> = (usize, &'a [u8]);

impl Keyspace {
    /// Brings what these keys hold closer to the processor. Keys that do not exist, or databases, are passed over.
    pub fn warm<'a>(&self, keys: impl Iterator<Item = KeyName<'a>>) {
        let places: SmallVec<[_; GROUP]> =
            self.worth_warming(keys).map(|(db, key)| (&self.databases[db].table, self.hash(key))).collect();
        if places.len() > 1 {
            black_box(table::touch(&places, |_| ()));
        }
    }

    /// The same for keys of which many may be about to be made: for one that does not exist, the room that it will take.
    pub(crate) fn warm_for_new<'a>(&self, keys: impl Iterator<Item = KeyName<'a>>) {
        let hashes: SmallVec<[_; GROUP]> =
            self.worth_warming(keys).map(|(db, key)| (&self.databases[db], self.hash(key))).collect();
        let places: SmallVec<[_; GROUP]> = hashes.iter().map(|(db, hash)| (&db.table, *hash)).collect();
        let mut new: SmallVec<[_; GROUP]> = SmallVec::new();
        black_box(table::touch(&places, |n| new.push(hashes[n])));
        black_box(
            new.iter().fold(0, |sum, (db, hash)| sum ^ db.table.touch_room(*hash) ^ db.traces.last(*hash)),
        );
    }

    fn worth_warming<'a>(
        &self,
        keys: impl Iterator<Item = KeyName<'a>>,
    ) -> impl Iterator<Item = KeyName<'a>> {
        // Often it is the same key again and again.
        let mut last = None;
        keys.filter(move |key| key.0 < self.databases() && last.replace(*key) != Some(*key))
    }

    /// The first keys of the next steps of a long transaction.
    pub(crate) fn warm_steps(&self, steps: &[Step<'_>]) {
        if self.notebook.is_none() {
            self.warm_for_new(steps.iter().filter_map(|step| match step {
                Step::Command { db, args } => args.get(first_key(args)).map(|key| (*db, *key)),
                Step::Local(_) => None,
            }));
        }
    }

    /// The first keys of commands: where there is none, this is in vain.
    pub(crate) fn warm_elements(&self, elements: &[Element<'_>]) {
        if self.notebook.is_some() {
            // What is no key must not be looked up there.
            return;
        }
        self.warm(elements.iter().filter_map(|element| match element {
            Element::Command { db, args, .. } => args.get(first_key(args)).map(|key| (*db, *key)),
            Element::Transaction { .. } => None,
        }));
    }
}

/// Where the first key of a command stands, if it has one: behind the source of a script and the number of its keys, else at once.
fn first_key(args: &[&[u8]]) -> usize {
    let has_prefix = |prefix: &[u8]| {
        args.first()
            .and_then(|name| name.get(..prefix.len()))
            .is_some_and(|name| name.eq_ignore_ascii_case(prefix))
    };
    if has_prefix(b"eval") || has_prefix(b"fcall") { 3 } else { 1 }
}
