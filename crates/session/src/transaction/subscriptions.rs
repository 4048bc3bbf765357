//! Subscriptions that a transaction makes. Its later commands must reach them and count them.

use std::cell::OnceCell;
use std::rc::Rc;

use quorate_keyspace::command::Command;
use quorate_replica::Local;

use crate::channels::{Channels, ExpectedSubscriber, Kind, TOLD_MAX};
use crate::commands::pubsub::meaning;
use crate::connection::Connection;

/// The SUBSCRIBE, PSUBSCRIBE and SSUBSCRIBE commands that are queued since MULTI.
#[derive(Default)]
pub(crate) struct QueuedSubscriptions {
    /// Shared with each subscribing step, so that it lives until the transaction is applied or abandoned.
    expected: Option<Rc<OnceCell<ExpectedSubscriber>>>,
    /// Whether a replicated command follows a subscribing step.
    is_followed: bool,
    /// New subscriptions that precede the first command that may publish; at most [`TOLD_MAX`].
    counted: Vec<(Kind, Vec<u8>)>,
}

impl QueuedSubscriptions {
    /// Whether no subscribing step is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.expected.is_none()
    }

    /// Wraps the step of a command that subscribes or unsubscribes.
    pub(crate) fn wrap(&mut self, command: &Command, mut step: Local) -> Local {
        if !meaning(command.name).1 {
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
        let (kind, subscribes) = meaning(command.name);
        if !subscribes {
            self.counted.retain(|(of, name)| *of != kind || !names.is_empty() && !names.contains(&&name[..]));
            return;
        }
        let existing = connection.subscriptions.borrow();
        let is_new = |name: &&&[u8]| {
            Channels::may_be_told(name) && Channels::judge(kind, name).is_ok() && !existing.has(kind, name)
        };
        for name in names.iter().take(TOLD_MAX).filter(is_new) {
            let subscription = (kind, name.to_vec());
            if self.counted.len() < TOLD_MAX && !self.counted.contains(&subscription) {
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

    /// Adds the new subscriptions to the result of [`Channels::for_log`]. Apply sums the counts of a repeated name.
    pub(crate) fn add_to(&self, listeners: &mut Vec<[Vec<u8>; 3]>) {
        for (kind, name) in &self.counted {
            let letter = match kind {
                Kind::Channel => b"c",
                Kind::Pattern => b"p",
                Kind::Shard => b"s",
            };
            listeners.push([letter.to_vec(), name.clone(), b"1".to_vec()]);
        }
    }
}
