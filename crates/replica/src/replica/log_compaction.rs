//! Log compaction: writes and installs snapshots, and purges the log entries that they cover.
//!
//! A purge must never remove an entry that exists nowhere else on this node. So only a snapshot that is
//! durable allows one, and only up to its own index. Followers, backups and the standby region make the
//! replica keep more.

use std::io;
use std::path::Path;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::{Bug, inject, is_injected};
use quorate_keyspace::{Keyspace, Random, Restore};
use tokio::sync::oneshot;

use super::log_growth::{LogGrowth, Work};
use super::sweep::SWEEP_INTERVAL;
use super::{Inner, Replica, report_user_changes};
use crate::codec::unsupported_version::other_version;
use crate::disk_space::DiskPressure;
use crate::identity::Identity;
use crate::raft::consensus::RaftView;
use crate::snapshot::load::{finish, load_error};
use crate::snapshot::{Snapshot, SnapshotFile, Writer};
use crate::types::{SnapshotMeta, log_id};

/// The bytes of snapshot produced per slice. That takes a fraction of a millisecond (R9).
const SNAPSHOT_SLICE_BYTES: usize = 32 << 10;
/// The largest slice, used after an iteration that applied as many bytes.
const SNAPSHOT_SLICE_BYTES_MAX: usize = 1 << 20;
/// The bytes of snapshot written to disk at once.
const SNAPSHOT_PIECE_BYTES: usize = 128 << 10;

/// A request of openraft for a snapshot.
type Ack = oneshot::Sender<io::Result<Snapshot>>;

/// Fails openraft's requests for a snapshot. That stops Raft.
fn fail_all(acks: Vec<Ack>, error: &io::Error) {
    for ack in acks {
        let _ = ack.send(Err(io::Error::new(error.kind(), error.to_string())));
    }
}

/// Responds to openraft's requests for a snapshot.
fn acknowledge_all(acks: Vec<Ack>, meta: &SnapshotMeta, file: &SnapshotFile) {
    for ack in acks {
        let _ = ack.send(Ok(Snapshot { meta: meta.clone(), snapshot: file.clone() }));
    }
}

/// What a snapshot adds to [`Inner::syncing`] between the end of its scan and its fsync.
fn syncing_count() -> u64 {
    inject!(SyncingSnapshotIsNew => return 0);
    1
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
    /// The work that it saves a restart.
    saved_work: Work,
    /// The total growth of the log at its start.
    log_bytes: u64,
    pub(super) writer: Writer,
    /// Bytes that were produced but not written yet.
    chunk: Vec<u8>,
    acks: Vec<Ack>,
    /// Whether the server log has reported that entries wait for it.
    pub(super) has_paused_apply: bool,
}

/// The seed for LFU counters and eviction sampling. It differs for every node and every run.
pub(super) fn usage_seed(identity: &Identity) -> u64 {
    Random::for_command(identity.incarnation(), identity.start(), identity.node_id())
}

