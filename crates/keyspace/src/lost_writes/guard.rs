//! Makes the effects of a write depend on its conditions, because the target may have done the same work, or
//! changed the keys.
//!
//! One script checks the conditions and then executes the effects. Scripts cannot call scripts, so it
//! contains those as functions.

use std::collections::BTreeSet;

use quorate_inject::{Bug, is_injected};
use quorate_resp::{Decoder, Limits};

use super::additions::SKIP;
use super::{SCRIPT_ARGS_MAX, SCRIPT_BYTES_MAX, fits_script};
use crate::command::routing::keys_of;
use crate::command::{Flags, named};
use crate::psync::translate::KeyWriter;
use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::{Journal, JournalEvent, Line};
use crate::state::timelines::deferred_effects::{Condition, Fallback, Mark, SKIPPED_PREFIX};

/// Follows the table `f` of functions. Each step has the number of its words, and is a command, `ELSE`, or
/// `IF`, `OR` or `CALL` with a function, keys and arguments. An `OR` that holds satisfies the `IF` after it.
/// As in a transaction, a failed step does not stop the others.
pub(super) const RUN_STEPS: &[u8] = b"local at, failure, skips, holds = 1 while ARGV[at] do local verb, \
     last, reply, ok = ARGV[at + 1], at + ARGV[at] if verb == 'ELSE' then skips = not skips elseif skips or \
     verb == 'IF' and holds then elseif verb == 'IF' or verb == 'OR' or verb == 'CALL' then local keys = at \
     + 3 + ARGV[at + 3] ok, reply = pcall(f[ARGV[at + 2] + 0], {unpack(ARGV, at + 4, keys)}, {unpack(ARGV, \
     keys + 1, last)}) if not ok and type(reply) ~= 'table' then reply = redis.error_reply(reply) end if \
     verb == 'OR' then holds = holds or reply == true elseif verb == 'IF' and reply ~= true then skips = \
     true reply = reply or redis.error_reply('CONFLICT a lost write was skipped, because this key has \
     changed: ' .. ARGV[at + 4]:sub(1, 200):gsub('%c', '?')) end else reply = redis.pcall(unpack(ARGV, at + \
     1, last)) end if type(reply) == 'table' and reply.err then failure = failure or reply end at = last + 1 \
     end return failure";
pub(super) const SCRIPT_START: &[u8] = b"local f = {";
pub(super) const FUNCTION_START: &[u8] = b"function(KEYS, ARGV) ";
/// The most arguments of the script.
const WORDS_MAX: usize = 200_000;
/// The commands for a retried request may exceed its effects by this many bytes.
pub(super) const RETRY_BYTES_MAX: usize = 1 << 20;
const TOO_LARGE: &[u8] = b"return redis.error_reply('CONFLICT a retried request is too large to reconcile \
     with this key: ' .. ARGV[1]:sub(1, 200):gsub('%c', '?'))";

/// When a write is applied.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Guard {
    /// If all conditions hold.
    All,
    /// If one holds. A batch of jobs is repeated unless the target has taken all of them.
    Any,
    /// If its client has not retried it.
    Retry,
}

/// The script for one write, while it is built.
#[derive(Clone, Default)]
struct GuardedScript {
    functions: Vec<Vec<u8>>,
    steps: Vec<Vec<u8>>,
    keys: BTreeSet<Vec<u8>>,
    db: usize,
    has_long_step: bool,
    /// The commands without keys that scripts may not call, such as ACL SETUSER. They follow the script, and
    /// have no condition.
    outside: Vec<Line>,
}

impl GuardedScript {
    fn step(&mut self, words: &[&[u8]]) {
        self.has_long_step |= words.len() > SCRIPT_ARGS_MAX;
        self.steps.push(words.len().to_string().into());
        self.steps.extend(words.iter().map(|word| word.to_vec()));
    }

    fn select(&mut self, db: usize) {
        if std::mem::replace(&mut self.db, db) != db {
            self.step(&[b"SELECT", db.to_string().as_bytes()]);
        }
    }

