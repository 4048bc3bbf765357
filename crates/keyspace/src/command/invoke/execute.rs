//! Executes one command: resolves it, checks admission, invokes it, and reports it to the statistics.

use quorate_data::error::CommandError;
use quorate_inject::{Bug, is_injected};

use super::{Call, Executed, Source};
use crate::command::admission::{Refusal, Route, SESSION_ONLY, is_plain};
use crate::command::invoke::context::ReadCtx;
use crate::command::invoke::meter::{CallContext, Meter};
use crate::command::permissions::Denied;
use crate::command::reply::Reply;
use crate::command::{self, Categories, Command, Flags, Nested};
use crate::state::catalog::users::DEFAULT_USER;
use crate::state::keyspace::Keyspace;
use crate::state::storage::database::Database;

/// The outcome of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadOutcome {
    /// The reply is written.
    Done,
    /// Nothing is written: the reply depends on whether a key with this expiry time (Unix milliseconds) still
    /// exists. Commit an entry with that time or a later one, then read again (R2).
    NeedsTime(u64),
}

/// Replies to a command that is not admitted, and reports it to the command statistics and the ACL log.
#[cold]
pub(crate) fn reject(
    refusal: &Refusal,
    command: &'static Command,
    args: &[&[u8]],
    context: CallContext,
    reply: &mut Reply<'_>,
) {
    let (command, denied) = match refusal {
        Refusal::Denied(command, denied) => (*command, denied),
        Refusal::Error(error) => return reply.reject(Some(command), context, error),
    };
    let error = match context {
        CallContext::Client => denied.error(command),
        CallContext::Transaction => denied.error_at_exec(),
        CallContext::Script => denied.error_in_script(command),
    };
    reply.reject(Some(command), context, &error);
    if let (Some(meter), Some(denial)) = (reply.meter(), denied.denial(command, args)) {
        meter.denied(&denial, context);
    }
}

impl Keyspace {
    /// Executes a read-only command on the state after the last applied entry.
    ///
    /// `now_ms` is the leader's clock, or [`Keyspace::time_ms`] for a read that evaluates expiry at the
    /// applied log time. The reply may be an error, for example if the command is not read-only.
    pub fn read(
        &self,
        db: usize,
        args: &[&[u8]],
        now_ms: u64,
        seed: u64,
        reply: &mut Reply<'_>,
    ) -> ReadOutcome {
        match command::resolve_read(args, self.level()) {
            Ok(command) => self.read_command(command, (DEFAULT_USER, db), args, now_ms, seed, reply),
            Err(error) => {
                reply.error(&error);
                ReadOutcome::Done
            }
        }
    }

    /// Like [`Self::read`], as the user with this id, whose permissions are checked first.
    pub fn read_as_user(
        &self,
        user: u64,
        db: usize,
        args: &[&[u8]],
        now_ms: u64,
        seed: u64,
        reply: &mut Reply<'_>,
    ) -> ReadOutcome {
        match command::resolve_read(args, self.level()) {
            Ok(command) if self.reject_unless_admitted(user, command, args, CallContext::Client, reply) => {
                ReadOutcome::Done
            }
            Ok(command) => self.read_command(command, (user, db), args, now_ms, seed, reply),
            Err(error) => {
                reply.error(&error);
                ReadOutcome::Done
            }
        }
    }

    /// Like [`Self::read_as_user`] at the log time, for a READONLY connection. It also reads this region's
    /// copy of keys that are homed in another one.
    pub fn read_local_copy(&self, user: u64, db: usize, args: &[&[u8]], seed: u64, reply: &mut Reply<'_>) {
        let is_admitted =
            |command: &&'static Command| self.admit_anywhere(user, Route::Direct, command, args).is_ok();
        match self
            .regions()
            .filter(|_| !self.is_joining())
            .and_then(|_| command::resolve_read(args, self.level()).ok())
            .filter(is_admitted)
        {
            Some(command) => self.read_command(command, (user, db), args, self.time_ms(), seed, reply),
            None => self.read_as_user(user, db, args, self.time_ms(), seed, reply),
        };
    }

