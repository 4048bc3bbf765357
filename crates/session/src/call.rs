//! Commands that the node gives its own replica on behalf of a client.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use quorate_env::{Budget, Charge, Part};
use quorate_keyspace::acl::NODE_USER;
use quorate_keyspace::{CommandError, Meter, Release, Reply, WaiterId};
use quorate_replica::{Client, Manner, Replica, TraceParent, Transaction};
use quorate_resp::Protocol;
use tokio::sync::Notify;

use crate::connection::{Connection, REFUSABLE_BYTES, REPLY_TOO_LARGE};
use crate::dispatch::LARGE_BYTES;

/// A command under way.
pub(crate) struct Call {
    /// Whose command it is, with that user's rights; `None`: the node's own.
    client: Option<Rc<Connection>>,
    answer: RefCell<Vec<u8>>,
    charge: RefCell<Charge>,
    index: Cell<u64>,
    done: Notify,
}

/// An answer that is no error.
pub(crate) struct Answer {
    /// As sent, in RESP2, or as the client has it whose command it is.
    pub(crate) bytes: Vec<u8>,
    /// The entry that it holds at.
    pub(crate) index: u64,
    /// What counts the bytes in the node's budget.
    _call: Rc<Call>,
}

impl Call {
    /// Begins a linearizable read.
    pub(crate) fn read(replica: &Replica, db: usize, args: &[&[u8]]) -> Rc<Self> {
        let call = Self::new(replica.memory(), None);
        let client: Rc<dyn Client> = call.clone();
        replica.read(&client, db, args);
        call
    }

    /// The same for a client, who gets the answer later.
    pub(crate) fn read_for(client: &Rc<Connection>, replica: &Replica, args: &[&[u8]]) -> Rc<Self> {
        let call = Self::new(replica.memory(), Some(client.clone()));
        let caller: Rc<dyn Client> = call.clone();
        replica.read(&caller, client.db.get(), args);
        call
    }

    /// Begins a write.
    pub(crate) fn write(replica: &Replica, db: usize, args: &[&[u8]]) -> Rc<Self> {
        let call = Self::new(replica.memory(), None);
        let client: Rc<dyn Client> = call.clone();
        replica.write(&client, db, args);
        call
    }

    /// The same for a client, who gets the answer later.
    pub(crate) async fn write_for(client: &Rc<Connection>, replica: &Replica, args: &[&[u8]]) -> Rc<Self> {
        let call = Self::new(replica.memory(), Some(client.clone()));
        let caller: Rc<dyn Client> = call.clone();
        match args.iter().map(|arg| arg.len()).sum() {
            LARGE_BYTES.. => replica.write_large(&caller, client.db.get(), args).await,
            _ => replica.write(&caller, client.db.get(), args),
        }
        call
    }

    /// Begins a transaction.
    pub(crate) fn transaction(replica: &Replica, transaction: Transaction) -> Rc<Self> {
        let call = Self::new(replica.memory(), None);
        let client: Rc<dyn Client> = call.clone();
        replica.transaction(&client, transaction);
        call
    }

    pub(crate) fn new(memory: &Budget, client: Option<Rc<Connection>>) -> Rc<Self> {
        Rc::new(Self {
            client,
            answer: RefCell::default(),
            charge: RefCell::new(memory.charge(Part::Replies)),
            index: Cell::new(0),
            done: Notify::new(),
        })
    }

    /// Waits for the answer, once.
    ///
    /// # Errors
    /// What the command was answered with.
    pub(crate) async fn answer(self: Rc<Self>) -> Result<Answer, CommandError> {
        self.done.notified().await;
        let bytes = self.answer.take();
        match bytes.strip_prefix(b"-") {
            Some(text) => Err(CommandError::new(String::from_utf8_lossy(text).trim_end().to_owned())),
            None => Ok(Answer { bytes, index: self.index.get(), _call: self }),
        }
    }
}

impl Client for Call {
    fn id(&self) -> u64 {
        self.client.as_ref().map_or(0, |client| client.id)
    }

    fn trace(&self) -> Option<TraceParent> {
        self.client.as_ref().and_then(|client| client.trace())
    }

    fn manner(&self) -> Option<Manner> {
        self.client.as_ref().map_or(Some(Manner::PLAIN), |client| client.manner())
    }

    fn touches(&self) -> bool {
        self.client.as_ref().is_none_or(|client| client.touches())
    }

    fn write(&self, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let mut answer = self.answer.borrow_mut();
        let protocol = self.client.as_ref().map_or(Protocol::Resp2, |client| client.protocol.get());
        let meter = self.client.as_deref().map(|client| client as &dyn Meter);
        let mut reply = Reply::new(&mut answer, protocol).metered(meter);
        run(&mut reply);
        if reply.is_over() {
            *answer = Vec::new();
            Reply::new(&mut answer, protocol).error(&REPLY_TOO_LARGE);
        }
    }

    fn draft(&self, out: &mut Vec<u8>, run: &mut dyn FnMut(&mut Reply<'_>)) {
        match &self.client {
            Some(client) => client.draft(out, run),
            None => run(&mut Reply::new(out, Protocol::Resp2)),
        }
    }

    fn done(&self, index: u64) {
        self.index.set(index);
        self.done.notify_one();
    }

    fn accept(&self) -> Option<usize> {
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
        // What the node asks on its own, its client was allowed to ask for, whatever it consists of.
        self.client.as_ref().map_or(NODE_USER, |client| client.user())
    }

    fn waits(&self, _waiter: WaiterId, _has_timeout: bool) -> Option<Release> {
        None
    }
}
