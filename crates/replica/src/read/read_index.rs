//! Linearizable reads by read index, for connections without pending writes (R4).
//!
//! Reads that arrive while a read index request is in flight share the next request. They execute in arrival
//! order as soon as this node has applied the returned index.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_env::Instant;
use quorate_keyspace::batch::only_element;

use crate::client::{Client, OrderedCallback};
use crate::raft::read_readiness::ReadFreshness;
use crate::transport::messages::ReadIndex;
use crate::write::command_buffer;
use crate::write::parked::PipelinesByClient;

/// The maximum number of read index requests in flight.
const IN_FLIGHT_MAX: usize = 2;

/// A read, or a callback that must run in order with the reads of its connection.
pub(crate) enum Read {
    Command(Rc<dyn Client>),
    /// A script or a transaction that cannot write, as a payload with one element.
    Element(Rc<dyn Client>, Vec<u8>),
    /// A callback for the client with this ID.
    Local(u64, OrderedCallback),
    /// This many reads that another thread executes.
    Elsewhere(u64, OnReadIndex),
}

/// Called with the leader's time when a read index is applied.
pub(crate) type OnReadIndex = Box<dyn FnOnce(u64)>;

/// Reads that share one read index request.
pub(crate) struct ReadBatch {
    /// The encoded commands, in the order of `items`.
    pub(crate) lines: Vec<u8>,
    /// The number of bytes of `lines` that have been executed.
    pub(crate) done: usize,
    pub(crate) items: VecDeque<Read>,
    /// The size of the payloads in `items`.
    payload_bytes: usize,
    /// The number of commands added to the batch.
    pub(crate) commands: u64,
    /// When the oldest read arrived.
    pub(crate) since: Instant,
    /// When the latest read index request was sent.
    asked: Option<Instant>,
    state: State,
    /// The batch has already yielded to the next entry once.
    has_yielded: bool,
    /// It has nothing but the empty read of [`ReadQueue::probe_if_idle`].
    is_probe: bool,
    /// An upper bound on the time used for expiry, taken from an earlier read index response.
    pub(crate) latest_ms: u64,
    /// The ID of its latest request.
    pub(crate) request: u64,
}

/// How far a batch is from its execution.
#[derive(Clone, Copy, PartialEq)]
enum State {
    /// It needs a read index. Only in this state may reads join it: an index that was requested before a read
    /// arrived may lack a write that was acknowledged before that read (R4).
    Open,
    /// Request a new read index once an entry after this index is applied.
    After(u64),
    /// It waits for the response to the request with this ID.
    Requested(u64),
    /// It may execute once `index` is applied. `now_ms` is the leader's time.
    Ready { index: u64, now_ms: u64 },
}

impl ReadBatch {
    fn new() -> Self {
        Self {
            lines: Vec::new(),
            done: 0,
            items: VecDeque::new(),
            payload_bytes: 0,
            commands: 0,
            since: Instant::now(),
            asked: None,
            state: State::Open,
            has_yielded: false,
            is_probe: false,
            latest_ms: u64::MAX,
            request: 0,
        }
    }

    /// The encoded commands that have not been executed.
    #[inline]
    pub(crate) fn pending_lines(&self) -> &[u8] {
        &self.lines[self.done..]
    }

    /// Whether the batch needs a read index now.
    fn is_due(&self, applied: u64) -> bool {
        match self.state {
            State::Open => true,
            State::After(index) => applied > index,
            State::Requested(_) | State::Ready { .. } => false,
        }
    }

    fn is_requested(&self) -> bool {
        matches!(self.state, State::Requested(_))
    }

    /// The leader's time, if the batch has a read index and that is applied.
    fn ready_at(&self, applied: u64) -> Option<u64> {
        match self.state {
            State::Ready { index, now_ms } if index <= applied => Some(now_ms),
            _ => None,
        }
    }

    /// Takes the next request ID from `counter`.
    fn start_request(&mut self, counter: &mut u64) -> u64 {
        debug_assert!(
            matches!(self.state, State::Open | State::After(_)),
            "a batch has one read index request at a time"
        );
        *counter += 1;
        self.state = State::Requested(*counter);
        self.request = *counter;
        self.asked = Some(Instant::now());
        *counter
    }

    /// The clients that must move to the log: those with a read that matches `is_turned_away`, and the client
    /// of a script or a transaction at the front.
    fn clients_to_reroute(&self, is_turned_away: impl Fn(&[&[u8]]) -> bool) -> BTreeSet<u64> {
        let mut clients = BTreeSet::new();
        if let Some(Read::Element(client, _)) = self.items.front() {
            clients.insert(client.id());
        }

        let mut lines = self.pending_lines();
        for item in &self.items {
            let Read::Command(client) = item else { continue };
            let (_, args, rest) = command_buffer::take(lines);
            if client.id() != 0 && is_turned_away(&args) {
                clients.insert(client.id());
            }
            lines = rest;
        }
        clients
    }

