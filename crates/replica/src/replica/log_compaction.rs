//! Log compaction: writes and installs snapshots, and purges the log entries that they cover.

use std::io;
use std::path::Path;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::{Keyspace, Random, Restore};
use tokio::sync::oneshot;

use super::backup::{PinnedSnapshot, Source};
use super::event_loop::SWEEP_INTERVAL;
use super::executor::on_executor;
use super::log_growth::{LogGrowth, Work};
use super::{Inner, Replica, report_user_changes};
use crate::backup::log_archive;
use crate::codec::unsupported_version::other_version;
use crate::disk_space::DiskPressure;
use crate::identity::Identity;
use crate::raft::consensus::RaftView;
use crate::raft::log_storage::read_records;
use crate::snapshot::load::{finish, load_error};
use crate::snapshot::{READ_BYTES, Snapshot, SnapshotFile, Writer};
use crate::types::{SnapshotMeta, log_id, term_of};

/// The bytes of snapshot produced per slice. That takes a fraction of a millisecond (R9).
const SNAPSHOT_SLICE_BYTES: usize = 32 << 10;
/// The largest slice, used after an iteration that applied as many bytes.
const SNAPSHOT_SLICE_BYTES_MAX: usize = 1 << 20;
/// The bytes of snapshot written to disk at once.
const SNAPSHOT_PIECE_BYTES: usize = 128 << 10;

/// A request of openraft for a snapshot.
type Ack = oneshot::Sender<io::Result<Snapshot>>;

fn fail_all(acks: Vec<Ack>, error: &io::Error) {
    for ack in acks {
        let _ = ack.send(Err(io::Error::new(error.kind(), error.to_string())));
    }
}

/// How long this node's snapshots take.
#[derive(Default)]
pub(super) struct SnapshotTimes {
    /// When the latest one began.
    pub(super) began: Option<Instant>,
    /// The duration of the last one that was completed.
    pub(super) last: Option<Duration>,
}

/// A snapshot being written.
pub(super) struct SnapshotInProgress {
    meta: SnapshotMeta,
    began: Instant,
    /// The keyspace's write count at the snapshot.
    version: u64,
    /// The work that it saves, and the total size of the log at its start.
    saves: (Work, u64),
    pub(super) writer: Writer,
    /// Bytes that were produced but not written yet.
    chunk: Vec<u8>,
    acks: Vec<Ack>,
    /// Whether the log has said that entries wait for it.
    pub(super) has_paused_apply: bool,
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
        "the snapshot is at cluster version {level}, but this release supports cluster versions up to \
         {newest}"
    )))
}

/// Whether a replica's snapshots must be metadata-only. `None` allows both kinds, for a shard that the node
/// may or may not host.
pub(super) fn must_be_metadata_only(identity: &Identity) -> Option<bool> {
    (identity.is_witness() || identity.is_shard_zero()).then(|| identity.is_witness())
}

impl Replica {
    /// Produces one slice of the snapshot per iteration. The slice is as large as the bytes just applied
    /// (`grown`), so that large writes cannot outrun the snapshot.
    pub(super) fn snapshot_slice(&self, inner: &mut Inner, grown: u64) {
        let Some(building) = &mut inner.snapshot_in_progress else { return };
        if let Err(error) = building.writer.check() {
            let building = inner.snapshot_in_progress.take().expect("checked");
            inner.keyspace.exclusive().snapshot_abort();
            return self.give_up_snapshot(inner, building.acks, &error);
        }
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
        let SnapshotInProgress { meta, began, version, saves: (work, total), writer, acks, .. } = building;
        let flushed = self.shared.changesets.flushed().await;
        let written = if flushed.is_ok() { Some(writer.finish_chunks().await) } else { None };
        let index = meta.last_log_id.as_ref().map_or(0, |id| id.index);
        {
            let mut inner = self.shared.inner.borrow_mut();
            inner.syncing -= u64::from(!is_injected(Bug::SyncingSnapshotIsNew));
            let file = match (flushed, written) {
                (_, Some(Ok(file))) => file,
                (_, Some(Err(error))) => return self.give_up_snapshot(&mut inner, acks, &error),
                // Other regions depend on the changesets, so this error stops the node.
                (flushed, None) => {
                    return fail_all(acks, &flushed.expect_err("otherwise the snapshot is written"));
                }
            };

            tracing::info!(index, bytes = file.bytes, "snapshot written");
            inner.saved_version = version;
            inner.stats.snapshots += 1;
            inner.snapshot_times.last = Some(began.elapsed());
            inner.last_snapshot_ms = self.shared.consensus.clock().now_ms();
            // A snapshot that was installed meanwhile has reset the counts.
            if index >= inner.growth.covered {
                inner.growth.saved(file.bytes, work, total);
                inner.growth.covered = index;
            }
            inner.note_snapshot(file.bytes);
            inner.snapshots.expect(&meta, &file);
            inner.snapshots.remove_old();
            for ack in acks {
                let _ = ack.send(Ok(Snapshot { meta: meta.clone(), snapshot: file.clone() }));
            }
        }
        self.purge(index).await;
    }

