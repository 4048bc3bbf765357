//! Tells the connections without a timeout that their peer has restarted. If its host has vanished, TCP would
//! retransmit to the old address for 15 minutes.

use std::io;
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use super::shutdown::until;
use crate::identity::RunId;

/// The run of a member that the control connection has reached last. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct PeerRun {
    reached: Arc<Mutex<Option<RunId>>>,
    changed: Arc<Notify>,
}

impl PeerRun {
    /// Records the run of a new control connection.
    pub(super) fn record(&self, run: RunId) {
        *self.reached.lock().expect("not poisoned") = Some(run);
        self.changed.notify_waiters();
    }

    /// Resolves when the control connection has gone on to another run than `run`. At first it may still
    /// know an earlier one.
    pub(super) async fn replaced(&self, run: RunId) -> io::Error {
        let reached = || *self.reached.lock().expect("not poisoned");
        let known = [reached(), Some(run)];
        until(&self.changed, || !known.contains(&reached())).await;
        io::Error::new(io::ErrorKind::ConnectionReset, "the peer has restarted")
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn only_a_later_run_replaces_a_connection() {
        let peer = PeerRun::default();
        peer.record((1, 7));
        let mut replaced = std::pin::pin!(peer.replaced((2, 8)));
        assert!(replaced.as_mut().now_or_never().is_none());
        peer.record((2, 8));
        assert!(replaced.as_mut().now_or_never().is_none());
        peer.record((3, 9));
        assert!(replaced.now_or_never().is_some());
    }
}