    /// Moves the items of `clients` to `pipelines`, and keeps the others in order. Reads without a client ID
    /// belong to no pipeline, so each of them moves if it matches `is_turned_away`.
    fn move_rerouted(
        &mut self,
        clients: &BTreeSet<u64>,
        is_turned_away: impl Fn(&[&[u8]]) -> bool,
        pipelines: &mut PipelinesByClient,
    ) {
        let old_lines = std::mem::take(&mut self.lines);
        let mut lines = &old_lines[std::mem::take(&mut self.done)..];

        for item in std::mem::take(&mut self.items) {
            match item {
                Read::Command(client) => {
                    let (db, args, rest) = command_buffer::take(lines);
                    lines = rest;
                    if clients.contains(&client.id()) || (client.id() == 0 && is_turned_away(&args)) {
                        self.commands -= 1;
                        pipelines.read(client, db, &args);
                    } else {
                        command_buffer::put(&mut self.lines, db, &args);
                        self.items.push_back(Read::Command(client));
                    }
                }
                Read::Element(client, payload) if clients.contains(&client.id()) => {
                    self.commands -= 1;
                    pipelines.write(client, &only_element(&payload), Vec::new());
                }
                Read::Local(client, callback) if clients.contains(&client) => {
                    pipelines.local(client, callback)
                }
                item => self.items.push_back(item),
            }
        }
        debug_assert!(lines.is_empty(), "each encoded read has an item");
    }
}

/// The queue of reads that wait for a read index.
#[derive(Default)]
pub(crate) struct ReadQueue {
    /// The batches, oldest first. Only the oldest may execute, so that a connection's reads stay in order
    /// (R1).
    batches: VecDeque<ReadBatch>,
    /// The ID of the latest request.
    last_request: u64,
    freshness: Arc<ReadFreshness>,
}

impl ReadQueue {
    /// Completed reads are recorded in `freshness`.
    pub(crate) fn new(freshness: Arc<ReadFreshness>) -> Self {
        Self { freshness, ..Self::default() }
    }

    /// Issues an empty read if none has completed within `every`, so that an idle node knows whether it could
    /// serve reads.
    ///
    /// Reads that wait for an entry request nothing. If the quorum is lost meanwhile, only a request behind
    /// them can show that.
    pub(crate) fn probe_if_idle(&mut self, every: Duration) {
        let waits_for_entry = |batch: &ReadBatch| {
            matches!(batch.state, State::Ready { .. } | State::After(_))
                && batch.asked.is_some_and(|asked| asked.elapsed() >= every)
        };
        if self.batches.iter().all(waits_for_entry) && self.freshness.age().is_none_or(|age| age >= every) {
            self.local(0, Box::new(|_, _| ()));
            self.batches.back_mut().expect("just made").is_probe = true;
        }
    }

    /// Completes the read of [`Self::probe_if_idle`] if it is ready. It needs no executor, whose watchdog can
    /// therefore sleep.
    pub(crate) fn finish_probe(&mut self, applied: u64) {
        if self.batches.front().is_some_and(|batch| batch.is_probe)
            && let Some((batch, _)) = self.take_ready(applied)
        {
            self.done(&batch);
        }
    }

    /// Removes the reads that match `is_turned_away` from `first`, the oldest batch, together with everything
    /// else that their clients have queued. A script or a transaction at the front of `first` is removed in
    /// the same way.
    pub(crate) fn take_rerouted(
        &mut self,
        first: &mut ReadBatch,
        is_turned_away: impl Fn(&[&[u8]]) -> bool,
    ) -> PipelinesByClient {
        let clients = first.clients_to_reroute(&is_turned_away);

        // A read that stayed in a later batch could overtake the rerouted reads of its connection (R40).
        let mut pipelines = PipelinesByClient::default();
        for batch in std::iter::once(first).chain(&mut self.batches) {
            batch.move_rerouted(&clients, &is_turned_away, &mut pipelines);
        }
        pipelines
    }

    /// Records that a batch has been executed.
    pub(crate) fn done(&self, batch: &ReadBatch) {
        if let Some(asked) = batch.asked {
            self.freshness.record(asked);
        }
    }

    /// The batch that a new read joins.
    fn open_batch(&mut self) -> &mut ReadBatch {
        // The time cap of a retried batch is from before this read, so the read could see an expired key.
        let takes_reads = |batch: &ReadBatch| batch.state == State::Open && batch.latest_ms == u64::MAX;
        if !self.batches.back().is_some_and(takes_reads) {
            self.batches.push_back(ReadBatch::new());
        }
        let batch = self.batches.back_mut().expect("just made");
        batch.is_probe = false;
        batch
    }

