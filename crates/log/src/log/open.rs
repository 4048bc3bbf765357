//! Opens the log after crash recovery. The writes come in an order in which a further crash hides no loss.

use std::io;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use quorate_env::{Disk, Op};

use super::submit::{build, removal_ops};
use super::{Log, Shared};
use crate::commit_marks;
use crate::group_commit::{SubmitContext, Writer};
use crate::options::Options;
use crate::recover::{Recovered, recover};
use crate::report::{OpenError, Recovery};
use crate::segment::{SEGMENT_HEADER_BYTES, Segment, SegmentId, spare_number};
use crate::shard::Shard;
use crate::state::{LogState, NextGroup, SPARES_MAX, segment_of_in};
use crate::votes::Votes;
use crate::watermark::{Watermark, boot_hash};

impl Log {
    /// Opens the log in `dir`, creating it if necessary, and runs crash recovery (R6). The caller must have
    /// locked the data directory. Blocks, so use it only at startup.
    ///
    /// A log whose durable part is corrupt opens read-only. See [`Recovery::damage`] and
    /// [`Log::discard_damaged`].
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, options: Options) -> Result<(Log, Recovery), OpenError> {
        Self::open_unless(disk, dir, options, |_| false)
    }

    /// Opens the log for writing, unless it is corrupt. Then nothing on disk changes and all writes are
    /// rejected, so that it can be repaired and recovered again. Blocks.
    pub fn open_if_intact(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
    ) -> Result<(Log, Recovery), OpenError> {
        Self::open_unless(disk, dir, options, |report| report.corruption().is_some())
    }

    /// Opens the log for writing, unless it is corrupt or missing. A missing log is only reported, as
    /// [`Recovery::fresh`]. If it were created, the next start would take it for complete (R193). Blocks.
    pub fn open_existing(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
    ) -> Result<(Log, Recovery), OpenError> {
        Self::open_unless(disk, dir, options, |report| report.fresh || report.corruption().is_some())
    }

    /// Recovers the log. If `only_inspects` accepts the report, no file changes and the log is closed.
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

        // The start record of the next segment claims that everything before it is durable, also after a
        // discard.
        recovered.rewrite_unsynced(&*disk).map_err(at)?;
        if report.corruption().is_some() {
            return Ok((Log::read_only(disk, dir, options, recovered), report));
        }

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
        debug_assert!(recovered.report.corruption().is_none(), "only a discard cuts off a corrupt part");
        let fresh = recovered.report.fresh;
        let old_tail = recovered.segments.back().map(|old| (old.path.clone(), old.offset(recovered.end)));
        let mut state = state_from_recovery(dir, options, recovered);
        start_segment(&*disk, &mut state)?;

        // The new start record is durable, so the rest of the old file is no longer evidence of anything.
        if let Some((path, len)) = old_tail {
            for segment in state.segments.iter_mut().filter(|segment| segment.path == path) {
                segment.file_bytes = len;
            }
            disk.run(vec![Op::SetLen { path, len }])?;
        }

        // The log exists and the last run's tail is durable, so the `run` file may say so.
        if fresh || state.run.durability != state.options.durability {
            state.run.durability = state.options.durability;
            state.run.newest_segment = state.segments.back().map_or(0, |segment| segment.id.number);
            disk.run(state.run.replace_ops(dir))?;
        }

        keep_usable_spares(&*disk, &mut state)?;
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
}

/// Writes and fsyncs the start of this run's first segment.
fn start_segment(disk: &dyn Disk, state: &mut LogState) -> io::Result<()> {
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
    Ok(())
}

/// Turns the surplus spares of earlier runs into orphans, and those of another segment size too.
fn keep_usable_spares(disk: &dyn Disk, state: &mut LogState) -> io::Result<()> {
    for path in std::mem::take(&mut state.spares) {
        let has_segment_size = disk.len(&path)? == Some(state.options.segment_bytes);
        state.next_spare = state.next_spare.max(spare_number(&path) + 1);
        if has_segment_size && state.spares.len() < SPARES_MAX {
            state.spares.push(path);
        } else {
            state.orphans.push(path);
        }
    }
    Ok(())
}

/// Creates the `votes` file if it is missing, and makes both copies of each vote intact and durable.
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
    state.orphans = recovered.orphans;
    state.spares = recovered.spares;
    state.next_number = recovered.next_number;

    // The tail is rewritten and fsynced before the log accepts a request.
    state.end = recovered.end;
    state.written = recovered.end;
    state.durable = recovered.end;

    // In a log without segments, the first roll replaces this one before anything is written.
    let placeholder = || Segment {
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
        segment: state.segments.back().cloned().unwrap_or_else(placeholder),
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
