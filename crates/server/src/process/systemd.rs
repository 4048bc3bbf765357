//! Reports the state of the node to systemd (`Type=notify`).

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The node is serving clients.
pub(crate) const READY: &str = "READY=1";
/// The node has begun a graceful shutdown.
pub(crate) const STOPPING: &str = "STOPPING=1";

/// Sends a state to `NOTIFY_SOCKET`, if that variable is set.
pub(crate) fn notify(state: &str) {
    let Some(socket_path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let socket_path = socket_path.to_string_lossy();
    let address = match socket_path.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&*socket_path),
    };
    let sent = address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address));
    if let Err(error) = sent {
        tracing::warn!("cannot notify the service manager of {state}: {error}");
    }
}
