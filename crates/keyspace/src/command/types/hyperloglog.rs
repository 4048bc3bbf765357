//! Commands on HyperLogLogs, which are strings.

use quorate_data::error::CommandError;
use quorate_data::types::hyperloglog::{self, RegisterUpdate, Union};
use quorate_data::types::string::Str;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::state::keyspace::Expiry;
use crate::state::observers::events::NotifyFlags;

type Outcome = Result<(), CommandError>;

const NOT_A_HYPERLOGLOG: CommandError =
    CommandError::fixed("WRONGTYPE Key is not a valid HyperLogLog string value.");
/// The bytes of a string that is a valid HyperLogLog.
fn bytes_of(string: &Str) -> Result<&[u8], CommandError> {
    // An integer-encoded string is never a HyperLogLog.
    string.as_slice().filter(|bytes| hyperloglog::is_hyperloglog(bytes)).ok_or(NOT_A_HYPERLOGLOG)
}

/// `PFADD key [element ...]`
pub(crate) fn pfadd(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, len_max) = (ctx.arg(1), ctx.rules().hll_sparse_bytes_max);
    let places: SmallVec<RegisterUpdate, 8> =
        ctx.args.get(2..).unwrap_or_default().iter().map(|element| RegisterUpdate::of(element)).collect();
    let Some(string) = ctx.get_string(key)? else {
        let mut bytes = hyperloglog::new();
        for place in places {
            hyperloglog::raise(&mut bytes, place, len_max)?;
        }
        hyperloglog::invalidate_cache(&mut bytes);
        ctx.set(key, Str::raw(bytes), Expiry::Clear);
        ctx.notify(NotifyFlags::STRING, "pfadd", key);
        reply.int(1);
        return Ok(());
    };
    let bytes = bytes_of(string)?;
    let changed = if hyperloglog::is_dense(bytes) {
        places.iter().any(|place| hyperloglog::would_raise_dense(bytes, *place))
            && ctx.modify_string(key)?.is_some_and(|string| {
                let bytes = string.bytes_mut(0);
                places.iter().for_each(|place| {
                    hyperloglog::raise_dense(bytes, *place);
                });
                hyperloglog::invalidate_cache(bytes);
                true
            })
    } else {
        let mut bytes = bytes.to_vec();
        let mut changed = false;
        for place in places {
            changed |= hyperloglog::raise(&mut bytes, place, len_max)?;
        }
        if changed {
            hyperloglog::invalidate_cache(&mut bytes);
            ctx.set(key, Str::raw(bytes), Expiry::Keep);
        }
        changed
    };
    if changed {
        ctx.notify(NotifyFlags::STRING, "pfadd", key);
    }
    reply.int(i64::from(changed));
    Ok(())
}

/// `PFCOUNT key [key ...]`: a pure read. Redis caches the estimate in the string. Quorate never writes it
/// there, but uses one that came with the value.
pub(crate) fn pfcount(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let count = match ctx.args.get(1..).unwrap_or_default() {
        [key] => estimate(ctx, key)?,
        keys => {
            let mut union = Union::default();
            for key in keys {
                if let Some(string) = ctx.get_string(key)? {
                    union.merge(bytes_of(string)?)?;
                }
            }
            union.count()
        }
    };
    reply.int(i64::try_from(count).unwrap_or(i64::MAX));
    Ok(())
}

/// The estimate for one key, using the node-local cache.
fn estimate(ctx: &ReadCtx<'_>, key: &[u8]) -> Result<u64, CommandError> {
    let (keyspace, hash) = (ctx.keyspace, ctx.keyspace.hash(key));
    let Some(record) = ctx.hashed_record(hash, key) else { return Ok(0) };
    let bytes = bytes_of(record.value.as_string()?)?;
    // A key that the current command has changed may change again under the same version, so it is not
    // cached.
    let version = record.version();
    let settled = version <= keyspace.version();
    // Clients cannot craft colliding ids: the seed depends on the cluster's secret.
    let id = xxh3_64_with_seed(key, hash.wrapping_add(ctx.db() as u64));
    if settled && let Some(count) = keyspace.hll_cache.get(id, version) {
        return Ok(count);
    }
    let count = hyperloglog::count(bytes)?;
    if settled {
        keyspace.hll_cache.insert(id, version, count);
    }
    Ok(count)
}

