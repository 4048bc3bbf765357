//! [`Cost`]: how a command is charged for its work and its memory (R217).
//!
//! Every command pays for its arguments before it runs, and for its reply afterwards. The cost in its record
//! says what else it needs. Apply depends on the charges, so those of a released cluster version must not
//! change.

use quorate_data::size::Size;
use quorate_data::value::Value;

use super::Command;
use crate::state::keyspace::Keyspace;
use crate::state::requests::budget::Charge;

/// The work for one argument: about that of adding a member to a large set.
const ARGUMENT_STEPS: u16 = 24;
/// The memory of one stored argument, beside its bytes.
const ARGUMENT_BYTES: u16 = 48;

/// Computes an upper bound of a command's needs, without running it. Arguments that the handler rejects may
/// give any result.
pub(crate) type Estimator = fn(&Inputs<'_>) -> Charge;

/// The cost of a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cost {
    pub(crate) kind: CostKind,
    argument_steps: u16,
    /// 0 for a command that stores nothing.
    argument_bytes: u16,
}

/// What a command needs beyond its arguments.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CostKind {
    /// Nothing. Removing an element is paid for by the command that has added it.
    Arguments,
    /// Work in proportion to its reply, and to what the handler reports as
    /// [scanned](crate::Reply::set_scanned).
    Reply,
    /// What this function says. If the handler reports what it has scanned, that replaces the steps of the
    /// estimate afterwards.
    Estimated(Estimator),
    /// What it finds out while it runs. The handler stays within the limits, and reports its work and its
    /// memory. It parses its arguments.
    Metered,
    /// What its script and the commands of that need.
    Script,
}

impl Cost {
    pub(crate) const ARGUMENTS: Self =
        Self { kind: CostKind::Arguments, argument_steps: ARGUMENT_STEPS, argument_bytes: ARGUMENT_BYTES };
    /// Like [`Self::ARGUMENTS`], for a write that adds no data. It runs whatever its request has stored.
    pub(crate) const REMOVAL: Self = Self::ARGUMENTS.stores_nothing();
    pub(crate) const REPLY: Self = Self { kind: CostKind::Reply, ..Self::ARGUMENTS };
    pub(crate) const METERED: Self = Self { kind: CostKind::Metered, ..Self::ARGUMENTS };
    pub(crate) const SCRIPT: Self = Self { kind: CostKind::Script, ..Self::REMOVAL };

    pub(crate) const fn estimated(estimator: Estimator) -> Self {
        Self { kind: CostKind::Estimated(estimator), ..Self::ARGUMENTS }
    }

    pub(crate) const fn stores_nothing(self) -> Self {
        Self { argument_bytes: 0, ..self }
    }

    /// Raises the work and the memory of each argument, including the name.
    pub(crate) const fn per_argument(self, argument_steps: u16, argument_bytes: u16) -> Self {
        Self { argument_steps, argument_bytes, ..self }
    }

    /// Whether the charge before the command runs is more than that for its arguments.
    #[inline]
    pub(crate) fn has_estimate(self) -> bool {
        matches!(self.kind, CostKind::Estimated(_) | CostKind::Metered)
    }

    #[inline]
    pub(crate) fn argument_steps(self, args: &[&[u8]]) -> u64 {
        args.len() as u64 * u64::from(self.argument_steps)
    }

    /// The charge for the arguments alone.
    #[inline]
    pub(crate) fn of_arguments(self, args: &[&[u8]]) -> Charge {
        let count = args.len() as u64;
        let stored = match self.argument_bytes {
            0 => 0,
            overhead => count * u64::from(overhead) + total_len(args),
        };
        Charge { steps: self.argument_steps(args), stored, temporary: 0 }
    }
}

/// The total length of some arguments.
#[inline]
pub(crate) fn total_len(args: &[&[u8]]) -> u64 {
    args.iter().map(|arg| arg.len() as u64).sum()
}

/// What an [`Estimator`] can see. Its lookups count neither as accesses nor as keys of the command.
pub(crate) struct Inputs<'a> {
    pub(crate) keyspace: &'a Keyspace,
    pub(crate) command: &'a Command,
    pub(crate) db: usize,
    pub(crate) args: &'a [&'a [u8]],
}

impl<'a> Inputs<'a> {
    pub(crate) fn get(&self, key: &[u8]) -> Option<&'a Value> {
        let hash = self.keyspace.settings.rules.hash(key);
        self.keyspace.live(self.db, hash, key).map(|record| &record.value)
    }

    /// The size of the value of a key. A stream or a queue counts as empty, because the commands on several
    /// values refuse them.
    pub(crate) fn size(&self, key: &[u8]) -> Size {
        let value = self.get(key).filter(|value| !matches!(value, Value::Stream(_) | Value::Queue(_)));
        value.map(Value::size).unwrap_or_default()
    }

    /// The sizes of the keys that the command reads. A write has its destination first.
    pub(crate) fn sources(&self) -> Vec<Size> {
        let positions = self.command.key_positions(self.args).unwrap_or_default();
        let destinations = usize::from(self.command.is_write());
        positions.iter().skip(destinations).map(|at| self.size(self.args[*at])).collect()
    }
}
