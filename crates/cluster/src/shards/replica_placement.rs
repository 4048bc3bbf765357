//! Executes replica placement. The leader of shard 0 plans the [`ReplicaPlacement`]. Each shard's leader
//! copies the shard to the nodes that should host it, and tells the others to drop their replicas.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{Instant, clock};
use quorate_replica::{Consensus, CopyStatus, NOT_LEADING, NodeId, RaftView, Role, preferred_leader};

use crate::failure_detector::Liveness;
use crate::membership::{Cluster, Inner};
use crate::placement::replicas::{PlacementInput, ReplicaPlacement, ShardSizes, assign_leaders, list};

/// How long a removal waits for the shards.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a leader trusts its knowledge of the nodes' replicas before it asks again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const COPIED_FROM_FULL_DISK: &str = "is to be copied from nodes whose disks are full. That waits until its \
     leader has room for a snapshot: see the runbook \"Disk full\"";
const KEPT_FOR_BACKUPS: &str = "has not dropped its copy yet. It keeps that while only this node has log \
     that the backups lack: repair the backup location, or clear backup-to";

/// The nodes known to have the correct replica state for a shard.
#[derive(Default)]
pub(crate) struct VerifiedNodes {
    nodes: BTreeSet<NodeId>,
    /// The term, the index of the membership entry, and the target members for which `nodes` is valid.
    as_of: (u64, u64, Vec<NodeId>),
    since: Option<Instant>,
}

/// A removal in progress. However it ends, placement then treats the node like any other, and gives shards
/// their missing replicas back.
pub(crate) struct Leaving<'a>(&'a Inner);

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        self.0.leaving.lock().expect("not poisoned").take();
    }
}

/// The members of a shard that have no vote, each with the number of the shard.
fn learners_of((number, view): &(u32, RaftView)) -> impl Iterator<Item = (u32, NodeId)> {
    let learners = view.members.keys().filter(|id| view.leader.is_some() && !view.voters.contains(id));
    learners.map(|id| (*number, *id))
}

impl Inner {
    /// The view of shard 0, with its voters and members replaced by the target membership of `shard`.
    pub(crate) fn target_view(&self, shard: &Consensus) -> RaftView {
        let mut view = self.consensus().view();
        if let Some(voters) = self.prefs().voters_of(shard) {
            view.members.retain(|id, member| voters.contains(id) || member.role != Role::Data);
            view.voters = voters.iter().copied().filter(|id| view.members.contains_key(id)).collect();
        }
        view
    }

    /// The other shards whose membership follows shard 0.
    pub(crate) fn following(&self) -> Vec<Consensus> {
        let prefs = self.prefs();
        self.shards.open().into_iter().filter(|shard| prefs.voters_of(shard).is_none()).collect()
    }

    /// The numbers and views of the shards that have their own placement.
    pub(crate) fn placed(&self) -> Vec<(u32, RaftView)> {
        let prefs = self.prefs();
        self.shards
            .open()
            .iter()
            .filter(|shard| prefs.voters_of(shard).is_some())
            .map(|shard| (shard.shard().number(), shard.view()))
            .collect()
    }

    /// The preferred leader of a shard other than shard 0.
    pub(crate) fn preferred_leader(&self, shard: &Consensus) -> Option<NodeId> {
        let (prefs, mut first) = (self.prefs(), self.consensus().view());
        let Some(placement) = prefs.placement.as_ref().filter(|_| prefs.voters_of(shard).is_some()) else {
            return preferred_leader(shard.shard(), &prefs.leaders(&first), first.leader);
        };
        let mut choices = vec![Vec::from_iter(first.leader)];
        for voters in &placement.0 {
            first.voters.clone_from(voters);
            choices.push(prefs.leaders(&first));
        }
        let number = shard.shard().number() as usize;
        choices.truncate(prefs.shards.max(number + 1));
        assign_leaders(&choices)[number]
    }

    pub(super) fn placement_input(&self) -> PlacementInput {
        let actual = self
            .shards
            .open()
            .into_iter()
            .map(|shard| Some(shard.view()).filter(|view| view.leader.is_some()).map(|view| view.voters));
        PlacementInput {
            members: self.candidates(&self.consensus().view()),
            actual: actual.collect(),
            learners: self.placed().iter().flat_map(learners_of).collect(),
            sizes: self.sizes.lock().expect("not poisoned").clone(),
            replication_factor: self.replication_factor(),
            leaving: *self.leaving.lock().expect("not poisoned"),
        }
    }

