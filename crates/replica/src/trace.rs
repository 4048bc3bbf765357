//! Where the time of a write goes, for whoever traces requests.
//!
//! Clients' commands go through the log in batches. Each entry says which batch it is, so every node that carries it out can name it
//! alike, and nothing about traces has to be sent from node to node.

use std::rc::Rc;

use quorate_env::Instant;
use quorate_keyspace::batch::Header;

/// A request of a client in a trace of its own: W3C Trace Context.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceParent {
    /// The trace.
    pub trace: [u8; 16],
    /// What the client does meanwhile.
    pub parent: [u8; 8],
}

/// A batch that this node has carried out.
#[derive(Debug, Clone)]
pub struct Passage {
    /// What names it: node, start and number of who sent it.
    pub origin: (u64, u64, u32, u64),
    /// The shard in whose log it stands.
    pub shard: u32,
    /// Its entry and term.
    pub entry: (u64, u64),
    /// At the node that sent it: when the first command of it had come, and when it was sent last.
    pub came: Option<(Instant, Instant)>,
    /// When it began to be carried out, and when it was done.
    pub applied: (Instant, Instant),
    /// Traces that clients of this node have it in.
    pub clients: Vec<TraceParent>,
}

/// Who wants to know.
#[derive(Clone)]
pub struct Tracer {
    /// Of so many batches one is told of; 0: only those in traces of clients.
    pub every: u64,
    /// Is told.
    pub tell: Rc<dyn Fn(Passage)>,
}

impl Tracer {
    pub(crate) fn wants(&self, header: &Header, clients: &[TraceParent]) -> bool {
        !clients.is_empty() || self.every > 0 && header.origin_seq.is_multiple_of(self.every)
    }
}