/// Rejects a state whose cluster version this binary does not support.
pub(super) fn check_level(keyspace: &Keyspace, identity: &Identity) -> io::Result<()> {
    let level = keyspace.level().level;
    let newest = identity.max_level();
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
    if identity.is_witness() { Some(true) } else { identity.is_shard_zero().then_some(false) }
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
            building.writer.write_state(&building.chunk);
            building.chunk.clear();
        }

        if done {
            let building = inner.snapshot_in_progress.take().expect("checked");
            inner.syncing += syncing_count();
            tokio::task::spawn_local(self.clone().finish_snapshot(building));
        }
    }

    /// Makes a snapshot durable whose scan is complete, passes it to openraft, and purges the log.
    async fn finish_snapshot(self, building: SnapshotInProgress) {
        let SnapshotInProgress { meta, began, version, saved_work, log_bytes, writer, acks, .. } = building;

        // A restart does not apply the entries of a snapshot again, so their changesets and conflicts must be
        // durable first.
        let flushed =
            self.shared.changesets.flushed().await.and(self.shared.conflict_archive.flushed().await);
        let written = match flushed {
            Ok(()) => writer.finish_chunks().await,
            Err(error) => {
                drop(writer);
                Err(error)
            }
        };

        let index = meta.last_log_id.as_ref().map_or(0, |id| id.index);
        {
            let mut inner = self.shared.inner.borrow_mut();
            inner.syncing -= syncing_count();
            let file = match written {
                Ok(file) => file,
                Err(error) => return self.give_up_snapshot(&mut inner, acks, &error),
            };

            tracing::info!(index, bytes = file.bytes, "snapshot written");
            inner.saved_version = version;
            inner.stats.snapshots += 1;
            inner.snapshot_times.last = Some(began.elapsed());
            inner.last_snapshot_ms = self.shared.consensus.clock().now_ms();

            // A snapshot that was installed meanwhile has reset the counts.
            if index >= inner.growth.covered {
                inner.growth.saved(file.bytes, saved_work, log_bytes);
                inner.growth.covered = index;
            }
            inner.note_snapshot(file.bytes);
            inner.snapshots.expect(&meta, &file);
            inner.snapshots.remove_old();
            acknowledge_all(acks, &meta, &file);
        }

        self.purge(index).await;
    }

    /// Continues without a snapshot that has failed. The log still has its entries.
    fn give_up_snapshot(&self, inner: &mut Inner, acks: Vec<Ack>, error: &io::Error) {
        tracing::warn!("a snapshot has failed, and will be tried again: {error}");
        let consensus = &self.shared.consensus;
        inner.note_failed_snapshot(consensus.local_disk().verdict(), error);
        consensus.local_disk().set_backing_off(consensus.shard().number(), true);
        inject!(FailedSnapshotStopsNode => return fail_all(acks, error));

        // An error would stop Raft. openraft ignores a snapshot that is not newer than its own, and never
        // reads its file.
        let no_file = SnapshotFile { path: Path::new("").into(), bytes: 0 };
        acknowledge_all(acks, &SnapshotMeta::default(), &no_file);
    }

    /// Purges the log that a snapshot covers, except for a tail that lagging followers may need.
    async fn purge(&self, covered: u64) {
        // A witness first asks the data voters what they have.
        if self.shared.inner.borrow().is_witness {
            return;
        }

        // openraft must register the snapshot first, because it ignores a purge beyond its last snapshot.
        clock::sleep(SWEEP_INTERVAL).await;
        // A follower that receives a snapshot needs the entries after it.
        while self.shared.inner.borrow().snapshots.delays_compaction() {
            clock::sleep(SWEEP_INTERVAL).await;
        }

        let keeps_nothing = std::mem::take(&mut self.shared.inner.borrow_mut().growth.keeps_nothing);
        self.purge_up_to(&mut self.shared.inner.borrow_mut(), covered, keeps_nothing);
    }

    /// Asks openraft to purge the log, at most up to `covered`, the index of a durable snapshot. With
    /// `keeps_nothing`, or while the disk is low on space, it keeps no tail for followers.
    pub(super) fn purge_up_to(&self, inner: &mut Inner, covered: u64, keeps_nothing: bool) {
        let consensus = &self.shared.consensus;
        let before_tail = inner.growth.purgeable(inner.tail_bytes(), consensus.log.state(consensus.shard()));
        let drops_tail = keeps_nothing || consensus.local_disk().verdict().pressure > DiskPressure::None;
        let wanted = if drops_tail {
            Some(inner.growth.limit_for_archiver(covered)).max(before_tail)
        } else {
            before_tail
        };
        let Some(wanted) = wanted else { return };

        let upto = wanted.min(covered).min(self.retention_floor_of(inner));
        inner.growth.purge_requested = upto;
        consensus.purge(upto);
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

    /// Computes [`Self::retention_floor`] for a caller that has borrowed `inner`. Each consumer retains only
    /// a limited number of bytes, so that one that has stopped cannot fill the disk.
    fn retention_floor_of(&self, inner: &Inner) -> u64 {
        let consensus = &self.shared.consensus;
        if consensus.local_disk().verdict().pressure == DiskPressure::Severe {
            return u64::MAX;
        }

        let log = consensus.log.state(consensus.shard());
        let floor_that_keeps = |bytes: u64| inner.growth.purgeable(bytes, log).unwrap_or(0);
        let limits = (inner.options.limits)();

        // Until it has caught up, a node does not know how far the log is shipped.
        let shipped = inner.growth.retained.or(limits.has_backups.then_some(0));
        let for_backups = match shipped {
            Some(index) => {
                inner.growth.before_archived(index).max(floor_that_keeps(inner.retained_bytes_max()))
            }
            None => u64::MAX,
        };
        inject!(BacklogPurged => return for_backups);

        let for_standby = inner.snapshots.backlog_floor().max(floor_that_keeps(limits.backlog_bytes_max));
        // Entries in a damaged segment are of no use to either (R198).
        for_backups.min(for_standby).max(inner.growth.damaged_until)
    }

    /// Purges this shard's whole log, after a new snapshot if necessary. All shards share the log files, so a
    /// rarely written shard would otherwise pin everything that the others have written since (R48).
    pub fn compact_whole_log(&self) {
        let floor = self.retention_floor();
        let mut inner = self.shared.inner.borrow_mut();
        if inner.snapshot_in_progress.is_some()
            || inner.non_hosting.is_some()
            || inner.snapshots.delays_compaction()
        {
            return;
        }

        // A witness purges only what the data voters have confirmed, because it may have to pass the rest on
        // (R50).
        let is_witness = inner.is_witness;
        let purge = |upto| {
            if !is_witness {
                self.shared.consensus.purge(upto);
            }
        };

        let covered = inner.growth.covered;
        // Another snapshot would free nothing yet.
        if floor < covered {
            drop(inner);
            return purge(floor);
        }

        let needs_snapshot = covered < inner.keyspace.index();
        inner.growth.keeps_nothing = needs_snapshot;
        if needs_snapshot {
            drop(inner);
            let _ = self.snapshot();
            return;
        }

        let upto = inner.growth.limit_for_archiver(covered);
        drop(inner);
        purge(upto);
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
        let is_purge_delayed = view.is_leader && view.purged < inner.growth.purge_requested;
        if !is_purge_delayed {
            return;
        }

        let disk = consensus.local_disk().verdict();
        let kept_max = match disk.pressure {
            DiskPressure::None => inner.retained_bytes_max(),
            _ => disk.log_bytes_max.min(inner.options.follower_log_max),
        };

        for (id, matched) in &view.matched {
            if *matched >= inner.growth.purge_requested {
                continue;
            }
            let kept = inner.growth.since(*matched);
            if inner.log_kept.is_none_or(|(_, most)| most < kept) {
                inner.log_kept = Some((*id, kept));
            }

            inject!(LogKeptForever => continue);
            if kept > kept_max && consensus.peers.close_replication(*id) {
                tracing::warn!(
                    peer = id,
                    bytes = kept,
                    "a follower cannot keep up with the writes: sending it a snapshot instead of the log"
                );
            }
        }
    }

    /// Installs a snapshot from a leader. The old state serves session reads while it loads.
    pub(super) async fn install(&self, meta: SnapshotMeta, file: &SnapshotFile) -> io::Result<()> {
        let snapshots = self.shared.inner.borrow().snapshots.clone();
        let mut reader = snapshots.reader(file)?;
        let mut restore = Restore::new();
        while let Some(chunk) = reader.next_chunk()? {
            restore.push(&chunk).map_err(|e| load_error(file, e))?;
            // The event loop waits for this, and pending commands must still time out.
            self.run_timers();
            tokio::task::yield_now().await;
        }

        let keyspace = finish(restore, file, must_be_metadata_only(&self.shared.consensus.identity))?;
        check_level(&keyspace, &self.shared.consensus.identity)?;
        self.install_loaded(keyspace, meta, file)
    }

    /// Makes a loaded snapshot the state of this node's log.
    fn install_loaded(&self, keyspace: Keyspace, meta: SnapshotMeta, file: &SnapshotFile) -> io::Result<()> {
        let mut inner = self.shared.inner.borrow_mut();
        if let Some(building) = inner.snapshot_in_progress.take() {
            // An error would stop Raft, whereas openraft ignores a snapshot that is not newer than its own.
            acknowledge_all(building.acks, &meta, file);
        }

        tracing::info!(index = keyspace.index(), bytes = file.bytes, "installed a snapshot");
        inner.membership = meta.last_membership;
        inner.growth = LogGrowth::after_snapshot(keyspace.index(), file.bytes);
        inner.saved_version = keyspace.version();
        inner.stats.installs += 1;
        inner.replay = None;

        // A non-hosting node remains so until its own state has everything that its clients have seen.
        let keeps_hosting = inner.non_hosting.is_none() && !keyspace.is_metadata_only();
        if inner.is_witness || keeps_hosting {
            self.replace_state(&mut inner, keyspace)?;
            inner.note_snapshot(file.bytes);
            return Ok(());
        }

        let snapshots = inner.snapshots.clone();
        drop(inner);
        snapshots.keep_newest(1);
        self.become_non_hosting(keyspace);
        Ok(())
    }

    /// Replaces the keyspace with one that was not derived from it by apply.
    pub(super) fn replace_state(&self, inner: &mut Inner, mut keyspace: Keyspace) -> io::Result<()> {
        // The skipped entries may have had batches of this node. Those must fail with UNKNOWN before
        // `applied_term` advances, or a timeout would report them as not applied (R14).
        let node = inner.identity.node_id();
        let blocked = keyspace.blocked_clients_of(node, inner.identity.start());
        inner.reconcile(keyspace.gateway_cursor(node), &blocked);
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
        // The skipped entries have sent no invalidations.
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

    /// The most bytes of log that are kept for a slow follower or for backups.
    fn retained_bytes_max(&self) -> u64 {
        self.options.follower_log_max.max(self.growth.last_snapshot_bytes)
    }

    /// Starts a snapshot of the applied state, for a request of openraft.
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
            saved_work: self.growth.unsaved,
            log_bytes: self.growth.total,
            writer,
            chunk: Vec::new(),
            acks: vec![ack],
            has_paused_apply: false,
        });
    }
}
