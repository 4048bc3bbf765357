//! The in-memory state of the write-ahead log, including the queue of groups to write. Everything here runs
//! under one lock and does no I/O.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use quorate_env::{Completion, Op};
use quorate_inject::{Bug, is_injected};
use quorate_memory::allocated_bytes;

use crate::commit_marks::{self, MarkSchedule};
use crate::entry::{Entry, IndexTerm, SHARDS_MAX, ShardId};
use crate::group_commit::{ControlOp, Group, Roll, SubmitContext, Writer};
use crate::options::{Durability, Options};
use crate::record::{Record, RecordType, StartMark};
use crate::report::{Damage, Stats};
use crate::room::LogRoom;
use crate::run_file::{RunFile, Suspicion};
use crate::segment::{SEGMENT_HEADER_BYTES, Segment, SegmentId, spare_path};
use crate::shard::{Location, Shard};
use crate::votes::Votes;
use crate::watermark::Watermark;

/// The memory overhead of a cached entry, in addition to its payload.
const CACHED_ENTRY_BYTES: u64 = 64;

/// An entry of this size or more stays cached only until it is written and applied.
const LARGE_BYTES: u32 = 4 << 20;

/// Unapplied entries stay cached up to this multiple of [`Options::cache_bytes`].
const UNRELEASED_FACTOR: u64 = 4;

/// The size of the cache while nothing is appended, if [`Options::cache_bytes`] is not less.
const IDLE_CACHE_BYTES: u64 = 256 << 10;

/// The most spare files kept for recycling. One snapshot can free several segments.
pub(crate) const SPARES_MAX: usize = 4;

/// The in-memory state of the log. It runs ahead of the disk: it includes records that are queued but not yet
/// written.
pub(crate) struct LogState {
    pub dir: PathBuf,
    pub watermark_path: Arc<Path>,
    pub(crate) options: Options,
    pub(crate) shards: BTreeMap<ShardId, Shard>,
    pub(crate) votes: Votes,
    pub(crate) run: RunFile,
    /// Oldest first. New records go into the last one.
    pub(crate) segments: VecDeque<Segment>,
    pub(crate) next_number: u64,
    /// The end of the log, including queued records.
    pub(crate) end: u64,
    /// The LSN up to which the log has been written to the operating system.
    pub(crate) written: u64,
    /// The LSN up to which the log has been fsynced.
    pub(crate) durable: u64,
    /// The watermark of the last completed group, once this run writes one.
    pub(crate) watermark: Option<Watermark>,
    /// The LSN up to which the `watermark` file is durable.
    checkpointed: u64,
    pub(crate) marks: MarkSchedule,
    /// The segment under a background fsync. Its file must not be renamed or removed meanwhile.
    syncing: Option<SegmentId>,
    /// The next segment is being preallocated in the background.
    preparing: bool,
    /// The number of the preallocated next segment, once it is durable, and whether its file is recycled.
    prepared: Option<(u64, bool)>,
    /// Groups waiting for submission. New requests join the last one.
    pub(crate) queue: VecDeque<Group>,
    /// `None` while a group is in flight.
    pub(crate) writer: Option<Writer>,
    pub(crate) damage: Option<Damage>,
    pub(crate) failed: Option<(io::ErrorKind, String)>,
    pub(crate) closed: bool,
    /// Segment files that are not part of the log. In a corrupt log they are the evidence of the corruption,
    /// and are kept until the corrupt part is discarded.
    pub(crate) orphans: Vec<PathBuf>,
    pub(crate) keeps_orphans: bool,
    pub(crate) removing: bool,
    /// Former segment files, kept for recycling.
    pub(crate) spares: Vec<PathBuf>,
    /// False while the disk needs their space.
    pub(crate) keeps_spares: bool,
    /// The number in the next spare's file name.
    pub(crate) next_spare: u64,
    /// Completions to call, in order.
    pub(crate) ready: VecDeque<(Vec<Completion>, Outcome)>,
    pub(crate) delivering: bool,
    /// Cached entries in LSN order, evicted from the front. Some may already be gone.
    cache_order: VecDeque<(ShardId, u64)>,
    cached_entries: usize,
    /// The end of the log at the last [`Self::shrink_idle_cache`].
    end_seen: u64,
    /// The LSNs of large entries that may be cached.
    large: VecDeque<(ShardId, u64)>,
    pub(crate) stats: Stats,
}