/// `PFMERGE destkey [sourcekey ...]`
pub(crate) fn pfmerge(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, len_max) = (ctx.arg(1), ctx.rules().hll_sparse_bytes_max);
    let mut union = Union::default();
    let mut any_dense = false;
    for key in ctx.args.get(1..).unwrap_or_default() {
        if let Some(string) = ctx.get_string(key)? {
            let bytes = bytes_of(string)?;
            any_dense |= hyperloglog::is_dense(bytes);
            union.merge(bytes)?;
        }
    }
    let mut bytes = match ctx.get_string(key)? {
        Some(string) => bytes_of(string)?.to_vec(),
        None => hyperloglog::new(),
    };
    if any_dense {
        hyperloglog::make_dense(&mut bytes)?;
    }
    union.merge_into(&mut bytes, len_max)?;
    ctx.args.iter().skip(1).for_each(|key| ctx.count_as_read(key));
    ctx.set(key, Str::raw(bytes), Expiry::Keep);
    ctx.notify(NotifyFlags::STRING, "pfadd", key);
    reply.ok();
    Ok(())
}

/// `PFDEBUG GETREG | DECODE | ENCODING | TODENSE key`
pub(crate) fn pfdebug(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    const NO_KEY: CommandError = CommandError::fixed("ERR The specified key does not exist");
    const NOT_SPARSE: CommandError = CommandError::fixed("ERR HLL encoding is not sparse");
    let (name, key) = (ctx.arg(1), ctx.arg(2));
    let bytes = bytes_of(ctx.get_string(key)?.ok_or(NO_KEY)?)?;
    let is_dense = hyperloglog::is_dense(bytes);
    match name.to_ascii_lowercase().as_slice() {
        b"getreg" => {
            let mut union = Union::default();
            union.merge(bytes)?;
            make_dense(ctx, key)?;
            reply.array(hyperloglog::REGISTERS);
            union.registers().iter().for_each(|&value| reply.int(value.into()));
        }
        b"decode" if is_dense => return Err(NOT_SPARSE),
        b"decode" => reply.bulk(hyperloglog::describe_runs(bytes)?.as_bytes()),
        b"encoding" => reply.simple(if is_dense { "dense" } else { "sparse" }),
        b"todense" => {
            make_dense(ctx, key)?;
            reply.int(i64::from(!is_dense));
        }
        _ => {
            let name = String::from_utf8_lossy(name);
            return Err(CommandError::new(format!("ERR Unknown PFDEBUG subcommand '{name}'")));
        }
    }
    Ok(())
}

fn make_dense(ctx: &mut WriteCtx<'_>, key: &[u8]) -> Outcome {
    if let Some(string) = ctx.get_string(key)? {
        let bytes = bytes_of(string)?;
        if !hyperloglog::is_dense(bytes) {
            let mut bytes = bytes.to_vec();
            hyperloglog::make_dense(&mut bytes)?;
            ctx.set(key, Str::raw(bytes), Expiry::Keep);
        }
    }
    Ok(())
}

/// `PFSELFTEST`: counts a known number of elements in both encodings.
pub(crate) fn pfselftest(_: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    /// Five times the standard error of 0.81 %. It is checked from `COUNT_MIN` elements on.
    const ERROR_MAX: f64 = 0.0405;
    const COUNT_MIN: u32 = 1000;
    const COUNT_MAX: u32 = 20_000;
    /// Redis's default. Most of the test runs with the dense encoding.
    const SPARSE_LEN_MAX: usize = 3000;
    let failed = |what: &str, n: u32| CommandError::new(format!("TESTFAILED {what} after {n} elements"));
    let (mut sparse, mut dense) = (hyperloglog::new(), hyperloglog::new());
    hyperloglog::make_dense(&mut dense)?;
    for n in 1..=COUNT_MAX {
        let place = RegisterUpdate::of(&n.to_le_bytes());
        let in_sparse = hyperloglog::raise(&mut sparse, place, SPARSE_LEN_MAX)?;
        let in_dense = hyperloglog::raise(&mut dense, place, SPARSE_LEN_MAX)?;
        if in_sparse != in_dense {
            return Err(failed("the encodings differ", n));
        }
        if n >= COUNT_MIN && n.is_power_of_two() || n == COUNT_MAX {
            hyperloglog::invalidate_cache(&mut sparse);
            hyperloglog::invalidate_cache(&mut dense);
            let (a, b) = (hyperloglog::count(&sparse)?, hyperloglog::count(&dense)?);
            if a != b {
                return Err(failed("the estimates differ", n));
            }
            if (a as f64 - f64::from(n)).abs() > f64::from(n) * ERROR_MAX {
                return Err(failed("the estimate is wrong", n));
            }
        }
    }
    reply.ok();
    Ok(())
}
