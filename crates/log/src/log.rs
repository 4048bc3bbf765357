//! The interface of the write-ahead log: accepts requests, submits them to the disk and runs their
//! completions.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use quorate_env::{Completion, Disk, Instant, Op, Queue};

use crate::commit_marks;
use crate::entry::{Entry, IndexTerm, PAYLOAD_BYTES_MAX, ShardId, ShardState};
use crate::group_commit::{ControlOp, Group, GroupOps, SubmitContext, Writer, create_ops, recycle_ops};
use crate::options::{Durability, Options};
use crate::read::IncrementalRead;
use crate::record::{Record, RecordType};
use crate::recover::{Recovered, recover};
use crate::report::{OpenError, Recovery, Stats};
use crate::room::LogRoom;
use crate::scrub::{ControlFileCheck, SegmentCheck};
use crate::segment::{SEGMENT_HEADER_BYTES, Segment, SegmentId, path_of, spare_number};
use crate::shard::Shard;
use crate::state::{
    InFlightGroup, LogState, NextGroup, Outcome, Removals, SPARES_MAX, purged_error, segment_of_in,
};
use crate::votes::{VOTE_BYTES_MAX, Votes};
use crate::watermark::{Watermark, boot_hash};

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
    /// See [`Log::set_inline_writes`].
    inline_writes: AtomicBool,
    /// See [`Log::set_direct_io`].
    direct_io: AtomicBool,
}

