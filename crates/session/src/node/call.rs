//! Commands that the node submits to its own replicas, for itself or on behalf of a client.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use quorate_env::{Budget, Charge, MemoryUse};
use quorate_keyspace::acl::NODE_USER;
use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::{
    BlockedId, CommandError, Meter, REFUSABLE_BYTES, Reply, ReplyKind, ReplyMemory, Reservation,
    UnblockReason,
};
use quorate_replica::{Client, Replica, ReplyFormat, TraceParent, Transaction};
use quorate_resp::Protocol;
use tokio::sync::Notify;

use super::Node;
use crate::connection::{Connection, LARGE_BYTES, OUTPUT_BYTES_MAX};

/// An internal command in flight.
pub(crate) struct Call {
    /// The client whose ACL permissions apply; `None` for the node itself.
    client: Option<Rc<Connection>>,
    /// The ACL user if there is no client.
    user: Cell<u64>,
    answer: RefCell<Vec<u8>>,
    charge: RefCell<Charge>,
    index: Cell<u64>,
    done: Notify,
}

/// A successful reply.
pub(crate) struct CallReply {
    /// The encoded reply, in the client's protocol, or in RESP2 if there is no client.
    pub(crate) bytes: Vec<u8>,
    /// The log index of the state that it reflects.
    pub(crate) index: u64,
    /// Keeps the bytes charged to the node's memory budget.
    _call: Rc<Call>,
}

impl Call {
    /// Starts a linearizable read.
    pub(crate) fn read(replica: &Replica, db: usize, args: &[&[u8]]) -> Rc<Self> {
        let call = Self::new(replica.memory(), None);
        let client: Rc<dyn Client> = call.clone();
        replica.read(&client, db, args);
        call
    }

    /// Starts a linearizable read on behalf of a client. The caller forwards the reply.
    pub(crate) fn read_for(client: &Rc<Connection>, replica: &Replica, args: &[&[u8]]) -> Rc<Self> {
        let call = Self::new(replica.memory(), Some(client.clone()));
        let caller: Rc<dyn Client> = call.clone();
        replica.read(&caller, client.db.get(), args);
        call
    }

    /// Starts a write.
    pub(crate) fn write(replica: &Replica, db: usize, args: &[&[u8]]) -> Rc<Self> {
        let call = Self::new(replica.memory(), None);
        let client: Rc<dyn Client> = call.clone();
        replica.write(&client, db, args);
        call
    }

    /// Starts a write on behalf of a client. The caller forwards the reply.
    pub(crate) async fn write_for(client: &Rc<Connection>, replica: &Replica, args: &[&[u8]]) -> Rc<Self> {
        let call = Self::new(replica.memory(), Some(client.clone()));
        let caller: Rc<dyn Client> = call.clone();
        match args.iter().map(|arg| arg.len()).sum() {
            LARGE_BYTES.. => replica.write_large(&caller, client.db.get(), args).await,
            _ => replica.write(&caller, client.db.get(), args),
        }
        call
    }

    /// Starts a write to all logs on behalf of a client. The caller forwards the reply.
    pub(crate) async fn write_everywhere(node: &Node, client: &Rc<Connection>, args: &[&[u8]]) -> Rc<Self> {
        if !node.shards.is_multi_shard() {
            return Self::write_for(client, &node.replica, args).await;
        }
        let (call, mut batch) = (Self::new(node.replica.memory(), Some(client.clone())), BatchBuilder::new());
        batch.command_by(client.user(), client.db.get(), args);
        quorate_txn::execute_batch(node.gateway.clone(), call.clone(), batch, false);
        call
    }

    /// Starts a write to all logs with the permissions of a user. The statistics do not count it.
    pub(crate) fn write_everywhere_by(node: &Node, user: u64, db: usize, args: &[&[u8]]) -> Rc<Self> {
        let call = Self::new(node.replica.memory(), None);
        call.user.set(user);
        if node.shards.is_multi_shard() {
            let mut batch = BatchBuilder::new();
            batch.command_by(user, db, args);
            quorate_txn::execute_batch(node.gateway.clone(), call.clone(), batch, false);
        } else {
            node.replica.write(&(call.clone() as Rc<dyn Client>), db, args);
        }
        call
    }

