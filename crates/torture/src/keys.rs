//! The keys of the workload.
//!
//! The set of shared keys rotates every few seconds, because the linearizability search is faster with fewer
//! operations per key.

use std::time::Duration;

/// The number of bank accounts.
pub(crate) const ACCOUNTS: usize = 8;
/// The initial balance of each account.
pub(crate) const INITIAL: i64 = 1000;

/// The number of registers in use at a time, and how long each set is used.
const REGISTERS: (u64, Duration) = (8, Duration::from_secs(4));
const COUNTERS: (u64, Duration) = (3, Duration::from_secs(8));
const LISTS: (u64, Duration) = (2, Duration::from_secs(5));
const QUEUES: (u64, Duration) = (2, Duration::from_secs(5));

/// Chooses one of the registers in use at time `at`, counted from the start of the clients.
pub(crate) fn register_at(at: Duration, draw: u64) -> u64 {
    current(REGISTERS, at, draw)
}

/// Like [`register_at`], for counters.
pub(crate) fn counter_at(at: Duration, draw: u64) -> u64 {
    current(COUNTERS, at, draw)
}

/// Like [`register_at`], for lists.
pub(crate) fn list_at(at: Duration, draw: u64) -> u64 {
    current(LISTS, at, draw)
}

/// Like [`register_at`], for queues.
pub(crate) fn queue_at(at: Duration, draw: u64) -> u64 {
    current(QUEUES, at, draw)
}

fn current((count, time): (u64, Duration), at: Duration, draw: u64) -> u64 {
    at.as_secs() / time.as_secs() * count + draw % count
}

pub(crate) fn note(number: u64) -> String {
    format!("note:{number}")
}

pub(crate) fn register(number: u64) -> String {
    format!("register:{number}")
}

/// Whether a register consists of several keys, which are written and read together.
pub(crate) fn is_multi_key(register: u64) -> bool {
    register % 4 == 3
}

/// The keys of a multi-key register.
pub(crate) fn copies(number: u64) -> [String; 3] {
    ["", ":second", ":third"].map(|copy| register(number) + copy)
}

pub(crate) fn counter(number: u64) -> String {
    format!("counter:{number}")
}

pub(crate) fn list(number: u64) -> String {
    format!("list:{number}")
}

pub(crate) fn queue(number: u64) -> String {
    format!("queue:{number}")
}

pub(crate) fn account(number: usize) -> String {
    format!("account:{number}")
}

pub(crate) fn expiring(number: u64) -> String {
    format!("mortal:{number}")
}

pub(crate) fn pipeline(number: u64) -> String {
    format!("pipeline:{number}")
}

pub(crate) fn preloaded(number: u64) -> String {
    format!("preloaded:{number}")
}

/// The job queue of `--jobs`. If it exists, each payment adds a job.
pub(crate) const BACKLOG: &str = "backlog";

/// The list of all transfers, in the order in which they took effect.
pub(crate) const JOURNAL: &str = "journal";
