//! `DEBUG`: subcommands for tests of clients and of the server. The session checks `enable-debug-command`
//! first.
//!
//! Switches that change replies, such as [`SCRIPTS_MAY_DEBUG`], are replicated settings (R12). Subcommands
//! that tune a feature which Quorate lacks are accepted and do nothing.

mod digest;

use digest::Digest;
use quorate_data::{
    error::CommandError,
    glob::Glob,
    number::parse_i64,
    rdb,
    types::string::Str,
    value::{Parts, Value},
};

use crate::command::estimates::{encoding_steps, glob_steps};
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::state::catalog::settings::{RECLAIMS_LAZILY, SCRIPTS_MAY_DEBUG, SKIPS_CHECKSUMS};
use crate::state::keyspace::Expiry;
use crate::state::storage::table::Record;

type Outcome = Result<(), CommandError>;

/// The longest DEBUG SLEEP.
const SLEEP_MS_MAX: f64 = 3_600_000.0;

/// The limits of one DEBUG POPULATE. Every replica executes it within one entry.
const POPULATE_KEYS_MAX: usize = 10_000_000;
const POPULATE_BYTES_MAX: usize = 4 << 30;

/// Redis subcommands whose purpose is to make the server fail.
const CRASHING_SUBCOMMANDS: [&str; 9] =
    ["segfault", "panic", "oom", "assert", "leak", "restart", "crash-and-recover", "replicate", "crash"];

/// The error for an unknown DEBUG subcommand or a wrong number of arguments.
pub(crate) fn bad_subcommand(word: &[u8]) -> CommandError {
    let shown = String::from_utf8_lossy(&word[..word.len().min(128)]);
    if CRASHING_SUBCOMMANDS.iter().any(|harmful| harmful.eq_ignore_ascii_case(&shown)) {
        let name = shown.to_ascii_uppercase();
        return CommandError::new(format!("ERR DEBUG {name} is refused: it exists to make a server fail"));
    }
    CommandError::new(format!(
        "ERR unknown subcommand or wrong number of arguments for '{shown}'. Try DEBUG HELP."
    ))
}

/// `DEBUG SLEEP seconds`: every replica sleeps. Tests use it to show that heartbeats do not wait for apply
/// (R20).
pub(crate) fn sleep(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let seconds: Option<f64> = std::str::from_utf8(ctx.arg(2)).ok().and_then(|text| text.parse().ok());
    let ms = seconds.filter(|seconds| seconds.is_finite()).ok_or(CommandError::NOT_A_FLOAT)? * 1000.0;
    ctx.sleep(ms.clamp(0.0, SLEEP_MS_MAX) as u64);
    reply.ok();
    Ok(())
}

/// `DEBUG POPULATE count [prefix [size]]`: keys that exist already keep their values.
pub(crate) fn populate(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let number = |i: usize| {
        let n = parse_i64(ctx.arg(i)).ok_or(CommandError::NOT_AN_INTEGER)?;
        usize::try_from(n).map_err(|_| CommandError::OUT_OF_RANGE)
    };
    let count = number(2)?;
    let size = if ctx.args.len() > 4 { number(4)? } else { 0 };
    if count > POPULATE_KEYS_MAX || count.saturating_mul(size) > POPULATE_BYTES_MAX {
        return Err(CommandError::fixed(
            "ERR DEBUG POPULATE creates up to 10 million keys and 4 GiB at once",
        ));
    }
    let prefix = if ctx.args.len() > 3 { ctx.arg(3) } else { b"key" };
    // Each shard creates its own keys, so a workspace creates none.
    let count = if ctx.keyspace.access_set.is_some() { 0 } else { count };
    for n in 0..count {
        let key = [prefix, format!(":{n}").as_bytes()].concat();
        if ctx.keyspace.owns(&key) && !ctx.exists(&key) {
            let mut value = format!("value:{n}").into_bytes();
            if size > 0 {
                value.resize(size, 0);
            }
            ctx.set(&key, Str::new(&value), Expiry::Clear);
        }
    }
    reply.ok();
    Ok(())
}

/// `DEBUG SET-DISABLE-DENY-SCRIPTS 0 | 1`: whether scripts may call DEBUG.
pub(crate) fn set_disable_deny_scripts(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    switch(ctx, SCRIPTS_MAY_DEBUG, is_on(ctx.arg(2)), reply)
}

/// `DEBUG SET-SKIP-CHECKSUM-VALIDATION 0 | 1`: whether RESTORE accepts payloads with a wrong checksum.
pub(crate) fn set_skip_checksum_validation(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    switch(ctx, SKIPS_CHECKSUMS, is_on(ctx.arg(2)), reply)
}

/// `DEBUG SET-ACTIVE-EXPIRE 0 | 1`: with 0, expired keys are invisible as always, but they are freed and
/// notified only after a command has looked one of them up.
pub(crate) fn set_active_expire(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    switch(ctx, RECLAIMS_LAZILY, !is_on(ctx.arg(2)), reply)
}

