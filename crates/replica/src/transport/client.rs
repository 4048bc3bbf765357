//! The client side of the cluster bus: connections to the other members, and requests on the control
//! connection.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::{Future, poll_fn};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use quorate_env::{Env, Instant, Stream, timeout};
use quorate_log::ShardId;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;

use super::frame::{MESSAGE_BYTES_MAX, MessageReader, MessageWriter};
use super::handshake::{self, PeerInfo};
use super::messages::{Request, Response};
use super::peer_promises::PeerPromises;
use super::peer_run::PeerRun;
use super::rejection::Rejection;
use super::round_trip::RoundTripEstimator;
use super::subscribers::ClusterSubscribers;
use super::{Class, Denied, Hello, Keyring, MAGIC, PROTOCOL_VERSION};
use crate::clock::Clock;
use crate::codec::{decode, decode_first, encode};
use crate::identity::credentials::ShardPrefix;
use crate::identity::{Identity, RunId};
use crate::types::{Member, NodeId};

/// If a handshake takes longer than this, a parallel attempt starts, and the first to finish wins. The peer
/// may be distant (a handshake takes four round trips), or its host may have been off and will never answer
/// the first attempt.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of parallel attempts. All are abandoned when the last one times out.
const ATTEMPTS_MAX: usize = 4;
/// The delay before reconnecting after a failed attempt. Requests fail immediately during it.
pub(crate) const RECONNECT_DELAY: Duration = Duration::from_millis(20);
/// For this long after a member's last forwarded batch or read, commit index updates are sent to it without
/// delay.
const EAGER_COMMIT_WINDOW: Duration = Duration::from_millis(100);
/// A control connection is reopened if it has been silent for this long and requests have timed out. Longer
/// on a slow network.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of control requests queued for one peer.
const CALLS_MAX: usize = 1024;
/// The minimum interval between round-trip samples from shards other than shard 0. Their requests come in
/// bursts that are delayed together.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(25);
/// After a failed control request, a shard other than shard 0 opens no connection to the peer for this long.
const DIAL_BACKOFF: Duration = Duration::from_millis(150);
/// The cluster version that added shards. An older node would treat any shard's connection as one for
/// shard 0.
const SHARDS_SINCE_LEVEL: u16 = 6;

/// An authenticated connection.
pub(crate) struct Connection {
    pub(crate) reader: MessageReader<ReadHalf<Stream>>,
    pub(crate) writer: MessageWriter<WriteHalf<Stream>>,
    /// The peer's run.
    pub(crate) run: RunId,
    /// The highest cluster version that the peer supports.
    pub(crate) max_level: u16,
    /// The last index of the peer's log at the handshake.
    pub(crate) last_index: u64,
}

impl Connection {
    /// Sends the only request of this connection, which has ID 1.
    pub(crate) async fn call_once(mut self, request: &Request) -> io::Result<Response> {
        self.writer.push(&[&1u64.to_le_bytes(), &encode(request)]);
        self.writer.flush().await?;
        let message = timeout(Duration::from_secs(30), self.reader.next())
            .await
            .map_err(|_| io::ErrorKind::TimedOut)??;
        decode(message.ok_or(io::ErrorKind::UnexpectedEof)?.get(8..).unwrap_or_default())
    }
}

/// Opens connections with this node's identity and secrets.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub(crate) env: Env,
    pub(crate) identity: Arc<Identity>,
    pub(crate) keyring: Keyring,
}

impl Dialer {
    pub(super) fn hello(&self, to: NodeId, class: Class) -> Hello {
        Hello {
            magic: MAGIC,
            version: PROTOCOL_VERSION,
            cluster: if class == Class::Join {
                self.identity.cluster()
            } else {
                self.identity.bus_cluster() ^ self.identity.generation_mask()
            },
            from: self.identity.node_id(),
            to,
            class,
            nonce: handshake::nonce(&*self.env.random),
            extension: Some(self.identity.hello_extension()),
        }
    }

