//! Commands on a whole database.

use std::ops::Range;

use quorate_data::level::Behaviour;
use quorate_data::{error::CommandError, glob::Glob, number::parse_i64, random::Random};
use quorate_inject::{Bug, is_injected};

use super::flush_slots;
use super::listed_keys::{KeyName, ListedDatabase, Stored, stored_from};
use crate::command::estimates::{LOOKUP_STEPS, flush_steps, glob_steps};
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::command::scripts::scripting::is_flush_mode;
use crate::command::server::connection::parse_db;
use crate::command::types::scan::{Cursor, ScanOptions};
use crate::command::{Command, KeyScan, lookup};
use crate::state::keyspace::Keyspace;
use crate::state::requests::removal_charges::COUNT_STEPS_MAX;
use crate::state::sharding::slot::slot;
use crate::state::sharding::slot_set::parse_slot;
use crate::state::storage::table::Record;
use crate::state::versions::read_views::{ViewDatabase, iter_logs_from};

/// `KEYS pattern`
pub(crate) fn keys(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let pattern = ctx.arg(1);
    if let Some(database) = ListedDatabase::of(ctx) {
        return reply_keys(pattern, database.candidates(pattern)?, reply);
    }
    ctx.depend_on_database();
    reply_keys(pattern, stored_from(ctx.keyspace, ctx.db(), 0).filter_map(|(_, name)| Some(name?.key)), reply)
}

fn reply_keys<'a>(
    pattern: &[u8],
    keys: impl Iterator<Item = &'a [u8]>,
    reply: &mut Reply<'_>,
) -> Result<(), CommandError> {
    let glob = Glob::new(pattern);
    let mut found: Vec<&[u8]> = Vec::new();
    let mut visited = 0;
    for key in keys {
        let is_match = if pattern == b"*" { Ok(true) } else { glob.matches(key) };
        visited += 1;
        reply.set_scanned(visited * LOOKUP_STEPS + glob_steps(&glob));
        if is_match? {
            found.push(key);
        }
    }
    reply.array(found.len());
    for key in found {
        reply.bulk(key);
    }
    Ok(())
}

/// `DBSIZE`
pub(crate) fn dbsize(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    if let Some(database) = ListedDatabase::of(ctx) {
        reply.count(database.count());
        return Ok(());
    }
    ctx.depend_on_database();
    reply.count(ctx.keyspace.live_keys(ctx.db()));
    Ok(())
}

/// `RANDOMKEY`
pub(crate) fn randomkey(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    ctx.depend_on_database();
    match random_record(ctx.keyspace, ctx.db(), &mut ctx.random()) {
        Some(record) => reply.bulk(record.key.as_bytes()),
        None => reply.null(),
    }
    Ok(())
}

