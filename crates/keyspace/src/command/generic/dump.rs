//! `DUMP` and `RESTORE`.

mod queues;

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_data::rdb::{self, PayloadError, Version};
use quorate_data::value::Value;

use super::keys::notify_replaced;
use crate::command::estimates::{SORT_STEPS, visit};
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::patterns::locks::check_copy;
use crate::command::reply::Reply;
use crate::state::keyspace::{Expiry, Keyspace};
use crate::state::observers::events::NotifyFlags;
use crate::state::storage::database::NEVER_MS;

/// `DUMP key`
pub(crate) fn dump(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let Some(value) = ctx.get(ctx.arg(1)) else {
        reply.null();
        return Ok(());
    };
    if !(ctx.keyspace.level().dumps_every_type && matches!(value, Value::Queue(_))) {
        check_copy(Some(value))?;
    }
    reply.bulk(&ctx.keyspace.payload(value, Version::default(), ctx.now_ms()));
    Ok(())
}

/// A key as key restore sends it to a running cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DumpedKey {
    /// The expiry time in Unix milliseconds, or 0.
    pub expire_at_ms: u64,
    /// The argument for `RESTORE`. A lock has none: its fencing token would become valid again.
    pub payload: Option<Vec<u8>>,
    /// Whether change data capture writes into the key. That is a setting of the cluster, and no payload
    /// holds it.
    pub is_capture_target: bool,
}

impl Keyspace {
    /// The payload of a value at the current cluster version. The caller rejects locks, and queues below
    /// version 7.
    pub(crate) fn payload(&self, value: &Value, version: Version, now_ms: u64) -> Vec<u8> {
        match self.level().dumps_every_type {
            true => self.whole_payload(value, version, now_ms),
            false => rdb::dump(value, version),
        }
    }

    pub(crate) fn whole_payload(&self, value: &Value, version: Version, now_ms: u64) -> Vec<u8> {
        match value {
            Value::Queue(queue) => {
                rdb::dump_queue(queue, |user| self.users().by_number(user).map(|user| &**user.name()))
            }
            Value::Stream(stream) => rdb::dump_stream(stream, version, now_ms),
            _ => rdb::dump(value, version),
        }
    }

    /// A key with its complete value, even at a cluster version whose `DUMP` omits something. `None` if the
    /// key does not exist.
    #[must_use]
    pub fn dump_whole(&self, db: usize, key: &[u8]) -> Option<DumpedKey> {
        let record = self.live(db, self.hash(key), key)?;
        let is_lock = matches!(record.value, Value::Lock(_));
        Some(DumpedKey {
            expire_at_ms: Some(record.expire_at_ms()).filter(|ms| *ms != NEVER_MS).unwrap_or(0),
            payload: (!is_lock)
                .then(|| self.whole_payload(&record.value, Version::default(), self.time_ms())),
            is_capture_target: self.capture_at(db, key).is_some(),
        })
    }

    /// The expiry time (0: none) and the payload of a key that `COPY` accepts. `None` for a missing key, a
    /// lock or a queue.
    #[must_use]
    pub fn dump(&self, db: usize, key: &[u8]) -> Option<(u64, Vec<u8>)> {
        let record = self.live(db, self.hash(key), key)?;
        check_copy(Some(&record.value)).ok()?;
        let deadline = Some(record.expire_at_ms()).filter(|ms| *ms != NEVER_MS);
        Some((deadline.unwrap_or(0), self.payload(&record.value, Version::default(), self.time_ms())))
    }
}

/// The options of `RESTORE`. Idle time and access frequency are node-local (R12): each node records them by
/// its own clock.
#[derive(Default)]
struct Options {
    replace: bool,
    at: bool,
    idle_s: Option<u64>,
    frequency: Option<u8>,
}

