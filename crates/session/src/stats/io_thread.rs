//! The statistics that one I/O thread collects. Threads share no counter, so they do not contend for cache
//! lines (R126).

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};

use quorate_keyspace::command::Command;

use super::commands::Commands;
use super::totals::NodeTotals;

/// The counters of an I/O thread. It records a read before it writes the reply.
pub(crate) struct IoThreadStats {
    /// The reads that the main thread has not collected yet.
    by_command: Mutex<Commands>,
    commands: AtomicU64,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
}

impl IoThreadStats {
    pub(super) fn new() -> Self {
        let (commands, bytes_in, bytes_out) = Default::default();
        Self { by_command: Mutex::new(Commands::new()), commands, bytes_in, bytes_out }
    }

    pub(crate) fn count_bytes_in(&self, bytes: usize) {
        self.bytes_in.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn count_bytes_out(&self, bytes: usize) {
        self.bytes_out.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn count_commands(&self, count: usize) {
        self.commands.fetch_add(count as u64, Relaxed);
    }

    /// Records successful reads with their durations in nanoseconds.
    pub(crate) fn record(&self, reads: &[(&'static Command, u64)], tracks_latency: bool) {
        self.count_commands(reads.len());
        let by_command = self.by_command.lock().unwrap_or_else(PoisonError::into_inner);
        for (command, ns) in reads {
            if let Some(stats) = by_command.of(command) {
                stats.called(*ns, false, tracks_latency);
            }
        }
    }

    /// Moves the counters of each command to the main thread's table.
    pub(super) fn collect_into(&self, all: &Commands) {
        self.by_command.lock().unwrap_or_else(PoisonError::into_inner).move_into(all);
    }

    pub(super) fn add_to(&self, totals: &mut NodeTotals) {
        let commands = self.commands.load(Relaxed);
        totals.commands += commands;
        totals.io_thread_reads += commands;
        totals.bytes_in += self.bytes_in.load(Relaxed);
        totals.bytes_out += self.bytes_out.load(Relaxed);
    }
}
