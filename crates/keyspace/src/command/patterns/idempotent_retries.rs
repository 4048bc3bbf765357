//! Idempotent retries: ONCE.
//!
//! A client numbers its commands within a ONCE session. If it resends a command whose reply was lost, it gets
//! the recorded reply, and the command is not executed again.

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_data::number::parse_i64;
use quorate_inject::{Bug, is_injected};
use quorate_resp::{Protocol, Value, ValueDecoder, ValueLimits};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::command;
use crate::command::admission::ONCE_IN_ONCE;
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::command::{Nested, is_once};
use crate::state::catalog::users::NODE_USER;
use crate::state::keyspace::Keyspace;
use crate::state::observers::change_capture::ORIGIN_BACKLOG_FULL;
use crate::state::patterns::blocked_clients::{BlockRequest, UnblockReason};
use crate::state::patterns::once_sessions::{Forgotten, OnceResult, REPLY_BYTES_MAX};

const FORGOTTEN: CommandError = CommandError::fixed(
    "FORGOTTEN this session, or this number, is not known any more: whether the command was carried out is \
     unknown",
);
const OTHER_COMMAND: CommandError =
    CommandError::fixed("ERR this number was used for another command, or by another user");
const TOO_LONG: CommandError =
    CommandError::fixed("ERR the command was carried out before; its answer was too long to be kept");
const OTHER_USER: CommandError = CommandError::fixed("NOPERM this ONCE session belongs to another user");
/// The recorded reply of a request that the replay of lost writes has applied.
pub(crate) const REPLY_LOST: &[u8] =
    b"-ERR the command was already executed; its reply was lost in a takeover or a recovery\r\n";

/// Identifies a request: a ONCE session and a sequence number in it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestId {
    session: u64,
    n: u64,
}

impl RequestId {
    /// The session and the sequence number.
    pub(crate) fn pair(self) -> (u64, u64) {
        (self.session, self.n)
    }

    pub(crate) fn parse(session: &[u8], n: &[u8]) -> Result<Self, CommandError> {
        let number = |text| parse_i64(text).and_then(|n| u64::try_from(n).ok()).filter(|n| *n > 0);
        match (number(session), number(n)) {
            (Some(session), Some(n)) => Ok(Self { session, n }),
            _ => Err(CommandError::NOT_AN_INTEGER),
        }
    }

    /// Parses `ONCE session n` as a command in a transaction, where it covers the whole transaction.
    pub(crate) fn of_step(args: &[&[u8]]) -> Option<Result<Self, CommandError>> {
        match args {
            [name, session, n] if is_once(name) => Some(Self::parse(session, n)),
            _ => None,
        }
    }
}

/// Whether the wrapped command may block.
pub(crate) fn inner_may_block(args: &[&[u8]]) -> bool {
    let line = args.get(3..).unwrap_or_default();
    !line.is_empty()
        && command::resolve(line)
            .is_ok_and(|command| command.nested != Nested::Once && command.may_block(line))
}

/// `ONCE` creates a session. `ONCE session n command [arg ...]` executes the command the first time, and
/// returns the same reply every time.
pub(crate) fn once(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let (session, n, line) = match ctx.args {
        [_] => {
            let token = ctx.keyspace.next_fencing_token();
            let (owner, now_ms) = (ctx.keyspace.new_owner(), ctx.time_ms());
            ctx.keyspace.meta.sessions.begin(token, owner, now_ms);
            reply.int(token as i64);
            return Ok(());
        }
        // The enclosing transaction has already handled it.
        [_, _, _] if !ctx.may_block() => {
            reply.ok();
            return Ok(());
        }
        [_, session, n, line @ ..] if !line.is_empty() => (*session, *n, line),
        _ => return Err(CommandError::SYNTAX),
    };
    if is_once(line[0]) {
        return Err(ONCE_IN_ONCE);
    }
    let number = RequestId::parse(session, n)?;
    if ctx.keyspace.hides_internal_commands() && command::lookup_internal(line[0]).is_some() {
        return Err(command::unknown_command(line));
    }
    // A refusal says that nothing was applied, which is not true of a retry.
    let is_retry = ctx.keyspace.level().answers_retries_first
        && ctx.keyspace.meta.sessions.has_result(number.session, number.n);
    if !is_retry && ctx.keyspace.lacks_memory_for(line).is_some() {
        return Err(CommandError::OOM);
    }
    if !is_retry && ctx.keyspace.is_write_behind_full(ctx.db(), line) {
        return Err(ORIGIN_BACKLOG_FULL);
    }
    let (db, may_block, mut random) = (ctx.db(), ctx.may_block(), ctx.random());
    let (seed, mut waits) = (random.next_u64(), None);
    ctx.keyspace.execute_once(number, request_hash(0, line), reply, |keyspace, reply| {
        if may_block {
            waits = keyspace.execute_or_block(db, line, seed, reply).wait;
        } else {
            keyspace.execute(db, line, seed, reply);
        }
        waits.is_none()
    })?;
    let Some(BlockRequest { kind, keys, timeout_ms, args, claim }) = waits else { return Ok(()) };
    // A retry blocks in place of the original request, whose connection broke.
    let head = &ctx.args[..3];
    if let Some(id) = ctx.keyspace.blocked.once(session, n).filter(|id| ctx.keyspace.retried != Some(*id)) {
        ctx.keyspace.unblock(id, UnblockReason::Shutdown);
    }
    let args = args.map(|line| head.iter().map(|word| word.to_vec()).chain(line).collect());
    ctx.block(BlockRequest { kind, keys: keys.start + 3..keys.end + 3, timeout_ms, args, claim })
}

