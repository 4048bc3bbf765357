//! What a command did on a [`Bench`](crate::Bench), as command lines that one shard each carries out with the same effect.
//!
//! | what the command did | steps |
//! |---|---|
//! | all in one shard | its own line |
//! | without keys (FLUSHALL, SCRIPT LOAD, ACL SETUSER, …) | its own line for every shard; PUBLISH for one |
//! | to elements, in several shards (LMOVE, SMOVE, LMPOP, …) | `lines`: one for each shard, whatever the size of the values |
//! | new values out of others (RENAME, SUNIONSTORE, …) | `values`: the keys that it changed, as they are now |
//!
//! A script has no step of its own: what it calls has.

mod lines;
mod values;

use std::collections::BTreeSet;

use quorate_planted::{Bug, is_planted};

pub(super) use values::{gone, put, script, take_value};

use crate::{
    command::{self, Command, Flags, Handler, once::put_done_step, steps::put_step},
    state::{
        captures::Capture,
        keyspace::Keyspace,
        leases::Place,
        news::{Events, News},
        notebook::{All, Begun},
        sessions,
    },
};

/// The shard that knows all scripts that EVAL has brought.
const HOME: usize = 0;

/// A command that has run on a bench.
struct Done<'a> {
    command: &'static Command,
    db: usize,
    args: &'a [&'a [u8]],
    /// See [`Step`](crate::Step).
    token: u64,
    seed: u64,
    /// What it has told.
    news: &'a [News],
}

impl Keyspace {
    /// Notes on a bench that the command at hand depends on all keys.
    pub(crate) fn needs_all(&self, need: All) {
        if let Some(notebook) = &self.notebook {
            notebook.look_at_all(need);
        }
    }

    /// Notes on a bench that a command begins.
    #[inline]
    pub(crate) fn begin_step(&mut self) {
        if self.notebook.is_some() {
            self.note_begin();
        }
    }

    /// Notes on a bench what the command that began last has done.
    #[inline]
    pub(crate) fn end_step(&mut self, db: usize, args: &[&[u8]], seed: u64) {
        if self.notebook.is_some() {
            self.note_end(db, args, seed);
        }
    }

    #[cold]
    fn note_begin(&mut self) {
        // Everything is told here, whatever the settings say.
        self.gazette.events = Events::all() - Events::SUBKEYS;

        self.gazette.take_on_bench();
        let begun = Begun {
            effects: self.effects,
            token: self.meta.last_token,
            scripts: self.scripts.sources_len(),
            leases: self.meta.leases.mark(),
        };
        if let Some(notebook) = &mut self.notebook {
            notebook.take_shards();
            notebook.lines.clear();
            notebook.begun.push(begun);
        }
    }

    #[cold]
    fn note_end(&mut self, db: usize, args: &[&[u8]], seed: u64) {
        let news = self.gazette.take_on_bench();
        let Ok(command) = command::resolve_logged(args, self.level()) else { return self.forget_begin() };
        if command.flags.contains(Flags::WRITE) {
            // What it names as written loses its lease, whether it has looked there or not.
            let positions = command.key_positions(args).unwrap_or_default();
            positions.iter().for_each(|at| _ = self.hash(args[*at]));
        }
        let Some(notebook) = &mut self.notebook else { return };
        let (touched, Some(begun)) = (notebook.take_shards(), notebook.begun.pop()) else { return };
        let teller = notebook.teller;
        let done = Done { command, db, args, token: begun.token, seed, news: &news };
        match command.name {
            "eval" | "evalsha" | "eval_ro" | "evalsha_ro" | "fcall" | "fcall_ro" => {
                if self.scripts.sources_len() > begun.scripts {
                    self.put_line(HOME, &done, &[b"\0script", args[1]]);
                }
                return;
            }
            // What it names has steps.
            "once" if args.len() > 1 => return,
            "\0call" => return,
            // What they change is not here.
            "flushall" | "flushdb" | "swapdb" | "script|flush" | "debug|populate" | "\0capture" => {
                self.needs_all(All::Held)
            }
            _ => {}
        }
        if matches!(command.handler, Handler::Aside(_)) {
            if is_planted(Bug::ToldByEachShard) {
                (0..3).filter(|shard| *shard != teller).for_each(|shard| self.put_line(shard, &done, args));
            }
            return self.put_line(teller, &done, args);
        }
        // LTRIM tells of itself even when it has nothing to do.
        let has_acted =
            self.effects != begun.effects || self.meta.last_token != begun.token || !news.is_empty();
        // Other shards may have scripts that the first one has dropped.
        let is_elsewhere = matches!(command.name, "debug|populate" | "\0capture")
            || command.name == "script|flush" && args.len() == 2;
        let leases = self.meta.leases.changed_since(begun.leases);
        if has_acted || is_elsewhere || !leases.is_empty() {
            self.put_steps(&done, &touched, &leases, has_acted);
        }
    }

