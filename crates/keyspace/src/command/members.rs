//! Deadlines of fields and members: HEXPIRE, SEXPIRE, ZEXPIRE and their kinds, which differ in little but their words.

mod words;

use quorate_data::{
    error::CommandError,
    types::{hash::Hash, set::Set},
    value::Value,
};

pub(super) use self::words::{AT_MILLISECONDS, AT_SECONDS, MILLISECONDS, SECONDS};
use self::words::{Condition, Grammar, Request, Time, only_members};
use crate::{
    command::{
        context::{ReadCtx, WriteCtx},
        hashes::reply_value,
        reply::Reply,
    },
    state::{keyspace::Expiry, news::Events},
};

type Outcome = Result<(), CommandError>;

/// What is answered for a member.
const NO_MEMBER: i64 = -2;
const NO_DEADLINE: i64 = -1;
const NOT_MET: i64 = 0;
const DONE: i64 = 1;
const REMOVED: i64 = 2;

/// The words of a type.
pub(super) struct Family {
    type_name: &'static str,
    /// Stands in front of the members.
    word: &'static str,
    class: Events,
    /// Events.
    added: &'static str,
    removed: &'static str,
    timed: &'static str,
    persisted: &'static str,
}

pub(super) const HASH: Family = Family {
    type_name: "hash",
    word: "FIELDS",
    class: Events::HASH,
    added: "hset",
    removed: "hdel",
    timed: "hexpire",
    persisted: "hpersist",
};
pub(super) const SET: Family = Family {
    type_name: "set",
    word: "MEMBERS",
    class: Events::SET,
    added: "sadd",
    removed: "srem",
    timed: "sexpire",
    persisted: "spersist",
};
pub(super) const SORTEDSET: Family = Family {
    type_name: "zset",
    word: "MEMBERS",
    class: Events::SORTED_SET,
    added: "zadd",
    removed: "zrem",
    timed: "zexpire",
    persisted: "zpersist",
};

impl Family {
    fn judge<'a>(&self, value: Option<&'a Value>) -> Result<Option<&'a Value>, CommandError> {
        if value.is_none_or(|value| value.type_name() == self.type_name) {
            Ok(value)
        } else {
            Err(CommandError::WRONG_TYPE)
        }
    }

    /// Tells that members have got this expiry, and does what follows for the key.
    fn finish(&self, ctx: &mut WriteCtx<'_>, expiry: Expiry, members: &[&[u8]]) {
        let event = match expiry {
            _ if members.is_empty() => return,
            Expiry::At(ms) if ms <= ctx.time_ms() => self.removed,
            Expiry::At(_) => self.timed,
            Expiry::Clear | Expiry::Keep => self.persisted,
        };
        let key = ctx.arg(1);
        ctx.notify_members(self.class, event, key, members.iter().copied());
        ctx.note_deadlines(key);
        ctx.delete_if_empty(key);
    }

    /// Gives members of the first argument an expiry, one after the other. `tell` sees each before, with what becomes of it.
    fn change(
        &self,
        ctx: &mut WriteCtx<'_>,
        request: &Request<'_>,
        mut tell: impl FnMut(Option<&Value>, &[u8], i64),
    ) {
        let (key, rules, time_ms) = (ctx.arg(1), ctx.rules(), ctx.time_ms());
        let (expiry, mut changed) = (request.expiry.unwrap_or(Expiry::Keep), Vec::new());
        for member in request.members {
            let value = ctx.peek(key).filter(|value| value.has_member(&rules, member));
            let fate = match (value.map(|value| value.deadline_of(member)), expiry) {
                (None, _) => NO_MEMBER,
                (_, Expiry::Keep) => NOT_MET,
                (Some(None), Expiry::Clear) => NO_DEADLINE,
                (Some(old), Expiry::At(ms)) if request.condition.is_some_and(|c| !c.holds(old, ms)) => {
                    NOT_MET
                }
                (_, Expiry::At(ms)) if ms <= time_ms => REMOVED,
                _ => DONE,
            };
            tell(value, member, fate);
            if fate >= DONE {
                give(ctx, &[member], expiry);
                changed.push(*member);
            }
        }
        self.finish(ctx, expiry, &changed);
    }

    /// The same, answered by a number for each.
    fn change_and_count(&self, ctx: &mut WriteCtx<'_>, request: &Request<'_>, reply: &mut Reply<'_>) {
        reply.array(request.members.len());
        self.change(ctx, request, |_, _, fate| reply.int(fate));
    }

    /// Whether what HSETEX or SADDEX ask of the key and of these members is so.
    fn admits(
        &self,
        ctx: &WriteCtx<'_>,
        request: &Request<'_>,
        names: &[&[u8]],
    ) -> Result<bool, CommandError> {
        let (value, rules) = (self.judge(ctx.get(ctx.arg(1)))?, ctx.rules());
        let exists = |name: &[u8]| value.is_some_and(|value| value.has_member(&rules, name));
        Ok(request.members_exist.is_none_or(|wanted| names.iter().all(|name| exists(name) == wanted))
            && request.condition.is_none_or(|condition| (condition == Condition::Xx) == value.is_some()))
    }

    /// These members have just been written.
    fn written(&self, ctx: &mut WriteCtx<'_>, request: &Request<'_>, names: &[&[u8]]) {
        let expiry = request.expiry.unwrap_or(Expiry::Clear);
        give(ctx, names, expiry);
        ctx.notify_members(self.class, self.added, ctx.arg(1), names.iter().copied());
        if matches!(expiry, Expiry::At(_)) {
            self.finish(ctx, expiry, names);
        }
    }
}

