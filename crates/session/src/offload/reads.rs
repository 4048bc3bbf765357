//! Executes reads on an I/O thread.

use std::cell::Cell;

use quorate_env::Instant;
use quorate_keyspace::command::Command;
use quorate_keyspace::{FinishedCommand, Keyspace, Meter, Random, Reply};
use quorate_resp::Protocol;
use smallvec::SmallVec;

use super::{Buffers, OUTPUT_BYTES_MAX};
use crate::dispatch::fast_path::requests;
use crate::node::Node;
use crate::stats::io_thread::IoThreadStats;

/// The keys of this many reads are prefetched together.
const GROUP: usize = 16;
/// After this long, a run releases the keyspace for apply and for other connections.
const STEP_NS: u64 = 500_000;
/// The size limit of one reply. A step ends when the output has reached it, too.
const REPLY_BYTES_MAX: usize = OUTPUT_BYTES_MAX / 2;

/// Allows an I/O thread to execute a run of reads.
#[derive(Clone, Copy)]
pub(super) struct Permit {
    /// The leader's time, by which keys expire. `None` stands for the log time.
    pub(super) now_ms: Option<u64>,
    pub(super) seed: u64,
    pub(super) protocol: Protocol,
    /// A read that takes this long belongs in SLOWLOG or LATENCY.
    pub(super) slow_ns: u64,
    /// A request or a reply of this size belongs in COMMANDLOG.
    pub(super) large_bytes: (usize, usize),
    pub(super) tracks_latency: bool,
}

impl Permit {
    /// A permit for reads of the local state.
    pub(super) fn new(node: &Node, protocol: Protocol) -> Self {
        let (slow_ns, tracks_latency) = (node.stats.slow_ns(), node.config.latency_tracking());
        let large_bytes = (node.config.large_request_bytes(), node.config.large_reply_bytes());
        Self { now_ms: None, seed: node.random(), protocol, slow_ns, large_bytes, tracks_latency }
    }
}

/// A read that the session must add to the statistics.
pub(super) struct SlowRead {
    pub(super) command: &'static Command,
    pub(super) args: Vec<Vec<u8>>,
    pub(super) ns: u64,
    pub(super) reply_bytes: usize,
}

/// Why a step has ended.
pub(super) enum Stop {
    /// The run is complete.
    Done,
    /// The step has reached its time or its output limit.
    Paused,
    /// The next read fails, has a large reply, or needs a later log time. It has left no trace.
    Unusual,
    /// The last read was slow or large.
    Slow(SlowRead),
}

/// Times the reads of a step, and catches their statistics.
struct ReadMeter {
    last_ns: Cell<u64>,
    /// The current read and its duration, once it has succeeded.
    finished: Cell<Option<(&'static Command, u64)>>,
    /// Its keyspace hits and misses.
    lookups: Cell<(u64, u64)>,
}

impl Meter for ReadMeter {
    fn begin(&self) -> u64 {
        self.last_ns.get()
    }

    fn takes_lookups(&self, hits: u64, misses: u64) -> bool {
        self.lookups.set((hits, misses));
        true
    }

    fn end(&self, finished: &FinishedCommand<'_>) {
        self.last_ns.set(Instant::now().as_nanos());
        let ns = self.last_ns.get().saturating_sub(finished.begun);
        self.finished.set(finished.error.is_none().then_some((finished.command, ns)));
    }
}

/// Executes one step of the run in `buffers`, and removes the executed reads from the run and from the input.
pub(super) fn execute(
    keyspace: &Keyspace,
    buffers: &mut Buffers,
    permit: Permit,
    stats: &IoThreadStats,
) -> Stop {
    let Buffers { input, run, rules, output, .. } = buffers;
    let (begun, now_ms) = (Instant::now().as_nanos(), permit.now_ms.unwrap_or(keyspace.time_ms()));
    let meter = ReadMeter { last_ns: begun.into(), finished: None.into(), lookups: (0, 0).into() };
    let (mut times, mut lookups, mut bytes) = (SmallVec::<_, 64>::new(), (0, 0), 0);
    let mut rest = requests(&input.unparsed().unwrap_or_default()[..run.bytes]);
    let stop = 'step: loop {
        let group: SmallVec<_, GROUP> = rest.by_ref().take(GROUP).collect();
        if group.is_empty() {
            break Stop::Done;
        }
        keyspace.prefetch(group.iter().filter_map(|(args, _)| Some((rules.db, *args.get(1)?))));
        for (args, length) in &group {
            if output.len() >= REPLY_BYTES_MAX || meter.last_ns.get() - begun >= STEP_NS {
                break 'step Stop::Paused;
            }
            let (start, seed) = (output.len(), Random::for_command(permit.seed, run.count as u64, 0));
            let mut reply = Reply::new(output, permit.protocol).metered(Some(&meter));
            reply.draft(REPLY_BYTES_MAX);
            keyspace.read_as_user(rules.user, rules.db, args, now_ms, seed, &mut reply);
            let Some((command, ns)) = meter.finished.take().filter(|_| !reply.is_truncated()) else {
                output.truncate(start);
                break 'step Stop::Unusual;
            };
            let (hits, misses) = meter.lookups.take();
            (lookups, bytes) = ((lookups.0 + hits, lookups.1 + misses), bytes + length);
            run.count -= 1;
            let reply_bytes = output.len() - start;
            if ns >= permit.slow_ns || *length >= permit.large_bytes.0 || reply_bytes >= permit.large_bytes.1
            {
                stats.count_commands(1);
                break 'step Stop::Slow(SlowRead {
                    command,
                    args: args.iter().map(|arg| arg.to_vec()).collect(),
                    ns,
                    reply_bytes,
                });
            }
            times.push((command, ns));
        }
    };
    drop(rest);
    keyspace.add_lookups(lookups.0, lookups.1);
    stats.record(&times, permit.tracks_latency);
    input.consume(bytes);
    run.bytes -= bytes;
    stop
}
