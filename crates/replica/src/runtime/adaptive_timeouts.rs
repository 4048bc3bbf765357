//! Adaptive timeouts: slows down openraft's clock on a slow network.
//!
//! openraft's heartbeat interval, election timeout and leader lease are fixed, and suit a local network.
//! Where round trips are longer, the clock that openraft reads runs slower than real time. All its timeouts
//! then grow by the same factor, without configuration, agreement or a restart. Elections are safe at any
//! speed, and a voter's lease promise only gets longer. The leader's own use of its lease is bounded in real
//! time: see [`RaftClock::lease`].

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use quorate_env::{Instant, clock};

/// The slowdown at real speed. A slowdown is real time in percent of openraft's time.
const REAL: u64 = 100;
/// The maximum slowdown, which suits round trips of 2 s.
const SLOWEST: u64 = 40 * REAL;
/// The clock speeds up only after the network has been fast for this long.
const HOLD_TIME: Duration = Duration::from_secs(5);
/// A sleep on a slowed clock checks this often whether the clock has sped up. An election would otherwise
/// wait for the old timeout.
const SPEED_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The clock that one openraft instance reads.
pub(crate) struct RaftClock {
    state: Mutex<State>,
    /// The clock has never been slowed down.
    is_real: AtomicBool,
    /// The number of speed changes.
    changes: AtomicU64,
    /// The longest round trip that openraft's timeouts suit.
    nominal_round_trip: Duration,
    /// After a change, leases use the greater slowdown for this long. No lease from before the change lasts
    /// longer.
    lease_hold_time: Duration,
}

struct State {
    /// The real time of the last speed change.
    real: Instant,
    /// The clock's reading at that time.
    shown: Instant,
    /// The current slowdown, in percent.
    slowdown: u64,
    /// The greatest recent slowdown, and until when it applies to leases.
    recent_max: u64,
    until: Instant,
    /// Since when the network has been fast enough for a smaller slowdown.
    faster_since: Option<Instant>,
}

fn scale(time: Duration, by: u64, of: u64) -> Duration {
    let ns = time.as_nanos() * u128::from(by) / u128::from(of);
    Duration::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX))
}

impl RaftClock {
    /// Creates the clock for these timeouts. A leader's acknowledgements are up to two round trips and one
    /// heartbeat old when the next ones arrive. A third round trip is left as a margin for jitter.
    pub(crate) fn new(heartbeat: Duration, lease: Duration) -> Arc<Self> {
        let now = Instant::now();
        Arc::new(Self {
            state: Mutex::new(State {
                real: now,
                shown: now,
                slowdown: REAL,
                recent_max: REAL,
                until: now,
                faster_since: None,
            }),
            is_real: AtomicBool::new(true),
            changes: AtomicU64::new(0),
            nominal_round_trip: lease.saturating_sub(heartbeat) / 3,
            lease_hold_time: lease.max(HOLD_TIME),
        })
    }

    /// The current time for openraft.
    pub(crate) fn now(&self) -> Instant {
        if self.is_real.load(Ordering::Acquire) {
            return Instant::now();
        }
        self.state.lock().expect("not poisoned").shown_at(Instant::now())
    }

    /// Converts a reading of this clock to real time. For readings before the last speed change, the result
    /// is never too early.
    pub(crate) fn real(&self, shown: Instant) -> Instant {
        if self.is_real.load(Ordering::Acquire) {
            return shown;
        }
        let state = self.state.lock().expect("not poisoned");
        if shown < state.shown {
            return state.real - (state.shown - shown);
        }
        state.real + scale(shown - state.shown, state.slowdown, REAL)
    }

    /// Converts one of openraft's durations to real time.
    pub(crate) fn stretch(&self, time: Duration) -> Duration {
        scale(time, self.slowdown(), REAL)
    }

    /// The slowdown in percent. 100 is real time.
    pub(crate) fn slowdown(&self) -> u64 {
        if self.is_real.load(Ordering::Acquire) {
            return REAL;
        }
        self.state.lock().expect("not poisoned").slowdown
    }

