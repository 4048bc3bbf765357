//! Decides when commands execute on several cores. The result never depends on it (R120), so the decision
//! uses measured times.

use std::cell::Cell;

use quorate_env::Instant;
use quorate_keyspace::Workers;

use super::EntryId;

/// Cheaper commands stay on the main thread, where installing a result costs a tenth of this.
const COMMAND_NS_MIN: u64 = 8_000;
/// A shorter run stays on the main thread, because waking another thread takes a fifth of this.
const RUN_NS_MIN: u64 = 150_000;
/// The most entries or read batches that are executed serially after attempts that gained nothing.
const BACKOFF_MAX: u32 = 255;
/// After this many parallel attempts, one serial execution measures the cost again.
const STREAK_MAX: u32 = 15;
/// Parallel execution needs more CPU time. It gains only if it takes at most this percentage of the serial
/// time.
const GAIN_PERCENT: u64 = 85;

/// The threads of a node that can execute commands.
pub trait Cores {
    /// Calls `task` with each number below `tasks`, on several threads. The calling thread takes part.
    /// `entry` is the entry that the tasks belong to, for crash reports.
    fn run(&self, entry: Option<EntryId>, tasks: usize, task: &(dyn Fn(usize) + Sync));

    /// Whether cheap commands run in parallel too. For tests.
    fn is_forced(&self) -> bool;
}

/// The recent cost of one kind of work: the entries of a shard, or its reads.
#[derive(Default)]
pub(super) struct CostEstimate {
    /// Exponentially decaying sums of the time and of the commands of serial execution.
    ns: u64,
    commands: u64,
    /// How many more times to execute serially, and how often after the next failure.
    pause: u32,
    backoff: u32,
    /// The attempts that have gained since the last serial execution.
    streak: u32,
}

impl CostEstimate {
    /// Starts to measure one entry or one batch of reads.
    pub(super) fn begin<'a>(&mut self, cores: &'a dyn Cores, entry: Option<EntryId>) -> Attempt<'a> {
        let run_min = if cores.is_forced() { Some(2) } else { self.run_min() };
        Attempt { cores, entry, run_min, begun: Instant::now(), used: Cell::new(0), discarded: Cell::new(0) }
    }

    /// The length of the shortest run that pays, if any does.
    fn run_min(&mut self) -> Option<usize> {
        let each_ns = self.ns.checked_div(self.commands).filter(|ns| *ns >= COMMAND_NS_MIN)?;
        let is_paused = self.pause > 0;
        self.pause = self.pause.saturating_sub(1);
        (!is_paused).then(|| RUN_NS_MIN.div_ceil(each_ns).max(2) as usize)
    }

    /// Ends the measurement of `commands` commands.
    pub(super) fn end(&mut self, attempt: &Attempt<'_>, commands: u64) {
        let elapsed_ns = attempt.begun.elapsed().as_nanos() as u64;
        let was_serial = attempt.used.get() == 0 && attempt.discarded.get() == 0;
        if was_serial {
            self.record(elapsed_ns, commands);
        } else {
            self.adapt(self.is_gain(elapsed_ns, commands));
        }
    }

    /// Whether a parallel attempt was clearly faster than serial execution. Its time includes copying the
    /// keys and installing the results.
    fn is_gain(&self, elapsed_ns: u64, commands: u64) -> bool {
        elapsed_ns / commands.max(1) * 100 <= self.ns / self.commands.max(1) * GAIN_PERCENT
    }

    /// Records a serial execution.
    fn record(&mut self, ns: u64, commands: u64) {
        if commands > 0 {
            self.ns = self.ns / 2 + ns;
            self.commands = self.commands / 2 + commands;
        }
    }

    /// Backs off exponentially while attempts gain nothing.
    fn adapt(&mut self, has_gained: bool) {
        if has_gained {
            self.streak = (self.streak + 1) % STREAK_MAX;
            self.pause = u32::from(self.streak == 0);
            self.backoff /= 4;
        } else {
            self.streak = 0;
            self.pause = self.backoff;
            self.backoff = (self.backoff * 2 + 1).min(BACKOFF_MAX);
        }
    }
}

/// The execution of one entry or one batch of reads on a node with several cores.
pub(super) struct Attempt<'a> {
    cores: &'a dyn Cores,
    entry: Option<EntryId>,
    run_min: Option<usize>,
    begun: Instant,
    /// The numbers of parallel results that were used and that were discarded.
    used: Cell<u64>,
    discarded: Cell<u64>,
}

impl Attempt<'_> {
    /// The workers, if they are likely to pay.
    pub(super) fn workers(&self) -> Option<&dyn Workers> {
        self.run_min.map(|_| self as &dyn Workers)
    }

    /// The number of commands whose result came from a parallel phase.
    pub(super) fn parallel_commands(&self) -> u64 {
        self.used.get()
    }
}

impl Workers for Attempt<'_> {
    fn run(&self, tasks: usize, task: &(dyn Fn(usize) + Sync)) {
        self.cores.run(self.entry, tasks, task);
    }

    fn run_min(&self) -> usize {
        self.run_min.unwrap_or(usize::MAX)
    }

    fn clock(&self) -> fn() -> u64 {
        || Instant::now().as_nanos()
    }

    fn report(&self, used: usize, discarded: usize) {
        self.used.update(|before| before + used as u64);
        self.discarded.update(|before| before + discarded as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_expensive_commands_run_in_parallel() {
        let mut estimate = CostEstimate::default();
        assert_eq!(estimate.run_min(), None);
        estimate.record(500_000, 1000);
        assert_eq!(estimate.run_min(), None);
        (0..20).for_each(|_| estimate.record(1_500_000, 50));
        assert!(estimate.run_min().is_some_and(|length| (4..=6).contains(&length)));
        estimate.record(500_000, 1000);
        assert_eq!(estimate.run_min(), None, "one entry of cheap commands is enough");
    }

    #[test]
    fn failed_attempts_become_rare_and_a_success_ends_the_pause() {
        let mut estimate = CostEstimate::default();
        estimate.record(1_000_000, 1);
        let mut attempts = |has_gained| {
            (0..1000).filter(|_| estimate.run_min().inspect(|_| estimate.adapt(has_gained)).is_some()).count()
        };
        assert!((8..=12).contains(&attempts(false)));
        assert!(attempts(true) >= 900 - BACKOFF_MAX as usize);
        assert!((937..=938).contains(&attempts(true)), "one execution in 16 measures the serial cost");
    }

    #[test]
    fn an_attempt_must_be_clearly_faster_than_serial_execution() {
        let mut estimate = CostEstimate::default();
        estimate.record(1_000_000, 100);
        assert_eq!([400_000, 450_000, 900_000].map(|ns| estimate.is_gain(ns, 50)), [true, false, false]);
    }
}