    /// Waits, on the leader of shard 0, until a member that is being removed has no vote in any placed shard.
    /// Placement avoids the member until the result is dropped.
    pub(crate) async fn until_unplaced(&self, id: NodeId) -> Result<Leaving<'_>, String> {
        let began = Instant::now();
        *self.leaving.lock().expect("not poisoned") = Some(id);
        let leaving = Leaving(self);
        loop {
            let (prefs, mut needs_it) = (self.prefs(), None);
            for shard in self.shards.open() {
                let Some(planned) = prefs.voters_of(&shard) else { continue };
                let has_vote = || {
                    shard.view().voters.contains(&id)
                        || shard.voters_other_than(&shard.view().voters).is_some()
                };
                if planned.contains(&id) || !shard.is_current().await || has_vote() {
                    needs_it = Some(shard.shard().number());
                    break;
                }
            }
            match needs_it {
                None => return Ok(leaving),
                Some(_) if !self.consensus().view().is_leader => return Err(NOT_LEADING.to_owned()),
                Some(shard) if began.elapsed() > REMOVAL_TIMEOUT => {
                    return Err(format!(
                        "shard {shard} has no leader, or still needs it. Keep all nodes running, and try \
                         again"
                    ));
                }
                Some(_) => clock::sleep(POLL_INTERVAL).await,
            }
        }
    }
}

impl Cluster {
    /// Updates the shard sizes used for placement.
    pub fn set_sizes(&self, sizes: ShardSizes) {
        *self.inner.sizes.lock().expect("not poisoned") = sizes;
    }

    /// [`Liveness::failures_to_spare`] of the shard that has the fewest. A recovering voter does not count
    /// itself: it acknowledges entries, but could not elect the next leader.
    #[must_use]
    pub fn failures_to_spare(&self, liveness: &Liveness) -> Option<usize> {
        let spare = |view: &RaftView| liveness.with_voters(&view.voters).failures_to_spare();
        let of_placed = self.inner.placed().into_iter().map(|(_, view)| spare(&view));

        let recovering = self.groups().into_iter().filter(Consensus::is_recovering_voter);
        let of_recovering = recovering.map(|shard| spare(&shard.view()).map(|count| count.saturating_sub(1)));

        of_placed.chain(of_recovering).fold(liveness.failures_to_spare(), Option::min)
    }

    /// The next value of [`PLACEMENT_SETTING`](crate::placement::replicas::PLACEMENT_SETTING) for the leader
    /// of shard 0 to write, and a description of the change.
    #[must_use]
    pub fn next_placement(&self, spread: bool) -> Option<(String, String)> {
        let prefs = self.inner.prefs();
        let placement = prefs.placement.clone().unwrap_or_default();
        let (next, why) = match spread {
            true => placement.next(&prefs, &self.inner.placement_input())?,
            false if placement.0.is_empty() => return None,
            false => (ReplicaPlacement::default(), "placing all shards on all nodes".to_owned()),
        };
        Some((next.setting(self.consensus().identity().cluster()), why))
    }

    /// Like [`Self::next_placement`] for spread logs, but only the changes that do not depend on their sizes.
    #[must_use]
    pub fn next_correction(&self) -> Option<(String, String)> {
        let placement = self.inner.prefs().placement.clone().unwrap_or_default();
        let (next, why) = placement.next_correction(&self.inner.placement_input())?;
        Some((next.setting(self.consensus().identity().cluster()), why))
    }

    /// Why a drained member cannot stop yet: it has a replica that another node could take over, or that a
    /// quorum or the backups need.
    #[must_use]
    pub fn drain_blocker(&self, id: NodeId) -> Option<String> {
        let (prefs, input, liveness) = (self.inner.prefs(), self.inner.placement_input(), self.liveness());
        let placement = prefs.placement.as_ref()?;
        let stays = |voter: &&NodeId| !liveness.is_down(**voter) && !prefs.drained.contains(voter);
        placement.0.iter().zip(&input.actual).enumerate().find_map(|(at, (planned, actual))| {
            let why = match actual {
                None => "has no leader",
                Some(actual) if !planned.contains(&id) && !actual.contains(&id) => {
                    // A reader stays a member of every shard.
                    let is_data_node = input.members.iter().any(|it| it.id == id && it.role == Role::Data);
                    (is_data_node && input.learners.contains(&(at as u32 + 1, id)))
                        .then_some(KEPT_FOR_BACKUPS)?
                }
                Some(actual) if planned != actual || placement.step(at, &prefs, &input).is_some() => {
                    if liveness.with_voters(actual).is_out_of_space() {
                        COPIED_FROM_FULL_DISK
                    } else {
                        "is being copied, or waits for its turn"
                    }
                }
                Some(actual) if actual.iter().filter(stays).count() * 2 > actual.len() => return None,
                Some(_) => {
                    "needs its copy: no other node that answers has room for it, on disk and under maxmemory"
                }
            };
            Some(format!("shard {} {why}", at + 1))
        })
    }

    /// Whether too few voters of some placed shard have free disk space.
    pub(crate) fn placed_shard_is_out_of_space(&self, liveness: &Liveness) -> bool {
        self.inner.placed().iter().any(|(_, view)| liveness.with_voters(&view.voters).is_out_of_space())
    }

