//! How the group of a further shard begins.
//!
//! Its *founders* are the membership that the first shard had at one moment, and that shard's log tells all nodes of them. Each
//! node puts them into its own log as entry 0 of term 0. So all logs begin alike, however late or often, nobody has voted for it,
//! and the rest is an ordinary election.

use std::io;

use openraft::EntryPayload;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_env::{Instant, clock};
use quorate_log::{Log, ShardId};

use crate::bus::{Request, Response};
use crate::consensus::Consensus;
use crate::storage::{Storage, durable, encode_entry};
use crate::types::{Entry, Membership, NodeId, log_id};
use crate::wire5;

/// For so many election timeouts only the home of a new shard campaigns.
const HEAD_START: u32 = 3;

/// The voter that leads a shard while all are there. `first`: who leads the first shard, which is led wherever it is. That node
/// gives one shard to the one whose turn it would have been, so no more than two move when it changes.
#[must_use]
pub fn home_of(shard: ShardId, voters: &[NodeId], first: Option<NodeId>) -> Option<NodeId> {
    let mut voters = voters.to_vec();
    voters.sort_unstable();
    let number = shard.0 as usize;
    let is_given = first.is_some() && voters.get(number).copied() == first;
    voters.get(if is_given { 0 } else { number.checked_rem(voters.len())? }).copied()
}

/// The membership in the founders of a shard, unless they are of another cluster: the one that this was restored or recovered from.
/// Numbers of nodes mean others here, who would elect each other beside the shard that exists.
fn membership_in(founders: &[u8], cluster: u64) -> io::Result<Option<Membership>> {
    founders.strip_prefix(&cluster.to_le_bytes()).map(wire5::decode).transpose()
}

fn encode_founders(cluster: u64, membership: &Membership) -> Vec<u8> {
    [&cluster.to_le_bytes()[..], &wire5::encode(membership)].concat()
}

/// Begins the log of a further shard, if that has nothing; whether it did. The entry is on disk before the node does anything for the
/// shard: who lacks it has promised nothing there.
pub(crate) async fn begin_log(log: &Log, shard: ShardId, membership: Membership) -> io::Result<bool> {
    let state = log.state(shard);
    if state.last.or(state.purged).is_some() {
        return Ok(false);
    }
    let entry = Entry { log_id: log_id(0, 0), payload: EntryPayload::Membership(membership) };
    durable(|done| Storage::new(log.clone(), shard).append_synced(vec![encode_entry(&entry)], done)).await?;
    Ok(true)
}

impl Consensus {
    /// The present members of this group and who of them votes, for another group to begin with.
    #[must_use]
    pub fn founders(&self) -> Vec<u8> {
        encode_founders(self.identity.cluster(), &self.membership())
    }

    fn membership(&self) -> Membership {
        self.raft.metrics().borrow_watched().membership_config.membership().clone()
    }

    /// [Begins](begin_log) the log of a further shard with its founders, if that is for this node to do.
    pub(crate) async fn found_log(&self, shard: ShardId, founders: &[u8]) -> io::Result<bool> {
        let named = membership_in(founders, self.identity.cluster()).map_err(|error| {
            io::Error::new(error.kind(), format!("the founders of shard {} cannot be read: {error}", shard.0))
        })?;
        // What the former cluster has only planned, the node begins that was made of it: nobody else votes before all shards are there.
        let is_heir = |own: &Membership| own.voter_ids().eq([self.identity.node_id()]);
        let Some(membership) = named.or_else(|| Some(self.membership()).filter(is_heir)) else {
            return Ok(false);
        };
        begin_log(&self.log, shard, membership).await
    }

    /// Gives the home of a new shard a head start. It asks before it campaigns: the shard may be new only to this node.
    pub(crate) async fn let_home_lead(&self, first: &Self) {
        while self.may_have_begun_elsewhere(first).await {
            clock::sleep(self.timing.election.0).await;
        }
        let end = Instant::now() + self.timing.election.1 * HEAD_START;
        while Instant::now() < end {
            let view = self.view();
            if view.term > 0 || !view.voters.contains(&self.identity.node_id()) {
                return;
            }
            if home_of(self.shard(), &view.voters, first.view().leader) == Some(self.identity.node_id()) {
                let _ = self.raft.trigger().elect(true).await;
            }
            clock::sleep(self.timing.heartbeat).await;
        }
    }

    /// An only founder needs nobody's vote. If others vote in the first shard by now, its folder may be from before a beginning that they
    /// remember: all of them must say that they know of none.
    async fn may_have_begun_elsewhere(&self, first: &Self) -> bool {
        let me = self.identity.node_id();
        if self.view().voters != [me] {
            return false;
        }
        for id in first.view().voters.into_iter().filter(|id| *id != me) {
            let answer = self.call(id, Request::Standing, self.timing.write_timeout).await;
            if !matches!(answer, Ok(Response::Standing(standing)) if standing.term == 0) {
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn founders_count_in_their_own_cluster_only() {
        let membership = Membership::from(std::collections::BTreeMap::from([(2, crate::Member::default())]));
        let founders = encode_founders(7, &membership);
        assert_eq!(membership_in(&founders, 7).unwrap(), Some(membership));
        assert_eq!(membership_in(&founders, 9).unwrap(), None);
        assert!(membership_in(&founders[..10], 7).is_err());
    }

    #[test]
    fn leaders_are_spread_evenly_whoever_leads_the_first_shard() {
        let voters = [7, 2, 5];
        for (first, count) in voters.into_iter().flat_map(|first| (1..9).map(move |count| (first, count))) {
            let homes = (1..count).filter_map(|shard| home_of(ShardId(shard), &voters, Some(first)));
            let leaders: Vec<_> = homes.chain([first]).collect();
            let led = voters.map(|id| leaders.iter().filter(|leader| **leader == id).count() as u32);
            assert!(led.iter().all(|n| (count / 3..=count.div_ceil(3)).contains(n)), "{leaders:?}");
        }
        assert_eq!(home_of(ShardId(3), &[], None), None);
    }
}
