//! Repeats the net change of a job queue, because the tokens of its claims are not valid at the target.
//!
//! `RESTORE … MERGE` does that from cluster version 8. Before it, a script replaces a queue that is unchanged
//! at the target, and ordinary commands approximate the merge for any other.

use std::collections::BTreeSet;

use quorate_data::number::parse_i64;
use quorate_data::types::queue::{Job, Queue, Schedule, Settings, State, Task};
use quorate_data::value::Value;
use quorate_script::Sha;

use super::guard::Guard;
use super::keys::{KeyChange, PAYLOAD_BYTES_MAX};
use super::{Commands, SCRIPT_BYTES_MAX, commands_of};
use crate::command::Change;
use crate::psync::translate::KeyWriter;
use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::Journal;
use crate::state::timelines::deferred_effects::{ChangedQueue, DeferredEffects};

/// The arguments are the SHA-1 of the old payload, the new payload, and commands. Each command follows the
/// number of its words, and its addition if that may be among the skipped ones in the second key.
pub(super) const REPLACE_OR_MERGE: &[u8] = b"if redis.sha1hex(redis.call('DUMP', KEYS[1]) or '') == ARGV[1] \
     then return redis.call('RESTORE', KEYS[1], 0, ARGV[2], 'REPLACE') end local at, failure = 3 while \
     ARGV[at] do local last = at + ARGV[at] + 1 local reply = ARGV[at + 1] ~= '' and redis.call('SISMEMBER', \
     KEYS[2], ARGV[at + 1]) == 1 or redis.pcall(unpack(ARGV, at + 2, last)) if type(reply) == 'table' and \
     reply.err then failure = reply end at = last + 1 end return failure";
/// The second key has the skipped additions. The arguments are both payloads, the cancelled jobs, and pairs
/// of an addition and its job's number.
pub(super) const MERGE_UNLESS_SKIPPED: &[u8] = b"local jobs = {} for i = 4, #ARGV, 2 do if \
     redis.call('SISMEMBER', KEYS[2], ARGV[i]) == 1 then jobs[#jobs + 1] = ARGV[i + 1] end end return \
     redis.call('RESTORE', KEYS[1], 0, ARGV[1], 'MERGE', ARGV[2], 'CANCELLED', ARGV[3], 'EXCEPT', \
     table.concat(jobs, ','))";
/// The most commands that [`REPLACE_OR_MERGE`] is given.
const MERGED_MAX: usize = 10_000;

/// The words of a command.
pub(crate) struct Line(Vec<Vec<u8>>);

impl Line {
    fn of(words: &[&[u8]]) -> Self {
        Self(words.iter().map(|word| word.to_vec()).collect())
    }

    /// Adds an option unless its value is empty.
    fn option(&mut self, name: &str, value: &[u8]) {
        if !value.is_empty() {
            self.0.extend([name.into(), value.into()]);
        }
    }

    /// Adds an option unless its value is 0.
    fn number(&mut self, name: &str, value: u64) {
        if value > 0 {
            self.option(name, value.to_string().as_bytes());
        }
    }

    fn task(&mut self, keyword: Option<&str>, task: &Task) {
        self.0.extend(keyword.map(Into::into));
        self.0.push(task.text.to_vec());
        self.0.extend(task.caller.map(|_| "CALL".into()));
        self.option("GROUP", &task.group);
    }

    pub(crate) fn words(&self) -> Vec<&[u8]> {
        self.0.iter().map(Vec::as_slice).collect()
    }
}

