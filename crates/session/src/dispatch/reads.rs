//! The shortcuts of reads: inline execution on the leader, read-only scripts and transactions, and the limit
//! on reads in flight.

use std::rc::Rc;

use quorate_inject::{Bug, is_injected};
use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::command::{Command, Flags, Group, Props, lookup};
use quorate_keyspace::{Keyspace, Random, ReadOutcome, ShardSet, SlotMap};
use quorate_replica::{Client, EncodedCommands, Replica};

use super::{Dispatch, State};
use crate::connection::replies::is_quick;
use crate::connection::{Lane, READS_PENDING_MAX};

/// A session yields after inline reads with this many bytes of requests and replies (R20).
const INLINE_STEP_BYTES: usize = 64 << 10;
/// The keys of this many reads are prefetched together.
const GROUP: usize = 16;
/// What an argument of an inline read counts, in addition to its length.
const ARG_BYTES: usize = 16;
/// The largest JSON document, together with the arguments, that is read inline.
const INLINE_DOCUMENT_BYTES: usize = 16 << 10;

/// Queues a read, or a script that cannot write.
pub(super) fn submit_read(replica: &Replica, client: &Rc<dyn Client>, db: usize, args: &[&[u8]]) {
    if !lookup(args[0]).is_some_and(Command::is_script) {
        return replica.read(client, db, args);
    }
    replica.read_element(client, script_payload(client.user(), db, args));
}

/// Encodes a script for the read path.
pub(super) fn script_payload(user: u64, db: usize, args: &[&[u8]]) -> Vec<u8> {
    let mut batch = BatchBuilder::with_room(args.iter().map(|arg| arg.len() + 1).sum());
    batch.command_by(user, db, args);
    batch.finish_alone()
}

impl State {
    /// Whether the session must yield before it executes more reads.
    pub(crate) fn take_inline_step(&self) -> bool {
        self.inline_bytes.get() >= INLINE_STEP_BYTES && self.inline_bytes.take() > 0
    }

    fn may_read_inline(&self) -> bool {
        let c = &self.connection;
        c.in_flight.is_empty() && !c.modes.no_touch.get() && !c.modes.wants_previews.get()
    }

    /// Whether a JSON read is as cheap as a [quick](is_quick) one. That depends on its path and its document.
    #[inline(never)]
    pub(super) fn reads_small_document(&self, command: &Command, args: &[&[u8]], shard: usize) -> bool {
        let request: usize = args.iter().map(|arg| arg.len()).sum();
        let is_small = |k: &Keyspace, at: usize| {
            request + k.reply_estimate(self.connection.db.get(), args[at], command, args)
                <= INLINE_DOCUMENT_BYTES
        };
        command.group == Group::Json
            && request <= INLINE_DOCUMENT_BYTES
            && !command.searches_document(args)
            && matches!(
                command.key_positions(args).as_deref(),
                Ok(&[at]) if self.node.shards.opened()[shard].with_keyspace(|k| is_small(k, at))
            )
    }

    /// Executes a read in this task if it is small and this node has a lease. Returns whether it has.
    pub(super) fn try_inline_read(&self, command: &Command, args: &[&[u8]], shard: usize) -> bool {
        let (c, shards) = (&self.connection, &self.node.shards);
        let read = |k: &Keyspace, now_ms, seed| {
            if (shards.is_multi_shard() || k.is_divided()) && k.cannot_serve_read(args) {
                return 0;
            }
            c.in_flight.route(Lane::Reads, shard);
            c.stats.restart_timer();
            c.begin_command();
            let is_done = self.execute_inline(k, args, now_ms, seed);
            c.in_flight.finish_command();
            usize::from(is_done)
        };
        self.may_read_inline()
            && (is_quick(command, args) || self.reads_small_document(command, args, shard))
            && shards.opened()[shard].read_inline(read) > 0
    }

    /// The same for a run of `count` quick reads, which `routes` has assigned to one log. Returns the number
    /// executed.
    pub(super) fn try_inline_run(
        &self,
        run: &EncodedCommands,
        count: usize,
        log: usize,
        routes: Option<&SlotMap>,
    ) -> usize {
        if !self.may_read_inline() {
            return 0;
        }
        self.connection.in_flight.route(Lane::Reads, log);
        self.replica().read_inline(|k, now_ms, seed| {
            self.connection.stats.restart_timer();
            let (mut keys, has_all_keys) = (run.read_keys(), k.has_all_keys_of(routes));
            let executed = run.reads().zip(0_usize..).take_while(|(args, n)| {
                if n.is_multiple_of(GROUP) && count > 1 {
                    k.prefetch(keys.by_ref().take(GROUP));
                }
                // A short pipeline is not split, so that its replies share a write.
                self.inline_bytes.get() < 2 * INLINE_STEP_BYTES
                    && (has_all_keys || !k.cannot_serve_read(args))
                    && self.execute_inline(k, args, now_ms, Random::for_command(seed, *n as u64, 0))
            });
            executed.count()
        })
    }

