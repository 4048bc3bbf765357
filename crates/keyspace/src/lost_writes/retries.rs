//! Skips a ONCE request that its client has retried at the target.
//!
//! The target has then executed it before the earlier writes of the file, which may overwrite its effects. So a skipped request still
//! repeats an idempotent effect on a key that the replay has written, and any effect on a key or member that the replay has replaced.

use std::collections::BTreeSet;
use std::ops::Range;

use quorate_data::types::list::End;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};

use super::commands::{Cause, Repeat};
use super::guard::{FUNCTION_START, Guard, SCRIPT_START};
use super::keys::{Change, list_ends};
use crate::command::idempotent_retries::parse_result;
use crate::state::deferred_effects::{Condition, DbKey, DeferredEffects, Fallback, Mark};
use crate::state::keyspace::Keyspace;
use crate::state::psync_journal::{Journal, JournalEvent};

/// The arguments are those of ONCERESTORE. For a target that lacks that command, see [`Keyspace::skip_retried_request`].
const IS_NEW_REQUEST: &[u8] = b"local reply = redis.pcall('ONCERESTORE', unpack(ARGV)) \
    return (reply == 0 or type(reply) == 'table' and reply.err:find('^OOM')) and reply or true";
/// A key keeps its first writes and its latest one. Only the last requests of a session are retried.
const WRITES_MAX: usize = 8;

/// The rest of the script, if it begins with [`IS_NEW_REQUEST`].
fn after_retry_check<'a>(args: &[&'a [u8]]) -> Option<&'a [u8]> {
    let [b"EVAL", source, ..] = args else { return None };
    source.strip_prefix(SCRIPT_START)?.strip_prefix(FUNCTION_START)?.strip_prefix(IS_NEW_REQUEST)
}

/// Whether a command line replays a lost ONCE request, and so needs [`Keyspace::skip_retried_request`].
#[must_use]
pub fn replays_request(args: &[&[u8]]) -> bool {
    after_retry_check(args).is_some()
}

impl Cause<'_> {
    fn has_zadd_option(&self, name: &[u8]) -> bool {
        self.name == "zadd"
            && self.args[2..self.args.len() - 2].iter().take(4).any(|arg| arg.eq_ignore_ascii_case(name))
    }

    /// Whether the effect differs if it is applied twice.
    fn accumulates(&self) -> bool {
        ["incr", "decr", "push"].iter().any(|part| self.name.contains(part))
            || matches!(self.name, "append" | "bitfield" | "linsert" | "lrem" | "ltrim" | "lset")
            || self.has_zadd_option(b"incr")
            || matches!(self.repeat, Repeat::Rename | Repeat::Elements)
    }

    /// Whether the effect drops what the target has in the key.
    fn replaces(&self, change: &Change<'_>) -> bool {
        self.repeat == Repeat::Rename
            || self.name == "ltrim" && change.new.is_none()
            || self.repeat == Repeat::Value
                && !self.accumulates()
                && !self.is_set_nx()
                && self.name != "pfmerge"
    }

    /// The members for which the effect drops what the target has. The result may contain options too.
    fn replaced_members(&self) -> Vec<&[u8]> {
        let words = self.args.iter().copied().skip(2);
        match self.name {
            "hset" | "hmset" => words.step_by(2).collect(),
            "zadd" if !self.accumulates() && !self.has_zadd_option(b"nx") => words.rev().step_by(2).collect(),
            "hdel" | "hgetdel" | "hsetex" | "zrem" => words.collect(),
            "lrem" if !matches!(self.args[2], b"1" | b"-1") => vec![self.args[3]],
            _ => Vec::new(),
        }
    }
}

impl DeferredEffects {
    /// Whether an earlier write may have dropped what a retry has put into the key.
    pub(super) fn may_be_replaced(&self, at: &DbKey) -> bool {
        self.replaced_dbs.contains(&at.0) || self.written.get(at).is_some_and(|key| !key.replacing.is_empty())
    }

