//! Calls the handler of a command: with its charge, its context, panic containment, and the hooks that record
//! changes. No other module calls one.
//!
//! | module | contents |
//! |---|---|
//! | `execute` | resolves and admits a read or a command of a log entry, and invokes it |
//! | `charge` | charges the command for its work and its memory |
//! | `context` | what a handler can access |
//! | `discovery` | finds the undeclared keys of a cross-shard script in one run |
//! | `meter`, `panic_isolation` | statistics; a panic fails only its command |
//! | `remote` | commands of a cross-shard transaction on large values of other nodes |
//! | `searches` | passes the searches of a read-only transaction or script to the node |
//! | `view_keys`, `speculation` | execution in a read view, and on copies of keys |

mod charge;
pub(crate) mod context;
pub(crate) mod discovery;
pub(crate) mod execute;
mod isolated;
pub(crate) mod meter;
pub(crate) mod panic_isolation;
mod remote;
pub(crate) mod searches;
pub(crate) mod speculation;
pub(crate) mod view_keys;

use quorate_data::error::CommandError;

use super::admission::SESSION_ONLY;
use super::invoke::context::{LookupStats, ReadCtx, WriteCtx};
use super::invoke::panic_isolation::{INTERNAL_ERROR, contain, panic_if_injected};
use super::reply::{Reply, ReplyKind};
use super::{Command, Handler, WriteFn, lookup};
use crate::state::keyspace::Keyspace;
use crate::state::patterns::blocked_clients::BlockRequest;
use crate::state::requests::budget::Exceeded;

type Outcome = Result<(), CommandError>;

/// One execution of an admitted command.
pub(super) struct Call<'a> {
    pub(super) db: usize,
    pub(super) args: &'a [&'a [u8]],
    pub(super) seed: u64,
    pub(super) source: Source<'a>,
}

/// Where a command comes from. Each caller flushes captures itself, because their timing is replicated
/// behaviour.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    /// A log entry or a job. A write has its own command boundary.
    Entry { may_block: bool },
    /// A script, or the commit of a cross-shard transaction. A write is within the boundary of that command.
    /// Hits and misses are added to these.
    Command(&'a LookupStats),
}

/// What an executed command asks of the apply loop.
#[derive(Debug, Default)]
pub(crate) struct Executed {
    /// How long every replica must sleep, in milliseconds.
    pub(crate) sleep_ms: u64,
    /// Set if the command blocks.
    pub(crate) wait: Option<BlockRequest>,
}

impl Keyspace {
    /// Executes a command during apply, unless it would exceed a limit of its request.
    #[inline(always)]
    pub(super) fn invoke(
        &mut self,
        command: &'static Command,
        call: Call<'_>,
        reply: &mut Reply<'_>,
    ) -> Executed {
        if self.access_set.is_some()
            && let Some(executed) = self.invoke_remote(command, &call, reply)
        {
            return executed;
        }
        let (db, args) = (call.db, call.args);
        match self.charge_command(command, db, args, reply) {
            Ok(before) => {
                let executed = self.invoke_charged(command, call, reply);
                self.charge_outcome(before, command, db, args, reply);
                executed
            }
            Err(limit) => {
                reply.error(&limit.command_error());
                Executed::default()
            }
        }
    }

