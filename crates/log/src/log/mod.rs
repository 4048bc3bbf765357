//! The interface of the write-ahead log: accepts requests, submits them to the disk and runs their
//! completions.
//!
//! `open` starts the log after crash recovery. `submit` does the I/O, outside the lock.

mod open;
mod submit;

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use quorate_env::{Completion, Disk};

use crate::entry::{Entry, IndexTerm, PAYLOAD_BYTES_MAX, ShardId, ShardState};
use crate::group_commit::ControlOp;
use crate::options::Durability;
use crate::read::IncrementalRead;
use crate::record::{Record, RecordType};
use crate::report::Stats;
use crate::room::LogRoom;
use crate::scrub::{ControlFileCheck, SegmentCheck};
use crate::shard::Shard;
use crate::state::{LogState, purged_error};
use crate::votes::VOTE_BYTES_MAX;

/// The write-ahead log of a node, shared by all its shards. Clones refer to the same log.
///
/// Only [`open`](Log::open) and [`read`](Log::read) block on the disk, unless [inline
/// writes](Log::set_inline_writes) are enabled. Each `done` is called exactly once, in request order, with no
/// lock held. It runs on the disk's thread, or immediately on the caller's if there is nothing to wait for
/// (the request is rejected, changes nothing, or was written inline).
///
/// Group commit: requests that arrive while the disk is busy form one group, with one write and one fsync for
/// all shards. The previous group's completion submits it first thing, so no timer or extra thread is needed.
///
/// After a failed write or fsync, nothing more is written and every request fails (R7).
#[derive(Clone)]
pub struct Log {
    shared: Arc<Shared>,
}

/// An incremental read in progress. See [`Log::begin_read`].
pub struct PendingRead {
    log: Log,
    shard: ShardId,
    from: u64,
    steps: IncrementalRead,
}

impl PendingRead {
    /// Whether the next step blocks on the disk.
    pub fn needs_disk(&self) -> bool {
        self.steps.needs_disk()
    }

    /// Takes the next [step](Self::step) on a thread of the disk, and passes the read and the result to
    /// `done`.
    pub fn step_in_background(
        mut self,
        done: impl FnOnce(Self, io::Result<Option<Vec<Entry>>>) + Send + 'static,
    ) {
        self.log.shared.disk.clone().spawn_read(Box::new(move || {
            let result = self.step();
            done(self, result);
        }));
    }

    /// Reads up to about 1 MiB, blocking on the disk. Returns the entries once all are read, which is on the
    /// first call if they are cached. Errors are those of [`Log::read`].
    pub fn step(&mut self) -> io::Result<Option<Vec<Entry>>> {
        let shared = &self.log.shared;
        self.steps.step(&*shared.disk).map_err(|error| {
            // The segment may have been purged since the read began.
            match shared.state().shards.get(&self.shard).and_then(Shard::purged) {
                Some((purged, _)) if self.from <= purged => purged_error(self.shard, self.from, purged),
                _ if error.kind() == io::ErrorKind::NotFound => {
                    io::Error::new(io::ErrorKind::InvalidData, error)
                }
                _ => error,
            }
        })
    }
}

struct Shared {
    disk: Arc<dyn Disk>,
    state: Mutex<LogState>,
    /// Small writes may execute on the calling thread.
    inline_writes: AtomicBool,
    /// Appends that are fsynced at once may bypass the page cache.
    direct_io: AtomicBool,
}

impl Log {
    /// Allows small writes to execute on the calling thread, which saves thread wake-ups. Off by default. The
    /// disk may then stall the caller occasionally, so leave it off if other nodes wait for this node's
    /// heartbeats or votes (R20).
    pub fn set_inline_writes(&self, inline_writes: bool) {
        self.shared.inline_writes.store(inline_writes, Ordering::Relaxed);
    }

    /// Allows the appends that are fsynced at once to bypass the page cache. On by default.
    pub fn set_direct_io(&self, direct_io: bool) {
        self.shared.direct_io.store(direct_io, Ordering::Relaxed);
    }

    /// The state from which the disk space for further appends follows.
    pub fn room(&self) -> LogRoom {
        self.shared.state().room()
    }

    /// The size of new segments.
    pub fn segment_bytes(&self) -> u64 {
        self.shared.state().options.segment_bytes
    }

    /// Whether an append usually completes before [`Log::append`] returns, in which case batching gains
    /// nothing.
    pub fn appends_inline(&self) -> bool {
        self.shared.inline_writes.load(Ordering::Relaxed)
            && self.shared.state().options.durability == Durability::EverySecond
    }

