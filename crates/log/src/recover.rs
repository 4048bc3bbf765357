//! Crash recovery: rebuilds the log from files that may be torn or corrupt (R6).
//!
//! The newest segment with a valid start record names its predecessor and where that one ends, and so on back
//! to the oldest. This chain is the log; other files in the directory are not part of it. The chain is
//! scanned from oldest to newest, and the log ends at the first record that fails verification.
//!
//! That record is corruption if it is known to have been durable, and otherwise the torn tail of a crash. The
//! evidence comes from group records before and after it, the start records of later segments, the
//! clean-shutdown marker, and the watermark, which also reveals a tail that is missing altogether (R193).

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};

use quorate_env::{Disk, Op};
use quorate_inject::{Bug, is_injected};

use crate::commit_marks;
use crate::entry::{SHARDS_MAX, ShardId};
use crate::options::Durability;
use crate::record::{GROUP_BYTES, HEADER_BYTES, Header, RecordType, StartMark};
use crate::report::{Damage, OpenError, Recovery};
use crate::run_file::{self, CleanEnd, RUN_FILE_BYTES_MAX, RunFile, Suspicion};
use crate::scan::{Extent, Reader, Scanned, Stop, TailSearch, read_full, read_start, scan, search_tail};
use crate::segment::{
    DecodedHeader, FORMAT, SEGMENT_HEADER_BYTES, Segment, SegmentId, is_spare, number_of, path_of,
};
use crate::shard::{Location, Shard};
use crate::state::apply_change;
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
    let at = |path: &Path| {
        let path = path.to_owned();
        move |source| OpenError::Io { path, source }
    };
    let last_run = read_run(disk, dir)?;
    let found = find_segments(disk, dir)?;
    let votes = votes::read(disk, dir).map_err(at(&Votes::path(dir)))?;
    let votes_are_gone = disk.len(&Votes::path(dir)).map_err(at(dir))?.is_none();
    let mut log = LogScan::read(disk, dir, &found, last_run.as_ref()).map_err(at(dir))?;
    log.check_gaps(dir);
    log.check_against_last_run(dir, last_run.as_ref());
    let boot_id = run_file::truncated(&disk.boot_id()).to_owned();
    // After a rollback to a release that does not maintain the watermark, the file is out of date.
    let watermark = match &last_run {
        Some(run) if !run.has_watermark => None,
        _ => Watermark::read(disk, dir, boot_hash(&boot_id)).map_err(at(&Watermark::path(dir)))?,
    };
    let has_watermark = last_run.as_ref().map_or(watermark.is_some(), |run| run.has_watermark);
    let is_tail_doubtful = log.check_tail(dir, watermark, last_run.as_ref(), &boot_id);
    if let (None, Some(file), true) = (&last_run, found.last(), log.segments.is_empty()) {
        log.segment_is_missing(dir, file.number);
    }
    let (watermark, below_durable) = (watermark.unwrap_or_default(), log.is_corrupt());
    let newest = log.newest.max(log.newest_durable());
    log.drop_empty_tail();
    commit_marks::load(disk, dir, &mut log.shards).map_err(at(&Watermark::path(dir)))?;

    // The first start records a segment in the `run` file only after the log is fully created.
    let never_opened = last_run.as_ref().map_or(found.is_empty(), |run| run.newest_segment == 0);
    let fresh = never_opened && log.shards.is_empty() && !below_durable;
    let clean = last_run.as_ref().is_some_and(|run| run.clean.is_some());
    // Without a `run` file nothing is known about the last run, so assume the worst.
    let os_crashed = !fresh && !clean && last_run.as_ref().is_none_or(|run| run.boot_id != boot_id);
    let last_durability = last_run.as_ref().map_or(Durability::EverySecond, |run| run.durability);
    let mut suspicion = last_run.as_ref().map_or(Suspicion::default(), |run| run.suspicion);
    suspicion.last_group_damaged |= (log.last_group_damaged || is_tail_doubtful) && !fresh;
    suspicion.torn_by_crash |= log.last_group_damaged && os_crashed || is_tail_doubtful && !fresh;
    suspicion.unsynced_lost |= os_crashed && last_durability == Durability::EverySecond;
    let votes_are_gone = votes_are_gone || votes.votes.shards() < log.least_votes(&watermark);
    suspicion.vote_lost |= votes.lost || votes_are_gone && !fresh;

    let past_runs = found.iter().filter_map(SegmentFile::run).chain(last_run.as_ref().map(|run| run.number));
    let run = RunFile {
        number: past_runs.fold(watermark.run, u64::max) + 1,
        newest_segment: newest,
        // Keep the last run's weaker mode until its tail is fsynced, because a crash can still lose that
        // tail.
        durability: if last_durability == Durability::EverySecond && !fresh {
            last_durability
        } else {
            durability
        },
        suspicion,
        // A corrupt log must remember its clean shutdown, or the next start would mistake the corruption for
        // a torn tail.
        clean: last_run.as_ref().and_then(|run| run.clean).filter(|_| below_durable),
        boot_id,
        has_watermark: true,
    };
    let durable = if clean { log.end } else { log.durable.min(log.end) };
    let report = Recovery {
        fresh,
        starts: run.number,
        clean,
        os_crashed,
        durability: if fresh { durability } else { last_durability },
        torn_tail_bytes: log.torn_tail_bytes,
        damage: log.damage,
        last_group_damaged: suspicion.last_group_damaged,
        torn_by_crash: suspicion.torn_by_crash,
        unsynced_lost: suspicion.unsynced_lost,
        vote_lost: suspicion.vote_lost,
        discarded: suspicion.discarded,
        shards: log.shards.iter().map(|(id, shard)| (*id, shard.state())).collect(),
        durable: log.shards.iter().filter_map(|(id, s)| s.last_before(durable).map(|i| (*id, i))).collect(),
    };
    let in_log: Vec<u64> = log.segments.iter().map(|segment| segment.id.number).collect();
    let orphans = found.iter().filter(|f| !in_log.contains(&f.number)).map(|f| path_of(dir, f.number));
    Ok(Recovered {
        durable,
        orphans: orphans.collect(),
        spares: disk
            .list(dir)
            .map_err(at(dir))?
            .iter()
            .filter(|name| is_spare(name))
            .map(|name| dir.join(name))
            .collect(),
        next_number: found.iter().map(|f| f.number).fold(watermark.segment, u64::max).max(run.newest_segment)
            + 1,
        shards: log.shards,
        segments: log.segments,
        end: log.end,
        chain: log.chain,
        run,
        votes: votes.votes,
        vote_repair: votes.repair,
        needs_first_watermark: !has_watermark,
        report,
    })
}

