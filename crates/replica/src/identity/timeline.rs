//! Timelines. A takeover by a standby region starts a new timeline, whose log may lack the end of the earlier one.
//!
//! Only nodes on the same timeline exchange Raft messages. So the former primary region can neither overwrite the new log nor raise its term.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_inject::{Bug, is_injected};
use quorate_keyspace::TAKEOVER_TERMS;
use serde::{Deserialize, Serialize};

use super::{Identity, IdentityFile};

/// The part of the log that a timeline has inherited: each term with its last index, oldest first.
pub type Ancestry = Vec<(u64, u64)>;

/// The timeline of a node, as its identity file stores it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    /// The term of the takeover that started it, or 0 for the first timeline.
    pub term: u64,
    /// Empty for the first timeline.
    pub ancestry: Ancestry,
    /// Whether this node knows that the entry of the takeover is committed.
    pub is_committed: bool,
    /// The highest term of a takeover in which this node has agreed to take part.
    pub promised: u64,
    /// Whether this node knows of a later timeline, and must rewind its log to follow it.
    pub is_fenced: bool,
    /// The bus addresses of the other members, while there are two regions or after a takeover.
    pub peers: Vec<String>,
}

impl Timeline {
    /// The number of the timeline, for the operator. A takeover that was repeated skips numbers.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.term / TAKEOVER_TERMS
    }

    /// Whether the node exchanges no Raft messages, because it is between two timelines.
    #[must_use]
    pub fn is_detached(&self) -> bool {
        self.is_fenced || self.promised > self.term
    }

    /// Moves to a later timeline, which ends any promise.
    pub(crate) fn follow(&mut self, later: &Self) {
        let peers = std::mem::take(&mut self.peers);
        *self = Self { promised: later.term, is_fenced: false, peers, ..later.clone() };
    }

    pub(super) fn is_first(&self) -> bool {
        *self == Self::default()
    }
}

/// Tells a connection whether the node is still on the timeline on which it was opened.
#[derive(Clone)]
pub(crate) struct TimelineGuard(Arc<AtomicU64>, u64);

impl TimelineGuard {
    pub(crate) fn check(&self) -> io::Result<()> {
        if self.0.load(Ordering::SeqCst) == self.1 || is_injected(Bug::TakeoverLeavesLinkOpen) {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::ConnectionAborted,
            "this node has left the timeline of the connection",
        ))
    }
}

impl IdentityFile {
    /// See [`Identity::bus_cluster`].
    pub(super) fn bus_cluster(&self) -> u64 {
        self.cluster ^ if self.timeline.is_detached() { self.incarnation } else { self.timeline.term }
    }
}

impl Identity {
    /// This node's timeline.
    pub fn timeline(&self) -> Timeline {
        self.stored().timeline.clone()
    }

    /// Durably changes the timeline. Connections of the previous one end. Blocks, unless nothing changes.
    pub fn update_timeline(&self, change: impl FnOnce(&mut Timeline)) -> io::Result<()> {
        let mut stored = self.stored();
        let mut new = stored.clone();
        change(&mut new.timeline);
        if new != *stored {
            new.save(&self.env, &self.path)?;
            self.bus_cluster.store(new.bus_cluster(), Ordering::SeqCst);
            *stored = new;
        }
        Ok(())
    }

    /// The cluster ID in the names of backups. It differs for each timeline, because their logs do not continue each other.
    pub fn backup_cluster(&self) -> String {
        let stored = self.stored();
        format!("{:016x}", stored.cluster ^ stored.timeline.term.reverse_bits())
    }

    /// The cluster ID that handshakes compare. It differs for each timeline, and no other node has that of a detached node.
    pub(crate) fn bus_cluster(&self) -> u64 {
        self.bus_cluster.load(Ordering::SeqCst)
    }

    /// The guard of a connection whose handshake had this [`Self::bus_cluster`].
    pub(crate) fn timeline_guard(&self, bus_cluster: u64) -> TimelineGuard {
        TimelineGuard(self.bus_cluster.clone(), bus_cluster)
    }

    /// Whether a log that ends in this term may be elected. Until it has the entry of the takeover, it lists the former voters (R160).
    pub(crate) fn may_lead_after(&self, last_term: u64) -> bool {
        last_term >= self.stored().timeline.term || is_injected(Bug::FencedRegionElects)
    }
}
