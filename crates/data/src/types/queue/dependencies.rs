//! Jobs that wait for other jobs of their queue.
//!
//! A job can depend only on jobs that were added before it, so there are no cycles. While it waits, it does
//! not hold its name: another job with that name could be one of its dependencies.
//!
//! When a dependency fails, its dependents get a deadline in the past. [`Queue::advance_to`] then fails them
//! in batches, so a long chain of jobs needs neither recursion nor a long command.

use std::sync::Arc;

use quorate_inject::{Bug, is_injected};

use super::index::numbers_at;
use super::names::parse_number;
use super::{Job, Queue, State, add, remove_sorted};

/// The most jobs that one job waits for, and the most jobs that `QADD` lets wait for one job.
pub const DEPENDENCIES_MAX: usize = 1000;

/// The deadline of a job whose dependency has failed.
const PAST_MS: u64 = 1;
/// The reasons of such a job. The ID of the dependency follows.
const HAS_FAILED: &[u8] = b"a dependency did not complete: ";
const IS_GONE: &[u8] = b"a dependency is no longer in the queue: ";
/// The bytes of an ID that a failure reason includes.
pub(super) const SHOWN_BYTES_MAX: usize = 200;

impl Queue {
    /// Whether all dependencies of a dead-letter job have completed or are on their way, given the sorted
    /// jobs that are retried with it.
    #[must_use]
    pub fn can_follow_dependencies(&self, job: &Job, retried: &[u64]) -> bool {
        let completes =
            |job: &Job| !job.is_finished() || job.is_done() || retried.binary_search(&job.number).is_ok();
        job.after.iter().all(|number| self.job(*number).is_some_and(completes))
            || is_injected(Bug::RetryIgnoresDependency)
    }

    /// Whether a job that has left the queue may have been lost: cancelled, dropped as a dead-letter job, or
    /// dropped with its result. Otherwise it has completed without a result. After many losses, the queue
    /// also suspects its oldest completed jobs.
    #[must_use]
    pub fn may_have_lost(&self, number: u64) -> bool {
        self.lost.all.contains(number) && !is_injected(Bug::LostDependencyIsIgnored)
    }

    /// The number of the lost job that may have had this generated ID.
    #[must_use]
    pub fn lost_with_generated_id(&self, id: &[u8]) -> Option<u64> {
        parse_number(id).filter(|number| self.lost.unnamed.contains(*number) && self.job(*number).is_none())
    }

    /// Whether a job of this queue has, or had, this number.
    #[must_use]
    pub fn has_assigned(&self, number: u64) -> bool {
        (1..=self.last_number).contains(&number)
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
        self.release_dead(number, |_| true);
        self.release_waiting(number, now_ms);
    }

    /// Removes a dependency from dead-letter jobs, which could not tell later whether it has completed or was
    /// cancelled.
    pub(super) fn release_dead(&mut self, number: u64, is_released: impl Fn(u64) -> bool) {
        let is_meant =
            |reader: &u64| self.job(*reader).is_some_and(Job::is_dead_letter) && is_released(*reader);
        for reader in Vec::from_iter(numbers_at(&self.readers, number).filter(is_meant)) {
            self.remove_dependency(reader, number);
        }
    }

    /// Like [`Self::release_dependents`], but leaves dead-letter jobs as they are.
    pub(super) fn release_waiting(&mut self, number: u64, now_ms: u64) {
        for dependent in self.dependents_of(number) {
            let Some(job) = self.job(dependent) else { continue };
            if job.after.len() > 1 && !is_injected(Bug::DependentRunsEarly) {
                remove_sorted(&mut self.dependents, &(number, dependent));
                self.remove_dependency(dependent, number);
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

    /// Changes no index. Relinking the job would take time in proportion to all its dependencies.
    fn remove_dependency(&mut self, dependent: u64, number: u64) {
        let at = self.jobs.position(|job| job.number < dependent);
        self.jobs.update(at, |job| {
            let job = Arc::make_mut(job);
            job.after = job.after.iter().copied().filter(|other| *other != number).collect();
        });
    }

    /// Records that a job has failed or is about to be removed. The jobs that wait for it fail at the next
    /// timer.
    pub(super) fn fail_dependents(&mut self, number: u64) {
        self.fail_because_of(number, self.dependents_of(number));
    }

    fn fail_because_of(&mut self, number: u64, dependents: Vec<u64>) {
        if dependents.is_empty() || is_injected(Bug::DependentWaitsForFailedJob) {
            return;
        }
        self.fail_soon(HAS_FAILED, &self.job(number).map(Job::id).unwrap_or_default(), dependents);
    }

    /// Like [`Self::fail_dependents`], for a job that has left the queue.
    pub(super) fn fail_dependents_of_removed(&mut self, job: &Job) {
        self.fail_soon(HAS_FAILED, &job.id(), self.dependents_of(job.number));
    }

    /// The same for a job that may have completed, and has lost its result.
    pub(super) fn fail_dependents_of_lost(&mut self, number: u64) {
        self.fail_soon(IS_GONE, Job::uid(number).as_bytes(), self.dependents_of(number));
    }

    fn fail_soon(&mut self, cause: &[u8], id: &[u8], dependents: Vec<u64>) {
        let reason = [cause, &id[..id.len().min(SHOWN_BYTES_MAX)]].concat();
        for dependent in dependents {
            if self.job(dependent).is_some_and(|job| job.expires_at_ms == 0) {
                self.update_job(dependent, |job| {
                    (job.expires_at_ms, job.reason) = (PAST_MS, reason[..].into())
                });
            }
        }
    }

    /// Makes a new job fail if one of its dependencies has failed already, or has left the queue.
    pub(super) fn check_dependencies(&mut self, number: u64) {
        let is_over = |dependency: &u64| self.job(*dependency).is_none_or(Job::is_finished);
        match self.job(number).and_then(|job| job.after.iter().copied().find(is_over)) {
            Some(lost) if self.job(lost).is_none() => {
                self.fail_soon(IS_GONE, Job::uid(lost).as_bytes(), vec![number])
            }
            Some(failed) => self.fail_because_of(failed, vec![number]),
            None => {}
        }
    }

    /// The dependencies that a retried job waits for: those that can still complete, if necessary after a
    /// retry of their own.
    pub(super) fn open_dependencies(&self, job: &Job) -> Box<[u64]> {
        job.after.iter().copied().filter(|number| self.job(*number).is_some_and(Job::may_run)).collect()
    }
}
