//! The outbox: tracks the writes of this node's clients from the open batch to the reply.
//!
//! Commands that arrive while a batch is in flight collect in the next batch. Each batch carries its gateway
//! node, start count, epoch and sequence number. Apply executes a gateway's batches in exactly that order,
//! and each only once. So the gateway node can safely resend a batch whenever it is in doubt, to the same
//! leader or to the next (R15). It replies to its clients from its own apply, so no reply travels between
//! replicas.
//!
//! ```text
//! open ──▶ closed ──▶ in flight ──▶ applied
//!            │            └───────▶ failed: NOQUORUM or UNKNOWN
//!            └────────────────────▶ failed: NOQUORUM
//! ```
//!
//! A batch gets its sequence number when it is first sent, and never another one. The batches in flight
//! have consecutive numbers of the current epoch, so apply always executes the oldest one next.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use quorate_env::Instant;
use quorate_inject::{Bug, inject, is_injected};
use quorate_keyspace::batch::{self, BatchBuilder, Header};
use quorate_keyspace::{BlockedId, GatewayCursor, MemoryStamp};

use super::announcement::Announcement;
use super::blocked_clients::DiscardingClient;
use super::command_buffer::{self, CopyPacer};
use super::encoded_commands::EncodedCommands;
use super::failure::Failure;
use super::parked::{ParkedItem, ParkedPipeline, PipelinesByClient, put_again};
use super::prepared::PreparedClients;
use super::transaction::{LocalStep, Transaction};
use crate::client::{Client, OrderedCallback};

/// The maximum number of batches in flight.
pub(crate) const IN_FLIGHT_MAX: usize = 4;
/// While a batch is in flight, the next one is sent only if it has this many bytes. Each batch costs a
/// wake-up and an fsync on three nodes, so a few large batches beat many small ones.
const FOLLOW_BYTES_MIN: usize = 128 << 10;
/// The overhead charged per item, in addition to its bytes.
const ITEM_BYTES: usize = 64;
/// A new batch has room for as many items as the last one had, up to this many.
const RESERVED_ITEMS_MAX: usize = 1024;
/// A batch is closed when it reaches this size.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The maximum entry size: the log's limit, minus space for the header. A larger command is refused.
pub(crate) const ENTRY_BYTES_MAX: usize = quorate_log::PAYLOAD_BYTES_MAX - (1 << 20);
/// The delay before resending batches that the leader rejected.
const RESEND_DELAY: Duration = Duration::from_millis(20);

/// One position in a batch, with the client that waits for it.
pub(crate) enum Item {
    /// The next command of the entry.
    Write(Rc<dyn Client>, Vec<LocalStep>),
    /// A read that the gateway node executes at this position. It is not part of the entry.
    Read(Rc<dyn Client>),
    /// A callback that runs in order, for the client with this ID.
    Local(u64, OrderedCallback),
    /// A command of the entry that has blocked. Its client has moved to [`super::blocked_clients`].
    Blocked,
}

/// The commands of one entry, and the clients that wait for them.
pub(crate) struct Batch {
    entry: BatchBuilder,
    /// The encoded reads, in the order of `items`.
    pub(crate) reads: Vec<u8>,
    pub(crate) items: VecDeque<Item>,
    /// The batch is part of a cross-shard transaction, and must be fsynced (R35).
    synced: bool,
    /// When the first item arrived. The write timeout counts from here.
    since: Instant,
    /// For each client with a resubmitted command in the batch: when that command was first submitted.
    resent: BTreeMap<u64, Instant>,
    /// The announcements, by the number of the element that each applies to.
    pub(crate) announcements: BTreeMap<usize, Announcement>,
    /// The number of the element whose announcement is still in effect.
    announced: Option<usize>,
    /// This batch's share of [`Outbox::bytes`].
    charged: usize,
    /// The bytes as last sent, including the term.
    pub(crate) wire: Option<Bytes>,
    /// The sequence number, or 0 until the batch is first sent.
    seq: u64,
    /// The term that it was last sent for, or 0 if it must be sent or resent.
    sent_term: u64,
    sent_at: Instant,
    /// The last term whose log may contain the batch from an earlier send, or 0 if there is none.
    risk_term: u64,
}

