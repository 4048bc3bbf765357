//! Applies entries of different shards on different cores.
//!
//! Shards whose entries take long meet on the stage. There each lends its keyspace and its next entry to another core, while the first
//! thread applies one itself. All keyspaces are back before the stage is left, so no session ever finds one missing.
//!
//! | file | holds |
//! |---|---|
//! | [`scales`] | which shards meet, and how long they wait for each other |
//! | [`round`] | one entry of each, side by side |
//! | [`loan`] | a keyspace on another core |
//! | [`record`] | what apply tells its host there |
//! | [`replay`] | the same, told to the clients on the first thread (R42) |

mod loan;
mod record;
mod replay;
mod round;
mod scales;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use tokio::sync::{Notify, oneshot};

use crate::machine::Committed;
use crate::stage::{Stage, on_stage};

use super::{EntryId, Replica, Shared};
use scales::Scales;

pub(super) use loan::Loan;

/// Timers are no finer than this. Whoever waits less looks again at each turn of the event loop.
const TIMER_STEP: Duration = Duration::from_millis(1);
/// So often at most: the bound that holds in the simulator, where time stands still meanwhile.
const TURNS_MAX: usize = 1000;

/// What other cores do, several at once. It tells the given function which entry it is at.
pub type Task = Arc<dyn Fn(fn(Option<EntryId>)) + Send + Sync>;

/// The cores of a node beside that of its first thread.
pub trait Cores {
    /// How many may be used now.
    fn count(&self) -> usize;

    /// Has up to `count` of them run `task`, with a stack of [`STACK_BYTES`](crate::STACK_BYTES), in place of any task that they have
    /// not begun. False: none will.
    fn start(&self, task: Task, count: usize) -> bool;
}

/// Which entries go to other cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lending {
    /// Those that take long, while another shard has such entries, too.
    WhenItPays,
    /// All that can, for tests.
    Always,
    /// The same with [`Cores`] that have run a task to its end when `start` returns.
    Simulated,
}

/// Where the shards of a node meet. See the module.
pub struct Crew {
    cores: Box<dyn Cores>,
    lending: Lending,
    scales: RefCell<Scales>,
    /// At most one for each shard.
    seats: RefCell<Vec<Seat>>,
    came: Notify,
}

/// Entries that are not applied yet, and the pause that has to come before them.
pub(super) type Rest = (VecDeque<Committed>, io::Result<Duration>);

/// A shard that waits for the meeting.
struct Seat {
    /// Weak, because a replica holds its stage.
    shared: Weak<Shared>,
    entries: VecDeque<Committed>,
    done: oneshot::Sender<Rest>,
}

impl Crew {
    /// For all replicas that share a [`Stage`].
    #[must_use]
    pub fn new(cores: Box<dyn Cores>, lending: Lending) -> Self {
        let scales = RefCell::new(Scales::new(lending != Lending::WhenItPays));
        Self { cores, lending, scales, seats: RefCell::default(), came: Notify::new() }
    }

    /// Applies entries of `replica`, beside those of other shards if that pays.
    pub(super) async fn apply(
        self: Rc<Self>,
        stage: &dyn Stage,
        replica: Replica,
        entries: VecDeque<Committed>,
    ) -> Rest {
        let shard = replica.consensus().shard().0;
        let plan = self.scales.borrow_mut().plan(shard, self.cores.count());
        let Some((company, patience)) = plan else {
            return on_stage(stage, move || self.apply_alone(&replica, entries)).await;
        };
        let (done, rest) = oneshot::channel();
        let shared = Rc::downgrade(&replica.shared);
        self.seats.borrow_mut().push(Seat { shared, entries, done });
        if self.seats.borrow().len() == 1 {
            // Who comes first calls the meeting.
            self.wait_for(company, patience).await;
            on_stage(stage, move || round::meet(&self, self.seats.take())).await;
        } else {
            self.came.notify_waiters();
        }
        rest.await.expect("every seat is served")
    }

    /// Whether it has a say in how entries of this shard are applied: not while that is the only one.
    pub(super) fn regards(&self, shard: u32) -> bool {
        self.scales.borrow().regards(shard)
    }

    fn apply_alone(&self, replica: &Replica, entries: VecDeque<Committed>) -> Rest {
        let (count, begun) = (entries.len() as u32, Instant::now());
        replica.apply_here(entries, || {
            if let Some(each) = begun.elapsed().checked_div(count) {
                self.scales.borrow_mut().weigh(replica.consensus().shard().0, each);
            }
        })
    }

    /// Waits until so many shards are there, for `patience` at most.
    async fn wait_for(&self, company: usize, patience: Duration) {
        if patience.is_zero() {
            return;
        }
        let until = Instant::now() + patience;
        for _ in 0..TURNS_MAX {
            let left = until.duration_since(Instant::now());
            if self.seats.borrow().len() >= company || left.is_zero() {
                break;
            }
            if left >= TIMER_STEP {
                let _late = clock::timeout(left, self.came.notified()).await;
            } else {
                clock::give_way();
                tokio::task::yield_now().await;
            }
        }
        self.scales.borrow_mut().waited(self.seats.borrow().len() > 1);
    }
}