    /// Adapts the clock to a network on which a majority responds within `round_trip`.
    pub(crate) fn adapt(&self, round_trip: Duration) {
        let wanted = round_trip.as_nanos() * u128::from(REAL) / self.nominal_round_trip.as_nanos().max(1);
        let wanted = u64::try_from(wanted).unwrap_or(SLOWEST).clamp(REAL, SLOWEST);
        let (mut state, now) = (self.state.lock().expect("not poisoned"), Instant::now());
        // Ignore small changes, because the timeouts have enough margin.
        if wanted * 4 >= state.slowdown * 3 && wanted <= state.slowdown {
            state.faster_since = None;
            return;
        }
        if wanted < state.slowdown && *state.faster_since.get_or_insert(now) + HOLD_TIME > now {
            return;
        }
        tracing::debug!(slowness = wanted, ?round_trip, "the round-trip time between nodes has changed");
        state.shown = state.shown_at(now);
        state.real = now;
        let before = if now < state.until { state.recent_max } else { REAL };
        state.recent_max = before.max(state.slowdown).max(wanted);
        (state.slowdown, state.until, state.faster_since) = (wanted, now + self.lease_hold_time, None);
        self.is_real.store(false, Ordering::Release);
        self.changes.fetch_add(1, Ordering::Release);
    }

    /// Converts a real lease duration to openraft's time, such that it never lasts longer. Also returns the
    /// current change count.
    pub(crate) fn lease(&self, time: Duration) -> (Duration, u64) {
        let changes = self.changes();
        if changes == 0 {
            return (time, changes);
        }
        let state = self.state.lock().expect("not poisoned");
        let slowest = if Instant::now() < state.until { state.recent_max } else { state.slowdown };
        (scale(time, REAL, slowest), changes)
    }

    /// The number of speed changes. A lease check is valid only if this did not change during it.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }
}

impl State {
    fn shown_at(&self, now: Instant) -> Instant {
        self.shown + scale(now - self.real, REAL, self.slowdown)
    }
}

thread_local! {
    /// The clock of the openraft instance whose task is running.
    static CURRENT: RefCell<Option<Arc<RaftClock>>> = const { RefCell::new(None) };
}

/// openraft's current time for the running task.
pub(crate) fn now() -> Instant {
    CURRENT.with_borrow(|raft_clock| raft_clock.as_ref().map_or_else(Instant::now, |t| t.now()))
}

/// Waits until the clock of the calling task reads `deadline`.
pub(crate) fn sleep_until(deadline: Instant) -> impl Future<Output = ()> + Send {
    let raft_clock = CURRENT.with_borrow(Clone::clone);
    async move {
        let Some(raft_clock) = raft_clock else { return clock::sleep_until(deadline).await };
        while raft_clock.now() < deadline {
            // The conversion rounds down, so the sleep must last at least a moment.
            let mut wake_at = raft_clock.real(deadline).max(Instant::now() + Duration::from_nanos(1));
            if raft_clock.slowdown() > REAL {
                wake_at = wake_at.min(Instant::now() + SPEED_CHECK_INTERVAL);
            }
            clock::sleep_until(wake_at).await;
        }
    }
}

/// A future that reads a given clock. Tasks that it spawns through openraft's runtime inherit the clock.
pub(crate) struct Scoped<F> {
    raft_clock: Option<Arc<RaftClock>>,
    future: Pin<Box<F>>,
}

/// Runs `future` with this clock.
pub(crate) fn scope<F: Future>(raft_clock: Arc<RaftClock>, future: F) -> Scoped<F> {
    Scoped { raft_clock: Some(raft_clock), future: Box::pin(future) }
}

/// Runs `future` with the clock of the calling task.
pub(crate) fn inherit<F: Future>(future: F) -> Scoped<F> {
    Scoped { raft_clock: CURRENT.with_borrow(Clone::clone), future: Box::pin(future) }
}

