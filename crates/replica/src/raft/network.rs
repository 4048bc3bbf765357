//! Implements openraft's network on the cluster bus: pipelined replication, heartbeats, votes and snapshot
//! transfers.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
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
use quorate_inject::{Bug, is_injected};
use quorate_log::{Log, ShardId};

use quorate_keyspace::level::behaviour;

use super::flush_reports::{FlushReports, SentRequest};
use super::history::History;
use super::leader_lease::Announced;
use super::learner_sync::LearnerSync;
use super::revert_checks::disown_forgotten_vote;
use crate::codec::{decode, encode, v5};
use crate::runtime::adaptive_timeouts::{self, RaftClock};
use crate::runtime::lazy_poll::LazyPoll;
use crate::runtime::mpsc;
use crate::snapshot::{Snapshot, SnapshotFile, SnapshotStore, Verifier};
use crate::transport::history::exchanges_reports;
use crate::transport::messages::{LogStatus, Request, Response, SnapshotHeader};
use crate::transport::{Class, Connection, Peers, decode_append_reply, encode_append};
use crate::types::{LogId, Member, NodeId, Role, SnapshotMeta, StoredMembership, TypeConfig, Vote};

/// The maximum number of append requests in flight on one connection.
const PIPELINE_MAX: usize = 64;
/// How long a request that only advances the commit index is delayed. A request with entries that follows in
/// time carries the index for free.
const COMMIT_DELAY: Duration = Duration::from_millis(2);
/// The commit of a request of this size is not delayed. The follower then applies it at the same time as the
/// leader, and not while it should acknowledge the next one.
const PROMPT_COMMIT_BYTES: usize = 16 << 10;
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
        let is_remote = own.is_some_and(|own| own.region != node.region)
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
    async fn call(&self, request: Request) -> Rpc<Response> {
        match &request {
            Request::Heartbeat(heartbeat) => self.announced.commit(heartbeat.leader_commit),
            Request::Transfer(transfer) if !is_injected(Bug::InlineReadDuringTransfer) => {
                self.announced.end_terms_before(transfer.from_leader().leader_id.term + 1);
            }
            _ => {}
        }
        let limit = self.peers.round_trip(self.target).timeout(REQUEST_TIMEOUT);
        self.peers.call(self.target, request, limit).await.map_err(|e| unreachable(&e))
    }

    /// Opens the connection for entries.
    async fn dial(&self) -> io::Result<Connection> {
        self.history.dial_as_leader(&self.peers, self.target, Class::Log).await
    }

    /// Fails if this node is no longer a voter, and the other node does not need it as a leader. `last` is
    /// the end of this node's log.
    ///
    /// A former voter campaigns until it knows that its demotion is committed, which a restart makes it
    /// forget. It must be able to win if its log is the longest: the voters may need its vote, or have its
    /// log as their [floor](super::recovering_voter). Otherwise it would only delay the election of a leader
    /// that accepts writes.
    async fn check_candidacy(&self, last: Option<LogId>) -> Rpc<()> {
        if self.is_voter.load(Ordering::Relaxed) || is_injected(Bug::FormerVoterIsElected) {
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

    async fn request_vote(
        &self,
        request: VoteRequest<TypeConfig>,
        is_pre_vote: bool,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        self.check_candidacy(request.last_log_id).await?;

        // A pre-vote is for the next term.
        let own =
            Vote::new(request.vote.leader_id.term - u64::from(is_pre_vote), request.vote.leader_id.voted_for);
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
            let is_silent = self.is_silent.clone();
            let silence = move || match is_silent.load(Ordering::Relaxed) {
                true => Err(io::Error::from(io::ErrorKind::HostUnreachable)),
                false => Ok(()),
            };
            if self.purpose == Purpose::Heartbeat {
                silence().map_err(|e| unreachable(&e))?;
                let Some(request) = input.next().await else {
                    return Ok(futures_util::stream::empty().boxed());
                };
                let result = self.heartbeat(request, &option).await;
                return Ok(futures_util::stream::once(async { result }).boxed());
            }
            if let Some(at) = self.dial_from.take() {
                quorate_env::sleep_until(at).await;
            }
            let idle = self.idle.clone();
            let attempt = async {
                let open = idle.as_ref().and_then(|idle| idle.lock().expect("not poisoned").take());
                silence()?;
                let ends = self.peers.replication_closed(self.target)?;
                match open {
                    Some(connection) => Ok((connection, ends)),
                    None => Ok((self.dial().await?, ends)),
                }
            };
            let (connection, mut ends) = match attempt.await {
                Ok(connected) => connected,
                Err(e) => {
                    self.dial_from = Some(Instant::now() + RECONNECT_DELAY);
                    return Err(unreachable(&e));
                }
            };
            let (tx, rx) = mpsc::channel(PIPELINE_MAX);
            let (peers, target) = (self.peers.clone(), self.target);
            let eager = move || peers.is_waiting(target);
            let announced = self.announced.clone();
            let (identity, run) = (self.peers.identity().clone(), connection.run);
            let note = move |term, index| {
                identity.record_acknowledged(term, target, run, index).map_err(io::Error::other)
            };
            let (learner_sync, reports) = (self.learner_sync.clone(), self.flush_reports.clone());
            // Dropping the stream drops the receiver, which ends this task and closes the connection.
            let pump = async move {
                let too_far_behind = pin!(ends.changed());
                let pumped = tokio::select! {
                    biased;
                    Ok(()) = LazyPoll::new(too_far_behind) => Err(io::Error::other("the follower is too far behind")),
                    pumped = pump(connection, input, &tx, &announced, (&learner_sync, &reports), eager, note) => pumped,
                };
                match (pumped, idle) {
                    (Err(error), _) => drop(tx.send(Err(unreachable(&error))).await),
                    (Ok(connection), Some(idle)) => *idle.lock().expect("not poisoned") = connection,
                    (Ok(_), None) => {}
                }
            };
            tokio::spawn(adaptive_timeouts::scope(self.raft_clock.clone(), pump));
            let promises = self.peers.promises.clone();
            let responses = rx.inspect(move |response| {
                if response.is_ok() {
                    promises.record_acknowledgement(target, run);
                }
            });
            Ok(responses.fuse().boxed())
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

/// An append message that awaits its response.
struct InFlight<'a> {
    sent: Instant,
    /// The vote of the leader that sent it.
    vote: Vote,
    /// The timeout of the response.
    timeout: Duration,
    /// It only repeats the previous message with a new commit index. Its success tells openraft nothing, so
    /// openraft does not get it.
    is_repetition: bool,
    /// Its end releases the report of the leader's own write.
    request: Option<SentRequest<'a>>,
}

/// Pipelines requests and yields their responses in order. `note` receives the term and the acknowledged
/// index before openraft does; if it fails, the stream ends. Returns the connection if the follower has
/// accepted every request.
async fn pump<S>(
    connection: Connection,
    input: S,
    answers: &mpsc::Sender<Appended>,
    announced: &Announced,
    (learner_sync, flush_reports): (&LearnerSync, &FlushReports),
    eager: impl Fn() -> bool,
    note: impl Fn(u64, u64) -> io::Result<()>,
) -> io::Result<Option<Connection>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    let Connection { reader, mut writer, run, max_level, last_index } = connection;
    let mut reader = LazyPoll::new(reader);
    // Commit-only requests are merged into the next message. openraft applies the response to that message to
    // them too.
    let mut outstanding: VecDeque<InFlight<'_>> = VecDeque::new();
    let mut held: Option<AppendEntriesRequest<TypeConfig>> = None;
    // The last large entry that was sent, until the follower has been told that it is committed.
    let mut large: Option<LogId> = None;
    let (mut open, mut is_withheld) = (true, false);
    // The last entry that this stream has sent, or has asked the follower about.
    let mut sent_up_to: Option<LogId> = None;
    let mut commit_due = pin!(quorate_env::sleep(COMMIT_DELAY));
    // It is not set for each message, because a timer costs more than a small message does.
    let stall_check = pin!(quorate_env::sleep(STALL_TIMEOUT));
    let mut stall_check = LazyPoll::new(stall_check);
    let mut input = LazyPoll::new(input);
    let mut closed = LazyPoll::new(poll_fn(|cx| answers.poll_closed(cx)));
    while open || held.is_some() || !outstanding.is_empty() {
        let send = tokio::select! {
            biased;
            message = reader.next_message(), if !outstanding.is_empty() => {
                let mut next = Some(message?.ok_or(io::ErrorKind::UnexpectedEof)?);
                while let Some(message) = next {
                    let to = outstanding.pop_front().ok_or(io::ErrorKind::InvalidData)?;
                    let result = screen_result(decode_append_reply(&message)?, to.vote);
                    drop(to.request);
                    let is_refused = result.is_err();
                    is_withheld = !is_refused && to.is_repetition;
                    if !is_withheld {
                        if let Ok(Some(last)) = &result {
                            note(to.vote.leader_id.term, last.index)?;
                        }
                        if answers.send(Ok(result)).await.is_err() || is_refused {
                            return Ok(None);
                        }
                    }
                    next = reader.inner().buffered()?;
                }
                continue;
            }
            request = input.next(), if open && outstanding.len() < PIPELINE_MAX => {
                let Some(request) = request else { open = false; continue };
                held = None;
                let commits_large = large.is_some() && large <= request.leader_commit;
                // Delay a commit-only request if the follower is not waiting for it, or if a response is due
                // that may bring more to send.
                if request.entries.is_empty() && !(commits_large || eager() && outstanding.is_empty()) {
                    held = Some(request);
                    commit_due.as_mut().reset(Instant::now() + COMMIT_DELAY);
                    continue;
                }
                request
            }
            // The response has arrived, and there is nothing to merge the delayed request into.
            () = std::future::ready(()), if held.is_some() && outstanding.is_empty() && eager() => {
                held.take().expect("checked by the guard")
            }
            () = &mut closed => return Ok(None),
            () = &mut commit_due, if held.is_some() => held.take().expect("checked by the guard"),
            () = &mut stall_check, if !outstanding.is_empty() => {
                let now = Instant::now();
                let deadline = outstanding[0].sent + outstanding[0].timeout;
                if now >= deadline {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                stall_check.inner().as_mut().reset(deadline.min(now + STALL_TIMEOUT));
                continue;
            }
        };
        if let Some(last) = send.entries.last() {
            learner_sync.wait_for(last.log_id.index).await?;
        }
        announced.commit(send.leader_commit);
        encode_append(&mut writer, &send);
        large = large.filter(|large| Some(*large) > send.leader_commit);
        if writer.buffered_bytes() >= PROMPT_COMMIT_BYTES {
            large = send.entries.last().map(|entry| entry.log_id);
        }
        let max_wait = STALL_TIMEOUT + Duration::from_nanos(writer.buffered_bytes() as u64 * NS_PER_BYTE);
        let sent = Instant::now();
        let last = send.entries.last().map(|e| e.log_id).or(send.prev_log_id);
        let is_repetition =
            std::mem::replace(&mut sent_up_to, last) == last && last.is_some() && send.entries.is_empty();
        let request = last.filter(|_| !is_repetition).and_then(|last| {
            flush_reports.begin_request(send.vote.leader_id.term, last.index, learner_sync.is_voter())
        });
        outstanding.push_back(InFlight { sent, vote: send.vote, timeout: max_wait, is_repetition, request });
        let mut flush = pin!(writer.flush());
        // The socket nearly always accepts the message at once, which needs no timer.
        match poll_fn(|cx| Poll::Ready(flush.as_mut().poll(cx))).await {
            Poll::Ready(flushed) => flushed?,
            Poll::Pending => {
                quorate_env::timeout(max_wait, flush).await.map_err(|_| io::ErrorKind::TimedOut)??
            }
        }
        if is_injected(Bug::AcknowledgeBeforeMajority) {
            let _ = answers.send(Ok(Ok(last))).await;
        }
    }
    // openraft backs off after a stream whose last request has no response.
    if is_withheld {
        _ = answers.send(Ok(Ok(sent_up_to))).await;
    }
    Ok(Some(Connection { reader: reader.into_inner(), writer, run, max_level, last_index }))
}

/// The contents of a snapshot transfer.
pub(crate) enum SnapshotContents {
    File(SnapshotFile),
    MetadataOnly,
}

pub(crate) async fn send_snapshot(
    peers: &Peers,
    history: &History,
    store: &SnapshotStore,
    to: NodeId,
    vote: Vote,
    meta: SnapshotMeta,
    contents: SnapshotContents,
) -> io::Result<Vote> {
    if matches!(contents, SnapshotContents::File(_)) && peers.identity().is_witness() {
        return Err(io::Error::other("a witness has no data to send"));
    }
    let c = history.dial_as_leader(peers, to, Class::Snapshot).await?;
    let _sending = store.send();
    let _pin = match &contents {
        SnapshotContents::File(file) => Some(store.pin(file)),
        SnapshotContents::MetadataOnly => None,
    };
    // A peer that loses power leaves the connection open, and the snapshot timeout is long. So abort when the
    // peer restarts.
    let restarted = peers.identity().superseded(to, c.run);
    tokio::select! {
        sent = transfer_snapshot(peers, store, to, c, vote, meta, contents) => sent,
        () = restarted => Err(io::Error::new(io::ErrorKind::ConnectionReset, "the peer was restarted")),
    }
}

async fn transfer_snapshot(
    peers: &Peers,
    store: &SnapshotStore,
    to: NodeId,
    mut c: Connection,
    vote: Vote,
    meta: SnapshotMeta,
    contents: SnapshotContents,
) -> io::Result<Vote> {
    let (metadata_only, last) =
        (crate::snapshot::metadata_only(&meta), meta.last_log_id.map(|last| last.index));
    let bytes =
        if let SnapshotContents::File(file) = &contents { file.bytes } else { metadata_only.len() as u64 };
    let shard = peers.identity().shard_prefix().map(|group| group.shard);
    tracing::info!(peer = to, bytes, shard, "sending a snapshot");
    let can_resume =
        behaviour(peers.identity().max_level_of(to).min(peers.identity().max_level())).scales_out;
    c.writer.push(&[&encode(&SnapshotHeader { vote, meta, bytes }), if can_resume { &[1] } else { &[] }]);
    let read = |offset| match &contents {
        SnapshotContents::File(file) => {
            let read = store.read_raw(file, offset);
            if !read.as_ref().is_ok_and(|chunk| !chunk.is_empty())
                && store.expected_file().is_some_and(|(newest, _)| newest.path == file.path)
            {
                peers.identity().integrity().suspect();
            }
            read
        }
        SnapshotContents::MetadataOnly => Ok(metadata_only.clone()),
    };
    let (mut offset, mut verifier) = (0, Verifier::default());
    if can_resume {
        c.writer.flush().await?;
        let received: (u64, u32) = decode(&c.reader.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?)?;
        let mut crc = 0;
        while offset < received.0.min(bytes) {
            let chunk =
                Some(read(offset)?).filter(|chunk| !chunk.is_empty()).ok_or(io::ErrorKind::UnexpectedEof)?;
            verifier.check(&chunk).inspect_err(|_| peers.identity().integrity().suspect())?;
            (offset, crc) = (offset + chunk.len() as u64, crc32c::crc32c_append(crc, &chunk));
            tokio::task::yield_now().await;
        }
        if (offset, crc) != received {
            (offset, verifier) = (0, Verifier::default());
        } else if offset > 0 {
            tracing::info!(peer = to, offset, shard, "resuming a snapshot transfer");
        }
        c.writer.push(&[&encode(&offset)]);
        c.writer.flush().await?;
    }
    while offset < bytes {
        let chunk = read(offset)?;
        if chunk.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        verifier.check(&chunk).inspect_err(|_| peers.identity().integrity().suspect())?;
        offset += chunk.len() as u64;
        c.writer.push(&[&chunk]);
        c.writer.flush().await?;
        tokio::task::yield_now().await;
    }
    let answer = c.reader.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    let answer = v5::decode::<Result<Vote, String>>(&answer)?.map_err(io::Error::other)?;
    if let (true, Some(last)) = (answer == vote, last) {
        let term = vote.leader_id().term;
        peers.identity().record_acknowledged(term, to, c.run, last).map_err(io::Error::other)?;
    }
    Ok(answer)
}
