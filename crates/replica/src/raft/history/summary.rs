//! The [summary](crate::identity::position) of one shard's log, including the part that log compaction has
//! removed.
//!
//! The positions of removed entries are in a file beside the snapshots. A node that installs a snapshot takes
//! them from its leader.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_env::{Disk, Queue};
use quorate_inject::inject;
use quorate_log::{IndexTerm, Log, ShardId};
use tokio::sync::oneshot;

use crate::codec::{decode, encode};
use crate::durable::{read_if_present, write_atomically};
use crate::identity::position::{
    Position, SAMPLED_OFFSETS, covers, first_collision, first_term_conflict, has_reached, sorted, summarize,
};

/// The file has a CRC-32C, the cluster ID and the positions.
const FILE: &str = ".history";
const FILE_BYTES_MAX: usize = 64 << 10;

pub(crate) struct LogSummary {
    pub(super) log: Log,
    pub(super) shard: ShardId,
    disk: Arc<dyn Disk>,
    /// The snapshot directory.
    pub(super) dir: PathBuf,
    cluster: u64,
    compacted: Mutex<Compacted>,
}

/// What is known of the entries before the log.
struct Compacted {
    /// The summary of the entries that the log no longer has.
    positions: Vec<Position>,
    /// The last entry of a received snapshot, and the summary of its sender.
    received: Option<(IndexTerm, Vec<Position>)>,
}

impl LogSummary {
    /// Reads the stored positions. Those of an earlier cluster are ignored, because a recovery may have cut
    /// or emptied the log. Blocks.
    pub(crate) fn open(
        log: Log,
        shard: ShardId,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        cluster: u64,
    ) -> io::Result<Self> {
        let stored = read(&*disk, &dir.join(FILE))?.filter(|(owner, _)| *owner == cluster);
        let mut positions = stored.map(|(_, positions)| positions).unwrap_or_default();

        // A crash may have come between the file and its purge.
        let received = positions.last().map(|last| ((last.index, last.term), positions.clone()));
        let purged = log.state(shard).purged.map_or(0, |(index, _)| index);
        positions.retain(|position| position.index <= purged);

        Ok(Self { log, shard, disk, dir, cluster, compacted: Mutex::new(Compacted { positions, received }) })
    }

    /// The position of an entry that is in the log.
    pub(super) fn position(&self, index: u64) -> Option<Position> {
        let (term, checksum) = self.log.term_and_checksum(self.shard, index)?;
        Some(Position { index, term, checksum: Some(checksum) })
    }

    /// The summary of the entries up to `end`.
    pub(crate) fn up_to(&self, end: u64) -> Vec<Position> {
        let state = self.log.state(self.shard);
        let end = end.min(state.last.map_or(0, |(index, _)| index));
        let purged = state.purged.map_or(0, |(index, _)| index);

        // The compacted part. Log compaction adds its positions before it purges the entries.
        let mut positions = self.compacted().positions.clone();
        positions.retain(|position| position.index <= purged);
        positions.extend(state.purged.map(|(index, term)| Position { index, term, checksum: None }));

        // The log, one term at a time.
        let mut next = purged + 1;
        while let Some(first) = self.position(next).filter(|_| next <= end) {
            // All nodes must sample the same entries, so a term that began before the log counts from its
            // stored start.
            let stored_start = positions.iter().rev().take_while(|it| it.term == first.term).last();
            let start = stored_start.unwrap_or(&first).index;
            let last = self.end_of_term(first, end);

            let sampled = SAMPLED_OFFSETS.iter().map(|offset| start + offset).filter(|index| *index < last);
            positions.extend(sampled.chain([last]).filter_map(|index| self.position(index)));
            next = last + 1;
        }

        positions.retain(|position| position.index <= end);
        summarize(positions)
    }

    /// The first index at which another log has replaced a committed entry of this one, or collides with any
    /// of its entries.
    ///
    /// A forced recovery may have replaced committed entries of the terms before `forced_term`.
    pub(crate) fn first_conflict(&self, other: &[Position], forced_term: u64) -> Option<u64> {
        inject!(LeaderHistoryUnchecked => return None);

        // Two different entries with one index and term are a conflict even if they are not committed.
        let (committed, mut own) = self.to_compare_with(other);
        let collision = first_collision(&own, other);

        // Another term at an index is normal, unless this node has committed its entry.
        own.retain(|position| position.index <= committed && position.term >= forced_term);
        // A log that has reached that term will keep its earlier entries.
        let other = if has_reached(other, forced_term) { other } else { &[] };
        collision.into_iter().chain(first_term_conflict(&own, other)).min()
    }

    /// The commit index, unless `other` [covers] it.
    pub(super) fn commit_not_covered_by(&self, other: &[Position]) -> Option<u64> {
        let (committed, own) = self.to_compare_with(other);
        (committed > 0 && !covers(other, &own, committed)).then_some(committed)
    }

