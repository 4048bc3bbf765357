//! Command statistics: INFO commandstats, latencystats and errorstats, SLOWLOG, LATENCY and MONITOR. They
//! cover this node only (R18), and do not survive a restart.
//!
//! **How commands are timed.** A command's time runs from the end of the thread's previous work to the end of
//! the command's execution, which takes one clock reading per command. A write is timed while the gateway
//! node applies it, so replication and blocking on a key do not count. An asynchronous command (MIGRATE,
//! SAVE, CONFIG SET of a cluster-wide parameter) is timed from its start to its reply. In a simulation the
//! clock stands still, so every time is zero.
//!
//! | module | contents |
//! |---|---|
//! | `commands`, `errors`, `totals` | counters per command, per error prefix, and for the whole node |
//! | `slow_log`, `latency`, `monitors` | SLOWLOG, LATENCY and MONITOR |
//! | `audit` | the audit log, and the redaction of secrets |
//! | `io_thread` | the counters of an I/O thread |
//! | `jobs` | statistics and audit events of the commands that jobs execute |
//! | `key_sampler` | hot-key sampling |
//! | `hot_keys`, `top_keys` | the measurements of HOTKEYS |
//! | `availability` | the cluster's outages, which are recorded in the log |

mod audit;
pub(crate) mod availability;
mod commands;
mod errors;
pub(crate) mod hot_keys;
pub(crate) mod io_thread;
pub(crate) mod jobs;
pub(crate) mod key_sampler;
mod latency;
mod monitors;
mod slow_log;
mod top_keys;
pub(crate) mod totals;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::config::Config;
use quorate_env::{Instant, clock};
use quorate_keyspace::command::{Command, Flags};
use quorate_keyspace::{CallContext, FinishedCommand};
use quorate_replica::Milestone;

use crate::connection::Connection;
use crate::connection::describe::encoded_bytes;
use audit::audit_client;
use commands::Commands;
use errors::Errors;
use hot_keys::HotKeys;
use io_thread::IoThreadStats;
use slow_log::SlowCommand;
use totals::NodeTotals;

pub use audit::audit;
pub(crate) use audit::redacted_args;
pub(crate) use commands::CommandStats;
pub(crate) use latency::{Event, Latency, Sample};
pub(crate) use monitors::Monitors;
pub(crate) use slow_log::SlowLog;

const NS_PER_MS: u64 = 1_000_000;

/// The command statistics of a node, shared with its connections.
pub(crate) struct Stats {
    config: Config,
    /// The last clock reading in nanoseconds, which is the start of the current command.
    last: Cell<u64>,
    /// The start of the entry that is being applied.
    entry: Cell<u64>,
    commands: Commands,
    io_threads: RefCell<BTreeMap<usize, Arc<IoThreadStats>>>,
    pub(crate) errors: RefCell<Errors>,
    /// The last error of a command called by a script. If the script propagates it, it is counted only once.
    script_error: RefCell<Option<Vec<u8>>>,
    pub(crate) slow: RefCell<SlowLog>,
    pub(crate) large_requests: RefCell<SlowLog>,
    pub(crate) large_replies: RefCell<SlowLog>,
    pub(crate) hot_keys: HotKeys,
    pub(crate) latency: RefCell<Latency>,
    pub(crate) monitors: Monitors,
}

impl Stats {
    pub(crate) fn new(config: Config) -> Self {
        Self {
            config,
            last: Cell::new(0),
            entry: Cell::new(0),
            commands: Commands::new(),
            io_threads: RefCell::default(),
            errors: RefCell::default(),
            script_error: RefCell::default(),
            slow: RefCell::default(),
            large_requests: RefCell::default(),
            large_replies: RefCell::default(),
            hot_keys: HotKeys::default(),
            latency: RefCell::default(),
            monitors: Monitors::default(),
        }
    }

    /// The counters of all commands, including those that I/O threads have executed.
    pub(crate) fn commands(&self) -> &Commands {
        self.io_threads.borrow().values().for_each(|thread| thread.collect_into(&self.commands));
        &self.commands
    }

    /// The counters that the I/O thread with this number updates.
    pub(crate) fn of_io_thread(&self, number: usize) -> Arc<IoThreadStats> {
        self.io_threads.borrow_mut().entry(number).or_insert_with(|| IoThreadStats::new().into()).clone()
    }

    pub(crate) fn add_io_threads_to(&self, totals: &mut NodeTotals) {
        self.io_threads.borrow().values().for_each(|thread| thread.add_to(totals));
    }

    /// The shortest duration, in nanoseconds, at which a command is recorded by SLOWLOG or LATENCY.
    pub(crate) fn slow_ns(&self) -> u64 {
        let slow_log = u64::try_from(self.config.slowlog_log_slower_than())
            .map_or(u64::MAX, |us| us.saturating_mul(1000));
        let latency =
            u64::try_from(self.config.latency_monitor_threshold().as_nanos()).ok().filter(|ns| *ns > 0);
        slow_log.min(latency.unwrap_or(u64::MAX))
    }

    /// CONFIG RESETSTAT.
    pub(crate) fn reset(&self) {
        self.commands().reset();
        *self.errors.borrow_mut() = Errors::default();
    }

    /// Reads the clock and starts timing the next command.
    pub(crate) fn restart_timer(&self) -> u64 {
        let now = Instant::now().as_nanos();
        self.last.set(now);
        now
    }

    /// The start of the current command.
    pub(crate) fn begun(&self) -> u64 {
        self.last.get()
    }

