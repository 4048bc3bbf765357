//! The messages that concern regions. Since cluster version 7.

use serde::{Deserialize, Serialize};

use crate::identity::timeline::Timeline;

/// What the leader knows of the standby region.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyReport {
    /// The name of the standby region.
    pub region: String,
    /// The leader's time of this report, in Unix milliseconds.
    pub time_ms: u64,
    /// The last index that a majority of the region's data nodes has stored.
    pub stored: u64,
    /// The last index that all of its nodes have stored.
    pub stored_by_all: u64,
    /// That majority has stored all writes from before this time. 0 if it is unknown.
    pub stored_until_ms: u64,
    /// The same for the writes that a majority has applied.
    pub applied_until_ms: u64,
    /// The committed entries after `stored`.
    pub at_risk: u64,
    /// The approximate bytes of the leader's log after `stored_by_all`.
    pub backlog_bytes: u64,
}

impl StandbyReport {
    /// How far the region's log lagged at the time of the report. The maximum if that is unknown.
    #[must_use]
    pub fn lag_ms(&self) -> u64 {
        if self.stored_until_ms == 0 { u64::MAX } else { self.time_ms.saturating_sub(self.stored_until_ms) }
    }
}

/// What a node tells the members of all timelines about itself.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TimelineStatus {
    /// Its timeline.
    pub timeline: Timeline,
    /// The term and the index of its last entry.
    pub last: (u64, u64),
    /// The time since it last got a report of the leader, or else since it started.
    pub silent_ms: u64,
}

/// A request about regions.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RegionRequest {
    /// The leader's periodic report. A standby node that answers it grants the primary region a lease.
    Report(StandbyReport),
    /// Asks the leader to wait briefly until the standby region has this entry on disk.
    WaitFor(u64),
    /// Asks the leader to make this region the primary.
    Switch(String),
    /// Requests the node's [`TimelineStatus`].
    Status,
    /// Asks a node to detach from its timeline for the takeover with this term.
    Promise(u64),
    /// Asks the node with the most recent log to perform a takeover.
    TakeOver {
        /// Whether no operator has asked for it.
        is_automatic: bool,
    },
}

impl RegionRequest {
    /// Whether a node on another timeline may send it.
    pub(crate) fn crosses_timelines(&self) -> bool {
        matches!(self, Self::Status | Self::Promise(_) | Self::TakeOver { .. })
    }
}

/// The response to a [`RegionRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RegionResponse {
    /// The node has got the report.
    Reported {
        /// Its applied index.
        applied: u64,
        /// Whether it has `region-arbiter`.
        has_arbiter: bool,
    },
    /// The node's status, also after a promise.
    Status(TimelineStatus),
    /// The request has succeeded.
    Done,
    /// The request has failed. The text gives the cause and the remedy.
    Failed(String),
}