    /// An error replaces what the handler has replied.
    #[inline(always)]
    fn invoke_charged(
        &mut self,
        command: &'static Command,
        call: Call<'_>,
        reply: &mut Reply<'_>,
    ) -> Executed {
        let Call { db, args, seed, source } = call;
        if self.observers.regions.is_some() {
            self.begin_command_in_region(command, db, args);
        }
        if self.observers.journal.is_some() {
            self.observe_command(command, db, args);
        }
        let is_entry = matches!(source, Source::Entry { .. });
        let write = match command.handler {
            Handler::Write(write) | Handler::SessionOrWrite(write) => Some(write),
            Handler::ReadOrBlock { wait, .. } if is_entry && command.may_block(args) => Some(wait),
            Handler::Session if command.is_query() => {
                self.search(db, command, args, reply);
                return Executed::default();
            }
            _ if !is_entry => None,
            Handler::Session | Handler::Container => {
                reply.error(&SESSION_ONLY);
                return Executed::default();
            }
            _ => {
                let ctx = ReadCtx::new(self, db, args, self.time_ms(), seed);
                if let Err(error) = ctx.invoke_checked(command, reply) {
                    self.note_failure(&error);
                }

                return Executed::default();
            }
        };
        let (mark, steps) = (reply.mark(), self.access_set.as_ref().map(|set| set.running.len()));
        let mut executed = Executed::default();
        let result = contain(|| {
            let Some(write) = write else {
                let ctx = ReadCtx::new(self, db, args, self.time_ms(), seed);
                let result = ctx.call_measured(command, reply);
                if let Source::Command(lookups) = source {
                    lookups.add(ctx.lookups());
                }
                return result;
            };
            if is_entry {
                self.begin_command();
            }
            let mut ctx = WriteCtx::new(self, db, args, seed);
            ctx.allow_blocking(matches!(source, Source::Entry { may_block: true }));
            let result = ctx.call(write, Some(command), reply);
            panic_if_injected(ctx.arg(1));
            executed = Executed { sleep_ms: ctx.sleep_ms(), wait: ctx.take_wait() };
            if let Source::Command(lookups) = source {
                lookups.add(&ctx.lookups);
            } else {
                ctx.keyspace.count_lookups(&ctx.lookups, reply);
                let changed = self.end_command();
                assert!(!changed || result.is_ok(), "a failed command must not change anything: {result:?}");
            }
            result
        });
        let result = result.unwrap_or_else(|| {
            if is_entry {
                self.scripts.running = false;
                self.access_set.iter_mut().zip(steps).for_each(|(set, steps)| set.running.truncate(steps));
            }
            self.repair_after_panic(db, args);
            if is_entry {
                self.end_command();
            }
            executed = Executed::default();
            Err(INTERNAL_ERROR)
        });
        if let Err(error) = result {
            self.note_failure(&error);
            reply.rollback(mark);
            reply.error(&error);
        }
        executed
    }

    /// Counts hits and misses, only for clients of this node. Other nodes discard the reply.
    fn count_lookups(&self, lookups: &LookupStats, reply: &Reply<'_>) {
        let (hits, misses) = lookups.counts();
        let is_taken = || reply.meter().is_some_and(|meter| meter.takes_lookups(hits, misses));
        if hits + misses > 0 && reply.has_client() && !self.has_rerouted() && !is_taken() {
            self.counters.looked_up(hits, misses);
        }
    }
}

impl ReadCtx<'_> {
    /// Executes a read outside the log. If the reply depends on an expiry time that the log has not reached,
    /// it writes nothing and returns that time.
    #[inline(always)]
    pub(crate) fn invoke(&self, command: &Command, reply: &mut Reply<'_>) -> Option<u64> {
        match self.check_limits(command, reply) {
            Ok(()) => _ = self.invoke_checked(command, reply),
            Err(error) => reply.error(&error),
        }
        self.needs_ms()
    }

    /// Executes a read that is within its limits. An error has also been written to the reply.
    #[inline(always)]
    fn invoke_checked(&self, command: &Command, reply: &mut Reply<'_>) -> Outcome {
        let mark = reply.mark();
        let result = contain(|| {
            panic_if_injected(self.arg(1));
            self.call_measured(command, reply)
        });
        if self.needs_ms().is_some() {
            reply.rollback(mark);
            return Ok(());
        }
        if !reply.must_repeat() {
            self.keyspace.count_lookups(self.lookups(), reply);
        }
        result.unwrap_or(Err(INTERNAL_ERROR)).inspect_err(|error| {
            if *error == CommandError::REQUEST_MEMORY {
                self.exceeded.set(Some(Exceeded::Memory));
            }
            reply.rollback(mark);
            reply.error(error);
        })
    }

    /// Runs a read only to learn the size of its reply, or the keys that it looks up.
    pub(crate) fn dry_run(&self, command: &Command, reply: &mut Reply<'_>) {
        contain(|| self.check_limits(command, reply).and_then(|()| self.call(command, reply)));
    }

    /// A large reply is measured before it is built (R203).
    #[inline]
    fn call_measured(&self, command: &Command, reply: &mut Reply<'_>) -> Outcome {
        reply.measured(ReplyKind::Read, |reply, is_repeated| {
            if is_repeated {
                self.lookups().clear();
            }
            self.call(command, reply)
        })
    }

    #[inline(always)]
    fn call(&self, command: &Command, reply: &mut Reply<'_>) -> Outcome {
        let Some(handler) = command.read_handler().or(command.in_scripts) else { return Err(SESSION_ONLY) };
        handler(self, reply)
    }
}

