//! Bootstraps the Raft group of a shard other than shard 0.
//!
//! The *founders* of a shard are the membership that shard 0 had at some moment. The log of shard 0
//! distributes them to all nodes, and each node writes them to the new shard's log as entry 0 of term 0. So
//! all logs start identically without a vote, however late or often a node does this. An ordinary election
//! follows.

use std::io;

use openraft::EntryPayload;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_env::{Instant, clock};
use quorate_inject::inject;
use quorate_log::{Log, ShardId};

use super::consensus::Consensus;
use super::log_storage::LogStorage;
use crate::codec::{decode_vote, encode_entry, v5};
use crate::durable::durable;
use crate::transport::messages::{Request, Response};
use crate::types::{Entry, Membership, NodeId, log_id};

/// For this many election timeouts, only the preferred leader of a new shard campaigns.
const HEAD_START: u32 = 3;

/// The preferred leader of a shard while all voters are up. `first` is the leader of shard 0, which has no
/// preference. That node swaps one shard with the voter that would have led shard 0, so at most two shards
/// move when it changes.
#[must_use]
pub fn preferred_leader(shard: ShardId, voters: &[NodeId], first: Option<NodeId>) -> Option<NodeId> {
    let mut voters = voters.to_vec();
    voters.sort_unstable();
    let number = shard.number() as usize;
    let is_swapped = first.is_some() && voters.get(number).copied() == first;
    let position = if is_swapped { 0 } else { number.checked_rem(voters.len())? };
    voters.get(position).copied()
}

/// Decodes a shard's founders. Returns `None` if they belong to the cluster that this one was restored or
/// recovered from. Their node IDs mean other nodes here, which would form a second Raft group for the shard.
fn membership_in(founders: &[u8], cluster: u64) -> io::Result<Option<Membership>> {
    founders.strip_prefix(&cluster.to_le_bytes()).map(v5::decode).transpose()
}

fn encode_founders(cluster: u64, membership: &Membership) -> Vec<u8> {
    [&cluster.to_le_bytes()[..], &v5::encode(membership)].concat()
}

/// Writes the initial membership to a shard's log if that is empty, and returns whether it did. The entry is
/// durable before the node does anything in the shard, so a node without the entry has promised nothing
/// there.
pub(crate) async fn init_log(log: &Log, shard: ShardId, membership: Membership) -> io::Result<bool> {
    let state = log.state(shard);
    if state.last.or(state.purged).is_some() {
        return Ok(false);
    }

    let entry = Entry { log_id: log_id(0, 0), payload: EntryPayload::Membership(membership) };
    let storage = LogStorage::new(log.clone(), shard);
    durable(|done| storage.append_synced(vec![(encode_entry(&entry), None)], done)).await?;
    Ok(true)
}

impl Consensus {
    /// Encodes the current membership of this Raft group as the founders of a new one.
    #[must_use]
    pub fn founders(&self) -> Vec<u8> {
        encode_founders(self.identity.cluster(), &self.membership())
    }

    fn membership(&self) -> Membership {
        self.raft.metrics().borrow_watched().membership_config.membership().clone()
    }

