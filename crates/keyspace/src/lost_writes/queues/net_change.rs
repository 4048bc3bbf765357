//! Writes the net change of a job queue.
//!
//! `RESTORE … MERGE` does that from cluster version 8. Before it, a script replaces a queue that is unchanged
//! at the target, and ordinary commands approximate the merge for any other. Those commands alone serve if
//! the change only adds plain jobs, or is too large for the other ways.

use std::collections::BTreeSet;

use quorate_data::number::parse_i64;
use quorate_data::types::queue::{Job, Queue, State};
use quorate_data::value::Value;
use quorate_script::Sha;

use super::commands::{Line, merge, settings};
use crate::lost_writes::keys::PAYLOAD_BYTES_MAX;
use crate::lost_writes::scripts::{MERGE_UNLESS_SKIPPED, REPLACE_OR_MERGE};
use crate::lost_writes::{Commands, SCRIPT_BYTES_MAX, commands_of};
use crate::psync::translate::KeyWriter;
use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::Journal;
use crate::state::timelines::deferred_effects::{ChangedQueue, DeferredEffects};

/// The most commands that [`REPLACE_OR_MERGE`] is given.
const MERGED_MAX: usize = 10_000;

/// An ordinary command of a net change.
struct QueueCommand {
    line: Line,
    /// The addition that it repeats.
    addition: Option<usize>,
}

/// The net change of a queue, which can be written in three ways.
struct NetChange<'a> {
    changed: &'a ChangedQueue,
    /// The queue before its first change. It is empty if the key was missing.
    base: &'a Queue,
    new: &'a Queue,
    now_ms: u64,
    /// The commands for the settings, and then those for the jobs.
    commands: Vec<QueueCommand>,
    setting_count: usize,
}

impl Keyspace {
    /// The commands that repeat the change of a queue, without a replay of log entries.
    pub(crate) fn queue_commands(
        &self,
        db: usize,
        key: &[u8],
        changed: ChangedQueue,
        new: &Queue,
    ) -> Commands {
        let mut journal = Box::<Journal>::default();
        journal.deferred = Some(DeferredEffects { now_ms: self.time_ms(), ..DeferredEffects::default() });
        self.put_queue(&mut KeyWriter { journal: &mut journal, db, key }, changed, new);
        commands_of(journal.events)
    }

    /// Writes the net change of a queue.
    pub(in crate::lost_writes) fn put_queue(
        &self,
        out: &mut KeyWriter<'_>,
        changed: ChangedQueue,
        new: &Queue,
    ) {
        let empty = Queue::default();
        let base = changed.base.as_ref().unwrap_or(&empty);
        let deferred = out.journal.deferred();
        let is_finished = deferred.is_finished;

        // Later writes must not look these jobs up by their numbers, which may differ at the target.
        if !is_finished {
            let added =
                changed.jobs.union(&changed.derived_jobs).filter(|number| base.job(**number).is_none());
            let named = added.filter_map(|number| new.job(*number)).filter(|job| !job.name.is_empty());
            deferred.written_jobs.extend(named.map(|job| (job.number, job.name.clone())));
        }

        let net = NetChange::new(out.key, &changed, base, new, deferred.now_ms);
        if net.setting_count == 0 && changed.jobs.is_empty() && changed.base.is_some() {
            return;
        }

        // A later merge would not recognize the jobs of QADD, so only the last change may use it.
        let are_commands_exact = is_finished && net.only_adds_plain_jobs(self);
        let is_written = if are_commands_exact {
            false
        } else if self.level().forks_by_timeline {
            net.put_merge(self, out)
        } else {
            net.put_below_version_8(self, out)
        };
        if !is_written {
            net.put_commands(out);
        }
    }

    fn payload_of_queue(&self, queue: Queue) -> Vec<u8> {
        self.payload_of(&Value::Queue(Box::new(queue)))
    }
}

