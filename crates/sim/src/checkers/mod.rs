//! Checkers for Quorate's guarantees, one module each.
//!
//! A [`History`] has the clients' [`Call`]s and the final value of each key on each node ([`FinalValue`]). It
//! is checked by `linearizable`, `lost`, `exactly_once`, `honest_errors`, `program_order`, `session_reads`,
//! `silent_corruption` and `expiry`. [`SimCluster`](crate::SimCluster) runs `digests`, `leaders` and
//! `right_time` while the cluster is running. `tests/injected.rs` validates each checker with injected bugs
//! that it must catch.

mod digests;
mod exactly_once;
mod expiry;
mod honest_errors;
mod leaders;
mod linearizable;
mod lost;
mod program_order;
mod right_time;
mod session_reads;
mod silent_corruption;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use quorate_resp::Value;

pub use digests::Digests;
pub use leaders::Leaders;
pub use right_time::Clocks;

/// A guarantee of Quorate that the simulator checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Promise {
    /// One order of all reads and writes explains every reply.
    Linearizable,
    /// Commands of one connection take effect in the order sent (R1).
    ProgramOrder,
    /// A READONLY connection has read-your-writes and monotonic reads.
    SessionReads,
    /// No acknowledged write is lost.
    NoLostAck,
    /// An acknowledged command took effect once, and no command more than once.
    ExactlyOnce,
    /// A write reported as not applied never takes effect (R14).
    HonestErrors,
    /// No read returns a value that was never written.
    NoSilentCorruption,
    /// A key that was seen expired never comes back (R2).
    ExpiryStays,
    /// A lock, lease or job claim is exclusive for its stated duration, and unfinished work is delivered
    /// again (R59 to R81).
    Claims,
    /// The log's time follows the clocks of the majority of machines (R66).
    RightTime,
    /// Nodes at the same applied index have the same digest (R10).
    EqualDigests,
    /// A term has at most one leader.
    OneLeader,
    /// A tracking client never caches a value older than the state that its connection has seen (R18).
    FreshCaches,
    /// Pub/Sub messages arrive in their publisher's order, at most once, and not before the publisher's
    /// writes (R18).
    Messages,
    /// An ACL change takes effect at the same log entry on every node.
    Users,
    /// The health that a node reports, of itself and of others, matches what a client would experience
    /// (R108).
    AccurateHealth,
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
    /// Fencing tokens grow and no `ONCE` session is issued twice, in any sequence of timelines.
    TokensGrow,
    /// A restore has every write that was acknowledged before the time up to which the backups are reported
    /// as complete.
    Restorable,
    /// The cluster serves writes and reads again after the faults end.
    Heals,
    /// No assertion in the production code fails.
    Assertions,
}

impl fmt::Display for Promise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Linearizable => "linearizable",
            Self::ProgramOrder => "program-order",
            Self::SessionReads => "session-reads",
            Self::NoLostAck => "no-lost-ack",
            Self::ExactlyOnce => "exactly-once",
            Self::HonestErrors => "honest-errors",
            Self::NoSilentCorruption => "no-silent-corruption",
            Self::ExpiryStays => "expiry-stays",
            Self::Claims => "claims",
            Self::RightTime => "right-time",
            Self::EqualDigests => "equal-digests",
            Self::OneLeader => "one-leader",
            Self::FreshCaches => "fresh-caches",
            Self::Messages => "messages",
            Self::Users => "users",
            Self::AccurateHealth => "tells-the-truth",
            Self::AsOf => "as-of",
            Self::Prefix => "prefix",
            Self::OneWriter => "one-writer",
            Self::HonestRpo => "honest-rpo",
            Self::Converged => "converged",
            Self::Accounted => "accounted",
            Self::TokensGrow => "tokens-grow",
            Self::Restorable => "restorable",
            Self::Heals => "heals",
            Self::Assertions => "assertions",
        })
    }
}

/// A violation of a guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The violated guarantee.
    pub promise: Promise,
    /// The evidence, in human-readable form.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.promise, self.what)
    }
}

