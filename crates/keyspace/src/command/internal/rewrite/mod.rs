//! Rewrites a command that ran in a [`Workspace`](crate::Workspace) as steps: command lines that each shard
//! executes alone, with the same effect.
//!
//! | the command | its steps |
//! |---|---|
//! | touches one shard | the command itself |
//! | has no keys (FLUSHALL, SCRIPT LOAD, ACL SETUSER, …) | the command itself on every shard; PUBLISH on one |
//! | changes elements in several shards (LMOVE, SMOVE, LMPOP, …) | `lines`: one command per shard, regardless of the size of the values |
//! | derives values from others (RENAME, SUNIONSTORE, …) | `values`: the new values of the changed keys |
//!
//! A script has no step of its own. The commands that it calls have.

mod lines;
mod values;

use std::collections::BTreeSet;

use quorate_inject::{Bug, is_injected};

use super::participant::put_step;
use crate::command::patterns::idempotent_retries::put_result_step;
use crate::command::{self, Command, Flags, Handler, Nested, Props, Split};
use crate::state::keyspace::Keyspace;
use crate::state::observers::change_capture::Capture;
use crate::state::observers::events::{KeyspaceEvent, NotifyFlags};
use crate::state::patterns::cache_leases::DbKey;
use crate::state::patterns::once_sessions;
use crate::state::transactions::access_set::{AllKeys, CommandMark, Place};

pub(crate) use values::{put, remove, script};

/// The shard that has every script that EVAL has cached.
const SCRIPT_SHARD: usize = 0;

/// A command that has run in a workspace.
struct ExecutedCommand<'a> {
    command: &'static Command,
    db: usize,
    args: &'a [&'a [u8]],
    /// See [`Step`](crate::Step).
    token: u64,
    seed: u64,
    /// The events that it emitted.
    events: &'a [KeyspaceEvent],
}

impl Keyspace {
    /// In a workspace, records that the current command depends on all keys.
    pub(crate) fn needs_all(&self, need: AllKeys) {
        if let Some(access_set) = &self.access_set {
            access_set.require_all(need);
        }
    }

    /// In a workspace, records that a command starts.
    #[inline]
    pub(crate) fn begin_step(&mut self) {
        if self.access_set.is_some() {
            self.record_step_start();
        }
    }

    /// In a workspace, writes the steps of the command that started last.
    #[inline]
    pub(crate) fn end_step(&mut self, db: usize, args: &[&[u8]], seed: u64) {
        if self.access_set.is_some() {
            self.record_step_end(db, args, seed);
        }
    }

    #[cold]
    fn record_step_start(&mut self) {
        // The steps are derived from events, so enable them regardless of `notify-keyspace-events`.
        self.events.notify_flags = NotifyFlags::all() - NotifyFlags::SUBKEYS;

        self.events.take_on_workspace();
        let begun = CommandMark {
            effects: self.effects,
            token: self.meta.last_token,
            scripts: self.scripts.sources_len(),
            leases: self.meta.leases.mark(),
            place: Place::Here,
        };
        if let Some(access_set) = &mut self.access_set {
            access_set.take_shards();
            access_set.lines.clear();
            access_set.running.push(begun);
        }
    }

    #[cold]
    fn record_step_end(&mut self, db: usize, args: &[&[u8]], seed: u64) {
        let mark = self.access_set.as_mut().and_then(|set| set.running.last_mut());
        let place = mark.map_or(Place::Here, |mark| std::mem::replace(&mut mark.place, Place::Here));
        let is_here = matches!(place, Place::Here);
        match place {
            Place::Here => self.put_steps_of_command(db, args, seed),
            Place::Leader => self.discard_step(),
            Place::Excerpts(lengths) => {
                self.put_steps_of_command(db, args, seed);
                self.repeat_in_later_calls(&lengths);
                // At the end of a script, the excerpts would be outdated.
                self.change_separately(Self::flush_captures);
            }
        }
        if let Some(access_set) = &mut self.access_set {
            access_set.end_remote_command(is_here);
        }
    }

