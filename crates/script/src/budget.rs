//! The step budget of a script run, and the other state that the Rust callbacks share with the caller.

use std::cell::{Cell, RefCell};
use std::ptr::NonNull;

use quorate_data::level::Behaviour;
use quorate_inject::{Bug, is_injected};

use super::{
    errors::CallError, fast_path::Unfinished, log::LogBuffer, math::Drand48, redis::RegisteredFunction,
};

/// The error for a run that exceeds its budget.
const TOO_LONG: &str = "ERR the script was ended: it took more steps than a script may take";

/// [`TOO_LONG`] from cluster version 9 on.
const BEYOND_STEPS_MAX: &str = "ERR the script was ended: it took more steps than a script may take \
     (script-steps-max). Its earlier writes stay.";

/// The error for exceeding the budget while a function library is being loaded.
const LOAD_TOO_LONG: &str = "ERR FUNCTION LOAD timeout";

/// The maximum nesting depth of Rust functions that call back into Lua.
const NESTED_MAX: u64 = 50;

/// Under a memory limit, `mlua` protects each string, table and store that it makes with two closures, which
/// become this much garbage.
const PROTECTION_BYTES: usize = 80;

/// The most garbage of that kind that a dedicated interpreter may have beyond the shared one. With
/// [`UNPROTECTED_WORDS_MAX`] and the limit of the shared interpreter, it stays below the smallest limit of a
/// dedicated one.
const UNPROTECTED_BYTES_MAX: usize = 20 << 20;

/// The same for the keys and arguments of a run. Each is a string and a store.
pub(super) const UNPROTECTED_WORDS_MAX: usize = (4 << 20) / (2 * PROTECTION_BYTES);

/// The guard that [`SharedState::nest`] returns. Dropping it leaves the nesting level.
pub(super) struct NestingGuard<'a>(&'a SharedState);

impl Drop for NestingGuard<'_> {
    fn drop(&mut self) {
        self.0.nested.set(self.0.nested.get() - 1);
    }
}

/// The state of the current run, shared by an interpreter and its Rust callbacks.
#[derive(Debug)]
pub struct SharedState {
    /// The feature flags of the cluster version.
    pub(super) level: &'static Behaviour,
    /// A counter that identifies the run.
    run_id: Cell<u64>,
    /// The number of steps that the run may take.
    budget: Cell<u64>,
    /// Steps spent in this run.
    spent: Cell<u64>,
    /// The part of `spent` that only a dedicated interpreter charges. Whether a run needs one can differ
    /// between nodes.
    spent_dedicated: Cell<u64>,
    /// Whether this is the shared interpreter, which a run can outgrow.
    can_outgrow: bool,
    /// The run must be repeated in a dedicated interpreter. Everything that it does from now on is discarded.
    outgrown: Cell<bool>,
    /// The script has returned, and its result is being converted.
    pub(super) has_returned: Cell<bool>,
    /// The number of active Rust functions that call back into the script.
    nested: Cell<u64>,
    pub(super) collector: super::collector::Collector,
    /// The operations that the shared interpreter has made without protection, since the last garbage
    /// collection of the run.
    pub(super) unprotected: Cell<usize>,
    /// The main thread of the interpreter, if that has fast paths.
    pub(super) main_thread: Cell<Option<NonNull<mlua::lua_State>>>,
    /// What a fast path leaves to the general function that it calls next.
    pub(super) unfinished: RefCell<Option<Unfinished>>,
    /// The RESP version of the replies that the script receives (`redis.setresp`).
    pub resp: Cell<u8>,
    /// Set during `redis.acl_check_cmd`: the command is only checked against the caller's ACL permissions,
    /// not executed.
    pub is_acl_check: Cell<bool>,
    /// Whether a function library is being loaded.
    pub(crate) loading: Cell<bool>,
    pub(crate) random: RefCell<Drand48>,
    /// The functions that the library being loaded has registered.
    pub(crate) registered: RefCell<Vec<RegisteredFunction>>,
    /// Their callbacks by name, from cluster version 9 on.
    pub(super) callbacks: RefCell<Option<mlua::Table>>,
    /// The lines that the script has passed to `redis.log`.
    pub(crate) lines: RefCell<LogBuffer>,
}

impl SharedState {
    /// Ends the run at its next step, because its result will be discarded.
    pub fn abandon(&self) {
        self.budget.set(0);
    }

    /// Lowers the budget of the run to `steps` in total, because its result will be discarded.
    pub fn limit_to(&self, steps: u64) {
        self.budget.set(self.budget.get().min(steps));
    }

    /// Ends the run at its next step, as if it had spent its whole budget.
    pub fn exhaust(&self) {
        _ = self.charge(self.remaining().saturating_add(1));
    }

