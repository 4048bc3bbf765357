//! The worker threads, which execute expensive commands together with the main thread.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_env::real::RESTLESS;
use quorate_replica::{Cores, EntryId, STACK_BYTES};
use rayon_core::{ThreadPool, ThreadPoolBuilder};

use crate::process::{allocator, crash_marker};

/// The threads exit after one to two of these intervals without work. That frees their Lua interpreters, and
/// lets other threads reuse their allocator pages.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// A pool of threads that start on demand.
pub(crate) struct WorkerThreads {
    threads: usize,
    is_forced: bool,
    pool: RefCell<Option<ThreadPool>>,
    was_used: Cell<bool>,
}

impl WorkerThreads {
    /// Returns `None` on a single core.
    pub(crate) fn new(cores: usize) -> Option<Rc<Self>> {
        let is_forced = std::env::var(RESTLESS).as_deref() == Ok("yes");
        let (pool, was_used) = Default::default();
        (cores > 1).then(|| Rc::new(Self { threads: cores - 1, is_forced, pool, was_used }))
    }

    /// Stops the threads whenever they are idle.
    pub(crate) async fn stop_when_idle(self: Rc<Self>) {
        loop {
            quorate_env::sleep(IDLE_INTERVAL).await;
            if !self.was_used.take() {
                self.pool.take();
            }
        }
    }
}

impl Cores for WorkerThreads {
    fn run(&self, entry: Option<EntryId>, tasks: usize, task: &(dyn Fn(usize) + Sync)) {
        let next = AtomicUsize::new(0);
        let work = || {
            std::iter::repeat_with(|| next.fetch_add(1, Relaxed)).take_while(|n| *n < tasks).for_each(task)
        };
        self.was_used.set(true);
        let mut pool = self.pool.borrow_mut();
        if pool.is_none() {
            let builder = ThreadPoolBuilder::new().num_threads(self.threads).stack_size(STACK_BYTES);
            let builder = builder.thread_name(|_| "worker".to_owned());
            *pool = builder.build().ok();
        }
        // If no thread can be created, the main thread does all the work.
        let Some(pool) = &*pool else { return work() };
        pool.in_place_scope(|scope| {
            for _ in 1..tasks.min(self.threads + 1) {
                scope.spawn(|_| {
                    crash_marker::record(entry);
                    work();
                    allocator::flush();
                });
            }
            work();
        });
    }

    fn is_forced(&self) -> bool {
        self.is_forced
    }
}
