//! A node's readiness and its warnings for the operator (R108).
//!
//! A node is ready if it could serve a linearizable read now, and is no recovering voter. An ordinary
//! failover is too short to affect readiness. Tolerating longer outages is up to the caller, such as a load
//! balancer's failure threshold.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_replica::{Consensus, DiskSpace, LOG_AHEAD_MS_MAX, Role, StartProgress};
use tokio::sync::Notify;

use crate::failure_detector::{Liveness, MEMBER_TIMEOUT, MemberLiveness, rounded_duration};
use crate::membership::Cluster;
use crate::placement::replicas::list;

/// The progress of a start is shown once it has taken this long.
const PROGRESS_DELAY: Duration = Duration::from_secs(1);
/// A node is ready if it has completed a linearizable read that began within this time, or within twice the
/// maximum election timeout if that is longer.
const READ_AGE_MAX: Duration = Duration::from_millis(750);
/// A node has been removed if members reject it as unknown and it has completed no read for this long.
const REMOVAL_CONFIRM_TIME: Duration = Duration::from_secs(2);
/// How often the node checks whether it has been removed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The error with which a node exits after it was removed from the cluster.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "node {0} was removed from the cluster (QUORATE NODE REMOVE): the other members no longer recognize it. \
     Its data directory may have writes that the cluster lacks, also in lost-writes-* and dropped-*. To add \
     it again as a new node, start it with --join on a new directory"
)]
pub struct Removed(pub u64);

/// The backup status of the cluster, as far as this node knows it.
#[derive(Debug, Clone, Copy, Default)]
pub struct BackupState {
    /// Whether `backup-to` is set.
    pub is_enabled: bool,
    /// Everything acknowledged before this Unix time in milliseconds can be restored. Known only on the node
    /// that ships the backups.
    pub complete_ms: Option<u64>,
    /// Every moment from this time up to `complete_ms` can be restored.
    pub since_ms: Option<u64>,
    /// The time of the oldest base backup.
    pub oldest_ms: Option<u64>,
}

/// A fault of this node that lasts for a while, with the texts that report it.
pub(crate) struct NodeFault {
    /// The topic of the warning.
    pub(crate) topic: &'static str,
    pub(crate) warning: &'static str,
    /// The log line when the fault has ended.
    pub(crate) resolved: &'static str,
}

/// The lifecycle phase and warnings of a node.
#[derive(Default)]
pub(crate) struct Health {
    /// Warnings about this process, by topic.
    process_warnings: Mutex<BTreeMap<&'static str, String>>,
    /// See [`Cluster::set_region_refusal`].
    region_refusal: Mutex<Option<&'static str>>,
    /// See [`Cluster::lacks_keys`].
    lacks_keys: AtomicBool,
    /// See [`Cluster::set_active_active`].
    pub(crate) is_active_active: AtomicBool,
    /// See [`Cluster::set_first_index_build`].
    first_index_build: Mutex<Option<Instant>>,
    backups: Mutex<BackupState>,
    /// See [`Cluster::restorable_from_ms`].
    restorable_from_ms: AtomicU64,
    phase: AtomicU8,
    skip_drain: Notify,
    /// An fsync of this node's log does not complete.
    disk_hangs: AtomicBool,
    /// Such an fsync is late.
    is_disk_suspect: AtomicBool,
    /// The other voters answer this node, but cannot call it.
    is_unreachable: AtomicBool,
    /// Too few voters have free disk space.
    is_full: AtomicBool,
    /// The bytes of deletions that this node may still log, until the next check of the disks.
    deletion_allowance: AtomicU64,
}

const SERVING: u8 = 1;
const STOPPING: u8 = 2;

impl Health {
    /// Whether the node has left its startup phase.
    pub(crate) fn has_started(&self) -> bool {
        matches!(self.phase.load(Ordering::Relaxed), SERVING | STOPPING)
    }

    pub(crate) fn disk_hangs(&self) -> bool {
        self.disk_hangs.load(Ordering::Relaxed)
    }

    pub(crate) fn is_disk_suspect(&self) -> bool {
        self.is_disk_suspect.load(Ordering::Relaxed)
    }

    pub(crate) fn set_disk_suspect(&self, is_suspect: bool) {
        self.is_disk_suspect.store(is_suspect, Ordering::Relaxed);
    }

    pub(crate) fn set_disk_hangs(&self, hangs: bool) {
        self.disk_hangs.store(hangs, Ordering::Relaxed);
    }

