//! What a request still does if the replay skips it because it was retried.
//!
//! The retry has run before the earlier writes of the file, and newer writes may have followed it. So an effect is repeated only on a key or
//! member that the replay has replaced, where nothing newer is left. It is never repeated if it may depend on data, because the retry has
//! seen other data. Where the order matters and the effect is not repeated, the replay reports a conflict.

use std::ops::Range;

use quorate_data::number::parse_i64;
use quorate_data::types::list::End;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};
use quorate_resp::{Decoder, Limits};

use super::commands::Cause;
use super::guard::Guard;
use super::keys::KeyChange;
use crate::command::{Change, Repeat, score_options};
use crate::state::deferred_effects::{Condition, DbKey, DeferredEffects, Fallback, Mark, Writes};
use crate::state::keyspace::Keyspace;
use crate::state::psync_journal::{Journal, JournalEvent};

/// The second key has the skipped additions. Each argument is a list of additions. Fails if one of the first list was applied, and none of the second.
const REPORT: &[u8] = b"local function any(list) for number in list:gmatch('%d+') do \
    if redis.call('SISMEMBER', KEYS[2], number) == 0 then return true end end end if any(ARGV[1]) and not any(ARGV[2]) then \
    return redis.error_reply('CONFLICT a retried request has run before lost writes to this key: ' .. KEYS[1]:sub(1, 200):gsub('%c', '?')) end";
/// A list has the first write of this many sessions, and the latest write. Only the last requests of a session are retried.
const SESSIONS_MAX: usize = 16;
/// Stands for a flush among the additions. It is never skipped.
const FLUSH: usize = usize::MAX;

impl Cause<'_> {
    fn has_zadd_option(&self, name: &[u8]) -> bool {
        self.effects.change == Change::SetScores
            && self.args[2..self.args.len() - 2].iter().take(4).any(|arg| arg.eq_ignore_ascii_case(name))
    }

    /// Whether the effect only adds to a value, so that it removes nothing in any order.
    fn adds(&self) -> bool {
        let change = self.effects.change;
        matches!(change, Change::Increment | Change::IncrementField | Change::BoundedIncrement)
            || matches!(change, Change::Append | Change::Push | Change::Accumulate)
            || self.has_zadd_option(b"incr")
    }

    /// Whether the effect drops what the target has in the key.
    fn replaces(&self) -> bool {
        let index = |at: usize| parse_i64(self.args[at]).unwrap_or(0);
        self.repeat == Repeat::Rename
            || self.effects.change == Change::Trim && index(2) > index(3) && (index(2) < 0) == (index(3) < 0)
            || self.repeat == Repeat::Value
                && !self.adds()
                && !self.is_set_nx()
                && (self.effects.change == Change::Set || !self.compares())
                && self.effects.change != Change::Union
    }

    /// Whether the effect drops what the target has for the members that the command names.
    fn replaces_members(&self) -> bool {
        match self.effects.change {
            Change::RemoveElements => !matches!(self.args[2], b"1" | b"-1"),
            Change::SetFieldIfMissing => false,
            _ => !self.adds() && ![b"nx", b"gt", b"lt"].iter().any(|name| self.has_zadd_option(*name)),
        }
    }

    /// The members that the command names, each with the position of its arguments.
    fn members(&self) -> Vec<(&[u8], Range<usize>)> {
        let Some((mut first, width, name)) = self.effects.members else { return Vec::new() };
        if self.effects.change == Change::SetScores {
            first += score_options(self.args).len();
        }
        (first..self.args.len() + 1 - width)
            .step_by(width)
            .map(|at| (self.args[at + name], at..at + width))
            .collect()
    }
}

impl Writes {
    fn push(&mut self, session: u64, number: usize) {
        if self.first.len() < SESSIONS_MAX || session == 0 {
            self.first.entry(session).or_insert(number);
        }
        self.latest = Some(number);
    }
}

/// The writes before a request that matter for one of its effects.
#[derive(Default)]
struct Earlier {
    /// If one of these is applied, the effect is repeated.
    replacing: Vec<usize>,
    /// Otherwise it is reported if one of these is.
    conflicting: Vec<usize>,
}

impl DeferredEffects {
    /// Whether an earlier write may have dropped what a retry has put into the key.
    pub(super) fn may_be_replaced(&self, at: &DbKey) -> bool {
        self.replaced_dbs.contains(&at.0)
            || self.written.get(at).is_some_and(|key| key.replacing.latest.is_some())
    }

