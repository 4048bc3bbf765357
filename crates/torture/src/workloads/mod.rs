//! The workloads of job queues, JSON documents, filters and search. The clients mix their operations with
//! those on Redis types.
//!
//! Each module has the operations of one workload, the reads of its final state, and its checker. An
//! operation is one command.

mod filters;
mod jobs;
mod json;
mod search;
mod state;

use std::time::Duration;

use quorate_checkers::{OpOutcome, Violation};
use quorate_resp::Value;
use serde::Serialize;

use crate::history::{Answer, Call, Event};

pub(crate) use state::{Chooser, WorkloadVerdict, Workloads};

/// The operations on one feature of Quorate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Workload {
    Jobs,
    Json,
    Filters,
    Search,
}

impl Workload {
    pub(crate) const ALL: [Self; 4] = [Self::Jobs, Self::Json, Self::Filters, Self::Search];

    /// The name in the report.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Jobs => "jobs",
            Self::Json => "json",
            Self::Filters => "filters",
            Self::Search => "search",
        }
    }

    /// The first cluster version that has its commands.
    fn cluster_version(self) -> u64 {
        match self {
            Self::Jobs => 6,
            Self::Json | Self::Filters | Self::Search => 8,
        }
    }

    /// What [`Request::is_progress`] counts.
    fn progress(self) -> &'static str {
        match self {
            Self::Jobs => "completed jobs",
            Self::Json => "reads that returned a written value",
            Self::Filters => "queries that found an item",
            Self::Search => "searches that found a document",
        }
    }

    /// The start of the description of each of its violations.
    fn label(self) -> String {
        format!("{} workload: ", self.name())
    }
}

/// An operation of a workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub(crate) enum Operation {
    Jobs(jobs::Call),
    Json(json::Call),
    Filters(filters::Call),
    Search(search::Call),
}

impl Operation {
    pub(crate) fn workload(&self) -> Workload {
        match self {
            Self::Jobs(_) => Workload::Jobs,
            Self::Json(_) => Workload::Json,
            Self::Filters(_) => Workload::Filters,
            Self::Search(_) => Workload::Search,
        }
    }

    pub(crate) fn request(&self) -> &dyn Request {
        match self {
            Self::Jobs(call) => call,
            Self::Json(call) => call,
            Self::Filters(call) => call,
            Self::Search(call) => call,
        }
    }
}

/// What a client needs to know about an operation.
pub(crate) trait Request {
    /// The command and its arguments.
    fn command(&self) -> Vec<String>;
    /// Interprets a reply. Returns `None` for a reply of the wrong type, and for the errors that any command
    /// can get.
    fn answer(&self, reply: &Value) -> Option<Answer>;
    /// Whether the operation is a write.
    fn writes(&self) -> bool;
    /// The category of the operation in the report.
    fn kind(&self) -> &'static str;
    /// Whether this result shows that the workload has both written and read something.
    fn is_progress(&self, answer: &Answer) -> bool;
}

/// An operation with its result, as the checkers take it.
#[derive(Debug, Clone)]
struct Step<C> {
    call: C,
    answer: Answer,
    begin: Duration,
    end: Duration,
    /// Whether it is a read of the final state.
    is_final: bool,
}

impl<C> Step<C> {
    fn outcome(&self) -> OpOutcome {
        self.answer.outcome()
    }

    /// When the reply arrived, or `None` if the outcome is unknown.
    fn known_end(&self) -> Option<Duration> {
        (self.outcome() != OpOutcome::Unknown).then_some(self.end)
    }
}

/// The steps of each workload.
#[derive(Default)]
struct Histories {
    jobs: Vec<Step<jobs::Call>>,
    json: Vec<Step<json::Call>>,
    filters: Vec<Step<filters::Call>>,
    search: Vec<Step<search::Call>>,
}

