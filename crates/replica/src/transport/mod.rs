//! The cluster bus: the transport between nodes (R20, R21).
//!
//! Each class of traffic has its own connection between two nodes, so that neither a large entry nor a
//! snapshot delays a heartbeat: [`Class::Control`] (votes, heartbeats, read index), [`Class::Log`]
//! (replication), [`Class::Forward`] (batches for the leader), [`Class::Snapshot`] and [`Class::Messages`]
//! (Pub/Sub). All shards share the control connection. Every connection starts with a handshake, in which
//! both ends prove that they know the cluster secret and are the members that they claim to be (R5).
//!
//! | module | purpose |
//! |---|---|
//! | `frame`, `messages`, `append`, `regions`, `history` | the wire format |
//! | `handshake`, `keyring`, `connection_limit`, `rejection` | authentication, secret rotation, and their limits and diagnostics |
//! | `retired_secrets` | reaches nodes that have missed a rotation, or were restored from before it |
//! | `client` | outgoing connections and requests; the server is `raft::rpc_server` |
//! | `keepalive`, `peer_run`, `round_trip` | dead-peer detection and round-trip times |
//! | `peer_promises` | limits the leader lease to what the peers have promised |
//! | `identify` | asks which node is at an address |
//! | `probe` | distinguishes a node without TLS from a proxy in front of a dead node |
//! | `repair` | fetches a good copy of damaged data |
//! | `bootstrap`, `bootstrap_guard` | checks that prevent bootstrapping a second cluster |
//! | `publish`, `subscribers` | Pub/Sub messages and subscriber counts |
//! | `pipe` | the connection between a non-hosting node and a leader |
//! | `shutdown` | closes incoming connections |

mod append;
pub(crate) mod bootstrap;
pub(crate) mod bootstrap_guard;
pub(crate) mod client;
pub(crate) mod connection_limit;
pub(crate) mod frame;
pub(crate) mod handshake;
pub(crate) mod history;
pub(crate) mod identify;
pub(crate) mod keepalive;
mod keyring;
#[cfg(test)]
pub(crate) mod malformed_tests;
pub(crate) mod messages;
pub(crate) mod peer_promises;
mod peer_run;
mod pipe;
mod probe;
pub(crate) mod publish;
pub(crate) mod regions;
mod rejection;
pub(crate) mod repair;
mod retired_secrets;
pub(crate) mod round_trip;
pub(crate) mod shutdown;
pub(crate) mod subscribers;

use std::io;

use quorate_keyspace::level::OLDEST;
use serde::{Deserialize, Serialize};

use crate::identity::credentials::HelloExtension;
use crate::types::NodeId;

pub(crate) use append::{decode_append, decode_append_reply, encode_append, encode_append_reply};
pub use bootstrap_guard::{CalledBy, listen_for_members};
pub(crate) use client::{Connection, Dialer, Peers, join_rpc};
pub(crate) use frame::Message;
pub use handshake::handshake_refusal;
pub use keepalive::listening;
pub(crate) use keyring::Keyring;
pub(crate) use pipe::Pipe;
pub use publish::Publication;
pub(crate) use publish::{InboxPermit, Publisher};
pub(crate) use quorate_bus::greeting::{HANDSHAKE_BYTES_MAX, MAGIC};
pub(crate) use shutdown::Shutdown;
pub use subscribers::{ClusterSubscribers, CountsByName, SubscriptionKind};

/// Changes with every incompatible change of the messages. Nodes with different protocol versions reject each
/// other.
pub(crate) const PROTOCOL_VERSION: u16 = 5;
/// The maximum message size for a node that is not a member yet.
pub(crate) const JOIN_BYTES_MAX: usize = 64 << 10;

/// The class of traffic on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Class {
    Control,
    Log,
    Forward,
    Snapshot,
    /// The request of a new node to become a member.
    Join,
    /// Published messages, or subscriber counts.
    Messages,
    /// A non-hosting node's subscription to the leader of a shard.
    NonHosting,
}