    /// Whether the request may return data and remove it. Its retry has returned other data, so the data of the lost request must stay.
    fn consumes(&self, cause: &Cause<'_>, change: &Change<'_>) -> bool {
        let (old, new) = change.values();
        let removes = new.is_none_or(|new| old.is_some_and(|old| new.member_count() < old.member_count()))
            || matches!(cause.name, "ltrim" | "lrem");
        cause.repeat == Repeat::Elements
            || matches!(cause.name, "getdel" | "getset" | "hgetdel")
            || cause.has_option("GET")
            || removes && (self.in_script || self.has_reads)
    }

    /// The earlier writes after any of which a skipped request needs this effect.
    fn overwriters(&self, cause: &Cause<'_>, at: &DbKey) -> BTreeSet<usize> {
        let Some(key) = self.written.get(at) else { return BTreeSet::new() };
        let members = match cause.name {
            _ if !cause.accumulates() => return key.writes.iter().copied().collect(),
            "hincrby" | "hincrbyfloat" => &cause.args[2..3],
            "zincrby" | "zadd" => &cause.args[cause.args.len() - 1..],
            _ => cause.args.get(2..).unwrap_or_default(),
        };
        key.replacing
            .iter()
            .chain(members.iter().filter_map(|name| key.members.get(*name)).flatten())
            .copied()
            .collect()
    }

    fn note_write(&mut self, cause: &Cause<'_>, change: &Change<'_>, number: usize) {
        let is_repeated = !cause.accumulates() && !self.consumes(cause, change);
        let key = self.written.entry(change.at.clone()).or_default();
        let push = |writes: &mut Vec<usize>| {
            writes.truncate(WRITES_MAX - 1);
            writes.push(number);
        };
        push(&mut key.writes);
        // An idempotent effect is applied if its own write or an earlier one is.
        let note =
            |writes: &mut Vec<usize>| if is_repeated { writes.clone_from(&key.writes) } else { push(writes) };
        if cause.replaces(change) {
            note(&mut key.replacing);
        }
        for name in cause.replaced_members() {
            note(key.members.entry(name.into()).or_default());
        }
    }
}

impl Journal {
    /// Keeps the commands of `write` for the case that the request is skipped, and that an earlier write has overwritten one of `changes`.
    fn if_overwritten(
        &mut self,
        start: Mark,
        cause: &Cause<'_>,
        changes: &[Change<'_>],
        write: impl FnOnce(&mut Self),
    ) {
        let deferred = self.deferred();
        let earlier =
            Vec::from_iter(changes.iter().flat_map(|change| deferred.overwriters(cause, change.at)));
        let is_flushed = deferred.replaced_dbs.contains(&changes[0].at.0);
        if earlier.is_empty() && !is_flushed {
            return;
        }
        let (condition, end) = (deferred.unless_skipped(&earlier).filter(|_| !is_flushed), self.mark());
        write(self);
        self.guard(end, Guard::All, condition.as_slice());
        for event in self.events.split_off(end.events) {
            if let JournalEvent::Command(line) = event {
                self.deferred().fallbacks.push(Fallback { at: start.events, line, is_for_retry: true });
            }
        }
    }

    fn repeat_events(&mut self, positions: Range<usize>) {
        for at in positions {
            if let JournalEvent::Command(line) = &self.events[at] {
                self.events.push(JournalEvent::Command(line.clone()));
            }
        }
    }
}

impl Keyspace {
    /// Guards the effects of one command by its own conditions, and notes what a retry needs.
    pub(super) fn end_lost_command(
        &self,
        journal: &mut Journal,
        start: Mark,
        conditions: &[Condition],
        cause: &Cause<'_>,
        changes: &[Change<'_>],
    ) {
        let is_tracked = journal.deferred().shared_token > 0
            && start.events < journal.events.len()
            && !matches!(cause.repeat, Repeat::Implicit | Repeat::Eviction | Repeat::Stream)
            && !is_injected(Bug::LostWritesOverwriteRetry);
        let numbers = Vec::from_iter(
            changes.iter().filter(|_| is_tracked).map(|change| journal.deferred().add(change.at.0)),
        );
        journal.guard(start, Guard::All, conditions);
        if is_tracked && journal.deferred().in_request {
            self.put_fallbacks(journal, start, cause, changes);
        }
        changes
            .iter()
            .zip(numbers)
            .for_each(|(change, number)| journal.deferred().note_write(cause, change, number));
    }

    fn put_fallbacks(&self, journal: &mut Journal, start: Mark, cause: &Cause<'_>, changes: &[Change<'_>]) {
        let events = start.events..journal.events.len();
        let is_move = cause.repeat != Repeat::Value && changes.len() == 2;
        if cause.repeat == Repeat::Value && events.len() != changes.len() {
            return journal.if_overwritten(start, cause, changes, |journal| journal.repeat_events(events));
        }
        for (change, at) in changes.iter().zip(events.start..) {
            let alone = std::slice::from_ref(change);
            if is_move && (change.at.0, &*change.at.1) != (cause.db, cause.args[1]) {
                // The retry has taken the data from its source.
                journal.if_overwritten(start, cause, alone, |journal| {
                    self.put_destination(journal, cause, change)
                });
            } else if !journal.deferred().consumes(cause, change) {
                let own = if cause.repeat == Repeat::Value { at..at + 1 } else { events.clone() };
                journal.if_overwritten(start, cause, alone, |journal| journal.repeat_events(own));
            }
        }
    }

