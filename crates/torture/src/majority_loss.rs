//! The fault `majority-loss`: voters are lost for good, and `QUORATE RECOVER ACCEPT-LOSS` continues without
//! them.
//!
//! A minority is lost first. Every later commit needs all remaining voters, so each of them has every
//! acknowledged write once all logs have committed something. Then one more voter is lost. No write may be
//! missing afterwards.

use std::fmt;
use std::time::Duration;

use crate::target::Machines;

#[derive(Debug)]
pub(crate) struct MajorityLoss {
    /// The nodes to lose. The last one is lost after the others.
    nodes: Vec<u64>,
    /// Whether all of them are lost.
    is_complete: bool,
    /// A surviving node, which runs the commands.
    through: u64,
    pub(crate) since: Duration,
}

impl MajorityLoss {
    /// Kills a minority of the voters of the shard that `pick` chooses. Returns `None` if the shard has fewer
    /// than 3 voters.
    pub(crate) fn begin(
        machines: &mut dyn Machines,
        asked: u64,
        pick: u64,
        since: Duration,
    ) -> anyhow::Result<Option<Self>> {
        let mut nodes = machines.voters(asked, pick);
        fastrand::Rng::with_seed(pick).shuffle(&mut nodes);
        let (minority, Some(through), 2..) = (nodes.len().saturating_sub(1) / 2, nodes.pop(), nodes.len())
        else {
            return Ok(None);
        };
        nodes.truncate(minority + 1);
        nodes[..minority].iter().try_for_each(|id| machines.kill(*id))?;
        Ok(Some(Self { nodes, is_complete: false, through, since }))
    }

    /// Takes the next step. Returns the lost nodes once the cluster has removed them.
    pub(crate) fn step(&mut self, machines: &mut dyn Machines) -> anyhow::Result<Option<Vec<u64>>> {
        if self.is_complete {
            return Ok(machines.accept_loss(self.through, &self.nodes).then(|| self.nodes.clone()));
        }
        if let Some(last) = self.nodes.last().filter(|_| machines.commit_everywhere(self.through)) {
            machines.kill(*last)?;
            self.is_complete = true;
        }
        Ok(None)
    }
}

impl fmt::Display for MajorityLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "nodes {:?} lost, and QUORATE RECOVER run on node {}", self.nodes, self.through)
    }
}
