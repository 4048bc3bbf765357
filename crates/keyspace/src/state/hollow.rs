//! The state of a witness, and of a guest, is *hollow*: it knows how far its log is, and carries out nothing of it. Settings and users it is told.

use std::{collections::BTreeMap, sync::Arc};

use super::{database::Database, keyspace::Meta};
use crate::state::{keyspace::Keyspace, users::Acl};

/// The setting that says so: nobody may take such a state for data.
pub(super) const HOLLOW: &str = "witness";

/// The settings and the users of a state.
#[derive(Clone, Debug, Default)]
pub struct Outline {
    directory: BTreeMap<String, Vec<u8>>,
    users: Arc<Acl>,
}

impl Outline {
    /// As the snapshot of a hollow state at an entry.
    #[must_use]
    pub fn into_snapshot(self, (index, term): (u64, u64), level: u16) -> Vec<u8> {
        let mut state = Keyspace::new(1);
        state.take_outline(self);
        state.pass((index, term), level, 0);
        state.into_snapshot()
    }
}

/// How far a state is.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub struct Position {
    /// The last entry.
    pub index: u64,
    /// Its term.
    pub term: u64,
    level: u16,
    time_ms: u64,
    digest: u64,
    databases: usize,
}

impl Keyspace {
    /// How far it is.
    #[must_use]
    pub fn position(&self) -> Position {
        let Meta { index, term, level, time_ms, digest, .. } = self.meta;
        Position { index, term, level, time_ms, digest, databases: self.databases() }
    }

    /// A hollow one is where another one is.
    pub fn go_to(&mut self, at: Position) {
        self.pass((at.index, at.term), at.level, at.time_ms);
        self.meta.digest = at.digest;
        self.databases.resize_with(at.databases, Database::new);
    }

    /// A hollow one that is where this one is.
    #[must_use]
    pub fn hollow_twin(&self) -> Self {
        let mut twin = Self::new(1);
        twin.take_outline(self.outline());
        twin.go_to(self.position());
        twin
    }

    /// It becomes that. Its keys are garbage.
    pub fn hollow_out(&mut self) {
        let old = std::mem::replace(self, self.hollow_twin());
        self.go_on_from(old.usage());
        self.throw_away_tables(old.databases.into_iter().map(|database| Arc::new(database.table)));
    }

    /// Whether nodes are to hold only some shards, and this is one that they may lack.
    #[must_use]
    pub fn may_have_guests(&self) -> bool {
        self.shard() != 0
            && self.meta.directory.get("config.shard-placement").is_some_and(|value| value == b"spread")
    }

    /// Whether it has no data.
    #[must_use]
    pub fn is_hollow(&self) -> bool {
        self.settings.is_hollow
    }

    /// Its settings and users.
    #[must_use]
    pub fn outline(&self) -> Outline {
        Outline { directory: self.meta.directory.clone(), users: self.meta.users.clone() }
    }

    /// It is hollow from now on, with these settings and users.
    pub fn take_outline(&mut self, Outline { mut directory, users }: Outline) {
        directory.insert(HOLLOW.to_owned(), Vec::new());
        self.put_back_directory(directory);
        self.put_back_users(users);
    }

    /// A hollow one goes past an entry.
    pub fn pass(&mut self, entry: (u64, u64), level: u16, time_ms: u64) {
        let meta = &mut self.meta;
        (meta.index, meta.term) = entry;
        (meta.level, meta.time_ms) = (meta.level.max(level), meta.time_ms.max(time_ms));
    }
}