    /// Whether the effect may depend on data, or drop data that the request returns.
    fn depends_on_data(&self, cause: &Cause<'_>) -> bool {
        self.in_script
            || cause.has_option("GET")
            || self.has_reads && !cause.adds() && cause.repeat != Repeat::Expiry
    }

    fn earlier(&self, cause: &Cause<'_>, at: &DbKey, member: Option<&[u8]>) -> Earlier {
        let first = self.request.map_or(0, |request| request.first_addition);
        let numbers = |lists: [Option<&Writes>; 2]| {
            let all = lists.into_iter().flatten().flat_map(|list| list.first.values().chain(&list.latest));
            Vec::from_iter(
                all.copied()
                    .filter(|number| *number < first)
                    .chain(self.replaced_dbs.contains(&at.0).then_some(FLUSH)),
            )
        };
        let key = self.written.get(at);
        let (all, own) =
            (key.map(|key| &key.all), key.zip(member).and_then(|(key, name)| key.members.get(name)));
        if self.depends_on_data(cause) {
            return Earlier { conflicting: numbers([all, None]), ..Earlier::default() };
        }
        // A TTL has its own condition, which protects newer writes.
        let replacing = if cause.repeat == Repeat::Expiry { all } else { key.map(|key| &key.replacing) };
        let conflicting = match member {
            _ if cause.adds() || cause.repeat == Repeat::Elements => [key.map(|key| &key.partial), None],
            Some(_) if cause.effects.change != Change::RemoveElements => {
                [key.map(|key| &key.partial), own.map(|own| &own.adding)]
            }
            _ => [all, None],
        };
        Earlier {
            replacing: numbers([replacing, own.map(|own| &own.replacing)]),
            conflicting: numbers(conflicting),
        }
    }

    /// `removed` are the members that a pop has removed.
    fn note_write(
        &mut self,
        cause: &Cause<'_>,
        change: &KeyChange<'_>,
        removed: &[Box<[u8]>],
        number: usize,
    ) {
        let session = self.request.map_or(0, |request| request.session);
        let (key, members) = (self.written.entry(change.at.clone()).or_default(), cause.members());
        key.all.push(session, number);
        if cause.replaces() {
            key.replacing.push(session, number);
        } else if cause.effects.change == Change::RemoveScores {
            // The target may have other members in that range.
            return key.partial.push(session, number);
        } else if members.is_empty()
            && !cause.adds()
            && !matches!(cause.repeat, Repeat::Elements | Repeat::Expiry)
        {
            key.partial.push(session, number);
        }
        let named =
            members.iter().filter(|_| cause.effects.change != Change::Push).map(|(name, _)| Box::from(*name));
        for name in named.chain(removed.iter().cloned()) {
            let member = key.members.entry(name).or_default();
            if cause.replaces_members() { &mut member.replacing } else { &mut member.adding }
                .push(session, number);
        }
    }
}

impl Journal {
    /// Keeps the commands of `write` for the case that the request is skipped because it was retried, and that the condition holds.
    pub(super) fn if_retried(
        &mut self,
        at: usize,
        condition: Option<Condition>,
        write: impl FnOnce(&mut Self),
    ) {
        let end = self.mark();
        write(self);
        self.guard(end, Guard::All, condition.as_slice());
        for event in self.events.split_off(end.events) {
            if let JournalEvent::Command(line) = event {
                self.deferred().fallbacks.push(Fallback { at, line, is_for_retry: true });
            }
        }
    }

