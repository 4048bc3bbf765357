//! Raft membership: which nodes are members, and which of them vote (R19).
//!
//! The second node stays a learner, because two voters are less available than one and tolerate no more
//! failures. When a third has caught up, both become voters in one joint-consensus change. Additional nodes
//! are learners until a voter is removed or `replication-factor` is raised. Lowering it demotes voters.
//!
//! Changes happen one at a time. A change starts only when the previous one is committed and a majority of
//! the new voters is reachable and caught up in all shards.
//!
//! This file has the handle [`Cluster`], and the task that maintains the membership.
//!
//! | module | contents |
//! |---|---|
//! | `join` | admits a new node as a learner |
//! | `admin` | executes requests: promotion, removal, leadership transfer, new addresses |
//! | `voters` | decides which members vote, and changes the voters |
//! | `changesets` | makes a node that leaves an active-active region pass on its changesets |

mod admin;
pub(crate) mod changesets;
mod join;
mod voters;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use quorate_env::clock;
use quorate_env::net::BoxFuture;
use quorate_keyspace::level::OLDEST;
use quorate_log::Durability;
use quorate_replica::{
    Admin, ClusterHandler, Consensus, HotKeySample, Member, NodeId, Outcome, RaftView, RegionRequest,
    RegionResponse, SharedTiming,
};

use crate::config::Appendfsync;
use crate::failure_detector::{FailureDetector, Liveness};
use crate::health::Health;
use crate::hot_keys::KeySamples;
use crate::log_versions::VersionFollower;
use crate::placement::voters::PlacementPrefs;
use crate::regions::Regions;
use crate::shards::RaftGroups;
use crate::timelines::Timelines;
use crate::upgrade::Upgrade;

/// How often the leader checks whether the voters need to change.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Once per this many checks, the leader compares the members' timing parameters and checks for an upgrade.
const POLLS_PER_TIMING_CHECK: u64 = 20;
/// How often a request is sent while no node accepts it as the leader, and the pause after each time.
const ADMIN_ATTEMPTS: usize = 20;
const ADMIN_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A learner at most this many entries behind counts as caught up. It gets the rest while the change commits.
pub(crate) const CAUGHT_UP_ENTRIES: u64 = 200;

/// Whether a member has nearly the whole log, as its leader sees it. One that needs a snapshot has not,
/// however few entries it lacks.
pub(crate) fn has_caught_up(view: &RaftView, id: NodeId) -> bool {
    view.matched
        .get(&id)
        .is_some_and(|matched| *matched >= view.purged && matched + CAUGHT_UP_ENTRIES >= view.last)
}

/// Whether every majority of these voters includes a node with data, so that witnesses alone cannot commit.
pub(crate) fn has_data_in_each_majority(view: &RaftView, voters: &[NodeId]) -> bool {
    voters.iter().filter(|id| view.is_witness(**id)).count() * 2 <= voters.len()
}

/// A handle on the cluster from one of its nodes. Cheap to clone, usable from any thread.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    consensus: OnceLock<Consensus>,
    /// The target number of voters.
    replication_factor: AtomicUsize,
    /// Serializes membership changes.
    pub(crate) change_lock: tokio::sync::Mutex<()>,
    everysec: AtomicBool,
    /// See [`Cluster::set_changesets_complete`]. 0 while this node lacks changesets.
    changesets_complete: AtomicU64,
    /// See [`Cluster::set_recovered_region`].
    is_recovered_region: AtomicBool,
    pub(crate) health: Health,
    failure_detector: FailureDetector,
    pub(crate) upgrade: Upgrade,
    pub(crate) shards: RaftGroups,
    pub(crate) regions: Regions,
    pub(crate) timelines: Timelines,
    pub(crate) key_samples: KeySamples,
    pub(crate) monitor: crate::monitoring::Monitor,
    pub(crate) sizes: Mutex<crate::placement::replicas::ShardSizes>,
    prefs: Mutex<Arc<PlacementPrefs>>,
    /// The member that this node is removing.
    pub(crate) leaving: Mutex<Option<NodeId>>,
}

impl Cluster {
    pub(crate) fn new(regions: Regions, timelines: Timelines) -> Self {
        let inner = Inner {
            consensus: OnceLock::new(),
            replication_factor: AtomicUsize::new(0),
            change_lock: tokio::sync::Mutex::new(()),
            everysec: AtomicBool::default(),
            health: Health::default(),
            failure_detector: FailureDetector::default(),
            upgrade: Upgrade::default(),
            shards: RaftGroups::default(),
            regions,
            timelines,
            key_samples: KeySamples::default(),
            monitor: Default::default(),
            sizes: Mutex::default(),
            prefs: Mutex::default(),
            leaving: Mutex::default(),
            changesets_complete: AtomicU64::new(0),
            is_recovered_region: AtomicBool::new(false),
        };
        Self { inner: Arc::new(inner) }
    }

    pub(crate) fn health(&self) -> &Health {
        &self.inner.health
    }

    pub(crate) fn shards(&self) -> &RaftGroups {
        &self.inner.shards
    }

