//! Rewrites a command as the final values of its keys (`\0put` and `\0gone`), with their keyspace
//! notifications.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_script::Sha;

use super::ExecutedCommand;
use crate::command::generic::keys::notify_replaced;
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::command::table;
use crate::state::keyspace::{Expiry, Keyspace};
use crate::state::observers::events::{KeyspaceEvent, NotifyFlags};
use crate::state::snapshots::contents::{put_whole, take_whole};

type Outcome = Result<(), CommandError>;

const NO_VALUE: CommandError = CommandError::fixed("ERR these bytes are no value");

/// The notifications that a step may name.
static NOTIFICATIONS: LazyLock<Vec<(&str, NotifyFlags)>> = LazyLock::new(|| {
    let common = [("del", NotifyFlags::GENERIC), ("expire", NotifyFlags::GENERIC), ("new", NotifyFlags::NEW)];
    let commands =
        table::all().chain(table::all().flat_map(|command| command.subcommands)).chain(table::internal());
    commands.flat_map(|command| command.effects.events).copied().chain(common).collect()
});

/// A key that a command changed, and its notifications.
struct Changed<'a> {
    db: usize,
    key: &'a [u8],
    notifications: Vec<&'static str>,
}

impl Keyspace {
    /// Adds a step with the current value of each key that the command changed.
    pub(super) fn put_values(&mut self, done: &ExecutedCommand<'_>) {
        for Changed { db, key, notifications } in changed(done) {
            debug_assert!(
                notifications.iter().all(|word| NOTIFICATIONS.iter().any(|(event, _)| event == word)),
                "{notifications:?}"
            );
            let record = self.live(db, self.hash(key), key);
            let (deadline, mut payload) = (record.map_or(0, |record| record.expire_at_ms()), Vec::new());
            let deadline = deadline.to_string();
            let mut line: Vec<&[u8]> = match record {
                Some(record) => {
                    put_whole(&mut payload, &record.value);
                    vec![b"\0put", key, deadline.as_bytes(), &payload]
                }
                None => vec![b"\0gone", key],
            };
            line.extend(notifications.iter().map(|word| word.as_bytes()));
            self.put_line_in(self.shard_of(key), db, done, &line);
        }
    }
}

/// The changed keys, each once.
fn changed<'a>(done: &ExecutedCommand<'a>) -> Vec<Changed<'a>> {
    let (mut all, mut places) = (Vec::<Changed<'a>>::new(), BTreeMap::new());
    let mut note = |db: usize, key: &'a [u8], word: Option<&'static str>| {
        let place = *places.entry((db, key)).or_insert_with(|| {
            all.push(Changed { db, key, notifications: Vec::new() });
            all.len() - 1
        });
        all[place].notifications.extend(word);
    };
    for emitted in done.events {
        match emitted {
            KeyspaceEvent::Changed { db, key, .. } => note(*db, key, None),
            KeyspaceEvent::Notification { db, event, key, .. } if *event != "expired" => {
                note(*db, key, Some(event))
            }
            // Too many keys changed to be listed, so assume that all keys of the command did.
            KeyspaceEvent::AnyChanged => {
                let positions = done.command.key_positions(done.args).unwrap_or_default();
                positions.iter().for_each(|at| note(done.db, done.args[*at], None));
            }
            _ => {}
        }
    }
    all
}

/// `\0put key deadline value [event ...]`: stores the value that a cross-shard command produced, with its
/// expiry time in Unix milliseconds or 0, and publishes the events.
pub(crate) fn put(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, notifications) = (ctx.arg(1), &ctx.args[4..]);
    let deadline = parse_i64(ctx.arg(2)).and_then(|ms| u64::try_from(ms).ok());
    let deadline = deadline.ok_or(CommandError::NOT_AN_INTEGER)?;
    let value = take_whole(ctx.arg(3), &ctx.rules()).ok_or(NO_VALUE)?;
    if notifications.contains(&&b"new"[..]) {
        notify_replaced(ctx, ctx.db(), key);
    }
    ctx.set(key, value, if deadline == 0 { Expiry::Clear } else { Expiry::At(deadline) });
    notify_all(ctx, key, notifications);
    reply.ok();
    Ok(())
}

/// `\0gone key [event ...]`: removes a key that a cross-shard command deleted, and publishes the events.
pub(crate) fn remove(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, notifications) = (ctx.arg(1), &ctx.args[2..]);
    ctx.remove(key);
    notify_all(ctx, key, notifications);
    reply.ok();
    Ok(())
}

/// `\0script source`: caches a script that EVAL ran in a workspace.
pub(crate) fn script(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let source = ctx.arg(1);
    ctx.keyspace.cache_script(Sha::of(source), source, false);
    reply.ok();
    Ok(())
}

fn notify_all(ctx: &mut WriteCtx<'_>, key: &[u8], notifications: &[&[u8]]) {
    for (event, class) in notifications
        .iter()
        .filter_map(|word| NOTIFICATIONS.iter().find(|(event, _)| event.as_bytes() == *word))
    {
        if *event != "new" {
            ctx.notify(*class, event, key);
        }
    }
}