fn switch(ctx: &mut WriteCtx<'_>, setting: &str, on: bool, reply: &mut Reply<'_>) -> Outcome {
    if on || ctx.keyspace.metadata().contains_key(setting) {
        ctx.keyspace.set_metadata(setting, on.then_some(b"1"));
    }
    reply.ok();
    Ok(())
}

/// As with C's `atoi`, text that is not a number counts as 0.
fn is_on(arg: &[u8]) -> bool {
    parse_i64(arg).is_some_and(|n| n != 0)
}

/// Replies OK, for subcommands such as `DEBUG CHANGE-REPL-ID`: the identity of the Raft log never changes.
pub(crate) fn nothing_to_do(_: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    reply.ok();
    Ok(())
}

/// `DEBUG QUICKLIST-PACKED-THRESHOLD size`: only validates the size. The threshold is not configurable.
pub(crate) fn quicklist_packed_threshold(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    const MAX: u64 = (4 << 30) - (1 << 20);
    const BAD: CommandError =
        CommandError::fixed("ERR argument must be a memory value bigger than 1 and smaller than 4gb");
    memory_value(ctx.arg(2)).filter(|size| *size <= MAX).ok_or(BAD)?;
    reply.ok();
    Ok(())
}

/// Parses a size such as `100`, `100b` or `1kb`.
fn memory_value(text: &[u8]) -> Option<u64> {
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let factor: u64 = match text[digits..].to_ascii_lowercase().as_slice() {
        b"" | b"b" => 1,
        b"k" => 1000,
        b"kb" => 1 << 10,
        b"m" => 1_000_000,
        b"mb" => 1 << 20,
        b"g" => 1_000_000_000,
        b"gb" => 1 << 30,
        _ => return None,
    };
    let number: u64 = std::str::from_utf8(&text[..digits]).ok()?.parse().ok()?;
    number.checked_mul(factor)
}

/// `DEBUG DIGEST`: the digest of all databases.
pub(crate) fn whole_digest(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    ctx.depend_on_all_databases();
    let keyspace = ctx.keyspace;
    let mut digest = Digest::default();
    let mut steps = 0;
    for (db, database) in keyspace.databases.iter().enumerate() {
        let records = || database.table.iter_from(0).map(|(_, record)| record);
        let mut live = records().filter(|record| !keyspace.is_expired(record)).peekable();
        if live.peek().is_some() {
            digest.database(db);
        }
        for record in live {
            digest.record(record);
            steps += encoding_steps(record.value.size());
        }
    }
    reply.set_scanned(steps);
    reply.simple(&digest.text());
    Ok(())
}

/// `DEBUG DIGEST-VALUE [key ...]`: the digest of each value; zeros for a missing key.
pub(crate) fn value_digests(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let keys = &ctx.args[2..];
    reply.array(keys.len());
    for key in keys {
        let mut digest = Digest::default();
        if let Some(record) = ctx.peek_in(ctx.db(), key) {
            digest.value(record);
        }
        reply.simple(&digest.text());
    }
    Ok(())
}

fn record<'a>(ctx: &ReadCtx<'a>) -> Result<&'a Record, CommandError> {
    ctx.peek_in(ctx.db(), ctx.arg(2)).ok_or(CommandError::NO_SUCH_KEY)
}

/// `DEBUG OBJECT key`. Addresses differ between replicas, so the hash of the key is shown instead (R13).
pub(crate) fn object(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let value = &record(ctx)?.value;
    let serialized_len = match value {
        Value::Queue(_) | Value::Stream(_) => {
            rdb::value_len(&ctx.keyspace.payload(value, rdb::Version::default(), ctx.now_ms()))
        }
        _ => rdb::serialized_len(value),
    };
    let mut text = format!(
        "Value at:{:#x} refcount:1 encoding:{} serializedlength:{} lru:{} lru_seconds_idle:0",
        ctx.keyspace.settings.rules.hash(ctx.arg(2)),
        value.encoding(),
        serialized_len,
        (ctx.now_ms() / 1000) & 0xff_ffff,
    );
    if let Value::List(list) = value
        && list.encoding() == "quicklist"
    {
        let (nodes, bytes) = list.listpacks(ctx.rules().list_limit);
        let average = list.len() as f64 / nodes as f64;
        text.push_str(&format!(
            " ql_nodes:{nodes} ql_avg_node:{average:.2} ql_listpack_max:{} ql_compressed:0 \
             ql_uncompressed_size:{bytes}",
            ctx.rules().list_limit.parameter(),
        ));
    }
    reply.simple(&text);
    Ok(())
}

/// `DEBUG SDSLEN key`: lengths and allocation sizes, derived from the contents alone.
pub(crate) fn sdslen(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    const NO_STRING: CommandError = CommandError::fixed("ERR Not an sds encoded string.");
    let record = record(ctx)?;
    let Value::String(string) = &record.value else { return Err(NO_STRING) };
    if string.as_i64().is_some() && string.encoding() == "int" {
        return Err(NO_STRING);
    }
    let (key, value) = (record.key.as_bytes().len(), string.len());
    reply.simple(&format!(
        "key_sds_len:{key}, key_sds_avail:0, key_zmalloc: {key}, val_sds_len:{value}, val_sds_avail:0, \
         val_zmalloc: {value}"
    ));
    Ok(())
}

