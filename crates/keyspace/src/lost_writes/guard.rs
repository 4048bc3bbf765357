//! Makes the effects of a write depend on its conditions, because the target may have done the same work, or
//! changed the keys.
//!
//! One script checks the conditions and then executes the effects. Scripts cannot call scripts, so it
//! contains those as functions.

use std::collections::BTreeSet;

use quorate_inject::inject;
use quorate_resp::{Decoder, Limits};

use super::scripts::{REPORT_TOO_LARGE, RUN_STEPS, SKIP};
use super::{SCRIPT_ARGS_MAX, SCRIPT_BYTES_MAX, fits_script};
use crate::command::routing::keys_of;
use crate::command::{Flags, named};
use crate::psync::translate::KeyWriter;
use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::{Journal, JournalEvent, Line};
use crate::state::timelines::deferred_effects::{Condition, DeferredEffects, Fallback, Mark, SKIPPED_PREFIX};

/// Begins the script: its table of functions, which [`RUN_STEPS`] follows. Released files have these bytes.
pub(super) const SCRIPT_START: &[u8] = b"local f = {";
/// Begins each function of that table. The parameters let the source of any script be its body.
pub(super) const FUNCTION_START: &[u8] = b"function(KEYS, ARGV) ";
/// The most arguments of the script.
const WORDS_MAX: usize = 200_000;
/// The commands for a retried request may exceed its effects by this many bytes.
pub(super) const RETRY_BYTES_MAX: usize = 1 << 20;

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