/// The operation of a call. Values are numbers, and each write to a key has a unique value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// SET of a number.
    Set(u64),
    /// SET of a number with a TTL.
    SetFor(u64, Duration),
    /// GET.
    Get,
    /// INCR.
    Increment,
}

/// A client's command and its outcome.
#[derive(Debug, Clone)]
pub struct Call {
    /// The id of the connection.
    pub client: usize,
    /// Whether that connection is READONLY.
    pub readonly: bool,
    /// The node that the client is connected to.
    pub node: usize,
    /// The operation.
    pub act: Operation,
    /// The key.
    pub key: String,
    /// When it was sent.
    pub begin: Duration,
    /// When the reply arrived.
    pub end: Option<Duration>,
    /// The reply; `None` if the connection closed first.
    pub reply: Option<Value>,
}

impl Call {
    fn error(&self) -> Option<&str> {
        self.reply.as_ref().and_then(Value::as_error)
    }

    /// Whether it got a reply other than an error.
    #[must_use]
    pub fn is_acknowledged(&self) -> bool {
        self.reply.is_some() && self.error().is_none()
    }

    /// Whether its error says that it was certainly not applied.
    #[must_use]
    pub fn is_not_applied(&self) -> bool {
        let codes =
            ["CLUSTERDOWN NOQUORUM ", "CLUSTERDOWN HELD ", "CLUSTERDOWN OVERLOADED ", "LOADING ", "MISCONF "];
        self.error().is_some_and(|e| codes.iter().any(|code| e.starts_with(code)))
    }

    /// The value that a SET writes.
    #[must_use]
    pub fn written(&self) -> Option<u64> {
        match self.act {
            Operation::Set(value) | Operation::SetFor(value, _) => Some(value),
            Operation::Get | Operation::Increment => None,
        }
    }

    /// The value that an acknowledged GET returned. The inner `None` means that the key did not exist.
    #[must_use]
    pub fn value_read(&self) -> Option<Option<u64>> {
        (self.act == Operation::Get && self.is_acknowledged()).then(|| self.reply.as_ref().and_then(number))
    }
}

/// The number in a reply: an integer, or a string that starts with one. A malformed value yields 0, which is
/// never written.
#[must_use]
pub fn number(reply: &Value) -> Option<u64> {
    match reply {
        Value::Int(n) => Some(u64::try_from(*n).unwrap_or(0)),
        other => {
            let text = other.as_str()?;
            Some(text.split(':').next().and_then(|n| n.parse().ok()).unwrap_or(0))
        }
    }
}

/// The final value of a key on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FinalValue {
    /// The node.
    pub node: usize,
    /// The key.
    pub key: String,
    /// The value, if the key exists.
    pub value: Option<u64>,
}

/// The input of the history checkers.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// All calls, in the order sent.
    pub calls: Vec<Call>,
    /// The final values on each node.
    pub final_values: Vec<FinalValue>,
    /// When the final values were read.
    pub now: Duration,
}

impl History {
    fn keys(&self) -> BTreeSet<&str> {
        self.calls.iter().map(|call| &*call.key).collect()
    }

    fn calls_of<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a Call> {
        self.calls.iter().filter(move |call| call.key == key)
    }

    fn final_values_of<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a FinalValue> {
        self.final_values.iter().filter(move |seen| seen.key == key)
    }

    /// Whether a key is only incremented and read.
    fn is_counter(&self, key: &str) -> bool {
        self.calls_of(key).any(|call| call.act == Operation::Increment)
    }

    /// Whether a key was written with a TTL.
    fn expires(&self, key: &str) -> bool {
        self.calls_of(key).any(|call| matches!(call.act, Operation::SetFor(..)))
    }

