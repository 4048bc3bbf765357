//! openraft's network on the bus.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyerror::AnyError;
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use quorate_env::Instant;
use quorate_planted::{Bug, is_planted};
use tokio::sync::mpsc;

use crate::bus::{
    Class, Connection, Peers, Request, Response, SnapshotHeader, decode_append_reply, encode_append,
};
use crate::snapshot::{SnapshotFile, SnapshotStore};
use crate::storage::encode;
use crate::tempo::{self, Tempo};
use crate::types::{LogId, Member, NodeId, Role, Snapshot, SnapshotMeta, TypeConfig, Vote};
use crate::wire5;

/// How many append requests may be unanswered on one connection.
const PIPELINE_MAX: usize = 64;
/// A request without entries tells a follower only that more is committed; it may wait this long for company.
/// A request with entries carries it along at no cost.
const COMMIT_DELAY: Duration = Duration::from_millis(2);
/// How long an unreachable follower is left alone.
const DIAL_PAUSE: Duration = Duration::from_millis(50);
/// Further shards, of which there may be many, come to wait this long.
const FURTHER_PAUSE_MAX: Duration = Duration::from_millis(200);
/// A follower that answers nothing for so long on a log connection with requests outstanding is not there;
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// and so much longer for each byte: 20 MB/s is a slow disk or network.
const NS_PER_BYTE: u64 = 50;
/// An answer to a small request counts as lost after this long, or after several round trips where those take longer.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// Makes connections to the other members.
pub(crate) struct Network {
    pub(crate) peers: Peers,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) tempo: Arc<Tempo>,
    /// See [`crate::leadership`].
    pub(crate) is_silent: Arc<AtomicBool>,
}