    /// Records that the replica has moved to another phase of its work.
    pub(crate) fn lap(&self, lap: Milestone) {
        let before = self.last.get();
        let now = self.restart_timer();
        match lap {
            Milestone::Begin(_) => self.entry.set(now),
            Milestone::Reclaimed => self.record_latency("expire-cycle", now.saturating_sub(before)),
            Milestone::Resumed => {}
            Milestone::Applied => self.record_latency("apply", now.saturating_sub(self.entry.get())),
            Milestone::DiskDone(time) => {
                self.record_latency("fsync", time.as_nanos().try_into().unwrap_or(u64::MAX))
            }
        }
    }

    /// Records a latency event if it reaches `latency-monitor-threshold`.
    pub(crate) fn record_latency(&self, event: &'static str, ns: u64) {
        let threshold = self.config.latency_monitor_threshold();
        if threshold > Duration::ZERO && u128::from(ns) >= threshold.as_nanos() {
            let sample = Sample { at: clock::wall_ms() / 1000, ms: ns / NS_PER_MS };
            self.latency.borrow_mut().add(event, sample);
        }
    }

    /// Records a finished command.
    pub(crate) fn record_command(&self, connection: &Connection, metered: &FinishedCommand<'_>) {
        let now = self.restart_timer();
        let ns = now.saturating_sub(metered.begun) + metered.sleep_ms * NS_PER_MS;
        let Some(stats) = self.commands.of(metered.command) else { return };
        stats.called(ns, metered.error.is_some(), self.config.latency_tracking());
        if stats.is_audited {
            audit_client(connection, metered);
        }
        match metered.error {
            Some(error) if metered.context != CallContext::Client => {
                self.inner_error(connection, metered.context, error)
            }
            None if metered.context == CallContext::Client && self.script_error.borrow().is_some() => {
                self.script_error.take();
            }
            _ => {}
        }
        let slow_us = self.config.slowlog_log_slower_than();
        if u64::try_from(slow_us).is_ok_and(|us| ns >= us.saturating_mul(1000)) {
            log_command(&self.slow, self.config.slowlog_max_len(), connection, metered, ns / 1000);
        }
        // The commands of a script cause no traffic, and their time is part of the script's.
        if metered.context != CallContext::Script {
            self.record_sizes(connection, metered);
            if self.hot_keys.is_active() {
                self.hot_keys.record(metered, ns);
            }
        }
        let fast = metered.command.flags.contains(Flags::FAST);
        self.record_latency(if fast { "fast-command" } else { "command" }, ns);
    }

    /// Counts the commands that jobs have executed. Their time is not measured.
    pub(crate) fn called_by_jobs(&self, command: &str, calls: quorate_keyspace::Calls) {
        if let Some(stats) = self.commands.iter().find(|stats| stats.name == command) {
            stats.calls.set(stats.calls.get() + calls.total);
            stats.failed.set(stats.failed.get() + calls.failed);
        }
    }

    /// Counts the error of a nested command, which is not a top-level reply.
    pub(crate) fn inner_error(&self, connection: &Connection, place: CallContext, error: &[u8]) {
        if self.counts_as_new(error) {
            self.errors.borrow_mut().count(error);
            connection.traffic.errors.update(|total| total + 1);
        }
        if place == CallContext::Script {
            *self.script_error.borrow_mut() = Some(error.to_vec());
        }
    }

    /// Counts an error reply. Returns false if it was already counted.
    pub(crate) fn record_error_reply(&self, text: &[u8]) -> bool {
        let is_new = self.counts_as_new(text);
        if is_new {
            self.errors.borrow_mut().count(text);
        }
        is_new
    }

    /// Whether this error differs from the one that a script has just received.
    fn counts_as_new(&self, text: &[u8]) -> bool {
        let met = self.script_error.take();
        !met.is_some_and(|met| text.starts_with(&met))
    }

    /// Counts a command that was rejected before execution.
    pub(crate) fn rejected(&self, command: &'static Command) {
        if let Some(stats) = self.commands.of(command) {
            stats.rejected.set(stats.rejected.get() + 1);
        }
    }

    /// Records a large request or reply for COMMANDLOG.
    #[inline]
    fn record_sizes(&self, connection: &Connection, metered: &FinishedCommand<'_>) {
        /// More than RESP adds to an argument. The exact size is too expensive for every command.
        const FRAMING_BYTES_MAX: usize = 32;
        let (config, least) = (&self.config, self.config.large_request_bytes());
        let bound: usize = metered.args.iter().map(|arg| arg.len() + FRAMING_BYTES_MAX).sum();
        if bound >= least && encoded_bytes(metered.args) >= least {
            let bytes = encoded_bytes(metered.args) as u64;
            log_command(&self.large_requests, config.large_requests_max_len(), connection, metered, bytes);
        }
        if metered.reply_bytes >= config.large_reply_bytes() {
            let bytes = metered.reply_bytes as u64;
            log_command(&self.large_replies, config.large_replies_max_len(), connection, metered, bytes);
        }
    }
}

#[cold]
fn log_command(
    log: &RefCell<SlowLog>,
    len_max: usize,
    connection: &Connection,
    metered: &FinishedCommand<'_>,
    amount: u64,
) {
    if metered.command.flags.contains(Flags::SKIP_SLOWLOG) {
        return;
    }
    let entry = SlowCommand {
        id: 0,
        at: clock::wall_ms() / 1000,
        amount,
        args: slow_log::truncate_args(&redacted_args(metered.command, metered.args)),
        addr: connection.peer.addr.clone(),
        name: connection.peer.name.borrow().clone(),
    };
    log.borrow_mut().add(entry, len_max);
}
