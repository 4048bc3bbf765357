//! A backup location in memory, for the simulator.

use std::collections::BTreeMap;
use std::io::{self, Cursor};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::Context;
use bytes::Bytes;
use quorate_replica::backup::log_archive::Name;

use crate::compression::unpack;

/// The files of a location by name. Clones share them.
#[derive(Clone, Default)]
pub struct MemoryStore {
    files: Arc<Mutex<BTreeMap<String, Bytes>>>,
    is_failing: Arc<AtomicBool>,
}

impl MemoryStore {
    pub(crate) fn files(&self) -> MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts or ends an outage, during which no file can be listed or written.
    pub fn set_failing(&self, is_failing: bool) {
        self.is_failing.store(is_failing, Ordering::Relaxed);
    }

    pub(crate) fn check_available(&self) -> io::Result<()> {
        if self.is_failing.load(Ordering::Relaxed) {
            Err(io::ErrorKind::ConnectionRefused.into())
        } else {
            Ok(())
        }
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
