//! Which of two nodes with different histories stops.
//!
//! Either history may have acknowledged writes, and the node that stops keeps its own. So these rules do not
//! decide about data. They make sure that one writer remains, and that a returning node cannot stop a
//! majority which serves.

use crate::transport::history::QuorumState;

/// Whether a node stops if its committed entries conflict with those of the `other` node from the index
/// `fork` on.
pub(super) fn yields_to(own: QuorumState, other: QuorumState, fork: u64) -> bool {
    // A copy can serve beside the cluster only with a membership that the cluster has replaced since.
    // If both have changed theirs, the indexes say nothing about their age, and only break a tie.
    let rank = |it: QuorumState| (it.membership_index.min(fork), !it.has_one_voter, it.membership_index);
    let has_older_membership = rank(own) < rank(other);

    match (own.is_serving, other.is_serving) {
        (true, true) => has_older_membership,
        // No other node has confirmed the history of a single voter.
        (true, false) => own.has_one_voter && has_older_membership,
        (false, true) => !yields_to(other, own, fork),
        // Neither votes for the other. The remaining voters decide, or else the operator.
        (false, false) => false,
    }
}

/// Whether a node stops if the `other` node knows a run that its data directory lacks. `has_served` means
/// since the rollback.
///
/// If a majority was rolled back together and has served since, the other node is the one that cannot
/// continue.
pub(super) fn older_copy_yields_to(own: QuorumState, has_served: bool, other: QuorumState) -> bool {
    !has_served || own.has_one_voter || other.is_serving
}

#[cfg(test)]
mod tests {
    use super::*;

    fn states() -> impl Iterator<Item = QuorumState> {
        (0..8).map(|n| QuorumState {
            is_serving: n & 1 != 0,
            has_one_voter: n & 2 != 0,
            membership_index: n >> 2,
        })
    }

    #[test]
    fn a_conflict_never_stops_both_nodes_and_leaves_one_writer() {
        for (a, b) in states().flat_map(|a| states().map(move |b| (a, b))) {
            let stopped = u8::from(yields_to(a, b, 1)) + u8::from(yields_to(b, a, 1));
            // One membership has one majority, so one of two such nodes is about to stop serving.
            let is_undecided = a.is_serving == b.is_serving && (!a.is_serving || a == b);
            assert_eq!(stopped, u8::from(!is_undecided), "{a:?} {b:?}");
        }
    }

    #[test]
    fn a_single_voter_gains_nothing_by_changing_its_membership() {
        let cluster = QuorumState { is_serving: true, has_one_voter: false, membership_index: 106 };
        let copy = QuorumState { is_serving: true, has_one_voter: true, membership_index: 120 };
        assert!(yields_to(copy, cluster, 101) && !yields_to(cluster, copy, 101));
    }

    #[test]
    fn a_node_without_a_leader_stops_no_serving_majority() {
        let majority = QuorumState { is_serving: true, has_one_voter: false, membership_index: 0 };
        for other in states().filter(|other| !other.is_serving) {
            assert!(!yields_to(majority, other, 1) && !older_copy_yields_to(majority, true, other));
        }
    }
}
