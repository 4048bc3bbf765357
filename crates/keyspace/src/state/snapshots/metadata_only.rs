//! The metadata-only state of a witness or a non-hosting node. It tracks its log position but executes no
//! commands. It gets settings and users from a replica with data.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::state::catalog::search_indexes::Catalog;
use crate::state::catalog::users::Acl;
use crate::state::keyspace::{Keyspace, Meta};
use crate::state::storage::database::Database;

/// The setting that marks a metadata-only state, so that it is never mistaken for data.
pub(in crate::state) const METADATA_ONLY: &str = "witness";

/// The replicated settings, the users and the index definitions of a shard.
#[derive(Clone, Debug, Default)]
pub struct ShardMetadata {
    metadata: BTreeMap<String, Vec<u8>>,
    users: Arc<Acl>,
    indexes: Arc<Catalog>,
}

impl ShardMetadata {
    /// Encodes it as the snapshot of a metadata-only state at the given entry.
    #[must_use]
    pub fn into_snapshot(self, (index, term): (u64, u64), level: u16) -> Vec<u8> {
        let mut state = Keyspace::new(1);
        state.install_metadata(self);
        state.skip_entry((index, term), level, 0);
        state.into_snapshot()
    }
}

/// The log position of a state.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub struct Position {
    /// The index of the last applied entry.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    level: u16,
    time_ms: u64,
    digest: u64,
    databases: usize,
}

impl Keyspace {
    /// The current log position.
    #[must_use]
    pub fn position(&self) -> Position {
        let Meta { index, term, level, time_ms, digest, .. } = self.meta;
        Position { index, term, level, time_ms, digest, databases: self.databases() }
    }

    /// Moves a metadata-only state to the position of another state.
    pub fn set_position(&mut self, at: Position) {
        self.skip_entry((at.index, at.term), at.level, at.time_ms);
        self.meta.digest = at.digest;
        self.databases.resize_with(at.databases, Database::new);
    }

    /// A metadata-only copy of this state, at the same position.
    #[must_use]
    pub fn metadata_only_copy(&self) -> Self {
        let mut twin = Self::new(1);
        twin.install_metadata(self.shard_metadata());
        twin.set_position(self.position());
        twin
    }

    /// Makes this state metadata-only. Its keys are freed lazily.
    pub fn drop_data(&mut self) {
        let old = std::mem::replace(self, self.metadata_only_copy());
        self.inherit_usage(old.usage());
        self.free_tables_lazily(old.databases.into_iter().map(|database| Arc::new(database.table)));
    }

    /// Whether some nodes may not host this shard: `shard-placement` is `spread`, and this is not shard 0.
    #[must_use]
    pub fn may_have_non_hosts(&self) -> bool {
        self.shard() != 0
            && self.meta.metadata.get("config.shard-placement").is_some_and(|value| value == b"spread")
    }

    /// Whether this state has no data.
    #[must_use]
    pub fn is_metadata_only(&self) -> bool {
        self.settings.is_metadata_only
    }

    /// A copy of the replicated settings and the users.
    #[must_use]
    pub fn shard_metadata(&self) -> ShardMetadata {
        ShardMetadata {
            metadata: self.meta.metadata.clone(),
            users: self.meta.users.clone(),
            indexes: self.meta.indexes.clone(),
        }
    }

    /// Installs these settings and users, and marks the state as metadata-only.
    pub fn install_metadata(&mut self, ShardMetadata { mut metadata, users, indexes }: ShardMetadata) {
        metadata.insert(METADATA_ONLY.to_owned(), Vec::new());
        self.replace_metadata(metadata);
        self.replace_users(users);
        self.replace_search_indexes(indexes);
    }

    /// Advances a metadata-only state past an entry.
    pub fn skip_entry(&mut self, entry: (u64, u64), level: u16, time_ms: u64) {
        let meta = &mut self.meta;
        (meta.index, meta.term) = entry;
        (meta.level, meta.time_ms) = (meta.level.max(level), meta.time_ms.max(time_ms));
    }
}