    fn forget_begin(&mut self) {
        if let Some(notebook) = &mut self.notebook {
            notebook.begun.pop();
        }
    }

    fn put_steps(&mut self, done: &Done<'_>, touched: &BTreeSet<usize>, leases: &[Place], has_acted: bool) {
        let all = 0..self.notebook.as_ref().map_or(0, |notebook| notebook.division.count());
        match touched.len() {
            0 if is_planted(Bug::CommonInOneShard) => self.put_line(HOME, done, done.args),
            0 => {
                self.needs_all(All::Held);
                for shard in all {
                    self.put_caller(shard, done);
                    self.put_line(shard, done, done.args);
                }
            }
            // Its own line would pass over what is held.
            1 if done.command.name == "\0evict" => self.put_values(done),
            1 => touched.iter().for_each(|shard| {
                self.put_caller(*shard, done);
                self.put_line(*shard, done, done.args);
            }),
            _ => {
                if has_acted && !self.put_lines(done) {
                    self.put_values(done);
                }
                self.put_ends_of_leases(done, leases);
            }
        }
    }

    /// Says whose command follows, if it keeps that or asks for it, or an operator may (`restore --deletions`).
    fn put_caller(&mut self, shard: usize, done: &Done<'_>) {
        let name = done.command.name;
        let is_owned = self.level().owns_sessions && ["qjob", "once", "getlease"].contains(&name);
        if is_owned || ["qadd", "qsaga", "sort", "xcfgset", "flushall", "flushdb"].contains(&name) {
            let caller = self.caller.to_string();
            self.put_line(shard, done, &[b"\0by", caller.as_bytes()]);
        }
    }

    /// Has a shard carry out a command line.
    fn put_line(&mut self, shard: usize, done: &Done<'_>, args: &[&[u8]]) {
        self.put_line_in(shard, done.db, done, args);
    }

    fn put_line_in(&mut self, shard: usize, db: usize, done: &Done<'_>, args: &[&[u8]]) {
        if let Some(notebook) = &mut self.notebook {
            put_step(notebook.steps.entry(shard).or_default(), db, done.token, done.seed, args);
        }
    }

    /// Has a shard remember on a bench what was carried out once.
    pub(super) fn put_done(&mut self, number: (u64, u64), done: &sessions::Done) {
        let Some(notebook) = &mut self.notebook else { return };
        let steps = notebook.steps.entry(notebook.numbers.get(&number).copied().unwrap_or(HOME)).or_default();
        put_done_step(steps, self.meta.last_token, number, done);
    }

    /// Has a change that a command has made on a bench written down where it is captured, unless its own shard does that.
    pub(crate) fn put_note(&mut self, capture: &Capture, of_key: &[u8], words: &[&[u8]]) {
        let (from, to) = (self.shard_of(of_key), self.shard_of(&capture.key));
        let Some(notebook) = &mut self.notebook else { return };
        notebook.require(&capture.key);
        let (shard, line): (_, Vec<&[u8]>) = match notebook.captures.contains(capture) {
            true => (to, [b"\0note", &*capture.key].into_iter().chain(words.iter().copied()).collect()),
            // It has ended with its stream, of which other shards hear in this way.
            false => (from, vec![b"\0capture", &capture.key, b""]),
        };
        if from != to {
            put_step(notebook.steps.entry(shard).or_default(), capture.db, 0, 0, &line);
        }
    }

    /// Has all shards know on a bench what is captured into a key.
    pub(crate) fn put_capture(&mut self, name: &str, value: Option<&[u8]>) {
        self.needs_all(All::Held);
        let Some(notebook) = &mut self.notebook else { return };
        let line: &[&[u8]] = match value {
            Some(value) => &[b"\0directory.set", name.as_bytes(), value],
            None => &[b"\0directory.remove", name.as_bytes()],
        };
        for shard in 0..notebook.division.count() {
            put_step(notebook.steps.entry(shard).or_default(), 0, 0, 0, line);
        }
    }

    /// The shard of a key, on a bench.
    fn shard_of(&self, key: &[u8]) -> usize {
        self.notebook.as_ref().map_or(0, |notebook| notebook.division.shard_of(key))
    }

    /// Ends the leases of keys that a command has named and not changed: by lines that name them, too, and change nothing.
    fn put_ends_of_leases(&mut self, done: &Done<'_>, changed: &[Place]) {
        for (db, key) in changed {
            if self.meta.leases.get(*db, key).is_none() {
                let exists = self.live(*db, self.hash(key), key).is_some();
                let line: &[&[u8]] = if exists { &[b"SETNX", key, b""] } else { &[b"DEL", key] };
                self.put_line_in(self.shard_of(key), *db, done, line);
            }
        }
    }
}