impl Log {
    /// Opens the log in `dir`, creating it if necessary, and runs crash recovery (R6). The caller must have
    /// locked the data directory. Blocks, so use it only at startup.
    ///
    /// A log whose durable part is corrupt opens read-only. See [`Recovery::damage`] and
    /// [`Log::discard_damaged`].
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, options: Options) -> Result<(Log, Recovery), OpenError> {
        Self::open_unless(disk, dir, options, |_| false)
    }

    /// Like [`Log::open`], but a corrupt log opens like [`Log::open_read_only`], so that it can be repaired
    /// and recovered again.
    pub fn open_if_intact(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
    ) -> Result<(Log, Recovery), OpenError> {
        Self::open_unless(disk, dir, options, |report| report.corruption().is_some())
    }

    /// Like [`Log::open_if_intact`], but a missing log is only reported, as [`Recovery::fresh`]. If it were
    /// created, the next start would take it for complete (R193).
    pub fn open_existing(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
    ) -> Result<(Log, Recovery), OpenError> {
        Self::open_unless(disk, dir, options, |report| report.fresh || report.corruption().is_some())
    }

    fn open_unless(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        only_inspects: fn(&Recovery) -> bool,
    ) -> Result<(Log, Recovery), OpenError> {
        let at = |source| OpenError::Io { path: dir.to_owned(), source };
        disk.create_dir(dir).map_err(at)?;
        let mut recovered = recover(&*disk, dir, options.durability)?;
        let report = recovered.report.clone();
        if only_inspects(&report) {
            return Ok((Log::closed(disk, dir, options, recovered), report));
        }
        // The `run` file is about to declare the watermark valid.
        if recovered.needs_first_watermark {
            disk.run(Watermark::default().replace_ops(dir)).map_err(at)?;
        }
        // Persist the loss suspicion before a write can destroy its evidence, and the run number before any
        // segment uses it.
        disk.run(recovered.run.replace_ops(dir)).map_err(at)?;
        prepare_votes(&*disk, dir, &mut recovered).map_err(at)?;
        if report.corruption().is_some() {
            return Ok((Log::read_only(disk, dir, options, recovered), report));
        }
        recovered.rewrite_unsynced(&*disk).map_err(at)?;
        let log = Log::start_writing(disk, dir, options, recovered).map_err(at)?;
        Ok((log, report))
    }

    /// Recovers the log like [`Log::open`], for inspection only. Nothing on disk changes and all write
    /// requests are rejected, so the next start sees the same state. Blocks.
    pub fn open_read_only(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
    ) -> Result<(Log, Recovery), OpenError> {
        let recovered = recover(&*disk, dir, options.durability)?;
        let report = recovered.report.clone();
        Ok((Log::closed(disk, dir, options, recovered), report))
    }

    fn closed(disk: Arc<dyn Disk>, dir: &Path, options: Options, recovered: Recovered) -> Log {
        let log = Log::read_only(disk, dir, options, recovered);
        log.shared.state().closed = true;
        log
    }

    /// Starts a new segment, whose start record cuts off anything after the recovered end of the log.
    fn start_writing(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        recovered: Recovered,
    ) -> io::Result<Log> {
        let fresh = recovered.report.fresh;
        let old_tail = recovered.segments.back().map(|old| (old.path.clone(), old.offset(recovered.end)));
        let mut state = state_from_recovery(dir, options, recovered);
        state.roll();
        let Some(NextGroup { writer, group, context }) = state.take_next_group() else {
            unreachable!("a group was just queued and none is in flight");
        };
        let (built, submitted) = build(writer, group, SubmitContext { sync: true, ..context });
        disk.run(built.ops)?;
        state.finish_group(submitted, Ok(()));
        // The group has replaced the file that had the marks.
        if let Some(marks) = commit_marks::write_op(&state.watermark_path, &state.shards) {
            disk.run(vec![marks, Op::Sync { path: state.watermark_path.clone() }])?;
        }
        if let Some((path, len)) = old_tail {
            state.segments.iter_mut().filter(|s| s.path == path).for_each(|s| s.file_bytes = len);
            disk.run(vec![Op::SetLen { path, len }])?;
        }
        if fresh || state.run.durability != state.options.durability {
            state.run.durability = state.options.durability;
            state.run.newest_segment = state.segments.back().map_or(0, |segment| segment.id.number);
            disk.run(state.run.replace_ops(dir))?;
        }
        // Spares from an earlier run may have a different segment size.
        let (spares, segment_bytes) = (std::mem::take(&mut state.spares), state.options.segment_bytes);
        for path in spares {
            let is_whole = disk.len(&path)? == Some(segment_bytes) && state.spares.len() < SPARES_MAX;
            state.next_spare = state.next_spare.max(spare_number(&path) + 1);
            if is_whole { &mut state.spares } else { &mut state.orphans }.push(path);
        }
        let removals = state.take_removals();
        disk.run(removal_ops(dir, &removals))?;
        state.finish_removals(removals);
        Ok(Log::new(disk, state))
    }

    fn new(disk: Arc<dyn Disk>, mut state: LogState) -> Log {
        if let Some(writer) = &mut state.writer {
            writer.stale_handles = vec![Votes::path(&state.dir).into(), Watermark::path(&state.dir)];
        }
        Log {
            shared: Arc::new(Shared {
                disk,
                state: Mutex::new(state),
                inline_writes: AtomicBool::new(false),
                direct_io: AtomicBool::new(true),
            }),
        }
    }

    fn read_only(disk: Arc<dyn Disk>, dir: &Path, options: Options, recovered: Recovered) -> Log {
        let damage = recovered.report.damage.clone();
        let mut state = state_from_recovery(dir, options, recovered);
        state.damage = damage;
        state.keeps_orphans = true;
        Log::new(disk, state)
    }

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

    /// Like [`Log::append`], but accepts precomputed CRC-32C checksums, which saves time for large payloads.
    /// A wrong checksum shows up as corruption when the entry is read back.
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

    /// The latest vote of a shard. If [`Recovery::vote_lost`] is set, `None` does not prove that it never
    /// voted.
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

    /// Like [`Log::read`], but in steps, for callers that must not block for long.
    pub fn begin_read(&self, shard: ShardId, range: Range<u64>, max_bytes: usize) -> io::Result<PendingRead> {
        let read = self.shared.state().plan_read(shard, range.clone(), max_bytes)?;
        Ok(PendingRead {
            log: self.clone(),
            shard,
            from: range.start,
            steps: IncrementalRead::new(shard, read),
        })
    }

    /// The bytes that reading one entry would fetch from the disk: 0 if it is cached or missing.
    pub fn uncached_bytes(&self, shard: ShardId, index: u64) -> u64 {
        let state = self.shared.state();
        let log = state.shards.get(&shard).filter(|log| log.cached(index).is_none());
        log.and_then(|log| log.location(index)).map_or(0, |location| location.size())
    }

    /// Reports that the entries below `index` have been handed to apply. Until then they stay cached, up to 4
    /// times [`Options::cache_bytes`], because they will be read again. If this is never called, all entries
    /// count as released.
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
        let shared = self.shared.clone();
        shared.write_commit_marks();
        let Some((ops, sync)) = shared.state().begin_sync() else { return };
        let begun = Instant::now();
        let done = {
            let shared = shared.clone();
            move |result: io::Result<()>| {
                {
                    let mut state = shared.state();
                    if sync.syncs_segment {
                        state.stats.disk_time += begun.elapsed();
                    }
                    state.finish_sync(sync, outcome(result));
                }
                shared.submit();
                shared.remove_obsolete_segments();
                shared.run_completions();
            }
        };
        shared.disk.submit(Queue::LogSync, ops, Box::new(done));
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
    /// must catch up from their peers before they vote or acknowledge; [`Recovery::discarded`] is reported at
    /// every start until [`Log::clear_suspicion`]. Does nothing if the log is not corrupt.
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
            if state.segments.back().is_some_and(|last| *last.path == *path) && state.check_writable().is_ok()
            {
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

    /// Whether a file that is about to be reused was deleted or shortened. Using it would stop the log, and
    /// with it a node whose memory may have the only copy of the data.
    fn is_lost(&self, path: &Path, bytes: u64) -> bool {
        self.disk.len(path).is_ok_and(|len| len.is_none_or(|len| len < bytes))
    }

    /// Creates the directory again if it was deleted.
    fn restore_dir(&self, dir: &Path) {
        if self.is_lost(dir, 0) {
            let _next_operation_fails = self.disk.create_dir(dir);
        }
    }

    /// Submits the next group, unless one is in flight.
    fn submit(self: &Arc<Self>) {
        loop {
            let Some(NextGroup { writer, group, mut context }) = self.state().take_next_group() else {
                return;
            };
            if group.roll.is_some() || group.control.is_some() {
                self.restore_dir(&writer.dir);
                context.prepared.take_if(|(number, _)| {
                    self.is_lost(&path_of(&writer.dir, *number), writer.segment_bytes)
                });
            }
            let (built, submitted) = build(writer, group, context);
            if built.ops.is_empty() {
                self.state().finish_group(submitted, Ok(()));
                continue;
            }
            let (shared, begun) = (self.clone(), Instant::now());
            let done = move |result: io::Result<()>| {
                let next_segment = {
                    let mut state = shared.state();
                    state.stats.disk_time += begun.elapsed();
                    state.finish_group(submitted, outcome(result));
                    state.begin_prepare()
                };
                shared.submit();
                if let Some((id, spare)) = next_segment {
                    shared.preallocate_segment(id, spare);
                }
                shared.remove_obsolete_segments();
                shared.run_completions();
            };
            if built.is_append && self.direct_io.load(Ordering::Relaxed) {
                return self.disk.submit_append(built.ops, Box::new(done));
            }
            return match self.inline_writes.load(Ordering::Relaxed) {
                true => self.disk.submit_inline(Queue::Log, built.ops, Box::new(done)),
                false => self.disk.submit(Queue::Log, built.ops, Box::new(done)),
            };
        }
    }

    fn write_commit_marks(self: &Arc<Self>) {
        let Some(ops) = self.state().begin_marks() else { return };
        let shared = self.clone();
        let done = move |result: io::Result<()>| {
            shared.state().finish_marks(outcome(result));
            shared.write_commit_marks();
            shared.run_completions();
        };
        self.disk.submit(Queue::LogSync, ops, Box::new(done));
    }

    /// Preallocates the next segment on a background queue, because that can take as long as many appends.
    fn preallocate_segment(self: &Arc<Self>, id: SegmentId, mut spare: Option<PathBuf>) {
        let (dir, segment_bytes) = {
            let state = self.state();
            (state.dir.clone(), state.options.segment_bytes)
        };
        self.restore_dir(&dir);
        let lost = spare.take_if(|spare| self.is_lost(spare, segment_bytes));
        let is_recycled = spare.is_some();
        let mut ops = match spare {
            Some(spare) => recycle_ops(&dir, id, spare),
            None => create_ops(&dir, id, segment_bytes),
        };
        ops.extend(lost.map(|path| Op::Remove { path }));
        // From now on `Queue::Log` writes this file.
        ops.push(Op::Close { path: id.path(&dir).into() });
        let shared = self.clone();
        let done = move |result: io::Result<()>| {
            shared.state().finish_prepare(id, is_recycled, outcome(result));
            shared.submit();
            shared.run_completions();
        };
        self.disk.submit(Queue::LogSync, ops, Box::new(done));
    }

    /// Removes obsolete segments on a background queue, because that can be slow.
    fn remove_obsolete_segments(self: &Arc<Self>) {
        let mut removals = self.state().take_removals();
        if removals.is_empty() {
            return;
        }
        let dir = self.state().dir.clone();
        self.restore_dir(&dir);
        removals.spares.retain(|(segment, _)| !self.is_lost(segment, 0));
        let ops = removal_ops(&dir, &removals);
        let shared = self.clone();
        let done = move |result: io::Result<()>| {
            {
                let mut state = shared.state();
                match outcome(result) {
                    Ok(()) => state.finish_removals(removals),
                    Err(error) => state.fail(error),
                }
            }
            shared.remove_obsolete_segments();
            shared.run_completions();
        };
        self.disk.submit(Queue::Snapshot, ops, Box::new(done));
    }

    /// Runs completions in order, on one thread at a time. A completion may issue new requests.
    fn run_completions(&self) {
        if std::mem::replace(&mut self.state().delivering, true) {
            return;
        }
        loop {
            let (completions, outcome) = {
                let mut state = self.state();
                match state.ready.pop_front() {
                    Some(ready) => ready,
                    None => {
                        state.delivering = false;
                        return;
                    }
                }
            };
            for done in completions {
                done(outcome.clone().map_err(|(kind, reason)| io::Error::new(kind, reason)));
            }
        }
    }
}