impl Batch {
    /// Creates a batch with an expected size of `capacity` bytes.
    fn new(capacity: usize) -> Self {
        Self {
            entry: BatchBuilder::with_buffer(Vec::with_capacity(capacity)),
            reads: Vec::new(),
            items: VecDeque::new(),
            synced: false,
            since: Instant::now(),
            resent: BTreeMap::new(),
            announcements: BTreeMap::new(),
            announced: None,
            charged: 0,
            wire: None,
            seq: 0,
            sent_term: 0,
            sent_at: Instant::now(),
            risk_term: 0,
        }
    }

    /// Encodes the batch with `header`. The bytes are kept, without a copy, for resending.
    fn send(&mut self, mut header: Header) -> Bytes {
        header.gateway_seq = self.seq;
        header.synced = self.synced;
        let bytes: Bytes = match &self.wire {
            Some(sent) if batch::parse_header(sent) == Ok(header) => sent.clone(),
            Some(sent) => {
                let mut bytes = sent.to_vec();
                batch::patch_header(&mut bytes, &header);
                bytes.into()
            }
            None => exact(std::mem::take(&mut self.entry).finish(&header)),
        };

        // An earlier send may still be in a log, so its term must not be forgotten.
        self.must_send();
        self.sent_term = header.term;
        self.sent_at = Instant::now();
        self.wire.insert(bytes).clone()
    }

    /// Marks the batch for resending. The earlier send may still have arrived.
    fn must_send(&mut self) {
        self.risk_term = self.risk_term.max(self.sent_term);
        self.sent_term = 0;
    }

    /// Whether this batch was last sent with the sequence number and for the term of `header`.
    fn was_last_sent_as(&self, header: &Header) -> bool {
        self.seq == header.gateway_seq && self.sent_term == header.term
    }

    /// The error for a batch in flight that timed out (R14). `applied_term` is the term of the last entry
    /// that this node has applied.
    fn failure(&self, applied_term: u64) -> Failure {
        inject!(DiscardedIsNotApplied => return Failure::NoQuorum);

        let last_risk_term = self.risk_term.max(self.sent_term);
        let was_always_refused = last_risk_term == 0;
        // Apply accepts a batch only in an entry of the term that it was sent for. After an entry of a later
        // term, this node has seen all committed entries of that term, and the batch was not among them.
        let is_fenced = applied_term > last_risk_term;
        if was_always_refused || is_fenced { Failure::NoQuorum } else { Failure::Unknown }
    }

    /// Moves the commands of a batch that was not applied to the pipelines of their clients.
    fn unpack_into(self, pipelines: &mut PipelinesByClient) {
        let payload = self.wire.unwrap_or_else(|| self.entry.finish_alone().into());
        let mut elements = batch::elements(&payload);
        let mut reads = &self.reads[..];
        let mut announcement = None;

        for item in self.items {
            match item {
                Item::Write(client, locals) => {
                    let element = elements.next().expect("each write has an element");
                    match Announcement::parse(&element) {
                        Some(found) => announcement = Some(found),
                        None => pipelines.announced_write(client, &element, locals, announcement.take()),
                    }
                }
                Item::Read(client) => {
                    let (db, args, rest) = command_buffer::take(reads);
                    pipelines.read(client, db, &args);
                    reads = rest;
                }
                Item::Local(client, callback) => pipelines.local(client, callback),
                Item::Blocked => unreachable!("nothing of it was applied"),
            }
        }
        debug_assert!(reads.is_empty(), "each encoded read has an item");
    }

    /// When the first command arrived, and when the batch was last sent.
    pub(crate) fn times(&self) -> (Instant, Instant) {
        (self.since, self.sent_at)
    }

    /// Since when a command of this client has been waiting. The wait of a command that `follows` another
    /// starts with this batch.
    pub(crate) fn waits_since(&self, client: u64, follows: bool) -> Instant {
        self.resent.get(&client).filter(|_| !follows).copied().unwrap_or(self.since)
    }

    /// The time since the first command arrived.
    pub(crate) fn age(&self) -> Duration {
        self.since.elapsed()
    }

    fn is_empty(&self) -> bool {
        self.items.is_empty()
    }
}

/// The values that the leader adds to a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Stamp {
    /// The leader's time.
    pub(crate) time_ms: u64,
    /// A fresh random seed.
    pub(crate) seed: u64,
    /// Whether the leader is out of memory.
    pub(crate) memory_short: bool,
    /// Whether there are fewer other voters than writes require.
    pub(crate) few_replicas: bool,
    /// Whether the log is in or just after an outage.
    pub(crate) in_outage: bool,
    /// The memory that the leader's host can spare.
    pub(crate) memory: MemoryStamp,
}

