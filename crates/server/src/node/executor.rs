//! The command executor of a node, and the watchdog that keeps Raft running during a slow command (R20).
//!
//! One thread runs sessions, Raft, the cluster bus and apply. A small write therefore goes from the client to
//! the log and the followers and back without waking another thread. But a command may take seconds, and
//! heartbeats must not wait for it. So commands execute outside the event loop, and a watchdog thread checks
//! periodically whether the same command is still running. If it is, the watchdog runs the event loop's Raft
//! tasks until the command finishes. Sessions are local to the node thread, so they wait.

#![allow(clippy::disallowed_methods, reason = "the server binary creates the threads")]

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::task::Poll;
use std::thread::{self, JoinHandle, Thread};
use std::time::Duration;

use quorate_env::Random;
use quorate_replica::{Cores, Executor, Work};
use tokio::runtime::Runtime;
use tokio::sync::{Notify, oneshot};

/// The watchdog takes over from a command that has run for one to two of these intervals. It is a third of
/// the heartbeat interval.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// After this many checks without a command, the watchdog sleeps until the next one.
const IDLE_CHECKS: u32 = 100;

/// Queues work for [`NodeExecutor::next`], which is awaited outside of any task.
#[derive(Default)]
pub(crate) struct NodeExecutor {
    work: RefCell<VecDeque<Work>>,
    cores: Option<Rc<dyn Cores>>,
}

impl NodeExecutor {
    pub(crate) fn new(cores: Option<Rc<dyn Cores>>) -> Self {
        Self { cores, ..Self::default() }
    }

    /// Polls `tasks`, which alone can add work, until there is a work item or they have ended.
    pub(crate) async fn next<T>(&self, tasks: impl Future<Output = T>) -> Result<Work, T> {
        let mut tasks = pin!(tasks);
        poll_fn(|cx| {
            // New work waits for the next poll. Until then the runtime runs the Raft tasks, and wakes the
            // tasks that have yielded. It would forget those if `block_on` returned now.
            let work = self.work.borrow_mut().pop_front();
            if work.is_none()
                && let Poll::Ready(ended) = tasks.as_mut().poll(cx)
            {
                return Poll::Ready(Err(ended));
            }
            // While the runtime counts as woken, the tasks that the work wakes cost no system call.
            if work.is_some() || !self.work.borrow().is_empty() {
                cx.waker().wake_by_ref();
            }
            work.map_or(Poll::Pending, |work| Poll::Ready(Ok(work)))
        })
        .await
    }
}

impl Executor for NodeExecutor {
    fn run(&self, work: Work) -> Pin<Box<dyn Future<Output = ()> + '_>> {
        let (done, wait) = oneshot::channel();
        self.work.borrow_mut().push_back(Box::new(move || {
            work();
            let _ = done.send(());
        }));
        Box::pin(async move { wait.await.expect("the executor runs all queued work") })
    }

    fn cores(&self) -> Option<Rc<dyn Cores>> {
        self.cores.clone()
    }
}

/// The thread that runs the Raft tasks while a slow command blocks the node thread.
pub(crate) struct Watchdog {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    /// Makes the watchdog hand the event loop back.
    hand_back: Notify,
}

#[derive(Default)]
struct State {
    /// The number of work items started so far.
    sequence: u64,
    /// Whether a work item is running.
    busy: bool,
    /// Whether the watchdog is running the event loop.
    has_taken_over: bool,
    /// Whether the watchdog is waiting to be woken.
    is_parked: bool,
    is_stopped: bool,
    /// The thread to unpark when the watchdog takes over.
    monitor: Option<Thread>,
}

/// Shows another thread whether the watchdog has taken over.
pub(crate) struct SlowWork(Arc<Shared>);

impl SlowWork {
    /// The number of the running work item, if it is slow.
    pub(crate) fn current(&self) -> Option<u64> {
        let state = self.0.state();
        (state.has_taken_over && state.busy).then_some(state.sequence)
    }

    /// Unparks the calling thread whenever a work item turns out to be slow.
    pub(crate) fn unpark_this_thread(&self) {
        self.0.state().monitor = Some(thread::current());
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the lock is never poisoned")
    }
}