    /// `args` start with the number of keys, as those of EVAL do.
    fn call(&mut self, verb: &[u8], source: &[u8], args: &[&[u8]]) {
        let index = self.functions.iter().position(|known| known == source).unwrap_or_else(|| {
            self.functions.push(source.to_vec());
            self.functions.len() - 1
        });
        self.step(&[&[verb, (index + 1).to_string().as_bytes()], args].concat());
    }

    /// `None` if the command can run neither in the script nor after it.
    fn effect(&mut self, line: &Line) -> Option<()> {
        let mut decoder = Decoder::new(Limits::default());
        decoder.feed(Some(&line.bytes).filter(|bytes| fits_script(&[bytes]))?);
        let request = decoder.next().ok()??;
        let words = Vec::from_iter(request.iter());
        self.select(line.db);
        self.keys.extend(keys_of(&words).map(<[u8]>::to_vec));
        match &words[..] {
            [b"EVAL", source, args @ ..] => self.call(b"CALL", source, args),
            _ if !named(&words)?.flags.contains(Flags::NOSCRIPT) => self.step(&words),
            _ if keys_of(&words).next().is_none() => self.outside.push(line.clone()),
            _ => return None,
        }
        Some(())
    }

    fn bytes(&self) -> usize {
        self.steps.iter().map(Vec::len).sum()
    }

    /// EVAL, the source, the number of keys and a last SELECT take 6 more words.
    fn fits(&self) -> bool {
        !self.has_long_step && self.keys.len() + self.steps.len() + 6 <= WORDS_MAX
    }

    fn source(&self) -> Vec<u8> {
        let functions = self.functions.iter().flat_map(|source| [FUNCTION_START, source, b" end, "]);
        Vec::from_iter([SCRIPT_START].into_iter().chain(functions).chain([&b"} "[..], RUN_STEPS])).concat()
    }
}

/// The first of the user's keys in a command.
fn first_key(line: &Line) -> Option<Vec<u8>> {
    let mut decoder = Decoder::new(Limits::default());
    decoder.feed(&line.bytes);
    let request = decoder.next().ok()??;
    keys_of(&Vec::from_iter(request.iter()))
        .find(|key| !key.starts_with(SKIPPED_PREFIX.as_bytes()))
        .map(<[u8]>::to_vec)
}

impl Journal {
    pub(super) fn mark(&mut self) -> Mark {
        Mark { events: self.events.len(), additions: self.deferred().additions.len() }
    }

    /// Runs `write`, whose commands are executed even if the current write is skipped.
    pub(super) fn unconditionally(&mut self, write: impl FnOnce(&mut Self)) {
        let start = self.events.len();
        write(self);
        for at in start..self.events.len() {
            if let (JournalEvent::Command(line), Some(deferred)) = (&self.events[at], &mut self.deferred)
                && !deferred.is_finished
            {
                deferred.fallbacks.push(Fallback { at, line: line.clone(), is_for_retry: false });
            }
        }
    }

    /// Keeps the commands of `write` for the case that the request is skipped because it was retried, and
    /// that the condition holds.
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

