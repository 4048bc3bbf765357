//! Implements openraft's log storage on top of `quorate_log`.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream::{self, Stream};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, RaftLogReader};
use quorate_env::disk::Unreadable;
use quorate_inject::{Bug, inject, is_injected};
use quorate_keyspace::batch;
use quorate_log::{Log, ShardId};
use tokio::sync::oneshot;

use super::disk_stall::DiskStall;
use super::entry_outlines::{EntryOutlines, missing_entry};
use super::flush_reports::FlushReports;
use super::history::History;
use super::leader_lease::Announced;
use crate::codec::{EntryKind, decode_entry, decode_vote, encode_entry, v5};
use crate::durable::durable;
use crate::integrity::Integrity;
use crate::types::{Entry, LogId, TypeConfig, Vote, log_id, term_of};

/// The size limit of the entries in one replication request. A larger entry is sent alone.
const APPEND_BYTES_MAX: usize = 1 << 20;

/// Apply gets entries in chunks of this size, so that it starts before a long replay has been read. A larger
/// entry is a chunk of its own.
const APPLY_CHUNK_BYTES: usize = 1 << 20;

/// The pause after a damaged entry, while the scrubber removes it.
const DAMAGE_PAUSE: Duration = Duration::from_millis(100);

/// One shard's part of the node's log.
#[derive(Clone)]
pub(crate) struct LogStorage {
    pub(super) log: Log,
    pub(super) shard: ShardId,
    pub(super) integrity: Arc<Integrity>,
    pub(super) announced: Arc<Announced>,
    pub(super) flush_reports: Arc<FlushReports>,
    pub(super) disk_stall: Arc<DiskStall>,
    pub(super) outlines: Arc<EntryOutlines>,
    /// `None` until Raft runs.
    pub(super) history: Option<Arc<History>>,
    /// Whether this node is the only voter.
    pub(crate) is_only_voter: Arc<AtomicBool>,
}

impl LogStorage {
    pub(crate) fn new(log: Log, shard: ShardId) -> Self {
        Self {
            log,
            shard,
            integrity: Arc::default(),
            announced: Arc::default(),
            flush_reports: Arc::default(),
            disk_stall: Arc::default(),
            outlines: Arc::default(),
            history: None,
            is_only_voter: Arc::default(),
        }
    }

    async fn read(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        read_records(&self.log, self.shard, from..to, max_bytes)
            .await?
            .into_iter()
            .map(decode_entry)
            .collect()
    }

    /// Reads the first chunk of a range of committed entries, which is never empty. Apply reads each entry
    /// once, so the chunk may leave the cache afterwards.
    pub(super) async fn read_for_apply(&self, range: Range<u64>) -> io::Result<Vec<quorate_log::Entry>> {
        let records = read_records(&self.log, self.shard, range.clone(), APPLY_CHUNK_BYTES).await?;
        if records.first().is_none_or(|first| first.index != range.start) {
            return Err(missing_entry(range.start));
        }

        self.log.release(self.shard, range.start + records.len() as u64);
        Ok(records)
    }

    /// Appends entries and fsyncs them before they are acknowledged, regardless of `appendfsync`.
    ///
    /// Membership entries must survive a crash, because all voters are polled when too many have lost their
    /// log tails (see [`super::recovering_voter`]). So must the first entry of a term, by which a leader that
    /// is not polled can commit earlier entries. And so must the entries of cross-shard transactions, or one
    /// shard would remember what another has lost (R35).
    pub(crate) fn append_synced(
        &self,
        records: Vec<(quorate_log::Entry, Option<u32>)>,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) {
        let (tx, mut rx) = oneshot::channel();
        self.log.append_with_checksums(
            self.shard,
            records,
            Box::new(move |result| {
                let _ = tx.send(result);
            }),
        );

        self.log.sync(Box::new(move |synced| {
            // Completions run in call order, so the result of the append is available.
            let appended = rx.try_recv().map_err(io::Error::other).flatten();
            done(appended.and(synced));
        }));
    }

    fn vote(&self) -> io::Result<Option<Vote>> {
        self.log.vote(self.shard).map(|bytes| decode_vote(&bytes)).transpose()
    }
}

/// Like [`Log::read`], but another thread reads the entries that are not cached, so that heartbeats do not
/// wait for the disk (R20).
pub(crate) async fn read_records(
    log: &Log,
    shard: ShardId,
    range: Range<u64>,
    max_bytes: usize,
) -> io::Result<Vec<quorate_log::Entry>> {
    let mut reading = log.begin_read(shard, range, max_bytes)?;
    loop {
        let step;
        if reading.needs_disk() {
            let (tx, rx) = oneshot::channel();
            reading.step_in_background(|reading, step| drop(tx.send((reading, step))));
            (reading, step) = rx.await.map_err(io::Error::other)?;
        } else {
            step = reading.step();
        }

        if let Some(records) = step? {
            return Ok(records);
        }
        // The step may have run on this thread.
        tokio::task::yield_now().await;
    }
}

