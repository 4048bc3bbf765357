//! HOTKEYS. It covers the clients of this node (R18).

use std::time::Duration;

use quorate_keyspace::{CommandError, Reply, SLOTS, SlotSet, parse_slot};
use quorate_resp::parse_integer;

use super::{CommandResult, Cx};
use crate::stats::hot_keys::{Collection, HotKeys, Options};

const COUNT_DEFAULT: usize = 10;

/// The measurements, with one that has reached its duration stopped.
fn hot_keys<'a>(cx: &Cx<'a>) -> &'a HotKeys {
    cx.node.stats.hot_keys.stop_if_due();
    &cx.node.stats.hot_keys
}

/// `HOTKEYS START METRICS count [CPU] [NET] [COUNT k] [DURATION seconds] [SAMPLE ratio] [SLOTS count slot
/// ...]`
pub(super) fn start(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    if hot_keys(cx).is_active() {
        return Err(CommandError::fixed("ERR hotkey tracking session already in progress"));
    }
    hot_keys(cx).start(parse_options(&args[2..])?, cx.node.process.cpu, cx.node.random());
    reply.ok();
    Ok(())
}

/// Parses a number from 1 to `max`.
fn parse_positive(text: &[u8], max: i64, error: &'static str) -> Result<u64, CommandError> {
    parse_integer(text)
        .filter(|n| (1..=max).contains(n))
        .map(i64::cast_unsigned)
        .ok_or(CommandError::fixed(error))
}

