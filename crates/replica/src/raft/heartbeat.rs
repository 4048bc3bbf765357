//! Heartbeat coalescing, so that an idle node costs little, also with many shards.
//!
//! openraft would send heartbeats at a different moment in each Raft group. Here all leaders on a node are
//! triggered to send them at the same moment, so that they share one write to each peer. No message is
//! delayed, and each group creates and answers its own heartbeats, so leader leases are unaffected (R3).

use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_env::clock;

use super::leader_lease::{Leadership, QuorumCheck};

/// The minimum number of heartbeats per leader lease in an idle shard.
const IDLE_BEATS_PER_LEASE: u32 = 3;
/// Long timeouts do not lengthen the interval beyond this, because heartbeats also show that the holder of a
/// lock is alive.
const IDLE_INTERVAL_MAX: Duration = Duration::from_millis(100);

impl Leadership {
    /// Drives heartbeats and the quorum check until the Raft group stops.
    pub(crate) async fn run_heartbeats(self) {
        let busy_interval = self.timing.heartbeat;
        let (election_min, lease) = self.timing.election;
        let idle_interval = busy_interval.max(IDLE_INTERVAL_MAX.min(lease / IDLE_BEATS_PER_LEASE));

        let mut changes = self.raft.server_metrics();
        let metrics = self.raft.metrics();
        let mut quorum_check = QuorumCheck::default();
        let mut previous_last_index = None;
        loop {
            self.check(&mut quorum_check);

            let leads = changes.borrow_watched().state == ServerState::Leader;
            let mut period = election_min;
            if leads {
                let last_index = metrics.borrow_watched().last_log_index;
                let interval = if last_index == previous_last_index { idle_interval } else { busy_interval };
                previous_last_index = last_index;
                period = self.raft_clock.stretch(busy_interval).max(interval);
                let _ = self.raft.trigger().heartbeat().await;
            }

            // A change of leader ends the wait, so that a new leader sends its first heartbeat at once.
            if let Ok(Err(_stopped)) = clock::timeout_at(clock::next_beat(period), changes.changed()).await {
                return;
            }
        }
    }
}