/// The result for a completion. Unlike `io::Result`, it can be cloned for many completions.
pub(crate) type Outcome = Result<(), (io::ErrorKind, String)>;

/// The next group to submit.
pub(crate) struct NextGroup {
    pub(crate) writer: Writer,
    pub(crate) group: Group,
    pub(crate) context: SubmitContext,
}

/// Files that are no longer part of the log.
#[derive(Default)]
pub(crate) struct Removals {
    /// Files to delete.
    pub(crate) files: Vec<PathBuf>,
    /// Files to rename to spares.
    pub(crate) spares: Vec<(PathBuf, PathBuf)>,
}

impl Removals {
    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty() && self.spares.is_empty()
    }
}

/// A background fsync in progress.
#[derive(Clone, Copy)]
pub(crate) struct BackgroundSync {
    /// The LSN that it makes durable.
    upto: u64,
    /// It covers a segment, and not only the watermark.
    pub(crate) syncs_segment: bool,
}

/// A group in flight.
pub(crate) struct InFlightGroup {
    pub(crate) writer: Writer,
    pub(crate) control: Option<ControlOp>,
    pub(crate) run: Option<RunFile>,
    pub(crate) completions: Vec<Completion>,
    /// Bytes and fsyncs of segments.
    pub(crate) bytes: u64,
    pub(crate) fsyncs: u64,
}

/// An entry that must be read from disk.
pub(crate) struct OnDisk {
    pub(crate) index: u64,
    pub(crate) location: Location,
}

/// The sources of the entries in a range.
#[derive(Default)]
pub(crate) struct ReadPlan {
    /// The first entries, which are not cached.
    pub(crate) on_disk: Vec<OnDisk>,
    /// The segments that contain them, oldest first.
    pub(crate) segments: Vec<Segment>,
    /// The remaining entries, from the cache.
    pub(crate) cached: Vec<Entry>,
}

impl LogState {
    pub(crate) fn new(dir: PathBuf, options: Options, run: RunFile, votes: Votes) -> LogState {
        LogState {
            watermark_path: Watermark::path(&dir),
            dir,
            options,
            shards: BTreeMap::new(),
            votes,
            run,
            segments: VecDeque::new(),
            next_number: 1,
            end: 0,
            written: 0,
            durable: 0,
            watermark: None,
            checkpointed: 0,
            marks: MarkSchedule::default(),
            syncing: None,
            preparing: false,
            prepared: None,
            queue: VecDeque::new(),
            writer: None,
            damage: None,
            failed: None,
            closed: false,
            orphans: Vec::new(),
            keeps_orphans: false,
            removing: false,
            spares: Vec::new(),
            keeps_spares: true,
            next_spare: 1,
            ready: VecDeque::new(),
            delivering: false,
            cache_order: VecDeque::new(),
            cached_entries: 0,
            end_seen: 0,
            large: VecDeque::new(),
            stats: Stats::default(),
        }
    }

    // ---- requests

    pub(crate) fn append(&mut self, shard: ShardId, entries: Vec<(Entry, Record)>, done: Completion) {
        if let Err(error) = self.check_writable().and_then(|()| self.check_append(shard, &entries)) {
            return self.complete_now(done, Err(error));
        }
        for (entry, record) in entries {
            let (index, term, len) = (entry.index, entry.term, record.payload.len());
            let checksum = record.payload_crc;
            let lsn = self.queue_record(record);
            let len = u32::try_from(len).expect("payloads are limited");
            self.segments.back_mut().expect("records go into a segment").live += 1;
            self.stats.appends += 1;
            self.stats.bytes_cached += cost(&entry);
            self.cached_entries += 1;
            self.cache_order.push_back((shard, lsn));
            if len >= LARGE_BYTES {
                self.large.push_back((shard, lsn));
            }
            let log = self.shards.entry(shard).or_default();
            log.push(index, Location { lsn, term, len, checksum });
            log.cache(entry);
        }
        self.complete_with_group(done);
    }

