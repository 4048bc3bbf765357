//! Finds jobs by number, and keeps the indexes consistent with each change of a job.

use std::sync::Arc;

use super::results::has_content;
use super::{Job, JobIndex, JobOutcome, Queue, State, add, remove_sorted};

/// The job numbers that an index has under a key.
pub(super) fn numbers_at(index: &JobIndex, key: u64) -> impl Iterator<Item = u64> {
    let from = index.position(|(other, _)| *other < key);
    index.range(from..index.len()).map_while(move |(other, number)| (*other == key).then_some(*number))
}

/// The entries of a job in [`Queue::readers`].
fn reads(job: &Job) -> impl Iterator<Item = (u64, u64)> {
    job.details().inputs.iter().filter(|_| job.may_run()).map(|input| (*input, job.number))
}

impl Queue {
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

    /// Like [`Self::jobs_from`], for dead-letter jobs. It may skip the others.
    pub fn maybe_dead_from(&self, number: u64) -> impl Iterator<Item = &Job> {
        self.candidates_from(&self.dead_letters, number)
    }

    /// Like [`Self::jobs_from`], for [stuck](Self::is_stuck) sagas. It may skip the other jobs.
    pub fn maybe_stuck_from(&self, number: u64) -> impl Iterator<Item = &Job> {
        self.candidates_from(&self.compensating, number)
    }

    /// At least the jobs of an index, from a number on and in order. An index is not ordered by number, so it
    /// is sorted only after a scan of the same cost. A caller that finds enough jobs in the scan never pays
    /// for that.
    fn candidates_from<'a>(&'a self, index: &'a JobIndex, number: u64) -> impl Iterator<Item = &'a Job> {
        let start = self.jobs.position(|job| job.number < number);
        let end = self.jobs.len().min(start + index.len());
        let scanned = self.jobs.range(start..end).map(|job| &**job);

        let rest = self.jobs.get(end).into_iter().flat_map(|first| {
            let mut numbers = Vec::from_iter(index.iter().map(|(_, number)| *number));
            numbers.retain(|number| *number >= first.number);
            numbers.sort_unstable();
            numbers
        });
        scanned.chain(rest.filter_map(|number| self.job(number)))
    }

    pub(super) fn link(&mut self, job: &Job) {
        reads(job).for_each(|entry| add(&mut self.readers, entry));
        job.request.iter().for_each(|request| add(&mut self.requests, (request.0.get(), job.number)));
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
            State::Ended { .. } if job.details().is_retained => self.retained += 1,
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

    pub(super) fn unlink(&mut self, job: &Job) {
        reads(job).for_each(|entry| remove_sorted(&mut self.readers, &entry));
        job.request
            .iter()
            .for_each(|request| remove_sorted(&mut self.requests, &(request.0.get(), job.number)));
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
            State::Ended { .. } if job.details().is_retained => self.retained -= 1,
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

    pub(super) fn update_job(&mut self, number: u64, change: impl FnOnce(&mut Job)) {
        let at = self.jobs.position(|job| job.number < number);
        let Some(before) = self.jobs.get(at).filter(|job| job.number == number).cloned() else { return };
        self.unlink(&before);
        drop(before);
        self.jobs.update(at, |job| {
            let job = Arc::make_mut(job);
            change(job);
            job.request = job.request.filter(|_| matches!(job.state, State::Claimed { .. }));
        });
        let after = self.jobs.get(at).expect("the job was just updated").clone();
        self.link(&after);
    }

    /// Removes a job that was cancelled, has failed, or is past its retention.
    pub(super) fn remove(&mut self, number: u64) {
        let is_loss = |job: &Job| !job.is_done() || job.result.as_deref().is_some_and(has_content);
        if let Some(job) = self.job(number).filter(|job| self.notes_lost_jobs && is_loss(job)) {
            let has_name = !job.name.is_empty();
            self.lost.insert(number, has_name);
        }
        self.remove_completed(number);
    }

    /// Removes a job that leaves nothing that a later dependent could miss, and unblocks the next job with
    /// the same name.
    pub(super) fn remove_completed(&mut self, number: u64) {
        self.fail_dependents(number);
        let at = self.jobs.position(|job| job.number < number);
        if self.jobs.get(at).is_some_and(|job| job.number == number)
            && let Some(job) = self.jobs.remove(at)
        {
            self.unlink(&job);
            self.unblock_next(&job.name);
            self.supersede_earlier(&job);
            self.release_inputs(&job.details().inputs);
        }
    }
}
