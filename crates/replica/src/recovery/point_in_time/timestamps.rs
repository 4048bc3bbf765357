//! Reads the timestamps of a log ahead of its replay.
//!
//! After a clock is corrected, the timestamps go back. So the first entry that is later than a target time
//! may not be the end of that time.

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::rc::Rc;

use quorate_env::calendar::stamp_ms;
use quorate_env::wall_ms;
use quorate_log::{Entry, Log, ShardId};

use super::replay::time_of;
use super::{CLOCK_SKEW_MS, READ_BYTES};
use crate::backup::log_archive::{Archive, Name};

/// The time in the name of a log file is this close to that of its last entry, unless shipping has lagged or
/// a clock was wrong.
const SHIPPING_DELAY_MS: u64 = 30_000;

/// Where the entries after a base backup or a snapshot are stored.
#[derive(Clone)]
pub(super) enum StoredLog {
    Log(Log, ShardId),
    Archive(Rc<Archive>, usize),
    None,
}

/// The timestamp of a batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stamp {
    pub(super) index: u64,
    pub(super) time_ms: u64,
}

/// What a log has after its first entry that is later than a target time.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// That entry.
    pub(super) first: Option<Stamp>,
    /// Its timestamp is later than the file that has it, or than the present. So its clock was ahead.
    pub(super) is_ahead: bool,
    /// A later entry has an earlier timestamp, or the shipper has seen the clock go back to an earlier time.
    pub(super) is_set_back: bool,
    /// If the timestamps go back to the target time: the last entry before they pass it again.
    pub(super) returns_until: Option<u64>,
    /// Why the survey has ended early.
    pub(super) error: Option<io::Error>,
}

/// Receives a timestamp, and the time of its file if it has one.
type Visit<'a> = &'a mut dyn FnMut(Stamp, Option<u64>) -> ControlFlow<()>;

/// The timestamps of one log.
#[derive(Clone)]
pub(super) struct Timestamps {
    /// Those of the entries in the base backup.
    tail: Vec<Stamp>,
    /// The last index in the base backup.
    base_end: u64,
    stored: StoredLog,
}

fn stamps<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> impl Iterator<Item = Stamp> {
    entries.into_iter().filter_map(|entry| Some(Stamp { index: entry.index, time_ms: time_of(entry)? }))
}

impl Timestamps {
    /// The log that continues after the entry `index` with `tail`, and then in `stored`.
    pub(super) fn new(index: u64, tail: &VecDeque<Entry>, stored: StoredLog) -> Self {
        let base_end = tail.back().map_or(index, |entry| entry.index);
        Self { tail: stamps(tail).collect(), base_end, stored }
    }

    /// Whether the source has more of this log than a base backup contains.
    pub(super) fn continues_after_base(&self) -> bool {
        match &self.stored {
            StoredLog::Log(..) => true,
            StoredLog::Archive(archive, shard) => archive.logs_from(*shard, self.base_end + 1).count() > 0,
            StoredLog::None => false,
        }
    }

    /// The time of the first batch from the index `next` on.
    pub(super) fn first_from(&self, next: u64) -> io::Result<Option<u64>> {
        let mut found = None;
        self.scan(next, u64::MAX, &mut |stamp, _| {
            found = Some(stamp.time_ms);
            ControlFlow::Break(())
        })?;
        Ok(found)
    }

    /// Looks for a corrected clock among the entries from `next` on that are later than `until_ms`.
    pub(super) fn survey(&self, next: u64, until_ms: u64) -> Survey {
        let mut survey = Survey::default();
        let mut latest_ms = 0;

        let scanned = self.scan(next, until_ms, &mut |stamp, written_ms| {
            let is_later = stamp.time_ms > until_ms;
            let Some(first) = survey.first else {
                if is_later {
                    let real_ms = written_ms.unwrap_or(u64::MAX).min(wall_ms());
                    survey.first = Some(stamp);
                    survey.is_ahead = stamp.time_ms > real_ms + SHIPPING_DELAY_MS;
                    latest_ms = stamp.time_ms;
                }
                return ControlFlow::Continue(());
            };
            if is_later && survey.returns_until.is_some() {
                return ControlFlow::Break(());
            }

            latest_ms = latest_ms.max(stamp.time_ms);
            survey.is_set_back |= stamp.time_ms + CLOCK_SKEW_MS < first.time_ms;
            let has_returned = survey.returns_until.is_some() || stamp.time_ms + CLOCK_SKEW_MS < latest_ms;
            if !is_later && has_returned {
                survey.returns_until = Some(stamp.index);
            }
            ControlFlow::Continue(())
        });

        if let (Some(first), StoredLog::Archive(archive, shard)) = (survey.first, &self.stored) {
            let set_back_ms = archive.set_back_after(*shard, first.index);
            survey.is_set_back |= set_back_ms.is_some_and(|ms| ms + CLOCK_SKEW_MS < first.time_ms);
        }
        Survey { error: scanned.err(), ..survey }
    }

    /// Visits the batches from `next` on. It may omit files whose names show that they are later than
    /// `until_ms`.
    fn scan(&self, next: u64, until_ms: u64, visit: Visit<'_>) -> io::Result<()> {
        if self.tail.iter().filter(|stamp| stamp.index >= next).any(|stamp| visit(*stamp, None).is_break()) {
            return Ok(());
        }

        let next = next.max(self.base_end + 1);
        match &self.stored {
            StoredLog::Log(log, shard) => scan_log(log, *shard, next, visit),
            StoredLog::Archive(archive, shard) => scan_archive(archive, *shard, next, until_ms, visit),
            StoredLog::None => Ok(()),
        }
    }
}

fn scan_log(log: &Log, shard: ShardId, mut next: u64, visit: Visit<'_>) -> io::Result<()> {
    let last = log.state(shard).last.map_or(0, |(index, _)| index);
    while next <= last {
        let entries = log.read(shard, next..last + 1, READ_BYTES)?;
        let Some(end) = entries.last() else { break };
        if stamps(&entries).any(|stamp| visit(stamp, None).is_break()) {
            break;
        }
        next = end.index + 1;
    }
    Ok(())
}

fn scan_archive(
    archive: &Archive,
    shard: usize,
    mut next: u64,
    until_ms: u64,
    visit: Visit<'_>,
) -> io::Result<()> {
    let names: Vec<&Name> = archive.logs_from(shard, next).collect();
    for (position, name) in names.iter().enumerate() {
        // Files may overlap.
        if name.last < next {
            continue;
        }
        let (_, entries) = archive.read_log(name, next.max(name.first.unwrap_or(next)))?;
        let written_ms = stamp_ms(&name.time);
        if stamps(&entries).any(|stamp| visit(stamp, written_ms).is_break()) {
            break;
        }
        next = name.last + 1;

        // The rest of the log can be large. If this file was shipped without delay, a later correction of
        // the clock shows in the names of the later files.
        let Some((written_ms, last)) = written_ms.zip(stamps(&entries).last()) else { continue };
        let is_prompt = written_ms.abs_diff(last.time_ms) <= SHIPPING_DELAY_MS;
        let is_past = written_ms > until_ms.saturating_add(SHIPPING_DELAY_MS);
        if is_prompt && is_past && names[position..].iter().all(|later| later.time >= name.time) {
            break;
        }
    }
    Ok(())
}
