//! The pool of I/O loops.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;

use super::RESTLESS;
use super::carrier::Carrier;
use super::line::Line;
use super::link::Link;
use super::load::Load;
use super::plan::{self, Advice, Seen};
use crate::clock::Instant;
use crate::net::Stream;

/// After CPU contention, no connection leaves the main loop for this long.
const PAUSE: Duration = Duration::from_secs(10);

/// When connections move between loops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Moves {
    ByLoad,
    AllTheTime,
    Away,
}

impl Moves {
    /// Reads the mode from the environment.
    pub(super) fn told() -> Self {
        match std::env::var(RESTLESS).as_deref() {
            Ok("yes") => Self::AllTheTime,
            Ok("away") => Self::Away,
            _ => Self::ByLoad,
        }
    }
}

/// The I/O loops, and the current plan for moving connections.
pub(super) struct Pool {
    loops: Vec<OnceLock<Option<Arc<Loop>>>>,
    pub(super) moves: Moves,
    /// The load of the main loop.
    load: Load,
    /// The number of connections on the main loop.
    pub(super) here: AtomicUsize,
    plan: Mutex<Plan>,
}

/// The decision made at the last sample.
struct Plan {
    advice: Advice,
    /// How many more connections may follow the advice.
    left: usize,
    /// No connection leaves the main loop before this time.
    not_before: Instant,
}

/// An I/O loop.
pub(super) struct Loop {
    pub(super) number: usize,
    handle: Handle,
    /// Wake-ups from the main loop to this one.
    pub(super) there: Arc<Line>,
    /// Wake-ups from this loop to the main loop.
    back: Arc<Line>,
    load: Load,
    connections: AtomicUsize,
}

impl Pool {
    /// `count` includes the main loop.
    pub(super) fn new(count: usize, moves: Moves) -> Self {
        Self {
            loops: (1..count).map(|_| OnceLock::new()).collect(),
            moves,
            load: Load::default(),
            here: AtomicUsize::new(0),
            plan: Mutex::new(Plan { advice: Advice::Stay, left: 0, not_before: Instant::now() }),
        }
    }

    /// Advises a connection on I/O loop `at`, or on the main loop if `None`. Called on the main loop.
    pub(super) fn advise(&self, at: Option<usize>) -> Advice {
        let mut plan = self.plan.lock().unwrap_or_else(PoisonError::into_inner);
        if self.load.look() {
            self.look(&mut plan);
        }
        let fits = match plan.advice {
            Advice::Stay => false,
            Advice::Leave(_) => at.is_none(),
            Advice::Return(from) => at.is_some() && (from.is_none() || from == at),
        };
        if !fits || plan.left == 0 {
            return Advice::Stay;
        }
        plan.left -= 1;
        plan.advice
    }

    fn look(&self, plan: &mut Plan) {
        let started = || self.loops.iter().map(|place| place.get()?.as_ref());
        let others: Vec<_> = started().map(|other| Some(other?.load.busy())).collect();
        let (advice, left, is_crowded) = plan::plan(&Seen {
            first: self.load.busy(),
            others: &others,
            here: self.here.load(Ordering::Relaxed),
            away: started().flatten().map(|other| other.connections.load(Ordering::Relaxed)).sum(),
        });
        let now = Instant::now();
        if is_crowded {
            plan.not_before = now + PAUSE;
        }
        let may_move = !matches!(advice, Advice::Leave(_)) || now >= plan.not_before;
        (plan.advice, plan.left) = (advice, if may_move { left } else { 0 });
    }

    /// Returns the I/O loop with this index, starting it if necessary. `None` if its thread cannot be created.
    pub(super) fn other(&self, number: usize) -> Option<Arc<Loop>> {
        let place = self.loops.get(number)?;
        place.get_or_init(|| Loop::start(number).ok()).clone()
    }
}

impl Loop {
    /// Starts the loop on a dedicated thread.
    #[allow(clippy::disallowed_methods, reason = "the real env creates threads")]
    fn start(number: usize) -> io::Result<Arc<Self>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (there, back) = (Arc::<Line>::default(), Arc::<Line>::default());
        let this = Arc::new(Self {
            number,
            handle: runtime.handle().clone(),
            there: there.clone(),
            back: back.clone(),
            load: Load::default(),
            connections: AtomicUsize::new(0),
        });
        let own = this.clone();
        std::thread::Builder::new().name(format!("loop-{}", number + 2)).spawn(move || {
            runtime.spawn(async move { back.ring().await });
            runtime.block_on(async {
                loop {
                    own.there.answer().await;
                    own.load.look();
                }
            });
        })?;
        let back = this.back.clone();
        tokio::spawn(async move { there.ring().await });
        tokio::spawn(async move {
            loop {
                back.answer().await;
            }
        });
        Ok(this)
    }

    /// Takes over a socket.
    pub(super) fn carry(self: &Arc<Self>, stream: Stream, link: Arc<Link>) {
        let this = self.clone();
        this.connections.fetch_add(1, Ordering::Relaxed);
        self.handle.spawn(async move {
            Carrier::new(stream, link, this.back.clone()).run().await;
            this.connections.fetch_sub(1, Ordering::Relaxed);
        });
    }
}
