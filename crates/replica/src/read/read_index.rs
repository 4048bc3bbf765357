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

#[derive(Clone, Copy, PartialEq)]
enum State {
    Open,
    /// Request a new read index once an entry after this index is applied.
    After(u64),
    Requested(u64),
    Ready(u64, u64),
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

    fn is_due(&self, applied: u64) -> bool {
        match self.state {
            State::Open => true,
            State::After(index) => applied > index,
            State::Requested(_) | State::Ready(..) => false,
        }
    }

    /// Takes the next request ID from `counter`.
    fn start_request(&mut self, counter: &mut u64) -> u64 {
        *counter += 1;
        (self.state, self.request, self.asked) = (State::Requested(*counter), *counter, Some(Instant::now()));
        *counter
    }
}

/// The queue of reads that wait for a read index.
#[derive(Default)]
pub(crate) struct ReadQueue {
    batches: VecDeque<ReadBatch>,
    next: u64,
    freshness: Arc<ReadFreshness>,
}

impl ReadQueue {
    /// Completed reads are recorded in `freshness`.
    pub(crate) fn new(freshness: Arc<ReadFreshness>) -> Self {
        Self { freshness, ..Self::default() }
    }

    /// Issues an empty read if none has completed within `every`, so that an idle node knows whether it could
    /// serve reads.
    pub(crate) fn probe_if_idle(&mut self, every: Duration) {
        if self.batches.is_empty() && self.freshness.age().is_none_or(|age| age >= every) {
            self.local(0, Box::new(|_, _| ()));
            self.batches[0].is_probe = true;
        }
    }

    /// Completes such a read if it is ready. It needs no executor, whose watchdog can therefore sleep.
    pub(crate) fn finish_probe(&mut self, applied: u64) {
        if self.batches.front().is_some_and(|chunk| chunk.is_probe)
            && let Some((chunk, _)) = self.take_ready(applied)
        {
            self.done(&chunk);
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
        let (mut lines, mut clients, mut runs) =
            (&first.lines[first.done..], BTreeSet::new(), PipelinesByClient::default());
        if let Some(Read::Element(client, _)) = first.items.front() {
            clients.insert(client.id());
        }
        for item in &first.items {
            let Read::Command(client) = item else { continue };
            let (_, args, rest) = command_buffer::take(lines);
            if client.id() != 0 && is_turned_away(&args) {
                clients.insert(client.id());
            }
            lines = rest;
        }
        for chunk in std::iter::once(first).chain(&mut self.batches) {
            let old = std::mem::take(&mut chunk.lines);
            let mut lines = &old[std::mem::take(&mut chunk.done)..];
            for item in std::mem::take(&mut chunk.items) {
                if let Read::Command(client) = &item {
                    let (db, args, rest) = command_buffer::take(lines);
                    lines = rest;
                    if clients.contains(&client.id()) || client.id() == 0 && is_turned_away(&args) {
                        chunk.commands -= 1;
                        runs.read(client.clone(), db, &args);
                        continue;
                    }
                    command_buffer::put(&mut chunk.lines, db, &args);
                }
                match item {
                    Read::Local(client, f) if clients.contains(&client) => runs.local(client, f),
                    Read::Element(client, payload) if clients.contains(&client.id()) => {
                        chunk.commands -= 1;
                        runs.write(client, &only_element(&payload), Vec::new());
                    }
                    item => chunk.items.push_back(item),
                }
            }
        }
        runs
    }

    /// Records that a batch has been executed.
    pub(crate) fn done(&self, chunk: &ReadBatch) {
        if let Some(asked) = chunk.asked {
            self.freshness.record(asked);
        }
    }

    fn open_batch(&mut self) -> &mut ReadBatch {
        if self.batches.back().is_none_or(|c| c.state != State::Open) {
            self.batches.push_back(ReadBatch::new());
        }
        let chunk = self.batches.back_mut().expect("just made");
        chunk.is_probe = false;
        chunk
    }

    /// Adds a read.
    pub(crate) fn command(&mut self, client: Rc<dyn Client>, db: usize, args: &[&[u8]]) {
        let chunk = self.open_batch();
        command_buffer::put(&mut chunk.lines, db, args);
        chunk.items.push_back(Read::Command(client));
        chunk.commands += 1;
    }

    /// Adds a script or a transaction.
    pub(crate) fn element(&mut self, client: Rc<dyn Client>, payload: Vec<u8>) {
        let chunk = self.open_batch();
        chunk.payload_bytes += payload.len();
        chunk.items.push_back(Read::Element(client, payload));
        chunk.commands += 1;
    }

    /// Gives the batches that need a read index the applied one, which this node has granted to itself.
    pub(crate) fn grant(&mut self, ReadIndex { index, now_ms }: ReadIndex) {
        for chunk in self.batches.iter_mut().filter(|chunk| chunk.is_due(index)) {
            chunk.start_request(&mut self.next);
            chunk.state = State::Ready(index, now_ms);
            self.freshness.on_granted();
        }
    }

    /// Whether a batch needs a read index.
    pub(crate) fn has_due(&self, applied: u64) -> bool {
        self.batches.iter().any(|chunk| chunk.is_due(applied))
    }

    /// Adds `count` reads that another thread executes once `f` is called.
    pub(crate) fn elsewhere(&mut self, count: u64, f: OnReadIndex) {
        let chunk = self.open_batch();
        chunk.items.push_back(Read::Elsewhere(count, f));
        chunk.commands += count;
    }

    /// Adds a callback at the current position.
    pub(crate) fn local(&mut self, client: u64, f: OrderedCallback) {
        self.open_batch().items.push_back(Read::Local(client, f));
    }

    /// Starts a read index request if a batch needs one, and returns the request's ID. `applied` is the
    /// applied index.
    pub(crate) fn start_request(&mut self, applied: u64) -> Option<u64> {
        if self.batches.iter().filter(|c| matches!(c.state, State::Requested(_))).count() >= IN_FLIGHT_MAX {
            return None;
        }
        let chunk = self.batches.iter_mut().find(|chunk| chunk.is_due(applied))?;
        self.freshness.on_request();
        Some(chunk.start_request(&mut self.next))
    }

    /// Like [`Self::start_request`], but only for the oldest batch.
    pub(crate) fn start_oldest(&mut self, applied: u64) -> Option<(u64, &ReadBatch)> {
        let chunk = self.batches.front_mut().filter(|chunk| chunk.is_due(applied))?;
        self.freshness.on_request();
        Some((chunk.start_request(&mut self.next), chunk))
    }

    /// Whether a batch waits for the response to this request.
    pub(crate) fn is_awaited(&self, number: u64) -> bool {
        self.batches.iter().any(|chunk| chunk.state == State::Requested(number))
    }

    /// Handles the response to a request. With `None` the request is retried. Responses to cancelled requests
    /// are ignored.
    pub(crate) fn on_response(&mut self, number: u64, answer: Option<ReadIndex>) {
        if let Some(chunk) = self.batches.iter_mut().find(|c| c.state == State::Requested(number)) {
            if answer.is_some() {
                self.freshness.on_granted();
            }
            chunk.state = answer.map_or(State::Open, |a| State::Ready(a.index, a.now_ms));
        }
    }

    /// Cancels all requests after a leader change, because the old leader will not respond.
    pub(crate) fn cancel_requests(&mut self) {
        for chunk in &mut self.batches {
            if matches!(chunk.state, State::Requested(_)) {
                chunk.state = State::Open;
            }
        }
    }

    /// Takes the oldest batch and the leader's time, if the batch's read index is applied.
    pub(crate) fn take_ready(&mut self, applied: u64) -> Option<(ReadBatch, u64)> {
        match self.batches.front()?.state {
            State::Ready(index, now_ms) if index <= applied => Some((self.batches.pop_front()?, now_ms)),
            _ => None,
        }
    }

    /// Whether the read index of the oldest batch is applied.
    pub(crate) fn has_ready(&self, applied: u64) -> bool {
        matches!(self.batches.front().map(|c| c.state), Some(State::Ready(index, _)) if index <= applied)
    }

    /// Makes the oldest batch wait for one more entry, if it is ready and has not done so before. Returns
    /// whether it waits. Its read index stays valid.
    pub(crate) fn yield_to_next_entry(&mut self, applied: u64) -> bool {
        let Some(chunk) = self.batches.front_mut() else { return false };
        match chunk.state {
            State::Ready(index, now_ms) if index <= applied && !chunk.has_yielded => {
                chunk.has_yielded = true;
                chunk.state = State::Ready(applied + 1, now_ms);
                true
            }
            _ => false,
        }
    }

    /// Puts back a partly executed batch for the next event loop iteration. Its read index is already
    /// applied.
    pub(crate) fn resume_later(&mut self, mut chunk: ReadBatch, now_ms: u64) {
        chunk.state = State::Ready(0, now_ms);
        self.batches.push_front(chunk);
    }

    /// The size of the queued commands, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.batches.iter().map(|c| c.lines.len() + c.payload_bytes).sum()
    }

