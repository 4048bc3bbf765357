//! The clients of this node whose pipelined commands are prepared under a shared lock. Any node's entry may
//! run those commands.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use quorate_keyspace::{Reply, TxnId};

use crate::client::Client;

/// The clients of a transaction in command order, each with the number of replies that it still expects.
pub type WaitingClients = VecDeque<(Rc<dyn Client>, usize)>;

/// A transaction whose prepared commands have not all run.
struct PreparedTransaction {
    commands: Bytes,
    clients: WaitingClients,
}

/// The commands and the clients of each transaction.
#[derive(Default)]
pub(crate) struct PreparedClients(BTreeMap<TxnId, PreparedTransaction>);

impl PreparedClients {
    /// Registers the clients that get the replies when a transaction's `commands` run.
    pub(crate) fn insert(&mut self, tid: TxnId, commands: Bytes, clients: WaitingClients) {
        self.0.insert(tid, PreparedTransaction { commands, clients });
    }

    /// Forgets a transaction, and returns its clients that still expect replies.
    pub(crate) fn remove(&mut self, tid: TxnId) -> WaitingClients {
        self.0.remove(&tid).map(|prepared| prepared.clients).unwrap_or_default()
    }

    /// The commands of each transaction.
    pub(crate) fn commands(&self) -> BTreeMap<TxnId, Bytes> {
        self.0.iter().map(|(tid, prepared)| (*tid, prepared.commands.clone())).collect()
    }

    /// Calls `run` with the reply buffer of a transaction's next command.
    pub(crate) fn reply(&mut self, tid: TxnId, index: u64, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let Some(PreparedTransaction { clients, .. }) = self.0.get_mut(&tid) else {
            return run(&mut Reply::discard());
        };
        let Some((client, expected)) = clients.front_mut() else { return run(&mut Reply::discard()) };

        client.write_reply(index, run);
        *expected -= 1;
        clients.pop_front_if(|(_, expected)| *expected == 0);
    }
}
