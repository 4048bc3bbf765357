//! The names of requests, and the operator's orders to discard them (`discard-requests`).
//!
//! A request is logged before it runs. One that exhausts the memory or never ends does so on every replica,
//! and again at each start. The operator then starts every node with an order to discard it:
//!
//! 1. Each replica *holds* before the entry. It promises, durably, not to apply the entry in any other way on
//!    its own.
//! 2. It asks all members that have data ([`agreement`]). If one has applied the entry, that state wins, and
//!    the others copy its snapshot.
//! 3. If all of them hold for the same requests, each applies the entry without those, and saves a snapshot
//!    before it goes on.
//! 4. The index of the entry becomes the shard's *barrier*: nobody may get past it by applying the log. Each
//!    replica purges its log up to there, so that restarts, new members and backups start from a snapshot.
//!    Leaders report the barrier to members that have missed it.
//!
//! Neither the log nor a snapshot records a discard, so it works at every cluster version. `raft::discards`
//! keeps the promise and the barrier, and `replica::discard` takes the steps.

pub(crate) mod agreement;
#[cfg(test)]
mod tests;

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::NodeId;

/// The runbook that the messages refer to.
pub const RUNBOOK: &str = "docs/operations/runbooks/internal-error.md";

/// Where a request is in its entry. Both kinds count from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Place {
    /// An element of the batch.
    Element(u32),
    /// One of the jobs, blocked commands and prepared pipelines that the entry executes.
    Indirect(u32),
}

/// The name of a request, such as `8214:3:9f3a12bc`, or `2/8214:i1:9f3a12bc` for an indirect one in shard 2.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RequestId {
    pub(crate) shard: u32,
    pub(crate) index: u64,
    pub(crate) place: Place,
    /// Covers the other fields and the entry's random seed. So a mistyped ID names nothing, and neither does
    /// that of another cluster.
    checksum: u32,
}

impl RequestId {
    pub(crate) fn new(shard: u32, index: u64, place: Place, seed: u64) -> Self {
        let (kind, number) = match place {
            Place::Element(number) => (0, number),
            Place::Indirect(number) => (1, number),
        };

        let words = [shard.into(), index, kind, number.into(), seed];
        Self { shard, index, place, checksum: crc32c::crc32c(words.map(u64::to_le_bytes).as_flattened()) }
    }

    /// Whether it names a request of the entry with this seed.
    pub(crate) fn belongs_to(&self, seed: u64) -> bool {
        *self == Self::new(self.shard, self.index, self.place, seed)
    }

    fn parse(text: &str) -> Option<Self> {
        let (shard, rest) = text.split_once('/').unwrap_or(("0", text));
        let [index, place, checksum] = Vec::from_iter(rest.split(':'))[..] else { return None };

        let place = match place.strip_prefix('i') {
            Some(number) => Place::Indirect(number.parse().ok()?),
            None => Place::Element(place.parse().ok()?),
        };
        let checksum = u32::from_str_radix(checksum, 16).ok()?;
        Some(Self { shard: shard.parse().ok()?, index: index.parse().ok()?, place, checksum })
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shard, index, place, checksum } = self;
        if *shard > 0 {
            write!(f, "{shard}/")?;
        }
        match place {
            Place::Element(number) => write!(f, "{index}:{number}:{checksum:08x}"),
            Place::Indirect(number) => write!(f, "{index}:i{number}:{checksum:08x}"),
        }
    }
}

/// The operator's order to discard one request. Its options belong to that request, so a forgotten one
/// weakens no later discard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscardOrder {
    pub(crate) id: RequestId,
    /// `+accept-loss`: this node takes part although it cannot prove that it has never applied the request.
    pub(crate) accepts_loss: bool,
    /// `+without-N`: these members are not waited for while they do not respond.
    pub(crate) without: Vec<NodeId>,
}

impl DiscardOrder {
    /// Parses the value of `discard-requests`: orders that are separated by commas.
    ///
    /// # Errors
    /// A message that quotes the first invalid order.
    pub fn parse_all(text: &str) -> Result<Vec<Self>, String> {
        let invalid = |order| {
            format!(
                "discard-requests: `{order}` is invalid. Copy the ID from the log, such as 8214:3:9f3a12bc. \
                 It may be followed by +accept-loss and +without-NODE"
            )
        };

        let orders = text.split(',').map(str::trim).filter(|order| !order.is_empty());
        orders.map(|order| Self::parse(order).ok_or_else(|| invalid(order))).collect()
    }

    fn parse(text: &str) -> Option<Self> {
        let mut words = text.split('+');
        let mut order =
            Self { id: RequestId::parse(words.next()?)?, accepts_loss: false, without: Vec::new() };

        for option in words {
            match option {
                "accept-loss" => order.accepts_loss = true,
                _ => order.without.push(option.strip_prefix("without-")?.parse().ok()?),
            }
        }
        Some(order)
    }
}

/// Names an entry in a message.
#[must_use]
pub fn entry_name(shard: u32, index: u64) -> String {
    match shard {
        0 => format!("entry {index} of the log"),
        _ => format!("entry {index} of the log of shard {shard}"),
    }
}
