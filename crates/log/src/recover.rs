//! Crash recovery: rebuilds the log from files that may be torn or corrupt (R6).
//!
//! Recovery finds the [chain of segments](crate::segment_chain), [scans it](crate::log_scan) up to the first
//! record that fails verification, and compares the end with the control files. From how the last run has
//! ended, it then concludes whether acknowledged entries or votes may be lost.
//!
//! The control files are `run`, which describes the last start and how it ended, `votes`, and
//! [`watermark`](crate::watermark). The last one is a second record of how far the log reaches, and also has
//! the [commit index](crate::commit_marks) of each shard.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};

use quorate_env::{Disk, Op};

use crate::commit_marks;
use crate::entry::ShardId;
use crate::log_scan::LogScan;
use crate::options::Durability;
use crate::report::{OpenError, Recovery};
use crate::run_file::{self, RUN_FILE_BYTES_MAX, RunFile, Suspicion};
use crate::scan::read_full;
use crate::segment::{FORMAT, Segment, is_spare, path_of};
use crate::segment_chain::{SegmentFile, find_segments};
use crate::shard::Shard;
use crate::votes::{self, Votes};
use crate::watermark::{Watermark, boot_hash};

/// How much of the tail is rewritten at once.
const REWRITE_BYTES: u64 = 8 << 20;

/// The result of recovery.
pub(crate) struct Recovered {
    pub(crate) shards: BTreeMap<ShardId, Shard>,
    /// The log's segments up to the end or the damage, oldest first.
    pub(crate) segments: VecDeque<Segment>,
    /// The end of the last valid record. `chain` is its header checksum.
    pub(crate) end: u64,
    pub(crate) chain: u32,
    /// The LSN up to which the log is certainly durable, however the last run ended.
    pub(crate) durable: u64,
    /// Segment files that are not part of the log.
    pub(crate) orphans: Vec<PathBuf>,
    /// Files available for recycling.
    pub(crate) spares: Vec<PathBuf>,
    pub(crate) next_number: u64,
    /// The contents of the `run` file for this run.
    pub(crate) run: RunFile,
    pub(crate) votes: Votes,
    /// The operations that repair both copies of each vote.
    pub(crate) vote_repair: Vec<Op>,
    /// The last run kept no watermark.
    pub(crate) needs_first_watermark: bool,
    pub(crate) report: Recovery,
}

/// Reads a log directory without modifying it.
pub(crate) fn recover(disk: &dyn Disk, dir: &Path, durability: Durability) -> Result<Recovered, OpenError> {
    let last_run = read_run(disk, dir)?;
    let last_run = last_run.as_ref();
    let found = find_segments(disk, dir)?;
    let votes = votes::read(disk, dir).map_err(error_at(&Votes::path(dir)))?;
    let has_votes_file = disk.len(&Votes::path(dir)).map_err(error_at(dir))?.is_some();
    let mut log = LogScan::read(disk, dir, &found, last_run).map_err(error_at(dir))?;

    // A log that lacks a segment or its tail has valid checksums. Only other records show the loss (R193).
    log.check_gaps(dir);
    log.check_against_last_run(dir, last_run);
    let boot_id = run_file::truncated(&disk.boot_id()).to_owned();
    let watermark = read_watermark(disk, dir, last_run, &boot_id)?;
    let had_watermark = last_run.map_or(watermark.is_some(), |run| run.has_watermark);
    let is_tail_doubtful = log.check_tail(dir, watermark, last_run, &boot_id);
    if last_run.is_none()
        && log.segments.is_empty()
        && let Some(file) = found.last()
    {
        // The `run` file is written before any segment, so this is not an interrupted first start.
        log.segment_is_missing(dir, file.number);
    }
    let watermark = watermark.unwrap_or_default();

    let newest_segment = log.newest.max(log.newest_durable());
    log.drop_empty_tail();
    commit_marks::load(disk, dir, &mut log.shards).map_err(error_at(&Watermark::path(dir)))?;

    let ending = LastEnding::infer(last_run, &found, &log, &boot_id);
    let lacks_votes = !has_votes_file || votes.votes.shards() < log.least_votes(&watermark);
    let evidence = LossEvidence {
        last_group_damaged: log.last_group_damaged,
        is_tail_doubtful,
        is_vote_unreadable: votes.lost,
        lacks_votes,
    };

    // The numbers of this run and of its first segment must be new, or the records of a former segment could
    // become valid again.
    let past_runs = found.iter().filter_map(SegmentFile::run).chain(last_run.map(|run| run.number));
    let run_number = past_runs.fold(watermark.run, u64::max) + 1;
    let past_segments = found.iter().map(|file| file.number).chain([newest_segment]);
    let next_number = past_segments.fold(watermark.segment, u64::max) + 1;

    let run = RunFile {
        number: run_number,
        newest_segment,
        durability: ending.durability_until_synced(durability),
        suspicion: ending.suspicion(&evidence),
        // A corrupt log must remember its clean shutdown, or the next start would mistake the corruption for
        // a torn tail.
        clean: last_run.and_then(|run| run.clean).filter(|_| log.is_corrupt()),
        boot_id,
        has_watermark: true,
    };
    let durable = if ending.clean { log.end } else { log.durable.min(log.end) };
    let report = ending.report(&log, &run, durable, durability);

    Ok(Recovered {
        durable,
        orphans: find_orphans(dir, &found, &log),
        spares: find_spares(disk, dir).map_err(error_at(dir))?,
        next_number,
        shards: log.shards,
        segments: log.segments,
        end: log.end,
        chain: log.chain,
        run,
        votes: votes.votes,
        vote_repair: votes.repair,
        needs_first_watermark: !had_watermark,
        report,
    })
}

