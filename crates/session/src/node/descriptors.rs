//! Counts the connections that the node opens for its clients: to the home region of a key, or for MIGRATE.
//!
//! They share the limit on open files with the clients, because the node stops if its log cannot open a file.

use std::cell::Cell;
use std::io;
use std::rc::Rc;

use super::Node;

/// This many come from the node's own reserve, so that they work while the clients use all others.
const RESERVED: usize = 64;

/// The number of outgoing connections.
#[derive(Default)]
pub(crate) struct Outgoing(Rc<Cell<usize>>);

impl Outgoing {
    /// The descriptors that clients cannot have.
    pub(super) fn beyond_reserve(&self) -> usize {
        self.0.get().saturating_sub(RESERVED)
    }
}

/// The permission to have some connections open. Dropping it returns them.
pub(crate) struct Descriptors {
    all: Rc<Cell<usize>>,
    count: usize,
}

impl Drop for Descriptors {
    fn drop(&mut self) {
        self.all.update(|all| all - self.count);
    }
}

impl Node {
    /// Reserves descriptors for `count` outgoing connections, unless the limit on open files has no room.
    pub(crate) fn take_descriptors(&self, count: usize) -> io::Result<Descriptors> {
        let all = self.outgoing.0.clone();
        let beyond_reserve = (all.get() + count).saturating_sub(RESERVED);
        if beyond_reserve > self.process.clients_max.saturating_sub(self.connected()) {
            return Err(io::Error::other("this node has too many open connections: raise its ulimit -n"));
        }
        all.update(|all| all + count);
        Ok(Descriptors { all, count })
    }
}
