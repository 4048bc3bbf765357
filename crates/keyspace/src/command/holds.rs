//! The commands that drive a transaction over several shards (R25 to R39).
//!
//! Each shard that it touches holds keys for it ([`hold`]). Then its home is asked for the [`verdict`]: this is the moment at which it
//! happens. The other shards do their [`part`] later, and until all have, and its origin knows of it, home remembers
//! ([`settled`]). Whoever wonders what became of it asks home ([`void`]).

use quorate_data::{error::CommandError, number::parse_i64};
use quorate_planted::{Bug, is_planted};

use crate::{
    command::{
        Flags, Handler,
        containment::contain,
        context::{ReadCtx, WriteCtx},
        reply::Reply,
        resolve_logged,
        steps::{Step, take_step},
    },
    state::{
        holds::{Part, Tid, Verdict},
        keyspace::Keyspace,
        users::NODE_USER,
    },
};

type Outcome = Result<(), CommandError>;

/// What stands in place of a command in steps: those behind it are of the user with this number.
const BY: &[u8] = b"\0by";

fn tid(ctx: &WriteCtx<'_>) -> Result<Tid, CommandError> {
    Tid::from_bytes(ctx.arg(1)).ok_or(CommandError::SYNTAX)
}

pub(super) fn number(arg: &[u8]) -> Result<u64, CommandError> {
    parse_i64(arg).and_then(|n| u64::try_from(n).ok()).ok_or(CommandError::NOT_AN_INTEGER)
}

/// `\0hold tid home age-ms watches (db key version existed)*watches [key ...]`: the transaction holds these keys from now on, or
/// without any key the whole shard. All or nothing. `\0join tid home age-ms 0`: it holds nothing but what all shards have in common.
pub(super) fn hold(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (tid, home, age_ms) = (tid(ctx)?, number(ctx.arg(2))?, number(ctx.arg(3))?);
    let count = usize::try_from(number(ctx.arg(4))?).ok().and_then(|count| count.checked_mul(4));
    let rest = &ctx.args[5..];
    let (watches, keys) = count.and_then(|at| rest.split_at_checked(at)).ok_or(CommandError::SYNTAX)?;
    let (mut part, mut is_broken) =
        (Part { whole: rest.is_empty() && ctx.arg(0) == b"\0hold", ..Part::default() }, false);
    for [db, key, version, existed] in watches.as_chunks::<4>().0 {
        let db = usize::try_from(number(db)?).unwrap_or(usize::MAX);
        is_broken |= ctx.keyspace.watch_broken(db, key, number(version)?, number(existed)? == 1);
        if !is_planted(Bug::WatchedNotHeld) {
            part.keys.insert((*key).into());
        }
    }
    part.keys.extend(keys.iter().map(|key| (*key).into()));
    let keyspace = &mut *ctx.keyspace;
    let is_of_the_dead = keyspace.origin(tid.node).is_some_and(|origin| tid.start < origin.start);
    reply.simple(if keyspace.holds.is_barred(tid) || is_of_the_dead {
        "BARRED"
    } else if !part.keys.iter().all(|key| keyspace.owns(key)) {
        "REFUSED"
    } else if is_broken {
        // It does not come again.
        keyspace.holds.wishes.remove(&(age_ms, tid.node, tid.start));
        "BROKEN"
    } else if !keyspace.holds.has_room() {
        "OVERLOADED"
    } else if keyspace.hold(tid, (home, age_ms), part) {
        "HELD"
    } else {
        "REFUSED"
    });
    Ok(())
}

/// `\0verdict tid time-ms steps [shard steps] ...`: the transaction happens, if it is held here, in its home.
pub(super) fn verdict(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (tid, time_ms, steps) = (tid(ctx)?, number(ctx.arg(2))?, ctx.arg(3));
    let (pairs, []) = ctx.args[4..].as_chunks::<2>() else { return Err(CommandError::SYNTAX) };
    let parts = pairs.iter().map(|[shard, steps]| Ok((number(shard)?, steps.to_vec())));
    let parts = parts.collect::<Result<_, CommandError>>()?;
    judge(steps)?;
    let keyspace = &mut *ctx.keyspace;
    let home = keyspace.settings.shard;
    let is_held = keyspace.holds.by_tid.get(&tid).is_some_and(|hold| hold.home == home);
    if keyspace.holds.verdicts.contains_key(&tid) {
        reply.simple("DONE");
    } else if is_held || is_planted(Bug::VerdictWithoutHold) {
        let others = pairs.iter().filter(|[_, steps]| !steps.is_empty());
        let others = others.filter_map(|[shard, _]| usize::try_from(parse_i64(shard)?).ok());
        keyspace.carry_out_jointly(tid, Some(others.collect()), time_ms, steps);
        keyspace.release_hold(tid);
        let is_confirmed = keyspace.origin(tid.node).is_some_and(|origin| tid.start < origin.start);
        keyspace.holds.decide(tid, Verdict { time_ms, parts, is_confirmed });
        reply.simple("DONE");
    } else {
        keyspace.holds.bar(tid);
        keyspace.note_fate(tid);
        reply.simple("VOID");
    }
    Ok(())
}