impl Recovered {
    /// Rewrites and fsyncs the tail that may exist only in the page cache. After a failed fsync in the
    /// previous process, the kernel may hold clean pages that never reached the disk (R7).
    pub(crate) fn rewrite_unsynced(&self, disk: &dyn Disk) -> io::Result<()> {
        let Some(segment) = self.segments.back() else { return Ok(()) };
        let mut at = self.durable.max(segment.start);
        let path = segment.path.clone();
        let mut written = false;
        while at < self.end {
            let len = (self.end - at).min(REWRITE_BYTES);
            let offset = segment.offset(at);
            let bytes = read_full(disk, &path, offset, len as usize)?;
            if bytes.len() as u64 != len {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file became shorter"));
            }
            disk.run(vec![Op::Write { path: path.clone(), offset, bufs: vec![bytes] }])?;
            written = true;
            at += len;
        }
        if written { disk.run(vec![Op::Sync { path }]) } else { Ok(()) }
    }
}

pub(crate) fn read_run(disk: &dyn Disk, dir: &Path) -> Result<Option<RunFile>, OpenError> {
    let path = RunFile::path(dir);
    let at = |source| OpenError::Io { path: path.clone(), source };
    if disk.len(&path).map_err(at)?.is_none() {
        return Ok(None);
    }
    let bytes = read_full(disk, &path, 0, RUN_FILE_BYTES_MAX).map_err(at)?;
    RunFile::decode(&bytes).map_err(|found| OpenError::Version { path: path.clone(), found, known: FORMAT })
}

