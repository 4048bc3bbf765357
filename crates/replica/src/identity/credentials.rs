//! What a node states about itself in a handshake.

use quorate_log::ShardId;
use serde::{Deserialize, Serialize};

use super::RunId;

/// The handshake extension. It follows the `Hello`, and the response to a `Hello` that had one. Later
/// versions may append fields, which older nodes ignore, so the protocol version need not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HelloExtension {
    /// The highest [cluster version](quorate_keyspace::level) that the sender supports. A message that was
    /// added to the protocol is sent only to nodes that support the version that added it (R86).
    pub(crate) newest: u16,
    /// Bit flags. Unknown bits are ignored.
    pub(crate) flags: u16,
}

impl HelloExtension {
    /// The caller only wants to identify the node; see `transport::identify`.
    pub(crate) const IDENTIFY: u16 = 1;
    /// Together with `IDENTIFY`: the caller wants a good copy of damaged data; see `transport::repair`.
    pub(crate) const REPAIR: u16 = 2;
    /// The sender knows that its log may lack acknowledged entries, and does not vote until it has caught up.
    pub(crate) const RECOVERING: u16 = 4;
    /// The caller asks whether the node has no data; see `transport::bootstrap`.
    pub(crate) const ASKS_IF_EMPTY: u16 = 8;
    /// The bits from this one up hold the shard that the connection is for.
    const SHARD: u32 = 4;

    /// The flags that select `shard`. A node that predates sharding has only shard 0.
    pub(crate) fn flags_of(shard: ShardId) -> u16 {
        (shard.number() as u16) << Self::SHARD
    }

    /// The number of the shard. Its generation is part of the cluster ID in the handshake.
    pub(crate) fn shard_number(self) -> u32 {
        (self.flags >> Self::SHARD).into()
    }

    pub(crate) fn is_repair(self) -> bool {
        self.flags & Self::REPAIR != 0
    }

    pub(crate) fn is_identify(self) -> bool {
        self.flags & Self::IDENTIFY != 0
    }
}

/// The values that distinguish a data directory from a copy of it (R5).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Credentials {
    /// The random ID of the data directory.
    pub(crate) incarnation: u64,
    /// How many times a node was started on it.
    pub(crate) start: u64,
    /// Random at every start. Two runs with the same start count and different nonces are two copies.
    pub(crate) nonce: u64,
    /// The current last index of its log.
    pub(crate) last: u64,
    /// The term of its current vote.
    pub(crate) term: u64,
}

impl Credentials {
    /// The run that these credentials identify.
    pub(crate) fn run(&self) -> RunId {
        (self.start, self.nonce)
    }
}

/// Why a node is rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Refusal {
    /// The reason, for the rejected node's log.
    pub(crate) why: String,
    /// The node's data directory lacks, or may lack, entries that it acknowledged. It must not vote based on
    /// its log.
    pub(crate) distrust: bool,
}

impl From<String> for Refusal {
    fn from(why: String) -> Self {
        Self { why, distrust: false }
    }
}

/// Prefixes a control message for a shard other than shard 0. It carries the sender's log position in that
/// shard, as the handshake does for shard 0 (R49).
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct ShardPrefix {
    pub(crate) shard: u32,
    /// The sender's last index and vote term when it opened the shard.
    pub(crate) opened: (u64, u64),
}
