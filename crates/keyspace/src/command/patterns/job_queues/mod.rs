//! Job queues: QADD, QSAGA, QPOP, QSTART, QACK, QCOMPLETE, QMACK, QMCOMPLETE, QPROGRESS, QJOB, QSET, QINFO
//! and QWAIT.
//!
//! QPOP claims a job for a visibility timeout and returns a fencing token, which QACK, EXTEND and RELEASE
//! require. A job that runs out of attempts becomes a dead-letter job: QINFO lists such jobs, and QJOB
//! retries them.

mod batches;
mod claims;
mod dead_letter;
mod dependencies;
mod info;
mod results;
mod sagas;
mod wait;

pub(crate) use batches::{qmack, qmcomplete};
pub(crate) use claims::{qpop, qpop_group, qstart};
pub(crate) use dead_letter::qjob;
pub(crate) use info::qinfo;
pub(crate) use results::{check_result, qcomplete, qprogress};
pub(crate) use sagas::qsaga;
pub(crate) use wait::{has_outcome, qwait, qwait_or_block};

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_data::number::parse_i64;
use quorate_data::size::QUEUE_BYTES;
use quorate_data::types::queue::{
    Job, Queue, QueueTime, Rate, ReleaseMode, Schedule, Settings, TASK_NAME_BYTES_MAX, TRIES_LIMIT_MAX, Task,
};
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::locks::NO_CLAIM;
use crate::command::estimates::SORT_STEPS;
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::state::keyspace::{Expiry, Keyspace};
use crate::state::observers::change_capture::ORIGIN_TRIES;
use crate::state::observers::events::NotifyFlags;

type Outcome = Result<(), CommandError>;

const TEXT_BYTES_MAX: usize = 1 << 20;
const DAY_MS: u64 = 24 * 3600 * 1000;
const YEAR_MS: u64 = 366 * DAY_MS;
const COUNT_MAX: u64 = 1000;
/// The maximum number of jobs that `*` selects. Other commands wait while they are changed.
const ALL_MAX: usize = 10_000;

/// The work of finding the next time of a CRON schedule, which may be years ahead.
const CRON_STEPS: u64 = 5000;

const TOO_LONG: CommandError = CommandError::fixed("ERR a job and its name have at most 1 MiB");
const FULL: CommandError = CommandError::fixed("OVERLOADED the queue has as many jobs as MAXLEN allows");
const NO_SCHEDULE: CommandError = CommandError::fixed(
    "ERR EVERY takes milliseconds, and CRON five fields in UTC that name a time which comes",
);
const NO_EXTENDED_SCHEDULE: CommandError = CommandError::fixed(
    "ERR EVERY takes milliseconds, and CRON five fields, six with seconds first, or a shorthand such as \
     @daily, for a time that occurs",
);
const GENERATED_ID: CommandError = CommandError::fixed(
    "ERR this ID is a UID, or the generated ID of another job in the queue: give it a prefix",
);
const TASK_NAME_TOO_LONG: CommandError = CommandError::fixed("ERR the name of a task has at most 1024 bytes");
const NO_ZONE: CommandError = CommandError::fixed(
    "ERR TZ needs CRON, and takes an IANA time zone such as Europe/Berlin or a POSIX rule such as \
     CET-1CEST,M3.5.0,M10.5.0/3",
);
const NO_PERIOD: CommandError = CommandError::fixed("ERR the period of a rate is at least 1 millisecond");
const NEEDS_ID: CommandError = CommandError::fixed(
    "ERR a job that comes again and again needs an ID: otherwise each QADD adds another one",
);
pub(crate) const TOO_MANY_CALLS: CommandError =
    CommandError::fixed("OVERLOADED this user has as many jobs with CALL as user-jobs-max allows");
const NOT_RETRIED: CommandError =
    CommandError::fixed("NOPERM the job belongs to another user, and this user may not execute its command");