    /// Adds a read.
    pub(crate) fn command(&mut self, client: Rc<dyn Client>, db: usize, args: &[&[u8]]) {
        let batch = self.open_batch();
        command_buffer::put(&mut batch.lines, db, args);
        batch.items.push_back(Read::Command(client));
        batch.commands += 1;
    }

    /// Adds a script or a transaction.
    pub(crate) fn element(&mut self, client: Rc<dyn Client>, payload: Vec<u8>) {
        let batch = self.open_batch();
        batch.payload_bytes += payload.len();
        batch.items.push_back(Read::Element(client, payload));
        batch.commands += 1;
    }

    /// Gives the batches that need a read index the applied one, which this node has granted to itself.
    pub(crate) fn grant(&mut self, ReadIndex { index, now_ms }: ReadIndex) {
        for batch in self.batches.iter_mut().filter(|batch| batch.is_due(index)) {
            batch.start_request(&mut self.last_request);
            batch.state = State::Ready { index, now_ms };
            self.freshness.on_granted();
        }
    }

    /// Whether a batch needs a read index.
    pub(crate) fn has_due(&self, applied: u64) -> bool {
        self.batches.iter().any(|batch| batch.is_due(applied))
    }

    /// Adds `count` reads that another thread executes once `f` is called.
    pub(crate) fn elsewhere(&mut self, count: u64, f: OnReadIndex) {
        let batch = self.open_batch();
        batch.items.push_back(Read::Elsewhere(count, f));
        batch.commands += count;
    }

    /// Adds a callback at the current position.
    pub(crate) fn local(&mut self, client: u64, f: OrderedCallback) {
        self.open_batch().items.push_back(Read::Local(client, f));
    }

    /// Starts a read index request if a batch needs one, and returns the request's ID. `applied` is the
    /// applied index.
    pub(crate) fn start_request(&mut self, applied: u64) -> Option<u64> {
        let in_flight = self.batches.iter().filter(|batch| batch.is_requested()).count();
        if in_flight >= IN_FLIGHT_MAX {
            return None;
        }

        let batch = self.batches.iter_mut().find(|batch| batch.is_due(applied))?;
        self.freshness.on_request();
        Some(batch.start_request(&mut self.last_request))
    }

    /// Starts a request for the oldest batch, if that needs a read index. Returns the request's ID and the
    /// batch.
    pub(crate) fn start_oldest(&mut self, applied: u64) -> Option<(u64, &ReadBatch)> {
        let batch = self.batches.front_mut().filter(|batch| batch.is_due(applied))?;
        self.freshness.on_request();
        Some((batch.start_request(&mut self.last_request), batch))
    }

    /// Whether a batch waits for the response to this request.
    pub(crate) fn is_awaited(&self, number: u64) -> bool {
        self.batches.iter().any(|batch| batch.state == State::Requested(number))
    }

    /// Handles the response to a request. With `None` the request is retried. Responses to cancelled requests
    /// are ignored.
    pub(crate) fn on_response(&mut self, number: u64, answer: Option<ReadIndex>) {
        let state = State::Requested(number);
        let Some(batch) = self.batches.iter_mut().find(|batch| batch.state == state) else { return };

        match answer {
            Some(ReadIndex { index, now_ms }) => {
                self.freshness.on_granted();
                batch.state = State::Ready { index, now_ms };
            }
            None => batch.state = State::Open,
        }
    }

    /// Cancels all requests after a leader change, because the old leader will not respond.
    pub(crate) fn cancel_requests(&mut self) {
        for batch in &mut self.batches {
            if batch.is_requested() {
                batch.state = State::Open;
            }
        }
    }

    /// Takes the oldest batch and the leader's time, if the batch's read index is applied.
    pub(crate) fn take_ready(&mut self, applied: u64) -> Option<(ReadBatch, u64)> {
        let now_ms = self.batches.front()?.ready_at(applied)?;
        Some((self.batches.pop_front()?, now_ms))
    }

    /// Whether the read index of the oldest batch is applied.
    pub(crate) fn has_ready(&self, applied: u64) -> bool {
        self.batches.front().is_some_and(|batch| batch.ready_at(applied).is_some())
    }

    /// Makes the oldest batch wait for one more entry, if it is ready and has not done so before. Returns
    /// whether it waits. Its read index stays valid.
    pub(crate) fn yield_to_next_entry(&mut self, applied: u64) -> bool {
        let Some(batch) = self.batches.front_mut() else { return false };
        let Some(now_ms) = batch.ready_at(applied) else { return false };
        if batch.has_yielded {
            return false;
        }

        batch.has_yielded = true;
        batch.state = State::Ready { index: applied + 1, now_ms };
        true
    }

