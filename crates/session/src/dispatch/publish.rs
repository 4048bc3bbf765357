//! PUBLISH behind the pending writes of its connection (R18).
//!
//! The gateway node publishes the message when apply reaches its position, so the writes behind it can share
//! that entry. The events of an entry are delivered at its end. The message keeps its position among them on
//! this node, and follows them on the others.

use std::rc::Rc;

use quorate_inject::{Bug, is_injected};
use quorate_keyspace::command::{Command, Nested};
use quorate_keyspace::{CallContext, Keyspace, Meter as _, Reply};
use quorate_replica::Failure;

use super::{State, owned};
use crate::commands::pubsub::publish_after;
use crate::connection::Lane;
use crate::node::Node;

/// The messages that wait on one node. They are sent without a pause, so they must fit into the queue of a
/// peer.
const WAITING_BYTES_MAX: usize = 1 << 20;
/// The overhead of a waiting message.
const MESSAGE_BYTES: usize = 64;

/// Whether a command may run a script that writes.
pub(super) fn may_run_script(command: &Command) -> bool {
    command.writing_script().is_some() || command.nested == Nested::Once
}

/// A queued PUBLISH. It counts towards [`WAITING_BYTES_MAX`] until it is dropped.
struct Waiting {
    node: Rc<Node>,
    line: Vec<Vec<u8>>,
    bytes: usize,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.node.channels.waiting_bytes.update(|all| all - self.bytes);
    }
}

impl State {
    /// Whether a script that writes must wait for a queued PUBLISH. Other nodes deliver that after all
    /// messages of its entry, and a script's source does not always show that it publishes.
    pub(super) fn script_could_overtake_message(&self) -> bool {
        self.connection.in_flight.has_messages.get() && self.node.channels.has_subscribers()
    }

    /// Whether a client could receive a queued message out of order with the events of the writes around it.
    fn could_reorder_message(&self, channel: &[u8], is_sharded: bool) -> bool {
        let (node, in_flight) = (&self.node, &self.connection.in_flight);
        let notifies = || node.replica.with_keyspace(Keyspace::notifies);
        node.channels.has_subscribers()
            && (in_flight.has_events.get()
                || match node.shards.is_multi_shard() {
                    // The events of several logs have no common positions. `may_expand` covers scripts.
                    true => notifies() || node.tracking.is_in_use() || in_flight.may_expand.get(),
                    false => notifies() && node.channels.receivers_elsewhere(channel, is_sharded) > 0,
                })
    }

    /// Queues a PUBLISH or SPUBLISH behind the writes in flight. Returns false if it must wait for them.
    pub(super) fn try_publish_behind_writes(&self, command: &'static Command, args: &[&[u8]]) -> bool {
        let (node, c) = (&self.node, self.connection.clone());
        let (channels, bytes) = (&node.channels, MESSAGE_BYTES + args[1].len() + args[2].len());
        // Only SPUBLISH has a slot.
        let (is_sharded, is_gathered) = (!command.keys.is_empty(), self.has_gathered_writes());
        let is_in_open_batch = || {
            c.in_flight.has_writes()
                && !node.shards.is_multi_shard()
                && node.replica.is_last_in_open_batch(c.id)
        };
        if !is_gathered && !is_in_open_batch()
            || !c.subscriptions.borrow().is_empty()
            || channels.waiting_bytes.get() + bytes > WAITING_BYTES_MAX
            || channels.is_match_slow(args[1].len())
            || self.could_reorder_message(args[1], is_sharded)
            || !is_gathered && !self.enter(Lane::Writes, 0)
        {
            return false;
        }
        c.in_flight.has_messages.set(true);
        channels.waiting_bytes.update(|all| all + bytes);
        let waiting = Waiting { node: node.clone(), line: owned(args), bytes };
        let early = is_injected(Bug::PublishOvertakesWrite)
            .then(|| publish_after(node, vec![0], 0, is_sharded, args));
        let publish = move |k: &Keyspace, index, reply: &mut Reply<'_>| {
            let Waiting { node, line, .. } = &waiting;
            let args = [&line[0][..], &line[1], &line[2]];
            if let Err(denied) = k.users().check(c.auth.user.get(), command, &args) {
                denied.denial(command, &args).inspect(|denial| c.denied(denial, CallContext::Client));
                return reply.error(&denied.error(command));
            }
            // A failure ends a gathered pipeline (R131).
            if (is_gathered || c.disconnect.get().is_some()) && c.in_flight.has_failure.get() {
                return reply.error(&Failure::NoQuorum.error());
            }
            let begun = reply.begin();
            let after = node.shards.all().iter().map(|shard| shard.try_index().unwrap_or(index)).collect();
            reply.count(
                early.unwrap_or_else(|| publish_after(node, after, k.pending_events(), is_sharded, &args)),
            );
            reply.end(begun, command, &args, CallContext::Client, 0);
        };
        if is_gathered {
            self.gather_reply(Box::new(publish));
        } else {
            self.reply_in_lane(Lane::Writes, publish);
        }
        true
    }
}