const NOT_MOVED: CommandError = CommandError::fixed(
    "NOPERM the queue has jobs with CALL of another user: moving it needs access to all keys",
);
const ONLY_ALL: CommandError = CommandError::fixed("ERR only a whole queue is paused, and resumed: *");
const NO_QUEUE: CommandError = CommandError::fixed("ERR no such queue");

fn number(text: &[u8], most: u64) -> Result<u64, CommandError> {
    let number = parse_i64(text).ok_or(CommandError::NOT_AN_INTEGER)?;
    let number = u64::try_from(number).ok().filter(|number| *number <= most);
    number
        .ok_or_else(|| CommandError::new(format!("ERR {} is not between 0 and {most}", text.escape_ascii())))
}

fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

impl Keyspace {
    /// The log time, with the grace period during which expired claims are not taken over.
    pub(crate) fn queue_time(&self) -> QueueTime {
        let grace_ms = if is_injected(Bug::JobNotRedelivered) { u64::MAX } else { self.meta.grace_ms };
        QueueTime { ms: self.time_ms(), grace_ms }
    }

    /// Whether a job must not start, because its deadline has passed.
    pub(crate) fn is_job_late(&self, job: &Job) -> bool {
        self.level().checks_job_deadlines && job.is_late(self.time_ms())
    }

    /// Whether `token` holds a claim on a job of `queue` that is still in time.
    pub(crate) fn holds_job(&self, queue: &Queue, token: u64) -> bool {
        let is_late = self.level().checks_job_deadlines && queue.is_late_claim(token, self.time_ms());
        queue.is_valid_token(token) && !is_late
    }
}

/// The queue at a key. Creates it if the key is missing.
fn queue_of<'a>(ctx: &'a mut WriteCtx<'_>, key: &[u8]) -> Result<&'a mut Queue, CommandError> {
    if ctx.get_queue(key)?.is_none() {
        ctx.keyspace.charge_bytes(QUEUE_BYTES, 0);
        let mut queue = Box::<Queue>::default();
        if has_unlimited_tries(ctx, key) {
            queue.set_settings(Settings { tries: ORIGIN_TRIES, ..queue.settings() });
        }
        ctx.set(key, Value::Queue(queue), Expiry::Clear);
    }
    ctx.modify_queue(key)?.ok_or(NO_QUEUE)
}

/// Whether a queue holds the writes of an origin, which are never given up.
fn has_unlimited_tries(ctx: &WriteCtx<'_>, key: &[u8]) -> bool {
    ctx.keyspace.level().protects_origins && ctx.keyspace.queues_for_origin(ctx.db(), key)
}

fn schedule(text: &[u8], level: &Behaviour) -> Result<Schedule, CommandError> {
    let error = if level.identifies_jobs { NO_EXTENDED_SCHEDULE } else { NO_SCHEDULE };
    Schedule::parse_new(text, level).filter(|schedule| !schedule.has_zone()).ok_or(error)
}

/// Makes the cron expression of a job apply in a time zone.
fn set_zone(job: &mut Job, zone: &[u8], now_ms: u64) -> Outcome {
    if job.schedule.is_empty() || zone.iter().any(u8::is_ascii_whitespace) {
        return Err(NO_ZONE);
    }
    job.schedule = [&job.schedule[..], b" ", zone].concat().into();
    let schedule = Schedule::parse(&job.schedule).filter(Schedule::has_zone).ok_or(NO_ZONE)?;
    job.due_ms = schedule.next(now_ms).ok_or(NO_SCHEDULE)?;
    Ok(())
}

/// Parses a rate limit. A count of 0 means no limit.
fn rate(count: &[u8], period: &[u8]) -> Result<Option<Rate>, CommandError> {
    match (number(count, u32::MAX.into())?, number(period, Rate::PERIOD_MS_MAX)?) {
        (0, _) => Ok(None),
        (count, period_ms) => Rate::new(count, period_ms).map(Some).ok_or(NO_PERIOD),
    }
}

