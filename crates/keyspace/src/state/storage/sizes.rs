//! Memory estimates for rebalancing. Sampling alone misses a few large values among many small ones, so a
//! node with several shards periodically scans all keys, in slices. Not replicated state.
#![expect(clippy::disallowed_methods, reason = "these sizes serve only monitoring and the balancer")]

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::state::keyspace::Keyspace;
use crate::state::sharding::slot::slot;
use crate::state::sharding::slot_map::SlotMap;
use crate::state::sharding::slot_map::plan::Weights;
use crate::state::storage::database::Database;
use crate::state::storage::table::Record;

/// A key is heavy if it has at least 1/4096 of all bytes, so there are at most this many heavy keys.
const HEAVY_PARTS: u64 = 4096;
const HEAVY_BYTES_MIN: u64 = 16 << 10;
/// A measurement is valid until the number of keys has changed by 1/8.
const CHANGE_PARTS: u64 = 8;

/// The last complete measurement, and the one in progress.
#[derive(Debug, Default)]
pub(crate) struct Sizes(Mutex<Measurements>);

#[derive(Debug, Default)]
struct Measurements {
    last: Option<Measurement>,
    /// With the hash at which the scan continues.
    in_progress: Option<(u64, Measurement)>,
}

#[derive(Debug, Default)]
struct Measurement {
    /// The keyspace version when the scan started.
    version: u64,
    keys: u64,
    bytes: u64,
    /// The bytes and hashes of the heavy keys in any database.
    heavy: BTreeSet<(u64, u64)>,
}

impl Measurement {
    fn add(&mut self, hash: u64, bytes: u64) {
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
    fn measurements(&self) -> MutexGuard<'_, Measurements> {
        self.sizes.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn used_databases(&self) -> impl Iterator<Item = &Database> {
        self.databases.iter().filter(|database| !database.table.is_empty())
    }

    fn records(&self) -> usize {
        self.databases.iter().map(|database| database.table.len()).sum()
    }

    /// About `keys` records starting at a hash, and the hash at which the next slice starts.
    pub(in crate::state) fn slice_from(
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

    /// Measures about `keys` more keys, unless nothing has changed since the last measurement. Returns
    /// whether more remain.
    #[must_use]
    pub fn count_bytes_slice(&self, keys: usize) -> bool {
        let (mut counts, version) = (self.measurements(), self.version());
        let is_known = |last: &Measurement| last.version == version && last.keys == self.records() as u64;
        let (from, mut count) = match counts.in_progress.take() {
            Some(in_progress) => in_progress,
            None if counts.last.as_ref().is_some_and(is_known) => return false,
            None => (0, Measurement { version, ..Measurement::default() }),
        };
        let (records, next) = self.slice_from(from, keys);
        records.for_each(|(hash, record)| count.add(hash, record.memory_bytes() as u64));
        match next {
            Some(next) => counts.in_progress = Some((next, count)),
            None => counts.last = Some(count),
        }
        next.is_some()
    }

    /// The approximate bytes of all keys and values, from the last measurement or else from a sample.
    #[must_use]
    pub fn approximate_bytes(&self) -> u64 {
        const SAMPLES: u64 = 128;
        let keys = self.records() as u64;
        if let Some(last) = &self.measurements().last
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

    /// Adds the bytes of keys and values to `weights`: heavy keys exactly, and the others from about
    /// `samples` samples.
    pub fn weigh(&self, slot_map: &SlotMap, samples: usize, weights: &mut Weights) {
        let heavy: BTreeSet<u64> =
            self.measurements().last.iter().flat_map(|last| &last.heavy).map(|(_, hash)| *hash).collect();
        let mut add = |record: &Record, times: usize| {
            let key = record.key.as_bytes();
            weights.add(slot(key), slot_map.rule_shard(key), (record.memory_bytes() * times) as u64);
        };
        for database in self.used_databases() {
            heavy.iter().flat_map(|hash| database.same_hash(*hash)).for_each(|record| add(record, 1));
        }
        let every = self.records() / samples + 1;
        let light = self.slice_from(0, samples).0.filter(|(hash, _)| !heavy.contains(hash));
        light.for_each(|(_, record)| add(record, every));
    }
}
