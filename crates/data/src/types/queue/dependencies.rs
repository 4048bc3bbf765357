//! Jobs that wait for other jobs of their queue.
//!
//! A job can depend only on jobs that were added before it, so there are no cycles. While it waits, it does not hold its name: another job
//! with that name could be one of its dependencies.
//!
//! When a dependency fails, its dependents get a deadline in the past. [`Queue::advance_to`] then fails them in batches, so a long chain of
//! jobs needs neither recursion nor a long command.

use std::sync::Arc;

use quorate_inject::{Bug, is_injected};

use super::{Job, JobOutcome, Queue, State, add, remove_sorted};

/// The most jobs that one job waits for, and the most jobs that `QADD` lets wait for one job.
pub const DEPENDENCIES_MAX: usize = 1000;

/// The deadline of a job whose dependency has failed.
const PAST_MS: u64 = 1;
/// The bytes of a dependency's ID that a failure reason includes.
const SHOWN_BYTES_MAX: usize = 200;

impl Queue {
    /// The job that a new job with `AFTER id` depends on. `None` if it has completed, or is not in the queue.
    #[must_use]
    pub fn dependency(&self, id: &[u8]) -> Option<u64> {
        let job = self.job(*self.resolve_id(id).last()?)?;
        (!matches!(job.state, State::Ended { how: JobOutcome::Done, .. })).then_some(job.number)
    }

    /// The number of jobs that wait for this one.
    #[must_use]
    pub fn dependent_count(&self, number: u64) -> usize {
        self.dependents_range(number).len()
    }

    /// The number of jobs that wait for other jobs.
    #[must_use]
    pub fn waiting_for_dependencies(&self) -> usize {
        self.dependent_jobs
    }

    fn dependents_range(&self, number: u64) -> std::ops::Range<usize> {
        self.dependents.position(|(other, _)| *other < number)
            ..self.dependents.position(|(other, _)| *other <= number)
    }

    fn dependents_of(&self, number: u64) -> Vec<u64> {
        if self.dependents.is_empty() {
            return Vec::new();
        }
        self.dependents.range(self.dependents_range(number)).map(|(_, dependent)| *dependent).collect()
    }

    pub(super) fn link_dependent(&mut self, job: &Job) {
        job.after.iter().for_each(|dependency| add(&mut self.dependents, (*dependency, job.number)));
        self.dependent_jobs += 1;
    }

    pub(super) fn unlink_dependent(&mut self, job: &Job) {
        job.after
            .iter()
            .for_each(|dependency| remove_sorted(&mut self.dependents, &(*dependency, job.number)));
        self.dependent_jobs -= 1;
    }

    /// Records that a job has completed. The jobs that waited only for it become due.
    pub(super) fn release_dependents(&mut self, number: u64, now_ms: u64) {
        for dependent in self.dependents_of(number) {
            let Some(job) = self.job(dependent) else { continue };
            if job.after.len() > 1 && !is_injected(Bug::DependentRunsEarly) {
                // Relinking the job would take time in proportion to all its dependencies.
                remove_sorted(&mut self.dependents, &(number, dependent));
                let at = self.jobs.position(|job| job.number < dependent);
                self.jobs.update(at, |job| {
                    let job = Arc::make_mut(job);
                    job.after = job.after.iter().copied().filter(|other| *other != number).collect();
                });
                continue;
            }
            let state = if self.is_name_in_use(&job.name) { State::Blocked } else { State::Waiting };
            self.update_job(dependent, |job| {
                (job.after, job.reason) = Default::default();
                (job.state, job.due_ms) = (state, job.due_ms.max(now_ms));
                job.expires_at_ms = job.deadline_from(job.due_ms);
            });
        }
    }

    /// Records that a job has failed or is about to be removed. The jobs that wait for it fail at the next timer.
    pub(super) fn fail_dependents(&mut self, number: u64) {
        self.fail_because_of(number, self.dependents_of(number));
    }

    fn fail_because_of(&mut self, number: u64, dependents: Vec<u64>) {
        if dependents.is_empty() || is_injected(Bug::DependentWaitsForFailedJob) {
            return;
        }
        let id = self.job(number).map(Job::id).unwrap_or_default();
        let reason = [&b"a dependency did not complete: "[..], &id[..id.len().min(SHOWN_BYTES_MAX)]].concat();
        for dependent in dependents {
            if self.job(dependent).is_some_and(|job| job.expires_at_ms == 0) {
                self.update_job(dependent, |job| {
                    (job.expires_at_ms, job.reason) = (PAST_MS, reason[..].into())
                });
            }
        }
    }

    /// Makes a new job fail if one of its dependencies has failed already.
    pub(super) fn check_dependencies(&mut self, number: u64) {
        let is_finished = |dependency: &u64| self.job(*dependency).is_some_and(Job::is_finished);
        if let Some(failed) = self.job(number).and_then(|job| job.after.iter().copied().find(is_finished)) {
            self.fail_because_of(failed, vec![number]);
        }
    }

    /// The dependencies that a retried job waits for: those that can still complete, if necessary after a retry of their own.
    pub(super) fn open_dependencies(&self, job: &Job) -> Box<[u64]> {
        let is_open = |job: &Job| !job.is_finished() || job.is_dead_letter();
        job.after.iter().copied().filter(|number| self.job(*number).is_some_and(is_open)).collect()
    }
}