impl Network {
    fn client(&self, target: NodeId, node: &Member, purpose: Purpose) -> Client {
        self.peers.set_addr(target, node);
        Client {
            peers: self.peers.clone(),
            snapshots: self.snapshots.clone(),
            tempo: self.tempo.clone(),
            is_silent: self.is_silent.clone(),
            target,
            to_witness: node.role == Role::Witness,
            purpose,
            dial_from: None,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> Client {
        self.client(target, node, Purpose::Log)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> Client {
        self.client(target, node, Purpose::Heartbeat)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Log,
    Heartbeat,
}

/// What openraft calls to reach one member.
pub(crate) struct Client {
    peers: Peers,
    snapshots: SnapshotStore,
    tempo: Arc<Tempo>,
    is_silent: Arc<AtomicBool>,
    target: NodeId,
    to_witness: bool,
    purpose: Purpose,
    /// After a failed attempt the next one waits until then: openraft asks again with every new entry.
    dial_from: Option<Instant>,
}

type Rpc<T> = Result<T, RPCError<TypeConfig>>;
type Appended = Rpc<StreamAppendResult<TypeConfig>>;
/// What a follower said, and whether that is all that it said to one message.
type Answer = (Appended, bool);

/// When the messages of a stream were sent whose answers openraft has not looked at yet, by its clock.
///
/// openraft takes an answer for every request up to the entry it names, also for one that was made after it and only tells
/// of a commit: it would believe that the follower heard from it later than it did, and its lease would be too long (R3).
/// So what it makes while answers are missing counts as made when the first of those messages was sent.
#[derive(Clone, Default)]
struct Unsettled(Arc<Mutex<VecDeque<Instant>>>);

impl Unsettled {
    fn push(&self, sent: Instant) {
        self.0.lock().expect("not poisoned").push_back(sent);
    }

    fn settle(&self) {
        self.0.lock().expect("not poisoned").pop_front();
    }

    /// As of when the next request counts. `None`: as of now.
    fn oldest(&self) -> Option<Instant> {
        let oldest = self.0.lock().expect("not poisoned").front().copied();
        oldest.filter(|_| !is_planted(Bug::OldAnswerProlongsLease))
    }
}

fn unreachable(e: &io::Error) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(e))
}

fn unexpected(response: Response) -> RPCError<TypeConfig> {
    let text = match response {
        Response::Failed(why) => why,
        other => format!("an answer that does not fit: {other:?}"),
    };
    RPCError::Network(NetworkError::new(&AnyError::error(text)))
}

impl Client {
    async fn call(&self, request: Request) -> Rpc<Response> {
        let limit = self.peers.distance(self.target).patience(ANSWER_TIME);
        self.peers.call(self.target, request, limit).await.map_err(|e| unreachable(&e))
    }

    /// Says that this node leads, again and again until the follower has answered once: openraft itself waits for an answer
    /// before it says so again, and a follower that is far would hear of its leader too rarely. An answer to any of them
    /// comes from a follower that has heard of it after openraft asked.
    async fn heartbeat(&self, request: AppendEntriesRequest<TypeConfig>, option: &RPCOption) -> Appended {
        let mut sent = FuturesUnordered::new();
        loop {
            sent.push(self.call(Request::Heartbeat(request.clone())));
            let again = quorate_env::sleep(self.tempo.stretch(option.hard_ttl()));
            let answer = tokio::select! {
                biased;
                Some(answer) = sent.next() => answer?,
                () = again => continue,
            };
            return match answer {
                Response::Append(result) => Ok(result),
                other => Err(unexpected(other)),
            };
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<AppendEntriesResponse<TypeConfig>> {
        self.heartbeat(request, &option).await.map(AppendEntriesResponse::from)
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
            let attempt = async {
                silence()?;
                let ends = self.peers.log_ends(self.target)?;
                Ok((self.peers.dial(self.target, Class::Log).await?, ends))
            };
            let (connection, mut ends) = match attempt.await {
                Ok(connected) => connected,
                Err(e) => {
                    self.dial_from = Some(Instant::now() + DIAL_PAUSE);
                    return Err(unreachable(&e));
                }
            };
            let (tx, rx) = mpsc::channel(PIPELINE_MAX);
            let (peers, target) = (self.peers.clone(), self.target);
            let eager = move || peers.is_waiting(target);
            let unsettled = Unsettled::default();
            let sent = unsettled.clone();
            let (identity, run) = (self.peers.identity().clone(), connection.run);
            let note = move |term, index| {
                identity.note_acknowledged(term, target, run, index).map_err(io::Error::other)
            };
            // Ends with the stream: a dropped receiver ends the task, and the connection with it.
            let pump = async move {
                let pumped = tokio::select! {
                    biased;
                    Ok(()) = ends.changed() => Err(io::Error::other("it is too far behind")),
                    pumped = pump(connection, input, &tx, &sent, eager, note) => pumped,
                };
                if let Err(error) = pumped {
                    let _ = tx.send((Err(unreachable(&error)), true)).await;
                }
            };
            tokio::spawn(tempo::scope(self.tempo.clone(), pump));
            Ok(settling(rx, unsettled).boxed())
        })
    }

    async fn vote(
        &mut self,
        r: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        match self.call(Request::Vote(r)).await? {
            Response::Vote(v) => Ok(v),
            other => Err(unexpected(other)),
        }
    }

    async fn pre_vote(
        &mut self,
        r: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        match self.call(Request::PreVote(r)).await? {
            Response::Vote(v) => Ok(v),
            other => Err(unexpected(other)),
        }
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
        let contents = if self.to_witness { Contents::Hollow } else { Contents::File(snapshot.snapshot) };
        let transfer =
            send_snapshot(&self.peers, &self.snapshots, self.target, vote, snapshot.meta, contents);
        tokio::select! {
            biased;
            closed = &mut cancel => Err(StreamingError::Closed(closed)),
            result = transfer => match result {
                Ok(vote) => Ok(SnapshotResponse::new(vote)),
                Err(e) => Err(StreamingError::Unreachable(Unreachable::new(&e))),
            },
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let longest = if self.peers.identity().is_first() { DIAL_PAUSE } else { FURTHER_PAUSE_MAX };
        Some(Backoff::new(std::iter::successors(Some(DIAL_PAUSE), move |pause| {
            Some((*pause * 2).min(longest))
        })))
    }
}

/// A message that is not answered yet.
struct OnTheWire {
    /// The requests that travel with it: those only told of a commit.
    companions: Vec<Option<LogId>>,
    sent: Instant,
    /// Of the leader that made it.
    term: u64,
    /// How long the answer may take.
    patience: Duration,
}

/// The answers of one stream. Who asks for the next one has looked at the one before.
fn settling(answers: mpsc::Receiver<Answer>, unsettled: Unsettled) -> impl Stream<Item = Appended> + Send {
    futures_util::stream::unfold((answers, unsettled, false), async |(mut answers, unsettled, was_last)| {
        if was_last {
            unsettled.settle();
        }
        let (answer, is_last) = answers.recv().await?;
        Some((answer, (answers, unsettled, is_last)))
    })
}

/// Sends requests as they come and yields their answers in order. `note` takes the term and the index of each before openraft
/// does; its error ends the stream.
async fn pump<S>(
    connection: Connection,
    mut input: S,
    answers: &mpsc::Sender<Answer>,
    unsettled: &Unsettled,
    eager: impl Fn() -> bool,
    note: impl Fn(u64, u64) -> io::Result<()>,
) -> io::Result<()>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    let Connection { mut reader, mut writer, .. } = connection;
    // For each message on the wire, the requests that travel with it: those only told of a commit. What the
    // follower says after it has taken the message holds for them, too, and was said later than they were made.
    let mut outstanding: VecDeque<OnTheWire> = VecDeque::new();
    let mut held: Option<AppendEntriesRequest<TypeConfig>> = None;
    let mut companions = Vec::new();
    let mut open = true;
    while open || held.is_some() || !outstanding.is_empty() {
        let stalled =
            outstanding.front().map_or(STALL_TIMEOUT, |o| o.patience.saturating_sub(o.sent.elapsed()));
        let wait = quorate_env::sleep(if held.is_some() { COMMIT_DELAY } else { stalled });
        let request = poll_fn(|cx| tempo::as_of(unsettled.oldest(), || input.poll_next_unpin(cx)));
        let send = tokio::select! {
            biased;
            message = reader.next(), if !outstanding.is_empty() => {
                let mut next = Some(message?.ok_or(io::ErrorKind::UnexpectedEof)?);
                while let Some(message) = next {
                    let to = outstanding.pop_front().ok_or(io::ErrorKind::InvalidData)?;
                    let result = decode_append_reply(&message)?;
                    if let Ok(Some(last)) = &result {
                        note(to.term, last.index)?;
                    }
                    if !answer(answers, to, result).await {
                        return Ok(());
                    }
                    next = reader.buffered()?;
                }
                continue;
            }
            request = request, if open && outstanding.len() < PIPELINE_MAX => {
                let Some(request) = request else { open = false; continue };
                if let Some(earlier) = held.take() {
                    companions.push(earlier.prev_log_id);
                }
                // Nobody there waits for it, or an answer that is due makes room for company anyway.
                if request.entries.is_empty() && !(eager() && outstanding.is_empty()) {
                    held = Some(request);
                    continue;
                }
                request
            }
            // The answer has come, and no company.
            () = std::future::ready(()), if held.is_some() && outstanding.is_empty() && eager() => {
                held.take().expect("it is there")
            }
            () = answers.closed() => return Ok(()),
            () = wait, if held.is_some() || !outstanding.is_empty() => match held.take() {
                Some(request) => request,
                None => return Err(io::ErrorKind::TimedOut.into()),
            },
        };
        encode_append(&mut writer, &send);
        let patience = STALL_TIMEOUT + Duration::from_nanos(writer.gathered() as u64 * NS_PER_BYTE);
        let companions = std::mem::take(&mut companions);
        let sent = Instant::now();
        unsettled.push(tempo::now());
        let term = send.vote.leader_id().term;
        outstanding.push_back(OnTheWire { companions, sent, term, patience });
        quorate_env::timeout(patience, writer.flush()).await.map_err(|_| io::ErrorKind::TimedOut)??;
        if is_planted(Bug::AcknowledgeBeforeMajority) {
            let last = send.entries.last().map(|e| e.log_id).or(send.prev_log_id);
            answer(answers, OnTheWire { companions: Vec::new(), sent, term, patience }, Ok(last)).await;
        }
    }
    Ok(())
}

/// Passes on what a follower said to a message and to those that travelled with it. False ends the stream.
async fn answer(
    answers: &mpsc::Sender<Answer>,
    to: OnTheWire,
    result: StreamAppendResult<TypeConfig>,
) -> bool {
    if result.is_ok() {
        for last in to.companions {
            if answers.send((Ok(Ok(last)), false)).await.is_err() {
                return false;
            }
        }
    }
    let go_on = result.is_ok();
    answers.send((Ok(result), true)).await.is_ok() && go_on
}

/// What a snapshot is sent with.
pub(crate) enum Contents {
    File(SnapshotFile),
    Hollow,
}

pub(crate) async fn send_snapshot(
    peers: &Peers,
    store: &SnapshotStore,
    to: NodeId,
    vote: Vote,
    meta: SnapshotMeta,
    contents: Contents,
) -> io::Result<Vote> {
    if matches!(contents, Contents::File(_)) && peers.identity().is_witness() {
        return Err(io::Error::other("a witness has no data to send"));
    }
    let c = peers.dial(to, Class::Snapshot).await?;
    let _sending = store.send();
    // Who loses power leaves the connection open, and a snapshot has long to arrive.
    let restarted = peers.identity().superseded(to, c.run);
    tokio::select! {
        sent = transfer_snapshot(peers, store, to, c, vote, meta, contents) => sent,
        () = restarted => Err(io::Error::new(io::ErrorKind::ConnectionReset, "it was started anew")),
    }
}

async fn transfer_snapshot(
    peers: &Peers,
    store: &SnapshotStore,
    to: NodeId,
    mut c: Connection,
    vote: Vote,
    meta: SnapshotMeta,
    contents: Contents,
) -> io::Result<Vote> {
    let (hollow, last) = (crate::snapshot::hollow(&meta), meta.last_log_id.map(|last| last.index));
    let bytes = if let Contents::File(file) = &contents { file.bytes } else { hollow.len() as u64 };
    let shard = peers.identity().group().map(|group| group.shard);
    tracing::info!(peer = to, bytes, shard, "sending a snapshot");
    c.writer.push(&[&encode(&SnapshotHeader { vote, meta, bytes })]);
    let mut offset = 0;
    while offset < bytes {
        let piece =
            if let Contents::File(file) = &contents { store.read_raw(file, offset)? } else { hollow.clone() };
        if piece.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        offset += piece.len() as u64;
        c.writer.push(&[&piece]);
        c.writer.flush().await?;
        tokio::task::yield_now().await;
    }
    let answer = c.reader.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    let answer = wire5::decode::<Result<Vote, String>>(&answer)?.map_err(io::Error::other)?;
    if let (true, Some(last)) = (answer == vote, last) {
        let term = vote.leader_id().term;
        peers.identity().note_acknowledged(term, to, c.run, last).map_err(io::Error::other)?;
    }
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_is_asked_while_answers_are_missing_counts_as_asked_before_them() {
        let unsettled = Unsettled::default();
        assert_eq!(unsettled.oldest(), None);
        let (first, second) = (Instant::from_nanos(1), Instant::from_nanos(2));
        [first, second].into_iter().for_each(|sent| unsettled.push(sent));
        let (tx, rx) = mpsc::channel(4);
        for is_last in [false, true, true] {
            tx.send((Ok(Ok(None)), is_last)).await.expect("there is room");
        }
        let mut answers = std::pin::pin!(settling(rx, unsettled.clone()));
        assert!(
            answers.next().await.expect("one for a request that travelled with the first message").is_ok()
        );
        assert!(answers.next().await.expect("the first message's own").is_ok());
        assert_eq!(unsettled.oldest(), Some(first), "openraft may not have looked at it yet");
        assert!(answers.next().await.expect("the second's").is_ok());
        assert_eq!(unsettled.oldest(), Some(second));
        drop(tx);
        assert!(answers.next().await.is_none());
        assert_eq!(unsettled.oldest(), None);
    }
}
