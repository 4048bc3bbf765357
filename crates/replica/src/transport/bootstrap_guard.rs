//! The bootstrap guard. Before a node with an empty data directory bootstraps a cluster, it listens for
//! connections from an existing one. Members keep calling the address of a node that they have lost (R92).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_env::{Instant, Listener, Stream, timeout};
use quorate_inject::{Bug, is_injected};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::frame::{append_message, read_small};
use super::handshake::Challenge;
use super::{HANDSHAKE_BYTES_MAX, MAGIC};
use crate::codec::encode;
use crate::types::NodeId;

/// The maximum number of connections read concurrently. Others wait.
const CALLERS_MAX: usize = 64;
/// The type and the major version of the first record of a TLS handshake.
const TLS_RECORD_START: [u8; 2] = [0x16, 3];

/// A cluster member that has connected to this address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CalledBy {
    /// The caller's node ID, or 0 if its TLS handshake has failed.
    pub from: NodeId,
    /// The caller's address.
    pub at: SocketAddr,
    /// The node ID that the caller expects here, or 0 if it only knows the address.
    pub to: NodeId,
}

impl CalledBy {
    /// A caller whose TLS handshake has failed. The node may have missed a change of the certificates.
    fn unidentified(at: SocketAddr) -> Self {
        Self { from: 0, at, to: 0 }
    }
}

/// Listens for `time`, and returns the first cluster member that connects. Callers are not authenticated, so
/// the result may only be used to prevent a bootstrap (R92). Each caller is told why it is rejected.
pub async fn listen_for_members(listener: &mut dyn Listener, time: Duration) -> io::Result<Option<CalledBy>> {
    let end = Instant::now() + time;
    let mut callers = FuturesUnordered::new();
    loop {
        let is_full = callers.len() >= CALLERS_MAX;
        tokio::select! {
            biased;
            Some(called) = callers.next() => {
                let called: Option<CalledBy> = called;
                if called.is_some() && !is_injected(Bug::BootstrapDespiteMembers) {
                    return Ok(called);
                }
            }
            accepted = listener.accept(), if !is_full => {
                let (stream, at) = accepted?;
                callers.push(read_hello(stream, at, end - Instant::now()));
            }
            () = quorate_env::sleep_until(end) => break,
        }
    }
    Ok(listener.last_refused().map(CalledBy::unidentified))
}

async fn read_hello(mut stream: Stream, at: SocketAddr, time: Duration) -> Option<CalledBy> {
    let mut start = [0; TLS_RECORD_START.len() + 2];
    timeout(time, stream.read_exact(&mut start)).await.ok()?.ok()?;
    // In a frame of the bus, the fourth byte has its highest bit set.
    if start.starts_with(&TLS_RECORD_START) && start[3] < 0x80 {
        return Some(CalledBy::unidentified(at));
    }

    let mut whole = start.as_slice().chain(&mut stream);
    let first = timeout(time, read_small(&mut whole, HANDSHAKE_BYTES_MAX)).await.ok()?.ok()?;
    let called = parse(&first, at)?;
    let why = "the data directory there is empty: its disk is new or not mounted".to_owned();
    let mut wire = Vec::new();
    append_message(&mut wire, &[&encode(&Challenge::Refused(why.into()))]);
    // The call counts even if the caller does not wait for the response.
    let _ = stream.write_all(&wire).await;
    let _ = stream.shutdown().await;
    Some(called)
}

/// Parses the prefix that the `Hello` of all protocol versions shares. Ignores joining nodes, which have no
/// cluster yet, and announcements of a timeline, which also go to the addresses of former members.
fn parse(first: &[u8], at: SocketAddr) -> Option<CalledBy> {
    type Beginning = (u64, u16, u64, NodeId, NodeId);
    let ((magic, _version, cluster, from, to), rest) = postcard::take_from_bytes::<Beginning>(first).ok()?;
    let is_announcement = rest.starts_with(&encode(&super::Class::Join));
    (magic == MAGIC && cluster != 0 && !is_announcement).then_some(CalledBy { from, at, to })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::Hello;

    #[test]
    fn only_members_know_an_address() {
        let at = "10.0.0.2:5000".parse().expect("an address");
        let hello = Hello::example([7; 32]);
        let called = Some(CalledBy { from: 2, at, to: 3 });
        assert_eq!(parse(&encode(&hello), at), called);
        // Any version counts, even if the rest of the message differs.
        let other = Hello { version: 99, ..hello.clone() };
        assert_eq!(parse(&[&encode(&other)[..], b"more"].concat(), at), called);
        assert_eq!(parse(&encode(&Hello { cluster: 0, ..hello.clone() }), at), None);
        assert_eq!(parse(&encode(&Hello { magic: 1, ..hello }), at), None);
        assert_eq!(parse(b"GET / HTTP/1.1", at), None);
    }
}