impl Histories {
    fn new<'a>(events: impl Iterator<Item = &'a Event>) -> Self {
        let mut histories = Self::default();
        for event in events {
            if let Call::Workload(operation) = event.call {
                histories.push(operation, event.answer.clone(), event.called(), event.answered(), false);
            }
        }
        histories
    }

    fn push(&mut self, operation: Operation, answer: Answer, begin: Duration, end: Duration, is_final: bool) {
        match operation {
            Operation::Jobs(call) => self.jobs.push(Step { call, answer, begin, end, is_final }),
            Operation::Json(call) => self.json.push(Step { call, answer, begin, end, is_final }),
            Operation::Filters(call) => self.filters.push(Step { call, answer, begin, end, is_final }),
            Operation::Search(call) => self.search.push(Step { call, answer, begin, end, is_final }),
        }
    }
}

/// The operations that read the final state of everything that the history has written.
pub(crate) fn final_reads<'a>(events: impl Iterator<Item = &'a Event>) -> Vec<Operation> {
    let histories = Histories::new(events);
    let mut reads = Vec::new();
    reads.extend(jobs::final_reads(once_started(&histories.jobs)).map(Operation::Jobs));
    reads.extend(json::final_reads(once_started(&histories.json)).map(Operation::Json));
    reads.extend(filters::final_reads(once_started(&histories.filters)).map(Operation::Filters));
    reads.extend(search::final_reads(once_started(&histories.search)).map(Operation::Search));
    reads
}

/// Returns no steps unless one was acknowledged. A state that is restored to an earlier time may lack the
/// commands of the workload, or its index.
fn once_started<C>(steps: &[Step<C>]) -> &[Step<C>] {
    if steps.iter().any(|step| step.outcome() == OpOutcome::Acknowledged) { steps } else { &[] }
}

/// Checks the history of each workload, together with the results of [`final_reads`] at the time `at`.
pub(crate) fn check(events: &[Event], final_reads: &[(Operation, Answer)], at: Duration) -> Vec<Violation> {
    let mut histories = Histories::new(events.iter());
    for (operation, answer) in final_reads {
        histories.push(*operation, answer.clone(), at, at, true);
    }

    let found = [
        (Workload::Jobs, jobs::check(&histories.jobs)),
        (Workload::Json, json::check(&histories.json)),
        (Workload::Filters, filters::check(&histories.filters)),
        (Workload::Search, search::check(&histories.search)),
    ];
    let mut labeled = Vec::new();
    for (workload, violations) in found {
        for Violation { promise, what } in violations {
            labeled.push(Violation::new(promise, workload.label() + &what));
        }
    }
    labeled
}

/// Splits a command whose arguments contain no spaces.
fn words(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

/// Parses an integer, or a string of digits.
fn number(value: &Value) -> Option<u64> {
    match value {
        Value::Int(number) => u64::try_from(*number).ok(),
        _ => value.as_str()?.parse().ok(),
    }
}

/// The code of an error reply.
fn error_code(reply: &Value) -> Option<&str> {
    reply.as_error()?.split(' ').next()
}

#[cfg(test)]
mod testing {
    use quorate_checkers::Promise;

    use super::*;

    /// An operation that begins after `at` milliseconds, and takes one.
    pub(super) fn step<C>(at: u64, call: C, answer: Answer) -> Step<C> {
        let begin = Duration::from_millis(at);
        Step { call, answer, begin, end: begin + Duration::from_millis(1), is_final: false }
    }

    /// A read of the final state.
    pub(super) fn last<C>(call: C, answer: Answer) -> Step<C> {
        Step { is_final: true, ..step(1000, call, answer) }
    }

    pub(super) fn refused() -> Answer {
        Answer::Refused("CLUSTERDOWN".into())
    }

    pub(super) fn unknown() -> Answer {
        Answer::Unknown("UNKNOWN".into())
    }

    pub(super) fn promises(violations: Vec<Violation>) -> Vec<Promise> {
        violations.into_iter().map(|violation| violation.promise).collect()
    }
}
