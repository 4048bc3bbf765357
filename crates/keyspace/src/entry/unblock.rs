//! Serving blocked clients within the entry that makes their keys ready (R17).

use std::sync::Arc;

use quorate_data::random::Random;
use quorate_inject::{Bug, is_injected};

use super::apply::{Host, Replies};
use super::batch::{Args, BatchBuilder, Element};
use super::discard::DISCARDED;
use super::fetch::{ServeDecision, SetAside};
use crate::command::invoke::meter::CallContext;
use crate::command::patterns::job_queues::has_outcome;
use crate::command::reply::Reply;
use crate::command::resolve_logged;
use crate::command::routing::{keys_of, resolve_any};
use crate::state::keyspace::Keyspace;
use crate::state::observers::request_observer::{RequestFate, RequestKind};
use crate::state::patterns::blocked_clients::{
    BlockRequest, BlockedClient, BlockedId, BlockedOn, ReaderTurns, UnblockReason,
};
use crate::state::storage::changes::Effect;

/// The current element, as every replica sees it.
pub(crate) struct ElementContext {
    /// Its position in the entry.
    pub(crate) n: usize,
    /// The entry's seed.
    pub(crate) seed: u64,
    /// Its gateway node and that node's start counter; `None` if the entry is skipped.
    pub(crate) gateway: Option<(u64, u64)>,
}

impl ElementContext {
    /// The seed for the next retried command.
    fn next_seed(&self, tried: &mut u64) -> u64 {
        *tried += 1;
        Random::for_command(self.seed, self.n as u64, u64::MAX - *tried)
    }
}

fn line_of(client: &BlockedClient) -> Args<'_> {
    client.args.iter().map(|arg| &**arg).collect()
}

fn element_of(client: &BlockedClient) -> Element<'_> {
    Element::Command { user: client.user, follows: false, db: client.db, args: line_of(client) }
}

impl Keyspace {
    /// The number of clients, on all nodes, that are blocked on keys of this shard.
    #[must_use]
    pub fn blocked_count(&self) -> usize {
        self.blocked.len()
    }

    /// The number of keys with blocked clients, and how many of them also unblock a client when they are
    /// deleted.
    #[must_use]
    pub fn blocking_key_counts(&self) -> (usize, usize) {
        self.blocked.key_counts()
    }

    /// Whether this command is still blocked.
    #[must_use]
    pub fn is_blocked(&self, id: BlockedId) -> bool {
        self.blocked.contains(id)
    }

    /// The database and the arguments of a blocked command.
    #[must_use]
    pub fn blocked_command(&self, id: BlockedId) -> Option<(usize, Vec<&[u8]>)> {
        let client = self.blocked.number_of(id).and_then(|number| self.blocked.by_number(number))?;
        Some((client.db, client.args.iter().map(|arg| &**arg).collect()))
    }

    /// The blocked clients of this start of a gateway node.
    #[must_use]
    pub fn blocked_clients_of(&self, node: u64, start: u64) -> Vec<BlockedId> {
        self.blocked.of_start(node, start).collect()
    }

    /// Whether an earlier start of a gateway node has left blocked clients. They are disconnected, and the
    /// first batch of the new start drops them.
    #[must_use]
    pub fn has_blocked_before(&self, node: u64, start: u64) -> bool {
        self.blocked.before_start(node, start).next().is_some()
    }

    /// The gateway nodes with blocked clients, each with its latest start that has any.
    #[must_use]
    pub fn blocked_gateways(&self) -> Vec<(u64, u64)> {
        self.blocked.gateways()
    }

    /// For a client that is blocked on keys of several shards: if this key may serve it, a version that
    /// changes whenever the key does.
    #[must_use]
    pub fn may_serve(&self, db: usize, key: &[u8], kind: BlockedOn) -> Option<u64> {
        let database = self.databases.get(db)?;
        let record = self.live(db, self.hash(key), key);
        let serves = kind.is_served_by(record.map(|record| &record.value), self.queue_time());
        serves.then(|| record.map_or(0, |record| record.version().max(database.swapped_version)))
    }

    /// Removes the blocked commands that need other shards after a slot migration. They get no reply; their
    /// gateway nodes resend them.
    pub(crate) fn displace_blocked(&mut self) {
        let all: Vec<_> = self.blocked.iter().map(|(number, client)| (number, Arc::clone(client))).collect();
        for (number, client) in all {
            let args = line_of(&client);
            if resolve_any(&args).is_some_and(|command| self.needs_other_shards(command, &args)) {
                self.remove_blocked(number);
                self.wake_next(&client);
                let mut batch = BatchBuilder::new();
                batch.command_by(client.user, client.db, &args);
                self.displaced.push((client.id, batch.finish_alone()));
            }
        }
    }

    /// Takes the commands that slot migrations have removed since the last call, each as a payload of its
    /// own.
    pub fn take_displaced(&mut self) -> Vec<(BlockedId, Vec<u8>)> {
        std::mem::take(&mut self.displaced)
    }

