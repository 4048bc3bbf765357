//! The messages between a non-hosting node and the shard's leader. One message from the leader holds any
//! number of [`ToNonHost`] items, which take effect together.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_keyspace::{BlockedId, DatabaseStats, GatewayCursor, Keyspace, Position, RemoteCalls};
use serde::{Deserialize, Serialize};

use super::forwarded_reads::{ForwardedElements, ForwardedReads};
use super::queries::{CurrentQuery, Query};
use super::recorded_replies::{Recording, WireEvent};
use super::remote_requests::RemoteRequest;
use crate::raft::consensus::RaftView;

/// A message from a non-hosting node. A request starts with its ID, which [`ToNonHost::Response`] repeats.
#[derive(Serialize, Deserialize)]
pub(super) enum ToHost {
    /// The first message. The node has seen everything up to this index.
    Subscribe(u64),
    /// A keepalive. It says whether the node has clients with client-side caching, and which snapshots it is
    /// downloading.
    Keepalive {
        tracks: bool,
        pins: Vec<u64>,
    },
    Query(u64, Query),
    RemoteRequest(u64, RemoteRequest),
    /// Since cluster version 7.
    Read(u64, ForwardedReads),
    /// This and the following ones since cluster version 9. The reads include these scripts and transactions.
    ReadWithElements(u64, ForwardedReads, ForwardedElements),
    CurrentQuery(u64, CurrentQuery),
    Calls(u64, RemoteCalls),
    /// Keys that a cross-shard request has read, each with its database.
    Accessed(Vec<(usize, Vec<u8>)>),
}

/// An item of a message from the leader.
#[derive(Serialize, Deserialize)]
pub(super) enum ToNonHost {
    /// Settings and users, as a metadata-only snapshot.
    Metadata(Bytes),
    /// The recorded replies of an entry that concerns the node's clients.
    Entry(Position, Recording),
    /// The events of an entry. The flag means that they belong to the preceding `Entry`.
    Events(Vec<WireEvent>, bool),
    /// A blocked command has left this shard because its keys moved. Carries its payload.
    Displaced(BlockedId, Bytes),
    /// Data is ready for a blocked command.
    Ready(BlockedId),
    /// The end of the retained messages. Carries the node's last applied batch and its blocked commands.
    CaughtUp(Option<GatewayCursor>, Vec<BlockedId>),
    /// From here on, every key change is reported.
    Tracks,
    /// Everything up to this position has been sent.
    Progress(Position),
    /// The heartbeat. `has_leftovers` means that blocked commands or commit records of the node's earlier
    /// runs remain.
    Heartbeat {
        view: RaftView,
        figures: ShardSize,
        has_leftovers: bool,
    },
    Response(u64, Bytes),
    /// By database, the number of keys that have a member with a TTL. Since cluster version 7.
    ExpiringMembers(BTreeMap<usize, usize>),
}

/// The size of a shard.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ShardSize {
    /// The number of keys.
    pub keys: u64,
    /// The approximate size of keys and values.
    pub bytes: u64,
    pub(super) databases: BTreeMap<usize, DatabaseStats>,
    pub(super) memory_is_short: bool,
}

impl ShardSize {
    #[expect(clippy::disallowed_methods, reason = "the figure is for monitoring and the balancer")]
    pub(super) fn of(shard: &Keyspace) -> Self {
        Self { keys: shard.keys() as u64, bytes: shard.approximate_bytes(), ..Self::default() }
    }
}