/// A segment file found in the directory.
struct SegmentFile {
    number: u64,
    content: Content,
}

enum Content {
    /// Contains no records. Its preallocation may be incomplete.
    Unused,
    Used {
        id: SegmentId,
        start: StartMark,
        /// Where the start record ends.
        first: u64,
        /// The header checksum of the previous segment's last record.
        prev: u32,
        file_bytes: u64,
        is_recycled: bool,
    },
    /// Contains data, but its header or start record is damaged.
    Damaged { id: Option<SegmentId>, is_recycled: bool, offset: u64, reason: &'static str },
}

impl SegmentFile {
    fn run(&self) -> Option<u64> {
        match &self.content {
            Content::Used { id, .. } | Content::Damaged { id: Some(id), .. } => Some(id.run),
            _ => None,
        }
    }
}

fn find_segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentFile>, OpenError> {
    let names = disk.list(dir).map_err(|source| OpenError::Io { path: dir.to_owned(), source })?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| number_of(name)).collect();
    numbers.sort_unstable();
    numbers.into_iter().map(|number| find_segment(disk, dir, number)).collect()
}

fn find_segment(disk: &dyn Disk, dir: &Path, number: u64) -> Result<SegmentFile, OpenError> {
    let path = path_of(dir, number);
    let found = inspect_segment(disk, &path, number);
    let content = found.map_err(|source| OpenError::Io { path: path.clone(), source })?;
    match content {
        Ok(content) => Ok(SegmentFile { number, content }),
        Err(found) => Err(OpenError::Version { path, found, known: FORMAT }),
    }
}

/// Classifies a segment file. The inner `Err` has the format version of a newer release.
fn inspect_segment(disk: &dyn Disk, path: &Path, number: u64) -> io::Result<Result<Content, u32>> {
    let mut reader = Reader::new(disk, path)?;
    let header_len = reader.len().min(SEGMENT_HEADER_BYTES) as usize;
    let header = reader.bytes(0, header_len)?.unwrap_or_default();
    let (id, is_recycled) = match SegmentId::decode_header(&header, number) {
        DecodedHeader::Valid(id, is_recycled) => (Some(id), is_recycled),
        DecodedHeader::Damaged => (None, false),
        DecodedHeader::Version(format) => return Ok(Err(format)),
    };
    if let Some(id) = id
        && let Some((header, start)) = read_start(&mut reader, id)?
    {
        let first = start.lsn + header.size();
        let (prev, file_bytes) = (header.prev, reader.len());
        return Ok(Ok(Content::Used { id, start, first, prev, file_bytes, is_recycled }));
    }
    let is_unused = match id.filter(|_| is_recycled) {
        None => reader.end_of_content(SEGMENT_HEADER_BYTES)? == SEGMENT_HEADER_BYTES,
        Some(id) => {
            let page = reader.bytes(SEGMENT_HEADER_BYTES, SEGMENT_HEADER_BYTES as usize)?;
            page.is_some_and(|page| page.iter().all(|byte| *byte == 0))
                && search_tail(&mut reader, id, SEGMENT_HEADER_BYTES, true)? == TailSearch::default()
        }
    };
    Ok(Ok(match id {
        _ if is_unused => Content::Unused,
        Some(_) => {
            let (offset, reason) = (SEGMENT_HEADER_BYTES, "the segment's start record is damaged");
            Content::Damaged { id, is_recycled, offset, reason }
        }
        None => Content::Damaged { id, is_recycled, offset: 0, reason: "the segment's header is damaged" },
    }))
}

/// The readable part of the log, as recovery builds it up.
#[derive(Default)]
struct LogScan {
    shards: BTreeMap<ShardId, Shard>,
    segments: VecDeque<Segment>,
    end: u64,
    chain: u32,
    /// The checksum chain at the start of the last segment.
    chain_before: u32,
    durable: u64,
    torn_tail_bytes: u64,
    last_group_damaged: bool,
    damage: Option<Damage>,
    /// The newest segment that is certainly in use on disk.
    newest: u64,
    /// The number of the deleted segment that preceded the oldest one found, if any.
    missing: Option<u64>,
}

