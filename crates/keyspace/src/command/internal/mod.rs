//! Internal commands, which only Quorate itself writes to the log: bootstrap, replicated settings,
//! unblocking, change data capture, jobs and eviction.

pub(crate) mod close_logs;
pub(crate) mod participant;
pub(crate) mod rewrite;
pub(crate) mod shared_locks;
pub(crate) mod shared_state;
pub(crate) mod slot_migration;
pub(crate) mod two_phase_commit;

use quorate_data::error::CommandError;
use quorate_inject::{Bug, is_injected};

use self::two_phase_commit::number;
use super::permissions::is_hash;
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::state::catalog::settings::SHARD;
use crate::state::catalog::users::{DEFAULT_NAME, PASSWORD_SETTING};
use crate::state::observers::change_capture::{Capture, CaptureTarget};
use crate::state::patterns::blocked_clients::{BlockedId, UnblockReason};
use crate::state::sharding::slot_map::table::SHARD_TABLE_SETTING;
use crate::state::snapshots::digest::COMPARE_CONTENTS;
use crate::state::storage::changes::RECLAIM_MAX;

const NOT_SIXTEEN_BYTES: CommandError =
    CommandError::fixed("ERR the hash secret and the cluster id have 16 bytes");
const BOOTSTRAPPED: CommandError = CommandError::fixed("ERR the cluster is bootstrapped already");
const NOT_A_HASH: CommandError = CommandError::fixed("ERR a password comes as its SHA-256, behind a #");
const NOT_TEXT: CommandError = CommandError::fixed("ERR the name of a setting is text");

/// `\0bootstrap hash-secret cluster-id [name value ...]`: sets the secret and the id (16 bytes each) and the
/// initial settings. Changes nothing if the cluster is already bootstrapped.
pub(super) fn bootstrap(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let hash_key = ctx.arg(1).try_into().map_err(|_| NOT_SIXTEEN_BYTES)?;
    let cluster_id = ctx.arg(2).try_into().map_err(|_| NOT_SIXTEEN_BYTES)?;
    let (settings, rest) = ctx.args[3..].as_chunks::<2>();
    if !rest.is_empty() {
        return Err(CommandError::SYNTAX);
    }
    check_names(settings.iter().map(|[name, _]| *name))?;
    settings.iter().try_for_each(check_password)?;

    // A log that has lost its bootstrap may have accepted writes since (R145).
    let may_have_keys = ctx.keyspace.level().bootstraps_with_keys
        && settings.iter().any(|[name, _]| *name == SHARD.as_bytes());
    let is_done = match may_have_keys {
        true => ctx.keyspace.bootstrap_with_keys(hash_key, cluster_id),
        false => ctx.keyspace.bootstrap(hash_key, cluster_id),
    };
    if !is_done {
        return Err(BOOTSTRAPPED);
    }
    for [name, value] in settings {
        set(ctx, &String::from_utf8_lossy(name), value);
    }
    reply.ok();
    Ok(())
}

/// `\0directory.set name value [name value ...]`
pub(super) fn directory_set(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let (pairs, rest) = ctx.args[1..].as_chunks::<2>();
    if !rest.is_empty() {
        return Err(CommandError::SYNTAX);
    }
    check_names(pairs.iter().map(|[name, _]| *name))?;
    pairs.iter().try_for_each(check_password)?;
    for [name, value] in pairs {
        set(ctx, &String::from_utf8_lossy(name), value);
    }
    reply.ok();
    Ok(())
}

/// Sets a replicated setting. `PASSWORD_SETTING` sets the default user's password instead: the value is its
/// hash, or empty to remove it.
fn set(ctx: &mut WriteCtx<'_>, name: &str, value: &[u8]) {
    if name != PASSWORD_SETTING {
        ctx.keyspace.set_metadata(name, Some(value));
        return;
    }
    // The session has refused it, unless the primary region has changed since.
    if !ctx.keyspace.owns_users() {
        return;
    }
    let rules: &[&[u8]] = if value.is_empty() { &[b"nopass"] } else { &[b"resetpass", value] };
    let all_channels = ctx.keyspace.all_channels();
    // The caller has validated the value.
    let _ = ctx.keyspace.change_users(|users| users.set(DEFAULT_NAME, rules, all_channels));
}

/// `\0directory.remove name [name ...]`: replies with the number of removed settings.
pub(super) fn directory_remove(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    check_names(ctx.args[1..].iter().copied())?;
    if ctx.args[..] == COMPARE_CONTENTS {
        ctx.keyspace.observers.comparison_index = Some(ctx.keyspace.index());
    }
    let mut removed = 0;
    for name in &ctx.args[1..] {
        removed += usize::from(ctx.keyspace.set_metadata(&String::from_utf8_lossy(name), None));
    }
    reply.count(removed);
    Ok(())
}

/// `\0table old new`: replaces the shard table if its text is `old`, and replies 1 if it was. An empty text
/// means no table.
pub(super) fn shard_table(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let (old, new) = (ctx.arg(1), ctx.arg(2));
    let is_unchanged = ctx.keyspace.metadata().get(SHARD_TABLE_SETTING).map_or(&[][..], Vec::as_slice) == old
        || is_injected(Bug::ShardTableUpdateLost);
    if is_unchanged {
        ctx.keyspace.set_metadata(SHARD_TABLE_SETTING, Some(new).filter(|new| !new.is_empty()));
    }
    reply.int(is_unchanged.into());
    Ok(())
}

