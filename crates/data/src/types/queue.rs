//! Job queues. A worker claims a job for a visibility timeout, and the job is redelivered unless the worker acknowledges it.
//!
//! Each claim has a fencing token. After its visibility timeout, a claim stays valid until another worker claims the job (R67). A job
//! counts claims, not failures, so a job that crashes its workers also becomes a dead-letter job (R70). A job with CALL has no worker: the
//! server executes its command.
//!
//! A saga is a job with several steps. It remains a single job, whose task is the current step. If a step fails, the compensations of the
//! steps that have started run in reverse order.
//!
//! | module | contents |
//! |---|---|
//! | `job` | jobs, their states, and sagas |
//! | `groups` | the next job to claim under per-group concurrency limits |
//! | `schedule` | recurring jobs: intervals and cron |
//! | `time_zone` | the bundled time zones of cron schedules |
//! | `rate_limit` | claims per time window, for the queue and for each group |
//! | `dependencies` | jobs that wait for other jobs |
//! | `results` | results with their retention, and progress |
//! | `reserved` | names that are blocked because a worker may still be running |
//! | `owners` | the users that own jobs with CALL |
//! | `merge` | the three-way merge of lost changes |
//! | `snapshot`, `dump`, `delta` | serialization for snapshots, for `DUMP` and for other regions |

mod delta;
mod dependencies;
pub(crate) mod dump;
mod groups;
mod job;
mod merge;
mod owners;
mod rate_limit;
mod reserved;
mod results;
mod schedule;
pub(crate) mod snapshot;
#[cfg(test)]
mod tests;
mod time_zone;

use std::sync::Arc;

use quorate_inject::{Bug, is_injected};
use quorate_memory::footprint;

use crate::level::Behaviour;
use crate::tree::Tree;
use groups::Groups;
use rate_limit::QueueWindow;
use reserved::{Reservation, Reserved};

pub(crate) use snapshot::QueueBuilder;

pub use dependencies::DEPENDENCIES_MAX;
pub use dump::{Owner, PortableQueue};
pub use job::{Job, JobOutcome, Saga, State, Step, Task};
pub use rate_limit::Rate;
pub use results::PROGRESS_BYTES_MAX;
pub use schedule::Schedule;

/// The cap on the exponential backoff after a failure.
const BACKOFF_MAX_MS: u64 = 3600 * 1000;
/// The retry delay for a command that the server could not execute.
const CALL_RETRY_MS: u64 = 1000;

/// The current time, as a queue sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueTime {
    /// The time of the log, in Unix milliseconds.
    pub ms: u64,
    /// The end of the grace period after an outage. No claim expires before it, because workers could not acknowledge their jobs.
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
    /// The number of dead-letter jobs kept for inspection. The same numbers of finished sagas and of results are kept.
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

/// The reason why a worker releases a job, which decides what happens to the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseMode {
    /// `FAIL`: the attempt failed. The job is retried after a backoff.
    Failed,
    /// `SILENT`: the worker did not start. The claim does not count as an attempt.
    Silent,
    /// `FATAL`: the job can never succeed and is not retried, unless it is a compensation.
    Fatal,
}