impl<'a> NetChange<'a> {
    fn new(key: &[u8], changed: &'a ChangedQueue, base: &'a Queue, new: &'a Queue, now_ms: u64) -> Self {
        let settings = settings(key, base.settings(), new.settings());
        let setting_count = settings.len();
        let mut commands =
            Vec::from_iter(settings.into_iter().map(|line| QueueCommand { line, addition: None }));

        // A cancellation would fail the dependents.
        for number in changed.jobs.iter().filter(|number| base.dependent_count(**number) == 0) {
            let old = base.job(*number);
            let Some(mut line) = merge(key, old, new.job(*number), new, now_ms) else { continue };
            if line.0[0] == b"QADD" && old.is_none() && changed.replaced.contains(number) {
                line.0.push("REPLACE".into());
            }
            commands.push(QueueCommand { line, addition: changed.additions.get(number).copied() });
        }
        Self { changed, base, new, now_ms, commands, setting_count }
    }

    /// The additions of the jobs that the queue still has.
    fn needed_additions(&self) -> impl Iterator<Item = usize> {
        let remaining = self.changed.additions.iter().filter(|(job, _)| self.new.job(**job).is_some());
        remaining.map(|(_, addition)| *addition)
    }

    /// Whether QADD can repeat the whole change. It cannot name an owner or an absolute time, and a numeric
    /// name may equal an ID that the target has generated.
    fn only_adds_plain_jobs(&self, keyspace: &Keyspace) -> bool {
        let is_plain = |job: &Job| {
            let has_numeric_name = keyspace.level().identifies_jobs && parse_i64(&job.name).is_some();
            job.task.caller.is_none()
                && job.due_ms <= self.now_ms
                && job.after.is_empty()
                && !has_numeric_name
                && job.details().inputs.is_empty()
        };
        let mut jobs = self.changed.jobs.iter().filter_map(|number| self.new.job(*number));
        !self.changed.is_processed && jobs.all(is_plain)
    }

    /// The new queue without the jobs that inherited jobs have added, which the target adds itself.
    fn without_derived_jobs(&self) -> Queue {
        let mut own = self.new.clone();
        for number in &self.changed.derived_jobs {
            own.cancel(*number, self.now_ms);
            // A cancelled job stays until its claim ends.
            if let Some(State::Claimed { token, .. }) = own.job(*number).map(|job| job.state) {
                own.acknowledge(token, self.now_ms);
            }
        }
        own
    }

    /// The base without the inherited jobs that have ended. Their effects are not in the file, so the merge
    /// must not remove them before the target has run them.
    fn without_inherited_jobs(&self) -> Queue {
        let mut old = self.base.clone();
        for number in self.new.changed_jobs(self.base) {
            let has_ended = !self.changed.jobs.contains(&number) && self.new.job(number).is_none();
            if has_ended && self.base.dependent_count(number) == 0 {
                old.cancel(number, self.now_ms);
            }
        }
        old
    }

    /// Writes `RESTORE … MERGE`. Returns false, and writes nothing, if the payloads are too large.
    fn put_merge(&self, keyspace: &Keyspace, out: &mut KeyWriter<'_>) -> bool {
        let mut own = self.without_derived_jobs();
        let mut old = self.without_inherited_jobs();

        // Pairs of an addition that may be skipped and its job.
        let deferred = out.journal.deferred();
        let skipped = deferred.skipped_key();
        let mut optional = Line::of(&[]);
        for (number, addition) in &self.changed.additions {
            if own.job(*number).is_some() && deferred.may_be_skipped(*addition) {
                optional.number(&addition.to_string(), *number);
            }
        }

        remove_unchanged(&mut old, &mut own, self.now_ms);
        let old = keyspace.payload_of_queue(old);
        let own = keyspace.payload_of_queue(own);
        let bytes = old.len() + own.len();
        if bytes > PAYLOAD_BYTES_MAX {
            return false;
        }

        // A queue that resumes before the merge would run jobs whose effects the file has. The command that
        // resumes it is the last of the settings.
        let resumes = self.base.settings().is_paused && !self.new.settings().is_paused;
        let settings = &self.commands[..self.setting_count];
        let (before, after) = settings.split_at(settings.len() - usize::from(resumes));
        debug_assert!(after.iter().all(|it| it.line.words().contains(&&b"RESUME"[..])), "RESUME comes last");
        for command in before {
            out.journal.line(out.db, &command.line.words());
        }

        let cancelled =
            Vec::from_iter(self.changed.cancelled.iter().map(u64::to_string)).join(",").into_bytes();
        out.journal.observe_needs(self.needed_additions());
        if optional.0.is_empty() || bytes > SCRIPT_BYTES_MAX {
            out.line("RESTORE", &[b"0", &own, b"MERGE", &old, b"CANCELLED", &cancelled]);
        } else {
            let head: [&[u8]; 8] =
                [b"EVAL", MERGE_UNLESS_SKIPPED, b"2", out.key, &skipped, &own, &old, &cancelled];
            out.journal.line(out.db, &[&head[..], &optional.words()].concat());
        }

        for command in after {
            out.journal.line(out.db, &command.line.words());
        }
        true
    }