/// `\0part tid time-ms steps`: a shard that is not the home does its part. Without steps it only lets go; at time 0 the transaction has not
/// happened, and tries again.
pub(super) fn part(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (tid, time_ms, steps) = (tid(ctx)?, number(ctx.arg(2))?, ctx.arg(3));
    judge(steps)?;
    if !ctx.keyspace.holds.by_tid.contains_key(&tid) {
        reply.simple("PASSED");
        return Ok(());
    }
    if steps.is_empty() && time_ms == 0 {
        ctx.keyspace.give_up_hold(tid);
    } else {
        ctx.keyspace.carry_out_jointly(tid, None, time_ms, steps);
        ctx.keyspace.release_hold(tid);
    }
    reply.simple("DONE");
    Ok(())
}

/// `\0settled tid shard ...`: these shards have done their part. `\0settled tid`: the origin knows of the verdict.
pub(super) fn settled(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let tid = tid(ctx)?;
    let shards = ctx.args[2..].iter().map(|shard| number(shard)).collect::<Result<Vec<_>, _>>()?;
    ctx.keyspace.holds.settle(tid, &shards);
    ctx.keyspace.note_fate(tid);
    reply.ok();
    Ok(())
}

/// `\0void tid`: what became of it? If there is no verdict, there never will be.
pub(super) fn void(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let tid = tid(ctx)?;
    if ctx.keyspace.holds.verdicts.contains_key(&tid) {
        reply.simple("DONE");
        return Ok(());
    }
    ctx.keyspace.release_hold(tid);
    // Also if it was held: a further hold of it may be on its way.
    ctx.keyspace.holds.bar(tid);
    ctx.keyspace.note_fate(tid);
    reply.simple("VOID");
    Ok(())
}

/// Nothing happens unless all steps can be read.
fn judge(mut steps: &[u8]) -> Outcome {
    while take_step(&mut steps).map_err(|_| CommandError::SYNTAX)?.is_some() {}
    Ok(())
}

impl Keyspace {
    /// Carries out steps at the transaction's time, within the command at hand. What they may do was judged before the verdict (R28).
    pub(crate) fn carry_out(&mut self, tid: Tid, time_ms: u64, mut steps: &[u8]) {
        // Keys that move take all their members along, and lose them where they arrive.
        let stay = |step: Step<'_>| step.args.first() != Some(&&b"\0leave"[..]);
        if take_step(&mut { steps }).ok().flatten().is_some_and(stay)
            && !is_planted(Bug::PartSeesExpiredMembers)
        {
            self.expire_held_members(tid, time_ms);
        }
        let (before_ms, caller) = (self.meta.time_ms, self.caller);
        let (before, stood_still) = (self.queue_time(), self.stands_still());
        let lacks = (self.memory_short, self.few_replicas);
        (self.meta.time_ms, self.caller) = (time_ms, NODE_USER);
        if is_planted(Bug::PartAtOwnTime) {
            self.meta.time_ms = before_ms;
        }
        (self.memory_short, self.few_replicas) = (lacks.0 && is_planted(Bug::PartRefused), false);
        self.gazette.notes.part_lacks_memory = lacks.0;
        while let Ok(Some(step)) = take_step(&mut steps) {
            if let [BY, user] = step.args[..] {
                self.caller = number(user).unwrap_or(NODE_USER);
                continue;
            }
            let command = resolve_logged(&step.args, self.level());
            let Some(command) = command.ok().filter(|_| step.db < self.databases()) else { continue };
            if self.memory_short && command.flags.contains(Flags::DENYOOM) {
                continue;
            }
            // It is given the tokens that its client was told.
            let last_token = std::mem::replace(&mut self.meta.last_token, step.token);
            self.end_leases_for(command, step.db, &step.args);
            let reply = &mut Reply::discard().bounded(self.level());
            // An error has changed nothing, here as at the bench.
            let run = || match command.handler {
                Handler::Write(handler) | Handler::Aside(handler) => {
                    WriteCtx::new(self, step.db, &step.args, step.seed).call(handler, reply)
                }
                Handler::Read(handler) | Handler::ReadOrWait { read: handler, .. } => {
                    handler(&ReadCtx::new(self, step.db, &step.args, time_ms, step.seed), reply)
                }
                Handler::Connection(_) | Handler::Session | Handler::Container => Ok(()),
            };
            if contain(run).is_none() {
                self.repair_after_panic(step.db, &step.args);
            }
            self.write_notes();
            self.meta.last_token = self.meta.last_token.max(last_token);
        }
        (self.meta.time_ms, self.caller) = (before_ms.max(time_ms), caller);
        (self.memory_short, self.few_replicas) = lacks;
        self.gazette.notes.part_lacks_memory = false;
        self.fire_skipped_timers(before, stood_still);
    }
}
