//! A backup location in memory, for the simulator.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::Context;
use bytes::Bytes;
use quorate_replica::backup::log_archive::Name;

use crate::compression::unpack;

/// The files of a location by name. Clones share them.
#[derive(Clone, Default)]
pub struct MemoryStore(Arc<Mutex<BTreeMap<String, Bytes>>>);

impl MemoryStore {
    pub(crate) fn files(&self) -> MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The base backups, marks and log files of all chains.
    #[must_use]
    pub fn names(&self) -> Vec<Name> {
        self.files().keys().filter_map(|file| Name::parse(file)).collect()
    }

    /// The decompressed contents of a file.
    pub fn unpack(&self, name: &Name) -> anyhow::Result<Vec<u8>> {
        let packed = self.files().get(&name.to_string()).cloned().context("the file is missing")?;
        let mut contents = Vec::new();
        unpack(Cursor::new(packed), name.packing, &[], &mut contents)?;
        Ok(contents)
    }
}
