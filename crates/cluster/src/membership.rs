//! Raft membership: which nodes are members, and which of them vote (R19).
//!
//! The second node stays a learner, because two voters are less available than one and tolerate no more
//! failures. When a third has caught up, both become voters in one joint-consensus change. Additional nodes
//! are learners until a voter is removed or `replication-factor` is raised. Lowering it demotes voters.
//!
//! Changes happen one at a time. A change starts only when the previous one is committed and a majority of
//! the new voters is reachable and caught up in all shards.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use quorate_env::clock;
use quorate_env::net::BoxFuture;
use quorate_keyspace::level::OLDEST;
use quorate_log::Durability;
use quorate_replica::{
    Admin, ClusterHandler, Consensus, HotKeySample, Member, NOT_LEADING, NodeId, Outcome, RaftView,
    RegionRequest, RegionResponse, Role, SharedTiming, WITNESS_LEVEL,
};

use crate::config::{Appendfsync, NODE_ID_MAX};
use crate::failure_detector::{FailureDetector, Liveness, MEMBER_TIMEOUT, MemberLiveness};
use crate::health::Health;
use crate::hot_keys::KeySamples;
use crate::placement::voters::{Candidate, PlacementPrefs, VoterSwap};
use crate::regions::{Regions, check_region_change};
use crate::shards::RaftGroups;
use crate::timelines::Timelines;
use crate::upgrade::Upgrade;

/// How often the leader checks whether the voters need to change.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Once per this many checks, the leader compares the members' timing parameters and checks for an upgrade.
const POLLS_PER_TIMING_CHECK: u64 = 20;
/// A learner at most this many entries behind counts as caught up. It gets the rest while the change commits.
pub(crate) const CAUGHT_UP_ENTRIES: u64 = 200;

