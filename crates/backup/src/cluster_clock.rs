//! The cluster's clock, which follows the majority of the voters (R66). File names, retention and the
//! restorable time use it, because the clock of the shipping host may be wrong.

use std::sync::{Mutex, PoisonError};

use quorate_cluster::Cluster;
use quorate_env::{Instant, wall_ms};
use quorate_replica::LOG_AHEAD_MS_MAX;

/// A source of the cluster's time.
pub(crate) enum ClusterClock {
    /// This process is a node.
    Local(Cluster),
    /// When a node has last reported the time, and that time. Until one has, this host's clock is used.
    Remote(Mutex<Option<(Instant, u64)>>),
}

impl Default for ClusterClock {
    fn default() -> Self {
        Self::Remote(Mutex::default())
    }
}

impl ClusterClock {
    /// Unix time in milliseconds. It goes back when the clocks are corrected.
    pub(crate) fn now_ms(&self) -> u64 {
        match self {
            Self::Local(cluster) => cluster.consensus().clock().now_ms(),
            Self::Remote(reported) => {
                let reported = *reported.lock().unwrap_or_else(PoisonError::into_inner);
                reported.map_or_else(wall_ms, |(at, time_ms)| time_ms + at.elapsed().as_millis() as u64)
            }
        }
    }

    /// Records the time that a remote node has just reported.
    pub(crate) fn set(&self, time_ms: u64) {
        if let Self::Remote(reported) = self {
            *reported.lock().unwrap_or_else(PoisonError::into_inner) = Some((Instant::now(), time_ms));
        }
    }
}

/// Whether a time was read from a clock that has since been corrected.
pub(crate) fn is_in_future(time_ms: u64, now_ms: u64) -> bool {
    time_ms > now_ms + LOG_AHEAD_MS_MAX
}
