//! TCP through tokio.
#![allow(clippy::disallowed_types, reason = "the real env implements sockets")]

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::Path;
use std::task::Poll;
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};

use super::resolver;
use crate::net::{
    BoxFuture, ConnectOptions, Duplex, Keepalive, ListenOptions, Listener, NameLookup, Network, Stream,
};
use crate::timeout;

/// The largest keepalive idle time that Linux accepts, in seconds (MAX_TCP_KEEPIDLE).
const IDLE_MAX: u64 = 32_767;
/// How long the result of a lookup counts as [`NameLookup::Recent`]. It must last until the next lookup has
/// ended, which takes 5 s for each search domain if the first name server is down.
const RECENT_AGE_MAX: Duration = Duration::from_secs(60);
/// The next address of a name is tried after this time. Some callers allow only 500 ms for a request.
const ATTEMPT_DELAY: Duration = Duration::from_millis(100);

impl Duplex for TcpStream {
    fn reregister(&mut self) -> io::Result<()> {
        // Duplicate the descriptor, so that the original stays usable if registration fails.
        let handle = self.as_fd().try_clone_to_owned()?;
        *self = TcpStream::from_std(handle.into())?;
        Ok(())
    }

    fn set_keepalive(&mut self, keepalive: Keepalive) -> io::Result<()> {
        set_socket_options(self, keepalive)
    }
}

/// The operating system's TCP, with TCP_NODELAY. Needs a tokio runtime with the I/O driver enabled.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealNetwork;

impl Network for RealNetwork {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.listen_with(addr, ListenOptions::default())
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        self.connect_with(addr, ConnectOptions::default())
    }

    fn listen_with(
        &self,
        addr: SocketAddr,
        options: ListenOptions,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener =
                listen(addr, options).map_err(|error| with_context("listen on", &addr.to_string(), error))?;
            Ok(Box::new(listener) as Box<dyn Listener>)
        })
    }

    fn listen_unix(
        &self,
        path: &Path,
        mode: u32,
        backlog: u32,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        let path = path.to_path_buf();
        Box::pin(async move {
            let listener = super::local::listen(&path, mode, backlog).await;
            listener.map_err(|error| with_context("listen on", &path.display().to_string(), error))
        })
    }

    fn connect_with<'a>(
        &'a self,
        addr: &'a str,
        options: ConnectOptions,
    ) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let stream =
                connect(addr, options).await.map_err(|error| with_context("connect to", addr, error))?;
            Ok(Box::new(stream) as Stream)
        })
    }
}

struct RealListener {
    listener: TcpListener,
    options: ListenOptions,
}

impl RealListener {
    async fn next(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, from) = self.listener.accept().await?;
        set_socket_options(&stream, (self.options.keepalive)())?;
        Ok((stream, canonical_addr(from)))
    }
}

