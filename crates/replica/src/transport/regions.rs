//! The messages that concern regions and timelines. Since cluster version 7.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::identity::timeline::{Ancestry, Timeline};
use crate::types::{Member, NodeId};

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
    /// That majority has stored all writes from before this time. 0 if it is unknown. Only its distance
    /// from `time_ms` is meaningful.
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
        self.age_ms(self.stored_until_ms).unwrap_or(u64::MAX)
    }

    /// How long before the report one of its times lies. `None` if that is unknown. A released binary reports
    /// a time in the future after its clock was set back.
    #[must_use]
    pub fn age_ms(&self, until_ms: u64) -> Option<u64> {
        self.time_ms.checked_sub(until_ms).filter(|_| until_ms > 0)
    }
}

/// What a node tells the members of all timelines about itself.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TimelineStatus {
    /// Its timeline, with only the fields that release b60eeed has.
    #[serde(serialize_with = "write_released_fields", deserialize_with = "read_released_fields")]
    pub timeline: Timeline,
    /// The term and the index of its last entry.
    pub last: (u64, u64),
    /// The time since it last got a report of the leader, or else since it started.
    pub silent_ms: u64,
}

fn write_released_fields<S: Serializer>(it: &Timeline, serializer: S) -> Result<S::Ok, S::Error> {
    (it.term, &it.ancestry, it.is_committed, it.promised, it.is_fenced, &it.peers).serialize(serializer)
}

fn read_released_fields<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Timeline, D::Error> {
    let (term, ancestry, is_committed, promised, is_fenced, peers) = Deserialize::deserialize(deserializer)?;
    Ok(Timeline { term, ancestry, is_committed, promised, is_fenced, peers, ..Timeline::default() })
}

/// A node's timeline, as it announces it to the nodes of any cluster that has its secret.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Announcement {
    /// Its cluster ID.
    pub cluster: u64,
    /// Its bus address. Empty if it does not listen.
    pub bus: String,
    /// Its timeline.
    pub timeline: Timeline,
}

/// What emergency commands need to know of a node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct NodeReport {
    /// Its timeline.
    pub announcement: Announcement,
    /// The term and the index of its last entry in log 0.
    pub last: (u64, u64),
    /// The ID of its data directory. For a node of release b60eeed, this and the following fields are empty.
    pub incarnation: u64,
    /// The highest term that it has seen in any log.
    pub term: u64,
    /// What a fork from its log 0 would inherit.
    pub ancestry: Ancestry,
    /// The members in its log.
    pub members: BTreeMap<NodeId, Member>,
    /// Whether it has just completed a linearizable read of log 0.
    pub has_leader: bool,
    /// Whether its log may lack entries that it has fsynced and acknowledged.
    pub may_lack_entries: bool,
}

impl NodeReport {
    /// The node's timeline.
    #[must_use]
    pub fn timeline(&self) -> &Timeline {
        &self.announcement.timeline
    }

    /// Whether the node runs release b60eeed.
    #[must_use]
    pub fn is_older_release(&self) -> bool {
        self.incarnation == 0
    }

    /// Whether it is the report of this member.
    #[must_use]
    pub fn is_of(&self, member: &Member) -> bool {
        if self.is_older_release() {
            self.announcement.bus == member.bus
        } else {
            self.incarnation == member.incarnation
        }
    }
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
    /// Announces the caller's timeline, and requests a [`NodeReport`]. Sent only to binaries that support
    /// cluster version 8.
    Announce(Box<Announcement>),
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
    Status(Box<TimelineStatus>),
    /// The request has succeeded.
    Done,
    /// The request has failed. The text gives the cause and the remedy.
    Failed(String),
    /// The node's report, after it has acted on the announcement.
    Node(Box<NodeReport>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_after_the_report_is_an_unknown_lag() {
        let report = |stored_until_ms| StandbyReport { time_ms: 900, stored_until_ms, ..Default::default() };
        assert_eq!([0, 700, 900, 901].map(|ms| report(ms).lag_ms()), [u64::MAX, 200, 0, u64::MAX]);
    }
}