/// Whether a member has nearly the whole log, as its leader sees it.
pub(crate) fn has_caught_up(view: &RaftView, id: NodeId) -> bool {
    view.matched.get(&id).is_some_and(|matched| matched + CAUGHT_UP_ENTRIES >= view.last)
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
        // A learner that has just joined may turn out to be eligible.
        let is_liveness_complete =
            || self.liveness().members.values().all(|status| status.is_up() || status.is_down);
        self.groups().iter().all(is_led_elsewhere)
            && self.drain_blocker(id).is_none()
            && !view.joint
            && (!view.voters.contains(&id) || is_liveness_complete() && self.inner.next_swap(&view).is_none())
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
        for tick in 1..=u64::MAX {
            clock::tick(POLL_INTERVAL).await;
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
            (view.voters, view.joint) = (voters, true);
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
            for _ in 0..20 {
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
                    Outcome::NotLeader(_) => clock::sleep(Duration::from_millis(100)).await,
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

    async fn handle_join(&self, id: NodeId, member: Member, pace: SharedTiming, newest: u16) -> Outcome {
        let _one = self.change_lock.lock().await;
        let view = match self.catch_up().await {
            Ok(view) => view,
            Err(outcome) => return outcome,
        };
        // The cluster version may have been raised after the handshake, while this request waited for the
        // lock.
        if let Err(why) = self.consensus().check_max_level(newest) {
            return Outcome::Refused(why);
        }
        if self.consensus().identity().is_witness() {
            return Outcome::NotLeader(None);
        }
        if member.role == Role::Witness && self.consensus().level() < WITNESS_LEVEL {
            return Outcome::Failed(
                "a witness needs a newer cluster version: see QUORATE UPGRADE".to_owned(),
            );
        }
        let cluster = self.consensus().identity().cluster();
        if let Some((&known, _)) = view.members.iter().find(|(_, m)| m.incarnation == member.incarnation) {
            if view.is_witness(known) != (member.role == Role::Witness) {
                return Outcome::Refused(format!(
                    "this data directory has already joined as node {known} with a different --role"
                ));
            }
            return Outcome::Joined { id: known, cluster };
        }
        if let Some(outcome) = self.region_refusal(&view, &member) {
            return outcome;
        }
        let ours = self.consensus().timing().shared();
        if pace != ours {
            return Outcome::Refused(format!(
                "the node has {}, which would shorten leases and disturb elections: start it with {ours}",
                ours.differences(&pace)
            ));
        }
        // Node IDs are never reused, because the cluster's records for an old ID belong to another data
        // directory.
        let used = self.consensus().identity().reserved_ids();
        if view.members.contains_key(&id) {
            return Outcome::Refused(format!(
                "node {id} is a member with another data directory: if its disk is lost, run QUORATE NODE \
                 REMOVE {id} and join again without --node-id; otherwise choose another --node-id"
            ));
        }
        if id != 0 && used.contains(&id) {
            return Outcome::Refused(format!(
                "node ID {id} belonged to a node that was removed: join without --node-id, or choose another \
                 one"
            ));
        }
        let id = if id == 0 { used.last().map_or(1, |last| last + 1) } else { id };
        if id > NODE_ID_MAX {
            return Outcome::Refused(format!(
                "{id} is not a valid node ID: choose a --node-id from 1 to {NODE_ID_MAX}"
            ));
        }
        // The new node would get no entries, and would count toward the majority that ends the promise.
        if self.consensus().identity().timeline().is_detached() {
            return Outcome::Failed("the leader has promised a takeover that is not finished".to_owned());
        }
        if let Err(why) = self.check_standby_may_grow(&member).await {
            return Outcome::Failed(why);
        }
        match self.consensus().add_learner(id, member.clone()).await {
            Ok(())
                if self
                    .consensus()
                    .view()
                    .members
                    .get(&id)
                    .is_some_and(|m| m.incarnation == member.incarnation) =>
            {
                tracing::info!(node = id, "a node has joined");
                if view.voters.len() == 1 && view.members.len() == 1 {
                    tracing::warn!("not yet redundant: add a third node, or run QUORATE NODE PROMOTE {id}");
                }
                Outcome::Joined { id, cluster }
            }
            Ok(()) => Outcome::Failed(format!("node ID {id} was assigned to another node in the meantime")),
            Err(why) => Outcome::Failed(format!("the node could not be added: {why}")),
        }
    }

    async fn handle_admin(&self, request: Admin) -> Outcome {
        let view = self.consensus().view();
        if !view.is_leader {
            return Self::not_leader(&view);
        }
        // A witness leads only until a node with data has its log (R50).
        if self.consensus().identity().is_witness() && !matches!(request, Admin::Readdress(..)) {
            return Outcome::NotLeader(None);
        }
        let outcome = match request {
            // The request may repeat one that was interrupted between the two steps of its change.
            Admin::Promote(_) | Admin::Remove(_)
                if view.joint
                    && let Err(outcome) = self.leave_joint().await =>
            {
                outcome
            }
            Admin::Promote(id) => self.promote(&self.consensus().view(), id).await,
            Admin::Remove(id) => self.remove(&self.consensus().view(), id).await,
            Admin::Transfer(to) => self.transfer(to).await,
            Admin::Readdress(id, member) => self.readdress(&view, id, member).await,
            Admin::Upgrade { now } => self.upgrade(now).await,
        };
        match outcome {
            Outcome::Failed(why) if why.ends_with(NOT_LEADING) => Self::not_leader(&self.consensus().view()),
            outcome => outcome,
        }
    }

    /// Waits for the current joint-consensus change, and completes it if it was interrupted.
    async fn leave_joint(&self) -> Result<(), Outcome> {
        let _one = self.change_lock.lock().await;
        if self.catch_up().await?.joint {
            self.consensus().finish_change().await.map_err(Outcome::Failed)?;
        }
        Ok(())
    }

    async fn promote(&self, view: &RaftView, id: NodeId) -> Outcome {
        let Some(member) = view.members.get(&id) else {
            return Outcome::Failed(format!("node {id} is not a member"));
        };
        if view.voters.contains(&id) {
            let followed = self.until_shards_follow().await;
            return followed
                .map_or_else(Outcome::Failed, |()| Outcome::Done(format!("node {id} votes already")));
        }
        if member.role == Role::Reader {
            return Outcome::Failed(format!(
                "node {id} is a reader, which never votes: restart it with --role data, then it can"
            ));
        }
        if view.is_standby(id) {
            return Outcome::Failed(format!(
                "node {id} is in the standby region: QUORATE REGION SWITCH {} gives that region the votes",
                member.region
            ));
        }
        let wanted = self.replication_factor();
        if view.voters.len() >= wanted {
            return Outcome::Failed(format!(
                "there are {} voters, and replication-factor is {wanted}: raise it (CONFIG SET \
                 replication-factor {}), or remove a voter",
                view.voters.len(),
                view.voters.len() + 1
            ));
        }
        let with = |voters: &[NodeId]| voters.iter().copied().chain([id]).collect();
        self.change_voters(with, &format!("node {id} votes now")).await
    }

    /// Refuses a removal that cannot finish, before it has moved the leadership or any replica.
    fn check_removal(&self, view: &RaftView, id: NodeId) -> Result<(), String> {
        let remaining = Vec::from_iter(view.voters.iter().copied().filter(|voter| *voter != id));
        if !has_data_in_each_majority(view, &remaining) {
            return Err("witnesses alone would be a majority of the voters".to_owned());
        }

        // After the return of a node, the leader hears from it sooner than the failure detector does.
        let liveness = self.failure_detector.liveness(view, self.consensus().identity().node_id(), None);
        let is_reachable =
            |id: &&NodeId| !liveness.is_down(**id) || self.consensus().has_heard(**id, MEMBER_TIMEOUT);
        let reachable = remaining.iter().filter(is_reachable).count();
        if reachable * 2 <= remaining.len() {
            return Err(format!(
                "only {reachable} of the {} voters that this would leave are reachable and caught up: a \
                 majority is needed",
                remaining.len()
            ));
        }

        for (shard, RaftView { voters, .. }) in self.placed() {
            if !voters.is_empty() && voters.iter().filter(is_reachable).count() * 2 <= voters.len() {
                return Err(format!(
                    "shard {shard} has no leader, because a majority of its voters is down. Start them with \
                     their data directories, or see QUORATE RECOVER"
                ));
            }

            let remaining = Vec::from_iter(voters.iter().copied().filter(|voter| *voter != id));
            let reachable = remaining.iter().filter(is_reachable).count();
            if !remaining.is_empty() && reachable * 2 <= remaining.len() {
                return Err(format!(
                    "only {reachable} of the {} voters that this would leave in shard {shard} are reachable: \
                     a majority is needed. Remove the unreachable nodes first",
                    remaining.len()
                ));
            }
        }

        // The replicas of a node that is down are missing either way.
        if is_reachable(&&id) { self.check_room_without(id) } else { Ok(()) }
    }

    async fn remove(&self, view: &RaftView, id: NodeId) -> Outcome {
        if !view.members.contains_key(&id) {
            return Outcome::Failed(format!("node {id} is not a member"));
        }
        if view.voters == [id] {
            return Outcome::Failed(format!("node {id} is the only voter: promote another one first"));
        }
        if let Err(why) = self.check_removal(view, id) {
            return Outcome::Failed(format!("nothing was changed: {why}"));
        }
        if id == self.consensus().identity().node_id() {
            return match self.transfer(None).await {
                // The new leader performs the removal.
                Outcome::Done(_) => Self::not_leader(&self.consensus().view()),
                other => other,
            };
        }
        // Hold the lock throughout, or the demoted node would be promoted again.
        let one = self.change_lock.lock().await;
        // A new leader does not know all shards until it has applied its log.
        if self.consensus().log().shards().len() > 1
            && let Err(outcome) = self.catch_up().await
        {
            return outcome;
        }
        let unplaced = async {
            self.record_removal(view, id).await?;
            self.until_unplaced(id).await
        };
        let _leaving = match unplaced.await {
            Ok(leaving) => leaving,
            Err(why) => return Outcome::Failed(format!("node {id} could not be removed: {why}")),
        };
        if self.consensus().view().voters.contains(&id) {
            let without = |voters: &[NodeId]| voters.iter().copied().filter(|v| *v != id).collect();
            match self.change_voters_locked(&one, without, "").await {
                Outcome::Done(_) => {}
                other => return other,
            }
        } else if let Err(why) = self.until_shards_follow().await {
            return Outcome::Failed(format!("node {id} could not be removed: {why}"));
        }
        match self.consensus().remove_learner(id).await {
            Ok(()) => Outcome::Done(format!("node {id} is no longer a member")),
            Err(why) => Outcome::Failed(format!("node {id} could not be removed: {why}")),
        }
    }

    pub(crate) async fn transfer(&self, to: Option<NodeId>) -> Outcome {
        let view = self.consensus().view();
        let me = self.consensus().identity().node_id();
        if to == Some(me) {
            return Outcome::Done(format!("node {me} leads already"));
        }
        let wanted = self.prefs().leaders(&view);
        let is_wanted = |id: &NodeId| {
            wanted.len() < view.voters.len()
                && wanted.contains(id)
                && self.consensus().has_heard(*id, self.consensus().timing().election.1)
        };
        let best = view
            .voters
            .iter()
            .filter(|v| **v != me && !view.is_witness(**v))
            .max_by_key(|v| (is_wanted(v), view.matched.get(v).copied()));
        let Some(to) = to.or(best.copied()) else {
            return Outcome::Failed("there is no other voter".to_owned());
        };
        if view.is_witness(to) {
            return Outcome::Failed(format!("node {to} is a witness, which does not lead"));
        }
        if !view.voters.contains(&to) {
            return Outcome::Failed(format!("node {to} does not vote: QUORATE NODE LIST shows who does"));
        }
        match self.consensus().transfer_leadership(to).await {
            Ok(()) => Outcome::Done(format!("node {to} leads now")),
            Err(why) => Outcome::Failed(why),
        }
    }

    /// If this node is the leader, adjusts the voters to `replication-factor` and the placement preferences.
    async fn adjust_voters(&self) -> Result<(), String> {
        let view = self.consensus().view();
        if !view.is_leader {
            return Ok(());
        }
        if view.joint {
            return self.finish_change().await;
        }
        // Until the leader has applied its log, it may have a stale replication-factor.
        if !self.has_applied_earlier_terms(&view) || self.consensus().identity().is_witness() {
            return Ok(());
        }
        if !view.voters.contains(&self.consensus().identity().node_id()) {
            // A leader without a vote accepts no writes. If its own switchover has changed the voters, that
            // holds the lock.
            if let Ok(_one) = self.change_lock.try_lock() {
                self.transfer(None).await;
            }
            return Ok(());
        }
        let surplus = self.surplus_voters(&view).await;
        if !surplus.is_empty() {
            return self.demote(&surplus).await;
        }
        self.promote_learners(&view).await?;
        self.replace_voter().await
    }

    /// The next voter replacement, based on this node's view of the members.
    fn next_swap(&self, view: &RaftView) -> Option<VoterSwap> {
        self.prefs().swap(&self.candidates(view), view.leader?)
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

    pub(crate) fn candidates(&self, view: &RaftView) -> Vec<Candidate> {
        let liveness = self.failure_detector.liveness(
            view,
            self.consensus().identity().node_id(),
            self.consensus().disk_space(),
        );
        let candidate = |status: MemberLiveness| Candidate {
            id: status.id,
            is_voter: status.is_voter,
            role: status.member.role,
            down_for: status.is_down.then_some(status.silent_for),
            is_eligible: status.member.role == Role::Data
                && status.is_up()
                && !status.is_low_on_disk()
                && (!view.is_leader || has_caught_up(view, status.id)),
            zone: status.member.zone,
        };
        liveness.members.into_values().filter(|status| !view.is_standby(status.id)).map(candidate).collect()
    }

    /// Replaces one voter with a better-placed learner, if there is one.
    async fn replace_voter(&self) -> Result<(), String> {
        let Ok(one) = self.change_lock.try_lock() else { return Ok(()) };
        let view = self.consensus().view();
        let Some(VoterSwap { from, to, why, .. }) = self.next_swap(&view).filter(|_| view.is_leader) else {
            return Ok(());
        };
        // A drained leader transfers leadership first.
        if view.leader == Some(from) || self.caught_up_nodes(&view, &[to]).await.is_empty() {
            return Ok(());
        }
        let swapped =
            |voters: &[NodeId]| voters.iter().map(|id| if *id == from { to } else { *id }).collect();
        match self.change_voters_locked(&one, swapped, "").await {
            Outcome::Failed(why) => return Err(why),
            _ => tracing::info!("node {to} replaces node {from} as a voter: {why}"),
        }
        Ok(())
    }

    /// Completes a joint-consensus change that a previous leader left unfinished.
    async fn finish_change(&self) -> Result<(), String> {
        // If the lock is held, the change is this leader's own.
        let Ok(_one) = self.change_lock.try_lock() else { return Ok(()) };
        let view = self.consensus().view();
        if !view.is_leader || !view.joint {
            return Ok(());
        }
        tracing::info!(voters = ?view.voters, "completing a membership change that a previous leader \
             started");
        self.consensus().finish_change().await
    }

    /// The voters to demote: readers, and those beyond `replication-factor`, furthest behind first. Never
    /// includes the leader, which first transfers leadership if it is a reader.
    async fn surplus_voters(&self, view: &RaftView) -> Vec<NodeId> {
        let me = self.consensus().identity().node_id();
        let is_reader = |id: &NodeId| view.members.get(id).is_some_and(|m| m.role == Role::Reader);
        if is_reader(&me) && view.voters.len() > 1 {
            let outcome = self.transfer(None).await;
            tracing::debug!(?outcome, "this node is a reader: tried to transfer leadership");
            return Vec::new();
        }
        let wanted = self.replication_factor();
        // Allow one more than an even replication-factor, to keep the number of voters odd.
        let most = wanted + usize::from(wanted.is_multiple_of(2));
        let beyond = if wanted == 0 || view.voters.len() <= most { 0 } else { view.voters.len() - most };
        let mut others: Vec<NodeId> = view.voters.iter().copied().filter(|id| *id != me).collect();
        if beyond == 0 && !others.iter().any(is_reader) {
            return Vec::new();
        }
        let caught_up = self.caught_up_nodes(view, &others).await;
        others.sort_by_key(|id| {
            let matched = view.matched.get(id).copied();
            (!is_reader(id), !view.is_witness(*id), caught_up.contains(id), matched, std::cmp::Reverse(*id))
        });
        let readers = others.iter().filter(|id| is_reader(id)).count();
        others.truncate(beyond.max(readers));
        others
    }

    async fn demote(&self, surplus: &[NodeId]) -> Result<(), String> {
        let without = |voters: &[NodeId]| voters.iter().copied().filter(|v| !surplus.contains(v)).collect();
        match self.change_voters(without, "").await {
            Outcome::Done(_) => tracing::info!(demoted = ?surplus, "voters"),
            Outcome::Failed(why) => return Err(why),
            _ => {}
        }
        Ok(())
    }

    /// Logs an error, once each, for members whose timing parameters differ from the leader's. `said` has the
    /// values last seen.
    async fn compare_timing(&self, reported: &mut BTreeMap<NodeId, SharedTiming>) {
        let view = self.consensus().view();
        let (me, ours) = (self.consensus().identity().node_id(), self.consensus().timing().shared());
        for &id in view.members.keys().filter(|id| view.is_leader && **id != me) {
            let Ok(probe) = self.consensus().probe(id).await else { continue };
            if reported.insert(id, probe.pace).is_none_or(|last| last != probe.pace) && probe.pace != ours {
                tracing::error!(
                    "node {id} has {}: the leader lease follows the shorter values, and needless elections \
                     are possible; restart it with {ours}",
                    ours.differences(&probe.pace)
                );
            }
        }
    }

    async fn readdress(&self, view: &RaftView, id: NodeId, member: Member) -> Outcome {
        match view.members.get(&id) {
            None => Outcome::Failed(format!("node {id} is not a member")),
            Some(known) if known.incarnation != member.incarnation => {
                Outcome::Failed(format!("node {id} is a member with another data directory"))
            }
            Some(known) if *known == member => Outcome::Done("nothing has changed".to_owned()),
            Some(known) if let Err(why) = check_region_change(view, known, &member.region) => {
                Outcome::Failed(format!("node {id} keeps its addresses: {why}"))
            }
            Some(known) => {
                let _one = self.change_lock.lock().await;
                if known.role != member.role
                    && let Err(why) = self.check_standby_may_grow(&member).await
                {
                    return Outcome::Failed(why);
                }
                match self.consensus().set_member(id, member).await {
                    Ok(()) => Outcome::Done(format!("node {id} has new addresses")),
                    Err(why) => Outcome::Failed(why),
                }
            }
        }
    }

    /// Changes the voters if a majority of the new set is reachable and caught up.
    async fn change_voters(&self, change: impl Fn(&[NodeId]) -> Vec<NodeId>, done: &str) -> Outcome {
        self.change_voters_locked(&self.change_lock.lock().await, change, done).await
    }

    /// Like `change_voters`, for a caller that holds the lock. Starts once all shards have made the previous
    /// change, and returns once they have made this one.
    async fn change_voters_locked(
        &self,
        _one: &tokio::sync::MutexGuard<'_, ()>,
        change: impl Fn(&[NodeId]) -> Vec<NodeId>,
        done: &str,
    ) -> Outcome {
        if !self.consensus().view().joint
            && let Err(why) = self.until_shards_follow().await
        {
            return Outcome::Failed(format!("nothing was changed: {why}"));
        }
        let view = self.consensus().view();
        let mut voters = change(&view.voters);
        voters.sort_unstable();
        voters.dedup();
        if view.joint {
            return Outcome::Failed(
                "another change of the voters is under way: try again when it is done".to_owned(),
            );
        }
        // A switchover may have finished while the caller waited for the lock.
        if voters.iter().any(|id| view.is_standby(*id)) {
            return Outcome::Failed("nothing was changed: the primary region has changed".to_owned());
        }
        if !has_data_in_each_majority(&view, &voters) {
            return Outcome::Failed(
                "nothing was changed: witnesses alone would be a majority of the voters".to_owned(),
            );
        }
        let caught_up = self.caught_up_nodes(&view, &voters).await;
        if caught_up.len() * 2 <= voters.len() {
            return Outcome::Failed(format!(
                "only {} of the {} voters that this would leave are reachable and caught up: a majority is \
                 needed",
                caught_up.len(),
                voters.len()
            ));
        }
        if let Err(why) = self.consensus().set_voters(voters).await {
            return Outcome::Failed(why);
        }
        match self.until_shards_follow().await {
            Ok(()) => Outcome::Done(done.to_owned()),
            Err(why) => Outcome::Failed(format!("the change of the voters is not done yet: {why}")),
        }
    }

    /// The subset of `nodes` that is reachable and caught up in every shard.
    async fn caught_up_nodes(&self, view: &RaftView, nodes: &[NodeId]) -> Vec<NodeId> {
        let me = self.consensus().identity().node_id();
        let mut caught_up = Vec::new();
        for &id in nodes {
            if id == me
                || (has_caught_up(view, id)
                    && self.consensus().probe(id).await.is_ok()
                    && self.is_caught_up_in_shards(id).await)
            {
                caught_up.push(id);
            }
        }
        caught_up
    }

    /// Promotes learners up to the replication factor, keeping the number of voters odd.
    async fn promote_learners(&self, view: &RaftView) -> Result<(), String> {
        let wanted = self.replication_factor();
        if view.voters.len() >= wanted {
            return Ok(());
        }
        let eligible = |m: &BTreeMap<NodeId, Member>, id: &NodeId| {
            m.get(id).is_some_and(|m| m.role != Role::Reader)
                && !self.prefs().drained.contains(id)
                && !view.is_standby(*id)
        };
        let learners: Vec<NodeId> = view
            .members
            .keys()
            .copied()
            .filter(|id| !view.voters.contains(id) && eligible(&view.members, id))
            .collect();
        let wanted = wanted - view.voters.len();
        if learners.is_empty() || (view.voters.len() == 1 && learners.len() < wanted.min(2)) {
            return Ok(());
        }
        let mut ready = self.caught_up_nodes(view, &learners).await;
        ready.sort_by_key(|id| view.is_witness(*id));
        ready.truncate(wanted);
        while !has_data_in_each_majority(view, &[&view.voters[..], &ready].concat()) && ready.pop().is_some()
        {
        }
        // An even number of voters tolerates no more failures, and two are less available than one.
        if (view.voters.len() + ready.len()).is_multiple_of(2) {
            ready.pop();
        }
        if ready.is_empty() {
            return Ok(());
        }
        let with = |voters: &[NodeId]| voters.iter().chain(&ready).copied().collect();
        match self.change_voters(with, "").await {
            Outcome::Done(_) => {
                tracing::info!(promoted = ?ready, "voters");
                Ok(())
            }
            Outcome::Failed(why) => Err(why),
            _ => Ok(()),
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
        self.monitor.answer(query)
    }

    fn would_lead(&self) -> bool {
        self.health.is_serving()
            && !self.consensus().identity().is_witness()
            && !self.prefs().drained.contains(&self.consensus().identity().node_id())
            && !self.consensus().disk_space().is_some_and(|room| room.is_short)
    }
}
