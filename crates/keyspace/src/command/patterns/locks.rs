//! Distributed locks with fencing tokens: LOCK, EXTEND and RELEASE.
//!
//! LOCK returns a fencing token, a number greater than every token issued before. A command that presents a
//! token is executed only while that token is valid. In a transaction, tokens are checked before the first
//! command runs. Job claims and cache leases use the same tokens, and EXTEND and RELEASE accept those too.

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_data::types::lock::Lock;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::{cache_leases, job_queues};
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::command::types::blocking::parse_timeout_ms;
use crate::command::{Change, Command, Props, resolve_logged};
use crate::state::keyspace::{Expiry, Keyspace};
use crate::state::observers::events::NotifyFlags;
use crate::state::patterns::blocked_clients::{BlockRequest, BlockedOn};
use crate::state::patterns::cache_leases::CacheLease;

type Outcome = Result<(), CommandError>;

/// The longest time for which a lock, a cache lease or a job can be held without being extended, in
/// milliseconds.
const HOLD_MS_MAX: i64 = 24 * 3600 * 1000;
const BAD_DURATION: CommandError =
    CommandError::fixed("ERR a lock, a lease or a job is held from 1 to 86400000 milliseconds");
pub(crate) const NO_CLAIM: CommandError = CommandError::fixed(
    "NOCLAIM the token is not valid any more: what it stood for is over, or another one's",
);
const NOT_COPIED: CommandError =
    CommandError::fixed("ERR locks and queues are moved, never copied: their tokens would be valid twice");

const ONLY_JOBS: CommandError = CommandError::fixed("ERR only a job is released with options");

pub(crate) fn parse_duration(text: &[u8], least: i64) -> Result<u64, CommandError> {
    let ms = parse_i64(text).ok_or(CommandError::NOT_AN_INTEGER)?;
    if (least..=HOLD_MS_MAX).contains(&ms) { Ok(ms as u64) } else { Err(BAD_DURATION) }
}

/// `LOCK key ms [BLOCK ms]`
pub(crate) fn lock(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let ms = parse_duration(ctx.arg(2), 1)?;
    let block_ms = match ctx.args.get(3..).unwrap_or_default() {
        [] => None,
        [option, ms] if option.eq_ignore_ascii_case(b"BLOCK") => Some(parse_timeout_ms(ms)?),
        _ => return Err(CommandError::SYNTAX),
    };
    // A key of any type counts as locked, so locks taken with SET … NX are respected too.
    if ctx.exists(key) {
        return match block_ms {
            Some(timeout_ms) if ctx.may_block() => ctx.block(BlockRequest {
                kind: BlockedOn::Lock,
                keys: 1..2,
                timeout_ms,
                args: None,
                claim: None,
            }),
            _ => {
                reply.null();
                Ok(())
            }
        };
    }
    let token = ctx.keyspace.next_fencing_token();
    ctx.set(key, Value::Lock(Lock::new(token)), Expiry::At(ctx.time_ms() + ms));
    ctx.notify(NotifyFlags::GENERIC, "lock", key);
    reply.int(token as i64);
    Ok(())
}

/// `EXTEND key token ms`: never shortens the remaining time. 0 only checks the token.
pub(crate) fn extend(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let ms = parse_duration(ctx.arg(3), 0)?;
    if job_queues::extend(ctx, ms)? {
        reply.int(1);
        return Ok(());
    }
    if !ctx.keyspace.is_token_valid(ctx.db(), key, ctx.arg(2)) {
        return Err(NO_CLAIM);
    }
    let deadline = ctx.time_ms() + ms;
    let db = ctx.db();
    if let Some(lease) = ctx.keyspace.meta.leases.get(db, key) {
        let until_ms = lease.until_ms.max(deadline);
        ctx.keyspace.meta.leases.put(db, key, CacheLease { until_ms, ..lease });
        reply.int(1);
        return Ok(());
    }
    if ms > 0 && ctx.expire_at(key).flatten().is_some_and(|now| now < deadline) {
        ctx.set_expiry(key, Some(deadline));
        ctx.notify(NotifyFlags::GENERIC, "expire", key);
    }
    reply.int(1);
    Ok(())
}

/// `RELEASE key token`. Jobs and cache leases take [more options](job_queues::release).
pub(crate) fn release(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    if job_queues::end_reservation(ctx, reply) {
        return Ok(());
    }
    if job_queues::release(ctx)? || cache_leases::release(ctx)? {
        reply.int(1);
        return Ok(());
    }
    if ctx.args.len() > 3 {
        return Err(ONLY_JOBS);
    }
    if !ctx.keyspace.is_token_valid(ctx.db(), key, ctx.arg(2)) {
        return Err(NO_CLAIM);
    }
    ctx.delete(key);
    reply.int(1);
    Ok(())
}

/// Refuses to copy a lock or a queue: its fencing tokens would be valid twice.
pub(crate) fn check_copy(value: Option<&Value>) -> Outcome {
    let is_claimed = matches!(value, Some(Value::Lock(_) | Value::Queue(_)));
    if is_claimed && !is_injected(Bug::ClaimsAreCopied) { Err(NOT_COPIED) } else { Ok(()) }
}

impl Keyspace {
    /// Issues a fencing token greater than all earlier ones. Tokens follow the log time, so they keep growing
    /// after keys are deleted, clocks change or a backup is restored.
    pub(crate) fn next_fencing_token(&mut self) -> u64 {
        if is_injected(Bug::FencingTokensReset) {
            return (1 << 40) + self.databases[0].table.len() as u64;
        }
        let token = self.own_token((self.meta.last_token + 1).max(self.meta.time_ms * 1000));
        self.meta.last_token = token;
        token
    }

    /// Whether a command of a transaction names an invalid fencing token, or a position that its subscriber
    /// has left.
    pub(crate) fn lacks_claim_for(&mut self, db: usize, command: &Command, args: &[&[u8]]) -> bool {
        if command.effects.change == Change::AdvanceGroup {
            let [_, _, key, ..] = args else { return false };
            return self.level().supports_once
                && !self
                    .has_remote_claim(db, key, args)
                    .unwrap_or_else(|| self.is_subscriber_position(db, args));
        }
        let [_, key, token, ..] = args else { return false };
        command.has(Props::CHECKS_TOKEN)
            && resolve_logged(args, self.level()).is_ok()
            && !self.has_remote_claim(db, key, args).unwrap_or_else(|| self.is_token_valid(db, key, token))
    }

    /// Whether `token` currently holds the lock, the cache lease, or a job of the queue at this key.
    pub(crate) fn is_token_valid(&self, db: usize, key: &[u8], token: &[u8]) -> bool {
        let held = self.live(db, self.hash(key), key).map(|record| &record.value);
        let number = parse_i64(token).and_then(|token| u64::try_from(token).ok());
        match held {
            Some(Value::Lock(lock)) => number == Some(lock.token()),
            Some(Value::Queue(queue)) => number.is_some_and(|number| self.holds_job(queue, number)),
            _ => self.holds_lease(db, key, token),
        }
    }
}
