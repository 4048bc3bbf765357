//! Cache leases, which prevent cache stampedes: GETLEASE, and the token check of `SET … IFTOKEN`.

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_inject::{Bug, is_injected};

use super::locks::parse_duration;
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::command::types::blocking::parse_timeout_ms;
use crate::command::{Command, Flags, KeyFlags, Props};
use crate::state::keyspace::Keyspace;
use crate::state::patterns::blocked_clients::{BlockRequest, BlockedOn};
use crate::state::patterns::cache_leases::CacheLease;
use crate::state::requests::budget::Enforcement;

type Outcome = Result<(), CommandError>;

const TOO_MANY: CommandError = CommandError::fixed("OVERLOADED too many keys are being filled");

/// The options of GETLEASE.
#[derive(Default)]
struct Options {
    stale_ms: u64,
    block_ms: Option<u64>,
}

impl Options {
    fn parse(args: &[&[u8]]) -> Result<Self, CommandError> {
        let mut options = Self::default();
        let (pairs, rest) = args.as_chunks::<2>();
        for [option, ms] in pairs {
            match option {
                option if option.eq_ignore_ascii_case(b"STALE") => options.stale_ms = parse_timeout_ms(ms)?,
                option if option.eq_ignore_ascii_case(b"BLOCK") => {
                    options.block_ms = Some(parse_timeout_ms(ms)?)
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        if rest.is_empty() { Ok(options) } else { Err(CommandError::SYNTAX) }
    }
}

/// `GETLEASE key ms [STALE ms] [BLOCK ms]`: replies with the value, a token, and whether the value is stale.
/// If the value is missing or stale, only one client gets a token.
pub(crate) fn getlease(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let key = ctx.arg(1);
    let ms = parse_duration(ctx.arg(2), 1)?;
    let options = Options::parse(ctx.args.get(3..).unwrap_or_default())?;
    let (db, now_ms) = (ctx.db(), ctx.time_ms());
    let deadline = ctx.expire_at(key).flatten();
    let is_stale = deadline.is_some_and(|deadline| deadline < now_ms + options.stale_ms);
    let value = ctx.get_string(key)?.map(|value| value.bytes(&mut [0; _]).to_vec());
    let is_wanted = value.is_none() || is_stale;
    let lease = ctx.keyspace.meta.leases.get(db, key);
    let (is_taken, is_filled) = (lease.is_some(), lease.is_some_and(|lease| lease.token > 0));
    // Block only while a client is filling the key. During a DELAY (token 0) there is nothing to wait for.
    if let (None, true, Some(timeout_ms), true) = (&value, is_filled, options.block_ms, ctx.may_block()) {
        return ctx.block(BlockRequest {
            kind: BlockedOn::Fill,
            keys: 1..2,
            timeout_ms,
            args: None,
            claim: None,
        });
    }
    let (leases, owner) = (&ctx.keyspace.meta.leases, ctx.keyspace.new_owner());
    let share = ctx.keyspace.bookkeeping_share();
    // The client of a committed transaction has its token already.
    let is_committed = ctx.keyspace.budget.enforcement == Enforcement::Committed;
    let is_full = if is_committed && ctx.keyspace.level().commits_cache_leases {
        false
    } else if ctx.keyspace.level().owns_sessions {
        leases.is_full_for(owner, key, share)
    } else {
        leases.is_full()
    };
    let token = match is_wanted && !is_taken {
        true if is_full => return Err(TOO_MANY),
        true => Some(ctx.keyspace.next_fencing_token()),
        false => None,
    };
    if let Some(token) = token {
        ctx.keyspace.meta.leases.put(db, key, CacheLease { token, until_ms: now_ms + ms, owner });
    }
    reply.array(3);
    match &value {
        Some(value) => reply.bulk(value),
        None => reply.null(),
    }
    match token {
        Some(token) => reply.int(token as i64),
        None => reply.null(),
    }
    reply.int(i64::from(is_stale));
    Ok(())
}

/// `RELEASE key token [DELAY ms]` for a cache lease. It wakes blocked clients. With DELAY, no new lease is
/// granted for that long. Returns false if the token is not that of the key's lease.
pub(crate) fn release(ctx: &mut WriteCtx<'_>) -> Result<bool, CommandError> {
    let (db, key) = (ctx.db(), ctx.arg(1));
    if !ctx.keyspace.holds_lease(db, key, ctx.arg(2)) {
        return Ok(false);
    }
    let rest_ms = match ctx.args.get(3..).unwrap_or_default() {
        [] => None,
        [option, ms] if option.eq_ignore_ascii_case(b"DELAY") => Some(parse_duration(ms, 1)?),
        _ => return Err(CommandError::SYNTAX),
    };
    let owner = ctx.keyspace.meta.leases.get(db, key).and_then(|lease| lease.owner);
    ctx.keyspace.end_lease(db, key);
    if let Some(ms) = rest_ms {
        let until_ms = ctx.time_ms() + ms;
        ctx.keyspace.meta.leases.put(db, key, CacheLease { token: 0, until_ms, owner });
    }
    Ok(true)
}

/// The token that `SET key value … IFTOKEN token` names.
fn token_of_set<'a>(args: &[&'a [u8]]) -> Option<&'a [u8]> {
    let at = args.iter().skip(3).position(|word| word.eq_ignore_ascii_case(b"IFTOKEN"))?;
    args.get(at + 4).copied()
}

