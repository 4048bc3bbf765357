//! Heartbeat coalescing, so that an idle node costs little, also with many shards.
//!
//! openraft ticks five times per heartbeat interval, at a different moment in each Raft group. Here only a voter ticks, while it hears no leader.
//! All leaders on a node are triggered to send their heartbeats at the same moment, so that these share one write to each peer. No message
//! is delayed, and each group creates and answers its own heartbeats, so leader leases are unaffected (R3).

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};

use super::leader_lease::{Leadership, QuorumCheck};

/// The minimum number of heartbeats per leader lease in an idle shard.
const IDLE_BEATS_PER_LEASE: u32 = 3;
/// Long timeouts do not lengthen the interval beyond this, because heartbeats also show that the holder of a lock is alive.
const IDLE_INTERVAL_MAX: Duration = Duration::from_millis(100);

impl Leadership {
    /// Records a heartbeat from a leader.
    pub(crate) fn note_heartbeat(&self) {
        self.heard_ns.store(Instant::now().as_nanos(), Ordering::Relaxed);
    }

    /// Drives ticks and heartbeats until the Raft group stops.
    pub(crate) async fn run_heartbeats(self) {
        let (heartbeat, (election_min, lease)) = (self.timing.heartbeat, self.timing.election);
        let idle = heartbeat.max(IDLE_INTERVAL_MAX.min(lease / IDLE_BEATS_PER_LEASE));
        let (mut changes, metrics) = (self.raft.server_metrics(), self.raft.metrics());
        let (mut silence, mut ticks, mut written) = (QuorumCheck::default(), true, None);
        loop {
            self.check(&mut silence);
            let state = changes.borrow_watched().state;
            let leads = state == ServerState::Leader;
            // A follower campaigns after the maximum plus the minimum election timeout at the earliest. This loop has run twice by then.
            let heard_ns = self.heard_ns.load(Ordering::Relaxed);
            let is_recent = Instant::from_nanos(heard_ns).elapsed() < election_min;
            let is_led = heard_ns > 0 && (is_recent || is_injected(Bug::IdleShardNeverElects));
            // A learner never campaigns. That includes each node that does not host the shard.
            let is_calm = leads || is_led || state == ServerState::Learner;
            if ticks == is_calm {
                ticks = !is_calm;
                self.raft.runtime_config().tick(ticks);
            }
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