    /// Takes the positions of compacted entries from a log with the same history. An upgrade, a repair or a
    /// lost file leaves gaps in them.
    pub(super) fn complete_from(&self, other: &[Position]) {
        inject!(LostSummaryStaysLost => return);
        inject!(CompactionForgetsHistory => return);

        let Some((purged, _)) = self.log.state(self.shard).purged else { return };
        if self.commit_not_covered_by(other).is_some() || self.first_conflict(other, 0).is_some() {
            return;
        }

        let mut compacted = self.compacted();
        // Log compaction may have just added positions beyond `purged`.
        let taken = other.iter().filter(|position| position.index <= purged);
        let positions = summarize(compacted.positions.iter().chain(taken).copied().collect());
        if positions != compacted.positions {
            self.store(&positions, None);
            compacted.positions = positions;
        }
    }

    /// The commit index, and the summary with the positions at that index and at those of `other`.
    fn to_compare_with(&self, other: &[Position]) -> (u64, Vec<Position>) {
        // Read first: the entries up to this index no longer change.
        let committed = self.log.committed(self.shard);
        let mut own = self.up_to(u64::MAX);
        let compared = other.iter().map(|position| position.index).chain([committed]);
        own.extend(compared.filter_map(|index| self.position(index)));
        (committed, sorted(own))
    }

    /// The last index up to `end` that has the term of `first`.
    fn end_of_term(&self, first: Position, end: u64) -> u64 {
        let mut low = first.index;
        let mut high = end;
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            if self.log.term_of(self.shard, middle) == Some(first.term) {
                low = middle;
            } else {
                high = middle - 1;
            }
        }
        low
    }

    /// Stores the summary of the node whose snapshot up to `last` is about to be installed. After a crash,
    /// the next start completes that.
    pub(crate) async fn expect_snapshot(
        &self,
        last @ (index, term): IndexTerm,
        mut positions: Vec<Position>,
    ) {
        inject!(CompactionForgetsHistory => return);
        // The log has these entries itself.
        if self.log.term_of(self.shard, index) == Some(term) {
            return;
        }

        positions.retain(|position| position.index <= index);
        positions.push(Position { index, term, checksum: None });
        let positions = sorted(positions);

        let (tx, stored) = oneshot::channel();
        self.store(&positions, Some(tx));
        self.compacted().received = Some((last, positions));
        let _has_failed = stored.await;
    }

    /// Keeps the positions up to `last`. Call it before the log drops these entries.
    pub(crate) fn before_purge(&self, last: IndexTerm) {
        inject!(CompactionForgetsHistory => return);

        let (index, term) = last;
        let is_repeated = self.log.state(self.shard).purged.is_some_and(|(purged, _)| purged >= index);
        if is_repeated {
            return;
        }

        let received = self.compacted().received.take_if(|(end, _)| *end == last);
        let positions = match self.log.term_of(self.shard, index) == Some(term) {
            true => self.up_to(index),
            // A snapshot replaces the log, whose entries need not be those that the snapshot covers.
            false => received.map(|(_, positions)| positions).unwrap_or_default(),
        };

        // The log itself stores where it was purged, so the file changes only with the terms.
        let mut compacted = self.compacted();
        let has_new_term = compacted.positions.last().map(|it| it.term) != Some(term);
        if has_new_term || compacted.positions.len() != positions.len() {
            self.store(&positions, None);
        }
        compacted.positions = positions;
    }

    /// Writes the file in the log's queue, so that it is durable before a later purge is.
    fn store(&self, positions: &[Position], done: Option<oneshot::Sender<()>>) {
        // This write syncs the snapshot directory, which would hide the bug.
        inject!(FoundSnapshotNotSynced => return);

        let contents = encode(&(self.cluster, positions));
        let checksum = crc32c::crc32c(&contents).to_le_bytes();
        let ops = write_atomically(self.dir.join(FILE), [&checksum[..], &contents].concat().into());

        let report = |result: io::Result<()>| match result {
            Ok(()) => _ = done.map(|done| done.send(())),
            Err(error) => tracing::warn!(%error, "cannot store the positions of the compacted log"),
        };
        self.disk.submit(Queue::Log, ops, Box::new(report));
    }

    fn compacted(&self) -> MutexGuard<'_, Compacted> {
        self.compacted.lock().expect("not poisoned")
    }
}

/// The cluster ID and the positions in the file, unless it is missing or damaged. A failed read is an error,
/// because the positions may be the only evidence of a fork.
fn read(disk: &dyn Disk, path: &Path) -> io::Result<Option<(u64, Vec<Position>)>> {
    let Some(file) = read_if_present(disk, path, FILE_BYTES_MAX, "delete the file")? else { return Ok(None) };
    let intact =
        file.split_first_chunk().filter(|(sum, contents)| **sum == crc32c::crc32c(contents).to_le_bytes());
    let Some((_, contents)) = intact else {
        tracing::warn!("{} is damaged: this node takes its contents from the next leader", path.display());
        return Ok(None);
    };
    Ok(decode(contents).ok())
}
