//! Log compaction: writes and installs snapshots, and purges the log entries that they cover.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::{Keyspace, Random, Restore};
use tokio::sync::oneshot;

use super::backup::{PinnedSnapshot, Source};
use super::event_loop::SWEEP_INTERVAL;
use super::executor::on_executor;
use super::{Inner, Replica, report_user_changes};
use crate::backup::log_archive;
use crate::codec::unsupported_version::other_version;
use crate::disk_space::DiskSpace;
use crate::identity::Identity;
use crate::raft::consensus::RaftView;
use crate::raft::log_storage::read_records;
use crate::snapshot::load::{finish, load_error};
use crate::snapshot::{READ_BYTES, Snapshot, SnapshotFile, Writer};
use crate::types::{SnapshotMeta, log_id, term_of};

/// Replaying this much log at startup is always acceptable.
const REPLAY_BYTES_MAX: u64 = 16 << 20;
/// The bytes of snapshot produced per slice. That takes a fraction of a millisecond (R9).
const SNAPSHOT_SLICE_BYTES: usize = 32 << 10;
/// The largest slice, used after an iteration that applied as many bytes.
const SNAPSHOT_SLICE_BYTES_MAX: usize = 1 << 20;
/// The bytes of snapshot written to disk at once.
const SNAPSHOT_PIECE_BYTES: usize = 128 << 10;
/// How long after its last request the log archiver is expected back.
const ARCHIVER_TIMEOUT: Duration = Duration::from_secs(10);
/// This many archived entries are retained too, because their last batch proves that the log continues the archive.
const ARCHIVED_ENTRIES_KEPT: u64 = 8;

/// A snapshot being written.
pub(super) struct SnapshotInProgress {
    meta: SnapshotMeta,
    /// The keyspace's write count at the snapshot.
    version: u64,
    pub(super) writer: Writer,
    /// Bytes that were produced but not written yet.
    chunk: Vec<u8>,
    ack: oneshot::Sender<io::Result<Snapshot>>,
    other_acks: Vec<oneshot::Sender<io::Result<Snapshot>>>,
    /// Whether the log has said that entries wait for it.
    pub(super) has_paused_apply: bool,
}

/// Tracks the growth of the log, to decide when a snapshot is due and what may be purged.
#[derive(Default)]
pub(super) struct LogGrowth {
    pub(super) total: u64,
    pub(super) at_snapshot: u64,
    pub(super) last_snapshot_bytes: u64,
    /// Checkpoints of (index, total bytes at that index), one per [`LogGrowth::STEP`] bytes of the retained log.
    marks: VecDeque<(u64, u64)>,
    /// A snapshot was requested and has not started. Only an injected bug reads this.
    pub(super) requested: bool,
    /// The other voters are being asked whether a snapshot may start.
    pub(super) asks_for_turn: bool,
    /// The last index that a snapshot covers.
    pub(super) covered: u64,
    /// Keep none of the log that the next snapshot covers.
    keeps_nothing: bool,
    /// The index that openraft was last asked to purge up to.
    purge_requested: u64,
    /// The index after which the log archiver last fetched entries, and when.
    archiver_position: Option<(u64, Instant)>,
    /// The entries after this one are retained for backups.
    retained: Option<u64>,
    /// The entries up to this one are not retained, because one of their segments is damaged (R198).
    pub(super) damaged_until: u64,
}

impl LogGrowth {
    const STEP: u64 = 1 << 20;

    pub(super) fn add(&mut self, index: u64, bytes: u64) {
        self.total += bytes + 64;
        if self.marks.back().is_none_or(|m| self.total - m.1 >= Self::STEP) {
            self.marks.push_back((index, self.total));
        }
    }

    /// Whether loading a new snapshot would be faster than replaying the log since the last one.
    pub(super) fn is_replay_slow(&self) -> bool {
        self.total - self.at_snapshot >= REPLAY_BYTES_MAX.max(self.last_snapshot_bytes / 8)
    }

    /// The last index that is more than `keep` bytes before the end of the log.
    fn purgeable(&self, keep: u64) -> Option<u64> {
        let older = self.marks.partition_point(|(_, total)| total + keep < self.total);
        Some(self.marks.get(older.checked_sub(1)?)?.0)
    }

    /// The index up to which a shard purges for the sake of other shards. It spares the entries that are about to be archived.
    fn limit_for_archiver(&self, covered: u64) -> u64 {
        let followed = self.archiver_position.filter(|(_, at)| at.elapsed() < ARCHIVER_TIMEOUT);
        followed
            .map_or(covered, |(index, _)| self.before_archived(index).max(self.damaged_until).min(covered))
    }

