//! Tells the node which request is running, so that it can name one that never ends, and discard one on the
//! operator's order.
//!
//! The elements of an entry need no observer, because the node has the entry and
//! [`Host::before`](crate::Host::before). The observer sees the *indirect* requests: those that were stored
//! earlier, and that an entry happens to execute.

/// What a request is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// A command of a client.
    Command,
    /// A MULTI transaction of a client.
    Transaction,
    /// An element that a node has proposed for itself, such as a step of a two-phase commit.
    Internal,
    /// The command of a due job.
    Job,
    /// A blocked command that is being served.
    Blocked,
    /// This log's part of a pipeline under shared locks, which another log has committed.
    Prepared,
}

impl RequestKind {
    /// Whether the state stays consistent without such a request. The other kinds may have parts in other
    /// logs or regions.
    #[must_use]
    pub fn is_discardable(self) -> bool {
        !matches!(self, Self::Internal | Self::Prepared)
    }
}

/// The description of a request. It has no keys and no values, so it can be logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// What it is.
    pub kind: RequestKind,
    /// The name of its command in the command table.
    pub command: &'static str,
    /// The number of its user.
    pub user: u64,
}

/// What happens to an indirect request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestFate {
    /// It is executed.
    Execute,
    /// It fails without being executed. The state then no longer follows from the log, so the caller of apply
    /// must save a snapshot.
    Discard,
}

/// Follows the indirect requests of a keyspace. They come in the same order on every replica.
pub trait RequestObserver: Send + Sync + std::fmt::Debug {
    /// The command line `args` is about to run in database `db`. Only a
    /// [discardable](RequestKind::is_discardable) one may be discarded.
    fn begin_indirect(&self, request: Request, db: usize, args: &[&[u8]]) -> RequestFate;

    /// It has ended.
    fn end_indirect(&self);
}