impl Stamp {
    /// Completes a gateway node's header with the leader's values.
    fn put_into(self, header: Header) -> Header {
        let Self { time_ms, seed, memory_short, few_replicas, in_outage, memory } = self;
        Header { time_ms, seed, memory_short, few_replicas, in_outage, memory, ..header }
    }
}

/// Trims excess capacity, because the bytes stay in the log's cache for a while, which counts only their
/// length.
fn exact(bytes: Vec<u8>) -> Bytes {
    let spare = bytes.capacity() - bytes.len();
    if spare > bytes.len() / 8 { Bytes::copy_from_slice(&bytes) } else { bytes.into_boxed_slice().into() }
}

/// The leader and term that batches are sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Target {
    pub(crate) term: u64,
    pub(crate) leader: Option<u64>,
}

/// Whether a command is a step of a cross-shard transaction or a slot migration, on which other shards rely.
fn drives_transaction(name: &[u8]) -> bool {
    matches!(
        name,
        b"\0hold"
            | b"\0join"
            | b"\0verdict"
            | b"\0part"
            | b"\0settled"
            | b"\0void"
            | b"\0divide"
            | b"\0close"
            | b"\0share"
            | b"\0order"
    )
}

/// Whether the batch of a command with this name must be fsynced in every durability mode (R35).
fn needs_fsync(name: &[u8]) -> bool {
    inject!(CommitRecordNotSynced => return false);
    // After `\0gap`, another log removes its only record of the missed changes.
    drives_transaction(name) || name == b"\0gap"
}

/// The approximate size of a command in a batch.
pub(crate) fn bytes_of(args: &[&[u8]]) -> usize {
    args.iter().map(|a| a.len() + 8).sum()
}

/// The pending writes of this node's clients in one shard.
pub(crate) struct Outbox {
    node: u64,
    /// How often this node's data directory has been started.
    start: u64,
    /// Raised whenever the numbering restarts. Apply skips the batches of an epoch once it has executed one
    /// of a later epoch.
    epoch: u32,
    /// The sequence number of the next batch that is sent for the first time.
    next_seq: u64,
    /// The batch that takes new commands.
    open: Batch,
    /// Closed batches that were not sent yet.
    closed: VecDeque<Batch>,
    /// The batches in flight, oldest first.
    in_flight: VecDeque<Batch>,
    /// An entry is needed even without writes, to advance the log's time (R2).
    tick: bool,
    /// The bytes charged to all batches, and to large commands that are still being copied.
    bytes: usize,
    bytes_max: usize,
    /// When the batches in flight are sent again. Until then, no batch is sent.
    resend_at: Option<Instant>,
    /// The client of the last command in the open batch, if its next command can be tied to that one.
    last: Option<u64>,
    /// The cluster has several shards.
    is_sharded: bool,
    /// The open batch is not closed, however large it gets.
    is_together: bool,
    pub(crate) prepared: PreparedClients,
}

impl Outbox {
    pub(crate) fn new(node: u64, start: u64, bytes_max: usize) -> Self {
        Self {
            node,
            start,
            epoch: 0,
            next_seq: 1,
            open: Batch::new(0),
            closed: VecDeque::new(),
            in_flight: VecDeque::new(),
            tick: false,
            bytes: 0,
            bytes_max,
            resend_at: None,
            last: None,
            is_sharded: false,
            is_together: false,
            prepared: PreparedClients::default(),
        }
    }

    /// Switches to sharded mode, in which a command that hits a lock parks the later commands of its
    /// connection too. Existing batches do not mark which commands belong together. A new epoch makes apply
    /// skip them, and their commands are batched again.
    pub(crate) fn set_sharded(&mut self) {
        if std::mem::replace(&mut self.is_sharded, true) {
            return;
        }

        self.close();
        let mut pipelines = PipelinesByClient::default();
        for old in self.in_flight.drain(..).chain(self.closed.drain(..)) {
            self.bytes -= old.charged;
            old.unpack_into(&mut pipelines);
        }

        self.begin_epoch(batch::SHARDED_EPOCH);
        for pipeline in pipelines.all {
            self.resubmit(pipeline);
        }
    }