    /// A warning about a placed shard that is to move, while its nodes lack disk space.
    #[must_use]
    pub fn full_source_warning(&self) -> Option<String> {
        if !self.is_out_of_space() {
            return None;
        }

        let prefs = self.inner.prefs();
        let liveness = self.liveness();
        let is_waiting = |shard: &&Consensus| {
            let actual = shard.view().voters;
            prefs.voters_of(shard).is_some_and(|planned| planned.iter().any(|id| !actual.contains(id)))
                && liveness.with_voters(&actual).is_out_of_space()
        };
        let shards = self.shards().open();
        let number = shards.iter().find(is_waiting)?.shard().number();
        Some(format!("shard {number} {COPIED_FROM_FULL_DISK}"))
    }

    /// A warning about placed shards that have voters down.
    pub(crate) fn replica_warning(&self, liveness: &Liveness) -> Option<String> {
        let short: Vec<_> = self
            .inner
            .placed()
            .into_iter()
            .map(|(number, view)| (number, liveness.with_voters(&view.voters)))
            .filter(|(_, liveness)| liveness.warning().is_some())
            .collect();
        let (number, worst) = short.iter().min_by_key(|(_, liveness)| liveness.failures_to_spare())?;
        let numbers: Vec<u64> = short.iter().map(|(number, _)| (*number).into()).collect();
        Some(format!("shards {} lack a copy. In shard {number}, {}", list(&numbers), worst.warning()?))
    }

    /// Takes one step toward every member of a shard having its data, and no other node. Returns `None` if
    /// the membership may now change.
    pub(crate) async fn reconcile_replicas(
        &self,
        shard: &Consensus,
        verified: &mut VerifiedNodes,
    ) -> Option<Result<(), String>> {
        self.inner.prefs().placement.as_ref()?;
        let (view, wanted, liveness) = (shard.view(), self.inner.target_view(shard), self.liveness());
        let as_of = (view.term, shard.membership_index(), wanted.members.keys().copied().collect());
        if verified.as_of != as_of || verified.since.is_none_or(|since| since.elapsed() > RECHECK_INTERVAL) {
            *verified = VerifiedNodes {
                nodes: view.voters.iter().copied().chain([self.node_id()]).collect(),
                as_of,
                since: Some(Instant::now()),
            };
        }
        let open = liveness.members.values().filter(|status| {
            !status.is_down && status.member.role != Role::Witness && !verified.nodes.contains(&status.id)
        });
        let ask = |id| async move { Some((id, shard.copy_status_of(id).await?)) };
        let mut answers: Vec<_> =
            join_all(open.map(|status| ask(status.id))).await.into_iter().flatten().collect();
        // Handle nodes that must drop their replica first. They no longer get the log and are not yet
        // non-hosting nodes, so their clients are waiting.
        answers.sort_by_key(|(id, _)| wanted.members.contains_key(id));
        for (id, has) in answers {
            let (is_member, is_wanted) = (view.members.contains_key(&id), wanted.members.contains_key(&id));
            if has.is_loading {
                continue;
            }
            if is_member && has.is_metadata_only && !view.joint {
                return clock::timeout(RECHECK_INTERVAL, shard.remove_learner(id)).await.ok();
            }
            if !is_member && is_wanted == has.is_metadata_only {
                return Some(self.add_or_drop_replica(shard, id, has).await);
            }
            verified.nodes.insert(id);
        }
        None
    }

    async fn add_or_drop_replica(
        &self,
        shard: &Consensus,
        id: NodeId,
        has: CopyStatus,
    ) -> Result<(), String> {
        let _permit = if has.is_metadata_only { Some(self.shards().change_permit().await) } else { None };
        let is_needless = async {
            while shard.view().is_leader
                && !self.liveness().is_down(id)
                && self.inner.target_view(shard).members.contains_key(&id) == has.is_metadata_only
            {
                clock::sleep(POLL_INTERVAL).await;
            }
        };
        let is_taken = tokio::select! {
            biased;
            () = is_needless => return Ok(()),
            sent = shard.change_copy(id, has) => sent.map_err(|error| error.to_string())?,
        };
        // The node refused because it has a later term, which Raft learns only from a member.
        if !is_taken && let Some(member) = self.view().members.remove(&id) {
            clock::timeout(RECHECK_INTERVAL, shard.add_learner(id, member)).await.unwrap_or(Ok(()))?;
            clock::sleep(shard.timing().election.1).await;
        }
        Ok(())
    }

    /// Whether a member has its own replica of a shard and has applied the last membership change. `None` if
    /// it does not respond.
    pub(crate) async fn has_replica(&self, shard: &Consensus, id: NodeId) -> Option<bool> {
        if self.inner.prefs().placement.is_none() || id == self.node_id() || shard.view().is_witness(id) {
            return Some(true);
        }
        let has = shard.copy_status_of(id).await?;
        Some(!has.is_non_hosting && !has.is_metadata_only && has.applied >= shard.membership_index())
    }
}
