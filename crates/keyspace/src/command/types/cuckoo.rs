//! Commands on cuckoo filters.

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_data::types::cuckoo::{Cuckoo, CuckooHeader, Item, Settings};
use quorate_data::types::filter::{Budget, Header};

use super::filters::{
    self, Add, BAD_CAPACITY, CAPACITY_MAX, EXPANSION_MAX, NOT_FOUND, Outcome, UNKNOWN_ARGUMENT,
};
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;

/// A filter with this many layers refuses further commands that add items. It is the default of Redis's
/// `cf-max-expansions`.
const EXPANSIONS_MAX: usize = 32;
/// What Redis adds to the size in CF.INFO for the filter, and for each layer.
const FILTER_OVERHEAD_BYTES: usize = 40;
const LAYER_OVERHEAD_BYTES: usize = 16;

const INVALID_POSITION: CommandError = CommandError::fixed("Invalid position");

/// What a command does with an item that the filter contains.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Duplicates {
    Add,
    Skip,
}

fn parse_option(name: &str, text: &[u8], min: i64, max: i64) -> Outcome<i64> {
    match parse_i64(text) {
        Some(number) if (min..=max).contains(&number) => Ok(number),
        Some(_) => Err(CommandError::new(format!("{name}: value must be in the range [{min}, {max}]"))),
        None => Err(CommandError::new(format!("Couldn't parse {name}"))),
    }
}

fn parse_capacity(text: &[u8], bucket_size: u8) -> Outcome<u32> {
    match parse_i64(text).ok_or(BAD_CAPACITY)? {
        capacity if (2 * i64::from(bucket_size)..=CAPACITY_MAX).contains(&capacity) => Ok(capacity as u32),
        _ => Err(CommandError::fixed("Capacity must be in the range [2 * BUCKETSIZE, 1073741824]")),
    }
}

pub(crate) fn reserve(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (options, []) = ctx.args[3..].as_chunks() else {
        return Err(CommandError::wrong_arity("cf.reserve"));
    };
    let mut settings = Settings::default();
    // Of a repeated option, the first counts.
    for [option, value] in options.iter().rev() {
        match &option.to_ascii_uppercase()[..] {
            b"BUCKETSIZE" => settings.bucket_size = parse_option("BUCKETSIZE", value, 1, 255)? as u8,
            b"MAXITERATIONS" => {
                settings.iterations_max = parse_option("MAXITERATIONS", value, 1, 65535)? as u16
            }
            b"EXPANSION" => settings.expansion = parse_option("EXPANSION", value, 0, EXPANSION_MAX)? as u16,
            _ => return Err(CommandError::SYNTAX),
        }
    }
    settings.capacity = parse_capacity(ctx.arg(2), settings.bucket_size)?;
    filters::create(ctx, reply, "cf.reserve", CuckooHeader::new(settings))?;
    reply.ok();
    Ok(())
}

pub(crate) fn add(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    add_items(Add::plain(ctx, "cf.add"), Duplicates::Add, ctx, reply)
}

pub(crate) fn addnx(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    add_items(Add::plain(ctx, "cf.addnx"), Duplicates::Skip, ctx, reply)
}

pub(crate) fn insert(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    add_items(parse_insert(ctx.args, "cf.insert")?, Duplicates::Add, ctx, reply)
}

pub(crate) fn insertnx(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    add_items(parse_insert(ctx.args, "cf.insertnx")?, Duplicates::Skip, ctx, reply)
}

fn parse_insert<'a>(args: &'a [&'a [u8]], name: &'static str) -> Outcome<Add<'a, 'a, Settings>> {
    let (mut rest, mut settings, mut creates) = (args[2..].iter(), Settings::default(), true);
    let mut next = || rest.next().ok_or_else(|| CommandError::wrong_arity(name));
    loop {
        match &next()?.to_ascii_uppercase()[..] {
            b"CAPACITY" => settings.capacity = parse_capacity(next()?, settings.bucket_size)?,
            b"NOCREATE" => creates = false,
            b"ITEMS" => break,
            _ => return Err(UNKNOWN_ARGUMENT),
        }
    }
    match rest.as_slice() {
        [] => Err(CommandError::wrong_arity(name)),
        items => Ok(Add { name, settings: creates.then_some(settings), items, replies_with_array: true }),
    }
}

