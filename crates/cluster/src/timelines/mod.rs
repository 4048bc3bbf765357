//! Timelines of a running cluster: how a node starts one, and how the other nodes learn of it (R194).
//!
//! | module | contents |
//! |---|---|
//! | `follow` | exchanges timelines with missing and former members, and follows a later one |
//! | `startup` | exchanges timelines before Raft starts, when a node can rewind its log |
//! | `survey` | asks all reachable nodes before an emergency command acts |
//! | `fork` | starts a timeline that the nodes join with their logs as they are |

mod follow;
mod fork;
pub(crate) mod startup;
pub(crate) mod survey;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::time::Duration;

use quorate_env::Instant;
use tokio::sync::Notify;

/// The timeout for asking a node of any region. It covers the handshakes of a new connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a node announces its timeline to a node that it misses.
const INTERVAL: Duration = Duration::from_millis(500);
/// What messages say of a node that has answered only with a retired secret.
const RETIRED_SECRET: &str = "it has the cluster secret from before a rotation";

/// The error with which a node stops when it finds a later timeline. The next start rewinds its log, or fails
/// with [`Superseded`].
#[derive(Debug, Clone, thiserror::Error)]
#[error("this node is fenced, because a takeover or a recovery has started a later timeline")]
pub struct Fenced;

/// The error with which a node refuses to start if a later timeline has no place for it.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "node {0} was removed from the cluster by a recovery or a takeover that continued without it. Its data \
     directory may have writes that the cluster has lost: `quorate restore DIR --into ADDRESS --match \
     PATTERN --partial` restores the missing keys. To add it again as a new node, start it with --join and \
     an empty directory"
)]
pub struct Superseded(pub u64);

/// A node's state that concerns timelines.
#[derive(Default)]
pub(crate) struct Timelines {
    /// This node's bus address.
    bus: String,
    /// The bus addresses of `--join`.
    hints: Vec<String>,
    /// The addresses of nodes of this cluster that have called, and that the local log does not list.
    unlisted: Mutex<VecDeque<String>>,
    /// The addresses of former members that cannot be fenced: since when, and why.
    refusals: Mutex<BTreeMap<String, (Instant, String)>>,
    /// Held while this node moves to another timeline.
    transition: tokio::sync::Mutex<()>,
    /// Notified when this node has promised a takeover, or has changed its timeline.
    pub(crate) changed: Notify,
    /// Notified when this node is fenced.
    fenced: Notify,
}

impl Timelines {
    pub(crate) fn new(bus: String, hints: Vec<String>) -> Self {
        Self { bus, hints, ..Self::default() }
    }
}
