//! [`Budget`]: the work and the memory that the current request and its log entry have used (R217).
//!
//! A request is a command or a transaction of an entry, a job, or the retry of a blocked command. Its
//! commands are charged before they run. The charges for stored bytes ignore what a command overwrites or
//! deletes, so their sum is an upper bound. Once that sum is large, the written keys are recorded. Before a
//! request is refused, the present size of those keys replaces the sum.
//!
//! All of this depends only on the log, so every replica refuses the same command.

use std::collections::BTreeMap;

use quorate_data::error::CommandError;
use quorate_inject::{Bug, is_injected};

use super::memory_stamp::MemoryStamp;
use super::request_limits::Limits;
use super::undo_charges::{SharedValues, UndoUsage};
use crate::state::keyspace::Keyspace;

/// The work of sorting one member, and of adding it to a new sorted set.
pub(crate) const SORT_STEPS: u64 = 32;
/// One step copies, hashes or compares this many bytes.
pub(crate) const BYTES_PER_STEP: u64 = 32;

/// The memory of a key without its name and its value, including the record that it was written.
const KEY_BYTES: u64 = 160;
/// The written keys are measured again after this part of the limit has been charged, so that measuring takes
/// amortized constant time.
const MEASUREMENT_PARTS: u64 = 16;
/// The keys of an entry are recorded once it has built this part of what it may.
const UNTRACKED_BUILT_PARTS: u64 = 8;
/// Estimating a command takes at most about this part of its work.
const ESTIMATE_PARTS: u64 = 4;
/// A request that needs more is not executed speculatively, because each worker thread would need that much.
pub(super) const SPECULATION_BYTES_MAX: u64 = 32 << 20;

/// The keys that were written, by database and name, and whether each got a new value.
pub(crate) type WrittenKeys = BTreeMap<(usize, Vec<u8>), bool>;

/// What a command needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Charge {
    /// Its work. A step is about 10 ns.
    pub steps: u64,
    /// The bytes that it adds to the keys.
    pub stored: u64,
    /// The further bytes that it needs while it runs.
    pub temporary: u64,
}

impl Charge {
    /// Only work.
    pub(crate) fn of_steps(steps: u64) -> Self {
        Self { steps, ..Self::default() }
    }

    /// The charge of two parts of one command.
    #[must_use]
    pub(crate) fn plus(self, other: Self) -> Self {
        // Sums of a few charges do not overflow.
        const MAX: u64 = 1 << 56;
        Self {
            steps: self.steps.saturating_add(other.steps).min(MAX),
            stored: self.stored.saturating_add(other.stored).min(MAX),
            temporary: self.temporary.saturating_add(other.temporary).min(MAX),
        }
    }
}

/// The limit that a request has exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum Exceeded {
    Steps,
    /// The earlier requests of the entry have together exceeded the steps of one.
    EntrySteps,
    Memory,
    ScriptSteps,
    ScriptMemory,
}

impl Exceeded {
    /// The error code, and the end of a sentence about the request.
    fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::Steps => ("ERR", "it needs more steps than request-steps-max allows"),
            Self::EntrySteps => {
                ("OVERLOADED", "earlier requests of its log entry have used up request-steps-max")
            }
            Self::Memory => ("OOM", "it needs more memory than request-memory-max allows"),
            Self::ScriptSteps => ("ERR", "a script took more steps than script-steps-max allows"),
            Self::ScriptMemory => ("OOM", "a script needs more memory than script-memory-max allows"),
        }
    }

    pub(crate) fn command_error(self) -> CommandError {
        let (code, cause) = self.describe();
        CommandError::new(format!("{code} the command was not applied: {cause}"))
    }

    pub(crate) fn script_error(self) -> CommandError {
        let (code, cause) = self.describe();
        CommandError::new(format!("{code} the script was ended: {cause}. Its writes were rolled back."))
    }

    pub(crate) fn transaction_error(self) -> CommandError {
        let (code, cause) = self.describe();
        CommandError::new(format!("EXECABORT Transaction discarded because of: {code} {cause}"))
    }
}

/// Whether a command can be refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Enforcement {
    #[default]
    Enforced,
    /// The request is known to fit.
    Checked,
    /// Another shard has committed the transaction, under the limits of another host (R28).
    Committed,
}