fn add_items(
    add: Add<'_, '_, Settings>,
    duplicates: Duplicates,
    ctx: &mut WriteCtx<'_>,
    reply: &mut Reply<'_>,
) -> Outcome {
    if ctx.get_cuckoo(ctx.arg(1))?.is_some_and(|filter| filter.layer_count() >= EXPANSIONS_MAX) {
        return Err(CommandError::fixed("Maximum expansions reached"));
    }
    let is_array = add.replies_with_array;
    let plan = |filter: &Cuckoo, item: &[u8], budget: &mut Budget, reply: &mut Reply<'_>| {
        let item = Item::of(item);
        let is_skipped = duplicates == Duplicates::Skip && filter.find(item, budget).is_some();
        let insertion = if is_skipped { None } else { filter.plan(item, budget)? };
        let is_full = !is_skipped && insertion.is_none();
        match (is_array, duplicates) {
            (true, Duplicates::Skip) => reply.int(if is_full { -1 } else { insertion.is_some().into() }),
            (true, _) if is_full => reply.by_protocol(|resp2| resp2.int(-1), |resp3| resp3.boolean(false)),
            (false, _) if is_full => return Err(CommandError::fixed("Filter is full")),
            _ => reply.boolean(insertion.is_some()),
        }
        Ok(insertion)
    };
    add.run(ctx, reply, |settings| Ok(CuckooHeader::new(settings)), plan, Cuckoo::insert)
}

pub(crate) fn del(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let filter = ctx.get_cuckoo(ctx.arg(1))?.ok_or(CommandError::fixed("Not found"))?;
    let mut budget = filters::budget(ctx);
    let slot = filter.find(Item::of(ctx.arg(2)), &mut budget);
    if let Some(slot) = slot {
        filters::change(ctx, "cf.del", |filter: &mut Cuckoo| filter.delete(slot, &mut budget));
    }
    end_compaction(ctx, reply, &budget);
    reply.boolean(slot.is_some());
    Ok(())
}

pub(crate) fn compact(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let filter = ctx.get_cuckoo(ctx.arg(1))?.ok_or(CommandError::fixed("Cuckoo filter was not found"))?;
    let (mut compacted, mut budget) = (filter.clone(), filters::budget(ctx));
    if compacted.compact(&mut budget) {
        filters::change(ctx, "cf.compact", |filter| *filter = compacted);
    }
    end_compaction(ctx, reply, &budget);
    reply.ok();
    Ok(())
}

/// Reports the work of a command that may have compacted a filter. Redis would not have stopped at the limit.
fn end_compaction(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>, budget: &Budget) {
    reply.set_work(budget.spent());
    if budget.check_work().is_err() {
        ctx.keyspace.replicate_whole_value();
    }
}

pub(crate) fn exists(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    filters::test_items(ctx, reply, |filter: &Cuckoo, item, budget| {
        filter.find(Item::of(item), budget).is_some()
    })
}

pub(crate) fn mexists(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    reply.array(ctx.args.len() - 2);
    exists(ctx, reply)
}

pub(crate) fn count(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    reply.count(ctx.get_cuckoo(ctx.arg(1))?.map_or(0, |filter| filter.count(Item::of(ctx.arg(2)))));
    Ok(())
}

pub(crate) fn info(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let filter = ctx.get_cuckoo(ctx.arg(1))?.ok_or(NOT_FOUND)?;
    let header = filter.header();
    let fields = [
        ("Size", FILTER_OVERHEAD_BYTES + filter.layer_count() * LAYER_OVERHEAD_BYTES + filter.byte_len()),
        ("Number of buckets", header.buckets as usize),
        ("Number of filters", filter.layer_count()),
        ("Number of items inserted", header.items as usize),
        ("Number of items deleted", header.deletions as usize),
        ("Bucket size", header.bucket_size.into()),
        ("Expansion rate", header.expansion.into()),
        ("Max iterations", header.iterations_max.into()),
    ];
    reply.map(fields.len());
    for (name, value) in fields {
        reply.simple(name);
        reply.count(value);
    }
    Ok(())
}

pub(crate) fn scandump(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let cursor =
        parse_i64(ctx.arg(2)).and_then(|cursor| usize::try_from(cursor).ok()).ok_or(INVALID_POSITION)?;
    let filter = ctx.get_cuckoo(ctx.arg(1))?.ok_or(NOT_FOUND)?;
    reply.array(2);
    // As in Redis, a filter without items has no chunks.
    if let Some((next, bytes)) = filter.chunk(cursor).filter(|_| filter.header().items > 0) {
        reply.count(next);
        reply.bulk(&bytes);
    } else {
        reply.int(0);
        reply.null();
    }
    Ok(())
}

pub(crate) fn loadchunk(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let event = "cf.loadchunk";
    let cursor = parse_i64(ctx.arg(2)).filter(|cursor| *cursor > 0).ok_or(INVALID_POSITION)?;
    if cursor > 1 {
        filters::load_chunk::<CuckooHeader>(ctx, event, cursor, |_| {
            CommandError::fixed("Couldn't load chunk!")
        })?;
    } else if ctx.get_cuckoo(ctx.arg(1))?.is_some() {
        return Err(filters::EXISTS);
    } else {
        let header = CuckooHeader::decode(ctx.arg(3)).ok_or(CommandError::fixed("Invalid header"))?;
        filters::create(ctx, reply, event, header)?;
    }
    reply.ok();
    Ok(())
}
