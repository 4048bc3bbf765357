//! Finds the end of the log, and tells a torn tail from corruption (R6).
//!
//! The chain of segments is scanned from oldest to newest, and the log ends at the first record that fails
//! verification. That record is corruption if it is known to have been durable, and otherwise the torn tail
//! of a crash. The evidence comes from group records before and after it, the start records of later
//! segments, the clean-shutdown marker, and the watermark, which also reveals a tail that is missing
//! altogether (R193).

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;

use quorate_env::Disk;
use quorate_inject::{Bug, inject, is_injected};

use crate::entry::{SHARDS_MAX, ShardId};
use crate::record::{GROUP_BYTES, HEADER_BYTES, Header, RecordType, StartMark};
use crate::report::Damage;
use crate::run_file::{CleanEnd, RunFile};
use crate::scan::{Extent, Reader, Scanned, Stop, TailSearch, scan, search_tail};
use crate::segment::{SEGMENT_HEADER_BYTES, Segment, path_of};
use crate::segment_chain::{Chain, Content, Link, SegmentFile};
use crate::shard::{Location, Shard};
use crate::state::apply_change;
use crate::watermark::{Watermark, boot_hash};

/// The readable part of the log, as recovery builds it up.
#[derive(Default)]
pub(crate) struct LogScan {
    pub(crate) shards: BTreeMap<ShardId, Shard>,
    pub(crate) segments: VecDeque<Segment>,
    /// The end of the last valid record.
    pub(crate) end: u64,
    /// The header checksum of the last valid record.
    pub(crate) chain: u32,
    /// The checksum chain at the start of the last segment.
    chain_before: u32,
    /// The highest LSN that a valid record reports as durable.
    pub(crate) durable: u64,
    pub(crate) torn_tail_bytes: u64,
    /// The last write is incomplete or damaged.
    pub(crate) last_group_damaged: bool,
    pub(crate) damage: Option<Damage>,
    /// The newest segment that is certainly in use on disk.
    pub(crate) newest: u64,
    /// The number of the deleted segment that preceded the oldest one found, if any.
    missing: Option<u64>,
}

impl LogScan {
    /// Scans the chain of segments among `found`, up to the first damage.
    pub(crate) fn read(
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

        // Only the end of the whole log can be torn. If the chain is broken, this is not the end.
        if chain.damage.is_some() {
            log.damage = chain.damage;
            return Ok(log);
        }
        if let Some((link, scanned)) = last {
            log.read_tail(disk, dir, link, &scanned)?;
        }
        log.read_newer(disk, dir, &chain.newer)?;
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
            // Its start record stands in for the segments that have been deleted.
            let states = link.start.shards.iter();
            self.shards = states.map(|(id, purged, last)| (*id, Shard::from_start(*purged, *last))).collect();
        } else if !self.agrees_with(link.start) {
            self.damaged_at_end("the next segment's start record does not match the entries before it");
        }
        let path = path_of(dir, link.id.number);
        let mut reader = Reader::new(disk, &path)?;
        let extent = Extent { id: link.id, start: link.start.lsn, end: link.end.map(|end| end.lsn) };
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
        self.end = scanned.end;
        self.chain = scanned.chain;
        self.durable = self.durable.max(scanned.durable);

        match scanned.stop {
            Some(stop @ Stop::Impossible(_)) => self.damaged_at_end(stop.reason()),
            // A segment is fsynced before its successor is started, so only the last one can be torn.
            Some(stop) if link.end.is_some() => self.damaged_at_end(stop.reason()),
            None if link.end.is_some_and(|end| end.chain != scanned.chain) => {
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
            // The last entry of a shard with a gap may be in a deleted segment, and its term unknown.
            let ends_elsewhere = !shard.has_gap() && shard.last() != *last;
            if shard.purged() != *purged || ends_elsewhere {
                return false;
            }
        }
        self.shards.len() == start.shards.len()
    }

    /// Drops a last segment that has no records, so that restarts without writes do not accumulate files.
    pub(crate) fn drop_empty_tail(&mut self) {
        if self.is_corrupt() || self.segments.len() <= 1 {
            return;
        }
        if let Some(last) = self.segments.back()
            && last.first == self.end
        {
            self.end = last.start;
            self.chain = self.chain_before;
            self.segments.pop_back();
        }
    }

