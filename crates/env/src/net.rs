//! The network interface: listeners, connections and byte streams.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};

/// A boxed future: for the traits of this module, and for large functions that other crates call.
///
/// The body of an `async fn`, with all that it awaits and spawns, is compiled again in each crate that awaits
/// it. A function that returns a box is compiled once.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A [`BoxFuture`] that stays on its thread.
pub type LocalBoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// A connected byte stream. TCP_NODELAY is on.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {
    /// The TLS details of the connection, if it is encrypted.
    fn tls_peer(&self) -> Option<&TlsPeer> {
        None
    }

    /// Registers the socket with the calling thread's event loop, which receives its readiness events from
    /// now on.
    fn reregister(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Changes the keepalive settings, if this is a TCP connection. A zero keeps the previous setting.
    fn set_keepalive(&mut self, _keepalive: Keepalive) -> io::Result<()> {
        Ok(())
    }
}

impl Duplex for tokio::io::DuplexStream {}

/// The TLS details of an encrypted connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsPeer {
    /// The name in the peer's certificate, if it presented one.
    pub name: Option<String>,
    /// The TLS channel binding (RFC 9266): unique to the connection and equal at both ends. A proof that
    /// includes it is valid for this connection only.
    pub binding: [u8; 32],
    /// Whether its certificate has expired. The connection is then only for a node of an active-active
    /// region, which must prove `region-secret`.
    pub has_expired: bool,
}

/// TCP keepalive settings, for detecting a peer that vanished without closing the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Keepalive {
    /// The idle time before the first probe (SO_KEEPALIVE), in whole seconds. Zero disables probes.
    pub idle: Duration,
    /// The time between probes, in whole seconds, at least 1.
    pub interval: Duration,
    /// The number of unanswered probes after which the connection is closed.
    pub probes: u32,
    /// Closes the connection when sent data stays unacknowledged this long (TCP_USER_TIMEOUT, RFC 5482), even
    /// while the peer's receive window is full. Zero keeps the system default of many minutes. A nonzero
    /// value overrides `probes`.
    pub user_timeout: Duration,
}

impl Keepalive {
    /// Starts probing after `idle` and sends 3 probes within another `idle`. Zero disables probes.
    #[must_use]
    pub fn after(idle: Duration) -> Self {
        let interval = (idle / 3).max(Duration::from_secs(1));
        Self { idle, interval, probes: 3, user_timeout: Duration::ZERO }
    }
}

/// Which addresses of a host name a connection may use if the lookup is slow. An outdated address may belong
/// to another server by now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum NameLookup {
    /// The connection waits for a lookup of its own.
    #[default]
    Fresh,
    /// The result of a lookup that has just succeeded, as from a DNS cache.
    Recent,
    /// The last result, however old. The caller must verify who answers.
    LastKnown,
}

/// Options of an outgoing connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ConnectOptions {
    /// How to detect that the peer has vanished.
    pub keepalive: Keepalive,
    /// How old the address of a host name may be.
    pub lookup: NameLookup,
}

impl ConnectOptions {
    /// For a caller that verifies who answers, and so may use an outdated address.
    #[must_use]
    pub fn to_verified_peer(keepalive: Keepalive) -> Self {
        Self { keepalive, lookup: NameLookup::LastKnown }
    }
}

/// Options of a listening socket.
#[derive(Clone)]
pub struct ListenOptions {
    /// The length of the accept queue. The kernel may impose a lower limit.
    pub backlog: u32,
    /// Returns the keepalive settings. Called for each accepted connection.
    pub keepalive: Arc<dyn Fn() -> Keepalive + Send + Sync>,
}

impl Default for ListenOptions {
    fn default() -> Self {
        Self { backlog: 1024, keepalive: Arc::new(Keepalive::default) }
    }
}

/// A connected byte stream, boxed: it costs one indirect call per read or write, which is per batch.
pub type Stream = Box<dyn Duplex>;

/// Accepts connections.
pub trait Listener: Send {
    /// Returns the next connection and its peer address.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>>;
    /// The address that the listener is bound to.
    fn local_addr(&self) -> io::Result<SocketAddr>;
    /// The last caller whose TLS handshake with the cluster bus one of the two sides has refused.
    fn last_refused(&self) -> Option<SocketAddr> {
        None
    }
}

/// The network as one node sees it.
pub trait Network: Send + Sync {
    /// Listens on an address such as `127.0.0.1:6379`. Port 0 picks a free port.
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>>;
    /// Connects to `host:port`. Only the operating system's timeout (minutes) applies, so wrap the call in a
    /// [`timeout`](crate::timeout()).
    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>>;

    /// Like [`listen`](Self::listen), with options. A simulated network ignores them, because the simulator
    /// decides when connections break.
    fn listen_with(
        &self,
        addr: SocketAddr,
        options: ListenOptions,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        let _ = options;
        self.listen(addr)
    }

    /// Listens on a Unix socket. `mode` sets its permissions; 0 keeps the system default. A stale socket at
    /// `path` is removed, but a live socket or any other file is left alone. The peer address from
    /// [`Listener::accept`] is meaningless. Not supported by a simulated network.
    fn listen_unix(
        &self,
        path: &Path,
        mode: u32,
        backlog: u32,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        let _ = (mode, backlog);
        let why = format!("{}: this network does not support Unix sockets", path.display());
        Box::pin(std::future::ready(Err(io::Error::new(io::ErrorKind::Unsupported, why))))
    }

    /// Like [`listen_with`](Self::listen_with), for TLS clients. Not supported by a simulated network.
    fn listen_tls(
        &self,
        addr: SocketAddr,
        options: ListenOptions,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        let _ = options;
        let why = format!("{addr}: this network does not support TLS");
        Box::pin(std::future::ready(Err(io::Error::new(io::ErrorKind::Unsupported, why))))
    }

    /// Like [`listen_with`](Self::listen_with), for the cluster bus. The implementation decides whether TLS
    /// is required.
    fn listen_nodes(
        &self,
        addr: SocketAddr,
        options: ListenOptions,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.listen_with(addr, options)
    }

    /// Like [`connect_with`](Self::connect_with), to the cluster bus of another node. The handshake of the
    /// bus verifies the peer.
    fn connect_node<'a>(&'a self, addr: &'a str, keepalive: Keepalive) -> BoxFuture<'a, io::Result<Stream>> {
        self.connect_with(addr, ConnectOptions::to_verified_peer(keepalive))
    }

    /// Like [`connect_with`](Self::connect_with), to the TLS port of a server. Only a network with TLS
    /// supports it.
    fn connect_tls<'a>(
        &'a self,
        addr: &'a str,
        options: ConnectOptions,
    ) -> BoxFuture<'a, io::Result<Stream>> {
        let _ = (addr, options);
        Box::pin(std::future::ready(Err(io::ErrorKind::Unsupported.into())))
    }

    /// Like [`connect`](Self::connect), with options. A simulated network ignores them.
    fn connect_with<'a>(
        &'a self,
        addr: &'a str,
        options: ConnectOptions,
    ) -> BoxFuture<'a, io::Result<Stream>> {
        let _ = options;
        self.connect(addr)
    }
}
