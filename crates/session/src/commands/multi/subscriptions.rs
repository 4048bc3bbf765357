//! Subscriptions that a transaction makes. Its later commands must reach them and count them.

use std::cell::OnceCell;
use std::rc::Rc;

use quorate_keyspace::command::Command;
use quorate_replica::LocalStep;

use crate::commands::pubsub::classify;
use crate::connection::Connection;
use crate::pubsub::channels::{Channels, ExpectedSubscriber, LOGGED_NAMES_MAX, SubscriptionKind};

/// The SUBSCRIBE, PSUBSCRIBE and SSUBSCRIBE commands that are queued since MULTI.
#[derive(Default)]
pub(crate) struct QueuedSubscriptions {
    /// Shared with each subscribing step, so that it lives until the transaction is applied or abandoned.
    expected: Option<Rc<OnceCell<ExpectedSubscriber>>>,
    /// Whether a replicated command follows a subscribing step.
    is_followed: bool,
    /// New subscriptions that precede the first command that may publish; at most [`LOGGED_NAMES_MAX`].
    counted: Vec<(SubscriptionKind, Vec<u8>)>,
}

impl QueuedSubscriptions {
    /// Whether no subscribing step is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.expected.is_none()
    }

    /// Wraps the step of a command that subscribes or unsubscribes.
    pub(crate) fn wrap(&mut self, command: &Command, mut step: LocalStep) -> LocalStep {
        if !classify(command.control).1 {
            return step;
        }
        let expected = self.expected.get_or_insert_default().clone();
        Box::new(move |reply| {
            let _alive = &expected;
            step(reply);
        })
    }

    /// Records how a command that subscribes or unsubscribes changes the number of receivers.
    pub(crate) fn count(&mut self, connection: &Connection, command: &Command, names: &[&[u8]]) {
        let (kind, subscribes) = classify(command.control);
        if !subscribes {
            self.counted.retain(|(of, name)| *of != kind || !names.is_empty() && !names.contains(&&name[..]));
            return;
        }
        let existing = connection.subscriptions.borrow();
        let is_new = |name: &&&[u8]| {
            Channels::is_loggable(name) && Channels::validate(kind, name).is_ok() && !existing.has(kind, name)
        };
        for name in names.iter().take(LOGGED_NAMES_MAX).filter(is_new) {
            let subscription = (kind, name.to_vec());
            if self.counted.len() < LOGGED_NAMES_MAX && !self.counted.contains(&subscription) {
                self.counted.push(subscription);
            }
        }
    }

    /// Records that a replicated command was queued.
    pub(crate) fn note_replicated(&mut self) {
        self.is_followed = !self.is_empty();
    }

    /// At EXEC: makes the replicas collect what the transaction publishes.
    pub(crate) fn expect(&self, channels: &Rc<Channels>) {
        if let Some(expected) = self.expected.as_ref().filter(|_| self.is_followed) {
            expected.get_or_init(|| ExpectedSubscriber::new(channels.clone()));
        }
    }

    /// Adds the new subscriptions to the result of [`Channels::counts_for_log`]. Apply sums the counts of a
    /// repeated name.
    pub(crate) fn add_to(&self, listeners: &mut Vec<[Vec<u8>; 3]>) {
        for (kind, name) in &self.counted {
            let letter = match kind {
                SubscriptionKind::Channel => b"c",
                SubscriptionKind::Pattern => b"p",
                SubscriptionKind::Shard => b"s",
            };
            listeners.push([letter.to_vec(), name.clone(), b"1".to_vec()]);
        }
    }
}