    fn put_steps_of_command(&mut self, db: usize, args: &[&[u8]], seed: u64) {
        let emitted = self.events.take_on_workspace();
        let Ok(command) = command::resolve_logged(args, self.level()) else { return self.discard_step() };
        let Some(access_set) = &mut self.access_set else { return };
        if command.flags.contains(Flags::WRITE) {
            // A write ends the cache leases of all its keys, so touch even those that it did not look up.
            let positions = command.key_positions(args).unwrap_or_default();
            positions.iter().for_each(|at| access_set.record_key(args[*at]));
        }
        let (touched, Some(begun)) = (access_set.take_shards(), access_set.running.pop()) else { return };
        let publisher = access_set.publisher;
        let done = ExecutedCommand { command, db, args, token: begun.token, seed, events: &emitted };
        match command.nested {
            Nested::Script(_) => {
                if self.scripts.sources_len() > begun.scripts {
                    self.put_line(SCRIPT_SHARD, &done, &[b"\0script", args[1]]);
                }
                return;
            }
            // The wrapped command has its own steps.
            Nested::Once if args.len() > 1 => return,
            Nested::DueJob => return,
            _ if matches!(command.effects.split, Split::AllShards(_)) => self.needs_all(AllKeys::Locked),
            _ => {}
        }
        if matches!(command.handler, Handler::SessionOrWrite(_)) && !command.is_write() {
            if is_injected(Bug::PublishedByEachShard) {
                (0..3)
                    .filter(|shard| *shard != publisher)
                    .for_each(|shard| self.put_line(shard, &done, args));
            }
            return self.put_line(publisher, &done, args);
        }
        // LTRIM emits an event even if it changes nothing.
        let has_acted =
            self.effects != begun.effects || self.meta.last_token != begun.token || !emitted.is_empty();
        let is_elsewhere = matches!(command.effects.split, Split::AllShards(always) if always(args));
        let leases = self.meta.leases.changed_since(begun.leases);
        if (has_acted || is_elsewhere || !leases.is_empty())
            && self.access_set.as_mut().is_some_and(|set| set.has_room())
        {
            self.put_steps(&done, &touched, &leases, has_acted);
        }
    }

    fn discard_step(&mut self) {
        if let Some(access_set) = &mut self.access_set {
            access_set.running.pop();
        }
    }

    fn put_steps(
        &mut self,
        done: &ExecutedCommand<'_>,
        touched: &BTreeSet<usize>,
        leases: &[DbKey],
        has_acted: bool,
    ) {
        let all = 0..self.access_set.as_ref().map_or(0, |access_set| access_set.slot_map.count());
        match touched.len() {
            0 if is_injected(Bug::SharedStateInOneShard) => self.put_line(SCRIPT_SHARD, done, done.args),
            0 => {
                self.needs_all(AllKeys::Locked);
                for shard in all {
                    self.put_caller(shard, done);
                    self.put_line(shard, done, done.args);
                }
            }
            1 if matches!(done.command.effects.split, Split::AlwaysValues) => self.put_values(done),
            1 => touched.iter().for_each(|shard| {
                self.put_caller(*shard, done);
                self.put_grace(*shard, done);
                self.put_line(*shard, done, done.args);
            }),
            _ => {
                if has_acted && !self.put_lines(done) {
                    self.put_values(done);
                }
                self.put_lease_ends(done, leases);
            }
        }
    }

    /// Emits `\0by` before a command that stores or checks its user, or whose user an operator may ask for
    /// (`restore --deletions`).
    fn put_caller(&mut self, shard: usize, done: &ExecutedCommand<'_>) {
        if done.command.has(Props::NEEDS_USER)
            || done.command.has(Props::NEEDS_OWNER) && self.level().owns_sessions
        {
            let caller = self.caller.to_string();
            self.put_line(shard, done, &[b"\0by", caller.as_bytes()]);
        }
    }

