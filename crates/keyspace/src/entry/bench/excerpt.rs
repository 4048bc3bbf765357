//! What a bench needs of a shard that its node does not hold. It travels as the snapshot of a state with few keys.

use serde::{Deserialize, Serialize};

use super::needs::Needs;
use crate::{
    entry::batch::Element,
    state::{
        division::Division,
        keyspace::{Keyspace, Meta},
        table::Record,
    },
};

/// What is wanted beside settings and users. Scripts are not: the first shard has them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Excerpt {
    /// `None`: all.
    keys: Option<Vec<Vec<u8>>>,
    /// Sessions and numbers of ONCE; `None`: all.
    numbers: Option<Vec<(u64, u64)>>,
    bytes_max: usize,
}

impl Excerpt {
    /// For elements that run with these keys, or with all, if their values take no more than `bytes_max`.
    #[must_use]
    pub fn new(elements: &[Element<'_>], keys: Option<Vec<Vec<u8>>>, bytes_max: usize) -> Self {
        let numbers = Needs::of(elements).numbers(&Division::default()).into_keys().collect();
        Self { keys, numbers: Some(numbers), bytes_max }
    }

    /// Of a shard that gets keys.
    #[must_use]
    pub fn for_move() -> Self {
        Self { keys: Some(Vec::new()), ..Self::default() }
    }
}

impl Keyspace {
    /// A snapshot with no more than what is wanted. `None`: that is too large.
    #[must_use]
    pub fn excerpt(&self, wanted: &Excerpt) -> Option<Vec<u8>> {
        let (mut part, mut room) = (Self::new(self.databases()), wanted.bytes_max);
        let Meta { level, version, time_ms, hash_key, cluster_id, last_token, grace_ms, timed_term, .. } =
            self.meta;
        let (directory, users) = (self.meta.directory.clone(), self.meta.users.clone());
        part.meta = Meta {
            level,
            version,
            time_ms,
            hash_key,
            cluster_id,
            last_token,
            grace_ms,
            timed_term,
            directory,
            users,
            sessions: self.meta.sessions.excerpt(wanted.numbers.as_deref()),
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
