//! A panic in one command fails that command, not the process.
//!
//! Every replica executes the same command on the same state, so a panic that crashed one process would crash
//! all of them, and again at each restart. Instead the panic is caught where the command was called. Every
//! replica stops the command at the same point, keeps what it had written, and returns the same error. Builds
//! with debug assertions do not catch it, so that tests fail.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use quorate_data::error::CommandError;
use quorate_inject::{Bug, is_injected};

use crate::command::routing::keys_of;
use crate::state::keyspace::Keyspace;
use crate::state::observers::reports::Report;
use crate::state::snapshots::contents::{put_whole, take_whole};

/// The reply to a command that has panicked.
pub const INTERNAL_ERROR: CommandError = CommandError::fixed(
    "ERR internal error: the command was stopped, and may have been partly applied. The server's log has the \
     details",
);

thread_local! {
    /// How many calls of [`contain`] are active on this thread.
    static DEPTH: Cell<u32> = const { Cell::new(0) };
}

fn is_enabled() -> bool {
    !cfg!(debug_assertions) || is_injected(Bug::HandlerPanics) || is_injected(Bug::IndexPanics)
}

/// Whether a panic on this thread would be caught now. The process must abort after any other panic.
#[must_use]
pub fn is_contained() -> bool {
    DEPTH.get() > 0 && is_enabled()
}

// These are not generic and avoid `LocalKey::set`, so that each costs only a few instructions per command.
#[inline(always)]
fn enter() {
    DEPTH.with(|depth| depth.set(depth.get().wrapping_add(1)));
}

#[inline(always)]
fn leave() {
    DEPTH.with(|depth| depth.set(depth.get().wrapping_sub(1)));
}

/// Calls `run`, and returns `None` if it panics.
#[inline(always)]
pub fn contain<T>(run: impl FnOnce() -> T) -> Option<T> {
    enter();
    let result = catch_unwind(AssertUnwindSafe(run));
    leave();
    match result {
        Ok(value) => Some(value),
        Err(_) if is_enabled() => None,
        Err(panic) => resume_unwind(panic),
    }
}

/// The injection point of [`Bug::HandlerPanics`].
#[inline(always)]
pub(crate) fn panic_if_injected(argument: &[u8]) {
    assert!(!(is_injected(Bug::HandlerPanics) && argument == b"panic"), "an injected panic");
}

impl Keyspace {
    /// Checks the keys of a command that has panicked. A value that a snapshot could not restore is removed:
    /// it would stop every replica at its next start.
    #[cold]
    pub(crate) fn repair_after_panic(&mut self, db: usize, args: &[&[u8]]) {
        self.abort_speculation();
        self.observers.regions.iter_mut().for_each(|regions| regions.recorder.is_muted = false);
        for key in keys_of(args) {
            let hash = self.hash(key);
            let is_sound = |keyspace: &Self| {
                let Some(record) = keyspace.live(db, hash, key) else { return true };
                let mut bytes = Vec::new();
                put_whole(&mut bytes, &record.value);
                take_whole(&bytes, &keyspace.settings.rules).is_some_and(|value| !value.is_empty())
            };
            if contain(|| is_sound(self)) != Some(true) {
                contain(|| self.remove(db, hash, key));
                self.reports.push(Report::Removed { db, key: key.to_vec() });
            }
        }
    }

    /// Runs work that an entry does before its commands, such as expiry. After a panic the entry goes on
    /// without the rest of that work, so that an operator can still delete the key that causes it.
    #[inline]
    pub(crate) fn contain_housekeeping(&mut self, work: impl FnOnce(&mut Self)) {
        if contain(|| work(self)).is_none() {
            self.rollback();
            self.end_command();
            self.observers.regions.iter_mut().for_each(|regions| regions.recorder.is_muted = false);
            self.scripts.running = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_data::types::list::List;

    use super::*;
    use crate::state::keyspace::Expiry;

    #[test]
    fn only_a_damaged_value_is_removed() {
        let mut keyspace = Keyspace::new(1);
        keyspace.set(0, keyspace.hash(b"empty"), b"empty", List::default().into(), Expiry::Clear);
        keyspace.set_bytes(0, keyspace.hash(b"sound"), b"sound", b"v", Expiry::Clear);
        keyspace.repair_after_panic(0, &[b"RENAME", b"sound", b"empty"]);
        assert_eq!(keyspace.keys(), 1);
        assert_eq!(keyspace.take_reports().events, [Report::Removed { db: 0, key: b"empty".to_vec() }]);
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic = "a bug"]
    fn a_panic_fails_a_test() {
        contain(|| panic!("a bug"));
    }
}
