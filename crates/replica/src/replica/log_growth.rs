//! What a replica has applied since its last snapshot, and the sizes of its retained log.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_env::Instant;
use quorate_log::ShardState;

/// Replaying this much log at startup is always acceptable.
const REPLAY_BYTES_MAX: u64 = 16 << 20;
/// A replay that takes no longer than this is always acceptable.
const REPLAY_TIME_MAX: Duration = Duration::from_secs(1);
/// A snapshot is written at about this many bytes per second.
const SNAPSHOT_RATE: u64 = 200 << 20;
/// How long after its last request the log archiver is expected back.
const ARCHIVER_TIMEOUT: Duration = Duration::from_secs(10);
/// This many archived entries are retained too, because their last batch proves that the log continues the
/// archive.
const ARCHIVED_ENTRIES_KEPT: u64 = 8;
/// The bytes counted per entry, in addition to its payload.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// What some entries have cost.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Work {
    /// The time of their apply.
    pub(super) time: Duration,
    /// An upper bound of the bytes that they have added to the keys.
    pub(super) added_bytes: u64,
}

/// A checkpoint in the retained log.
struct Mark {
    index: u64,
    /// [`LogGrowth::total`] after that entry.
    total: u64,
}

/// Tracks the growth of the log, to decide when a snapshot is due and what may be purged.
#[derive(Default)]
pub(super) struct LogGrowth {
    /// The bytes of all entries applied since the start, or since a snapshot was installed.
    pub(super) total: u64,
    /// `total` at the start of the last complete snapshot.
    pub(super) at_snapshot: u64,
    pub(super) last_snapshot_bytes: u64,
    /// The work since the start of the last complete snapshot, which a restart would repeat.
    pub(super) unsaved: Work,
    /// One checkpoint per [`LogGrowth::STEP`] bytes of the retained log, oldest first.
    marks: VecDeque<Mark>,
    /// A snapshot was requested and has not started. Only an injected bug reads this.
    pub(super) requested: bool,
    /// The other voters are being asked whether a snapshot may start.
    pub(super) asks_for_turn: bool,
    /// The last index that a snapshot covers.
    pub(super) covered: u64,
    /// Keep none of the log that the next snapshot covers.
    pub(super) keeps_nothing: bool,
    /// The index that openraft was last asked to purge up to.
    pub(super) purge_requested: u64,
    /// The index after which the log archiver last fetched entries, and when.
    pub(super) archiver_position: Option<(u64, Instant)>,
    /// The entries after this one are retained for backups.
    pub(super) retained: Option<u64>,
    /// The entries up to this one are not retained, because one of their segments is damaged (R198).
    pub(super) damaged_until: u64,
}

impl LogGrowth {
    const STEP: u64 = 1 << 20;

    pub(super) fn after_snapshot(covered: u64, last_snapshot_bytes: u64) -> Self {
        Self { last_snapshot_bytes, covered, ..Self::default() }
    }

    /// Records an applied entry with a payload of `bytes`.
    pub(super) fn add(&mut self, index: u64, bytes: u64) {
        let bytes = bytes + ENTRY_OVERHEAD_BYTES;
        self.total += bytes;
        self.unsaved.added_bytes = self.unsaved.added_bytes.saturating_add(bytes);

        if self.marks.back().is_none_or(|mark| self.total - mark.total >= Self::STEP) {
            self.marks.push_back(Mark { index, total: self.total });
        }
    }

    /// Records the time of an entry, and the bytes that it has built beyond its own size.
    pub(super) fn add_work(&mut self, time: Duration, built_bytes: u64) {
        self.unsaved.time += time;
        self.unsaved.added_bytes = self.unsaved.added_bytes.saturating_add(built_bytes);
    }

    /// Records a snapshot of `bytes`, which has begun after this much work and log.
    pub(super) fn saved(&mut self, bytes: u64, work: Work, total: u64) {
        self.last_snapshot_bytes = bytes;
        self.at_snapshot = total.min(self.total);
        self.unsaved.time = self.unsaved.time.saturating_sub(work.time);
        self.unsaved.added_bytes = self.unsaved.added_bytes.saturating_sub(work.added_bytes);
    }

    /// Whether loading a new snapshot would be faster than replaying the log since the last one.
    pub(super) fn is_replay_slow(&self) -> bool {
        let writing = Duration::from_secs(self.last_snapshot_bytes / SNAPSHOT_RATE);
        self.total - self.at_snapshot >= REPLAY_BYTES_MAX.max(self.last_snapshot_bytes / 8)
            || self.unsaved.time >= REPLAY_TIME_MAX.max(writing)
    }

    /// The last index that is more than `keep` bytes before the end of the log.
    pub(super) fn purgeable(&self, keep: u64, log: ShardState) -> Option<u64> {
        let older = self.marks.partition_point(|mark| mark.total.saturating_add(keep) < self.total);
        if let Some(mark) = older.checked_sub(1) {
            return Some(self.marks[mark].index);
        }

        // The entries before the first mark are from an earlier run, and only their total size is known. They
        // may differ in size, so this takes a part of the surplus, and a later call takes more.
        let purged = log.purged.map_or(0, |(index, _)| index);
        let last = log.last.map_or(0, |(index, _)| index);
        let end = self.marks.front().map_or(last, |first| first.index);
        let marked_bytes = self.marks.front().map_or(0, |first| self.total - first.total);
        let unmarked_bytes = log.bytes.saturating_sub(marked_bytes).max(1);
        let surplus = log.bytes.saturating_sub(keep).min(unmarked_bytes) / 4;
        let count = u128::from(end.saturating_sub(purged)) * u128::from(surplus) / u128::from(unmarked_bytes);
        (count > 0).then_some(purged + count as u64)
    }

    /// The index up to which a shard purges for the sake of other shards. It spares the entries that are
    /// about to be archived.
    pub(super) fn limit_for_archiver(&self, covered: u64) -> u64 {
        match self.archiver_position {
            Some((index, at)) if at.elapsed() < ARCHIVER_TIMEOUT => {
                self.before_archived(index).max(self.damaged_until).min(covered)
            }
            _ => covered,
        }
    }

    /// The last entry that may be purged if the archive ends at `index`. Where a snapshot ends, its digest
    /// identifies the position.
    pub(super) fn before_archived(&self, index: u64) -> u64 {
        if index < self.covered { index.saturating_sub(ARCHIVED_ENTRIES_KEPT) } else { index }
    }

    /// Records that the log was purged up to `upto`.
    pub(super) fn purged(&mut self, upto: u64) {
        let gone = self.marks.partition_point(|mark| mark.index <= upto);
        self.marks.drain(..gone);
    }

    /// The bytes of log after `index`, accurate to one [`LogGrowth::STEP`].
    pub(super) fn since(&self, index: u64) -> u64 {
        let next = self.marks.partition_point(|mark| mark.index <= index);
        self.marks.get(next).map_or(0, |mark| self.total - mark.total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    #[test]
    fn the_log_of_an_earlier_run_is_purged_by_its_real_size() {
        let log = |last: u64| ShardState {
            purged: Some((100, 1)),
            last: Some((last, 1)),
            bytes: (last - 100) * MB,
        };
        let mut growth = LogGrowth::default();
        assert_eq!(growth.purgeable(64 * MB, log(164)), None);
        assert_eq!(growth.purgeable(64 * MB, log(600)), Some(209));

        (601..=610).for_each(|index| growth.add(index, MB - 64));
        assert_eq!(growth.purgeable(64 * MB, log(610)), Some(211));
        assert_eq!(growth.purgeable(4 * MB, log(610)), Some(605));
    }
}
