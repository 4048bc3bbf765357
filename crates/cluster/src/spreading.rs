//! Shards that only some nodes hold. The leader of the first shard plans their [`Places`]; the leader of each gives copies to the nodes that
//! are to have one, and has the others drop theirs.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{Instant, clock};
use quorate_replica::{Consensus, Holding, NOT_LEADING, NodeId, Role, View, home_of};

use crate::census::Census;
use crate::membership::{Cluster, Inner};
use crate::places::{Places, Sizes, Survey, homes, list};

/// How long a removal waits for the shards, and how long the plan keeps away from its node.
const LEAVING_TIME: (Duration, Duration) = (Duration::from_secs(8), Duration::from_secs(30));
/// After this time a leader asks all nodes again what they have.
const KNOWN_TIME: Duration = Duration::from_secs(3);
const LOOK: Duration = Duration::from_millis(100);

/// The nodes that are known to have of a shard what they should.
#[derive(Default)]
pub(crate) struct InOrder {
    nodes: BTreeSet<NodeId>,
    /// The term, the entry of the members, and those that were wanted.
    as_of: (u64, u64, Vec<NodeId>),
    since: Option<Instant>,
}

impl Inner {
    /// The first shard, with the voters and members that a further one should have.
    pub(crate) fn wanted(&self, shard: &Consensus) -> View {
        let mut view = self.consensus().view();
        if let Some(voters) = self.wishes().voters_of(shard) {
            view.members.retain(|id, member| voters.contains(id) || member.role != Role::Data);
            view.voters = voters.iter().copied().filter(|id| view.members.contains_key(id)).collect();
        }
        view
    }

    /// The further shards that have the members of the first one.
    pub(crate) fn following(&self) -> Vec<Consensus> {
        let wishes = self.wishes();
        self.shards.open().into_iter().filter(|shard| wishes.voters_of(shard).is_none()).collect()
    }

    /// The others, with their numbers.
    fn placed(&self) -> Vec<(u32, View)> {
        let wishes = self.wishes();
        self.shards
            .open()
            .iter()
            .filter(|shard| wishes.voters_of(shard).is_some())
            .map(|shard| (shard.shard().0, shard.view()))
            .collect()
    }

    /// The voter that leads a further shard while all are there.
    pub(crate) fn home_of(&self, shard: &Consensus) -> Option<NodeId> {
        let (wishes, mut first) = (self.wishes(), self.consensus().view());
        let Some(places) = wishes.places.as_ref().filter(|_| wishes.voters_of(shard).is_some()) else {
            return home_of(shard.shard(), &wishes.leaders(&first), first.leader);
        };
        let mut choices = vec![Vec::from_iter(first.leader)];
        for voters in &places.0 {
            first.voters.clone_from(voters);
            choices.push(wishes.leaders(&first));
        }
        let number = shard.shard().0 as usize;
        choices.truncate(wishes.shards.max(number + 1));
        homes(&choices)[number]
    }

    fn survey(&self) -> Survey {
        let actual = self
            .shards
            .open()
            .into_iter()
            .map(|shard| Some(shard.view()).filter(|view| view.leader.is_some()).map(|view| view.voters));
        let leaving =
            self.leaving.lock().expect("not poisoned").filter(|(_, since)| since.elapsed() < LEAVING_TIME.1);
        Survey {
            members: self.candidates(&self.consensus().view()),
            actual: actual.collect(),
            sizes: self.sizes.lock().expect("not poisoned").clone(),
            copies: self.replication_factor(),
            leaving: leaving.map(|(id, _)| id),
        }
    }

    /// Waits, on the leader of the first shard, until a member that is to be removed has no vote in a placed one.
    pub(crate) async fn until_unplaced(&self, id: NodeId) -> Result<(), String> {
        let began = Instant::now();
        *self.leaving.lock().expect("not poisoned") = Some((id, began));
        loop {
            let (wishes, mut needs_it) = (self.wishes(), None);
            for shard in self.shards.open() {
                let Some(planned) = wishes.voters_of(&shard) else { continue };
                let has_vote = || {
                    shard.view().voters.contains(&id)
                        || shard.voters_other_than(&shard.view().voters).is_some()
                };
                if planned.contains(&id) || !shard.is_current().await || has_vote() {
                    needs_it = Some(shard.shard().0);
                    break;
                }
            }
            match needs_it {
                None => return Ok(()),
                Some(_) if !self.consensus().view().is_leader => return Err(NOT_LEADING.to_owned()),
                Some(shard) if began.elapsed() > LEAVING_TIME.0 => {
                    return Err(format!(
                        "shard {shard} has no leader, or still needs it. Keep all nodes running, and try again"
                    ));
                }
                Some(_) => clock::sleep(LOOK).await,
            }
        }
    }
}

impl Cluster {
    /// Notes what shards take.
    pub fn set_sizes(&self, sizes: Sizes) {
        *self.inner.sizes.lock().expect("not poisoned") = sizes;
    }

    /// [`Census::failures_to_spare`] of the shard that has the fewest.
    #[must_use]
    pub fn failures_to_spare(&self, census: &Census) -> Option<usize> {
        self.inner
            .placed()
            .iter()
            .map(|(_, view)| census.with_voters(&view.voters).failures_to_spare())
            .fold(census.failures_to_spare(), Option::min)
    }