    /// Appends entries after the shard's last one. They are readable immediately. `done` is called once they
    /// are fsynced, or under [`Durability::EverySecond`] once they are written.
    ///
    /// If the indexes are not contiguous or a payload exceeds [`PAYLOAD_BYTES_MAX`], the call fails with
    /// `InvalidInput` and appends nothing.
    pub fn append(&self, shard: ShardId, entries: Vec<Entry>, done: Completion) {
        self.append_with_checksums(shard, entries.into_iter().map(|entry| (entry, None)).collect(), done);
    }

    /// Appends entries as [`Log::append`] does, with the CRC-32C of their payloads where the caller has it.
    /// That saves time for large payloads. A wrong checksum shows up as corruption when the entry is read
    /// back.
    pub fn append_with_checksums(
        &self,
        shard: ShardId,
        entries: Vec<(Entry, Option<u32>)>,
        done: Completion,
    ) {
        if entries.iter().any(|(entry, _)| entry.payload.len() > PAYLOAD_BYTES_MAX) {
            let reason = format!("an entry is larger than {PAYLOAD_BYTES_MAX} bytes");
            return done(Err(io::Error::new(io::ErrorKind::InvalidInput, reason)));
        }
        // Compute payload checksums on the caller's thread, outside the lock.
        let records = entries.into_iter().map(|(entry, sum)| {
            let payload_crc = sum.unwrap_or_else(|| crc32c::crc32c(&entry.payload));
            let Entry { index, term, kind, ref payload } = entry;
            let record = Record {
                tag: RecordType::Entry,
                kind,
                shard,
                index,
                term,
                payload: payload.clone(),
                payload_crc,
            };
            (entry, record)
        });
        let records = records.collect();
        self.request(|state| state.append(shard, records, done));
    }

    /// Removes the entries from `from_index` on. They do not reappear after a crash. Fails with
    /// `InvalidInput` if the index is already purged.
    pub fn truncate(&self, shard: ShardId, from_index: u64, done: Completion) {
        self.request(|state| state.truncate(shard, from_index, done));
    }

    /// Log compaction: drops the entries up to `upto`, which a snapshot covers. If `upto` is past the last
    /// entry, the log becomes empty and continues after `upto`. Segments without live entries are removed,
    /// oldest first.
    pub fn purge(&self, shard: ShardId, upto: IndexTerm, done: Completion) {
        self.request(|state| state.purge(shard, upto, done));
    }

    /// Drops all entries, including those after `last`, because a snapshot up to `last` was installed. The
    /// next entry follows `last`.
    pub fn reset(&self, shard: ShardId, last: IndexTerm, done: Completion) {
        self.request(|state| state.reset(shard, last, done));
    }

    /// Replaces a shard's vote, which has at most [`VOTE_BYTES_MAX`] bytes. Two copies are fsynced in every
    /// durability mode. [`Log::vote`] returns the new vote immediately.
    pub fn save_vote(&self, shard: ShardId, vote: Bytes, done: Completion) {
        if vote.len() > VOTE_BYTES_MAX {
            let reason = format!("a vote is larger than {VOTE_BYTES_MAX} bytes");
            return done(Err(io::Error::new(io::ErrorKind::InvalidInput, reason)));
        }
        self.request(|state| state.save_vote(shard, vote, done));
    }

    /// The latest vote of a shard. If [`Recovery::vote_lost`](crate::Recovery::vote_lost) is set, `None` does
    /// not prove that it never voted.
    pub fn vote(&self, shard: ShardId) -> Option<Bytes> {
        self.shared.state().votes.get(shard)
    }

    /// The shards of the current generation that have or have had entries in this log.
    pub fn shards(&self) -> Vec<ShardId> {
        let state = self.shared.state();
        let generation = state.generation();
        state.shards.keys().copied().filter(|shard| shard.is_in(generation)).collect()
    }

    /// The current [generation](ShardId) of shards.
    pub fn generation(&self) -> u32 {
        self.shared.state().generation()
    }

    /// The ID of a shard in the current generation.
    pub fn shard_id(&self, number: u32) -> ShardId {
        ShardId::new(self.generation(), number)
    }

    /// Durably closes the shards of all earlier generations. They keep their entries until
    /// [`Log::drop_closed_shards`].
    pub fn begin_generation(&self, generation: u32, done: Completion) {
        self.request(|state| state.begin_generation(generation, done));
    }

