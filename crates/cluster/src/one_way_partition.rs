//! Detects that the other voters cannot call this node, although they answer its calls. A firewall on its bus
//! port has that effect.
//!
//! Raft keeps such a leader, because its heartbeats are acknowledged. No other node could read from it or
//! forward a write to it. The node therefore warns, and gives up its leaderships.

use std::time::Duration;

use quorate_env::Instant;
use quorate_inject::inject;

use crate::health::NodeFault;
use crate::membership::Cluster;

/// A member that can call this node does so more often: it probes all members, and reads from its leader.
pub(crate) const CALL_GAP_MAX: Duration = Duration::from_secs(3);
/// After a partition, the two directions do not recover at the same moment.
const CONFIRM_TIME: Duration = Duration::from_secs(3);

const FAULT: NodeFault = NodeFault {
    topic: "one-way partition",
    warning: "the other voters answer this node, but do not reach it: check the firewall of its bus port, \
         and its announced address",
    resolved: "the other voters reach this node again",
};

impl Cluster {
    /// Updates the warning, and the willingness of this node to lead. `since` is when the condition began.
    pub(crate) fn check_incoming_calls(&self, since: &mut Option<Instant>) {
        inject!(UnreachableNodeKeepsLeading => return);

        let (consensus, liveness) = (self.consensus(), self.liveness());
        let voters = consensus.view().voters;
        let only_answers = |id: &&u64| {
            **id != self.node_id() && liveness.is_up(**id) && consensus.uncalled_for(**id) > CALL_GAP_MAX
        };
        // A successor needs their votes, because it cannot ask for that of this node.
        let are_majority = 2 * voters.iter().filter(only_answers).count() > voters.len();
        *since = are_majority.then(|| since.unwrap_or_else(Instant::now));

        let is_unreachable = since.is_some_and(|since| since.elapsed() > CONFIRM_TIME);
        self.health().set_unreachable(is_unreachable);
        self.report_fault(&FAULT, is_unreachable);
    }
}
