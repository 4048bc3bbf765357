//! The three-way merge of a queue, which brings back the changes that a takeover has lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::dump::{JOBS_MAX, NUMBER_MAX, detach, has_valid_size};
use super::{Job, JobOutcome, Queue, State};

/// Precedes the ID of an added job that would otherwise share a generated ID with an unrelated job.
const RENAMED_PREFIX: &[u8] = b"replayed:";

impl Queue {
    /// Applies the changes of jobs between two restored queues. A job that has changed here too stays as it
    /// is, and added jobs are numbered after those of this queue. It ignores the jobs in `except`. The
    /// removal of a job in `cancelled` fails its dependents. Returns `None` if the result has too many jobs.
    #[must_use]
    pub fn merged(
        mut self,
        base: &Self,
        changed: &Self,
        except: &BTreeSet<u64>,
        cancelled: &BTreeSet<u64>,
        now_ms: u64,
    ) -> Option<Self> {
        let shift = self.last_number.saturating_sub(base.last_number);
        let renumber = |number: u64| if number > base.last_number { number + shift } else { number };
        self.last_number = self.last_number.max(changed.last_number.checked_add(shift)?);
        self.lost.add_shifted(&changed.lost, base.last_number, shift);
        let mut numbers = changed.changed_jobs(base);
        numbers.sort_unstable();
        numbers.dedup();
        let added = changed.jobs_from(base.last_number.saturating_add(1)).filter(|_| shift > 0);
        let renamed =
            BTreeMap::from_iter(added.filter_map(|job| {
                Some((job.number, self.renamed(job, renumber(job.number), base, changed)?))
            }));
        let mut merged = Vec::new();
        for number in numbers {
            let (old, new) = (base.job(number), renamed.get(&number).or_else(|| changed.job(number)));
            let applies = match old {
                _ if except.contains(&number) => false,
                Some(old) => self.take_if_unchanged(old, new),
                None => number > base.last_number && new.is_some_and(|job| !self.has_equivalent(job)),
            };
            // The dependents of an added job that is left out must not take it for a completed one. After a
            // shift, its new number was never its ID.
            if !applies && number > base.last_number && self.notes_lost_jobs {
                self.lost.insert(renumber(number), shift > 0 || new.is_some_and(|job| !job.name.is_empty()));
            }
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
                None if let Some(job) = base.job(number).filter(|_| cancelled.contains(&number)) => {
                    self.fail_dependents_of_removed(job)
                }
                // It may have been dropped as a dead-letter job. Then its dependents in `changed` still name
                // it.
                None => {
                    self.release_dead(number, |reader| {
                        reader <= base.last_number
                            && changed.job(reader).is_some_and(|job| !job.after.contains(&number))
                    });
                    if changed.may_have_lost(number) {
                        self.fail_dependents_of_lost(number);
                    } else {
                        self.release_waiting(number, now_ms);
                    }
                }
                Some(State::Ended { how: JobOutcome::Done, .. }) => self.release_dependents(number, now_ms),
                Some(State::Ended { .. }) => self.fail_dependents(number),
                Some(_) => {}
            }
            self.note_follow_up(names[0]);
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

    /// An added job under another name, if its ID would also stand for an unrelated job once it has this
    /// number.
    fn renamed(&self, job: &Job, number: u64, base: &Self, changed: &Self) -> Option<Job> {
        let id = if job.name.is_empty() {
            let new_id = number.to_string().into_bytes();
            (self.has_name(&new_id) || changed.has_name(&new_id)).then(|| job.id())
        } else {
            // The follow-up of a job that both queues had keeps its name.
            self.with_generated_id(&job.name).filter(|own| own.number > base.last_number).map(Job::id)
        }?;
        Some(Job { name: [RENAMED_PREFIX, &id].concat().into(), ..job.clone() }).filter(has_valid_size)
    }

    /// Removes the job that `old` describes, unless it has changed. The runs of a recurring job do not
    /// prevent its end or its replacement.
    fn take_if_unchanged(&mut self, old: &Job, new: Option<&Job>) -> bool {
        let Some(own) = self.job(old.number).filter(|own| own.state != State::Running).cloned() else {
            return false;
        };
        let has_definition = |job: &Job| job.name == old.name && job.has_definition_of(old);
        let is_redefined = !old.schedule.is_empty()
            && own.state == State::Waiting
            && has_definition(&own)
            && !new.is_some_and(has_definition);
        // The replay has repeated the job's transaction under this same condition, so the job must not run
        // again.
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
        let is_dependent = job.state == State::Dependent && job.expires_at_ms == 0;
        if is_dependent && self.notes_lost_jobs {
            let has_completed =
                |number: &u64| self.job(*number).map_or(!self.may_have_lost(*number), Job::is_done);
            job.after = job.after.iter().copied().filter(|number| !has_completed(number)).collect();
        } else if is_dependent {
            job.after = self.open_dependencies(&job);
        }
        if is_dependent && job.after.is_empty() {
            job.state = State::Waiting;
        }

        let is_behind = self.reserved.has_name(&job.name)
            || self.in_line(&job.name).any(|other| other.state != State::Blocked);
        if is_behind && matches!(job.state, State::Waiting | State::Claimed { .. }) {
            (job.state, job.is_cancelled, job.request) = (State::Blocked, false, None);
        }
        self.link(&job);
        let (number, at) = (job.number, self.jobs.position(|other| other.number < job.number));
        self.jobs.insert(at, Arc::new(job));
        if is_dependent && self.notes_lost_jobs {
            self.check_dependencies(number);
        }
    }
}
