//! CLIENT. It covers the connections of this node (R18).

use std::rc::Rc;
use std::time::Duration;

use quorate_keyspace::{CommandError, Reply, UnblockReason};
use quorate_replica::TraceParent;

use super::client_filter::{Filter, Purpose};
use super::{CommandResult, Cx, check_name};
use crate::connection::describe::{describe, text};
use crate::connection::{Connection, ReplyMode};

pub(crate) fn id(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.int(cx.connection.id as i64);
    Ok(())
}

pub(super) fn info(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let mut line = describe(cx.connection, args);
    line.push('\n');
    reply.verbatim(*b"txt", line.as_bytes());
    Ok(())
}

pub(super) fn list(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let filter = Filter::parse(cx, Purpose::List, &args[2..])?;
    let mut lines = String::new();
    for c in cx.node.clients() {
        if filter.matches(&c) {
            let current = if Rc::ptr_eq(&c, cx.connection) { args } else { &[] };
            lines.push_str(&describe(&c, current));
            lines.push('\n');
        }
    }
    reply.verbatim(*b"txt", lines.as_bytes());
    Ok(())
}

/// `CLIENT CAPA capability ...`. Unknown capabilities are ignored. `redirect` is only recorded, because every
/// node accepts every command.
pub(super) fn capa(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    if args[2..].iter().any(|name| name.eq_ignore_ascii_case(b"redirect")) {
        cx.connection.peer.has_redirect_capability.set(true);
    }
    reply.ok();
    Ok(())
}

pub(super) fn setname(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    check_name(args[2], "Client names")?;
    args[2].clone_into(&mut cx.connection.peer.name.borrow_mut());
    reply.ok();
    Ok(())
}

pub(super) fn getname(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let name = cx.connection.peer.name.borrow();
    if name.is_empty() {
        reply.null()
    } else {
        reply.bulk(&name)
    }
    Ok(())
}

pub(super) fn setinfo(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let option = text(args[2]).to_ascii_lowercase();
    let field = match option.as_str() {
        "lib-name" => &cx.connection.peer.lib_name,
        "lib-ver" => &cx.connection.peer.lib_ver,
        "traceparent" => {
            cx.connection.modes.trace.set(trace_parent(args[3])?);
            reply.ok();
            return Ok(());
        }
        _ => return Err(CommandError::new(format!("ERR Unrecognized option '{}'", text(args[2])))),
    };
    check_name(args[3], &option)?;
    args[3].clone_into(&mut field.borrow_mut());
    reply.ok();
    Ok(())
}

/// Parses a W3C Trace Context header, `00-TRACE-PARENT-FLAGS`. `None` if it is empty or not sampled.
fn trace_parent(text: &[u8]) -> Result<Option<TraceParent>, CommandError> {
    const WRONG: CommandError = CommandError::fixed(
        "ERR a traceparent looks like 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
    );
    if text.is_empty() {
        return Ok(None);
    }
    let parts: Vec<&str> = std::str::from_utf8(text).map_err(|_| WRONG)?.trim().split('-').collect();
    let [version, trace, parent, flags, ..] = parts[..] else { return Err(WRONG) };
    let lengths = [version, trace, parent, flags].map(str::len);
    if lengths != [2, 32, 16, 2] || version == "ff" || version == "00" && parts.len() > 4 {
        return Err(WRONG);
    }
    let number = |text: &str| match text.bytes().all(|b| b.is_ascii_hexdigit()) {
        true => u128::from_str_radix(text, 16).map_err(|_| WRONG),
        false => Err(WRONG),
    };
    let (trace, parent, flags) = (number(trace)?, number(parent)? as u64, number(flags)?);
    if trace == 0 || parent == 0 {
        return Err(WRONG);
    }
    Ok((flags & 1 == 1).then_some(TraceParent { trace: trace.to_be_bytes(), parent: parent.to_be_bytes() }))
}