    /// Puts back a partly executed batch for the next event loop iteration. Its read index is already
    /// applied.
    pub(crate) fn resume_later(&mut self, mut batch: ReadBatch, now_ms: u64) {
        debug_assert!(
            matches!(batch.state, State::Ready { .. }),
            "only a batch with a read index executes (R4)"
        );
        batch.state = State::Ready { index: 0, now_ms };
        self.batches.push_front(batch);
    }

    /// The size of the queued commands, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.batches.iter().map(|batch| batch.lines.len() + batch.payload_bytes).sum()
    }

    /// Puts back a batch that could not be executed yet. It keeps its position and gets a new read index,
    /// because the old response may have come from a leader whose clock was ahead. The request waits until an
    /// entry after `applied` is applied; before that the response would be the same, and retrying would be a
    /// busy loop.
    pub(crate) fn retry_after(&mut self, mut batch: ReadBatch, applied: u64) {
        batch.state = State::After(applied);
        self.batches.push_front(batch);
    }

    /// Extends all timeouts by `time`, for which the node was stalled.
    pub(crate) fn extend_timeouts(&mut self, time: Duration) {
        let now = Instant::now();
        for batch in &mut self.batches {
            batch.since = (batch.since + time).min(now);
        }
    }

    /// Removes the reads that have waited longer than `limit`.
    pub(crate) fn expire(&mut self, limit: Duration) -> Vec<ReadBatch> {
        let mut lost = Vec::new();
        while let Some(batch) = self.batches.pop_front_if(|batch| batch.since.elapsed() > limit) {
            lost.push(batch);
        }
        lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answered(reads: &mut ReadQueue, index: u64) {
        let number = reads.start_request(0).expect("something gathered");
        reads.on_response(number, Some(ReadIndex { index, now_ms: 7 }));
    }

    #[test]
    fn a_read_that_needs_a_later_time_is_retried_after_the_next_entry() {
        let mut reads = ReadQueue::default();
        reads.local(0, Box::new(|_, _| ()));
        answered(&mut reads, 5);
        let (batch, _) = reads.take_ready(5).expect("entry 5 is applied");
        reads.retry_after(batch, 5);
        assert_eq!(reads.start_request(5), None);
        assert!(reads.start_request(6).is_some());
    }

    #[test]
    fn a_partly_executed_batch_resumes_first() {
        let mut reads = ReadQueue::default();
        reads.local(0, Box::new(|_, _| ()));
        answered(&mut reads, 5);
        reads.local(0, Box::new(|_, _| ()));
        answered(&mut reads, 6);
        assert!(!reads.has_ready(4));
        let (mut batch, now_ms) = reads.take_ready(5).expect("entry 5 is applied");
        batch.lines = vec![0; 10];
        reads.resume_later(batch, now_ms);
        assert_eq!((reads.has_ready(5), reads.bytes()), (true, 10));
        let (batch, now_ms) = reads.take_ready(5).expect("it was put back");
        assert_eq!((batch.lines.len(), now_ms), (10, 7));
        assert!(!reads.has_ready(5), "the next batch needs entry 6");
    }

    #[test]
    fn a_read_that_waits_for_an_entry_does_not_hide_a_lost_quorum() {
        let mut reads = ReadQueue::default();
        reads.local(1, Box::new(|_, _| ()));
        answered(&mut reads, 5);
        assert_eq!(reads.freshness.unconfirmed_since(), None);

        reads.probe_if_idle(Duration::ZERO);
        assert!(reads.start_request(4).is_some());
        assert!(reads.freshness.unconfirmed_since().is_some());
        reads.probe_if_idle(Duration::ZERO);
        assert_eq!(reads.batches.len(), 2, "one unanswered request is enough");
    }

    #[test]
    fn a_probe_needs_no_execution_unless_a_read_has_joined_it() {
        for is_joined in [false, true] {
            let mut reads = ReadQueue::default();
            reads.probe_if_idle(Duration::ZERO);
            if is_joined {
                reads.local(1, Box::new(|_, _| ()));
            }
            answered(&mut reads, 5);
            reads.finish_probe(4);
            assert!(reads.has_ready(5), "entry 5 was not applied yet");
            reads.finish_probe(5);
            assert_eq!(reads.has_ready(5), is_joined);
        }
    }

    #[test]
    fn a_batch_yields_only_once() {
        let mut reads = ReadQueue::default();
        reads.local(0, Box::new(|_, _| ()));
        assert!(!reads.yield_to_next_entry(9), "it is not ready yet");
        answered(&mut reads, 5);
        assert!(!reads.yield_to_next_entry(4));
        assert!(reads.yield_to_next_entry(6));
        assert_eq!((reads.has_ready(6), reads.has_ready(7)), (false, true));
        assert!(!reads.yield_to_next_entry(7));
        assert_eq!(reads.take_ready(7).expect("entry 7 is applied").1, 7);
    }
}
