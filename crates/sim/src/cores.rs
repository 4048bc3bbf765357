//! The cores of a simulated node. With `cores` above 1 every entry that can is recorded and replayed, all in the one thread.

use std::pin::Pin;
use std::rc::Rc;

use quorate_replica::{Cores, Crew, Inline, Lending, Stage, Task, Work};

/// The stage of a node with so many cores.
pub(crate) fn stage(cores: usize) -> Rc<dyn Stage> {
    match cores {
        0 | 1 => Rc::new(Inline),
        _ => Rc::new(WithCrew(Rc::new(Crew::new(Box::new(AtOnce(cores - 1)), Lending::Simulated)))),
    }
}

struct WithCrew(Rc<Crew>);

impl Stage for WithCrew {
    fn run(&self, work: Work) -> Pin<Box<dyn Future<Output = ()> + '_>> {
        Inline.run(work)
    }

    fn crew(&self) -> Option<&Rc<Crew>> {
        Some(&self.0)
    }
}

struct AtOnce(usize);

impl Cores for AtOnce {
    fn count(&self) -> usize {
        self.0
    }

    fn start(&self, task: Task, _count: usize) -> bool {
        task(|_| ());
        true
    }
}
