//! The state of a client that waits: for a key, for replicas, or for the end of a pause.

use std::cell::Cell;

use quorate_env::Instant;
use quorate_keyspace::{BlockedId, UnblockReason};
use quorate_replica::Replica;
use tokio::sync::Notify;

use super::Connection;
use super::replies::is_forced_unblock;

/// A command that is blocked on a key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Blocked {
    pub(crate) waiter: BlockedId,
    pub(crate) has_timeout: bool,
    /// Unblocking has been requested.
    pub(crate) is_unblocking: bool,
}

/// What a connection waits for, and any request to end the wait.
#[derive(Default)]
pub(crate) struct Blocking {
    /// An asynchronous command is running, or CLIENT PAUSE is holding a command back.
    pub(crate) is_waiting: Cell<bool>,
    /// The last submitted command may block on a key. No later command is dispatched until it has its reply.
    pub(crate) may_block: Cell<bool>,
    /// That command, or else the next one, follows others in a pipeline.
    pub(crate) is_pipelined: Cell<bool>,
    /// Set while the command is blocked in a shard.
    pub(crate) blocked: Cell<Option<Blocked>>,
    /// When the command first blocked, in any shard.
    since: Cell<Option<Instant>>,
    /// WAIT or WAITAOF is in progress.
    pub(crate) awaits_replicas: Cell<bool>,
    /// A CLIENT UNBLOCK that has ended the wait, or will as soon as the command in flight blocks.
    pub(crate) unblocked: Cell<Option<UnblockReason>>,
    /// Notified when the client must stop blocking on keys of several shards.
    pub(super) on_unblock: Notify,
}

impl Blocking {
    /// Records that the command just submitted may block on a key.
    pub(crate) fn begin(&self) {
        self.unblocked.set(None);
        self.since.set(None);
        self.may_block.set(true);
    }

    /// Whether the client waits for a key, for replicas or for the end of a pause, as INFO and CLIENT LIST
    /// count it.
    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked.get().is_some() || self.is_waiting.get()
    }

    /// When the command first blocked. The first call sets that time.
    pub(super) fn since(&self) -> Instant {
        let since = self.since.get().unwrap_or_else(Instant::now);
        self.since.set(Some(since));
        since
    }

    /// The command moves to another shard. An unblock request may have gone to the one that it has left.
    pub(super) fn leave_shard(&self) {
        if self.blocked.take().is_some_and(|blocked| blocked.is_unblocking) {
            self.unblocked.set(Some(UnblockReason::Timeout));
        }
    }

    /// Ends WAIT or WAITAOF. Returns false if there is nothing to unblock.
    pub(crate) fn unblock_replica_wait(&self, reason: UnblockReason) -> bool {
        let waits = self.awaits_replicas.get() && self.unblocked.get().is_none();
        if waits {
            self.unblocked.set(Some(reason));
        }
        waits
    }
}

impl Connection {
    /// Requests that the blocked command be unblocked. It may still be served first. Returns false if there
    /// is nothing to unblock.
    pub(crate) fn unblock(&self, replica: &Replica, release: UnblockReason) -> bool {
        if self.blocking.blocked.get().is_none()
            && self.blocking.may_block.get()
            && self.blocking.unblocked.get().is_none()
        {
            // The command is not applied yet, or is blocked on keys of several shards.
            self.blocking.unblocked.set(Some(release));
            self.blocking.on_unblock.notify_one();
            return !self.in_flight.is_empty();
        }
        let Some(blocked) = self.blocking.blocked.get().filter(|blocked| !blocked.is_unblocking) else {
            return false;
        };
        self.blocking.blocked.set(Some(Blocked { is_unblocking: true, ..blocked }));
        replica.release(blocked.waiter, release);
        true
    }

    /// Whether the connection closes instead of sending this reply to a blocking command. Workers reconnect,
    /// as after a restart of Redis, but the error would end them. UNKNOWN is always sent: a library would
    /// silently resend a pop that may have taken an element.
    pub(super) fn closes_instead_of(&self, reply: &[u8]) -> bool {
        if !self.blocking.may_block.get() || !is_forced_unblock(reply) {
            return false;
        }
        // A library may reconnect silently, and then send EXEC without its WATCH.
        if self.watched.get() > 0 {
            return false;
        }

        // A proxy and another region must learn that the command has taken nothing.
        let is_relayed = self.is_relayed();
        // Without the reply, a library would resend the writes that precede it in a pipeline.
        !is_relayed && !self.blocking.is_pipelined.get()
    }

    /// Why the client must not block, if so. As in Redis, a client that has closed its sending side does not
    /// block.
    pub(super) fn unblock_reason(&self) -> Option<UnblockReason> {
        let is_gone = self.closing.get() || self.input.is_closed();
        self.blocking.unblocked.get().or(is_gone.then_some(UnblockReason::Timeout))
    }
}
