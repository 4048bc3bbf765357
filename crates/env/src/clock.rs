//! Time: a monotonic clock that keeps running while the host is suspended (R3), the wall clock, and timers.
//!
//! Clocks are read through a thread-local source. The default is the operating system (`CLOCK_BOOTTIME`,
//! `CLOCK_REALTIME`). The simulator [installs](install) its own readings before it polls a node. Time does
//! not advance during that poll, because computation takes no simulated time.
//!
//! Timers need a tokio runtime with the time driver enabled: the real runtime or that of a simulated node.

use std::cell::Cell;
use std::fmt;
use std::future::Future;
use std::marker::PhantomData;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use pin_project_lite::pin_project;
use rustix::time::{ClockId, clock_gettime};

/// A point on the monotonic clock of this node (CLOCK_BOOTTIME), in nanoseconds since the machine booted.
///
/// It means nothing on another machine or after a reboot. Sums and differences stop at the ends of the range
/// (584 years) instead of overflowing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(u64);

impl Instant {
    /// The current time.
    pub fn now() -> Self {
        Self(match SOURCE.get() {
            None => system_ns(ClockId::Boottime),
            Some(simulated) => simulated.boot_ns,
        })
    }

    /// The time since `self`, or zero if `self` is in the future.
    pub fn elapsed(self) -> Duration {
        Self::now().duration_since(self)
    }

    /// The time from `earlier` to `self`; zero if `earlier` is the later one.
    pub fn duration_since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// `self + duration`, unless that is out of range.
    pub fn checked_add(self, duration: Duration) -> Option<Self> {
        let ns = u64::try_from(duration.as_nanos()).ok()?;
        self.0.checked_add(ns).map(Self)
    }

    /// Nanoseconds since the machine booted.
    pub fn as_nanos(self) -> u64 {
        self.0
    }

    /// The instant `ns` nanoseconds after the machine booted.
    pub fn from_nanos(ns: u64) -> Self {
        Self(ns)
    }
}

impl fmt::Debug for Instant {
    /// Seconds since boot: `12.345678901s`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:09}s", self.0 / 1_000_000_000, self.0 % 1_000_000_000)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;
    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(saturating_ns(duration)))
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;
    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(saturating_ns(duration)))
    }
}

impl SubAssign<Duration> for Instant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

impl Sub for Instant {
    type Output = Duration;
    fn sub(self, earlier: Self) -> Duration {
        self.duration_since(earlier)
    }
}

/// The wall clock: Unix time in milliseconds. It may step in either direction.
pub fn wall_ms() -> u64 {
    match SOURCE.get() {
        None => system_ns(ClockId::Realtime) / 1_000_000,
        Some(simulated) => simulated.wall_ms,
    }
}

/// Clock readings that replace the operating system's on the current thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Simulated {
    /// Nanoseconds since the simulated machine booted, returned by [`Instant::now`].
    pub boot_ns: u64,
    /// Unix time in milliseconds, returned by [`wall_ms`].
    pub wall_ms: u64,
}

/// Makes this thread read `simulated` instead of the operating system's clocks, until the guard is dropped.
///
/// The clocks do not advance by themselves: the simulator installs new readings each time it polls a node.
pub fn install(simulated: Simulated) -> ClockGuard {
    ClockGuard { previous: SOURCE.replace(Some(simulated)), not_send: PhantomData }
}

/// The guard returned by [`install`]. The thread reads simulated clocks until it is dropped.
#[must_use = "the previous clock is restored when this is dropped"]
#[derive(Debug)]
pub struct ClockGuard {
    previous: Option<Simulated>,
    not_send: PhantomData<*const ()>,
}

impl Drop for ClockGuard {
    fn drop(&mut self) {
        SOURCE.set(self.previous);
    }
}

/// Waits for `duration`. Timers have a resolution of 1 ms and never fire early.
pub fn sleep(duration: Duration) -> Sleep {
    sleep_until(Instant::now() + duration)
}

/// Waits until `deadline`.
///
/// The underlying timers stop while the host is suspended, so a wait that spans a suspension can end late by
/// that long. Code whose correctness depends on time, such as the leader lease, must compare [`Instant`]s.
pub fn sleep_until(deadline: Instant) -> Sleep {
    Sleep { deadline, armed: deadline, timer: timer(deadline) }
}

