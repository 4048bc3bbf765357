//! The CPU cores of a simulated node. With `cores` above 1, all eligible commands take the parallel path. Their tasks run on the simulator's
//! single thread, in random order.

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use quorate_env::Random;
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
