//! Job queues. A worker claims a job for a visibility timeout, and the job is redelivered unless the worker
//! acknowledges it.
//!
//! Each claim has a fencing token. After its visibility timeout, a claim stays valid until another worker
//! claims the job (R67). A job counts starts, not failures, so a job that crashes its workers also becomes a
//! dead-letter job (R70). A job with CALL has no worker: the server executes its command.
//!
//! A saga is a job with several steps. It remains a single job, whose task is the current step. If a step
//! fails, the compensations of the steps that have started run in reverse order.
//!
//! | module | contents |
//! |---|---|
//! | `job` | jobs, their states, and sagas |
//! | `details` | the fields that few jobs have |
//! | `index` | finds jobs by number, and keeps the indexes consistent with each change of a job |
//! | `names` | job names: lookup, deduplication, and the order of jobs with the same name |
//! | `lifecycle` | the state changes of a job: adding, completion, failure, retry and cancellation |
//! | `claims` | claims by workers, and what falls due or expires as time passes |
//! | `requests` | claims that can be repeated, and that count once they are started |
//! | `calls` | jobs with CALL, which the server executes |
//! | `groups` | the next job to claim under per-group concurrency limits |
//! | `schedule` | recurring jobs: intervals and cron |
//! | `time_zone` | the bundled time zones of cron schedules |
//! | `rate_limit` | claims per time window, for the queue and for each group |
//! | `dependencies` | jobs that wait for other jobs |
//! | `lost` | the jobs that have left the queue and that a dependent would miss |
//! | `results` | results with their retention, and progress |
//! | `reserved` | names that are blocked because a worker may still be running |
//! | `owners` | the users that own jobs with CALL |
//! | `merge` | the three-way merge of lost changes |
//! | `snapshot`, `dump`, `delta` | serialization for snapshots, for `DUMP` and for other regions |

mod calls;
mod claims;
mod delta;
mod dependencies;
mod details;
pub(crate) mod dump;
mod groups;
mod index;
mod job;
mod lifecycle;
mod lost;
mod merge;
mod names;
mod owners;
mod rate_limit;
mod requests;
mod reserved;
mod reset_time;
mod results;
mod schedule;
pub(crate) mod snapshot;
#[cfg(test)]
mod tests;
mod time_zone;

use std::sync::Arc;

use quorate_memory::footprint;

use crate::level::Behaviour;
use crate::tree::Tree;
use groups::Groups;
use lost::LostJobs;
use rate_limit::QueueWindow;
use reserved::{Reservation, Reserved};

pub use delta::QueueUndo;
pub(crate) use snapshot::QueueBuilder;

pub use calls::CallResult;
pub use claims::{Claim, ReleaseMode};
pub use dependencies::DEPENDENCIES_MAX;
pub use details::{Details, TASK_NAME_BYTES_MAX, TRACE_BYTES_MAX, TRIES_LIMIT_MAX};
pub use dump::{Owner, PortableQueue};
pub use job::{Job, JobOutcome, Saga, State, Step, Task};
pub use rate_limit::Rate;
pub use requests::ClaimRequest;
pub use results::PROGRESS_BYTES_MAX;
pub use schedule::Schedule;

/// The current time, as a queue sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueTime {
    /// The time of the log, in Unix milliseconds.
    pub ms: u64,
    /// The end of the grace period after an outage. No claim expires before it, because workers could not
    /// acknowledge their jobs.
    pub grace_ms: u64,
}

impl QueueTime {
    /// Visibility timeouts that end at or before this time have expired. It is 0 during the grace period.
    fn overdue_ms(self) -> u64 {
        if self.ms < self.grace_ms { 0 } else { self.ms }
    }
}

/// The settings of a queue, which `QSET` changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The number of claims after which a failing job becomes a dead-letter job.
    pub tries: u64,
    /// The delay after the first failure, in milliseconds. It doubles with each attempt.
    pub backoff_ms: u64,
    /// The maximum number of jobs that are claimed at the same time.
    pub limit: u64,
    /// The same limit for each group.
    pub group_limit: u64,
    /// The maximum number of waiting and claimed jobs.
    pub max_len: u64,
    /// The number of dead-letter jobs kept for inspection. The same numbers of finished sagas and of results
    /// are kept.
    pub keep: u64,
    /// No job is claimed or executed.
    pub is_paused: bool,
    /// How long a completed job is kept for its result, in milliseconds.
    pub retain_ms: u64,
    /// The rate limit for claims.
    pub rate: Option<Rate>,
    /// The same limit for each group.
    pub group_rate: Option<Rate>,
}

impl Default for Settings {
    fn default() -> Self {
        let (limit, group_limit) = (u64::from(u32::MAX), u64::from(u32::MAX));
        Self {
            tries: 25,
            backoff_ms: 1000,
            limit,
            group_limit,
            max_len: 1_000_000,
            keep: 10_000,
            is_paused: false,
            retain_ms: 24 * 3600 * 1000,
            rate: None,
            group_rate: None,
        }
    }
}