impl DeferredEffects {
    pub(super) fn queue_changed(&mut self, change: &KeyChange<'_>, command: Change, new: &Queue) {
        let (old, empty) = (change.values().0.and_then(|old| old.as_queue().ok()), Queue::default());
        let numbers = new.changed_jobs(old.unwrap_or(&empty));
        let added = BTreeSet::from_iter(
            numbers.iter().copied().filter(|number| old.is_none_or(|old| old.job(*number).is_none())),
        );
        let additions = Vec::from_iter(added.iter().map(|number| (*number, self.add(change.at.0))));
        let changed = self.queues.entry(change.at.clone()).or_insert_with(|| ChangedQueue {
            base: old.cloned(),
            expiry_ms: change.old.expiry_ms,
            ..ChangedQueue::default()
        });
        changed.is_processed |=
            command != Change::AddJob || numbers.iter().any(|number| !added.contains(number));
        if let (Change::ManageJobs, Some(base), Some(old)) = (command, &changed.base, old) {
            changed.cancelled.extend(numbers.iter().copied().filter(|number| {
                base.job(*number).is_some()
                    && new.job(*number).is_none()
                    && !old.job(*number).is_some_and(Job::is_done)
            }));
        }
        if self.in_inherited_job {
            changed.derived_jobs.extend(added);
        } else {
            changed.additions.extend(additions);
            // The job of a retry does not stand in for one that was replaced or has dependents, or whose ID
            // the target had in use.
            for job in numbers
                .iter()
                .filter(|_| matches!(command, Change::AddJob | Change::AddSaga))
                .filter_map(|number| new.job(*number))
            {
                let was_in_use = !job.name.is_empty()
                    && changed.base.as_ref().is_some_and(|base| !base.resolve_id(&job.name).is_empty());
                changed.replaced.extend(
                    (!added.contains(&job.number) && !job.name.is_empty() && command == Change::AddJob)
                        .then_some(job.number),
                );
                let own = (was_in_use || !added.contains(&job.number)).then_some(&job.number);
                job.after.iter().chain(own).for_each(|number| _ = changed.additions.remove(number));
            }
            changed.jobs.extend(numbers.into_iter().filter(|number| !changed.derived_jobs.contains(number)));
        }
    }
}

impl Keyspace {
    /// Notes that the job with this database, queue and number starts or, with `None`, that it has ended.
    pub(crate) fn set_running_job(&mut self, job: Option<(usize, &[u8], u64)>) {
        let Some(journal) = self.journal().filter(|journal| journal.deferred.is_some()) else { return };
        if let Some((start, condition)) = journal.deferred().job_condition.take() {
            journal.guard(start, Guard::All, &[condition]);
        }
        let (start, deferred) = (journal.mark(), journal.deferred());
        let addition =
            job.and_then(|(db, key, number)| deferred.queues.get(&(db, key.into()))?.additions.get(&number));
        let addition = addition.copied();
        deferred.job_condition = deferred.unless_skipped(&addition).map(|condition| (start, condition));
        deferred.in_inherited_job = job.is_some_and(|(db, key, number)| {
            deferred.queues.get(&(db, key.into())).is_none_or(|changed| {
                !changed.jobs.contains(&number)
                    && changed.base.as_ref().is_none_or(|base| !base.settings().is_paused)
            })
        });
        journal.observe_needs(addition);
    }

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

