//! Implements openraft's network on the cluster bus: pipelined replication, heartbeats, votes and snapshot
//! transfers.
//!
//! | module | purpose |
//! |---|---|
//! | `append_timeout` | adapts the timeout of large requests to a slow link |
//! | `pipeline` | one replication stream: requests in flight, and the delay of commit-only requests |
//! | `snapshot` | sends a snapshot, and resumes an interrupted transfer |

mod append_timeout;
mod pipeline;
mod snapshot;

use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyerror::AnyError;
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt};
use openraft::async_runtime::MpscSender;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use quorate_env::Instant;
use quorate_inject::{Bug, inject, is_injected};
use quorate_log::{Log, ShardId};
use tokio::sync::watch;

use self::append_timeout::AppendTimeout;
use super::flush_reports::FlushReports;
use super::history::History;
use super::leader_lease::Announced;
use super::learner_sync::LearnerSync;
use super::revert_checks::disown_forgotten_vote;
use crate::runtime::adaptive_timeouts::{self, RaftClock};
use crate::runtime::lazy_poll::LazyPoll;
use crate::runtime::mpsc;
use crate::snapshot::{Snapshot, SnapshotFile, SnapshotStore};
use crate::transport::history::exchanges_reports;
use crate::transport::messages::{LogStatus, Request, Response};
use crate::transport::{Class, Connection, Peers};
use crate::types::{LogId, Member, NodeId, Role, StoredMembership, TypeConfig, Vote};

pub(crate) use append_timeout::AppendTimeouts;
pub(crate) use snapshot::{SnapshotContents, send_snapshot};

/// The maximum number of append requests in flight on one connection.
const PIPELINE_MAX: usize = 64;
/// The delay before reconnecting to an unreachable follower.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// The maximum backoff of the shards other than shard 0, of which there may be many.
const OTHER_SHARDS_BACKOFF_MAX: Duration = Duration::from_millis(200);
/// A follower counts as unreachable if an append request has no response for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The extra timeout per byte sent. It allows for a slow disk or network of 20 MB/s.
pub(super) const NS_PER_BYTE: u64 = 50;
/// From this round-trip time on, a member is remote, like one in another region. A new connection would take
/// a noticeable time.
const REMOTE_ROUND_TRIP_MIN: Duration = Duration::from_millis(5);
/// Timeout of a small request. It is raised to several round trips if that is longer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Creates openraft's clients for the other members.
pub(crate) struct Network {
    pub(crate) peers: Peers,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) raft_clock: Arc<RaftClock>,
    /// Mutes a leader without a quorum; see [`super::leader_lease`].
    pub(crate) is_silent: Arc<AtomicBool>,
    /// Whether the last membership in this node's log makes it a voter.
    pub(crate) is_voter: Arc<AtomicBool>,
    pub(crate) announced: Arc<Announced>,
    pub(crate) append_timeouts: AppendTimeouts,
    pub(super) flush_reports: Arc<FlushReports>,
    pub(crate) membership: Arc<Mutex<StoredMembership>>,
    pub(crate) history: Arc<History>,
    pub(crate) log: Log,
    pub(crate) shard: ShardId,
}