    pub(crate) fn is_unreachable(&self) -> bool {
        self.is_unreachable.load(Ordering::Relaxed)
    }

    pub(crate) fn set_unreachable(&self, is_unreachable: bool) {
        self.is_unreachable.store(is_unreachable, Ordering::Relaxed);
    }

    /// Whether the node has started and is not stopping.
    pub(crate) fn is_serving(&self) -> bool {
        self.phase.load(Ordering::Relaxed) == SERVING
    }
}

impl Cluster {
    /// Whether this node should give up leadership: it is stopping, drained, unreachable or a witness, or
    /// its disk hangs or is low on space.
    pub(crate) fn should_step_down(&self) -> bool {
        self.health().phase.load(Ordering::Relaxed) == STOPPING
            || self.is_drained(self.node_id())
            || self.is_witness()
            || self.health().is_unreachable()
            || self.health().disk_hangs()
            || self.consensus().disk_space().is_some_and(|room| room.is_short)
    }

    /// Whether this node is a witness, which votes but stores no data.
    #[must_use]
    pub fn is_witness(&self) -> bool {
        self.consensus().identity().is_witness()
    }

    /// Marks the node as serving. Call it once the node has applied everything committed before it started.
    pub fn set_serving(&self) {
        let _stops = self.health().phase.compare_exchange(0, SERVING, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Marks the node as stopping. It reports not ready but still serves clients.
    pub fn set_stopping(&self) {
        self.health().phase.store(STOPPING, Ordering::Relaxed);
    }

    /// Waits before shutdown, so that clients and load balancers notice that the node is not ready.
    /// [`Cluster::skip_drain`] ends the wait.
    pub async fn drain(&self, time: Duration) {
        if !time.is_zero() {
            tracing::info!(
                seconds = time.as_secs(),
                "draining before shutdown: reporting not ready but still serving clients"
            );
            let _hurried = quorate_env::timeout(time, self.health().skip_drain.notified()).await;
        }
    }

    /// Ends the current or next wait in [`Cluster::drain`].
    pub fn skip_drain(&self) {
        self.health().skip_drain.notify_one();
    }

    /// The reason that this node is not ready for clients, or `None` if it is ready.
    #[must_use]
    pub fn not_ready(&self) -> Option<String> {
        match self.health().phase.load(Ordering::Relaxed) {
            SERVING if self.is_drained(self.node_id()) => {
                return Some(format!("the node is drained, until QUORATE NODE RESUME {}", self.node_id()));
            }
            SERVING => {}
            STOPPING => return Some("the node is stopping".to_owned()),
            _ => {
                let progress = self.start_progress().filter(|progress| progress.spent >= PROGRESS_DELAY);
                return Some(format!(
                    "the node is starting{}",
                    progress.map(|it| format!(": {it}")).unwrap_or_default()
                ));
            }
        }
        if is_injected(Bug::ReadyWhileLeaderIsKnown) {
            return self.view().leader.is_none().then(|| "no leader is known".to_owned());
        }
        self.read_failure()
    }

    /// The progress of the shard whose start has the most time left.
    #[must_use]
    pub fn start_progress(&self) -> Option<StartProgress> {
        self.groups().iter().filter_map(|shard| shard.start_progress()).max_by_key(StartProgress::time_left)
    }

    /// Whether this node is ready, apart from logs other than log 0.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.health().phase.load(Ordering::Relaxed) == SERVING
            && !self.is_drained(self.node_id())
            && !self.lacks_keys()
            && self.can_serve_reads()
            && !self.consensus().is_recovering_voter()
    }

    /// Whether this node has recently completed a linearizable read in shard 0. Cheap.
    #[must_use]
    pub fn can_serve_reads(&self) -> bool {
        let consensus = self.consensus();
        let age_max = READ_AGE_MAX.max(consensus.timing().election.1 * 2);
        consensus.read_age().is_some_and(|age| age <= age_max)
    }

    /// The reason that this node could not serve a linearizable read now, if any.
    fn read_failure(&self) -> Option<String> {
        if self.can_serve_reads() {
            return self.shard_read_failure();
        }
        let consensus = self.consensus();
        let age = consensus.read_age();
        if consensus.identity().expelled().is_some() {
            return Some("the other members report that this node was removed".to_owned());
        }
        let since = age.map_or_else(String::new, |age| format!(" for {:.1} s", age.as_secs_f64()));
        let view = self.view();
        Some(match view.leader {
            None => format!("no read could be answered{since}: no leader is known"),
            Some(_) if view.is_leader => {
                format!(
                    "no read could be answered{since}: this node is the leader, but cannot reach a majority \
                     of the voters"
                )
            }
            Some(id) => format!("no read could be answered{since}: the leader, node {id}, does not answer"),
        })
    }

    /// The same check for the shards other than shard 0.
    fn shard_read_failure(&self) -> Option<String> {
        let is_silent = |shard: &Consensus| {
            let age_max = READ_AGE_MAX.max(shard.timing().election.1 * 2);
            shard.read_age().is_none_or(|age| age > age_max)
        };
        let groups = self.groups();
        let shard = groups.iter().skip(1).position(is_silent)? + 1;
        Some(match groups[shard].view().leader {
            None => format!("no read could be answered by shard {shard}: no leader is known"),
            Some(id) => {
                format!("no read could be answered by shard {shard}: its leader, node {id}, does not answer")
            }
        })
    }

    /// The leader, if it is known and this node's recent reads have succeeded.
    #[must_use]
    pub fn reachable_leader(&self) -> Option<u64> {
        self.view().leader.filter(|_| self.read_failure().is_none())
    }

    /// The leader of a shard, unless this node's reads there have been failing for long. Raft keeps naming a
    /// leader that has failed.
    #[must_use]
    pub fn leader_of(&self, shard: &Consensus) -> Option<u64> {
        let age_max = MEMBER_TIMEOUT.max(shard.timing().election.1 * 2);
        let is_silent = shard.is_outdated() || shard.read_age().is_some_and(|age| age > age_max);
        shard.view().leader.filter(|_| !is_silent)
    }

    /// The age of this node's last linearizable read in the shard where that is oldest. Shards that are still
    /// starting are ignored.
    #[must_use]
    pub fn read_age(&self) -> Option<Duration> {
        let further = self.shards().open().iter().filter_map(Consensus::read_age).max();
        self.consensus().read_age().map(|first| first.max(further.unwrap_or_default()))
    }

    /// Whether this node can serve linearizable reads in every shard.
    #[must_use]
    pub fn can_serve_all_reads(&self) -> bool {
        self.read_failure().is_none()
    }

    /// The failure detector's current status of all members.
    #[must_use]
    pub fn liveness(&self) -> Liveness {
        self.liveness_with(self.consensus().disk_space())
    }

    /// Like `liveness`, with a fresh measurement of this node's disk.
    pub(crate) fn liveness_with(&self, room: Option<DiskSpace>) -> Liveness {
        self.failure_detector().liveness(&self.view(), self.node_id(), room)
    }

    pub(crate) fn set_full(&self, is_full: bool, deletion_allowance: u64) {
        self.health().deletion_allowance.store(deletion_allowance, Ordering::Relaxed);
        self.health().is_full.store(is_full, Ordering::Relaxed);
    }

    /// Whether client writes must be rejected because too few voters have free disk space. Cheap.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        self.health().is_full.load(Ordering::Relaxed)
    }