fn parse_options(words: &[&[u8]]) -> Result<Options, CommandError> {
    let (mut options, mut words) = parse_metrics(words)?;
    while let [option, value, rest @ ..] = words {
        words = rest;
        match &option.to_ascii_lowercase()[..] {
            b"count" => {
                options.count = parse_positive(value, 64, "ERR COUNT must be between 1 and 64")? as usize
            }
            b"duration" => {
                let seconds = parse_positive(value, 1_000_000, "ERR DURATION must be between 1 and 1000000")?;
                options.duration = Some(Duration::from_secs(seconds));
            }
            b"sample" => {
                options.sample_ratio =
                    parse_positive(value, i32::MAX.into(), "ERR SAMPLE ratio must be positive")?
            }
            b"slots" if options.slots.is_some() => {
                return Err(CommandError::fixed("ERR SLOTS parameter already specified"));
            }
            b"slots" => {
                let count =
                    parse_positive(value, SLOTS.into(), "ERR SLOTS count must be between 1 and 16384")?;
                let slots = words.split_off(..count as usize);
                options.slots = Some(parse_slots(
                    slots.ok_or(CommandError::fixed("ERR not enough slot numbers provided"))?,
                )?);
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    if words.is_empty() { Ok(options) } else { Err(CommandError::SYNTAX) }
}

/// Parses `METRICS count [CPU] [NET]`, and returns the remaining arguments too. As in Redis, an unknown
/// metric is ignored.
fn parse_metrics<'a, 'b>(words: &'a [&'b [u8]]) -> Result<(Options, &'a [&'b [u8]]), CommandError> {
    const MISSING: CommandError = CommandError::fixed("ERR METRICS parameter is required");
    const MISMATCH: CommandError =
        CommandError::fixed("ERR METRICS count does not match number of metric types provided");
    let [word, count, rest @ ..] = words else { return Err(MISSING) };
    if !word.eq_ignore_ascii_case(b"metrics") {
        return Err(MISSING);
    }
    let count = parse_positive(count, 2, "ERR METRICS count must be > 0 and <= 2")?;
    let (metrics, rest) = rest.split_at_checked(count as usize).ok_or(MISMATCH)?;
    let has = |name: &str| match metrics
        .iter()
        .filter(|metric| metric.eq_ignore_ascii_case(name.as_bytes()))
        .count()
    {
        2.. => Err(CommandError::new(format!("ERR METRICS {name} defined more than once!"))),
        times => Ok(times == 1),
    };
    let (by_time, by_bytes) = (has("CPU")?, has("NET")?);
    if !by_time && !by_bytes {
        return Err(CommandError::fixed("ERR METRICS no valid metrics passed. Supported: CPU|NET"));
    }
    Ok((
        Options { by_time, by_bytes, count: COUNT_DEFAULT, duration: None, sample_ratio: 1, slots: None },
        rest,
    ))
}

fn parse_slots(words: &[&[u8]]) -> Result<SlotSet, CommandError> {
    let mut slots = SlotSet::default();
    for word in words {
        let slot = parse_slot(word)?;
        if slots.contains(slot) {
            return Err(CommandError::fixed("ERR duplicate slot number"));
        }
        slots.insert(slot..slot + 1);
    }
    Ok(slots)
}

pub(super) fn stop(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    if hot_keys(cx).stop() {
        reply.ok()
    } else {
        reply.null()
    }
    Ok(())
}

pub(super) fn reset(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    if hot_keys(cx).is_active() {
        return Err(CommandError::fixed("ERR hotkey tracking session in progress, stop tracking first"));
    }
    hot_keys(cx).collection.take();
    reply.ok();
    Ok(())
}

pub(super) fn get(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let hot_keys = hot_keys(cx);
    let collection = hot_keys.collection.borrow();
    let Some(collection) = collection.as_deref() else {
        reply.null();
        return Ok(());
    };
    let (options, totals) = (&collection.options, totals(collection));
    let lists = [
        options.by_time.then_some(("by-cpu-time-us", &collection.by_time, 1000)),
        options.by_bytes.then_some(("by-net-bytes", &collection.by_bytes, 1)),
    ];
    reply.array(1);
    reply.map(3 + totals.len() + lists.iter().flatten().count());
    put_number(reply, b"tracking-active", hot_keys.is_active().into());
    put_number(reply, b"sample-ratio", options.sample_ratio);
    reply.bulk(b"selected-slots");
    put_slots(reply, options.slots.as_ref().unwrap_or(&std::iter::once(0..SLOTS).collect()));
    totals.into_iter().for_each(|(name, number)| put_number(reply, name.as_bytes(), number));
    for (name, keys, unit) in lists.into_iter().flatten() {
        let top = keys.top(options.count);
        reply.bulk(name.as_bytes());
        reply.array(2 * top.len());
        top.into_iter().for_each(|(key, weight)| put_number(reply, key, weight / unit));
    }
    Ok(())
}

/// The figures that apply to the options, in the order of the reply.
fn totals(collection: &Collection) -> Vec<(&'static str, u64)> {
    let Collection { options, all, selected, sampled, .. } = collection;
    let (duration, (user, system)) = collection.elapsed();
    let has_slots = options.slots.is_some();
    let has_samples = has_slots && options.sample_ratio > 1;
    let figures = [
        (has_samples, "sampled-commands-selected-slots-us", sampled.ns / 1000),
        (has_slots, "all-commands-selected-slots-us", selected.ns / 1000),
        (true, "all-commands-all-slots-us", all.ns / 1000),
        (has_samples, "net-bytes-sampled-commands-selected-slots", sampled.bytes),
        (has_slots, "net-bytes-all-commands-selected-slots", selected.bytes),
        (true, "net-bytes-all-commands-all-slots", all.bytes),
        (true, "collection-start-time-unix-ms", collection.began_ms),
        (true, "collection-duration-ms", duration.as_millis() as u64),
        (options.by_time, "total-cpu-time-user-ms", (user * 1000.0) as u64),
        (options.by_time, "total-cpu-time-sys-ms", (system * 1000.0) as u64),
        (options.by_bytes, "total-net-bytes", sampled.bytes),
    ];
    figures.into_iter().filter(|(applies, ..)| *applies).map(|(_, name, number)| (name, number)).collect()
}

fn put_number(reply: &mut Reply<'_>, name: &[u8], number: u64) {
    reply.bulk(name);
    reply.int(number.cast_signed());
}

/// Writes each range as its first and last slot, or as its only one.
fn put_slots(reply: &mut Reply<'_>, slots: &SlotSet) {
    reply.array(slots.ranges().count());
    for range in slots.ranges() {
        let bounds = &[range.start, range.end - 1][..range.len().min(2)];
        reply.array(bounds.len());
        bounds.iter().for_each(|slot| reply.int((*slot).into()));
    }
}