    /// Replaces the events from `start` on by a script that first checks the conditions. Commands that fit no
    /// script stay unconditional.
    pub(super) fn guard(
        &mut self,
        Mark { events: start, additions }: Mark,
        kind: Guard,
        conditions: &[Condition],
    ) {
        let db = match self.events.get(start) {
            Some(JournalEvent::Command(line)) => Some(line.db),
            _ => self.deferred().additions.get(additions).map(|addition| addition.db),
        };
        let Some(db) = db.filter(|_| !conditions.is_empty() && !is_injected(Bug::LostWritesOmitConditions))
        else {
            return;
        };
        let mut script = GuardedScript { db, ..GuardedScript::default() };
        for (Condition { at, source, args }, count) in conditions.iter().zip(1..) {
            let mut words: Vec<&[u8]> = vec![b"0"];
            if let Some((db, key)) = at {
                script.select(*db);
                script.keys.insert(key.to_vec());
                words = vec![b"1", key];
            }
            words.extend(args.iter().map(Vec::as_slice));
            script.call(
                if kind == Guard::Any && count < conditions.len() { b"OR" } else { b"IF" },
                source,
                &words,
            );
        }
        let mut is_whole = self.events[start..]
            .iter()
            .all(|event| matches!(event, JournalEvent::Command(line) if script.effect(line).is_some()));
        let outside = std::mem::take(&mut script.outside);
        script.select(db);
        let effect_bytes = script.bytes();
        is_whole &= effect_bytes <= SCRIPT_BYTES_MAX;
        script.step(&[b"ELSE"]);
        if conditions.iter().flat_map(|condition| &condition.at).any(|at| at.0 != db) {
            script.step(&[b"SELECT", db.to_string().as_bytes()]);
        }
        let skipped = self.deferred().skipped_key();
        for (number, addition) in self.deferred().additions.iter_mut().enumerate().skip(additions) {
            addition.is_guarded = true;
            script.select(addition.db);
            script.call(b"CALL", SKIP, &[b"1", &skipped, number.to_string().as_bytes()]);
            script.keys.insert(skipped.to_vec());
        }
        let fallbacks = &mut self.deferred().fallbacks;
        let first = fallbacks.iter().rposition(|fallback| fallback.at < start).map_or(0, |last| last + 1);
        let fallbacks = &mut fallbacks[first..];
        let for_retry = fallbacks.iter().find(|fallback| kind == Guard::Retry && fallback.is_for_retry);
        let complete =
            for_retry.map(|fallback| (script.clone(), first_key(&fallback.line).unwrap_or_default()));
        for fallback in fallbacks.iter_mut() {
            fallback.at = start;
            is_whole &= fallback.is_for_retry || script.effect(&fallback.line).is_some();
        }
        if let Some((mut complete, key)) = complete {
            let fits =
                fallbacks.iter().all(|fallback| complete.effect(&fallback.line).is_some() && complete.fits());
            if fits && complete.bytes() <= script.bytes() + effect_bytes + RETRY_BYTES_MAX {
                script = complete;
            } else {
                script.call(b"CALL", TOO_LARGE, &[b"0", &key]);
            }
        }
        is_whole &= script.fits();
        script.select(db);
        let (source, count) = (script.source(), script.keys.len().to_string());
        let args = script.keys.iter().chain(&script.steps).map(Vec::as_slice);
        let line = Vec::from_iter([&b"EVAL"[..], &source, count.as_bytes()].into_iter().chain(args));
        if is_whole {
            self.events.truncate(start);
            self.line(db, &line);
            self.events.extend(outside.into_iter().map(JournalEvent::Command));
        }
    }
}

impl KeyWriter<'_> {
    /// Runs `write`, whose commands depend on the condition, if there is one.
    pub(super) fn guarded(&mut self, condition: Option<Condition>, write: impl FnOnce(&mut Self)) {
        let start = self.journal.mark();
        write(self);
        self.journal.guard(start, Guard::All, condition.as_slice());
    }
}

impl Keyspace {
    /// Begins a transaction or a script, whose effects depend on the acknowledgements in it. Returns `None`
    /// unless lost writes are recorded, and within another transaction.
    #[inline]
    pub(crate) fn begin_lost_transaction(&mut self) -> Option<Mark> {
        let journal = self.journal()?;
        let deferred = journal.deferred.as_mut().filter(|deferred| deferred.acknowledgements.is_none())?;
        deferred.acknowledgements = Some(Vec::new());
        Some(journal.mark())
    }

    /// `start` is the result of [`Self::begin_lost_transaction`].
    #[cold]
    pub(crate) fn end_lost_transaction(&mut self, start: Mark) {
        if let Some(journal) = self.journal() {
            journal.deferred().has_reads = false;
            let conditions = journal.deferred().acknowledgements.take().unwrap_or_default();
            journal.guard(start, Guard::Any, &Option::<Vec<_>>::from_iter(conditions).unwrap_or_default());
        }
    }
}
