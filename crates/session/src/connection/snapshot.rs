//! The snapshot that a connection has opened with QUORATE SNAPSHOT, and the execution of reads in it.

use std::cell::RefCell;

use quorate_keyspace::batch::only_element;
use quorate_keyspace::command::{Command, Flags, Handler};
use quorate_keyspace::{CommandError, Host, ReadView, Reply, Workspace};
use quorate_replica::{Client as _, LocalStep, Replica};

use super::Connection;

/// Whether a command can read a snapshot.
pub(crate) fn is_read(command: &Command, args: &[&[u8]]) -> bool {
    command.flags.contains(Flags::READONLY)
        && !command.may_block(args)
        && !matches!(command.handler, Handler::Session | Handler::Container)
}

/// An open snapshot.
pub(crate) struct Snapshot {
    /// The logs that the cluster had when it opened, and the view of each.
    logs: Vec<Replica>,
    views: Vec<ReadView>,
    workspace: RefCell<Workspace>,
}

impl Snapshot {
    pub(crate) fn new(logs: &[Replica], views: Vec<ReadView>) -> Self {
        Self { logs: logs.to_vec(), views, workspace: RefCell::default() }
    }

    /// Executes the command or transaction in `payload`, and replies. The connection has no command in
    /// flight.
    pub(crate) fn read(&self, connection: &Connection, payload: &[u8], locals: Vec<LocalStep>, seed: u64) {
        connection.stats.restart_timer();
        connection.begin_exclusive();
        if let Err(error) = self.execute(payload, seed, &mut ToConnection { connection, locals }) {
            connection.output.discard_reply();
            connection.write(&mut |reply| reply.error(&error));
        }
        connection.done(connection.position.written.get());
    }

    /// Like [`Self::read`], for a quick command outside the executor. Returns false, without a reply, if that
    /// is not short.
    pub(crate) fn try_short_read(&self, connection: &Connection, payload: &[u8], seed: u64) -> bool {
        connection.try_short_reply(&mut |reply| {
            let mark = reply.mark();
            if let Err(error) = self.execute(payload, seed, reply.unhashed()) {
                reply.rollback(mark);
                reply.error(&error);
            }
        })
    }

    fn execute(&self, payload: &[u8], seed: u64, host: &mut dyn Host) -> Result<(), CommandError> {
        Replica::with_keyspaces(&self.logs, |keyspaces| {
            let views = Vec::from_iter(keyspaces.iter().copied().zip(&self.views));
            self.workspace.borrow_mut().read_in_view(&views, &only_element(payload), seed, host)
        })
    }
}

/// Writes the replies of a workspace to a connection.
pub(crate) struct ToConnection<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) locals: Vec<LocalStep>,
}

impl Host for ToConnection<'_> {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.connection.write(&mut |reply| run(reply.unhashed()));
    }

    fn local(&mut self, _: usize, number: u64) {
        if let Some(local) = self.locals.get_mut(number as usize) {
            self.connection.write(local);
        }
    }
}