/// The maximum number of due jobs processed in one batch. A million jobs may fall due at the same time.
const BATCH_SIZE: usize = 1000;

/// The memory of one dependency, in its job and in the index.
const DEPENDENCY_BYTES: usize = 32;

/// An index of jobs: sorted pairs of a key, usually a time, and a job number.
type JobIndex = Tree<(u64, u64)>;

/// A job queue: its jobs, and the indexes that find them by state, time, name and fencing token.
#[derive(Clone, Debug)]
pub struct Queue {
    settings: Settings,
    /// The highest job number assigned so far.
    last_number: u64,
    lost: LostJobs,
    jobs: Tree<Arc<Job>>,
    /// Jobs by name: index 0 for unfinished jobs, index 1 for finished ones.
    names: [Tree<(Box<[u8]>, u64)>; 2],
    /// Jobs that wait for a worker, by due time.
    waiting: JobIndex,
    /// The waiting jobs up to `ready_to` and all claimed jobs, by group.
    groups: Groups,
    ready_to: (u64, u64),
    /// Jobs with CALL that are waiting or running, by due time.
    calls: JobIndex,
    /// Claimed jobs, by the end of their visibility timeout.
    claimed: JobIndex,
    /// Claims that expired up to this time have been checked, and their jobs have attempts left.
    checked_until_ms: u64,
    /// Claimed jobs, by fencing token.
    tokens: JobIndex,
    /// Unstarted claims, by request.
    requests: JobIndex,
    /// Unfinished jobs with WITHIN, by deadline.
    by_deadline: JobIndex,
    /// Sagas that are compensating.
    compensating: JobIndex,
    /// Dead-letter jobs and, in the next field, finished sagas. Both are ordered by end time.
    dead_letters: JobIndex,
    finished_sagas: JobIndex,
    /// Completed jobs that are kept for their results, by end time.
    results: JobIndex,
    /// The number of finished jobs that are kept only for their readers. They are in none of the three
    /// indexes above.
    retained: usize,
    /// Pairs of a job number and the number of a job that has it among its [inputs](Details::inputs) and may
    /// still run.
    readers: JobIndex,
    /// Pairs of a job number and the number of a job that waits for it.
    dependents: JobIndex,
    /// The number of jobs in [`State::Dependent`].
    dependent_jobs: usize,
    window: QueueWindow,
    /// Pairs of a user and the number of a job that it owns.
    owned: Tree<(u64, u64)>,
    /// The numbers of paused jobs, by their user and the fingerprint of its permissions.
    paused: Tree<((u64, u64), u64)>,
    reserved: Reserved,
    /// [`Behaviour::schedules_jobs_fairly`]. It is not stored: only changes depend on it, and
    /// [`Queue::set_level`] precedes them.
    reserves_names: bool,
    /// [`Behaviour::supports_job_workflows`]. It is not stored either.
    cancels_schedules: bool,
    /// [`Behaviour::identifies_jobs`]. It is not stored either.
    identifies_jobs: bool,
    /// [`Behaviour::checks_dependencies`]. It is not stored either.
    notes_lost_jobs: bool,
    /// [`Behaviour::compensates_released_steps`]. It is not stored either.
    compensates_released_steps: bool,
    /// [`Behaviour::checks_job_deadlines`]. It is not stored either.
    checks_deadlines: bool,
}

impl Default for Queue {
    fn default() -> Self {
        Self::new(Settings::default(), 0)
    }
}

fn add<E: Ord + Clone>(tree: &mut Tree<E>, element: E) {
    let at = tree.position(|other| *other < element);
    tree.insert(at, element);
}

/// Removes `element` from a sorted tree, if it is present.
fn remove_sorted<E: Ord + Clone>(tree: &mut Tree<E>, element: &E) {
    let at = tree.position(|other| other < element);
    if tree.get(at) == Some(element) {
        tree.remove(at);
    }
}

impl Queue {
    fn new(settings: Settings, last: u64) -> Self {
        Self {
            settings,
            last_number: last,
            lost: LostJobs::default(),
            jobs: Tree::new(),
            names: [Tree::new(), Tree::new()],
            waiting: Tree::new(),
            groups: Groups::new(&settings),
            ready_to: (0, 0),
            calls: Tree::new(),
            claimed: Tree::new(),
            checked_until_ms: 0,
            tokens: Tree::new(),
            requests: Tree::new(),
            by_deadline: Tree::new(),
            compensating: Tree::new(),
            dead_letters: Tree::new(),
            finished_sagas: Tree::new(),
            results: Tree::new(),
            retained: 0,
            readers: Tree::new(),
            dependents: Tree::new(),
            dependent_jobs: 0,
            window: QueueWindow::default(),
            owned: Tree::new(),
            paused: Tree::new(),
            reserved: Reserved::default(),
            reserves_names: false,
            cancels_schedules: false,
            identifies_jobs: false,
            notes_lost_jobs: false,
            compensates_released_steps: false,
            checks_deadlines: false,
        }
    }

