//! Why the handshake with a member keeps failing: a certificate, the cluster secret or the protocol version.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_env::Instant;

use super::Denied;

/// A node that restarts also breaks off handshakes, but not for this long.
const LASTING: Duration = Duration::from_secs(3);
/// A failure that has not recurred for this long is forgotten.
const RECENT: Duration = Duration::from_secs(10);

/// The latest failure of the handshakes with one member.
#[derive(Clone, Default)]
pub(super) struct Rejection {
    failures: Arc<Mutex<Option<Failures>>>,
    may_be_rolled_back: Arc<AtomicBool>,
}

struct Failures {
    first: Instant,
    last: Instant,
    why: String,
}

impl Rejection {
    /// Records the outcome of a connection attempt.
    pub(super) fn record(&self, error: Option<&io::Error>) {
        let is_suspect = error.is_some_and(|it| Denied::is_proven(it) || Denied::is_wrong_secret(it));
        self.may_be_rolled_back.store(is_suspect, Ordering::Relaxed);

        let mut failures = self.failures.lock().expect("not poisoned");
        match error {
            // The TLS layer reports both kinds. A member that has proven the secret states reasons that
            // have their own warnings.
            Some(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::PermissionDenied | io::ErrorKind::ConnectionAborted
                ) && !Denied::is_proven(error) =>
            {
                let last = Instant::now();
                let earlier = failures.as_ref().filter(|earlier| earlier.last.elapsed() < RECENT);
                let first = earlier.map_or(last, |earlier| earlier.first);
                *failures = Some(Failures { first, last, why: error.to_string() });
            }
            // A reset can overtake the alert that states the cause.
            Some(error)
                if matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe) => {}
            _ => *failures = None,
        }
    }

    /// Whether the last handshake has failed for an identity or for the secret. A restored data directory
    /// causes both.
    pub(super) fn may_be_rolled_back(&self) -> bool {
        self.may_be_rolled_back.load(Ordering::Relaxed)
    }

    /// The cause, if handshakes have been failing for a while and still are.
    pub(super) fn lasting(&self) -> Option<String> {
        let failures = self.failures.lock().expect("not poisoned");
        let lasts = |failures: &&Failures| {
            failures.last - failures.first >= LASTING && failures.last.elapsed() < RECENT
        };
        failures.as_ref().filter(lasts).map(|failures| failures.why.clone())
    }
}