    /// Connects to `addr` and performs the handshake. Each side checks the other against the membership (R5).
    pub(crate) async fn dial(&self, to: NodeId, addr: &str, class: Class) -> io::Result<Connection> {
        let mut attempts = Vec::new();
        while attempts.len() < ATTEMPTS_MAX {
            attempts.push(Box::pin(self.connect(addr, self.hello(to, class))));
            let first = poll_fn(|cx| {
                let mut ended = attempts.iter_mut().map(|attempt| attempt.as_mut().poll(cx));
                ended.find(Poll::is_ready).unwrap_or(Poll::Pending)
            });
            if let Ok(result) = timeout(ATTEMPT_INTERVAL, first).await {
                return result;
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    async fn connect(&self, addr: &str, hello: Hello) -> io::Result<Connection> {
        let mut stream = self.env.net.connect_node(addr, hello.class.liveness()).await?;
        let (secrets, credentials) = (self.keyring.bound_to(&stream), || self.identity.credentials());
        let it = match handshake::call(&mut stream, &secrets, &hello, credentials).await? {
            Ok(met) => met,
            Err(refusal) => {
                self.identity.note_denied(&refusal.why);
                if refusal.distrust {
                    self.identity.set_distrusted(&refusal.why);
                }
                return Err(Denied::proven(refusal.why));
            }
        };
        let PeerInfo { credentials: it, extension } = it;
        if self.identity.shard() != ShardId(0)
            && extension.is_none_or(|extension| extension.newest < SHARDS_SINCE_LEVEL)
        {
            let why = "it does not support shards: start it with a newer version".to_owned();
            return Err(Denied::proven(why));
        }
        let is_home = self.identity.is_member_address(hello.to, addr);
        self.identity.note_recovering(hello.to, it.run(), extension);
        self.identity.check(hello.to, &it, is_home).map_err(|refusal| Denied::proven(refusal.why))?;
        self.identity.record_max_level(hello.to, extension);
        let (r, w) = tokio::io::split(stream);
        let cluster = hello.cluster ^ self.identity.generation_mask();
        let timeline = (hello.class != Class::Join).then(|| self.identity.timeline_guard(cluster));
        Ok(Connection {
            reader: MessageReader::new(r, MESSAGE_BYTES_MAX),
            writer: MessageWriter::new(w).guarded_by(timeline),
            run: it.run(),
            last_index: it.last,
            max_level: extension.map_or(quorate_keyspace::level::OLDEST, |extension| extension.newest),
        })
    }
}

/// The other members of one shard, and the connections to them. Clones share their state.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) dialer: Dialer,
    /// This node's identity in shard 0.
    first: Arc<Identity>,
    links: Arc<Mutex<BTreeMap<NodeId, Peer>>>,
    /// The routes of all shards of the node.
    routes: Arc<Mutex<BTreeMap<NodeId, Weak<Route>>>>,
    /// Candidate member addresses that other nodes have reported.
    pub(super) reported_addrs: Arc<Mutex<BTreeSet<String>>>,
    subscriber_counts: ClusterSubscribers,
    /// Receives the samples of the peers' clocks.
    clock: Arc<Clock>,
    pub(crate) promises: Arc<PeerPromises>,
}

/// The address of a member and the control connection to it, shared by all shards.
struct Route {
    /// The address from the membership of shard 0, or the one that peer discovery found.
    addr: Arc<Mutex<String>>,
    control: ControlConnection,
    /// The last connection was refused, so the peer's process is not running.
    is_down: Arc<AtomicBool>,
    rejection: Rejection,
    round_trip: RoundTripEstimator,
    run: PeerRun,
    /// When the peer has last sent a control request to this node, or else when the route was made.
    called_at: Mutex<Instant>,
}

struct Peer {
    /// The bus address in the membership.
    member_addr: String,
    route: Arc<Route>,
    /// The task that sends this node's subscriber counts to the peer. Only shard 0 runs it.
    _subscriber_task: Option<AbortOnDrop>,
    /// When the peer last sent a request whose outcome it learns from the log.
    waits_since: Option<Instant>,
    /// When the last control request failed, if it did. Not set for shard 0.
    last_failure: Option<Instant>,
    /// The last logged reason why either node rejects the other in this shard.
    refused: String,
    /// Signals the replication stream to the peer to close.
    close_replication: watch::Sender<()>,
}

impl Peers {
    pub(crate) fn new(dialer: Dialer, clock: Arc<Clock>, promises: Arc<PeerPromises>) -> Self {
        let (links, routes, places, subscriber_counts) = Default::default();
        let first = dialer.identity.clone();
        Self { dialer, first, links, routes, reported_addrs: places, subscriber_counts, clock, promises }
    }

    /// Creates the peers of another shard, sharing the routes.
    pub(crate) fn of_shard(&self, dialer: Dialer) -> Self {
        Self {
            first: self.first.clone(),
            routes: self.routes.clone(),
            ..Self::new(dialer, self.clock.clone(), self.promises.clone())
        }
    }

    /// The Pub/Sub subscriber counts of all nodes.
    pub(crate) fn subscriber_counts(&self) -> &ClusterSubscribers {
        &self.subscriber_counts
    }

    /// This node's identity in this shard.
    pub(crate) fn identity(&self) -> &Arc<Identity> {
        &self.dialer.identity
    }

    /// Sets a member's address from the membership. New connections use it.
    pub(crate) fn set_addr(&self, id: NodeId, member: &Member) {
        let mut links = self.links.lock().expect("not poisoned");
        let is_first = self.identity().is_shard_zero();
        let peer = links.entry(id).or_insert_with(|| {
            let route = self.make_route(id, member);
            let subscriber_task = is_first.then(|| {
                let (addr, run) = (route.addr.clone(), route.run.clone());
                let subscriber_task =
                    self.subscriber_counts.clone().send_counts(self.dialer.clone(), id, addr, run);
                AbortOnDrop(tokio::spawn(subscriber_task).abort_handle())
            });
            let (home, waits_since, missed, refused) = Default::default();
            Peer {
                member_addr: home,
                route,
                _subscriber_task: subscriber_task,
                waits_since,
                last_failure: missed,
                refused,
                close_replication: watch::Sender::new(()),
            }
        });
        // If the membership's address is unchanged, keep the one that peer discovery found.
        if is_first && peer.member_addr != member.bus {
            member.bus.clone_into(&mut peer.member_addr);
            member.bus.clone_into(&mut peer.route.addr.lock().expect("not poisoned"));
        }
    }

    /// Returns the route that another shard already has, or creates one.
    fn make_route(&self, to: NodeId, member: &Member) -> Arc<Route> {
        let mut routes = self.routes.lock().expect("not poisoned");
        routes.retain(|_, route| route.strong_count() > 0);
        if let Some(route) = routes.get(&to).and_then(Weak::upgrade) {
            return route;
        }
        let addr = Arc::new(Mutex::new(member.bus.clone()));
        let (is_down, estimator) = (Arc::<AtomicBool>::default(), RoundTripEstimator::default());
        let (rejection, run) = (Rejection::default(), PeerRun::default());
        let control = ControlConnection::start(Link {
            dialer: Dialer { identity: self.first.clone(), ..self.dialer.clone() },
            to,
            addr: addr.clone(),
            is_down: is_down.clone(),
            rejection: rejection.clone(),
            round_trip: estimator.clone(),
            peer_run: run.clone(),
            clock: self.clock.clone(),
            promises: self.promises.clone(),
        });
        let called_at = Mutex::new(Instant::now());
        let route =
            Arc::new(Route { addr, control, is_down, rejection, round_trip: estimator, run, called_at });
        routes.insert(to, Arc::downgrade(&route));
        route
    }

    /// Sets a member's address from peer discovery. New connections use it.
    pub(crate) fn set_discovered_addr(&self, id: NodeId, addr: &str) {
        let Ok(route) = self.route(id) else { return };
        let mut known = route.addr.lock().expect("not poisoned");
        if *known != addr {
            tracing::info!(peer = id, addr, "found a member at another address");
            addr.clone_into(&mut known);
        }
    }

    /// All known addresses of the other members.
    pub(crate) fn addrs(&self) -> Vec<String> {
        let links = self.links.lock().expect("not poisoned");
        let addr = |peer: &Peer| peer.route.addr.lock().expect("not poisoned").clone();
        links.values().flat_map(|peer| [peer.member_addr.clone(), addr(peer)]).collect()
    }

    /// Records that a member is waiting for a commit, because it forwarded a batch or requested a read index.
    pub(crate) fn note_waiting(&self, id: NodeId) {
        self.with_peer(id, |peer| peer.waits_since = Some(Instant::now()));
    }

    /// Records a control request of a member.
    pub(crate) fn note_called(&self, id: NodeId) {
        if let Ok(route) = self.route(id) {
            *route.called_at.lock().expect("not poisoned") = Instant::now();
        }
    }

    /// For how long a member has sent no control request to this node. Zero for an unknown node.
    pub(crate) fn uncalled_for(&self, id: NodeId) -> Duration {
        self.route(id).map_or(Duration::ZERO, |route| route.called_at.lock().expect("not poisoned").elapsed())
    }

    /// Whether a member has recently waited for a commit.
    pub(crate) fn is_waiting(&self, id: NodeId) -> bool {
        self.with_peer(id, |peer| peer.waits_since)
            .flatten()
            .is_some_and(|since| since.elapsed() < EAGER_COMMIT_WINDOW)
    }

    /// The members that refused the last connection attempt.
    pub(crate) fn down(&self) -> BTreeSet<NodeId> {
        self.all()
            .into_iter()
            .filter(|id| self.route(*id).is_ok_and(|route| route.is_down.load(Ordering::Relaxed)))
            .collect()
    }

    /// The members with which handshakes keep failing, and why.
    pub(crate) fn rejections(&self) -> Vec<(NodeId, String)> {
        self.all()
            .into_iter()
            .filter_map(|id| Some((id, self.route(id).ok()?.rejection.lasting()?)))
            .collect()
    }

    /// Whether a member has refused this node at the last handshake, or this node has refused it.
    pub(crate) fn is_refused(&self, id: NodeId) -> bool {
        self.route(id).is_ok_and(|route| route.rejection.may_be_rolled_back())
    }

    /// The address at which a member is called.
    pub(crate) fn addr_of(&self, id: NodeId) -> io::Result<String> {
        Ok(self.route(id)?.addr.lock().expect("not poisoned").clone())
    }

    /// Notices the restarts of a member. For an unknown node it notices none.
    pub(super) fn run_of(&self, id: NodeId) -> PeerRun {
        self.route(id).map(|route| route.run.clone()).unwrap_or_default()
    }

    /// The other members of any shard.
    pub(crate) fn all(&self) -> Vec<NodeId> {
        let routes = self.routes.lock().expect("not poisoned");
        routes.iter().filter(|(_, route)| route.strong_count() > 0).map(|(id, _)| *id).collect()
    }

    /// The round-trip estimator for a member. It is empty for an unknown node.
    pub(crate) fn round_trip(&self, id: NodeId) -> RoundTripEstimator {
        self.route(id).map(|route| route.round_trip.clone()).unwrap_or_default()
    }

    /// Subscribes to the signal that closes the replication stream to a member.
    pub(crate) fn replication_closed(&self, id: NodeId) -> io::Result<watch::Receiver<()>> {
        self.with_peer(id, |peer| peer.close_replication.subscribe()).ok_or_else(no_member)
    }

    /// Closes the replication stream to a member, so that openraft decides again what to send. Returns false
    /// if there is no stream.
    pub(crate) fn close_replication(&self, id: NodeId) -> bool {
        self.with_peer(id, |peer| peer.close_replication.send(()).is_ok()).unwrap_or(false)
    }

    /// Drops the peers that are not in `members`.
    pub(crate) fn retain(&self, members: &BTreeMap<NodeId, Member>) {
        self.links.lock().expect("not poisoned").retain(|id, _| members.contains_key(id));
    }

    /// The other members.
    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.links.lock().expect("not poisoned").keys().copied().collect()
    }

    fn with_peer<T>(&self, id: NodeId, act: impl FnOnce(&mut Peer) -> T) -> Option<T> {
        self.links.lock().expect("not poisoned").get_mut(&id).map(act)
    }

    fn route(&self, id: NodeId) -> io::Result<Arc<Route>> {
        self.routes.lock().expect("not poisoned").get(&id).and_then(Weak::upgrade).ok_or_else(no_member)
    }

    /// Sends a control request and waits for its response.
    pub(crate) async fn call(&self, to: NodeId, request: Request, limit: Duration) -> io::Result<Response> {
        let control = self.route(to)?.control.clone();
        let term = match &request {
            Request::Heartbeat(request) => request.vote.leader_id().term,
            _ => 0,
        };
        let is_prompt = matches!(
            request,
            Request::Heartbeat(_)
                | Request::PreVote(_)
                | Request::Campaign { is_pre_vote: true, .. }
                | Request::Probe
                | Request::VoteReadiness
        );
        let Some(group) = self.identity().shard_prefix() else {
            let call = control.call(encode(&request), None, term, is_prompt);
            return timeout(limit, call).await.map_err(|_| io::ErrorKind::TimedOut)?;
        };
        // An older node would close the connection on a request that it cannot decode (R86).
        if self.first.max_level_of(to) < SHARDS_SINCE_LEVEL {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let request = encode(&(Request::ForShard(group), request));
        let call = control.call(request, Some(self.identity().clone()), term, is_prompt);
        let answer = timeout(limit, call).await.map_err(|_| io::ErrorKind::TimedOut)?;
        self.with_peer(to, |peer| {
            peer.last_failure = answer.is_err().then(Instant::now);
            if let Err(error) = &answer {
                report_refusal(to, &peer.route.addr.lock().expect("not poisoned"), error, &mut peer.refused);
            }
        });
        answer
    }

    /// Opens a dedicated connection.
    pub(crate) async fn dial(&self, to: NodeId, class: Class) -> io::Result<Connection> {
        if self
            .with_peer(to, |peer| peer.last_failure)
            .flatten()
            .is_some_and(|at| at.elapsed() < DIAL_BACKOFF)
        {
            return Err(io::ErrorKind::NotConnected.into());
        }
        let connection = self.dialer.dial(to, &self.addr_of(to)?, class).await?;
        if class == Class::Snapshot {
            // The response to a snapshot renews the lease as of the start of the transfer.
            self.promises.record_acknowledgement(to, connection.run);
        }
        Ok(connection)
    }
}

fn no_member() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "not a member")
}

