//! The SUBSCRIBE family, PUBLISH and PUBSUB. Subscriptions are local to this node, but counts are
//! cluster-wide (R18).

use std::future::poll_fn;
use std::task::Poll;

use bytes::Bytes;
use quorate_keyspace::command::{Command, Control, control_of, resolve};
use quorate_keyspace::glob::Glob;
use quorate_keyspace::{CallContext, CommandError, FinishedCommand, Meter, Reply};
use quorate_replica::Publication;

use super::table::Task;
use super::{CommandResult, Cx};
use crate::connection::Connection;
use crate::connection::output::OUTPUT_SOFT_BYTES;
use crate::node::Node;
use crate::pubsub::channels::{Channels, STEP, STEP_BYTES, SubscriptionKind};

/// The kind of subscription of a command that replies with pushes, and whether it subscribes (true) or
/// unsubscribes.
pub(crate) fn classify(control: Control) -> (SubscriptionKind, bool) {
    match control {
        Control::Subscribe(kind) => (kind, true),
        Control::Unsubscribe(kind) => (kind, false),
        _ => unreachable!("only these commands reply with pushes"),
    }
}

/// Whether a command replies with one push per name.
pub(crate) fn replies_with_pushes(command: &Command) -> bool {
    matches!(command.control, Control::Subscribe(_) | Control::Unsubscribe(_))
}

/// Writes a confirmation. `channel` is `None` if there was nothing to unsubscribe from.
fn write_confirmation(reply: &mut Reply<'_>, name: &str, channel: Option<&[u8]>, count: usize) {
    reply.push(3);
    reply.bulk(name.as_bytes());
    match channel {
        Some(channel) => reply.bulk(channel),
        None => reply.null(),
    }
    reply.count(count);
}

/// Subscribes or unsubscribes in one step. Used for few names, and for any number within a transaction.
pub(super) fn subscribe(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let &Command { name, control, .. } = resolve(args)?;
    let (kind, subscribes) = classify(control);
    if subscribes {
        // Reserve the quota for all names first, so that the command is all or nothing.
        let bytes = bytes_of_new(cx, kind, &args[1..])?;
        cx.node.channels.quota.charge(cx.connection, bytes)?;
        let left = subscribe_names(cx, kind, name, &args[1..], bytes, reply);
        // Return the quota of duplicate names.
        cx.node.channels.quota.release(cx.connection, left);
    } else if args.len() > 1 {
        unsubscribe_names(cx, kind, name, &args[1..], reply);
    } else if cx.connection.subscriptions.borrow().len(kind) == 0 {
        // This removes nothing. It only returns the current subscription count.
        let count = cx.node.channels.unsubscribe(kind, cx.connection, b"");
        write_confirmation(reply, name, None, count);
    } else {
        while unsubscribe_step(cx, kind, name, reply) {}
    }
    Ok(())
}

/// Validates the names, and returns the quota needed for those that the connection is not yet subscribed to.
fn bytes_of_new(cx: &Cx<'_>, kind: SubscriptionKind, names: &[&[u8]]) -> Result<usize, CommandError> {
    names.iter().try_for_each(|name| Channels::validate(kind, name))?;
    let own = cx.connection.subscriptions.borrow();
    Ok(names.iter().filter(|name| !own.has(kind, name)).map(|name| Channels::bytes_of(name)).sum())
}

/// Subscribes a connection to names, using `reserved` bytes of quota. Returns the part that is still
/// reserved.
fn subscribe_names(
    cx: &Cx<'_>,
    kind: SubscriptionKind,
    name: &'static str,
    channels: &[&[u8]],
    reserved: usize,
    reply: &mut Reply<'_>,
) -> usize {
    let (quota, held) = (&cx.node.channels.quota, &cx.connection.memory.quota);
    // No other client can take the quota before this function returns.
    quota.release(cx.connection, reserved);
    let before = held.get();
    for channel in channels {
        let count = cx.node.channels.subscribe(kind, cx.connection, channel).expect("the quota was reserved");
        write_confirmation(reply, name, Some(channel), count);
    }
    let left = reserved.saturating_sub(held.get() - before);
    quota.charge(cx.connection, left).expect("the quota was just released");
    left
}

