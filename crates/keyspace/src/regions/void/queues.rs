//! The net change of the job queues in void changesets.

use std::collections::BTreeMap;

use quorate_data::types::queue::{Queue, QueueUndo, State};

use super::encoded;
use super::writes::VoidWrite;
use crate::lost_writes::{Commands, queues};
use crate::state::keyspace::Keyspace;
use crate::state::timelines::deferred_effects::{ChangedQueue, DbKey};

/// What a queue was before its first void change.
enum Before {
    Missing,
    Undo(Box<QueueUndo>),
    /// Cluster version 7 shows only the number of the first void job.
    FirstJob(u64),
}

/// See the module.
#[derive(Default)]
pub(super) struct VoidQueues {
    changed: BTreeMap<DbKey, (Before, ChangedQueue)>,
    /// The effects are those of a job with CALL that the target has too, and runs itself.
    pub(super) in_inherited_job: bool,
    /// The last effect has added a job, or is that of QJOB.
    pub(super) has_changed_jobs: bool,
    /// A number for each queue whose net change needs writes that may be withheld.
    pub(super) guarded: BTreeMap<DbKey, usize>,
}

impl VoidQueues {
    /// Notes that a job with CALL starts or, with `None`, that it has ended.
    pub(super) fn set_running_job(&mut self, job: Option<(usize, Vec<u8>, u64)>) {
        self.in_inherited_job =
            job.is_some_and(|(db, key, number)| match self.changed.get(&(db, key.into())) {
                None => true,
                Some((Before::FirstJob(first), _)) => number < *first,
                Some((Before::Undo(undo), _)) if undo.settings().is_paused => false,
                Some((_, changed)) => !changed.jobs.contains(&number),
            });
    }

    /// Makes the net change of a queue wait for a write that has changed its jobs depending on a key.
    pub(super) fn note_guarded(&mut self, write: &mut VoidWrite) {
        for at in &write.queues {
            if !write.lines.is_empty() || write.has_read {
                let next = self.guarded.len();
                write.additions.push(*self.guarded.entry(at.clone()).or_insert(next));
            }
        }
        // Only a write with a command can be withheld.
        if write.lines.is_empty() && !write.additions.is_empty() {
            write.lines.push((0, vec![b"PING".to_vec()]));
        }
    }

    pub(super) fn created(&mut self, at: DbKey, queue: &Queue) {
        self.has_changed_jobs = true;
        let mut changed = ChangedQueue::default();
        let jobs = if self.in_inherited_job { &mut changed.derived_jobs } else { &mut changed.jobs };
        jobs.extend(queue.jobs_from(0).map(|job| job.number));
        self.changed.insert(at, (Before::Missing, changed));
    }

    /// Takes the arguments of an effect on a queue: its delta and, from cluster version 8 on, the reverse
    /// one. A third marks QJOB.
    pub(super) fn change(&mut self, at: DbKey, deltas: &[&[u8]]) -> Option<()> {
        let first_job = Queue::first_added_in(deltas.first()?).ok()?;
        let undo = deltas.get(1).and_then(|reverse| QueueUndo::new(reverse).ok());
        let start = || undo.clone().map_or(Before::FirstJob(first_job), |undo| Before::Undo(undo.into()));
        let (before, changed) = self.changed.entry(at).or_insert_with(|| (start(), ChangedQueue::default()));
        match (before, &undo) {
            (Before::FirstJob(first), _) => *first = first_job.min(*first),
            (Before::Undo(earlier), Some(undo)) => earlier.append(undo),
            (before, None) => *before = Before::FirstJob(0),
            (Before::Missing, Some(_)) => {}
        }
        let (undo, redo) = (undo?, QueueUndo::new(deltas[0]).ok()?);
        // The target releases such a job itself.
        let is_released = |number| {
            undo.job(number).zip(redo.job(number)).is_some_and(|(old, new)| {
                matches!(old.state, State::Dependent | State::Blocked)
                    && old.task == new.task
                    && !new.is_finished()
            })
        };
        for (number, is_added) in undo.jobs() {
            self.has_changed_jobs |= is_added || deltas.len() > 2;
            if deltas.len() > 2
                && redo.job(number).is_none()
                && undo.job(number).is_some_and(|job| !job.is_done())
            {
                changed.cancelled.insert(number);
            }
            if self.in_inherited_job {
                changed.derived_jobs.extend(is_added.then_some(number));
            } else if undo.job(number).zip(redo.job(number)).is_some_and(|(old, new)| old.task != new.task) {
                changed.derived_jobs.remove(&number);
                changed.jobs.insert(number);
            } else if !changed.derived_jobs.contains(&number) && !is_released(number) {
                changed.jobs.insert(number);
            }
        }
        Some(())
    }

    /// The writes that repeat the changes. `keyspace` is that of the removed region.
    pub(super) fn finish(self, keyspace: &Keyspace) -> Vec<Commands> {
        let mut commands = Commands::new();
        for ((db, key), (before, changed)) in self.changed {
            let Some(queue) = keyspace.queue(db, &key) else { continue };
            let base = match before {
                Before::Missing => None,
                Before::Undo(undo) => undo.revert(queue).ok(),
                Before::FirstJob(first) => {
                    let settings = (first == 0)
                        .then(|| queues::settings(&key, Queue::default().settings(), queue.settings()));
                    let jobs =
                        queue.jobs_from(first).filter(|job| !job.is_finished() || job.is_dead_letter());
                    let added = jobs.map(|job| queues::add(&key, job, queue, keyspace.time_ms()));
                    commands.extend(
                        settings.into_iter().flatten().chain(added).map(|line| encoded(db, &line.words())),
                    );
                    continue;
                }
            };
            commands.extend(keyspace.queue_commands(
                db,
                &key,
                ChangedQueue { base, is_processed: true, ..changed },
                queue,
            ));
        }
        commands.into_iter().map(|command| vec![command]).collect()
    }
}