/// `QADD key job [CALL] [ID name [REPLACE]] [GROUP name] [PRIORITY s] [WITHIN ms] [AFTER id …]
/// [DELAY ms | EVERY ms | CRON "m h d m w" [TZ zone]] [TASK name] [TRIES n] [BACKOFF ms] [WITHUID]`
pub(crate) fn qadd(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let (caller, now_ms) = (ctx.keyspace.caller, ctx.time_ms());
    let (mut how, mut zone, mut after, mut delayed_to) = (Adding::default(), None, Vec::new(), None);
    let level = ctx.keyspace.level();
    let has_workflows = level.supports_job_workflows;
    let mut schedules = 0;
    let mut job = Job::new(b"", Task { text: ctx.arg(2).into(), ..Task::default() }, now_ms);
    let mut options = ctx.args.get(3..).unwrap_or_default().iter();
    while let Some(option) = options.next() {
        match option {
            option if is(option, "REPLACE") => how.replace = true,
            option if level.identifies_jobs && is(option, "WITHUID") => how.with_uid = true,
            option if is(option, "CALL") => job.task.caller = Some(caller),
            option => {
                let value = *options.next().ok_or(CommandError::SYNTAX)?;
                match option {
                    option if is(option, "ID") && !value.is_empty() => job.name = value.into(),
                    option if is(option, "GROUP") => job.task.group = value.into(),
                    option if is(option, "PRIORITY") => {
                        job.head_start_ms = number(value, DAY_MS / 1000)? * 1000
                    }
                    option if is(option, "WITHIN") => job.within_ms = number(value, YEAR_MS)?,
                    option if has_workflows && is(option, "AFTER") => after.push(value),
                    option if has_workflows && is(option, "TZ") => zone = Some(value),
                    option if is(option, "DELAY") => {
                        job.due_ms = now_ms + number(value, YEAR_MS)?;
                        delayed_to = Some(job.due_ms);
                    }
                    option if is(option, "EVERY") || is(option, "CRON") => {
                        let is_number = value.iter().all(u8::is_ascii_digit);
                        schedules += u64::from(!is_number);
                        reply.set_scanned(schedules * CRON_STEPS);
                        job.due_ms = schedule(value, level)?.next(now_ms).ok_or(NO_SCHEDULE)?;
                        if is_number != is(option, "EVERY") {
                            return Err(NO_SCHEDULE);
                        }
                        (job.schedule, delayed_to) = (value.into(), None);
                    }
                    option if level.identifies_jobs => set_detail(&mut job, option, value)?,
                    _ => return Err(CommandError::SYNTAX),
                }
            }
        }
    }
    if let Some(zone) = zone {
        set_zone(&mut job, zone, now_ms)?;
        job.due_ms = delayed_to.filter(|_| level.identifies_jobs).unwrap_or(job.due_ms);
    }
    let schedule_bytes = if ctx.keyspace.level().owns_jobs { job.schedule.len() } else { 0 };
    if (job.task.text.len() + job.name.len() + job.task.group.len()).max(schedule_bytes) > TEXT_BYTES_MAX {
        return Err(TOO_LONG);
    }
    if !job.schedule.is_empty() && job.name.is_empty() {
        return Err(NEEDS_ID);
    }
    if job.task.caller.is_some() {
        ctx.keyspace.check_new_job(&job.task.text)?;
    }

    let has_failed_jobs = fail_late_duplicates(ctx, key, &job)?;
    let mut outcome = Ok(());
    if !after.is_empty() {
        outcome = dependencies::resolve(ctx.get_queue(key)?, &mut job, how.replace, &after, level);
    }
    match outcome.and_then(|()| add(ctx, key, job, how, reply)) {
        // A returned error would claim that nothing changed.
        Err(error) if has_failed_jobs => {
            reply.error(&error);
            Ok(())
        }
        outcome => outcome,
    }
}