    /// The last entry that may be purged if the archive ends at `index`. Where a snapshot ends, its digest identifies the position.
    fn before_archived(&self, index: u64) -> u64 {
        if index < self.covered { index.saturating_sub(ARCHIVED_ENTRIES_KEPT) } else { index }
    }

    /// Records that the log was purged up to `upto`.
    fn purged(&mut self, upto: u64) {
        let gone = self.marks.partition_point(|(index, _)| *index <= upto);
        self.marks.drain(..gone);
    }

    /// The bytes of log after `index`, accurate to one [`LogGrowth::STEP`].
    fn since(&self, index: u64) -> u64 {
        let next = self.marks.partition_point(|(at, _)| *at <= index);
        self.marks.get(next).map_or(0, |(_, total)| self.total - total)
    }
}

/// The seed for LFU counters and eviction sampling. It differs for every node and every run.
pub(super) fn usage_seed(identity: &Identity) -> u64 {
    Random::for_command(identity.incarnation(), identity.start(), identity.node_id())
}

/// Rejects a state whose cluster version this binary does not support.
pub(super) fn check_level(keyspace: &Keyspace, identity: &Identity) -> io::Result<()> {
    let (level, newest) = (keyspace.level().level, identity.max_level());
    if level <= newest {
        return Ok(());
    }
    Err(other_version(format!(
        "the snapshot is at cluster version {level}, but this release supports cluster versions up to {newest}"
    )))
}

/// Whether a replica's snapshots must be metadata-only. `None` allows both kinds, for a shard that the node may or may not host.
pub(super) fn must_be_metadata_only(identity: &Identity) -> Option<bool> {
    (identity.is_witness() || identity.is_shard_zero()).then(|| identity.is_witness())
}

impl Replica {
    /// Produces one slice of the snapshot per iteration. The slice is as large as the bytes just applied (`grown`), so that large writes
    /// cannot outrun the snapshot.
    pub(super) fn snapshot_slice(&self, inner: &mut Inner, grown: u64) {
        let Some(building) = &mut inner.snapshot_in_progress else { return };
        if !building.writer.has_capacity() {
            return;
        }
        let bytes = grown.clamp(SNAPSHOT_SLICE_BYTES as u64, SNAPSHOT_SLICE_BYTES_MAX as u64) as usize;
        let done = inner.keyspace.exclusive().snapshot_slice(&mut building.chunk, bytes);
        if building.chunk.len() >= SNAPSHOT_PIECE_BYTES || (done && !building.chunk.is_empty()) {
            building.writer.write_chunk(&building.chunk);
            building.chunk.clear();
        }
        if done {
            let building = inner.snapshot_in_progress.take().expect("checked");
            inner.syncing += u64::from(!is_injected(Bug::SyncingSnapshotIsNew));
            tokio::task::spawn_local(self.clone().finish_snapshot(building));
        }
    }

    async fn finish_snapshot(self, building: SnapshotInProgress) {
        let SnapshotInProgress { meta, version, writer, ack, other_acks: also, .. } = building;
        let result = match self.shared.changesets.flushed().await {
            Ok(()) => writer.finish_chunks().await,
            Err(error) => Err(error),
        };
        self.shared.inner.borrow_mut().syncing -= u64::from(!is_injected(Bug::SyncingSnapshotIsNew));
        if let Ok(file) = &result {
            let mut inner = self.shared.inner.borrow_mut();
            inner.saved_version = version;
            let index = meta.last_log_id.as_ref().map_or(0, |id| id.index);
            tracing::info!(index, bytes = file.bytes, "snapshot written");
            inner.stats.snapshots += 1;
            inner.last_snapshot_ms = self.shared.consensus.clock().now_ms();
            inner.growth.last_snapshot_bytes = file.bytes;
            inner.snapshots.expect(&meta, file);
            inner.snapshots.remove_old();
        }
        let done = result.is_ok();
        for ack in also {
            let shared = result.as_ref().map(|file| Snapshot { meta: meta.clone(), snapshot: file.clone() });
            let _ = ack.send(shared.map_err(|e| io::Error::new(e.kind(), e.to_string())));
        }
        let _ = ack.send(result.map(|snapshot| Snapshot { meta: meta.clone(), snapshot }));
        if done {
            self.shared.inner.borrow_mut().growth.covered =
                meta.last_log_id.as_ref().map_or(0, |id| id.index);
            self.purge(meta.last_log_id.as_ref().map_or(0, |id| id.index)).await;
        }
    }

