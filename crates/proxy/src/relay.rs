//! Forwards a client's commands to the nodes.
//!
//! Only one batch is in flight at a time, so commands take effect in order even when they go to different
//! nodes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_env::{Instant, Stream, clock, timeout};
use quorate_inject::{Bug, is_injected};

use crate::Proxy;
use crate::client::{BATCH_BYTES_MAX, Batch, Client};
use crate::link::{Link, Peer, with_timeout};
use crate::nodes::Position;
use crate::session_state::{Kind, SessionState};

/// How long a client waits for a primary session, and for a silent node while other nodes are ready.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many times a command is sent in all when its node fails.
const TRIES: usize = 3;
/// How long a client has to read the remaining replies when its connection is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

const UNKNOWN: &str = "UNKNOWN the command may have been applied: the proxy has lost its node before the \
     reply. It may still be applied: retry it only if it is idempotent, or with ONCE";
const NOT_APPLIED: &str =
    "CLUSTERDOWN NOQUORUM the command was not applied: the proxy has no node for it. It is safe to retry";

/// The reply of a stopping node to a blocked command. The command has had no effect.
const UNBLOCKED: &[u8] = b"-UNBLOCKED force unblock";

/// The client's connection must be closed.
struct Disconnect;

impl From<io::Error> for Disconnect {
    fn from(_: io::Error) -> Self {
        Self
    }
}

/// A client's primary session. It counts towards its node's clients until it is dropped.
struct PrimarySession {
    proxy: Arc<Proxy>,
    link: Link,
    /// When the last keepalive was sent. Keepalives stop the node's `timeout` from closing the session while
    /// the client reads elsewhere.
    last_keepalive: Instant,
}

impl Drop for PrimarySession {
    fn drop(&mut self) {
        self.proxy.nodes.with(self.link.node, |node| node.clients = node.clients.saturating_sub(1));
    }
}

/// One client, with its sessions at the nodes.
pub(crate) struct Relay {
    proxy: Arc<Proxy>,
    client: Client,
    peer: Peer,
    session: SessionState,
    /// Never sent READONLY, so its reads are linearizable.
    primary: Option<PrimarySession>,
    /// The timeline of the latest primary session, if there was one.
    timeline: Option<i64>,
    /// READONLY sessions, by node.
    readers: BTreeMap<u64, Link>,
    /// The position that a node must reach to serve this client's reads (session consistency). `None`: the
    /// client may have seen everything that is committed.
    seen: Option<Position>,
}

impl Relay {
    pub(crate) fn new(proxy: Arc<Proxy>, stream: Stream, peer: Peer) -> Self {
        let (client, (session, primary, timeline, readers)) =
            (Client::new(&proxy, stream), Default::default());
        Self { proxy, client, peer, session, primary, timeline, readers, seen: Some(Position::default()) }
    }

    /// Serves the client until its connection ends.
    pub(crate) async fn serve_client(mut self) {
        let _either_way = self.serve().await;
        (self.primary, self.readers) = Default::default();
        if let Some(fault) = self.client.protocol_error.take() {
            self.client.error(&fault);
        }
        let _gone = timeout(CLOSE_TIMEOUT, self.client.wire.shutdown()).await;
    }

