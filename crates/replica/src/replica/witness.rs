//! The replica of a witness (R50). It executes and proposes nothing. It fetches settings and users from other
//! nodes, and purges only entries that the data voters have.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::clock;
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::Keyspace;

use super::Replica;
use crate::raft::consensus::RaftView;
use crate::transport::messages::{Request, Response};
use crate::types::NodeId;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

fn data_voters(view: &RaftView) -> impl Iterator<Item = NodeId> {
    view.voters.iter().copied().filter(|id| !view.is_witness(*id))
}

impl Replica {
    /// Runs alongside the event loop. Returns only with an error that must stop the node.
    pub(super) async fn run_witness(self) -> io::Result<()> {
        loop {
            let view = self.consensus().view();
            if self.consensus().identity.is_shard_zero() {
                join_all(data_voters(&view).map(|id| self.fetch_metadata(id)))
                    .await
                    .into_iter()
                    .collect::<io::Result<()>>()?;
            }
            let covered = self.shared.inner.borrow().growth.covered;
            if covered > view.purged {
                self.consensus().purge(covered.min(self.purgeable_index(&view).await));
            }
            clock::sleep(POLL_INTERVAL).await;
        }
    }

    async fn fetch_metadata(&self, id: NodeId) -> io::Result<()> {
        let (consensus, known) = (self.consensus(), &self.shared.metadata_index);
        let answer = consensus
            .call(id, Request::Metadata(known.get()), consensus.request_timeout(id, REQUEST_TIMEOUT))
            .await;
        let Ok(Response::Metadata(index, snapshot)) = answer else { return Ok(()) };
        if let Some(snapshot) = snapshot.filter(|_| index > known.get()) {
            let state = Keyspace::from_snapshot(&snapshot).map_err(io::Error::other)?;
            let mut inner = self.shared.inner.borrow_mut();
            inner.keyspace.exclusive().install_metadata(state.shard_metadata());
            inner.report_metadata_changes()?;
        }
        known.set(known.get().max(index));
        Ok(())
    }

    /// The last index that all data voters have on disk. If the witness is out of space, the last index that
    /// any of them has.
    async fn purgeable_index(&self, view: &RaftView) -> u64 {
        let consensus = self.consensus();
        let has = async |id| {
            let applied = consensus.probe(id).await.ok()?.applied;
            Some(
                applied
                    .min(consensus.sync_on(id, consensus.request_timeout(id, REQUEST_TIMEOUT)).await.ok()?),
            )
        };
        let have = join_all(data_voters(view).map(has)).await.into_iter();
        let is_full = consensus.log.stats().bytes_on_disk
            > self.shared.inner.borrow().options.follower_log_max
            || consensus.disk_space().is_some_and(|room| room.is_short);
        let upto = if is_full || is_injected(Bug::WitnessCompactsEarly) { have.max() } else { have.min() };
        upto.flatten().unwrap_or(0)
    }
}
