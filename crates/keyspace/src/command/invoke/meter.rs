//! Hooks through which a node observes the commands of its own clients: statistics, latency, MONITOR, the ACL
//! log and client tracking.
//!
//! Information flows one way: neither the state nor a reply can depend on it (R11), and no clock is read
//! here. A reply carries the meter of the client that waits for it. On a replica without that client it has
//! none.

use crate::command::Command;
use crate::command::permissions::Denial;

/// Observes the execution of commands.
pub trait Meter {
    /// A command starts. The returned value comes back in [`FinishedCommand::begun`].
    fn begin(&self) -> u64;

    /// A script is about to call a command.
    fn called(&self, db: usize, command: &'static Command, args: &[&[u8]]) {
        let _ = (db, command, args);
    }

    /// A command has read keys, or is about to, for the client that gets the reply, directly or in its
    /// transaction or script. `at` is the total number of key changes before the read: see
    /// [`KeyspaceEvent::Changed`](crate::KeyspaceEvent::Changed).
    fn reads(&self, command: &'static Command, args: &[&[u8]], at: u64) {
        let _ = (command, args, at);
    }

    /// The reply reflects an expiry in this key whose change event has not been published yet.
    fn expired(&self, key: &[u8]) {
        let _ = key;
    }

    /// A command has looked up keys. Returns true if the meter counts them itself, and adds them to the
    /// keyspace's counters later.
    fn takes_lookups(&self, hits: u64, misses: u64) -> bool {
        let _ = (hits, misses);
        false
    }

    /// A command was denied by the user's ACL permissions.
    fn denied(&self, denial: &Denial<'_>, context: CallContext) {
        let _ = (denial, context);
    }

    /// A command was rejected with this error before it ran. `command` is `None` if a script called an
    /// unknown command.
    fn rejected(&self, command: Option<&'static Command>, context: CallContext, error: &str) {
        let _ = (command, context, error);
    }

    /// A command has finished and its reply is written. Not called while it is blocked.
    fn end(&self, metered: &FinishedCommand<'_>);
}

/// The context in which a command was called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum CallContext {
    /// Directly by a client.
    Client,
    /// In a transaction.
    Transaction,
    /// By a script.
    Script,
}

/// A finished command.
#[derive(Clone, Copy, Debug)]
pub struct FinishedCommand<'a> {
    /// The value that [`Meter::begin`] returned.
    pub begun: u64,
    /// The command.
    pub command: &'static Command,
    /// Its name and arguments.
    pub args: &'a [&'a [u8]],
    /// The context in which it was called.
    pub context: CallContext,
    /// The text of its reply, if that is an error.
    pub error: Option<&'a [u8]>,
    /// The size of its encoded reply; 0 if that is not known.
    pub reply_bytes: usize,
    /// How long it makes every replica sleep (`DEBUG SLEEP`).
    pub sleep_ms: u64,
}
