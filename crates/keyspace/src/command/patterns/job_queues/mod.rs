//! Job queues: QADD, QSAGA, QPOP, QACK, QCOMPLETE, QMACK, QMCOMPLETE, QPROGRESS, QJOB, QSET and QINFO.
//!
//! QPOP claims a job for a visibility timeout and returns a fencing token, which QACK, EXTEND and RELEASE require. A job that runs out of
//! attempts becomes a dead-letter job: QINFO lists such jobs, and QJOB retries them.

mod batches;
mod dead_letter;
mod dependencies;
mod info;
mod results;
mod sagas;

pub(crate) use batches::{qmack, qmcomplete};
pub(crate) use dead_letter::qjob;
pub(crate) use info::qinfo;
pub(crate) use results::{check_result, qcomplete, qprogress};
pub(crate) use sagas::qsaga;

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_data::types::queue::{Job, Queue, QueueTime, Rate, ReleaseMode, Schedule, State, Task};
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::locks::{NO_CLAIM, parse_duration};
use crate::command::invoke::context::WriteCtx;
use crate::command::is_once;
use crate::command::reply::Reply;
use crate::command::types::blocking::parse_timeout_ms;
use crate::state::blocked_clients::{BlockRequest, BlockedOn};
use crate::state::events::NotifyFlags;
use crate::state::keyspace::{Expiry, Keyspace};

type Outcome = Result<(), CommandError>;

const TEXT_BYTES_MAX: usize = 1 << 20;
const DAY_MS: u64 = 24 * 3600 * 1000;
const YEAR_MS: u64 = 366 * DAY_MS;
const COUNT_MAX: u64 = 1000;
/// The maximum number of jobs that `*` selects. Other commands wait while they are changed.
const ALL_MAX: usize = 10_000;

const TOO_LONG: CommandError = CommandError::fixed("ERR a job and its name have at most 1 MiB");
const FULL: CommandError = CommandError::fixed("OVERLOADED the queue has as many jobs as MAXLEN allows");
const NO_SCHEDULE: CommandError = CommandError::fixed(
    "ERR EVERY takes milliseconds, and CRON five fields in UTC that name a time which comes",
);
const NO_ZONE: CommandError = CommandError::fixed(
    "ERR TZ needs CRON, and takes an IANA time zone such as Europe/Berlin or a POSIX rule such as CET-1CEST,M3.5.0,M10.5.0/3",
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
}

/// The queue at a key. Creates it if the key is missing.
fn queue_of<'a>(ctx: &'a mut WriteCtx<'_>, key: &[u8]) -> Result<&'a mut Queue, CommandError> {
    if ctx.get_queue(key)?.is_none() {
        ctx.set(key, Value::Queue(Box::default()), Expiry::Clear);
    }
    ctx.modify_queue(key)?.ok_or(NO_QUEUE)
}

fn schedule(text: &[u8]) -> Result<Schedule, CommandError> {
    Schedule::parse(text).filter(|schedule| !schedule.has_zone()).ok_or(NO_SCHEDULE)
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
/// [DELAY ms | EVERY ms | CRON "m h d m w" [TZ zone]]`
pub(crate) fn qadd(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let (caller, now_ms) = (ctx.keyspace.caller, ctx.time_ms());
    let (mut replace, mut zone, mut after) = (false, None, Vec::new());
    let has_workflows = ctx.keyspace.level().supports_job_workflows;
    let mut job = Job::new(b"", Task { text: ctx.arg(2).into(), ..Task::default() }, now_ms);
    let mut options = ctx.args.get(3..).unwrap_or_default().iter();
    while let Some(option) = options.next() {
        match option {
            option if is(option, "REPLACE") => replace = true,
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
                    option if is(option, "DELAY") => job.due_ms = now_ms + number(value, YEAR_MS)?,
                    option if is(option, "EVERY") || is(option, "CRON") => {
                        let is_number = value.iter().all(u8::is_ascii_digit);
                        job.due_ms = schedule(value)?.next(now_ms).ok_or(NO_SCHEDULE)?;
                        if is_number != is(option, "EVERY") {
                            return Err(NO_SCHEDULE);
                        }
                        job.schedule = value.into();
                    }
                    _ => return Err(CommandError::SYNTAX),
                }
            }
        }
    }
    if let Some(zone) = zone {
        set_zone(&mut job, zone, now_ms)?;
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
    if !after.is_empty() {
        job.after = dependencies::resolve(ctx.get_queue(key)?, &job, replace, &after)?;
    }
    add(ctx, key, job, replace, reply)
}

fn add(ctx: &mut WriteCtx<'_>, key: &[u8], job: Job, replace: bool, reply: &mut Reply<'_>) -> Outcome {
    // Check everything before changing anything.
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
    if let Some(owner) = new_owner {
        if ctx.keyspace.is_at_job_limit(owner, key) {
            return Err(TOO_MANY_CALLS);
        }
        *ctx.keyspace.timers.owners.added.entry(owner).or_default() += 1;
    }
    let name = job.name.clone();
    let added = queue_of(ctx, key)?.push(job, replace).map(|job| job.number);
    match added {
        Some(number) => {
            ctx.notify(NotifyFlags::GENERIC, "qadd", key);
            reply.bulk(
                if name.is_empty() { number.to_string().into_bytes() } else { name.into_vec() }.as_slice(),
            );
        }
        None => reply.null(),
    }
    Ok(())
}

