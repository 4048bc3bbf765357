//! Remote reads: the data that a workspace needs from a shard that its node does not host. It is sent as the
//! snapshot of a state with only those keys.

use serde::{Deserialize, Serialize};

use super::analysis::Needs;
use crate::entry::batch::Element;
use crate::state::keyspace::{Keyspace, Meta};
use crate::state::sharding::slot_map::SlotMap;
use crate::state::storage::table::Record;
use crate::state::transactions::remote_keys::messages::LargeValue;

/// A request for keys and ONCE results. Settings and users are always included. Scripts and index definitions
/// are not, because shard 0 has them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RemoteRead {
    /// `None` means all keys.
    keys: Option<Vec<Vec<u8>>>,
    /// ONCE sessions and sequence numbers; `None` means all.
    numbers: Option<Vec<(u64, u64)>>,
    bytes_max: usize,
}

impl RemoteRead {
    /// A request for these elements with the given keys, or with all keys. The values may take at most
    /// `bytes_max`.
    #[must_use]
    pub fn new(elements: &[Element<'_>], keys: Option<Vec<Vec<u8>>>, bytes_max: usize) -> Self {
        let numbers = Needs::of(elements).numbers(&SlotMap::default()).into_keys().collect();
        Self { keys, numbers: Some(numbers), bytes_max }
    }

    /// A request to the target shard of a slot migration: no keys, and all ONCE sessions.
    #[must_use]
    pub fn for_migration() -> Self {
        Self { keys: Some(Vec::new()), ..Self::default() }
    }
}

impl Keyspace {
    /// Like [`Self::remote_read`], but leaves out the keys whose values exceed `value_bytes_max`, and lists
    /// them. `time_ms` is the time of the transaction.
    #[must_use]
    pub fn remote_read_of_small(
        &self,
        mut wanted: RemoteRead,
        value_bytes_max: usize,
        time_ms: u64,
    ) -> Option<(Vec<u8>, Vec<LargeValue>)> {
        let mut large = Vec::new();
        if let Some(keys) = &mut wanted.keys {
            keys.retain(|key| {
                let bytes = self.bytes_in_all_databases(key);
                large.extend((bytes > value_bytes_max).then(|| self.large_value(key, bytes, time_ms)));
                bytes <= value_bytes_max
            });
        }
        Some((self.remote_read(&wanted)?, large))
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "a transaction has the same result wherever its values are"
    )]
    fn bytes_in_all_databases(&self, key: &[u8]) -> usize {
        let hash = self.hash(key);
        self.databases
            .iter()
            .filter_map(|database| database.table.get(hash, key))
            .map(Record::memory_bytes)
            .sum()
    }

    fn large_value(&self, key: &[u8], bytes: usize, time_ms: u64) -> LargeValue {
        let databases = 0..self.databases();
        let is_full = |db: &usize| self.full_captures(*db).any(|capture| *capture.key == *key);
        LargeValue {
            key: key.to_vec(),
            shard: self.shard(),
            bytes,
            has_expired_data: databases.clone().any(|db| self.has_expired_data(db, key, time_ms)),
            is_full_in: databases.filter(is_full).collect(),
        }
    }

    /// Adds the keys of an earlier remote read of the same shard to this one. They must not have changed in
    /// between.
    pub fn add_earlier_read(&mut self, mut earlier: Self) {
        // The earlier read may have many more keys.
        std::mem::swap(&mut self.databases, &mut earlier.databases);
        for (database, newer) in self.databases.iter_mut().zip(&earlier.databases) {
            for (hash, record) in newer.table.iter_from(0) {
                database.remove(hash, record.key.as_bytes());
                database.insert(hash, record.clone());
            }
        }
        earlier.meta.leases.iter().for_each(|((db, key), lease)| self.meta.leases.put(*db, key, *lease));
    }

    /// A snapshot with only the requested data. `None` if it is too large.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "it limits a message between two nodes")]
    pub fn remote_read(&self, wanted: &RemoteRead) -> Option<Vec<u8>> {
        let (mut part, mut room) = (Self::new(self.databases()), wanted.bytes_max);
        let Meta { level, version, time_ms, hash_key, cluster_id, last_token, grace_ms, timed_term, .. } =
            self.meta;
        let (metadata, users) = (self.meta.metadata.clone(), self.meta.users.clone());
        part.meta = Meta {
            level,
            version,
            time_ms,
            hash_key,
            cluster_id,
            last_token,
            grace_ms,
            timed_term,
            metadata,
            users,
            sessions: self.meta.sessions.remote_read(wanted.numbers.as_deref()),
            ..Meta::default()
        };
        for (db, database) in self.databases.iter().enumerate() {
            let mut add = |(hash, record): (u64, &Record)| {
                room = room.checked_sub(record.memory_bytes())?;
                part.databases[db].insert(hash, record.clone());
                Some(())
            };
            let Some(keys) = &wanted.keys else {
                database.table.iter_from(0).try_for_each(add)?;
                continue;
            };
            for (hash, key) in keys.iter().map(|key| (self.hash(key), key)) {
                database.table.get(hash, key).into_iter().try_for_each(|record| add((hash, record)))?;
                self.meta
                    .leases
                    .get(db, key)
                    .into_iter()
                    .for_each(|lease| part.meta.leases.put(db, key, lease));
            }
        }
        if wanted.keys.is_none() {
            part.meta.leases = self.meta.leases.clone();
        }
        Some(part.into_snapshot())
    }
}
