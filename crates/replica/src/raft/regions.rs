//! What a standby region needs from Raft. Its nodes are learners; `quorate_cluster` decides when they become
//! the voters.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_env::Instant;
use quorate_inject::inject;
use quorate_log::{Log, ShardId};

use super::consensus::Consensus;
use crate::identity::timeline::Ancestry;
use crate::transport::messages::{Request, Response};
use crate::transport::regions::{RegionRequest, RegionResponse};
use crate::types::NodeId;

/// The end of the lease of a leader that needs none.
const UNLIMITED: u64 = u64::MAX;

/// Until when the leader may serve, if the cluster has an arbiter (R176).
#[derive(Clone)]
pub(crate) struct RegionLease(Arc<AtomicU64>);

impl Default for RegionLease {
    fn default() -> Self {
        Self(Arc::new(UNLIMITED.into()))
    }
}

impl RegionLease {
    pub(super) fn is_valid(&self) -> bool {
        inject!(RegionLeaseIgnored => return true);
        match self.0.load(Ordering::Relaxed) {
            UNLIMITED => true,
            until => Instant::now().as_nanos() < until,
        }
    }
}

/// The terms of a log, each with its last index, oldest first.
pub(crate) fn terms_of(log: &Log) -> Ancestry {
    let state = log.state(ShardId(0));
    let first = state.purged.map_or(0, |(index, _)| index);

    let mut terms = Vec::new();
    let mut last = state.last;
    while let Some((index, term)) = last {
        terms.push((term, index));
        let before_term = start_of_term(log, term, first, index).checked_sub(1);
        last = before_term.and_then(|index| Some((index, log.term_of(ShardId(0), index)?)));
    }

    terms.reverse();
    terms
}

/// The first index in `low..=high` at which log 0 has `term`, which is the term at `high`.
fn start_of_term(log: &Log, term: u64, mut low: u64, mut high: u64) -> u64 {
    while low < high {
        let middle = low + (high - low) / 2;
        if log.term_of(ShardId(0), middle) == Some(term) {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    low
}

/// The last index up to which a log with these terms equals the inherited log. Entries of one term come from
/// one leader.
pub(crate) fn common_index(terms: &Ancestry, ancestry: &Ancestry) -> Option<u64> {
    let common = |(term, last): &(u64, u64)| {
        ancestry.iter().find(|(other, _)| other == term).map(|(_, end)| *end.min(last))
    };
    terms.iter().rev().find_map(common)
}

pub(super) fn region_response(response: Response) -> io::Result<RegionResponse> {
    match response {
        Response::Region(response) => Ok(response),
        Response::Refused(why) => Err(io::Error::other(why)),
        other => Err(io::Error::other(format!("unexpected response: {other:?}"))),
    }
}

impl Consensus {
    /// Sends a request to a member on this node's timeline.
    pub async fn region_call(
        &self,
        to: NodeId,
        request: RegionRequest,
        limit: Duration,
    ) -> io::Result<RegionResponse> {
        region_response(self.call(to, Request::Region(request), limit).await?)
    }

    /// Lets this node serve as the leader only until the given time. `None` needs no lease.
    pub fn set_region_lease(&self, until: Option<Instant>) {
        self.leadership.region_lease.0.store(until.map_or(UNLIMITED, Instant::as_nanos), Ordering::Relaxed);
    }

    /// Retains the log after `index` for the standby region, and a snapshot from which a rewind can replay
    /// it. `None` ends the retention.
    pub fn retain_backlog_after(&self, index: Option<u64>) {
        self.snapshots.retain_base_for(index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_agree_up_to_the_shorter_end_of_their_last_common_term() {
        let ancestry = vec![(1, 10), (3, 20), (4, 25)];
        for (terms, common) in [
            (vec![(1, 10), (3, 20), (4, 30)], Some(25)),
            (vec![(3, 15)], Some(15)),
            (vec![(1, 12), (2, 18)], Some(10)),
            (vec![(3, 20), (5, 40)], Some(20)),
            (vec![(5, 40)], None),
        ] {
            assert_eq!(common_index(&terms, &ancestry), common, "{terms:?}");
        }
    }
}