    /// Initializes the log of a shard with its founders, if this node should. Returns whether it did.
    pub(crate) async fn bootstrap_log(&self, shard: ShardId, founders: &[u8]) -> io::Result<bool> {
        let named = membership_in(founders, self.identity.cluster()).map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("the initial membership of shard {} cannot be decoded: {error}", shard.number()),
            )
        })?;

        // A shard that the former cluster had only planned is created by the restored node. It is the only
        // voter until all shards exist.
        let is_restored_node = |own: &Membership| own.voter_ids().eq([self.identity.node_id()]);
        let Some(membership) = named.or_else(|| Some(self.membership()).filter(is_restored_node)) else {
            return Ok(false);
        };
        init_log(&self.log, shard, membership).await
    }

    /// Whether this node is the single founder of a shard, and has neither campaigned there nor received an
    /// entry.
    pub(crate) fn is_founder_before_election(&self, shard: ShardId, founders: &[u8]) -> bool {
        inject!(RestartedFounderElectsAlone => return false);

        let me = self.identity.node_id();
        let named = membership_in(founders, self.identity.cluster()).ok().flatten();
        let vote = self.log.vote(shard).and_then(|bytes| decode_vote(&bytes).ok());

        let is_single_founder = named.is_some_and(|membership| membership.voter_ids().eq([me]));
        let has_campaigned = vote.is_some_and(|vote| vote.leader_id.voted_for == me);
        is_single_founder && self.log.state(shard).last == Some((0, 0)) && !has_campaigned
    }

    /// Gives the preferred leader of a new shard a head start. It uses a pre-vote, because the shard may be
    /// new only to this node.
    pub(crate) async fn favor_preferred_leader(&self, first: &Self) {
        debug_assert!(first.identity.is_shard_zero(), "the preference follows from the leader of shard 0");
        let (election_min, election_max) = self.timing.election;

        let mut reported = None;
        while let Some(node) = self.unconfirmed_voter(first).await {
            if reported.replace(node) != Some(node) {
                tracing::warn!(
                    "this node does not start a new log alone until node {node} confirms that it has not run \
                     yet"
                );
            }
            clock::sleep(election_min).await;
        }

        let me = self.identity.node_id();
        let end = Instant::now() + election_max * HEAD_START;
        while Instant::now() < end {
            let view = self.view();
            let has_started = view.term > 0;
            if has_started || !view.voters.contains(&me) || !self.may_trigger_election() {
                return;
            }

            if preferred_leader(self.shard(), &view.voters, first.view().leader) == Some(me) {
                let _ = self.raft.trigger().elect(true).await;
            }
            clock::sleep(self.timing.heartbeat).await;
        }
    }

    /// Whether this node's log is trusted. A triggered election ignores that elections are disabled.
    fn may_trigger_election(&self) -> bool {
        inject!(DistrustedFounderCampaigns => return true);
        self.trust.is_trusted() && !self.identity.is_distrusted()
    }

    /// A voter of shard 0 that may know this shard to be running without this node.
    ///
    /// A single founder needs no other vote. If shard 0 has other voters by now, this data directory may
    /// predate a start of the shard that they remember. So all of them must confirm that they know of none.
    async fn unconfirmed_voter(&self, first: &Self) -> Option<NodeId> {
        let me = self.identity.node_id();
        if self.view().voters != [me] {
            return None;
        }

        for id in first.view().voters.into_iter().filter(|id| *id != me) {
            let answer = self.call(id, Request::LogStatus, self.timing.write_timeout).await;
            if !matches!(answer, Ok(Response::LogStatus(status)) if status.term == 0) {
                return Some(id);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn founders_count_in_their_own_cluster_only() {
        let membership = Membership::of_voters([(2, crate::types::Member::default())].into());
        let founders = encode_founders(7, &membership);
        assert_eq!(membership_in(&founders, 7).unwrap(), Some(membership));
        assert_eq!(membership_in(&founders, 9).unwrap(), None);
        assert!(membership_in(&founders[..10], 7).is_err());
    }

    #[test]
    fn leaders_are_spread_evenly_for_any_leader_of_shard_zero() {
        let voters = [7, 2, 5];
        for (first, count) in voters.into_iter().flat_map(|first| (1..9).map(move |count| (first, count))) {
            let homes = (1..count).filter_map(|shard| preferred_leader(ShardId(shard), &voters, Some(first)));
            let leaders: Vec<_> = homes.chain([first]).collect();
            let led = voters.map(|id| leaders.iter().filter(|leader| **leader == id).count() as u32);
            assert!(led.iter().all(|n| (count / 3..=count.div_ceil(3)).contains(n)), "{leaders:?}");
        }
        assert_eq!(preferred_leader(ShardId(3), &[], None), None);
    }
}