/// Converts an I/O error of this file or directory.
fn error_at(path: &Path) -> impl FnOnce(io::Error) -> OpenError + use<> {
    let path = path.to_owned();
    move |source| OpenError::Io { path, source }
}

/// The watermark, unless it is lost or the last run did not maintain it.
fn read_watermark(
    disk: &dyn Disk,
    dir: &Path,
    last_run: Option<&RunFile>,
    boot_id: &str,
) -> Result<Option<Watermark>, OpenError> {
    // After a rollback to a release that does not maintain the watermark, the file is out of date.
    if last_run.is_some_and(|run| !run.has_watermark) {
        return Ok(None);
    }
    Watermark::read(disk, dir, boot_hash(boot_id)).map_err(error_at(&Watermark::path(dir)))
}

/// The segment files that are not part of the log.
fn find_orphans(dir: &Path, found: &[SegmentFile], log: &LogScan) -> Vec<PathBuf> {
    let in_log: Vec<u64> = log.segments.iter().map(|segment| segment.id.number).collect();
    let orphans = found.iter().filter(|file| !in_log.contains(&file.number));
    orphans.map(|file| path_of(dir, file.number)).collect()
}

fn find_spares(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(disk.list(dir)?.iter().filter(|name| is_spare(name)).map(|name| dir.join(name)).collect())
}

/// How the last run has ended. Without a `run` file nothing is known about it, so the worst is assumed.
struct LastEnding {
    /// No run has created the log completely, so nothing was acknowledged.
    fresh: bool,
    clean: bool,
    /// The page cache is lost, with whatever was not fsynced.
    os_crashed: bool,
    durability: Durability,
    /// What earlier starts have suspected, and no run has cleared.
    suspicion: Suspicion,
}

/// The signs that this start has found of a loss of acknowledged data.
struct LossEvidence {
    last_group_damaged: bool,
    /// No watermark tells whether the tail is complete.
    is_tail_doubtful: bool,
    /// Both copies of a completed vote are damaged.
    is_vote_unreadable: bool,
    /// The `votes` file is missing, or has fewer votes than it must have.
    lacks_votes: bool,
}

impl LastEnding {
    fn infer(last_run: Option<&RunFile>, found: &[SegmentFile], log: &LogScan, boot_id: &str) -> Self {
        // The first start records a segment in the `run` file only after the log is fully created.
        let never_opened = last_run.map_or(found.is_empty(), |run| run.newest_segment == 0);
        let fresh = never_opened && log.shards.is_empty() && !log.is_corrupt();
        let clean = last_run.is_some_and(|run| run.clean.is_some());
        let is_same_boot = last_run.is_some_and(|run| run.boot_id == boot_id);

        Self {
            fresh,
            clean,
            os_crashed: !fresh && !clean && !is_same_boot,
            durability: last_run.map_or(Durability::EverySecond, |run| run.durability),
            suspicion: last_run.map_or(Suspicion::default(), |run| run.suspicion),
        }
    }

