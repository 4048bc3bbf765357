//! Garbage collection during a run. Weak tables expose collections, so they must happen at the same step on
//! every node.

use std::cell::Cell;

use mlua::Lua;

use super::{budget::SharedState, fast_path::has_met_weak_table, vm::MemoryLimit};

/// The number of steps between two garbage collections.
const COLLECT_STEPS: u64 = 2_000_000;

/// Above this much memory, a dedicated interpreter turns on automatic garbage collection, and the run pays
/// for its collections.
pub(super) const LARGE_RUN_BYTES: usize = 64 << 20;

/// One step of a collection traverses this many bytes of live memory.
pub(super) const TRAVERSED_BYTES_PER_STEP: u64 = 64;

/// When an interpreter collects.
#[derive(Debug)]
pub(super) struct Collector {
    /// The step count at which the next collection is due.
    due_at: Cell<u64>,
    /// Whether automatic garbage collection is on.
    is_automatic: Cell<bool>,
}

impl Collector {
    pub(super) fn new() -> Self {
        Self { due_at: Cell::new(COLLECT_STEPS), is_automatic: Cell::new(false) }
    }

    /// Restarts the count for the next run.
    pub(super) fn begin(&self) {
        self.due_at.set(COLLECT_STEPS);
    }

    /// Whether a collection is due once the run has taken this many steps.
    pub(super) fn is_due_at(&self, spent: u64) -> bool {
        spent >= self.due_at.get()
    }
}

/// Collects garbage if the run has taken enough steps since the last collection.
pub(super) fn collect_if_due(lua: &Lua, shared: &SharedState, limit: MemoryLimit) -> mlua::Result<()> {
    let Collector { due_at, is_automatic } = &shared.collector;
    let is_large = || !limit.is_shared && lua.used_memory() > LARGE_RUN_BYTES;

    if shared.collector.is_due_at(shared.spent()) {
        due_at.set(shared.spent() + COLLECT_STEPS);
        collect(lua, limit)?;
        shared.unprotected.set(0);
        // A weak table shows which dead values were still on the stack, and that differs between the two
        // kinds of interpreter.
        if has_met_weak_table(shared) {
            shared.outgrow();
            shared.charge(0)?;
        }

        // A smaller run may be in the shared interpreter of another node, which charges nothing.
        let is_charged = match shared.level.charges_commands {
            true => is_large(),
            false => shared.level.isolates_scripts && !limit.is_shared,
        };
        if is_charged {
            shared.charge_dedicated(lua.used_memory() as u64 / TRAVERSED_BYTES_PER_STEP)?;
        }
        // From 128 MB on, that charge alone would make the next collection due.
        if shared.level.charges_actual_lua_work {
            due_at.set(shared.spent() + COLLECT_STEPS);
        }
        if is_automatic.get() {
            lua.gc_restart();
        }
    }

    if !is_automatic.get() && is_large() {
        is_automatic.set(true);
        lua.gc_restart();
    }
    Ok(())
}

/// Runs a full garbage collection, and enables `limit` afterwards.
pub(super) fn collect(lua: &Lua, limit: MemoryLimit) -> mlua::Result<()> {
    // The interpreter may be exactly at its limit, and collecting allocates.
    lua.set_memory_limit(0)?;
    let collected = lua.gc_collect();
    limit.set(lua)?;
    // A full collection restarts the automatic collector. Its timing depends on memory usage, which differs
    // between nodes.
    lua.gc_stop();
    collected
}
