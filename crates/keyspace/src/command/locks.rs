//! Locks. Whoever takes one gets a token: a number that only grows, and that nobody was given before. A command that names it
//! is carried out only as long as the lock is held by it; within a transaction that is judged before the first step.

use quorate_data::{error::CommandError, number::parse_i64, types::lock::Lock, value::Value};
use quorate_planted::{Bug, is_planted};

use crate::{
    command::{context::WriteCtx, leases, queues, reply::Reply, waiting::milliseconds},
    state::{
        keyspace::{Expiry, Keyspace},
        leases::Lease,
        news::Events,
        waiters::{Wait, WaitsFor},
    },
};

type Outcome = Result<(), CommandError>;

/// How long a claim may last without being extended, in milliseconds.
const LONGEST_MS: i64 = 24 * 3600 * 1000;
const NO_TIME: CommandError =
    CommandError::fixed("ERR a lock, a lease or a job is held from 1 to 86400000 milliseconds");
pub(super) const NO_CLAIM: CommandError = CommandError::fixed(
    "NOCLAIM the token is not valid any more: what it stood for is over, or another one's",
);
const NOT_COPIED: CommandError =
    CommandError::fixed("ERR locks and queues are moved, never copied: their tokens would be valid twice");

const ONLY_JOBS: CommandError = CommandError::fixed("ERR only a job is released with options");

pub(super) fn duration(text: &[u8], least: i64) -> Result<u64, CommandError> {
    let ms = parse_i64(text).ok_or(CommandError::NOT_AN_INTEGER)?;
    if (least..=LONGEST_MS).contains(&ms) { Ok(ms as u64) } else { Err(NO_TIME) }
}

/// `LOCK key ms [BLOCK ms]`
pub(super) fn lock(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let ms = duration(ctx.arg(2), 1)?;
    let patience = match ctx.args.get(3..).unwrap_or_default() {
        [] => None,
        [option, ms] if option.eq_ignore_ascii_case(b"BLOCK") => Some(milliseconds(ms)?),
        _ => return Err(CommandError::SYNTAX),
    };
    // Whatever the key holds: who locks by SET … NX counts, too.
    if ctx.exists(key) {
        return match patience {
            Some(timeout_ms) if ctx.may_wait() => {
                ctx.wait(Wait { kind: WaitsFor::Lock, keys: 1..2, timeout_ms, args: None, claim: None })
            }
            _ => {
                reply.null();
                Ok(())
            }
        };
    }
    let token = ctx.keyspace.next_token();
    ctx.set(key, Value::Lock(Lock::new(token)), Expiry::At(ctx.time_ms() + ms));
    ctx.notify(Events::GENERIC, "lock", key);
    reply.int(token as i64);
    Ok(())
}

/// `EXTEND key token ms`: never shorter than it is; 0 only looks.
pub(super) fn extend(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let ms = duration(ctx.arg(3), 0)?;
    if queues::extend(ctx, ms)? {
        reply.int(1);
        return Ok(());
    }
    if !ctx.keyspace.holds_claim(ctx.db(), key, ctx.arg(2)) {
        return Err(NO_CLAIM);
    }
    let deadline = ctx.time_ms() + ms;
    let db = ctx.db();
    if let Some(lease) = ctx.keyspace.meta.leases.get(db, key) {
        let until_ms = lease.until_ms.max(deadline);
        ctx.keyspace.meta.leases.put(db, key, Lease { until_ms, ..lease });
        reply.int(1);
        return Ok(());
    }
    if ms > 0 && ctx.expire_at(key).flatten().is_some_and(|now| now < deadline) {
        ctx.set_expiry(key, Some(deadline));
        ctx.notify(Events::GENERIC, "expire", key);
    }
    reply.int(1);
    Ok(())
}

/// `RELEASE key token`; for a job and for a lease, [more](queues::release)
pub(super) fn release(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    if queues::end_reservation(ctx, reply) {
        return Ok(());
    }
    if queues::release(ctx)? || leases::release(ctx)? {
        reply.int(1);
        return Ok(());
    }
    if ctx.args.len() > 3 {
        return Err(ONLY_JOBS);
    }
    if !ctx.keyspace.holds_claim(ctx.db(), key, ctx.arg(2)) {
        return Err(NO_CLAIM);
    }
    ctx.delete(key);
    reply.int(1);
    Ok(())
}

/// Refuses to make a second one of a value.
pub(super) fn check_copy(value: Option<&Value>) -> Outcome {
    let is_claimed = matches!(value, Some(Value::Lock(_) | Value::Queue(_)));
    if is_claimed && !is_planted(Bug::ClaimsAreCopied) { Err(NOT_COPIED) } else { Ok(()) }
}

impl Keyspace {
    /// A number that is greater than all before, whatever became of keys, clocks and backups: it follows the log's time.
    pub(crate) fn next_token(&mut self) -> u64 {
        if is_planted(Bug::TokensGoBack) {
            return (1 << 40) + self.databases[0].table.len() as u64;
        }
        let token = (self.meta.last_token + 1).max(self.meta.time_ms * 1000);
        self.meta.last_token = token;
        token
    }

    /// Whether a key is locked, or filled, or a job of it done, by whoever has this token.
    pub(crate) fn holds_claim(&self, db: usize, key: &[u8], token: &[u8]) -> bool {
        let held = self.live(db, self.hash(key), key).map(|record| &record.value);
        let number = parse_i64(token).and_then(|token| u64::try_from(token).ok());
        match held {
            Some(Value::Lock(lock)) => number == Some(lock.token()),
            Some(Value::Queue(queue)) => number.is_some_and(|number| queue.holds(number)),
            _ => self.holds_lease(db, key, token),
        }
    }
}
