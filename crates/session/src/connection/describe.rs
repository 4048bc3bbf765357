//! A connection as CLIENT LIST and CLIENT INFO show it.

use std::fmt::Write;

use quorate_resp::Protocol;

use super::Connection;
use crate::pubsub::channels::SubscriptionKind;
use crate::pubsub::tracking::Tracked;

/// The letters of the `flags` field.
pub(crate) fn flags(c: &Connection) -> String {
    let tracked = c.tracked.borrow();
    let tracks = |what: &dyn Fn(&Tracked) -> bool| tracked.as_deref().is_some_and(what);
    let marks = [
        ('O', c.modes.monitors.get()),
        ('P', !c.subscriptions.borrow().is_empty()),
        ('x', c.queued.get().is_some()),
        ('b', c.blocking.is_blocked()),
        ('t', tracks(&|_| true)),
        ('R', tracks(&|tracked| tracked.is_broken.get())),
        ('B', tracks(&|tracked| tracked.options.bcast)),
        ('r', c.modes.readonly.get()),
        ('U', c.peer.tcp_addr().is_none()),
        ('e', c.modes.no_evict.get()),
        ('T', c.modes.no_touch.get()),
    ];
    let mut flags: String = marks.into_iter().filter(|(_, set)| *set).map(|(mark, _)| mark).collect();
    if flags.is_empty() {
        flags.push('N');
    }
    flags
}

/// `current` is the command that the client is executing. As in Redis, it counts as part of the query buffer.
pub(crate) fn describe(c: &Connection, current: &[&[u8]]) -> String {
    let (mut s, tracked) = (String::new(), c.tracked.borrow());
    let listens = |kind| c.subscriptions.borrow().len(kind);
    let out = c.output.bytes();
    let args_bytes: usize = current.iter().map(|arg| arg.len()).sum();
    let input = c.input.buffered.get() + encoded_bytes(current);
    // Writing to a String cannot fail.
    let _ = write!(
        s,
        "id={} addr={} laddr={} fd=0 name={} age={} idle={} flags={} db={} sub={} psub={} ssub={} multi={} \
         qbuf={} qbuf-free={} argv-mem={} multi-mem={} rbs={} rbp={} obl={} oll=0 omem={} tot-mem={} \
         events=r cmd={} user={} redir={} resp={} lib-name={} lib-ver={}",
        c.id,
        c.peer.addr,
        c.peer.local_addr,
        text(&c.peer.name.borrow()),
        c.since.elapsed().as_secs(),
        c.last_active.get().elapsed().as_secs(),
        flags(c),
        c.db.get(),
        listens(SubscriptionKind::Channel),
        listens(SubscriptionKind::Pattern),
        listens(SubscriptionKind::Shard),
        c.queued.get().map_or(-1, |n| n as i64),
        input,
        c.memory.input.get().saturating_sub(input),
        args_bytes,
        c.memory.queued.get(),
        out,
        out,
        out,
        out,
        c.memory_bytes().max(input + out),
        c.last_command.get(),
        text(&c.auth.user_name.borrow()),
        tracked.as_ref().map_or(-1, |tracked| tracked.options.redirect as i64),
        if c.protocol.get() == Protocol::Resp3 { 3 } else { 2 },
        text(&c.peer.lib_name.borrow()),
        text(&c.peer.lib_ver.borrow()),
    );
    // Redis lacks this field, so only the connections of Valkey's clients have it.
    if c.peer.has_redirect_capability.get() {
        s.push_str(" capa=r");
    }
    s
}

/// The length of a command in RESP encoding.
pub(crate) fn encoded_bytes(args: &[&[u8]]) -> usize {
    let head = |number: usize| 3 + number.checked_ilog10().unwrap_or(0) as usize + 1;
    match args {
        [] => 0,
        _ => head(args.len()) + args.iter().map(|arg| head(arg.len()) + arg.len() + 2).sum::<usize>(),
    }
}

/// An argument as text, with invalid UTF-8 replaced.
pub(crate) fn text(arg: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(arg)
}
