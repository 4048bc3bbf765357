//! Finds the files of a running node that were deleted or shortened, and rewrites its control files (R193).
//!
//! Writes to an open file succeed after it was deleted. These checks read one byte of a file, so they can run
//! much more often than [scrubbing](super::scrub).

use std::io;
use std::path::Path;

use bytes::Bytes;
use quorate_inject::inject;
use quorate_log::ControlFileCheck;
use tokio::sync::oneshot;

use super::Replica;
use super::executor::on_executor;
use super::scrub::DamagedFile;
use crate::durable::durable;

impl Replica {
    /// Reads from a file, of which a missing one counts as empty. Returns `None` after any other error, which
    /// may be transient.
    async fn read_back(&self, path: &Path, offset: u64, len: usize) -> Option<Bytes> {
        let (tx, rx) = oneshot::channel();
        self.consensus().env.disk.read_uncached(path, offset, len, Box::new(|read| drop(tx.send(read))));
        match rx.await.ok()? {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Some(Bytes::new()),
            read => read.ok(),
        }
    }

    /// Whether a file is certainly missing, or has fewer than `bytes`.
    async fn is_shorter_than(&self, path: &Path, bytes: u64) -> bool {
        inject!(ScrubberSkipsMissingFiles => return false);
        bytes > 0 && self.read_back(path, bytes - 1, 1).await.is_some_and(|last| last.is_empty())
    }

    /// The last segment of the node's log that is missing or too short.
    pub async fn missing_segment(&self) -> Option<DamagedFile> {
        let log = self.consensus().log();
        for segment in log.segment_checks().into_iter().rev() {
            let is_short = self.is_shorter_than(segment.path(), segment.file_bytes()).await;
            // Log compaction may remove the file meanwhile, and a shutdown truncates it.
            if is_short && log.has_segment(segment.path()) && log.is_writable() {
                return Some(DamagedFile::Segment(segment.path().clone()));
            }
        }
        None
    }

    /// This shard's newest snapshot, if it is missing or too short.
    pub async fn missing_snapshot(&self) -> Option<DamagedFile> {
        let (file, generation) = self.consensus().snapshots.expected_file()?;
        let is_short = self.is_shorter_than(&file.path, file.bytes).await;
        let damaged = DamagedFile::Snapshot(file.path, generation);
        (is_short && !self.is_replaced(&damaged) && self.snapshots_in_progress() == 0).then_some(damaged)
    }

    /// Whether a control file fails its checksums three times in a row.
    async fn is_damaged(&self, file: &ControlFileCheck) -> bool {
        // A read that overlaps a write may see a part of it.
        for _ in 0..3 {
            if self.read_back(file.path(), 0, file.bytes()).await.is_none_or(|bytes| file.check(&bytes)) {
                return false;
            }
        }
        true
    }

    /// Writes `identity` and the log's control files again if they are missing or too short or, with
    /// `verifies`, fail their checksums.
    ///
    /// # Errors
    /// If that fails, or the data directory no longer belongs to this process.
    pub async fn scrub_control_files(&self, verifies: bool) -> io::Result<()> {
        let identity = self.consensus().identity.clone();
        let executor = self.shared.inner.borrow().options.executor.clone();
        let integrity = identity.integrity().clone();
        on_executor(&*executor, move || identity.scrub()).await?;

        let log = self.consensus().log();
        for file in log.control_file_checks() {
            let is_short = self.is_shorter_than(file.path(), file.bytes() as u64).await;
            if is_short || (verifies && self.is_damaged(&file).await) {
                durable(|done| log.rewrite_control_files(done)).await?;
                let damage = format_args!("{} is missing or damaged", file.path().display());
                integrity.repaired(damage, "it was written again from memory");
            }
        }
        Ok(())
    }
}
