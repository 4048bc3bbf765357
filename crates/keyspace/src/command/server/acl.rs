//! The `ACL` subcommands that read or change the cluster's users. The session handles those about a
//! connection or a node.

use quorate_data::error::CommandError;
use quorate_data::level::{Behaviour, behaviour};

use crate::command::Command;
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::permissions::{categories, category_of, check_level};
use crate::command::reply::Reply;
use crate::command::{Categories, Props, lookup, lookup_session_only, resolve, unknown_at};
use crate::state::catalog::users::{Acl, DEFAULT_NAME};
use crate::state::requests::bookkeeping::NO_ROOM_FOR_USERS;

type Outcome = Result<(), CommandError>;

const DEFAULT_NOT_REMOVABLE: CommandError = CommandError::fixed("ERR The 'default' user cannot be removed");

/// `ACL SETUSER username [rule ...]`: applies all rules or, after an error, none.
pub(crate) fn setuser(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (name, rules) = (ctx.arg(2), &ctx.args[3..]);
    check_level(rules, ctx.keyspace.level().level).map_err(|error| error.error().clone())?;
    if !ctx.keyspace.owns_users() {
        reply.ok();
        return Ok(());
    }

    let keyspace = &mut *ctx.keyspace;
    let mut users = Acl::clone(keyspace.users());
    let has_changed =
        users.set(name, rules, keyspace.all_channels()).map_err(|error| error.error().clone())?;

    // A rule that forbids a command takes memory too, but a revocation must not fail.
    let revokes = |rule: &&[u8]| rule.starts_with(b"-") || rule.eq_ignore_ascii_case(b"off");
    let is_revocation = keyspace.users().get(name).is_some() && rules.iter().all(revokes);
    if !is_revocation && !keyspace.has_room_for_bookkeeping(keyspace.users().memory_bytes, users.memory_bytes)
    {
        return Err(NO_ROOM_FOR_USERS);
    }

    let has_leases = users.get(name).is_some_and(|user| keyspace.meta.leases.has_owner(user.number()));
    keyspace.change_users(|old| {
        *old = users;
        Ok::<_, CommandError>(has_changed)
    })?;
    if has_leases || !keyspace.level().skips_unaffected_state {
        keyspace.end_forbidden_leases();
    }
    reply.ok();
    Ok(())
}

/// `ACL DELUSER username [username ...]`: replies with the number of deleted users.
pub(crate) fn deluser(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let names = &ctx.args[2..];
    if names.contains(&DEFAULT_NAME) {
        return Err(DEFAULT_NOT_REMOVABLE);
    }
    let mut removed = 0;
    ctx.keyspace.change_users(|users| {
        removed = names.iter().filter(|name| users.remove(name)).count();
        Ok::<_, CommandError>(removed > 0)
    })?;
    ctx.keyspace.end_forbidden_leases();
    let meta = &mut ctx.keyspace.meta;
    meta.sessions.end_all_of(|owner| meta.users.by_number(owner).is_none());
    ctx.keyspace.remove_jobs_of_deleted_users();
    reply.count(removed);
    Ok(())
}

/// `ACL GETUSER username`
pub(crate) fn getuser(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let Some(user) = ctx.keyspace.users().get(ctx.arg(2)) else {
        reply.null();
        return Ok(());
    };
    reply.map(6);
    reply.bulk(b"flags");
    reply.set(user.flags().count());
    user.flags().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"passwords");
    reply.array(user.hashes().count());
    user.hashes().for_each(|hash| reply.bulk(hash.as_bytes()));
    let mut rights = user.permissions();
    if let Some(own) = rights.next() {
        reply_selector(&own, reply);
    }
    reply.bulk(b"selectors");
    reply.array(rights.len());
    for other in rights {
        reply.map(3);
        reply_selector(&other, reply);
    }
    Ok(())
}

fn reply_selector(rights: &[Vec<u8>; 3], reply: &mut Reply<'_>) {
    for (name, text) in ["commands", "keys", "channels"].into_iter().zip(rights) {
        reply.bulk(name.as_bytes());
        reply.bulk(text);
    }
}

