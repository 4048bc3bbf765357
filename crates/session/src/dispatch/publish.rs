//! PUBLISH behind the pending writes of its connection (R18).
//!
//! The gateway node publishes the message when apply reaches its position, so the writes behind it can share that entry. The events of an
//! entry are delivered at its end. The message keeps its position among them on this node, and follows them on the others.

use quorate_inject::{Bug, is_injected};
use quorate_keyspace::command::Command;
use quorate_keyspace::{CallContext, Keyspace, Meter as _};
use quorate_replica::{Client as _, Failure};

use super::{State, owned};
use crate::commands::pubsub::publish_after;
use crate::connection::Lane;

/// The messages that wait on one node. They are sent without a pause, so they must fit into the queue of a peer.
const WAITING_BYTES_MAX: usize = 1 << 20;
/// The overhead of a waiting message.
const MESSAGE_BYTES: usize = 64;

impl State {
    /// Whether a script that writes must wait for a queued PUBLISH. Other nodes deliver that after all messages of its entry, and a
    /// script's source does not always show that it publishes.
    pub(super) fn script_could_overtake_message(&self) -> bool {
        self.connection.in_flight.has_messages.get() && self.node.channels.has_subscribers()
    }

    /// Queues a PUBLISH or SPUBLISH behind the writes in flight. Returns false if it must wait for them.
    pub(super) fn try_publish_behind_writes(&self, command: &'static Command, args: &[&[u8]]) -> bool {
        let (node, c) = (self.node.clone(), self.connection.clone());
        let (channels, bytes) = (&node.channels, MESSAGE_BYTES + args[1].len() + args[2].len());
        let has_events = || {
            c.in_flight.has_events.get()
                || node.replica.with_keyspace(Keyspace::notifies)
                || node.tracking.is_in_use()
        };
        if !c.in_flight.has_writes()
            || node.shards.is_multi_shard()
            || !node.replica.is_last_in_open_batch(c.id)
            || !c.subscriptions.borrow().is_empty()
            || channels.waiting_bytes.get() + bytes > WAITING_BYTES_MAX
            || channels.is_match_slow(args[1].len())
            || channels.has_subscribers() && has_events()
            || !self.enter(Lane::Writes, 0)
        {
            return false;
        }
        c.in_flight.has_messages.set(true);
        channels.waiting_bytes.update(|all| all + bytes);
        // Only SPUBLISH has a slot.
        let (line, is_sharded) = (owned(args), !command.keys.is_empty());
        let early = is_injected(Bug::PublishOvertakesWrite)
            .then(|| publish_after(&node, vec![0], 0, is_sharded, args));
        let publish = move |k: &Keyspace, index| {
            node.channels.waiting_bytes.update(|all| all - bytes);
            let args = [&line[0][..], &line[1], &line[2]];
            c.write_reply(index, &mut |reply| {
                if let Err(denied) = k.users().check(c.auth.user.get(), command, &args) {
                    denied.denial(command, &args).inspect(|denial| c.denied(denial, CallContext::Client));
                    return reply.error(&denied.error(command));
                }
                if c.disconnect.get().is_some() && c.in_flight.has_failure.get() {
                    return reply.error(&Failure::NoQuorum.error());
                }
                let begun = reply.begin();
                reply.count(early.unwrap_or_else(|| {
                    publish_after(&node, vec![index], k.pending_events(), is_sharded, &args)
                }));
                reply.end(begun, command, &args, CallContext::Client, 0);
            });
        };
        self.node.replica.local_behind_writes(self.connection.id, Box::new(publish));
        true
    }
}