/// The sum of the charges of a request or an entry.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    steps: u64,
    /// An upper bound of the bytes that it has added.
    stored: u64,
    /// The bytes that it has been charged beyond its arguments. A measurement does not lower them.
    built: u64,
    /// The part of `stored` that no measurement finds: from before its keys were recorded, or [outside the
    /// keys](Keyspace::charge_retained).
    untracked: u64,
    /// The bytes of its [effects](Keyspace::charge_effects) that are not in `stored`.
    uncounted_effects: u64,
    /// `stored` after the last measurement.
    measured: u64,
    /// The largest temporary memory of a command.
    temporary: u64,
    undo: UndoUsage,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Budget {
    limits: Limits,
    /// The finished requests of the entry.
    entry: Usage,
    /// The keys that they have written, once those are recorded. [`Keyspace::written`] has those of the
    /// current request.
    entry_keys: Option<WrittenKeys>,
    request: Usage,

    /// Up to these totals of the request, a charge is only added.
    unchecked_steps: u64,
    unchecked_bytes: u64,
    pub(crate) enforcement: Enforcement,
    exceeded: Option<Exceeded>,
    /// The hash of the key whose compact value the running command has changed.
    pub(crate) changed_compact: Option<u64>,
    /// Valid once the request has used up its free words.
    pub(super) shared_values: SharedValues,
}

impl Default for Budget {
    fn default() -> Self {
        Self::new(Limits::NONE)
    }
}

impl Budget {
    fn new(limits: Limits) -> Self {
        Self {
            limits,
            entry: Usage::default(),
            entry_keys: None,
            request: Usage::default(),

            unchecked_steps: limits.steps,
            unchecked_bytes: limits.untracked_bytes,
            enforcement: Enforcement::Enforced,
            exceeded: None,
            changed_compact: None,
            shared_values: SharedValues::default(),
        }
    }

    /// The limits that a handler must observe itself.
    pub(crate) fn limits(&self) -> Limits {
        if self.enforcement == Enforcement::Committed { Limits::NONE } else { self.limits }
    }

    /// The limit that the request has exceeded. Its further commands are refused.
    pub(crate) fn exceeded(&self) -> Option<Exceeded> {
        self.exceeded
    }

    /// Whether a script outside a transaction must have no effect. Beyond `script-steps-max` or
    /// `script-memory-max` it fails as with any other error, which the released versions promise.
    pub(crate) fn must_roll_back_script(&self) -> bool {
        matches!(self.exceeded, Some(Exceeded::Steps | Exceeded::EntrySteps | Exceeded::Memory))
            && !is_injected(Bug::ScriptHalfApplied)
    }

    pub(crate) fn set_exceeded(&mut self, limit: Exceeded) {
        self.exceeded.get_or_insert(limit);
        self.unchecked_steps = 0;
    }

    /// The sum of the charges of the request.
    pub(crate) fn charged(&self) -> Charge {
        let Usage { steps, stored, temporary, .. } = self.request;
        Charge { steps, stored, temporary }
    }

    /// Charges work that is already done.
    #[inline]
    pub(crate) fn add_steps(&mut self, steps: u64) {
        self.request.steps += steps;
    }

    pub(super) fn undo_usage(&mut self) -> &mut UndoUsage {
        &mut self.request.undo
    }

    /// The bytes that the request has been charged beyond its arguments.
    pub(crate) fn built(&self) -> u64 {
        self.request.built
    }

    /// Records that this much of the stored bytes of a charge are not arguments.
    pub(crate) fn note_built(&mut self, bytes: u64) {
        self.request.built = self.request.built.saturating_add(bytes);
    }

    /// Whether the entry has built so much that its keys must be recorded.
    fn has_built_much(&self) -> bool {
        self.entry.built > self.limits.built_bytes / UNTRACKED_BUILT_PARTS
    }

    /// The stored bytes from which memory is short for the rest of the entry. The room for arguments does not
    /// cover what commands build. Behind large writes, two thirds of their room stay for the last request.
    fn entry_bytes_max(&self) -> u64 {
        let Limits { bytes, built_bytes, entry_bytes, .. } = self.limits;
        let half = (bytes / 2).min(entry_bytes / 3);
        if self.entry.built > built_bytes { built_bytes.min(half) } else { half }
    }