pub(super) fn kill(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let me = cx.connection;
    if let [_, _, addr] = args {
        let found = cx.node.clients().into_iter().find(|c| c.peer.addr.as_bytes() == *addr);
        let c = found.ok_or(CommandError::fixed("ERR No such client"))?;
        close_client(&c, me);
        reply.ok();
        return Ok(());
    }
    let filter = Filter::parse(cx, Purpose::Kill, &args[2..])?;
    let doomed: Vec<_> = cx.node.clients().into_iter().filter(|c| filter.matches(c)).collect();
    reply.count(doomed.len());
    doomed.iter().for_each(|c| close_client(c, me));
    Ok(())
}

/// Closes a connection. The caller's own is closed after the reply.
fn close_client(c: &Rc<Connection>, me: &Rc<Connection>) {
    if Rc::ptr_eq(c, me) { me.quit.set(true) } else { c.close() }
}

fn on_off(arg: &[u8]) -> Result<bool, CommandError> {
    match text(arg).to_ascii_lowercase().as_str() {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err(CommandError::SYNTAX),
    }
}

pub(crate) fn no_evict(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    cx.connection.modes.no_evict.set(on_off(args[2])?);
    reply.ok();
    Ok(())
}

pub(crate) fn no_touch(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    cx.connection.modes.no_touch.set(on_off(args[2])?);
    reply.ok();
    Ok(())
}

pub(super) fn reply_mode(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    match text(args[2]).to_ascii_lowercase().as_str() {
        "on" => {
            cx.connection.modes.reply.set(ReplyMode::On);
            reply.ok();
        }
        "off" => cx.connection.modes.reply.set(ReplyMode::Off),
        "skip" if cx.connection.modes.reply.get() != ReplyMode::Off => {
            cx.connection.modes.reply.set(ReplyMode::SkipNext);
        }
        "skip" => {}
        _ => return Err(CommandError::SYNTAX),
    }
    Ok(())
}

pub(super) fn pause(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let timeout = CommandError::fixed("ERR timeout is not an integer or out of range");
    let ms = quorate_resp::parse_integer(args[2]).ok_or(timeout)?;
    let ms = u64::try_from(ms).map_err(|_| CommandError::fixed("ERR timeout is negative"))?;
    if ms.saturating_add(cx.node.now_ms()) > i64::MAX as u64 {
        return Err(CommandError::fixed("ERR timeout is out of range"));
    }
    let writes_only = match args.get(3).map(|a| text(a).to_ascii_lowercase()).as_deref() {
        None | Some("all") => false,
        Some("write") => true,
        Some(_) => return Err(CommandError::fixed("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    cx.node.pause(Duration::from_millis(ms), writes_only);
    reply.ok();
    Ok(())
}

/// `CLIENT UNBLOCK client-id [TIMEOUT | ERROR]`, for clients of this node. Unblocking goes through the log,
/// so the blocked client may still be served first.
pub(super) fn unblock(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let release = match args.get(3).map(|arg| arg.to_ascii_lowercase()).as_deref() {
        None | Some(b"timeout") => UnblockReason::Timeout,
        Some(b"error") => UnblockReason::Error,
        Some(_) => {
            return Err(CommandError::fixed("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"));
        }
    };
    if args.len() > 4 {
        return Err(CommandError::SYNTAX);
    }
    let id = quorate_resp::parse_integer(args[2]).ok_or(CommandError::NOT_AN_INTEGER)?;
    let found = cx.node.clients().into_iter().find(|c| i64::try_from(c.id) == Ok(id));
    reply.int(found.is_some_and(|c| unblock_client(cx, &c, release)).into());
    Ok(())
}

/// Unblocks a client. Returns whether it was blocked.
fn unblock_client(cx: &Cx<'_>, c: &Connection, release: UnblockReason) -> bool {
    // CLIENT LIST shows a blocking command as soon as it is submitted to the log, so it must be possible to
    // unblock it then.
    if c.blocking.may_block.get() {
        return c.unblock(cx.node.replica_of(c), release);
    }
    c.blocking.unblock_replica_wait(release)
}

pub(super) fn unpause(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    cx.node.unpause();
    reply.ok();
    Ok(())
}
