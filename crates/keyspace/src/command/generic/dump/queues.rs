//! `RESTORE` of a queue: which user each `CALL` job belongs to afterwards.
//!
//! A payload names the owners, and any client can forge one. So the restoring user gets no permission that it
//! lacks, and no job gets the permissions of the restoring user unless it belonged to a user of that name:
//!
//! | owner in the payload | restoring user | result |
//! |---|---|---|
//! | has the name of the restoring user | any | the jobs belong to that user |
//! | another user, or a deleted one | may not run `ACL SETUSER` | refused |
//! | another user | may run `ACL SETUSER`, and can therefore act as any user | the jobs belong to the user of that name; refused if there is none |
//! | a deleted user | may run `ACL SETUSER` | the jobs are removed, as `ACL DELUSER` removes them |

use std::collections::BTreeSet;

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_data::types::queue::{Owner, PortableQueue};
use quorate_data::value::Value;

use crate::command;
use crate::command::invoke::context::WriteCtx;
use crate::command::patterns::job_queues::TOO_MANY_CALLS;
use crate::state::catalog::users::Acl;
use crate::state::keyspace::Expiry;
use crate::state::observers::events::NotifyFlags;

/// A user id that is never assigned.
const DELETED_USER: u64 = u64::MAX - 1;

const OTHER_OWNER: CommandError = CommandError::fixed(
    "NOPERM the queue has CALL jobs of another user: restoring them requires the permission to run ACL \
     SETUSER",
);

/// The queue of a payload, with its `CALL` jobs assigned to users of this cluster.
pub(super) fn admit(ctx: &mut WriteCtx<'_>, queue: PortableQueue<'_>) -> Result<Value, CommandError> {
    let (users, caller) = (ctx.keyspace.users(), ctx.keyspace.caller);
    let owners = queue.owners().iter().map(|owner| user_number(users, caller, *owner));
    let owners = owners.collect::<Result<Vec<_>, _>>()?;
    queue.calls().try_for_each(|line| ctx.keyspace.check_new_job(line))?;
    let (queue, key) = (queue.into_queue(&owners, ctx.time_ms()), ctx.arg(1));
    if queue.owners().any(|(user, count)| ctx.keyspace.lacks_room_for_jobs(user, key, count)) {
        return Err(TOO_MANY_CALLS);
    }
    for (user, count) in queue.owners() {
        *ctx.keyspace.timers.owners.added.entry(user).or_default() += count;
    }
    Ok(Value::Queue(Box::new(queue)))
}

/// `RESTORE key 0 payload MERGE base [EXCEPT number,...] [CANCELLED
/// number,...]`: applies the changes of jobs from `base` to `payload`. The key keeps its settings and its
/// TTL.
pub(super) fn merge(
    ctx: &mut WriteCtx<'_>,
    base: PortableQueue<'_>,
    changed: PortableQueue<'_>,
) -> Result<(), CommandError> {
    const TOO_MANY: CommandError =
        CommandError::fixed("OVERLOADED the merged queue would have too many jobs");
    let (key, mut except, mut cancelled) = (ctx.arg(1), BTreeSet::new(), BTreeSet::new());
    for option in ctx.args[6..].chunks(2) {
        let (jobs, list) = match option {
            [name, list] if name.eq_ignore_ascii_case(b"EXCEPT") => (&mut except, list),
            [name, list] if name.eq_ignore_ascii_case(b"CANCELLED") => (&mut cancelled, list),
            _ => return Err(CommandError::SYNTAX),
        };
        for text in list.split(|byte| *byte == b',').filter(|_| !list.is_empty()) {
            let number = parse_i64(text).and_then(|number| u64::try_from(number).ok());
            jobs.insert(number.ok_or(CommandError::NOT_AN_INTEGER)?);
        }
    }
    let mut queue = ctx.get_queue(key)?.cloned().unwrap_or_default();
    queue.set_level(ctx.keyspace.level());
    let owners =
        base.owners().iter().map(|owner| user_number(ctx.keyspace.users(), ctx.keyspace.caller, *owner));
    let owners = owners.collect::<Result<Vec<_>, _>>()?;
    let (base, changed) = (base.into_queue(&owners, ctx.time_ms()), admit(ctx, changed)?);
    let merged =
        queue.merged(&base, changed.as_queue()?, &except, &cancelled, ctx.time_ms()).ok_or(TOO_MANY)?;
    let expiry = ctx.expire_at(key).flatten().map_or(Expiry::Clear, Expiry::At);
    ctx.set(key, Value::Queue(Box::new(merged)), expiry);
    ctx.notify(NotifyFlags::GENERIC, "restore", key);
    Ok(())
}

fn user_number(users: &Acl, caller: u64, owner: Owner<'_>) -> Result<u64, CommandError> {
    const SHOWN_BYTES_MAX: usize = 100;
    let number = owner.and_then(|name| users.get(name)).map(|user| user.number());
    if number == Some(caller) {
        return Ok(caller);
    }
    let line: [&[u8]; 3] = [b"ACL", b"SETUSER", owner.unwrap_or_default()];
    users.check(caller, command::resolve(&line)?, &line).map_err(|_| OTHER_OWNER)?;
    let Some(name) = owner else { return Ok(DELETED_USER) };
    number.ok_or_else(|| {
        let name = name[..name.len().min(SHOWN_BYTES_MAX)].escape_ascii();
        CommandError::new(format!(
            "ERR the queue has CALL jobs of the user '{name}', which does not exist: create the user first"
        ))
    })
}
