//! I/O threads, which start on demand and take over connections while the main thread is busy.
//!
//! - `load`: measures the CPU load of a thread.
//! - `plan`: the policy for moving connections.

mod load;
mod plan;

use std::cell::{Cell, OnceCell};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::{LocalSet, spawn_local};

use self::load::{Load, WINDOW};
use self::plan::{Advice, Seen};
use crate::clock::{self, Instant};
use crate::io_threads::{IoTask, IoThreads};

/// An environment variable for tests and benchmarks. `yes` moves connections constantly, and `away` moves
/// them whatever the load.
pub const RESTLESS: &str = "QUORATE_RESTLESS";

/// A connection considers moving once per this many pipelines.
const ASKS_EVERY: u32 = 8;
/// After CPU contention, no connection leaves the main thread for this long.
const PAUSE: Duration = Duration::from_secs(10);

/// When connections move.
#[derive(Clone, Copy)]
enum Moves {
    ByLoad,
    Constantly,
    Away,
}

/// The I/O threads of this process.
pub struct RealIoThreads {
    /// `None` inside stands for a thread that could not be created.
    threads: Vec<OnceCell<Option<Thread>>>,
    stack_bytes: usize,
    moves: Moves,
    /// The load of the main thread.
    load: Load,
    /// The decision at the last sample, and how many more connections may follow it.
    advice: Cell<(Advice, usize)>,
    /// No connection leaves the main thread before this time.
    not_before: Cell<Instant>,
    /// The number of moves that did not depend on the load.
    forced: Cell<usize>,
}

struct Thread {
    tasks: mpsc::UnboundedSender<IoTask>,
    activity: Arc<Activity>,
}

#[derive(Default)]
struct Activity {
    load: Load,
    connections: AtomicUsize,
}

impl RealIoThreads {
    /// Allows up to `count` threads besides the main thread, which must be at least 1.
    #[must_use]
    pub fn new(count: usize, stack_bytes: usize) -> Self {
        let moves = match std::env::var(RESTLESS).as_deref() {
            Ok("yes") => Moves::Constantly,
            Ok("away") => Moves::Away,
            _ => Moves::ByLoad,
        };
        Self {
            threads: (0..count).map(|_| OnceCell::new()).collect(),
            stack_bytes,
            moves,
            load: Load::default(),
            advice: Cell::new((Advice::Stay, 0)),
            not_before: Cell::new(Instant::now()),
            forced: Cell::new(0),
        }
    }

    /// Returns the current advice if it `applies` to the calling connection, and enough connections have not
    /// followed it yet.
    fn take_advice(&self, clients: usize, applies: impl FnOnce(Advice) -> bool) -> Option<Advice> {
        if self.load.look() {
            self.replan(clients);
        }
        let (advice, left) = self.advice.get();
        (left > 0 && applies(advice)).then(|| self.advice.replace((advice, left - 1)).0)
    }

    fn replan(&self, clients: usize) {
        let started = || self.threads.iter().map(|thread| Some(&thread.get()?.as_ref()?.activity));
        let others: Vec<_> = started().map(|thread| Some(thread?.load.busy())).collect();
        let away = started().flatten().map(|thread| thread.connections.load(Relaxed)).sum();
        let seen =
            Seen { first: self.load.busy(), others: &others, here: clients.saturating_sub(away), away };
        let (advice, count, is_crowded) = plan::plan(&seen);
        let now = Instant::now();
        if is_crowded {
            self.not_before.set(now + PAUSE);
        }
        let may_move = !matches!(advice, Advice::Leave(_)) || now >= self.not_before.get();
        self.advice.set((advice, if may_move { count } else { 0 }));
    }

    fn thread(&self, number: usize) -> Option<&Thread> {
        self.threads[number].get_or_init(|| Thread::start(number, self.stack_bytes).ok()).as_ref()
    }
}

impl IoThreads for RealIoThreads {
    fn destination(&self, streak: u32, clients: usize) -> Option<usize> {
        let number = match self.moves {
            Moves::ByLoad if !streak.is_multiple_of(ASKS_EVERY) => return None,
            Moves::ByLoad => match self.take_advice(clients, |advice| matches!(advice, Advice::Leave(_)))? {
                Advice::Leave(number) => number,
                Advice::Stay | Advice::Return(_) => return None,
            },
            Moves::Constantly | Moves::Away => {
                self.forced.replace(self.forced.get() + 1) % self.threads.len()
            }
        };
        self.thread(number).map(|_| number)
    }

    fn should_return(&self, thread: usize, pipelines: u32, clients: usize) -> bool {
        let applies =
            |advice| matches!(advice, Advice::Return(from) if from.is_none_or(|from| from == thread));
        match self.moves {
            Moves::ByLoad => {
                pipelines.is_multiple_of(ASKS_EVERY) && self.take_advice(clients, applies).is_some()
            }
            Moves::Constantly => pipelines.is_multiple_of(ASKS_EVERY),
            Moves::Away => false,
        }
    }

    fn spawn(&self, thread: usize, task: IoTask) {
        if let Some(thread) = self.thread(thread) {
            // If the thread has ended, dropping the task closes the connection.
            let _ = thread.tasks.send(task);
        }
    }
}

impl Thread {
    #[allow(clippy::disallowed_methods, reason = "the real env creates threads")]
    fn start(number: usize, stack_bytes: usize) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (tasks, received) = mpsc::unbounded_channel();
        let activity = Arc::<Activity>::default();
        let own = activity.clone();
        let builder = std::thread::Builder::new().name(format!("io-{}", number + 1)).stack_size(stack_bytes);
        builder.spawn(move || LocalSet::new().block_on(&runtime, run(received, own)))?;
        Ok(Self { tasks, activity })
    }
}

/// The root task of a thread: starts the tasks of its connections, and samples its load while it has any.
async fn run(mut tasks: mpsc::UnboundedReceiver<IoTask>, activity: Arc<Activity>) {
    loop {
        activity.load.look();
        let task = tokio::select! {
            biased;
            task = tasks.recv() => task,
            () = clock::sleep(WINDOW), if activity.connections.load(Relaxed) > 0 => continue,
        };
        let (Some(task), activity) = (task, activity.clone()) else { return };
        activity.connections.fetch_add(1, Relaxed);
        spawn_local(async move {
            task().await;
            activity.connections.fetch_sub(1, Relaxed);
        });
    }
}