impl LogScan {
    fn read(
        disk: &dyn Disk,
        dir: &Path,
        found: &[SegmentFile],
        last_run: Option<&RunFile>,
    ) -> io::Result<LogScan> {
        let chain = Chain::find(dir, found);
        let mut log = LogScan { missing: chain.missing, ..LogScan::default() };
        log.newest = last_run.map_or(0, |run| run.newest_segment);
        let mut last = None;
        for (position, link) in chain.links.iter().enumerate() {
            let scanned = log.read_segment(disk, dir, link, position == 0)?;
            if log.damage.is_some() {
                return Ok(log);
            }
            last = Some((link, scanned));
        }
        match last {
            _ if chain.damage.is_some() => log.damage = chain.damage,
            Some((link, scanned)) => log.read_tail(disk, dir, link, &scanned, &chain.newer)?,
            None => log.read_newer(disk, dir, &chain.newer)?,
        }
        Ok(log)
    }

    /// Scans one segment and records any damage that a crash cannot explain.
    fn read_segment(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        link: &Link<'_>,
        is_oldest: bool,
    ) -> io::Result<Scanned> {
        if is_oldest {
            let states = link.start.shards.iter();
            self.shards = states.map(|(id, purged, last)| (*id, Shard::from_start(*purged, *last))).collect();
        } else if !self.agrees_with(link.start) {
            self.damaged_at_end("the next segment's start record does not match the entries before it");
        }
        let path = path_of(dir, link.id.number);
        let mut reader = Reader::new(disk, &path)?;
        let extent = Extent { id: link.id, start: link.start.lsn, end: link.end.map(|(lsn, _)| lsn) };
        let chain = (!is_oldest).then_some(self.chain);
        let shards = &mut self.shards;
        let scanned = scan(&mut reader, &extent, chain, |lsn, header| apply(shards, lsn, header))?;
        let segment = Segment {
            id: link.id,
            path: path.into(),
            start: link.start.lsn,
            first: link.first,
            live: 0,
            dead_at: 0,
            file_bytes: link.file_bytes,
        };
        self.segments.push_back(segment);
        self.chain_before = self.chain;
        (self.end, self.chain) = (scanned.end, scanned.chain);
        self.durable = self.durable.max(scanned.durable);
        match scanned.stop {
            Some(stop @ Stop::Impossible(_)) => self.damaged_at_end(stop.reason()),
            Some(stop) if link.end.is_some() => self.damaged_at_end(stop.reason()),
            None if link.end.is_some_and(|(_, chain)| chain != scanned.chain) => {
                self.damaged_at_end("the next segment does not continue the checksum chain");
            }
            _ => {}
        }
        Ok(scanned)
    }

    /// Checks the shard ranges in a start record against the records before it. If the start record shows a
    /// shard as empty that was not, its entries were discarded because of corruption.
    fn agrees_with(&mut self, start: &StartMark) -> bool {
        for (id, purged, last) in &start.shards {
            let shard = self.shards.entry(*id).or_default();
            if last == purged && shard.last() != *last {
                *shard = Shard::from_start(*purged, *last);
            }
            if shard.purged() != *purged || !shard.has_gap() && shard.last() != *last {
                return false;
            }
        }
        self.shards.len() == start.shards.len()
    }

    /// Drops a last segment that has no records, so that restarts without writes do not accumulate files.
    fn drop_empty_tail(&mut self) {
        let damaged = self.is_corrupt();
        if let Some(last) = self.segments.back()
            && (last.first, damaged) == (self.end, false)
            && self.segments.len() > 1
        {
            (self.end, self.chain) = (last.start, self.chain_before);
            self.segments.pop_back();
        }
    }

    /// The newest segment known to be durable. One whose start record may be only in the page cache does not
    /// count.
    fn newest_durable(&self) -> u64 {
        let certain = |segment: &&Segment| segment.start < self.durable;
        self.segments.iter().rev().find(certain).map_or(0, |segment| segment.id.number)
    }

    fn damaged_at_end(&mut self, reason: &str) {
        let Some(segment) = self.segments.back() else { return };
        let (file, offset) = (segment.path.to_path_buf(), segment.offset(self.end));
        self.damage.get_or_insert(Damage { file, offset, reason: reason.to_owned(), below_durable: true });
    }

