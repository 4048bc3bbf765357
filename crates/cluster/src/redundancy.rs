//! Warnings about the copies of the data. A majority of votes says little about them, because a witness votes
//! without a copy.

use quorate_replica::{NodeId, RaftView};

use crate::failure_detector::Liveness;
use crate::membership::Cluster;
use crate::placement::replicas::list;

/// The member that has the only reachable copy of a shard with a majority. Without a majority, this node may
/// be the one that is cut off.
fn only_copy(view: &RaftView, liveness: &Liveness) -> Option<NodeId> {
    liveness.with_voters(&view.voters).failures_to_spare()?;
    let mut copies = view.members.keys().filter(|id| !view.is_witness(**id) && !liveness.is_down(**id));
    let first = *copies.next()?;
    copies.next().is_none().then_some(first)
}

impl Cluster {
    /// Warns if a witness leads while a data voter is down. That voter may be the only node with the current
    /// data.
    pub(crate) fn leading_witness_warning(&self, liveness: &Liveness) -> Option<String> {
        self.groups().iter().find_map(|group| {
            let view = group.view();
            let witness = view.leader.filter(|id| view.is_witness(*id) && !liveness.is_down(*id))?;
            let absent = view.voters.iter().find(|id| !view.is_witness(**id) && liveness.is_down(**id))?;
            Some(format!(
                "no answer from voter {absent}, which may have the only current copy of shard {}: witness \
                 {witness} leads, and nothing is answered until a node with data has caught up. If this \
                 lasts, start node {absent} with its data directory. If that is lost, see QUORATE RECOVER",
                group.shard().number()
            ))
        })
    }

    /// Warns if only one copy of some shard is left.
    pub(crate) fn single_copy_warning(&self, liveness: &Liveness) -> Option<String> {
        if !self.expects_redundancy(liveness) {
            return None;
        }

        let groups = self.groups();
        let (shards, mut nodes): (Vec<u64>, Vec<NodeId>) = (0..)
            .zip(&groups)
            .filter_map(|(shard, group)| Some((shard, only_copy(&group.view(), liveness)?)))
            .unzip();
        nodes.sort_unstable();
        nodes.dedup();

        let what = match shards.len() {
            0 => return None,
            count if count == groups.len() => "the data".to_owned(),
            1 => format!("shard {}", list(&shards)),
            _ => format!("shards {}", list(&shards)),
        };
        let remedy = match liveness.members.values().any(|member| member.is_down) {
            true => "bring the other nodes back, or add a node",
            false => "add a node, or accept this with replication-factor 1",
        };
        Some(format!(
            "only one copy of {what} is left, on node {}: take a backup, and {remedy}",
            list(&nodes)
        ))
    }

    /// Whether the cluster is meant to have several copies. A node that has always been alone is not.
    fn expects_redundancy(&self, liveness: &Liveness) -> bool {
        let identity = self.consensus().identity();
        let mut ids = identity.used_ids();
        ids.sort_unstable();
        ids.dedup();

        // The restore of a single node has two IDs too, so those count only after a forced recovery.
        let had_other_members = ids.len() > 2 || !identity.timeline().lineage.continues.is_empty();
        self.inner.replication_factor() > 1 && (liveness.members.len() > 1 || had_other_members)
    }
}