/// Unsubscribes a connection from these names.
fn unsubscribe_names(
    cx: &Cx<'_>,
    kind: SubscriptionKind,
    name: &'static str,
    channels: &[&[u8]],
    reply: &mut Reply<'_>,
) {
    for channel in channels {
        let count = cx.node.channels.unsubscribe(kind, cx.connection, channel);
        write_confirmation(reply, name, Some(channel), count);
    }
}

/// One step of unsubscribing a connection from all names of a kind. Returns whether any remain.
fn unsubscribe_step(cx: &Cx<'_>, kind: SubscriptionKind, name: &'static str, reply: &mut Reply<'_>) -> bool {
    let some = cx.connection.subscriptions.borrow().some_names(kind);
    let names: Vec<&[u8]> = some.iter().map(|name| &**name).collect();
    unsubscribe_names(cx, kind, name, &names, reply);
    cx.connection.subscriptions.borrow().len(kind) > 0
}

/// Whether a command involves so many names that it must run in steps.
pub(super) fn has_steps(c: &Connection, args: &[&[u8]]) -> bool {
    let (kind, subscribes) = classify(control_of(args[0]));
    match args.len() - 1 {
        0 => !subscribes && c.subscriptions.borrow().len(kind) > STEP,
        names => names > STEP || args.iter().map(|name| name.len()).sum::<usize>() > STEP_BYTES,
    }
}

/// Splits names into steps.
fn steps<'a>(names: &'a [&'a [u8]]) -> impl Iterator<Item = &'a [&'a [u8]]> {
    let mut rest = names;
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |name: &&&[u8]| {
            bytes += name.len();
            bytes <= STEP_BYTES
        };
        let n = rest.iter().take(STEP).take_while(fits).count().max(1);
        let (some, others) = rest.split_at_checked(n)?;
        rest = others;
        Some(some)
    })
}

/// Like [`subscribe()`], but in steps. The confirmation of a name still precedes every message to it.
pub(super) async fn subscribe_in_steps(task: Task) {
    let Task { command, node, connection, args } = task;
    let (begun, place) = (node.stats.restart_timer(), CallContext::Client);
    let cx = Cx { node: &node, connection: &connection };
    let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    let result = execute_in_steps(&cx, command, &args[1..]).await;
    if let Err(error) = &result {
        connection.reply(&mut |reply| reply.error(error));
    }
    let error = result.as_ref().err().map(|error| error.text().as_bytes());
    node.stats.record_command(
        &connection,
        &FinishedCommand { begun, command, args: &args, context: place, error, reply_bytes: 0, sleep_ms: 0 },
    );
}

async fn execute_in_steps(cx: &Cx<'_>, command: &'static Command, names: &[&[u8]]) -> CommandResult {
    let (c, name) = (cx.connection, command.name);
    let (kind, subscribes) = classify(command.control);
    let mut reserved = 0;
    if subscribes {
        for some in steps(names) {
            reserved += bytes_of_new(cx, kind, some)?;
            pause(c).await;
        }
        cx.node.channels.quota.charge(c, reserved)?;
    }
    for some in steps(names) {
        // Closing the connection releases its quota.
        if c.closing.get() {
            return Ok(());
        }
        if subscribes && let Err(error) = recheck_acl(cx, command, some) {
            cx.node.channels.quota.release(c, reserved);
            return Err(error);
        }
        c.reply_with_pushes(&mut |reply| match subscribes {
            true => reserved = subscribe_names(cx, kind, name, some, reserved, reply),
            false => unsubscribe_names(cx, kind, name, some, reply),
        });
        pause(c).await;
    }
    // Return the quota of duplicate names.
    cx.node.channels.quota.release(c, reserved);
    let mut more = names.is_empty();
    while more && !c.closing.get() {
        c.reply_with_pushes(&mut |reply| more = unsubscribe_step(cx, kind, name, reply));
        pause(c).await;
    }
    Ok(())
}