    /// Classifies what follows the last valid record of the last segment: nothing, a torn tail, or
    /// corruption.
    fn read_tail(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        link: &Link<'_>,
        scanned: &Scanned,
        newer: &[&SegmentFile],
    ) -> io::Result<()> {
        let path = path_of(dir, link.id.number);
        let mut reader = Reader::new(disk, &path)?;
        let offset = SEGMENT_HEADER_BYTES + (scanned.end - link.start.lsn);
        let rest = search_tail(&mut reader, link.id, offset, link.is_recycled)?;
        let reason = scanned.stop.map_or("", Stop::reason);
        self.torn_tail_bytes += rest.content_bytes;
        if rest.durable > self.end && !is_injected(Bug::CorruptionTreatedAsTornTail) {
            self.damaged_at_end(reason);
        } else if rest.content_bytes > 0 {
            let reason = reason.to_owned();
            self.damage = Some(Damage { file: path.clone(), offset, reason, below_durable: false });
        }
        // No end-of-write mark is expected if the segment had no room for one.
        let wants_mark = link.is_recycled && offset + GROUP_BYTES <= reader.len();
        self.last_group_damaged =
            rest.content_bytes > 0 || scanned.group_end > self.end || wants_mark && !scanned.ends_write;
        self.read_newer(disk, dir, newer)
    }

    /// Classifies the segments after the last readable one, whose headers or start records are damaged.
    fn read_newer(&mut self, disk: &dyn Disk, dir: &Path, newer: &[&SegmentFile]) -> io::Result<()> {
        for found in newer {
            let Content::Damaged { id, is_recycled, offset, reason } = &found.content else { continue };
            let file = path_of(dir, found.number);
            let mut reader = Reader::new(disk, &file)?;
            self.last_group_damaged = true;
            let below_durable = match id {
                Some(id) => {
                    let rest = search_tail(&mut reader, *id, *offset, *is_recycled)?;
                    self.torn_tail_bytes += rest.content_bytes;
                    if rest.durable > self.end && rest.start > self.end {
                        self.damaged_at_end("a later segment continues the log from a different position");
                    }
                    rest.durable > self.end
                }
                // A segment header is fsynced before any record is written, so a crash cannot tear it.
                None => true,
            };
            let damage = Damage { file, offset: *offset, reason: (*reason).to_owned(), below_durable };
            if self.damage.as_ref().is_none_or(|damage| !damage.below_durable && below_durable) {
                self.damage = Some(damage);
            }
        }
        Ok(())
    }

    /// Reports corruption if entries that were never purged are in missing segments, and empties those
    /// shards.
    fn check_gaps(&mut self, dir: &Path) {
        let gaps = self.shards.iter_mut().filter_map(|(id, shard)| shard.clear_if_gap().map(|to| (*id, to)));
        let gaps: Vec<(ShardId, u64)> = gaps.collect();
        let intact = self.damage.as_ref().is_none_or(|damage| !damage.below_durable);
        if let (Some((shard, index)), true) = (gaps.first(), intact) {
            let file = path_of(dir, self.missing.unwrap_or(0));
            let reason = format!("the file is missing, with entries of shard {shard} up to {index}");
            self.damage = Some(Damage { file, offset: 0, reason, below_durable: true });
        }
    }

    fn is_corrupt(&self) -> bool {
        self.damage.as_ref().is_some_and(|damage| damage.below_durable)
    }

    /// Reports a segment as missing, unless corruption was found already.
    fn segment_is_missing(&mut self, dir: &Path, number: u64) {
        if !self.is_corrupt() {
            let (file, reason) = (path_of(dir, number), "the file is missing or empty".to_owned());
            self.damage = Some(Damage { file, offset: 0, reason, below_durable: true });
        }
    }

    /// Reports the end of the log as corruption. What looked like a torn tail keeps its position, for a
    /// repair in place.
    fn tail_is_lost(&mut self, reason: &str) {
        self.damaged_at_end(reason);
        self.damage.iter_mut().for_each(|damage| damage.below_durable = true);
    }

