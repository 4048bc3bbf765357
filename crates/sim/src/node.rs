//! One simulated node: a machine, its process, and how the process is scheduled.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::{Future, poll_fn};
use std::io;
use std::panic;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Once, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use fastrand::Rng;
use quorate_inject::{Bug, is_injected};
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;

use quorate_env::{Random, clock};

use crate::clock::MachineClock;

/// The resolution of tokio's timers.
const TIMER_NS: u64 = 1_000_000;

/// Identifies a node in a world.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(u32);

impl NodeId {
    pub(crate) fn new(index: usize) -> Self {
        Self(u32::try_from(index).expect("few nodes"))
    }

    /// Nodes are counted from 0 in the order in which they were added.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}", self.0)
    }
}

/// A handle to a future that runs in a node. Dropping the handle does not cancel the future.
pub struct Task<T> {
    result: Rc<RefCell<Option<T>>>,
}

impl<T> Task<T> {
    /// Whether the future has finished and its result has not been taken.
    pub fn is_finished(&self) -> bool {
        self.result.borrow().is_some()
    }

    /// Takes the result. `None` if the future has not finished, the result was taken, or the process died
    /// first.
    pub fn take(&self) -> Option<T> {
        self.result.borrow_mut().take()
    }

    /// Returns the handle and the future to spawn.
    fn new(future: impl Future<Output = T>) -> (Self, impl Future<Output = ()>) {
        let result = Rc::new(RefCell::new(None));
        let place = result.clone();
        (Self { result }, async move {
            let output = future.await;
            *place.borrow_mut() = Some(output);
        })
    }
}

/// A machine, whether a process runs on it or not.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) clock: MachineClock,
    pub(crate) process: Option<Process>,
    pub(crate) random: Arc<SimRandom>,
    /// Counts the processes that have run here.
    pub(crate) generation: u64,
    /// Set while the process is paused or the machine is suspended.
    pub(crate) stopped: Option<Stop>,
    /// The node has received an event since it last ran.
    pub(crate) reached: bool,
}

/// Why a node is not scheduled.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Stop {
    /// SIGSTOP.
    Paused,
    /// The machine is suspended. Its timers stopped at this oscillator reading.
    Suspended(u64),
}

/// A process: a tokio runtime and the tasks in it.
pub(crate) struct Process {
    local: LocalSet,
    runtime: Runtime,
    idle: Arc<Idle>,
    /// The oscillator reading at which the runtime's clock started, shifted by the time spent suspended.
    epoch: u64,
    /// The time elapsed on the runtime's clock.
    elapsed: u64,
    ended: Rc<Cell<bool>>,
}

impl Node {
    /// The next world time at which a timer may fire.
    pub(crate) fn next_timer(&self) -> Option<u64> {
        let process = self.process.as_ref().filter(|_| self.stopped.is_none())?;
        let boundary = (process.elapsed / TIMER_NS + 1) * TIMER_NS;
        Some(self.clock.time_of(process.epoch + boundary))
    }

    /// Runs the process at world time `now` until it is idle.
    pub(crate) fn run_until_idle(&mut self, now: u64, polls_max: u32) -> Result<(), String> {
        self.reached = false;
        let Some(process) = &mut self.process else { return Ok(()) };
        let _clock = clock::install(self.clock.reading(now));
        process.run_until_idle(self.clock.at(now), polls_max)
    }

    /// Runs `act` in the context of the process at world time `now`, without polling its tasks.
    pub(crate) fn within<T>(&self, now: u64, act: impl FnOnce() -> T) -> T {
        let _clock = clock::install(self.clock.reading(now));
        let _entered = self.process.as_ref().map(|process| process.runtime.enter());
        act()
    }

    /// Kills the process and drops all its state.
    pub(crate) fn kill(&mut self, now: u64) {
        let _clock = clock::install(self.clock.reading(now));
        self.stopped = None;
        if let Some(Process { local, runtime, .. }) = self.process.take() {
            let entered = runtime.enter();
            drop(local);
            drop(entered);
            drop(runtime);
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.ended.get())
    }
}

impl Process {
    pub(crate) fn new(seed: u64, oscillator: u64) -> Self {
        install_panic_hook();
        let idle = Arc::new(Idle::default());
        let (parks, threads) = (idle.clone(), idle.clone());
        let mut builder = Builder::new_current_thread();
        builder
            .enable_time()
            .start_paused(true)
            .on_thread_park(move || parks.reached())
            .on_thread_start(move || threads.thread_started.store(true, Ordering::Relaxed));
        #[cfg(tokio_unstable)]
        builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
        #[cfg(not(tokio_unstable))]
        let _unused = seed;
        let runtime = builder.build().expect("a runtime without I/O needs no system resources");
        let ended = Rc::new(Cell::new(false));
        Self { local: LocalSet::new(), runtime, idle, epoch: oscillator, elapsed: 0, ended }
    }