impl Options {
    fn parse(args: &[&[u8]]) -> Result<Self, CommandError> {
        const BAD_IDLETIME: CommandError = CommandError::fixed("ERR Invalid IDLETIME value, must be >= 0");
        const BAD_FREQ: CommandError = CommandError::fixed("ERR Invalid FREQ value, must be >= 0 and <= 255");
        let mut parsed = Self::default();
        let mut options = args.iter();
        while let Some(option) = options.next() {
            let is = |word: &str| option.eq_ignore_ascii_case(word.as_bytes());
            let mut number = || {
                let value = options.next().ok_or(CommandError::SYNTAX)?;
                parse_i64(value).ok_or(CommandError::NOT_AN_INTEGER)
            };
            if is("replace") {
                parsed.replace = true;
            } else if is("absttl") {
                parsed.at = true;
            } else if is("idletime") && parsed.frequency.is_none() {
                parsed.idle_s = Some(u64::try_from(number()?).map_err(|_| BAD_IDLETIME)?);
            } else if is("freq") && parsed.idle_s.is_none() {
                parsed.frequency = Some(u8::try_from(number()?).map_err(|_| BAD_FREQ)?);
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        Ok(parsed)
    }
}

/// `RESTORE key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]`
pub(crate) fn restore(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    const BUSY: CommandError = CommandError::fixed("BUSYKEY Target key name already exists.");
    const BAD_TTL: CommandError = CommandError::fixed("ERR Invalid TTL value, must be >= 0");
    const BAD_FOOTER: CommandError = CommandError::fixed("ERR DUMP payload version or checksum are wrong");
    const BAD_FORMAT: CommandError = CommandError::fixed("ERR Bad data format");
    const TOO_LARGE: CommandError = CommandError::fixed(
        "ERR the payload unpacks to more than a value may have: 512 MB for a string, 1 GB in all",
    );
    let (key, now_ms) = (ctx.arg(1), ctx.time_ms());
    let base = match ctx.args[4..] {
        [option, base, ..]
            if option.eq_ignore_ascii_case(b"MERGE") && ctx.keyspace.level().forks_by_timeline =>
        {
            Some(base)
        }
        _ => None,
    };
    let options = if base.is_some() {
        Options { replace: true, ..Options::default() }
    } else {
        Options::parse(&ctx.args[4..])?
    };
    if !options.replace && ctx.exists(key) {
        return Err(BUSY);
    }
    let ttl = parse_i64(ctx.arg(2)).ok_or(CommandError::NOT_AN_INTEGER)?;
    let ttl = u64::try_from(ttl).map_err(|_| BAD_TTL)?;
    let (payload, level) = (ctx.arg(3), ctx.keyspace.level());
    // The value takes more memory than its unpacked bytes.
    let unpacked_bytes_max = usize::try_from(ctx.limits().bytes / 4).unwrap_or(usize::MAX);
    let mut rules = ctx.rules();
    rules.unpacked_bytes_max = unpacked_bytes_max;
    let error = |refused: PayloadError| match refused {
        PayloadError::Footer => BAD_FOOTER,
        PayloadError::Format => BAD_FORMAT,
        PayloadError::TooLarge if unpacked_bytes_max < rdb::DECOMPRESSED_BYTES_MAX => {
            CommandError::REQUEST_MEMORY
        }
        PayloadError::TooLarge => TOO_LARGE,
    };
    if let Some(base) = base {
        let [base, changed] =
            [base, payload].map(|payload| rdb::restore_queue(payload, &rules, level).map_err(error));
        if ttl != 0 {
            return Err(CommandError::SYNTAX);
        }
        queues::merge(ctx, base?, changed?)?;
        reply.ok();
        return Ok(());
    }
    let mut value = match rdb::is_queue(payload) {
        true => queues::admit(ctx, rdb::restore_queue(payload, &rules, level).map_err(error)?)?,
        false => rdb::restore(payload, &rules, level).map_err(error)?,
    };
    let size = value.size();
    reply.set_scanned(visit(size, 2 * SORT_STEPS));
    ctx.keyspace.charge_bytes(size.memory, size.bytes);
    let expire_at_ms = match ttl {
        0 => None,
        ttl if options.at => Some(ttl),
        ttl => Some(now_ms.saturating_add(ttl).min(i64::MAX as u64)),
    };
    value.expire_members(&rules, now_ms);
    if value.is_empty() || expire_at_ms.is_some_and(|at_ms| at_ms <= now_ms) {
        ctx.expire_now(key);
    } else {
        notify_replaced(ctx, ctx.db(), key);
        ctx.set(key, value, expire_at_ms.map_or(Expiry::Clear, Expiry::At));
        ctx.notify(NotifyFlags::GENERIC, "restore", key);
    }
    let access = &ctx.keyspace.access;
    let last_use = match (ctx.keyspace.settings.policy.is_lfu(), options.idle_s, options.frequency) {
        (false, Some(idle_s), _) => Some(access.bits_for_idle(idle_s)),
        (true, _, Some(frequency)) => Some(access.with_minute(frequency)),
        _ => None,
    };
    if let Some(last_use) = last_use {
        ctx.keyspace.set_access_bits(ctx.db(), key, last_use);
    }
    reply.ok();
    Ok(())
}