    /// Selects the cluster version for the changes that follow.
    pub fn set_level(&mut self, level: &Behaviour) {
        self.reserves_names = level.schedules_jobs_fairly;
        self.cancels_schedules = level.supports_job_workflows;
        self.identifies_jobs = level.identifies_jobs;
        self.notes_lost_jobs = level.checks_dependencies;
        self.compensates_released_steps = level.compensates_released_steps;
        self.checks_deadlines = level.checks_job_deadlines;
    }

    /// The number of unfinished jobs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.jobs.len() - self.dead_letters.len() - self.finished_sagas.len() - self.result_count()
    }

    /// Whether the queue has no unfinished jobs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The current settings.
    #[must_use]
    pub fn settings(&self) -> Settings {
        self.settings
    }

    /// Replaces the settings. They apply to all jobs, including claimed ones.
    pub fn set_settings(&mut self, settings: Settings) {
        self.reset_changed_rates(&settings);
        self.settings = settings;
        self.checked_until_ms = 0;
        self.groups.set_limits(&settings);
        self.prune_finished();
    }

    /// The number of groups that [`Self::set_settings`] visits for these settings.
    #[must_use]
    pub fn groups_affected_by(&self, new: &Settings) -> usize {
        let old = &self.settings;
        let is_same = (old.group_limit, old.group_rate) == (new.group_limit, new.group_rate);
        if is_same { 0 } else { self.groups.count() }
    }

    /// The numbers of due, delayed, claimed and dead-letter jobs, and of [stuck](Self::is_stuck) sagas.
    #[must_use]
    pub fn counts(&self, now: QueueTime) -> [usize; 5] {
        let due = self.due(now) + self.calls.position(|(due, _)| *due <= now.ms);
        let [claimed, dead_letters] = [self.claimed.len(), self.dead_letters.len()];
        let is_stuck = |(_, number): &&(u64, u64)| self.job(*number).is_some_and(|job| self.is_stuck(job));
        [
            due,
            self.len() - due - claimed,
            claimed,
            dead_letters,
            self.compensating.iter().filter(is_stuck).count(),
        ]
    }

    /// Whether a saga is compensating and the current compensation has reached the attempt limit. It is still
    /// retried.
    #[must_use]
    pub fn is_stuck(&self, job: &Job) -> bool {
        job.is_compensating() && !job.is_finished() && u64::from(job.tries) >= self.settings.tries
    }

    /// The due time of the oldest job that is due for a worker.
    #[must_use]
    pub fn oldest_due(&self, now: QueueTime) -> Option<u64> {
        self.waiting.get(0).map(|(due, _)| *due).filter(|due| *due <= now.ms)
    }

    /// The next time at which the server must act: a job with CALL is due, or a WITHIN, a name reservation or
    /// a result expires.
    #[must_use]
    pub fn next_timer(&self, now: QueueTime) -> Option<u64> {
        let call = self.calls.get(0).map(|(due, _)| *due).filter(|_| !self.settings.is_paused);
        call.into_iter().chain(self.next_expiry(now)).min()
    }

    /// When the next WITHIN, reservation of a name or result expires.
    #[must_use]
    pub fn next_expiry(&self, now: QueueTime) -> Option<u64> {
        let ends = self.by_deadline.get(0).copied().into_iter().chain(self.reserved.first());
        let ends = ends.chain(self.next_result_expiry());
        ends.map(|(end, _)| end.max(now.grace_ms)).min().filter(|_| !self.settings.is_paused)
    }

    /// Approximate memory usage in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        // The size of the texts is extrapolated from a sample.
        let of_step = |step: &Step| {
            size_of::<Step>()
                + step.task.text.len()
                + step.compensation.as_ref().map_or(0, |compensation| compensation.text.len())
        };
        let of_job = |job: &Arc<Job>| {
            let steps: usize = job.saga.iter().flat_map(|saga| &saga.steps).map(of_step).sum();
            let reports = job.result.as_ref().map_or(0, |result| result.len())
                + job.progress.len()
                + job.details().task_name.len()
                + job.details().trace.len();
            job.task.text.len() + job.task.group.len() + job.name.len() + job.reason.len() + steps + reports
        };
        let sample: usize = self.jobs.iter().take(10).map(of_job).sum();
        self.jobs.len() * 350
            + (self.dependents.len() + self.readers.len()) * DEPENDENCY_BYTES
            + self.lost.memory_bytes()
            + sample / self.jobs.len().clamp(1, 10) * self.jobs.len()
    }
}

footprint!(
    Queue: jobs, names, waiting, groups, calls, claimed, tokens, by_deadline, compensating, dead_letters,
    finished_sagas, results,
    dependents, readers, requests, owned, paused, reserved, lost; settings, last_number, ready_to,
    checked_until_ms, dependent_jobs, retained,
    window, reserves_names, cancels_schedules, identifies_jobs, notes_lost_jobs, compensates_released_steps,
    checks_deadlines
);
