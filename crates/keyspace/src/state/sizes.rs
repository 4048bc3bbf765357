//! What the keys take of memory. Samples alone miss a few large values among many small ones, so a node with several shards goes
//! through all keys now and then, in slices. No part of the state.

use std::{
    collections::BTreeSet,
    sync::{Mutex, MutexGuard, PoisonError},
};

use crate::state::{
    database::Database,
    division::{Division, plan::Weights},
    keyspace::Keyspace,
    slot::slot,
    table::Record,
};

/// A key is heavy with one part in so many of all bytes, so there are no more such keys.
const HEAVY_PARTS: u64 = 4096;
const HEAVY_BYTES_MIN: u64 = 16 << 10;
/// A count holds until the number of keys has changed by one part in so many.
const CHANGE_PARTS: u64 = 8;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Sizes(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    last: Option<Count>,
    /// With the hash from which on nothing was looked at yet.
    under_way: Option<(u64, Count)>,
}

#[derive(Debug, Default)]
struct Count {
    /// Of the keyspace, when it began.
    version: u64,
    keys: u64,
    bytes: u64,
    /// Bytes and hashes of the largest keys, in whatever database.
    heavy: BTreeSet<(u64, u64)>,
}

impl Count {
    fn note(&mut self, hash: u64, bytes: u64) {
        self.keys += 1;
        self.bytes += bytes;
        if bytes >= HEAVY_BYTES_MIN {
            self.heavy.insert((bytes, hash));
        }
        while self.heavy.first().is_some_and(|(bytes, _)| *bytes < self.bytes / HEAVY_PARTS) {
            self.heavy.pop_first();
        }
    }
}

impl Keyspace {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.sizes.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn used_databases(&self) -> impl Iterator<Item = &Database> {
        self.databases.iter().filter(|database| !database.table.is_empty())
    }

    fn records(&self) -> usize {
        self.databases.iter().map(|database| database.table.len()).sum()
    }

    /// The records of about so many keys from a hash on, and the hash at which the next ones begin.
    pub(super) fn slice_from(
        &self,
        from: u64,
        keys: usize,
    ) -> (impl Iterator<Item = (u64, &Record)>, Option<u64>) {
        let last = from.saturating_add(u64::MAX / (self.records() / keys + 1) as u64);
        let records = self.used_databases().flat_map(move |database| {
            database.table.iter_from(from).take_while(move |(hash, _)| *hash <= last)
        });
        (records, last.checked_add(1))
    }

    /// Counts the bytes of about so many more keys, unless nothing has changed since the last count. Whether there are further ones.
    #[must_use]
    pub fn count_bytes_slice(&self, keys: usize) -> bool {
        let (mut counts, version) = (self.counts(), self.version());
        let is_known = |last: &Count| last.version == version && last.keys == self.records() as u64;
        let (from, mut count) = match counts.under_way.take() {
            Some(under_way) => under_way,
            None if counts.last.as_ref().is_some_and(is_known) => return false,
            None => (0, Count { version, ..Count::default() }),
        };
        let (records, next) = self.slice_from(from, keys);
        records.for_each(|(hash, record)| count.note(hash, record.memory_bytes() as u64));
        match next {
            Some(next) => counts.under_way = Some((next, count)),
            None => counts.last = Some(count),
        }
        next.is_some()
    }

    /// What all keys take with their values, about, in bytes: by the last count, or else from some of them.
    #[must_use]
    pub fn about_bytes(&self) -> u64 {
        const SAMPLES: u64 = 128;
        let keys = self.records() as u64;
        if let Some(last) = &self.counts().last
            && last.keys > 0
            && keys.abs_diff(last.keys) <= last.keys / CHANGE_PARTS
        {
            return (u128::from(last.bytes) * u128::from(keys) / u128::from(last.keys)) as u64;
        }
        let of_database = |database: &Database| {
            let places = (0..SAMPLES).map(|n| n * (u64::MAX / SAMPLES));
            let records = places.filter_map(|hash| database.table.iter_from(hash).next());
            let (count, bytes) = records.fold((0, 0), |(count, bytes), (_, record)| {
                (count + 1, bytes + record.memory_bytes() as u64)
            });
            (database.table.len() as u64 * bytes).checked_div(count).unwrap_or(0)
        };
        self.used_databases().map(of_database).sum()
    }

    /// Adds what the keys take with their values, in bytes: each of the largest ones, and the others by about so many of them.
    pub fn weigh(&self, division: &Division, samples: usize, weights: &mut Weights) {
        let heavy: BTreeSet<u64> =
            self.counts().last.iter().flat_map(|last| &last.heavy).map(|(_, hash)| *hash).collect();
        let mut add = |record: &Record, times: usize| {
            let key = record.key.as_bytes();
            weights.add(slot(key), division.ruled(key), (record.memory_bytes() * times) as u64);
        };
        for database in self.used_databases() {
            heavy.iter().flat_map(|hash| database.same_hash(*hash)).for_each(|record| add(record, 1));
        }
        let every = self.records() / samples + 1;
        let light = self.slice_from(0, samples).0.filter(|(hash, _)| !heavy.contains(hash));
        light.for_each(|(_, record)| add(record, every));
    }
}
