//! Keeps the time of a further shard, so that many idle ones cost little.
//!
//! openraft looks at its clock five times per heartbeat, in each group at another moment. Here it does so only while no leader is
//! heard. Leaders are told when to send heartbeats: all of a node at one moment, so that they share a write to each peer. Nothing is
//! held back, and each heartbeat is made and answered by its own group: leases mean what they did (R3).

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use quorate_env::{Instant, clock};
use quorate_planted::{Bug, is_planted};

use crate::leadership::{Leadership, Silence};

/// A lease lasts for at least so many heartbeats of a shard that nobody writes to.
const IDLE_BEATS_PER_LEASE: u32 = 3;

/// The next multiple of `period`: whoever waits for it wakes together with all others.
#[must_use]
pub fn next_beat(period: Duration) -> Instant {
    let period = u64::try_from(period.as_nanos()).unwrap_or(u64::MAX).max(1);
    Instant::from_nanos((Instant::now().as_nanos() / period + 1) * period)
}

impl Leadership {
    /// A leader has been heard.
    pub(crate) fn note_heartbeat(&self) {
        self.heard_ns.store(Instant::now().as_nanos(), Ordering::Relaxed);
    }

    /// Runs for as long as the group does, instead of [`Self::keep_time`].
    pub(crate) async fn keep_pulse(self) {
        let (heartbeat, (patience, lease)) = (self.timing.heartbeat, self.timing.election);
        let idle = heartbeat.max(lease / IDLE_BEATS_PER_LEASE);
        let (mut changes, metrics) = (self.raft.server_metrics(), self.raft.metrics());
        let (mut silence, mut ticks, mut written) = (Silence::default(), true, None);
        loop {
            self.look(&mut silence);
            let leads = changes.borrow_watched().state == ServerState::Leader;
            // A follower campaigns when `lease + patience` have passed, at the earliest: it has looked twice by then.
            let heard_ns = self.heard_ns.load(Ordering::Relaxed);
            let is_recent = Instant::from_nanos(heard_ns).elapsed() < patience;
            let is_calm = leads || heard_ns > 0 && (is_recent || is_planted(Bug::CalmShardSleepsOn));
            if ticks == is_calm {
                ticks = !is_calm;
                self.raft.runtime_config().tick(ticks);
            }
            let mut period = patience;
            if leads {
                let last = metrics.borrow_watched().last_log_index;
                let is_idle = std::mem::replace(&mut written, last) == last;
                period = self.tempo.stretch(heartbeat).max(if is_idle { idle } else { heartbeat });
                let _ = self.raft.trigger().heartbeat().await;
            }
            if let Ok(Err(_stopped)) = clock::timeout_at(next_beat(period), changes.changed()).await {
                return;
            }
        }
    }
}
