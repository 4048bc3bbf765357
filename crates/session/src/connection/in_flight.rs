//! The commands that a connection has submitted and not yet replied to, and the windows that limit their
//! number.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

/// The maximum number of commands in flight.
const PENDING_MAX: usize = 16 << 10;
/// A read whose reply may be large is submitted only while fewer commands than this are in flight.
pub(crate) const READS_PENDING_MAX: usize = 64;
/// The same for a read whose reply is expected to be small. Another client can still enlarge its key.
const SMALL_READS_PENDING_MAX: usize = 1024;
/// The pipelining window is sized so that the replies in flight total about this much.
const WINDOW_BYTES: usize = 16 << 20;

/// The lane of the replica in which a connection's commands are in flight.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Lane {
    #[default]
    Reads,
    Writes,
}

/// The commands in flight on a connection.
#[derive(Default)]
pub(crate) struct InFlight {
    /// Their number.
    count: Cell<usize>,
    /// Their approximate size.
    bytes: Cell<usize>,
    pub(crate) lane: Cell<Lane>,
    /// The shard of the commands in flight, or of the last ones.
    pub(crate) shard: Cell<usize>,
    /// The number of commands started on this connection. `finished` counts those that have their reply.
    begun: Cell<u64>,
    finished: Cell<u64>,
    /// The sequence numbers of the commands in flight whose reads are tracked for client-side caching.
    tracked_commands: RefCell<VecDeque<u64>>,
    /// The size of the largest recent reply, which determines the pipelining window.
    largest_reply: Cell<usize>,
    /// See [`Self::compound_window`].
    compound_window: Cell<usize>,
    has_filled_window: Cell<bool>,
    /// The estimated replies of the reads beyond [`READS_PENDING_MAX`].
    expected_bytes: Cell<usize>,
    /// A write [may expand](super::replies::may_expand) a value, so no reply can be estimated.
    pub(crate) may_expand: Cell<bool>,
    /// The cluster has failed to execute a command that was in flight together with these.
    pub(crate) has_failure: Cell<bool>,
    /// A PUBLISH waits behind the writes.
    pub(crate) has_messages: Cell<bool>,
    /// A write may publish, or change who receives a message.
    pub(crate) has_events: Cell<bool>,
}