impl<F: Future> Future for Scoped<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        /// Gives the future its clock back, and the thread its previous one.
        struct Restore<'a>(&'a mut Option<Arc<RaftClock>>);
        impl Drop for Restore<'_> {
            #[inline]
            fn drop(&mut self) {
                swap_current(self.0);
            }
        }
        let Self { raft_clock, future } = &mut *self;
        swap_current(raft_clock);
        let _restore = Restore(raft_clock);
        future.as_mut().poll(cx)
    }
}

#[inline]
fn swap_current(other: &mut Option<Arc<RaftClock>>) {
    CURRENT.with_borrow_mut(|current| std::mem::swap(current, other));
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::Simulated;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn at<T>(ms: u64, act: impl FnOnce() -> T) -> T {
        let _clock = clock::install(Simulated { boot_ns: ms * 1_000_000, wall_ms: 0 });
        act()
    }

    fn ms(instant: Instant) -> u64 {
        instant.as_nanos() / 1_000_000
    }

    #[test]
    fn the_clock_slows_down_on_a_slow_network_and_never_goes_back() {
        let raft_clock = at(1_000, || RaftClock::new(30 * MS, 180 * MS));
        at(2_000, || raft_clock.adapt(40 * MS));
        assert_eq!(
            at(2_000, || (ms(raft_clock.now()), raft_clock.slowdown())),
            (2_000, 100),
            "within the margin"
        );
        at(2_000, || raft_clock.adapt(150 * MS));
        assert_eq!(at(2_300, || (ms(raft_clock.now()), raft_clock.slowdown())), (2_100, 300));
        assert_eq!(
            (ms(raft_clock.real(Instant::from_nanos(2_100_000_000))), raft_clock.stretch(30 * MS)),
            (2_300, 90 * MS)
        );
        at(2_600, || raft_clock.adapt(600 * MS));
        assert_eq!(at(3_800, || ms(raft_clock.now())), 2_300);
        // A network that is faster only briefly changes nothing.
        at(3_900, || raft_clock.adapt(MS));
        at(8_800, || raft_clock.adapt(MS));
        assert_eq!(raft_clock.slowdown(), 1_200);
        at(9_000, || raft_clock.adapt(MS));
        assert_eq!(raft_clock.slowdown(), 100);
        let shown = at(9_000, || raft_clock.now());
        assert_eq!(at(9_100, || raft_clock.now()) - shown, 100 * MS);
    }

    #[test]
    fn a_lease_is_never_longer_in_real_time() {
        let raft_clock = at(0, || RaftClock::new(30 * MS, 180 * MS));
        assert_eq!(at(0, || raft_clock.lease(171 * MS)), (171 * MS, 0));
        at(0, || raft_clock.adapt(150 * MS));
        assert_eq!(at(0, || raft_clock.lease(171 * MS)), (57 * MS, 1));
        at(1, || raft_clock.adapt(MS));
        at(6_000, || raft_clock.adapt(MS));
        assert_eq!(
            at(6_001, || raft_clock.lease(171 * MS)),
            (57 * MS, 2),
            "part of the lease may have run at the slower speed"
        );
        assert_eq!(at(11_001, || raft_clock.lease(171 * MS)), (171 * MS, 2));
    }

    #[test]
    fn a_lease_that_outlasts_the_hold_time_is_not_prolonged_by_a_faster_clock() {
        let lease = 9_000 * MS;
        let raft_clock = at(0, || RaftClock::new(Duration::ZERO, lease));
        at(0, || raft_clock.adapt(lease));
        at(1, || raft_clock.adapt(MS));
        at(6_000, || raft_clock.adapt(MS));
        assert!(at(12_000, || raft_clock.now() > Instant::from_nanos(0) + raft_clock.lease(lease).0));
    }

    #[tokio::test]
    async fn each_task_reads_the_clock_of_its_node() {
        let raft_clock = RaftClock::new(30 * MS, 180 * MS);
        raft_clock.adapt(2_000 * MS);
        let begin = Instant::now();
        quorate_env::sleep(20 * MS).await;
        let inner = scope(raft_clock.clone(), async { tokio::spawn(inherit(async { now() })).await }).await;
        assert!(inner.expect("it does not panic") < begin + 10 * MS);
        assert!(now() >= begin + 20 * MS);
    }
}