/// `\0unblock waiter reason`: unblocks a client. Has no effect if the client was served in the meantime.
pub(super) fn unblock(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let id = BlockedId::from_bytes(ctx.arg(1)).ok_or(CommandError::SYNTAX)?;
    let release = UnblockReason::from_arg(ctx.arg(2)).ok_or(CommandError::SYNTAX)?;
    reply.int(ctx.keyspace.unblock(id, release).into());
    Ok(())
}

/// `\0fetch waiter`: the gateway node of a blocked client collects the data that is ready for it.
pub(super) fn fetch(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let id = BlockedId::from_bytes(ctx.arg(1)).ok_or(CommandError::SYNTAX)?;
    reply.int(ctx.keyspace.fetch(id).into());
    Ok(())
}

/// `\0drop-waiters node start term`: drops the blocked clients of this and earlier starts of a node. The
/// leader of `term` proposes it. It is ignored in any other term, because a new leader has fresher
/// information.
pub(super) fn drop_waiters(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let (node, start, term) = (number(ctx.arg(1))?, number(ctx.arg(2))?, number(ctx.arg(3))?);
    let is_valid = ctx.keyspace.term() == term;
    reply.count(if is_valid { ctx.keyspace.unblock_all(node, start) } else { 0 });
    Ok(())
}

/// `\0capture queue prefix`: from now on, each change to a key with this prefix adds a job with the new value
/// to the queue. An empty prefix ends the capture.
pub(super) fn capture(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let (db, key, pattern) = (ctx.db(), ctx.arg(1), ctx.arg(2));
    if pattern.is_empty() {
        ctx.keyspace.end_capture(db, key);
    } else {
        let (key, pattern) = (key.into(), pattern.into());
        ctx.keyspace.start_capture(&Capture { db, key, pattern, into: CaptureTarget::Queue, owner: None });
    }
    reply.ok();
    Ok(())
}

/// `\0note key word word [word word ...]`: appends a change from another shard to the capture target `key`.
pub(super) fn append_change(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let words =
        Some(&ctx.args[2..]).filter(|words| words.len().is_multiple_of(2)).ok_or(CommandError::SYNTAX)?;
    if let Some(capture) = ctx.keyspace.capture_at(ctx.db(), ctx.arg(1)).cloned() {
        ctx.keyspace.append_change(&capture, words);
    }
    reply.ok();
    Ok(())
}

/// `\0gap key`: tells the subscribers of a stream that another log has a change which was not captured.
/// Replies 0 if the key is not in this log.
pub(super) fn mark_gap(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let key = ctx.arg(1);
    let is_here = ctx.keyspace.owns(key);
    if is_here {
        ctx.keyspace.mark_missed_changes(key);
    }
    reply.int(is_here.into());
    Ok(())
}

/// `\0reported flag token`: removes a flag of missed changes, unless it has changed since it got the token.
pub(super) fn remove_flag(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let flag = std::str::from_utf8(ctx.arg(1)).map_err(|_| NOT_TEXT)?;
    let token = ctx.arg(2);
    if ctx.keyspace.metadata().get(flag).is_some_and(|stored| stored == token) {
        ctx.keyspace.set_metadata(flag, None);
    }
    reply.ok();
    Ok(())
}

/// `\0call queue job due-ms [ONCE ...]`, in a workspace: executes the command of a job that its shard has
/// postponed until `due-ms`. The optional arguments repeat that command, so that the workspace loads its ONCE
/// session.
pub(super) fn call(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let (db, key, seed) = (ctx.db(), ctx.arg(1), ctx.random().next_u64());
    let (caller, which) = (ctx.keyspace.caller, (number(ctx.arg(2))?, number(ctx.arg(3))?));
    ctx.keyspace.call_cross_shard(db, key, which, seed);
    ctx.keyspace.caller = caller;
    reply.ok();
    Ok(())
}

/// `\0called queue job [error | started "" | paused reason]`: records the progress of a job that `\0call`
/// executes.
pub(super) fn called(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let (db, key, job, words) = (ctx.db(), ctx.arg(1), number(ctx.arg(2))?, &ctx.args[3..]);
    ctx.keyspace.record_call(db, key, job, words);
    reply.ok();
    Ok(())
}

/// `\0evict key [key ...]`: evicts the keys that the leader chose when it ran short of memory. Replies with
/// their number.
pub(super) fn evict(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    let db = ctx.db();
    reply.count(ctx.args[1..].iter().filter(|key| ctx.keyspace.evict(db, key)).count());
    Ok(())
}

/// `\0reclaim`: frees expired keys. With DEBUG SET-ACTIVE-EXPIRE 0, it is proposed when a command has looked
/// one up.
pub(super) fn reclaim(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    ctx.keyspace.reclaim(RECLAIM_MAX);
    reply.ok();
    Ok(())
}

/// `\0region request [bytes ...]`: changes the state of an active-active region.
pub(super) fn region(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Result<(), CommandError> {
    reply.int(ctx.region_request()? as i64);
    Ok(())
}

/// Checks that a value for the default user's password is a hash or empty.
fn check_password([name, value]: &[&[u8]; 2]) -> Result<(), CommandError> {
    let is_hash = || value.strip_prefix(b"#").is_some_and(is_hash);
    if *name != PASSWORD_SETTING.as_bytes() || value.is_empty() || is_hash() {
        return Ok(());
    }
    Err(NOT_A_HASH)
}

/// Validates all setting names before any takes effect.
fn check_names<'a>(mut names: impl Iterator<Item = &'a [u8]>) -> Result<(), CommandError> {
    if names.all(|name| std::str::from_utf8(name).is_ok()) { Ok(()) } else { Err(NOT_TEXT) }
}
