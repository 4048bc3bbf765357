//! What apply does without a client: the commands of jobs, and repairs. The node collects these reports for its statistics, its audit log
//! and its ACL log. Not replicated state.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use crate::state::{keyspace::Keyspace, users::Name};

/// The most reports that are buffered. Further ones are only counted.
const EVENTS_MAX: usize = 1000;

/// One event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Report {
    /// A job has executed a command that the audit log reports.
    Audited {
        /// The user of the job.
        user: Name,
        /// The command line, without secrets.
        line: String,
        /// `done`, or the error.
        outcome: String,
    },
    /// The user of a job lacks a permission.
    Denied {
        /// Its name.
        user: Vec<u8>,
        /// `command`, `key` or `channel`.
        reason: &'static str,
        /// The command, the key or the channel.
        object: Vec<u8>,
    },
    /// A key was removed because a command that panicked has damaged its value.
    Removed {
        /// Its database.
        db: usize,
        /// Its name.
        key: Vec<u8>,
    },
}

/// How often jobs have executed a command.
#[derive(Clone, Copy, Debug, Default)]
pub struct Calls {
    /// All executions.
    pub total: u64,
    /// Those that gave an error.
    pub failed: u64,
}

/// Everything reported since the node last collected it.
#[derive(Debug, Default)]
pub struct Reported {
    /// By the name of the command.
    pub calls: BTreeMap<&'static str, Calls>,
    /// The reports, oldest first.
    pub events: Vec<Report>,
    /// Events that did not fit.
    pub dropped: u64,
}

impl Reported {
    fn push(&mut self, report: Report) {
        if self.events.len() < EVENTS_MAX { self.events.push(report) } else { self.dropped += 1 }
    }

    fn count(&mut self, command: &'static str, more: Calls) {
        let calls = self.calls.entry(command).or_default();
        (calls.total, calls.failed) = (calls.total + more.total, calls.failed + more.failed);
    }
}

/// The buffered reports. They are in a mutex because the node takes them through a shared reference.
#[derive(Debug, Default)]
pub(crate) struct Reports(Mutex<Reported>);

impl Reports {
    fn lock(&self) -> MutexGuard<'_, Reported> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn push(&self, report: Report) {
        self.lock().push(report);
    }

    pub(crate) fn count(&self, command: &'static str, calls: Calls) {
        self.lock().count(command, calls);
    }

    /// Moves all reports of `others` here.
    pub(crate) fn append(&self, others: &Self) {
        let (new, mut all) = (others.take(), self.lock());
        new.calls.into_iter().for_each(|(command, calls)| all.count(command, calls));
        new.events.into_iter().for_each(|report| all.push(report));
        all.dropped += new.dropped;
    }

    fn take(&self) -> Reported {
        std::mem::take(&mut self.lock())
    }
}

impl Keyspace {
    /// Takes the reports since the last call.
    #[must_use]
    pub fn take_reports(&self) -> Reported {
        self.reports.take()
    }
}