/// The next multiple of `period`. All tasks that sleep until then wake together.
#[must_use]
pub fn next_beat(period: Duration) -> Instant {
    let period = saturating_ns(period).max(1);
    Instant((Instant::now().0 / period + 1).saturating_mul(period))
}

/// Waits for at most `period`, until its [next multiple](next_beat). Periodic tasks use it to share their
/// wake-ups.
pub fn tick(period: Duration) -> Sleep {
    sleep_until(next_beat(period))
}

/// Waits for `future`, but no longer than `duration`.
pub fn timeout<F: Future>(duration: Duration, future: F) -> Timeout<F> {
    timeout_at(Instant::now() + duration, future)
}

/// Waits for `future`, but not beyond `deadline`.
pub fn timeout_at<F: Future>(deadline: Instant, future: F) -> Timeout<F> {
    Timeout { future, sleep: sleep_until(deadline) }
}

/// Blocks the thread for `duration`, like a long computation, and returns the time that the caller still has
/// to wait.
///
/// A simulated node does not block and gets all of `duration` back, because the simulator runs all nodes on
/// one thread.
#[allow(clippy::disallowed_methods, reason = "blocking the thread is the purpose")]
pub fn block_thread(duration: Duration) -> Duration {
    match SOURCE.get() {
        None => std::thread::sleep(duration),
        Some(_) => return duration,
    }
    Duration::ZERO
}

/// Yields the CPU to other runnable threads, for callers that busy-poll. Does nothing in a simulated node.
pub fn yield_thread() {
    if SOURCE.get().is_none() {
        std::thread::yield_now();
    }
}

/// A deadline has passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("deadline has elapsed")]
pub struct Elapsed;

pin_project! {
    /// The future of [`sleep`] and [`sleep_until`].
    #[derive(Debug)]
    #[must_use = "futures do nothing unless polled"]
    pub struct Sleep {
        deadline: Instant,
        // When the timer fires. It is never after the deadline.
        armed: Instant,
        #[pin]
        timer: tokio::time::Sleep,
    }
}

impl Sleep {
    /// The time at which the sleep completes.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Sets a new deadline, even if the sleep has completed. A later deadline leaves the timer alone until it
    /// fires, so it costs nothing.
    pub fn reset(self: Pin<&mut Self>, deadline: Instant) {
        let mut this = self.project();
        *this.deadline = deadline;
        if deadline < *this.armed {
            *this.armed = deadline;
            this.timer.set(timer(deadline));
        }
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut this = self.project();
        loop {
            ready!(this.timer.as_mut().poll(cx));
            // The deadline may have moved. The timer also follows another clock (CLOCK_MONOTONIC), which may
            // run a little faster than ours.
            if Instant::now() >= *this.deadline {
                return Poll::Ready(());
            }
            *this.armed = *this.deadline;
            this.timer.set(timer(*this.deadline));
        }
    }
}

pin_project! {
    /// The future of [`timeout`] and [`timeout_at`].
    #[derive(Debug)]
    #[must_use = "futures do nothing unless polled"]
    pub struct Timeout<F> {
        #[pin]
        future: F,
        #[pin]
        sleep: Sleep,
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        if let Poll::Ready(output) = this.future.poll(cx) {
            return Poll::Ready(Ok(output));
        }
        this.sleep.poll(cx).map(|()| Err(Elapsed))
    }
}

thread_local! {
    static SOURCE: Cell<Option<Simulated>> = const { Cell::new(None) };
}

fn system_ns(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    // Neither field is negative: the boot is in the past, and the wall clock is after 1970.
    u64::try_from(time.tv_sec).unwrap_or(0) * 1_000_000_000 + u64::try_from(time.tv_nsec).unwrap_or(0)
}

fn saturating_ns(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[allow(clippy::disallowed_methods, reason = "the only place where quorate_env's timers use tokio's")]
fn timer(deadline: Instant) -> tokio::time::Sleep {
    tokio::time::sleep(deadline.duration_since(Instant::now()))
}
