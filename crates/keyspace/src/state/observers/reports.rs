//! What apply does without a client: the commands of jobs, and repairs. The node collects these reports for
//! its statistics, its audit log and its ACL log. Not replicated state.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use crate::state::catalog::users::Name;
use crate::state::keyspace::Keyspace;

/// The most reports of one entry, apart from audit records. Further ones are only counted.
const EVENTS_MAX: usize = 1000;
/// The most memory for the audit records of one entry. Further ones are counted by user and command.
const AUDIT_BYTES_MAX: usize = 4 << 20;

/// One event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Report {
    /// A job has executed a command that the audit log reports.
    Audited {
        /// The user of the job.
        user: Name,
        /// The name of the command.
        command: &'static str,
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
    /// The audit records that did not fit, by user and command.
    pub summarized: BTreeMap<(Name, &'static str), u64>,
    /// Other events that did not fit.
    pub dropped: u64,
    audit_bytes: usize,
    other_events: usize,
}

impl Reported {
    fn push(&mut self, report: Report) {
        match &report {
            Report::Audited { user, command, .. } if self.audit_bytes >= AUDIT_BYTES_MAX => {
                return *self.summarized.entry((user.clone(), command)).or_default() += 1;
            }
            Report::Audited { line, outcome, .. } => {
                self.audit_bytes += size_of::<Report>() + line.len() + outcome.len()
            }
            _ if self.other_events >= EVENTS_MAX => return self.dropped += 1,
            _ => self.other_events += 1,
        }
        self.events.push(report);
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
        new.summarized.into_iter().for_each(|(of, count)| *all.summarized.entry(of).or_default() += count);
        all.dropped += new.dropped;
    }

    fn take(&self) -> Reported {
        std::mem::take(&mut self.lock())
    }
}

impl Keyspace {
    /// Whether there is anything to take. The exclusive reference avoids the lock.
    pub fn has_reports(&mut self) -> bool {
        let reported = self.reports.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        !reported.calls.is_empty() || !reported.events.is_empty()
    }

    /// Takes the reports since the last call.
    #[must_use]
    pub fn take_reports(&self) -> Reported {
        self.reports.take()
    }
}
