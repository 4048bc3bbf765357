//! `XCFGSET`: how a stream is kept, and which changes of keys are written into it.

use quorate_data::{
    error::CommandError,
    glob::{self, TooHard},
    number::parse_i64,
    types::stream::{Made, Stream},
};

use super::Outcome;
use crate::{
    command::{context::WriteCtx, reply::Reply},
    state::{
        captures::{Capture, Into},
        keyspace::Expiry,
        news::Events,
    },
};

/// A stream of changes that nobody limits keeps so many.
const CHANGES_KEPT: u64 = 1_000_000;

/// Each change of a key is compared with so many patterns at the most.
const CAPTURES_MAX: usize = 64;

fn number(text: &[u8], least: u64, most: u64, error: &'static str) -> Result<u64, CommandError> {
    let number = parse_i64(text).and_then(|number| u64::try_from(number).ok());
    number.filter(|number| (least..=most).contains(number)).ok_or(CommandError::fixed(error))
}

/// `XCFGSET key [IDMP-DURATION seconds] [IDMP-MAXSIZE n] [MAXLEN n] [MAXAGE ms] [CAPTURE pattern [VALUES]]`
pub(in crate::command) fn xcfgset(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    const ALL_KEYS: CommandError = CommandError::fixed(
        "NOPERM CAPTURE shows changes of all keys: it needs the right to read all of them",
    );
    const TOO_MANY: CommandError =
        CommandError::fixed("OVERLOADED 64 streams and queues hear of changes already: there can be no more");
    const MOST: u64 = i64::MAX as u64;
    const YEARS_MS: u64 = 100 * 366 * 24 * 3600 * 1000;
    let (db, key) = (ctx.db(), ctx.arg(1));
    let old = ctx.get_stream(key)?.map(|stream| stream.extra().map(|extra| extra.config).unwrap_or_default());
    let mut config = old.unwrap_or_default();
    let (mut forgets, mut is_limited, mut capture) = (false, config.most > 0 || config.age_ms > 0, None);
    let mut options = ctx.args[2..].iter().peekable();
    while let Some(option) = options.next() {
        let value = *options.next().ok_or(CommandError::SYNTAX)?;
        match option.to_ascii_uppercase().as_slice() {
            b"IDMP-DURATION" => {
                config.number_seconds =
                    number(value, 1, 86_400, "ERR IDMP-DURATION must be between 1 and 86400 seconds")?;
                forgets = true;
            }
            b"IDMP-MAXSIZE" => {
                config.numbers =
                    number(value, 1, 10_000, "ERR IDMP-MAXSIZE must be between 1 and 10000 entries")?;
                forgets = true;
            }
            b"MAXLEN" => {
                config.most = number(value, 0, MOST, "ERR MAXLEN is a number of entries; 0: any")?;
                is_limited = true;
            }
            b"MAXAGE" => {
                config.age_ms = number(value, 0, YEARS_MS, "ERR MAXAGE is a time in milliseconds; 0: any")?;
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
        // A change that is too hard to compare would be missed.
        if capture.is_some_and(|(pattern, _)| !glob::is_bounded(pattern)) {
            return Err(TooHard.into());
        }
        if ctx.keyspace.capture_at(db, key).is_none() && ctx.keyspace.captures() >= CAPTURES_MAX {
            return Err(TOO_MANY);
        }
        if !is_limited {
            config.most = CHANGES_KEPT;
        }
    } else if old.is_none() {
        return Err(CommandError::NO_SUCH_KEY);
    }
    if old.is_none() {
        ctx.set(key, Stream::new(), Expiry::Clear);
    }
    if let Some(stream) = ctx.modify_stream(key)? {
        let extra = stream.extra_mut();
        extra.config = config;
        if forgets {
            extra.made = Made::default();
        }
    }
    match capture {
        Some((b"", _)) => drop(ctx.keyspace.end_capture(db, key)),
        Some((pattern, values)) => {
            let into = Into::Stream { values };
            ctx.keyspace.capture(&Capture { db, key: key.into(), pattern: pattern.into(), into });
        }
        None => {}
    }
    if capture.is_some() {
        ctx.keyspace.share_capture(db, key);
    }
    ctx.notify(Events::STREAM, "xcfgset", key);
    reply.ok();
    Ok(())
}
