//! Supplies backups and the log archiver with this replica's newest snapshot and its log.

use std::io;

use quorate_env::Instant;
use quorate_keyspace::Keyspace;

use super::Replica;
use super::backup::{PinnedSnapshot, Source};
use super::executor::on_executor;
use crate::backup::log_archive;
use crate::raft::log_storage::read_records;
use crate::snapshot::READ_BYTES;
use crate::types::term_of;

impl Replica {
    /// Pins the newest snapshot for a backup. It stays on disk as long as the result lives.
    pub async fn backup(&self) -> io::Result<PinnedSnapshot> {
        let snapshots = self.shared.inner.borrow().snapshots.clone();
        let executor = self.shared.inner.borrow().options.executor.clone();

        let store = snapshots.clone();
        let newest = on_executor(&*executor, move || {
            let newest = store.newest()?;
            Ok::<_, io::Error>(newest.map(|(meta, file)| (meta, store.pin(&file), file)))
        });
        let (meta, pin, file) = newest.await?.ok_or(io::ErrorKind::NotFound)?;

        let (index, term) = meta.last_log_id.map_or((0, 0), |id| (id.index, term_of(&id)));
        let is_being_replaced = self.is_non_hosting() || index > self.with_keyspace(Keyspace::index);
        if is_being_replaced {
            return Err(io::Error::other("this node is just being sent another one: try again"));
        }

        Ok(PinnedSnapshot {
            last: (index, term),
            bytes: file.bytes,
            source: Source::Local { snapshots, file, executor, pin },
        })
    }

    /// Returns durable, applied entries after the one with this index and term, in the format of the log
    /// archive. The result is empty if there are none yet, and `None` if no replica's log continues from that
    /// entry.
    pub async fn log_after(&self, index: u64, term: u64) -> io::Result<Option<Vec<u8>>> {
        self.shared.inner.borrow_mut().growth.archiver_position = Some((index, Instant::now()));
        let applied = self.with_keyspace(Keyspace::index);
        let applied_term = self.with_keyspace(Keyspace::term);
        let executor = self.shared.inner.borrow().options.executor.clone();

        if applied <= index {
            // Terms never decrease within a log, so a log that is past that term never gets that entry.
            return Ok((applied_term <= term).then(Vec::new));
        }
        if self.is_non_hosting() {
            return self.remote_log_after(index, term).await;
        }
        // A restore would execute the discarded request. The archiver starts again with a base backup.
        if index < self.shared.consensus.discards().barrier() {
            return Ok(None);
        }

        // Never archive an entry that a power failure could lose.
        if !self.sync_log().await {
            return Err(io::Error::other("the log cannot be made durable"));
        }

        // The archive continues in this log only if the log has the archive's last entry.
        let log = self.shared.consensus.log.clone();
        let shard = self.shared.consensus.shard();
        // Index 0 precedes the first entry.
        let known = if index == 0 { Some(0) } else { log.term_of(shard, index) };
        match known {
            // This replica has started from a later snapshot, or has purged its log.
            None => return self.applied_log_of_other_member(index, term, applied).await,
            Some(known) if known != term => return Ok(None),
            Some(_) => {}
        }

        let entries = match read_records(&log, shard, index + 1..applied + 1, READ_BYTES).await {
            // Purged a moment ago.
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                return self.applied_log_of_other_member(index, term, applied).await;
            }
            entries => entries?,
        };
        on_executor(&*executor, move || {
            let mut out = Vec::new();
            for entry in &entries {
                log_archive::append_entry(&mut out, entry);
            }
            Ok(Some(out))
        })
        .await
    }

    /// Like [`Self::log_after`], from another member. That one sends what is committed. An entry after
    /// `applied` may stall the nodes and be discarded, and a restore would then execute it.
    async fn applied_log_of_other_member(
        &self,
        index: u64,
        term: u64,
        applied: u64,
    ) -> io::Result<Option<Vec<u8>>> {
        let committed = self.shared.consensus.log_from_other_member(index, term).await?;
        committed.map(|chunk| log_archive::cut_after(chunk.into(), applied)).transpose()
    }
}
