//! Parallel execution has exactly the result of serial execution (R120): replies, events, meter calls,
//! digests and snapshots.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_keyspace::acl::DEFAULT_USER;
use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::command::{Command, resolve};
use quorate_keyspace::{
    BlockedId, CallContext, FinishedCommand, Host, Interest, Keyspace, Meter, NoHost, ParallelRead, Random,
    ReadOutcome, Reply, ReplyFormat, STACK_BYTES, Workers,
};
use quorate_resp::Protocol;

use crate::families::lines::{Line, Lines};
use crate::replica::{Replica, TERM};

/// Runs tasks in random order, on this many threads.
pub(crate) struct Pool {
    threads: usize,
    random: RefCell<Random>,
    pub(crate) used: Cell<usize>,
}

impl Pool {
    pub(crate) fn new(threads: usize, seed: u64) -> Self {
        Self { threads, random: Random::new(seed).into(), used: Cell::new(0) }
    }
}

impl Workers for Pool {
    #[allow(clippy::disallowed_methods, reason = "the test needs real threads")]
    fn run(&self, tasks: usize, task: &(dyn Fn(usize) + Sync)) {
        let (mut order, next) = (Vec::from_iter(0..tasks), AtomicUsize::new(0));
        order.sort_by_cached_key(|_| self.random.borrow_mut().next_u64());
        let work =
            || std::iter::from_fn(|| order.get(next.fetch_add(1, Ordering::Relaxed))).for_each(|n| task(*n));
        std::thread::scope(|scope| {
            for _ in 1..self.threads {
                std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work).unwrap();
            }
            work();
        });
    }

    fn report(&self, used: usize, _: usize) {
        self.used.set(self.used.get() + used);
    }
}

/// Everything that a gateway node observes.
#[derive(Debug, Default, PartialEq)]
struct Gateway {
    bytes: Vec<u8>,
    calls: Calls,
}

#[derive(Debug, Default, PartialEq)]
struct Calls(RefCell<Vec<String>>);

impl Meter for Calls {
    fn begin(&self) -> u64 {
        0
    }

    fn called(&self, db: usize, command: &'static Command, args: &[&[u8]]) {
        self.0.borrow_mut().push(format!("called {db} {} {args:?}", command.name));
    }

    fn reads(&self, _: &'static Command, args: &[&[u8]], at: u64) {
        self.0.borrow_mut().push(format!("reads {args:?} {at}"));
    }

    fn expired(&self, key: &[u8]) {
        self.0.borrow_mut().push(format!("expired {key:?}"));
    }

    fn rejected(&self, command: Option<&'static Command>, context: CallContext, error: &str) {
        self.0
            .borrow_mut()
            .push(format!("rejected {:?} {context:?} {error}", command.map(|command| command.name)));
    }

    fn end(&self, end: &FinishedCommand<'_>) {
        self.0.borrow_mut().push(format!("end {:?} {:?} {:?}", end.args, end.context, end.error));
    }
}

fn format_of(n: usize) -> ReplyFormat {
    ReplyFormat { protocol: [Protocol::Resp2, Protocol::Resp3][n % 2], is_monitored: true }
}

impl Host for Gateway {
    fn before(&mut self, n: usize, keyspace: &Keyspace) {
        self.bytes
            .extend(format!("before {n}: version {}, {} keys ", keyspace.version(), keyspace.keys()).bytes());
    }

    fn reply(&mut self, n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(&mut Reply::new(&mut self.bytes, format_of(n).protocol).metered(Some(&self.calls)));
    }

    fn reply_to_blocked(&mut self, _: BlockedId, run: &mut dyn FnMut(&mut Reply<'_>) -> bool) {
        self.reply(0, &mut |reply| _ = run(reply));
    }

    fn begin_parallel(&mut self, n: usize, count: usize) -> Option<Vec<Option<ReplyFormat>>> {
        Some((n..n + count).map(|n| Some(format_of(n))).collect())
    }
}

/// A serial gateway node, a parallel one, and a parallel follower with real threads.
struct Replicas {
    all: [Replica; 3],
    pools: [Pool; 2],
}

fn args(line: &Line) -> Vec<&[u8]> {
    line.iter().map(Vec::as_slice).collect()
}

fn line(text: &str) -> Line {
    text.split('|').map(Vec::from).collect()
}

impl Replicas {
    fn new(seed: u64, threads: usize) -> Self {
        let all = [(); 3].map(|()| {
            let mut replica = Replica::new(seed as u8);
            replica.run_args(0, &[b"\0directory.set", b"config.notify-keyspace-events", b"KEAnST"]);
            replica.keyspace.set_interest(Interest { messages: true, keys: true });
            replica
        });
        Self { all, pools: [Pool::new(1, seed), Pool::new(threads, seed + 1)] }
    }