    /// Purges the log that a snapshot covers, except for a tail that lagging followers may need.
    async fn purge(&self, covered: u64) {
        // A witness first asks the data voters what they have.
        if self.shared.inner.borrow().is_witness {
            return;
        }
        // openraft must register the snapshot first, because it ignores a purge beyond its last snapshot.
        clock::sleep(SWEEP_INTERVAL).await;
        while self.shared.inner.borrow().snapshots.is_sending() {
            clock::sleep(SWEEP_INTERVAL).await;
        }
        let upto = {
            let mut inner = self.shared.inner.borrow_mut();
            let keep = inner.options.log_keep_bytes.max(inner.growth.last_snapshot_bytes / 4);
            let keeps_nothing = std::mem::take(&mut inner.growth.keeps_nothing);
            if keeps_nothing {
                Some(inner.growth.limit_for_archiver(covered)).max(inner.growth.purgeable(keep))
            } else {
                inner.growth.purgeable(keep)
            }
        };
        if let Some(upto) = upto.map(|i| i.min(covered).min(self.retention_floor())) {
            self.shared.inner.borrow_mut().growth.purge_requested = upto;
            self.shared.consensus.purge(upto);
        }
    }

    /// Retains the entries after `index` for backups, up to `follower-log-max` and unless the disk is low on space. `None` ends the
    /// retention.
    pub fn retain_log_after(&self, index: Option<u64>) {
        self.shared.inner.borrow_mut().growth.retained = index;
    }

    /// The last entry that may be purged as far as backups and the standby region are concerned.
    pub(super) fn retention_floor(&self) -> u64 {
        let (inner, consensus) = (self.shared.inner.borrow(), &self.shared.consensus);
        if consensus.disk_space().is_some_and(|space| space.is_short) {
            return u64::MAX;
        }
        let most = inner.options.follower_log_max.max(inner.growth.last_snapshot_bytes);
        let retained = inner.growth.retained.map(|index| inner.growth.before_archived(index));
        let backups = retained.map_or(u64::MAX, |index| index.max(inner.growth.purgeable(most).unwrap_or(0)));
        let (most, log) =
            ((inner.options.limits)().backlog_bytes_max, consensus.log.state(consensus.shard()));
        // The sizes of the entries before the startup snapshot are not known one by one.
        let beyond_limit = inner.growth.purgeable(most).unwrap_or_else(|| {
            let [purged, last] = [log.purged, log.last].map(|entry| entry.map_or(0, |(index, _)| index));
            let surplus = u128::from(last - purged) * u128::from(log.bytes.saturating_sub(most));
            purged + (surplus / u128::from(log.bytes.max(1))) as u64
        });
        if is_injected(Bug::BacklogPurged) {
            backups
        } else {
            backups.min(inner.snapshots.backlog_floor().max(beyond_limit)).max(inner.growth.damaged_until)
        }
    }

    /// Purges this shard's whole log, after a new snapshot if necessary. All shards share the log files, so a rarely written shard would
    /// otherwise pin everything that the others have written since (R48).
    pub fn compact_whole_log(&self) {
        let floor = self.retention_floor();
        let covered = {
            let mut inner = self.shared.inner.borrow_mut();
            if inner.snapshot_in_progress.is_some()
                || inner.non_hosting.is_some()
                || inner.snapshots.is_sending()
            {
                return;
            }
            let covered = inner.growth.covered;
            // Another snapshot would free nothing yet.
            if floor < covered {
                drop(inner);
                return self.shared.consensus.purge(floor);
            }
            inner.growth.keeps_nothing = covered < inner.keyspace.index();
            (!inner.growth.keeps_nothing).then(|| inner.growth.limit_for_archiver(covered))
        };
        match covered {
            Some(_) if self.shared.inner.borrow().is_witness => {}
            Some(covered) => self.shared.consensus.purge(covered),
            None => {
                let _ = self.snapshot();
            }
        }
    }

