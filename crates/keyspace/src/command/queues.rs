//! Work queues: QADD, QSAGA, QPOP, QACK, QJOB, QSET, QINFO. EXTEND and RELEASE take the tokens of jobs, too.

mod info;
mod sagas;

pub(super) use info::qinfo;
pub(super) use sagas::qsaga;

use quorate_data::{
    error::CommandError,
    number::parse_i64,
    types::queue::{End, Job, Now, Queue, Return, Schedule, Settings, State, Task},
    value::Value,
};

use quorate_planted::{Bug, is_planted};

use crate::{
    command::{
        context::WriteCtx,
        locks::{NO_CLAIM, duration},
        reply::Reply,
        waiting::milliseconds,
    },
    state::{
        keyspace::{Expiry, Keyspace},
        news::Events,
        waiters::{Wait, WaitsFor},
    },
};

type Outcome = Result<(), CommandError>;

const TEXT_BYTES_MAX: usize = 1 << 20;
const DAY_MS: u64 = 24 * 3600 * 1000;
const YEAR_MS: u64 = 366 * DAY_MS;
const COUNT_MAX: u64 = 1000;
/// Jobs that `*` stands for: others wait while they are changed.
const ALL_MAX: usize = 10_000;

const TOO_LONG: CommandError = CommandError::fixed("ERR a job and its name have at most 1 MiB");
const FULL: CommandError = CommandError::fixed("OVERLOADED the queue has as many jobs as MAXLEN allows");
const NO_SCHEDULE: CommandError = CommandError::fixed(
    "ERR EVERY takes milliseconds, and CRON five fields in UTC that name a time which comes",
);
const NAMELESS: CommandError = CommandError::fixed(
    "ERR a job that comes again and again needs an ID: otherwise each QADD adds another one",
);
pub(super) const TOO_MANY_CALLS: CommandError =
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
    /// What time it is for queues.
    pub(crate) fn queue_time(&self) -> Now {
        let grace_ms = if is_planted(Bug::JobGoneWithItsWorker) { u64::MAX } else { self.meta.grace_ms };
        Now { ms: self.time_ms(), grace_ms }
    }
}

/// The queue that a key holds, which is made if it holds nothing.
fn queue_of<'a>(ctx: &'a mut WriteCtx<'_>, key: &[u8]) -> Result<&'a mut Queue, CommandError> {
    if ctx.get_queue(key)?.is_none() {
        ctx.set(key, Value::Queue(Box::default()), Expiry::Clear);
    }
    ctx.modify_queue(key)?.ok_or(NO_QUEUE)
}

fn schedule(text: &[u8]) -> Result<Schedule, CommandError> {
    Schedule::parse(text).ok_or(NO_SCHEDULE)
}

/// `QADD key job [CALL] [ID name [REPLACE]] [GROUP name] [PRIORITY s] [WITHIN ms] [DELAY ms | EVERY ms | CRON "m h d m w"]`
pub(super) fn qadd(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let (caller, now_ms) = (ctx.keyspace.caller, ctx.time_ms());
    let mut replace = false;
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
    let schedule_bytes = if ctx.keyspace.level().owns_jobs { job.schedule.len() } else { 0 };
    if (job.task.text.len() + job.name.len() + job.task.group.len()).max(schedule_bytes) > TEXT_BYTES_MAX {
        return Err(TOO_LONG);
    }
    if !job.schedule.is_empty() && job.name.is_empty() {
        return Err(NAMELESS);
    }
    if job.task.caller.is_some() {
        ctx.keyspace.check_new_job(&job.task.text)?;
    }
    add(ctx, key, job, replace, reply)
}

fn add(ctx: &mut WriteCtx<'_>, key: &[u8], job: Job, replace: bool, reply: &mut Reply<'_>) -> Outcome {
    // Judged before anything is changed.
    if ctx.get_queue(key)?.is_some_and(|queue| queue.is_full_for(&job)) {
        return Err(FULL);
    }
    if ctx.get_queue(key)?.is_some_and(|queue| queue.clashes(&job.name, job.saga.is_some())) {
        reply.null();
        return Ok(());
    }
    let duplicate = ctx.get_queue(key)?.and_then(|queue| queue.duplicate_of(&job));
    let new_owner =
        job.owner().filter(|owner| duplicate.is_none_or(|old| replace && old.owner() != Some(*owner)));
    if let Some(owner) = new_owner {
        if ctx.keyspace.has_most_jobs(owner, key) {
            return Err(TOO_MANY_CALLS);
        }
        *ctx.keyspace.alarms.owners.added.entry(owner).or_default() += 1;
    }
    let name = job.name.clone();
    let added = queue_of(ctx, key)?.push(job, replace).map(|job| job.number);
    match added {
        Some(number) => {
            ctx.notify(Events::GENERIC, "qadd", key);
            reply.bulk(
                if name.is_empty() { number.to_string().into_bytes() } else { name.into_vec() }.as_slice(),
            );
        }
        None => reply.null(),
    }
    Ok(())
}