    /// Runs all history checkers. Returns at most one violation per guarantee.
    #[must_use]
    pub fn check(&self) -> Vec<Violation> {
        type Check = fn(&History, &str) -> Result<(), String>;
        let checks: [(Promise, Check); 8] = [
            (Promise::NoLostAck, lost::check),
            (Promise::Linearizable, linearizable::check),
            (Promise::ExactlyOnce, exactly_once::check),
            (Promise::HonestErrors, honest_errors::check),
            (Promise::ProgramOrder, program_order::check),
            (Promise::SessionReads, session_reads::check),
            (Promise::NoSilentCorruption, silent_corruption::check),
            (Promise::ExpiryStays, expiry::check),
        ];
        let broken = |(promise, check): (Promise, Check)| {
            let what = self.keys().into_iter().find_map(|key| check(self, key).err())?;
            Some(Violation { promise, what })
        };
        checks.into_iter().filter_map(broken).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(at: u64, act: Operation, reply: Option<Value>) -> Call {
        let (begin, end) =
            (Duration::from_millis(at), reply.is_some().then(|| Duration::from_millis(at + 1)));
        Call { client: 1, readonly: false, node: 1, act, key: "k".to_owned(), begin, end, reply }
    }

    fn text(text: &str) -> Option<Value> {
        Some(Value::Bulk(text.as_bytes().to_vec()))
    }

    fn promises(calls: Vec<Call>, last: Option<u64>) -> Vec<Promise> {
        let last = vec![FinalValue { node: 1, key: "k".to_owned(), value: last }];
        let history = History { calls, final_values: last, now: Duration::from_secs(10) };
        history.check().into_iter().map(|violation| violation.promise).collect()
    }

    #[test]
    fn each_checker_finds_what_it_is_for() {
        let ok = || text("OK");
        let error = |text: &str| Some(Value::Error(text.to_owned()));
        assert_eq!(
            promises(vec![call(0, Operation::Set(1), ok()), call(5, Operation::Get, text("1"))], Some(1)),
            []
        );
        let lost = promises(vec![call(0, Operation::Set(1), ok())], None);
        assert!(lost.contains(&Promise::NoLostAck), "{lost:?}");
        let liar = promises(vec![call(0, Operation::Set(1), error("CLUSTERDOWN NOQUORUM no"))], Some(1));
        assert!(liar.contains(&Promise::HonestErrors), "{liar:?}");
        assert_eq!(promises(vec![call(0, Operation::Set(1), error("UNKNOWN so"))], Some(1)), []);
        assert_eq!(promises(vec![call(0, Operation::Set(1), error("UNKNOWN so"))], None), []);
        let invented = promises(vec![call(0, Operation::Set(1), ok())], Some(2));
        assert!(invented.contains(&Promise::NoSilentCorruption), "{invented:?}");
        let twice = promises(vec![call(0, Operation::Increment, Some(Value::Int(1)))], Some(2));
        assert_eq!(twice, [Promise::ExactlyOnce]);
        let order = promises(
            vec![call(0, Operation::Set(1), ok()), call(0, Operation::Get, Some(Value::Null))],
            Some(1),
        );
        assert!(order.contains(&Promise::ProgramOrder), "{order:?}");
        let expiring = Operation::SetFor(1, Duration::from_secs(1));
        let back = [
            call(0, expiring, ok()),
            call(5, Operation::Get, Some(Value::Null)),
            call(9, Operation::Get, text("1")),
        ];
        assert_eq!(promises(back.to_vec(), None), [Promise::ExpiryStays]);
        assert_eq!(promises(back[..2].to_vec(), None), []);
    }

    #[test]
    fn a_session_never_goes_back() {
        let mut calls = vec![call(0, Operation::Set(1), text("OK")), call(5, Operation::Set(2), text("OK"))];
        for (at, value) in [(10, "2"), (20, "1")] {
            let get = call(at, Operation::Get, text(value));
            calls.push(Call { client: 2, readonly: true, ..get });
        }
        assert_eq!(promises(calls.clone(), Some(2)), [Promise::SessionReads]);
        calls.swap(2, 3);
        assert_eq!(promises(calls, Some(2)), [], "a follower read may be stale");
    }
}