    /// Whether the log ends with a damaged group or with its file, instead of with unused space.
    fn ends_abruptly(&self) -> bool {
        let fills_file = |last: &Segment| last.offset(self.end) + HEADER_BYTES as u64 > last.file_bytes;
        self.last_group_damaged || self.segments.back().is_some_and(fills_file)
    }

    /// Reports corruption if the log has lost its tail (R193). Returns true if that cannot be decided, for
    /// lack of a watermark.
    fn check_tail(
        &mut self,
        dir: &Path,
        watermark: Option<Watermark>,
        last_run: Option<&RunFile>,
        boot_id: &str,
    ) -> bool {
        if self.is_corrupt()
            || last_run.is_some_and(|run| run.clean.is_some())
            || is_injected(Bug::LostTailIsTrusted)
            || is_injected(Bug::CorruptionTreatedAsTornTail)
        {
            return false;
        }
        match (watermark, last_run) {
            (Some(watermark), _) if watermark != Watermark::default() => {
                self.check_watermark(dir, &watermark, boot_hash(boot_id));
                false
            }
            (None, Some(run)) if run.has_watermark => {
                if self.ends_abruptly() && run.boot_id == boot_id && !run.suspicion.torn_by_crash {
                    self.tail_is_lost("the log ends abruptly, and the file `watermark` is lost too");
                }
                !self.is_corrupt()
            }
            _ => self.ends_abruptly(),
        }
    }

    fn check_watermark(&mut self, dir: &Path, watermark: &Watermark, boot: u32) {
        let Some(last) = self.segments.back() else { return self.segment_is_missing(dir, watermark.segment) };
        // A later run has checked this watermark, and has ended before it could replace it.
        if last.id.run > watermark.run {
            return;
        }
        let is_shortened = last.id.number == watermark.segment && last.file_bytes < watermark.file_bytes;
        let missing = watermark.required_end(boot).saturating_sub(self.end);
        if missing > 0 && last.id.number < watermark.segment && self.damage.is_none() {
            self.segment_is_missing(dir, watermark.segment);
        } else if missing > 0 {
            self.tail_is_lost(&format!("the last {missing} bytes of the log are missing"));
        } else if boot != watermark.boot && is_shortened && self.ends_abruptly() {
            self.tail_is_lost("the file is shorter than it was");
        }
    }

    /// The number of shards that must have a vote. Without a watermark, an entry of any term proves that
    /// there was one.
    fn least_votes(&self, watermark: &Watermark) -> u32 {
        if *watermark != Watermark::default() {
            return watermark.votes;
        }
        let has_term = |shard: &Shard| shard.last().is_some_and(|(_, term)| term > 0);
        u32::from(self.is_corrupt() || self.shards.values().any(has_term))
    }

    /// Checks the end of the log against the last run's `run` file.
    fn check_against_last_run(&mut self, dir: &Path, last_run: Option<&RunFile>) {
        let found = self.segments.back().map_or(0, |segment| segment.id.number);
        let newest = last_run.map_or(0, |run| run.newest_segment);
        if found < newest {
            self.segment_is_missing(dir, newest);
        }
        let clean = last_run.and_then(|run| run.clean);
        let Some(CleanEnd { segment, lsn, chain }) = clean else { return };
        match &mut self.damage {
            Some(damage) => damage.below_durable = true,
            None if (found, self.end, self.chain) != (segment, lsn, chain) => {
                self.damaged_at_end("the log does not end where it was cleanly closed");
            }
            None => {}
        }
        if let Some(damage) = &mut self.damage
            && self.segments.is_empty()
        {
            damage.below_durable = true;
        }
    }
}