/// The script for one write, while it is built. `lua/run_steps.lua` describes its steps.
#[derive(Clone, Default)]
struct GuardedScript {
    /// The sources of the conditions, and of the effects that are scripts.
    functions: Vec<Vec<u8>>,
    /// The words of each step, after their number.
    steps: Vec<Vec<u8>>,
    keys: BTreeSet<Vec<u8>>,
    /// The database that the steps so far have selected.
    db: usize,
    /// A step has more words than a script can pass to a command.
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
        if self.db != db {
            self.db = db;
            self.step(&[b"SELECT", db.to_string().as_bytes()]);
        }
    }

    /// Adds a step that calls a script. `args` start with the number of keys, as those of EVAL do.
    fn call(&mut self, verb: &[u8], source: &[u8], args: &[&[u8]]) {
        let index = match self.functions.iter().position(|known| known == source) {
            Some(index) => index,
            None => {
                self.functions.push(source.to_vec());
                self.functions.len() - 1
            }
        };
        // Lua counts from 1.
        self.step(&[&[verb, (index + 1).to_string().as_bytes()], args].concat());
    }

    /// Adds the steps that skip all further ones unless the conditions hold.
    fn check(&mut self, kind: Guard, conditions: &[Condition]) {
        for (Condition { at, source, args }, count) in conditions.iter().zip(1..) {
            let mut words: Vec<&[u8]> = vec![b"0"];
            if let Some((db, key)) = at {
                self.select(*db);
                self.keys.insert(key.to_vec());
                words = vec![b"1", key];
            }
            words.extend(args.iter().map(Vec::as_slice));

            let has_alternative = kind == Guard::Any && count < conditions.len();
            self.call(if has_alternative { b"OR" } else { b"IF" }, source, &words);
        }
    }

    /// Adds a command. `None` if it can run neither in the script nor after it.
    fn effect(&mut self, line: &Line) -> Option<()> {
        if !fits_script(&[&line.bytes]) {
            return None;
        }
        let mut decoder = Decoder::new(Limits::default());
        decoder.feed(&line.bytes);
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

    /// Adds the commands of events. Returns false at the first that does not fit.
    fn effects(&mut self, events: &[JournalEvent]) -> bool {
        events.iter().all(|event| matches!(event, JournalEvent::Command(line) if self.effect(line).is_some()))
    }

    /// Begins the steps for the case that the write is skipped. The script has begun in the database `db`.
    fn begin_else(&mut self, db: usize, conditions: &[Condition]) {
        debug_assert_eq!(self.db, db, "the effects end in the database of the script");
        self.step(&[b"ELSE"]);

        // A condition that fails leaves its own database selected.
        let mut keys = conditions.iter().flat_map(|condition| &condition.at);
        if keys.any(|(other_db, _)| *other_db != db) {
            self.step(&[b"SELECT", db.to_string().as_bytes()]);
        }
    }

    /// Adds the steps that note the additions from `first` on as skipped, so that the net change of their
    /// queue or stream leaves them out.
    fn skip_additions(&mut self, deferred: &mut DeferredEffects, first: usize) {
        let skipped = deferred.skipped_key();
        for (number, addition) in deferred.additions.iter_mut().enumerate().skip(first) {
            addition.is_guarded = true;
            self.select(addition.db);
            self.call(b"CALL", SKIP, &[b"1", &skipped, number.to_string().as_bytes()]);
            self.keys.insert(skipped.to_vec());
        }
    }

    /// Adds the commands that run although the write is skipped. Returns false if one that every skip needs
    /// does not fit. Those for a retried request are optional: a conflict is reported in their place.
    fn fall_back(&mut self, kind: Guard, fallbacks: &[Fallback], effect_bytes: usize) -> bool {
        let for_retry = fallbacks.iter().find(|fallback| kind == Guard::Retry && fallback.is_for_retry);
        // All commands keep their order, so the script with both kinds starts from a copy.
        let complete =
            for_retry.map(|fallback| (self.clone(), first_key(&fallback.line).unwrap_or_default()));

        let mut has_needed = true;
        for fallback in fallbacks.iter().filter(|fallback| !fallback.is_for_retry) {
            has_needed &= self.effect(&fallback.line).is_some();
        }

        if let Some((mut complete, key)) = complete {
            let fits =
                fallbacks.iter().all(|fallback| complete.effect(&fallback.line).is_some() && complete.fits());
            if fits && complete.bytes() <= self.bytes() + effect_bytes + RETRY_BYTES_MAX {
                *self = complete;
            } else {
                self.call(b"CALL", REPORT_TOO_LARGE, &[b"0", &key]);
            }
        }
        has_needed
    }

    fn bytes(&self) -> usize {
        self.steps.iter().map(Vec::len).sum()
    }

    /// Whether a node accepts the script. EVAL, the source, the number of keys and a last SELECT take 6 more
    /// words.
    fn fits(&self) -> bool {
        !self.has_long_step && self.keys.len() + self.steps.len() + 6 <= WORDS_MAX
    }

    fn source(&self) -> Vec<u8> {
        let mut parts = vec![SCRIPT_START];
        for source in &self.functions {
            parts.extend([FUNCTION_START, source, b" end, "]);
        }
        parts.extend([b"} ", RUN_STEPS]);
        parts.concat()
    }

    /// Writes the call of the script.
    fn put(&self, journal: &mut Journal) {
        let source = self.source();
        let key_count = self.keys.len().to_string();

        let mut line: Vec<&[u8]> = vec![b"EVAL", &source, key_count.as_bytes()];
        line.extend(self.keys.iter().chain(&self.steps).map(Vec::as_slice));
        journal.line(self.db, &line);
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
    /// The position at which a write begins, for [`Self::guard`].
    pub(super) fn mark(&mut self) -> Mark {
        Mark { events: self.events.len(), additions: self.deferred().additions.len() }
    }

    /// Runs `write`, whose commands are executed even if the current write is skipped.
    pub(super) fn unconditionally(&mut self, write: impl FnOnce(&mut Self)) {
        let start = self.events.len();
        write(self);

        // After the last entry, no write is running.
        let Some(deferred) = self.deferred.as_mut().filter(|deferred| !deferred.is_finished) else { return };
        for (at, event) in self.events.iter().enumerate().skip(start) {
            if let JournalEvent::Command(line) = event {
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
    pub(super) fn guard(&mut self, start: Mark, kind: Guard, conditions: &[Condition]) {
        // A write without a command needs a script only if it has additions, which that may skip.
        let db = match self.events.get(start.events) {
            Some(JournalEvent::Command(line)) => Some(line.db),
            _ => self.deferred().additions.get(start.additions).map(|addition| addition.db),
        };
        let Some(db) = db.filter(|_| !conditions.is_empty()) else { return };
        inject!(LostWritesOmitConditions => return);
        debug_assert!(
            kind != Guard::Retry || matches!(conditions, [Condition { at: None, .. }]),
            "the gateway node recognizes a request by its first step, which no SELECT may precede"
        );

        // If the conditions hold.
        let mut script = GuardedScript { db, ..GuardedScript::default() };
        script.check(kind, conditions);
        let has_effects = script.effects(&self.events[start.events..]);
        let outside = std::mem::take(&mut script.outside);
        script.select(db);
        let effect_bytes = script.bytes();

        // Otherwise.
        script.begin_else(db, conditions);
        script.skip_additions(self.deferred(), start.additions);
        let fallbacks = self.deferred().move_fallbacks_to(start.events);
        let has_fallbacks = script.fall_back(kind, fallbacks, effect_bytes);

        if has_effects && effect_bytes <= SCRIPT_BYTES_MAX && has_fallbacks && script.fits() {
            script.select(db);
            self.events.truncate(start.events);
            script.put(self);
            self.events.extend(outside.into_iter().map(JournalEvent::Command));
        }
    }
}

impl DeferredEffects {
    /// Returns the fallbacks of the events from `start` on. One script replaces these events, so they move to
    /// its position, where an enclosing script finds them.
    fn move_fallbacks_to(&mut self, start: usize) -> &[Fallback] {
        let first =
            self.fallbacks.iter().rposition(|fallback| fallback.at < start).map_or(0, |last| last + 1);
        let fallbacks = &mut self.fallbacks[first..];
        for fallback in fallbacks.iter_mut() {
            fallback.at = start;
        }
        fallbacks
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

    /// Makes the effects of a transaction or a script depend on its acknowledgements. `start` is the result
    /// of [`Self::begin_lost_transaction`].
    #[cold]
    pub(crate) fn end_lost_transaction(&mut self, start: Mark) {
        let Some(journal) = self.journal() else { return };
        journal.deferred().has_reads = false;

        // One condition that holds is enough, so an acknowledgement without a condition leaves none to check.
        let acknowledgements = journal.deferred().acknowledgements.take().unwrap_or_default();
        let conditions: Option<Vec<Condition>> = acknowledgements.into_iter().collect();
        journal.guard(start, Guard::Any, &conditions.unwrap_or_default());
    }
}