    /// Registers a blocked client. If there is no room for it, it gets an error before the next command runs.
    pub(crate) fn block(&mut self, id: BlockedId, db: usize, args: &Args<'_>, wait: BlockRequest) {
        let client = BlockedClient::new(id, self.caller, db, args, wait);
        if client.kind == BlockedOn::Job || client.claims().is_some() {
            client.keys().iter().for_each(|key| self.timers.changed(db, key));
        }
        let bytes = client.bytes();
        let number = self.blocked.push(client);
        self.record_effect(Effect::Block, db, number);

        // The handler cannot refuse it: XREADGROUP has already created its consumer, and a retry must keep
        // its place.
        if !self.has_room_for_blocked(bytes) {
            self.unblock(id, UnblockReason::OutOfMemory);
        }
    }

    /// Unblocks a client without serving it. Returns false if it is not blocked.
    pub(crate) fn unblock(&mut self, id: BlockedId, reason: UnblockReason) -> bool {
        self.blocked.unblock(id, reason)
    }

    /// Unblocks all clients of a gateway node up to and including `last_start`. Returns their number.
    pub(crate) fn unblock_all(&mut self, node: u64, last_start: u64) -> usize {
        let ids: Vec<_> = self.blocked.before_start(node, last_start.saturating_add(1)).collect();
        ids.into_iter().filter(|id| self.blocked.unblock(*id, UnblockReason::Shutdown)).count()
    }

    /// Retries a blocked command at the request of its gateway node. Returns false if it is not blocked.
    pub(crate) fn fetch(&mut self, id: BlockedId) -> bool {
        self.blocked.fetch(id)
    }

    /// Replies to the unblocked clients, and retries those whose keys are ready. Keys are served in the order
    /// in which they became ready, and the clients of a key in arrival order. Serving a client may make more
    /// keys ready.
    pub(crate) fn serve_blocked(&mut self, element: &ElementContext, replies: &mut u64, host: &mut dyn Host) {
        let mut tried = 0;
        while self.blocked.has_work() {
            while let Some((id, reason)) = self.blocked.take_unblocked() {
                self.reply_unblocked(id, reason, replies, host);
            }
            if let Some(id) = self.blocked.take_fetching() {
                self.fetch_for(id, element, &mut tried, replies, host);
                continue;
            }
            if let Some((db, key)) = self.blocked.take_ready() {
                self.serve_key(db, &key, element, &mut tried, replies, host);
            }
        }
    }

    /// Serves the clients in QWAIT. They consume nothing, so one check per entry suffices, however many
    /// commands have changed their queue.
    pub(crate) fn serve_outcomes(&mut self, replies: &mut u64, host: &mut dyn Host) {
        while let Some((db, key)) = self.blocked.take_awaited() {
            let (queue, level) = (self.queue(db, &key), self.level());
            let check = self
                .blocked
                .check_outcomes((db, &key), queue, level.level, |id| has_outcome(queue, id, level));
            let Some(check) = check else { continue };

            for number in self.blocked.finish_check(check) {
                let client = self.blocked.get(number).expect("a queued client is blocked");
                if !self.skip_if_locked(number, &client) {
                    self.try_to_serve(number, &client, 0, replies, host);
                }
            }
        }
    }

    /// Gives the clients of a ready key their turns, in arrival order.
    fn serve_key(
        &mut self,
        db: usize,
        key: &[u8],
        element: &ElementContext,
        tried: &mut u64,
        replies: &mut u64,
        host: &mut dyn Host,
    ) {
        let (hash, now) = (self.hash(key), self.queue_time());
        let (mut from, mut left) = (0, SetAside::default());
        if self.level().keeps_timers && self.blocked.claims_at(db, key).next().is_some() {
            // RENAME, RESTORE or SWAPDB may have brought a stream with other pending entries.
            self.timers.changed(db, key);
        }

        // Even a retry that finds nothing updates its consumer, so older cluster versions retry every reader.
        let skips_readers = self.level().skips_unaffected_state && !is_injected(Bug::AllGroupReadersRetried);
        let mut readers = ReaderTurns::at(&self.blocked, db, key);
        loop {
            let value = self.live(db, hash, key).map(|record| &record.value);
            let is_other = |kind: BlockedOn| kind != BlockedOn::Group && kind.is_served_by(value, now);
            let other = self.blocked.next_of((db, key), from, is_other);
            let Some(number) = other.into_iter().chain(readers.first()).min() else { break };
            from = number + 1;

            let client = self.blocked.get(number).expect("a queued client is blocked");
            let is_locked = self.skip_if_locked(number, &client);
            let value = self.live(db, hash, key).map(|record| &record.value);
            let is_own = element.gateway == Some((client.id.node, client.id.start));
            let turn = match self.level().blocked_clients_fetch {
                _ if is_locked => ServeDecision::Skip,
                true => left.decide(value, now, &client, is_own),
                false => ServeDecision::Serve,
            };

            let has_found_nothing = match turn {
                ServeDecision::Serve => {
                    self.try_to_serve(number, &client, element.next_seed(tried), replies, host);
                    self.is_blocked(client.id) || is_injected(Bug::OneGroupReaderServed)
                }
                ServeDecision::Notify => {
                    host.fetch_needed(client.id);
                    false
                }
                ServeDecision::Skip => !is_locked,
                ServeDecision::Stop => break,
            };
            if client.kind == BlockedOn::Group {
                readers.advance(&self.blocked, skips_readers && has_found_nothing);
            }
        }
        if left.has_any() {
            self.blocked.mark_unfetched(db, key);
        }
    }