/// Whether a record must be fsynced before it is acknowledged, regardless of `appendfsync`.
fn needs_fsync(record: &quorate_log::Entry) -> bool {
    if record.kind == EntryKind::Batch as u8 {
        return batch::is_synced(&record.payload);
    }

    // `SnapshotBeforeLog` needs this too: the fsync of a term's first entry would hide that bug, because it
    // covers the truncation before the entry.
    if is_injected(Bug::FirstEntryOfTermNotSynced) || is_injected(Bug::SnapshotBeforeLog) {
        return record.kind == EntryKind::Membership as u8;
    }

    // A membership, or the blank entry that starts a term.
    true
}

/// Converts a range to half-open bounds.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(i) => *i,
        Bound::Excluded(i) => i + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(i) => i + 1,
        Bound::Excluded(i) => *i,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<TypeConfig> for LogStorage {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (from, to) = bounds(&range);
        self.read(from, to, usize::MAX).await
    }

    /// Only apply reads this stream. It gets [outlines](super::entry_outlines), and the state machine reads
    /// the entries.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + Send
    where
        RB: RangeBounds<u64> + Clone + Debug + Send,
    {
        let (from, to) = bounds(&range);
        stream::iter(self.outlines.of_range(from..to, |index| self.log.term_of(self.shard, index)))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let vote = self.vote()?;
        // openraft renews the promise of a committed vote when it starts, which would hide this bug.
        inject!(VoteAfterRestart => return Ok(vote.map(|vote| Vote { committed: false, ..vote })));
        Ok(vote)
    }

    /// Reads entries for replication. An error would stop the node. So if the entries are purged or damaged,
    /// this returns none, and openraft retries.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let entries = match self.read(start, end, APPEND_BYTES_MAX).await {
            Err(_) if self.log.state(self.shard).purged.is_some_and(|(index, _)| start <= index) => {
                return Ok(Vec::new());
            }
            // The follower gets a snapshot instead. Only here may a bad sector count as damage, because the
            // state in memory replaces the segment. Elsewhere a passing error could destroy intact entries.
            Err(error) if error.kind() == io::ErrorKind::InvalidData || Unreadable::is_cause_of(&error) => {
                self.integrity.suspect();
                quorate_env::sleep(DAMAGE_PAUSE).await;
                Vec::new()
            }
            entries => entries?,
        };

        inject!(LearnerAheadOfOnlyVoter => return Ok(entries));
        // After a power failure the longest log must win, and a learner cannot win. So a single voter sends
        // only durable entries.
        if self.is_only_voter.load(Ordering::Relaxed) {
            durable(|done| self.log.sync(done)).await?;
        }
        Ok(entries)
    }
}

impl RaftLogStorage<TypeConfig> for LogStorage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let state = self.log.state(self.shard);
        let id = |(index, term)| log_id(term, index);
        let purged = state.purged.map(id);
        Ok(LogState { last_purged_log_id: purged, last_log_id: state.last.map(id).or(purged) })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        // Inline reads of an earlier term must end before this vote can elect another leader.
        self.announced.end_terms_before(vote.leader_id.term);
        self.flush_reports.on_vote(vote.leader_id.term);

        if is_injected(Bug::ForgetVote) && !vote.committed {
            return Ok(());
        }
        durable(|done| self.log.save_vote(self.shard, v5::encode(vote), done)).await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let checksum = |entry: &Entry| {
            if let EntryPayload::Normal(batch) = &entry.payload { batch.checksum } else { None }
        };
        let entries = entries.into_iter().inspect(|entry| self.outlines.record(entry));
        let records: Vec<_> = entries.map(|entry| (encode_entry(&entry), checksum(&entry))).collect();

        // The report of the write may wait for a voter's response. But the only voter commits alone, even
        // while a request to a former voter has not ended.
        let first_index = records.first().map(|(record, _)| record.index);
        let may_wait_from = first_index.filter(|_| !self.is_only_voter.load(Ordering::Relaxed));
        let reports = self.flush_reports.clone();
        let disk_stall = self.disk_stall.clone();
        let done = move |result| {
            disk_stall.complete_append();
            match may_wait_from {
                Some(first_index) => reports.report(first_index, callback, result),
                None => callback.io_completed(result),
            }
        };

        self.disk_stall.start_append();
        if records.iter().any(|(record, _)| needs_fsync(record)) {
            self.append_synced(records, done);
        } else {
            self.log.append_with_checksums(self.shard, records, Box::new(done));
        }
        Ok(())
    }

    /// Readers see the truncation at once. Later appends become durable no sooner than the truncation, and
    /// fail if it failed.
    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = last.map_or(0, |id| id.index + 1);
        self.log.truncate(self.shard, from, Box::new(log_failure));
        Ok(())
    }

    /// Log compaction: drops the entries that a snapshot covers. A snapshot beyond the end of the log
    /// replaces the whole log.
    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        // History checks need the positions of these entries after they are gone (R5).
        let point = (upto.index, term_of(&upto));
        if let Some(history) = &self.history {
            history.summary.before_purge(point);
        }

        let last = self.log.state(self.shard).last;
        if last.is_some_and(|(index, _)| index > upto.index) {
            self.log.purge(self.shard, point, Box::new(log_failure));
        } else {
            self.log.reset(self.shard, point, Box::new(log_failure));
        }
        Ok(())
    }
}

/// Only logs the error. The log remembers the failure, and the next append fails with it.
fn log_failure(result: io::Result<()>) {
    if let Err(error) = result {
        tracing::error!(%error, "truncating or compacting the log failed");
    }
}
