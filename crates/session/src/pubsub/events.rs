//! Routes the events of applied entries to this node's clients: messages, keyspace notifications and
//! invalidations.

use std::rc::Rc;

use quorate_inject::{Bug, is_injected};
use quorate_keyspace::KeyspaceEvent;
use quorate_replica::{EventSink, PendingMessages};

use super::channels::Channels;
use super::tracking::Tracking;

/// Creates the event sink that the replicas report to.
pub(crate) fn event_sink(channels: Rc<Channels>, tracking: Rc<Tracking>) -> EventSink {
    let interest = channels.interest();
    let listeners = channels.clone();
    let takes_time = Rc::new(move |channel_len| listeners.is_match_slow(channel_len));
    let on_events = Rc::new(move |events: &[KeyspaceEvent], authors: &[u64]| {
        for (item, count) in events.iter().zip(1..) {
            match item {
                KeyspaceEvent::Message { channel, message, sharded } => {
                    channels.deliver(channel, message, *sharded);
                }
                KeyspaceEvent::Notification { .. }
                    if is_injected(Bug::NotificationOnGatewayOnly) && authors.iter().all(|id| *id == 0) => {}
                KeyspaceEvent::Notification { db, event, key, on } => {
                    channels.notify_keyspace_event(*db, event, key, *on)
                }
                KeyspaceEvent::Changed { key, by, at, .. } => {
                    tracking.changed(key, by.and_then(|n| authors.get(n)).copied(), *at);
                }
                KeyspaceEvent::AnyChanged => tracking.all_changed(),
            }
            let is_due = |(before, _): &mut (usize, _)| *before <= count || count == events.len();
            while let Some((_, due)) = channels.behind_events.borrow_mut().pop_front_if(is_due) {
                tracking.broadcast();
                channels.deliver(&due.channel, &due.message, due.sharded);
            }
        }
        tracking.broadcast();
    });
    EventSink { interest, on_events, is_slow: takes_time, pending: PendingMessages::default() }
}
