//! What the primary region decides for all regions: the region table, the users, the functions and the
//! definitions of search indexes. A changeset carries all of them whenever one of them has changed. Only
//! a takeover sends the table alone.

use std::sync::Arc;

use quorate_data::varint::DecodeError;
use serde::{Deserialize, Serialize};

use crate::command::permissions::stored::take_users;
use crate::restore::take_library;
use crate::state::catalog::users::{Acl, put_users};
use crate::state::keyspace::Keyspace;
use crate::state::regions::changeset::to_bytes;
use crate::state::regions::table::Table;
use crate::state::snapshots::snapshot::put_library;

/// The users and the libraries are in their snapshot encoding. The encoded catalog of search indexes follows
/// the structure.
#[derive(Serialize, Deserialize)]
pub(super) struct Config {
    pub(super) table: Table,
    users: Vec<Vec<u8>>,
    libraries: Vec<Vec<u8>>,
}

impl Config {
    /// A table that leaves the users, the functions and the definitions as they are. From cluster version 9
    /// on.
    pub(super) fn encode_table_only(table: &Table) -> Vec<u8> {
        to_bytes(&Self { table: table.clone(), users: Vec::new(), libraries: Vec::new() })
    }

    /// Whether it has only the table. Encoded users take at least one frame.
    pub(super) fn is_table_only(&self) -> bool {
        self.users.is_empty()
    }
}

impl Keyspace {
    /// The table with this cluster's users, functions and definitions, as a changeset carries them.
    pub(super) fn encode_config(&self, table: &Table) -> Vec<u8> {
        let mut config = Config { table: table.clone(), users: Vec::new(), libraries: Vec::new() };
        put_users(&self.meta.users, &mut |body| config.users.push(body.clone()));
        for (name, library) in &self.scripts.libraries {
            put_library(config.libraries.push_mut(Vec::new()), name, library);
        }
        [to_bytes(&config), self.meta.indexes.encode()].concat()
    }

    /// Replaces the users, the functions and the definitions.
    pub(super) fn install_config(&mut self, bytes: &[u8]) -> Result<(), DecodeError> {
        // The users and the libraries are decoded first, so that a damaged one changes nothing.
        let (config, indexes): (Config, _) = postcard::take_from_bytes(bytes).map_err(|_| DecodeError)?;
        let mut users = Acl::default();
        config.users.iter().try_for_each(|body| take_users(&mut users, body))?;
        let libraries: Vec<_> = config
            .libraries
            .iter()
            .map(|body| take_library(body).map_err(|_| DecodeError))
            .collect::<Result<_, _>>()?;

        if self.level().has_search {
            self.install_search_indexes(indexes)?;
        }

        // What a user has opened must not outlast its permission.
        if users != *self.meta.users {
            self.meta.sessions.end_all_of(|owner| users.by_number(owner).is_none());
            self.replace_users(Arc::new(users));
            self.events.cdc.users_changed();
            self.end_forbidden_leases();
        }

        let is_gone = |name: &&String| libraries.iter().all(|(other, _)| other != *name);
        for name in Vec::from_iter(self.scripts.libraries.keys().filter(is_gone).cloned()) {
            self.set_library(&name, None);
        }
        for (name, library) in libraries {
            if self.scripts.libraries.get(&name).is_none_or(|old| old.sha != library.sha) {
                self.set_library(&name, Some(library));
            }
        }
        Ok(())
    }

    /// Called when the users, the functions or the definitions change.
    pub(crate) fn note_config_change(&mut self) {
        if let Some(regions) = self.observers.regions.as_mut().filter(|regions| !regions.recorder.is_muted) {
            regions.core.has_config_changed |= regions.live.progress.table.primary == regions.core.me;
        }
    }
}
