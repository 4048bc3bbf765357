//! The server side of the cluster bus: accepts connections from other nodes, admits them and serves their
//! requests.
//!
//! | module | purpose |
//! |---|---|
//! | `admission` | refuses callers of another cluster, and copies of a data directory |
//! | `control` | small requests: votes, heartbeats, read indexes, status |
//! | `entries` | a leader's appends, and forwarded batches |
//! | `snapshot` | receives and installs a snapshot |

mod admission;
mod control;
mod entries;
mod snapshot;

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_env::{Instant, Listener, Stream, timeout};
use quorate_log::{Log, ShardId};
use tokio::io::AsyncRead;
use tokio::sync::mpsc;

use super::Raft;
use super::consensus::{ClusterHandler, Proposer};
use super::disk_stall::DiskStall;
use super::divergence::DigestHistory;
use super::history::History;
use super::leader_lease::Leadership;
use super::publish_inbox::Inbox;
use super::recovering_voter::LogTrust;
use super::shard_hosts::HostState;
use super::state_machine::Event;
use super::witness::WitnessMetadata;
use crate::clock::Clock;
use crate::codec::{decode, encode};
use crate::disk_space::LocalDiskSpace;
use crate::identity::credentials::HelloExtension;
use crate::identity::{Identity, RunId};
use crate::runtime::lazy_poll::LazyPoll;
use crate::snapshot::SnapshotStore;
use crate::transport::connection_limit::{ConnectionLimiter, ConnectionSlot};
use crate::transport::frame::{MESSAGE_BYTES_MAX, MessageReader, MessageWriter, read_small};
use crate::transport::handshake::{self, AuthenticatedCaller};
use crate::transport::history::{HistoryReport, exchanges_reports};
use crate::transport::identify::{DISCOVERY_TIMEOUT, send};
use crate::transport::messages::{Probe, SnapshotPhase};
use crate::transport::shutdown::Shutdown;
use crate::transport::{Class, JOIN_BYTES_MAX, Keyring, Peers, Pipe};
use crate::types::{LogId, NodeId, term_of};

/// The maximum number of responses queued for one peer.
const RESPONSES_MAX: usize = 1024;
/// The pause after the listener has failed to accept a connection.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The error for a leader whose messages this node cannot accept without risking a promise of its lost vote.
const VOTE_LOST: &str =
    "this node has lost its vote: it does not participate until all voters have responded";

/// The RPC server of one shard.
pub(crate) struct RpcServer {
    pub(crate) raft: Raft,
    pub(crate) log: Log,
    pub(crate) shard: ShardId,
    pub(crate) identity: Arc<Identity>,
    pub(crate) keyring: Keyring,
    /// Limits the connections that have not authenticated yet.
    pub(crate) limiter: Arc<ConnectionLimiter>,
    pub(crate) peers: Peers,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) proposer: Proposer,
    pub(crate) clock: Arc<Clock>,
    /// Handles join and admin requests.
    pub(crate) handler: Arc<dyn ClusterHandler>,
    pub(crate) leadership: Leadership,
    pub(super) disk_stall: Arc<DiskStall>,
    /// Before this time, a vote could break a leader lease that this voter granted before its restart (R3).
    pub(crate) votes_from: Instant,
    /// Whether this node's log and vote can be trusted (R6, R8).
    pub(crate) trust: Arc<LogTrust>,
    pub(crate) history: Arc<History>,
    /// This node is the only voter, so it cannot have granted a lease to another node.
    pub(crate) is_only_voter: Arc<std::sync::atomic::AtomicBool>,
    pub(crate) probe: Arc<std::sync::Mutex<Probe>>,
    pub(crate) snapshot_phase: Arc<std::sync::Mutex<SnapshotPhase>>,
    pub(crate) search_inbox: super::search_calls::SearchInbox,
    pub(crate) witness_metadata: Arc<WitnessMetadata>,
    pub(crate) host_state: Arc<HostState>,
    pub(crate) shipping: Arc<super::unshipped_log::Shipping>,
    pub(crate) digests: Arc<DigestHistory>,
    pub(crate) events: mpsc::UnboundedSender<Event>,
    /// The free space on this node's disk.
    pub(crate) disk_space: Arc<LocalDiskSpace>,
    /// Receives published messages.
    pub(crate) inbox: Inbox,
    /// The last rejection reason for each node ID.
    pub(crate) refused: std::sync::Mutex<BTreeMap<NodeId, String>>,
    /// Closes all incoming connections at shutdown.
    pub(crate) shutdown: Shutdown,
    /// The servers of the node's other shards.
    pub(crate) shards: ShardServers,
}

