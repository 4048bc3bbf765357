//! `XCFGSET`: the retention settings of a stream, and change data capture (CDC) into it.

use quorate_data::error::CommandError;
use quorate_data::glob::{self, TooComplex};
use quorate_data::number::parse_i64;
use quorate_data::types::stream::{IdempotencyIndex, Stream};

use super::Outcome;
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::state::keyspace::Expiry;
use crate::state::observers::change_capture::{Capture, CaptureTarget, DEFAULT_STREAM_LEN};
use crate::state::observers::events::NotifyFlags;

/// The maximum number of captures per user. Below cluster version 7 it limits those of all users together.
const CAPTURES_PER_USER_MAX: usize = 64;

/// The maximum number of captures in a cluster. Every key change is matched against each pattern.
const CAPTURES_MAX: usize = 256;

fn number(text: &[u8], least: u64, most: u64, error: &'static str) -> Result<u64, CommandError> {
    let number = parse_i64(text).and_then(|number| u64::try_from(number).ok());
    number.filter(|number| (least..=most).contains(number)).ok_or(CommandError::fixed(error))
}

/// Checks that the user may have a capture into `key`, replacing the existing one.
fn check_limits(ctx: &mut WriteCtx<'_>, key: &[u8]) -> Outcome {
    const TOO_MANY_BELOW_7: CommandError =
        CommandError::fixed("OVERLOADED 64 streams and queues hear of changes already: there can be no more");
    const TOO_MANY_OF_USER: CommandError =
        CommandError::fixed("OVERLOADED a user can have at most 64 captures");
    const TOO_MANY: CommandError = CommandError::fixed("OVERLOADED a cluster can have at most 256 captures");
    let db = ctx.db();
    let keyspace = &mut *ctx.keyspace;
    if !keyspace.level().owns_captures {
        let is_full =
            keyspace.capture_at(db, key).is_none() && keyspace.capture_count() >= CAPTURES_PER_USER_MAX;
        return if is_full { Err(TOO_MANY_BELOW_7) } else { Ok(()) };
    }
    let caller = Some(keyspace.caller);
    if keyspace.capture_at(db, key).is_some_and(|capture| capture.owner == caller) {
        return Ok(());
    }
    let check = |captures: &[Capture]| {
        let others = captures.iter().filter(|capture| !capture.is_at(db, key));
        if others.clone().filter(|capture| capture.owner == caller).count() >= CAPTURES_PER_USER_MAX {
            return Err(TOO_MANY_OF_USER);
        }
        if others.count() >= CAPTURES_MAX { Err(TOO_MANY) } else { Ok(()) }
    };
    check(&keyspace.events.cdc.captures).or_else(|_| check(&keyspace.prune_captures()))
}

/// `XCFGSET key [IDMP-DURATION seconds] [IDMP-MAXSIZE n] [MAXLEN n] [MAXAGE ms] [CAPTURE pattern [VALUES]]`
pub(crate) fn xcfgset(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    const ALL_KEYS: CommandError = CommandError::fixed(
        "NOPERM CAPTURE shows changes of all keys: it needs the right to read all of them",
    );
    const MOST: u64 = i64::MAX as u64;
    const YEARS_MS: u64 = 100 * 366 * 24 * 3600 * 1000;
    let (db, key) = (ctx.db(), ctx.arg(1));
    super::producers::check_settings(ctx)?;
    let keeps_if_same = ctx.keyspace.level().follows_redis_8_8;
    let old = ctx.get_stream(key)?.map(|stream| stream.extra().map(|extra| extra.config).unwrap_or_default());
    let mut config = old.unwrap_or_default();
    let (mut forgets, mut is_limited, mut capture) =
        (false, config.max_len > 0 || config.max_age_ms > 0, None);
    let mut options = ctx.args[2..].iter().peekable();
    while let Some(option) = options.next() {
        let value = *options.next().ok_or(CommandError::SYNTAX)?;
        match option.to_ascii_uppercase().as_slice() {
            b"IDMP-DURATION" => {
                config.idmp_duration_s =
                    number(value, 1, 86_400, "ERR IDMP-DURATION must be between 1 and 86400 seconds")?;
                forgets = true;
            }
            b"IDMP-MAXSIZE" => {
                config.idmp_max_size =
                    number(value, 1, 10_000, "ERR IDMP-MAXSIZE must be between 1 and 10000 entries")?;
                forgets = true;
            }
            b"MAXLEN" => {
                config.max_len = number(value, 0, MOST, "ERR MAXLEN is a number of entries; 0: any")?;
                is_limited = true;
            }
            b"MAXAGE" => {
                config.max_age_ms =
                    number(value, 0, YEARS_MS, "ERR MAXAGE is a time in milliseconds; 0: any")?;
                is_limited = true;
            }
            b"CAPTURE" => {
                let values = options.next_if(|next| next.eq_ignore_ascii_case(b"VALUES")).is_some();
                capture = Some((value, values));
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    if capture.is_some_and(|(pattern, _)| !pattern.is_empty()) {
        if !ctx.may_read_all_keys() {
            return Err(ALL_KEYS);
        }
        // A change would be missed if matching its key exceeded the glob work limit.
        if capture.is_some_and(|(pattern, _)| !glob::is_bounded(pattern)) {
            return Err(TooComplex.into());
        }
        check_limits(ctx, key)?;
        if !is_limited {
            config.max_len = DEFAULT_STREAM_LEN;
        }
    } else if old.is_none() {
        return Err(CommandError::NO_SUCH_KEY);
    }
    if old.is_none() {
        ctx.set(key, Stream::new(), Expiry::Clear);
    }
    let level = ctx.keyspace.level();
    if let Some(stream) = ctx.modify_stream(key)? {
        reply.set_scanned(capture.map_or(0, |_| super::gap_steps(stream)));
        match capture.filter(|_| level.bounds_captures) {
            Some((b"", _)) => stream.note_capture_ended(),
            Some(_) => stream.note_capture_started(),
            None => {}
        }
        let extra = stream.extra_mut();
        let is_same = (extra.config.idmp_max_size, extra.config.idmp_duration_s)
            == (config.idmp_max_size, config.idmp_duration_s);
        extra.config = config;
        if forgets && !(keeps_if_same && is_same) {
            extra.idempotency = IdempotencyIndex::default();
        }
    }
    match capture {
        Some((b"", _)) => drop(ctx.keyspace.end_capture(db, key)),
        Some((pattern, values)) => {
            let (into, owner) =
                (CaptureTarget::Stream { values }, level.owns_captures.then_some(ctx.keyspace.caller));
            ctx.keyspace.start_capture(&Capture {
                db,
                key: key.into(),
                pattern: pattern.into(),
                into,
                owner,
            });
        }
        None => {}
    }
    if capture.is_some() {
        ctx.keyspace.share_capture(db, key);
    }
    ctx.notify(NotifyFlags::STREAM, "xcfgset", key);
    reply.ok();
    Ok(())
}