/// The first message on a connection. [`quorate_bus::greeting::caller`] reads its first five fields.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) magic: u64,
    pub(crate) version: u16,
    /// The cluster ID, or 0 from a joining node.
    pub(crate) cluster: u64,
    pub(crate) from: NodeId,
    /// The node that the caller expects to reach.
    pub(crate) to: NodeId,
    pub(crate) class: Class,
    /// The caller's challenge to the acceptor.
    pub(crate) nonce: handshake::Nonce,
    /// The extension, which release 9da9938 neither sends nor reads.
    #[serde(skip)]
    pub(crate) extension: Option<HelloExtension>,
}

/// The peer rejects this node, and an immediate retry would not help.
#[derive(Debug)]
pub(crate) struct Denied {
    why: String,
    kind: DenialKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DenialKind {
    /// The peer has proven that it knows the secret. Otherwise the reason cannot be trusted.
    Proven,
    /// The peer claims that it has another secret.
    WrongSecret,
    Unproven,
}

impl Denied {
    /// A rejection by an authenticated member.
    pub(crate) fn proven(why: String) -> io::Error {
        Self::error(why, DenialKind::Proven)
    }

    /// A rejection by an unauthenticated peer.
    pub(crate) fn unproven(why: String) -> io::Error {
        Self::error(why, DenialKind::Unproven)
    }

    /// A rejection of this node's secret.
    fn wrong_secret(why: String) -> io::Error {
        Self::error(why, DenialKind::WrongSecret)
    }

    fn error(why: String, kind: DenialKind) -> io::Error {
        io::Error::new(io::ErrorKind::PermissionDenied, Self { why, kind })
    }

    fn kind_of(error: &io::Error) -> Option<DenialKind> {
        Some(error.get_ref()?.downcast_ref::<Self>()?.kind)
    }

    /// Whether `error` is a rejection.
    pub(crate) fn is(error: &io::Error) -> bool {
        Self::kind_of(error).is_some()
    }

    /// Whether `error` is a rejection by an authenticated member.
    pub(crate) fn is_proven(error: &io::Error) -> bool {
        Self::kind_of(error) == Some(DenialKind::Proven)
    }

    /// Whether `error` is a rejection of this node's secret.
    pub(crate) fn is_wrong_secret(error: &io::Error) -> bool {
        Self::kind_of(error) == Some(DenialKind::WrongSecret)
    }
}

impl std::fmt::Display for Denied {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.why)
    }
}

impl std::error::Error for Denied {}

impl Hello {
    /// The number of the shard that the connection is for.
    pub(crate) fn shard_number(&self) -> u32 {
        self.extension.map_or(0, HelloExtension::shard_number)
    }

    /// The highest cluster version that the caller supports.
    pub(crate) fn max_level(&self) -> u16 {
        self.extension.map_or(OLDEST, |extension| extension.newest)
    }
}

#[cfg(test)]
impl Hello {
    /// For tests: node 2 of cluster 7 opens a replication connection to node 3.
    fn example(nonce: handshake::Nonce) -> Self {
        let (magic, version, class) = (MAGIC, PROTOCOL_VERSION, Class::Log);
        Self { magic, version, cluster: 7, from: 2, to: 3, class, nonce, extension: None }
    }
}

#[cfg(test)]
mod tests {
    use quorate_bus::greeting::caller;

    use super::*;

    #[test]
    fn a_hello_names_both_ends() {
        let hello = |magic| Hello { magic, ..Hello::example([9; 32]) };
        let wire = |hello: &Hello| {
            let mut wire = Vec::new();
            frame::append_message(&mut wire, &[&crate::codec::encode(hello)]);
            wire
        };
        let greeting = wire(&hello(MAGIC));
        assert_eq!(caller(&greeting).expect("well formed"), Some((2, 3)));
        assert_eq!(caller(&greeting[..10]).expect("well formed so far"), None);
        assert!(caller(&wire(&hello(1))).is_err());
    }
}