/// A uniformly random live key. The choice depends only on the keys and the random numbers (R11).
///
/// Rejection sampling: choose one of 2^`bits` hash ranges, with about 16 to 32 keys each. Accept it with a
/// probability proportional to its number of keys, then choose one of them.
#[expect(clippy::disallowed_methods, reason = "only an injected bug uses the layout")]
pub(crate) fn random_record<'a>(
    keyspace: &'a Keyspace,
    db: usize,
    random: &mut Random,
) -> Option<&'a Record> {
    /// An upper bound on the keys in one range: a Poisson variable of mean 32 exceeds 128 once in 10^36.
    const RANGE_KEYS_MAX: u64 = 128;
    /// At least 1 attempt in 16 succeeds, unless most keys have expired.
    const ATTEMPTS_MAX: usize = 2000;
    let table = &keyspace.databases[db].table;
    let keys = table.len() as u64;
    if keys == 0 {
        return None;
    }
    if is_injected(Bug::RandomPickByLayout) {
        return table.any_by_layout(random.next_u64());
    }
    let bits = (keys / 16).checked_ilog2().unwrap_or(0);
    let places = if bits == 0 { keys } else { RANGE_KEYS_MAX };
    for _ in 0..ATTEMPTS_MAX {
        let first = (random.next_u64() >> (63 - bits) >> 1) << 1 << (63 - bits);
        let last = first | u64::MAX >> bits;
        let n = random.below(places) as usize;
        if n < table.count_between(first, last) {
            let record = table.iter_from(first).nth(n).map(|(_, record)| record);
            if let Some(record) = record.filter(|record| !keyspace.is_expired(record)) {
                return Some(record);
            }
        }
    }
    let live =
        |from| table.iter_from(from).map(|(_, record)| record).find(|record| !keyspace.is_expired(record));
    live(random.next_u64()).or_else(|| live(0))
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`, and CLUSTERSCAN, which also has `[SLOT slot]`.
pub(crate) fn scan(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let level = ctx.keyspace.level();
    if let Some(database) = ListedDatabase::of(ctx) {
        return reply_scan(ctx.args, level, || (), |hash, count| database.page(hash, count), reply);
    }
    let from = |hash, _| stored_from(ctx.keyspace, ctx.db(), hash);
    reply_scan(ctx.args, level, || ctx.depend_on_database(), from, reply)
}

/// `from` gets a hash and the COUNT. It iterates from that hash on, and yields `None` for a key that counts
/// as work but is not returned.
fn reply_scan<'a, I: Iterator<Item = Stored<'a>>>(
    args: &[&[u8]],
    level: &Behaviour,
    on_parsed: impl FnOnce(),
    from: impl FnOnce(u64, usize) -> I,
    reply: &mut Reply<'_>,
) -> Result<(), CommandError> {
    const INVALID_CURSOR: CommandError = CommandError::fixed("ERR Invalid cursor");
    const SLOT_TWICE: CommandError = CommandError::fixed("ERR SLOT option can only be specified once");
    let is_clusterscan = lookup(args[0]).is_some_and(|command| command.scans == Some(KeyScan::ClusterPage));
    let cursor =
        Cursor::parse(args[1], level).map_err(|error| if is_clusterscan { INVALID_CURSOR } else { error })?;
    let (mut type_name, mut slots): (Option<&[u8]>, Vec<&[u8]>) = (None, Vec::new());
    let options = ScanOptions::parse(&args[2..], |option, value| {
        if is_clusterscan && option.eq_ignore_ascii_case(b"slot") {
            slots.push(value);
            return true;
        }
        type_name = Some(value);
        option.eq_ignore_ascii_case(b"type")
    })?;
    let only_slot = match slots[..] {
        [] => None,
        [number] => Some(parse_slot(number)?),
        _ => return Err(SLOT_TWICE),
    };
    on_parsed();
    let is_wanted = |name: KeyName<'_>| {
        type_name.is_none_or(|wanted| wanted.eq_ignore_ascii_case(name.type_name.as_bytes()))
            && only_slot.is_none_or(|only| only == slot(name.key))
            && options.matches(name.key)
    };
    let page = options.page(
        cursor,
        |hash| from(hash, options.count()),
        |name| name.is_some_and(is_wanted),
        reply,
    )?;
    page.reply(reply, 1, |reply, name| name.iter().for_each(|name| reply.bulk(name.key)));
    Ok(())
}

/// A command on a whole database of a read view, in all logs. It gets the arguments, the cluster version and
/// a seed, and writes nothing if it fails.
type ViewHandler =
    fn(&[ViewDatabase<'_>], &[&[u8]], &Behaviour, u64, &mut Reply<'_>) -> Result<(), CommandError>;

/// The handler of KEYS, SCAN, DBSIZE or RANDOMKEY in a read view.
pub(crate) fn view_handler(command: &Command) -> Option<ViewHandler> {
    Some(match command.scans? {
        KeyScan::All => |logs, args, _, _, reply| {
            reply_keys(
                args[1],
                iter_logs_from(logs, 0).filter_map(|(_, record)| Some(record?.key.as_bytes())),
                reply,
            )
        },
        KeyScan::Page | KeyScan::ClusterPage => |logs, args, level, _, reply| {
            let from =
                |hash, _| iter_logs_from(logs, hash).map(|(hash, record)| (hash, record.map(KeyName::of)));
            reply_scan(args, level, || (), from, reply)
        },
        KeyScan::Count => |logs, _, _, _, reply| {
            reply.count(logs.iter().map(|log| log.count_keys(usize::MAX)).sum::<usize>());
            Ok(())
        },
        KeyScan::Random => |logs, _, _, seed, reply| {
            let start = Random::new(seed).next_u64();
            match iter_logs_from(logs, start).chain(iter_logs_from(logs, 0)).find_map(|(_, record)| record) {
                Some(record) => reply.bulk(record.key.as_bytes()),
                None => reply.null(),
            }
            Ok(())
        },
    })
}

/// `FLUSHDB [ASYNC | SYNC] [SLOTS first last ... [DROPINDEXES]]`: both modes free memory lazily.
pub(crate) fn flushdb(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let db = ctx.db();
    flush(ctx, db..db + 1, reply)
}

/// `FLUSHALL [ASYNC | SYNC] [SLOTS first last ... [DROPINDEXES]]`
pub(crate) fn flushall(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let all = 0..ctx.keyspace.databases();
    flush(ctx, all, reply)
}

fn flush(ctx: &mut WriteCtx<'_>, databases: Range<usize>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let (options, drops_indexes) = match flush_options(ctx.args) {
        [options @ .., last]
            if last.eq_ignore_ascii_case(b"dropindexes") && ctx.keyspace.level().has_search =>
        {
            (options, true)
        }
        options => (options, options.is_empty()),
    };
    let slots = match options {
        [] => None,
        [word, ranges @ ..]
            if word.eq_ignore_ascii_case(b"slots") && ctx.keyspace.level().has_newer_options =>
        {
            Some(flush_slots::parse_ranges(ranges)?)
        }
        _ => return Err(CommandError::SYNTAX),
    };
    ctx.keyspace.check_flush_in_region(databases.clone())?;
    let keys: u64 = databases.clone().map(|db| ctx.keyspace.databases[db].table.len() as u64).sum();
    ctx.check_room_for_flush(keys)?;
    if !ctx.keyspace.charge_undo_of_flush(keys) {
        return Err(CommandError::REQUEST_MEMORY);
    }
    if drops_indexes {
        ctx.keyspace.flush_search_indexes(databases.clone(), slots.is_some());
    }
    let of_slots = if slots.is_some() { keys * LOOKUP_STEPS } else { 0 };
    reply.set_scanned(of_slots + flush_steps(ctx.keyspace, databases.clone()));
    ctx.keyspace.charge_removal(usize::from(keys > 0), COUNT_STEPS_MAX);
    for db in databases {
        match &slots {
            Some(slots) => ctx.keyspace.flush_slots(db, slots),
            None => ctx.keyspace.flush(db),
        }
    }
    reply.ok();
    Ok(())
}

/// The arguments of FLUSHALL or FLUSHDB after ASYNC or SYNC.
#[must_use]
pub fn flush_options<'a, 'b>(args: &'a [&'b [u8]]) -> &'a [&'b [u8]] {
    &args[1 + usize::from(args.get(1).is_some_and(|word| is_flush_mode(word)))..]
}

/// `SWAPDB index1 index2`
pub(crate) fn swapdb(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    const FIRST: CommandError = CommandError::fixed("ERR invalid first DB index");
    const SECOND: CommandError = CommandError::fixed("ERR invalid second DB index");
    let databases = ctx.keyspace.databases();
    let is_integer = |arg| parse_i64(arg).is_some_and(|n| i32::try_from(n).is_ok());
    if !is_integer(ctx.arg(1)) {
        return Err(FIRST);
    }
    if !is_integer(ctx.arg(2)) {
        return Err(SECOND);
    }
    let (a, b) = (parse_db(ctx.arg(1), databases)?, parse_db(ctx.arg(2), databases)?);
    ctx.keyspace.swap(a, b);
    reply.ok();
    Ok(())
}
