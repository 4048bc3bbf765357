//! Makes the effects of a write depend on its conditions, because the target may have done the same work, or changed the keys.
//!
//! One script checks the conditions and then executes the effects. Scripts cannot call scripts, so it contains those as functions.

use std::collections::BTreeSet;

use quorate_inject::{Bug, is_injected};
use quorate_resp::{Decoder, Limits};

use super::fits_script;
use crate::command::routing::keys_of;
use crate::command::{Flags, named};
use crate::state::deferred_effects::Condition;
use crate::state::keyspace::Keyspace;
use crate::state::psync_journal::{Journal, JournalEvent, Line};

/// Follows the table `f` of functions. Each step has the number of its words, and is a command, `IF function keys …`,
/// `CALL function keys …` or `ELSE`.
const RUN_STEPS: &[u8] = b"local at, failure, skips = 1 while ARGV[at] do local verb, last, reply = ARGV[at + 1], at + ARGV[at] \
    if verb == 'ELSE' then skips = not skips elseif skips then \
    elseif verb == 'IF' or verb == 'CALL' then local keys = at + 3 + ARGV[at + 3] \
    reply = f[ARGV[at + 2] + 0]({unpack(ARGV, at + 4, keys)}, {unpack(ARGV, keys + 1, last)}) \
    if verb == 'IF' and not reply then skips = true \
    reply = redis.error_reply('CONFLICT a lost write was skipped, because this key has changed: ' .. ARGV[at + 4]:sub(1, 200):gsub('%c', '?')) end \
    else reply = redis.pcall(unpack(ARGV, at + 1, last)) end \
    if type(reply) == 'table' and reply.err then failure = failure or reply end at = last + 1 end return failure";

/// The script for one write, while it is built.
#[derive(Default)]
struct GuardedScript {
    functions: Vec<Vec<u8>>,
    steps: Vec<Vec<u8>>,
    keys: BTreeSet<Vec<u8>>,
    db: usize,
}

impl GuardedScript {
    fn step(&mut self, words: &[&[u8]]) {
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

    /// `None` if a script cannot execute the command.
    fn effect(&mut self, line: &Line) -> Option<()> {
        let mut decoder = Decoder::new(Limits::default());
        decoder.feed(Some(&line.bytes).filter(|bytes| fits_script(&[bytes]))?);
        let request = decoder.next().ok()??;
        let words = Vec::from_iter(request.iter());
        self.select(line.db);
        self.keys.extend(keys_of(&words).map(<[u8]>::to_vec));
        match &words[..] {
            [b"EVAL", source, args @ ..] => self.call(b"CALL", source, args),
            _ if named(&words)?.flags.contains(Flags::NOSCRIPT) => return None,
            _ => self.step(&words),
        }
        Some(())
    }

    fn source(&self) -> Vec<u8> {
        let functions =
            self.functions.iter().flat_map(|source| [&b"function(KEYS, ARGV) "[..], source, b" end, "]);
        Vec::from_iter([&b"local f = {"[..]].into_iter().chain(functions).chain([&b"} "[..], RUN_STEPS]))
            .concat()
    }
}

impl Journal {
    /// Runs `write`, whose commands are executed even if the current write is skipped.
    pub(super) fn unconditionally(&mut self, write: impl FnOnce(&mut Self)) {
        let start = self.events.len();
        write(self);
        for at in start..self.events.len() {
            if let (JournalEvent::Command(line), Some(deferred)) = (&self.events[at], &mut self.deferred)
                && !deferred.is_finished
            {
                deferred.unconditional.push((at, line.clone()));
            }
        }
    }

    /// Replaces the events from `start` on by a script that first checks the conditions. Effects that fit no script stay unconditional.
    pub(super) fn guard(&mut self, start: usize, conditions: &[Condition]) {
        if conditions.is_empty() || start >= self.events.len() || is_injected(Bug::LostWritesOmitConditions) {
            return;
        }
        let db = conditions[0].at.0;
        let mut script = GuardedScript { db, ..GuardedScript::default() };
        for Condition { at, source, args } in conditions {
            script.select(at.0);
            let args = [&b"1"[..], &at.1].into_iter().chain(args.iter().map(Vec::as_slice));
            script.call(b"IF", source, &Vec::from_iter(args));
            script.keys.insert(at.1.to_vec());
        }
        let mut is_whole = self.events[start..]
            .iter()
            .all(|event| matches!(event, JournalEvent::Command(line) if script.effect(line).is_some()));
        script.select(db);
        is_whole &= fits_script(&Vec::from_iter(script.steps.iter().map(Vec::as_slice)));
        script.step(&[b"ELSE"]);
        if conditions.iter().any(|condition| condition.at.0 != db) {
            script.step(&[b"SELECT", db.to_string().as_bytes()]);
        }
        for (at, line) in self.deferred().unconditional.iter_mut().filter(|(at, _)| *at >= start) {
            *at = start;
            is_whole &= script.effect(line).is_some();
        }
        script.select(db);
        let (source, count) = (script.source(), script.keys.len().to_string());
        let args = script.keys.iter().chain(&script.steps).map(Vec::as_slice);
        let line = Vec::from_iter([&b"EVAL"[..], &source, count.as_bytes()].into_iter().chain(args));
        if is_whole {
            self.events.truncate(start);
            self.line(db, &line);
        }
    }
}

impl Keyspace {
    /// Begins a transaction or a script, whose effects depend on the acknowledgements in it. Returns `None` unless lost writes are
    /// recorded, and within another transaction.
    #[inline]
    pub(crate) fn begin_lost_transaction(&mut self) -> Option<usize> {
        let journal = self.journal()?;
        let deferred = journal.deferred.as_mut().filter(|deferred| deferred.acknowledgements.is_none())?;
        deferred.acknowledgements = Some(Vec::new());
        Some(journal.events.len())
    }

    /// `start` is the result of [`Self::begin_lost_transaction`].
    #[cold]
    pub(crate) fn end_lost_transaction(&mut self, start: usize) {
        if let Some(journal) = self.journal() {
            let conditions = journal.deferred().acknowledgements.take().unwrap_or_default();
            journal.guard(start, &conditions);
        }
    }
}
