//! The identify request: asks which node is at an address. Any caller that knows the secret gets a response.
//!
//! It decides which of two runs of one data directory is the member: the one that responds at the address in
//! the membership (R5). So a copy that is started elsewhere displaces no member. The caller's own identity is
//! not checked, because two freshly started nodes would otherwise query each other for ever.
//! [`crate::raft::peer_discovery`] uses the request too.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_env::{Stream, timeout};
use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::frame::{append_message, read_small};
use super::handshake::{self};
use super::messages::{Request, Response};
use super::{Class, Denied, Dialer, JOIN_BYTES_MAX, Peers};
use crate::codec::{decode, encode};
use crate::identity::credentials::{Credentials, HelloExtension};
use crate::types::NodeId;

/// A node that does not respond within this time is dead or partitioned. The connection that triggered the
/// check waits meanwhile.
pub(crate) const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for peer discovery, where no connection waits.
pub(crate) const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum length of an address reported by another node.
const ADDRESS_BYTES_MAX: usize = 300;
/// The maximum number of reported addresses that are remembered.
const REPORTED_ADDRS_MAX: usize = 64;

impl Dialer {
    /// Identifies the node at `addr`. Nodes of release 9da9938 respond only if `to` is their ID.
    pub(crate) async fn identify(&self, to: NodeId, addr: &str) -> io::Result<(Credentials, Stream)> {
        let mut hello = self.hello(to, Class::Control);
        hello.extension =
            Some(HelloExtension { flags: HelloExtension::IDENTIFY, ..self.identity.hello_extension() });
        let mut stream = self.env.net.connect_node(addr, hello.class.liveness()).await?;
        let (secrets, credentials) = (self.keyring.bound_to(&stream), || self.identity.credentials());
        match handshake::call(&mut stream, &secrets, &hello, credentials).await? {
            Ok(met) => Ok((met.credentials, stream)),
            Err(refusal) => Err(Denied::proven(refusal.why)),
        }
    }
}

pub(crate) async fn send<S: AsyncWrite + Unpin>(stream: &mut S, message: &[u8]) -> io::Result<()> {
    let mut wire = Vec::new();
    append_message(&mut wire, &[message]);
    stream.write_all(&wire).await?;
    stream.flush().await
}

impl Peers {
    /// Identifies the node at `addr`, tells it this node's address `own`, and learns the member addresses
    /// that it knows.
    pub(crate) async fn exchange_addrs(&self, addr: &str, own: &str) -> io::Result<Credentials> {
        let asked = async {
            let (there, mut stream) = self.dialer.identify(0, addr).await?;
            send(&mut stream, &encode(&own)).await?;
            let places: Vec<String> = decode(&read_small(&mut stream, JOIN_BYTES_MAX).await?)?;
            self.add_reported_addrs(places);
            Ok(there)
        };
        timeout(DISCOVERY_TIMEOUT, asked).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Sends a request to a node that the log of this shard may not list. Without a route, shard 0 tries all
    /// candidate addresses. The handshake fails at those of other nodes.
    pub(crate) async fn call_unlisted(&self, to: NodeId, request: Request) -> Option<Response> {
        if self.addr_of(to).is_ok() || !self.identity().is_shard_zero() {
            return self.call(to, request, DISCOVERY_TIMEOUT).await.ok();
        }

        let mut calls = FuturesUnordered::new();
        for addr in self.candidate_addrs() {
            calls.push(timeout(DISCOVERY_TIMEOUT, self.call_at(to, addr, &request)));
        }
        while let Some(outcome) = calls.next().await {
            if let Ok(Ok(response)) = outcome {
                return Some(response);
            }
        }
        None
    }

    /// Sends one request of shard 0 to node `to`, if it is at `addr`.
    async fn call_at(&self, to: NodeId, addr: String, request: &Request) -> io::Result<Response> {
        // Other nodes report this node's address too. It would log a refusal of itself.
        let (there, _) = self.dialer.identify(to, &addr).await?;
        if there.incarnation == self.identity().incarnation() {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.dialer.dial(to, &addr, Class::Control).await?.call_once(request).await
    }

    /// Records candidate addresses that another node reported. They are not trusted: the node at each is
    /// identified first.
    pub(crate) fn add_reported_addrs(&self, more: Vec<String>) {
        let mut places = self.reported_addrs.lock().expect("not poisoned");
        for place in more.into_iter().filter(|place| place.len() <= ADDRESS_BYTES_MAX) {
            if places.len() < REPORTED_ADDRS_MAX {
                places.insert(place);
            }
        }
    }

    /// All candidate addresses: those in the membership, and those that other nodes reported.
    pub(crate) fn candidate_addrs(&self) -> BTreeSet<String> {
        let heard = self.reported_addrs.lock().expect("not poisoned").clone();
        heard.into_iter().chain(self.addrs()).collect()
    }

    /// Whether other nodes have reported addresses.
    pub(crate) fn has_reported_addrs(&self) -> bool {
        !self.reported_addrs.lock().expect("not poisoned").is_empty()
    }

    /// Forgets the reported addresses, once they have all been probed.
    pub(crate) fn clear_reported_addrs(&self) {
        self.reported_addrs.lock().expect("not poisoned").clear();
    }
}
