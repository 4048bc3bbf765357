//! Static analysis of command lines: what they need before they run.

use std::collections::BTreeMap;

use quorate_data::level::{NEWEST, behaviour};

use crate::command::invoke::view_keys::has_undeclared_keys;
use crate::command::patterns::idempotent_retries::RequestId;
use crate::command::{self, Categories, Nested, is_once};
use crate::entry::batch::{BatchBuilder, Element, Step};
use crate::state::sharding::slot_map::SlotMap;

/// The keys and other state that the commands of a transaction need.
#[derive(Debug, Default)]
pub(super) struct Needs {
    /// The keys that they name.
    pub(super) keys: Vec<Box<[u8]>>,
    /// They may access keys that they do not name.
    pub(super) has_undeclared_keys: bool,
    /// They use scripts or functions.
    pub(super) has_scripts: bool,
    /// The session executes some steps, which cannot be rolled back.
    pub(super) has_locals: bool,
    /// Maps each ONCE session and sequence number to the first key of its command.
    numbers: BTreeMap<(u64, u64), Option<Box<[u8]>>>,
}

impl Needs {
    pub(super) fn of(elements: &[Element<'_>]) -> Self {
        let mut needs = Self::default();
        for element in elements {
            match element {
                Element::Command { args, .. } => needs.add(args),
                Element::Transaction { steps, .. } => {
                    needs.has_locals |= steps.iter().any(|step| matches!(step, Step::Local(_)));
                    let first = needs.keys.len();
                    let lines = steps.iter().filter_map(|step| match step {
                        Step::Command { args, .. } => Some(args),
                        Step::Local(_) => None,
                    });
                    lines.clone().for_each(|args| needs.add(args));
                    // ONCE without a command covers the whole transaction.
                    for number in lines.filter_map(|args| RequestId::of_step(args)?.ok()) {
                        needs.numbers.insert(number.pair(), needs.keys.get(first).cloned());
                    }
                }
            }
        }
        if needs.may_find_keys() {
            needs.keys.sort_unstable();
        }
        needs
    }

    pub(super) fn may_find_keys(&self) -> bool {
        self.has_undeclared_keys || self.has_scripts
    }

    /// Whether a loaded key is one that the commands have found by running. The size of the request does not
    /// limit the number of those.
    pub(super) fn is_undeclared(&self, key: &[u8]) -> bool {
        self.may_find_keys() && self.keys.binary_search_by(|named| (**named).cmp(key)).is_err()
    }

    /// Adds a command line, unwrapping `\0call` and ONCE. Deeper nesting is never executed.
    fn add(&mut self, mut args: &[&[u8]]) {
        if let [b"\0call", _, _, _, job @ ..] = args
            && !job.is_empty()
        {
            self.add_command(args);
            args = job;
        }
        match args {
            [name, session, n, line @ ..] if is_once(name) => {
                let first = self.keys.len();
                if !line.is_empty() {
                    self.add_command(line);
                    if let Ok(number) = RequestId::parse(session, n) {
                        self.numbers.insert(number.pair(), self.keys.get(first).cloned());
                    }
                }
            }
            _ => self.add_command(args),
        }
    }

    fn add_command(&mut self, args: &[&[u8]]) {
        let Ok(command) = command::resolve_logged(args, behaviour(NEWEST)) else {
            // Some checks run before the command is validated, and may look up keys.
            self.has_undeclared_keys = true;
            return;
        };
        let positions = command.key_positions(args);
        self.has_scripts |=
            command.categories.contains(Categories::SCRIPTING) || command.nested == Nested::DueJob;
        self.has_undeclared_keys |= positions.is_err() || has_undeclared_keys(command);
        self.keys.extend(positions.unwrap_or_default().iter().map(|at| Box::from(args[*at])));
    }

    /// The shard that stores the result of each ONCE command: that of its first key, where a retry looks for
    /// it.
    pub(super) fn numbers(&self, slot_map: &SlotMap) -> BTreeMap<(u64, u64), usize> {
        let shard = |key: &Option<Box<[u8]>>| key.as_ref().map_or(0, |key| slot_map.shard_of(key));
        self.numbers.iter().map(|(number, key)| (*number, shard(key))).collect()
    }
}

/// Adds an element to a batch, without its watches.
pub(super) fn put(batch: &mut BatchBuilder, element: &Element<'_>) {
    match element {
        Element::Command { user, db, args, .. } => _ = batch.command_by(*user, *db, args),
        Element::Transaction { user, steps, .. } => {
            batch.open_transaction(*user, 0);
            batch.open_steps(steps.len());
            for step in steps {
                match step {
                    Step::Command { db, args } => batch.step_command(*db, args),
                    Step::Local(number) => batch.step_local(*number),
                }
            }
        }
    }
}