    /// The loss suspicion of this run. It only grows: otherwise a second crash, before the replicas have
    /// caught up, would make the log look intact.
    fn suspicion(&self, evidence: &LossEvidence) -> Suspicion {
        let mut suspicion = self.suspicion;
        if !self.fresh {
            suspicion.last_group_damaged |= evidence.last_group_damaged || evidence.is_tail_doubtful;
            suspicion.torn_by_crash |= evidence.is_tail_doubtful;
            suspicion.vote_lost |= evidence.lacks_votes;
        }
        if self.os_crashed {
            // After a reboot, the watermark is too old to show that the damaged group was not acknowledged.
            suspicion.torn_by_crash |= evidence.last_group_damaged;
            suspicion.unsynced_lost |= self.durability == Durability::EverySecond;
        }
        suspicion.vote_lost |= evidence.is_vote_unreadable;
        suspicion
    }

    /// The mode that the `run` file records at first. The last run's weaker mode stays until its tail is
    /// fsynced, because a crash can still lose that tail.
    fn durability_until_synced(&self, configured: Durability) -> Durability {
        let may_have_unsynced_tail = !self.fresh && self.durability == Durability::EverySecond;
        if may_have_unsynced_tail { Durability::EverySecond } else { configured }
    }

    /// The report for the replicas. `durable` is the LSN up to which the log is certainly durable.
    fn report(&self, log: &LogScan, run: &RunFile, durable: u64, configured: Durability) -> Recovery {
        let last_durable = |(id, shard): (&ShardId, &Shard)| Some((*id, shard.last_before(durable)?));
        Recovery {
            fresh: self.fresh,
            starts: run.number,
            clean: self.clean,
            os_crashed: self.os_crashed,
            durability: if self.fresh { configured } else { self.durability },
            torn_tail_bytes: log.torn_tail_bytes,
            damage: log.damage.clone(),
            last_group_damaged: run.suspicion.last_group_damaged,
            torn_by_crash: run.suspicion.torn_by_crash,
            unsynced_lost: run.suspicion.unsynced_lost,
            vote_lost: run.suspicion.vote_lost,
            discarded: run.suspicion.discarded,
            shards: log.shards.iter().map(|(id, shard)| (*id, shard.state())).collect(),
            durable: log.shards.iter().filter_map(last_durable).collect(),
        }
    }
}

impl Recovered {
    /// Rewrites and fsyncs the tail that may exist only in the page cache. After a failed fsync in the
    /// previous process, the kernel may hold clean pages that never reached the disk (R7).
    pub(crate) fn rewrite_unsynced(&self, disk: &dyn Disk) -> io::Result<()> {
        let Some(segment) = self.segments.back() else { return Ok(()) };
        // Older segments were fsynced before this one was started.
        let mut at = self.durable.max(segment.start);
        let path = segment.path.clone();
        let has_tail = at < self.end;

        while at < self.end {
            let len = (self.end - at).min(REWRITE_BYTES);
            let offset = segment.offset(at);
            let bytes = read_full(disk, &path, offset, len as usize)?;
            if bytes.len() as u64 != len {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file became shorter"));
            }
            disk.run(vec![Op::Write { path: path.clone(), offset, bufs: vec![bytes] }])?;
            at += len;
        }
        if has_tail { disk.run(vec![Op::Sync { path }]) } else { Ok(()) }
    }
}

/// Reads the `run` file. `None` if it is missing or damaged.
pub(crate) fn read_run(disk: &dyn Disk, dir: &Path) -> Result<Option<RunFile>, OpenError> {
    let path = RunFile::path(dir);
    let at = |source| OpenError::Io { path: path.clone(), source };
    if disk.len(&path).map_err(at)?.is_none() {
        return Ok(None);
    }
    let bytes = read_full(disk, &path, 0, RUN_FILE_BYTES_MAX).map_err(at)?;
    RunFile::decode(&bytes).map_err(|found| OpenError::Version { path: path.clone(), found, known: FORMAT })
}