    /// Whether a user may read all keys with a command line.
    pub(crate) fn may_read_all_keys(&self, user: u64, args: &[&[u8]]) -> bool {
        let users = &self.meta.users;
        user == DEFAULT_USER && users.is_open()
            || command::resolve(args)
                .is_ok_and(|command| users.may_read_all_keys(user, command, args, self.level()))
    }

    /// Checks admission for the user with this id. If the command may not run, writes the error and returns
    /// true.
    fn reject_unless_admitted(
        &self,
        user: u64,
        command: &'static Command,
        args: &[&[u8]],
        context: CallContext,
        reply: &mut Reply<'_>,
    ) -> bool {
        if is_injected(Bug::AclCheckedAtArrival) {
            return false;
        }
        let route = if context == CallContext::Transaction { Route::Transaction } else { Route::Direct };
        let Err(refusal) = self.admit_command(user, route, command, args) else { return false };
        reject(&refusal, command, args, context, reply);
        true
    }

    /// Checks a command line against the ACL permissions of the user with this id.
    pub(crate) fn check_acl(
        &self,
        user: u64,
        command: &'static Command,
        args: &[&[u8]],
    ) -> Result<(), Denied> {
        if user == DEFAULT_USER && self.meta.users.is_open() {
            return Ok(());
        }
        self.meta.users.check_at_level(user, command, args, self.level())
    }

    fn read_command(
        &self,
        command: &'static Command,
        (user, db): (u64, usize),
        args: &[&[u8]],
        now_ms: u64,
        seed: u64,
        reply: &mut Reply<'_>,
    ) -> ReadOutcome {
        if command.read_handler().is_none() {
            reply.error(&SESSION_ONLY);
            return ReadOutcome::Done;
        }
        let begun = reply.begin();
        if db >= self.databases() {
            reply.error(&CommandError::DB_OUT_OF_RANGE);
        } else {
            let merged = self.regions().and_then(|regions| self.merged_copy(regions, command, db, args));
            let (keyspace, db) = merged.as_deref().map_or((self, db), |merged| (merged, 0));
            let ctx = ReadCtx::new(keyspace, db, args, now_ms, seed).outside_log(user).node_local();
            if let Some(expiry_ms) = ctx.invoke(command, reply) {
                return ReadOutcome::NeedsTime(expiry_ms);
            }
        }
        self.track_read(db, command, args, reply);
        reply.end(begun, command, args, CallContext::Client, 0);
        ReadOutcome::Done
    }

    /// Executes a command of a log entry that may not block: one of a transaction or a script. Returns how
    /// long every replica must sleep, in milliseconds.
    pub(crate) fn execute(&mut self, db: usize, args: &[&[u8]], seed: u64, reply: &mut Reply<'_>) -> u64 {
        self.execute_as_step(db, args, seed, false, reply).sleep_ms
    }

    /// Executes a command of a log entry. A command that blocks has written nothing.
    pub(crate) fn execute_or_block(
        &mut self,
        db: usize,
        args: &[&[u8]],
        seed: u64,
        reply: &mut Reply<'_>,
    ) -> Executed {
        self.execute_as_step(db, args, seed, true, reply)
    }

