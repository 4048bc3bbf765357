//! Parallel execution of expensive commands, with exactly the result of serial execution (R120).
//!
//! ```text
//! plan ─▶ speculate (all cores) ─▶ install (this thread, in log order)
//! ```
//!
//! Consecutive elements that name all their keys form a *run*. Elements of a run that share a key form a
//! *task*. A worker thread executes a task on copies of its keys, which cost constant time, and records the
//! writes and replies. The keyspace does not change meanwhile. Then the results are installed one element
//! after the other. From the first element whose result is invalid, the run is executed serially.
//!
//! | module | contents |
//! |---|---|
//! | `plan` | finds the run, and divides it into tasks |
//! | `speculate` | executes a task in a scratch keyspace |
//! | `install` | repeats the writes of an element in the real keyspace |
//! | `reads` | executes reads outside the log, which need no copies |

mod install;
mod plan;
mod reads;
mod speculate;

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use quorate_inject::{Bug, is_injected};

use super::apply::{Host, Progress};
use super::batch::BatchReader;
use crate::state::keyspace::Keyspace;
use crate::state::requests::budget::Charge;
use crate::state::transactions::write_set::RUN_BYTES_MAX;
use speculate::Speculation;

pub use reads::ParallelRead;

/// The maximum number of elements or reads in a run.
pub const RUN_MAX: usize = 256;

/// The threads that execute tasks. No reply and no state depends on them.
pub trait Workers {
    /// Calls `task` with each number below `tasks`, in any order and on any threads with a stack of
    /// [`STACK_BYTES`](crate::STACK_BYTES). Returns when all calls have returned.
    fn run(&self, tasks: usize, task: &(dyn Fn(usize) + Sync));

    /// The length of the shortest run that is worth waking other threads for.
    fn run_min(&self) -> usize {
        2
    }

    /// The clock for command statistics, in nanoseconds.
    fn clock(&self) -> fn() -> u64 {
        || 0
    }

    /// Reports how many results of a run were used, and how many were not.
    fn report(&self, used: usize, discarded: usize) {
        let _ = (used, discarded);
    }
}

impl Keyspace {
    /// Whether commands depend only on their keys, and have no effects that a scratch keyspace would miss.
    fn can_speculate(&self) -> bool {
        self.level().hashes_elements_apart
            && self.observers.journal.is_none()
            && self.observers.history.is_none()
            && self.observers.regions.is_none()
            && self.capture_count() == 0
            && self.meta.leases.is_empty()
            && self.txn_locks.weight() == 0
            && !self.blocked.has_work()
            && self.budget.is_unchecked(Charge::default())
            && !self.settings.reclaims_lazily
            && !self.is_metadata_only()
    }

    /// Applies a run from the start of `reader` in parallel, if there is one. Returns how many of the next
    /// elements to apply serially.
    pub(super) fn apply_parallel(
        &mut self,
        reader: &mut BatchReader<'_>,
        progress: &mut Progress<'_>,
        host: &mut dyn Host,
        workers: &dyn Workers,
    ) -> usize {
        if progress.is_rejecting || !self.can_speculate() {
            return RUN_MAX;
        }
        let run = self.plan(reader.clone());
        let length = run.elements.len();
        if length < workers.run_min() || run.tasks.len() < 2 {
            return length + 1;
        }
        let Some(formats) = host.begin_parallel(progress.commands, length) else { return length + 1 };
        let speculation = Speculation {
            id: speculate::next_id(),
            keyspace: self,
            elements: &run.elements,
            first: progress.commands,
            header: progress.header,
            formats: &formats,
            now_ns: workers.clock(),
            results: (0..length).map(|_| Mutex::default()).collect(),
            end: AtomicUsize::new(length),
            bytes: Arc::default(),
            steps: AtomicU64::new(0),
        };
        workers.run(run.tasks.len(), &|task| speculation.execute(&run.tasks[task]));
        let (results, bytes) = (speculation.results, speculation.bytes.load(Ordering::Relaxed));
        self.speculation_peak = self.speculation_peak.max(bytes);
        host.end_parallel();
        let mut installed = 0;
        let was_short = self.memory_short;
        for (result, planned) in results.into_iter().zip(run.elements) {
            let Some(result) = result.into_inner().ok().flatten() else { break };
            let (charge, built) = (result.charge, result.built);
            self.begin_request();
            if !self.budget.is_unchecked(charge) || self.memory_short != was_short {
                break;
            }
            self.watch_growth(&planned.element);
            self.install(result, progress, host);
            self.budget.set_charged(charge);
            self.budget.note_built(built);
            let is_short = self.limit_growth(&mut progress.growth);
            (*reader, installed) = (planned.rest, installed + 1);
            let serves = self.blocked.has_work();
            if serves {
                self.serve_blocked(&progress.unblock_context(), &mut progress.replies, host);
            }
            progress.commands += 1;
            // A blocked client may have changed keys that later elements have read (R123). Those also ran
            // with enough memory.
            if is_short || serves && !is_injected(Bug::SpeculationIgnoresBlockedClient) {
                break;
            }
        }
        workers.report(installed, length - installed);
        length - installed
    }
}