/// Rechecks the ACL permissions, which the user may have lost since the command arrived.
fn recheck_acl(cx: &Cx<'_>, command: &'static Command, names: &[&[u8]]) -> Result<(), CommandError> {
    let args: Vec<&[u8]> = std::iter::once(command.name.as_bytes()).chain(names.iter().copied()).collect();
    let Err(denied) = cx.node.access.check(cx.connection.auth.user.get(), command, &args) else {
        return Ok(());
    };
    if let Some(denial) = denied.denial(command, &args) {
        cx.connection.denied(&denial, CallContext::Client);
    }
    Err(denied.error(command))
}

/// Lets the session flush its output and other clients run. Waits while the client does not read.
async fn pause(connection: &Connection) {
    connection.wake.notify_one();
    // Yield twice: the session that polls this future first writes, and only then gives up the thread.
    tokio::task::yield_now().await;
    tokio::task::yield_now().await;
    // No waker is needed: the session polls this future again after every write.
    let is_read = || connection.closing.get() || connection.output.bytes() <= OUTPUT_SOFT_BYTES;
    poll_fn(|_| if is_read() { Poll::Ready(()) } else { Poll::Pending }).await;
}

/// PUBLISH bypasses the log, but is delivered after the connection's earlier writes. Replies with the number
/// of receivers.
pub(super) fn publish(cx: &Cx<'_>, sharded: bool, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    reply.count(publish_after(cx.node, cx.node.written_by(cx.connection), 0, sharded, args));
    Ok(())
}

/// Publishes a message that follows these log indexes, and returns the number of receivers.
/// On this node, the message also follows the first `events` events of the entry that is being applied.
pub(crate) fn publish_after(
    node: &Node,
    after: Vec<u64>,
    events: usize,
    sharded: bool,
    args: &[&[u8]],
) -> usize {
    let (channel, message) = (Bytes::copy_from_slice(args[1]), Bytes::copy_from_slice(args[2]));
    let publication = Publication { after, sharded, channel, message };
    node.replica.publish(&publication);
    node.channels.deliver_behind(events, publication)
}

pub(super) fn list(
    cx: &Cx<'_>,
    kind: SubscriptionKind,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> CommandResult {
    let glob = args.get(2).filter(|pattern| **pattern != b"*").map(|pattern| Glob::new(pattern));
    let mut found = Vec::new();
    cx.node.channels.each(kind, |name| -> CommandResult {
        let is_covered = !cx.is_cluster_mode() || cx.node.channels.subscribers_here(kind, name) > 0;
        if is_covered && glob.as_ref().map_or(Ok(true), |glob| glob.matches(name))? {
            found.push(name.to_vec());
        }
        Ok(())
    })?;
    reply.array(found.len());
    found.iter().for_each(|name| reply.bulk(name));
    Ok(())
}

pub(super) fn numsub(
    cx: &Cx<'_>,
    kind: SubscriptionKind,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> CommandResult {
    reply.array(2 * (args.len() - 2));
    for name in &args[2..] {
        reply.bulk(name);
        // Cluster clients add up the replies of all nodes.
        let count = if cx.is_cluster_mode() { Channels::subscribers_here } else { Channels::subscribers };
        reply.count(count(&cx.node.channels, kind, name));
    }
    Ok(())
}

pub(super) fn numpat(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    if cx.is_cluster_mode() {
        reply.count(cx.node.channels.len(SubscriptionKind::Pattern));
        return Ok(());
    }
    let mut count = 0;
    cx.node.channels.each(SubscriptionKind::Pattern, |_| -> CommandResult {
        count += 1;
        Ok(())
    })?;
    reply.count(count);
    Ok(())
}
