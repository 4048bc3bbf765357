//! The node in this process, as the source of its own backups. The shipping thread sends requests, and the
//! event loop, which owns the replicas, serves them.

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, anyhow};
use quorate_cluster::Cluster;
use quorate_cluster::config::Config;
use quorate_env::timeout;
use quorate_replica::backup::position::OwnPosition;
use quorate_session::Node;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;

use super::policy_of;
use crate::expiry::Policy;
use crate::source::{Snapshot, SnapshotInfo, Source};

/// The timeout for the node to write a snapshot or to read its log.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3600);
/// A log that has answered no read for this long is silent. A request to its leader times out later.
const SILENCE_MIN: Duration = Duration::from_secs(5);

type ReplySender<T> = oneshot::Sender<anyhow::Result<T>>;

/// A request from the shipping thread to the event loop.
pub(super) enum Request {
    Snapshot(mpsc::UnboundedReceiver<SnapshotRequest>),
    Chain(ReplySender<String>),
    LeaveChain(String, ReplySender<()>),
    Position { shard: usize, index: u64, reply: ReplySender<OwnPosition> },
    Shards(ReplySender<usize>),
    Log { shard: usize, index: u64, term: u64, reply: ReplySender<Option<Vec<u8>>> },
    CommittedLog { shard: usize, index: u64, term: u64, reply: ReplySender<Option<Vec<u8>>> },
}

/// A request from the thread that uploads a base backup. The snapshot is kept until the channel closes.
pub(super) enum SnapshotRequest {
    Begin(ReplySender<SnapshotInfo>),
    Read(u64, ReplySender<Vec<u8>>),
}

/// Serves the requests of the shipper until it ends.
pub(super) async fn serve_requests(node: Rc<Node>, mut incoming: mpsc::UnboundedReceiver<Request>) {
    // Sending a reply fails only if the shipper has ended.
    while let Some(request) = incoming.recv().await {
        match request {
            Request::Snapshot(incoming) => drop(spawn_local(serve_snapshot(node.clone(), incoming))),
            Request::Chain(reply) => drop(reply.send(Ok(node.backup_chain()))),
            Request::LeaveChain(chain, reply) => {
                let left = node.leave_backup_chain(&chain).await;
                let _ =
                    reply.send(left.map_err(|error| anyhow!("cannot start a new chain: {}", error.text())));
            }
            Request::Position { shard, index, reply } => {
                drop(reply.send(Ok(node.backup_position(shard, index).await)))
            }
            Request::Shards(reply) => drop(reply.send(Ok(node.backup_shard_count()))),
            Request::Log { shard, index, term, reply } => {
                let entries = within_timeout(node.backup_log_after(shard, index, term)).await;
                let _ = reply.send(entries.context("the log cannot be read"));
            }
            Request::CommittedLog { shard, index, term, reply } => {
                let entries = match node.cluster().groups().get(shard) {
                    Some(group) => within_timeout(group.log_from_other_member(index, term)).await,
                    None => Ok(None),
                };
                let _ = reply.send(entries);
            }
        }
    }
}

/// Takes a snapshot, and serves its chunks. It has a task of its own, so that it does not delay the log.
async fn serve_snapshot(node: Rc<Node>, mut incoming: mpsc::UnboundedReceiver<SnapshotRequest>) {
    let Some(SnapshotRequest::Begin(reply)) = incoming.recv().await else { return };
    let backup = match within_timeout(node.begin_backup()).await {
        Ok(backup) => backup,
        Err(error) => return drop(reply.send(Err(error))),
    };

    let last = (backup.index(), backup.term());
    let _ = reply.send(Ok(SnapshotInfo { cluster: node.backup_chain(), last, bytes: backup.bytes() }));

    while let Some(SnapshotRequest::Read(offset, reply)) = incoming.recv().await {
        let _ = reply.send(within_timeout(backup.read(offset)).await.map(|bytes| bytes.to_vec()));
    }
}

