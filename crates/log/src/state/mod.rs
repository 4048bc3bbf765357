//! The in-memory state of the write-ahead log, including the queue of groups to write. Everything here runs
//! under one lock and does no I/O.
//!
//! | module | contents |
//! |---|---|
//! | `requests` | checks requests, assigns LSNs and queues their records in groups |
//! | `submissions` | decides which disk operation is next, and records its result |
//! | `removals` | decides which segments are removed or recycled |
//! | `cache` | the cache of recent entries |

mod cache;
mod removals;
mod requests;
mod submissions;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_env::Completion;

use crate::commit_marks::MarkSchedule;
use crate::entry::{Entry, IndexTerm, ShardId};
use crate::group_commit::{ControlOp, Group, PreparedSegment, SubmitContext, Writer};
use crate::options::Options;
use crate::record::RecordType;
use crate::report::{Damage, Stats};
use crate::run_file::RunFile;
use crate::segment::{Segment, SegmentId};
use crate::shard::{Location, Shard};
use crate::votes::Votes;
use crate::watermark::Watermark;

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
    /// The preallocated next segment, once it is durable.
    prepared: Option<PreparedSegment>,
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

    /// Finds the existing entries of `range`, up to `bytes_max` of payload but at least one.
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

        let start = range.start.max(log.first());
        let mut bytes = 0;
        for index in start..range.end.min(log.end()) {
            let location = log.location(index).expect("the range is live");
            bytes += location.len as usize;
            if bytes > bytes_max && index > start {
                break;
            }
            match log.cached(index) {
                Some(entry) => plan.cached.push(entry.clone()),
                None => plan.on_disk.push(OnDisk { index, location: *location }),
            }
        }

        if let Some(first) = plan.on_disk.first()
            && let Some(last) = plan.on_disk.last()
        {
            debug_assert!(last.location.end() <= self.written, "an entry stays cached until it is written");
            let from = self.segment_of(first.location.lsn);
            let to = self.segment_of(last.location.lsn);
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

pub(crate) fn purged_error(shard: ShardId, index: u64, purged: u64) -> io::Error {
    let reason = format!("shard {shard}: entry {index} is gone, the log was purged up to {purged}");
    io::Error::new(io::ErrorKind::NotFound, reason)
}

/// Applies a truncate, purge or reset record to a shard's index.
pub(crate) fn apply_change(
    shard: &mut Shard,
    tag: RecordType,
    at @ (index, _): IndexTerm,
    on_removed: impl FnMut(Location, Option<Entry>),
) {
    match tag {
        RecordType::Truncate => shard.truncate(index, on_removed),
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