/// Parses the arguments `session n user hash [reply]`.
pub(crate) fn parse_result(args: &[&[u8]]) -> Result<(RequestId, OnceResult), CommandError> {
    let number = RequestId::parse(args[0], args[1])?;
    let hex = |text| std::str::from_utf8(text).ok().and_then(|text| u64::from_str_radix(text, 16).ok());
    let (user, hash) = hex(args[2]).zip(hex(args[3])).ok_or(CommandError::NOT_AN_INTEGER)?;
    Ok((number, OnceResult { user, hash, reply: args.get(4).map(|reply| Box::from(*reply)) }))
}

/// `\0done session n user hash [reply]`: records the result of a cross-shard ONCE request.
pub(crate) fn record_result(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let (RequestId { session, n }, result) = parse_result(&ctx.args[1..])?;
    ctx.keyspace.meta.sessions.record(session, n, result);
    reply.ok();
    Ok(())
}

/// `ONCERESTORE session n user hash`
pub(crate) fn restore_request(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    const NOT_ADMIN: CommandError =
        CommandError::fixed("NOPERM ONCERESTORE needs the permission for ACL SETUSER");
    if !ctx.keyspace.may_use_all_sessions(ctx.keyspace.caller) {
        return Err(NOT_ADMIN);
    }
    let (RequestId { session, n }, mut result) = parse_result(&ctx.args[1..])?;
    result.reply = Some(REPLY_LOST.into());
    ctx.keyspace.open_lost_session(session, result.user);
    let is_new = ctx.keyspace.meta.sessions.record_lost(session, n, result.clone());
    if is_new {
        ctx.keyspace.send_result((session, n), &result);
    }
    reply.int(is_new.into());
    Ok(())
}

/// Appends the `\0done` step that records a result.
pub(crate) fn put_result_step(steps: &mut Vec<u8>, token: u64, number: (u64, u64), done: &OnceResult) {
    let (session, n) = (number.0.to_string(), number.1.to_string());
    let (user, hash) = (format!("{:x}", done.user), format!("{:x}", done.hash));
    let mut line: Vec<&[u8]> = vec![b"\0done"];
    line.extend([&session, &n, &user, &hash].map(|word| word.as_bytes()));
    line.extend(done.reply.as_deref());
    command::internal::participant::put_step(steps, 0, token, 0, &line);
}

/// Adds a command line to the hash that detects reuse of a sequence number for another command.
pub(crate) fn request_hash(hash: u64, line: &[&[u8]]) -> u64 {
    line.iter().fold(hash ^ line.len() as u64, |hash, word| xxh3_64_with_seed(word, hash))
}

impl Keyspace {
    /// The owner of a session or a cache lease that the current command creates. Before cluster version 7
    /// they have none.
    pub(crate) fn new_owner(&self) -> Option<u64> {
        Some(self.caller).filter(|user| *user != NODE_USER && self.level().owns_sessions)
    }

    /// Refuses a ONCE session that this shard knows to belong to another user.
    ///
    /// # Errors
    /// NOPERM.
    pub fn check_session(&self, user: u64, session: &[u8]) -> Result<(), CommandError> {
        let token = parse_i64(session).and_then(|token| u64::try_from(token).ok());
        token.map_or(Ok(()), |token| self.check_owner(user, token))
    }

    /// Whether this shard has the result of a ONCE request.
    #[must_use]
    pub fn has_once_result(&self, session: u64, n: u64) -> bool {
        self.meta.sessions.result(session, n).is_some()
    }

    /// Whether the user may read and change the ONCE sessions of other users.
    pub(crate) fn may_use_all_sessions(&self, user: u64) -> bool {
        let line: [&[u8]; 3] = [b"ACL", b"SETUSER", b""];
        command::resolve(&line).is_ok_and(|command| self.users().check(user, command, &line).is_ok())
    }

    fn check_owner(&self, user: u64, token: u64) -> Result<(), CommandError> {
        let is_foreign = self.meta.sessions.owner(token).is_some_and(|owner| owner != user);
        if is_foreign && !is_injected(Bug::SessionOfAnyUser) { Err(OTHER_USER) } else { Ok(()) }
    }

