//! The disk operations of the log: groups, background fsyncs, commit marks and preallocation. At most one of
//! each kind is in flight. One method starts it under the lock, and another records its result.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use quorate_env::Op;
use quorate_inject::inject;

use super::{BackgroundSync, InFlightGroup, LogState, NextGroup, Outcome};
use crate::commit_marks;
use crate::group_commit::{ControlOp, Group, PreparedSegment, SubmitContext};
use crate::options::Durability;
use crate::room::LogRoom;
use crate::run_file::Suspicion;
use crate::segment::{SEGMENT_HEADER_BYTES, Segment, SegmentId};

impl LogState {
    /// Takes the next group to submit, unless one is in flight.
    pub(crate) fn take_next_group(&mut self) -> Option<NextGroup> {
        if self.failed.is_some() || self.writer.is_none() {
            return None;
        }
        // Two disk queues must not work on the file of the next segment at once.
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

    /// The state from which the disk space for further appends follows.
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

    /// What the writer needs for a group. A changed `run` file takes effect in memory only when the group has
    /// stored it.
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
        debug_assert!(self.writer.is_none(), "only one group is in flight");
        if let Some(error) = self.group_error(outcome) {
            self.ready.push_back((submitted.completions, Err(error.clone())));
            return self.fail(error);
        }

        let InFlightGroup { writer, control, run, completions, bytes, fsyncs } = submitted;
        debug_assert!((self.written..=self.end).contains(&writer.end), "groups complete in LSN order");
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
            // The new `watermark` file has no commit marks.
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

    /// Why a group must not be acknowledged: its own error, or that of a background fsync meanwhile (R7).
    fn group_error(&self, outcome: Outcome) -> Option<(io::ErrorKind, String)> {
        inject!(IgnoreFailedFsync => return None);
        outcome.err().or_else(|| self.failed.clone())
    }

    /// The LSNs that are assigned and not durable.
    pub(crate) fn unsynced(&self) -> Range<u64> {
        self.durable.min(self.end)..self.end
    }

    /// Starts a write of the commit marks, if one is due.
    pub(crate) fn begin_marks(&mut self) -> Option<Vec<Op>> {
        if self.watermark.is_none() || self.check_writable().is_err() {
            return None;
        }
        if !self.marks.begin_write() {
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
            // The groups fsync the segment themselves, so only the watermark is left.
            watermark.written = self.durable;
        }
        let has_grown = watermark.written > self.checkpointed;
        if self.syncing.is_some() || !has_grown || self.check_writable().is_err() {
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
        // After the fsync of the segment, so that the checkpoint never claims too much (R193).
        ops.extend(watermark.checkpoint_ops(&self.dir));
        Some((ops, sync))
    }

    /// Records the result of a background fsync.
    pub(crate) fn finish_sync(&mut self, sync: BackgroundSync, outcome: Outcome) {
        debug_assert!(sync.upto <= self.written, "an fsync covers only what was written before it");
        self.syncing = None;
        match outcome {
            Ok(()) => self.checkpointed = sync.upto,
            // The scrubber replaces a deleted file. Until then the writer fsyncs, which has the file open.
            Err((io::ErrorKind::NotFound, _)) => return self.sync(Box::new(|_| ())),
            Err(error) => return self.fail(error),
        }

        self.stats.fsyncs += u64::from(sync.syncs_segment);
        // A group may have fsynced further meanwhile.
        self.durable = self.durable.max(sync.upto);
        inject!(SyncCoversLaterWrites => self.durable = self.durable.max(self.written));
    }

    /// Records the result of the preallocation of a segment.
    pub(crate) fn finish_prepare(&mut self, id: SegmentId, is_recycled: bool, outcome: Outcome) {
        debug_assert!(self.preparing && self.prepared.is_none(), "at most one segment is preallocated");
        self.preparing = false;
        match outcome {
            Ok(()) => self.prepared = Some(PreparedSegment { number: id.number, is_recycled }),
            Err(error) => self.fail(error),
        }
    }

    /// Stops the log permanently. A failed write or fsync is never retried (R7).
    pub(crate) fn fail(&mut self, error: (io::ErrorKind, String)) {
        let error = self.failed.get_or_insert(error).clone();
        let completions = self.queue.drain(..).flat_map(|group| group.completions).collect();
        self.ready.push_back((completions, Err(error)));
    }
}

/// Whether a group uses or removes the preallocated segment.
fn uses_prepared(group: &Group) -> bool {
    group.roll.is_some() || group.control == Some(ControlOp::Close)
}