/// Fails the jobs that would make `job` redundant, but will never run because they are late. Returns whether
/// there were any. A recurring job stays: it runs again.
fn fail_late_duplicates(ctx: &mut WriteCtx<'_>, key: &[u8], job: &Job) -> Result<bool, CommandError> {
    let now_ms = ctx.time_ms();
    let late_duplicate = |queue: &Queue| {
        let old = queue.duplicate_of(job)?;
        (old.schedule.is_empty() && old.is_late(now_ms)).then_some(old.number)
    };
    if !ctx.keyspace.level().checks_job_deadlines || ctx.get_queue(key)?.and_then(late_duplicate).is_none() {
        return Ok(false);
    }

    // The step of a cross-shard transaction skips this limit, so a command that it refuses must change
    // nothing and get no step.
    if job.owner().is_some_and(|owner| ctx.keyspace.is_at_job_limit(owner, key)) {
        return Err(TOO_MANY_CALLS);
    }
    let queue = ctx.modify_queue(key)?.ok_or(NO_QUEUE)?;
    while let Some(number) = late_duplicate(queue) {
        queue.fail_late_job(number, now_ms);
    }
    Ok(true)
}

/// Handles TASK, TRIES and BACKOFF of QADD.
fn set_detail(job: &mut Job, option: &[u8], value: &[u8]) -> Outcome {
    if is(option, "TASK") {
        if value.len() > TASK_NAME_BYTES_MAX {
            return Err(TASK_NAME_TOO_LONG);
        }
        job.change_details(|details| details.task_name = value.into());
    } else if is(option, "TRIES") {
        let tries = number(value, TRIES_LIMIT_MAX)?.max(1);
        job.change_details(|details| details.max_tries = Some(tries));
    } else if is(option, "BACKOFF") {
        let ms = number(value, DAY_MS)?;
        job.change_details(|details| details.backoff_ms = Some(ms));
    } else {
        return Err(CommandError::SYNTAX);
    }
    Ok(())
}

/// The options of QADD that are not stored in the job.
#[derive(Clone, Copy, Default)]
struct Adding {
    replace: bool,
    with_uid: bool,
}

fn add(ctx: &mut WriteCtx<'_>, key: &[u8], job: Job, how: Adding, reply: &mut Reply<'_>) -> Outcome {
    let (Adding { replace, with_uid }, level) = (how, ctx.keyspace.level());
    // Check everything before changing anything.
    if level.identifies_jobs && Queue::is_id_of_unrelated_job(ctx.get_queue(key)?, &job.name, ctx.time_ms()) {
        return Err(GENERATED_ID);
    }
    if ctx.get_queue(key)?.is_some_and(|queue| queue.is_full_for(&job)) {
        return Err(FULL);
    }
    if ctx.get_queue(key)?.is_some_and(|queue| queue.clashes_with_step_id(&job.name, job.saga.is_some())) {
        reply.null();
        return Ok(());
    }
    let duplicate = ctx.get_queue(key)?.and_then(|queue| queue.duplicate_of(&job));
    let new_owner =
        job.owner().filter(|owner| duplicate.is_none_or(|old| replace && old.owner() != Some(*owner)));
    let duplicate = duplicate.map(|job| job.number);
    if let Some(owner) = new_owner {
        if ctx.keyspace.is_at_job_limit(owner, key) {
            return Err(TOO_MANY_CALLS);
        }
        *ctx.keyspace.timers.owners.added.entry(owner).or_default() += 1;
    }
    let (name, has_priority, now) = (job.name.clone(), job.head_start_ms > 0, ctx.keyspace.queue_time());
    let queue = queue_of(ctx, key)?;
    let added = queue.push(job, replace).map(|job| job.number);
    // A generated ID keeps reporting the outcome of its first job.
    let needs_uid = level.identifies_jobs && queue.with_generated_id(&name).is_some();
    if has_priority && level.identifies_jobs {
        queue.order_due_jobs(now);
    }
    if added.is_some() {
        ctx.notify(NotifyFlags::GENERIC, "qadd", key);
    }
    match added.or(duplicate.filter(|_| with_uid)) {
        Some(number) if with_uid || needs_uid => reply.bulk(Job::uid(number).as_bytes()),
        Some(number) if name.is_empty() => reply.bulk(number.to_string().as_bytes()),
        Some(_) => reply.bulk(&name),
        None => reply.null(),
    }
    Ok(())
}