    /// Limits the log that is kept for a slow follower.
    ///
    /// openraft never purges entries that a replication stream may still need, so a follower that is alive but cannot keep up would pin the
    /// whole log. Above the limit its stream is closed, and it gets a snapshot.
    pub(super) fn limit_follower_log(&self, inner: &mut Inner, view: &RaftView) {
        let consensus = &self.shared.consensus;
        inner.growth.purged(view.purged);
        inner.log_kept = None;
        if !view.is_leader || view.purged >= inner.growth.purge_requested {
            return;
        }
        let max = inner.options.follower_log_max.max(inner.growth.last_snapshot_bytes);
        for (id, matched) in
            view.matched.iter().filter(|(_, matched)| **matched < inner.growth.purge_requested)
        {
            let kept = inner.growth.since(*matched);
            if inner.log_kept.is_none_or(|(_, most)| most < kept) {
                inner.log_kept = Some((*id, kept));
            }
            if kept > max && !is_injected(Bug::LogKeptForever) && consensus.peers.close_replication(*id) {
                tracing::warn!(
                    peer = id,
                    bytes = kept,
                    "a follower cannot keep up with the writes: sending it a snapshot instead of the log"
                );
            }
        }
    }

    /// Pins the newest snapshot for a backup. It stays on disk as long as the result lives.
    pub async fn backup(&self) -> io::Result<PinnedSnapshot> {
        let (snapshots, executor) = {
            let inner = self.shared.inner.borrow();
            (inner.snapshots.clone(), inner.options.executor.clone())
        };
        let store = snapshots.clone();
        let newest = on_executor(&*executor, move || {
            let newest = store.newest()?;
            Ok::<_, io::Error>(newest.map(|(meta, file)| (meta, store.pin(&file), file)))
        });
        let (meta, pin, file) = newest.await?.ok_or(io::ErrorKind::NotFound)?;
        let last = meta.last_log_id.map_or((0, 0), |id| (id.index, term_of(&id)));
        if self.is_non_hosting() || last.0 > self.with_keyspace(Keyspace::index) {
            return Err(io::Error::other("this node is just being sent another one: try again"));
        }

        Ok(PinnedSnapshot {
            last,
            bytes: file.bytes,
            source: Source::Local { snapshots, file, executor, _pin: pin },
        })
    }

    /// Returns durable, applied entries after the one with this index and term, in the format of the log archive. The result is empty if
    /// there are none yet, and `None` if this node's log does not continue from that entry.
    pub async fn log_after(&self, index: u64, term: u64) -> io::Result<Option<Vec<u8>>> {
        let (applied, applied_term, executor) = {
            let mut inner = self.shared.inner.borrow_mut();
            inner.growth.archiver_position = Some((index, Instant::now()));
            (inner.keyspace.index(), inner.keyspace.term(), inner.options.executor.clone())
        };
        if applied <= index {
            // Terms never decrease within a log, so a log that is past that term never gets that entry.
            return Ok((applied_term <= term).then(Vec::new));
        }
        if self.is_non_hosting() {
            return self.remote_log_after(index, term).await;
        }
        // A restore would execute the discarded request. The archiver starts again with a base backup.
        if index < self.shared.consensus.discards().barrier() {
            return Ok(None);
        }
        // Never archive an entry that a power failure could lose.
        if !self.sync_log().await {
            return Err(io::Error::other("the log cannot be made durable"));
        }
        let (log, shard) = (self.shared.consensus.log.clone(), self.shared.consensus.shard());
        // Index 0 precedes the first entry.
        let known = if index == 0 { Some(0) } else { log.term_of(shard, index) };
        if known != Some(term) {
            return Ok(None);
        }
        let entries = match read_records(&log, shard, index + 1..applied + 1, READ_BYTES).await {
            // Purged a moment ago.
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            entries => entries?,
        };
        on_executor(&*executor, move || {
            let mut out = Vec::new();
            entries.iter().for_each(|entry| log_archive::append_entry(&mut out, entry));
            Ok(Some(out))
        })
        .await
    }

