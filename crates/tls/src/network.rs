//! A `Network` that adds TLS to the TLS client port and the cluster bus.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quorate_env::{
    BoxFuture, ConnectOptions, Duplex, Instant, Keepalive, ListenOptions, Listener, Network, Stream, TlsPeer,
    timeout,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::task::JoinSet;

use crate::failures::{self, Link};
use crate::material::CA_FILE;
use crate::parameters::BusTlsMode;
use crate::{HANDSHAKE_TIMEOUT, PeerKind, Tls, cause, dial_failure};

/// The default limit on the concurrent handshakes of a listener. Further connections wait in its backlog.
const HANDSHAKES_MAX: usize = 1024;
/// How long to use plaintext with a node that did not speak TLS. TLS is then tried again, because the node
/// may have restarted and require it.
const TLS_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Distinguishes TLS from a plaintext bus handshake. A TLS handshake record begins with this byte.
const HANDSHAKE: u8 = 0x16;
/// This bit of the fourth byte is set in a plaintext bus handshake, and never in a TLS record.
const PLAIN: u8 = 0x80;

/// The refusal that is sent to a node that connects without TLS.
const TLS_REQUIRED: &str = "it requires TLS (tls-cluster yes): set tls-cluster on this node, with a \
     certificate that the other nodes trust";

/// Wraps a plain network, and encrypts connections as `tls-port` and `tls-cluster` require.
pub struct TlsNetwork {
    plain: Arc<dyn Network>,
    tls: Arc<Tls>,
    handshakes_max: usize,
    /// The nodes that did not speak TLS at the last attempt, and when that was.
    plain_nodes: Mutex<BTreeMap<String, Instant>>,
}

impl TlsNetwork {
    /// Adds TLS to the network `plain`.
    pub fn new(plain: Arc<dyn Network>, tls: Arc<Tls>) -> Self {
        Self { plain, tls, handshakes_max: HANDSHAKES_MAX, plain_nodes: Mutex::default() }
    }

    /// Limits the concurrent handshakes of each listener. Each of them needs a file descriptor.
    #[must_use]
    pub fn with_handshakes_max(self, handshakes_max: usize) -> Self {
        Self { handshakes_max, ..self }
    }

    fn is_known_as_plain(&self, addr: &str) -> bool {
        let known = self.plain_nodes.lock().unwrap_or_else(PoisonError::into_inner);
        known.get(addr).is_some_and(|since| since.elapsed() < TLS_RETRY_INTERVAL)
    }

    fn mark_plain(&self, addr: &str, error: &io::Error) {
        self.plain_nodes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(addr.to_owned(), Instant::now());
        let cause = cause::of(error, CA_FILE);
        failures::record(
            Link::ToNode,
            addr,
            &format!("{cause}. This node does not encrypt that connection (tls-cluster both)"),
        );
    }

    async fn dial_node(&self, addr: &str, watch: Keepalive) -> io::Result<Stream> {
        let encryption = BusTlsMode::of(&self.tls.parameters);
        let options = ConnectOptions::to_verified_peer(watch);
        let stream = self.plain.connect_with(addr, options).await?;
        if encryption == BusTlsMode::Off || encryption == BusTlsMode::Both && self.is_known_as_plain(addr) {
            return Ok(stream);
        }
        match self.tls.connect(stream, addr).await {
            Err(error) if encryption == BusTlsMode::Both => {
                // A node that is stopping also aborts the handshake. So it counts as plaintext only if it
                // accepts a new connection.
                self.plain.connect_with(addr, options).await.inspect(|_| self.mark_plain(addr, &error))
            }
            // A node without TLS closes the connection, but so does a proxy in front of a dead node. A caller
            // that must know the difference sends a probe.
            Err(error) if cause::is_closed(&error) || error.kind() == io::ErrorKind::TimedOut => {
                Err(io::Error::new(io::ErrorKind::ConnectionAborted, dial_failure(addr, &error, CA_FILE)))
            }
            connected => connected.map_err(|error| dial_failure(addr, &error, CA_FILE)),
        }
    }

    async fn listen(
        &self,
        addr: SocketAddr,
        options: ListenOptions,
        peer_kind: PeerKind,
    ) -> io::Result<Box<dyn Listener>> {
        let listener = self.plain.listen_with(addr, options).await?;
        Ok(Box::new(TlsListener {
            listener,
            tls: self.tls.clone(),
            peer_kind,
            handshakes: JoinSet::new(),
            handshakes_max: self.handshakes_max,
            last_refused: Arc::default(),
        }))
    }
}

impl Network for TlsNetwork {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.plain.listen(addr)
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        self.plain.connect(addr)
    }

    fn listen_with(
        &self,
        addr: SocketAddr,
        options: ListenOptions,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.plain.listen_with(addr, options)
    }

    fn listen_unix(
        &self,
        path: &Path,
        mode: u32,
        backlog: u32,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.plain.listen_unix(path, mode, backlog)
    }

    fn listen_tls(
        &self,
        addr: SocketAddr,
        options: ListenOptions,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(self.listen(addr, options, PeerKind::Client))
    }

    fn listen_nodes(
        &self,
        addr: SocketAddr,
        options: ListenOptions,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(self.listen(addr, options, PeerKind::Node))
    }

    fn connect_with<'a>(
        &'a self,
        addr: &'a str,
        options: ConnectOptions,
    ) -> BoxFuture<'a, io::Result<Stream>> {
        self.plain.connect_with(addr, options)
    }

    fn connect_tls<'a>(
        &'a self,
        addr: &'a str,
        options: ConnectOptions,
    ) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let stream = self.plain.connect_with(addr, options).await?;
            self.tls.connect(stream, addr).await.map_err(|error| dial_failure(addr, &error, CA_FILE))
        })
    }

    fn connect_node<'a>(&'a self, addr: &'a str, watch: Keepalive) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(self.dial_node(addr, watch))
    }
}

