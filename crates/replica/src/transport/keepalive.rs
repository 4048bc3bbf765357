//! TCP keepalive settings of the cluster bus. They detect a peer that vanished without closing its
//! connections, as after a power or network failure.

use std::sync::Arc;
use std::time::Duration;

use quorate_env::{Keepalive, ListenOptions};

use super::Class;

/// The idle time before the first keepalive probe, and the interval between probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of probes that may go unanswered.
const PROBES: u32 = 3;
/// The listen backlog.
const BACKLOG: u32 = 1024;

const fn liveness(unacknowledged: Duration) -> Keepalive {
    Keepalive { idle: PROBE_INTERVAL, interval: PROBE_INTERVAL, probes: PROBES, user_timeout: unacknowledged }
}

impl Class {
    /// The settings for an outgoing connection. A peer that stops reading may only be waiting for its disk or
    /// for memory, so the timeout depends on the class.
    pub(crate) fn liveness(self) -> Keepalive {
        liveness(match self {
            // The peer always reads these immediately.
            Self::Control | Self::Join => Duration::from_secs(3),
            // Replication also has its own timeout, `STALL_TIMEOUT` in `raft/network.rs`.
            Self::Log => Duration::from_secs(10),
            // No timeout: these stay unread while the peer is out of memory (R21). The gateway node has its
            // own timeout.
            Self::Forward | Self::Messages => Duration::ZERO,
            Self::Snapshot | Self::NonHosting => Duration::from_secs(30),
        })
    }
}

/// The settings for the cluster bus listener. An accepted connection carries only small responses back.
#[must_use]
pub fn listening() -> ListenOptions {
    ListenOptions { backlog: BACKLOG, keepalive: Arc::new(|| liveness(Duration::from_secs(5))) }
}
