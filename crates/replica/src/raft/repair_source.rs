//! A running node's part in the repair of other nodes and of itself: it serves good copies, and records where
//! its peers are.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_env::{Env, Op, Queue, Stream};
use quorate_inject::inject;
use quorate_log::ShardId;

use super::consensus::Consensus;
use super::rpc_server::RpcServer;
use crate::codec::encode;
use crate::durable::read_if_present;
use crate::snapshot::{Pin, metadata_only};
use crate::transport::JOIN_BYTES_MAX;
use crate::transport::handshake::AuthenticatedCaller;
use crate::transport::repair::{GoodCopy, RepairRequest, read_request, respond};
use crate::types::NodeId;

/// The file with the bus addresses of the other members, one per line. A node needs it when its log or its
/// snapshot is unreadable.
const PEERS_FILE: &str = "peers";

/// The contents of [`PEERS_FILE`], unless it is missing. Blocks.
pub(crate) fn read_peers_file(env: &Env, dir: &Path) -> io::Result<Option<Bytes>> {
    let remedy = "replace the file with one that has the bus address of each other member on a line";
    read_if_present(&*env.disk, &dir.join(PEERS_FILE), JOIN_BYTES_MAX, remedy)
}

impl RpcServer {
    /// Serves a repair request. `self` is the server of shard 0.
    pub(super) async fn serve_repair(
        self: Arc<Self>,
        caller: &AuthenticatedCaller,
        mut stream: Stream,
    ) -> io::Result<()> {
        debug_assert_eq!(self.shard, ShardId(0), "only shard 0 finds the servers of all shards");

        // The pin keeps a snapshot file until it is sent.
        let (copy, _pin) = match read_request(caller, &mut stream, &self.identity).await? {
            RepairRequest::Entry { shard, index, term } => {
                (self.payload_of(ShardId(shard), index, term).await?, None)
            }
            RepairRequest::Snapshot { shard, index, is_for_witness } => match self.of_shard(shard) {
                Some(server) => server.snapshot_from(index, is_for_witness).await?.unzip(),
                None => (None, None),
            },
            RepairRequest::History { shard } => {
                (self.of_shard(shard).map(|server| server.positions_for(caller.hello.from)), None)
            }
            RepairRequest::LogAfter { shard, index, term } => match self.of_shard(shard) {
                Some(server) => (server.log_after(index, term).await?, None),
                None => (None, None),
            },
            RepairRequest::MayDiscard => (Some(self.shards_that_do_without(caller.hello.from).await), None),
        };
        respond(&self.proposer.env, &mut stream, copy).await
    }

    /// The summary with which node `id` compares its log before a repair.
    fn positions_for(&self, id: NodeId) -> GoodCopy {
        let report = if self.is_complete_half(id) {
            // Without a leader, this node's commit index may lag behind that of the caller.
            self.history.report_whole_log_to(id)
        } else {
            self.history.report_to(id)
        };
        GoodCopy::Bytes(encode(&report.positions))
    }

    /// One byte for each shard: 1 if node `id` may discard its entries of that shard. `self` is the server of
    /// shard 0.
    async fn shards_that_do_without(self: &Arc<Self>, id: NodeId) -> GoodCopy {
        let others = (1..).map_while(|number| self.shards.get(self.log.shard_id(number)));
        let servers = Vec::from_iter(std::iter::once(self.clone()).chain(others));
        let each = join_all(servers.iter().map(|server| server.can_do_without(id))).await;
        GoodCopy::Bytes(each.into_iter().map(u8::from).collect())
    }

    /// The server of a shard. `self` is that of shard 0.
    fn of_shard(self: &Arc<Self>, shard: u32) -> Option<Arc<Self>> {
        if shard == 0 { Some(self.clone()) } else { self.shards.get(ShardId(shard)) }
    }

    async fn payload_of(&self, shard: ShardId, index: u64, term: u64) -> io::Result<Option<GoodCopy>> {
        let entries =
            super::log_storage::read_records(&self.log, shard, index..index.saturating_add(1), 0).await?;
        let entry = entries.into_iter().find(|entry| (entry.index, entry.term) == (index, term));
        Ok(entry.map(|entry| GoodCopy::Bytes(entry.payload)))
    }

    /// The newest snapshot, if it covers `index`. Otherwise this requests a new one, for the caller's next
    /// attempt.
    async fn snapshot_from(&self, index: u64, is_for_witness: bool) -> io::Result<Option<(GoodCopy, Pin)>> {
        if self.identity.is_witness() || self.host_state.leader_view().is_some() {
            return Ok(None);
        }

        let covers = |id: Option<crate::types::LogId>| id.is_some_and(|id| id.index >= index);
        let Some((meta, file)) = self.snapshots.newest()?.filter(|(meta, _)| covers(meta.last_log_id)) else {
            let has_space = self.disk_space.get().is_none_or(|space| !space.is_short);
            if has_space && covers(self.raft.metrics().borrow_watched().last_applied) {
                let _stopping = self.raft.trigger().snapshot().await;
            }
            return Ok(None);
        };

        let pin = self.snapshots.pin(&file);
        let copy = if is_for_witness { GoodCopy::Bytes(metadata_only(&meta)) } else { GoodCopy::File(file) };
        Ok(Some((copy, pin)))
    }

    /// Whether this node has every committed entry of its shard, whatever the log of node `id` contains.
    async fn can_do_without(&self, id: NodeId) -> bool {
        // A witness may lead although no other data node can catch up from it. Then node `id` has the only
        // current copy.
        if self.identity.is_witness() {
            return false;
        }

        // A leader that a majority confirms has every committed entry.
        let is_complete = self.is_complete_half(id) || self.leadership.read_index().await.is_ok();
        inject!(DiscardWithoutLeader => return true);
        is_complete
    }

    /// Whether this node and `id` are the only voters, and this one has lost nothing. Every majority contains
    /// both, so there can be no leader.
    fn is_complete_half(&self, id: NodeId) -> bool {
        let metrics = self.raft.metrics();
        let voters = metrics.borrow_watched().membership_config.membership().voter_sets().clone();
        voters == [BTreeSet::from([id, self.identity.node_id()])] && self.trust.is_trusted()
    }
}

impl Consensus {
    /// Updates [`PEERS_FILE`] unless its contents are `written` already. A failure is ignored.
    pub(super) fn record_peers(&self, written: &mut Option<String>) {
        let me = self.identity.node_id();
        let members = self.own_view().members;
        // A log that is cut, or does not name this node yet, must not replace the addresses that a repair
        // needs.
        if !members.contains_key(&me) || self.trust.doubts().discarded {
            *written = None;
            return;
        }

        let others = members.iter().filter(|(id, _)| **id != me);
        let text: String = others.flat_map(|(_, member)| [&member.bus[..], "\n"]).collect();
        if written.as_ref() == Some(&text) {
            return;
        }
        *written = Some(text.clone());

        let path = self.identity.dir().join(PEERS_FILE);
        let new: Arc<Path> = path.with_extension("new").into();
        let ops = vec![
            Op::Create { path: new.to_path_buf(), len: 0 },
            Op::Write { path: new.clone(), offset: 0, bufs: vec![text.into()] },
            Op::Sync { path: new.clone() },
            Op::Close { path: new.clone() },
            Op::Rename { from: new.to_path_buf(), to: path },
            Op::SyncDir { path: self.identity.dir().to_path_buf() },
        ];
        self.env.disk.submit(Queue::Snapshot, ops, Box::new(|_| ()));
    }
}