    fn check_append(&self, shard: ShardId, entries: &[(Entry, Record)]) -> Outcome {
        let invalid = |reason: String| Err((io::ErrorKind::InvalidInput, reason));
        let Some((first, _)) = entries.first() else { return Ok(()) };
        let log = self.shards.get(&shard);
        if log.is_none() && self.shards.len() >= SHARDS_MAX {
            return invalid(format!("the log already has {SHARDS_MAX} shards"));
        }
        if let Some(log) = log
            && !log.may_append(first.index)
        {
            let (index, last) = (first.index, log.last());
            return invalid(format!("shard {shard}: entry {index} cannot follow {last:?}"));
        }
        if entries.last().is_some_and(|(last, _)| last.index == u64::MAX) {
            return invalid(format!("shard {shard}: the highest index cannot be used"));
        }
        let contiguous =
            entries.windows(2).all(|pair| pair[0].0.index.checked_add(1) == Some(pair[1].0.index));
        if !contiguous { invalid(format!("shard {shard}: the entries to append have gaps")) } else { Ok(()) }
    }

    pub(crate) fn truncate(&mut self, shard: ShardId, from: u64, done: Completion) {
        self.change(shard, RecordType::Truncate, (from, 0), done);
    }

    pub(crate) fn purge(&mut self, shard: ShardId, upto: IndexTerm, done: Completion) {
        self.change(shard, RecordType::Purge, upto, done);
    }

    pub(crate) fn reset(&mut self, shard: ShardId, last: IndexTerm, done: Completion) {
        self.change(shard, RecordType::Reset, last, done);
    }

    /// Queues a truncate, purge or reset record and applies it to the in-memory index.
    fn change(&mut self, shard: ShardId, tag: RecordType, at: IndexTerm, done: Completion) {
        if let Err(error) = self.check_writable().and_then(|()| self.check_change(shard, tag, at)) {
            return self.complete_now(done, Err(error));
        }
        if self.changes_nothing(shard, tag, at) {
            return self.complete_with_group(done);
        }
        self.queue_record(Record::new(tag, shard, at, Bytes::new()));
        let end = self.end;
        let LogState { shards, segments, stats, cached_entries, .. } = self;
        let on_removed = |location: Location, entry: Option<Entry>| {
            let position = segment_of_in(segments, location.lsn);
            let segment = &mut segments[position];
            segment.live -= 1;
            segment.dead_at = end;
            if let Some(entry) = entry {
                *cached_entries -= 1;
                stats.bytes_cached -= cost(&entry);
            }
        };
        apply_change(shards.entry(shard).or_default(), tag, at, on_removed);
        self.trim_cache_order();
        self.complete_with_group(done);
    }

    fn check_change(&self, shard: ShardId, tag: RecordType, (index, _): IndexTerm) -> Outcome {
        let invalid = |reason: String| Err((io::ErrorKind::InvalidInput, reason));
        let purged = self.shards.get(&shard).and_then(Shard::purged);
        if let (RecordType::Truncate, Some((purged, _))) = (tag, purged)
            && index <= purged
        {
            return invalid(format!("shard {shard}: cannot truncate from {index}, purged up to {purged}"));
        }
        if !self.shards.contains_key(&shard) && self.shards.len() >= SHARDS_MAX {
            return invalid(format!("the log already has {SHARDS_MAX} shards"));
        }
        Ok(())
    }

    fn changes_nothing(&self, shard: ShardId, tag: RecordType, (index, _): IndexTerm) -> bool {
        let log = self.shards.get(&shard);
        match tag {
            RecordType::Truncate => log.and_then(Shard::last).is_none_or(|(last, _)| index > last),
            RecordType::Purge => log.and_then(Shard::purged).is_some_and(|(purged, _)| index <= purged),
            _ => false,
        }
    }