    /// Starts a transaction.
    pub(crate) fn transaction(replica: &Replica, transaction: Transaction) -> Rc<Self> {
        Self::transaction_by(replica, NODE_USER, transaction)
    }

    /// Starts a transaction with the permissions of a user.
    pub(crate) fn transaction_by(replica: &Replica, user: u64, transaction: Transaction) -> Rc<Self> {
        let call = Self::new(replica.memory(), None);
        call.user.set(user);
        let client: Rc<dyn Client> = call.clone();
        replica.transaction(&client, transaction);
        call
    }

    pub(crate) fn new(memory: &Budget, client: Option<Rc<Connection>>) -> Rc<Self> {
        Rc::new(Self {
            client,
            user: Cell::new(NODE_USER),
            answer: RefCell::default(),
            charge: RefCell::new(memory.charge(MemoryUse::Replies)),
            index: Cell::new(0),
            done: Notify::new(),
        })
    }

    /// Waits for the reply. Must be called only once.
    ///
    /// # Errors
    /// The command's error reply.
    pub(crate) async fn answer(self: Rc<Self>) -> Result<CallReply, CommandError> {
        self.done.notified().await;
        let bytes = self.answer.take();
        match bytes.strip_prefix(b"-") {
            Some(text) => Err(CommandError::new(String::from_utf8_lossy(text).trim_end().to_owned())),
            None => Ok(CallReply { bytes, index: self.index.get(), _call: self }),
        }
    }
}

impl ReplyMemory for Call {
    fn reserve(&self, bytes: usize, kind: ReplyKind) -> Reservation {
        if bytes > OUTPUT_BYTES_MAX {
            Reservation::OverLimit
        } else if kind == ReplyKind::Read && self.client.is_some() && !self.charge.borrow_mut().try_set(bytes)
        {
            Reservation::Overloaded
        } else {
            Reservation::Granted
        }
    }

    fn fits_host(&self, bytes: usize, capacity: usize) -> bool {
        // The node's own calls have no client that could ask for less.
        self.client.is_none() || self.charge.borrow().fits_host(bytes, capacity)
    }
}

impl Client for Call {
    fn id(&self) -> u64 {
        self.client.as_ref().map_or(0, |client| client.id)
    }

    fn trace(&self) -> Option<TraceParent> {
        self.client.as_ref().and_then(|client| client.trace())
    }

    fn reply_format(&self) -> Option<ReplyFormat> {
        self.client.as_ref().map_or(Some(ReplyFormat::PLAIN), |client| client.reply_format())
    }

    fn touches(&self) -> bool {
        self.client.as_ref().is_none_or(|client| client.touches())
    }

    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let mut answer = self.answer.borrow_mut();
        let protocol = self.client.as_ref().map_or(Protocol::Resp2, |client| client.protocol.get());
        let meter = self.client.as_deref().map(|client| client as &dyn Meter);
        Reply::produce(&mut answer, (protocol, false), meter, self, run);
    }

    fn write_deferred(&self, out: &mut Vec<u8>, run: &mut dyn FnMut(&mut Reply<'_>)) {
        match &self.client {
            Some(client) => client.write_deferred(out, run),
            None => run(&mut Reply::new(out, Protocol::Resp2)),
        }
    }

    fn done(&self, index: u64) {
        self.index.set(index);
        self.done.notify_one();
    }

    fn accept_reply(&self) -> Option<usize> {
        let mut answer = self.answer.borrow_mut();
        let length = answer.len();
        let admitted = length <= REFUSABLE_BYTES || self.charge.borrow_mut().try_set(length);
        if !admitted {
            *answer = Vec::new();
        }
        admitted.then_some(length)
    }

    fn postpone(&self) {}

    fn user(&self) -> u64 {
        // The node's own commands skip the ACL: the client command that caused them has already been checked.
        self.client.as_ref().map_or(self.user.get(), |client| client.user())
    }

    fn on_block(&self, _waiter: BlockedId, _has_timeout: bool) -> Option<UnblockReason> {
        None
    }
}
