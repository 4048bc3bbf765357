//! Connection commands, as they run inside a transaction or a script.

use quorate_data::{error::CommandError, number::parse_i64};

use crate::command::invoke::context::ReadCtx;
use crate::command::reply::Reply;

/// `PING [message]`
pub(crate) fn ping(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    match ctx.args {
        [_] => reply.simple("PONG"),
        [_, message] => reply.bulk(message),
        _ => return Err(CommandError::wrong_arity("ping")),
    }
    Ok(())
}

/// `ECHO message`
pub(crate) fn echo(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    reply.bulk(ctx.arg(1));
    Ok(())
}

/// `ATOMIC`: its transaction has already handled it.
pub(crate) fn atomic(_: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    reply.ok();
    Ok(())
}

/// `TIME`: in a transaction or a script, the log time, which is the same on every replica.
pub(crate) fn time(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let ms = ctx.now_ms();
    reply.array(2);
    reply.bulk((ms / 1000).to_string().as_bytes());
    reply.bulk((ms % 1000 * 1000).to_string().as_bytes());
    Ok(())
}

/// `SELECT index`: only validates the index. The session has already tagged each command with its database.
pub(crate) fn select(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    parse_db(ctx.arg(1), ctx.keyspace.databases())?;
    reply.ok();
    Ok(())
}

/// Parses a database index.
pub(crate) fn parse_db(arg: &[u8], databases: usize) -> Result<usize, CommandError> {
    let index = parse_i64(arg).and_then(|n| i32::try_from(n).ok()).ok_or(CommandError::NOT_AN_INTEGER)?;
    let index = usize::try_from(index).ok().filter(|&db| db < databases);
    index.ok_or(CommandError::DB_OUT_OF_RANGE)
}