impl Watchdog {
    /// Starts a watchdog for the tasks of `runtime`.
    pub(crate) fn start(runtime: Arc<Runtime>, random: Arc<dyn Random>) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let mine = shared.clone();
        let thread = thread::Builder::new().name("watchdog".to_owned()).spawn(move || {
            quorate_replica::seed_thread(random);
            watch(&mine, &runtime);
        })?;
        Ok(Self { shared, thread: Some(thread) })
    }

    pub(crate) fn slow_work(&self) -> SlowWork {
        SlowWork(self.shared.clone())
    }

    /// Executes `work` on this thread. The watchdog takes over the event loop if it is slow.
    pub(crate) fn run_guarded(&self, work: Work) {
        {
            let mut state = self.shared.state();
            state.sequence += 1;
            state.busy = true;
            if std::mem::take(&mut state.is_parked) {
                self.shared.changed.notify_all();
            }
        }
        work();
        let mut state = self.shared.state();
        state.busy = false;
        if state.has_taken_over {
            self.shared.hand_back.notify_one();
            let waited = self.shared.changed.wait_while(state, |s| s.has_taken_over);
            drop(waited.expect("the lock is never poisoned"));
        }
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.shared.state().is_stopped = true;
        self.shared.changed.notify_all();
        // If the work has panicked, the watchdog may still be running the event loop.
        self.shared.hand_back.notify_one();
        if let Some(thread) = self.thread.take() {
            let _ended = thread.join();
        }
    }
}

/// The main loop of the watchdog thread.
fn watch(shared: &Shared, runtime: &Runtime) {
    let mut state = shared.state();
    let mut idle_checks = 0;
    while !state.is_stopped {
        let (number, busy) = (state.sequence, state.busy);
        state = shared.changed.wait_timeout(state, CHECK_INTERVAL).expect("the lock is never poisoned").0;
        let same = state.sequence == number;
        if same && busy && state.busy {
            state.has_taken_over = true;
            state.monitor.iter().for_each(Thread::unpark);
            drop(state);
            runtime.block_on(shared.hand_back.notified());
            state = shared.state();
            state.has_taken_over = false;
            shared.changed.notify_all();
        }
        idle_checks = if same && !busy { idle_checks + 1 } else { 0 };
        if idle_checks > IDLE_CHECKS {
            idle_checks = 0;
            state.is_parked = true;
            let woken = shared.changed.wait_while(state, |s| s.is_parked && !s.is_stopped);
            state = woken.expect("the lock is never poisoned");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use quorate_env::real;
    use tokio::runtime::Builder;

    use super::*;

    #[test]
    fn tasks_keep_running_during_slow_work() {
        let runtime = Arc::new(Builder::new_current_thread().enable_all().build().unwrap());
        let watchdog = Watchdog::start(runtime.clone(), real::env().unwrap().random).unwrap();
        let beats = Arc::new(AtomicU32::new(0));
        let heart = beats.clone();
        runtime.spawn(async move {
            loop {
                heart.fetch_add(1, Ordering::Relaxed);
                quorate_env::sleep(Duration::from_millis(1)).await;
            }
        });
        // The takeover also works after the watchdog has gone to sleep, and more than once.
        for _ in 0..2 {
            runtime.block_on(async { quorate_env::sleep(CHECK_INTERVAL * (IDLE_CHECKS + 20)).await });
            let before = beats.load(Ordering::Relaxed);
            let watched = beats.clone();
            watchdog.run_guarded(Box::new(move || {
                while watched.load(Ordering::Relaxed) < before + 20 {
                    thread::sleep(Duration::from_millis(1));
                }
            }));
        }
        // The watchdog has handed the event loop back.
        let before = beats.load(Ordering::Relaxed);
        runtime.block_on(async {
            while beats.load(Ordering::Relaxed) < before + 20 {
                quorate_env::sleep(Duration::from_millis(1)).await;
            }
        });
    }

    #[test]
    fn a_task_that_yields_while_work_is_added_resumes() {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let (executor, local) = (Rc::new(NodeExecutor::default()), tokio::task::LocalSet::new());
        let mine = executor.clone();
        let mut yields = local.spawn_local(async move {
            for _ in 0..3 {
                tokio::task::yield_now().await;
                drop(mine.run(Box::new(|| ())));
            }
        });
        let mut next = async || {
            quorate_env::timeout(Duration::from_secs(30), executor.next(local.run_until(&mut yields))).await
        };
        while let Ok(work) = runtime.block_on(next()).expect("the task is woken") {
            work();
        }
    }

    #[test]
    fn work_runs_outside_the_task_and_the_caller_resumes() {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let executor = NodeExecutor::default();
        let result = runtime.block_on(async {
            let mut asks = pin!(quorate_replica::on_executor(&executor, || 6 * 7));
            executor.next(&mut asks).await.unwrap()();
            executor.next(&mut asks).await.err().unwrap()
        });
        assert_eq!(result, 42);
    }
}
