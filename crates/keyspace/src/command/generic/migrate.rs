//! The parts of `MIGRATE` that need the command table or the keyspace. The session executes the command.

use quorate_data::{error::CommandError, number::parse_i64, rdb::Version, value::Value};

use crate::command::invoke::context::ReadCtx;
use crate::command::reply::Reply;

/// The index of the single key, which is empty if `KEYS` follows.
const KEY: usize = 3;
/// The index of the first option.
const OPTIONS: usize = 6;

/// The index of the single key, unless it is left empty in favour of `KEYS`.
pub(crate) fn single_key(args: &[&[u8]]) -> Option<usize> {
    let is_given = args.get(KEY).is_some_and(|key| !key.is_empty());
    (is_given || listed_keys(args).is_none()).then_some(KEY)
}

/// The index of the first key after the `KEYS` option. A password or user name that reads `KEYS` is skipped.
pub(crate) fn listed_keys(args: &[&[u8]]) -> Option<usize> {
    let mut i = OPTIONS;
    while let Some(option) = args.get(i) {
        i += 1;
        match option.to_ascii_lowercase().as_slice() {
            b"keys" => return Some(i),
            b"auth" => i += 1,
            b"auth2" => i += 2,
            _ => {}
        }
    }
    None
}

/// `\0extract rdb-version bytes key [key ...]`: replies with the keyspace version at which a WATCH starts
/// (R16) and, for each key, its expiry time (0: none) and DUMP payload, or null. It stops after the key that
/// takes the total beyond `bytes`.
///
/// From cluster version 7 on, the payload of a lock is empty. In earlier versions, locks and queues look like
/// strings, and the session asks for their type.
pub(crate) fn extract(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let number = |i| parse_i64(ctx.arg(i)).ok_or(CommandError::NOT_AN_INTEGER);
    let version = Version::from_number(number(1)?).ok_or(CommandError::SYNTAX)?;
    let bytes_max = usize::try_from(number(2)?).map_err(|_| CommandError::SYNTAX)?;
    let (mut found, mut bytes) = (Vec::new(), 0);
    for key in &ctx.args[3..] {
        let payload = ctx.get(key).map(|value| match value {
            Value::Lock(_) if ctx.keyspace.level().dumps_every_type => Vec::new(),
            value => ctx.keyspace.payload(value, version, ctx.now_ms()),
        });
        bytes += payload.as_ref().map_or(0, Vec::len);
        found.push((ctx.expire_at(key).flatten(), payload));
        if bytes > bytes_max {
            break;
        }
    }
    reply.array(2);
    // The version of a workspace is unrelated to that of any shard.
    reply.int(if ctx.keyspace.access_set.is_some() { 0 } else { ctx.keyspace.version() as i64 });
    reply.array(found.len());
    for (expire_at_ms, payload) in found {
        match payload {
            None => reply.null(),
            Some(payload) => {
                reply.array(2);
                reply.int(expire_at_ms.unwrap_or(0) as i64);
                reply.bulk(&payload);
            }
        }
    }
    Ok(())
}