impl Network {
    fn client(&self, target: NodeId, node: &Member, purpose: Purpose) -> PeerClient {
        self.peers.set_addr(target, node);

        let membership = self.membership.lock().expect("not poisoned");
        let own = membership.membership().member(self.peers.identity().node_id());
        let is_in_other_region = own.is_some_and(|own| own.region != node.region);
        let is_remote = is_in_other_region
            || self.peers.round_trip(target).estimate().is_some_and(|time| time >= REMOTE_ROUND_TRIP_MIN);

        PeerClient {
            peers: self.peers.clone(),
            snapshots: self.snapshots.clone(),
            raft_clock: self.raft_clock.clone(),
            is_silent: self.is_silent.clone(),
            is_voter: self.is_voter.clone(),
            announced: self.announced.clone(),
            flush_reports: self.flush_reports.clone(),
            history: self.history.clone(),
            learner_sync: LearnerSync {
                log: self.log.clone(),
                shard: self.shard,
                target,
                membership: self.membership.clone(),
            },
            target,
            to_witness: node.role == Role::Witness,
            purpose,
            append_timeout: Arc::default(),
            all_timeouts: self.append_timeouts.clone(),
            dial_from: None,
            idle: is_remote.then(Arc::default),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, node: &Arc<Member>) -> PeerClient {
        self.client(target, node, Purpose::Log)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Arc<Member>) -> PeerClient {
        self.client(target, node, Purpose::Heartbeat)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Log,
    Heartbeat,
}

/// openraft's client for one member.
pub(crate) struct PeerClient {
    peers: Peers,
    snapshots: SnapshotStore,
    raft_clock: Arc<RaftClock>,
    is_silent: Arc<AtomicBool>,
    is_voter: Arc<AtomicBool>,
    announced: Arc<Announced>,
    flush_reports: Arc<FlushReports>,
    history: Arc<History>,
    learner_sync: LearnerSync,
    target: NodeId,
    to_witness: bool,
    purpose: Purpose,
    append_timeout: Arc<AppendTimeout>,
    all_timeouts: AppendTimeouts,
    /// The earliest time to reconnect after a failure. Without it, openraft would retry with every new entry.
    dial_from: Option<Instant>,
    /// For a remote member: a connection for the next stream. openraft starts a stream for each step of its
    /// search.
    idle: Option<Arc<Mutex<Option<Connection>>>>,
}

type Rpc<T> = Result<T, RPCError<TypeConfig>>;
type Appended = Rpc<AppendResult<TypeConfig>>;

/// The response to an append request that had the vote `own`, as openraft may see it.
fn screen_result(mut result: AppendResult<TypeConfig>, own: Vote) -> AppendResult<TypeConfig> {
    if let Err(AppendError::HigherVote(vote)) = &mut result {
        disown_forgotten_vote(vote, own);
    }
    result
}

fn unreachable(e: &io::Error) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(e))
}

fn unexpected(response: Response) -> RPCError<TypeConfig> {
    let text = match response {
        Response::Failed(why) => why,
        other => format!("unexpected response: {other:?}"),
    };
    RPCError::Network(NetworkError::new(&AnyError::error(text)))
}

impl PeerClient {
    /// Sends a request on the control connection.
    async fn call(&self, request: Request) -> Rpc<Response> {
        self.announce(&request);
        let limit = self.peers.round_trip(self.target).timeout(REQUEST_TIMEOUT);
        self.peers.call(self.target, request, limit).await.map_err(|e| unreachable(&e))
    }

    /// Records what a request tells another node, before it leaves. Otherwise an inline read could be older
    /// than a reply of that node.
    fn announce(&self, request: &Request) {
        match request {
            Request::Heartbeat(heartbeat) => self.announced.commit(heartbeat.leader_commit),
            Request::Transfer(transfer) => {
                inject!(InlineReadDuringTransfer => return);
                self.announced.end_terms_before(transfer.from_leader().leader_id.term + 1);
            }
            _ => {}
        }
    }

