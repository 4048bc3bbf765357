//! The requests to the log. Each is checked, takes effect in memory at once, and joins a group whose
//! completion reports it.

use std::io;

use bytes::Bytes;
use quorate_env::Completion;

use super::cache::cost;
use super::{LogState, Outcome, apply_change, segment_of_in};
use crate::entry::{Entry, IndexTerm, SHARDS_MAX, ShardId};
use crate::group_commit::{ControlOp, Group, Roll};
use crate::record::{Record, RecordType, StartMark};
use crate::segment::{Segment, SegmentId};
use crate::shard::{Location, Shard};

impl LogState {
    pub(crate) fn append(&mut self, shard: ShardId, entries: Vec<(Entry, Record)>, done: Completion) {
        if let Err(error) = self.check_writable().and_then(|()| self.check_append(shard, &entries)) {
            return self.complete_now(done, Err(error));
        }
        for (entry, record) in entries {
            let location = self.queue_entry(record);
            self.count_cached(shard, &entry, location);

            let log = self.shards.entry(shard).or_default();
            log.push(entry.index, location);
            // Until it is written, the cache has the only copy that a read can find.
            log.cache(entry);
        }
        self.complete_with_group(done);
    }

    /// Queues the record of an entry, which keeps its segment from being removed.
    fn queue_entry(&mut self, record: Record) -> Location {
        let term = record.term;
        let checksum = record.payload_crc;
        let len = u32::try_from(record.payload.len()).expect("payloads are limited");
        let lsn = self.queue_record(record);

        self.segments.back_mut().expect("records go into a segment").live += 1;
        self.stats.appends += 1;
        Location { lsn, term, len, checksum }
    }

    /// Refuses what recovery would report as corruption. It checks all entries before any is queued.
    fn check_append(&self, shard: ShardId, entries: &[(Entry, Record)]) -> Outcome {
        let Some((first, _)) = entries.first() else { return Ok(()) };
        self.check_room_for(shard)?;

        if let Some(log) = self.shards.get(&shard)
            && !log.may_append(first.index)
        {
            return invalid(format!("shard {shard}: entry {} cannot follow {:?}", first.index, log.last()));
        }
        if entries.last().is_some_and(|(last, _)| last.index == u64::MAX) {
            return invalid(format!("shard {shard}: the highest index cannot be used"));
        }
        let is_contiguous = entries
            .array_windows()
            .all(|[(before, _), (next, _)]| before.index.checked_add(1) == Some(next.index));
        if !is_contiguous {
            return invalid(format!("shard {shard}: the entries to append have gaps"));
        }
        Ok(())
    }

    fn check_room_for(&self, shard: ShardId) -> Outcome {
        if self.shards.len() >= SHARDS_MAX && !self.shards.contains_key(&shard) {
            return invalid(format!("the log already has {SHARDS_MAX} shards"));
        }
        Ok(())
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
            // The request that has made the change may not be written yet, so this one waits behind it.
            return self.complete_with_group(done);
        }
        self.queue_record(Record::new(tag, shard, at, Bytes::new()));

        let end = self.end;
        let LogState { shards, segments, stats, cached_entries, .. } = self;
        let on_removed = |location: Location, entry: Option<Entry>| {
            let position = segment_of_in(segments, location.lsn);
            let segment = &mut segments[position];
            segment.live -= 1;
            // Until this record is durable, recovery expects the entry, so the segment must stay.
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
        if tag == RecordType::Truncate
            && let Some((purged, _)) = self.shards.get(&shard).and_then(Shard::purged)
            && index <= purged
        {
            return invalid(format!("shard {shard}: cannot truncate from {index}, purged up to {purged}"));
        }
        self.check_room_for(shard)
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
            return self.complete_now(done, invalid(reason));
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

    /// Queues a control operation. It ends its group, which is fsynced in every durability mode.
    pub(crate) fn control(&mut self, control: ControlOp, done: Completion) {
        if let Err(error) = self.check_open() {
            return self.complete_now(done, Err(error));
        }

        match control {
            ControlOp::Discard => {
                let was_corrupt = self.damage.take().is_some();
                if !was_corrupt {
                    return self.complete_with_group(done);
                }
                // The new start record cuts off whatever follows the intact prefix.
                self.roll();
            }
            ControlOp::Close => self.closed = true,
            // A new watermark would destroy the evidence of a lost tail.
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

    /// Queues a completion ahead of those that wait for the disk.
    pub(crate) fn complete_now(&mut self, done: Completion, outcome: Outcome) {
        self.ready.push_back((vec![done], outcome));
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
        debug_assert!(self.check_writable().is_ok(), "a closed, failed or corrupt log takes no record");
        let size = record.size();
        let overhead = self.open_group().overhead();
        if self.is_full_for(overhead + size) {
            self.roll();
        }

        // The roll may have started another group, so its overhead is taken again.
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

    /// Calls `done` when everything that is queued has been written.
    fn complete_with_group(&mut self, done: Completion) {
        self.open_group().completions.push(done);
    }

    /// Whether `bytes` need a new segment. A segment without records takes a record of any size.
    fn is_full_for(&self, bytes: u64) -> bool {
        let segment = self.segments.back().expect("records go into a segment");
        let has_records = self.end > segment.first;
        has_records && segment.offset(self.end) + bytes > self.options.segment_bytes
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

        // A group switches segments once, before its records. So all its records are in the new segment.
        let can_roll = |group: &Group| group.is_open() && group.records.is_empty() && group.roll.is_none();
        if !self.queue.back().is_some_and(can_roll) {
            self.queue.push_back(Group::default());
        }
        let group = self.queue.back_mut().expect("one was just added");
        group.end = self.end;
        group.roll = Some(Roll { segment, start_record });
    }
}

fn invalid(reason: String) -> Outcome {
    Err((io::ErrorKind::InvalidInput, reason))
}
