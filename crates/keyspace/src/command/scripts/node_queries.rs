//! Node-local commands that scripts may call, such as INFO and PUBSUB. A script must behave the same on every
//! replica (R13), so it gets only replicated data. Everything else is empty, and no channel has subscribers.

use std::fmt::Write as _;

use quorate_data::error::CommandError;

use crate::command::invoke::context::ReadCtx;
use crate::command::modules;
use crate::command::reply::Reply;
use crate::state::transactions::access_set::AllKeys;

pub(crate) fn info(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    reply.verbatim(*b"txt", info_text(ctx).as_bytes());
    Ok(())
}

/// Every acknowledged write is durable, so the last save is now.
pub(crate) fn lastsave(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    reply.int((ctx.keyspace.time_ms() / 1000).cast_signed());
    Ok(())
}

pub(crate) fn memory_stats(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    ctx.keyspace.needs_all(AllKeys::Loaded);
    reply.map(1);
    reply.bulk(b"keys.count");
    reply.count((0..ctx.keyspace.databases()).map(|db| ctx.keyspace.live_keys(db)).sum());
    Ok(())
}

pub(crate) fn numsub(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let channels = &ctx.args[2..];
    reply.array(2 * channels.len());
    for channel in channels {
        reply.bulk(channel);
        reply.int(0);
    }
    Ok(())
}

pub(crate) fn slowlog_get(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    if ctx.keyspace.level().follows_redis_8_8 {
        slowlog_count(ctx.args)?;
    }
    reply.array(0);
    Ok(())
}

pub(crate) fn zero(_: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    reply.int(0);
    Ok(())
}

pub(crate) fn empty(_: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    reply.array(0);
    Ok(())
}

/// The number of entries that SLOWLOG GET asks for.
///
/// # Errors
/// The arguments are invalid.
pub fn slowlog_count(args: &[&[u8]]) -> Result<usize, CommandError> {
    const BAD: CommandError = CommandError::fixed("ERR count should be greater than or equal to -1");
    let count = match args {
        [_, _] => 10,
        [_, _, count] => quorate_resp::parse_integer(count).filter(|count| *count >= -1).ok_or(BAD)?,
        _ => return Err(CommandError::wrong_arity("slowlog|get")),
    };
    // -1: all.
    Ok(usize::try_from(count).unwrap_or(usize::MAX))
}

/// The requested INFO sections, as far as they follow from the replicated state.
fn info_text(ctx: &ReadCtx<'_>) -> String {
    let asked = |name: &str| {
        let is_all = |word: &&[u8]| {
            ["all", "default", "everything"].iter().any(|all| word.eq_ignore_ascii_case(all.as_bytes()))
        };
        let is_asked = |word: &&[u8]| word.eq_ignore_ascii_case(name.as_bytes()) || is_all(word);
        ctx.args.len() == 1 || ctx.args[1..].iter().any(is_asked)
    };
    let setting = |name: &str, default: &str| {
        let value = ctx.keyspace.metadata().get(&format!("config.{name}"));
        value.map_or_else(|| default.to_owned(), |value| String::from_utf8_lossy(value).into_owned())
    };
    let mut out = String::new();
    // Writing to a String cannot fail.
    if asked("server") {
        let version = ctx.keyspace.level().redis_version();
        let _ = write!(out, "# Server\r\nredis_version:{version}\r\nredis_mode:standalone\r\n\r\n");
    }
    if asked("memory") {
        let (limit, policy) = (setting("maxmemory", "0"), setting("maxmemory-policy", "noeviction"));
        let _ = write!(out, "# Memory\r\nmaxmemory:{limit}\r\nmaxmemory_policy:{policy}\r\n\r\n");
    }
    if asked("replication") {
        out += "# Replication\r\nrole:master\r\n\r\n";
    }
    if asked("modules") && ctx.keyspace.level().has_module_types {
        let _ = write!(out, "# Modules\r\n{}\r\n", modules::info(ctx.keyspace.level()));
    }
    let is_extended = ctx.keyspace.level().extends_script_info;
    if asked("cluster") && is_extended {
        out += "# Cluster\r\ncluster_enabled:0\r\n\r\n";
    }
    if asked("keyspace") {
        ctx.keyspace.needs_all(AllKeys::Loaded);
        out += "# Keyspace\r\n";
        for db in 0..ctx.keyspace.databases() {
            let stats = ctx.keyspace.stats(db);
            if stats.keys > 0 {
                let ttl_ms =
                    if is_extended { ctx.keyspace.mean_ttl_ms(db, ctx.keyspace.time_ms()) } else { 0 };
                let _ =
                    write!(out, "db{db}:keys={},expires={},avg_ttl={ttl_ms}\r\n", stats.keys, stats.expires);
            }
        }
    }
    out
}
