//! I/O threads: additional event loops for client sockets.
//!
//! Sessions and all their shared state stay on the main loop. While it is busy, I/O loops take over sockets. They read, write and encrypt,
//! and exchange only bytes with the main loop. A connection can move in mid-stream, invisibly to its session.
//!
//! | module | contents |
//! |---|---|
//! | `roaming` | a session's view of its connection, whichever loop has the socket |
//! | `link` | the buffers between a session and its socket on an I/O loop |
//! | `carrier` | the task that does that socket's I/O |
//! | `line` | batched wake-ups between loops |
//! | `pool` | the I/O loops |
//! | `plan` | the policy for moving connections |
//! | `load` | the CPU load of a loop |

mod carrier;
mod line;
mod link;
mod load;
mod plan;
mod pool;
mod roaming;

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use self::pool::{Moves, Pool};
use self::roaming::Roaming;
use crate::net::{BoxFuture, Keepalive, ListenOptions, Listener, Network, Stream};

/// An environment variable for tests and benchmarks. `yes` moves connections between loops constantly, and `away` moves each to an I/O loop
/// permanently.
pub const RESTLESS: &str = "QUORATE_RESTLESS";

/// A network whose client sockets are served by several event loops. Call its methods only on the main loop.
pub struct Loops {
    net: Arc<dyn Network>,
    pool: Arc<Pool>,
}

impl Loops {
    /// Uses up to `count` loops, including the main loop. The I/O loops start on demand.
    #[must_use]
    pub fn new(net: Arc<dyn Network>, count: usize) -> Self {
        Self { net, pool: Arc::new(Pool::new(count, Moves::told())) }
    }

    fn shared(&self, listener: io::Result<Box<dyn Listener>>) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(LoopsListener { listener: listener?, pool: self.pool.clone() }))
    }
}

impl Network for Loops {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.listen_with(addr, ListenOptions::default())
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        self.net.connect(addr)
    }

    fn listen_with(
        &self,
        addr: SocketAddr,
        options: ListenOptions,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move { self.shared(self.net.listen_with(addr, options).await) })
    }

    fn listen_unix(
        &self,
        path: &Path,
        mode: u32,
        backlog: u32,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        let path = path.to_path_buf();
        Box::pin(async move { self.shared(self.net.listen_unix(&path, mode, backlog).await) })
    }

    fn listen_tls(
        &self,
        addr: SocketAddr,
        options: ListenOptions,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move { self.shared(self.net.listen_tls(addr, options).await) })
    }

    fn listen_nodes(
        &self,
        addr: SocketAddr,
        options: ListenOptions,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.net.listen_nodes(addr, options)
    }

    fn connect_node<'a>(&'a self, addr: &'a str, keepalive: Keepalive) -> BoxFuture<'a, io::Result<Stream>> {
        self.net.connect_node(addr, keepalive)
    }

    fn connect_with<'a>(&'a self, addr: &'a str, keepalive: Keepalive) -> BoxFuture<'a, io::Result<Stream>> {
        self.net.connect_with(addr, keepalive)
    }
}

struct LoopsListener {
    listener: Box<dyn Listener>,
    pool: Arc<Pool>,
}

impl Listener for LoopsListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        Box::pin(async move {
            let (stream, from) = self.listener.accept().await?;
            Ok((Box::new(Roaming::new(stream, self.pool.clone())) as Stream, from))
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

#[cfg(test)]
mod tests;
