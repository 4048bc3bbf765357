//! Scrubbing: reads the files of a running node back from the disk, and replaces those that are damaged.
//!
//! The keyspace in memory is a good copy, so no other node is needed. A new snapshot replaces a damaged one,
//! and log compaction removes a damaged segment.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::inject;
use tokio::sync::oneshot;

use super::Replica;
use crate::snapshot::Verifier;

/// The size of one read.
const READ_BYTES: usize = 256 << 10;

/// A file that failed verification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DamagedFile {
    /// A segment of the node's log.
    Segment(Arc<Path>),
    /// The newest snapshot of a shard, and its generation when it was read.
    Snapshot(Arc<Path>, u64),
}

impl std::fmt::Display for DamagedFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self::Segment(path) | Self::Snapshot(path, _)) = self;
        write!(f, "{} is missing or does not match its checksums", path.display())
    }
}

/// Whether the process or the host has run out of descriptors or memory.
fn is_lack_of_resources(error: &io::Error) -> bool {
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;
    matches!(error.raw_os_error(), Some(ENFILE | EMFILE)) || error.kind() == io::ErrorKind::OutOfMemory
}

impl Replica {
    /// Reads the first `bytes` of a file at `rate` bytes per second. Returns false if they are
    /// unreadable, or `check` rejects them.
    pub(super) async fn verify(
        &self,
        path: &Path,
        bytes: u64,
        rate: u64,
        mut check: impl FnMut(&[u8]) -> bool,
    ) -> bool {
        let consensus = self.consensus();
        for offset in (0..bytes).step_by(READ_BYTES) {
            let length = (bytes - offset).min(READ_BYTES as u64);
            let next = Instant::now() + Duration::from_secs_f64(length as f64 / rate as f64);

            let (tx, rx) = oneshot::channel();
            let on_read = Box::new(|read| drop(tx.send(read)));
            consensus.env.disk.read_uncached(path, offset, length as usize, on_read);
            let read = rx.await;
            // That says nothing about the file, and replacing a segment can end the retention of its entries.
            if matches!(&read, Ok(Err(error)) if is_lack_of_resources(error)) {
                return true;
            }
            let Ok(Ok(read)) = read else {
                inject!(ScrubberSkipsMissingFiles => return true);
                return false;
            };

            consensus.identity.integrity().count_scrubbed(read.len());
            if read.len() as u64 != length || !check(&read) {
                return false;
            }
            clock::sleep_until(next).await;
        }
        true
    }

    /// Verifies the log that all shards of the node share, and returns its last damaged segment.
    pub async fn scrub_log(&self, rate: u64) -> Option<DamagedFile> {
        let log = self.consensus().log();
        for mut segment in log.segment_checks().into_iter().rev() {
            let path = segment.path().clone();
            let is_intact = self.verify(&path, segment.bytes(), rate, |bytes| segment.check(bytes)).await;
            // Log compaction may remove or recycle the file meanwhile.
            if !is_intact && log.has_segment(&path) {
                return Some(DamagedFile::Segment(path));
            }
        }
        None
    }

    /// Verifies this shard's newest snapshot.
    pub async fn scrub_snapshot(&self, rate: u64) -> Option<DamagedFile> {
        let (file, generation) = self.consensus().snapshots.expected_file()?;
        let mut verifier = Verifier::default();
        let has_valid_chunks =
            self.verify(&file.path, file.bytes, rate, |bytes| verifier.check(bytes).is_ok()).await;
        if has_valid_chunks && verifier.finish().is_ok() {
            return None;
        }

        // A newer snapshot may have replaced the file meanwhile.
        let damaged = DamagedFile::Snapshot(file.path, generation);
        (!self.is_replaced(&damaged)).then_some(damaged)
    }

    /// Whether the node no longer depends on a damaged file.
    #[must_use]
    pub fn is_replaced(&self, damaged: &DamagedFile) -> bool {
        match damaged {
            DamagedFile::Segment(path) => !self.consensus().log().has_segment(path),
            DamagedFile::Snapshot(_, generation) => {
                self.consensus().snapshots.expected_file().is_none_or(|(_, newest)| newest > *generation)
            }
        }
    }

    /// Takes the next step to replace a damaged file. For a segment, call it on the shard with the oldest
    /// entry in the log.
    pub fn replace(&self, damaged: &DamagedFile) {
        if self.snapshots_in_progress() > 0 {
            return;
        }
        match damaged {
            DamagedFile::Snapshot(..) => self.replace_snapshot(),
            DamagedFile::Segment(path) => self.remove_segment(path),
        }
    }

    fn replace_snapshot(&self) {
        if self.is_non_hosting() {
            let snapshots = self.consensus().snapshots.clone();
            tokio::task::spawn_local(async move { snapshots.rewrite_metadata_only().await });
        }
        let _retried_later = self.snapshot();
    }

    /// Takes the next step towards a log without this segment.
    fn remove_segment(&self, path: &Path) {
        let consensus = self.consensus();
        consensus.log().end_segment(path);

        // openraft does not purge entries that it is sending, and it can never finish sending a damaged one.
        let covered = self.shared.inner.borrow().growth.covered;
        for (id, _) in consensus.view().matched.into_iter().filter(|(_, matched)| *matched < covered) {
            consensus.peers.close_replication(id);
        }

        self.compact_whole_log();
    }
}