/// Whether a command takes, extends, releases or uses a cache lease. Such a command writes nothing that the
/// cache's source lacks.
pub(crate) fn is_lease_command(command: &Command, args: &[&[u8]]) -> bool {
    command.has(Props::LEASE) || command.has(Props::FILLS_LEASE) && token_of_set(args).is_some()
}

impl Keyspace {
    /// Whether `token` is the token of the key's current lease.
    pub(crate) fn holds_lease(&self, db: usize, key: &[u8], token: &[u8]) -> bool {
        let lease = self.meta.leases.get(db, key).filter(|lease| lease.token > 0);
        lease.is_some_and(|lease| parse_i64(token) == i64::try_from(lease.token).ok())
    }

    /// Ends a lease and signals the clients that are blocked on it.
    pub(crate) fn end_lease(&mut self, db: usize, key: &[u8]) {
        if self.meta.leases.end(db, key) {
            self.blocked.signal(db, key, false);
        }
    }

    /// Ends the leases that their owners could no longer take: the user is deleted or disabled, or has lost
    /// the permission.
    pub(crate) fn end_forbidden_leases(&mut self) {
        let (users, leases) = (&self.meta.users, &self.meta.leases);
        let is_free =
            |owner| users.by_number(owner).is_some_and(|user| user.is_enabled() && user.is_unrestricted());
        if leases.owners().all(is_free) {
            return;
        }
        let getlease = crate::command::lookup(b"getlease").expect("GETLEASE is in the command table");
        let is_forbidden = |owner, key: &[u8]| {
            !users.is_active(owner) || self.check_acl(owner, getlease, &[b"getlease", key, b"1"]).is_err()
        };
        let forbidden = leases
            .iter()
            .filter(|((_, key), lease)| lease.owner.is_some_and(|owner| is_forbidden(owner, key)));
        for (db, key) in forbidden.map(|(place, _)| place.clone()).collect::<Vec<_>>() {
            self.end_lease(db, &key);
        }
    }

    /// Ends the leases on all keys of a write command, even if the command changes nothing.
    pub(crate) fn end_leases_for(&mut self, command: &Command, db: usize, args: &[&[u8]]) {
        if self.meta.leases.is_empty()
            || !command.flags.contains(Flags::WRITE)
            || is_lease_command(command, args)
            || is_injected(Bug::LeaseOutlivesDelete)
        {
            return;
        }
        let writes = |flags: KeyFlags| flags.intersects(KeyFlags::RW.union(KeyFlags::OW).union(KeyFlags::RM));
        if command.keys.iter().any(|spec| writes(spec.flags)) {
            for position in command.key_positions(args).unwrap_or_default() {
                self.end_lease(db, args[position]);
            }
        }
    }
}
