//! Commands on Bloom filters.

use quorate_data::error::CommandError;
use quorate_data::number::{parse_f64, parse_i64};
use quorate_data::types::bloom::{Bloom, BloomHeader, ItemHash, Settings};
use quorate_data::types::filter::{Budget, ChunkError, Header};

use super::filters::{
    self, Add, BAD_CAPACITY, CAPACITY_MAX, EXPANSION_MAX, NOT_FOUND, Outcome, UNKNOWN_ARGUMENT,
};
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;

/// Redis treats a higher error rate as this one.
const ERROR_RATE_MAX: f64 = 0.25;
/// What Redis adds to the size in BF.INFO for the filter, and for each layer.
const FILTER_OVERHEAD_BYTES: usize = 32;
const LAYER_OVERHEAD_BYTES: usize = 64;

const BAD_DATA: CommandError = CommandError::fixed("ERR received bad data");

fn parse_error_rate(text: &[u8]) -> Outcome<f64> {
    match parse_f64(text).ok_or(CommandError::fixed("ERR bad error rate"))? {
        rate if rate > 0.0 && rate < 1.0 => Ok(rate.min(ERROR_RATE_MAX)),
        _ => Err(CommandError::fixed("ERR error rate must be in the range (0.000000, 1.000000)")),
    }
}

fn parse_capacity(text: &[u8]) -> Outcome<u64> {
    match parse_i64(text).ok_or(CommandError::fixed("ERR bad capacity"))? {
        capacity @ 1..=CAPACITY_MAX => Ok(capacity as u64),
        _ => Err(CommandError::fixed("ERR capacity must be in the range [1, 1073741824]")),
    }
}

fn parse_expansion(text: &[u8]) -> Outcome<u32> {
    match parse_i64(text).ok_or(CommandError::fixed("ERR bad expansion"))? {
        expansion @ 0..=EXPANSION_MAX => Ok(expansion as u32),
        _ => Err(CommandError::fixed("ERR expansion must be in the range [0, 32768]")),
    }
}

pub(crate) fn reserve(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    if ctx.args.len() > 7 {
        return Err(CommandError::wrong_arity("bf.reserve"));
    }
    let (error, capacity) = (parse_error_rate(ctx.arg(2))?, parse_capacity(ctx.arg(3))?);
    let (mut options, mut expansion, mut scales) = (ctx.args[4..].iter(), None, true);
    while let Some(option) = options.next() {
        if option.eq_ignore_ascii_case(b"nonscaling") {
            scales = false;
        } else if option.eq_ignore_ascii_case(b"expansion") {
            expansion =
                Some(parse_expansion(options.next().ok_or(CommandError::fixed("ERR no expansion"))?)?);
        } else {
            return Err(CommandError::SYNTAX);
        }
    }
    let expansion = match (scales, expansion) {
        (true, _) => expansion.unwrap_or(Settings::default().expansion),
        (false, None | Some(0)) => 0,
        (false, _) => return Err(CommandError::fixed("Nonscaling filters cannot expand")),
    };
    filters::create(ctx, reply, "bf.reserve", BloomHeader::new(Settings { capacity, error, expansion })?)?;
    reply.ok();
    Ok(())
}

pub(crate) fn add(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    add_items(Add::plain(ctx, "bf.add"), ctx, reply)
}

pub(crate) fn madd(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    add_items(Add { replies_with_array: true, ..Add::plain(ctx, "bf.madd") }, ctx, reply)
}

pub(crate) fn insert(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    add_items(parse_insert(ctx.args)?, ctx, reply)
}

/// The items of a valid BF.INSERT.
pub(crate) fn inserted_items<'a, 'b>(args: &'a [&'b [u8]]) -> &'a [&'b [u8]] {
    parse_insert(args).map_or(&[], |add| add.items)
}

fn parse_insert<'a, 'b>(args: &'a [&'b [u8]]) -> Outcome<Add<'a, 'b, Settings>> {
    let (name, mut rest) = ("bf.insert", args.get(2..).unwrap_or_default().iter());
    let (mut settings, mut creates, mut scales) = (Settings::default(), true, true);
    let mut next = || rest.next().ok_or_else(|| CommandError::wrong_arity(name));
    loop {
        match &next()?.to_ascii_uppercase()[..] {
            b"CAPACITY" => settings.capacity = parse_capacity(next()?).or(Err(BAD_CAPACITY))?,
            b"ERROR" => {
                settings.error = parse_error_rate(next()?).or(Err(CommandError::fixed("Bad error rate")))?
            }
            b"EXPANSION" => {
                settings.expansion =
                    parse_expansion(next()?).or(Err(CommandError::fixed("Bad expansion")))?;
            }
            b"NOCREATE" => creates = false,
            b"NONSCALING" => scales = false,
            b"ITEMS" => break,
            _ => return Err(UNKNOWN_ARGUMENT),
        }
    }
    if !scales {
        settings.expansion = 0;
    }
    match rest.as_slice() {
        [] => Err(CommandError::wrong_arity(name)),
        items => Ok(Add { name, settings: creates.then_some(settings), items, replies_with_array: true }),
    }
}