    /// Writes the script that replaces an unchanged queue, and executes the commands on any other. Returns
    /// false, and writes nothing, if they do not fit a script.
    fn put_below_version_8(&self, keyspace: &Keyspace, out: &mut KeyWriter<'_>) -> bool {
        if self.commands.len() > MERGED_MAX {
            return false;
        }
        let old = self.changed.base.clone().map(|base| keyspace.payload_of_queue(base)).unwrap_or_default();
        let new = keyspace.payload_of_queue(self.new.clone());

        let deferred = out.journal.deferred();
        let mut args = Line(vec![Sha::of(&old).to_string().into(), new]);
        let mut has_optional = false;
        for QueueCommand { line, addition } in &self.commands {
            let optional = addition.filter(|addition| deferred.may_be_skipped(*addition));
            has_optional |= optional.is_some();
            args.0.push(line.0.len().to_string().into());
            args.0.push(optional.map(|addition| addition.to_string()).unwrap_or_default().into());
            args.0.extend_from_slice(&line.0);
        }

        // The script also holds the old payload, which it compares.
        if args.0.iter().map(Vec::len).sum::<usize>().max(old.len()) > SCRIPT_BYTES_MAX {
            return false;
        }

        let skipped = deferred.skipped_key();
        let keys: &[&[u8]] = if has_optional { &[b"2", out.key, &skipped] } else { &[b"1", out.key] };
        out.journal.observe_needs(self.needed_additions());
        out.journal.line(out.db, &[&[b"EVAL", REPLACE_OR_MERGE], keys, &args.words()].concat());
        true
    }

    /// Writes the ordinary commands. Each depends on the write that has added its job.
    fn put_commands(&self, out: &mut KeyWriter<'_>) {
        for QueueCommand { line, addition } in &self.commands {
            out.journal.observe_needs(*addition);
            let condition = out.journal.deferred().unless_skipped(addition);
            out.guarded(condition, |out| out.journal.line(out.db, &line.words()));
        }
    }
}

/// Removes the jobs that do not matter for a merge, so that the payloads of a long queue fit a script.
fn remove_unchanged(old: &mut Queue, new: &mut Queue, now_ms: u64) {
    let changed = BTreeSet::from_iter(new.changed_jobs(old));
    let jobs = changed.iter().flat_map(|number| [old.job(*number), new.job(*number)]).flatten();
    let names = BTreeSet::from_iter(jobs.map(|job| &job.name).filter(|name| !name.is_empty()));

    let unrelated = old.jobs_from(0).filter(|job| {
        !changed.contains(&job.number)
            && !names.contains(&job.name)
            && job.saga.is_none()
            && job.details().inputs.is_empty()
            && (job.state == State::Waiting || job.is_finished())
            && old.dependent_count(job.number) + new.dependent_count(job.number) == 0
    });
    for number in Vec::from_iter(unrelated.map(|job| job.number)) {
        old.cancel(number, now_ms);
        new.cancel(number, now_ms);
    }
}