    /// Emits `\0grace` before a claim, because the job that QPOP takes depends on the grace period. That of
    /// the shard may differ from that of the workspace, and grows with a new leader even under a lock.
    fn put_grace(&mut self, shard: usize, done: &ExecutedCommand<'_>) {
        if done.command.has(Props::ISSUES_TOKEN) && self.level().pins_grace_period {
            let grace_ms = self.meta.grace_ms.to_string();
            self.put_line(shard, done, &[b"\0grace", grace_ms.as_bytes()]);
        }
    }

    /// Adds a step for a shard.
    fn put_line(&mut self, shard: usize, done: &ExecutedCommand<'_>, args: &[&[u8]]) {
        self.put_line_in(shard, done.db, done, args);
    }

    fn put_line_in(&mut self, shard: usize, db: usize, done: &ExecutedCommand<'_>, args: &[&[u8]]) {
        if let Some(access_set) = &mut self.access_set {
            put_step(access_set.steps.entry(shard).or_default(), db, done.token, done.seed, args);
        }
    }

    /// In a workspace, adds the step that records the result of a ONCE request.
    pub(crate) fn put_once_result(&mut self, number: (u64, u64), done: &once_sessions::OnceResult) {
        let Some(access_set) = &mut self.access_set else { return };
        let steps = access_set
            .steps
            .entry(access_set.once_shards.get(&number).copied().unwrap_or(SCRIPT_SHARD))
            .or_default();
        put_result_step(steps, self.meta.last_token, number, done);
    }

    /// In a workspace, adds the step that appends a change to its capture target. None is needed if the key
    /// and the target share a shard.
    pub(crate) fn put_captured_change(&mut self, capture: &Capture, of_key: &[u8], words: &[&[u8]]) {
        let (from, to) = (self.shard_of(of_key), self.shard_of(&capture.key));
        let Some(access_set) = &mut self.access_set else { return };
        access_set.require(&capture.key);
        let (shard, line): (_, Vec<&[u8]>) = match access_set.captures.contains(capture) {
            true => (to, [b"\0note", &*capture.key].into_iter().chain(words.iter().copied()).collect()),
            // The capture ended with its stream. This is how other shards learn of it.
            false => (from, vec![b"\0capture", &capture.key, b""]),
        };
        if from != to && access_set.has_room() {
            put_step(access_set.steps.entry(shard).or_default(), capture.db, 0, 0, &line);
        }
    }

    /// In a workspace, adds steps that tell all shards about a new or ended capture.
    pub(crate) fn put_capture(&mut self, name: &str, value: Option<&[u8]>) {
        self.needs_all(AllKeys::Locked);
        let Some(access_set) = &mut self.access_set else { return };
        let line: &[&[u8]] = match value {
            Some(value) => &[b"\0directory.set", name.as_bytes(), value],
            None => &[b"\0directory.remove", name.as_bytes()],
        };
        for shard in 0..access_set.slot_map.count() {
            put_step(access_set.steps.entry(shard).or_default(), 0, 0, 0, line);
        }
    }

    /// The shard of a key, in a workspace.
    fn shard_of(&self, key: &[u8]) -> usize {
        self.access_set.as_ref().map_or(0, |access_set| access_set.slot_map.shard_of(key))
    }

    /// Ends the cache leases of keys that a command named but did not change, with steps that name them and
    /// change nothing either.
    fn put_lease_ends(&mut self, done: &ExecutedCommand<'_>, changed: &[DbKey]) {
        for (db, key) in changed {
            if self.meta.leases.get(*db, key).is_none() {
                let exists = self.live(*db, self.hash(key), key).is_some();
                let line: &[&[u8]] = if exists { &[b"SETNX", key, b""] } else { &[b"DEL", key] };
                self.put_line_in(self.shard_of(key), *db, done, line);
            }
        }
    }
}