fn outcome(result: io::Result<()>) -> Outcome {
    result.map_err(|error| (error.kind(), error.to_string()))
}

fn build(mut writer: Writer, mut group: Group, mut context: SubmitContext) -> (GroupOps, InFlightGroup) {
    let mut built = writer.build(&mut group, &mut context);
    let (bytes, fsyncs) = (std::mem::take(&mut built.bytes), std::mem::take(&mut built.fsyncs));
    let Group { control, completions, .. } = group;
    (built, InFlightGroup { writer, control, run: context.run, completions, bytes, fsyncs })
}

fn removal_ops(dir: &Path, removals: &Removals) -> Vec<Op> {
    let files = removals.files.iter().map(|path| Op::Remove { path: path.clone() });
    let spares = removals.spares.iter().map(|(from, to)| Op::Rename { from: from.clone(), to: to.clone() });
    let mut ops: Vec<Op> = files.chain(spares).collect();
    if !ops.is_empty() {
        ops.push(Op::SyncDir { path: dir.to_owned() });
    }
    ops
}

fn prepare_votes(disk: &dyn Disk, dir: &Path, recovered: &mut Recovered) -> io::Result<()> {
    let path = Votes::path(dir);
    if disk.len(&path)?.is_none() {
        let sync = Op::Sync { path: path.clone().into() };
        disk.run(vec![Op::Create { path, len: 0 }, sync, Op::SyncDir { path: dir.to_owned() }])?;
    }
    disk.run(std::mem::take(&mut recovered.vote_repair))
}

