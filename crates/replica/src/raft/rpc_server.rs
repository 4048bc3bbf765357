//! The server side of the cluster bus: accepts connections from other nodes, admits them and serves their
//! requests.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use openraft::EntryPayload;
use openraft::ServerState;
use openraft::async_runtime::MpscSender;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use quorate_env::{Instant, Listener, Stream, timeout, wall_ms};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::batch::HEADER_LEN;
use quorate_log::{Log, ShardId};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, oneshot};

use super::Raft;
use super::consensus::{ClusterHandler, Proposer, matched};
use super::disk_stall::DiskStall;
use super::divergence::DigestHistory;
use super::forced_membership::{force, last_purged};
use super::history::History;
use super::leader_lease::Leadership;
use super::publish_inbox::Inbox;
use super::recovering_voter::{LogTrust, log_status};
use super::shard_hosts::HostState;
use super::state_machine::Event;
use super::witness::WitnessMetadata;
use crate::clock::Clock;
use crate::codec::{decode, decode_first, encode, v5};
use crate::disk_space::LocalDiskSpace;
use crate::identity::credentials::{Credentials, HelloExtension, Refusal, ShardPrefix};
use crate::identity::{Identity, RunId, copy_message};
use crate::runtime::{self, adaptive_timeouts, lazy_poll::LazyPoll};
use crate::snapshot::{Snapshot, SnapshotStore};
use crate::transport::connection_limit::{ConnectionLimiter, ConnectionSlot};
use crate::transport::frame::{MESSAGE_BYTES_MAX, MessageReader, MessageWriter, read_small};
use crate::transport::handshake::{self, AuthenticatedCaller};
use crate::transport::history::{HistoryReport, exchanges_reports};
use crate::transport::identify::{DISCOVERY_TIMEOUT, IDENTIFY_TIMEOUT, send};
use crate::transport::messages::{Probe, ReadIndex, Request, Response, SnapshotHeader, SnapshotPhase};
use crate::transport::regions::RegionRequest;
use crate::transport::shutdown::Shutdown;
use crate::transport::{
    Class, Hello, JOIN_BYTES_MAX, Keyring, Peers, Pipe, decode_append, encode_append_reply,
};
use crate::types::{Entry, LogId, NodeId, TypeConfig, Vote, term_of};