    /// Records temporary memory that a handler has itself kept within the limit.
    pub(crate) fn note_temporary(&mut self, bytes: u64) {
        self.request.temporary = self.request.temporary.max(bytes);
    }

    /// Replaces the estimated work of a command by the work that it has done.
    #[inline]
    pub(crate) fn replace_steps(&mut self, estimated: u64, done: u64) {
        self.request.steps = (self.request.steps + done).saturating_sub(estimated);
    }

    /// Takes back the work since the request had `steps`. A script pays for its commands from its own budget.
    pub(crate) fn reset_steps(&mut self, steps: u64) {
        self.request.steps = steps;
    }

    /// Takes back the work of a dry run of a transaction. The real run follows, and a speculative execution
    /// has no dry run.
    pub(crate) fn forget_dry_run(&mut self) {
        self.request.steps = 0;
    }

    /// Whether a request with these further charges certainly stays within its limits.
    pub(crate) fn certainly_fits(&self, charge: Charge) -> bool {
        self.request.steps + charge.steps <= self.unchecked_steps
            && self.request.stored + charge.stored <= self.bytes_max()
    }

    /// Whether further memory outside the keys fits into the host, beside what the request has stored.
    pub(crate) fn host_has_room(&self, bytes: u64) -> bool {
        let host_bytes = self.limits.host_bytes;
        // `stored` is only an upper bound, so it never takes all the room.
        self.enforcement != Enforcement::Enforced
            || bytes <= host_bytes - self.request.stored.min(host_bytes / 2)
    }

    /// Whether work that cannot be refused has taken the request far beyond a limit. Optional parts of it are
    /// then left out.
    pub(crate) fn is_overdrawn(&self) -> bool {
        let Limits { steps, bytes, .. } = self.limits;
        self.request.steps > steps || self.request.stored > bytes.saturating_add(bytes / 2)
    }

    /// Whether the entry may have stored so much that further jobs should wait for the next one.
    pub(crate) fn is_entry_large(&self) -> bool {
        self.entry.stored + self.request.stored > self.entry_bytes_max()
    }

    /// The memory limit of the request. It shrinks only after memory has become short, so no entry stores
    /// more than 1.5 times the limit. Behind large writes, it also ends where their room does.
    fn bytes_max(&self) -> u64 {
        let Limits { bytes, entry_bytes, .. } = self.limits;
        let own = bytes.saturating_sub(self.entry.stored.saturating_sub(bytes / 2));
        own.min(entry_bytes.saturating_sub(self.entry.stored))
    }

    /// The budget of a speculative request, as if it were the first of the entry.
    pub(crate) fn for_speculation(&self) -> Self {
        let untracked_bytes = self.limits.untracked_bytes.min(SPECULATION_BYTES_MAX);
        let limits = if self.limits.steps == u64::MAX {
            self.limits
        } else {
            Limits { untracked_bytes, ..self.limits }
        };
        Self::new(limits)
    }

    /// Whether serial execution would only have added up the charges of a request, which has just begun.
    pub(crate) fn is_unchecked(&self, charge: Charge) -> bool {
        self.unchecked_steps > 0 && self.entry_keys.is_none() && charge.stored <= self.unchecked_bytes
    }

    /// Sets the charges of a request to those of its speculative execution.
    pub(crate) fn set_charged(&mut self, Charge { steps, stored, temporary }: Charge) {
        self.request = Usage { steps, stored, temporary, ..Usage::default() };
    }

    pub(crate) fn steps_max(&self) -> u64 {
        self.limits.steps
    }
}

impl Keyspace {
    /// The charges of the last request: its steps, its stored bytes, and the largest temporary memory of its
    /// commands.
    #[must_use]
    pub fn last_charge(&self) -> Charge {
        self.budget.charged()
    }

    /// The steps that the requests of the last entry were charged.
    #[must_use]
    pub fn entry_steps(&self) -> u64 {
        self.budget.entry.steps + self.budget.request.steps
    }

    /// An upper bound of the bytes that the last entry has added to the keys beyond its arguments.
    #[must_use]
    pub fn entry_built_bytes(&self) -> u64 {
        self.budget.entry.built.saturating_add(self.budget.request.built)
    }

    /// Starts the budget of an entry.
    pub(crate) fn begin_budget(&mut self, stamp: MemoryStamp, payload_bytes: usize) {
        let limits = self.limits(stamp, payload_bytes as u64);
        self.budget = Budget::new(limits);
    }