    /// Puts back a batch that could not be executed yet. It keeps its position and gets a new read index,
    /// because the old response may have come from a leader whose clock was ahead. The request waits until an
    /// entry after `applied` is applied; before that the response would be the same, and retrying would be a
    /// busy loop.
    pub(crate) fn retry_after(&mut self, mut chunk: ReadBatch, applied: u64) {
        chunk.state = State::After(applied);
        self.batches.push_front(chunk);
    }

    /// Extends all timeouts by `time`, for which the node was stalled.
    pub(crate) fn extend_timeouts(&mut self, time: Duration) {
        let now = Instant::now();
        self.batches.iter_mut().for_each(|c| c.since = (c.since + time).min(now));
    }

    /// Removes the reads that have waited longer than `limit`.
    pub(crate) fn expire(&mut self, limit: Duration) -> Vec<ReadBatch> {
        let mut lost = Vec::new();
        while self.batches.front().is_some_and(|c| c.since.elapsed() > limit) {
            lost.extend(self.batches.pop_front());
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
        let (chunk, _) = reads.take_ready(5).expect("entry 5 is applied");
        reads.retry_after(chunk, 5);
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
        let (mut chunk, now_ms) = reads.take_ready(5).expect("entry 5 is applied");
        chunk.lines = vec![0; 10];
        reads.resume_later(chunk, now_ms);
        assert_eq!((reads.has_ready(5), reads.bytes()), (true, 10));
        let (chunk, now_ms) = reads.take_ready(5).expect("it was put back");
        assert_eq!((chunk.lines.len(), now_ms), (10, 7));
        assert!(!reads.has_ready(5), "the next batch needs entry 6");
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
