//! TTLs on hash fields and on set and sorted set members: HEXPIRE, SEXPIRE, ZEXPIRE and related commands. The
//! three types differ mainly in their keywords and event names. `args` parses the arguments.

pub(crate) mod args;

use quorate_data::error::CommandError;
use quorate_data::size::{HASHED_MEMBER_BYTES, MEMBER_TTL_BYTES, MEMBER_TTL_INDEX_BYTES};
use quorate_data::types::hash::Hash;
use quorate_data::types::set::Set;
use quorate_data::value::Value;

use crate::command::cost::total_len;
use crate::state::requests::removal_charges::MEMBER_STEPS;

use super::hashes::reply_value;
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::state::keyspace::Expiry;
use crate::state::observers::events::NotifyFlags;
use args::{Condition, Grammar, Request, TimeFormat, only_members};

pub(crate) use args::{AT_MILLISECONDS, AT_SECONDS, MILLISECONDS, SECONDS};

type Outcome = Result<(), CommandError>;

/// The reply codes for one member.
const NO_MEMBER: i64 = -2;
const NO_TTL: i64 = -1;
const NOT_MET: i64 = 0;
const DONE: i64 = 1;
const REMOVED: i64 = 2;

/// The keyword and event names of one data type.
pub(crate) struct MemberType {
    type_name: &'static str,
    /// The keyword before the members.
    word: &'static str,
    class: NotifyFlags,
    /// The names of the keyspace notifications.
    added: &'static str,
    removed: &'static str,
    ttl_set: &'static str,
    persisted: &'static str,
}

pub(crate) const HASH: MemberType = MemberType {
    type_name: "hash",
    word: "FIELDS",
    class: NotifyFlags::HASH,
    added: "hset",
    removed: "hdel",
    ttl_set: "hexpire",
    persisted: "hpersist",
};
pub(crate) const SET: MemberType = MemberType {
    type_name: "set",
    word: "MEMBERS",
    class: NotifyFlags::SET,
    added: "sadd",
    removed: "srem",
    ttl_set: "sexpire",
    persisted: "spersist",
};
pub(crate) const SORTEDSET: MemberType = MemberType {
    type_name: "zset",
    word: "MEMBERS",
    class: NotifyFlags::SORTED_SET,
    added: "zadd",
    removed: "zrem",
    ttl_set: "zexpire",
    persisted: "zpersist",
};

/// Charges the TTLs that these members have got. The first one also ends the compact encoding of the value.
fn charge_ttls(ctx: &mut WriteCtx<'_>, members: &[&[u8]]) {
    const COMPACT_MEMBERS_MAX: u64 = 512;
    let Some(value) = ctx.peek(ctx.arg(1)) else { return };
    let mut bytes = members.len() as u64 * MEMBER_TTL_BYTES + total_len(members);
    if value.expirations().is_some_and(|expirations| expirations.len() <= members.len()) {
        let converted = (value.member_count() as u64).min(COMPACT_MEMBERS_MAX);
        bytes += MEMBER_TTL_INDEX_BYTES + converted * HASHED_MEMBER_BYTES;
    }
    ctx.keyspace.charge_bytes(bytes, 0);
}

