//! The snapshot that a connection has opened with QUORATE SNAPSHOT, and the execution of reads in it.

use std::cell::RefCell;

use quorate_keyspace::batch::only_element;
use quorate_keyspace::command::{Command, Flags, Handler};
use quorate_keyspace::{Host, ReadView, Reply, Workspace};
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

    /// Executes the command or transaction in `payload`, and replies. The connection has no command in flight.
    pub(crate) fn read(&self, connection: &Connection, payload: &[u8], locals: Vec<LocalStep>, seed: u64) {
        let locals = RefCell::new(locals);
        let new_host = || {
            connection.stats.restart_timer();
            BufferedReply { connection, locals: &locals, bytes: Vec::new() }
        };
        connection.begin_exclusive();
        let mut workspace = self.workspace.borrow_mut();
        let result = Replica::with_keyspaces(&self.logs, |keyspaces| {
            let views = Vec::from_iter(keyspaces.iter().copied().zip(&self.views));
            workspace.read_in_view(&views, &only_element(payload), seed, new_host)
        });
        connection.write_reply(connection.written.get(), &mut |reply| match &result {
            Ok(buffered) => reply.raw(&buffered.bytes),
            Err(error) => reply.error(error),
        });
    }
}

/// Collects the reply of one run, which is discarded if the run lacks keys.
struct BufferedReply<'a> {
    connection: &'a Connection,
    locals: &'a RefCell<Vec<LocalStep>>,
    bytes: Vec<u8>,
}

impl Host for BufferedReply<'_> {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.connection.write_deferred(&mut self.bytes, run);
    }

    fn local(&mut self, _: usize, number: u64) {
        if let Some(local) = self.locals.borrow_mut().get_mut(number as usize) {
            self.connection.write_deferred(&mut self.bytes, local);
        }
    }
}