    /// Fails while this leader is silent, so that the nodes that have a quorum can elect another.
    fn check_not_silent(&self) -> io::Result<()> {
        if self.is_silent.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::HostUnreachable.into());
        }
        Ok(())
    }

    /// Returns a connection for entries, and the signal that the follower has fallen too far behind.
    async fn connect(&self) -> io::Result<(Connection, watch::Receiver<()>)> {
        // A failure below closes the idle connection.
        let idle = self.idle.as_ref().and_then(|idle| idle.lock().expect("not poisoned").take());
        self.check_not_silent()?;
        let too_far_behind = self.peers.replication_closed(self.target)?;

        let connection = match idle {
            Some(connection) => connection,
            None => self.history.dial_as_leader(&self.peers, self.target, Class::Log).await?,
        };
        Ok((connection, too_far_behind))
    }

    /// Starts a task that sends the requests of `input`, and returns their responses. Dropping the result
    /// ends the task and closes the connection.
    fn start_stream<S>(
        &self,
        connection: Connection,
        mut too_far_behind: watch::Receiver<()>,
        input: S,
    ) -> BoxStream<'static, Appended>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let target = self.target;
        let run = connection.run;
        let peers = self.peers.clone();
        let is_follower_waiting = move || peers.is_waiting(target);
        // The record lets the handshake refuse a follower that returns with less than it acknowledged (R143).
        let identity = self.peers.identity().clone();
        let record_acknowledged = move |term, index| {
            identity.record_acknowledged(term, target, run, index).map_err(io::Error::other)
        };

        let (tx, rx) = mpsc::channel(PIPELINE_MAX);
        let idle = self.idle.clone();
        let announced = self.announced.clone();
        let learner_sync = self.learner_sync.clone();
        let flush_reports = self.flush_reports.clone();
        let append_timeout = self.append_timeout.clone();
        self.all_timeouts.register(target, &append_timeout);
        let task = async move {
            let is_too_far_behind = pin!(too_far_behind.changed());
            let pumped = tokio::select! {
                biased;
                Ok(()) = LazyPoll::new(is_too_far_behind) => {
                    Err(io::Error::other("the follower is too far behind"))
                }
                pumped = pipeline::pump(
                    connection,
                    input,
                    &tx,
                    &announced,
                    &learner_sync,
                    &flush_reports,
                    &append_timeout,
                    is_follower_waiting,
                    record_acknowledged,
                ) => pumped,
            };
            match (pumped, idle) {
                (Err(error), _) => drop(tx.send(Err(unreachable(&error))).await),
                (Ok(connection), Some(idle)) => *idle.lock().expect("not poisoned") = connection,
                (Ok(_), None) => {}
            }
        };
        tokio::spawn(adaptive_timeouts::scope(self.raft_clock.clone(), task));

        // An acknowledgement renews the leader lease, whose length depends on the run that has sent it (R3).
        let promises = self.peers.promises.clone();
        let responses = rx.inspect(move |response| {
            if response.is_ok() {
                promises.record_acknowledgement(target, run);
            }
        });
        responses.fuse().boxed()
    }

    /// Fails if this node is no longer a voter, and the other node does not need it as a leader. `last` is
    /// the end of this node's log.
    ///
    /// A former voter campaigns until it knows that its demotion is committed, which a restart makes it
    /// forget. It must be able to win if its log is the longest: the voters may need its vote, or have its
    /// log as their [floor](super::recovering_voter). Otherwise it would only delay the election of a leader
    /// that accepts writes.
    async fn check_candidacy(&self, last: Option<LogId>) -> Rpc<()> {
        inject!(FormerVoterIsElected => return Ok(()));
        if self.is_voter.load(Ordering::Relaxed) {
            return Ok(());
        }

        let is_needed = |other: &LogStatus| {
            if is_injected(Bug::FormerVoterSkipsInformedVoters) {
                return other.voters.iter().any(|set| set.contains(&self.peers.identity().node_id()));
            }
            other.last < last
        };
        match self.call(Request::LogStatus).await? {
            Response::LogStatus(status) if is_needed(&status) => Ok(()),
            Response::LogStatus(_) => Err(unreachable(&io::Error::other("this node is no longer a voter"))),
            other => Err(unexpected(other)),
        }
    }

    /// Requests a vote or a pre-vote, with a report on this node's history if the voter understands one.
    async fn request_vote(
        &self,
        request: VoteRequest<TypeConfig>,
        is_pre_vote: bool,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        self.check_candidacy(request.last_log_id).await?;

        // A pre-vote is for the next term.
        let candidate = request.vote.leader_id;
        let own = Vote::new(candidate.term - u64::from(is_pre_vote), candidate.voted_for);

        let identity = self.peers.identity();
        let request = if exchanges_reports(identity, identity.max_level_of(self.target)) {
            Request::Campaign {
                request,
                is_pre_vote,
                history: Box::new(self.history.report_whole_log_to(self.target)),
            }
        } else {
            Request::for_vote(request, is_pre_vote)
        };

        match self.call(request).await? {
            Response::Vote(mut response) => {
                disown_forgotten_vote(&mut response.vote, own);
                Ok(response)
            }
            other => Err(unexpected(other)),
        }
    }

    /// Repeats a heartbeat until the follower responds once. openraft waits for a response before it sends
    /// the next heartbeat, so a distant follower would hear from its leader too rarely. Any response proves
    /// that the follower heard from the leader after openraft's request.
    async fn heartbeat(&self, request: AppendEntriesRequest<TypeConfig>, option: &RPCOption) -> Appended {
        let mut sent = FuturesUnordered::new();
        loop {
            sent.push(self.call(Request::Heartbeat(request.clone())));
            let again = quorate_env::sleep(self.raft_clock.stretch(option.hard_ttl()));
            let answer = tokio::select! {
                biased;
                Some(answer) = sent.next() => answer?,
                () = again => continue,
            };
            return match answer {
                Response::Append(result) => Ok(screen_result(result, request.vote)),
                other => Err(unexpected(other)),
            };
        }
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Appended {
        self.heartbeat(request, &option).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Appended>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            // A heartbeat is a control request, so that large appends do not delay it.
            if self.purpose == Purpose::Heartbeat {
                self.check_not_silent().map_err(|e| unreachable(&e))?;
                let Some(request) = input.next().await else {
                    return Ok(futures_util::stream::empty().boxed());
                };
                let result = self.heartbeat(request, &option).await;
                return Ok(futures_util::stream::once(async { result }).boxed());
            }

            if let Some(at) = self.dial_from.take() {
                quorate_env::sleep_until(at).await;
            }
            match self.connect().await {
                Ok((connection, too_far_behind)) => Ok(self.start_stream(connection, too_far_behind, input)),
                Err(error) => {
                    self.dial_from = Some(Instant::now() + RECONNECT_DELAY);
                    Err(unreachable(&error))
                }
            }
        })
    }

    async fn vote(
        &mut self,
        r: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        self.request_vote(r, false).await
    }

    async fn pre_vote(
        &mut self,
        r: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        self.request_vote(r, true).await
    }

    async fn transfer_leader(
        &mut self,
        r: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<TransferLeaderResponse<TypeConfig>> {
        match self.call(Request::Transfer(r)).await? {
            Response::Transfer(t) => Ok(t),
            other => Err(unexpected(other)),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::pin!(cancel);
        let contents = if self.to_witness {
            SnapshotContents::MetadataOnly
        } else {
            SnapshotContents::File(snapshot.snapshot)
        };
        let transfer = send_snapshot(
            &self.peers,
            &self.history,
            &self.snapshots,
            self.target,
            vote,
            snapshot.meta,
            contents,
        );
        tokio::select! {
            biased;
            closed = &mut cancel => Err(StreamingError::Closed(closed)),
            result = transfer => match result {
                Ok(mut theirs) => {
                    disown_forgotten_vote(&mut theirs, vote);
                    Ok(SnapshotResponse::new(theirs))
                }
                Err(e) => Err(StreamingError::Unreachable(Unreachable::new(&e))),
            },
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let longest =
            if self.peers.identity().is_shard_zero() { RECONNECT_DELAY } else { OTHER_SHARDS_BACKOFF_MAX };
        Some(Backoff::new(std::iter::successors(Some(RECONNECT_DELAY), move |pause| {
            Some((*pause * 2).min(longest))
        })))
    }
}