impl MemberType {
    fn check_type<'a>(&self, value: Option<&'a Value>) -> Result<Option<&'a Value>, CommandError> {
        if value.is_none_or(|value| value.info().name == self.type_name) {
            Ok(value)
        } else {
            Err(CommandError::WRONG_TYPE)
        }
    }

    /// Publishes the notification for members that got this expiry, then registers the key for expiry or
    /// deletes it if it is empty.
    fn finish(&self, ctx: &mut WriteCtx<'_>, expiry: Expiry, members: &[&[u8]]) {
        let event = match expiry {
            _ if members.is_empty() => return,
            Expiry::At(ms) if ms <= ctx.time_ms() => self.removed,
            Expiry::At(_) => self.ttl_set,
            Expiry::Clear | Expiry::Keep => self.persisted,
        };
        let key = ctx.arg(1);
        ctx.notify_members(self.class, event, key, members.iter().copied());
        if event == self.ttl_set {
            charge_ttls(ctx, members);
        }
        ctx.track_member_expiry(key);
        ctx.delete_if_empty(key);
    }

    /// Applies the expiry to each member in turn. The callback gets each member before it changes, with its
    /// reply code.
    fn change(
        &self,
        ctx: &mut WriteCtx<'_>,
        request: &Request<'_>,
        mut visit: impl FnMut(Option<&Value>, &[u8], i64),
    ) {
        let (key, rules, time_ms) = (ctx.arg(1), ctx.rules(), ctx.time_ms());
        let (expiry, mut changed) = (request.expiry.unwrap_or(Expiry::Keep), Vec::new());
        for member in request.members {
            let value = ctx.peek(key).filter(|value| value.has_member(&rules, member));
            let code = match (value.map(|value| value.expiry_of(member)), expiry) {
                (None, _) => NO_MEMBER,
                (_, Expiry::Keep) => NOT_MET,
                (Some(None), Expiry::Clear) => NO_TTL,
                (Some(old), Expiry::At(ms)) if request.condition.is_some_and(|c| !c.holds(old, ms)) => {
                    NOT_MET
                }
                (_, Expiry::At(ms)) if ms <= time_ms => REMOVED,
                _ => DONE,
            };
            visit(value, member, code);
            if code >= DONE {
                apply_expiry(ctx, &[member], expiry);
                changed.push(*member);
            }
        }
        self.finish(ctx, expiry, &changed);
    }

    /// Like `change`, and replies with the code of each member.
    fn change_and_count(&self, ctx: &mut WriteCtx<'_>, request: &Request<'_>, reply: &mut Reply<'_>) {
        reply.array(request.members.len());
        self.change(ctx, request, |_, _, code| reply.int(code));
    }

    /// Whether the conditions of HSETEX or SADDEX on the key and these members are met.
    fn conditions_met(
        &self,
        ctx: &WriteCtx<'_>,
        request: &Request<'_>,
        names: &[&[u8]],
    ) -> Result<bool, CommandError> {
        let (value, rules) = (self.check_type(ctx.get(ctx.arg(1)))?, ctx.rules());
        let exists = |name: &[u8]| value.is_some_and(|value| value.has_member(&rules, name));
        Ok(request.members_exist.is_none_or(|wanted| names.iter().all(|name| exists(name) == wanted))
            && request.condition.is_none_or(|condition| (condition == Condition::Xx) == value.is_some()))
    }

    /// Applies the expiry to members that were just written, and publishes the notifications.
    fn finish_write(&self, ctx: &mut WriteCtx<'_>, request: &Request<'_>, names: &[&[u8]]) {
        let expiry = request.expiry.unwrap_or(Expiry::Clear);
        apply_expiry(ctx, names, expiry);
        ctx.notify_members(self.class, self.added, ctx.arg(1), names.iter().copied());
        if matches!(expiry, Expiry::At(_)) {
            self.finish(ctx, expiry, names);
        }
    }
}

/// Applies an expiry to members. A time in the past removes them.
fn apply_expiry(ctx: &mut WriteCtx<'_>, members: &[&[u8]], expiry: Expiry) {
    let (rules, time_ms) = (ctx.rules(), ctx.time_ms());
    let Some(value) = ctx.modify(ctx.arg(1)) else { return };
    let was_compact = matches!(value.encoding(), "listpack" | "intset");
    for member in members {
        match expiry {
            Expiry::Keep => {}
            Expiry::Clear => value.persist(&rules, member),
            Expiry::At(ms) if ms <= time_ms => _ = value.remove_member(&rules, member),
            Expiry::At(ms) => _ = value.set_expiry(&rules, member, ms),
        }
    }

    // The first TTL moves all members out of a compact encoding.
    let moved = if was_compact && value.expirations().is_some() { value.member_count() } else { 0 };
    ctx.keyspace.charge_removal(moved, MEMBER_STEPS);
}

/// `HEXPIRE key seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]`
pub(crate) fn expire(
    ctx: &mut WriteCtx<'_>,
    reply: &mut Reply<'_>,
    member_type: &MemberType,
    time: TimeFormat,
) -> Outcome {
    member_type.check_type(ctx.get(ctx.arg(1)))?;
    let request = Request::parse(
        ctx.args,
        member_type.word,
        Grammar::Expire(time),
        ctx.time_ms(),
        ctx.keyspace.level(),
    )?;
    member_type.change_and_count(ctx, &request, reply);
    Ok(())
}

/// `HPERSIST key FIELDS numfields field [field ...]`
pub(crate) fn persist(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>, member_type: &MemberType) -> Outcome {
    member_type.check_type(ctx.get(ctx.arg(1)))?;
    let members = only_members(ctx.args, member_type.word)?;
    member_type.change_and_count(
        ctx,
        &Request { members, expiry: Some(Expiry::Clear), ..Request::default() },
        reply,
    );
    Ok(())
}

/// `HTTL key FIELDS numfields field [field ...]`
pub(crate) fn ttl(
    ctx: &ReadCtx<'_>,
    reply: &mut Reply<'_>,
    member_type: &MemberType,
    time: TimeFormat,
) -> Outcome {
    let (value, rules) = (member_type.check_type(ctx.get(ctx.arg(1)))?, ctx.rules());
    let members = only_members(ctx.args, member_type.word)?;
    reply.array(members.len());
    for member in members {
        reply.int(match value.filter(|value| value.has_member(&rules, member)) {
            Some(value) => value.expiry_of(member).map_or(NO_TTL, |ms| time.show(ms, ctx.now_ms())),
            None => NO_MEMBER,
        });
    }
    Ok(())
}