    async fn serve(&mut self) -> Result<(), Disconnect> {
        if !self.ensure_primary().await? {
            self.client.error(NOT_APPLIED);
            return Err(Disconnect);
        }
        loop {
            let mut batch = self.next_batch().await?;
            let kind = batch.pending[0].0;
            // A pinned connection is read without the limits for unauthenticated clients.
            let pins = kind == Kind::Pins && self.is_logged_in().await?;
            match kind {
                Kind::Http => return Err(Disconnect),
                Kind::Pins if pins => return self.pin_to_primary(batch).await,
                Kind::SetsState | Kind::ReadOnly(_) | Kind::Redirect if self.session.in_multi => {
                    return self.pin_to_primary(batch).await;
                }
                Kind::Redirect => {
                    self.client.error("ERR this is a proxy: it follows the nodes for its clients")
                }
                Kind::ReadOnly(true) if self.session.is_logged_in => self.begin_readonly().await?,
                kind => {
                    self.balance_reads(&mut batch).await?;
                    match (kind, self.send_to_primary(&mut batch).await?) {
                        (Kind::ReadOnly(false), true) => self.session.is_readonly = false,
                        (Kind::Unknown | Kind::Pins | Kind::ReadOnly(true), true) => {
                            return self.pin_to_primary(batch).await;
                        }
                        (Kind::SetsState, true) => self.record_state(&batch).await?,
                        _ => {}
                    }
                }
            }
        }
    }

    /// Whether the node accepts the client's commands without AUTH. The password may have been removed since
    /// the client connected.
    async fn is_logged_in(&mut self) -> Result<bool, Disconnect> {
        if !self.session.is_logged_in && self.ensure_primary().await? {
            let link = &mut self.primary.as_mut().ok_or(Disconnect)?.link;
            self.session.is_logged_in =
                !with_timeout(link.call(&["QUORATE", "POSITION"])).await?.starts_with(b"-");
        }
        Ok(self.session.is_logged_in)
    }

    /// Handles READONLY. The primary session must stay linearizable, so a second session at the same node
    /// applies the user's permissions and `rename-command`. If that session cannot be opened, the read
    /// sessions apply them later.
    async fn begin_readonly(&mut self) -> Result<(), Disconnect> {
        self.ensure_primary().await?;
        let primary = self.primary.as_ref().map(|primary| primary.link.node);
        let asked = async {
            let mut link = Self::open(&self.proxy, primary?, self.peer, &self.session).await.ok()?;
            with_timeout(link.call(&["READONLY"])).await.ok()
        };
        let refusal =
            asked.await.filter(|reply| reply.starts_with(b"-NOPERM") || reply.starts_with(b"-ERR unknown"));
        self.session.is_readonly |= refusal.is_none();
        self.client.wire.out.extend_from_slice(refusal.as_deref().unwrap_or(b"+OK\r\n"));
        Ok(())
    }

    async fn record_state(&mut self, batch: &Batch) -> Result<(), Disconnect> {
        self.session.record(&batch.line.iter().map(Vec::as_slice).collect::<Vec<_>>());
        self.readers.clear();
        // After RESET only a node knows whether the client must authenticate.
        if !self.session.is_logged_in {
            self.primary = None;
            self.ensure_primary().await?;
        }
        Ok(())
    }

    async fn next_batch(&mut self) -> Result<Batch, Disconnect> {
        while self.client.is_behind() {
            self.client.drive_io(false).await?;
        }
        loop {
            match self.client.take_batch(self.session.is_logged_in) {
                Some(batch) => return Ok(batch),
                None if self.client.has_ended() => return Err(Disconnect),
                None => {}
            }
            let is_closed = async {
                let link = &mut self.primary.as_mut()?.link;
                while link.drive_io().await.is_ok() {}
                Some(())
            };
            tokio::select! {
                biased;
                Some(()) = is_closed => self.on_primary_lost().await?,
                turned = self.client.drive_io(true) => turned?,
            }
        }
    }

    /// Opens a session at a node and replays the client's session state.
    async fn open(proxy: &Proxy, id: u64, peer: Peer, session: &SessionState) -> io::Result<Link> {
        let addr = proxy.nodes.with(id, |node| node.addr.clone()).ok_or(io::ErrorKind::NotFound)?;
        let mut link = Link::open(proxy, &addr, peer).await?.expect_node(id)?;
        for line in session.lines() {
            link.query(line).await?;
        }
        Ok(link)
    }

