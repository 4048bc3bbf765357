//! What the gateway node and the leader of a shard exchange about remote keys. The types are part of the wire
//! format since cluster version 9.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::state::patterns::blocked_clients::BlockedOn;
use crate::state::requests::budget::Exceeded;
use crate::state::transactions::access_set::AllKeys;

/// A key that a remote read has left out.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LargeValue {
    pub(crate) key: Vec<u8>,
    pub(crate) shard: usize,
    /// The memory of its values in all databases.
    pub(crate) bytes: usize,
    pub(crate) has_expired_data: bool,
    /// The databases in which it is the queue of an origin, and cannot take another change.
    pub(crate) is_full_in: Vec<usize>,
}

/// The calls of a transaction to one shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RemoteCalls {
    pub(crate) inputs: CallInputs,
    /// The remote keys in the shard.
    pub(crate) keys: Vec<Vec<u8>>,
    /// Each call, with the last fencing token before it.
    pub(crate) calls: Vec<(Call, u64)>,
}

/// The answers to the first [calls](RemoteCalls) other than repeated writes.
#[derive(Debug, Serialize, Deserialize)]
pub struct RemoteAnswers(pub(crate) Vec<Answer>);

/// What all calls of a run have in common with the commands that the gateway node executes (R30).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CallInputs {
    pub(crate) time_ms: u64,
    pub(crate) memory_short: bool,
    pub(crate) few_replicas: bool,
    /// The slot map of the gateway node. That of a shard is current only for its own keys.
    pub(crate) slot_map: String,
    /// The database and the key of each capture that its own shard has confirmed.
    pub(crate) captures: Vec<(usize, Vec<u8>)>,
}

impl CallInputs {
    /// Whether an answer to these inputs is valid for the others. Memory may become short at any moment of a
    /// request.
    pub(super) fn has_same_effect(&self, other: &Self) -> bool {
        (self.time_ms, &self.slot_map, &self.captures) == (other.time_ms, &other.slot_map, &other.captures)
    }
}

/// One access to the remote keys of a shard.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Call {
    /// Execute a command whose keys are all remote keys of this shard.
    Execute(Invocation),
    /// Return the part of a key that a command on several shards needs.
    Excerpt { db: usize, key: Vec<u8>, part: Part },
    /// Check the fencing token or the subscriber position of a command in a transaction (R63).
    CheckClaim { db: usize, args: Vec<Vec<u8>> },
    /// Execute these steps, which an earlier command has produced.
    Repeat(Vec<u8>),
}

/// A command that the gateway node has admitted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Invocation {
    pub(crate) user: u64,
    pub(crate) db: usize,
    pub(crate) args: Vec<Vec<u8>>,
    pub(crate) seed: u64,
    pub(crate) may_block: bool,
    pub(crate) is_in_script: bool,
}

/// A part of a value on which a command has the same reply and the same steps as on the whole value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Part {
    /// Whether it exists, whether it is a string, and its expiry time.
    Presence,
    /// What a pop of `count` elements from one end of a list or a sorted set sees.
    End { is_front: bool, count: usize },
    /// Whether a set has this member, and whether it has others.
    Member(Vec<u8>),
    /// What this XREAD or XREADGROUP of one stream sees.
    Entries(Vec<Vec<u8>>),
}

impl Part {
    /// Whether it is some of the elements of a list, a set or a sorted set.
    pub(crate) fn has_elements(&self) -> bool {
        matches!(self, Self::End { .. } | Self::Member(_))
    }
}

/// The result of a call.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    Executed(Box<ExecutedCall>),
    /// For each database that has the key: its number, the expiry time, and the encoded part of the value.
    Excerpt(Vec<(usize, u64, Vec<u8>)>),
    Claim {
        is_valid: bool,
    },
    /// The command has looked up keys that it does not name.
    NeedsKeys(Vec<Vec<u8>>),
    /// Only the whole values give the result.
    NeedsValues,
}

impl Answer {
    /// Whether the answer is valid after this fencing token.
    pub(super) fn follows(&self, token: u64) -> bool {
        let Self::Executed(executed) = self else { return true };
        executed.tokens.is_empty() || executed.tokens.start == token
    }
}

/// Everything that a command would have left in the workspace of the gateway node, except its changes of
/// remote keys.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExecutedCall {
    /// In the protocol-neutral encoding.
    pub(crate) reply: Vec<u8>,
    pub(crate) blocked: Option<BlockedCall>,
    pub(crate) steps: BTreeMap<usize, Vec<u8>>,
    /// The last fencing token before and after the command.
    pub(crate) tokens: Range<u64>,
    /// The target keys of captures, which the transaction must lock.
    pub(crate) required: Vec<Vec<u8>>,
    pub(crate) needs_all: Option<AllKeys>,
    /// The work beyond the arguments and the reply.
    pub(crate) scanned_steps: u64,
    pub(crate) stored_bytes: u64,
    pub(crate) exceeded: Option<Exceeded>,
    /// The keyspace hits and misses.
    pub(crate) lookups: (u64, u64),
    /// The keys that it has read under an LRU or LFU policy, each with its database.
    pub(crate) accessed: BTreeSet<(usize, Vec<u8>)>,
}

/// The wire form of a [`BlockRequest`](crate::state::patterns::blocked_clients::BlockRequest).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct BlockedCall {
    pub(crate) kind: BlockedOn,
    pub(crate) keys: Range<usize>,
    pub(crate) timeout_ms: u64,
    pub(crate) args: Option<Vec<Vec<u8>>>,
}