    /// Restarts the numbering in another epoch.
    fn begin_epoch(&mut self, epoch: u32) {
        debug_assert!(self.in_flight.is_empty(), "a batch that was sent must not be resent in another epoch");
        debug_assert!(epoch > self.epoch, "apply skips the batches of an earlier epoch");
        self.epoch = epoch;
        self.next_seq = 1;
    }

    /// Sets whether the following commands must stay in one batch.
    pub(crate) fn keep_together(&mut self, together: bool) {
        self.is_together = together;
        self.close_if_full();
    }

    /// Whether the client's next command would directly follow its previous one, so that the two can be tied
    /// together.
    pub(crate) fn continues(&self, client: u64) -> bool {
        self.last == Some(client)
    }

    /// Whether the last item of the open batch belongs to this client.
    pub(crate) fn ends_with(&self, client: u64) -> bool {
        self.open.items.back().is_some_and(|item| match item {
            Item::Write(last, _) | Item::Read(last) => last.id() == client,
            Item::Local(last, _) => *last == client,
            Item::Blocked => false,
        })
    }

    /// Records that the element at offset `at` belongs to this client, and ties it to the client's previous
    /// command.
    fn note_client(&mut self, client: u64, at: usize) {
        if self.continues(client) {
            self.open.entry.follow(at);
        }
        self.last = (client != 0).then_some(client);
    }

    /// Resubmits parked commands. They are tied to each other, but not to the commands around them: a command
    /// that followed another client's would be parked with it. They were accepted before, so no limit
    /// applies.
    pub(crate) fn resubmit(&mut self, run: ParkedPipeline) {
        let ParkedPipeline { client, items, since, .. } = run;
        self.begin();
        if client.id() != 0 {
            self.open.resent.insert(client.id(), since);
        }

        let mut follows = false;
        for item in items {
            match item {
                ParkedItem::Write(payload, locals, announcement) => {
                    match announcement {
                        Some(announcement) => self.put_announcement(announcement),
                        None => self.end_announcement(),
                    }
                    put_again(&mut self.open.entry, &payload, follows);
                    follows = true;
                    self.charge(payload.len());
                    self.open.items.push_back(Item::Write(client.clone(), locals));
                }
                ParkedItem::Read(line) => {
                    self.open.reads.extend_from_slice(&line);
                    self.charge(line.len());
                    self.open.items.push_back(Item::Read(client.clone()));
                }
                ParkedItem::Local(f) => {
                    self.charge(0);
                    self.open.items.push_back(Item::Local(client.id(), f));
                }
            }
        }

        self.last = None;
        self.close_if_full();
    }

    /// Adds a command. Fails if the outbox is full or the command is too large.
    pub(crate) fn write(&mut self, client: Rc<dyn Client>, db: usize, args: &[&[u8]]) -> Result<(), Failure> {
        self.reserve(bytes_of(args))?;
        self.end_announcement();

        let at = self.open.entry.len();
        self.open.entry.command_by(client.user(), db, args);
        if self.is_sharded {
            self.note_client(client.id(), at);
        }
        let is_internal = args[0].first() == Some(&0);
        if is_internal {
            self.open.synced |= needs_fsync(args[0]);
        }

        self.open.items.push_back(Item::Write(client, Vec::new()));
        self.close_if_full();
        Ok(())
    }

    /// Adds encoded commands of one client. Returns false if they must be added one by one: some may not fit,
    /// or they were encoded for another number of logs.
    pub(crate) fn append(&mut self, client: &Rc<dyn Client>, commands: &EncodedCommands) -> bool {
        let EncodedCommands { writes, reads, is_write, are_tied } = commands;
        if is_injected(Bug::ReadOutOfOrder) && !reads.is_empty() {
            return false;
        }

        let bytes = writes.len() + reads.len() + is_write.len() * ITEM_BYTES;
        if self.is_sharded != *are_tied || self.bytes + bytes > self.bytes_max {
            return false;
        }
        self.begin();
        self.charge(bytes);
        self.end_announcement();

        let at = self.open.entry.len();
        self.open.entry.append(writes);
        if self.is_sharded {
            self.note_client(client.id(), at);
        }
        self.open.reads.extend_from_slice(reads);

        self.open.items.extend(is_write.iter().map(|is_write| match is_write {
            true => Item::Write(client.clone(), Vec::new()),
            false => Item::Read(client.clone()),
        }));
        self.close_if_full();
        true
    }