    /// Ensures that there is a primary session, and returns false on a timeout. Moves away from a node that
    /// is not ready, if possible.
    async fn ensure_primary(&mut self) -> Result<bool, Disconnect> {
        let proxy = &self.proxy;
        if self.primary.as_ref().is_some_and(|primary| {
            self.session.in_transaction() || !proxy.nodes.is_unavailable(primary.link.node, Duration::ZERO)
        }) {
            return Ok(true);
        }
        let end = Instant::now() + FAILOVER_TIMEOUT;
        while Instant::now() < end {
            for id in proxy.nodes.primary_candidates(&proxy.options.zone) {
                // Count the client before connecting, so that a burst of clients is spread over the nodes.
                proxy.nodes.with(id, |node| node.clients += 1);
                let opened = async {
                    let mut link = Self::open(proxy, id, self.peer, &self.session).await?;
                    if self.timeline.is_some() {
                        // WAIT and PUBLISH at the new node must cover the writes made through the old one.
                        with_timeout(link.call(&["QUORATE", "POSITION", "NOW"])).await?;
                    }
                    io::Result::Ok(link)
                };
                match opened.await {
                    Ok(link) => {
                        self.session.is_logged_in |= link.is_logged_in;
                        let has_changed =
                            self.timeline.replace(link.timeline).is_some_and(|old| old != link.timeline);
                        self.primary = Some(PrimarySession {
                            proxy: proxy.clone(),
                            link,
                            last_keepalive: Instant::now(),
                        });
                        // A takeover may have lost the client's writes, so nothing on this connection may
                        // confirm them.
                        return if has_changed { Err(Disconnect) } else { Ok(true) };
                    }
                    Err(error) => {
                        proxy.nodes.with(id, |node| node.clients = node.clients.saturating_sub(1));
                        if is_auth_error(&error) {
                            self.client.error(&error.to_string());
                            return Err(Disconnect);
                        }
                    }
                }
            }
            clock::sleep(POLL_INTERVAL).await;
        }
        Ok(self.primary.is_some())
    }

    /// Handles the loss of the primary session. The client is disconnected if it is in a transaction, or if
    /// the node is still running and so closed the session on purpose (CLIENT KILL, `timeout`). A node
    /// without a quorum closes sessions so that they move.
    async fn on_primary_lost(&mut self) -> Result<(), Disconnect> {
        let Some(primary) = self.primary.take() else { return Ok(()) };
        let (id, start) = (primary.link.node, primary.link.start);
        let was_deliberate = self.proxy.nodes.with(id, |node| node.has_quorum) == Some(true)
            && !self.proxy.nodes.is_unavailable(id, FAILOVER_TIMEOUT)
            && Self::open(&self.proxy, id, Peer::PROXY, &SessionState::default())
                .await
                .is_ok_and(|link| link.start == start);
        if was_deliberate || self.session.in_transaction() { Err(Disconnect) } else { Ok(()) }
    }