    /// Spawns the main task. The process exits when it returns.
    pub(crate) fn spawn_main<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> Task<T> {
        let ended = self.ended.clone();
        self.spawn(async move {
            let output = future.await;
            ended.set(true);
            output
        })
    }

    pub(crate) fn spawn<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> Task<T> {
        let (task, future) = Task::new(future);
        drop(self.local.spawn_local(future));
        task
    }

    /// Hides `ns` nanoseconds of suspension from the timers.
    pub(crate) fn skip(&mut self, ns: u64) {
        self.epoch += ns;
    }

    fn run_until_idle(&mut self, oscillator: u64, polls_max: u32) -> Result<(), String> {
        let passed = (oscillator - self.epoch) - self.elapsed;
        self.elapsed += passed;
        let (local, idle) = (&mut self.local, &self.idle);
        let mut polls = 0;
        PANIC.take();
        self.runtime.block_on(async {
            if passed > 0 {
                tokio::time::advance(Duration::from_nanos(passed)).await;
            }
            idle.begin();
            poll_fn(|cx| {
                if idle.is_reached() || polls > polls_max {
                    return Poll::Ready(());
                }
                polls += 1;
                idle.wake_when_reached(cx.waker());
                // The result is irrelevant: the process exits with its main task.
                let _all_ended = Pin::new(&mut *local).poll(cx);
                Poll::Pending
            })
            .await;
        });
        if let Some(message) = PANIC.take() {
            return Err(message);
        }
        if polls > polls_max {
            return Err(format!("does not come to rest: more than {polls_max} polls while no time passes"));
        }
        if self.idle.thread_started.load(Ordering::Relaxed) {
            return Err("uses a thread (spawn_blocking), which the simulator cannot schedule".to_owned());
        }
        Ok(())
    }
}

/// Detects that all tasks of a process are idle.
///
/// At that point the runtime is about to park its thread. The park hook wakes the future that drives the
/// process, which then returns. tokio does not auto-advance its clock after a wakeup, so only the world
/// advances it.
#[derive(Default)]
struct Idle {
    reached: AtomicBool,
    turn: Mutex<Option<Waker>>,
    thread_started: AtomicBool,
}

impl Idle {
    fn begin(&self) {
        self.reached.store(false, Ordering::Relaxed);
    }

    fn wake_when_reached(&self, waker: &Waker) {
        let mut turn = self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        if turn.is_none() {
            *turn = Some(waker.clone());
        }
    }

    fn reached(&self) {
        self.reached.store(true, Ordering::Relaxed);
        // Taken, not cloned: the waker holds the runtime, which holds this.
        if let Some(waker) = self.turn.lock().unwrap_or_else(PoisonError::into_inner).take() {
            waker.wake();
        }
    }

    fn is_reached(&self) -> bool {
        self.reached.load(Ordering::Relaxed)
    }
}

thread_local! {
    /// The node that is running.
    static CURRENT_NODE: Cell<Option<NodeId>> = const { Cell::new(None) };
    /// The message of the last panic on this thread, until it is taken.
    static PANIC: Cell<Option<String>> = const { Cell::new(None) };
}

/// The node that is running on this thread, for example to label its log lines.
pub fn current_node() -> Option<NodeId> {
    CURRENT_NODE.get()
}

/// Marks `id` as the running node until the guard is dropped.
pub(crate) fn enter(id: NodeId) -> impl Drop {
    struct Turn;
    impl Drop for Turn {
        fn drop(&mut self) {
            CURRENT_NODE.set(None);
        }
    }
    CURRENT_NODE.set(Some(id));
    Turn
}

/// Installs a hook that reports panics to the world, including those caught before they reach tokio. In
/// production a panic in a task ends the process, whereas tokio only ends the task.
fn install_panic_hook() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            // A node survives a panic in a search index, which only this injected bug may cause.
            if !(is_injected(Bug::IndexPanics) && quorate_keyspace::is_contained()) {
                PANIC.set(Some(panic.to_string()));
            }
            previous(panic);
        }));
    });
}

/// The seeded random number generator of one machine. Not for secrets.
pub(crate) struct SimRandom(Mutex<Rng>);

impl SimRandom {
    pub(crate) fn new(rng: Rng) -> Self {
        Self(Mutex::new(rng))
    }
}

impl Random for SimRandom {
    fn next_u64(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).u64(..)
    }
}

pub(crate) fn timed_out(what: &str, max: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("{what} took longer than {max:?}"))
}