    pub(crate) fn save_vote(&mut self, shard: ShardId, vote: Bytes, done: Completion) {
        if let Err(error) = self.check_open() {
            return self.complete_now(done, Err(error));
        }
        if !self.votes.has_room_for(shard) {
            let reason = format!("the log already has votes of {SHARDS_MAX} shards");
            return self.complete_now(done, Err((io::ErrorKind::InvalidInput, reason)));
        }
        let (slot, page) = self.votes.set(shard, vote);
        self.stats.votes += 1;
        let shards = self.votes.shards();
        let group = self.open_group();
        group.votes.insert(slot, page);
        group.voted_shards = Some(shards);
        self.complete_with_group(done);
    }

    pub(crate) fn sync(&mut self, done: Completion) {
        if let Err(error) = self.check_open() {
            return self.complete_now(done, Err(error));
        }
        self.open_group().sync = true;
        self.complete_with_group(done);
    }

    pub(crate) fn control(&mut self, control: ControlOp, done: Completion) {
        if let Err(error) = self.check_open() {
            return self.complete_now(done, Err(error));
        }
        match control {
            ControlOp::Discard if self.damage.take().is_none() => return self.complete_with_group(done),
            ControlOp::Discard => self.roll(),
            ControlOp::Close => self.closed = true,
            ControlOp::RewriteControlFiles if self.damage.is_some() => {
                return self.complete_now(done, self.check_writable());
            }
            ControlOp::SetDurability(_) | ControlOp::ClearSuspicion | ControlOp::RewriteControlFiles => {}
        }
        let group = self.open_group();
        group.sync = true;
        group.control = Some(control);
        group.completions.push(done);
    }

    fn check_open(&self) -> Outcome {
        match &self.failed {
            Some(failed) => Err(failed.clone()),
            None if self.closed => Err((io::ErrorKind::Other, "the log is closed".to_owned())),
            None => Ok(()),
        }
    }

    pub(crate) fn check_writable(&self) -> Outcome {
        self.check_open()?;
        match &self.damage {
            Some(damage) => Err((io::ErrorKind::InvalidData, format!("the log is damaged: {damage}"))),
            None => Ok(()),
        }
    }

    // ---- assigning LSNs

    /// Queues a record and returns its LSN.
    fn queue_record(&mut self, record: Record) -> u64 {
        let size = record.size();
        let overhead = self.open_group().overhead();
        if self.is_full_for(overhead + size) {
            self.roll();
        }
        let end = self.end;
        let group = self.open_group();
        let overhead = group.overhead();
        if group.records.is_empty() {
            group.lsn = end;
        }
        let lsn = end + overhead;
        group.end = lsn + size;
        group.records.push(record);
        self.end = lsn + size;
        self.stats.bytes_pending += overhead + size;
        lsn
    }

    /// The last group if it is still open, or else a new one.
    fn open_group(&mut self) -> &mut Group {
        if !self.queue.back().is_some_and(Group::is_open) {
            self.queue.push_back(Group { end: self.end, ..Group::default() });
        }
        self.queue.back_mut().expect("one was just added")
    }

    fn complete_with_group(&mut self, done: Completion) {
        self.open_group().completions.push(done);
    }

    fn is_full_for(&self, bytes: u64) -> bool {
        let segment = self.segments.back().expect("records go into a segment");
        self.end > segment.first && segment.offset(self.end) + bytes > self.options.segment_bytes
    }

    /// Queues the switch to a new segment. Its start record stores the range of each shard's log, so that
    /// older segments can be deleted.
    pub(crate) fn roll(&mut self) {
        let id = SegmentId { number: self.next_number, run: self.run.number };
        self.next_number += 1;
        let shards = self.shards.iter().map(|(id, log)| (*id, log.purged(), log.last())).collect();
        let previous = self.segments.back().map_or(0, |segment| segment.id.number);
        let start = self.end;
        let mark = StartMark { previous, lsn: start, shards };
        let start_record = Record::new(RecordType::Start, ShardId(0), (0, 0), mark.encode());
        let segment = Segment {
            id,
            path: id.path(&self.dir).into(),
            start,
            first: start + start_record.size(),
            live: 0,
            dead_at: 0,
            file_bytes: self.options.segment_bytes,
        };
        self.end = segment.first;
        self.stats.bytes_pending += start_record.size();
        self.segments.push_back(segment.clone());
        let end = self.end;
        if self
            .queue
            .back()
            .is_none_or(|group| !group.is_open() || !group.records.is_empty() || group.roll.is_some())
        {
            self.queue.push_back(Group::default());
        }
        let group = self.queue.back_mut().expect("one was just added");
        group.end = end;
        group.roll = Some(Roll { segment, start_record });
    }

