//! Where the shipper runs: on threads of its own, or on the event loop of a simulated node.
//!
//! The shipper is asynchronous only so that the simulator can run it. On threads, its futures may block.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Scope, ScopedJoinHandle, Thread};
use std::time::Duration;

use quorate_env::{clock, timeout};

/// A simulated run lasts for a minute or so. Its long intervals are shorter by this factor, so that it has
/// many of them.
const SIMULATED_SPEEDUP: u32 = 10;

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Runs a future on this thread. Tokio cannot do that here, because the S3 client blocks on a runtime of its
/// own.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

/// Blocks a real thread, or suspends a simulated task.
pub(crate) async fn sleep(duration: Duration) {
    let left = clock::block_thread(duration);
    if !left.is_zero() {
        clock::sleep(left).await;
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Runtime<'scope, 'env> {
    Threads(&'scope Scope<'scope, 'env>),
    Simulated,
}

impl<'scope> Runtime<'scope, '_> {
    /// The length of one of the shipper's long intervals.
    pub(crate) fn interval(self, real: Duration) -> Duration {
        match self {
            Self::Threads(_) => real,
            Self::Simulated => real / SIMULATED_SPEEDUP,
        }
    }

    /// Starts work in the background.
    pub(crate) fn spawn<T: Send + 'scope>(
        self,
        name: &str,
        work: impl AsyncFnOnce() -> T + Send + 'scope,
    ) -> io::Result<Job<'scope, T>> {
        let Self::Threads(scope) = self else { return Ok(Job::Future(Box::pin(async { work().await }))) };
        thread::Builder::new().name(name.to_owned()).spawn_scoped(scope, || block_on(work())).map(Job::Thread)
    }

    /// Waits for `duration`. A thread returns early when it is unparked, and a simulated task when `job`
    /// ends.
    pub(crate) async fn wait<T>(self, duration: Duration, job: Option<&mut Job<'_, T>>) {
        match (self, job) {
            (Self::Threads(_), _) => thread::park_timeout(duration),
            (Self::Simulated, Some(job)) => job.run_for(duration).await,
            (Self::Simulated, None) => clock::sleep(duration).await,
        }
    }
}

/// Work in the background.
pub(crate) enum Job<'scope, T> {
    Thread(ScopedJoinHandle<'scope, T>),
    /// It advances only while its owner waits for it or asks about it.
    Future(Pin<Box<dyn Future<Output = T> + 'scope>>),
    Done(T),
}

impl<T> Job<'_, T> {
    async fn run_for(&mut self, duration: Duration) {
        if let Self::Future(future) = self
            && let Ok(output) = timeout(duration, future).await
        {
            *self = Self::Done(output);
        }
    }

    pub(crate) fn is_finished(&mut self) -> bool {
        if let Self::Future(future) = self
            && let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
        {
            *self = Self::Done(output);
        }
        match self {
            Self::Thread(thread) => thread.is_finished(),
            Self::Future(_) => false,
            Self::Done(_) => true,
        }
    }

    /// Waits for the result.
    pub(crate) async fn join(self) -> T {
        match self {
            Self::Thread(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            Self::Future(future) => future.await,
            Self::Done(output) => output,
        }
    }
}
