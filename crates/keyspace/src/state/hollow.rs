//! The state of a witness is *hollow*: it knows how far its log is, and carries out nothing of it. Settings and users it is told.

use std::{collections::BTreeMap, sync::Arc};

use crate::state::{keyspace::Keyspace, users::Acl};

/// The setting that says so: nobody may take such a state for data.
const HOLLOW: &str = "witness";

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
        let (mut state, mut bytes) = (Keyspace::new(1), Vec::new());
        state.take_outline(self);
        state.pass((index, term), level, 0);
        state.snapshot_begin();
        while !state.snapshot_slice(&mut bytes, usize::MAX) {}
        bytes
    }
}

impl Keyspace {
    /// Whether it is that of a witness.
    #[must_use]
    pub fn is_hollow(&self) -> bool {
        self.meta.directory.contains_key(HOLLOW)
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