    // ---- submitting

    /// Takes the next group to submit, unless one is in flight.
    pub(crate) fn take_next_group(&mut self) -> Option<NextGroup> {
        if self.failed.is_some() || self.writer.is_none() {
            return None;
        }
        if self.preparing && self.queue.front().is_some_and(uses_prepared) {
            return None;
        }
        let group = self.queue.pop_front()?;
        let context = self.context(&group);
        self.writer.take().map(|writer| NextGroup { writer, group, context })
    }

    /// Returns the next segment to preallocate, if one is due, and the spare file to recycle for it. Appends
    /// continue meanwhile.
    pub(crate) fn begin_prepare(&mut self) -> Option<(SegmentId, Option<PathBuf>)> {
        if self.preparing || self.failed.is_some() || !self.wants_prepared_segment() {
            return None;
        }
        self.preparing = true;
        Some((SegmentId { number: self.next_number, run: self.run.number }, self.spares.pop()))
    }

    pub(crate) fn room(&self) -> LogRoom {
        let size = self.options.segment_bytes;
        let end = self.segments.back().map_or(size, |last| last.offset(self.end));
        let unwritten = self.segments.iter().rev().take_while(|segment| segment.first > self.written).count();
        // Queued records take space of their own only beyond the preallocated size of their segment.
        let may_extend = unwritten > 0 || end > size;
        let extension = if may_extend { self.stats.bytes_pending } else { 0 };
        LogRoom {
            segment_bytes: size,
            used: end.saturating_sub(SEGMENT_HEADER_BYTES),
            is_prepared: self.prepared.is_some() && unwritten == 0,
            unallocated: unwritten as u64 * size + extension,
        }
    }

    /// Preallocation starts when the current segment is half full, so that appends need not wait for it.
    fn wants_prepared_segment(&self) -> bool {
        let Some(last) = self.segments.back() else { return false };
        !self.closed
            && self.damage.is_none()
            && self.prepared.is_none()
            && self.queue.iter().all(|group| group.roll.is_none())
            && last.offset(self.end) - SEGMENT_HEADER_BYTES > self.options.segment_bytes / 2
    }

    fn context(&mut self, group: &Group) -> SubmitContext {
        let sync = group.sync || self.options.durability == Durability::Always;
        let prepared = if uses_prepared(group) { self.prepared.take() } else { None };
        let mut context = SubmitContext {
            durable: self.durable,
            sync,
            prepared,
            run: None,
            vote_ops: Vec::new(),
            marks: None,
        };
        let Some(control) = group.control else { return context };
        let mut run = self.run.clone();
        match control {
            ControlOp::SetDurability(durability) => run.durability = durability,
            ControlOp::ClearSuspicion => {
                run.suspicion = Suspicion::default();
                context.vote_ops = self.votes.clear_free_slots(&self.dir);
            }
            ControlOp::Discard => {
                run.suspicion.discarded = true;
                run.durability = self.options.durability;
                run.clean = None;
            }
            ControlOp::RewriteControlFiles => context.vote_ops = self.votes.replace_ops(&self.dir),
            // A corrupt log does not shut down cleanly. Its `run` file stays unchanged.
            ControlOp::Close if self.damage.is_some() => return context,
            ControlOp::Close => context.marks = commit_marks::write_op(&self.watermark_path, &self.shards),
        }
        context.run = Some(run);
        context
    }