/// `DEBUG LISTPACK key`
pub(crate) fn listpack(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    reply_elements(ctx, "listpack", CommandError::fixed("ERR Not a listpack encoded object."), reply)
}

/// `DEBUG QUICKLIST key`
pub(crate) fn quicklist(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    reply_elements(ctx, "quicklist", CommandError::fixed("ERR Not a quicklist encoded object."), reply)
}

/// Replies with the elements of a value, one per line. Redis writes them to the server's standard output
/// instead.
fn reply_elements(ctx: &ReadCtx<'_>, encoding: &str, other: CommandError, reply: &mut Reply<'_>) -> Outcome {
    let value = &record(ctx)?.value;
    let Parts::Collection(collection) = value.parts() else { return Err(other) };
    if value.encoding() != encoding {
        return Err(other);
    }
    let mut text = format!("{encoding} of {} elements\n", collection.field_count());
    for (i, field) in collection.fields_from(0).enumerate() {
        text.push_str(&format!("{i}: {} bytes [{}]\n", field.len(), field.escape_ascii()));
    }
    reply.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

/// `DEBUG HTSTATS db`
pub(crate) fn htstats(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    const OUT_OF_RANGE: CommandError = CommandError::fixed("ERR Out of range database");
    let db = parse_i64(ctx.arg(2)).ok_or(CommandError::NOT_AN_INTEGER)?;
    let db = usize::try_from(db).ok().filter(|db| *db < ctx.keyspace.databases()).ok_or(OUT_OF_RANGE)?;
    ctx.depend_on_all_databases();
    let stats = ctx.keyspace.stats(db);
    let text = format!(
        "[Dictionary HT]\n number of elements: {}\n[Expires HT]\n number of elements: {}\n",
        stats.keys, stats.expires
    );
    reply.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

/// `DEBUG HTSTATS-KEY key`: large collections are trees ordered by hash.
pub(crate) fn htstats_key(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    const NO_TABLE: CommandError = CommandError::fixed(
        "ERR The value stored at the specified key is not represented using an hash table",
    );
    let elements = match &record(ctx)?.value {
        Value::Set(set) if set.encoding() == "hashtable" => set.len(),
        Value::Hash(hash) if hash.encoding() == "hashtable" => hash.len(),
        Value::SortedSet(set) if set.encoding() == "skiplist" => set.len(),
        _ => return Err(NO_TABLE),
    };
    let text = format!("Tree in the order of hashes:\n number of elements: {elements}\n");
    reply.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

/// `DEBUG STRINGMATCH-LEN pattern string`: whether the pattern matches.
pub(crate) fn stringmatch_len(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let glob = Glob::new(ctx.arg(2));
    let is_match = glob.matches(ctx.arg(3));
    reply.set_scanned(glob_steps(&glob));
    reply.int(is_match?.into());
    Ok(())
}

/// `DEBUG STRUCTSIZE`: the sizes in bytes of the per-key structures.
pub(crate) fn structsize(_: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    // In a transaction, every binary must give the same reply (R204).
    const _: () = assert!(size_of::<Record>() == 64 && size_of::<Value>() == 24);
    reply.bulk(b"bits:64 record:64 value:24 ");
    Ok(())
}

/// `DEBUG ERROR text`: replies with that error.
pub(crate) fn error(ctx: &ReadCtx<'_>, _: &mut Reply<'_>) -> Outcome {
    Err(CommandError::new(String::from_utf8_lossy(ctx.arg(2)).into_owned()))
}

/// `DEBUG PROTOCOL type`: an example of each kind of reply.
pub(crate) fn protocol(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    const UNKNOWN: CommandError = CommandError::fixed(
        "ERR Wrong protocol type name. Please use one of the following: \
         string|integer|double|bignum|null|array|set|map|attrib|push|verbatim|true|false",
    );
    let numbers = |reply: &mut Reply<'_>| (0..3).for_each(|n| reply.int(n));
    match ctx.arg(2).to_ascii_lowercase().as_slice() {
        b"string" => reply.bulk(b"Hello World"),
        b"integer" => reply.int(12345),
        b"double" => reply.double(3141.0 / 1000.0),
        b"bignum" => reply.big_number("1234567999999999999999999999999999999"),
        b"null" => reply.null(),
        b"array" => {
            reply.array(3);
            numbers(reply);
        }
        b"set" => {
            reply.set(3);
            numbers(reply);
        }
        b"map" => {
            reply.map(3);
            for n in 0..3 {
                reply.int(n);
                reply.boolean(n == 1);
            }
        }
        b"attrib" => reply.example_attribute(),
        b"push" => reply.example_push(),
        b"verbatim" => reply.verbatim(*b"txt", b"This is a verbatim\nstring"),
        b"true" => reply.boolean(true),
        b"false" => reply.boolean(false),
        _ => return Err(UNKNOWN),
    }
    Ok(())
}
