//! The executor, which runs apply and reads.
//!
//! Raft and the sessions share one thread. The server runs potentially slow work outside the runtime's event loop, so that the Raft
//! watchdog thread can keep Raft running meanwhile (R20).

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
