//! The callback through which openraft reports the outcome of a proposal.

use openraft::RaftTypeConfig;

/// Called with the outcome of a proposal.
///
/// The gateway node learns of success from its own apply. It needs this callback only to learn at once that
/// the leader rejected a batch before appending it.
pub(crate) struct Responder<T>(Box<dyn FnOnce(T) + Send>);

impl<T> Responder<T> {
    /// Calls `f` with the outcome.
    pub(crate) fn new(f: impl FnOnce(T) + Send + 'static) -> Self {
        Self(Box::new(f))
    }
}

impl<C: RaftTypeConfig, T: Send + 'static> openraft::raft::responder::Responder<C, T> for Responder<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}