    /// The command of a write for which no check or hook around [`Self::execute_plain`] has anything to do.
    /// One branch covers all features that are not in use.
    #[inline]
    pub(crate) fn plain_write(&self, user: u64, db: usize, args: &[&[u8]]) -> Option<&'static Command> {
        let has_feature = self.memory_short
            | (user != DEFAULT_USER)
            | !self.meta.users.is_open()
            | !self.meta.leases.is_empty()
            | (self.capture_count() > 0)
            | self.access_set.is_some()
            | self.observers.regions.is_some()
            | self.observers.undo.is_some();
        if has_feature && !is_injected(Bug::PlainApplyIgnoresFeature) || db >= self.databases() {
            return None;
        }
        command::lookup(args[0]).filter(|command| {
            command.flags.contains(Flags::WRITE)
                && is_plain(command)
                && command.subcommands.is_empty()
                && command.nested == Nested::None
                && command.level <= self.meta.level
                && command.accepts_arg_count(args.len())
        })
    }

    /// Like [`Self::execute_or_block`], for a [plain write](Self::plain_write).
    #[inline]
    pub(crate) fn execute_plain(
        &mut self,
        command: &'static Command,
        db: usize,
        args: &[&[u8]],
        seed: u64,
        reply: &mut Reply<'_>,
    ) -> Executed {
        let begun = reply.begin();
        let executed =
            self.invoke(command, Call { db, args, seed, source: Source::Entry { may_block: true } }, reply);
        // The command may have created the first capture.
        self.flush_captures();
        if executed.wait.is_none() {
            reply.end(begun, command, args, CallContext::Client, executed.sleep_ms);
        }
        executed
    }

    fn execute_as_step(
        &mut self,
        db: usize,
        args: &[&[u8]],
        seed: u64,
        may_block: bool,
        reply: &mut Reply<'_>,
    ) -> Executed {
        if self.access_set.is_none() {
            return self.execute_logged(db, args, seed, may_block, reply);
        }
        self.load_from_view(db, args, seed);
        self.begin_step();
        let executed = self.execute_logged(db, args, seed, may_block, reply);
        self.end_step(db, args, seed);
        executed
    }

    fn execute_logged(
        &mut self,
        db: usize,
        args: &[&[u8]],
        seed: u64,
        may_block: bool,
        reply: &mut Reply<'_>,
    ) -> Executed {
        let command = match command::resolve_logged(args, self.level()) {
            Ok(command) if db < self.databases() => command,
            Ok(_) => {
                reply.error(&CommandError::DB_OUT_OF_RANGE);
                return Executed::default();
            }
            Err(error) => {
                reply.error(&error);
                return Executed::default();
            }
        };
        let context = if may_block { CallContext::Client } else { CallContext::Transaction };
        if self.reject_unless_admitted(self.caller, command, args, context, reply) {
            self.budget.add_steps(args.len() as u64);
            return Executed::default();
        }
        self.end_leases_for(command, db, args);
        self.track_read(db, command, args, reply);
        let begun = reply.begin();
        let executed =
            self.invoke(command, Call { db, args, seed, source: Source::Entry { may_block } }, reply);
        self.flush_captures();
        if executed.wait.is_none() && !self.has_rerouted() {
            reply.end(begun, command, args, context, executed.sleep_ms);
        }
        executed
    }

    /// Reports the keys that a command reads to the reply's meter, for client-side caching.
    pub(crate) fn track_read(&self, db: usize, command: &'static Command, args: &[&[u8]], reply: &Reply<'_>) {
        // The reads of a script are reported by the commands that it calls.
        let is_script = || command.categories.contains(Categories::SCRIPTING);
        if let Some(meter) = reply.meter()
            && command.flags.contains(Flags::READONLY)
            && !is_script()
        {
            // A workspace does not have the shards' change counters, so every change from now on causes an
            // invalidation.
            let at = if self.access_set.is_some() { 0 } else { self.events.changes() };
            if self.interest().keys {
                self.track_expired(db, command, args, meter);
            }
            meter.reads(command, args, at);
        }
    }

    /// Reports keys that have expired but are not reclaimed yet. Reclaiming is incremental and skips locked
    /// keys, and a client must get the invalidation before it sees the key missing.
    #[cold]
    fn track_expired(&self, db: usize, command: &Command, args: &[&[u8]], meter: &dyn Meter) {
        let is_behind = |database: &Database| database.first_expiry_ms() <= self.time_ms();
        if !self.settings.reclaims_lazily && self.databases.get(db).is_some_and(is_behind) {
            let keys = command.key_positions(args).unwrap_or_default().into_iter().map(|at| args[at]);
            keys.filter(|key| self.has_expired_data(db, key, self.time_ms()))
                .for_each(|key| meter.expired(key));
        }
    }
}
