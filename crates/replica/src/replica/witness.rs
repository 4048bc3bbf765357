//! The replica of a witness (R50). It executes and proposes nothing. It fetches settings and users from other
//! nodes, and purges only entries that a data voter has.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::clock;
use quorate_inject::inject;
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
                for fetched in join_all(data_voters(&view).map(|id| self.fetch_metadata(id))).await {
                    fetched?;
                }
            }

            let covered = self.shared.inner.borrow().growth.covered;
            if covered > view.purged {
                self.consensus().purge(covered.min(self.purgeable_index(&view).await));
            }

            clock::sleep(POLL_INTERVAL).await;
        }
    }

    /// Installs the settings and users of node `id`, if they are newer than this witness's.
    async fn fetch_metadata(&self, id: NodeId) -> io::Result<()> {
        let consensus = self.consensus();
        let known = &self.shared.metadata_index;
        let limit = consensus.request_timeout(id, REQUEST_TIMEOUT);
        let answer = consensus.call(id, Request::Metadata(known.get()), limit).await;
        let Ok(Response::Metadata(index, snapshot)) = answer else { return Ok(()) };

        // Another node may have responded meanwhile.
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
        let durable = join_all(data_voters(view).map(|id| self.durable_index_of(id))).await;

        // A voter that does not respond counts as having nothing.
        let indexes = durable.into_iter().map(|index| index.unwrap_or(0));
        inject!(WitnessCompactsEarly => return indexes.max().unwrap_or(0));

        let upto = if self.is_out_of_log_space() { indexes.max() } else { indexes.min() };
        upto.unwrap_or(0)
    }

    /// Records whether all logs of this node have the same voters.
    pub fn set_logs_share_voters(&self, share_voters: bool) {
        self.shared.logs_share_voters.set(share_voters);
    }

    /// Whether the witness must stop retaining this log for a data voter that lags.
    fn is_out_of_log_space(&self) -> bool {
        let consensus = self.consensus();
        let room = consensus.disk_space();

        let on_disk = consensus.log.stats().bytes_on_disk;

        // A voter has not missed the entries of other groups, but its own entries pin their segments. Those
        // may take half of the space above `disk-free-min`, at which all groups would refuse writes. The
        // value 1 disables that parameter.
        let has_room =
            room.is_some_and(|room| room.least > 1 && on_disk < room.free.saturating_sub(room.least));
        let bytes = if has_room && !self.shared.logs_share_voters.get() {
            consensus.log.state(consensus.shard()).bytes
        } else {
            on_disk
        };
        bytes > self.shared.inner.borrow().options.follower_log_max || room.is_some_and(|room| room.is_short)
    }

    /// The last index that node `id` has both applied and fsynced. `None` if it does not respond.
    async fn durable_index_of(&self, id: NodeId) -> Option<u64> {
        let consensus = self.consensus();
        let applied = consensus.probe(id).await.ok()?.applied;
        let synced = consensus.sync_on(id, consensus.request_timeout(id, REQUEST_TIMEOUT)).await.ok()?;
        Some(applied.min(synced))
    }
}
