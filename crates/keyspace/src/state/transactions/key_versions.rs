//! The versions by which a read without locks finds out whether its keys have changed.

use serde::{Deserialize, Serialize};

use crate::state::keyspace::Keyspace;

/// The state of a key at one moment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyVersion {
    /// Its database.
    pub db: usize,
    /// Its name.
    pub key: Vec<u8>,
    /// The version of its shard. 0 means that the key was not in this shard, or was about to migrate.
    pub version: u64,
    /// Whether it existed.
    pub existed: bool,
}

impl Keyspace {
    /// The present versions of keys, each given with its database.
    pub fn key_versions(&self, keys: impl IntoIterator<Item = (usize, Vec<u8>)>) -> Vec<KeyVersion> {
        let version = |(db, key): (usize, Vec<u8>)| {
            let (version, existed) = self.watch_token(db, &key, 0);
            KeyVersion { db, key, version, existed }
        };
        keys.into_iter().map(version).collect()
    }

    /// Whether a key is unlocked, and unchanged as far as WATCH is concerned. Expiry is checked at `now_ms`,
    /// which may be ahead of the log's time.
    #[must_use]
    pub fn is_unchanged(
        &self,
        &KeyVersion { db, ref key, version, existed }: &KeyVersion,
        now_ms: u64,
    ) -> bool {
        version > 0
            && !self.is_metadata_only()
            && !self.is_key_locked(key)
            && (self.version() == version || self.owns(key) && !self.watch_broken(db, key, version, existed))
            && self.exists_at(db, key, now_ms) == existed
            && !self.has_members_expiring_by(db, key, now_ms)
    }

    /// Like [`Self::is_unchanged`], but the consumer groups of a stream count too.
    #[must_use]
    pub fn is_entirely_unchanged(&self, seen: &KeyVersion, now_ms: u64) -> bool {
        let record = || self.databases.get(seen.db)?.table.get(self.hash(&seen.key), &seen.key);
        self.is_unchanged(seen, now_ms) && record().is_none_or(|record| record.version() <= seen.version)
    }
}
