//! Under `everysec`, a leader fsyncs an entry before it sends that entry to a learner (R8).
//!
//! After a power loss of the voters, the longest of their logs wins. A standby or a reader must have applied
//! nothing beyond that log. The fsync runs in the background, so no commit waits for it.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_inject::inject;
use quorate_log::{Log, ShardId};

use crate::types::{NodeId, StoredMembership};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Delays the entries for one member while it is a learner.
#[derive(Clone)]
pub(super) struct LearnerSync {
    pub(super) log: Log,
    pub(super) shard: ShardId,
    pub(super) target: NodeId,
    /// The committed membership.
    pub(super) membership: Arc<Mutex<StoredMembership>>,
}

impl LearnerSync {
    /// Returns when the member may get the entries up to `index`.
    pub(super) async fn wait_for(&self, index: u64) -> io::Result<()> {
        inject!(LearnerAheadOfFsync => return Ok(()));
        inject!(LearnerAheadOfOnlyVoter => return Ok(()));

        while !self.is_voter() && self.log.awaits_periodic_sync(self.shard, index) {
            if !self.log.is_writable() {
                return Err(io::Error::other("the log has stopped"));
            }
            self.log.sync_written();
            quorate_env::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Whether the member is a voter. One that is being demoted counts as a learner, because the entry that
    /// demotes it may already be in the log.
    pub(super) fn is_voter(&self) -> bool {
        let stored = self.membership.lock().expect("not poisoned");
        stored.membership().voter_sets().last().is_some_and(|voters| voters.contains(&self.target))
    }
}