    /// Records the result of a group and queues its completions.
    pub(crate) fn finish_group(&mut self, submitted: InFlightGroup, outcome: Outcome) {
        // A background fsync may have failed meanwhile.
        let outcome = outcome.and_then(|()| self.failed.clone().map_or(Ok(()), Err));
        if let Err(error) = outcome
            && !is_injected(Bug::IgnoreFailedFsync)
        {
            self.ready.push_back((submitted.completions, Err(error.clone())));
            return self.fail(error);
        }
        let InFlightGroup { writer, control, run, completions, bytes, fsyncs } = submitted;
        self.stats.groups += u64::from(bytes > 0);
        self.stats.fsyncs += fsyncs;
        self.stats.bytes_written += bytes;
        self.stats.bytes_pending -= bytes;
        self.written = writer.end;
        self.watermark = writer.watermark_path.is_some().then_some(writer.watermark);
        if !writer.unsynced {
            self.durable = writer.end;
        }
        match control {
            Some(ControlOp::SetDurability(durability)) => self.options.durability = durability,
            Some(ControlOp::Discard) => self.keeps_orphans = false,
            Some(ControlOp::RewriteControlFiles) => self.marks.is_outdated = true,
            Some(ControlOp::ClearSuspicion | ControlOp::Close) | None => {}
        }
        if let Some(run) = run {
            self.run = run;
        }
        self.writer = Some(writer);
        self.ready.push_back((completions, Ok(())));
        self.evict();
    }

    pub(crate) fn unsynced(&self) -> std::ops::Range<u64> {
        self.durable.min(self.end)..self.end
    }

    /// Starts a write of the commit marks, if one is due.
    pub(crate) fn begin_marks(&mut self) -> Option<Vec<Op>> {
        if self.watermark.is_none() || self.check_writable().is_err() || !self.marks.begin_write() {
            return None;
        }
        // Another queue may replace the file, so this one keeps no handle.
        let close = Op::Close { path: self.watermark_path.clone() };
        Some(commit_marks::write_op(&self.watermark_path, &self.shards).into_iter().chain([close]).collect())
    }

    pub(crate) fn finish_marks(&mut self, outcome: Outcome) {
        self.marks.is_writing = false;
        match outcome {
            // The scrubber replaces a deleted file.
            Ok(()) | Err((io::ErrorKind::NotFound, _)) => {}
            Err(error) => self.fail(error),
        }
    }

    /// Starts a background fsync of the newest segment, if necessary, and then of the watermark.
    pub(crate) fn begin_sync(&mut self) -> Option<(Vec<Op>, BackgroundSync)> {
        let mut watermark = self.watermark?;
        if self.options.durability == Durability::Always {
            watermark.written = self.durable;
        }
        if self.syncing.is_some() || watermark.written <= self.checkpointed || self.check_writable().is_err()
        {
            return None;
        }
        // Older segments were fsynced before this one was started.
        let Segment { id, path, .. } = &self.segments[self.segment_of(self.written - 1)];
        self.syncing = Some(*id);
        let sync =
            BackgroundSync { upto: watermark.written, syncs_segment: watermark.written > self.durable };
        let mut ops = Vec::new();
        if sync.syncs_segment {
            // The queue uses its own file descriptor, because the kernel reports a writeback error once per
            // descriptor.
            ops.extend([Op::Sync { path: path.clone() }, Op::Close { path: path.clone() }]);
        }
        ops.extend(watermark.checkpoint_ops(&self.dir));
        Some((ops, sync))
    }

    pub(crate) fn finish_sync(
        &mut self,
        BackgroundSync { upto, syncs_segment }: BackgroundSync,
        outcome: Outcome,
    ) {
        self.syncing = None;
        match outcome {
            Ok(()) => self.checkpointed = upto,
            // The scrubber replaces a deleted file. Until then the writer fsyncs, which has the file open.
            Err((io::ErrorKind::NotFound, _)) => return self.sync(Box::new(|_| ())),
            Err(error) => return self.fail(error),
        }
        self.stats.fsyncs += u64::from(syncs_segment);
        let upto = if is_injected(Bug::SyncCoversLaterWrites) { self.written } else { upto };
        self.durable = self.durable.max(upto);
    }

    pub(crate) fn finish_prepare(&mut self, id: SegmentId, is_recycled: bool, outcome: Outcome) {
        self.preparing = false;
        match outcome {
            Ok(()) => self.prepared = Some((id.number, is_recycled)),
            Err(error) => self.fail(error),
        }
    }