/// Yields connections whose handshake is complete. Handshakes run concurrently, so a slow peer delays no
/// other.
struct TlsListener {
    listener: Box<dyn Listener>,
    tls: Arc<Tls>,
    peer_kind: PeerKind,
    handshakes: JoinSet<Option<(Stream, SocketAddr)>>,
    handshakes_max: usize,
    last_refused: Arc<Mutex<Option<SocketAddr>>>,
}

impl Listener for TlsListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        Box::pin(async move {
            loop {
                tokio::select! {
                    biased;
                    Some(established) = self.handshakes.join_next() => if let Ok(Some(established)) =
                        established
                    {
                        return Ok(established);
                    },
                    accepted = self.listener.accept(), if self.handshakes.len() < self.handshakes_max => {
                        let (stream, from) = accepted?;
                        let (tls, peer_kind) = (self.tls.clone(), self.peer_kind);
                        let last_refused = self.last_refused.clone();
                        self.handshakes.spawn(async move {
                            match accept_handshake(&tls, stream, peer_kind, from).await {
                                Ok(stream) => Some((stream, from)),
                                Err(error) => {
                                    tracing::debug!(%from, %error, "the handshake of an inbound connection \
                                         failed");
                                    // rustls gives this kind to a bad certificate, and to the peer's alert.
                                    if error.kind() == io::ErrorKind::InvalidData {
                                        *last_refused.lock().expect("not poisoned") = Some(from);
                                    }
                                    None
                                }
                            }
                        });
                    }
                }
            }
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    fn last_refused(&self) -> Option<SocketAddr> {
        *self.last_refused.lock().expect("not poisoned")
    }
}

async fn accept_handshake(
    tls: &Tls,
    stream: Stream,
    peer_kind: PeerKind,
    from: SocketAddr,
) -> io::Result<Stream> {
    if peer_kind != PeerKind::Node {
        return tls.accept(stream, peer_kind, from).await;
    }
    let encryption = BusTlsMode::of(&tls.parameters);
    if encryption == BusTlsMode::Off {
        return Ok(stream);
    }
    let prefixed = timeout(HANDSHAKE_TIMEOUT, PeekedStream::read(stream)).await;
    let mut prefixed =
        prefixed.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the peer sent nothing"))??;
    if prefixed.is_encrypted() {
        return tls.accept(Box::new(prefixed), peer_kind, from).await;
    }
    match encryption {
        BusTlsMode::On => {
            let why = "it does not use TLS, and tls-cluster is yes here";
            failures::record(Link::FromNode, &from.to_string(), why);
            prefixed.write_all(&(tls.encode_refusal)(TLS_REQUIRED)).await?;
            // Only a frame of the bus counts as a refused handshake, and not the probe of a load balancer.
            let is_node = prefixed.first[3] & PLAIN != 0;
            Err(io::Error::new(
                if is_node { io::ErrorKind::InvalidData } else { io::ErrorKind::PermissionDenied },
                why,
            ))
        }
        _ => Ok(Box::new(prefixed)),
    }
}

/// A stream that replays its first bytes, which were read to detect TLS.
struct PeekedStream {
    first: [u8; 4],
    /// How many of these bytes have been replayed.
    replayed: usize,
    stream: Stream,
}

impl PeekedStream {
    async fn read(mut stream: Stream) -> io::Result<Self> {
        let mut first = [0; 4];
        stream.read_exact(&mut first).await?;
        Ok(Self { first, replayed: 0, stream })
    }

    fn is_encrypted(&self) -> bool {
        self.first[0] == HANDSHAKE && self.first[3] & PLAIN == 0
    }
}

impl Duplex for PeekedStream {
    fn tls_peer(&self) -> Option<&TlsPeer> {
        self.stream.tls_peer()
    }

    fn reregister(&mut self) -> io::Result<()> {
        self.stream.reregister()
    }

    fn set_keepalive(&mut self, keepalive: Keepalive) -> io::Result<()> {
        self.stream.set_keepalive(keepalive)
    }
}

impl AsyncRead for PeekedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let rest = &self.first[self.replayed..];
        if rest.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        let n = rest.len().min(buf.remaining());
        buf.put_slice(&rest[..n]);
        self.replayed += n;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PeekedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Whether the peer has begun a TLS handshake. Consumes no bytes.
#[allow(clippy::disallowed_types, reason = "the HTTP listener uses real sockets")]
pub async fn begins_encrypted(stream: &tokio::net::TcpStream) -> bool {
    let mut first = [0; 1];
    let peeked = poll_fn(|cx| {
        let mut buf = ReadBuf::new(&mut first);
        let n = ready!(stream.poll_peek(cx, &mut buf));
        Poll::Ready(n)
    });
    matches!(timeout(HANDSHAKE_TIMEOUT, peeked).await, Ok(Ok(1))) && first[0] == HANDSHAKE
}
