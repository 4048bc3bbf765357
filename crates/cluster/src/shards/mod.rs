//! The shards other than shard 0. Each is its own Raft group. Its members and voters follow those of shard 0,
//! unless the [replica placement](crate::placement::replicas::ReplicaPlacement) says otherwise.
//!
//! The membership of shard 0 is thus the durable plan, and survives a change of leader. Until all shards have
//! followed a change, the leader of shard 0 starts no other change, removes no member and does not report
//! success (R19).
//!
//! - [`local`]: this node's replicas, and key routing.
//! - `closing`: what a node does when log 0 closes the other logs.
//! - `leaders`: leader placement.
//! - [`quorum_loss`]: continuing after the loss of a majority.
//! - `replica_placement`: adding and dropping replicas.
//! - `room`: whether the nodes have room for a change of layout.

pub mod advertised;
pub(crate) mod closing;
pub(crate) mod leaders;
pub mod local;
pub mod quorum_loss;
pub(crate) mod replica_placement;
mod room;
mod table;

use std::io;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{BoxFuture, Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_log::ShardId;
use quorate_replica::{Consensus, NOT_LEADING, NodeId, ReplicaFeed};
use tokio::sync::{Semaphore, SemaphorePermit};
use tracing::Instrument;

use crate::log_versions::VersionFollower;
use crate::membership::{CAUGHT_UP_ENTRIES, Cluster, Inner, has_caught_up};
use crate::placement::voters::PlacementPrefs;
use replica_placement::VerifiedNodes;

/// How often a shard's leader compares its membership with that of shard 0.
const POLL_INTERVAL: Duration = Duration::from_millis(240);
/// How long the leader of shard 0 waits for the other shards to follow a change.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(8);
const FOLLOW_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The most shards of a node that change membership or leader at once. Each change reopens connections, and
/// heartbeats must still get through.
const CHANGES_MAX: usize = 8;
/// The longest that one change holds its permit, in case its shard loses the quorum meanwhile.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The Raft groups of the shards other than shard 0.
pub(crate) struct RaftGroups {
    change_permits: Semaphore,
    open: Mutex<Vec<Consensus>>,
    /// How many of these shards exist according to the applied log of shard 0.
    created: AtomicUsize,
    /// When this node last proposed the initial members of a new shard, and how many shards were open then.
    last_proposed: Mutex<Option<(Instant, usize)>>,
}

impl Default for RaftGroups {
    fn default() -> Self {
        let (open, created, last_proposed) = Default::default();
        Self { change_permits: Semaphore::new(CHANGES_MAX), open, created, last_proposed }
    }
}

impl RaftGroups {
    /// Waits for a permit to change a shard's membership or leader.
    pub(crate) async fn change_permit(&self) -> SemaphorePermit<'_> {
        self.change_permits.acquire().await.expect("the semaphore is never closed")
    }

    pub(crate) fn open(&self) -> Vec<Consensus> {
        self.open.lock().expect("not poisoned").clone()
    }

    /// Whether shard 0 has announced any of these shards.
    pub(crate) fn are_announced(&self) -> bool {
        self.created.load(Ordering::Relaxed) > 0
    }

    /// The highest cluster version among these shards.
    pub(crate) fn highest_level(&self) -> Option<u16> {
        self.open.lock().expect("not poisoned").iter().map(Consensus::level).max()
    }

    /// Forgets all these shards, because they are closed.
    pub(crate) fn clear(&self) {
        self.open.lock().expect("not poisoned").clear();
    }

    /// The voters of a shard that should have `voters` but does not yet, if there is one.
    pub(crate) fn voters_other_than(&self, voters: &[NodeId], prefs: &PlacementPrefs) -> Option<Vec<NodeId>> {
        self.open
            .lock()
            .expect("not poisoned")
            .iter()
            .filter(|shard| prefs.voters_of(shard).is_none())
            .find_map(|shard| shard.voters_other_than(voters))
    }
}

impl Inner {
    /// Whether a member is reachable and caught up in every shard that follows shard 0.
    pub(crate) async fn is_caught_up_in_shards(&self, id: NodeId) -> bool {
        let has = |shard: Consensus| async move {
            let last = shard.view().last;
            shard.probe(id).await.is_ok_and(|probe| probe.last + CAUGHT_UP_ENTRIES >= last)
        };
        join_all(self.following().into_iter().map(has)).await.into_iter().all(|has| has)
    }

