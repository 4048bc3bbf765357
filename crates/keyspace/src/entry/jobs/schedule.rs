//! Which due jobs an entry executes.
//!
//! All jobs of an entry share one budget, counted in script steps. The budget is divided equally between the
//! users with due jobs, and each user's share between its queues. A job is never interrupted, so one job can
//! use up the whole budget. Therefore the first user and its first queue change from entry to entry. Both
//! follow from the index of the entry, so a snapshot needs no cursor.

use std::collections::BTreeMap;

use quorate_data::random::Random;
use quorate_data::types::queue::QueueTime;
use quorate_inject::{Bug, is_injected};

use crate::entry::growth::Growth;
use crate::state::keyspace::Keyspace;
use crate::state::patterns::timers::DbKey;

/// The most jobs that one entry executes.
const CALLS_MAX: u64 = 1000;
/// The budget of an entry, unless `script-steps-max` is lower.
const BUDGET_STEPS: u64 = 20_000_000;

/// What the jobs of one entry may spend.
struct Budget {
    left: u64,
    /// The minimum cost of a job.
    least: u64,
    /// The number of jobs so far, which gives each job its own seed.
    calls: u64,
    seed: u64,
    growth: Growth,
}

impl Budget {
    fn next_seed(&mut self) -> u64 {
        self.calls += 1;
        Random::for_command(self.seed, u64::MAX / 2 + self.calls, 0)
    }

    fn spend(&mut self, steps: u64) {
        let steps = if is_injected(Bug::JobsWithoutBudget) { 0 } else { steps };
        self.left = self.left.saturating_sub(steps.max(self.least));
    }

    /// What is left after one of `parties` equal shares of `amount` is spent. A share is enough to start one
    /// job.
    fn after_share(&self, amount: u64, parties: usize) -> u64 {
        self.left.saturating_sub((amount / parties as u64).max(1))
    }
}

impl Keyspace {
    /// Executes the due jobs of these queues until the budget of the entry is spent.
    pub(in crate::entry) fn call_due_jobs(&mut self, mut queues: Vec<&DbKey>, now: QueueTime, seed: u64) {
        let steps = self.settings.script_steps_max.clamp(CALLS_MAX, BUDGET_STEPS);
        let budget = &mut Budget {
            left: steps,
            least: steps.div_ceil(CALLS_MAX),
            calls: 0,
            seed,
            growth: Growth::default(),
        };
        if is_injected(Bug::QueuesInNameOrder) {
            return queues.into_iter().for_each(|queue| self.call_from(queue, now, budget, 0));
        }
        let mut random = Random::new(self.index());
        // Each round divides what the last one has left.
        while budget.left > 0 && !queues.is_empty() {
            let mut by_user: BTreeMap<u64, Vec<&DbKey>> = BTreeMap::new();
            queues.retain(|place| {
                let job = self.queue(place.0, &place.1).and_then(|queue| queue.due_call(now));
                job.map(|job| by_user.entry(job.task.caller.unwrap_or_default()).or_default().push(*place))
                    .is_some()
            });
            let users = rotated(by_user.into_values().collect(), &mut random);
            let (amount, parties) = (budget.left, users.len());
            for own in users {
                let floor = budget.after_share(amount, parties);
                self.call_for_user(&rotated(own, &mut random), now, budget, floor);
            }
        }
    }

    /// Gives each queue of one user a turn, while more than `floor` is left of the budget.
    fn call_for_user(&mut self, queues: &[&DbKey], now: QueueTime, budget: &mut Budget, floor: u64) {
        let amount = budget.left - floor;
        for queue in queues {
            let floor = budget.after_share(amount, queues.len()).max(floor);
            self.call_from(queue, now, budget, floor);
        }
    }

    /// Executes due jobs of one queue while more than `floor` is left of the budget.
    fn call_from(&mut self, (db, key): &DbKey, now: QueueTime, budget: &mut Budget, floor: u64) {
        while budget.left > floor
            && let Some(job) = self.queue(*db, key).and_then(|queue| queue.due_call(now)).cloned()
        {
            let seed = budget.next_seed();
            let (steps, is_full) =
                self.with_growth(&mut budget.growth, |keyspace| keyspace.call_due_job(*db, key, &job, seed));
            budget.spend(if is_full { budget.left } else { steps });
        }
    }

    /// Cluster version 6: executes due jobs of one queue until the entry has executed [`CALLS_MAX`], whatever
    /// they cost.
    pub(in crate::entry) fn call_without_budget(
        &mut self,
        (db, key): &DbKey,
        now: QueueTime,
        seed: u64,
        calls: &mut u64,
    ) {
        while *calls < CALLS_MAX
            && let Some(job) = self.queue(*db, key).and_then(|queue| queue.due_call(now)).cloned()
        {
            *calls += 1;
            self.call_due_job(*db, key, &job, Random::for_command(seed, u64::MAX / 2 + *calls, 0));
        }
    }
}

fn rotated<T>(mut items: Vec<T>, random: &mut Random) -> Vec<T> {
    let first = random.below(items.len().max(1) as u64) as usize;
    items.rotate_left(first);
    items
}
