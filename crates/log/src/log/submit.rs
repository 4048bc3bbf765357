//! Submits the log's operations to the disk, and runs their completions. The lock is never held meanwhile.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_env::{Instant, Op, Queue};

use super::Shared;
use crate::group_commit::{Group, GroupOps, SubmitContext, Writer, create_ops, recycle_ops};
use crate::segment::{SegmentId, path_of};
use crate::state::{InFlightGroup, NextGroup, Outcome, Removals};

impl Shared {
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
    pub(super) fn submit(self: &Arc<Self>) {
        loop {
            let Some(NextGroup { writer, group, mut context }) = self.state().take_next_group() else {
                return;
            };
            if group.roll.is_some() || group.control.is_some() {
                self.restore_dir(&writer.dir);
                // Without its preallocated file, the group creates the segment itself.
                context.prepared.take_if(|prepared| {
                    self.is_lost(&path_of(&writer.dir, prepared.number), writer.segment_bytes)
                });
            }

            let (built, submitted) = build(writer, group, context);
            if !built.ops.is_empty() {
                return self.submit_group(built, submitted);
            }
            self.state().finish_group(submitted, Ok(()));
        }
    }

    /// Passes the operations of a group to the disk.
    fn submit_group(self: &Arc<Self>, built: GroupOps, submitted: InFlightGroup) {
        let shared = self.clone();
        let begun = Instant::now();
        let done = Box::new(move |result: io::Result<()>| shared.on_group_done(submitted, begun, result));

        if built.is_append && self.direct_io.load(Ordering::Relaxed) {
            self.disk.submit_append(built.ops, done);
        } else if self.inline_writes.load(Ordering::Relaxed) {
            self.disk.submit_inline(Queue::Log, built.ops, done);
        } else {
            self.disk.submit(Queue::Log, built.ops, done);
        }
    }

    fn on_group_done(self: &Arc<Self>, submitted: InFlightGroup, begun: Instant, result: io::Result<()>) {
        let next_segment = {
            let mut state = self.state();
            state.stats.disk_time += begun.elapsed();
            state.finish_group(submitted, outcome(result));
            state.begin_prepare()
        };

        // The next group comes first, so that the disk is not idle during the other steps.
        self.submit();
        if let Some((id, spare)) = next_segment {
            self.preallocate_segment(id, spare);
        }
        self.remove_obsolete_segments();
        self.run_completions();
    }

    /// Fsyncs the newest segment and the watermark on a background queue, if they need it.
    pub(super) fn sync_in_background(self: &Arc<Self>) {
        let Some((ops, sync)) = self.state().begin_sync() else { return };
        let begun = Instant::now();
        let shared = self.clone();
        let done = move |result: io::Result<()>| {
            {
                let mut state = shared.state();
                if sync.syncs_segment {
                    state.stats.disk_time += begun.elapsed();
                }
                state.finish_sync(sync, outcome(result));
            }
            // If a file was deleted, `finish_sync` has queued a group.
            shared.submit();
            shared.remove_obsolete_segments();
            shared.run_completions();
        };
        self.disk.submit(Queue::LogSync, ops, Box::new(done));
    }

    /// Writes the commit marks on a background queue, if that is due.
    pub(super) fn write_commit_marks(self: &Arc<Self>) {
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
    pub(super) fn remove_obsolete_segments(self: &Arc<Self>) {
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
    pub(super) fn run_completions(&self) {
        let is_delivering = std::mem::replace(&mut self.state().delivering, true);
        if is_delivering {
            return;
        }

        loop {
            let (completions, outcome) = {
                let mut state = self.state();
                // Under the same lock as the check, or a completion of another thread could be left behind.
                let Some(ready) = state.ready.pop_front() else {
                    state.delivering = false;
                    return;
                };
                ready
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

/// Splits a group into its disk operations and what its completion needs.
pub(super) fn build(
    mut writer: Writer,
    mut group: Group,
    mut context: SubmitContext,
) -> (GroupOps, InFlightGroup) {
    let mut built = writer.build(&mut group, &mut context);
    let bytes = std::mem::take(&mut built.bytes);
    let fsyncs = std::mem::take(&mut built.fsyncs);
    let Group { control, completions, .. } = group;
    (built, InFlightGroup { writer, control, run: context.run, completions, bytes, fsyncs })
}

pub(super) fn removal_ops(dir: &Path, removals: &Removals) -> Vec<Op> {
    let files = removals.files.iter().map(|path| Op::Remove { path: path.clone() });
    let spares = removals.spares.iter().map(|(from, to)| Op::Rename { from: from.clone(), to: to.clone() });
    let mut ops: Vec<Op> = files.chain(spares).collect();
    if !ops.is_empty() {
        ops.push(Op::SyncDir { path: dir.to_owned() });
    }
    ops
}
