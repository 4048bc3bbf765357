//! Statistics, audit log and ACL log for the commands of jobs.

use crate::{
    command::{
        admission::{audit_line, is_audited},
        meter::{Meter, Metered, Place},
        rights::Denial,
    },
    state::{
        keyspace::Keyspace,
        reports::{Calls, Report, Reports},
        users::Name,
    },
};

/// So much of a command line or a key is kept.
const TEXT_BYTES_MAX: usize = 1024;

/// Stands in for the connection that a job does not have.
pub(crate) struct JobMeter {
    user: Name,
    pub(crate) reports: Reports,
}

impl Meter for JobMeter {
    fn begin(&self) -> u64 {
        0
    }

    fn denied(&self, denial: &Denial<'_>, _: Place) {
        let object = denial.object[..denial.object.len().min(TEXT_BYTES_MAX)].to_vec();
        self.reports.push(Report::Denied {
            user: denial.user.to_vec(),
            reason: denial.reason.word(),
            object,
        });
    }

    fn end(&self, metered: &Metered<'_>) {
        let Metered { command, args, error, .. } = *metered;
        self.reports.count(command.name, Calls { total: 1, failed: error.is_some().into() });
        if is_audited(command) {
            let (mut line, outcome) = audit_line(command, args, error);
            // It is ASCII.
            line.truncate(TEXT_BYTES_MAX);
            self.reports.push(Report::Audited { user: self.user.clone(), line, outcome });
        }
    }
}

impl Keyspace {
    /// A meter for a job of this user.
    pub(crate) fn job_meter(&self, user: u64) -> JobMeter {
        let user = self.meta.users.by_number(user).map(|user| user.name().clone()).unwrap_or_default();
        JobMeter { user, reports: Reports::default() }
    }
}