impl InFlight {
    pub(super) fn new() -> Self {
        Self { compound_window: Cell::new(READS_PENDING_MAX), ..Self::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.count.get()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether commands are in flight on the write path.
    pub(crate) fn has_writes(&self) -> bool {
        !self.is_empty() && self.lane.get() == Lane::Writes
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.get()
    }

    pub(crate) fn add(&self, count: usize) {
        self.count.set(self.len() + count);
    }

    pub(crate) fn add_bytes(&self, bytes: usize) {
        self.bytes.set(self.bytes() + bytes);
    }

    /// Adds and starts a run of the fast path.
    pub(crate) fn add_run(&self, lane: Lane, shard: usize, count: usize, bytes: usize) {
        self.route(lane, shard);
        self.begin(count);
        self.add(count);
        self.add_bytes(bytes);
    }

    /// Removes commands that were added but not started.
    pub(crate) fn remove(&self, count: usize) {
        self.count.set(self.len() - count);
    }

    /// Sets the lane and the shard to which commands are submitted.
    pub(crate) fn route(&self, lane: Lane, shard: usize) {
        self.lane.set(lane);
        self.shard.set(shard);
    }

    /// Starts commands whose reads are not tracked. Each must be matched by [`Self::finish_command`].
    pub(crate) fn begin(&self, count: usize) {
        self.begun.set(self.begun.get() + count as u64);
    }

    /// Marks the command just started, so that the keys it reads are tracked if the client has tracking on by
    /// then.
    pub(crate) fn track_command(&self) {
        self.tracked_commands.borrow_mut().push_back(self.begun.get());
    }

    /// Whether the reads of the oldest unfinished command are tracked.
    pub(super) fn is_oldest_tracked(&self) -> bool {
        self.tracked_commands.borrow().front() == Some(&(self.finished.get() + 1))
    }

    /// Finishes the oldest unfinished command.
    pub(crate) fn finish_command(&self) {
        let finished = self.finished.get() + 1;
        self.finished.set(finished);
        let mut tracked = self.tracked_commands.borrow_mut();
        while tracked.pop_front_if(|number| *number <= finished).is_some() {}
    }

    /// Finishes and removes the oldest command, which has its reply.
    pub(super) fn pop(&self) {
        self.finish_command();
        self.remove(1);
        if self.is_empty() {
            self.bytes.set(0);
            self.expected_bytes.set(0);
            self.may_expand.set(false);
            self.has_failure.set(false);
            self.has_messages.set(false);
            self.has_events.set(false);
            if self.has_filled_window.take() {
                let fitting = WINDOW_BYTES / self.largest_reply.get().max(1);
                self.compound_window.update(|size| fitting.clamp(1, PENDING_MAX.min(2 * size)));
            }
        }
    }

    /// Records the size of a reply, for the windows.
    pub(super) fn record_reply(&self, bytes: usize) {
        self.largest_reply.set(self.largest_reply.get().max(bytes));
    }

    /// The number of commands that may be in flight from now on, judging by the largest recent reply. That
    /// size decays with each call.
    pub(crate) fn next_window(&self) -> usize {
        let largest = self.largest_reply.get().max(1);
        self.largest_reply.set(largest / 2);
        (WINDOW_BYTES / largest).clamp(1, PENDING_MAX)
    }

    /// A [compound](super::replies::is_compound) command is submitted only while fewer commands than this are
    /// in flight. It starts as the limit for reads. Each time a pipeline has filled it, the size of those
    /// replies sets it anew. It at most doubles.
    pub(crate) fn compound_window(&self) -> usize {
        self.compound_window.get()
    }

    /// Admits a read with a reply of about this many bytes, behind `count` commands that are not added yet.
    /// That window limits the harm of a wrong estimate.
    pub(crate) fn expect_reply(&self, count: usize, bytes: usize) -> bool {
        let expected = self.expected_bytes.get().saturating_add(bytes);
        let fits = !self.may_expand.get()
            && self.len() + count < self.compound_window().min(SMALL_READS_PENDING_MAX)
            && expected <= WINDOW_BYTES;
        if fits {
            self.expected_bytes.set(expected);
        }
        fits
    }

    /// Notes and returns whether the commands in flight fill that window.
    pub(crate) fn fills_compound_window(&self) -> bool {
        let is_full = self.len() >= self.compound_window();
        self.has_filled_window.set(is_full);
        is_full
    }
}

/// The log indexes that a connection has reached.
#[derive(Default)]
pub(crate) struct LogPosition {
    /// The log index of the state that the last reply reflects.
    pub(crate) seen: Cell<u64>,
    /// The log index of the last acknowledged write, which WAIT waits for.
    pub(crate) written: Cell<u64>,
    /// An administrative command may have written to the log after that, at an index that this node does not
    /// know.
    pub(crate) has_unindexed_write: Cell<bool>,
    /// For each group and active-active region to which writes were forwarded: the changeset that has them,
    /// unless that is unknown.
    pub(crate) forwarded: std::cell::RefCell<std::collections::BTreeMap<(u64, u32), Option<u64>>>,
    /// The forwarded writes that a rollback of their home may still have dropped.
    pub(crate) receipts: std::cell::RefCell<super::link::Receipts>,
    /// The last value of `written` for which `QUORATE REGION WAIT` has reported that the write may be void.
    pub(crate) reported_void: Cell<u64>,
    /// The value of `written` when a write was last found void, unless the connection has forwarded another
    /// since.
    pub(crate) void_at: Cell<Option<u64>>,
    /// When the last write was forwarded.
    pub(crate) forwarded_at: Cell<Option<quorate_env::Instant>>,
}

impl LogPosition {
    /// Records a reply from `lane` that reflects the state at `index`.
    pub(crate) fn record_reply(&self, lane: Lane, index: u64) {
        self.seen.set(index);
        if lane == Lane::Writes {
            self.written.set(index);
        }
    }
}