    /// Calls `run` and records its reply, or replays the recorded reply of a retried request. `run` returns
    /// false if the command blocked and has no reply yet.
    pub(crate) fn execute_once(
        &mut self,
        number: RequestId,
        hash: u64,
        reply: &mut Reply<'_>,
        run: impl FnOnce(&mut Self, &mut Reply<'_>) -> bool,
    ) -> Result<(), CommandError> {
        let (user, now_ms) = (self.caller, self.time_ms());
        if self.level().owns_sessions {
            self.check_owner(user, number.session)?;
        }
        self.open_foreign_session(number.session);
        let known = self.meta.sessions.lookup(number.session, number.n, now_ms).map_err(|Forgotten| {
            // Count only for clients of this node. Other nodes discard the reply.
            if reply.has_client() {
                self.counters.forgotten();
            }
            FORGOTTEN
        })?;
        if let Some(done) = known.filter(|_| !is_injected(Bug::RetryCountsTwice)) {
            if (done.user, done.hash) != (user, hash) {
                return Err(OTHER_COMMAND);
            }
            if reply.has_client() {
                self.counters.repeated();
            }
            let answer = done.reply.clone().ok_or(TOO_LONG)?;
            self.replay_reply(&answer, reply);
            return Ok(());
        }
        let (version, mut has_reply, level) = (self.version(), false, self.level());
        let lost = self.begin_lost_request(number.session);
        self.begin_request_in_region();
        let run = |reply: &mut Reply<'_>| has_reply = run(self, reply);
        let recorded = match level.measures_contents {
            true => reply.record_short(REPLY_BYTES_MAX, run),
            false => record_whole(level, reply, run),
        };
        if let Some(start) = lost {
            self.end_lost_request(start, number.pair(), user, hash);
        }
        if !has_reply {
            return Ok(());
        }
        let is_error = recorded.as_ref().is_some_and(|bytes| self.replay_reply(bytes, reply));
        // A request that failed without changing anything is not recorded, so it can be retried.
        if !is_error || self.version() != version {
            let done = recorded
                .map_or(OnceResult { user, hash, reply: None }, |bytes| OnceResult::new(user, hash, &bytes));
            self.put_once_result(number.pair(), &done);
            self.send_result(number.pair(), &done);
            self.meta.sessions.record(number.session, number.n, done);
            self.meta.sessions.retries.note(number.session, number.n);
            self.meta.sessions.local_retries.note(number.session, number.n);
        }
        Ok(())
    }

    /// Writes a recorded reply, and returns whether it is an error. Before cluster version 7 it is converted
    /// through RESP3 values, which gives RESP2 clients the wrong shape for pairs and for stream reads.
    fn replay_reply(&self, recorded: &[u8], reply: &mut Reply<'_>) -> bool {
        if self.level().checks_nested_commands && !recorded.starts_with(b"-") {
            reply.replay(recorded);
            reply.hash_writes(xxh3_64_with_seed(recorded, 0));
            return false;
        }
        let value = decode(recorded);
        put(reply, &value);
        value.as_error().is_some()
    }
}

/// Before cluster version 8: every replica builds the reply, because the digest covers its bytes. `None` if
/// it is too large, and was answered.
fn record_whole(
    level: &Behaviour,
    reply: &mut Reply<'_>,
    run: impl FnOnce(&mut Reply<'_>),
) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    let inner = match level.checks_nested_commands {
        true => Reply::neutral(&mut out),
        false => Reply::new(&mut out, Protocol::Resp3),
    };
    let mut inner = inner.bounded(level).metered(reply.meter());
    run(&mut inner);
    if inner.is_too_large() && level.checks_nested_commands {
        reply.set_too_large();
    } else if inner.is_truncated() {
        // Version 6 decodes an incomplete reply as null.
        reply.null();
    } else {
        return Some(out);
    }
    None
}

fn decode(bytes: &[u8]) -> Value {
    let limits = ValueLimits {
        bulk_bytes: usize::MAX,
        line_bytes: usize::MAX,
        elements: usize::MAX,
        depth: 128,
        reply_bytes: usize::MAX,
    };
    let mut decoder = ValueDecoder::new(limits);
    decoder.feed(bytes);
    decoder.next().ok().flatten().unwrap_or(Value::Null)
}

fn put(reply: &mut Reply<'_>, value: &Value) {
    match value {
        Value::Simple(text) => reply.simple(text),
        Value::Error(text) => reply.error(&CommandError::new(text.clone())),
        Value::Int(number) => reply.int(*number),
        Value::Bulk(bytes) => reply.bulk(bytes),
        Value::Null => reply.null(),
        Value::NullArray => reply.null_array(),
        Value::Double(number) => reply.double(*number),
        Value::Boolean(yes) => reply.boolean(*yes),
        Value::BigNumber(decimal) => reply.big_number(decimal),
        Value::Verbatim { format, text } => reply.verbatim(*format, text),
        Value::Array(values) | Value::Push(values) => {
            reply.array(values.len());
            values.iter().for_each(|value| put(reply, value));
        }
        Value::Set(values) => {
            reply.set(values.len());
            values.iter().for_each(|value| put(reply, value));
        }
        Value::Map(pairs) => {
            reply.map(pairs.len());
            for (key, value) in pairs {
                put(reply, key);
                put(reply, value);
            }
        }
        Value::Attributed { value, .. } => put(reply, value),
    }
}