/// A deadline that has passed removes a member.
fn give(ctx: &mut WriteCtx<'_>, members: &[&[u8]], expiry: Expiry) {
    let (rules, time_ms) = (ctx.rules(), ctx.time_ms());
    let Some(value) = ctx.modify(ctx.arg(1)) else { return };
    for member in members {
        match expiry {
            Expiry::Keep => {}
            Expiry::Clear => value.persist(&rules, member),
            Expiry::At(ms) if ms <= time_ms => _ = value.remove_member(&rules, member),
            Expiry::At(ms) => _ = value.set_deadline(&rules, member, ms),
        }
    }
}

/// `HEXPIRE key seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]`
pub(super) fn expire(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>, family: &Family, time: Time) -> Outcome {
    family.judge(ctx.get(ctx.arg(1)))?;
    let request =
        Request::parse(ctx.args, family.word, Grammar::Expire(time), ctx.time_ms(), ctx.keyspace.level())?;
    family.change_and_count(ctx, &request, reply);
    Ok(())
}

/// `HPERSIST key FIELDS numfields field [field ...]`
pub(super) fn persist(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>, family: &Family) -> Outcome {
    family.judge(ctx.get(ctx.arg(1)))?;
    let members = only_members(ctx.args, family.word)?;
    family.change_and_count(
        ctx,
        &Request { members, expiry: Some(Expiry::Clear), ..Request::default() },
        reply,
    );
    Ok(())
}

/// `HTTL key FIELDS numfields field [field ...]`
pub(super) fn ttl(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>, family: &Family, time: Time) -> Outcome {
    let (value, rules) = (family.judge(ctx.get(ctx.arg(1)))?, ctx.rules());
    let members = only_members(ctx.args, family.word)?;
    reply.array(members.len());
    for member in members {
        reply.int(match value.filter(|value| value.has_member(&rules, member)) {
            Some(value) => value.deadline_of(member).map_or(NO_DEADLINE, |ms| time.show(ms, ctx.now_ms())),
            None => NO_MEMBER,
        });
    }
    Ok(())
}

/// `HGETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST] FIELDS numfields field [field ...]`
pub(super) fn hgetex(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    ctx.get_hash(ctx.arg(1))?;
    get_and_change(
        ctx,
        &Request::parse(ctx.args, HASH.word, Grammar::Get, ctx.time_ms(), ctx.keyspace.level())?,
        reply,
    );
    Ok(())
}

/// `HGETDEL key FIELDS numfields field [field ...]`
pub(super) fn hgetdel(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    ctx.get_hash(ctx.arg(1))?;
    let members = only_members(ctx.args, HASH.word)?;
    get_and_change(ctx, &Request { members, expiry: Some(Expiry::At(0)), ..Request::default() }, reply);
    Ok(())
}

fn get_and_change(ctx: &mut WriteCtx<'_>, request: &Request<'_>, reply: &mut Reply<'_>) {
    let rules = ctx.rules();
    ctx.count_as_read(ctx.arg(1));
    reply.array(request.members.len());
    HASH.change(ctx, request, |value, field, _| {
        reply_value(value.and_then(|value| value.as_hash().ok()?.get(&rules, field)), reply);
    });
}

/// `HSETEX key [NX | XX] [FNX | FXX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL] FIELDS numfields field value [field value ...]`
pub(super) fn hsetex(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, rules) = (ctx.arg(1), ctx.rules());
    let request =
        Request::parse(ctx.args, HASH.word, Grammar::Put { width: 2 }, ctx.time_ms(), ctx.keyspace.level())?;
    let fields: Vec<&[u8]> = request.members.iter().step_by(2).copied().collect();
    let is_admitted = HASH.admits(ctx, &request, &fields)?;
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
        HASH.written(ctx, &request, &fields);
    }
    reply.int(is_admitted.into());
    Ok(())
}

/// `SADDEX key [NX | XX] [MNX | MXX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL] MEMBERS nummembers member [member ...]`
pub(super) fn saddex(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, rules) = (ctx.arg(1), ctx.rules());
    let request =
        Request::parse(ctx.args, SET.word, Grammar::Put { width: 1 }, ctx.time_ms(), ctx.keyspace.level())?;
    let members = request.members;
    if !SET.admits(ctx, &request, members)? {
        reply.int(0);
    } else if matches!(request.expiry, Some(Expiry::At(ms)) if ms <= ctx.time_ms()) {
        let mut has_removed = false;
        SET.change(ctx, &Request { condition: None, ..request }, |_, _, fate| has_removed |= fate == REMOVED);
        reply.int(has_removed.into());
    } else {
        if !ctx.exists(key) {
            ctx.set(key, Set::for_members(&rules, members[0], members.len()), Expiry::Clear);
        }
        if let Some(set) = ctx.modify_set(key)? {
            members.iter().for_each(|member| _ = set.add(&rules, member));
        }
        SET.written(ctx, &request, members);
        reply.int(1);
    }
    Ok(())
}

/// The deadline that a member takes along from the first argument to the second. One that is there already keeps its own.
pub(super) fn moving_deadline(ctx: &WriteCtx<'_>, member: &[u8]) -> Option<String> {
    let deadline_ms = ctx.peek(ctx.arg(1))?.deadline_of(member)?;
    let is_new = ctx.peek(ctx.arg(2)).is_none_or(|value| !value.has_member(&ctx.rules(), member));
    // RESTORE takes later ones than commands do.
    is_new.then(|| deadline_ms.min(words::DEADLINE_MS_MAX).to_string())
}