    /// The subset of `voters` that can become voters of a shard now. With replica placement, a node that is
    /// down cannot confirm that it has a replica. Shard 0 must not wait for that, or the node could be
    /// neither replaced nor removed.
    fn attainable_voters(&self, shard: &Consensus, mut voters: Vec<NodeId>) -> Vec<NodeId> {
        let prefs = self.prefs();
        if prefs.placement.is_some() && prefs.voters_of(shard).is_none() {
            let (members, view) = (self.candidates(&self.consensus().view()), shard.view());
            let is_gone = |id| members.iter().any(|member| member.id == id && member.down_for.is_some());
            voters.retain(|id| view.voters.contains(id) || view.is_witness(*id) || !is_gone(*id));
        }
        voters
    }

    /// Waits, on the leader of shard 0, until all other shards have its voters and are led by one of them.
    /// The error names a shard that lags.
    pub(crate) async fn until_shards_follow(&self) -> Result<(), String> {
        let end = Instant::now() + FOLLOW_TIMEOUT;
        while let Some(shard) = self.straggler().await.filter(|_| !is_injected(Bug::VotersOutrunShards)) {
            if !self.consensus().view().is_leader {
                return Err(NOT_LEADING.to_owned());
            }
            if Instant::now() > end {
                return Err(format!(
                    "shard {shard} has no leader, or not yet the voters of the cluster. Keep all nodes \
                     running, and try again"
                ));
            }
            clock::sleep(FOLLOW_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// The number of a shard that has not followed yet. A shard that is being bootstrapped counts, because
    /// its initial members may be outdated.
    async fn straggler(&self) -> Option<usize> {
        let (first, open) = (self.consensus(), self.shards.open());
        let last_proposed = *self.shards.last_proposed.lock().expect("not poisoned");
        let is_due = last_proposed
            .is_some_and(|(at, then)| then == open.len() && at.elapsed() < first.timing().write_timeout);
        if is_due || open.len() < self.shards.created.load(Ordering::Relaxed) {
            return Some(open.len() + 1);
        }
        let (voters, open) = (first.view().voters, self.following());
        let lags = |shard: &Consensus| {
            shard.voters_other_than(&self.attainable_voters(shard, voters.clone())).is_some()
                || shard.view().leader.is_none_or(|id| !voters.contains(&id))
        };
        if let Some(at) = open.iter().position(lags) {
            return Some(open[at].shard().number() as usize);
        }
        let current = join_all(open.iter().map(Consensus::is_current)).await;
        open.iter()
            .zip(current)
            .position(|(shard, is_current)| !is_current || lags(shard))
            .map(|at| open[at].shard().number() as usize)
    }
}

impl Cluster {
    /// The Raft instances of all open shards, starting with shard 0.
    #[must_use]
    pub fn groups(&self) -> Vec<Consensus> {
        std::iter::once(self.consensus().clone()).chain(self.shards().open()).collect()
    }

    /// Sets the number of existing shards, including shard 0 and those not yet open here. Called when the
    /// replicated settings change.
    pub fn set_shard_count(&self, count: usize) {
        self.shards().created.store(count.saturating_sub(1), Ordering::Relaxed);
    }

    /// The encoded initial membership for a shard bootstrapped now: the members and voters of shard 0.
    #[must_use]
    pub fn initial_members(&self) -> Vec<u8> {
        let open = self.shards().open.lock().expect("not poisoned").len();
        *self.shards().last_proposed.lock().expect("not poisoned") = Some((Instant::now(), open));
        self.consensus().founders()
    }

    /// Opens this node's next shard. `founders` is the stored result of [`Self::initial_members`], identical
    /// on all nodes and at every start. It is used only while the log has no entries for the shard.
    pub fn open_shard<'a>(
        &'a self,
        number: u32,
        founders: &'a [u8],
    ) -> BoxFuture<'a, io::Result<(Consensus, ReplicaFeed)>> {
        Box::pin(async move {
            let first = self.consensus();
            let identity = first.identity();
            let id = if is_injected(Bug::ReopenedLogKeepsItsId) {
                ShardId(number)
            } else {
                first.log().shard_id(number)
            };
            let dir = identity.dir().join("shards").join(id.to_string()).join("snapshots");
            let (consensus, feed) = first.start_shard(id, dir, founders, self.handler()).await?;
            consensus.set_backups_enabled(first.are_backups_enabled());
            self.shards().open.lock().expect("not poisoned").push(consensus.clone());
            tokio::spawn(maintain_shard(self.clone(), consensus.clone()).instrument(consensus.span()));
            tokio::spawn(follow_version(self.clone(), consensus.clone()).instrument(consensus.span()));
            Ok((consensus, feed))
        })
    }
}

/// Maintains a shard's cluster version while this node leads it. This is not a step of [`maintain_shard`],
/// which can wait minutes for the copy of a replica, because cross-shard transactions wait for the raise.
async fn follow_version(cluster: Cluster, shard: Consensus) {
    let mut version = VersionFollower::default();
    while shard.until_leading().await && !shard.is_closed() {
        version.check(&cluster, &shard).await;
        clock::tick(POLL_INTERVAL).await;
    }
}

/// Maintains a shard's membership and leader placement while this node leads it. Runs until the shard is
/// closed.
async fn maintain_shard(cluster: Cluster, shard: Consensus) {
    let (mut reported, mut due) = (String::new(), Instant::now());
    let mut verified = VerifiedNodes::default();
    while shard.until_leading().await && !shard.is_closed() {
        cluster.place_leader(&shard, &mut due).await;
        match reconcile(&cluster, &shard, &mut verified).await {
            Some(Ok(())) => {
                reported.clear();
                clock::sleep(FOLLOW_POLL_INTERVAL).await;
                continue;
            }
            Some(Err(why)) if why != reported && why != NOT_LEADING => {
                tracing::warn!("cannot change the shard's membership: {why}");
                reported = why;
            }
            _ => {}
        }
        clock::tick(POLL_INTERVAL).await;
    }
}

/// Makes one change toward the shard's target membership. Returns `None` if there is none to make now.
async fn reconcile(
    cluster: &Cluster,
    shard: &Consensus,
    verified: &mut VerifiedNodes,
) -> Option<Result<(), String>> {
    // The shard accepts no writes until a leader without a vote has a successor. A step could delay that for
    // a long time.
    if shard.is_demoted() {
        if !shard.view().joint {
            return None;
        }
        return clock::timeout(CHANGE_TIMEOUT, shard.finish_change()).await.ok();
    }

    let copied = cluster.reconcile_replicas(shard, verified).await;
    if copied.as_ref().is_some_and(Result::is_ok) {
        return copied;
    }
    let (wanted, view) = (cluster.inner.target_view(shard), shard.view());
    let is_alike = !view.joint && wanted.voters == view.voters && wanted.members == view.members;
    if is_alike || !view.is_leader {
        return copied;
    }
    let _permit = cluster.shards().change_permit().await;
    // A change that times out is completed at the next check.
    clock::timeout(CHANGE_TIMEOUT, change_membership(cluster, shard)).await.unwrap_or(None).or(copied)
}

async fn change_membership(cluster: &Cluster, shard: &Consensus) -> Option<Result<(), String>> {
    let first = cluster.consensus();
    if !shard.is_current().await {
        return None;
    }
    if shard.view().joint {
        return Some(shard.finish_change().await);
    }
    // With a stale view of shard 0, this node would revert changes.
    if !first.is_current().await {
        return None;
    }
    let (wanted, view) = (cluster.inner.target_view(shard), shard.view());
    if first.voters_other_than(&first.view().voters).is_some() {
        return None;
    }
    for (id, member) in &wanted.members {
        match view.members.get(id) {
            Some(known) if known == member => {}
            Some(_) => return Some(shard.set_member(*id, member.clone()).await),
            None => return Some(shard.add_learner(*id, member.clone()).await),
        }
    }
    let voters = cluster.inner.attainable_voters(shard, wanted.voters.clone());
    if view.voters != voters {
        let is_there = |id: &&NodeId| {
            has_caught_up(&view, **id) && shard.has_heard(**id, crate::failure_detector::MEMBER_TIMEOUT)
        };
        if voters.iter().filter(is_there).count() * 2 <= wanted.voters.len() {
            return None;
        }
        for new in voters.iter().filter(|id| !view.voters.contains(id)) {
            cluster.has_replica(shard, *new).await?.then_some(())?;
        }
        return Some(shard.set_voters(voters).await);
    }
    for gone in view.members.keys().filter(|id| !wanted.members.contains_key(id)) {
        // Replies are recorded for it only since it lost its vote, so it must have applied all earlier
        // entries itself.
        if cluster.has_replica(shard, *gone).await == Some(false) {
            return None;
        }
        let may_stay = first.view().members.contains_key(gone) && !view.is_witness(*gone);
        if !(may_stay && shard.is_needed_for_backups(*gone).await) {
            return Some(shard.remove_learner(*gone).await);
        }
    }
    None
}