    /// Creates the state of a shared (`can_outgrow`) or a dedicated interpreter.
    pub(super) fn new(can_outgrow: bool, level: &'static Behaviour) -> Self {
        Self {
            level,
            run_id: Cell::default(),
            budget: Cell::default(),
            spent: Cell::default(),
            spent_dedicated: Cell::default(),
            can_outgrow,
            outgrown: Cell::default(),
            has_returned: Cell::default(),
            nested: Cell::default(),
            collector: super::collector::Collector::new(),
            unfinished: RefCell::default(),
            unprotected: Cell::default(),
            main_thread: Cell::default(),
            resp: Cell::default(),
            is_acl_check: Cell::default(),
            loading: Cell::default(),
            random: RefCell::default(),
            registered: RefCell::default(),
            callbacks: RefCell::default(),
            lines: RefCell::default(),
        }
    }

    /// Charges `steps` to the budget.
    ///
    /// # Errors
    /// If the budget is exceeded, or the run has outgrown the interpreter.
    pub fn charge(&self, steps: u64) -> mlua::Result<()> {
        let spent = self.spent.get().saturating_add(steps);
        self.spent.set(spent);
        if spent <= self.budget.get() && !self.has_outgrown() {
            return Ok(());
        }
        let text = match self.loading.get() {
            true => LOAD_TOO_LONG,
            false if self.level.charges_commands => BEYOND_STEPS_MAX,
            false => TOO_LONG,
        };
        Err(CallError::raise(text.to_owned()))
    }

    /// Like [`Self::charge`], for work that is free or estimated below cluster version 9.
    pub(super) fn charge_actual(&self, steps: u64) -> mlua::Result<()> {
        if self.level.charges_actual_lua_work { self.charge(steps) } else { Ok(()) }
    }

    /// Charges `steps` unless [`Self::charge`] would fail. Returns whether it has.
    #[inline]
    pub(super) fn try_charge(&self, steps: u64) -> bool {
        let spent = self.spent.get().saturating_add(steps);
        let fits = spent <= self.budget.get() && !self.has_outgrown();
        if fits {
            self.spent.set(spent);
        }
        fits
    }

    /// Like [`Self::charge`], for work that only a dedicated interpreter charges.
    pub(super) fn charge_dedicated(&self, steps: u64) -> mlua::Result<()> {
        self.spent_dedicated.set(self.spent_dedicated.get().saturating_add(steps));
        self.charge(steps)
    }

    /// The steps of this run that are the same in either kind of interpreter, and hence on every node.
    pub(super) fn deterministic_steps(&self) -> u64 {
        let (spent, budget) = (self.spent(), self.budget.get());
        if spent > budget { budget } else { spent - self.spent_dedicated.get() }
    }

    /// Enters a nesting level before a Rust function calls back into the script. `None` if the depth limit is
    /// reached.
    pub(super) fn nest(&self) -> Option<NestingGuard<'_>> {
        let is_free = self.nested.get() < NESTED_MAX;
        is_free.then(|| {
            self.nested.set(self.nested.get() + 1);
            NestingGuard(self)
        })
    }

    /// Steps spent in this run.
    pub fn spent(&self) -> u64 {
        self.spent.get()
    }

    /// The remaining budget.
    pub fn remaining(&self) -> u64 {
        self.budget.get().saturating_sub(self.spent())
    }

    /// The ID of the current run.
    pub fn run_id(&self) -> u64 {
        self.run_id.get()
    }

    /// Marks the run for a retry in a dedicated interpreter, which aborts it at its next charge. Has no
    /// effect in a dedicated interpreter.
    pub fn outgrow(&self) {
        self.outgrown.set(self.can_outgrow);
    }

    /// Whether this is the shared interpreter, and the cluster version requires that a run ends there exactly
    /// as in a dedicated one. Only then has it fast paths: at the released versions, each kind keeps its
    /// peculiarities.
    #[inline]
    pub(super) fn mirrors_dedicated(&self) -> bool {
        self.can_outgrow && self.level.charges_commands
    }

    /// Counts operations that would have left garbage in a dedicated interpreter. The run moves there before
    /// that could reach its limit.
    #[inline]
    pub(super) fn count_unprotected(&self, operations: usize) {
        self.unprotected.update(|count| count + operations);
        let is_beyond = self.unprotected.get() > UNPROTECTED_BYTES_MAX / PROTECTION_BYTES;
        if is_beyond && self.mirrors_dedicated() && !is_injected(Bug::SharedInterpreterGetsFurther) {
            self.outgrow();
        }
    }

    /// Whether the run has outgrown the shared interpreter, so that its result is discarded.
    pub fn has_outgrown(&self) -> bool {
        self.outgrown.get()
    }

    /// Resets the state for a new run.
    pub fn begin(&self, seed: u64, budget: u64) {
        self.budget.set(budget);
        self.run_id.set(self.run_id() + 1);
        self.spent.set(0);
        self.spent_dedicated.set(0);
        self.outgrown.set(false);
        self.has_returned.set(false);
        self.unfinished.take();
        self.unprotected.set(0);
        self.resp.set(2);
        self.loading.set(false);
        *self.random.borrow_mut() = Drand48::new(seed);
        self.registered.borrow_mut().clear();
        self.callbacks.take();
        self.lines.borrow_mut().clear();
    }
}