    /// Writes what a move has added to its destination.
    fn put_destination(&self, journal: &mut Journal, cause: &Cause<'_>, change: &Change<'_>) {
        match (change.values().1, list_ends(cause).1) {
            (Some(Value::List(list)), Some(end)) => change.write_within(journal, |out| {
                out.line(if end == End::Front { "LPUSH" } else { "RPUSH" }, list.peek(end).as_slice());
            }),
            _ if cause.name == "smove" => {
                change.write_within(journal, |out| out.line("SADD", &cause.args[3..]))
            }
            _ if cause.repeat == Repeat::Rename => self.put_value(journal, cause, change),
            _ => {}
        }
    }

    /// Below cluster version 8 a script cannot read ONCE sessions, so the gateway node decides. If `args` replay a lost request that this
    /// replica has executed, returns a script to use instead of `args[1]`.
    #[must_use]
    pub fn skip_retried_request(&self, user: u64, args: &[&[u8]]) -> Option<Vec<u8>> {
        let (tail, [_, _, keys, rest @ ..]) = (after_retry_check(args)?, args) else { return None };
        let steps = rest.get(str::from_utf8(keys).ok()?.parse::<usize>().ok()?..)?;
        // The first step is `7 IF 1 0 session n user hash`.
        let (request, lost) = parse_result(steps.get(4..8)?).ok()?;
        (!self.level().forks_by_timeline
            && self.may_use_all_sessions(user)
            && self.meta.sessions.has_executed(request.pair(), lost.hash))
        .then(|| [SCRIPT_START, FUNCTION_START, b"return 0", tail].concat())
    }

    /// Notes that the running transaction has a read.
    #[cold]
    pub(crate) fn note_lost_read(&mut self) {
        self.with_journal(|_, journal| journal.deferred().has_reads = true);
    }

    /// Begins a ONCE request. `None` unless lost writes are recorded, and the target may know the session.
    #[inline]
    pub(crate) fn begin_lost_request(&mut self, session: u64) -> Option<Mark> {
        let journal = self.journal()?;
        journal.deferred.as_mut().filter(|deferred| session <= deferred.shared_token)?.in_request = true;
        Some(journal.mark())
    }

    /// `start` is the result of [`Self::begin_lost_request`].
    #[cold]
    pub(crate) fn end_lost_request(&mut self, start: Mark, (session, n): (u64, u64), user: u64, hash: u64) {
        self.with_journal(|_, journal| {
            journal.deferred().in_request = false;
            let args = format!("{session} {n} {user:x} {hash:x}").split(' ').map(Into::into).collect();
            journal.guard(
                start,
                Guard::Retry,
                &[Condition { at: None, source: IS_NEW_REQUEST.to_vec(), args }],
            );
        });
    }
}
