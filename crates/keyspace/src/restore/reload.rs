//! DEBUG RELOAD: verifies that a snapshot of the state restores to the same state.

use super::{Restore, RestoreError};
use crate::state::keyspace::Keyspace;
use crate::state::snapshots::snapshot::Snapshot;

/// The bytes of the snapshot that are written and restored at a time.
const SLICE_BYTES: usize = 256 << 10;

/// Why a state does not survive a snapshot and restore.
#[derive(Debug, thiserror::Error)]
pub enum ReloadError {
    /// Its snapshot cannot be restored.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The restored state differs from the original.
    #[error("the state that the snapshot makes is another one")]
    Differs,
}

impl Keyspace {
    /// Restores a second keyspace from a snapshot of this one and compares the two. The time is linear in the
    /// contents, and memory use doubles.
    ///
    /// # Errors
    /// If the snapshot cannot be restored or the two differ. Either is a bug.
    pub fn check_reload(&self) -> Result<(), ReloadError> {
        self.reloaded().map(|_| ())
    }

    /// The state that a snapshot of this one restores to.
    ///
    /// # Errors
    /// As [`Self::check_reload`].
    pub fn reloaded(&self) -> Result<Self, ReloadError> {
        let (mut snapshot, mut restore) = (Snapshot::new(self), Restore::new());
        let mut bytes = Vec::new();
        loop {
            let done = snapshot.slice(&self.databases, &mut bytes, SLICE_BYTES);
            restore.push(&bytes)?;
            bytes.clear();
            if done {
                break;
            }
        }
        let copy = restore.finish()?;
        let is_same = copy.content_digest() == self.content_digest() && copy.digest() == self.digest();
        if is_same { Ok(copy) } else { Err(ReloadError::Differs) }
    }
}
