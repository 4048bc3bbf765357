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
    /// The reverse of all its void changes.
    Undo(Box<QueueUndo>),
    /// Cluster version 7 shows only the number of the first void job.
    FirstJob(u64),
}

/// The queues that void effects have changed, whose net changes end the file.
#[derive(Default)]
pub(super) struct VoidQueues {
    changed: BTreeMap<DbKey, (Before, ChangedQueue)>,
    /// The effects are those of a job with CALL that the target has too, and runs itself.
    pub(super) in_inherited_job: bool,
    /// The last effect has added a job, or is that of QJOB.
    pub(super) has_changed_jobs: bool,
    /// The last effect has finished a claimed job.
    pub(super) has_finished_jobs: bool,
    /// A number for each queue whose net change needs writes that may be withheld.
    pub(super) guarded: BTreeMap<DbKey, usize>,
}

impl VoidQueues {
    /// Notes that a job with CALL starts or, with `None`, that it has ended.
    pub(super) fn set_running_job(&mut self, job: Option<(usize, Vec<u8>, u64)>) {
        self.in_inherited_job =
            job.is_some_and(|(db, key, number)| self.is_inherited(&(db, key.into()), number));
    }

    /// Whether the target has a job too, and runs it itself.
    fn is_inherited(&self, queue: &DbKey, number: u64) -> bool {
        match self.changed.get(queue) {
            None => true,
            Some((Before::FirstJob(first), _)) => number < *first,
            // The queue is still paused at the target.
            Some((Before::Undo(undo), _)) if undo.settings().is_paused => false,
            Some((_, changed)) => !changed.jobs.contains(&number),
        }
    }

    /// Makes the net change of a queue wait for a write that has changed its jobs depending on a key.
    pub(super) fn note_guarded(&mut self, write: &mut VoidWrite) {
        // A write that has only changed queues, without a read or an acknowledgement, is not withheld.
        if write.lines.is_empty() && !write.has_read && write.acknowledged.is_empty() {
            return;
        }
        for at in &write.queues {
            let next = self.guarded.len();
            write.additions.push(*self.guarded.entry(at.clone()).or_insert(next));
        }

        // Only a write with a command can be withheld.
        if write.lines.is_empty() && !write.additions.is_empty() {
            write.lines.push((0, vec![b"PING".to_vec()]));
        }
    }

    /// Notes a queue that an effect has written as a whole.
    pub(super) fn created(&mut self, at: DbKey, queue: &Queue) {
        self.has_changed_jobs = true;
        let mut changed = ChangedQueue::default();
        let jobs = if self.in_inherited_job { &mut changed.derived_jobs } else { &mut changed.jobs };
        jobs.extend(queue.jobs_from(0).map(|job| job.number));
        self.changed.insert(at, (Before::Missing, changed));
    }

    /// Takes the arguments of an effect on a queue: its delta and, from cluster version 8 on, the reverse
    /// one. A third marks QJOB.
    pub(super) fn change(&mut self, at: DbKey, args: &[&[u8]]) -> Option<()> {
        let (delta, further) = args.split_first()?;
        let first_job = Queue::first_added_in(delta).ok()?;
        let undo = further.first().and_then(|reverse| QueueUndo::new(reverse).ok());
        let is_qjob = further.len() > 1;

        let start = || undo.clone().map_or(Before::FirstJob(first_job), |undo| Before::Undo(undo.into()));
        let (before, changed) = self.changed.entry(at).or_insert_with(|| (start(), ChangedQueue::default()));
        match (before, &undo) {
            (Before::FirstJob(first), _) => *first = first_job.min(*first),
            (Before::Undo(earlier), Some(undo)) => earlier.append(undo),
            // Without this reverse delta the base is unknown, so all jobs count as added.
            (before, None) => *before = Before::FirstJob(0),
            (Before::Missing, Some(_)) => {}
        }

        let undo = undo?;
        let redo = QueueUndo::new(delta).ok()?;
        for (number, is_added) in undo.jobs() {
            let old = undo.job(number);
            let new = redo.job(number);
            self.has_changed_jobs |= is_added || is_qjob;

            let was_claimed = old.as_ref().is_some_and(|job| matches!(job.state, State::Claimed { .. }));
            self.has_finished_jobs |= was_claimed && new.as_ref().is_none_or(|job| job.is_finished());

            // In the net change, a cancelled job looks like a completed one.
            if is_qjob && new.is_none() && old.as_ref().is_some_and(|job| !job.is_done()) {
                changed.cancelled.insert(number);
            }

            let both = old.as_ref().zip(new.as_ref());
            let is_replaced = both.is_some_and(|(old, new)| old.task != new.task);
            // The target releases such a job itself.
            let is_released = both.is_some_and(|(old, new)| {
                matches!(old.state, State::Dependent | State::Blocked) && !new.is_finished()
            });
            if self.in_inherited_job {
                if is_added {
                    changed.derived_jobs.insert(number);
                }
            } else if is_replaced {
                changed.derived_jobs.remove(&number);
                changed.jobs.insert(number);
            } else if !changed.derived_jobs.contains(&number) && !is_released {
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
                    let lines = lines_at_version_7(&key, queue, first, keyspace.time_ms());
                    commands.extend(lines.iter().map(|line| encoded(db, &line.words())));
                    continue;
                }
            };
            let changed = ChangedQueue { base, is_processed: true, ..changed };
            commands.extend(keyspace.queue_commands(db, &key, changed, queue));
        }
        commands.into_iter().map(|command| vec![command]).collect()
    }
}

/// The commands for a queue whose base is unknown. They add its open jobs from the number `first` on, and
/// repeat its settings only if all its jobs are void.
fn lines_at_version_7(key: &[u8], queue: &Queue, first: u64, now_ms: u64) -> Vec<queues::Line> {
    let mut lines = Vec::new();
    if first == 0 {
        lines = queues::settings(key, Queue::default().settings(), queue.settings());
    }

    let open = queue.jobs_from(first).filter(|job| !job.is_finished() || job.is_dead_letter());
    lines.extend(open.map(|job| queues::add(key, job, queue, now_ms)));
    lines
}