/// The group that a command that waits for a job asks for.
pub(crate) fn group_of_worker(args: &[Box<[u8]>]) -> Option<&[u8]> {
    // It may be one that is carried out once.
    let options = if is(args.first()?, "ONCE") { 6 } else { 3 };
    let (pairs, _) = args.get(options..)?.as_chunks::<2>();
    pairs.iter().find(|[option, _]| is(option, "GROUP")).map(|[_, group]| &**group)
}

/// `QPOP key ms [GROUP name] [COUNT n] [BLOCK ms]`
pub(super) fn qpop(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let ms = duration(ctx.arg(2), 1)?;
    let (mut count, mut patience, mut group) = (1, None, None);
    let (pairs, rest) = ctx.args.get(3..).unwrap_or_default().as_chunks::<2>();
    for [option, value] in pairs {
        match option {
            option if is(option, "COUNT") => count = number(value, COUNT_MAX)?.max(1) as usize,
            option if is(option, "GROUP") => group = Some(*value),
            option if is(option, "BLOCK") => patience = Some(milliseconds(value)?),
            _ => return Err(CommandError::SYNTAX),
        }
    }
    if !rest.is_empty() {
        return Err(CommandError::SYNTAX);
    }
    let now = ctx.keyspace.queue_time();
    let available = ctx.get_queue(key)?.map_or(0, |queue| queue.available(group, now));
    let tokens: Vec<u64> = (0..count.min(available)).map(|_| ctx.keyspace.next_token()).collect();
    let mut taken = Vec::new();
    if available > 0
        && let Some(queue) = ctx.modify_queue(key)?
    {
        let mut tokens = tokens.into_iter();
        taken = queue.take(group, now, ms, count.min(available), || tokens.next().expect("one for each"));
    }
    if taken.is_empty() {
        let wait = patience.map(|timeout_ms| Wait {
            kind: WaitsFor::Job,
            keys: 1..2,
            timeout_ms,
            args: None,
            claim: None,
        });
        let may_wait = ctx.may_wait();
        let Some(wait) = wait.filter(|_| may_wait) else {
            reply.null_array();
            return Ok(());
        };
        let outcome = ctx.wait(wait);
        // If some were given up, an error would say that nothing has changed.
        if available > 0 && outcome.is_err() {
            reply.null_array();
            return Ok(());
        }
        return outcome;
    }
    ctx.notify(Events::GENERIC, "qpop", key);
    reply.array(taken.len());
    for job in &taken {
        let State::Taken { token, .. } = job.state else { unreachable!("it was just taken") };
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
pub(super) fn qack(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    if end_reservation(ctx, reply) {
        return Ok(());
    }
    let token = holder(ctx, key, ctx.arg(2))?.ok_or(NO_CLAIM)?;
    let now_ms = ctx.time_ms();
    if let Some(queue) = ctx.modify_queue(key)? {
        queue.finish(token, now_ms);
    }
    ctx.notify(Events::GENERIC, "qack", key);
    reply.int(1);
    Ok(())
}

/// QACK or RELEASE by a worker whose job was given up while it ran. The reply is NOCLAIM, but the worker has now finished, so the next job
/// of that name may start. False: the token is not of such a worker.
pub(super) fn end_reservation(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> bool {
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
pub(super) fn check_move(ctx: &WriteCtx<'_>, key: &[u8]) -> Outcome {
    match ctx.peek(key) {
        Some(Value::Queue(queue)) if !ctx.keyspace.may_move(queue) => Err(NOT_MOVED),
        _ => Ok(()),
    }
}

/// The token, if a key holds a queue with a job of it.
fn holder(ctx: &WriteCtx<'_>, key: &[u8], token: &[u8]) -> Result<Option<u64>, CommandError> {
    let token = parse_i64(token).and_then(|token| u64::try_from(token).ok());
    let queue = ctx.get_queue(key)?;
    Ok(token.filter(|token| queue.is_some_and(|queue| queue.holds(*token))))
}

/// EXTEND for a job. False: the key holds no queue.
pub(super) fn extend(ctx: &mut WriteCtx<'_>, ms: u64) -> Result<bool, CommandError> {
    let key = ctx.arg(1);
    if !matches!(ctx.get(key), Some(Value::Queue(_))) {
        return Ok(false);
    }
    let token = holder(ctx, key, ctx.arg(2))?.ok_or(NO_CLAIM)?;
    let until_ms = ctx.time_ms() + ms;
    if ms > 0
        && let Some(queue) = ctx.modify_queue(key)?
    {
        queue.extend(token, until_ms);
    }
    Ok(true)
}

/// `RELEASE key token [SILENT|FAIL|FATAL] [DELAY ms] [REASON text]` for a job. False: the key holds no queue.
pub(super) fn release(ctx: &mut WriteCtx<'_>) -> Result<bool, CommandError> {
    let key = ctx.arg(1);
    if !matches!(ctx.get(key), Some(Value::Queue(_))) {
        return Ok(false);
    }
    let token = holder(ctx, key, ctx.arg(2))?.ok_or(NO_CLAIM)?;
    let (mut how, mut pause_ms, mut reason) = (Return::Failed, None, &b""[..]);
    let mut options = ctx.args.get(3..).unwrap_or_default().iter();
    while let Some(option) = options.next() {
        match option {
            option if is(option, "SILENT") => how = Return::Untouched,
            option if is(option, "FAIL") => how = Return::Failed,
            option if is(option, "FATAL") => how = Return::Hopeless,
            option if is(option, "DELAY") => {
                pause_ms = Some(number(options.next().ok_or(CommandError::SYNTAX)?, YEAR_MS)?);
            }
            option if is(option, "REASON") => reason = options.next().ok_or(CommandError::SYNTAX)?,
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let now_ms = ctx.time_ms();
    if let Some(queue) = ctx.modify_queue(key)? {
        queue.give_back(token, how, now_ms, pause_ms, &reason[..reason.len().min(1000)]);
    }
    Ok(true)
}

/// `QJOB PAUSE|RESUME|RETRY|CANCEL key id|* [id …]`: how many.
pub(super) fn qjob(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (what, key, ids) = (ctx.arg(1), ctx.arg(2), ctx.args.get(3..).unwrap_or_default());
    let now_ms = ctx.time_ms();
    let (retries, pauses) = (is(what, "RETRY"), is(what, "PAUSE"));
    if pauses || is(what, "RESUME") {
        if ids != [b"*"] {
            return Err(ONLY_ALL);
        }
        let settings = ctx.get_queue(key)?.map(Queue::settings).unwrap_or_default();
        let changes = settings.is_paused != pauses;
        // An existing queue can be paused when memory is short. A new one would take memory that no eviction frees.
        if changes && ctx.keyspace.memory_short && ctx.keyspace.level().dumps_every_type && !ctx.exists(key) {
            return Err(CommandError::OOM);
        }
        if changes {
            queue_of(ctx, key)?.set(Settings { is_paused: pauses, ..settings });
        }
        reply.int(changes.into());
        return Ok(());
    }
    if !retries && !is(what, "CANCEL") {
        return Err(CommandError::SYNTAX);
    }
    let Some(queue) = ctx.get_queue(key)? else {
        reply.int(0);
        return Ok(());
    };
    let is_allowed = |job: &Job| !retries || ctx.keyspace.may_retry(job);
    let meant: Vec<u64> = match ids {
        [b"*"] => {
            let is_meant = |job: &&Job| match job.state {
                State::Ended { how, .. } => retries && how == End::Dead && is_allowed(job),
                State::Taken { .. } => false,
                _ => !retries && !job.undoes(),
            };
            queue.jobs_from(0).filter(is_meant).take(ALL_MAX).map(|job| job.number).collect()
        }
        ids => ids.iter().flat_map(|id| queue.named(id)).collect(),
    };
    if !meant.iter().filter_map(|number| queue.job(*number)).all(is_allowed) {
        return Err(NOT_RETRIED);
    }
    let mut count = 0;
    if !meant.is_empty()
        && let Some(queue) = ctx.modify_queue(key)?
    {
        let mut done = |number: &u64| {
            if retries {
                queue.resume(*number) || queue.retry(*number, now_ms)
            } else {
                queue.cancel(*number, now_ms)
            }
        };
        count = meant.iter().filter(|number| done(number)).count();
    }
    reply.count(count);
    Ok(())
}

/// `QSET key [TRIES n] [BACKOFF ms] [LIMIT n] [GROUPLIMIT n] [MAXLEN n] [KEEP n]`
pub(super) fn qset(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let mut settings = ctx.get_queue(key)?.map(Queue::settings).unwrap_or_default();
    let (pairs, rest) = ctx.args.get(2..).unwrap_or_default().as_chunks::<2>();
    for [option, value] in pairs {
        match option {
            option if is(option, "TRIES") => settings.tries = number(value, 1_000_000)?.max(1),
            option if is(option, "BACKOFF") => settings.backoff_ms = number(value, DAY_MS)?,
            option if is(option, "LIMIT") => settings.limit = number(value, u32::MAX.into())?.max(1),
            option if is(option, "GROUPLIMIT") => {
                settings.group_limit = number(value, u32::MAX.into())?.max(1)
            }
            option if is(option, "MAXLEN") => settings.most = number(value, 1_000_000)?,
            option if is(option, "KEEP") => settings.keep = number(value, 1_000_000)?,
            _ => return Err(CommandError::SYNTAX),
        }
    }
    if !rest.is_empty() {
        return Err(CommandError::SYNTAX);
    }
    queue_of(ctx, key)?.set(settings);
    reply.ok();
    Ok(())
}
