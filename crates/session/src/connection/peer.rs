//! The client at the other end of a connection: its address, and what it has declared about itself.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;

/// The endpoints of a connection, and the names and capabilities of its client.
#[derive(Default)]
pub(crate) struct Peer {
    pub(crate) addr: String,
    pub(crate) local_addr: String,
    /// Whether the connection uses TLS.
    pub(crate) is_tls: Cell<bool>,
    /// See [`quorate_env::TlsPeer::has_expired`]. Such a connection takes no fast path, and stays on the main
    /// thread, so that each of its commands is checked.
    pub(crate) has_expired_certificate: Cell<bool>,
    /// Whether it comes through a proxy.
    pub(crate) is_proxied: Cell<bool>,
    /// A proxy has declared that its client is on another host.
    pub(crate) is_remote: Cell<bool>,
    /// It is probed more often than `tcp-keepalive` says.
    pub(crate) has_short_keepalive: Cell<bool>,
    pub(crate) name: RefCell<Vec<u8>>,
    pub(crate) lib_name: RefCell<Vec<u8>>,
    pub(crate) lib_ver: RefCell<Vec<u8>>,
    /// CLIENT CAPA redirect.
    pub(crate) has_redirect_capability: Cell<bool>,
}

impl Peer {
    pub(crate) fn new(addr: String, local_addr: String) -> Self {
        Self { addr, local_addr, ..Self::default() }
    }

    /// The client's address; `None` for a Unix socket.
    pub(crate) fn tcp_addr(&self) -> Option<SocketAddr> {
        self.addr.parse().ok()
    }

    /// Whether the client is on this host.
    pub(crate) fn is_local(&self) -> bool {
        !self.is_remote.get() && self.tcp_addr().is_none_or(|addr| addr.ip().to_canonical().is_loopback())
    }

    /// The total length of the names that the client has set.
    pub(crate) fn names_bytes(&self) -> usize {
        [&self.name, &self.lib_name, &self.lib_ver].iter().map(|name| name.borrow().len()).sum()
    }
}