async fn within_timeout<T, E: fmt::Display>(work: impl Future<Output = Result<T, E>>) -> anyhow::Result<T> {
    timeout(REQUEST_TIMEOUT, work).await?.map_err(|error| anyhow!("{error}"))
}

/// The node in this process, as a [`Source`].
#[derive(Clone)]
pub(super) struct LocalSource {
    pub(super) requests: mpsc::UnboundedSender<Request>,
    pub(super) cluster: Cluster,
    pub(super) config: Config,
    /// The policy of the running shipper.
    pub(super) policy: Policy,
    /// The value of [`Source::base_requested_at`], with 0 for `None`.
    pub(super) requested: Arc<AtomicU64>,
}

/// Sends a request to the event loop, and waits for its reply.
async fn request<A, T>(
    requests: &mpsc::UnboundedSender<A>,
    request: impl FnOnce(ReplySender<T>) -> A,
) -> anyhow::Result<T> {
    let (reply, replies) = oneshot::channel();
    requests.send(request(reply)).ok().context("the node is shutting down")?;
    replies.await.context("the node is shutting down")?
}

impl Source for LocalSource {
    type Snapshot = mpsc::UnboundedSender<SnapshotRequest>;

    async fn cluster(&mut self) -> anyhow::Result<String> {
        request(&self.requests, Request::Chain).await
    }

    async fn leave_chain(&mut self, chain: &str) -> anyhow::Result<()> {
        request(&self.requests, |reply| Request::LeaveChain(chain.to_owned(), reply)).await
    }

    async fn position(&mut self, shard: usize, index: u64) -> anyhow::Result<OwnPosition> {
        request(&self.requests, |reply| Request::Position { shard, index, reply }).await
    }

    async fn shards(&mut self) -> anyhow::Result<usize> {
        request(&self.requests, Request::Shards).await
    }

    fn snapshot(&self) -> Self::Snapshot {
        let (requests, incoming) = mpsc::unbounded_channel();
        // If the node is shutting down, the first request on the snapshot fails.
        let _ = self.requests.send(Request::Snapshot(incoming));
        requests
    }

    fn caught_up_ms(&mut self, shard: usize) -> u64 {
        // The node was up to date at the time of the last linearizable read that it served.
        let age = self.cluster.groups().get(shard).and_then(|group| group.read_age());
        let now_ms = self.cluster.consensus().clock().now_ms();
        age.map_or(0, |age| now_ms.saturating_sub(age.as_millis() as u64 + 1))
    }

    fn tracks_idle_logs(&self) -> bool {
        true
    }

    fn is_silent(&self, shard: usize) -> bool {
        self.cluster.groups().get(shard).is_some_and(|log| log.is_silent(SILENCE_MIN))
    }

    fn base_requested_at(&self) -> Option<u64> {
        Some(self.requested.load(Ordering::Relaxed)).filter(|index| *index > 0)
    }

    fn has_current_policy(&self) -> bool {
        self.cluster.can_serve_reads() && policy_of(&self.config) == self.policy
    }

    fn may_stop(&self) -> bool {
        self.cluster.not_ready().is_some()
    }

    async fn log(&mut self, shard: usize, index: u64, term: u64) -> anyhow::Result<Option<Vec<u8>>> {
        request(&self.requests, |reply| Request::Log { shard, index, term, reply }).await
    }

    async fn committed_log(&mut self, shard: usize, index: u64, term: u64) -> Option<Vec<u8>> {
        request(&self.requests, |reply| Request::CommittedLog { shard, index, term, reply }).await.ok()?
    }
}

impl Snapshot for mpsc::UnboundedSender<SnapshotRequest> {
    async fn begin(&mut self) -> anyhow::Result<SnapshotInfo> {
        request(self, SnapshotRequest::Begin).await
    }

    async fn read(&mut self, offset: u64) -> anyhow::Result<Vec<u8>> {
        request(self, |reply| SnapshotRequest::Read(offset, reply)).await
    }
}