/// A queued control request.
struct Call {
    request: Bytes,
    /// The identity of the requesting shard, or `None` for shard 0.
    shard_identity: Option<Arc<Identity>>,
    /// The leader's term if the response may acknowledge log entries, otherwise 0.
    term: u64,
    /// The peer responds immediately, so the request measures the round-trip time.
    is_prompt: bool,
    response: oneshot::Sender<io::Result<Response>>,
}

/// The state of the task that runs a control connection.
struct Link {
    dialer: Dialer,
    to: NodeId,
    addr: Arc<Mutex<String>>,
    is_down: Arc<AtomicBool>,
    rejection: Rejection,
    round_trip: RoundTripEstimator,
    peer_run: PeerRun,
    clock: Arc<Clock>,
    promises: Arc<PeerPromises>,
}

/// The control connection to one peer. It reconnects when it breaks. Responses may arrive in any order.
#[derive(Clone)]
struct ControlConnection {
    calls: mpsc::Sender<Call>,
    _task: Arc<AbortOnDrop>,
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl ControlConnection {
    fn start(link: Link) -> Self {
        let (tx, rx) = mpsc::channel(CALLS_MAX);
        let task = tokio::spawn(run_rpc(link, rx));
        Self { calls: tx, _task: Arc::new(AbortOnDrop(task.abort_handle())) }
    }

    async fn call(
        &self,
        request: Bytes,
        shard_identity: Option<Arc<Identity>>,
        term: u64,
        is_prompt: bool,
    ) -> io::Result<Response> {
        let (answer, rx) = oneshot::channel();
        let busy = |_| io::Error::new(io::ErrorKind::WouldBlock, "too many requests wait for this peer");
        self.calls
            .try_send(Call { request, shard_identity, term, is_prompt, response: answer })
            .map_err(busy)?;
        rx.await.map_err(|_| io::Error::from(io::ErrorKind::ConnectionReset))?
    }
}

async fn run_rpc(link: Link, mut calls: mpsc::Receiver<Call>) {
    let Link { dialer, to, addr, is_down, rejection, round_trip: estimator, peer_run, clock, promises } =
        link;
    let mut refused = String::new();
    while let Some(first) = calls.recv().await {
        let target = addr.lock().expect("not poisoned").clone();
        let dialed = dialer.dial(to, &target, Class::Control).await;
        rejection.record(dialed.as_ref().err());
        match dialed {
            Ok(connection) => {
                is_down.store(false, Ordering::Relaxed);
                refused.clear();
                let run = connection.run;
                peer_run.record(run);
                let note =
                    |call: &PendingCall, ControlResponse { group, response, shown_ms }: ControlResponse| {
                        promises.record_response(to, run, &response);
                        // Another log may elect its leader before log 0 has seen any clock (R66).
                        let is_sample =
                            call.shard_identity.is_none() || matches!(response, Response::Vote(_));
                        if let Some(shown_ms) = shown_ms.filter(|_| is_sample) {
                            clock.record_peer_clock(to, shown_ms, call.sent.elapsed());
                        }
                        let identity = call.shard_identity.as_ref().unwrap_or(&dialer.identity);
                        if let Some(Err(refusal)) =
                            group.map(|group| identity.check_log(to, run, group.opened))
                        {
                            return Ok(Err(Denied::proven(refusal.why)));
                        }
                        match &response {
                            Response::Append(Ok(Some(last))) => {
                                identity.record_acknowledged(call.term, to, run, last.index)?;
                            }
                            _ => identity.check_run(to, run)?,
                        }
                        Ok(check_admitted(identity, response))
                    };
                let error = run_connection(connection, first, &mut calls, &estimator, note).await;
                estimator.lost();
                tracing::debug!(peer = to, %error, "control connection ended");
            }
            Err(error) => {
                estimator.lost();
                is_down.store(error.kind() == io::ErrorKind::ConnectionRefused, Ordering::Relaxed);
                report_refusal(to, &target, &error, &mut refused);
                // The real error is logged once for all shards.
                let error =
                    if first.shard_identity.is_some() { io::ErrorKind::NotConnected.into() } else { error };
                let _ = first.response.send(Err(error));
                let pause = quorate_env::sleep(RECONNECT_DELAY);
                tokio::pin!(pause);
                // Requests during the delay fail immediately.
                loop {
                    tokio::select! {
                        biased;
                        () = &mut pause => break,
                        call = calls.recv() => match call {
                            Some(c) => drop(c.response.send(Err(io::ErrorKind::NotConnected.into()))),
                            None => return,
                        },
                    }
                }
            }
        }
    }
}

/// Returns the response, or an error if the peer's shard rejects this node.
fn check_admitted(identity: &Identity, response: Response) -> io::Result<Response> {
    match response {
        Response::ShardRefused(refusal) if refusal.distrust => {
            identity.set_distrusted(&refusal.why);
            Err(Denied::proven(refusal.why))
        }
        Response::ShardRefused(refusal) => Err(io::Error::other(refusal.why)),
        response => Ok(response),
    }
}

/// Logs why a peer rejects this node, unless the reason is unchanged.
fn report_refusal(to: NodeId, addr: &str, error: &io::Error, last: &mut String) {
    let text = error.to_string();
    if Denied::is(error) && *last != text {
        tracing::warn!(peer = to, addr, "refused by the peer: {text}");
        *last = text;
    }
}

/// A control request that awaits its response.
struct PendingCall {
    shard_identity: Option<Arc<Identity>>,
    term: u64,
    sent: Instant,
    response: oneshot::Sender<io::Result<Response>>,
}

/// A response on a control connection.
struct ControlResponse {
    group: Option<ShardPrefix>,
    response: Response,
    /// The responder's wall clock, if it sent one.
    shown_ms: Option<u64>,
}

fn decode_response(bytes: &[u8]) -> io::Result<ControlResponse> {
    let (group, (response, rest)) = match decode_first(bytes)? {
        (Response::ForShard(group), rest) => (Some(group), decode_first(rest)?),
        plain => (None, plain),
    };
    Ok(ControlResponse { group, response, shown_ms: rest.first_chunk().map(|ms| u64::from_le_bytes(*ms)) })
}

/// Runs a control connection until it fails. `note` maps each response to the caller's result; if it fails,
/// the connection closes.
async fn run_connection(
    c: Connection,
    first: Call,
    calls: &mut mpsc::Receiver<Call>,
    estimator: &RoundTripEstimator,
    note: impl Fn(&PendingCall, ControlResponse) -> Result<io::Result<Response>, String>,
) -> io::Error {
    let Connection { mut reader, mut writer, .. } = c;
    let mut waiting: BTreeMap<u64, PendingCall> = BTreeMap::new();
    // The IDs and send times of the requests that measure the round-trip time.
    let mut prompt: VecDeque<(u64, Instant)> = VecDeque::new();
    let mut next = 0u64;
    let mut send = Some(first);
    let mut heard = Instant::now();
    let mut sampled = heard;
    loop {
        while let Some(call) = send.take() {
            let is_other_shard = call.shard_identity.is_some();
            if is_other_shard {
                send = calls.try_recv().ok();
                if call.response.is_closed() {
                    continue;
                }
            }
            let sent = Instant::now();
            if waiting.is_empty() {
                heard = sent;
            }
            next += 1;
            writer.push(&[&next.to_le_bytes(), &call.request]);
            waiting.insert(
                next,
                PendingCall {
                    shard_identity: call.shard_identity,
                    term: call.term,
                    sent,
                    response: call.response,
                },
            );
            if call.is_prompt && (!is_other_shard || sent - sampled >= SAMPLE_INTERVAL) {
                sampled = sent;
                prompt.push_back((next, sent));
                estimator.set_oldest_pending(prompt.front().map(|(_, sent)| *sent));
            }
        }
        if writer.buffered_bytes() > 0 {
            // The entry of a request that timed out stays until its response arrives or the connection
            // closes.
            match timeout(IDLE_TIMEOUT, writer.flush()).await {
                Ok(Ok(())) => {}
                Ok(Err(e)) => return e,
                Err(_) => return io::ErrorKind::TimedOut.into(),
            }
        }
        let silence = quorate_env::sleep_until(heard + estimator.timeout(IDLE_TIMEOUT));
        tokio::select! {
            biased;
            message = reader.next() => match message {
                Ok(Some(m)) if m.len() >= 8 => {
                    heard = Instant::now();
                    let id = u64::from_le_bytes(m[..8].try_into().expect("eight bytes"));
                    if let Some(at) = prompt.iter().position(|(asked, _)| *asked == id) {
                        let (_, sent) = prompt.remove(at).expect("the position was just found");
                        estimator.record(sent.elapsed());
                        estimator.set_oldest_pending(prompt.front().map(|(_, sent)| *sent));
                    }
                    match decode_response(&m[8..]) {
                        Ok(answer) => if let Some(call) = waiting.remove(&id) {
                            match note(&call, answer) {
                                Ok(answer) => drop(call.response.send(answer)),
                                Err(why) => return io::Error::other(why),
                            }
                        },
                        Err(e) => return e,
                    }
                }
                Ok(_) => return io::ErrorKind::UnexpectedEof.into(),
                Err(e) => return e,
            },
            // TCP would take minutes to notice a dead peer, so use the requests that timed out.
            () = silence, if !waiting.is_empty() => {
                if waiting.values().any(|call| call.response.is_closed()) {
                    return io::ErrorKind::TimedOut.into();
                }
                heard = Instant::now();
            }
            call = calls.recv() => match call {
                Some(c) => send = Some(c),
                None => return io::ErrorKind::Interrupted.into(),
            },
        }
    }
}

/// Sends one request, on a dedicated connection, to a node whose ID is unknown.
pub(crate) async fn join_rpc(dialer: &Dialer, addr: &str, request: &Request) -> io::Result<Response> {
    let c = match dialer.dial(0, addr, Class::Join).await {
        Err(error) if Denied::is(&error) => {
            return Ok(Response::Refused(format!("refused by {addr}: {error}")));
        }
        connection => connection?,
    };
    c.call_once(request).await
}