    /// Applies a batch everywhere and compares the results. Returns how many elements ran in parallel.
    fn apply(&mut self, batch: BatchBuilder) -> usize {
        let [serial, parallel, follower] = &mut self.all;
        serial.seed += 1;
        let (payload, index) = (batch.finish(&serial.header()), serial.keyspace.index() + 1);
        let [mut expected, mut found] = <[Gateway; 2]>::default();
        let applied = serial.keyspace.apply(index, TERM, &payload, &mut expected);
        assert_eq!(
            parallel.keyspace.apply_with(index, TERM, &payload, &mut found, Some(&self.pools[0])),
            applied
        );
        assert_eq!(
            follower.keyspace.apply_with(index, TERM, &payload, &mut NoHost, Some(&self.pools[1])),
            applied
        );
        assert_eq!(found.bytes.escape_ascii().to_string(), expected.bytes.escape_ascii().to_string());
        assert_eq!(found.calls, expected.calls);
        assert_eq!(parallel.keyspace.usage(), serial.keyspace.usage());
        let events = serial.keyspace.take_events();
        for other in [parallel, follower] {
            assert_eq!(other.keyspace.take_events(), events);
            assert_eq!(other.keyspace.digest(), serial.keyspace.digest());
            assert_eq!(other.keyspace.next_expiry(), serial.keyspace.next_expiry());
        }
        self.pools[0].used.take()
    }

    /// Applies commands whose words are separated by `|`, and also compares the snapshots, which contain the
    /// versions.
    fn run(&mut self, lines: &[&str]) -> usize {
        let mut batch = BatchBuilder::new();
        lines.iter().for_each(|text| _ = batch.command(0, &args(&line(text))));
        let used = self.apply(batch);
        self.compare_snapshots();
        used
    }

    fn compare_snapshots(&mut self) {
        let [serial, parallel, follower] = self.all.each_mut().map(Replica::snapshot);
        assert!(serial == parallel && serial == follower, "the snapshots differ");
    }
}

/// Scripts that use only their declared key, whatever its type.
const SCRIPTS: [&str; 3] = [
    "for n = 1, 5 do redis.pcall('HINCRBY', KEYS[1], n, math.random(9)) end return redis.pcall('HGETALL', \
     KEYS[1])",
    "redis.call('DEL', KEYS[1]) redis.call('RPUSH', KEYS[1], 'a', 'b') redis.call('LPOP', KEYS[1]) return \
     redis.call('PEXPIRE', KEYS[1], 40)",
    "redis.pcall('SADD', KEYS[1], redis.call('TIME')[2]) redis.pcall('NOSUCH') return redis.call('SPOP', \
     KEYS[1])",
];

#[test]
fn random_batches_of_all_families_have_the_serial_result() {
    compare_random_batches(0..2);
}

#[test]
#[ignore = "extended"]
fn random_batches_have_the_serial_result_with_more_seeds() {
    compare_random_batches(2..8);
}

fn compare_random_batches(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let (mut replicas, mut lines, mut used) = (Replicas::new(seed, 3), Lines::new(seed), 0);
        let mut snapshots = <[Vec<u8>; 3]>::default();
        for entry in 0..150 {
            let mut batch = BatchBuilder::new();
            for _ in 0..lines.below(40) {
                let (db, first) = (lines.below(8) / 7, lines.next());
                let key = String::from_utf8_lossy(first.get(1).unwrap_or(&first[0])).into_owned();
                // A lease or a capture would turn parallel execution off for the rest of the test.
                if resolve(&args(&first)).is_ok_and(|command| ["getlease", "xcfgset"].contains(&command.name))
                {
                    continue;
                }
                match lines.below(10) {
                    0 => {
                        _ = batch
                            .command(db, &args(&line(&format!("EVAL|{}|1|{key}", SCRIPTS[lines.below(3)]))))
                    }
                    1 => {
                        batch.begin_transaction(&[], 2);
                        batch.step_command(db, &args(&first));
                        batch.step_command(0, &args(&line(&format!("PEXPIRE|{key}|{}", lines.below(900)))));
                    }
                    _ => _ = batch.command(db, &args(&first)),
                }
            }
            replicas.all[0].time_ms += lines.below(30) as u64;
            used += replicas.apply(batch);
            // A snapshot runs during 10 of every 30 entries.
            for (replica, out) in replicas.all.iter_mut().zip(&mut snapshots) {
                match entry % 30 {
                    10 => replica.keyspace.snapshot_begin(),
                    20 => while !replica.keyspace.snapshot_slice(out, 1000) {},
                    _ => {}
                }
            }
        }
        replicas.compare_snapshots();
        assert!(snapshots[0] == snapshots[1] && snapshots[0] == snapshots[2], "seed {seed}");
        assert!(used > 500, "seed {seed}: only {used} elements ran in parallel");
    }
}

