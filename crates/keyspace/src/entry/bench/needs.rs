//! What can be said of command lines before they run.

use std::collections::BTreeMap;

use quorate_data::level::{NEWEST, behaviour};

use crate::{
    command::{self, Categories, Command, Flags, KeyFlags, once::Number},
    entry::batch::{BatchBuilder, Element, Step},
    state::division::Division,
};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Needs {
    /// The keys that they name, in order.
    pub(super) keys: Vec<Box<[u8]>>,
    /// They may look at others.
    pub(super) may_search: bool,
    /// They have to do with scripts or functions.
    pub(super) has_scripts: bool,
    /// The session answers some of it, which cannot be taken back.
    pub(super) has_locals: bool,
    /// What is to be carried out once, by session and number, and the first of its keys.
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
                    // A number without a command stands for the whole transaction.
                    for number in lines.filter_map(|args| Number::of_step(args)?.ok()) {
                        needs.numbers.insert(number.pair(), needs.keys.get(first).cloned());
                    }
                }
            }
        }
        needs
    }

    /// Adds a line, with the job that `\0call` names and the command behind ONCE. Nothing runs that is nested deeper.
    fn add(&mut self, mut args: &[&[u8]]) {
        if let [b"\0call", _, _, _, job @ ..] = args
            && !job.is_empty()
        {
            self.add_command(args);
            args = job;
        }
        match args {
            [name, session, n, line @ ..] if name.eq_ignore_ascii_case(b"ONCE") => {
                let first = self.keys.len();
                if !line.is_empty() {
                    self.add_command(line);
                    if let Ok(number) = Number::parse(session, n) {
                        self.numbers.insert(number.pair(), self.keys.get(first).cloned());
                    }
                }
            }
            _ => self.add_command(args),
        }
    }

    fn add_command(&mut self, args: &[&[u8]]) {
        let Ok(command) = command::resolve_logged(args, behaviour(NEWEST)) else {
            // Some checks come before the one of its form.
            self.may_search = true;
            return;
        };
        let positions = command.key_positions(args);
        self.has_scripts |= command.categories.contains(Categories::SCRIPTING) || command.name == "\0call";
        self.may_search |= positions.is_err() || may_search(command);
        self.keys.extend(positions.unwrap_or_default().iter().map(|at| Box::from(args[*at])));
    }

    /// The shards that remember what was carried out once: those of its first keys, where it is looked for when it is sent again.
    pub(super) fn numbers(&self, division: &Division) -> BTreeMap<(u64, u64), usize> {
        let shard = |key: &Option<Box<[u8]>>| key.as_ref().map_or(0, |key| division.shard_of(key));
        self.numbers.iter().map(|(number, key)| (*number, shard(key))).collect()
    }
}

/// Whether a command may look at other keys than those that it names.
fn may_search(command: &Command) -> bool {
    let is_on_data = command.flags.intersects(Flags::READONLY | Flags::WRITE);
    command.categories.contains(Categories::SCRIPTING)
        || command.keys.iter().any(|spec| spec.flags.contains(KeyFlags::INCOMPLETE))
        || is_on_data && command.keys.is_empty()
        // Patterns make names out of elements.
        || command.name.starts_with("sort")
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