    /// Installs a snapshot from a leader. The old state serves session reads while it loads.
    pub(super) async fn install(&self, meta: SnapshotMeta, file: &SnapshotFile) -> io::Result<()> {
        let snapshots = self.shared.inner.borrow().snapshots.clone();
        let mut reader = snapshots.reader(file)?;
        let mut restore = Restore::new();
        while let Some(chunk) = reader.next_chunk()? {
            restore.push(&chunk).map_err(|e| load_error(file, e))?;
            self.run_timers();
            tokio::task::yield_now().await;
        }
        let keyspace = finish(restore, file, must_be_metadata_only(&self.shared.consensus.identity))?;
        check_level(&keyspace, &self.shared.consensus.identity)?;
        let mut inner = self.shared.inner.borrow_mut();
        if let Some(building) = inner.snapshot_in_progress.take() {
            // An error would stop Raft, whereas openraft ignores a snapshot that is not newer than its own.
            let _ = building.ack.send(Ok(Snapshot { meta: meta.clone(), snapshot: file.clone() }));
        }
        tracing::info!(index = keyspace.index(), bytes = file.bytes, "installed a snapshot");
        inner.membership = meta.last_membership;
        inner.growth = LogGrowth { last_snapshot_bytes: file.bytes, ..LogGrowth::default() };
        inner.saved_version = keyspace.version();
        inner.stats.installs += 1;
        if inner.is_witness || inner.non_hosting.is_none() && !keyspace.is_metadata_only() {
            return self.replace_state(&mut inner, keyspace);
        }
        drop(inner);
        snapshots.keep_newest(1);
        self.become_non_hosting(keyspace);
        Ok(())
    }

    /// Replaces the keyspace with one that was not derived from it by apply.
    pub(super) fn replace_state(&self, inner: &mut Inner, mut keyspace: Keyspace) -> io::Result<()> {
        let (node, start) = (inner.identity.node_id(), inner.identity.start());
        inner.reconcile(keyspace.gateway_cursor(node), &keyspace.blocked_clients_of(node, start));
        inner.hosting.close_subscriptions();
        inner.applied_term = keyspace.term();
        keyspace.inherit_usage(inner.keyspace.usage());
        if inner.is_witness {
            keyspace.install_metadata(inner.keyspace.shard_metadata());
        }
        inner.changesets.follow(&mut keyspace);
        inner.conflict_archive.follow(&mut keyspace);
        inner.changesets.flush();
        inner.conflict_archive.flush();
        inner.digest_history.record_snapshot(&keyspace);
        *inner.keyspace.exclusive() = keyspace;
        self.note_clock(inner);
        let index = inner.keyspace.index();
        inner.users_seen = None;
        if !is_injected(Bug::MessageBeforeAclChange) {
            report_user_changes(&inner.options, &inner.keyspace, &mut inner.users_seen);
        }
        if !is_injected(Bug::CachesOutliveSnapshot) {
            inner.dispatcher.invalidate_all();
        }
        inner.dispatcher.deliver(index);
        inner.reset_for_new_keyspace();
        self.publish_copy_status(inner);
        inner.report_metadata_changes()
    }
}

impl Inner {
    /// Whether the disk has space for another snapshot. A failure to write one stops the node.
    pub(super) fn fits_snapshot(&self, space: Option<DiskSpace>) -> bool {
        let LogGrowth { total, at_snapshot, last_snapshot_bytes, .. } = self.growth;
        let (at_most, in_memory) = (last_snapshot_bytes + total - at_snapshot, (self.options.memory)().used);
        // The memory usage is 0 if it is unknown.
        let bytes = if in_memory > 0 { at_most.min(in_memory) } else { at_most };
        space.is_none_or(|space| space.free > bytes)
    }

    pub(super) fn begin_snapshot(&mut self, ack: oneshot::Sender<io::Result<Snapshot>>) {
        self.growth.requested = false;
        if self.non_hosting.is_some() {
            // The request predates the switch to non-hosting. openraft ignores a snapshot that is not newer.
            let newest =
                self.snapshots.current().and_then(|newest| Ok(newest.ok_or(io::ErrorKind::NotFound)?));
            let _ = ack.send(newest.map(|(meta, snapshot)| Snapshot { meta, snapshot }));
            return;
        }
        if let Some(building) = &mut self.snapshot_in_progress {
            // Both requests wait for the snapshot that is being written.
            building.other_acks.push(ack);
            return;
        }
        self.growth.at_snapshot = self.growth.total;
        let index = self.keyspace.index();
        let last_log_id = (index > 0 || self.applied_term > 0).then(|| log_id(self.applied_term, index));
        let meta = SnapshotMeta { last_log_id, last_membership: self.membership.clone() };
        self.changesets.flush();
        self.conflict_archive.flush();
        let writer = self.snapshots.create(&meta);
        self.digest_history.record_snapshot(&self.keyspace);
        self.keyspace.exclusive().snapshot_begin();
        let version = self.keyspace.version();
        self.snapshot_in_progress = Some(SnapshotInProgress {
            meta,
            version,
            writer,
            chunk: Vec::new(),
            ack,
            other_acks: Vec::new(),
            has_paused_apply: false,
        });
    }
}
