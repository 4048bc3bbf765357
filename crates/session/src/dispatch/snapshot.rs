//! Dispatch on a connection that has an open snapshot.

use std::rc::Rc;

use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::command::{Command, Flags, Handler, Props};
use quorate_keyspace::{CommandError, keys_of};
use quorate_replica::Transaction;

use super::{Dispatch, State};
use crate::connection::replies::is_quick;
use crate::connection::snapshot::{Snapshot, is_read};

/// The error for a command that would change data, or read the current keys. A transaction may contain only
/// reads, because it is not written to the log.
pub(super) fn refusal(command: &Command, args: &[&[u8]], in_multi: bool) -> Option<CommandError> {
    let is_allowed = match command.handler {
        _ if is_read(command, args) => true,
        _ if command.has(Props::NOT_IN_SNAPSHOT) || command.search.is_some() => false,
        Handler::Connection(_) if in_multi => true,
        _ if in_multi => command.has(Props::NOT_QUEUED),
        // Client libraries load a script when EVALSHA_RO fails.
        _ if command.has(Props::IN_SNAPSHOT) => true,
        _ => {
            !command.flags.contains(Flags::WRITE)
                && !matches!(command.handler, Handler::Write(_))
                && keys_of(args).next().is_none()
        }
    };
    let name = command.name;
    (!is_allowed).then(|| {
        CommandError::new(format!("ERR '{name}' is not allowed in a snapshot: QUORATE SNAPSHOT END ends it"))
    })
}

impl State {
    pub(super) fn read_snapshot(
        &self,
        snapshot: Rc<Snapshot>,
        command: &Command,
        args: &[&[u8]],
    ) -> Dispatch {
        let (c, replica) = (self.connection.clone(), self.node.replica.clone());
        if !c.in_flight.is_empty() {
            return Dispatch::WhenIdle;
        }
        let mut batch = BatchBuilder::new();
        batch.command_by(c.auth.user.get(), c.db.get(), args);
        let (payload, seed) = (batch.finish_alone(), replica.seed());
        if is_quick(command, args) && snapshot.try_short_read(&c, &payload, seed) {
            return Dispatch::Done;
        }
        Dispatch::Async(Box::pin(async move {
            replica.with_keyspace_on_executor(move |_| snapshot.read(&c, &payload, Vec::new(), seed)).await;
        }))
    }

    pub(super) fn exec_in_snapshot(&self, snapshot: Rc<Snapshot>, transaction: Transaction) -> Dispatch {
        let (c, replica) = (self.connection.clone(), self.node.replica.clone());
        Dispatch::Async(Box::pin(async move {
            let ((payload, locals), seed) =
                (transaction.into_payload(c.auth.user.get()).await, replica.seed());
            replica.with_keyspace_on_executor(move |_| snapshot.read(&c, &payload, locals, seed)).await;
        }))
    }
}
