//! The CPU cores of a simulated node. With `cores` above 1, all eligible commands take the parallel path.
//! Their tasks run on the simulator's single thread, in random order. Connections move to and from I/O
//! threads at random, and those threads stall at random.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_env::{IoTask, IoThreads, Random, clock};
use quorate_replica::{Cores, EntryId, Executor, Inline, Work};

/// The executor of a node with `cores` cores.
pub(crate) fn executor(cores: usize, random: Arc<dyn Random>) -> Rc<dyn Executor> {
    match cores {
        0 | 1 => Rc::new(Inline),
        _ => Rc::new(ParallelExecutor(Rc::new(ShuffledCores(random)))),
    }
}

struct ParallelExecutor(Rc<dyn Cores>);

impl Executor for ParallelExecutor {
    fn run(&self, work: Work) -> Pin<Box<dyn Future<Output = ()> + '_>> {
        Inline.run(work)
    }

    fn cores(&self) -> Option<Rc<dyn Cores>> {
        Some(self.0.clone())
    }
}

struct ShuffledCores(Arc<dyn Random>);

impl Cores for ShuffledCores {
    fn run(&self, _: Option<EntryId>, tasks: usize, task: &(dyn Fn(usize) + Sync)) {
        let mut order = Vec::from_iter(0..tasks);
        order.sort_by_cached_key(|_| self.0.next_u64());
        order.into_iter().for_each(task);
    }

    fn is_forced(&self) -> bool {
        true
    }
}

/// The I/O threads of a node with `cores` cores.
pub(crate) fn io_threads(cores: usize, random: Arc<dyn Random>) -> Option<Rc<dyn IoThreads>> {
    (cores > 1).then(|| Rc::new(StallingThreads { count: cores as u64 - 1, random }) as _)
}

/// The longest time for which a task is ready but does not run. It may hold the read lock of the keyspace
/// meanwhile.
const STALL_US_MAX: u64 = 2000;

struct StallingThreads {
    count: u64,
    random: Arc<dyn Random>,
}

impl IoThreads for StallingThreads {
    fn destination(&self, _: u32, _: usize) -> Option<usize> {
        Some((self.random.next_u64() % self.count) as usize)
    }

    fn should_return(&self, _: usize, _: u32, _: usize) -> bool {
        self.random.next_u64().is_multiple_of(16)
    }

    fn spawn(&self, _: usize, task: IoTask) {
        let (mut task, random) = (task(), self.random.clone());
        let mut stall = None;
        tokio::task::spawn_local(poll_fn(move |cx| {
            if stall.is_none() && random.next_u64().is_multiple_of(8) {
                stall = Some(Box::pin(clock::sleep(Duration::from_micros(random.next_u64() % STALL_US_MAX))));
            }
            if let Some(sleep) = &mut stall {
                std::task::ready!(sleep.as_mut().poll(cx));
                stall = None;
            }
            task.as_mut().poll(cx)
        }));
    }
}