    /// The newest segment known to be durable. One whose start record may be only in the page cache does not
    /// count.
    pub(crate) fn newest_durable(&self) -> u64 {
        let certain = |segment: &&Segment| segment.start < self.durable;
        self.segments.iter().rev().find(certain).map_or(0, |segment| segment.id.number)
    }

    /// Reports corruption after the last valid record, unless damage was found already.
    fn damaged_at_end(&mut self, reason: &str) {
        let Some(segment) = self.segments.back() else { return };
        let file = segment.path.to_path_buf();
        let offset = segment.offset(self.end);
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
    ) -> io::Result<()> {
        debug_assert!(link.end.is_none(), "only a segment without a successor can have a torn tail");
        let path = path_of(dir, link.id.number);
        let mut reader = Reader::new(disk, &path)?;
        let offset = SEGMENT_HEADER_BYTES + (scanned.end - link.start.lsn);
        let rest = search_tail(&mut reader, link.id, offset, link.is_recycled)?;
        let reason = scanned.stop.map_or("", Stop::reason);
        self.torn_tail_bytes += rest.content_bytes;

        if self.is_proved_corrupt_by(&rest) {
            self.damaged_at_end(reason);
        } else if rest.content_bytes > 0 {
            let reason = reason.to_owned();
            self.damage = Some(Damage { file: path.clone(), offset, reason, below_durable: false });
        }

        let is_group_incomplete = scanned.group_end > self.end;
        // No end-of-write mark is expected if the segment had no room for one.
        let expects_mark = link.is_recycled && offset + GROUP_BYTES <= reader.len();
        let lacks_mark = expects_mark && !scanned.ends_write;
        self.last_group_damaged = rest.content_bytes > 0 || is_group_incomplete || lacks_mark;
        Ok(())
    }

