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
        let (heartbeat, (election_min, lease)) = (self.timing.heartbeat, self.timing.election);
        let idle = heartbeat.max(IDLE_INTERVAL_MAX.min(lease / IDLE_BEATS_PER_LEASE));
        let (mut changes, metrics) = (self.raft.server_metrics(), self.raft.metrics());
        let (mut silence, mut written) = (QuorumCheck::default(), None);
        loop {
            self.check(&mut silence);
            let leads = changes.borrow_watched().state == ServerState::Leader;
            let mut period = election_min;
            if leads {
                let last = metrics.borrow_watched().last_log_index;
                let is_idle = std::mem::replace(&mut written, last) == last;
                period = self.raft_clock.stretch(heartbeat).max(if is_idle { idle } else { heartbeat });
                let _ = self.raft.trigger().heartbeat().await;
            }
            if let Ok(Err(_stopped)) = clock::timeout_at(clock::next_beat(period), changes.changed()).await {
                return;
            }
        }
    }
}