/// The RPC servers by shard. Shard 0 accepts the connections for all of them.
#[derive(Clone, Default)]
pub(crate) struct ShardServers(Arc<std::sync::Mutex<BTreeMap<ShardId, Arc<RpcServer>>>>);

impl ShardServers {
    /// Registers a shard's server.
    pub(crate) fn open(&self, server: Arc<RpcServer>) {
        self.0.lock().expect("not poisoned").insert(server.shard, server);
    }

    pub(super) fn get(&self, shard: ShardId) -> Option<Arc<RpcServer>> {
        self.0.lock().expect("not poisoned").get(&shard).cloned()
    }

    /// The server of the shard with this number. A run of a node has only one generation of shards.
    fn numbered(&self, number: u32) -> Option<Arc<RpcServer>> {
        let servers = self.0.lock().expect("not poisoned");
        servers.values().find(|server| server.shard.number() == number).cloned()
    }

    /// Drops the server of a shard that has stopped.
    pub(crate) fn remove(&self, shard: ShardId) {
        self.0.lock().expect("not poisoned").remove(&shard);
    }

    /// Drops all servers, to break their reference cycle.
    pub(crate) fn close(&self) {
        self.0.lock().expect("not poisoned").clear();
    }
}

/// The node at the other end of a connection.
#[derive(Clone, Copy, Default)]
struct Caller {
    /// 0 on a join connection, whose caller has skipped the identity check.
    id: NodeId,
    run: RunId,
    /// The highest cluster version that it supports.
    max_level: u16,
    /// The cluster ID in its handshake.
    cluster: u64,
}

/// Accepts connections from other nodes. Never returns.
pub(crate) async fn serve(server: Arc<RpcServer>, mut listener: Box<dyn Listener>) {
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "the cluster bus cannot accept a connection");
                quorate_env::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        let server = server.clone();
        let place = server.limiter.register(from);
        let open = server.shutdown.guard();
        tokio::spawn(async move {
            let stopped = pin!(open.signalled());
            tokio::select! {
                biased;
                () = LazyPoll::new(stopped) => {}
                ended = server.connection(stream, place) => if let Err(error) = ended {
                    tracing::debug!(%from, %error, "bus connection ended");
                },
            }
        });
    }
}

impl RpcServer {
    /// Authenticates a connection, and serves it until the secret that it has proven is retired.
    async fn connection(self: Arc<Self>, mut stream: Stream, place: ConnectionSlot) -> io::Result<()> {
        let nonce = handshake::nonce(&*self.proposer.env.random);
        let secrets = self.keyring.secrets();
        let bound: Vec<_> = secrets.iter().map(|secret| secret.bound_to(&stream)).collect();
        let Some(heard) =
            place.authenticate(&mut stream, &bound, nonce, self.identity.hello_extension()).await?
        else {
            return Ok(());
        };

        let retired = pin!(self.keyring.retired(&secrets[heard.proven]));
        tokio::select! {
            biased;
            () = LazyPoll::new(retired) => Ok(()),
            ended = self.clone().route(heard, stream) => ended,
        }
    }

    /// Passes an authenticated connection to the shard that it is for.
    async fn route(self: Arc<Self>, heard: AuthenticatedCaller, stream: Stream) -> io::Result<()> {
        let hello = &heard.hello;
        if hello.extension.is_some_and(HelloExtension::is_repair) {
            return self.serve_repair(&heard, stream).await;
        }
        if hello.extension.is_some_and(HelloExtension::is_identify) {
            return self.serve_identify(&heard, stream).await;
        }

        if hello.shard_number() != 0 {
            // If the shard is not open here yet, the caller retries shortly.
            let Some(server) = self.shards.numbered(hello.shard_number()) else { return Ok(()) };
            let open = server.shutdown.guard();
            let stopped = pin!(open.signalled());
            return tokio::select! {
                biased;
                () = LazyPoll::new(stopped) => Ok(()),
                ended = server.serve_authenticated(&self, heard, stream) => ended,
            };
        }
        self.clone().serve_authenticated(&self, heard, stream).await
    }

