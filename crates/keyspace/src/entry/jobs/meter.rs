//! What is noted while a job runs: the work of its commands, and what a connection would report of them.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
};

use quorate_data::value::Value;

use crate::{
    command::{
        Command,
        admission::{audit_line, is_audited},
        meter::{Meter, Metered, Place},
        reach::named,
        rights::Denial,
    },
    state::{
        keyspace::Keyspace,
        reports::{Calls, Report, Reports},
        users::Name,
    },
};

/// What one element of a collection, or one key of a database, counts for in script steps.
const ELEMENT_STEPS: u64 = 20;
/// So many bytes of a string count for one step.
const BYTES_PER_STEP: u64 = 16;
/// So much of a command line or a key is reported.
const TEXT_BYTES_MAX: usize = 1024;

/// Commands whose work grows with the size of their keys, whatever the size of their arguments and of their reply.
const HEAVY: [&str; 27] = [
    "bitcount",
    "bitop",
    "copy",
    "georadius",
    "georadiusbymember",
    "geosearchstore",
    "lcs",
    "linsert",
    "lpos",
    "lrem",
    "pfmerge",
    "sdiff",
    "sdiffstore",
    "setrange",
    "sinter",
    "sintercard",
    "sinterstore",
    "sort",
    "sort_ro",
    "sunion",
    "sunionstore",
    "zdiff",
    "zdiffstore",
    "zinter",
    "zintercard",
    "zinterstore",
    "zunionstore",
];

/// See the module. It notes the same on every replica.
#[derive(Default)]
pub(super) struct JobMeter {
    /// By database and key: how many heavy commands have named it. `None` stands for all keys.
    uses: RefCell<BTreeMap<Scope, u64>>,
    was_denied: Cell<bool>,
    user: Name,
    reports: Reports,
}

type Scope = (usize, Option<Box<[u8]>>);

impl JobMeter {
    /// For a job of the user with this number.
    pub(super) fn new(keyspace: &Keyspace, user: u64) -> Self {
        let user = keyspace.users().by_number(user).map(|user| user.name().clone()).unwrap_or_default();
        Self { user, ..Self::default() }
    }

    /// Notes the command of the job itself.
    pub(super) fn note_command(&self, db: usize, args: &[&[u8]]) {
        if let Some(command) = named(args) {
            self.called(db, command, args);
        }
    }

    /// Whether a permission was denied.
    pub(super) fn was_denied(&self) -> bool {
        self.was_denied.get()
    }

    /// Keeps for the node what the job has done so far.
    pub(super) fn report(&self, keyspace: &Keyspace) {
        keyspace.reports.append(&self.reports);
    }

    /// The work of the heavy commands in script steps, estimated from the sizes that their keys have now.
    pub(super) fn steps(&self, keyspace: &Keyspace) -> u64 {
        let steps = |((db, key), uses): (&Scope, &u64)| {
            let steps = match key {
                Some(key) => {
                    keyspace.live(*db, keyspace.hash(key), key).map_or(0, |record| steps_of(&record.value))
                }
                None => keyspace.databases[*db].table.len() as u64 * ELEMENT_STEPS,
            };
            steps.saturating_mul(*uses)
        };
        self.uses.borrow().iter().map(steps).fold(0, u64::saturating_add)
    }
}

/// Counts lengths and not memory, which depends on the history of a replica.
fn steps_of(value: &Value) -> u64 {
    match value {
        Value::String(text) => text.len() as u64 / BYTES_PER_STEP,
        Value::List(list) => list.len() as u64 * ELEMENT_STEPS,
        value => value.member_count() as u64 * ELEMENT_STEPS,
    }
}

impl Meter for JobMeter {
    fn begin(&self) -> u64 {
        0
    }

    fn called(&self, db: usize, command: &'static Command, args: &[&[u8]]) {
        let note =
            |key: Option<&[u8]>| *self.uses.borrow_mut().entry((db, key.map(Box::from))).or_default() += 1;
        if command.name == "keys" {
            note(None);
        } else if HEAVY.contains(&command.name) {
            command.key_positions(args).unwrap_or_default().iter().for_each(|at| note(Some(args[*at])));
        }
    }

    fn denied(&self, denial: &Denial<'_>, _: Place) {
        self.was_denied.set(true);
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