    /// Drops the entries of the closed shards, which must not append any more.
    pub fn drop_closed_shards(&self, done: Completion) {
        self.request(|state| state.drop_closed_shards(done));
    }

    /// The range of a shard's log, including entries that are not yet durable.
    pub fn state(&self, shard: ShardId) -> ShardState {
        self.shared.state().shards.get(&shard).map(Shard::state).unwrap_or_default()
    }

    /// Returns the existing entries of `range` in order, up to `max_bytes` of payload but at least one if
    /// there is any. Entries that are not cached are read from disk and verified, which blocks.
    ///
    /// Fails with `NotFound` if the range starts at a purged entry, and with `InvalidData`, naming the file
    /// and offset, if an entry is corrupt or its file is missing.
    pub fn read(&self, shard: ShardId, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let mut reading = self.begin_read(shard, range, max_bytes)?;
        loop {
            if let Some(entries) = reading.step()? {
                return Ok(entries);
            }
        }
    }

    /// Starts a [read](Log::read) that proceeds in steps, for callers that must not block for long.
    pub fn begin_read(&self, shard: ShardId, range: Range<u64>, max_bytes: usize) -> io::Result<PendingRead> {
        let read = self.shared.state().plan_read(shard, range.clone(), max_bytes)?;
        Ok(PendingRead {
            log: self.clone(),
            shard,
            from: range.start,
            steps: IncrementalRead::new(shard, read),
        })
    }

    /// Reports that the entries below `index` have been handed to apply. Until then they stay cached, up to 4
    /// times [`Options::cache_bytes`](crate::Options::cache_bytes), because they will be read again. If this
    /// is never called, all entries count as released.
    pub fn release(&self, shard: ShardId, index: u64) {
        self.shared.state().release(shard, index);
    }

    /// Frees most of the cache if nothing was appended since the last call. The cache serves followers that
    /// lag behind a stream of writes.
    pub fn shrink_idle_cache(&self) {
        self.shared.state().shrink_idle_cache();
    }

    /// The term of a live entry or of the last purged one, or `None` for any other index.
    pub fn term_of(&self, shard: ShardId, index: u64) -> Option<u64> {
        self.shared.state().shards.get(&shard)?.term_of(index)
    }

    /// The term of a live entry, and the CRC-32C of its payload. Reads nothing from the disk.
    pub fn term_and_checksum(&self, shard: ShardId, index: u64) -> Option<(u64, u32)> {
        let state = self.shared.state();
        state.shards.get(&shard)?.location(index).map(|location| (location.term, location.checksum))
    }

    /// Records that the entries up to `index` are committed, and stores that in the background.
    pub fn record_commit(&self, shard: ShardId, index: u64) {
        {
            let mut state = self.shared.state();
            let is_new = state.shards.get_mut(&shard).is_some_and(|log| log.commit(index));
            state.marks.is_outdated |= is_new;
        }
        // The only voter commits its whole log at each start, so the periodic write is enough for it.
        if !self.shared.inline_writes.load(Ordering::Relaxed) {
            self.shared.write_commit_marks();
        }
    }

    /// The last index that this run or an earlier one has known to be committed, or 0. A crash can lower it.
    pub fn committed(&self, shard: ShardId) -> u64 {
        let state = self.shared.state();
        state
            .shards
            .get(&shard)
            .and_then(|log| log.commit_mark().or(log.purged()))
            .map_or(0, |(index, _)| index)
    }

    /// Whether the entry is not fsynced, and its append does not wait for an fsync.
    pub fn awaits_periodic_sync(&self, shard: ShardId, index: u64) -> bool {
        let state = self.shared.state();
        let location = state.shards.get(&shard).and_then(|log| log.location(index));
        state.options.durability == Durability::EverySecond
            && location.is_some_and(|it| it.end() > state.durable)
    }

    /// Fsyncs everything written so far in the background, without blocking appends. Call it every second.
    /// Under [`Durability::Always`] only the watermark needs it. Does nothing while the previous one is still
    /// running.
    pub fn sync_written(&self) {
        self.shared.write_commit_marks();
        self.shared.sync_in_background();
    }

    /// Makes all earlier requests durable.
    pub fn sync(&self, done: Completion) {
        self.request(|state| state.sync(done));
    }

