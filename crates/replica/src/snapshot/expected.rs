//! The newest snapshot as a running node remembers it. The directory cannot say that a file is missing
//! (R193).

use std::io;
use std::sync::{Arc, Mutex};

use super::{SnapshotFile, SnapshotStore, metadata_only};
use crate::types::SnapshotMeta;

/// The newest snapshot that a store has loaded, written or received.
#[derive(Clone, Default)]
pub(super) struct Expected(Arc<Mutex<Option<Remembered>>>);

#[derive(Clone)]
struct Remembered {
    meta: SnapshotMeta,
    file: SnapshotFile,
    /// Distinguishes a snapshot from an earlier one at the same index, which has the same name.
    generation: u64,
}

impl Expected {
    fn get(&self) -> Option<Remembered> {
        self.0.lock().expect("not poisoned").clone()
    }
}

impl SnapshotStore {
    /// Records a snapshot that is durable under its final name.
    pub(crate) fn expect(&self, meta: &SnapshotMeta, file: &SnapshotFile) {
        let mut expected = self.expected.0.lock().expect("not poisoned");
        // Names sort by index, so an older snapshot that finishes late does not replace a newer one.
        if expected.as_ref().is_none_or(|known| known.file.path <= file.path) {
            let generation = expected.as_ref().map_or(0, |known| known.generation + 1);
            *expected = Some(Remembered { meta: meta.clone(), file: file.clone(), generation });
        }
    }

    /// Records that no snapshot has to exist any more, because the shard is closed.
    pub(crate) fn forget_expected(&self) {
        self.expected.0.lock().expect("not poisoned").take();
    }

    /// The file that must exist, and its generation.
    pub(crate) fn expected_file(&self) -> Option<(SnapshotFile, u64)> {
        self.expected.get().map(|known| (known.file, known.generation))
    }

    /// The newest snapshot, even if its file is missing or damaged. Raft would stop the node at an error,
    /// whereas it retries a transfer.
    pub(crate) fn current(&self) -> io::Result<Option<(SnapshotMeta, SnapshotFile)>> {
        let found = self.newest();
        let Some(known) = self.expected.get() else { return found };

        match found {
            Ok(Some((meta, file))) if file.path > known.file.path => Ok(Some((meta, file))),
            _ => Ok(Some((known.meta, known.file))),
        }
    }

    /// Writes the snapshot of a non-hosting node again, unless it has been sent one with data meanwhile.
    pub(crate) async fn rewrite_metadata_only(&self) -> io::Result<()> {
        let Some(Remembered { meta, file, .. }) = self.expected.get() else { return Ok(()) };
        let contents = metadata_only(&meta);
        if contents.len() as u64 != file.bytes {
            return Ok(());
        }

        let (mut writer, _) = self.receive(&meta);
        writer.write(contents).await?;
        self.publish(&meta, writer.finish().await?).await.map(drop)
    }
}
