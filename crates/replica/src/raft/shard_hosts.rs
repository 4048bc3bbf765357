//! The Raft side of replica placement: adds and drops a node's copy of a shard.
//!
//! Every node keeps a vote and a log for every shard. A node that is not a member of the Raft group is sent a
//! metadata-only snapshot, which replaces its data. Before it becomes a member again, it is sent a full
//! snapshot. Both come from a leader and have a log index, so the later one wins.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use quorate_env::{Instant, clock};

use super::Raft;
use super::consensus::{Consensus, NOT_LEADING, RaftView};
use super::network::{SnapshotContents, send_snapshot};
use crate::durable::durable;
use crate::transport::messages::{CopyStatus, Request, Response};
use crate::transport::{Class, Pipe};
use crate::types::{LogId, NodeId, SnapshotMeta, Vote};

const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a non-hosting node waits for a node to confirm that it is the leader.
const FIND_LEADER_TIMEOUT: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The hosting state of a shard, shared by the replica and the Raft side.
#[derive(Default)]
pub(crate) struct HostState(Mutex<HostStateInner>);

#[derive(Default)]
struct HostStateInner {
    status: CopyStatus,
    /// On a non-hosting node: the Raft state that the leader last reported.
    leader_view: Option<RaftView>,
    /// When this node last heard from each non-hosting node.
    non_hosts: BTreeMap<NodeId, Instant>,
}

impl HostState {
    fn lock(&self) -> MutexGuard<'_, HostStateInner> {
        self.0.lock().expect("not poisoned")
    }

    pub(crate) fn set_status(&self, status: CopyStatus) {
        self.lock().status = status;
    }

    pub(crate) fn status(&self, raft: &Raft) -> CopyStatus {
        let status = self.lock().status;
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let snapshot = metrics.snapshot.map_or(0, |id| id.index);
        let committed = metrics.local_committed.map_or(0, |id| id.index);
        CopyStatus { is_loading: snapshot > status.applied, committed: committed.max(snapshot), ..status }
    }

    pub(crate) fn set_leader_view(&self, view: Option<RaftView>) {
        self.lock().leader_view = view;
    }

    pub(crate) fn set_commit_index(&self, index: u64) {
        if let Some(view) = &mut self.lock().leader_view {
            view.committed = index;
        }
    }

    pub(crate) fn leader_view(&self) -> Option<RaftView> {
        self.lock().leader_view.clone()
    }

    pub(crate) fn note_non_hosting(&self, id: NodeId) {
        self.lock().non_hosts.insert(id, Instant::now());
    }

    pub(crate) fn last_non_hosting_contact(&self, id: NodeId) -> Option<Instant> {
        self.lock().non_hosts.get(&id).copied()
    }
}

impl Consensus {
    /// Asks another node what it stores of this shard.
    pub async fn copy_status_of(&self, id: NodeId) -> Option<CopyStatus> {
        match self.call(id, Request::CopyStatus, self.request_timeout(id, REQUEST_TIMEOUT)).await {
            Ok(Response::CopyStatus(status)) => Some(status),
            _ => None,
        }
    }

    /// Checks that a non-hosting node is alive. During a slow command it sends no keepalives, but its Raft
    /// side still responds (R20).
    pub async fn ping_non_hosting(&self, id: NodeId) {
        if self.copy_status_of(id).await.is_some() {
            self.host_state.note_non_hosting(id);
        }
    }

    /// The index of the latest membership entry.
    #[must_use]
    pub fn membership_index(&self) -> u64 {
        self.raft.metrics().borrow_watched().membership_config.log_id().map_or(0, |id| id.index)
    }

    /// Sends a copy of the shard to a non-member that has none, or makes it drop the copy that it has.
    /// Returns false if the node has voted in a later term.
    pub async fn change_copy(&self, id: NodeId, has: CopyStatus) -> io::Result<bool> {
        let (vote, committed) = self.until_ahead_of(id, &has).await?;

        let (meta, contents, _pin) = if has.is_metadata_only {
            let (meta, file) = self.snapshots.newest()?.ok_or(io::ErrorKind::NotFound)?;
            let pin = self.snapshots.pin(&file);
            (meta, SnapshotContents::File(file), Some(pin))
        } else {
            // A snapshot must not cover an entry that a power failure could lose.
            durable(|done| self.log.sync(done)).await?;
            (committed, SnapshotContents::MetadataOnly, None)
        };

        let their_vote =
            send_snapshot(&self.peers, &self.history, &self.snapshots, id, vote, meta, contents).await?;
        Ok(their_vote == vote)
    }

    /// Waits until this leader can send a snapshot beyond the commit index of the non-member `id`, which
    /// would ignore any other. Returns the leader's vote, and the metadata of a snapshot at its commit index.
    async fn until_ahead_of(&self, id: NodeId, has: &CopyStatus) -> io::Result<(Vote, SnapshotMeta)> {
        loop {
            let now = self.raft.metrics().borrow_watched().clone();
            let committed_membership = &now.committed_membership_config;
            let is_member = now.membership_config.membership().member(id).is_some()
                || committed_membership.membership().member(id).is_some();
            // A leader that is losing its vote could not append the entry that this loop may wait for.
            if now.state != ServerState::Leader || self.is_demoted() || is_member {
                return Err(io::Error::other(NOT_LEADING));
            }

            // Right after a restart, the commit index may be behind the membership that the snapshot would
            // name.
            let is_behind = now.local_committed < *committed_membership.log_id();
            let is_ahead = |last: Option<LogId>| last.is_some_and(|last| last.index > has.committed);
            if is_behind || !is_ahead(now.local_committed) {
                // An entry with the current cluster version changes nothing but the commit index.
                self.raise_level(self.level()).await;
            } else if has.is_metadata_only && !is_ahead(now.snapshot) {
                if !self.local_disk().has_room_for_snapshot(self.shard().number()) {
                    return Err(io::Error::other("the leader has no room for a snapshot"));
                }
                if self.local_disk().is_backing_off(self.shard().number()) {
                    return Err(io::Error::other("the leader's last snapshot has failed"));
                }
                self.trigger_snapshot();
            } else {
                let last_membership = (**committed_membership).clone();
                return Ok((now.vote, SnapshotMeta { last_log_id: now.local_committed, last_membership }));
            }
            clock::sleep(POLL_INTERVAL).await;
        }
    }

    /// Finds the leader by asking all nodes.
    pub(crate) async fn find_leader(&self) -> Option<NodeId> {
        let ask = async |id| {
            (id, self.call(id, Request::ReadIndex, self.request_timeout(id, FIND_LEADER_TIMEOUT)).await)
        };
        let mut answers: FuturesUnordered<_> = self.peers.all().into_iter().map(ask).collect();
        loop {
            if let (id, Ok(Response::ReadIndex(_))) = answers.next().await? {
                return Some(id);
            }
        }
    }

    /// Opens a non-hosting node's connection to the leader.
    pub(crate) fn connect_as_non_hosting(&self, leader: NodeId) -> Pipe {
        let (ours, driven) = Pipe::pair();
        let peers = self.peers.clone();
        self.runtime.spawn(async move {
            let connection = peers.dial(leader, Class::NonHosting).await?;
            driven.drive(connection.reader, connection.writer).await
        });
        ours
    }
}
