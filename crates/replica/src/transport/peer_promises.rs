//! How long the peers have promised not to vote, which limits the leader lease (R3).
//!
//! With each acknowledgement, a node promises not to vote for its own `election-timeout-max`. That can change
//! at each restart, so a promise belongs to a run. Every release reports it in its probes. A run that has not
//! been probed yet promises nothing.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use quorate_env::Instant;

use super::messages::Response;
use crate::identity::RunId;
use crate::timing::SharedTiming;
use crate::types::NodeId;

/// The promises of a node's peers. All its shards share them.
pub(crate) struct PeerPromises {
    own: SharedTiming,
    /// The lease among nodes that all have this node's timing.
    full_lease: Duration,
    runs: Mutex<BTreeMap<(NodeId, RunId), Promise>>,
    /// No run limits the lease after this time, so that a read usually needs no lock. 0 if none does.
    limited_until_ns: AtomicU64,
    changes: AtomicU64,
}

#[derive(Default)]
struct Promise {
    /// The longest lease that an acknowledgement of this run supports.
    lease: Duration,
    /// If that is less than the full lease: when the full lease would end for the last acknowledgement.
    limits_until: Option<Instant>,
}

impl Promise {
    fn limits_at(&self, now: Instant) -> bool {
        self.limits_until.is_some_and(|end| now < end)
    }
}

impl PeerPromises {
    pub(crate) fn new(own: SharedTiming) -> Self {
        Self {
            own,
            full_lease: own.lease_from(&own),
            runs: Mutex::default(),
            limited_until_ns: AtomicU64::new(0),
            changes: AtomicU64::new(0),
        }
    }

    /// Notes a response on a control connection.
    pub(crate) fn record_response(&self, id: NodeId, run: RunId, response: &Response) {
        match response {
            Response::Probe(probe) => self.record_timing(id, run, &probe.pace),
            Response::Append(_) => self.record_acknowledgement(id, run),
            _ => {}
        }
    }

    fn record_timing(&self, id: NodeId, run: RunId, timing: &SharedTiming) {
        let now = Instant::now();
        let mut runs = self.runs();

        // The lease may still rest on an acknowledgement of an earlier run.
        runs.retain(|(other, _), promise| *other != id || promise.limits_at(now));

        let promise = runs.entry((id, run)).or_default();
        promise.lease = self.own.lease_from(timing);
        if promise.lease >= self.full_lease {
            promise.limits_until = None;
        }

        let last_end = runs.values().filter_map(|promise| promise.limits_until).max();
        self.limited_until_ns.store(last_end.map_or(0, |end| end.as_nanos()), Ordering::SeqCst);
    }

    /// Notes a response that may renew the lease. Must be called before openraft sees the response.
    pub(crate) fn record_acknowledgement(&self, id: NodeId, run: RunId) {
        let mut runs = self.runs();
        let promise = runs.entry((id, run)).or_default();
        if promise.lease >= self.full_lease {
            return;
        }

        let now = Instant::now();
        let end = now + self.full_lease;
        let is_new_limit = !promise.limits_at(now);
        promise.limits_until = Some(end);

        // In this order, a reader that misses the limit sees the change.
        self.limited_until_ns.store(end.as_nanos(), Ordering::SeqCst);
        if is_new_limit {
            self.changes.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// How often the lease may have become shorter. Read it before [`Self::lease`]: a lease check is valid
    /// only if it did not change.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::SeqCst)
    }

    /// The longest lease that all recent acknowledgements support, in real time.
    pub(crate) fn lease(&self) -> Duration {
        let limited_until_ns = self.limited_until_ns.load(Ordering::SeqCst);
        if limited_until_ns == 0 || limited_until_ns <= Instant::now().as_nanos() {
            return self.full_lease;
        }

        let runs = self.runs();
        let now = Instant::now();
        let limits = runs.values().filter(|promise| promise.limits_at(now));
        limits.map(|promise| promise.lease).fold(self.full_lease, Duration::min)
    }

    fn runs(&self) -> MutexGuard<'_, BTreeMap<(NodeId, RunId), Promise>> {
        self.runs.lock().expect("not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::{self, Simulated};

    use super::*;

    const LONG: SharedTiming =
        SharedTiming { heartbeat: 30, election_min: 120, election_max: 1000, drift: 0 };
    const SHORT: SharedTiming = SharedTiming { election_max: 200, drift: 500_000, ..LONG };

    #[test]
    fn the_lease_is_the_shortest_promise_among_recent_acknowledgements() {
        let promises = PeerPromises::new(LONG);
        let lease_after = |ms: u64, act: &dyn Fn()| {
            let _clock = clock::install(Simulated { boot_ns: ms * 1_000_000, wall_ms: 0 });
            act();
            promises.lease().as_millis()
        };

        assert_eq!(lease_after(10, &|| promises.record_acknowledgement(2, (1, 0))), 0, "not probed yet");
        assert_eq!(lease_after(20, &|| promises.record_timing(2, (1, 0), &LONG)), 1000);

        assert_eq!(lease_after(30, &|| promises.record_acknowledgement(2, (2, 0))), 0, "another run");
        assert_eq!(lease_after(40, &|| promises.record_timing(2, (2, 0), &SHORT)), 100);

        assert_eq!(
            lease_after(50, &|| promises.record_timing(2, (3, 0), &LONG)),
            100,
            "the earlier run counts"
        );
        assert_eq!(lease_after(1030, &|| ()), 1000);
        assert_eq!(promises.changes(), 2);
    }
}