    /// Ends the budget of an entry.
    pub(crate) fn end_budget(&mut self, stamp: MemoryStamp) {
        self.written = None;
        self.budget.entry_keys = None;
        let bytes = |usage: Usage| usage.stored + usage.uncounted_effects;
        self.outdate_stamps(stamp, bytes(self.budget.entry) + bytes(self.budget.request));
    }

    /// Ends the previous request of the entry, and starts the next one. Memory may become short.
    #[inline]
    pub(crate) fn begin_request(&mut self) {
        let budget = &mut self.budget;
        let request = std::mem::take(&mut budget.request);
        budget.entry.steps += request.steps;
        budget.entry.stored += request.stored;
        budget.entry.uncounted_effects += request.uncounted_effects;
        budget.entry.built = budget.entry.built.saturating_add(request.built);

        let is_recorded = self.written.is_some() || budget.has_built_much();
        if is_recorded || budget.exceeded.is_some() || budget.entry.steps > budget.limits.steps {
            self.end_large_request(request);
        } else {
            budget.unchecked_bytes = budget.unchecked_bytes.saturating_sub(request.stored);
        }
    }

    /// Adds the keys of a finished request to those of the entry. If those exceed half of the limit, memory
    /// is short for the rest of it.
    #[cold]
    fn end_large_request(&mut self, mut request: Usage) {
        if !self.level().charges_commands {
            return;
        }
        if self.written.is_none() && self.budget.has_built_much() {
            self.written = Some(WrittenKeys::new());
            request.untracked = request.stored;
        }

        if let Some(mut keys) = self.written.take() {
            let mut entry = self.budget.entry;
            let mut all_keys = self.budget.entry_keys.take().unwrap_or_else(|| {
                entry.untracked = entry.stored - request.stored;
                WrittenKeys::new()
            });
            entry.untracked += request.untracked;
            while let Some((place, is_new)) = keys.pop_first() {
                all_keys.insert(place, is_new);
            }

            let half = self.budget.entry_bytes_max();
            if !self.memory_short && entry.stored > half.max(entry.measured + half / MEASUREMENT_PARTS) {
                self.measure(&mut entry, &mut all_keys);
                self.memory_short = entry.stored > half;
            }
            self.budget.entry = entry;
            self.budget.entry_keys = Some(all_keys);
        }
        self.reset_request();
    }

    /// Takes back the memory of a request whose changes were rolled back. Its work stays, and the rollback
    /// adds to it.
    pub(crate) fn refund_memory(&mut self) {
        if !self.level().charges_commands {
            return;
        }
        let Usage { steps, undo, .. } = self.budget.request;
        self.budget.request = Usage { steps: steps + undo.rollback_steps(), ..Usage::default() };
        self.reset_request();
    }

    fn reset_request(&mut self) {
        let budget = &mut self.budget;
        budget.exceeded = None;
        budget.unchecked_steps =
            if budget.entry.steps > budget.limits.steps { 0 } else { budget.limits.steps };
        budget.unchecked_bytes = match budget.entry_keys {
            Some(_) => budget.bytes_max(),
            None => budget.limits.untracked_bytes.saturating_sub(budget.entry.stored),
        };
        self.written = budget.entry_keys.as_ref().map(|_| WrittenKeys::new());
    }

    /// Charges a command that is about to run. One that `must_run` is not refused.
    #[inline]
    pub(crate) fn charge(&mut self, charge: Charge, must_run: impl FnOnce() -> bool) -> Result<(), Exceeded> {
        let request = &mut self.budget.request;
        let steps = request.steps + charge.steps;
        let stored = request.stored + charge.stored;
        if steps > self.budget.unchecked_steps || stored + charge.temporary > self.budget.unchecked_bytes {
            return self.charge_checked(charge, must_run());
        }
        request.steps = steps;
        request.stored = stored;
        request.temporary = request.temporary.max(charge.temporary);
        Ok(())
    }

    /// Charges memory that a command has found itself to need. Call it before the keys are written. Only the
    /// next command can be refused.
    pub(crate) fn charge_bytes(&mut self, stored: u64, temporary: u64) {
        let charged = self.charge(Charge { steps: 0, stored, temporary }, || true);
        debug_assert!(charged.is_ok(), "a command that must run is not refused");
        self.budget.note_built(stored);
    }

