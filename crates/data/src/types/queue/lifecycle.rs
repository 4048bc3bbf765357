//! The state changes of a job: adding, completion, failure, retry and cancellation.

use std::sync::Arc;

use quorate_inject::{Bug, is_injected};

use super::dependencies::SHOWN_BYTES_MAX;
use super::results::has_content;
use super::{Job, JobIndex, JobOutcome, Queue, Schedule, State};

/// The cap on the exponential backoff after a failure.
const BACKOFF_MAX_MS: u64 = 3600 * 1000;

fn next_run(job: &Job, after_ms: u64) -> Option<u64> {
    Schedule::parse(&job.schedule)?.next(after_ms)
}

impl Queue {
    /// Whether adding `job` would exceed `MAXLEN`.
    #[must_use]
    pub fn is_full_for(&self, job: &Job) -> bool {
        self.len() as u64 >= self.settings.max_len && self.duplicate_of(job).is_none()
    }

    /// Adds a job and returns it. If it has a duplicate, updates and returns the duplicate when `replace` is
    /// set, and returns `None` otherwise.
    pub fn push(&mut self, mut job: Job, replace: bool) -> Option<&Job> {
        job.expires_at_ms = job.deadline_from(job.due_ms);
        let has_started = |old: &Job| matches!(old.state, State::Claimed { .. } | State::Running);
        if let Some((same, has_started)) = self.duplicate_of(&job).map(|old| (old.number, has_started(old))) {
            if !replace {
                return None;
            }
            if self.reserves_names && has_started && job.schedule.is_empty() {
                // The run in progress is the last one of its schedule. Its end must not count for the
                // replacement.
                self.update_job(same, |old| old.schedule = Box::default());
                return self.append(job);
            }
            self.resume(same);
            self.update_job(same, |old| {
                let new = job.details();
                old.change_details(|details| {
                    details.task_name.clone_from(&new.task_name);
                    (details.max_tries, details.backoff_ms) = (new.max_tries, new.backoff_ms);
                });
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
        self.last_number = self.next_number(&job)?;
        job.number = self.last_number;
        self.note_follow_up(&job.name);
        let may_run = !self.is_name_in_use(&job.name) || is_injected(Bug::NameRunsTwice);
        job.state = job.first_state(may_run);
        self.link(&job);
        self.jobs.insert(self.jobs.len(), Arc::new(job));
        self.check_dependencies(self.last_number);
        self.job(self.last_number)
    }

    /// Schedules a retry after `delay_ms`, or by default after the exponential backoff. The next scheduled
    /// run replaces a later retry.
    pub(super) fn retry_later(&mut self, number: u64, now_ms: u64, delay_ms: Option<u64>, reason: &[u8]) {
        if is_injected(Bug::CompensationAbandoned) && self.job(number).is_some_and(|job| self.is_stuck(job)) {
            return self.end(number, JobOutcome::DeadLetter, now_ms, None);
        }
        let Some(job) = self.job(number) else { return };
        let backoff_ms = job.details().backoff_ms.unwrap_or(self.settings.backoff_ms);
        let doubled = backoff_ms.saturating_mul(1 << job.tries.saturating_sub(1).min(30));
        let due_ms = now_ms + delay_ms.unwrap_or(doubled.min(BACKOFF_MAX_MS));
        let keeps_schedule =
            self.identifies_jobs && job.task.caller.is_none() && !is_injected(Bug::BackoffSuppressesSchedule);
        if keeps_schedule && next_run(job, now_ms).is_some_and(|next_ms| next_ms < due_ms) {
            self.reschedule(number, now_ms, reason);
        } else {
            self.update_job(number, |job| {
                (job.state, job.due_ms, job.reason) = (State::Waiting, due_ms, reason.into())
            });
        }
    }

    /// Handles the success of the current task: reschedules a plain job, keeps it for its result or removes
    /// it, and advances a saga.
    pub(super) fn complete(&mut self, number: u64, now_ms: u64, result: Option<&[u8]>) {
        if self.job(number).is_some_and(|job| !job.details().trace.is_empty() && !job.is_compensating()) {
            self.update_job(number, |job| job.change_details(|details| details.trace = Vec::new()));
        }
        if let Some(result) = result {
            self.update_job(number, |job| job.result = Some(result.into()));
        }
        let Some(job) = self.job(number) else { return };
        let Some(saga) = &job.saga else {
            self.release_dependents(number, now_ms);
            if self.reschedule(number, now_ms, b"") {
                return;
            }
            return match result.is_some() && (self.settings.retain_ms > 0 || self.has_readers(number)) {
                true => self.end(number, JobOutcome::Done, now_ms, Some(b"")),
                false if result.is_some_and(has_content) => self.remove(number),
                false => self.remove_completed(number),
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

    /// Handles a permanent failure. A plain job becomes a dead-letter job, or waits for its next scheduled
    /// run. A saga compensates every step that has started.
    pub(super) fn fail(&mut self, number: u64, now_ms: u64, reason: &[u8]) {
        let Some(job) = self.job(number) else { return };
        let Some(saga) = &job.saga else {
            let is_cancelled = job.is_cancelled;
            if self.identifies_jobs && !job.schedule.is_empty() && job.tries > u32::from(job.is_unstarted()) {
                self.keep_failed_run(job.clone(), now_ms, reason);
            }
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
        // The worker may be running until its visibility timeout ends, so the compensation waits for that
        // (R75).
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

    /// Adds a dead-letter job for a failed run of a recurring job. It has no name, because it would wait for
    /// the schedule after a retry. It replaces that of an earlier run, so that a failing schedule does not
    /// push other dead-letter jobs beyond `KEEP`.
    fn keep_failed_run(&mut self, mut run: Job, now_ms: u64, reason: &[u8]) {
        if self.job(run.details().failed_run).is_some_and(Job::is_dead_letter) {
            self.remove(run.details().failed_run);
        }
        if self.dead_letters.len() as u64 >= self.settings.keep {
            return;
        }
        run.change_details(|details| details.failed_run = 0);
        let reason = [b"run of ", &run.name[..run.name.len().min(SHOWN_BYTES_MAX)], b": ", reason].concat();
        let copy = Job { tries: run.tries, details: run.details, ..Job::new(b"", run.task, run.due_ms) };
        if let Some(number) = self.append(copy).map(|job| job.number) {
            self.end(number, JobOutcome::DeadLetter, now_ms, Some(&reason));
            self.update_job(run.number, |job| job.change_details(|details| details.failed_run = number));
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
        let Some(due_ms) = next_run(job, last_ms) else { return false };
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
            JobOutcome::Done => {
                self.release_dependents(number, now_ms);
                let inputs = self.job(number).map(|job| job.details().inputs.clone());
                self.release_inputs(&inputs.unwrap_or_default());
            }
            JobOutcome::DeadLetter | JobOutcome::Compensated => self.fail_dependents(number),
        }
        self.prune_finished();
    }

    /// Removes the oldest dead-letter jobs, finished sagas and results beyond the `KEEP` limit.
    pub(super) fn prune_finished(&mut self) {
        let keep = if is_injected(Bug::DeadJobsPileUp) { usize::MAX } else { self.settings.keep as usize };
        let extra =
            |ended: &JobIndex| ended.range(0..ended.len().saturating_sub(keep)).map(|(_, n)| *n).collect();
        let extra: [Vec<u64>; 3] = [&self.dead_letters, &self.finished_sagas, &self.results].map(extra);
        extra.into_iter().flatten().for_each(|number| self.end_retention(number));
    }

    /// Requeues a dead-letter job and resets its attempts. Returns false for any other job.
    pub fn retry(&mut self, number: u64, now_ms: u64) -> bool {
        let Some(job) = self.job(number).filter(|job| job.is_dead_letter()) else { return false };
        let (is_behind, after) = (self.is_name_in_use(&job.name), self.open_dependencies(job));
        self.update_job(number, |job| {
            job.after = after;
            job.change_details(|details| details.is_superseded = false);
            job.state = job.first_state(!is_behind);
            (job.tries, job.due_ms) = (0, now_ms);
            job.expires_at_ms = job.deadline_from(now_ms);
        });
        true
    }

    /// Like [`Self::cancel`], but also removes a claimed plain job. Its name stays reserved for its worker.
    pub fn abort(&mut self, number: u64, now_ms: u64) -> bool {
        let is_claimed = self
            .job(number)
            .is_some_and(|job| job.saga.is_none() && matches!(job.state, State::Claimed { .. }));
        if is_claimed {
            self.discard(number, now_ms);
        }
        is_claimed || self.cancel(number, now_ms)
    }

    /// Cancels a job: removes a plain job, ends the schedule of a claimed recurring job, or starts the
    /// compensation of a saga. Returns false if the job does not exist, is any other claimed plain job, or is
    /// a saga that is already compensating or finished.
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
}