    /// Adds the announcement of the next command, which shares its entry. If the outbox is full, that command
    /// fails too.
    pub(crate) fn announce(&mut self, announcement: Announcement) {
        if self.check_capacity(announcement.0.len()).is_ok() {
            self.begin();
            self.put_announcement(announcement);
        }
    }

    fn put_announcement(&mut self, announcement: Announcement) {
        self.put_internal(&announcement.0);
        let next = self.open.entry.commands();
        self.open.announced = Some(next);

        // It is kept in case its command is parked. With one log, no command is parked.
        if self.is_sharded {
            self.open.announcements.insert(next, announcement);
        }
    }

    /// Keeps the next command from using the subscriber counts of an earlier one.
    #[inline]
    fn end_announcement(&mut self) {
        if self.open.announced.is_some_and(|element| element != self.open.entry.commands()) {
            self.announce_nobody();
        }
    }

    #[cold]
    fn announce_nobody(&mut self) {
        self.put_internal(&Announcement::nobody().0);
        self.open.announced = None;
    }

    /// Adds a payload with one element, whose reply no client gets.
    fn put_internal(&mut self, payload: &[u8]) {
        self.charge(payload.len());
        put_again(&mut self.open.entry, payload, false);
        self.open.items.push_back(Item::Write(Rc::new(DiscardingClient), Vec::new()));
    }

    /// Reserves capacity for a large command that gets its own batch. Returns the bytes charged.
    pub(crate) fn reserve_large(&mut self, bytes: usize) -> Result<usize, Failure> {
        self.check_capacity(bytes)?;
        self.bytes += bytes + ITEM_BYTES;
        Ok(bytes + ITEM_BYTES)
    }

    /// Releases a reservation of [`Outbox::reserve_large`].
    pub(crate) fn release_large(&mut self, charged: usize) {
        self.bytes -= charged;
    }

    /// Adds the batch of a large command or transaction, whose capacity is already reserved.
    pub(crate) fn put_large(
        &mut self,
        client: Rc<dyn Client>,
        entry: BatchBuilder,
        locals: Vec<LocalStep>,
        charged: usize,
    ) {
        // The open batch goes first, because it may have earlier commands of the same connection (R1).
        if !self.open.is_empty() {
            self.close();
        }
        self.last = None;

        let items = VecDeque::from([Item::Write(client, locals)]);
        self.closed.push_back(Batch { entry, items, charged, ..Batch::new(0) });
    }

    /// Adds a transaction. Fails if the outbox is full or the transaction is too large.
    pub(crate) fn transaction(
        &mut self,
        client: Rc<dyn Client>,
        transaction: Transaction,
    ) -> Result<(), Failure> {
        self.reserve(transaction.bytes())?;
        self.end_announcement();

        let at = self.open.entry.len();
        let put = transaction.put(&mut self.open.entry, client.user(), CopyPacer::at_once());
        let locals = put.now_or_never().expect("nothing waits");
        if self.is_sharded {
            self.note_client(client.id(), at);
        }

        self.open.items.push_back(Item::Write(client, locals));
        self.close_if_full();
        Ok(())
    }

    /// Adds a read in order with the writes of its connection (R1).
    pub(crate) fn read(&mut self, client: Rc<dyn Client>, db: usize, args: &[&[u8]]) {
        let before = self.open.reads.len();
        self.begin();
        command_buffer::put(&mut self.open.reads, db, args);
        self.charge(self.open.reads.len() - before);
        self.open.items.push_back(Item::Read(client));
    }

    /// Adds a callback at the current position.
    pub(crate) fn local(&mut self, client: u64, f: OrderedCallback) {
        self.begin();
        self.charge(0);
        self.open.items.push_back(Item::Local(client, f));
    }

    /// Requests an entry that advances the log's time.
    pub(crate) fn tick(&mut self) {
        self.tick = true;
    }

    /// Cancels the resend delay, because there is a new leader.
    pub(crate) fn new_target(&mut self) {
        self.resend_at = None;
    }

    /// Marks all batches in flight for resending, because the forwarding connection broke or reopened.
    pub(crate) fn on_connection_change(&mut self) {
        self.resend_at = None;
        self.in_flight.iter_mut().for_each(Batch::must_send);
    }