/// The GROUP of a blocked QPOP.
pub(crate) fn qpop_group(args: &[Box<[u8]>]) -> Option<&[u8]> {
    // The QPOP may be wrapped in ONCE.
    let options = if is_once(args.first()?) { 6 } else { 3 };
    let (pairs, _) = args.get(options..)?.as_chunks::<2>();
    pairs.iter().find(|[option, _]| is(option, "GROUP")).map(|[_, group]| &**group)
}

/// `QPOP key ms [GROUP name] [COUNT n] [BLOCK ms]`
pub(crate) fn qpop(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let ms = parse_duration(ctx.arg(2), 1)?;
    let (mut count, mut block_ms, mut group) = (1, None, None);
    let (pairs, rest) = ctx.args.get(3..).unwrap_or_default().as_chunks::<2>();
    for [option, value] in pairs {
        match option {
            option if is(option, "COUNT") => count = number(value, COUNT_MAX)?.max(1) as usize,
            option if is(option, "GROUP") => group = Some(*value),
            option if is(option, "BLOCK") => block_ms = Some(parse_timeout_ms(value)?),
            _ => return Err(CommandError::SYNTAX),
        }
    }
    if !rest.is_empty() {
        return Err(CommandError::SYNTAX);
    }
    let now = ctx.keyspace.queue_time();
    let available = ctx.get_queue(key)?.map_or(0, |queue| queue.available(group, now));
    let tokens: Vec<u64> = (0..count.min(available)).map(|_| ctx.keyspace.next_fencing_token()).collect();
    let mut taken = Vec::new();
    if available > 0
        && let Some(queue) = ctx.modify_queue(key)?
    {
        let mut tokens = tokens.into_iter();
        taken =
            queue.claim(group, now, ms, count.min(available), || tokens.next().expect("one token per job"));
    }
    if taken.is_empty() {
        let wait = block_ms.map(|timeout_ms| BlockRequest {
            kind: BlockedOn::Job,
            keys: 1..2,
            timeout_ms,
            args: None,
            claim: None,
        });
        let may_wait = ctx.may_block();
        let Some(wait) = wait.filter(|_| may_wait) else {
            reply.null_array();
            return Ok(());
        };
        let outcome = ctx.block(wait);
        // Some jobs may have been dead-lettered, and an error would claim that nothing changed.
        if available > 0 && outcome.is_err() {
            reply.null_array();
            return Ok(());
        }
        return outcome;
    }
    ctx.notify(NotifyFlags::GENERIC, "qpop", key);
    reply.array(taken.len());
    for job in &taken {
        let State::Claimed { token, .. } = job.state else { unreachable!("the job was just claimed") };
        reply.array(5);
        reply.int(token as i64);
        reply.bulk(&job.id());
        reply.bulk(&job.task.text);
        reply.int(job.tries.into());
        reply.int(job.due_ms as i64);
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

/// Handles QACK or RELEASE from a worker whose job was dead-lettered while it ran. The reply is NOCLAIM, but the worker has now finished,
/// so the next job of that name may start. Returns false for any other token.
pub(crate) fn end_reservation(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> bool {
    let key = ctx.arg(1);
    let token = parse_i64(ctx.arg(2)).and_then(|token| u64::try_from(token).ok());
    let is_reserved =
        |token: &u64| matches!(ctx.peek(key), Some(Value::Queue(queue)) if queue.reserves_for(*token));
    let Some(token) = token.filter(is_reserved) else { return false };
    if let Some(Value::Queue(queue)) = ctx.modify(key) {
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
    Ok(token.filter(|token| queue.is_some_and(|queue| queue.is_valid_token(*token))))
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

/// `RELEASE key token [SILENT|FAIL|FATAL] [DELAY ms] [REASON text]` for a job. Returns false if the key is not a queue.
pub(crate) fn release(ctx: &mut WriteCtx<'_>) -> Result<bool, CommandError> {
    let key = ctx.arg(1);
    if !matches!(ctx.get(key), Some(Value::Queue(_))) {
        return Ok(false);
    }
    let token = valid_token(ctx, key, ctx.arg(2))?.ok_or(NO_CLAIM)?;
    let (mut how, mut pause_ms, mut reason) = (ReleaseMode::Failed, None, &b""[..]);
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
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let now_ms = ctx.time_ms();
    if let Some(queue) = ctx.modify_queue(key)? {
        queue.release_claim(token, how, now_ms, pause_ms, &reason[..reason.len().min(1000)]);
    }
    Ok(true)
}

/// `QSET key [TRIES n] [BACKOFF ms] [LIMIT n] [GROUPLIMIT n] [MAXLEN n] [KEEP n] [RETAIN ms] [RATE n ms] [GROUPRATE n ms]`
pub(crate) fn qset(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let mut settings = ctx.get_queue(key)?.map(Queue::settings).unwrap_or_default();
    let has_workflows = ctx.keyspace.level().supports_job_workflows;
    let mut words = ctx.args.get(2..).unwrap_or_default().iter();
    while let Some(option) = words.next() {
        let mut next = || words.next().copied().ok_or(CommandError::SYNTAX);
        let value = next()?;
        match option {
            option if is(option, "TRIES") => settings.tries = number(value, 1_000_000)?.max(1),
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
    queue_of(ctx, key)?.set_settings(settings);
    reply.ok();
    Ok(())
}
