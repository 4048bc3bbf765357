//! Continuous backups that the cluster ships to the location in the parameter `backup-to`.
//!
//! One node ships them, preferably a follower. Every node applies the same rule to the member list, so no
//! election is needed. If two nodes ship for a moment, they write overlapping files of the same log, which is
//! harmless. A successor resumes where the files in the location end.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, thread};

use anyhow::{Context, anyhow};
use clap::ValueEnum;
use quorate_client::address::redacted;
use quorate_cluster::config::Config;
use quorate_cluster::{BackupState, Cluster, MemberLiveness};
use quorate_env::calendar::utc;
use quorate_env::{Instant, clock, timeout, wall_ms};
use quorate_replica::Role;
use quorate_replica::backup::position::OwnPosition;
use quorate_session::Node;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;

use crate::compression::Recipients;
use crate::expiry::Policy;
use crate::memory_store::MemoryStore;
use crate::progress::{Progress, WarningKind};
use crate::retention::{Announcer, Retention};
use crate::runtime::{Runtime, block_on, sleep};
use crate::s3::Credentials;
use crate::saver::Saver;
use crate::shipper::{self, POLL_INTERVAL};
use crate::source::{Snapshot, SnapshotInfo, Source};
use crate::store::Store;

/// The timeout for the node to write a snapshot or to read its log.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3600);
/// The delay before shipping restarts after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// How often the status and the log retention are updated.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
/// Backups that lag by more than this raise a warning, even while a request to the store hangs.
const LAG_MAX_MS: u64 = 300_000;
/// The nice value of the backup threads.
const NICENESS: i32 = 10;

type ReplySender<T> = oneshot::Sender<anyhow::Result<T>>;

/// A request from the shipping thread to the event loop.
enum Request {
    Snapshot(mpsc::UnboundedReceiver<SnapshotRequest>),
    Chain(ReplySender<String>),
    LeaveChain(String, ReplySender<()>),
    Position(usize, u64, ReplySender<OwnPosition>),
    Shards(ReplySender<usize>),
    Log(usize, u64, u64, ReplySender<Option<Vec<u8>>>),
}

/// A request from the thread that uploads a base backup. The snapshot is kept until the channel closes.
enum SnapshotRequest {
    Begin(ReplySender<SnapshotInfo>),
    Read(u64, ReplySender<Vec<u8>>),
}

/// The node state that continuous backups need.
#[derive(Clone)]
pub struct Schedule {
    /// The source of the `backup-*` parameters.
    pub config: Config,
    /// The membership, from which the shipping node is chosen.
    pub cluster: Cluster,
    /// Receives the statistics and warnings.
    pub progress: Progress,
}

/// Starts the shipping thread, and serves its requests on the event loop for as long as the node runs.
pub async fn run_schedule(schedule: Schedule, node: Rc<Node>) {
    let (source, incoming) = schedule.connect(&node);
    let ship = move || {
        // On Linux this affects only the calling thread and the threads that it starts.
        let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICENESS);
        block_on(schedule.run(source, None));
    };
    if let Err(error) = thread::Builder::new().name("backup".to_owned()).spawn(ship) {
        return tracing::error!(%error, "cannot start the backup thread: this node takes no backups");
    }
    serve_requests(node, incoming).await;
}

/// Like [`run_schedule`], on the event loop of a simulated node. While `backup-to` is set, the files go to
/// `location`.
pub async fn run_simulated_schedule(schedule: Schedule, node: Rc<Node>, location: MemoryStore) {
    let (source, incoming) = schedule.connect(&node);
    spawn_local(schedule.run(source, Some(location)));
    serve_requests(node, incoming).await;
}

async fn serve_requests(node: Rc<Node>, mut incoming: mpsc::UnboundedReceiver<Request>) {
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
            Request::Position(shard, index, reply) => {
                drop(reply.send(Ok(node.backup_position(shard, index).await)))
            }
            Request::Shards(reply) => drop(reply.send(Ok(node.backup_shard_count()))),
            Request::Log(shard, index, term, reply) => {
                let entries = within_timeout(node.backup_log_after(shard, index, term)).await;
                let _ = reply.send(entries.context("the log cannot be read"));
            }
        }
    }
}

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

/// The `backup-*` parameters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Settings {
    to: String,
    policy: Policy,
    rate: u32,
    recipients: String,
    credentials: Credentials,
}

fn policy_of(config: &Config) -> Policy {
    match config.backup_keep() {
        None => {
            Policy::Age { window_ms: config.backup_window().as_millis() as u64, days: config.backup_days() }
        }
        Some(0) => Policy::All,
        Some(keep) => Policy::Count(keep.max(2)),
    }
}

impl Settings {
    fn from_config(config: &Config) -> Self {
        let credentials =
            config.get("backup-credentials").and_then(|name| Credentials::from_str(&name, true).ok());
        Self {
            to: config.backup_to().to_string(),
            policy: policy_of(config),
            rate: config.backup_rate(),
            recipients: config.backup_encrypt_to().to_string(),
            credentials: credentials.unwrap_or_default(),
        }
    }

    fn saver(&self, progress: &Progress, simulated: Option<&MemoryStore>) -> anyhow::Result<Saver> {
        let store = match simulated {
            Some(location) => Store::Memory(location.clone()),
            None => Store::open(&self.to, self.credentials)?,
        };
        store.remove_abandoned()?;
        Ok(Saver {
            store,
            recipients: Recipients::parse(self.recipients.split([' ', ',']).filter(|key| !key.is_empty()))?,
            policy: self.policy,
            rate: self.rate,
            progress: progress.clone(),
        })
    }
}