impl WriteCtx<'_> {
    /// Executes part of the current command as a single-key write that cannot fail. A handler that uses this
    /// must make all its changes this way: if its keys are in several shards, these lines become its steps.
    pub(in crate::command) fn run_part(&mut self, line: &[&[u8]]) {
        let Some(Handler::Write(handler)) = lookup(line[0]).map(|command| command.handler) else {
            unreachable!("a part of a command must be a write command")
        };
        let db = self.db();
        WriteCtx::new(self.keyspace, db, line, 0)
            .call(handler, None, &mut Reply::discard())
            .expect("the handler has validated types and arguments");
        self.record_part(line[1], line);
    }

    /// `command` is `None` for a part, whose changes are recorded with those of the whole command.
    #[inline(always)]
    fn call(
        &mut self,
        handler: WriteFn,
        command: Option<&'static Command>,
        reply: &mut Reply<'_>,
    ) -> Outcome {
        let is_observed = self.keyspace.capture_count() > 0 || !self.keyspace.observers.is_idle();
        match command {
            Some(command) if is_observed => self.call_observed(handler, command, reply),
            _ => handler(self, reply),
        }
    }

    /// Calls a handler whose changes are captured or recorded, and charges that.
    #[inline(never)]
    fn call_observed(
        &mut self,
        handler: WriteFn,
        command: &'static Command,
        reply: &mut Reply<'_>,
    ) -> Outcome {
        let has_captures = self.keyspace.capture_count() > 0;
        if has_captures {
            self.check_origins()?;
        }
        let result = match self.keyspace.observers.is_idle() {
            true => handler(self, reply),
            false => self.call_recorded(command, |ctx| handler(ctx, reply)),
        };

        // Only captures and regions are the same on every replica, so no other observer adds to the charge.
        let of_captures = if has_captures { self.keyspace.charge_pending_changes() } else { 0 };
        let of_region = self
            .keyspace
            .observers
            .regions
            .as_mut()
            .map_or(0, |regions| std::mem::take(&mut regions.recorder.steps));
        reply.set_scanned(reply.scanned() + of_captures + of_region);
        result
    }

    /// Records the effects of a command for Redis replicas, lost writes and other regions, and its author for
    /// the history.
    fn call_recorded(
        &mut self,
        command: &'static Command,
        run: impl FnOnce(&mut Self) -> Outcome,
    ) -> Outcome {
        if let Some(history) = &mut self.keyspace.observers.history {
            history.begin_command(self.keyspace.caller, self.args);
        }
        let run = |ctx: &mut Self| match &ctx.keyspace.observers.journal {
            None => run(ctx),
            Some(journal) if journal.deferred.is_some() => ctx.call_lost(command, run),
            Some(_) => ctx.call_journaled(command, run),
        };
        let result = if self.keyspace.observers.regions.is_some() {
            self.call_in_region(command, run)
        } else {
            run(self)
        };
        if let Some(history) = &mut self.keyspace.observers.history {
            history.end_command();
        }
        self.keyspace.bound_memory(self.args);
        result
    }
}
