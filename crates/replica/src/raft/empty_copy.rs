//! Gives a node a copy without keys of a shard whose copies are all lost (R200).
//!
//! The copy arrives as a snapshot, as if a lost leader had sent it. Its voters are lost nodes, so it cannot
//! elect a leader. It is then the most recent surviving copy, from which a [forced
//! membership](super::forced_membership) continues, also after a crash.

use std::collections::BTreeMap;
use std::io;

use quorate_keyspace::Keyspace;

use super::consensus::Consensus;
use super::forced_membership::SurvivingCopy;
use crate::snapshot::{Snapshot, file_of};
use crate::types::{Member, Membership, NodeId, SnapshotMeta, StoredMembership, Vote, log_id};

impl Consensus {
    /// Installs `state` on this node, after every entry that the `survivors` have heard of. The replica loads
    /// it asynchronously.
    pub async fn install_empty_copy(
        &self,
        mut state: Keyspace,
        survivors: &[SurvivingCopy],
        lost_voters: BTreeMap<NodeId, Member>,
    ) -> io::Result<()> {
        let sender =
            *lost_voters.keys().next().ok_or_else(|| io::Error::other("no node is named as lost"))?;

        // Two nodes that do this at the same time have different states, which must not get the same log ID.
        let term = survivors.iter().map(|copy| copy.term).max().unwrap_or(0) + self.identity.node_id();
        let index = survivors.iter().map(|copy| copy.seen).max().unwrap_or(0) + 1;
        state.skip_entry((index, term), 0, 0);

        let last_log_id = Some(log_id(term, index));
        let last_membership = StoredMembership::new(last_log_id, Membership::of_voters(lost_voters));
        let meta = SnapshotMeta { last_log_id, last_membership };

        let (mut writer, _) = self.snapshots.receive(&meta);
        writer.write(file_of(&meta, &state.into_snapshot())).await?;
        let snapshot = Snapshot { meta, snapshot: writer.finish().await? };

        let vote = Vote::new_committed(term, sender);
        if self.raft.install_full_snapshot(vote, snapshot).await.map_err(io::Error::other)?.vote != vote {
            return Err(io::Error::other("its term has changed meanwhile"));
        }
        Ok(())
    }
}