/// `HGETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST] FIELDS numfields field [field ...]`
pub(crate) fn hgetex(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    ctx.get_hash(ctx.arg(1))?;
    get_and_change(
        ctx,
        &Request::parse(ctx.args, HASH.word, Grammar::Get, ctx.time_ms(), ctx.keyspace.level())?,
        reply,
    );
    Ok(())
}

/// `HGETDEL key FIELDS numfields field [field ...]`
pub(crate) fn hgetdel(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    ctx.get_hash(ctx.arg(1))?;
    let members = only_members(ctx.args, HASH.word)?;
    get_and_change(ctx, &Request { members, expiry: Some(Expiry::At(0)), ..Request::default() }, reply);
    Ok(())
}

fn get_and_change(ctx: &mut WriteCtx<'_>, request: &Request<'_>, reply: &mut Reply<'_>) {
    let rules = ctx.rules();
    ctx.count_as_read(ctx.arg(1));
    reply.array(request.members.len());
    let put = |value: Option<&Value>, field: &[u8], reply: &mut Reply<'_>| {
        reply_value(value.and_then(|value| value.as_hash().ok()?.get(&rules, field)), reply);
    };
    if request.members.len() == 1 || matches!(request.expiry, Some(Expiry::At(ms)) if ms <= ctx.time_ms()) {
        return HASH.change(ctx, request, |value, field, _| put(value, field, reply));
    }
    // The fields stay, so one that is named many times is returned as often.
    let value = ctx.peek(ctx.arg(1));
    reply.measured_write(|reply| request.members.iter().for_each(|field| put(value, field, reply)));
    HASH.change(ctx, request, |_, _, _| ());
}

/// `HSETEX key [NX | XX] [FNX | FXX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL] FIELDS numfields field value
/// [field value ...]`
pub(crate) fn hsetex(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, rules) = (ctx.arg(1), ctx.rules());
    let request =
        Request::parse(ctx.args, HASH.word, Grammar::Put { width: 2 }, ctx.time_ms(), ctx.keyspace.level())?;
    let fields: Vec<&[u8]> = request.members.iter().step_by(2).copied().collect();
    let is_admitted = HASH.conditions_met(ctx, &request, &fields)?;
    if is_admitted {
        if !ctx.exists(key) {
            ctx.set(key, Hash::new(), Expiry::Clear);
        }
        if let Some(hash) = ctx.modify_hash(key)? {
            hash.prepare_for(&rules, request.members);
            request
                .members
                .as_chunks::<2>()
                .0
                .iter()
                .for_each(|[field, value]| _ = hash.set(&rules, field, value));
        }
        HASH.finish_write(ctx, &request, &fields);
    }
    reply.int(is_admitted.into());
    Ok(())
}

/// `SADDEX key [NX | XX] [MNX | MXX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL] MEMBERS nummembers member
/// [member ...]`
pub(crate) fn saddex(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, rules) = (ctx.arg(1), ctx.rules());
    let request =
        Request::parse(ctx.args, SET.word, Grammar::Put { width: 1 }, ctx.time_ms(), ctx.keyspace.level())?;
    let members = request.members;
    if !SET.conditions_met(ctx, &request, members)? {
        reply.int(0);
    } else if matches!(request.expiry, Some(Expiry::At(ms)) if ms <= ctx.time_ms()) {
        let mut has_removed = false;
        SET.change(ctx, &Request { condition: None, ..request }, |_, _, code| has_removed |= code == REMOVED);
        reply.int(has_removed.into());
    } else {
        if !ctx.exists(key) {
            ctx.set(key, Set::for_members(&rules, members[0], members.len()), Expiry::Clear);
        }
        if let Some(set) = ctx.modify_set(key)? {
            members.iter().for_each(|member| _ = set.add(&rules, member));
        }
        SET.finish_write(ctx, &request, members);
        reply.int(1);
    }
    Ok(())
}

/// The expiry time that a member keeps when it moves from the first key to the second. `None` if the
/// destination already has the member, which keeps its own.
pub(crate) fn expiry_after_move(ctx: &WriteCtx<'_>, member: &[u8]) -> Option<String> {
    let deadline_ms = ctx.peek(ctx.arg(1))?.expiry_of(member)?;
    let is_new = ctx.peek(ctx.arg(2)).is_none_or(|value| !value.has_member(&ctx.rules(), member));
    // RESTORE accepts later times than the TTL commands do.
    is_new.then(|| deadline_ms.min(args::EXPIRY_MS_MAX).to_string())
}
