//! The threads that apply entries beside the first one: see [`Crew`].

use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use quorate_env::real::RESTLESS;
use quorate_replica::{Cores, Crew, Lending, STACK_BYTES, Task};

use crate::{allocator, marks};

/// A thread that had nothing to do for so long ends. Its interpreters go with it, and others can use what was freed in its pages.
const IDLE: Duration = Duration::from_secs(2);

/// The crew of a node with so many cores, if that is more than one.
pub(crate) fn crew(cores: usize) -> Option<Crew> {
    let is_restless = std::env::var(RESTLESS).as_deref() == Ok("yes");
    let lending = if is_restless { Lending::Always } else { Lending::WhenItPays };
    (cores > 1).then(|| Crew::new(Box::new(Threads { most: cores - 1, shared: Arc::default() }), lending))
}

/// They begin when they are needed.
struct Threads {
    most: usize,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    wanted: Condvar,
}

#[derive(Default)]
struct State {
    /// One for each thread that is wanted.
    tasks: Vec<Task>,
    threads: usize,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics with this lock")
    }

    /// `None`: the thread that asks is to end, and is not counted any more.
    fn next(&self) -> Option<Task> {
        let waited = self.wanted.wait_timeout_while(self.state(), IDLE, |state| state.tasks.is_empty());
        let mut state = waited.expect("nothing panics with this lock").0;
        let task = state.tasks.pop();
        state.threads -= usize::from(task.is_none());
        task
    }
}

impl Cores for Threads {
    fn count(&self) -> usize {
        // The file names one entry: it has to be the one that ends the process.
        if marks::writes_down() { 0 } else { self.most }
    }

    fn start(&self, task: Task, count: usize) -> bool {
        let count = count.min(self.most);
        let mut state = self.shared.state();
        state.tasks = vec![task; count];
        while state.threads < count {
            let shared = self.shared.clone();
            let thread = thread::Builder::new().name("apply".to_owned()).stack_size(STACK_BYTES);
            if thread.spawn(move || work(&shared)).is_err() {
                // Those that there are do it, or the first one.
                break;
            }
            state.threads += 1;
        }
        let has_threads = state.threads > 0;
        drop(state);
        (0..count).for_each(|_| self.shared.wanted.notify_one());
        has_threads
    }
}

fn work(shared: &Shared) {
    while let Some(task) = shared.next() {
        task(marks::note);
        allocator::tell();
    }
    allocator::tell_from_now_on();
}