    fn repeat_or_report(
        &mut self,
        start: Mark,
        at: &DbKey,
        mut earlier: Earlier,
        write: impl FnOnce(&mut Self),
    ) {
        earlier.conflicting.retain(|number| !earlier.replacing.contains(number));
        if !earlier.replacing.is_empty() {
            let condition = if earlier.replacing.contains(&FLUSH) {
                None
            } else {
                self.deferred().unless_skipped(&earlier.replacing)
            };
            earlier.conflicting.retain(|_| condition.is_some());
            self.if_retried(start.events, condition, write);
        }
        if !earlier.conflicting.is_empty() {
            let (skipped, conflicting, replacing) = (
                self.deferred().skipped_key(),
                format!("{:?}", earlier.conflicting),
                format!("{:?}", earlier.replacing),
            );
            self.if_retried(start.events, None, |journal| {
                journal.line(
                    at.0,
                    &[b"EVAL", REPORT, b"2", &at.1, &skipped, conflicting.as_bytes(), replacing.as_bytes()],
                );
            });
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
        changes: &[KeyChange<'_>],
    ) {
        let is_tracked = journal.deferred().shared_token > 0
            && start.events < journal.events.len()
            && !matches!(cause.repeat, Repeat::Implicit | Repeat::Eviction | Repeat::Stream)
            && !is_injected(Bug::LostWritesOverwriteRetry);
        let numbers = Vec::from_iter(
            changes.iter().filter(|_| is_tracked).map(|change| journal.deferred().add(change.at.0)),
        );
        journal.guard(start, Guard::All, conditions);
        if is_tracked && journal.deferred().request.is_some() {
            self.put_fallbacks(journal, start, cause, changes);
        }
        for (change, number) in changes.iter().zip(numbers) {
            let removed = self.popped_members(&journal.events[start.events..], cause, change);
            journal.deferred().note_write(cause, change, &removed, number);
        }
    }

    /// Reads them from the effects, because comparing the two values would take time for each member.
    fn popped_members(
        &self,
        events: &[JournalEvent],
        cause: &Cause<'_>,
        change: &KeyChange<'_>,
    ) -> Vec<Box<[u8]>> {
        let (Repeat::Elements, (Some(old @ (Value::Set(_) | Value::SortedSet(_))), new)) =
            (cause.repeat, change.values())
        else {
            return Vec::new();
        };
        let (mut decoder, mut members, rules) =
            (Decoder::new(Limits::default()), Vec::new(), &self.settings.rules);
        let is_removed =
            |word: &&[u8]| old.has_member(rules, word) && !new.is_some_and(|new| new.has_member(rules, word));
        for event in events {
            if let JournalEvent::Command(line) = event {
                decoder.feed(&line.bytes);
            }
        }
        while let Ok(Some(line)) = decoder.next() {
            members.extend(line.iter().filter(is_removed).map(Box::from));
        }
        members
    }

    fn put_fallbacks(
        &self,
        journal: &mut Journal,
        start: Mark,
        cause: &Cause<'_>,
        changes: &[KeyChange<'_>],
    ) {
        let (events, members) = (start.events..journal.events.len(), cause.members());
        let is_per_key = matches!(cause.repeat, Repeat::Value | Repeat::Json(_));
        let is_move = !is_per_key && changes.len() == 2;
        let is_dependent = journal.deferred().depends_on_data(cause);
        for (change, at) in changes.iter().zip(events.start..) {
            let deferred = journal.deferred();
            let mut earlier = deferred.earlier(cause, change.at, members.first().map(|member| member.0));
            let key = deferred.written.get(change.at);
            // A script may write one key many times, and needs one report.
            if deferred.in_script
                && key.and_then(|key| key.all.latest)
                    >= deferred.request.map(|request| request.first_addition)
            {
                continue;
            }
            if is_move && (change.at.0, &*change.at.1) != (cause.db, cause.args[1]) {
                // The retry has taken the data from its source.
                journal.repeat_or_report(start, change.at, earlier, |journal| {
                    self.put_destination(journal, cause, change)
                });
            } else if cause.repeat == Repeat::Elements && !is_dependent {
                // The client has not received these elements.
            } else if members.len() > 1
                && !is_dependent
                && members.iter().any(|(name, _)| key.is_some_and(|key| key.members.contains_key(*name)))
            {
                for (name, own) in &members {
                    let earlier = journal.deferred().earlier(cause, change.at, Some(name));
                    let args = [&cause.args[2..members[0].1.start], &cause.args[own.clone()]].concat();
                    journal.repeat_or_report(start, change.at, earlier, |journal| {
                        change.write_within(journal, |out| out.line(&cause.name.to_uppercase(), &args));
                    });
                }
            } else {
                let is_own = cause.repeat == Repeat::Value && events.len() == changes.len();
                if cause.repeat == Repeat::Rename || is_per_key && !is_own && changes.len() > 1 {
                    // The effect writes other keys too.
                    earlier.conflicting.append(&mut earlier.replacing);
                }
                let own = if is_own { at..at + 1 } else { events.clone() };
                journal.repeat_or_report(start, change.at, earlier, |journal| journal.repeat_events(own));
            }
        }
    }

    /// Writes what a move has added to its destination.
    fn put_destination(&self, journal: &mut Journal, cause: &Cause<'_>, change: &KeyChange<'_>) {
        match (change.values().1, cause.effects.ends.of(cause.args).1) {
            (Some(Value::List(list)), Some(end)) => change.write_within(journal, |out| {
                out.line(if end == End::Front { "LPUSH" } else { "RPUSH" }, list.peek(end).as_slice());
            }),
            _ if cause.effects.change == Change::MoveMember => {
                change.write_within(journal, |out| out.line("SADD", &cause.args[3..]))
            }
            _ if cause.repeat == Repeat::Rename => self.put_value(journal, cause, change),
            _ => {}
        }
    }
}