    /// Takes room in the logs for a command that deletes keys, while other writes are rejected. Returns false
    /// if there is none.
    #[must_use]
    pub fn admit_deletion(&self, args: &[&[u8]]) -> bool {
        /// Upper bounds of what the log adds to a command, and to each argument.
        const OVERHEAD_BYTES: (u64, u64) = (256, 8);
        let bytes =
            OVERHEAD_BYTES.0 + args.iter().map(|arg| arg.len() as u64 + OVERHEAD_BYTES.1).sum::<u64>();
        let take = |left: u64| {
            left.checked_sub(if is_injected(Bug::DeletionsFillDisks) { left.min(1) } else { bytes })
        };
        self.health().deletion_allowance.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }

    /// The reason for [`Cluster::is_out_of_space`]. Clients get this text in the error reply.
    #[must_use]
    pub fn disk_warning(&self) -> Option<String> {
        self.liveness().disk_warnings(true).pop()
    }

    /// Warns of under-replication. After voters are removed, no member is down, but there are fewer replicas
    /// than configured.
    fn voter_count_warning(&self, liveness: &Liveness) -> Option<String> {
        let factor = self.inner.replication_factor();
        // An even number of voters survives no more failures than one fewer.
        let wanted = factor.saturating_sub(1) | 1;
        let view = self.view();
        let may_vote =
            |status: &&MemberLiveness| status.member.role != Role::Reader && !view.is_standby(status.id);
        let candidates = liveness.members.values().filter(may_vote).count();
        let counts = (0..).zip(self.groups()).map(|(shard, group)| (shard, group.view().voters.len()));
        let short: Vec<(u64, usize)> = counts.filter(|(_, voters)| (1..wanted).contains(voters)).collect();
        let fewest = short.iter().map(|(_, voters)| *voters).min().filter(|_| candidates > 1)?;
        let shards: Vec<u64> = short.iter().map(|(shard, _)| *shard).collect();
        let (shards, voters) = match (&shards[..], fewest) {
            ([shard], 1) => (format!("shard {shard} has"), "1 voter".to_owned()),
            ([shard], _) => (format!("shard {shard} has"), format!("{fewest} voters")),
            _ => (format!("shards {} have", list(&shards)), format!("as few voters as {fewest}")),
        };
        Some(format!(
            "{shards} {voters}, and replication-factor is {factor}: add a node, or lower replication-factor"
        ))
    }

