//! What a run may spend, and what the functions of Rust and whoever runs a script tell each other.

use std::cell::{Cell, RefCell};

use quorate_data::level::Behaviour;

use super::{errors::CallError, log::Lines, math::Drand48, redis::Registered};

/// Why a run that takes too long is ended.
const TOO_LONG: &str = "ERR the script was ended: it took more steps than a script may take";

/// The same while a library is loaded.
const LOAD_TOO_LONG: &str = "ERR FUNCTION LOAD timeout";

/// Most functions of Rust within each other.
const NESTED_MAX: u64 = 50;

/// See [`Shared::nest`].
pub(super) struct Level<'a>(&'a Shared);

impl Drop for Level<'_> {
    fn drop(&mut self) {
        self.0.nested.set(self.0.nested.get() - 1);
    }
}

/// What is known of the run that is under way.
#[derive(Debug)]
pub struct Shared {
    /// What scripts mean.
    pub(super) level: &'static Behaviour,
    /// Goes up with each run.
    run: Cell<u64>,
    /// Steps that it may take.
    budget: Cell<u64>,
    /// Steps spent in this run.
    spent: Cell<u64>,
    /// The part of them that only an interpreter of its own charges. Whether a run needs one can differ between nodes.
    spent_alone: Cell<u64>,
    /// Whether a run can outgrow the interpreter: it has not got it alone.
    can_outgrow: bool,
    /// The run has to be done again, with an interpreter of its own: whatever it does from here on counts for nothing.
    outgrown: Cell<bool>,
    /// How many functions of Rust are under way that call functions of the script.
    nested: Cell<u64>,
    /// The protocol version in which commands answer to the script.
    pub resp: Cell<u8>,
    /// Commands are not to be carried out: the script asks whether its caller may do that.
    pub asks: Cell<bool>,
    /// Whether a library is being loaded.
    pub(crate) loading: Cell<bool>,
    pub(crate) random: RefCell<Drand48>,
    /// What the library that is being loaded has registered.
    pub(crate) registered: RefCell<Vec<Registered>>,
    /// What the script wants in the log of the node.
    pub(crate) lines: RefCell<Lines>,
}

impl Shared {
    /// Of an interpreter that a run can outgrow or not.
    pub(super) fn new(can_outgrow: bool, level: &'static Behaviour) -> Self {
        Self {
            level,
            run: Cell::default(),
            budget: Cell::default(),
            spent: Cell::default(),
            spent_alone: Cell::default(),
            can_outgrow,
            outgrown: Cell::default(),
            nested: Cell::default(),
            resp: Cell::default(),
            asks: Cell::default(),
            loading: Cell::default(),
            random: RefCell::default(),
            registered: RefCell::default(),
            lines: RefCell::default(),
        }
    }

    /// Takes the work of a library function from the budget.
    ///
    /// # Errors
    /// If nothing is left of it, or the run is to end.
    pub fn charge(&self, steps: u64) -> mlua::Result<()> {
        let spent = self.spent.get().saturating_add(steps);
        self.spent.set(spent);
        if spent <= self.budget.get() && !self.has_outgrown() {
            return Ok(());
        }
        let text = if self.loading.get() { LOAD_TOO_LONG } else { TOO_LONG };
        Err(CallError::raise(text.to_owned()))
    }

    /// As [`Self::charge`], for work that the shared interpreter does not charge.
    pub(super) fn charge_alone(&self, steps: u64) -> mlua::Result<()> {
        self.spent_alone.set(self.spent_alone.get().saturating_add(steps));
        self.charge(steps)
    }

    /// The steps of this run that are the same in either kind of interpreter, and hence on every node.
    pub(super) fn spent_everywhere(&self) -> u64 {
        let (spent, budget) = (self.spent(), self.budget.get());
        if spent > budget { budget } else { spent - self.spent_alone.get() }
    }

    /// A function of Rust is about to call functions of the script, for as long as the result lives; unless too many do.
    pub(super) fn nest(&self) -> Option<Level<'_>> {
        let is_free = self.nested.get() < NESTED_MAX;
        is_free.then(|| {
            self.nested.set(self.nested.get() + 1);
            Level(self)
        })
    }

    /// Steps spent in this run.
    pub fn spent(&self) -> u64 {
        self.spent.get()
    }

    /// What is left of the budget.
    pub fn left(&self) -> u64 {
        self.budget.get().saturating_sub(self.spent())
    }

    /// Which run this is.
    pub fn run(&self) -> u64 {
        self.run.get()
    }

    /// Ends the run as soon as it spends anything, to be done again in an interpreter of its own, if it has not got one.
    pub fn outgrow(&self) {
        self.outgrown.set(self.can_outgrow);
    }

    /// Whether this run counts for nothing.
    pub fn has_outgrown(&self) -> bool {
        self.outgrown.get()
    }

    /// A new run begins.
    pub fn begin(&self, seed: u64, budget: u64) {
        self.budget.set(budget);
        self.run.set(self.run() + 1);
        self.spent.set(0);
        self.spent_alone.set(0);
        self.outgrown.set(false);
        self.resp.set(2);
        self.loading.set(false);
        *self.random.borrow_mut() = Drand48::new(seed);
        self.registered.borrow_mut().clear();
        self.lines.borrow_mut().clear();
    }
}