    /// Continues without a snapshot that has failed. The log still has its entries.
    fn give_up_snapshot(&self, inner: &mut Inner, acks: Vec<Ack>, error: &io::Error) {
        tracing::warn!("a snapshot has failed, and will be tried again: {error}");
        inner.note_failed_snapshot(self.shared.consensus.local_disk().verdict(), error);
        if is_injected(Bug::FailedSnapshotStopsNode) {
            return fail_all(acks, error);
        }
        // An error would stop Raft. openraft ignores a snapshot that is not newer than its own, and never
        // reads its file.
        let snapshot = SnapshotFile { path: Path::new("").into(), bytes: 0 };
        for ack in acks {
            let _ = ack.send(Ok(Snapshot { meta: SnapshotMeta::default(), snapshot: snapshot.clone() }));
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
        while self.shared.inner.borrow().snapshots.delays_compaction() {
            clock::sleep(SWEEP_INTERVAL).await;
        }
        let keeps_nothing = std::mem::take(&mut self.shared.inner.borrow_mut().growth.keeps_nothing);
        self.purge_up_to(&mut self.shared.inner.borrow_mut(), covered, keeps_nothing);
    }

    pub(super) fn purge_up_to(&self, inner: &mut Inner, covered: u64, keeps_nothing: bool) {
        let consensus = &self.shared.consensus;
        let before_tail = inner.growth.purgeable(inner.tail_bytes(), consensus.log.state(consensus.shard()));
        let upto = match keeps_nothing || consensus.local_disk().verdict().pressure > DiskPressure::None {
            true => Some(inner.growth.limit_for_archiver(covered)).max(before_tail),
            false => before_tail,
        };
        if let Some(upto) = upto.map(|index| index.min(covered).min(self.retention_floor_of(inner))) {
            inner.growth.purge_requested = upto;
            consensus.purge(upto);
        }
    }

    /// Retains the entries after `index` for backups, up to `follower-log-max` and unless the disk is low on
    /// space. `None` ends the retention.
    pub fn retain_log_after(&self, index: Option<u64>) {
        self.shared.inner.borrow_mut().growth.retained = index;
    }

    /// The last entry that may be purged as far as backups and the standby region are concerned.
    pub(super) fn retention_floor(&self) -> u64 {
        self.retention_floor_of(&self.shared.inner.borrow())
    }

    fn retention_floor_of(&self, inner: &Inner) -> u64 {
        let consensus = &self.shared.consensus;
        if consensus.local_disk().verdict().pressure == DiskPressure::Severe {
            return u64::MAX;
        }
        let log = consensus.log.state(consensus.shard());
        let beyond = |most: u64| inner.growth.purgeable(most, log).unwrap_or(0);
        let most = inner.options.follower_log_max.max(inner.growth.last_snapshot_bytes);
        let limits = (inner.options.limits)();
        // Until it has caught up, a node does not know how far the log is shipped.
        let retained = inner.growth.retained.or(limits.has_backups.then_some(0));
        let retained = retained.map(|index| inner.growth.before_archived(index));
        let backups = retained.map_or(u64::MAX, |index| index.max(beyond(most)));
        let beyond_limit = beyond(limits.backlog_bytes_max);
        if is_injected(Bug::BacklogPurged) {
            backups
        } else {
            backups.min(inner.snapshots.backlog_floor().max(beyond_limit)).max(inner.growth.damaged_until)
        }
    }

    /// Purges this shard's whole log, after a new snapshot if necessary. All shards share the log files, so a
    /// rarely written shard would otherwise pin everything that the others have written since (R48).
    pub fn compact_whole_log(&self) {
        let floor = self.retention_floor();
        let covered = {
            let mut inner = self.shared.inner.borrow_mut();
            if inner.snapshot_in_progress.is_some()
                || inner.non_hosting.is_some()
                || inner.snapshots.delays_compaction()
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
    /// openraft never purges entries that a replication stream may still need, so a follower that is alive
    /// but cannot keep up would pin the whole log. Above the limit its stream is closed, and it gets a
    /// snapshot.
    pub(super) fn limit_follower_log(&self, inner: &mut Inner, view: &RaftView) {
        let consensus = &self.shared.consensus;
        inner.growth.purged(view.purged);
        inner.log_kept = None;
        if !view.is_leader || view.purged >= inner.growth.purge_requested {
            return;
        }
        let max = match consensus.local_disk().verdict() {
            disk if disk.pressure == DiskPressure::None => {
                inner.options.follower_log_max.max(inner.growth.last_snapshot_bytes)
            }
            disk => disk.log_bytes_max.min(inner.options.follower_log_max),
        };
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
            source: Source::Local { snapshots, file, executor, pin },
        })
    }

    /// Returns durable, applied entries after the one with this index and term, in the format of the log
    /// archive. The result is empty if there are none yet, and `None` if no replica's log continues from that
    /// entry.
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
        match known {
            // This replica has started from a later snapshot, or has purged its log.
            None => return self.shared.consensus.log_from_other_member(index, term).await,
            Some(known) if known != term => return Ok(None),
            Some(_) => {}
        }
        let entries = match read_records(&log, shard, index + 1..applied + 1, READ_BYTES).await {
            // Purged a moment ago.
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                return self.shared.consensus.log_from_other_member(index, term).await;
            }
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
            for ack in building.acks {
                let _ = ack.send(Ok(Snapshot { meta: meta.clone(), snapshot: file.clone() }));
            }
        }
        tracing::info!(index = keyspace.index(), bytes = file.bytes, "installed a snapshot");
        inner.membership = meta.last_membership;
        inner.growth = LogGrowth::after_snapshot(keyspace.index(), file.bytes);
        inner.saved_version = keyspace.version();
        inner.stats.installs += 1;
        inner.replay = None;
        if inner.is_witness || inner.non_hosting.is_none() && !keyspace.is_metadata_only() {
            self.replace_state(&mut inner, keyspace)?;
            inner.note_snapshot(file.bytes);
            return Ok(());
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
    /// The bytes of log that compaction keeps for followers that lag a little.
    pub(super) fn tail_bytes(&self) -> u64 {
        self.options.log_keep_bytes.max(self.growth.last_snapshot_bytes / 4)
    }

    pub(super) fn begin_snapshot(&mut self, ack: Ack) {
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
            building.acks.push(ack);
            return;
        }
        let index = self.keyspace.index();
        let last_log_id = (index > 0 || self.applied_term > 0).then(|| log_id(self.applied_term, index));
        let meta = SnapshotMeta { last_log_id, last_membership: self.membership.clone() };
        self.changesets.flush();
        self.conflict_archive.flush();
        let writer = self.snapshots.create(&meta);
        self.digest_history.record_snapshot(&self.keyspace);
        self.keyspace.exclusive().snapshot_begin();
        let version = self.keyspace.version();
        let began = Instant::now();
        self.snapshot_times.began = Some(began);
        self.snapshot_in_progress = Some(SnapshotInProgress {
            meta,
            began,
            version,
            saves: (self.growth.unsaved, self.growth.total),
            writer,
            chunk: Vec::new(),
            acks: vec![ack],
            has_paused_apply: false,
        });
    }
}
