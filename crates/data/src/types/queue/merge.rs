//! The three-way merge of a queue, which brings back the changes that a takeover has lost.

use std::collections::BTreeSet;

use std::sync::Arc;

use super::dump::{JOBS_MAX, NUMBER_MAX, detach};
use super::{Job, JobOutcome, Queue, State};

impl Queue {
    /// Applies the changes of jobs between two restored queues. A job that has changed here too stays as it is, and added jobs are numbered
    /// after those of this queue. It ignores the jobs in `except`. Returns `None` if the result has too many jobs.
    #[must_use]
    pub fn merged(
        mut self,
        base: &Self,
        changed: &Self,
        except: &BTreeSet<u64>,
        now_ms: u64,
    ) -> Option<Self> {
        let shift = self.last_number.saturating_sub(base.last_number);
        let renumber = |number: u64| if number > base.last_number { number + shift } else { number };
        self.last_number = self.last_number.max(changed.last_number.checked_add(shift)?);
        let mut numbers = changed.changed_jobs(base);
        numbers.sort_unstable();
        numbers.dedup();
        numbers.retain(|number| !except.contains(number));
        let mut merged = Vec::new();
        for number in numbers {
            let (old, new) = (base.job(number), changed.job(number));
            let applies = match old {
                Some(old) => self.take_if_unchanged(old, new),
                None => number > base.last_number && new.is_some_and(|job| !self.has_equivalent(job)),
            };
            let Some(job) = new.or(old).filter(|_| applies) else { continue };
            merged.push((renumber(number), [&job.name, &old.unwrap_or(job).name]));
            if new.is_some() {
                let after = job.after.iter().copied().map(renumber).collect();
                let mut job = Job { number: renumber(number), after, ..job.clone() };
                job.change_details(|details| {
                    details
                        .inputs
                        .iter_mut()
                        .chain([&mut details.failed_run])
                        .for_each(|other| *other = renumber(*other))
                });
                self.insert_merged(job);
            }
        }
        // These change other jobs, so they follow all comparisons.
        for (number, names) in merged {
            match self.job(number).map(|job| job.state) {
                // It may have been cancelled.
                None => self.release_waiting(number, now_ms),
                Some(State::Ended { how: JobOutcome::Done, .. }) => self.release_dependents(number, now_ms),
                Some(State::Ended { .. }) => self.fail_dependents(number),
                Some(_) => {}
            }
            names.into_iter().for_each(|name| self.unblock_next(name));
        }
        if self.retained > 0 {
            let retained = self.jobs_from(0).filter(|job| job.details().is_retained);
            self.release_inputs(&Vec::from_iter(retained.map(|job| job.number)));
        }
        self.checked_until_ms = 0;
        self.prune_finished();
        (self.len() as u64 <= JOBS_MAX && self.last_number <= NUMBER_MAX).then_some(self)
    }

    /// Removes the job that `old` describes, unless it has changed. The runs of a recurring job do not prevent its end or its replacement.
    fn take_if_unchanged(&mut self, old: &Job, new: Option<&Job>) -> bool {
        let Some(own) = self.job(old.number).filter(|own| own.state != State::Running).cloned() else {
            return false;
        };
        let has_definition = |job: &Job| job.name == old.name && job.has_definition_of(old);
        let is_redefined = !old.schedule.is_empty()
            && own.state == State::Waiting
            && has_definition(&own)
            && !new.is_some_and(has_definition);
        // The replay has repeated the job's transaction under this same condition, so the job must not run again.
        let is_same_attempt = old.saga.is_none()
            && old.schedule.is_empty()
            && old.task.caller.is_none()
            && !old.is_finished()
            && new.is_none_or(Job::is_done)
            && has_definition(&own)
            && !own.is_done()
            && own.tries == old.tries
            && (old.request.is_none() || own.due_ms == old.due_ms);
        let mut portable = own.clone();
        detach(&mut portable);
        if portable != *old && !is_redefined && !is_same_attempt {
            return false;
        }
        self.unlink(&own);
        let at = self.jobs.position(|job| job.number < own.number);
        self.jobs.remove(at).is_some()
    }

    /// Whether the same saga or recurring job was added here too.
    fn has_equivalent(&self, job: &Job) -> bool {
        job.saga.is_some() && self.has_saga(&job.name)
            || !job.schedule.is_empty() && self.duplicate_of(job).is_some()
    }

    fn insert_merged(&mut self, mut job: Job) {
        detach(&mut job);
        if job.state == State::Dependent && job.expires_at_ms == 0 {
            job.after = self.open_dependencies(&job);
            if job.after.is_empty() {
                job.state = State::Waiting;
            }
        }
        let is_behind = self.reserved.has_name(&job.name)
            || self.in_line(&job.name).any(|other| other.state != State::Blocked);
        if is_behind && matches!(job.state, State::Waiting | State::Claimed { .. }) {
            (job.state, job.is_cancelled, job.request) = (State::Blocked, false, None);
        }
        self.link(&job);
        let at = self.jobs.position(|other| other.number < job.number);
        self.jobs.insert(at, Arc::new(job));
    }
}