    pub(crate) fn failure_detector(&self) -> &FailureDetector {
        &self.inner.failure_detector
    }

    /// Transfers leadership to a voter.
    pub(crate) async fn transfer(&self, to: NodeId) -> Outcome {
        self.inner.transfer(Some(to)).await
    }

    /// Runs the failure detector for as long as the node runs.
    pub(crate) async fn run_failure_detector(self) {
        self.inner.failure_detector.run(self.consensus()).await;
    }

    pub(crate) fn handler(&self) -> Arc<dyn ClusterHandler> {
        self.inner.clone()
    }

    /// Sets this node's fsync policy (R8). Called when the replicated setting changes.
    pub fn set_appendfsync(&self, mode: Appendfsync) {
        // A witness always fsyncs, because it would learn too late of a switch back to `always`.
        let everysec = mode == Appendfsync::Everysec && !self.is_witness();
        if self.inner.everysec.swap(everysec, Ordering::Relaxed) != everysec {
            let durability = if everysec { Durability::EverySecond } else { Durability::Always };
            tracing::info!(?durability, "durability");
            self.consensus().log().set_durability(durability, Box::new(|_| ()));
        }
    }

    /// Sets the delay before the cluster version is raised automatically; `None` disables that. Called when
    /// the replicated setting changes.
    pub fn set_upgrade_after(&self, after: Option<Duration>) {
        *self.inner.upgrade.after.lock().expect("not poisoned") = after;
    }

    /// Sets the placement preferences. Called when the replicated settings change.
    pub fn set_placement_prefs(&self, prefs: PlacementPrefs) {
        *self.inner.prefs.lock().expect("not poisoned") = Arc::new(prefs);
    }

    /// Whether a member is drained.
    #[must_use]
    pub fn is_drained(&self, id: NodeId) -> bool {
        self.inner.prefs().drained.contains(&id)
    }

    /// Whether a member can stop without impact: it leads no shard, and has no vote or replica that another
    /// node could take over.
    #[must_use]
    pub fn is_safe_to_stop(&self, id: NodeId) -> bool {
        let view = self.view();
        let is_led_elsewhere = |shard: &Consensus| shard.view().leader.is_some_and(|leader| leader != id);
        if !self.groups().iter().all(is_led_elsewhere) || self.drain_blocker(id).is_some() || view.joint {
            return false;
        }
        if !view.voters.contains(&id) {
            return true;
        }

        // A learner that has just joined may turn out to be eligible.
        let is_liveness_complete =
            self.liveness().members.values().all(|status| status.is_up() || status.is_down);
        is_liveness_complete && self.inner.next_swap(&view).is_none()
    }

    /// Sets the target number of voters. Called when the replicated setting changes.
    pub fn set_replication_factor(&self, voters: usize) {
        if self.inner.replication_factor.swap(voters, Ordering::Relaxed) == voters {
            return;
        }
        tracing::info!(voters, "replication-factor");
        if voters.is_multiple_of(2) {
            tracing::warn!(
                "replication-factor {voters} is even, which tolerates no more failures than {}: the cluster \
                 will have {} voters, or {} if it already has that many",
                voters - 1,
                voters - 1,
                voters + 1
            );
        }
    }

    pub(crate) fn attach(&self, consensus: Consensus) {
        assert!(self.inner.consensus.set(consensus).is_ok(), "attached once");
    }

    /// Maintains the voter set, the leader of shard 0 and the cluster version, and checks the members' timing
    /// parameters. Runs as long as the node.
    pub(crate) async fn maintain_membership(self) {
        let mut reported = BTreeMap::new();
        let mut reported_error = String::new();
        let mut due = quorate_env::Instant::now();
        let mut sync_progress = crate::hanging_disk::SyncProgress::default();
        let mut uncalled_since = None;
        let mut version = VersionFollower::default();
        for tick in 1..=u64::MAX {
            clock::tick(POLL_INTERVAL).await;
            self.check_sync_progress(&mut sync_progress);
            self.check_incoming_calls(&mut uncalled_since);
            version.check(&self, self.consensus()).await;

            let why = self.inner.adjust_voters().await.err().unwrap_or_default();
            if !why.is_empty() && why != reported_error {
                tracing::warn!("cannot change the voters: {why}");
            }
            reported_error = why;

            self.place_shard_zero_leader(&mut due).await;
            if tick.is_multiple_of(POLLS_PER_TIMING_CHECK) {
                self.inner.compare_timing(&mut reported).await;
                self.inner.check_upgrade().await;
            }
        }
    }

    /// This node's Raft instance for shard 0.
    ///
    /// # Panics
    /// Before the node has started.
    #[must_use]
    pub fn consensus(&self) -> &Consensus {
        self.inner.consensus()
    }

    /// This node's view of the cluster. It is the view of shard 0, except that a voter change counts as in
    /// progress until all shards have made it.
    #[must_use]
    pub fn view(&self) -> RaftView {
        let mut view = self.consensus().view();
        if let Some(voters) = self.shards().voters_other_than(&view.voters, &self.inner.prefs()) {
            view.voters = voters;
            view.joint = true;
        }
        view
    }

