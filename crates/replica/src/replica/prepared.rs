//! The interface for pipelines under shared locks: who gets the replies when prepared commands run.

use bytes::Bytes;
use quorate_keyspace::{Keyspace, TxnId};

use super::Replica;
use crate::write::failure::Failure;
use crate::write::prepared::WaitingClients;

impl Replica {
    /// Registers the clients that get the replies when a transaction's prepared `commands` run.
    pub fn await_prepared(&self, tid: TxnId, commands: Bytes, clients: WaitingClients) {
        self.shared.inner.borrow_mut().outbox.prepared.insert(tid, commands, clients);
    }

    /// Forgets the clients of a prepared transaction, and writes no reply.
    pub fn forget_prepared(&self, tid: TxnId) {
        self.shared.inner.borrow_mut().outbox.prepared.remove(tid);
    }

    /// Forgets the clients of a prepared transaction, and replies `UNKNOWN` to each command without a reply.
    pub fn fail_prepared(&self, tid: TxnId) {
        let waiting = self.shared.inner.borrow_mut().outbox.prepared.remove(tid);
        let index = self.with_keyspace(Keyspace::index);
        for (client, expected) in waiting {
            for _ in 0..expected {
                client.write_reply(index, &mut |reply| reply.error(&Failure::Unknown.error()));
            }
        }
    }
}