/// `ACL LIST`
pub(crate) fn list(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let users = ctx.keyspace.users();
    reply.array(users.len());
    users.iter().for_each(|user| reply.bulk(&user.line()));
    Ok(())
}

/// `ACL USERS`
pub(crate) fn users(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let users = ctx.keyspace.users();
    reply.array(users.len());
    users.iter().for_each(|user| reply.bulk(user.name()));
    Ok(())
}

/// The ACL categories that exist at a cluster version.
pub(crate) fn categories_at(level: u16) -> Categories {
    let mut known = Categories::all();
    known.set(Categories::LOCK | Categories::QUEUE, level >= 6);
    known.set(Categories::JSON | Categories::BLOOM | Categories::CUCKOO, behaviour(level).has_module_types);
    known.set(Categories::SEARCH, behaviour(level).has_search);
    known
}

/// `ACL CAT [category]`
pub(crate) fn cat(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    match ctx.args {
        [_, _] => {
            let known = categories_at(ctx.keyspace.level().level);
            reply.array(known.iter_names().count());
            known.iter_names().for_each(|(name, _)| reply.bulk(name.to_ascii_lowercase().as_bytes()));
            Ok(())
        }
        [_, _, name] => {
            let level = ctx.keyspace.level().level;
            let category = category_of(name).filter(|category| categories_at(level).contains(*category));
            let category = category.ok_or_else(|| {
                CommandError::new(format!("ERR Unknown category '{}'", String::from_utf8_lossy(name)))
            })?;
            let commands = categories(category, ctx.keyspace.level().has_newer_options)
                .filter(|command| command.level <= level);
            let names: Vec<_> = commands.map(|command| command.name).collect();
            reply.array(names.len());
            names.iter().for_each(|name| reply.bulk(name.as_bytes()));
            Ok(())
        }
        _ => Err(CommandError::fixed(
            "ERR unknown subcommand or wrong number of arguments for 'CAT'. Try ACL HELP.",
        )),
    }
}

/// `ACL DRYRUN username command [arg ...]`
pub(crate) fn dryrun(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (name, line) = (ctx.arg(2), &ctx.args[3..]);
    let user = ctx.keyspace.users().get(name).ok_or_else(|| {
        CommandError::new(format!("ERR User '{}' not found", String::from_utf8_lossy(name)))
    })?;
    let command = match lookup_session_only(line[0]).filter(|_| ctx.keyspace.level().has_newer_options) {
        Some(command) if command.accepts_arg_count(line.len()) => command,
        Some(command) => return Err(CommandError::wrong_arity(command.name)),
        None => resolve_dryrun(line, ctx.keyspace.level())?,
    };
    let inner = ctx.keyspace.effective_line(line);
    let nested = (inner.len() < line.len())
        .then(|| resolve_dryrun(inner, ctx.keyspace.level()))
        .transpose()?
        .map(|command| (command, inner));
    let denial = |(command, line)| {
        user.check_at_level(command, line, ctx.keyspace.level())
            .err()
            .map(|denied| denied.dryrun_message(command, line))
    };
    match std::iter::once((command, line)).chain(nested).find_map(denial) {
        None => reply.ok(),
        Some(text) => reply.bulk(&text),
    }
    Ok(())
}

fn resolve_dryrun(line: &[&[u8]], level: &Behaviour) -> Result<&'static Command, CommandError> {
    // Redis treats the subcommands of DEBUG as plain arguments, so any word is accepted.
    let debug =
        lookup(line[0]).filter(|debug| debug.has(Props::DEBUG) && debug.accepts_arg_count(line.len()));
    let other = || unknown_at(level, line).map_or_else(|| resolve(line), Err);
    debug.map_or_else(other, Ok).map_err(|error| {
        match error.text().starts_with("ERR wrong number of arguments") {
            true => error,
            false => {
                let name = String::from_utf8_lossy(line[0]);
                CommandError::new(format!("ERR Command '{name}' not found"))
            }
        }
    })
}