#[test]
pub(crate) fn elements_with_a_common_key_run_in_order() {
    let lines = ["SADD|a|1", "SET|x|1", "SUNIONSTORE|b|a", "SADD|a|2", "SDIFF|a|b"];
    assert_eq!(Replicas::new(0, 1).run(&lines), 5);
}

#[test]
pub(crate) fn versions_are_assigned_in_log_order() {
    assert_eq!(Replicas::new(0, 1).run(&["INCR|a", "INCR|b", "INCR|a", "GET|c", "INCR|c"]), 5);
}

#[test]
pub(crate) fn a_served_blocked_client_ends_the_run() {
    let mut replicas = Replicas::new(0, 1);
    replicas.run(&["BLMOVE|queue|done|LEFT|LEFT|0"]);
    assert_eq!(replicas.run(&["SET|x|1", "LPUSH|queue|job", "LPOP|queue", "LLEN|done"]), 2);
}

#[test]
pub(crate) fn a_script_that_uses_an_undeclared_key_runs_serially() {
    let mut replicas = Replicas::new(0, 1);
    let reads = "EVAL|return redis.call('GET', 'hidden')|1|a";
    // It would run until its step limit if it were not stopped at the first call.
    let drains = "EVAL|while redis.pcall('LPOP', 'list') do end|1|a";
    replicas.run(&[reads, drains]);
    assert_eq!(replicas.run(&["SET|hidden|1", "SET|x|1", reads, "SET|hidden|2"]), 2);
    assert_eq!(replicas.run(&["RPUSH|list|1|2", drains, "LLEN|list"]), 1);
}

#[test]
fn large_results_and_special_values_are_left_to_serial_execution() {
    let mut replicas = Replicas::new(0, 2);
    replicas.run(&[
        "SETRANGE|long|100000|x",
        "XADD|stream|1|a|b",
        "HSET|hash|a|1",
        "SADD|set|abcdefghijklmnopqrstuvwxyz",
    ]);
    for special in
        ["APPEND|long|x", "DEL|stream", "HEXPIRE|hash|9|FIELDS|1|a", "HGET|hash|a", "SRANDMEMBER|set|-200000"]
    {
        assert_eq!(replicas.run(&["INCR|a", "INCR|b", special, "INCR|c"]), 2, "{special}");
    }
}

#[test]
fn an_older_cluster_version_is_applied_serially() {
    let mut replicas = Replicas { all: [(); 3].map(|()| Replica::at_level(6, 1)), ..Replicas::new(0, 1) };
    assert_eq!(replicas.run(&["INCR|a", "INCR|b"]), 0);
}

#[test]
fn parallel_reads_have_the_serial_replies() {
    let (mut replica, mut lines) = (Replica::new(1), Lines::new(1));
    let mut all: Vec<Line> = (0..3000).map(|_| lines.next()).collect();
    for line in &all {
        let mut batch = BatchBuilder::new();
        batch.command(0, &args(line));
        replica.apply_payload(&batch.finish(&replica.header()), &mut NoHost);
    }
    // More HyperLogLogs than the cache has slots (R126), and a key that has expired by the time of the reads.
    for n in 0..200 {
        replica.run(
            0,
            &format!("PFADD counted{n} {}", Vec::from_iter((0..=n).map(|n| n.to_string())).join(" ")),
        );
    }
    replica.run(0, "SET brief 1 PX 5");
    all.extend((0..4000).map(|n| line(&format!("PFCOUNT|counted{}", n % 200))).chain([line("GET|brief")]));
    let reads: Vec<_> = (all.iter().enumerate())
        .map(|(n, line)| ParallelRead {
            user: DEFAULT_USER,
            db: 0,
            args: args(line).into(),
            seed: 7,
            format: format_of(n),
        })
        .collect();
    let (keyspace, now_ms) = (&replica.keyspace, replica.time_ms + 10);
    let results = keyspace.read_parallel(&reads, now_ms, &Pool::new(4, 1));
    assert!(results.last().unwrap().is_none());
    for (read, result) in reads.iter().zip(results) {
        let [mut expected, mut found] = <[Vec<u8>; 2]>::default();
        let protocol = read.format.protocol;
        let outcome = keyspace.read_as_user(
            DEFAULT_USER,
            0,
            &read.args,
            now_ms,
            7,
            &mut Reply::new(&mut expected, protocol),
        );
        assert_eq!(result.is_some(), outcome == ReadOutcome::Done, "{read:?}");
        result.inspect(|result| result.replay(&mut Reply::new(&mut found, protocol)));
        assert_eq!(found, expected, "{read:?}");
    }
}