    /// The next value of [`PLACES_SETTING`](crate::PLACES_SETTING) and what it means, for the leader of the first shard to write.
    #[must_use]
    pub fn next_places(&self, spread: bool) -> Option<(String, String)> {
        let wishes = self.inner.wishes();
        let places = wishes.places.clone().unwrap_or_default();
        let (next, why) = match spread {
            true => places.next(&wishes, &self.inner.survey())?,
            false if places.0.is_empty() => return None,
            false => (Places::default(), "all nodes get all shards".to_owned()),
        };
        Some((next.setting(self.consensus().identity().cluster()), why))
    }

    /// What keeps a drained member from stopping: a copy that another one could take, or that a majority needs.
    #[must_use]
    pub fn copy_in_the_way(&self, id: NodeId) -> Option<String> {
        let (wishes, survey, census) = (self.inner.wishes(), self.inner.survey(), self.census());
        let places = wishes.places.as_ref()?;
        let stays = |voter: &&NodeId| !census.is_gone(**voter) && !wishes.drained.contains(voter);
        places.0.iter().zip(&survey.actual).enumerate().find_map(|(at, (planned, actual))| {
            let why = match actual {
                None => "has no leader",
                Some(actual) if !planned.contains(&id) && !actual.contains(&id) => return None,
                Some(actual) if planned != actual || places.step(at, &wishes, &survey).is_some() => {
                    "is being copied, or waits for its turn"
                }
                Some(actual) if actual.iter().filter(stays).count() * 2 > actual.len() => return None,
                Some(_) => {
                    "needs its copy: no other node that answers has room for it, on disk and under maxmemory"
                }
            };
            Some(format!("shard {} {why}", at + 1))
        })
    }

    /// Whether too few voters of a placed shard have room.
    pub(crate) fn lacks_room_for_copies(&self, census: &Census) -> bool {
        self.inner.placed().iter().any(|(_, view)| census.with_voters(&view.voters).is_out_of_room())
    }

    /// What an operator should know of placed shards whose voters are gone.
    pub(crate) fn warning_of_copies(&self, census: &Census) -> Option<String> {
        let short: Vec<_> = self
            .inner
            .placed()
            .into_iter()
            .map(|(number, view)| (number, census.with_voters(&view.voters)))
            .filter(|(_, census)| census.warning().is_some())
            .collect();
        let (number, worst) = short.iter().min_by_key(|(_, census)| census.failures_to_spare())?;
        let numbers: Vec<u64> = short.iter().map(|(number, _)| (*number).into()).collect();
        Some(format!("shards {} lack a copy. In shard {number}, {}", list(&numbers), worst.warning()?))
    }

    /// One step towards all members of a shard having its data, and nobody else. `None`: its members may change.
    pub(crate) async fn tend_copies(
        &self,
        shard: &Consensus,
        in_order: &mut InOrder,
    ) -> Option<Result<(), String>> {
        self.inner.wishes().places.as_ref()?;
        let (view, wanted, census) = (shard.view(), self.inner.wanted(shard), self.census());
        let as_of = (view.term, shard.members_since(), wanted.members.keys().copied().collect());
        if in_order.as_of != as_of || in_order.since.is_none_or(|since| since.elapsed() > KNOWN_TIME) {
            *in_order = InOrder {
                nodes: view.voters.iter().copied().chain([self.node_id()]).collect(),
                as_of,
                since: Some(Instant::now()),
            };
        }
        let open = census.members.values().filter(|seen| {
            !seen.is_gone && seen.member.role != Role::Witness && !in_order.nodes.contains(&seen.id)
        });
        let ask = |id| async move { Some((id, shard.holding_of(id).await?)) };
        let mut answers: Vec<_> =
            join_all(open.map(|seen| ask(seen.id))).await.into_iter().flatten().collect();
        // Those first whose clients wait: they hear nothing of the log, and are no guests yet.
        answers.sort_by_key(|(id, _)| wanted.members.contains_key(id));
        for (id, has) in answers {
            let (is_member, is_wanted) = (view.members.contains_key(&id), wanted.members.contains_key(&id));
            if has.is_loading {
                continue;
            }
            if is_member && has.is_hollow && !view.joint {
                return clock::timeout(KNOWN_TIME, shard.remove_learner(id)).await.ok();
            }
            if !is_member && is_wanted == has.is_hollow {
                return Some(self.change_copy(shard, id, has).await);
            }
            in_order.nodes.insert(id);
        }
        None
    }

    async fn change_copy(&self, shard: &Consensus, id: NodeId, has: Holding) -> Result<(), String> {
        let _turn = if has.is_hollow { Some(self.shards().turn().await) } else { None };
        let is_needless = async {
            while shard.view().is_leader
                && !self.census().is_gone(id)
                && self.inner.wanted(shard).members.contains_key(&id) == has.is_hollow
            {
                clock::sleep(LOOK).await;
            }
        };
        let is_taken = tokio::select! {
            biased;
            () = is_needless => return Ok(()),
            sent = shard.change_copy(id, has) => sent.map_err(|error| error.to_string())?,
        };
        // Consensus hears of the later term only from a member.
        if !is_taken && let Some(member) = self.view().members.remove(&id) {
            clock::timeout(KNOWN_TIME, shard.add_learner(id, member)).await.unwrap_or(Ok(()))?;
            clock::sleep(shard.timing().election.1).await;
        }
        Ok(())
    }

    /// Whether a member has applied the last change of a shard's members to a copy of its own. `None`: it does not answer.
    pub(crate) async fn has_copy(&self, shard: &Consensus, id: NodeId) -> Option<bool> {
        if self.inner.wishes().places.is_none() || id == self.node_id() || shard.view().is_witness(id) {
            return Some(true);
        }
        let has = shard.holding_of(id).await?;
        Some(!has.is_guest && !has.is_hollow && has.applied >= shard.members_since())
    }
}