/// `QACK key token`
pub(crate) fn qack(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    if end_reservation(ctx, reply) {
        return Ok(());
    }
    let token = valid_token(ctx, key, ctx.arg(2))?.ok_or(NO_CLAIM)?;
    let now_ms = ctx.time_ms();
    if let Some(queue) = ctx.modify_queue(key)? {
        queue.acknowledge(token, now_ms);
    }
    ctx.notify(NotifyFlags::GENERIC, "qack", key);
    reply.int(1);
    Ok(())
}

/// Handles QACK or RELEASE from a worker whose job was dead-lettered or became late while it ran. The reply
/// is NOCLAIM, but the worker has now finished, so the next job of that name may start. Returns false for any
/// other token.
pub(crate) fn end_reservation(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> bool {
    let key = ctx.arg(1);
    let token = parse_i64(ctx.arg(2)).and_then(|token| u64::try_from(token).ok());
    let Some(token) = token else { return false };
    let Some(Value::Queue(queue)) = ctx.peek(key) else { return false };
    let now_ms = ctx.time_ms();
    let is_late = ctx.keyspace.level().checks_job_deadlines && queue.is_late_claim(token, now_ms);
    if !is_late && !queue.reserves_for(token) {
        return false;
    }

    if let Some(Value::Queue(queue)) = ctx.modify(key) {
        if is_late {
            queue.fail_late_claim(token, now_ms);
        }
        queue.end_reservation(token);
    }
    reply.error(&NO_CLAIM);
    true
}

/// Refuses a MOVE that would make the commands of another user run in another database.
pub(crate) fn check_move(ctx: &WriteCtx<'_>, key: &[u8]) -> Outcome {
    match ctx.peek(key) {
        Some(Value::Queue(queue)) if !ctx.keyspace.may_move(queue) => Err(NOT_MOVED),
        _ => Ok(()),
    }
}

/// Parses the token, if it holds a claim on a job of the queue at `key`.
fn valid_token(ctx: &WriteCtx<'_>, key: &[u8], token: &[u8]) -> Result<Option<u64>, CommandError> {
    let token = parse_i64(token).and_then(|token| u64::try_from(token).ok());
    let queue = ctx.get_queue(key)?;
    Ok(token.filter(|token| queue.is_some_and(|queue| ctx.keyspace.holds_job(queue, *token))))
}

/// EXTEND for a job. Returns false if the key is not a queue.
pub(crate) fn extend(ctx: &mut WriteCtx<'_>, ms: u64) -> Result<bool, CommandError> {
    let key = ctx.arg(1);
    if !matches!(ctx.get(key), Some(Value::Queue(_))) {
        return Ok(false);
    }
    let token = valid_token(ctx, key, ctx.arg(2))?.ok_or(NO_CLAIM)?;
    let until_ms = ctx.time_ms() + ms;
    if ms > 0
        && let Some(queue) = ctx.modify_queue(key)?
    {
        queue.extend(token, until_ms);
    }
    Ok(true)
}

/// `RELEASE key token [SILENT|FAIL|FATAL] [DELAY ms] [REASON text] [TRACE text]` for a job. Returns false if
/// the key is not a queue.
pub(crate) fn release(ctx: &mut WriteCtx<'_>) -> Result<bool, CommandError> {
    let key = ctx.arg(1);
    if !matches!(ctx.get(key), Some(Value::Queue(_))) {
        return Ok(false);
    }
    let token = valid_token(ctx, key, ctx.arg(2))?.ok_or(NO_CLAIM)?;
    let (mut how, mut pause_ms, mut reason, mut trace) = (ReleaseMode::Failed, None, &b""[..], &b""[..]);
    let mut options = ctx.args.get(3..).unwrap_or_default().iter();
    while let Some(option) = options.next() {
        match option {
            option if is(option, "SILENT") => how = ReleaseMode::Silent,
            option if is(option, "FAIL") => how = ReleaseMode::Failed,
            option if is(option, "FATAL") => how = ReleaseMode::Fatal,
            option if is(option, "DELAY") => {
                pause_ms = Some(number(options.next().ok_or(CommandError::SYNTAX)?, YEAR_MS)?);
            }
            option if is(option, "REASON") => reason = options.next().ok_or(CommandError::SYNTAX)?,
            option if is(option, "TRACE") && ctx.keyspace.level().identifies_jobs => {
                trace = options.next().ok_or(CommandError::SYNTAX)?
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let (now_ms, reason) = (ctx.time_ms(), &reason[..reason.len().min(1000)]);
    let is_of_origin = ctx.keyspace.queues_for_origin(ctx.db(), key);
    let Some(queue) = ctx.modify_queue(key)? else { return Ok(true) };
    let write =
        queue.job_with_token(token).filter(|_| is_of_origin).map(|job| (job.name.clone(), job.number));
    if how != ReleaseMode::Silent {
        queue.set_trace(token, trace);
    }
    queue.release_claim(token, how, now_ms, pause_ms, reason);

    if let Some((name, number)) = write.filter(|(_, number)| queue.job(*number).is_none_or(Job::is_finished))
    {
        let index = ctx.keyspace.index();
        match how == ReleaseMode::Fatal {
            true => ctx.keyspace.events.cdc.losses.rejected(index, key, &name, number, reason),
            false => ctx.keyspace.events.cdc.losses.discarded(index, key, 1),
        }
    }
    Ok(true)
}

/// `QSET key [TRIES n] [BACKOFF ms] [LIMIT n] [GROUPLIMIT n] [MAXLEN n] [KEEP n] [RETAIN ms] [RATE n ms]
/// [GROUPRATE n ms]`
pub(crate) fn qset(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let mut settings = ctx.get_queue(key)?.map(Queue::settings).unwrap_or_default();
    let has_workflows = ctx.keyspace.level().supports_job_workflows;
    let mut words = ctx.args.get(2..).unwrap_or_default().iter();
    while let Some(option) = words.next() {
        let mut next = || words.next().copied().ok_or(CommandError::SYNTAX);
        let value = next()?;
        match option {
            option if is(option, "TRIES") => settings.tries = number(value, TRIES_LIMIT_MAX)?.max(1),
            option if is(option, "BACKOFF") => settings.backoff_ms = number(value, DAY_MS)?,
            option if is(option, "LIMIT") => settings.limit = number(value, u32::MAX.into())?.max(1),
            option if is(option, "GROUPLIMIT") => {
                settings.group_limit = number(value, u32::MAX.into())?.max(1)
            }
            option if is(option, "MAXLEN") => settings.max_len = number(value, 1_000_000)?,
            option if is(option, "KEEP") => settings.keep = number(value, 1_000_000)?,
            _ if !has_workflows => return Err(CommandError::SYNTAX),
            option if is(option, "RETAIN") => settings.retain_ms = number(value, YEAR_MS)?,
            option if is(option, "RATE") => settings.rate = rate(value, next()?)?,
            option if is(option, "GROUPRATE") => settings.group_rate = rate(value, next()?)?,
            _ => return Err(CommandError::SYNTAX),
        }
    }
    if has_unlimited_tries(ctx, key) {
        settings.tries = ORIGIN_TRIES;
    }
    let queue = queue_of(ctx, key)?;
    reply.set_scanned(queue.groups_affected_by(&settings) as u64 * 2 * SORT_STEPS);
    queue.set_settings(settings);
    reply.ok();
    Ok(())
}
