//! Timings of writes, for distributed tracing.
//!
//! Commands go through the log in batches. Each entry identifies its batch, so every node that applies it
//! names it the same way, and no trace data has to be sent between nodes.

use std::rc::Rc;

use quorate_env::Instant;
use quorate_keyspace::batch::Header;

/// The W3C Trace Context of a client's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceParent {
    /// The trace ID.
    pub trace: [u8; 16],
    /// The ID of the client's span.
    pub parent: [u8; 8],
}

/// The timings of a batch that this node has applied.
#[derive(Debug, Clone)]
pub struct BatchTrace {
    /// The batch's ID: gateway node, start count, epoch and sequence number.
    pub origin: (u64, u64, u32, u64),
    /// The shard.
    pub shard: u32,
    /// The entry's index and term.
    pub entry: (u64, u64),
    /// On the gateway node: when the first command arrived, and when the batch was last sent.
    pub submitted: Option<(Instant, Instant)>,
    /// When apply started and finished.
    pub applied: (Instant, Instant),
    /// The trace contexts of this node's clients in the batch.
    pub clients: Vec<TraceParent>,
}

/// The receiver of traced batches.
#[derive(Clone)]
pub struct Tracer {
    /// The sampling rate: one batch in this many. With 0, only batches in a client's trace are reported.
    pub every: u64,
    /// Called for each traced batch.
    pub report: Rc<dyn Fn(BatchTrace)>,
}

impl Tracer {
    pub(crate) fn wants(&self, header: &Header, clients: &[TraceParent]) -> bool {
        !clients.is_empty() || self.every > 0 && header.gateway_seq.is_multiple_of(self.every)
    }
}
