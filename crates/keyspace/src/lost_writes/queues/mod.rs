//! Repeats the net change of a job queue, because the tokens of its claims are not valid at the target.
//!
//! This file notes what lost writes do to a queue.
//!
//! | module | contents |
//! |---|---|
//! | `net_change` | the three ways to write the net change |
//! | `commands` | the ordinary commands for a job and for the settings |

mod commands;
mod net_change;

use std::collections::BTreeSet;

use quorate_data::types::queue::{Job, Queue};

use super::guard::Guard;
use super::keys::KeyChange;
use crate::command::Change;
use crate::state::keyspace::Keyspace;
use crate::state::timelines::deferred_effects::{ChangedQueue, DeferredEffects};

pub(crate) use commands::{Line, add, settings};

impl DeferredEffects {
    /// Notes the jobs that a command has added or changed.
    pub(super) fn queue_changed(&mut self, change: &KeyChange<'_>, command: Change, new: &Queue) {
        let old = change.old_value().and_then(|old| old.as_queue().ok());
        let numbers = new.changed_jobs(old.unwrap_or(&Queue::default()));
        let is_added = |number: &u64| old.is_none_or(|old| old.job(*number).is_none());
        let added = BTreeSet::from_iter(numbers.iter().copied().filter(is_added));
        let additions = Vec::from_iter(added.iter().map(|number| (*number, self.add(change.db()))));

        let changed = self.queues.entry(change.at.clone()).or_insert_with(|| ChangedQueue {
            base: old.cloned(),
            expiry_ms: change.old.expiry_ms,
            ..ChangedQueue::default()
        });
        let only_adds = command == Change::AddJob && numbers.iter().all(|number| added.contains(number));
        changed.is_processed |= !only_adds;
        if let (Change::ManageJobs, Some(old)) = (command, old) {
            changed.note_cancelled(&numbers, old, new);
        }

        if self.in_inherited_job {
            changed.derived_jobs.extend(added);
            return;
        }

        changed.additions.extend(additions);
        if matches!(command, Change::AddJob | Change::AddSaga) {
            for job in numbers.iter().filter_map(|number| new.job(*number)) {
                changed.note_request(job, command, added.contains(&job.number));
            }
        }
        changed.jobs.extend(numbers.into_iter().filter(|number| !changed.derived_jobs.contains(number)));
    }
}

impl ChangedQueue {
    /// Notes the jobs of the base that QJOB has removed before they were done. In the net change, they look
    /// like completed ones.
    fn note_cancelled(&mut self, numbers: &[u64], old: &Queue, new: &Queue) {
        let Some(base) = &self.base else { return };
        for &number in numbers {
            let is_removed = base.job(number).is_some() && new.job(number).is_none();
            if is_removed && !old.job(number).is_some_and(Job::is_done) {
                self.cancelled.insert(number);
            }
        }
    }

    /// Notes a job that QADD or QSAGA has added or changed.
    fn note_request(&mut self, job: &Job, command: Change, is_added: bool) {
        let is_named = !job.name.is_empty();
        if command == Change::AddJob && is_named && !is_added {
            self.replaced.insert(job.number);
        }

        // The job of a retry does not stand in for one that was replaced or has dependents, or whose ID the
        // target had in use. So these are added even if their write is skipped.
        for prerequisite in job.after.iter() {
            self.additions.remove(prerequisite);
        }
        let was_in_use =
            is_named && self.base.as_ref().is_some_and(|base| !base.resolve_id(&job.name).is_empty());
        if was_in_use || !is_added {
            self.additions.remove(&job.number);
        }
    }

    /// Whether the target has a job too, and runs it itself. It does not run those of a queue that was paused
    /// at the fork.
    fn is_inherited(&self, number: u64) -> bool {
        let was_paused = self.base.as_ref().is_some_and(|base| base.settings().is_paused);
        !self.jobs.contains(&number) && !was_paused
    }
}

impl Keyspace {
    /// Notes that the job with this database, queue and number starts or, with `None`, that it has ended.
    pub(crate) fn set_running_job(&mut self, job: Option<(usize, &[u8], u64)>) {
        let Some(journal) = self.journal().filter(|journal| journal.deferred.is_some()) else { return };
        if let Some((start, condition)) = journal.deferred().job_condition.take() {
            journal.guard(start, Guard::All, &[condition]);
        }

        let start = journal.mark();
        let deferred = journal.deferred();
        let Some((db, key, number)) = job else {
            deferred.in_inherited_job = false;
            return;
        };
        let changed = deferred.queues.get(&(db, key.into()));
        let addition = changed.and_then(|changed| changed.additions.get(&number)).copied();
        deferred.in_inherited_job = changed.is_none_or(|changed| changed.is_inherited(number));

        // If the write that has added the job is skipped or withheld, so are the effects of the job.
        deferred.job_condition = deferred.unless_skipped(&addition).map(|condition| (start, condition));
        journal.observe_needs(addition);
    }
}