    /// Sends the pending commands to the primary session and relays the replies. Returns whether the last
    /// reply was a success.
    async fn send_to_primary(&mut self, batch: &mut Batch) -> Result<bool, Disconnect> {
        let mut succeeded = false;
        'tries: for _ in 0..TRIES {
            if batch.pending.is_empty() || !self.ensure_primary().await? {
                break;
            }
            if batch.kinds().any(|kind| !matches!(kind, Kind::NoData | Kind::SetsState))
                && !is_injected(Bug::ProxyForgetsWrites)
            {
                self.seen = None;
            }
            let link = &mut self.primary.as_mut().expect("just found").link;
            link.wire.out.extend_from_slice(batch.pending_bytes());
            while let Some((kind, _)) = batch.pending.front().copied()
                && let Some(reply) =
                    next_reply(&self.proxy, &mut self.client, link, FAILOVER_TIMEOUT, kind == Kind::Blocking)
                        .await?
            {
                let can_move = !self.session.in_transaction() && !batch.awaits_new_entries;
                if kind == Kind::Blocking && reply.starts_with(UNBLOCKED) && can_move {
                    self.primary = None;
                    // Give the health check time to notice that the node is not ready.
                    clock::sleep(2 * POLL_INTERVAL).await;
                    continue 'tries;
                }
                succeeded = !reply.starts_with(b"-");
                self.session.on_reply(kind, succeeded);
                self.client.wire.out.extend_from_slice(&reply);
                batch.pending.pop_front();
            }
            if batch.pending.is_empty() {
                return Ok(succeeded);
            }
            // The client disconnected while blocked. The node must see the end of the stream, after all
            // remaining input.
            if batch.pending[0].0 == Kind::Blocking && self.client.wire.has_ended {
                return self.pin_to_primary(Batch::default()).await.and(Err(Disconnect));
            }
            self.on_primary_lost().await?;
            if !batch.kinds().all(Kind::is_retryable) && !is_injected(Bug::ProxyRepeatsWrites) {
                return self.fail(batch, UNKNOWN);
            }
        }
        self.fail(batch, NOT_APPLIED)
    }

    /// Replies to the pending commands with errors.
    fn fail(&mut self, batch: &Batch, of_writes: &str) -> Result<bool, Disconnect> {
        for kind in batch.kinds() {
            // The commands behind it would run outside their transaction, or in another database.
            if matches!(kind, Kind::Multi | Kind::Watch | Kind::SetsState) {
                return Err(Disconnect);
            }
            self.client.error(if kind.is_retryable() { NOT_APPLIED } else { of_writes });
        }
        Ok(false)
    }

    /// Sends a batch of READONLY reads to the eligible nodes. Commands that no node has served stay pending.
    async fn balance_reads(&mut self, batch: &mut Batch) -> Result<(), Disconnect> {
        if !self.session.is_readonly
            || self.session.in_transaction()
            || !batch.kinds().all(|kind| matches!(kind, Kind::Read(_)))
        {
            return Ok(());
        }
        if let Some(primary) =
            self.primary.as_mut().filter(|primary| primary.last_keepalive.elapsed() > POLL_INTERVAL)
        {
            primary.last_keepalive = Instant::now();
            // Keepalive: an empty line gets no reply.
            primary.link.wire.out.extend_from_slice(b"\r\n");
        }
        let (proxy, mut failed) = (self.proxy.clone(), Vec::new());
        while let Some((Kind::Read(slot), _)) = batch.pending.front().copied()
            && let Some(id) = proxy.nodes.reader(&proxy.options, slot, &failed)
        {
            let count = batch.pending.len();
            proxy.nodes.with(id, |node| node.outstanding += count);
            let outcome = self.read_at(id, batch).await;
            proxy.nodes.with(id, |node| {
                node.outstanding = node.outstanding.saturating_sub(count);
                node.reads += (count - batch.pending.len()) as u64;
            });
            self.readers.extend(outcome?.map(|link| (id, link)));
            failed.push(id);
        }
        Ok(())
    }

    /// Sends the pending reads to node `id`. Returns the session for reuse if all of them were served.
    async fn read_at(&mut self, id: u64, batch: &mut Batch) -> Result<Option<Link>, Disconnect> {
        let opened = async {
            if let Some(link) = self.readers.remove(&id) {
                return Ok(link);
            }
            let mut link = Self::open(&self.proxy, id, self.peer, &self.session).await?;
            // If the user may not run READONLY, the reads are linearizable instead.
            with_timeout(link.call(&["READONLY"])).await.map(|_| link)
        };
        // If its password is no longer valid, the client uses only its primary session.
        let Ok(mut link) =
            opened.await.inspect_err(|error| self.session.is_readonly &= !is_auth_error(error))
        else {
            return Ok(None);
        };
        let floor = match &self.seen {
            Some(seen) if link.position.reaches(seen) || is_injected(Bug::ProxyForgetsReads) => None,
            Some(seen) => Some(seen.text()),
            None => Some("NOW".to_owned()),
        };
        floor.iter().for_each(|floor| link.send(&["QUORATE", "POSITION", floor]));
        link.wire.out.extend_from_slice(batch.pending_bytes());
        link.send(&["QUORATE", "POSITION"]);
        let (proxy, client) = (&*self.proxy, &mut self.client);
        if floor.is_some()
            && next_reply(proxy, client, &mut link, Duration::ZERO, false)
                .await?
                .is_none_or(|reply| reply.starts_with(b"-"))
        {
            return Ok(None);
        }
        while let Some(reply) = next_reply(proxy, client, &mut link, Duration::ZERO, false).await? {
            if batch.pending.pop_front().is_none() {
                self.seen = Position::parse(&reply);
                link.position = self.seen.clone().unwrap_or_default();
                return Ok(Some(link));
            }
            self.seen = None;
            client.wire.out.extend_from_slice(&reply);
        }
        Ok(None)
    }

    /// Pins the client to its primary session. From now on traffic is passed through in both directions, and
    /// the two connections end together.
    async fn pin_to_primary(&mut self, batch: Batch) -> Result<(), Disconnect> {
        if !batch.pending.is_empty() {
            self.ensure_primary().await?;
        }
        self.readers.clear();
        let (client, link, mut is_ended) =
            (&mut self.client, &mut self.primary.as_mut().ok_or(Disconnect)?.link, false);
        link.wire.out.extend_from_slice(batch.pending_bytes());
        loop {
            client.wire.out.unsplit(link.input.split());
            while link.wire.out.len() < BATCH_BYTES_MAX
                && let Some(batch) = client.take_batch(true)
            {
                link.wire.out.extend_from_slice(batch.pending_bytes());
            }
            if client.has_ended() && link.wire.is_written() && !std::mem::replace(&mut is_ended, true) {
                link.wire.shutdown().await?;
            }
            // Backpressure: unread replies stay at the node, which enforces its output buffer limits.
            let (id, has_room, is_idle) = (
                link.node,
                client.wire.out.len() < BATCH_BYTES_MAX || client.is_input_full(),
                link.wire.is_written(),
            );
            tokio::select! {
                biased;
                turned = client.drive_io(is_idle) => turned?,
                turned = link.drive_io_if(has_room) => turned?,
                () = until_lost(&self.proxy, id, FAILOVER_TIMEOUT) => return Err(Disconnect),
            }
        }
    }
}