    /// Whether a group record behind the last valid record shows that the invalid bytes were durable (R6).
    fn is_proved_corrupt_by(&self, rest: &TailSearch) -> bool {
        inject!(CorruptionTreatedAsTornTail => return false);
        rest.durable > self.end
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

            // The first damage is reported, except that corruption takes the place of a torn tail.
            let damage = Damage { file, offset: *offset, reason: (*reason).to_owned(), below_durable };
            if self.damage.is_none() || (below_durable && !self.is_corrupt()) {
                self.damage = Some(damage);
            }
        }
        Ok(())
    }

    /// Reports corruption if entries that were never purged are in missing segments, and empties those
    /// shards.
    pub(crate) fn check_gaps(&mut self, dir: &Path) {
        let mut first_gap = None;
        for (id, shard) in &mut self.shards {
            if let Some(last_missing) = shard.clear_if_gap() {
                first_gap.get_or_insert((*id, last_missing));
            }
        }

        if let Some((shard, index)) = first_gap
            && !self.is_corrupt()
        {
            let file = path_of(dir, self.missing.unwrap_or(0));
            let reason = format!("the file is missing, with entries of shard {shard} up to {index}");
            self.damage = Some(Damage { file, offset: 0, reason, below_durable: true });
        }
    }

    /// Whether there is damage that a crash cannot explain.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.damage.as_ref().is_some_and(|damage| damage.below_durable)
    }

    /// Reports a segment as missing, unless corruption was found already.
    pub(crate) fn segment_is_missing(&mut self, dir: &Path, number: u64) {
        if !self.is_corrupt() {
            let file = path_of(dir, number);
            let reason = "the file is missing or empty".to_owned();
            self.damage = Some(Damage { file, offset: 0, reason, below_durable: true });
        }
    }

    /// Reports the end of the log as corruption. What looked like a torn tail keeps its position, for a
    /// repair in place.
    fn tail_is_lost(&mut self, reason: &str) {
        self.damaged_at_end(reason);
        if let Some(damage) = &mut self.damage {
            damage.below_durable = true;
        }
    }

    /// Whether the log ends with a damaged group or with its file, instead of with unused space.
    fn ends_abruptly(&self) -> bool {
        let fills_file = |last: &Segment| last.offset(self.end) + HEADER_BYTES as u64 > last.file_bytes;
        self.last_group_damaged || self.segments.back().is_some_and(fills_file)
    }

    /// Reports corruption if the log has lost its tail (R193). Returns true if that cannot be decided, for
    /// lack of a watermark.
    pub(crate) fn check_tail(
        &mut self,
        dir: &Path,
        watermark: Option<Watermark>,
        last_run: Option<&RunFile>,
        boot_id: &str,
    ) -> bool {
        inject!(LostTailIsTrusted => return false);
        inject!(CorruptionTreatedAsTornTail => return false);
        // After a clean shutdown, the `run` file has the exact end.
        if self.is_corrupt() || last_run.is_some_and(|run| run.clean.is_some()) {
            return false;
        }

        match (watermark, last_run) {
            (Some(watermark), _) if watermark != Watermark::default() => {
                self.check_watermark(dir, &watermark, boot_hash(boot_id));
                false
            }
            // The watermark is lost.
            (None, Some(run)) if run.has_watermark => {
                let may_be_torn_by_crash = run.boot_id != boot_id || run.suspicion.torn_by_crash;
                if self.ends_abruptly() && !may_be_torn_by_crash {
                    self.tail_is_lost("the log ends abruptly, and the file `watermark` is lost too");
                }
                !self.is_corrupt()
            }
            // The last run is not known to have recorded its end, so only the log itself is evidence.
            _ => self.ends_abruptly(),
        }
    }

    /// Reports corruption if the log has less than the watermark requires during the boot `boot`.
    fn check_watermark(&mut self, dir: &Path, watermark: &Watermark, boot: u32) {
        let Some(last) = self.segments.back() else { return self.segment_is_missing(dir, watermark.segment) };
        // A later run has checked this watermark, and has ended before it could replace it.
        if last.id.run > watermark.run {
            return;
        }

        let missing = watermark.required_end(boot).saturating_sub(self.end);
        if missing > 0 {
            let lacks_newest_segment = last.id.number < watermark.segment;
            if lacks_newest_segment && self.damage.is_none() {
                self.segment_is_missing(dir, watermark.segment);
            } else {
                self.tail_is_lost(&format!("the last {missing} bytes of the log are missing"));
            }
            return;
        }

        // After a reboot the required end may be too low, but no crash shortens a preallocated file.
        let has_rebooted = boot != watermark.boot;
        let is_shortened = last.id.number == watermark.segment && last.file_bytes < watermark.file_bytes;
        if has_rebooted && is_shortened && self.ends_abruptly() {
            self.tail_is_lost("the file is shorter than it was");
        }
    }

    /// The number of shards that must have a vote. Without a watermark, an entry of any term proves that
    /// there was one.
    pub(crate) fn least_votes(&self, watermark: &Watermark) -> u32 {
        if *watermark != Watermark::default() {
            return watermark.votes;
        }
        let has_term = |shard: &Shard| shard.last().is_some_and(|(_, term)| term > 0);
        u32::from(self.is_corrupt() || self.shards.values().any(has_term))
    }

    /// Checks the end of the log against the last run's `run` file.
    pub(crate) fn check_against_last_run(&mut self, dir: &Path, last_run: Option<&RunFile>) {
        let found = self.segments.back().map_or(0, |segment| segment.id.number);
        let newest = last_run.map_or(0, |run| run.newest_segment);
        if found < newest {
            self.segment_is_missing(dir, newest);
        }

        // A clean shutdown has fsynced everything, so no damage after it is a torn tail.
        let Some(clean_end) = last_run.and_then(|run| run.clean) else { return };
        let found_end = CleanEnd { segment: found, lsn: self.end, chain: self.chain };
        if let Some(damage) = &mut self.damage {
            damage.below_durable = true;
        } else if found_end != clean_end {
            self.damaged_at_end("the log does not end where it was cleanly closed");
        }
    }
}

/// Replays an entry, truncate, purge or reset record. Fails if no log can have written it.
fn apply(shards: &mut BTreeMap<ShardId, Shard>, lsn: u64, header: &Header) -> Result<(), &'static str> {
    if !shards.contains_key(&header.shard) && shards.len() >= SHARDS_MAX {
        return Err("the log has too many shards");
    }
    let shard = shards.entry(header.shard).or_default();
    let location = Location { lsn, term: header.term, len: header.len, checksum: header.payload_crc };

    if is_injected(Bug::TruncatedSuffixReturns) {
        if header.tag == RecordType::Truncate {
            return Ok(());
        }
        if header.tag == RecordType::Entry && shard.location(header.index).is_some() {
            replace_one(shard, header.index, location);
            return Ok(());
        }
    }

    if header.tag != RecordType::Entry {
        apply_change(shard, header.tag, (header.index, header.term), |_, _| ());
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