    /// Warns while the log's time is ahead of the clock. It never goes back, so it stands still until then.
    fn log_time_warning(&self) -> Option<String> {
        let ahead_ms = self.consensus().clock().log_ahead_ms();
        if ahead_ms <= LOG_AHEAD_MS_MAX {
            return None;
        }

        let is_region = self.health().is_active_active.load(Ordering::Relaxed);
        let in_region = if is_region { " The writes of this region do not reach the others." } else { "" };
        Some(format!(
            "the log's time is about {} ahead of the clock, and stands still: no key or lock expires, no \
             delayed job runs, and snapshot reads fail.{in_region} If the clocks are right, wait that long \
             or use `quorate restore --reset-time`: see docs/operations/runbooks/wrong-clock.md",
            rounded_duration(ahead_ms)
        ))
    }

    /// All current warnings for the operator. Each names its node or shard.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let liveness = self.liveness();
        let clocks = self.consensus().clock().skewed_members(self.node_id());
        let of_process = self.health().process_warnings.lock().expect("not poisoned").clone();
        let holds = self.groups().into_iter().filter_map(|shard| shard.discard_warning());
        // A member that lacks only another shard still responds for shard 0, so the failure detector sees it
        // as up. Only that shard's leader knows.
        let lacking =
            self.groups().iter().find_map(|shard| shard.identity().recent_log_rejection(MEMBER_TIMEOUT));
        let has_lost_placed_shard =
            liveness.failures_to_spare().is_some() && self.failures_to_spare(&liveness).is_none();
        // In the first three cases, the usual advice to replace an absent voter may give up the only current
        // copy.
        let of_absent_voters = match self.leading_witness_warning(&liveness) {
            Some(warning) => vec![Some(warning)],
            None if self.consensus().identity().is_distrusted() && !self.can_serve_reads() => {
                vec![Some(format!(
                    "node {} lacks entries that it has acknowledged, and other members refuse it: see the \
                     runbook \"Volume restore\"",
                    self.node_id()
                ))]
            }
            None if has_lost_placed_shard => vec![self.replica_warning(&liveness)],
            None => {
                vec![liveness.warning(), self.replica_warning(&liveness), self.single_copy_warning(&liveness)]
            }
        };
        of_absent_voters
            .into_iter()
            .flatten()
            .chain(self.voter_count_warning(&liveness))
            .chain(lacking)
            .chain(self.consensus().identity().contradiction_warnings())
            .chain(self.region_warning())
            .chain(liveness.disk_warnings(self.is_out_of_space()))
            .chain(liveness.clock_warnings(&clocks))
            .chain(self.log_time_warning())
            .chain(self.failure_detector().timing_warnings(&self.consensus().timing().shared()))
            .chain(
                of_process.into_values().chain(holds).map(|text| format!("node {}: {text}", self.node_id())),
            )
            .collect()
    }

    /// Sets this process's warning on a topic, or clears it with `None`.
    pub fn set_process_warning(&self, about: &'static str, warning: Option<String>) {
        let mut warnings = self.health().process_warnings.lock().expect("not poisoned");
        match warning {
            // It may quote a parameter or another server, and INFO prints it as one line.
            Some(warning) => {
                warnings.insert(about, warning.replace(|c: char| c.is_control() || c.is_whitespace(), " "))
            }
            None => warnings.remove(about),
        };
    }

    /// Logs the start or the end of a fault, and keeps its warning in the status while it lasts.
    pub(crate) fn report_fault(&self, fault: &NodeFault, is_present: bool) {
        let was_present =
            self.health().process_warnings.lock().expect("not poisoned").contains_key(fault.topic);
        match (was_present, is_present) {
            (false, true) => tracing::warn!("{}", fault.warning),
            (true, false) => tracing::info!("{}", fault.resolved),
            _ => return,
        }
        self.set_process_warning(fault.topic, is_present.then(|| fault.warning.to_owned()));
    }

    /// Sets what [`Self::lacks_keys`] returns. Called when the replicated settings change.
    pub fn set_lacks_keys(&self, lacks_keys: bool) {
        self.health().lacks_keys.store(lacks_keys, Ordering::Relaxed);
    }

    /// Whether the cluster comes from `quorate restore --keys-to`, and has not loaded all keys yet. Cheap.
    #[must_use]
    pub fn lacks_keys(&self) -> bool {
        self.health().lacks_keys.load(Ordering::Relaxed) && !is_injected(Bug::ServesBeforeKeyLoad)
    }

    /// Sets why this active-active region refuses commands on keys, if it does.
    pub fn set_region_refusal(&self, reason: Option<&'static str>) {
        *self.health().region_refusal.lock().expect("not poisoned") = reason;
    }

    /// Sets whether this cluster is an active-active region, which admits no standby.
    pub fn set_active_active(&self, is_active_active: bool) {
        self.health().is_active_active.store(is_active_active, Ordering::Relaxed);
    }

    /// Like [`Self::not_ready`], but also while a restored cluster lacks its keys, while this active-active
    /// region is joining or is no member, and while this node is a recovering voter.
    #[must_use]
    pub fn not_ready_for_clients(&self) -> Option<String> {
        self.not_ready()
            .or_else(|| self.lacks_keys().then(|| "the keys of the restore are not loaded yet".to_owned()))
            .or_else(|| self.health().region_refusal.lock().expect("not poisoned").map(str::to_owned))
            .or_else(|| self.pending_recovery())
    }

    /// Names a shard in which this node does not vote yet. A rolling restart stops the next node when this
    /// one is ready, and the remaining voters could then be too few to elect a leader.
    #[must_use]
    pub fn pending_recovery(&self) -> Option<String> {
        let shard = self.groups().iter().find(|shard| shard.is_recovering_voter())?.shard().number();
        Some(format!("the node is a recovering voter, and does not vote in shard {shard} yet"))
    }

    /// Notes the beginning or the end of building the search indexes after the start of this node.
    pub fn set_first_index_build(&self, is_running: bool) {
        *self.health().first_index_build.lock().expect("not poisoned") = is_running.then(Instant::now);
    }

    /// How long that build has run, unless it has ended.
    #[must_use]
    pub fn first_index_build(&self) -> Option<Duration> {
        self.health().first_index_build.lock().expect("not poisoned").map(|began| began.elapsed())
    }

    /// Sets whether a log has lost a change of its slots. Call it periodically.
    pub fn set_outdated_slot_map(&self, is_outdated: bool) {
        let from_ms = &self.health().restorable_from_ms;
        if is_outdated {
            from_ms.store(u64::MAX, Ordering::Relaxed);
        } else {
            from_ms.fetch_min(self.consensus().clock().now_ms(), Ordering::Relaxed);
        }
    }

    /// Whether a log has lost a change of its slots, and no recovery has followed yet.
    #[must_use]
    pub fn has_outdated_slot_map(&self) -> bool {
        self.restorable_from_ms() == u64::MAX
    }

    /// The Unix time in milliseconds since which this node has seen no outdated slot map. A restore refuses
    /// logs that disagree on their slots.
    #[must_use]
    pub fn restorable_from_ms(&self) -> u64 {
        self.health().restorable_from_ms.load(Ordering::Relaxed)
    }

    /// Sets what [`Cluster::backups`] returns.
    pub fn set_backups(&self, backups: BackupState) {
        *self.health().backups.lock().expect("not poisoned") = backups;
    }

    /// The backup status, as far as this node knows it.
    #[must_use]
    pub fn backups(&self) -> BackupState {
        *self.health().backups.lock().expect("not poisoned")
    }

    /// Returns when it is certain that this node was removed from the cluster.
    pub async fn removed(&self) -> Removed {
        loop {
            clock::tick(POLL_INTERVAL).await;
            let consensus = self.consensus();
            let Some((first, last)) = consensus.identity().expelled() else { continue };
            let answers = consensus.read_age().is_some_and(|age| age < REMOVAL_CONFIRM_TIME);
            // The rejecting member's view may be stale or uncommitted. If this node were still a member, its
            // reads would have succeeded by now.
            if first >= REMOVAL_CONFIRM_TIME && last < REMOVAL_CONFIRM_TIME && !answers {
                return Removed(self.node_id());
            }
        }
    }
}