impl Listener for RealListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        Box::pin(async move {
            let (stream, from) = self.next().await?;
            Ok((Box::new(stream) as Stream, from))
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

fn listen(addr: SocketAddr, options: ListenOptions) -> io::Result<RealListener> {
    Ok(RealListener { listener: bound_socket(addr, false)?.listen(options.backlog)?, options })
}

/// Returns a socket bound to `addr` that is not yet listening. Without `ipv6_only`, `[::]` also accepts IPv4
/// if the system is configured that way.
pub fn bound_socket(addr: SocketAddr, ipv6_only: bool) -> io::Result<TcpSocket> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // Lets a restarted node bind its port while old connections are still in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    if ipv6_only && addr.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    socket.bind(addr)?;
    Ok(socket)
}

/// Listens on a [`bound_socket`], as [`RealNetwork`] does on an address.
pub fn listen_on(socket: TcpSocket, options: ListenOptions) -> io::Result<Box<dyn Listener>> {
    Ok(Box::new(RealListener { listener: socket.listen(options.backlog)?, options }))
}

async fn connect(addr: &str, options: ConnectOptions) -> io::Result<TcpStream> {
    let addrs = match options.lookup {
        NameLookup::Fresh => lookup_host(addr).await?.collect(),
        NameLookup::Recent => resolver::SYSTEM.resolve(addr, RECENT_AGE_MAX).await?,
        NameLookup::LastKnown => resolver::SYSTEM.resolve(addr, Duration::MAX).await?,
    };
    let stream = connect_to_any(addrs, TcpStream::connect).await?;
    set_socket_options(&stream, options.keepalive)?;
    Ok(stream)
}

/// Returns the first connection that succeeds, or the last error. The next attempt starts after a failure or
/// a short delay, while the earlier ones continue, so that a silent address hides no other (RFC 8305).
async fn connect_to_any<T, F: Future<Output = io::Result<T>>>(
    addrs: Vec<SocketAddr>,
    attempt: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let mut untried = addrs.into_iter();
    let mut attempts = Vec::new();
    let mut last_error = None;
    loop {
        attempts.extend(untried.next().map(|addr| Box::pin(attempt(addr))));
        if attempts.is_empty() {
            let no_address = || io::Error::new(io::ErrorKind::InvalidInput, "the name has no address");
            return Err(last_error.unwrap_or_else(no_address));
        }

        let next_result = poll_fn(|cx| {
            for index in 0..attempts.len() {
                if let Poll::Ready(result) = attempts[index].as_mut().poll(cx) {
                    drop(attempts.remove(index));
                    return Poll::Ready(result);
                }
            }
            Poll::Pending
        });
        let result = match untried.len() {
            0 => Ok(next_result.await),
            _ => timeout(ATTEMPT_DELAY, next_result).await,
        };
        match result {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => last_error = Some(error),
            Err(_) => {}
        }
    }
}

/// Converts an IPv4-mapped IPv6 address to IPv4, so that loopback checks and per-address limits see the same
/// address on every socket.
fn canonical_addr(from: SocketAddr) -> SocketAddr {
    match from.ip().to_canonical() {
        ip if ip == from.ip() => from,
        ip => SocketAddr::new(ip, from.port()),
    }
}

/// Sets the socket options of a new connection.
fn set_socket_options(stream: &TcpStream, keepalive: Keepalive) -> io::Result<()> {
    stream.set_nodelay(true)?;
    if keepalive.idle > Duration::ZERO {
        let seconds = |time: Duration| Duration::from_secs(time.as_secs().clamp(1, IDLE_MAX));
        sockopt::set_socket_keepalive(stream, true)?;
        sockopt::set_tcp_keepidle(stream, seconds(keepalive.idle))?;
        sockopt::set_tcp_keepintvl(stream, seconds(keepalive.interval))?;
        sockopt::set_tcp_keepcnt(stream, keepalive.probes.clamp(1, 127))?;
    }
    let unacknowledged = u32::try_from(keepalive.user_timeout.as_millis()).unwrap_or(u32::MAX);
    if unacknowledged > 0 {
        sockopt::set_tcp_user_timeout(stream, unacknowledged)?;
    }
    Ok(())
}

fn with_context(what: &str, addr: &str, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{what} {addr}: {error}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns whether keepalive is on, its idle time, interval and probe count, and the TCP user timeout.
    fn socket_options(stream: &TcpStream) -> (bool, Duration, Duration, u32, u32) {
        (
            sockopt::socket_keepalive(stream).unwrap(),
            sockopt::tcp_keepidle(stream).unwrap(),
            sockopt::tcp_keepintvl(stream).unwrap(),
            sockopt::tcp_keepcnt(stream).unwrap(),
            sockopt::tcp_user_timeout(stream).unwrap(),
        )
    }

    #[tokio::test]
    async fn a_silent_address_hides_no_other() {
        const SILENT: u16 = 1;
        const CLOSED: u16 = 2;
        const SLOW: u16 = 3;
        const OPEN: u16 = 4;
        let attempt = |addr: SocketAddr| async move {
            match addr.port() {
                SILENT => std::future::pending().await,
                CLOSED => return Err(io::ErrorKind::ConnectionRefused.into()),
                SLOW => crate::sleep(2 * ATTEMPT_DELAY).await,
                _ => {}
            }
            io::Result::Ok(addr.port())
        };
        let connect = async |ports: &[u16]| {
            let addrs = ports.iter().map(|port| SocketAddr::from(([127, 0, 0, 1], *port))).collect();
            connect_to_any(addrs, attempt).await.map_err(|error| error.kind())
        };

        assert_eq!(connect(&[SILENT, CLOSED, OPEN]).await, Ok(OPEN));
        assert_eq!(connect(&[SLOW, SILENT, CLOSED]).await, Ok(SLOW));
        assert_eq!(connect(&[OPEN, SLOW]).await, Ok(OPEN));
        assert_eq!(connect(&[CLOSED, CLOSED]).await, Err(io::ErrorKind::ConnectionRefused));
        assert_eq!(connect(&[]).await, Err(io::ErrorKind::InvalidInput));
    }

    #[tokio::test]
    async fn ipv4_peers_of_an_ipv6_socket_have_ipv4_addresses() {
        let Ok(listener) = listen("[::]:0".parse().unwrap(), ListenOptions::default()) else {
            return; // A machine without IPv6.
        };
        let port = listener.local_addr().unwrap().port();
        for ip in ["127.0.0.1", "[::1]"] {
            let calling = connect(&format!("{ip}:{port}"), ConnectOptions::default()).await.unwrap();
            let (_, from) = listener.next().await.unwrap();
            assert_eq!(from, calling.local_addr().unwrap());
            assert!(from.ip().is_loopback(), "{from}");
        }
    }

    #[tokio::test]
    async fn both_ends_apply_their_keepalive_settings() {
        let idle = Arc::new(AtomicU64::new(300));
        let asked = idle.clone();
        let keepalive =
            Arc::new(move || Keepalive::after(Duration::from_secs(asked.load(Ordering::Relaxed))));
        let listener =
            listen("127.0.0.1:0".parse().unwrap(), ListenOptions { backlog: 5, keepalive }).unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let bus = Keepalive { user_timeout: 3 * SECOND, ..Keepalive::after(SECOND) };
        let calling = connect(&addr, ConnectOptions::to_verified_peer(bus)).await.unwrap();
        assert_eq!(socket_options(&calling), (true, SECOND, SECOND, 3, 3000));
        let (mut accepted, _) = listener.next().await.unwrap();
        assert_eq!(socket_options(&accepted), (true, 300 * SECOND, 100 * SECOND, 3, 0));
        // A new value applies only to later connections, and is clamped to the kernel's maximum.
        for (seconds, shows) in [(0, false), (u64::from(u32::MAX), true)] {
            idle.store(seconds, Ordering::Relaxed);
            let plain = connect(&addr, ConnectOptions::default()).await.unwrap();
            assert!(!socket_options(&plain).0);
            assert_eq!(socket_options(&listener.next().await.unwrap().0).0, shows);
        }
        assert_eq!(socket_options(&accepted).1, 300 * SECOND);

        Duplex::set_keepalive(&mut accepted, Keepalive::after(2 * SECOND)).unwrap();
        assert_eq!(socket_options(&accepted), (true, 2 * SECOND, SECOND, 3, 0));
    }
}