    /// Changes the durability mode. A switch to [`Durability::Always`] completes once all earlier requests
    /// are durable. A switch to [`Durability::EverySecond`] completes once the `run` file records it for the
    /// next start (R8).
    pub fn set_durability(&self, durability: Durability, done: Completion) {
        self.request(|state| state.control(ControlOp::SetDurability(durability), done));
    }

    /// Clears the loss suspicion, once the replicas have re-fetched whatever an earlier crash may have lost.
    /// The next start no longer reports it.
    pub fn clear_suspicion(&self, done: Completion) {
        self.request(|state| state.control(ControlOp::ClearSuspicion, done));
    }

    /// Discards everything after the intact prefix of a corrupt log and makes the log writable. The replicas
    /// must catch up from their peers before they vote or acknowledge;
    /// [`Recovery::discarded`](crate::Recovery::discarded) is reported at every start until
    /// [`Log::clear_suspicion`]. Does nothing if the log is not corrupt.
    pub fn discard_damaged(&self, done: Completion) {
        self.request(|state| state.control(ControlOp::Discard, done));
    }

    /// Fsyncs everything and records a clean shutdown, so the next start treats any damage as corruption and
    /// not as a torn tail. All later requests are rejected.
    pub fn close_clean(&self, done: Completion) {
        self.request(|state| state.control(ControlOp::Close, done));
    }

    /// A check of the durable part of each segment, oldest first.
    pub fn segment_checks(&self) -> Vec<SegmentCheck> {
        let state = self.shared.state();
        let ends = state.segments.iter().skip(1).map(|next| next.start).chain([state.durable]);
        let written = state.segments.iter().zip(ends).filter(|(segment, _)| segment.start < state.durable);
        written.map(|(segment, end)| SegmentCheck::new(segment.clone(), end.min(state.durable))).collect()
    }

    /// A check of each control file.
    pub fn control_file_checks(&self) -> Vec<ControlFileCheck> {
        ControlFileCheck::all(&self.shared.state())
    }

    /// Writes the control files again from memory, because one is missing or damaged.
    pub fn rewrite_control_files(&self, done: Completion) {
        self.request(|state| state.control(ControlOp::RewriteControlFiles, done));
    }

    /// Whether the log accepts appends: it is neither closed, failed nor corrupt.
    pub fn is_writable(&self) -> bool {
        self.shared.state().check_writable().is_ok()
    }

    /// Whether this file is a segment of the log.
    pub fn has_segment(&self, path: &Path) -> bool {
        self.shared.state().segments.iter().any(|segment| *segment.path == *path)
    }

    /// The last live entry of a shard in this segment or an earlier one.
    pub fn last_index_in(&self, shard: ShardId, path: &Path) -> Option<u64> {
        let state = self.shared.state();
        let at = state.segments.iter().position(|segment| *segment.path == *path)?;
        state.shards.get(&shard)?.last_before(state.segments.get(at + 1).map_or(state.end, |next| next.start))
    }

    /// Starts a new segment if this one is the last, so that log compaction can remove it.
    pub fn end_segment(&self, path: &Path) {
        self.request(|state| {
            let is_last = state.segments.back().is_some_and(|last| *last.path == *path);
            if is_last && state.check_writable().is_ok() {
                state.roll();
            }
            state.sync(Box::new(|_| ()));
        });
    }

    /// Sets whether obsolete segments are kept for recycling. If not, those that are kept are removed.
    pub fn set_keeps_spares(&self, keeps_spares: bool) {
        let has_spares = {
            let mut state = self.shared.state();
            state.keeps_spares = keeps_spares;
            !state.spares.is_empty()
        };
        if has_spares && !keeps_spares {
            self.shared.remove_obsolete_segments();
        }
    }

    /// Counters and sizes.
    pub fn stats(&self) -> Stats {
        self.shared.state().stats()
    }

    /// The LSNs that have been appended and are not durable yet.
    pub fn unsynced(&self) -> std::ops::Range<u64> {
        self.shared.state().unsynced()
    }

    /// Why the log has stopped, if a write or fsync failed (R7).
    pub fn failed(&self) -> Option<String> {
        self.shared.state().failed.as_ref().map(|(_, reason)| reason.clone())
    }

    /// Runs a request under the lock, then submits and runs completions outside it.
    fn request(&self, ask: impl FnOnce(&mut LogState)) {
        ask(&mut self.shared.state());
        self.shared.submit();
        self.shared.run_completions();
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, LogState> {
        self.state.lock().expect("nothing panics while holding the log's lock")
    }
}