    /// This node's ID.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.consensus().identity().node_id()
    }

    /// Executes an administrative request, forwarding it to the leader if necessary.
    pub fn admin(&self, request: Admin) -> BoxFuture<'_, Outcome> {
        Box::pin(async move {
            for _ in 0..ADMIN_ATTEMPTS {
                let leader = self.view().leader;
                let outcome = match leader {
                    Some(id) if id == self.node_id() => self.inner.handle_admin(request.clone()).await,
                    // An older leader would close the connection, heartbeats included, on a request that it
                    // does not know (R86).
                    Some(id)
                        if matches!(request, Admin::Upgrade { .. })
                            && self.consensus().identity().max_level_of(id) == OLDEST =>
                    {
                        return Outcome::Failed(format!(
                            "node {id}, which leads, must be started with a newer version first"
                        ));
                    }
                    Some(id) => self.consensus().admin_on(id, request.clone()).await,
                    None => Outcome::NotLeader(None),
                };
                match outcome {
                    Outcome::NotLeader(_) => clock::sleep(ADMIN_RETRY_INTERVAL).await,
                    other => return other,
                }
            }
            Outcome::Failed("no leader: a majority of the voters must be reachable for this".to_owned())
        })
    }

    /// Transfers the leadership of every shard that this node leads, where another voter can take it. Called
    /// before a clean shutdown.
    pub fn transfer_all_leaderships(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            futures_util::future::join(self.transfer_other_shards(), self.transfer_shard_zero()).await;
        })
    }

    async fn transfer_shard_zero(&self) {
        let view = self.consensus().view();
        if view.is_leader && view.voters.len() > 1 {
            match self.inner.transfer(None).await {
                Outcome::Done(text) => tracing::info!("{text}"),
                other => tracing::warn!("leadership transfer failed: {other:?}"),
            }
        }
    }
}

impl Inner {
    pub(crate) fn consensus(&self) -> &Consensus {
        self.consensus.get().expect("Raft is attached at startup")
    }

    pub(crate) fn replication_factor(&self) -> usize {
        self.replication_factor.load(Ordering::Relaxed)
    }

    pub(crate) fn is_everysec(&self) -> bool {
        self.everysec.load(Ordering::Relaxed)
    }

    pub(crate) fn prefs(&self) -> Arc<PlacementPrefs> {
        self.prefs.lock().expect("not poisoned").clone()
    }

    pub(crate) fn not_leader(view: &RaftView) -> Outcome {
        Outcome::NotLeader(view.leader.and_then(|id| view.members.get(&id).map(|m| (id, m.clone()))))
    }

    /// The status of the members, from this node's own probes.
    pub(crate) fn liveness(&self) -> Liveness {
        let consensus = self.consensus();
        self.failure_detector.liveness(
            &consensus.view(),
            consensus.identity().node_id(),
            consensus.disk_space(),
        )
    }

    /// Logs an error, once each, for members whose timing parameters differ from the leader's. `reported` has
    /// the values last seen.
    async fn compare_timing(&self, reported: &mut BTreeMap<NodeId, SharedTiming>) {
        let view = self.consensus().view();
        if !view.is_leader {
            return;
        }

        let me = self.consensus().identity().node_id();
        let ours = self.consensus().timing().shared();
        for &id in view.members.keys().filter(|id| **id != me) {
            let Ok(probe) = self.consensus().probe(id).await else { continue };
            let last_seen = reported.insert(id, probe.pace);
            if last_seen != Some(probe.pace) && probe.pace != ours {
                tracing::error!(
                    "node {id} has {}: the leader lease follows the shorter values, and needless elections \
                     are possible; restart it with {ours}",
                    ours.differences(&probe.pace)
                );
            }
        }
    }
}

impl ClusterHandler for Inner {
    fn join(&self, id: NodeId, member: Member, pace: SharedTiming, newest: u16) -> BoxFuture<'_, Outcome> {
        Box::pin(self.handle_join(id, member, pace, newest))
    }

    fn admin(&self, request: Admin) -> BoxFuture<'_, Outcome> {
        Box::pin(self.handle_admin(request))
    }

    fn region(&self, request: RegionRequest) -> BoxFuture<'_, RegionResponse> {
        match self.consensus.get() {
            Some(_) => Box::pin(self.handle_region(request)),
            None => Box::pin(async { RegionResponse::Failed("the node is starting".to_owned()) }),
        }
    }

    fn hot_key_samples(&self) -> Vec<HotKeySample> {
        self.key_samples.samples()
    }

    fn monitor(&self, query: &str) -> Option<String> {
        if query == changesets::QUERY {
            return Some(self.changesets_complete.load(Ordering::Relaxed).to_string());
        }
        self.monitor.answer(query)
    }

    fn is_disk_suspect(&self) -> bool {
        self.health.is_disk_suspect()
    }

    fn would_lead(&self) -> bool {
        self.health.is_serving()
            && !self.health.is_disk_suspect()
            && !self.consensus().identity().is_witness()
            && !self.prefs().drained.contains(&self.consensus().identity().node_id())
            && !self.consensus().disk_space().is_some_and(|room| room.is_short)
    }
}
