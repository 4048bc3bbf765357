//! The promises (consistency guarantees), violations of them, and the outcome of an operation.

use std::fmt;

/// A guarantee of Quorate. Tests and documentation refer to it by [`Self::name`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Promise {
    /// An acknowledged write is never lost.
    NoLostAck,
    /// Every command and every transaction takes effect atomically at one point between its invocation and
    /// its reply.
    Linearizable,
    /// Two nodes never acknowledge conflicting writes.
    OneLeader,
    /// A command that was reported as not applied never takes effect.
    HonestErrors,
    /// A follower read is never older than what its connection has written or read before.
    SessionReads,
    /// Replicas at the same log index have the same data.
    EqualDigests,
    /// After the faults end, the cluster recovers without intervention.
    Heals,
    /// Data that a disk has corrupted is rejected or repaired. No client reads a value that was never
    /// written.
    NoSilentCorruption,
    /// With client-side caching, a cached value is invalidated before its connection sees any later state.
    FreshCaches,
    /// Published messages arrive in publishing order, and at most once (R18).
    Messages,
    /// An ACL change takes effect at the same log entry on every node.
    Users,
    /// The memory use of a node stays within what its settings and its data account for.
    Bounded,
    /// A snapshot shows one moment, the same on every node, with every write that was acknowledged before it
    /// opened.
    AsOf,
    /// A node of the standby region shows the state after some log entry.
    Prefix,
    /// Two regions never serve at once, unless an operator takes over without an arbiter. Fencing tokens grow
    /// even then.
    OneWriter,
    /// A takeover loses no write that was confirmed or reported as stored, and the writes that it loses are
    /// saved in a file.
    HonestRpo,
    /// Active-active regions end with the same keys and without histories, and never show a part of a
    /// transaction.
    Converged,
    /// An acknowledged write in an active-active region is there, was replaced by a write that had seen it,
    /// or is listed as a conflict.
    Accounted,
}

impl Promise {
    /// The name in reports and documentation, such as `no-lost-ack`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::NoLostAck => "no-lost-ack",
            Self::Linearizable => "linearizable",
            Self::OneLeader => "one-leader",
            Self::HonestErrors => "honest-errors",
            Self::SessionReads => "session-reads",
            Self::EqualDigests => "equal-digests",
            Self::Heals => "heals",
            Self::NoSilentCorruption => "no-silent-corruption",
            Self::FreshCaches => "fresh-caches",
            Self::Messages => "messages",
            Self::Users => "users",
            Self::Bounded => "bounded",
            Self::AsOf => "as-of",
            Self::Prefix => "prefix",
            Self::OneWriter => "one-writer",
            Self::HonestRpo => "honest-rpo",
            Self::Converged => "converged",
            Self::Accounted => "accounted",
        }
    }
}

impl fmt::Display for Promise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An observation that no execution which keeps the promise can explain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The violated promise.
    pub promise: Promise,
    /// A human-readable description.
    pub what: String,
}

impl Violation {
    /// Creates a violation of `promise`.
    #[must_use]
    pub fn new(promise: Promise, what: impl Into<String>) -> Self {
        Self { promise, what: what.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.promise, self.what)
    }
}

/// The outcome of an operation, as the client saw it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpOutcome {
    /// The operation was applied.
    Acknowledged,
    /// The operation was not applied, and never will be.
    Refused,
    /// The operation may be applied, now or later. This includes operations without a reply.
    Unknown,
}