/// Builds the in-memory state from the result of recovery.
fn state_from_recovery(dir: &Path, options: Options, recovered: Recovered) -> LogState {
    let mut state = LogState::new(dir.to_owned(), options, recovered.run, recovered.votes);
    state.segments = recovered.segments;
    for location in recovered.shards.values().flat_map(Shard::locations) {
        let segment = segment_of_in(&state.segments, location.lsn);
        state.segments[segment].live += 1;
    }
    state.shards = recovered.shards;
    (state.orphans, state.spares) = (recovered.orphans, recovered.spares);
    state.next_number = recovered.next_number;
    (state.end, state.written, state.durable) = (recovered.end, recovered.end, recovered.end);
    let nothing = || Segment {
        id: SegmentId { number: 0, run: 0 },
        path: dir.into(),
        start: recovered.end,
        first: recovered.end,
        live: 0,
        dead_at: 0,
        file_bytes: SEGMENT_HEADER_BYTES,
    };
    state.writer = Some(Writer {
        dir: dir.to_owned(),
        segment_bytes: state.options.segment_bytes,
        segment: state.segments.back().cloned().unwrap_or_else(nothing),
        end: recovered.end,
        chain: recovered.chain,
        unsynced: false,
        is_recycled: false,
        watermark: Watermark {
            run: state.run.number,
            votes: state.votes.shards(),
            boot: boot_hash(&state.run.boot_id),
            ..Watermark::default()
        },
        watermark_path: None,
        stale_handles: Vec::new(),
    });
    state
}
