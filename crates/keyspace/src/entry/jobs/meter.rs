//! Metering of a running job: the cost of its commands, and the statistics and audit records that a
//! connection would report.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use quorate_data::value::ELEMENT_STEPS;

use crate::command::admission::{audit_line, is_audited};
use crate::command::invoke::meter::{CallContext, FinishedCommand, Meter};
use crate::command::permissions::Denial;
use crate::command::routing::resolve_any;
use crate::command::{Command, Props};
use crate::state::catalog::users::Name;
use crate::state::keyspace::Keyspace;
use crate::state::observers::reports::{Calls, Report, Reports};

/// The most bytes of a command line in an audit record.
const AUDIT_LINE_BYTES_MAX: usize = 64 << 10;
/// The most bytes of a key in a report.
const TEXT_BYTES_MAX: usize = 1024;

/// The meter of one job. It records the same on every replica.
#[derive(Default)]
pub(super) struct JobMeter {
    /// By database and key: how many heavy commands have named it. `None` stands for all keys.
    uses: RefCell<BTreeMap<Scope, u64>>,
    /// The work that the command of the job has counted itself.
    pub(super) counted_steps: Cell<u64>,
    was_denied: Cell<bool>,
    classifies_all_jobs: bool,
    user: Name,
    reports: Reports,
}

type Scope = (usize, Option<Box<[u8]>>);

impl JobMeter {
    /// For a job of the user with this number.
    pub(super) fn new(keyspace: &Keyspace, user: u64) -> Self {
        let user = keyspace.users().by_number(user).map(|user| user.name().clone()).unwrap_or_default();
        Self { user, classifies_all_jobs: keyspace.level().classifies_all_jobs, ..Self::default() }
    }

    /// Records the command of the job itself.
    pub(super) fn record_command(&self, db: usize, args: &[&[u8]]) {
        if let Some(command) = resolve_any(args) {
            self.called(db, command, args);
        }
    }

    /// Whether a permission was denied.
    pub(super) fn was_denied(&self) -> bool {
        self.was_denied.get()
    }

    /// Hands the reports of the job so far to the node.
    pub(super) fn report(&self, keyspace: &Keyspace) {
        keyspace.reports.append(&self.reports);
    }

    /// Below cluster version 9: the work of the heavy commands in script steps, estimated from the sizes that
    /// their keys have now.
    pub(super) fn steps(&self, keyspace: &Keyspace) -> u64 {
        let steps = |((db, key), uses): (&Scope, &u64)| {
            let steps = match key {
                Some(key) => {
                    keyspace.live(*db, keyspace.hash(key), key).map_or(0, |record| record.value.steps())
                }
                None => keyspace.databases[*db].table.len() as u64 * ELEMENT_STEPS,
            };
            steps.saturating_mul(*uses)
        };
        self.uses.borrow().iter().map(steps).fold(self.counted_steps.get(), u64::saturating_add)
    }
}

impl Meter for JobMeter {
    fn begin(&self) -> u64 {
        0
    }

    fn called(&self, db: usize, command: &'static Command, args: &[&[u8]]) {
        let note =
            |key: Option<&[u8]>| *self.uses.borrow_mut().entry((db, key.map(Box::from))).or_default() += 1;
        if command.props.contains(Props::HEAVY | Props::ALL_KEYS) {
            note(None);
        } else if command.has(Props::HEAVY) || self.classifies_all_jobs && command.has(Props::HEAVY_FROM_8) {
            command.key_positions(args).unwrap_or_default().iter().for_each(|at| note(Some(args[*at])));
        }
    }

    fn denied(&self, denial: &Denial<'_>, _: CallContext) {
        self.was_denied.set(true);
        let object = denial.object[..denial.object.len().min(TEXT_BYTES_MAX)].to_vec();
        self.reports.push(Report::Denied {
            user: denial.user.to_vec(),
            reason: denial.reason.word(),
            object,
        });
    }

    fn end(&self, metered: &FinishedCommand<'_>) {
        let FinishedCommand { command, args, error, .. } = *metered;
        self.reports.count(command.name, Calls { total: 1, failed: error.is_some().into() });
        if is_audited(command) {
            // Apply cannot ask the parameter table, so every value counts as a secret.
            let (line, outcome) = audit_line(command, args, error, |_| true);
            let (line, outcome) = (abbreviated(line), abbreviated(outcome));
            self.reports.push(Report::Audited {
                user: self.user.clone(),
                command: command.name,
                line,
                outcome,
            });
        }
    }
}

fn abbreviated(text: String) -> String {
    match text.split_at(text.floor_char_boundary(AUDIT_LINE_BYTES_MAX)) {
        (_, "") => text,
        (start, rest) => format!("{start}... ({} more bytes)", rest.len()),
    }
}