    /// Stops the log permanently. A failed write or fsync is never retried (R7).
    pub(crate) fn fail(&mut self, error: (io::ErrorKind, String)) {
        let error = self.failed.get_or_insert(error).clone();
        let completions = self.queue.drain(..).flat_map(|group| group.completions).collect();
        self.ready.push_back((completions, Err(error)));
    }

    fn complete_now(&mut self, done: Completion, outcome: Outcome) {
        self.ready.push_back((vec![done], outcome));
    }

    /// Takes the files to remove: the oldest segments without live entries, once the records that made them
    /// obsolete and the next segment's start record are durable. Some are kept as spares.
    pub(crate) fn take_removals(&mut self) -> Removals {
        let mut removals = Removals::default();
        if self.removing || self.failed.is_some() || self.keeps_orphans {
            return removals;
        }
        removals.files = std::mem::take(&mut self.orphans);
        if !self.keeps_spares {
            removals.files.append(&mut self.spares);
        }
        while let (Some(oldest), Some(next)) = (self.segments.front(), self.segments.get(1))
            && oldest.live == 0
            && self.syncing != Some(oldest.id)
            && self.durable >= oldest.dead_at.max(next.first)
        {
            let path = oldest.path.to_path_buf();
            // Segments of earlier runs were truncated to their contents, so they cannot be recycled.
            let is_whole = oldest.id.run == self.run.number
                && oldest.file_bytes == self.options.segment_bytes
                && oldest.offset(next.start) <= self.options.segment_bytes;
            if is_whole
                && self.keeps_spares
                && !self.closed
                && self.spares.len() + removals.spares.len() < SPARES_MAX
            {
                removals.spares.push((path, spare_path(&self.dir, self.next_spare)));
                self.next_spare += 1;
            } else {
                removals.files.push(path);
            }
            self.segments.pop_front();
        }
        self.removing = !removals.is_empty();
        removals
    }

    pub(crate) fn finish_removals(&mut self, removals: Removals) {
        self.removing = false;
        self.spares.extend(removals.spares.into_iter().map(|(_, spare)| spare));
    }

    // ---- entry cache

    /// Allows eviction of a shard's entries below `index`, which have been handed to apply.
    pub(crate) fn release(&mut self, shard: ShardId, index: u64) {
        self.shards.entry(shard).or_default().release(index);
        if !self.large.is_empty() || self.stats.bytes_cached > self.options.cache_bytes as u64 {
            self.evict();
        }
    }

    /// Evicts most released entries if nothing was appended since the last call.
    pub(crate) fn shrink_idle_cache(&mut self) {
        if std::mem::replace(&mut self.end_seen, self.end) == self.end {
            self.evict_to(IDLE_CACHE_BYTES.min(self.options.cache_bytes as u64));
        }
    }

    fn evict(&mut self) {
        self.evict_to(self.options.cache_bytes as u64);
    }

    /// Evicts released entries down to `released_max` bytes.
    fn evict_to(&mut self, released_max: u64) {
        while let Some((shard, lsn)) = self.cache_order.front().copied() {
            let bytes = self.stats.bytes_cached;
            let limit = self.options.cache_bytes as u64;
            let log = self.shards.get_mut(&shard).expect("shards are never removed");
            match log.cached_from() {
                Some(location) if location.lsn == lsn => {
                    // Unapplied entries will be read again soon, so keep them cached longer.
                    let released = log.oldest_cached_is_released();
                    let wanted = if released {
                        bytes > released_max
                    } else {
                        bytes > limit.saturating_mul(UNRELEASED_FACTOR)
                    };
                    // Small entries stay cached for followers that lag slightly. A large one would fill the
                    // cache by itself.
                    let behind_large = released && self.large.front().is_some_and(|(_, large)| *large >= lsn);
                    if location.end() > self.written || !(wanted || behind_large) {
                        return;
                    }
                    let entry = log.evict().expect("the entry is cached");
                    self.stats.bytes_cached -= cost(&entry);
                    self.cached_entries -= 1;
                }
                _ => {}
            }
            self.cache_order.pop_front();
            // This also drops large entries that were truncated.
            while self.large.front().is_some_and(|(_, large)| *large <= lsn) {
                self.large.pop_front();
            }
        }
        self.large.clear();
    }

