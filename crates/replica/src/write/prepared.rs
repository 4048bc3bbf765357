//! The clients of this node whose pipelined commands are prepared under a shared lock. Any node's entry may
//! run those commands.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use quorate_keyspace::{Reply, TxnId};

use crate::client::Client;

/// The clients of a transaction in command order, each with the number of replies that it still expects.
pub type WaitingClients = VecDeque<(Rc<dyn Client>, usize)>;

/// The commands and the clients of each transaction.
#[derive(Default)]
pub(crate) struct PreparedClients(pub(crate) BTreeMap<TxnId, (Bytes, WaitingClients)>);

impl PreparedClients {
    /// Calls `run` with the reply buffer of a transaction's next command.
    pub(crate) fn reply(&mut self, tid: TxnId, index: u64, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let Some((_, clients)) = self.0.get_mut(&tid) else { return run(&mut Reply::discard()) };
        let Some((client, expected)) = clients.front_mut() else { return run(&mut Reply::discard()) };
        client.write_reply(index, run);
        *expected -= 1;
        clients.pop_front_if(|(_, expected)| *expected == 0);
    }
}
