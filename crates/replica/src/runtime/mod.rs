//! The async runtime for openraft: tokio's tasks, with time from `quorate_env`.
//!
//! openraft's own tokio runtime reads `std::time::Instant`, which stops while a host is suspended. A leader
//! lease measured with it would still look valid after a resume (R3).
//!
//! - `adaptive_timeouts`: scales openraft's time to the network.
//! - `watch`, `mpsc`: deterministic channels that are cheap on one thread.
//! - `lazy_poll`: skips the polls of a branch that was not woken.

pub(crate) mod adaptive_timeouts;
pub(crate) mod lazy_poll;
pub(crate) mod mpsc;
pub(crate) mod watch;

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use openraft_rt::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::{TokioMutex, TokioOneshot};
use quorate_env::clock;
use rand::SeedableRng;
use rand::rngs::SmallRng;

/// The minimum for openraft's RPC timeouts. openraft uses the heartbeat interval or the minimum election
/// timeout, which would drop responses that are merely late. `raft/network.rs` applies its own timeouts,
/// which are shorter than this.
const TIMEOUT_MIN: Duration = Duration::from_secs(10);

/// tokio, with time from `quorate_env`.
#[derive(Debug, Default)]
pub(crate) struct Runtime;

/// An instant of openraft's clock, which [`adaptive_timeouts`] derives from the monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Instant(pub(crate) clock::Instant);

impl std::ops::Add<Duration> for Instant {
    type Output = Self;
    fn add(self, d: Duration) -> Self {
        Self(self.0 + d)
    }
}

impl std::ops::AddAssign<Duration> for Instant {
    fn add_assign(&mut self, d: Duration) {
        self.0 = self.0 + d;
    }
}

impl std::ops::Sub<Duration> for Instant {
    type Output = Self;
    fn sub(self, d: Duration) -> Self {
        Self(self.0 - d)
    }
}

impl std::ops::Sub for Instant {
    type Output = Duration;
    fn sub(self, other: Self) -> Duration {
        self.0 - other.0
    }
}

impl std::ops::SubAssign<Duration> for Instant {
    fn sub_assign(&mut self, d: Duration) {
        self.0 = self.0 - d;
    }
}

impl openraft_rt::Instant for Instant {
    fn now() -> Self {
        Self(adaptive_timeouts::now())
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        let ns = self.0.as_nanos().checked_sub(duration.as_nanos().try_into().ok()?)?;
        Some(Self(clock::Instant::from_nanos(ns)))
    }
}

type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

impl AsyncRuntime for Runtime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = Boxed<()>;
    type Instant = Instant;
    type TimeoutError = clock::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = mpsc::Mpsc;
    type Watch = watch::Watch;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        tokio::task::spawn(adaptive_timeouts::inherit(future))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Box::pin(clock::sleep(duration))
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        Box::pin(adaptive_timeouts::sleep_until(deadline.0))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        let duration = duration.max(TIMEOUT_MIN);
        Timeout { future: Box::pin(future), sleep: Box::pin(clock::sleep(duration)) }
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        Timeout { future: Box::pin(future), sleep: Self::sleep_until(deadline) }
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        join_error.is_panic()
    }

    /// The source of election timeouts and retry jitter. It is seeded from the node's environment.
    fn thread_rng() -> Self::ThreadLocalRng {
        SmallRng::seed_from_u64(seed::next())
    }

    fn new(_threads: usize) -> Self {
        Self
    }

    /// Only openraft's own tests call this.
    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        let rt = tokio::runtime::Builder::new_current_thread().enable_all().build();
        rt.expect("a runtime for a test").block_on(future)
    }
}

/// A future with a deadline.
pub(crate) struct Timeout<F: Future> {
    future: Pin<Box<F>>,
    sleep: Boxed<()>,
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, clock::Elapsed>;
    fn poll(mut self: Pin<&mut Self>, cx: &mut std::task::Context<'_>) -> std::task::Poll<Self::Output> {
        if let std::task::Poll::Ready(v) = self.future.as_mut().poll(cx) {
            return std::task::Poll::Ready(Ok(v));
        }
        self.sleep.as_mut().poll(cx).map(|()| Err(clock::Elapsed))
    }
}

/// Installs the source of randomness for a thread that runs Raft.
pub fn seed_thread(source: std::sync::Arc<dyn quorate_env::Random>) {
    seed::install(source);
}

/// Seeds for openraft's random numbers.
///
/// openraft requests them without a handle, so the source is thread-local. A node installs it on each thread
/// that runs Raft. The simulator has one thread, and installs the source of the node that it polls.
pub(crate) mod seed {
    use std::cell::RefCell;
    use std::sync::Arc;

    use quorate_env::Random;

    thread_local! {
        static SOURCE: RefCell<Option<Arc<dyn Random>>> = const { RefCell::new(None) };
    }

    /// Installs `source` for this thread.
    pub(crate) fn install(source: Arc<dyn Random>) {
        SOURCE.with_borrow_mut(|s| *s = Some(source));
    }

    pub(super) fn next() -> u64 {
        SOURCE.with_borrow(|s| s.as_ref().map_or(0x9e37_79b9_7f4a_7c15, |s| s.next_u64()))
    }
}