fn add_items(add: Add<'_, '_, Settings>, ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let plan = |filter: &Bloom, item: &[u8], budget: &mut Budget, reply: &mut Reply<'_>| {
        filter.plan(ItemHash::of(item), budget).inspect(|insertion| reply.boolean(insertion.is_some()))
    };
    add.run(ctx, reply, BloomHeader::new, plan, Bloom::insert)
}

pub(crate) fn exists(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    filters::test_items(ctx, reply, |filter: &Bloom, item, budget| filter.lookup(ItemHash::of(item), budget))
}

pub(crate) fn mexists(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    reply.array(ctx.args.len() - 2);
    exists(ctx, reply)
}

pub(crate) fn card(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    reply.count(ctx.get_bloom(ctx.arg(1))?.map_or(0, |filter| filter.header().items() as usize));
    Ok(())
}

pub(crate) fn info(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    if ctx.args.len() > 3 {
        return Err(CommandError::wrong_arity("bf.info"));
    }
    let filter = ctx.get_bloom(ctx.arg(1))?.ok_or(NOT_FOUND)?;
    let size = FILTER_OVERHEAD_BYTES + filter.layer_count() * LAYER_OVERHEAD_BYTES + filter.byte_len();
    let fields = [
        ("CAPACITY", "Capacity", Some(filter.header().capacity() as usize)),
        ("SIZE", "Size", Some(size)),
        ("FILTERS", "Number of filters", Some(filter.layer_count())),
        ("ITEMS", "Number of items inserted", Some(filter.header().items() as usize)),
        ("EXPANSION", "Expansion rate", Some(filter.settings().expansion as usize).filter(|rate| *rate > 0)),
    ];
    let put_value = |reply: &mut Reply<'_>, value| match value {
        Some(number) => reply.count(number),
        None => reply.null(),
    };
    let Some(option) = ctx.args.get(2) else {
        reply.map(fields.len());
        for (_, name, value) in fields {
            reply.simple(name);
            put_value(reply, value);
        }
        return Ok(());
    };
    let field = fields.into_iter().find(|(own, ..)| option.eq_ignore_ascii_case(own.as_bytes()));
    let (_, name, value) = field.ok_or(CommandError::fixed("Invalid information value"))?;
    reply.by_protocol(
        |resp2| resp2.array(1),
        |resp3| {
            resp3.map(1);
            resp3.simple(name);
        },
    );
    put_value(reply, value);
    Ok(())
}

pub(crate) fn scandump(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let filter = ctx.get_bloom(ctx.arg(1))?.ok_or(NOT_FOUND)?;
    let cursor = parse_i64(ctx.arg(2)).ok_or(CommandError::fixed("Second argument must be numeric"))?;
    let (next, bytes) =
        usize::try_from(cursor).ok().and_then(|cursor| filter.chunk(cursor)).unwrap_or_default();
    reply.array(2);
    reply.count(next);
    reply.bulk(&bytes);
    Ok(())
}

pub(crate) fn loadchunk(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let event = "bf.loadchunk";
    let cursor = parse_i64(ctx.arg(2)).ok_or(CommandError::fixed("ERR Second argument must be numeric"))?;
    if cursor == 1 && ctx.get_bloom(ctx.arg(1))?.is_none() {
        filters::create(ctx, reply, event, BloomHeader::decode(ctx.arg(3)).ok_or(BAD_DATA)?)?;
    } else {
        filters::load_chunk::<BloomHeader>(ctx, event, cursor, |error| match error {
            ChunkError::Invalid => BAD_DATA,
            ChunkError::BeyondFilter => CommandError::fixed("ERR invalid offset - no link found"),
            ChunkError::BeyondLayer => CommandError::fixed("ERR invalid chunk - Too big for current filter"),
        })?;
    }
    reply.ok();
    Ok(())
}
