//! `QUORATE REGION WAIT`: confirms that a write survives a takeover, because a majority of the standby's data
//! nodes has it on disk (R153).

use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{Instant, clock};
use quorate_inject::inject;
use quorate_replica::{NodeId, RegionRequest};

use super::monitor::REPORT_TIMEOUT;
use super::{data_nodes, standby_name};
use crate::membership::{Cluster, Inner};

/// How long the leader holds a request of QUORATE REGION WAIT, and how often it checks meanwhile.
const WAIT_TIMEOUT: Duration = Duration::from_millis(500);
const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How many of the standby's data nodes must have an entry, so that every takeover includes one of them.
fn holders_needed(nodes: &[NodeId]) -> usize {
    inject!(RegionWaitCountsOneNode => return 1);
    nodes.len() / 2 + 1
}

impl Cluster {
    /// Waits briefly until a majority of the standby region's data nodes has an entry on disk. Returns
    /// whether it has.
    pub async fn is_stored_by_standby(&self, index: u64) -> bool {
        matches!(self.ask_leader(RegionRequest::WaitFor(index), REPORT_TIMEOUT).await, Ok(()))
    }
}

impl Inner {
    /// On the leader: waits briefly until a majority of the standby's data nodes has the entry `index` on
    /// disk.
    pub(super) async fn wait_for_standby(&self, index: u64) -> Result<(), String> {
        let consensus = self.consensus();
        let began = Instant::now();
        loop {
            let view = consensus.view();
            let standby = standby_name(&view).ok_or("there is no standby region")?;
            let nodes = data_nodes(&view, standby);

            // A takeover could prefer another log to one that ends in an earlier term.
            let has_entry = |id: &NodeId| {
                let matched = view.matched.get(id).copied().unwrap_or(0);
                matched >= index && consensus.log().term_of(consensus.shard(), matched) == Some(view.term)
            };
            let holders: Vec<NodeId> = nodes.iter().copied().filter(has_entry).collect();
            let needed = holders_needed(&nodes);
            if holders.len() >= needed {
                return self.sync_standby(&holders, needed).await;
            }

            if began.elapsed() > WAIT_TIMEOUT {
                return Err("the standby region has not stored the entry yet".to_owned());
            }
            clock::sleep(WAIT_POLL_INTERVAL).await;
        }
    }

    /// Makes `needed` of these nodes fsync their logs. Only under `everysec` does a node acknowledge an entry
    /// before that.
    async fn sync_standby(&self, nodes: &[NodeId], needed: usize) -> Result<(), String> {
        inject!(RegionWaitSkipsFsync => return Ok(()));
        if !self.is_everysec() {
            return Ok(());
        }

        let answers = join_all(nodes.iter().map(|id| self.consensus().sync_on(*id, REPORT_TIMEOUT))).await;
        let synced = answers.iter().flatten().count();
        if synced < needed {
            return Err("the standby region has not fsynced the entry".to_owned());
        }
        Ok(())
    }
}