    /// Whether a client must stay blocked because it needs a locked key. It is checked again at the next lock
    /// release.
    fn skip_if_locked(&mut self, number: u64, client: &BlockedClient) -> bool {
        if self.txn_locks.is_empty() || !self.conflicts_with_lock(&line_of(client)) {
            return false;
        }
        self.txn_locks.skipped_clients.insert(number);
        // A hot key would otherwise always have some shared lock (R132).
        if keys_of(&line_of(client)).any(|key| self.txn_locks.shared_holders(key).next().is_some()) {
            self.reserve_keys(&element_of(client));
        }
        true
    }

    /// Retries a blocked command for `\0fetch`.
    fn fetch_for(
        &mut self,
        id: BlockedId,
        element: &ElementContext,
        tried: &mut u64,
        replies: &mut u64,
        host: &mut dyn Host,
    ) {
        let Some(number) = self.blocked.number_of(id) else { return };
        let client = self.blocked.get(number).expect("the client is blocked");
        if self.skip_if_locked(number, &client) {
            return;
        }
        let version = self.version();
        self.try_to_serve(number, &client, element.next_seed(tried), replies, host);
        // An error consumes nothing, and a consumer group may have more entries.
        if !self.is_blocked(id) && (client.kind == BlockedOn::Group || self.version() == version) {
            self.wake_next(&client);
        }
    }

    /// Executes a blocked command again. The client stays blocked if the command would block again.
    fn try_to_serve(
        &mut self,
        number: u64,
        client: &Arc<BlockedClient>,
        seed: u64,
        replies: &mut u64,
        host: &mut dyn Host,
    ) {
        if self.level().scales_out {
            self.end_reservations(&element_of(client));
        }
        let args = line_of(client);
        let (mut waits_on, ready) = (false, self.blocked.ready_count());
        self.begin_request();
        if self.observers.journal.is_some() {
            self.observe_retry(matches!(client.kind, BlockedOn::List | BlockedOn::SortedSet));
        }
        (self.caller, self.retried) = (client.user, Some(client.id));
        let fate = self.begin_indirect(RequestKind::Blocked, client.user, client.db, &args);
        Replies::reply_to_blocked(replies, self.level(), host, client.id, &mut |reply| {
            if fate == RequestFate::Discard {
                reply.reject(None, CallContext::Client, &DISCARDED);
                return true;
            }
            let start = reply.encoded_len();
            waits_on = self.execute_or_block(client.db, &args, seed, reply).wait.is_some();
            if matches!(client.kind, BlockedOn::Stream | BlockedOn::Fill | BlockedOn::Outcome) {
                reply.admit_copy(start);
            }
            !waits_on
        });
        self.end_indirect();
        self.retried = None;
        if waits_on {
            // A read that finds nothing still updates its consumer in the stream, but that cannot serve any
            // client.
            self.blocked.truncate_ready(ready);
        } else {
            self.remove_blocked(number);
        }
    }

    /// Replies to a client that is unblocked without being served.
    fn reply_unblocked(
        &mut self,
        id: BlockedId,
        reason: UnblockReason,
        replies: &mut u64,
        host: &mut dyn Host,
    ) {
        // It may have been unblocked twice.
        let Some(number) = self.blocked.number_of(id) else { return };
        let client = self.blocked.get(number).expect("the client is blocked");
        self.remove_blocked(number);
        let level = self.level();
        if level.blocked_clients_fetch {
            self.wake_next(&client);
        }
        Replies::reply_to_blocked(replies, level, host, id, &mut |reply: &mut Reply<'_>| {
            let begun = reply.begin();
            match reason.error() {
                Some(error) => reply.error(&error),
                None => reply.null_array(),
            }
            let args = line_of(&client);
            if let Ok(command) = resolve_logged(&args, level) {
                reply.end(begun, command, &args, CallContext::Client, 0);
            }
            true
        });
    }

    fn remove_blocked(&mut self, number: u64) {
        let client = self.blocked.remove(number).expect("the client was blocked");
        if self.level().keeps_timers && client.claims().is_some() {
            // Only the first clients of a key determine its timer, and another one has moved up.
            client.keys().iter().for_each(|key| self.timers.changed(client.db, key));
        }
        self.record_effect(Effect::Unblock, client.db, number);
    }
}