    /// Removes truncated and purged entries from the eviction queue.
    fn trim_cache_order(&mut self) {
        if self.cache_order.len() <= 2 * self.cached_entries + 1024 {
            return;
        }
        let LogState { shards, cache_order, .. } = self;
        cache_order.retain(|(shard, lsn)| shards.get(shard).is_some_and(|log| log.has_cached_at(*lsn)));
    }

    // ---- reading

    pub(crate) fn plan_read(
        &self,
        shard: ShardId,
        range: Range<u64>,
        bytes_max: usize,
    ) -> io::Result<ReadPlan> {
        if let Some((kind, reason)) = &self.failed {
            return Err(io::Error::new(*kind, reason.clone()));
        }
        let mut plan = ReadPlan::default();
        let Some(log) = self.shards.get(&shard) else { return Ok(plan) };
        if let Some((purged, _)) = log.purged()
            && range.start <= purged
            && !range.is_empty()
        {
            return Err(purged_error(shard, range.start, purged));
        }
        let mut bytes = 0;
        for index in range.start.max(log.first())..range.end.min(log.end()) {
            let location = log.location(index).expect("the range is live");
            bytes += location.len as usize;
            if bytes > bytes_max && index > range.start.max(log.first()) {
                break;
            }
            match log.cached(index) {
                Some(entry) => plan.cached.push(entry.clone()),
                None => plan.on_disk.push(OnDisk { index, location: *location }),
            }
        }
        if let (Some(first), Some(last)) = (plan.on_disk.first(), plan.on_disk.last()) {
            let (from, to) = (self.segment_of(first.location.lsn), self.segment_of(last.location.lsn));
            plan.segments = self.segments.range(from..=to).cloned().collect();
        }
        Ok(plan)
    }

    fn segment_of(&self, lsn: u64) -> usize {
        segment_of_in(&self.segments, lsn)
    }

    pub(crate) fn stats(&self) -> Stats {
        let oldest =
            self.shards.iter().filter_map(|(id, log)| Some((log.locations().next()?.lsn, *id))).min();
        let ends = self.segments.iter().skip(1).map(|segment| segment.start).chain([self.end]);
        let sizes = self.segments.iter().zip(ends).map(|(s, end)| s.file_bytes.max(s.offset(end)));
        let locations: usize = self.shards.values().map(Shard::index_bytes).sum();
        let order = self.cache_order.capacity() * size_of::<(ShardId, u64)>();
        Stats {
            bytes_indexed: (locations + order) as u64,
            segments: self.segments.len() as u64,
            bytes_on_disk: sizes.sum::<u64>() + self.spares.len() as u64 * self.options.segment_bytes,
            held_by: oldest.map(|(_, shard)| shard),
            ..self.stats
        }
    }
}

/// Whether a group uses or removes the preallocated segment.
fn uses_prepared(group: &Group) -> bool {
    group.roll.is_some() || group.control == Some(ControlOp::Close)
}

pub(crate) fn purged_error(shard: ShardId, index: u64, purged: u64) -> io::Error {
    let reason = format!("shard {shard}: entry {index} is gone, the log was purged up to {purged}");
    io::Error::new(io::ErrorKind::NotFound, reason)
}

/// Applies a truncate, purge or reset record to a shard's index.
pub(crate) fn apply_change(
    shard: &mut Shard,
    tag: RecordType,
    at: IndexTerm,
    on_removed: impl FnMut(Location, Option<Entry>),
) {
    match tag {
        RecordType::Truncate => shard.truncate(at.0, on_removed),
        RecordType::Purge => shard.purge(at, on_removed),
        RecordType::Reset => shard.reset(at, on_removed),
        RecordType::Start | RecordType::Group | RecordType::Entry => {
            unreachable!("{tag:?} changes no shard's range")
        }
    }
}

/// The position in `segments` of the segment that contains `lsn`.
pub(crate) fn segment_of_in(segments: &VecDeque<Segment>, lsn: u64) -> usize {
    segments.partition_point(|segment| segment.start <= lsn) - 1
}

fn cost(entry: &Entry) -> u64 {
    allocated_bytes(entry.payload.len()) as u64 + CACHED_ENTRY_BYTES
}