/// Whether the error concerns the client, so that every node would return it.
fn is_auth_error(error: &io::Error) -> bool {
    ["DENIED", "WRONGPASS", "NOAUTH", "NOPERM"].iter().any(|word| error.to_string().starts_with(word))
}

async fn until_lost(proxy: &Proxy, id: u64, silence: Duration) {
    loop {
        clock::sleep(POLL_INTERVAL.max(silence / 5)).await;
        if proxy.nodes.is_unavailable(id, silence) {
            return;
        }
    }
}

/// The next reply of a node. `None` if the node is lost, or if the client disconnects during a blocking
/// command (`waits`).
async fn next_reply(
    proxy: &Proxy,
    client: &mut Client,
    link: &mut Link,
    silence: Duration,
    waits: bool,
) -> Result<Option<Bytes>, Disconnect> {
    let mut is_lost = std::pin::pin!(until_lost(proxy, link.node, silence));
    loop {
        if let Some(reply) = link.take_reply()? {
            return Ok(Some(reply));
        }
        if waits && client.wire.has_ended {
            return Ok(None);
        }
        let has_room = !client.is_behind();
        tokio::select! {
            biased;
            turned = link.drive_io_if(has_room) => if turned.is_err() { return Ok(None) },
            turned = client.drive_io(false) => turned?,
            () = &mut is_lost => return Ok(None),
        }
    }
}
