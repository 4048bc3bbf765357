//! A node-wide memory quota for the state that clients register: subscriptions, watched keys and tracking
//! prefixes.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

use quorate_keyspace::CommandError;
use tokio::sync::Notify;

use super::tracking::Connections;
use crate::connection::Connection;

/// The quota, for all clients together.
const BYTES_MAX: usize = 256 << 20;

const TOO_MUCH: CommandError = CommandError::fixed(
    "ERR what clients of this node listen to and watch takes 256 MB, and no other client has more of it: \
     nothing further is taken",
);

/// Frees part of a discarded structure, and returns whether more remains.
type Discarded = Box<dyn FnMut() -> bool>;

/// The quota's usage, and the structures that wait to be freed.
pub(crate) struct Quota {
    bytes: Cell<usize>,
    /// The number of clients disconnected to free quota.
    evicted: Cell<u64>,
    connections: Rc<Connections>,
    /// The structures that [`Self::run_cleanup`] will free.
    discarded: RefCell<Vec<Discarded>>,
    discarding: Notify,
}

impl Quota {
    /// Creates the quota for the clients of a node.
    pub(crate) fn new(connections: Rc<Connections>) -> Self {
        Self {
            bytes: Cell::new(0),
            evicted: Cell::new(0),
            connections,
            discarded: RefCell::default(),
            discarding: Notify::new(),
        }
    }

    /// The number of clients disconnected to free quota.
    pub(crate) fn evicted(&self) -> u64 {
        self.evicted.get()
    }

    /// Charges `bytes` to a client. If the quota is exhausted, the client that uses the most is disconnected,
    /// so that one client cannot starve the others.
    ///
    /// # Errors
    /// If that client would be `c` itself.
    pub(crate) fn charge(&self, c: &Connection, bytes: usize) -> Result<(), CommandError> {
        while self.bytes.get() + bytes > BYTES_MAX {
            let own = c.memory.quota.get() + bytes;
            let largest = self.largest().filter(|other| other.id != c.id && other.memory.quota.get() > own);
            let Some(largest) = largest else { return Err(TOO_MUCH) };
            let bytes = largest.memory.quota.get();
            tracing::info!(
                client = largest.id,
                bytes,
                "disconnecting a client: its subscriptions, watched keys and tracking prefixes use too much \
                 memory"
            );
            self.release_all(&largest);
            largest.close();
            self.evicted.set(self.evicted.get() + 1);
        }
        self.bytes.set(self.bytes.get() + bytes);
        c.memory.quota.set(c.memory.quota.get() + bytes);
        Ok(())
    }

    /// Releases part of a client's charge. An evicted client's charge is already 0 while its state is still
    /// being freed.
    pub(crate) fn release(&self, c: &Connection, bytes: usize) {
        let bytes = bytes.min(c.memory.quota.get());
        self.bytes.set(self.bytes.get() - bytes);
        c.memory.quota.set(c.memory.quota.get() - bytes);
    }

    /// Releases the whole charge of a client that is closed or closing.
    pub(crate) fn release_all(&self, c: &Connection) {
        self.release(c, c.memory.quota.get());
    }

    /// Frees a large structure in the background, by calling `drop_some` until it returns false.
    pub(crate) fn discard(&self, drop_some: impl FnMut() -> bool + 'static) {
        self.discarded.borrow_mut().push(Box::new(drop_some));
        self.discarding.notify_one();
    }

    /// Background task: frees discarded structures in short steps.
    pub(crate) async fn run_cleanup(&self) {
        loop {
            let discarded = self.discarded.borrow_mut().pop();
            let Some(mut drop_some) = discarded else {
                self.discarding.notified().await;
                continue;
            };
            while drop_some() {
                tokio::task::yield_now().await;
            }
        }
    }

    fn largest(&self) -> Option<Rc<Connection>> {
        let connections = self.connections.borrow();
        connections.values().filter_map(Weak::upgrade).max_by_key(|c| c.memory.quota.get())
    }
}

/// A charge against the quota that is released on drop.
pub(crate) struct QuotaCharge {
    quota: Rc<Quota>,
    connection: Weak<Connection>,
    bytes: usize,
}

impl QuotaCharge {
    /// An empty charge.
    pub(crate) fn new(quota: &Rc<Quota>, of: &Rc<Connection>) -> Self {
        Self { quota: quota.clone(), connection: Rc::downgrade(of), bytes: 0 }
    }

    /// Increases the charge.
    ///
    /// # Errors
    /// See [`Quota::charge`].
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), CommandError> {
        let Some(c) = self.connection.upgrade() else { return Ok(()) };
        self.quota.charge(&c, bytes)?;
        self.bytes += bytes;
        Ok(())
    }

    /// See [`Quota::discard`].
    pub(crate) fn discard(&self, drop_some: impl FnMut() -> bool + 'static) {
        self.quota.discard(drop_some);
    }
}

impl Drop for QuotaCharge {
    fn drop(&mut self) {
        if let Some(c) = self.connection.upgrade() {
            self.quota.release(&c, self.bytes);
        }
    }
}