    /// Returns false, without a reply, if that is long or depends on a key that has expired since the last
    /// entry (R2).
    fn execute_inline(&self, k: &Keyspace, args: &[&[u8]], now_ms: u64, seed: u64) -> bool {
        let c = &self.connection;
        let before = c.output.bytes();
        let is_done = c.try_read(|reply| {
            k.read_as_user(c.auth.user.get(), c.db.get(), args, now_ms, seed, reply) == ReadOutcome::Done
        });
        let request: usize = args.iter().map(|arg| arg.len() + ARG_BYTES).sum();
        self.inline_bytes.update(|bytes| bytes + request + c.output.bytes().saturating_sub(before));
        c.position.seen.set(k.index());
        is_done
    }

    /// Whether a command can be part of a script or transaction on the read path.
    pub(super) fn only_reads(&self, command: &Command, args: &[&[u8]]) -> bool {
        if command.flags.contains(Flags::WRITE) {
            return false;
        }
        let shards = &self.node.shards;
        let replica = match shards.is_multi_shard().then(|| shards.shard_set(command, args)) {
            Some(ShardSet::One(shard)) => &shards.opened()[shard],
            _ => &self.node.replica,
        };
        // The leader of a log that this node lacks executes the request. Log 0 has the same commands and all
        // scripts.
        if replica.is_non_hosting() {
            let is_forwarded = |k: &Keyspace| k.level().answers_remote_calls && k.only_reads(command, args);
            return !replica.reads_through_log() && self.node.replica.with_keyspace(is_forwarded);
        }
        // The leader chooses what to evict, and learns of a follower's accesses only through the log.
        replica.with_keyspace(|k| {
            k.only_reads(command, args) && (!k.policy().tracks_access() || replica.leads())
        })
    }

    /// Whether a command is a script that can take the read path.
    pub(super) fn is_read_only_script(&self, command: &Command, args: &[&[u8]]) -> bool {
        command.is_script() && self.only_reads(command, args)
    }

    /// Sends such a script down the read path.
    pub(super) fn read_script(&self, command: &'static Command, args: &[&[u8]]) -> Dispatch {
        match if self.node.shards.is_multi_shard() { self.route(command, args, true) } else { Ok(0) } {
            Ok(shard) if self.enter(Lane::Reads, shard) => {
                submit_read(self.replica(), &self.client, self.connection.db.get(), args);
                Dispatch::Done
            }
            Ok(_) => Dispatch::WhenIdle,
            Err(dispatched) => dispatched,
        }
    }

    /// Whether a read may follow the writes in flight. The caller adds its own `count` commands, of these
    /// `bytes`, to them.
    ///
    /// Nothing can stop such a read later, so beyond [`READS_PENDING_MAX`] commands its reply must be
    /// expected to fit (R203).
    pub(super) fn admits_read(&self, command: &Command, args: &[&[u8]], count: usize, bytes: usize) -> bool {
        let (c, shards) = (&self.connection, &self.node.shards);
        if c.in_flight.len() + count < READS_PENDING_MAX || is_injected(Bug::ReadWindowIgnoresReplies) {
            return true;
        }
        let keys = command.key_positions(args).unwrap_or_default();
        // A random sample with a count may repeat its elements.
        let is_unbounded =
            keys.is_empty() || args.len() > 2 && command.tips.contains(&"nondeterministic_output");
        if is_unbounded && !command.flags.contains(Flags::FAST) || command.has(Props::KEY_PATTERNS) {
            return false;
        }
        // Each key may have received everything that is in flight.
        let written = c.in_flight.bytes() + bytes;
        let estimate = |key: &[u8]| {
            shards.opened().get(shards.of(key))?.with_keyspace(|k| {
                (!k.is_metadata_only()).then(|| written + k.reply_estimate(c.db.get(), key, command, args))
            })
        };
        let expected: Option<usize> = keys.iter().map(|at| estimate(args[*at])).sum();
        expected.is_some_and(|expected| c.in_flight.expect_reply(count, expected))
    }
}
