//! The executor, which runs apply and reads.
//!
//! Raft and the sessions share one thread. The server runs potentially slow work outside the runtime's event
//! loop, so that the Raft watchdog thread can keep Raft running meanwhile (R20).

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use super::parallel::Cores;

/// A unit of work for an executor.
pub type Work = Box<dyn FnOnce()>;

/// Runs potentially slow work without starving Raft.
pub trait Executor {
    /// Runs `work` on this thread, while nothing else runs on it. Resolves when the work is done.
    fn run(&self, work: Work) -> Pin<Box<dyn Future<Output = ()> + '_>>;

    /// The threads for parallel execution, on a node with several cores.
    fn cores(&self) -> Option<Rc<dyn Cores>> {
        None
    }
}

/// Runs work immediately, inside the event loop. For the simulator, where computation takes no time.
#[derive(Debug, Clone, Copy, Default)]
pub struct Inline;

impl Executor for Inline {
    fn run(&self, work: Work) -> Pin<Box<dyn Future<Output = ()> + '_>> {
        work();
        Box::pin(std::future::ready(()))
    }
}

/// Runs `f` on `executor` and returns its result.
pub async fn on_executor<T: 'static>(executor: &dyn Executor, f: impl FnOnce() -> T + 'static) -> T {
    let result = Rc::new(RefCell::new(None));
    let place = result.clone();
    executor.run(Box::new(move || *place.borrow_mut() = Some(f()))).await;
    result.take().expect("an executor runs all its work")
}

/// Runs an `f` that needs a lock on `executor`. Returns the lock with the result.
///
/// Queued work runs even if its caller is cancelled, as when the node reopens its logs. So the work owns the
/// lock, not the caller.
pub(super) async fn on_executor_locked<L: 'static, T: 'static>(
    executor: &dyn Executor,
    lock: L,
    f: impl FnOnce() -> T + 'static,
) -> (L, T) {
    on_executor(executor, move || (lock, f())).await
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt;
    use tokio::sync::Mutex;

    use super::*;

    /// Leaves the work to the test.
    #[derive(Default)]
    struct Queue(RefCell<Option<Work>>);

    impl Executor for Queue {
        fn run(&self, work: Work) -> Pin<Box<dyn Future<Output = ()> + '_>> {
            self.0.replace(Some(work));
            Box::pin(std::future::pending())
        }
    }

    #[test]
    fn the_work_of_a_cancelled_caller_runs_under_its_lock() {
        let (queue, mutex) = (Queue::default(), Arc::new(Mutex::new(())));
        let (lock, watched) = (mutex.clone().try_lock_owned().unwrap(), mutex.clone());
        let work = move || assert!(watched.try_lock().is_err());
        assert!(on_executor_locked(&queue, lock, work).now_or_never().is_none());

        queue.0.take().expect("the work is queued")();
        assert!(mutex.try_lock().is_ok());
    }
}