/// The result of executing the command of a job with CALL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallResult {
    /// The command succeeded.
    Done,
    /// The command failed with this error.
    Failed(Vec<u8>),
    /// The job's user is disabled or lacks a permission.
    Paused {
        /// A fingerprint of the user's permissions, as in [`State::Paused`].
        permissions: u64,
        /// The reason that QINFO reports.
        reason: Vec<u8>,
    },
    /// The command cannot run now, for lack of memory or replicas.
    RetryLater,
    /// The command needs a cross-shard transaction. The job is due again after 1 s unless that has run by then.
    CrossShard,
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
    /// Unfinished jobs with WITHIN, by deadline.
    by_deadline: JobIndex,
    /// Sagas that are compensating.
    compensating: JobIndex,
    /// Dead-letter jobs and, in the next field, finished sagas. Both are ordered by end time.
    dead_letters: JobIndex,
    finished_sagas: JobIndex,
    /// Completed jobs that are kept for their results, by end time.
    results: JobIndex,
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
    /// [`Behaviour::schedules_jobs_fairly`]. It is not stored: only changes depend on it, and [`Queue::set_level`] precedes them.
    reserves_names: bool,
    /// [`Behaviour::supports_job_workflows`]. It is not stored either.
    cancels_schedules: bool,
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
            jobs: Tree::new(),
            names: [Tree::new(), Tree::new()],
            waiting: Tree::new(),
            groups: Groups::new(&settings),
            ready_to: (0, 0),
            calls: Tree::new(),
            claimed: Tree::new(),
            checked_until_ms: 0,
            tokens: Tree::new(),
            by_deadline: Tree::new(),
            compensating: Tree::new(),
            dead_letters: Tree::new(),
            finished_sagas: Tree::new(),
            results: Tree::new(),
            dependents: Tree::new(),
            dependent_jobs: 0,
            window: QueueWindow::default(),
            owned: Tree::new(),
            paused: Tree::new(),
            reserved: Reserved::default(),
            reserves_names: false,
            cancels_schedules: false,
        }
    }

    /// Selects the cluster version for the changes that follow.
    pub fn set_level(&mut self, level: &Behaviour) {
        self.reserves_names = level.schedules_jobs_fairly;
        self.cancels_schedules = level.supports_job_workflows;
    }

    /// The number of unfinished jobs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.jobs.len() - self.dead_letters.len() - self.finished_sagas.len() - self.results.len()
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

    fn due(&self, now: QueueTime) -> usize {
        self.waiting.position(|(due, _)| *due <= now.ms)
    }

    fn overdue(&self, group: Option<&[u8]>, now: QueueTime) -> usize {
        let is_over = |(until, _): &(u64, u64)| *until <= now.overdue_ms();
        match group {
            Some(group) => self.groups.claimed(group).map_or(0, |claimed| claimed.position(is_over)),
            None => self.claimed.position(is_over),
        }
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

    /// Whether a saga is compensating and the current compensation has reached the attempt limit. It is still retried.
    #[must_use]
    pub fn is_stuck(&self, job: &Job) -> bool {
        job.is_compensating() && !job.is_finished() && u64::from(job.tries) >= self.settings.tries
    }

    /// The due time of the oldest job that is due for a worker.
    #[must_use]
    pub fn oldest_due(&self, now: QueueTime) -> Option<u64> {
        self.waiting.get(0).map(|(due, _)| *due).filter(|due| *due <= now.ms)
    }

    /// How many workers could get a job now, in one group or in all. This includes expired claims that will become dead-letter jobs.
    #[must_use]
    pub fn available(&self, group: Option<&[u8]>, now: QueueTime) -> usize {
        if self.settings.is_paused {
            return 0;
        }
        let new = self.due(now).saturating_sub(self.waiting.position(|order| *order <= self.ready_to));
        let room = (self.settings.limit as usize).saturating_sub(self.claimed.len());
        // The next claim drops outdated counts, after which any due job may be claimable.
        let ready =
            if self.has_outdated_counts(now) { self.due(now) } else { new + self.groups.claimable(group) };
        (ready.min(room) + self.overdue(group, now)).min(self.rate_room(now))
    }

    /// The next time at which a job becomes available to workers.
    #[must_use]
    pub fn next_event(&self, now: QueueTime) -> Option<u64> {
        let due = self.waiting.get(self.due(now)).map(|(due, _)| *due);
        let overdue = self.claimed.get(self.overdue(None, now)).map(|(until, _)| (*until).max(now.grace_ms));
        due.into_iter().chain(overdue).chain(self.next_window(now)).min().filter(|_| !self.settings.is_paused)
    }

    /// The next time at which the server must act: a job with CALL is due, or a WITHIN, a name reservation or a result expires.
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

    /// A job by its number.
    #[must_use]
    pub fn job(&self, number: u64) -> Option<&Job> {
        let at = self.jobs.position(|job| job.number < number);
        self.jobs.get(at).filter(|job| job.number == number).map(|job| &**job)
    }

    /// Iterates over the jobs whose number is at least `number`.
    pub fn jobs_from(&self, number: u64) -> impl Iterator<Item = &Job> {
        let at = self.jobs.position(|job| job.number < number);
        self.jobs.range(at..self.jobs.len()).map(|job| &**job)
    }

    /// The finished or the unfinished jobs with a name.
    fn of_name(&self, name: &[u8], is_over: bool) -> impl Iterator<Item = &Job> {
        let names = &self.names[usize::from(is_over)];
        let at = names.position(|(other, _)| &**other < name);
        let same = names.range(at..names.len()).take_while(move |(other, _)| &**other == name);
        same.filter_map(|(_, number)| self.job(*number))
    }

    /// The unfinished jobs with a name that run one after the other. A job that waits for its dependencies is not yet among them.
    fn in_line(&self, name: &[u8]) -> impl Iterator<Item = &Job> {
        self.of_name(name, false).filter(|job| job.state != State::Dependent)
    }

    /// The number of the newest finished job with a name.
    fn last_finished(&self, name: &[u8]) -> Option<u64> {
        let names = &self.names[1];
        let last = names.get(names.position(|(other, _)| &**other <= name).checked_sub(1)?);
        last.filter(|(other, _)| &**other == name).map(|(_, number)| *number)
    }

    /// Resolves a job ID from a client to job numbers. Tries the unfinished jobs with that name, then the unnamed job with that number,
    /// then the newest finished job with that name.
    #[must_use]
    pub fn resolve_id(&self, id: &[u8]) -> Vec<u64> {
        let unfinished: Vec<u64> = self.of_name(id, false).map(|job| job.number).collect();
        if !unfinished.is_empty() {
            return unfinished;
        }
        let number = std::str::from_utf8(id).ok().and_then(|id| id.parse().ok());
        match number.and_then(|number| self.job(number)).filter(|job| job.name.is_empty()) {
            Some(job) => vec![job.number],
            None => self.last_finished(id).into_iter().collect(),
        }
    }

    fn link(&mut self, job: &Job) {
        match job.state {
            State::Waiting if job.task.caller.is_some() => add(&mut self.calls, job.order()),
            State::Running => add(&mut self.calls, job.order()),
            State::Paused { permissions } => {
                add(&mut self.paused, ((job.task.caller.unwrap_or_default(), permissions), job.number));
            }
            State::Waiting => {
                add(&mut self.waiting, job.order());
                if job.order() <= self.ready_to {
                    self.groups.add_ready(&job.task.group, job.claim_order());
                }
            }
            State::Blocked => {}
            State::Dependent => self.link_dependent(job),
            State::Claimed { token, .. } => {
                add(&mut self.claimed, job.order());
                add(&mut self.tokens, (token, job.number));
                self.groups.add_claimed(&job.task.group, job.order());
            }
            State::Ended { how: JobOutcome::DeadLetter, .. } => add(&mut self.dead_letters, job.order()),
            State::Ended { .. } if job.saga.is_none() => add(&mut self.results, job.order()),
            State::Ended { .. } => add(&mut self.finished_sagas, job.order()),
        }
        if let Some(owner) = job.owner() {
            add(&mut self.owned, (owner, job.number));
        }
        if job.expires_at_ms > 0 && !job.is_finished() {
            add(&mut self.by_deadline, (job.expires_at_ms, job.number));
        }
        if job.is_compensating() && !job.is_finished() {
            add(&mut self.compensating, (0, job.number));
        }
        if !job.name.is_empty() {
            add(&mut self.names[usize::from(job.is_finished())], (job.name.clone(), job.number));
        }
    }

    fn unlink(&mut self, job: &Job) {
        match job.state {
            State::Waiting if job.task.caller.is_some() => remove_sorted(&mut self.calls, &job.order()),
            State::Running => remove_sorted(&mut self.calls, &job.order()),
            State::Paused { permissions } => {
                remove_sorted(
                    &mut self.paused,
                    &((job.task.caller.unwrap_or_default(), permissions), job.number),
                );
            }
            State::Waiting => {
                remove_sorted(&mut self.waiting, &job.order());
                if job.order() <= self.ready_to {
                    self.groups.remove_ready(&job.task.group, job.claim_order());
                }
            }
            State::Blocked => {}
            State::Dependent => self.unlink_dependent(job),
            State::Claimed { token, .. } => {
                remove_sorted(&mut self.claimed, &job.order());
                remove_sorted(&mut self.tokens, &(token, job.number));
                self.groups.remove_claimed(&job.task.group, job.order());
            }
            State::Ended { how: JobOutcome::DeadLetter, .. } => {
                remove_sorted(&mut self.dead_letters, &job.order())
            }
            State::Ended { .. } if job.saga.is_none() => remove_sorted(&mut self.results, &job.order()),
            State::Ended { .. } => remove_sorted(&mut self.finished_sagas, &job.order()),
        }
        if let Some(owner) = job.owner() {
            remove_sorted(&mut self.owned, &(owner, job.number));
        }
        remove_sorted(&mut self.by_deadline, &(job.expires_at_ms, job.number));
        remove_sorted(&mut self.compensating, &(0, job.number));
        if !job.name.is_empty() {
            remove_sorted(&mut self.names[usize::from(job.is_finished())], &(job.name.clone(), job.number));
        }
    }

    fn update_job(&mut self, number: u64, change: impl FnOnce(&mut Job)) {
        let at = self.jobs.position(|job| job.number < number);
        let Some(before) = self.jobs.get(at).filter(|job| job.number == number).cloned() else { return };
        self.unlink(&before);
        drop(before);
        self.jobs.update(at, |job| change(Arc::make_mut(job)));
        let after = self.jobs.get(at).expect("the job was just updated").clone();
        self.link(&after);
    }

    /// Removes a job, and unblocks the next job with the same name.
    fn remove(&mut self, number: u64) {
        self.fail_dependents(number);
        let at = self.jobs.position(|job| job.number < number);
        if self.jobs.get(at).is_some_and(|job| job.number == number)
            && let Some(job) = self.jobs.remove(at)
        {
            self.unlink(&job);
            self.unblock_next(&job.name);
        }
    }

    fn unblock_next(&mut self, name: &[u8]) {
        if name.is_empty()
            || self.reserved.has_name(name)
            || self.in_line(name).any(|job| job.state != State::Blocked)
        {
            return;
        }
        let next = self.in_line(name).next().map(|job| job.number);
        if let Some(next) = next {
            self.update_job(next, |job| job.state = State::Waiting);
        }
    }

    /// Whether a job that is added under this name has to wait for another job, or for a worker.
    fn is_name_in_use(&self, name: &[u8]) -> bool {
        !name.is_empty() && (self.reserved.has_name(name) || self.in_line(name).next().is_some())
    }

    /// Reserves the name of a job that is about to be taken away from its worker.
    fn reserve_name(&mut self, number: u64, now_ms: u64) {
        if let Some(job) = self.job(number).filter(|job| self.reserves_names && !job.name.is_empty())
            && let State::Claimed { token, until_ms } = job.state
            && until_ms > now_ms
        {
            // No client can name a token above `i64::MAX`, and several jobs may have the same one.
            let token = if i64::try_from(token).is_ok() { token } else { u64::MAX - number };
            let name = job.name.clone();
            self.reserved.insert(Reservation { token, until_ms, name });
        }
    }

    /// Whether the claim with this token was revoked while its worker had the job, and the job's name is still reserved for that worker.
    #[must_use]
    pub fn reserves_for(&self, token: u64) -> bool {
        self.reserved.has_token(token)
    }

    /// Ends the reservation of `token`, and unblocks the next job with that name.
    pub fn end_reservation(&mut self, token: u64) {
        if let Some(name) = self.reserved.remove(token) {
            self.unblock_next(&name);
        }
    }

    /// A copy without reserved names, for a format that has none. A job that waits for such a name is delayed until the reservation expires.
    #[must_use]
    pub fn without_reservations(&self) -> Self {
        let mut queue = self.clone();
        for Reservation { token, until_ms, name } in self.reserved.iter_from(0) {
            for number in self.of_name(name, false).map(|job| job.number) {
                queue.update_job(number, |job| job.due_ms = job.due_ms.max(*until_ms));
            }
            queue.end_reservation(*token);
        }
        queue
    }

    /// Finds a job that makes a new job with this name redundant: one that has never been claimed, or a recurring one. A job that was
    /// claimed does not count, because its worker may have read its input before the change that the new job is about.
    fn find_duplicate(&self, name: &[u8], has_schedule: bool) -> Option<u64> {
        let is_new = |job: &Job| {
            job.tries == 0 && job.state != State::Running || is_injected(Bug::DedupAgainstRunningJob)
        };
        let is_same =
            |job: &&Job| !job.schedule.is_empty() || !has_schedule && is_new(job) && job.saga.is_none();
        self.of_name(name, false).find(is_same).filter(|_| !name.is_empty()).map(|job| job.number)
    }

    /// The job that [`Self::push`] would keep or replace instead of adding this one.
    #[must_use]
    pub fn duplicate_of(&self, job: &Job) -> Option<&Job> {
        self.job(self.find_duplicate(&job.name, !job.schedule.is_empty())?)
    }

    /// Whether adding `job` would exceed `MAXLEN`.
    #[must_use]
    pub fn is_full_for(&self, job: &Job) -> bool {
        self.len() as u64 >= self.settings.max_len && self.duplicate_of(job).is_none()
    }

    /// Adds a job and returns it. If it has a duplicate, updates and returns the duplicate when `replace` is set, and returns `None`
    /// otherwise.
    pub fn push(&mut self, mut job: Job, replace: bool) -> Option<&Job> {
        job.expires_at_ms = job.deadline_from(job.due_ms);
        let has_started = |old: &Job| matches!(old.state, State::Claimed { .. } | State::Running);
        if let Some((same, has_started)) = self.duplicate_of(&job).map(|old| (old.number, has_started(old))) {
            if !replace {
                return None;
            }
            if self.reserves_names && has_started && job.schedule.is_empty() {
                // The run in progress is the last one of its schedule. Its end must not count for the replacement.
                self.update_job(same, |old| old.schedule = Box::default());
                return self.append(job);
            }
            self.resume(same);
            self.update_job(same, |old| {
                old.task = job.task;
                (old.head_start_ms, old.within_ms) = (job.head_start_ms, job.within_ms);
                // Repeating the same schedule does not move the due time (R73).
                if old.schedule.is_empty() || old.schedule != job.schedule {
                    (old.schedule, old.due_ms, old.expires_at_ms) = (
                        job.schedule,
                        job.due_ms,
                        if old.after.is_empty() { job.expires_at_ms } else { old.expires_at_ms },
                    );
                }
            });
            return self.job(same);
        }
        self.append(job)
    }

    fn append(&mut self, mut job: Job) -> Option<&Job> {
        self.last_number = self.last_number.checked_add(1)?;
        job.number = self.last_number;
        let may_run = !self.is_name_in_use(&job.name) || is_injected(Bug::NameRunsTwice);
        job.state = job.first_state(may_run);
        self.link(&job);
        self.jobs.insert(self.jobs.len(), Arc::new(job));
        self.check_dependencies(self.last_number);
        self.job(self.last_number)
    }

    /// Whether a saga with this name is running, or is finished and still kept.
    #[must_use]
    pub fn has_saga(&self, name: &[u8]) -> bool {
        [false, true].iter().any(|over| self.of_name(name, *over).any(|job| job.saga.is_some()))
    }

    /// Whether a job name equals a step ID of an unfinished saga or, for a saga, whether one of its step IDs equals the name of an
    /// unfinished job. IDs must be distinct because workers deduplicate by them.
    #[must_use]
    pub fn clashes_with_step_id(&self, name: &[u8], is_saga: bool) -> bool {
        let is_number = |text: &[u8]| !text.is_empty() && text.iter().all(u8::is_ascii_digit);
        if is_saga {
            let steps = [name, b"/"].concat();
            let names = &self.names[0];
            let behind = names.range(names.position(|(other, _)| **other < *steps)..names.len());
            let mut behind = behind.map_while(|(other, _)| other.strip_prefix(&steps[..]));
            return behind.any(|rest| is_number(rest.strip_suffix(b"/undo").unwrap_or(rest)));
        }
        let step = name.strip_suffix(b"/undo").unwrap_or(name);
        let slash = step.iter().rposition(|byte| *byte == b'/');
        slash.is_some_and(|at| {
            is_number(&step[at + 1..]) && self.of_name(&step[..at], false).any(|job| job.saga.is_some())
        })
    }

    /// Moves one batch of due jobs into the ready indexes of their groups. Returns false if there were none.
    fn make_ready(&mut self, now: QueueTime) -> bool {
        let before = self.waiting.position(|order| *order <= self.ready_to);
        let due = self.due(now).max(before);
        let new: Vec<_> = self.waiting.range(before..due.min(before + BATCH_SIZE)).copied().collect();
        for (_, number) in &new {
            let job = self.job(*number).expect("every index entry refers to a job");
            let (group, claim_order) = (job.task.group.clone(), job.claim_order());
            self.groups.add_ready(&group, claim_order);
        }
        let all = self.ready_to.max((now.ms, u64::MAX));
        self.ready_to = new.last().copied().filter(|_| before + new.len() < due).unwrap_or(all);
        !new.is_empty()
    }

    /// Catches up with the clock: ends expired name reservations, results and rate windows, makes due jobs ready, and fails the jobs that
    /// have missed their WITHIN, whose dependency has failed, or whose last attempt has timed out.
    pub fn advance_to(&mut self, now: QueueTime) {
        self.expire_results(now);
        self.drop_outdated_counts(now);
        for _ in 0..BATCH_SIZE {
            let over = self.reserved.first().filter(|(until, _)| *until <= now.overdue_ms());
            let Some((_, token)) = over else { break };
            self.end_reservation(token);
        }
        self.make_ready(now);
        for _ in 0..BATCH_SIZE {
            let end = self.by_deadline.get(0).copied().filter(|(end, _)| *end <= now.overdue_ms());
            let Some((_, number)) = end else { break };
            let reason =
                self.job(number).filter(|job| job.state == State::Dependent).map(|job| job.reason.clone());
            self.fail(number, now.ms, reason.as_deref().unwrap_or(b"it was not done in its time"));
        }
        let before = self.claimed.position(|(until, _)| *until <= self.checked_until_ms);
        let late: Vec<u64> =
            self.claimed.range(before..self.overdue(None, now).max(before)).map(|(_, n)| *n).collect();
        for number in late {
            let is_last = |job: &Job| u64::from(job.tries) >= self.settings.tries && !job.is_compensating();
            if self.job(number).is_some_and(|job| is_last(job) || job.is_cancelled) {
                self.fail(number, now.ms, b"its time was over, and it was taken too often");
            }
        }
        self.checked_until_ms = self.checked_until_ms.max(now.overdue_ms());
    }

    /// Claims up to `count` jobs, from one group or from all, with a visibility timeout of `ms`. `token` issues a fencing token.
    ///
    /// A batch contains at most one redelivered job, because such a job may crash its worker and take the rest of the batch with it.
    pub fn claim(
        &mut self,
        group: Option<&[u8]>,
        now: QueueTime,
        ms: u64,
        count: usize,
        mut token: impl FnMut() -> u64,
    ) -> Vec<Job> {
        self.advance_to(now);
        let (mut claimed, mut has_redelivery) = (Vec::new(), false);
        while claimed.len() < count && !self.settings.is_paused && self.rate_room(now) > 0 {
            let has_room = (self.claimed.len() as u64) < self.settings.limit;
            let ready = self.groups.next(group).filter(|_| has_room);
            let late = group.map_or(Some(&self.claimed), |group| self.groups.claimed(group));
            let late =
                late.and_then(|claimed| claimed.get(0)).filter(|(until, _)| *until <= now.overdue_ms());
            let late = late.filter(|_| !has_redelivery);
            let Some((_, number)) = ready.into_iter().chain(late.copied()).min() else {
                // The ready jobs may all belong to groups that are at their limit.
                if has_room && self.make_ready(now) {
                    continue;
                }
                break;
            };
            let is_redelivery = self.job(number).is_some_and(|job| job.tries > 0);
            if is_redelivery && has_redelivery {
                break;
            }
            has_redelivery |= is_redelivery;
            let state = State::Claimed { token: token(), until_ms: now.ms + ms };
            self.update_job(number, |job| {
                job.tries = job.tries.saturating_add(u32::from(!is_injected(Bug::OnlyFailuresCount)));
                job.state = state;
            });
            if let Some(job) = self.job(number).cloned() {
                self.count_claim(&job.task.group, now);
                claimed.push(job);
            }
        }
        claimed
    }

    fn claimed_job(&self, token: u64) -> Option<u64> {
        let at = self.tokens.position(|(other, _)| *other < token);
        let is_its = |other: u64| other == token || is_injected(Bug::LateAckCounts);
        self.tokens.get(at).filter(|(other, _)| is_its(*other)).map(|(_, number)| *number)
    }

    /// Whether a fencing token belongs to a current claim.
    #[must_use]
    pub fn is_valid_token(&self, token: u64) -> bool {
        self.claimed_job(token).is_some()
    }

    /// Acknowledges a job as done. Returns false if the fencing token is stale.
    pub fn acknowledge(&mut self, token: u64, now_ms: u64) -> bool {
        self.claimed_job(token).map(|number| self.complete(number, now_ms, None)).is_some()
    }

    /// Extends the visibility timeout of a claim to at least `until_ms`. Returns false if the fencing token is stale.
    pub fn extend(&mut self, token: u64, until_ms: u64) -> bool {
        let longer = |job: &mut Job| {
            if let State::Claimed { until_ms: end, .. } = &mut job.state {
                *end = until_ms.max(*end);
            }
        };
        self.claimed_job(token).map(|number| self.update_job(number, longer)).is_some()
    }

    /// Releases a claim. Unless the job fails for good, it is due again after `delay_ms`, or by default after the backoff. Returns false if
    /// the fencing token is stale.
    pub fn release_claim(
        &mut self,
        token: u64,
        how: ReleaseMode,
        now_ms: u64,
        delay_ms: Option<u64>,
        reason: &[u8],
    ) -> bool {
        let Some(number) = self.claimed_job(token) else { return false };
        let is_last = |job: &Job| u64::from(job.tries) >= self.settings.tries && !job.is_compensating();
        let ends = self.job(number).is_some_and(|job| match how {
            _ if job.is_cancelled => true,
            ReleaseMode::Silent => false,
            ReleaseMode::Failed => is_last(job),
            ReleaseMode::Fatal => !job.is_compensating(),
        });
        if ends {
            // The worker has stopped, so nothing has to wait for its visibility timeout.
            self.update_job(number, |job| job.state = State::Waiting);
            self.fail(number, now_ms, reason);
            return true;
        }
        let delay_ms = delay_ms.or((how == ReleaseMode::Silent).then_some(0));
        self.retry_later(number, now_ms, delay_ms, reason);
        self.update_job(number, |job| {
            job.tries = job.tries.saturating_sub(u32::from(how == ReleaseMode::Silent))
        });
        true
    }

    /// Schedules a retry after `delay_ms`, or by default after the exponential backoff.
    fn retry_later(&mut self, number: u64, now_ms: u64, delay_ms: Option<u64>, reason: &[u8]) {
        if is_injected(Bug::CompensationAbandoned) && self.job(number).is_some_and(|job| self.is_stuck(job)) {
            return self.end(number, JobOutcome::DeadLetter, now_ms, None);
        }
        let backoff_ms = self.settings.backoff_ms;
        self.update_job(number, |job| {
            let doubled = backoff_ms.saturating_mul(1 << job.tries.saturating_sub(1).min(30));
            job.state = State::Waiting;
            job.due_ms = now_ms + delay_ms.unwrap_or(doubled.min(BACKOFF_MAX_MS));
            job.reason = reason.into();
        });
    }

    /// The next due job with CALL.
    #[must_use]
    pub fn due_call(&self, now: QueueTime) -> Option<&Job> {
        let due = self.calls.get(0).filter(|(due, _)| *due <= now.ms && !self.settings.is_paused);
        due.and_then(|(_, number)| self.job(*number))
    }

    /// Marks a job as running before the server executes its command, which may use this queue.
    pub fn start_call(&mut self, number: u64) {
        if self.job(number).is_some_and(|job| job.state == State::Waiting && job.task.caller.is_some()) {
            self.update_job(number, |job| job.state = State::Running);
        }
    }

    /// Records the result of a job that is marked as running. Nothing happens if its command has cancelled the job or replaced the queue.
    pub fn finish_call(&mut self, number: u64, now_ms: u64, called: CallResult) {
        if self.job(number).is_some_and(|job| job.state == State::Running) {
            self.update_job(number, |job| job.state = State::Waiting);
            self.record_call_result(number, now_ms, called);
        }
    }

    /// Records the result of a job's command.
    pub fn record_call_result(&mut self, number: u64, now_ms: u64, called: CallResult) {
        let Some(is_compensating) =
            self.job(number).filter(|job| !job.is_finished()).map(Job::is_compensating)
        else {
            return;
        };
        match called {
            CallResult::Done => self.complete(number, now_ms, None),
            CallResult::Failed(error) if is_compensating => {
                self.update_job(number, |job| job.tries = job.tries.saturating_add(1));
                self.retry_later(number, now_ms, None, &error);
                self.update_job(number, |job| job.due_ms = job.due_ms.max(now_ms + CALL_RETRY_MS));
            }
            CallResult::Failed(error) => self.fail(number, now_ms, &error),
            CallResult::Paused { permissions, reason } => {
                self.update_job(number, |job| {
                    (job.state, job.reason) = (State::Paused { permissions }, reason.into());
                    // It may have been postponed for a cross-shard transaction.
                    job.due_ms = job.due_ms.min(now_ms);
                });
            }
            CallResult::CrossShard => self.update_job(number, |job| job.due_ms = now_ms + CALL_RETRY_MS),
            CallResult::RetryLater => {
                self.retry_later(number, now_ms, Some(CALL_RETRY_MS), b"short of memory or of replicas")
            }
        }
    }

    /// Handles the success of the current task: reschedules a plain job, keeps it for its result or removes it, and advances a saga.
    fn complete(&mut self, number: u64, now_ms: u64, result: Option<&[u8]>) {
        if let Some(result) = result {
            self.update_job(number, |job| job.result = Some(result.into()));
        }
        let Some(job) = self.job(number) else { return };
        let Some(saga) = &job.saga else {
            self.release_dependents(number, now_ms);
            if self.reschedule(number, now_ms, b"") {
                return;
            }
            return match result.is_some() && self.settings.retain_ms > 0 {
                true => self.end(number, JobOutcome::Done, now_ms, Some(b"")),
                false => self.remove(number),
            };
        };
        let next = match saga.is_compensating {
            true => saga.compensable_before(saga.at),
            false => Some(saga.at + 1).filter(|at| *at < saga.steps.len()),
        };
        match (next, saga.is_compensating) {
            (Some(at), is_compensating) => self.go_to_step(number, at, is_compensating, now_ms),
            (None, true) => self.end(number, JobOutcome::Compensated, now_ms, None),
            (None, false) => self.end(number, JobOutcome::Done, now_ms, None),
        }
    }

    /// Handles a permanent failure. A plain job becomes a dead-letter job, or waits for its next scheduled run. A saga compensates every
    /// step that has started.
    fn fail(&mut self, number: u64, now_ms: u64, reason: &[u8]) {
        let Some(job) = self.job(number) else { return };
        let Some(saga) = &job.saga else {
            let is_cancelled = job.is_cancelled;
            self.reserve_name(number, now_ms);
            if is_cancelled {
                self.remove(number);
            } else if !self.reschedule(number, now_ms, reason) {
                self.end(number, JobOutcome::DeadLetter, now_ms, Some(reason));
            }
            return;
        };
        // A command that failed has had no effect, but a worker may have had one (R76).
        let has_started =
            job.task.caller.is_none() && job.tries > 0 && !is_injected(Bug::ClaimedStepNotCompensated);
        // A step that cancels its own saga is rolled back with the cancellation if it fails.
        let has_started = has_started || job.state == State::Running;
        // The worker may be running until its visibility timeout ends, so the compensation waits for that (R75).
        let free_ms = match job.state {
            State::Claimed { until_ms, .. } if !is_injected(Bug::CompensationOvertakesStep) => until_ms,
            _ => 0,
        };
        match saga.compensable_before(saga.at + usize::from(has_started)) {
            Some(at) => {
                self.go_to_step(number, at, true, now_ms.max(free_ms));
                self.update_job(number, |job| job.reason = reason.into());
            }
            None => {
                self.reserve_name(number, now_ms);
                self.end(number, JobOutcome::Compensated, now_ms, Some(reason));
            }
        }
    }

    /// Moves a saga to step `at`, or to the compensation of that step.
    fn go_to_step(&mut self, number: u64, at: usize, is_compensating: bool, due_ms: u64) {
        self.update_job(number, |job| {
            let Some(saga) = &mut job.saga else { return };
            (saga.at, saga.is_compensating) = (at, is_compensating);
            let step = &saga.steps[at];
            job.task =
                step.compensation.clone().filter(|_| is_compensating).unwrap_or_else(|| step.task.clone());
            job.within_ms = if is_compensating { 0 } else { step.within_ms };
            job.expires_at_ms = job.deadline_from(due_ms);
            (job.tries, job.due_ms, job.state) = (0, due_ms, State::Waiting);
            job.progress = Box::default();
        });
    }

    /// Reschedules a recurring job for its next run. Returns false if the job has no schedule.
    fn reschedule(&mut self, number: u64, now_ms: u64, reason: &[u8]) -> bool {
        let Some(job) = self.job(number) else { return false };
        let last_ms = if is_injected(Bug::ScheduleCatchesUp) { job.due_ms } else { now_ms };
        let next = Schedule::parse(&job.schedule).and_then(|schedule| schedule.next(last_ms));
        let Some(due_ms) = next else { return false };
        let waits = self.reserves_names && job.state == State::Blocked || self.reserved.has_name(&job.name);
        let state = if waits { State::Blocked } else { State::Waiting };
        self.update_job(number, |job| {
            (job.tries, job.due_ms, job.state) = (0, due_ms, state);
            job.expires_at_ms = job.deadline_from(due_ms);
            (job.reason, job.progress) = (reason.into(), Box::default());
        });
        true
    }

    fn end(&mut self, number: u64, how: JobOutcome, now_ms: u64, reason: Option<&[u8]>) {
        let name = self.job(number).map_or_else(Box::default, |job| job.name.clone());
        self.update_job(number, |job| {
            job.state = State::Ended { since_ms: now_ms, how };
            if let Some(reason) = reason {
                job.reason = reason.into();
            }
        });
        self.unblock_next(&name);
        match how {
            JobOutcome::Done => self.release_dependents(number, now_ms),
            JobOutcome::DeadLetter | JobOutcome::Compensated => self.fail_dependents(number),
        }
        self.prune_finished();
    }

    /// Removes the oldest dead-letter jobs, finished sagas and results beyond the `KEEP` limit.
    fn prune_finished(&mut self) {
        let keep = if is_injected(Bug::DeadJobsPileUp) { usize::MAX } else { self.settings.keep as usize };
        let extra =
            |ended: &JobIndex| ended.range(0..ended.len().saturating_sub(keep)).map(|(_, n)| *n).collect();
        let extra: [Vec<u64>; 3] = [&self.dead_letters, &self.finished_sagas, &self.results].map(extra);
        extra.into_iter().flatten().for_each(|number| self.remove(number));
    }

    /// Requeues a dead-letter job and resets its attempts. Returns false for any other job.
    pub fn retry(&mut self, number: u64, now_ms: u64) -> bool {
        let Some(job) = self.job(number).filter(|job| job.is_dead_letter()) else { return false };
        let (is_behind, after) = (self.is_name_in_use(&job.name), self.open_dependencies(job));
        self.update_job(number, |job| {
            job.after = after;
            job.state = job.first_state(!is_behind);
            (job.tries, job.due_ms) = (0, now_ms);
            job.expires_at_ms = job.deadline_from(now_ms);
        });
        true
    }

    /// Cancels a job: removes a plain job, ends the schedule of a claimed recurring job, or starts the compensation of a saga. Returns false
    /// if the job does not exist, is any other claimed plain job, or is a saga that is already compensating or finished.
    pub fn cancel(&mut self, number: u64, now_ms: u64) -> bool {
        let Some(job) = self.job(number) else { return false };
        let (is_saga, is_claimed) = (job.saga.is_some(), matches!(job.state, State::Claimed { .. }));
        if is_claimed && self.cancels_schedules && !job.schedule.is_empty() {
            if !is_injected(Bug::CancelledScheduleContinues) {
                self.update_job(number, |job| (job.schedule, job.is_cancelled) = (Box::default(), true));
            }
            // Its claim may have expired already, and it must not be redelivered.
            self.checked_until_ms = 0;
            return true;
        }
        if is_saga && (job.is_compensating() || job.is_finished()) || !is_saga && is_claimed {
            return false;
        }
        if is_saga {
            self.fail(number, now_ms, b"it was cancelled")
        } else {
            self.remove(number)
        }
        true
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
            let reports = job.result.as_ref().map_or(0, |result| result.len()) + job.progress.len();
            job.task.text.len() + job.task.group.len() + job.name.len() + job.reason.len() + steps + reports
        };
        let sample: usize = self.jobs.iter().take(10).map(of_job).sum();
        self.jobs.len() * 350
            + self.dependents.len() * DEPENDENCY_BYTES
            + sample / self.jobs.len().clamp(1, 10) * self.jobs.len()
    }
}

footprint!(
    Queue: jobs, names, waiting, groups, calls, claimed, tokens, by_deadline, compensating, dead_letters, finished_sagas, results,
    dependents, owned, paused, reserved; settings, last_number, ready_to, checked_until_ms, dependent_jobs, window,
    reserves_names, cancels_schedules
);
