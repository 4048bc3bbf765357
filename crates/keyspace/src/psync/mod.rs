//! The replication stream for a Redis replica (PSYNC): a point-in-time copy of all keys, followed by their
//! changes as deterministic Redis 7.2 commands.
//!
//! None of this is replicated state. Nothing is recorded before [`PsyncSource::begin_full_sync`], and until
//! then a write pays one branch.
//!
//! | module | contents |
//! |---|---|
//! | `translate`, `member_ttl`, `streams`, `documents`, `filters` | translating the effect of a command into Redis commands |
//! | `remote` | the same for what other regions do to documents and filters |
//! | `merge` | merging the commands of all shards into one stream |
//! | `full_sync` | the keys as an RDB file |
//! | `index_fields` | the definitions of search indexes in that file |

pub(crate) mod documents;
mod filters;
pub(crate) mod full_sync;
mod index_fields;
pub(crate) mod member_ttl;
mod merge;
pub(crate) mod remote;
pub(crate) mod streams;
pub(crate) mod translate;

pub use full_sync::{LEFT_OUT, RdbFile, Slice};
pub use index_fields::{ALIAS_FIELD, INDEX_FIELD, index_fields};
pub use member_ttl::{MemberTtls, member_expiry_command};
pub use merge::{Merge, ResyncReason};

use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::{Journal, JournalEvent};
use crate::state::snapshots::snapshot_scan::SnapshotScan;
use crate::state::transactions::txn_locks::TxnId;

/// The recent changes of one shard, as input to [`Merge`].
#[derive(Debug)]
pub struct Changes {
    events: Vec<JournalEvent>,
    /// A lock, a queue, or the settings or producers of a stream were left out.
    pub is_incomplete: bool,
    /// A JSON document or a filter has changed.
    pub needs_module: bool,
}

/// The PSYNC interface of a keyspace, for use between two entries.
pub struct PsyncSource<'a>(&'a mut Keyspace);

impl PsyncSource<'_> {
    /// Aborts all full syncs and stops recording changes.
    pub fn end(&mut self) {
        for scan in
            self.0.observers.journal.take().into_iter().flat_map(|journal| journal.scans.into_values())
        {
            self.0.free_tables_lazily(scan.abort());
        }
    }

    /// Starts a full sync of the current keys, under a number of the caller's choice, and starts recording
    /// changes.
    pub fn begin_full_sync(&mut self, number: u64) {
        let scan = SnapshotScan::new(self.0.databases(), self.0.version());
        self.0.observers.journal.get_or_insert_default().scans.insert(number, scan);
    }

    /// Ends or aborts a full sync.
    pub fn end_full_sync(&mut self, number: u64) {
        if let Some(scan) =
            self.0.observers.journal.as_mut().and_then(|journal| journal.scans.remove(&number))
        {
            self.0.free_tables_lazily(scan.abort());
        }
    }

    /// Takes the changes since the last call.
    ///
    /// # Errors
    /// If some changes were not recorded.
    pub fn changes(&mut self) -> Result<Changes, ResyncReason> {
        self.0.flush_journal();
        let journal = self.0.observers.journal.as_mut().ok_or(ResyncReason::Replaced)?;
        if journal.has_overflowed() {
            return Err(ResyncReason::Overflow);
        }
        journal.bytes = 0;
        let is_incomplete = std::mem::take(&mut journal.is_incomplete);
        let needs_module = std::mem::take(&mut journal.needs_module);
        Ok(Changes { events: std::mem::take(&mut journal.events), is_incomplete, needs_module })
    }
}

impl Keyspace {
    /// The PSYNC interface of this keyspace.
    pub fn psync_source(&mut self) -> PsyncSource<'_> {
        PsyncSource(self)
    }

    /// The PSYNC journal, if active, after translating all pending changes.
    pub(crate) fn journal(&mut self) -> Option<&mut Journal> {
        self.flush_journal();
        self.observers.journal.as_deref_mut()
    }

    /// Executes this shard's writes of a cross-shard transaction, and records them as one journal event. At
    /// the coordinator shard, `others` lists the participants with writes.
    pub(crate) fn commit_journaled(
        &mut self,
        tid: TxnId,
        others: Option<Vec<usize>>,
        time_ms: u64,
        steps: &[u8],
    ) {
        if let Some(journal) = self.journal().filter(|_| others.is_some() || !steps.is_empty()) {
            journal.event(match others {
                Some(others) => JournalEvent::Commit(tid, others, Vec::new()),
                None => JournalEvent::ParticipantCommit(tid, Vec::new()),
            });
            journal.in_txn = true;
        }
        self.execute_steps(tid, time_ms, steps);
        if let Some(journal) = self.journal() {
            journal.in_txn = false;
        }
    }
}