    /// Charges memory outside the keys, such as the changes that a region records. Deleting the keys does not
    /// free it.
    ///
    /// Only what every replica retains may be charged. A holder that is local to a node must limit itself.
    pub(crate) fn charge_retained(&mut self, bytes: u64) {
        if self.level().charges_commands && !is_injected(Bug::RecordedChangesUncharged) {
            self.charge_bytes(bytes, 0);
            self.budget.request.untracked += bytes;
        }
    }

    /// Charges the memory of effects that a region records.
    ///
    /// Effects do not count towards `maxmemory`. They take the same part of the request's limit as they take
    /// of the host's allowance.
    pub(crate) fn charge_effects(&mut self, added: u64) {
        let Limits { bytes, host_bytes, .. } = self.budget.limits;
        let parts = if host_bytes == u64::MAX { 1 } else { (host_bytes / bytes.max(1)).max(1) };
        self.charge_retained(added / parts);
        self.budget.request.uncounted_effects += added - added / parts;
    }

    #[cold]
    fn charge_checked(&mut self, charge: Charge, must_run: bool) -> Result<(), Exceeded> {
        // The result now depends on the earlier requests of the entry.
        self.abort_speculation();
        if self.write_set.is_some() && !must_run {
            return Err(Exceeded::Memory);
        }
        if !must_run && self.budget.enforcement == Enforcement::Enforced {
            self.check(charge).inspect_err(|limit| {
                self.budget.set_exceeded(*limit);
                // An estimate may take a part of the time of its command, so refusals must add up too.
                if *limit == Exceeded::Memory {
                    self.budget.add_steps(charge.steps / ESTIMATE_PARTS);
                }
            })?;
        }

        let budget = &mut self.budget;
        if self.written.is_none() && budget.request.stored + charge.stored > budget.unchecked_bytes {
            self.written = Some(WrittenKeys::new());
            budget.request.untracked = budget.request.stored;
            budget.unchecked_bytes = budget.bytes_max();
        }
        budget.request.steps += charge.steps;
        budget.request.stored += charge.stored;
        budget.request.temporary = budget.request.temporary.max(charge.temporary);
        Ok(())
    }

    fn check(&mut self, charge: Charge) -> Result<(), Exceeded> {
        let Budget { limits, entry, mut request, exceeded, .. } = self.budget;
        exceeded.map_or(Ok(()), Err)?;
        if entry.steps > limits.steps {
            return Err(Exceeded::EntrySteps);
        }
        if request.steps + charge.steps > limits.steps {
            return Err(Exceeded::Steps);
        }

        let needed = charge.stored + charge.temporary;
        let bytes_max = self.budget.bytes_max();
        if needed == 0 || request.stored + needed <= bytes_max {
            return Ok(());
        }
        if request.stored + needed >= request.measured + limits.bytes / MEASUREMENT_PARTS
            && let Some(mut keys) = self.written.take()
        {
            self.measure(&mut request, &mut keys);
            self.budget.request = request;
            self.written = Some(keys);
        }
        if request.stored + needed <= bytes_max { Ok(()) } else { Err(Exceeded::Memory) }
    }

    /// Lowers the stored bytes to the size that the written keys have now, and forgets those that no longer
    /// exist.
    fn measure(&self, usage: &mut Usage, keys: &mut WrittenKeys) {
        let mut bytes = usage.untracked;
        keys.retain(|(db, key), _| {
            let table = self.databases.get(*db).map(|database| &database.table);
            let Some(record) = table.and_then(|table| table.get(self.settings.rules.hash(key), key)) else {
                return false;
            };
            let size = record.value.size_up_to(usage.stored.saturating_sub(bytes));
            bytes += KEY_BYTES + 2 * key.len() as u64 + size.memory;
            true
        });
        usage.stored = usage.stored.min(bytes);
        usage.measured = usage.stored;
    }

    /// Called when databases are swapped. The recorded keys can then no longer be found, so their charges
    /// stay.
    pub(in crate::state) fn keep_charges(&mut self) {
        let budget = &mut self.budget;
        budget.request.untracked = budget.request.stored;
        budget.entry.untracked = budget.entry.stored;
    }
}