/// The maximum number of responses queued for one peer.
const RESPONSES_MAX: usize = 1024;
/// The maximum number of rejected nodes remembered to deduplicate warnings.
const REFUSED_MAX: usize = 64;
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
        match listener.accept().await {
            Ok((stream, from)) => {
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
            Err(error) => {
                tracing::warn!(%error, "the cluster bus cannot accept a connection");
                quorate_env::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

impl RpcServer {
    async fn connection(self: Arc<Self>, mut stream: Stream, place: ConnectionSlot) -> io::Result<()> {
        let (nonce, secrets) = (handshake::nonce(&*self.proposer.env.random), self.keyring.secrets());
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
        let (r, w) = tokio::io::split(stream);
        let (mut reader, writer) =
            (MessageReader::new(r, JOIN_BYTES_MAX), MessageWriter::new(w).guarded_by(timeline));
        match hello.class {
            Class::Join => {
                self.control(Caller { id: 0, run: RunId::default(), ..caller }, reader, writer).await
            }
            class => {
                reader.set_limit(MESSAGE_BYTES_MAX);
                // The leader's entries must be read to free memory. Forwarded batches and published messages
                // can wait.
                let can_wait = matches!(class, Class::Forward | Class::Messages);
                reader.set_budget(self.proposer.env.memory.clone(), can_wait);
                if matches!(class, Class::Log | Class::Snapshot) && !self.trust.knows_its_vote() {
                    return Err(io::Error::other(VOTE_LOST));
                }
                match class {
                    Class::Control => self.control(caller, reader, writer).await,
                    Class::Log => self.log(caller, reader, writer).await,
                    Class::Forward => self.forward(caller, reader, writer).await,
                    Class::Snapshot => self.snapshot(caller, reader, writer).await,
                    Class::Messages => self.inbox.receive(caller.id, reader, || self.check_run(caller)).await,
                    Class::NonHosting => {
                        let (ours, driven) = Pipe::pair();
                        let _stops = self.events.send(Event::NonHosting(caller.id, caller.run.0, ours));
                        driven.drive(reader, writer).await
                    }
                    Class::Join => unreachable!("handled above"),
                }
            }
        }
    }

    /// Checks that the caller is still the latest run of its data directory. A second copy may have connected
    /// meanwhile (R5). Also checks that this node is still on the caller's timeline.
    fn check_run(&self, caller: Caller) -> io::Result<()> {
        if caller.id != 0 {
            self.identity.timeline_guard(caller.cluster).check()?;
        }
        self.identity.check_run(caller.id, caller.run).map_err(io::Error::other)
    }

    /// Logs a rejection once. A rejected node retries 50 times a second.
    fn report_refusal(&self, peer: NodeId, why: &str) {
        let mut refused = self.refused.lock().expect("not poisoned");
        if refused.get(&peer).is_none_or(|last| last != why) {
            tracing::warn!(peer, "refused a node: {why}");
            // Callers choose their own IDs, so the map must be bounded.
            if refused.len() >= REFUSED_MAX {
                refused.clear();
            }
            refused.insert(peer, why.to_owned());
        }
    }

    /// Decides whether an authenticated caller may talk to this node.
    async fn admit(&self, first: &Self, hello: &Hello, caller: &Credentials) -> Result<(), Refusal> {
        self.proposer.check_max_level(hello.max_level())?;
        if hello.class == Class::Join {
            return Ok(());
        }
        if hello.cluster ^ self.identity.generation_mask() != self.identity.bus_cluster() {
            let why = match self.identity.timeline().peers.is_empty() {
                true => "the caller belongs to another cluster",
                false => {
                    "the caller belongs to another cluster, or a takeover or a recovery separates it from \
                     this node"
                }
            };
            return Err(why.to_owned().into());
        }
        if hello.to != self.identity.node_id() {
            return Err(format!("this is node {}, not node {}", self.identity.node_id(), hello.to).into());
        }
        let is_certain = first.check_for_copy(hello.from, caller).await?;
        self.identity.note_recovering(hello.from, caller.run(), hello.extension);
        self.identity.check(hello.from, caller, is_certain)?;
        self.identity.record_max_level(hello.from, hello.extension);
        Ok(())
    }

    async fn control<R, W>(
        self: Arc<Self>,
        from: Caller,
        mut reader: MessageReader<R>,
        mut writer: MessageWriter<W>,
    ) -> io::Result<()>
    where
        R: AsyncRead + Unpin + Send,
        W: AsyncWrite + Unpin + Send,
    {
        let (tx, mut rx) = mpsc::channel::<(u64, Option<ShardPrefix>, Response)>(RESPONSES_MAX);
        loop {
            tokio::select! {
                biased;
                answer = rx.recv() => {
                    let mut next = answer;
                    while let Some((id, group, response)) = next {
                        let head = group.map(|group| encode(&Response::ForShard(group))).unwrap_or_default();
                        // The wall clock follows the response. Older nodes ignore it.
                        writer.push(&[&id.to_le_bytes(), &head, &encode(&response), &wall_ms().to_le_bytes()]);
                        // Responses for the other shards come in bursts, so write them together.
                        next = group.and_then(|_| rx.try_recv().ok());
                    }
                    writer.flush().await?;
                }
                message = reader.next() => {
                    let Some(m) = message? else { return Ok(()) };
                    self.check_run(from)?;
                    let id = m.get(..8).ok_or(io::ErrorKind::InvalidData)?;
                    let id = u64::from_le_bytes(id.try_into().expect("eight bytes"));
                    let (mut request, rest) = decode_first::<Request>(&m[8..])?;
                    // A caller without a node ID has skipped the identity check, so it may only join (R5), or
                    // compare histories.
                    let needs_identity = match &request {
                        Request::Join(_) | Request::Region(RegionRequest::Announce(_)) => false,
                        Request::Region(r) => !r.crosses_timelines() || from.cluster != self.identity.cluster(),
                        Request::History(_) => from.cluster != self.identity.cluster(),
                        _ => true,
                    };
                    if from.id == 0 && needs_identity {
                        return Err(io::ErrorKind::InvalidData.into());
                    }
                    if let Request::Join(join) = &mut request {
                        join.newest = from.max_level;
                    }
                    let mut server = Ok(self.clone());
                    if let Request::ForShard(group) = request {
                        (server, request) = (self.shard_for(from, group), decode(rest)?);
                    }
                    let server = match server {
                        Ok(server) => server,
                        Err(refusal) => {
                            // If the queue is full, the caller times out instead.
                            let _ = tx.try_send((id, None, Response::ShardRefused(refusal)));
                            continue;
                        }
                    };
                    // The candidate has made this request before the handshake showed it the version of this
                    // node.
                    if matches!(request, Request::Vote(_)) && exchanges_reports(&self.identity, from.max_level) {
                        let _ = tx.try_send((id, None, Response::Failed("the request has no history".to_owned())));
                        continue;
                    }
                    if matches!(request, Request::ReadIndex) {
                        server.peers.note_waiting(from.id);
                    }
                    let (group, tx, open) = (server.identity.shard_prefix(), tx.clone(), server.shutdown.guard());
                    // Spawning copies a future several times, and this one is large.
                    tokio::spawn(Box::pin(async move {
                        tokio::select! {
                            biased;
                            () = open.signalled() => {}
                            response = server.handle_request(request) => drop(tx.send((id, group, response)).await),
                        }
                    }));
                }
            }
        }
    }

    /// Returns the server of the shard that a request is for, if that shard admits the caller.
    fn shard_for(&self, from: Caller, group: ShardPrefix) -> Result<Arc<Self>, Refusal> {
        let server = self.shards.get(ShardId(group.shard));
        let server = server.ok_or_else(|| format!("shard {} is not open there yet", group.shard))?;
        let checked = server.identity.check_log(from.id, from.run, group.opened);
        checked.inspect_err(|refusal| server.report_refusal(from.id, &refusal.why))?;
        Ok(server)
    }

    /// Handles a heartbeat without the cost of a stream task.
    async fn handle_heartbeat(&self, request: AppendEntriesRequest<TypeConfig>) -> Response {
        let result = match self.raft.append_entries(request).await {
            Ok(result) => result,
            Err(error) => return Response::Failed(error.to_string()),
        };
        let unsynced_bytes = || {
            let unsynced = self.log.unsynced();
            unsynced.end - unsynced.start
        };
        if result.is_ok() && self.disk_stall.is_stalled(unsynced_bytes) {
            return Response::Failed("the disk of this node does not complete a write".to_owned());
        }
        Response::Append(result)
    }

    async fn handle_request(&self, request: Request) -> Response {
        let failed = |e: &dyn std::fmt::Display| Response::Failed(e.to_string());
        let request = match request {
            Request::Campaign { request, is_pre_vote, history } if self.history.may_vote_for(&history) => {
                Request::for_vote(request, is_pre_vote)
            }
            other => other,
        };
        let mut request =
            if is_injected(Bug::TruncateCommitted) { self.inflate_candidate_log(request) } else { request };
        if let Request::Heartbeat(heartbeat) = &mut request
            && let Err(error) = self.check_heartbeat(heartbeat)
        {
            return failed(&error);
        }
        match request {
            Request::Campaign { .. } => self.deny_vote().await,
            Request::History(other) => {
                self.history.compare_with(&other);
                Response::History(Box::new(self.history.report_to(other.node)))
            }
            Request::Heartbeat(_) | Request::Transfer(_) if !self.trust.knows_its_vote() => {
                Response::Failed(VOTE_LOST.to_owned())
            }
            Request::Vote(r) => self.handle_vote(r).await,
            Request::PreVote(r) => self.handle_pre_vote(r).await,
            Request::Heartbeat(r) => self.handle_heartbeat(r).await,
            Request::Transfer(r) => {
                let taken = adaptive_timeouts::scope(
                    self.leadership.raft_clock.clone(),
                    self.raft.handle_transfer_leader(r),
                )
                .await;
                taken.map_or_else(|e| failed(&e), Response::Transfer)
            }
            Request::ReadIndex => match self.leadership.read_index().await {
                Ok(index) => Response::ReadIndex(ReadIndex { index, now_ms: self.clock.now_ms() }),
                Err(e) => failed(&e),
            },
            Request::Join(r) => self.handler.join(r.id, r.member, r.pace, r.newest).await.into_response(),
            Request::Admin(a) => self.handler.admin(a).await.into_response(),
            Request::Probe => Response::Probe(self.probe()),
            Request::DiskSpace => Response::DiskSpace(self.disk_space.get()),
            Request::DiskSpaceAndSegment => {
                Response::DiskSpaceAndSegment(self.disk_space.get(), self.log.segment_bytes())
            }
            Request::Metadata(known) => self.witness_metadata.respond(
                known,
                self.probe().applied,
                self.proposer.level.load(Ordering::Relaxed),
            ),
            Request::SnapshotPhase => {
                Response::SnapshotPhase(*self.snapshot_phase.lock().expect("not poisoned"))
            }
            Request::CopyStatus => Response::CopyStatus(self.host_state.status(&self.raft)),
            Request::DigestAt(index) => Response::Digest(self.digests.at(index)),
            Request::Position(index) => Response::Position(self.report_position(index)),
            Request::Shipped(shipped) => {
                self.note_shipped(&shipped);
                Response::Done(String::new())
            }
            Request::ContentsAt(point) => Response::Contents {
                state: self.digests.contents_at(point),
                is_restarting: self.identity.integrity().is_restarting(),
                is_copy: self.snapshots.is_unconfirmed_copy(),
            },
            Request::EntryState(index) => Response::EntryState(self.answer_hold(index)),
            Request::LastPurged => Response::LastPurged(last_purged(&self.raft)),
            Request::Force(r) => force(&self.raft, &self.trust, r)
                .await
                .map_or_else(Response::Failed, |()| Response::Done(String::new())),
            Request::Region(r) => Response::Region(self.handler.region(r).await),
            Request::Cursor(r) => self.search_inbox.cursor(r).await,
            Request::Search(r) => self.search_inbox.search(r).await,
            Request::HotKeys => Response::HotKeys(self.handler.hot_key_samples()),
            Request::Monitor(query) => Response::Monitor(self.handler.monitor(&query)),
            Request::WouldLead => {
                let is_willing = self.trust.is_trusted() && self.handler.would_lead();
                let round_trip = self.leadership.round_trip().filter(|_| is_willing);
                Response::WouldLead(round_trip.map(|time| time.as_millis() as u64))
            }
            Request::ForShard(_) => failed(&"a request is for one shard"),
            Request::Sync => self.sync().await.map_or_else(|e| failed(&e), Response::Synced),
            Request::LogStatus => {
                let own = log_status(&self.raft, self.identity.run(), &self.trust);
                own.await.map_or_else(|| failed(&"the node is stopping"), Response::LogStatus)
            }
        }
    }

    /// This node's status. The replica's part is a moment old; the log indexes are current, for WAIT.
    fn probe(&self) -> Probe {
        let mut probe = self.probe.lock().expect("not poisoned").clone();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        probe.last = metrics.last_log_index.unwrap_or(0);
        probe.matched = matched(&metrics);
        probe
    }

    /// Fsyncs the log up to its current end.
    async fn sync(&self) -> io::Result<u64> {
        let last = self.log.state(self.shard).last.map_or(0, |(index, _)| index);
        let (tx, rx) = oneshot::channel();
        self.log.sync(Box::new(move |result| drop(tx.send(result))));
        rx.await.map_err(io::Error::other)?.map(|()| last)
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

    async fn log<R, W>(
        self: Arc<Self>,
        from: Caller,
        mut reader: MessageReader<R>,
        mut writer: MessageWriter<W>,
    ) -> io::Result<()>
    where
        R: AsyncRead + Unpin + Send,
        W: AsyncWrite + Unpin + Send,
    {
        let leader = self.read_history(from, &mut reader).await?;
        let (mut sender, mut shared) = (None, None);
        let mut reader = LazyPoll::new(reader);
        let (tx, input) = runtime::mpsc::channel(64);
        let mut output = LazyPoll::new(Box::pin(self.raft.stream_append(input)));
        loop {
            tokio::select! {
                biased;
                mut result = output.next() => {
                    // Write all available responses together. An error ends the stream, which must not be
                    // polled again.
                    let ended = loop {
                        match result {
                            Some(Ok(answer)) => {
                                writer.push(&[&encode_append_reply(&answer)]);
                                if is_last(&answer) {
                                    break Some(Ok(()));
                                }
                            }
                            Some(Err(error)) => break Some(Err(io::Error::other(error.to_string()))),
                            None => break Some(Ok(())),
                        }
                        match poll_now(&mut output).await {
                            Some(more) => result = more,
                            None => break None,
                        }
                    };
                    writer.flush().await?;
                    if let Some(ended) = ended {
                        return ended;
                    }
                }
                // Stop reading while the replica is behind or the disk is full. TCP carries the back-pressure
                // to the leader.
                message = async {
                    self.disk_space.wait_for_space().await;
                    (tx.has_room().await, reader.next_message().await)
                } => {
                    let (true, message) = message else { return Ok(()) };
                    let Some(m) = message? else { return Ok(()) };
                    let bytes = m.len() as u64;
                    let mut request = decode_append(m)?;
                    for entry in &mut request.entries {
                        if let EntryPayload::Normal(batch) = &mut entry.payload {
                            batch.compute_checksum().await;
                        }
                    }
                    let (count, bytes) = entries_to_write(&self.log, self.shard, &request.entries, bytes);
                    self.disk_space.take_for_entries(count, bytes).await?;
                    self.check_run(from)?;
                    self.history.check_append(leader.as_ref(), &request)?;
                    if sender.replace(request.vote) != Some(request.vote) {
                        self.check_replicating_sender(request.vote, leader.as_ref()).await?;
                    }
                    self.check_streamed_truncation(&request).await?;
                    self.check_missing_entries(&request, count as usize, leader.as_ref());
                    shared = self.limit_streamed_commit(&mut request, shared);
                    // If Raft has stopped, its responses end too.
                    _ = tx.send(request).await;
                }
            }
        }
    }

    /// Proposes the batches that a gateway node forwards. Rejections are reported back, and the gateway node
    /// retries here or at the next leader (R15).
    async fn forward<R, W>(
        self: Arc<Self>,
        from: Caller,
        mut reader: MessageReader<R>,
        mut writer: MessageWriter<W>,
    ) -> io::Result<()>
    where
        R: AsyncRead + Unpin + Send,
        W: AsyncWrite + Unpin + Send,
    {
        // Enough for all batches in flight. If a notice is dropped, the gateway node only loses the certainty
        // that the batch was not applied.
        let (refused, mut refusals) = mpsc::channel::<Bytes>(64);
        loop {
            tokio::select! {
                biased;
                header = refusals.recv() => {
                    writer.push(&[&header.expect("this function holds a sender")]);
                    writer.flush().await?;
                }
                message = reader.next_message() => {
                    let Some(batch) = message? else { return Ok(()) };
                    self.check_run(from)?;
                    self.peers.note_waiting(from.id);
                    let refused = refused.clone();
                    let header = Bytes::copy_from_slice(&batch.bytes[..batch.bytes.len().min(HEADER_LEN)]);
                    let on_refused = move || {
                        let _ = refused.try_send(header);
                    };
                    self.proposer.forward(batch, on_refused).await;
                }
            }
        }
    }

    async fn snapshot<R, W>(
        self: Arc<Self>,
        from: Caller,
        mut reader: MessageReader<R>,
        mut writer: MessageWriter<W>,
    ) -> io::Result<()>
    where
        R: AsyncRead + Unpin + Send,
        W: AsyncWrite + Unpin + Send,
    {
        let leader = self.read_history(from, &mut reader).await?;
        let Some(m) = reader.next().await? else { return Ok(()) };
        // Since cluster version 7, a byte after the header says that the sender can resume a transfer.
        let (header, can_resume) = decode_first::<SnapshotHeader>(&m)?;
        self.disk_space.wait_for_space().await;
        if let Some((leader, last)) = leader.as_ref().zip(header.meta.last_log_id)
            && !self.host_state.status(&self.raft).is_metadata_only
        {
            self.history.keep_uncompared(&self.proposer, leader, header.vote, last).await?;
        }
        let transfer = self.snapshots.begin_transfer(&header.meta, header.bytes);
        if !can_resume.is_empty() {
            writer.push(&[&encode(&transfer.received())]);
            writer.flush().await?;
        }
        let start = match can_resume.is_empty() {
            true => 0,
            false => decode(&reader.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?)?,
        };
        transfer.continue_at(start)?;
        while transfer.received().0 < header.bytes {
            if let Err(error) =
                transfer.write(reader.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?).await
            {
                tracing::warn!("a snapshot cannot be received: {error}");
                drop(transfer);
                // The leader sends it again at once.
                quorate_env::sleep(Duration::from_secs(1)).await;
                return Err(error);
            }
        }
        let snapshot = Snapshot { meta: header.meta, snapshot: transfer.finish().await? };
        self.identity.timeline_guard(from.cluster).check()?;
        if let Some(last) = snapshot.meta.last_log_id {
            self.history.check_snapshot(leader.clone(), header.vote, last).await?;
            self.identity.timeline_guard(from.cluster).check()?;
        }
        self.check_replicating_sender(header.vote, leader.as_ref()).await?;
        self.check_missing_snapshot(&snapshot.meta);
        self.commit_membership(header.vote, snapshot.meta.last_log_id).await;
        let result = self.raft.install_full_snapshot(header.vote, snapshot).await;
        let answer: Result<_, String> = result.map(|r| r.vote).map_err(|e| e.to_string());
        writer.push(&[&v5::encode(&answer)]);
        writer.flush().await
    }

    /// Commits the membership before a snapshot is installed.
    ///
    /// If a snapshot conflicts with the log, openraft truncates the log to the commit index and asserts that
    /// this index covers the second-to-last membership. After a restart it may not, because the commit index
    /// is not persisted.
    async fn commit_membership(&self, vote: Vote, snapshot: Option<LogId>) {
        let now = self.raft.metrics().borrow_watched().clone();
        let committed = *now.committed_membership_config.log_id();
        if now.local_committed < committed
            && committed <= snapshot
            && now.last_log_index >= snapshot.map(|id| id.index)
        {
            let request = AppendEntriesRequest {
                vote,
                prev_log_id: committed,
                entries: Vec::new(),
                leader_commit: committed,
            };
            // Any failure here also fails the snapshot installation.
            let _ = self.raft.append_entries(request).await;
        }
    }
}

/// Whether the log has this entry, or has purged its index.
pub(super) fn holds(log: &Log, shard: ShardId, id: LogId) -> bool {
    match log.term_of(shard, id.index) {
        Some(term) => term == term_of(&id),
        None => log.state(shard).purged.is_some_and(|(purged, _)| id.index <= purged),
    }
}

/// The number and the bytes of those entries of a message that the log lacks. A new leader also sends entries
/// that a follower has.
fn entries_to_write(log: &Log, shard: ShardId, entries: &[Entry], message_bytes: u64) -> (u64, u64) {
    let is_held = |entry: &&Entry| holds(log, shard, entry.log_id);
    let (mut count, mut bytes) = (entries.len() as u64, message_bytes);
    for entry in entries.iter().take_while(is_held) {
        count -= 1;
        if let EntryPayload::Normal(batch) = &entry.payload {
            bytes = bytes.saturating_sub(batch.bytes.len() as u64);
        }
    }
    (count, bytes)
}

/// openraft ends the stream after an error.
fn is_last(result: &AppendResult<TypeConfig>) -> bool {
    result.is_err()
}

/// Returns the next item if it is ready, without waiting.
async fn poll_now<S: futures_util::Stream + Unpin>(stream: &mut S) -> Option<Option<S::Item>> {
    futures_util::future::poll_fn(|cx| match stream.poll_next_unpin(cx) {
        std::task::Poll::Ready(item) => std::task::Poll::Ready(Some(item)),
        std::task::Poll::Pending => std::task::Poll::Ready(None),
    })
    .await
}

impl RpcServer {
    /// Serves an identify request, and the exchange of member addresses that may follow it.
    pub(super) async fn serve_identify(
        &self,
        heard: &AuthenticatedCaller,
        mut stream: Stream,
    ) -> io::Result<()> {
        if heard.hello.cluster != self.identity.bus_cluster() {
            let refusal = "the caller belongs to another cluster".to_owned().into();
            return heard.respond(&mut stream, Err(refusal)).await;
        }
        heard.respond(&mut stream, Ok(self.identity.credentials())).await?;
        let Ok(Ok(place)) = timeout(DISCOVERY_TIMEOUT, read_small(&mut stream, JOIN_BYTES_MAX)).await else {
            return Ok(());
        };
        let place: String = decode(&place)?;
        let places: Vec<String> = self.peers.candidate_addrs().into_iter().collect();
        // A known address needs no discovery.
        if !self.peers.addrs().contains(&place) {
            self.peers.add_reported_addrs(vec![place]);
        }
        send(&mut stream, &encode(&places)).await
    }

    /// Decides whether an unknown run may supersede the member that it claims to be. Returns true if the
    /// member's previous run is certainly dead.
    ///
    /// # Errors
    /// If another run of the same data directory is alive at the member's address.
    pub(super) async fn check_for_copy(&self, id: NodeId, it: &Credentials) -> Result<bool, Refusal> {
        let Some(member) = self.identity.conflicting_member(id, it) else { return Ok(true) };
        if is_injected(Bug::CopyTakesOver) {
            return Ok(true);
        }
        if self.identity.is_undecided(id, it.run()) {
            return Ok(self.leads());
        }
        let asked = Instant::now();
        let lives = match timeout(IDENTIFY_TIMEOUT, self.peers.dialer.identify(id, &member.bus)).await {
            Ok(Ok((there, _))) => there.incarnation == it.incarnation && there.run() != it.run(),
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => false,
            _ => {
                let hears = self.has_heard(id, asked);
                if self.identity.conflicting_member(id, it).is_none() {
                    return Ok(true);
                }
                // The member may be dead or partitioned. Only a leader that still gets responses from it can
                // tell.
                if !hears {
                    self.identity.note_undecided(id, it.run());
                    // While another node leads, its record decides which run is the member, not this
                    // inconclusive check (R90).
                    return Ok(self.leads());
                }
                true
            }
        };
        if lives { Err(Refusal { why: copy_message(id, &member), distrust: true }) } else { Ok(true) }
    }

    fn leads(&self) -> bool {
        self.raft.metrics().borrow_watched().state == ServerState::Leader
    }

    /// Whether a member has responded to this node, as its leader, after `since`.
    fn has_heard(&self, id: NodeId, since: Instant) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.heartbeat.as_ref().and_then(|all| all.get(&id).cloned().flatten());
        last.is_some_and(|last| last.0 > since)
    }
}
