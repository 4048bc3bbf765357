//! The history: the operations of the clients, and their results. These types define the format of
//! `history.jsonl`.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_checkers::OpOutcome;
use serde::Serialize;

use crate::keys::is_multi_key;
use crate::workloads::Operation;

/// One operation of one client.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Event {
    /// The client ID.
    pub(crate) client: u16,
    /// The connection ID, unique in the run.
    pub(crate) connection: u64,
    /// The node ID, or 0 if the client did not know it.
    pub(crate) node: u64,
    /// When the operation was sent, in nanoseconds since the clients started.
    pub(crate) begin: u64,
    /// When the reply arrived, or the client timed out.
    pub(crate) end: u64,
    pub(crate) call: Call,
    pub(crate) answer: Answer,
}

/// An operation. The numbers in it identify keys: see [`crate::keys`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Call {
    /// SET of a key that no other operation writes.
    Note(u64),
    /// SET of a shared key, or MSET of several, to a unique value.
    Write { register: u64, value: u64 },
    /// GET or MGET of a register.
    Read { register: u64 },
    /// INCR. With `follower`, it is sent on a READONLY connection.
    Increment { counter: u64, follower: bool },
    /// GET of a counter.
    Count { counter: u64, follower: bool },
    /// RPUSH of a unique value to a list.
    Append { list: u64, value: u64 },
    /// LRANGE of the whole list.
    List { list: u64 },
    /// RPUSH of a unique value to a queue.
    Push { queue: u64, value: u64 },
    /// BLPOP.
    Pop { queue: u64 },
    /// WATCH, two GETs, MULTI, two SETs, an RPUSH to the journal, EXEC.
    Transfer { number: u64, from: usize, to: usize, amount: i64, seen: (i64, i64) },
    /// A transfer by a script that declares only the payer as a key.
    Payment { number: u64, from: usize, to: usize, amount: i64 },
    /// MGET of all balances.
    Total,
    /// All balances and the length of the journal, in one MULTI/EXEC.
    Audit,
    /// SET with a TTL, once per key.
    Mortal { key: u64, ttl_ms: u64 },
    /// EXISTS of a key with a TTL.
    Sight { key: u64 },
    /// SET, GET, SET, GET of a unique key in one pipeline. The values are `key * 2` and `key * 2 + 1`.
    Pipeline { key: u64 },
    /// An operation on a job queue, a JSON document, a filter or a search index.
    #[serde(untagged)]
    Workload(Operation),
}

/// The result of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Answer {
    /// OK.
    Done,
    /// The value of a counter, the length of a list, or a position in the journal.
    Number(u64),
    /// A value, or null.
    Value(Option<u64>),
    /// A list's elements.
    Values(Vec<u64>),
    /// The keys of a multi-key register had different values.
    Torn(Vec<Answer>),
    /// The sum of all balances.
    Sum(i64),
    /// The balances and the journal length that an audit read.
    Balances { balances: Vec<i64>, place: u64 },
    /// A job, and the token of its claim.
    Claim { job: u64, token: u64 },
    /// The results of a search: the version of the document in each slot.
    Documents(BTreeMap<usize, u64>),
    /// EXEC failed because a watched key had changed, or QACK because its token was not valid.
    Aborted,
    /// The code of an error that means "not applied".
    Refused(String),
    /// An error that leaves the outcome unknown, or a broken connection.
    Unknown(String),
    /// One result for each command of a pipeline.
    Each(Vec<Answer>),
}

impl Answer {
    /// Whether the operation took effect.
    pub(crate) fn outcome(&self) -> OpOutcome {
        match self {
            Self::Aborted | Self::Refused(_) => OpOutcome::Refused,
            Self::Unknown(_) => OpOutcome::Unknown,
            // A pipeline has the outcome of its first command that was not refused.
            Self::Each(answers) => answers
                .iter()
                .map(Self::outcome)
                .find(|f| *f != OpOutcome::Refused)
                .unwrap_or(OpOutcome::Refused),
            _ => OpOutcome::Acknowledged,
        }
    }
}

impl Call {
    /// Whether the operation is a write.
    pub(crate) fn writes(&self) -> bool {
        if let Self::Workload(operation) = self {
            return operation.request().writes();
        }
        !matches!(
            self,
            Self::Read { .. }
                | Self::Count { .. }
                | Self::List { .. }
                | Self::Audit
                | Self::Total
                | Self::Sight { .. }
        )
    }

    /// The category of the operation in the report.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Note(_) => "unique writes",
            Self::Write { register, .. } if is_multi_key(*register) => "writes of several keys (MSET)",
            Self::Read { register } if is_multi_key(*register) => "reads of several keys (MGET)",
            Self::Write { .. } => "register writes",
            Self::Read { .. } => "register reads",
            Self::Increment { .. } => "increments",
            Self::Count { follower: false, .. } => "counter reads",
            Self::Count { follower: true, .. } => "READONLY reads",
            Self::Append { .. } => "list appends",
            Self::List { .. } => "list reads",
            Self::Push { .. } => "queue pushes",
            Self::Pop { .. } => "queue pops (BLPOP)",
            Self::Transfer { .. } => "transfers (WATCH, MULTI, EXEC)",
            Self::Payment { .. } => "transfers (EVAL)",
            Self::Total => "totals (MGET)",
            Self::Audit => "audits (MULTI, EXEC)",
            Self::Mortal { .. } => "writes with expiry",
            Self::Sight { .. } => "reads of expiring keys",
            Self::Pipeline { .. } => "pipelines",
            Self::Workload(operation) => operation.request().kind(),
        }
    }
}

impl Event {
    /// When the operation was sent.
    pub(crate) fn called(&self) -> Duration {
        Duration::from_nanos(self.begin)
    }

    /// When the reply arrived.
    pub(crate) fn answered(&self) -> Duration {
        Duration::from_nanos(self.end)
    }

    /// When the reply arrived, or `None` if the outcome is unknown.
    pub(crate) fn known_end(&self) -> Option<Duration> {
        (self.answer.outcome() != OpOutcome::Unknown).then(|| self.answered())
    }
}