    /// Serves an authenticated connection. `first` is the server of shard 0.
    async fn serve_authenticated(
        self: Arc<Self>,
        first: &Self,
        heard: AuthenticatedCaller,
        mut stream: Stream,
    ) -> io::Result<()> {
        let AuthenticatedCaller { hello, caller, .. } = &heard;
        if let Err(refusal) = self.admit(first, hello, caller).await {
            self.report_refusal(hello.from, &refusal.why);
            return heard.respond(&mut stream, Err(refusal)).await;
        }
        heard.respond(&mut stream, Ok(self.identity.credentials())).await?;

        let caller = Caller {
            id: hello.from,
            run: caller.run(),
            max_level: hello.max_level(),
            cluster: hello.cluster ^ self.identity.generation_mask(),
        };
        let timeline = (hello.class != Class::Join).then(|| self.identity.timeline_guard(caller.cluster));
        let (read_half, write_half) = tokio::io::split(stream);
        let mut reader = MessageReader::new(read_half, JOIN_BYTES_MAX);
        let writer = MessageWriter::new(write_half).guarded_by(timeline);

        // Only a caller that has passed the identity check may send large messages.
        if hello.class != Class::Join {
            reader.set_limit(MESSAGE_BYTES_MAX);
            // The leader's entries must be read to free memory. Forwarded batches and published messages can
            // wait.
            let can_wait = matches!(hello.class, Class::Forward | Class::Messages);
            reader.set_budget(self.proposer.env.memory.clone(), can_wait);
        }
        // An acknowledgement could help an old leader although the lost vote has elected a new one.
        if matches!(hello.class, Class::Log | Class::Snapshot) && !self.trust.knows_its_vote() {
            return Err(io::Error::other(VOTE_LOST));
        }

        match hello.class {
            Class::Join => {
                let anonymous = Caller { id: 0, run: RunId::default(), ..caller };
                self.control(anonymous, reader, writer).await
            }
            Class::Control => self.control(caller, reader, writer).await,
            Class::Log => self.log(caller, reader, writer).await,
            Class::Forward => self.forward(caller, reader, writer).await,
            Class::Snapshot => self.snapshot(caller, reader, writer).await,
            Class::Messages => self.inbox.receive(caller.id, reader, || self.check_run(caller)).await,
            Class::NonHosting => {
                let (ours, driven) = Pipe::pair();
                let (start_count, _nonce) = caller.run;
                let _stops = self.events.send(Event::NonHosting(caller.id, start_count, ours));
                driven.drive(reader, writer).await
            }
        }
    }

    /// Serves an identify request, and the exchange of member addresses that may follow it.
    async fn serve_identify(&self, heard: &AuthenticatedCaller, mut stream: Stream) -> io::Result<()> {
        if heard.hello.cluster != self.identity.bus_cluster() {
            let refusal = "the caller belongs to another cluster".to_owned().into();
            return heard.respond(&mut stream, Err(refusal)).await;
        }
        heard.respond(&mut stream, Ok(self.identity.credentials())).await?;

        // Only peer discovery continues, with the caller's own address.
        let Ok(Ok(message)) = timeout(DISCOVERY_TIMEOUT, read_small(&mut stream, JOIN_BYTES_MAX)).await
        else {
            return Ok(());
        };
        let reported: String = decode(&message)?;
        let candidates: Vec<String> = self.peers.candidate_addrs().into_iter().collect();

        // A known address needs no discovery.
        if !self.peers.addrs().contains(&reported) {
            self.peers.add_reported_addrs(vec![reported]);
        }
        send(&mut stream, &encode(&candidates)).await
    }

    /// Reads and checks the report with which a leader opens a connection. An older binary sends none.
    async fn read_history<R: AsyncRead + Unpin + Send>(
        &self,
        from: Caller,
        reader: &mut MessageReader<R>,
    ) -> io::Result<Option<HistoryReport>> {
        if !exchanges_reports(&self.identity, from.max_level) {
            return Ok(None);
        }
        let report = decode(&reader.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?)?;

        self.check_run(from)?;
        self.history.check_leader(&report)?;
        self.follow_barrier(&report)?;
        Ok(Some(report))
    }
}

/// Whether the log has this entry, or has purged its index.
pub(super) fn holds(log: &Log, shard: ShardId, id: LogId) -> bool {
    match log.term_of(shard, id.index) {
        Some(term) => term == term_of(&id),
        None => log.state(shard).purged.is_some_and(|(purged, _)| id.index <= purged),
    }
}