fn apply(shards: &mut BTreeMap<ShardId, Shard>, lsn: u64, header: &Header) -> Result<(), &'static str> {
    if !shards.contains_key(&header.shard) && shards.len() >= SHARDS_MAX {
        return Err("the log has too many shards");
    }
    let shard = shards.entry(header.shard).or_default();
    if header.tag == RecordType::Truncate && is_injected(Bug::TruncatedSuffixReturns) {
        return Ok(());
    }
    if header.tag != RecordType::Entry {
        apply_change(shard, header.tag, (header.index, header.term), |_, _| ());
        return Ok(());
    }
    let location = Location { lsn, term: header.term, len: header.len, checksum: header.payload_crc };
    if is_injected(Bug::TruncatedSuffixReturns) && shard.location(header.index).is_some() {
        replace_one(shard, header.index, location);
        return Ok(());
    }
    if !shard.may_append(header.index) || header.index == u64::MAX {
        return Err("the entry does not follow the one before it in its shard");
    }
    shard.push(header.index, location);
    Ok(())
}

/// For an injected bug: replaces one entry and keeps the entries after it.
fn replace_one(shard: &mut Shard, index: u64, location: Location) {
    let behind: Vec<Location> = (index + 1..shard.end()).filter_map(|i| shard.location(i).copied()).collect();
    shard.truncate(index, |_, _| ());
    for (location, index) in std::iter::once(location).chain(behind).zip(index..) {
        shard.push(index, location);
    }
}

/// The segments of the log, linked by their start records.
struct Chain<'a> {
    /// Oldest first.
    links: Vec<Link<'a>>,
    /// Damaged segments after the last link, which may or may not have been durable.
    newer: Vec<&'a SegmentFile>,
    /// A segment after the last link that was durable but is unreadable.
    damage: Option<Damage>,
    /// The predecessor that the oldest link names, if its file does not exist.
    missing: Option<u64>,
}

struct Link<'a> {
    id: SegmentId,
    start: &'a StartMark,
    first: u64,
    prev: u32,
    file_bytes: u64,
    is_recycled: bool,
    /// The end LSN and last header checksum of this segment, according to the next segment.
    end: Option<(u64, u32)>,
}

impl<'a> Chain<'a> {
    fn find(dir: &Path, found: &'a [SegmentFile]) -> Chain<'a> {
        let mut chain = Chain { links: Vec::new(), newer: Vec::new(), damage: None, missing: None };
        let mut older = found;
        while let Some((last, rest)) = older.split_last()
            && chain.links.is_empty()
        {
            older = rest;
            match Link::of(last, None) {
                Some(link) => chain.links.push(link),
                None if matches!(last.content, Content::Damaged { .. }) => chain.newer.push(last),
                None => {}
            }
        }
        while let Some(next) = chain.links.last()
            && next.start.previous != 0
        {
            let Some(position) = older.iter().position(|f| f.number == next.start.previous) else {
                chain.missing = Some(next.start.previous);
                break;
            };
            let link = Link::of(&older[position], Some((next.start.lsn, next.prev)));
            match link.filter(|link| link.start.lsn <= next.start.lsn) {
                Some(link) => chain.links.push(link),
                None => chain.break_at(dir, &older[position], &older[..position]),
            }
            older = &older[..position];
        }
        chain.links.reverse();
        chain
    }

    /// Ends the log before a segment that newer ones depend on but that is unreadable.
    fn break_at(&mut self, dir: &Path, broken: &SegmentFile, older: &'a [SegmentFile]) {
        let (offset, reason) = match broken.content {
            Content::Damaged { offset, reason, .. } => (offset, reason),
            Content::Unused => (SEGMENT_HEADER_BYTES, "the segment is empty"),
            Content::Used { .. } => (SEGMENT_HEADER_BYTES, "the segment starts after its end"),
        };
        let file = path_of(dir, broken.number);
        self.damage = Some(Damage { file, offset, reason: reason.to_owned(), below_durable: true });
        self.newer.clear();
        self.links.clear();
        self.links.extend(older.iter().rev().find_map(|found| Link::of(found, None)));
    }
}

impl<'a> Link<'a> {
    fn of(found: &'a SegmentFile, end: Option<(u64, u32)>) -> Option<Link<'a>> {
        match &found.content {
            Content::Used { id, start, first, prev, file_bytes, is_recycled } => Some(Link {
                id: *id,
                start,
                first: *first,
                prev: *prev,
                file_bytes: *file_bytes,
                is_recycled: *is_recycled,
                end,
            }),
            Content::Unused | Content::Damaged { .. } => None,
        }
    }
}
