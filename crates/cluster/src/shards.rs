//! The further shards of a node. Each is a consensus group of its own, and every member of the cluster has all of them: who
//! belongs to a group, and who votes in it, follows the first shard. Leaders are spread over the voters.

use std::io;
use std::sync::Mutex;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_log::ShardId;
use quorate_replica::{Consensus, Feed, NodeId, View, home_of};

use crate::membership::Cluster;

/// How often the leader of a shard looks whether it has the members that the first shard has.
const LOOK: Duration = Duration::from_millis(250);
/// A learner that is this many entries behind has caught up: it gets the rest while the change commits.
const CAUGHT_UP_ENTRIES: u64 = 200;
/// Leadership returns to where it belongs when that node has been there for so long: one that is about to stop has just given it
/// away.
const SETTLED: Duration = Duration::from_secs(3);

/// Those that are open, without the first.
#[derive(Default)]
pub(crate) struct Shards(Mutex<Vec<Consensus>>);

impl Cluster {
    /// The consensus of all shards that are open here, the first one in front.
    #[must_use]
    pub fn groups(&self) -> Vec<Consensus> {
        let others = self.shards().0.lock().expect("not poisoned").clone();
        std::iter::once(self.consensus().clone()).chain(others).collect()
    }

    /// Whom a shard begins with that is born now: the members of the first one, and who of them votes.
    #[must_use]
    pub fn founders(&self) -> Vec<u8> {
        self.consensus().founders()
    }

    /// Opens the next shard of this node. `founders`: what [`Self::founders`] gave once, the same on all nodes and at each start. They
    /// count only while the log has nothing of the shard; with none, this node waits for a leader to send it.
    pub async fn open_shard(&self, number: u32, founders: &[u8]) -> io::Result<(Consensus, Feed)> {
        let first = self.consensus();
        let identity = first.identity();
        let dir = identity.folder().join("shards").join(number.to_string()).join("snapshots");
        let (consensus, feed) = first.start_shard(ShardId(number), dir, founders, self.handler()).await?;
        self.shards().0.lock().expect("not poisoned").push(consensus.clone());
        tokio::spawn(tend(first.clone(), consensus.clone()));
        Ok((consensus, feed))
    }
}

/// Sees to it that a shard has the members of the first one, and that it is led where it belongs, for as long as the node runs.
async fn tend(first: Consensus, shard: Consensus) {
    let (mut said, mut settled) = (String::new(), None);
    while shard.until_leading().await {
        if shard.level() < first.level() {
            shard.raise(first.level()).await;
        }
        clock::sleep(LOOK).await;
        let view = shard.view();
        if !view.is_leader {
            settled = None;
            continue;
        }
        let why = follow(&first.view(), &view, &shard).await.err().unwrap_or_default();
        if !why.is_empty() && why != said {
            tracing::warn!(shard = shard.shard().0, "cannot change the members: {why}");
        }
        said = why;
        hand_back(&first, &shard, &mut settled).await;
    }
}

/// One change towards what the first shard has.
async fn follow(wanted: &View, view: &View, shard: &Consensus) -> Result<(), String> {
    if view.joint {
        return shard.finish_change().await;
    }
    if wanted.joint || wanted.members.is_empty() {
        return Ok(());
    }
    for (id, member) in &wanted.members {
        match view.members.get(id) {
            Some(known) if known == member => {}
            Some(_) => return shard.set_member(*id, member.clone()).await,
            None => return shard.add_learner(*id, member.clone()).await,
        }
    }
    let me = shard.identity().node_id();
    let has_caught_up = |id: &NodeId| {
        *id == me || view.matched.get(id).is_some_and(|matched| matched + CAUGHT_UP_ENTRIES >= view.last)
    };
    if view.voters != wanted.voters {
        let new = wanted.voters.iter().filter(|id| !view.voters.contains(id));
        let there = wanted.voters.iter().filter(|id| has_caught_up(id)).count();
        if !new.clone().all(has_caught_up) || there * 2 <= wanted.voters.len() {
            return Ok(());
        }
        return shard.set_voters(wanted.voters.clone()).await;
    }
    match view.members.keys().find(|id| !wanted.members.contains_key(id)) {
        Some(id) => shard.remove_learner(*id).await,
        None => Ok(()),
    }
}

/// Hands leadership to where it belongs. `settled`: since when that node has had nearly the whole log.
async fn hand_back(first: &Consensus, shard: &Consensus, settled: &mut Option<(NodeId, Instant)>) {
    let view = shard.view();
    let home = home_of(shard.shard(), &view.voters, first.view().leader)
        .filter(|id| *id != shard.identity().node_id());
    let is_there = |id: &NodeId| {
        view.matched.get(id).is_some_and(|matched| matched + CAUGHT_UP_ENTRIES >= view.last)
            && shard.has_heard(*id, LOOK * 2)
    };
    let Some(home) = home.filter(|id| !view.joint && is_there(id)) else {
        *settled = None;
        return;
    };
    let since = match *settled {
        Some((id, since)) if id == home => since,
        _ => settled.insert((home, Instant::now())).1,
    };
    if since.elapsed() >= SETTLED {
        *settled = None;
        if let Err(why) = shard.transfer(home).await {
            tracing::debug!(shard = shard.shard().0, home, "leadership stays: {why}");
        }
    }
}
