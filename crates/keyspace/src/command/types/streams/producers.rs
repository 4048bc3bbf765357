//! Idempotent producers: the `IDMP` and `IDMPAUTO` options of `XADD`, and their settings in `XCFGSET`.

use std::borrow::Cow;

use quorate_data::{
    error::CommandError,
    level::Behaviour,
    types::stream::{IdempotencyRecord, RequestedId, Stream, StreamId},
    varint::put_bytes,
};
use xxhash_rust::xxh3::xxh3_128;

use super::{Outcome, integer};
use crate::command::invoke::context::WriteCtx;

/// The option as the client sent it.
#[derive(Clone, Copy)]
pub(super) struct Producer<'a> {
    pub(super) name: &'a [u8],
    /// The idempotent id of `IDMP`. `IDMPAUTO` derives one from the entry.
    pub(super) number: Option<&'a [u8]>,
}

/// What identifies a message of a producer.
pub(super) struct Message<'a> {
    producer: &'a [u8],
    number: Cow<'a, [u8]>,
    /// The id that cluster version 6 derived for the same message, if it differs. A stream may still hold it
    /// after the version was raised.
    number_of_level_6: Option<Vec<u8>>,
}

fn syntax_error(text: &str) -> CommandError {
    CommandError::new(format!("ERR syntax error, {text}"))
}

impl<'a> Producer<'a> {
    /// Validates the option as soon as it is parsed, from cluster version 7 on.
    pub(super) fn check(self, is_repeated: bool) -> Outcome {
        Err(syntax_error(match (self.name, self.number) {
            _ if is_repeated => "IDMP/IDMPAUTO specified multiple times",
            (b"", None) => "IDMPAUTO requires a non-empty producer ID",
            (b"", Some(_)) => "IDMP requires a non-empty producer ID",
            (_, Some(b"")) => "IDMP requires a non-empty idempotent ID",
            _ => return Ok(()),
        }))
    }

    /// The error for an entry id other than `*`, from cluster version 7 on.
    pub(super) fn explicit_id() -> CommandError {
        syntax_error("IDMP/IDMPAUTO can be used only with auto-generated IDs")
    }

    /// The message with these fields and values. Only cluster version 6 gets here with invalid arguments.
    pub(super) fn message(
        self,
        id: RequestedId,
        pairs: &[&[u8]],
        level: &Behaviour,
    ) -> Result<Message<'a>, CommandError> {
        const ONLY_NEXT: CommandError =
            CommandError::fixed("ERR IDMP and IDMPAUTO can only be used with the ID *");
        const EMPTY: CommandError =
            CommandError::fixed("ERR IDMP needs a producer and a number that are not empty");
        if id != RequestedId::Next {
            return Err(ONLY_NEXT);
        }
        if self.name.is_empty() || self.number.is_some_and(<[u8]>::is_empty) {
            return Err(EMPTY);
        }
        let pairs = pairs.as_chunks::<2>().0;
        let (number, number_of_level_6) = match self.number {
            Some(number) => (Cow::Borrowed(number), None),
            None if !level.follows_redis_8_8 || pairs.is_sorted() => (Cow::Owned(hash(pairs)), None),
            None => {
                let mut sorted = pairs.to_vec();
                sorted.sort_unstable();
                (Cow::Owned(hash(&sorted)), Some(hash(pairs)))
            }
        };
        Ok(Message { producer: self.name, number, number_of_level_6 })
    }
}

fn hash(pairs: &[[&[u8]; 2]]) -> Vec<u8> {
    let mut contents = Vec::new();
    pairs.as_flattened().iter().for_each(|text| put_bytes(&mut contents, text));
    xxh3_128(&contents).to_le_bytes().to_vec()
}

impl Message<'_> {
    /// The entry that an earlier delivery of this message added.
    pub(super) fn find(&self, stream: &Stream, now_ms: u64) -> Option<StreamId> {
        let find = |number: &[u8]| stream.find_idempotent_entry(self.producer, number, now_ms);
        find(&self.number).or_else(|| find(self.number_of_level_6.as_deref()?))
    }

    /// Records that this message added the entry `id`.
    pub(super) fn record(&self, stream: &mut Stream, id: StreamId, now_ms: u64) {
        stream.record_idempotency_id(
            IdempotencyRecord { producer: self.producer.into(), idempotency_id: self.number[..].into(), id },
            now_ms,
        );
    }
}

/// Validates an `XCFGSET` that has only Redis's options, in Redis's order: the key first, then option by
/// option.
pub(super) fn check_settings(ctx: &WriteCtx<'_>) -> Outcome {
    const OWN: [&str; 3] = ["MAXLEN", "MAXAGE", "CAPTURE"];
    let mut options = &ctx.args[2..];
    let is_own = |word: &&[u8]| OWN.iter().any(|own| word.eq_ignore_ascii_case(own.as_bytes()));
    if !ctx.keyspace.level().follows_redis_8_8 || options.iter().any(is_own) {
        return Ok(());
    }
    ctx.get_stream(ctx.arg(1))?.ok_or(CommandError::NO_SUCH_KEY)?;
    let mut settings =
        [("IDMP-DURATION", 86_400, "seconds", false), ("IDMP-MAXSIZE", 10_000, "entries", false)];
    while let [option, value, rest @ ..] = options {
        let setting = settings.iter_mut().find(|(name, ..)| option.eq_ignore_ascii_case(name.as_bytes()));
        let (name, max, unit, is_given) = setting.ok_or(CommandError::SYNTAX)?;
        if std::mem::replace(is_given, true) {
            return Err(CommandError::new(format!("ERR {name} specified multiple times")));
        }
        if !(1..=*max).contains(&integer(value)?) {
            return Err(CommandError::new(format!("ERR {name} must be between 1 and {max} {unit}")));
        }
        options = rest;
    }
    Ok(())
}