    pub(super) fn put_queue(&self, out: &mut KeyWriter<'_>, changed: ChangedQueue, new: &Queue) {
        let (empty, now_ms) = (Queue::default(), out.journal.deferred().now_ms);
        let base = changed.base.as_ref().unwrap_or(&empty);
        if !out.journal.deferred().is_finished {
            let added =
                changed.jobs.union(&changed.derived_jobs).filter(|number| base.job(**number).is_none());
            let named = added.filter_map(|number| new.job(*number)).filter(|job| !job.name.is_empty());
            out.journal.deferred().written_jobs.extend(named.map(|job| (job.number, job.name.clone())));
        }
        let mut lines = settings(out.key, base.settings(), new.settings());
        if lines.is_empty() && changed.jobs.is_empty() && changed.base.is_some() {
            return;
        }
        let setting_count = lines.len();
        // For each line, the addition that it repeats.
        let mut additions = vec![None; setting_count];
        // A cancellation would fail the dependents.
        for number in changed.jobs.iter().filter(|number| base.dependent_count(**number) == 0) {
            let mut line = merge(out.key, base.job(*number), new.job(*number), new, now_ms);
            if let Some(line) = line.as_mut().filter(|line| {
                line.0[0] == b"QADD" && base.job(*number).is_none() && changed.replaced.contains(number)
            }) {
                line.0.push("REPLACE".into());
            }
            lines.extend(line);
            additions.resize(lines.len(), changed.additions.get(number));
        }
        // QADD cannot name an owner or an absolute time. A later merge would not recognize its jobs. A
        // numeric name may equal an ID that the target has generated.
        let is_plain = |job: &Job| {
            job.task.caller.is_none()
                && job.due_ms <= now_ms
                && job.after.is_empty()
                && !(self.level().identifies_jobs && parse_i64(&job.name).is_some())
                && job.details().inputs.is_empty()
        };
        let is_exact = out.journal.deferred().is_finished
            && !changed.is_processed
            && changed.jobs.iter().filter_map(|number| new.job(*number)).all(is_plain);
        let needed = changed
            .additions
            .iter()
            .filter(|(job, _)| new.job(**job).is_some())
            .map(|(_, addition)| *addition);
        let payload = |queue: Queue| self.payload_of(&Value::Queue(Box::new(queue)));
        if !is_exact && self.level().forks_by_timeline {
            let mut own = new.clone();
            for number in &changed.derived_jobs {
                own.cancel(*number, now_ms);
                // A cancelled job stays until its claim ends.
                if let Some(State::Claimed { token, .. }) = own.job(*number).map(|job| job.state) {
                    own.acknowledge(token, now_ms);
                }
            }
            // The effects of an inherited job are not in the file, so the merge must not remove it before the
            // target has run it.
            let mut old = base.clone();
            for number in new.changed_jobs(base).into_iter().filter(|number| !changed.jobs.contains(number)) {
                if new.job(number).is_none() && base.dependent_count(number) == 0 {
                    old.cancel(number, now_ms);
                }
            }
            let deferred = out.journal.deferred();
            let mut optional = Line::of(&[]);
            for (number, addition) in &changed.additions {
                if own.job(*number).is_some() && deferred.may_be_skipped(*addition) {
                    optional.number(&addition.to_string(), *number);
                }
            }
            let skipped = deferred.skipped_key();
            remove_unchanged(&mut old, &mut own, now_ms);
            let (old, own) = (payload(old), payload(own));
            if old.len() + own.len() <= PAYLOAD_BYTES_MAX {
                // A queue that resumes before the merge would run jobs whose effects the file has.
                let resumes = base.settings().is_paused && !new.settings().is_paused;
                let (before, after) = lines[..setting_count].split_at(setting_count - usize::from(resumes));
                before.iter().for_each(|line| out.journal.line(out.db, &line.words()));
                let cancelled =
                    Vec::from_iter(changed.cancelled.iter().map(u64::to_string)).join(",").into_bytes();
                out.journal.observe_needs(needed);
                if optional.0.is_empty() || old.len() + own.len() > SCRIPT_BYTES_MAX {
                    out.line("RESTORE", &[b"0", &own, b"MERGE", &old, b"CANCELLED", &cancelled]);
                } else {
                    let head: [&[u8]; 8] =
                        [b"EVAL", MERGE_UNLESS_SKIPPED, b"2", out.key, &skipped, &own, &old, &cancelled];
                    out.journal.line(out.db, &[&head[..], &optional.words()].concat());
                }
                return after.iter().for_each(|line| out.journal.line(out.db, &line.words()));
            }
        } else if !is_exact && lines.len() <= MERGED_MAX {
            let old = changed.base.map(payload).unwrap_or_default();
            let mut args = Line(vec![Sha::of(&old).to_string().into(), payload(new.clone())]);
            let (deferred, mut has_optional) = (out.journal.deferred(), false);
            for (line, addition) in lines.iter().zip(&additions) {
                let optional = addition.filter(|addition| deferred.may_be_skipped(**addition));
                has_optional |= optional.is_some();
                args.0.extend(
                    [line.0.len().to_string(), optional.map(usize::to_string).unwrap_or_default()]
                        .map(Into::into),
                );
                args.0.extend_from_slice(&line.0);
            }
            if args.0.iter().map(Vec::len).sum::<usize>().max(old.len()) <= SCRIPT_BYTES_MAX {
                let skipped = deferred.skipped_key();
                let keys: &[&[u8]] = if has_optional { &[b"2", out.key, &skipped] } else { &[b"1", out.key] };
                out.journal.observe_needs(needed);
                return out
                    .journal
                    .line(out.db, &[&[b"EVAL", REPLACE_OR_MERGE], keys, &args.words()].concat());
            }
        }
        for (line, addition) in lines.iter().zip(additions) {
            out.journal.observe_needs(addition.copied());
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

/// The commands for the settings that differ.
pub(crate) fn settings(key: &[u8], old: Settings, new: Settings) -> Vec<Line> {
    let options = |settings: Settings| {
        let Settings {
            tries,
            backoff_ms,
            limit,
            group_limit,
            max_len,
            keep,
            retain_ms,
            rate,
            group_rate,
            is_paused: _,
        } = settings;
        let [rate, group_rate] =
            [rate, group_rate].map(|rate| rate.map_or_else(|| "0 0".to_owned(), |rate| rate.to_string()));
        format!(
            "TRIES {tries},BACKOFF {backoff_ms},LIMIT {limit},GROUPLIMIT {group_limit},MAXLEN {max_len},KEEP \
             {keep},RETAIN {retain_ms},RATE {rate},GROUPRATE {group_rate}"
        )
    };
    let (before, after, mut lines) = (options(old), options(new), Vec::new());
    for (_, option) in before.split(',').zip(after.split(',')).filter(|(before, after)| before != after) {
        let mut line = Line::of(&[b"QSET", key]);
        line.0.extend(option.split(' ').map(Into::into));
        lines.push(line);
    }
    if old.is_paused != new.is_paused {
        lines.push(Line::of(&[b"QJOB", if new.is_paused { b"PAUSE" } else { b"RESUME" }, key, b"*"]));
    }
    lines
}

/// The command that changes one job in a queue that has had other changes too.
fn merge(key: &[u8], old: Option<&Job>, new: Option<&Job>, queue: &Queue, now_ms: u64) -> Option<Line> {
    let qjob = |verb: &[u8], job: &Job| Some(Line::of(&[b"QJOB", verb, key, &job.id()]));
    match (old, new.filter(|job| !job.is_finished())) {
        // The target continues it, and a cancellation would compensate its steps.
        (Some(old), _) if old.saga.is_some() => None,
        (Some(old), None) if old.is_finished() || new.is_some_and(Job::is_dead_letter) => None,
        // A newer job may have the same name.
        (Some(old), None) if !old.name.is_empty() && old.schedule.is_empty() => None,
        (Some(old), None) => qjob(b"CANCEL", old),
        (Some(old), Some(_)) if old.is_dead_letter() => qjob(b"RETRY", old),
        (Some(old), Some(new)) if new.is_cancelled => qjob(b"CANCEL", old),
        (Some(old), Some(new)) => (!old.has_definition_of(new)).then(|| {
            let mut line = add(key, new, queue, now_ms);
            line.0.push("REPLACE".into());
            line
        }),
        // A dead-letter job gets new attempts, so that it is not lost.
        (None, unfinished) => {
            unfinished.or(new.filter(|job| job.is_dead_letter())).map(|job| add(key, job, queue, now_ms))
        }
    }
}

/// The command that adds a job, or the remaining steps of a saga.
pub(crate) fn add(key: &[u8], job: &Job, queue: &Queue, now_ms: u64) -> Line {
    if let Some(saga) = &job.saga {
        let mut line = Line::of(&[b"QSAGA", key, &job.name]);
        if saga.is_compensating {
            let left = saga.steps[..=saga.at].iter().rev().filter_map(|step| step.compensation.as_ref());
            left.for_each(|task| line.task(Some("STEP"), task));
            return line;
        }
        for step in &saga.steps[saga.at..] {
            line.task(Some("STEP"), &step.task);
            line.number("WITHIN", step.within_ms);
            step.compensation.iter().for_each(|task| line.task(Some("UNDO"), task));
        }
        return line;
    }
    let mut line = Line::of(&[b"QADD", key]);
    line.task(None, &job.task);
    line.option("ID", &job.name);
    line.number("PRIORITY", job.head_start_ms / 1000);
    line.number("WITHIN", job.within_ms);
    let details = job.details();
    line.option("TASK", &details.task_name);
    line.number("TRIES", details.max_tries.unwrap_or(0));
    details.backoff_ms.iter().for_each(|ms| line.option("BACKOFF", ms.to_string().as_bytes()));
    for other in job.after.iter().filter_map(|number| queue.job(*number)) {
        line.option(
            "AFTER",
            &if other.name.is_empty() { other.number.to_string().into_bytes() } else { other.name.to_vec() },
        );
    }
    let fields =
        Vec::from_iter(job.schedule.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty()));
    let has_zone = Schedule::parse(&job.schedule).is_some_and(|schedule| schedule.has_zone());
    match fields.split_at(fields.len() - usize::from(has_zone)) {
        ([], _) => line.number("DELAY", job.due_ms.saturating_sub(now_ms)),
        ([period], _) if !period.starts_with(b"@") => line.option("EVERY", period),
        (cron, zone) => {
            line.option("CRON", &cron.join(&b' '));
            line.option("TZ", &zone.concat());
        }
    }
    line
}