impl Schedule {
    /// Starts the status updates. Returns the node as a source, and the requests that this source makes.
    fn connect(&self, node: &Rc<Node>) -> (LocalSource, mpsc::UnboundedReceiver<Request>) {
        let (requests, incoming) = mpsc::unbounded_channel();
        let requested = Arc::default();
        spawn_local(self.clone().update_status(node.clone(), Arc::clone(&requested)));
        (
            LocalSource {
                cluster: self.cluster.clone(),
                config: self.config.clone(),
                policy: Policy::All,
                requests,
                requested,
            },
            incoming,
        )
    }

    /// Updates the status and the log retention. Runs on the event loop, so that it continues while a request
    /// to the store hangs.
    async fn update_status(self, node: Rc<Node>, requested: Arc<AtomicU64>) {
        let (mut retention, mut announcer) = (Retention::default(), Announcer::default());
        loop {
            let (stats, is_enabled) = (self.progress.stats(), !self.config.backup_to().is_empty());
            let has_cause = stats.warnings.keys().any(|kind| *kind != WarningKind::Space);
            let mut warnings: Vec<String> = stats.warnings.into_values().collect();
            let behind = stats.complete_ms.filter(|ms| ms + LAG_MAX_MS < wall_ms() && !has_cause);
            warnings.extend(behind.map(|ms| {
                format!("nothing has been saved to {} since {}", redacted(&self.config.backup_to()), utc(ms))
            }));
            self.cluster
                .set_process_warning("backup", Some(warnings.join("; ")).filter(|text| !text.is_empty()));
            self.cluster.set_backups(BackupState {
                is_enabled,
                complete_ms: stats.complete_ms,
                since_ms: stats.window.map(|window| window.since_ms),
                oldest_ms: stats.window.map(|window| window.oldest_ms),
            });
            requested.store(node.base_backup_requested_at().unwrap_or(0), Ordering::Relaxed);
            let replicas = node.replicas();
            let applied =
                replicas.iter().map(|replica| replica.with_keyspace(|keyspace| keyspace.index())).collect();
            if !is_enabled {
                replicas.iter().for_each(|replica| replica.consensus().set_shipped(None));
            }
            let own = (is_enabled && self.is_shipping_node()).then_some(&stats.shipped[..]);
            let shipped = announcer.shipped(replicas, own);
            for (replica, index) in replicas.iter().zip(retention.advance(Instant::now(), applied, &shipped))
            {
                replica.retain_log_after(is_enabled.then_some(index));
            }
            clock::tick(STATUS_INTERVAL).await;
        }
    }

    async fn run(self, mut source: LocalSource, simulated: Option<MemoryStore>) {
        let retry_delay =
            if simulated.is_some() { Runtime::Simulated.interval(RETRY_DELAY) } else { RETRY_DELAY };
        let (requests, mut before) = (source.requests.clone(), Settings::default());
        while !requests.is_closed() {
            let settings = Settings::from_config(&self.config);
            let is_idle = settings.to.is_empty() || !self.is_shipping_node();
            if is_idle || std::mem::replace(&mut before, settings.clone()) != settings {
                self.progress.reset();
            }
            if is_idle {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            source.policy = settings.policy;
            let keep_running = || {
                !requests.is_closed()
                    && self.is_shipping_node()
                    && Settings::from_config(&self.config) == settings
            };
            let shipped = async {
                let saver = settings.saver(&self.progress, simulated.as_ref())?;
                tracing::info!("this node now ships the cluster's backups to {}", redacted(&settings.to));
                shipper::follow(&saver, &mut source, &keep_running, true).await
            };
            if let Err(error) = shipped.await {
                let why = format!("nothing is saved to {} (backup-to): {error:#}", redacted(&settings.to));
                if self.progress.stats().warnings.get(&WarningKind::Failure) != Some(&why) {
                    tracing::error!("{why}");
                }
                self.progress.warn(WarningKind::Failure, Some(why));
                self.progress.update(|stats| stats.failures += 1);
                let since = Instant::now();
                while since.elapsed() < retry_delay && keep_running() {
                    sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    /// Whether this node ships the backups. That is the follower with the lowest ID that is up and not
    /// drained, or else the leader.
    fn is_shipping_node(&self) -> bool {
        let (me, leader) = (self.cluster.node_id(), self.cluster.view().leader);
        let is_fit = |seen: &&MemberLiveness| {
            let is_follower = seen.is_voter && seen.member.role == Role::Data && Some(seen.id) != leader;
            // At cluster version 6, other nodes expect a drained node to keep shipping.
            let is_relieved = self.cluster.is_drained(seen.id) && self.cluster.consensus().level() > 6;
            is_follower && seen.is_up() && !is_relieved
        };
        self.cluster
            .liveness()
            .members
            .values()
            .find(is_fit)
            .map_or(leader == Some(me), |first| first.id == me)
    }
}

/// The node in this process, as a [`Source`].
struct LocalSource {
    requests: mpsc::UnboundedSender<Request>,
    cluster: Cluster,
    config: Config,
    /// The policy of the running shipper.
    policy: Policy,
    /// The value of [`Source::base_requested_at`], with 0 for `None`.
    requested: Arc<AtomicU64>,
}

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
        request(&self.requests, |reply| Request::Position(shard, index, reply)).await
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
        age.map_or(0, |age| wall_ms().saturating_sub(age.as_millis() as u64 + 1))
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
        request(&self.requests, |reply| Request::Log(shard, index, term, reply)).await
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