    /// The time since the oldest batch in flight was last sent.
    pub(crate) fn oldest_in_flight(&self) -> Option<Duration> {
        self.in_flight.front().map(|b| b.sent_at.elapsed())
    }

    /// When the next resend is due, if any.
    pub(crate) fn resend_at(&self) -> Option<Instant> {
        self.resend_at
    }

    /// The number of items in the open batch.
    pub(crate) fn open_len(&self) -> usize {
        self.open.items.len()
    }

    /// Whether no command is queued or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.open.is_empty() && self.closed.is_empty() && self.in_flight.is_empty()
    }

    /// Whether [`Self::take_sendable`] may copy enough to delay Raft.
    pub(crate) fn has_large_batch(&self) -> bool {
        const LARGE_BYTES: usize = 4 * BATCH_BYTES_MAX;
        if self.bytes < LARGE_BYTES {
            return false;
        }

        let next_closed = self.closed.iter().take(IN_FLIGHT_MAX);
        let mut sendable = self.in_flight.iter().chain(next_closed).chain([&self.open]);
        sendable.any(|batch| batch.charged >= LARGE_BYTES)
    }

    /// The pending bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    fn check_capacity(&self, bytes: usize) -> Result<(), Failure> {
        // The command may join an open batch that is almost full.
        if bytes > ENTRY_BYTES_MAX - BATCH_BYTES_MAX {
            return Err(Failure::TooLarge);
        }
        // An empty outbox accepts one command of any size.
        if self.bytes > 0 && self.bytes + bytes > self.bytes_max {
            return Err(Failure::Overloaded);
        }
        Ok(())
    }

    /// Charges a new item of `bytes` to the open batch, if the limits allow it.
    fn reserve(&mut self, bytes: usize) -> Result<(), Failure> {
        self.check_capacity(bytes)?;
        self.begin();
        self.charge(bytes);
        Ok(())
    }

    /// Starts the age of the open batch at its first item.
    fn begin(&mut self) {
        if self.open.is_empty() {
            self.open.since = Instant::now();
        }
    }

    /// Charges bytes to the open batch. They are released with it.
    fn charge(&mut self, bytes: usize) {
        let bytes = bytes + ITEM_BYTES;
        self.open.charged += bytes;
        self.bytes += bytes;
    }

    fn close_if_full(&mut self) {
        if self.open.entry.len() >= BATCH_BYTES_MAX && !self.is_together {
            self.close();
        }
    }

    /// Queues the open batch for sending, and opens the next one.
    fn close(&mut self) {
        self.begin();
        self.last = None;

        // The next batch is probably of a similar size.
        let capacity = self.open.entry.len().min(BATCH_BYTES_MAX);
        let batch = std::mem::replace(&mut self.open, Batch::new(capacity));
        self.open.items.reserve(batch.items.len().min(RESERVED_ITEMS_MAX));
        self.open.reads.reserve(batch.reads.len().min(RESERVED_ITEMS_MAX * ITEM_BYTES));
        self.closed.push_back(batch);
    }

    /// Returns the batches to send to `target` now, in order. `level` is the cluster version on this node. On
    /// a follower, `stamp` returns defaults, which the leader overwrites.
    pub(crate) fn take_sendable(
        &mut self,
        target: Target,
        level: u16,
        stamp: impl Fn() -> Stamp,
    ) -> Vec<Bytes> {
        let mut out = Vec::new();
        if target.leader.is_none() {
            return out;
        }

        if self.resend_at.is_some_and(|at| Instant::now() >= at) {
            self.resend_at = None;
            self.in_flight.iter_mut().for_each(Batch::must_send);
        }
        if self.resend_at.is_some() {
            // Nothing may overtake the batches that wait to be resent.
            return out;
        }

        // Resend everything in flight to a new leader. Apply skips duplicates.
        let gateway = self.gateway_header(level, target.term);
        for batch in &mut self.in_flight {
            if batch.sent_term != target.term {
                out.push(batch.send(stamp().put_into(gateway)));
            }
        }

        while let Some(mut batch) = self.next_to_send() {
            // Any entry advances the log's time.
            self.tick = false;
            batch.seq = self.next_seq;
            self.next_seq += 1;
            debug_assert!(batch.wire.is_none(), "a batch gets only one sequence number");
            debug_assert!(
                self.in_flight.back().is_none_or(|previous| previous.seq + 1 == batch.seq),
                "the batches in flight have consecutive sequence numbers"
            );

            out.push(batch.send(stamp().put_into(gateway)));
            self.in_flight.push_back(batch);
        }
        out
    }

    /// The header fields that are the same for all batches that this node sends for `term`.
    fn gateway_header(&self, level: u16, term: u64) -> Header {
        Header {
            semantics: level,
            term,
            gateway_node: self.node,
            gateway_start: self.start,
            gateway_epoch: self.epoch,
            ..Header::default()
        }
    }

    /// Takes the oldest batch that was never sent, if it should be sent now.
    #[inline]
    fn next_to_send(&mut self) -> Option<Batch> {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            return None;
        }

        if self.closed.is_empty() {
            let has_content = !self.open.is_empty() || self.tick;
            let may_grow = !self.in_flight.is_empty() && self.open.entry.len() < FOLLOW_BYTES_MIN;
            if !has_content || may_grow {
                return None;
            }
            self.close();
        }
        self.closed.pop_front()
    }

    /// Schedules a resend of all batches in flight.
    pub(crate) fn schedule_resend(&mut self) {
        self.resend_at.get_or_insert_with(|| Instant::now() + RESEND_DELAY);
    }

    /// Handles a batch that the leader rejected before appending it. That send is certainly in no log, so its
    /// term does not count as a risk. Earlier sends still do.
    pub(crate) fn refused(&mut self, header: &Header) {
        if self.is_own(header)
            && let Some(batch) = self.in_flight.iter_mut().find(|batch| batch.was_last_sent_as(header))
        {
            batch.sent_term = 0;
        }
        self.schedule_resend();
    }

    /// Handles a batch that apply skipped. It is resent if its clients still wait.
    pub(crate) fn on_skipped(&mut self, header: &Header) {
        let waits = self.in_flight.iter().any(|batch| batch.was_last_sent_as(header));
        if self.is_own(header) && waits {
            self.schedule_resend();
        }
    }

    /// Whether the header belongs to this node's current run and epoch.
    fn is_own(&self, header: &Header) -> bool {
        header.gateway_node == self.node
            && header.gateway_start == self.start
            && header.gateway_epoch == self.epoch
    }

    /// Whether a blocked command belongs to this node's current run.
    pub(crate) fn is_of_this_start(&self, waiter: BlockedId) -> bool {
        waiter.node == self.node && waiter.start == self.start
    }

    /// The batch that apply is about to execute, if its clients still wait.
    pub(crate) fn to_be_applied(&self, header: &Header) -> Option<&Batch> {
        self.in_flight.front().filter(|batch| self.is_own(header) && batch.seq == header.gateway_seq)
    }

    /// Removes and returns the batch that apply is about to execute, if its clients still wait.
    pub(crate) fn take_applied(&mut self, header: &Header) -> Option<Batch> {
        self.to_be_applied(header)?;
        let batch = self.in_flight.pop_front()?;
        self.bytes -= batch.charged;
        Some(batch)
    }

    /// Fails the batches up to `seq`, whose entries a snapshot has replaced. They were applied, but their
    /// replies are lost (R14).
    pub(crate) fn covered_by_snapshot(&mut self, start: u64, epoch: u32, seq: u64) -> Vec<(Batch, Failure)> {
        let mut lost = Vec::new();
        if start != self.start || epoch != self.epoch {
            return lost;
        }

        while let Some(batch) = self.in_flight.pop_front_if(|batch| batch.seq <= seq) {
            lost.push((batch, Failure::Unknown));
        }
        self.release(&lost);
        lost
    }

    /// Starts a new epoch if the log, whose last batch of this node is `last`, has lost batches that were
    /// applied (R145). Apply would skip all later batches of the old epoch.
    pub(crate) fn restart_after_gap(&mut self, last: GatewayCursor) -> Vec<(Batch, Failure)> {
        let oldest_pending = self.in_flight.front().map_or(self.next_seq, |batch| batch.seq);
        let last_applied = oldest_pending - 1;
        // The first batch of an epoch needs no predecessor in the log.
        let begins_epoch = last_applied == 0;
        let is_in_log = (last.start, last.epoch, last.seq) >= (self.start, self.epoch, last_applied);
        if begins_epoch || is_in_log {
            return Vec::new();
        }

        let lost: Vec<_> = self.in_flight.drain(..).map(|batch| (batch, Failure::Unknown)).collect();
        self.begin_epoch(self.epoch + 1);
        self.release(&lost);
        lost
    }

    /// Releases the capacity of failed batches.
    fn release(&mut self, lost: &[(Batch, Failure)]) {
        self.bytes -= lost.iter().map(|(batch, _)| batch.charged).sum::<usize>();
    }

    /// Extends all timeouts by `time`, for which the node was stalled.
    pub(crate) fn extend_timeouts(&mut self, time: Duration) {
        let now = Instant::now();
        for batch in self.in_flight.iter_mut().chain(&mut self.closed).chain([&mut self.open]) {
            batch.since = (batch.since + time).min(now);
            batch.sent_at = (batch.sent_at + time).min(now);
            for since in batch.resent.values_mut() {
                *since = (*since + time).min(now);
            }
        }
    }

    /// Fails the batches that have waited longer than `limit`. A batch that was sent fails with UNKNOWN,
    /// unless an entry of a later term has been applied. In that case the log of its own term is complete
    /// without it (R14).
    pub(crate) fn expire(&mut self, limit: Duration, applied_term: u64) -> Vec<(Batch, Failure)> {
        // Close batches periodically while none can be sent, so that a late command does not time out with an
        // early one.
        if !self.open.is_empty() && self.open.since.elapsed() > limit / 20 {
            self.close();
        }

        let mut lost = Vec::new();
        if self.in_flight.front().is_some_and(|batch| batch.since.elapsed() > limit) {
            // Later batches may follow this one in the log, so none may be resent under a sequence number
            // that apply would accept. A new epoch makes apply skip any that arrive late.
            for batch in self.in_flight.drain(..) {
                let failure = batch.failure(applied_term);
                lost.push((batch, failure));
            }
            self.begin_epoch(self.epoch + 1);
        }

        while let Some(batch) = self.closed.pop_front_if(|batch| batch.since.elapsed() > limit) {
            debug_assert!(batch.wire.is_none(), "only a batch that was never sent is certainly not applied");
            lost.push((batch, Failure::NoQuorum));
        }

        self.release(&lost);
        lost
    }
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::{self, Simulated};
    use quorate_keyspace::Element;

    use super::*;
    use crate::write::blocked_clients::DiscardingClient;
    use crate::write::parked::payload_of;

    /// A command that followed another client's would be parked with it, although no lock exists whose
    /// release could resume it.
    #[test]
    fn a_resubmitted_pipeline_does_not_follow_the_one_before_it() {
        let _clock = clock::install(Simulated { boot_ns: 0, wall_ms: 0 });
        let args: &[&[u8]] = &[b"GET", b"k"];
        let follower = Element::Command { user: 0, follows: true, db: 0, args: args.into() };
        let mut outbox = Outbox::new(1, 1, 1 << 20);
        for _ in 0..2 {
            let mut run = ParkedPipeline::new(Rc::new(DiscardingClient), 0, false);
            run.items.extend([(); 2].map(|()| ParkedItem::Write(payload_of(&follower), Vec::new(), None)));
            outbox.resubmit(run);
        }
        let payload = outbox.open.entry.finish_alone();
        let follows: Vec<_> = batch::elements(&payload).map(|element| element.follows()).collect();
        assert_eq!(follows, [false, true, false, true]);
    }

    #[test]
    fn subscriber_counts_apply_only_to_their_command_also_after_a_resubmission() {
        let _clock = clock::install(Simulated { boot_ns: 0, wall_ms: 0 });
        let mut outbox = Outbox::new(1, 1, 1 << 20);
        outbox.announce(Announcement::of(&[["c", "news", "3"].map(Vec::from)]));
        for script in [&b"first"[..], b"second"] {
            outbox.write(Rc::new(DiscardingClient), 0, &[b"EVALSHA", script]).expect("there is room");
        }
        // The second log makes the outbox submit its commands again.
        outbox.set_sharded();

        assert_eq!(Vec::from_iter(outbox.open.announcements.keys().copied())[0], 1);
        let payload = outbox.open.entry.finish_alone();
        let last_words: Vec<Vec<u8>> = batch::elements(&payload)
            .flat_map(|element| element.lines().map(|line| line[line.len() - 1].to_vec()).collect::<Vec<_>>())
            .collect();
        assert_eq!(last_words, ["3", "first", "0", "second"].map(Vec::from));
    }
}
