//! Leader leases with real processes (R3). A restarted voter has forgotten its promise to the leader, so it
//! does not vote until that promise must have expired. A leader that serves reads under its lease therefore
//! never returns stale data.
//!
//! Each round runs the same race through a network that can be partitioned. Elections take seconds, so that a
//! busy host does not decide the outcome.
//!
//! ```text
//!   time / TERM   0                 1.4               2                2.3          2.5               3
//!   leader        loses the third   loses the voter                    lease ends
//!   voter                           restarted                                       may vote again
//!   third         isolated                            campaigns                                   again
//! ```
//!
//! With the guard, no other node becomes leader before 2.5, when the lease has expired. Without it (the bug
//! `VoteAfterRestart`, which builds of the whole workspace can inject), the third node leads from 2 on. It
//! then accepts a write while the old leader still serves reads.
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "runs the binary as a user does, and reports skipped checks"
)]

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_local::proxy::{CallerId, Link, Network, PortForward};
use quorate_resp::{Value, ValueDecoder, ValueLimits, encode_command};

const QUORATE: &str = env!("CARGO_BIN_EXE_quorate");
/// The variable that selects the bug to inject, in builds that support it.
const INJECT: &str = "QUORATE_INJECT_BUG";
const GUARD: &str = "VoteAfterRestart";
/// The timeout of every step, generous for a busy host.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum election timeout, for which a voter keeps its promise. The minimum is only slightly shorter,
/// so that the time of an election is predictable.
const TERM: Duration = Duration::from_secs(5);
const PARAMETERS: [&str; 6] = [
    "election-timeout-max=5000",
    "election-timeout-min=4900",
    "heartbeat-interval=100",
    "clock-drift=0.05",
    // Longer than a round, because a write waits for the next leader.
    "write-timeout=30000",
    // A debug build starts slowly with large segments.
    "segment-size=1mb",
];
/// When the leader is cut off from the voter, counted from its partition from the third node.
const LOSES_VOTER: f64 = 1.4;
/// By this time the third node has campaigned during the lease and could have been elected. The old leader's
/// replies matter from then on.
const HAS_CAMPAIGNED: f64 = 2.1;
/// How long the voter refuses to vote after a start: 1 + the clock drift.
const SILENCE: f64 = 1.05;

const NODES: std::ops::RangeInclusive<u64> = 1..=3;
const BEFORE: &str = "before";
const AFTER: &str = "after";

/// Converts a multiple of [`TERM`] to a duration.
fn at(share: f64) -> Duration {
    TERM.mul_f64(share)
}

/// A client connection.
struct Connection {
    stream: TcpStream,
    decoder: ValueDecoder,
}

impl Connection {
    fn open(addr: &str) -> Option<Self> {
        let stream = TcpStream::connect(addr).ok()?;
        stream.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        Some(Self { stream, decoder: ValueDecoder::new(ValueLimits::default()) })
    }

    /// Sends a command, and waits for the reply while `keep_waiting` returns true.
    fn call(&mut self, args: &[&str], keep_waiting: impl Fn() -> bool) -> Option<Value> {
        let mut request = Vec::new();
        encode_command(&mut request, args);
        self.stream.write_all(&request).ok()?;
        let mut chunk = [0; 4096];
        loop {
            if let Some(reply) = self.decoder.next().unwrap() {
                return Some(reply);
            }
            match self.stream.read(&mut chunk) {
                Ok(0) => return None,
                Ok(count) => self.decoder.feed(&chunk[..count]),
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                    if !keep_waiting() {
                        return None;
                    }
                }
                Err(_) => return None,
            }
        }
    }
}

/// Sends a command on a new connection. Returns `None` if there is no reply.
fn request(addr: &str, args: &[&str]) -> Option<Value> {
    let begin = Instant::now();
    Connection::open(addr)?.call(args, || begin.elapsed() < TIMEOUT)
}

/// Repeats a command until the reply is `wanted`.
fn wait_for_reply(addr: &str, args: &[&str], wanted: &Value) {
    eventually(&format!("{addr} replies {wanted:?} to {args:?}"), || {
        request(addr, args).filter(|reply| reply == wanted)
    });
}

/// A field of a QUORATE reply, which is a flat list of names and values.
fn field<'a>(reply: &'a Value, name: &str) -> Option<&'a Value> {
    reply
        .as_array()?
        .as_chunks::<2>()
        .0
        .iter()
        .find(|pair| pair[0].as_str() == Some(name))
        .map(|pair| &pair[1])
}

fn eventually<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let begin = Instant::now();
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(begin.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?}: {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Starts a node's process, with or without an injected bug.
fn spawn(args: &[String], log: &Path, bug: Option<&str>) -> Child {
    let log = File::options().append(true).create(true).open(log).unwrap();
    let mut command = Command::new(QUORATE);
    command.args(args).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).env_remove(INJECT);
    if let Some(bug) = bug {
        command.env(INJECT, bug);
    }
    command.spawn().unwrap()
}

/// Three nodes, and a network between them that can be partitioned. Dropping it kills the nodes.
struct Cluster {
    dir: tempfile::TempDir,
    port: u16,
    bug: Option<&'static str>,
    network: Network,
    nodes: Vec<Child>,
}

impl Cluster {
    /// Starts three voters on the ports from `port` upward.
    fn start(port: u16, bug: Option<&'static str>) -> Self {
        let door = |node: u64| PortForward {
            node,
            listen: format!("127.0.0.1:{}", port + 10_010 + node as u16),
            upstream: format!("127.0.0.1:{}", port + 10_000 + node as u16),
        };
        let network = Network::start(NODES.map(door).collect(), CallerId::Handshake).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Self { dir, port, bug, network, nodes: Vec::new() };
        for id in NODES {
            let node = cluster.spawn(id);
            cluster.nodes.push(node);
            eventually("the node serves", || request(&cluster.addr(id), &["PING"]));
        }
        eventually("all of them vote", || cluster.voters().filter(|voters| *voters == 3));
        cluster
    }

    fn addr(&self, id: u64) -> String {
        format!("127.0.0.1:{}", self.port + id as u16)
    }

    fn log(&self, id: u64) -> PathBuf {
        self.dir.path().join(format!("node-{id}.log"))
    }

    fn spawn(&self, id: u64) -> Child {
        let host = |port: u64| format!("127.0.0.1:{port}");
        let port = u64::from(self.port);
        let dir = self.dir.path().join(format!("node-{id}"));
        let mut args = vec![
            "server".to_owned(),
            format!("--listen={}", self.addr(id)),
            format!("--data-dir={}", dir.display()),
            format!("--node-id={id}"),
            // The other nodes reach it through the proxy.
            format!("--announce={}", host(port + 10 + id)),
            format!("--http-listen={}", host(port + 3_000 + id)),
        ];
        args.extend(PARAMETERS.map(|pair| format!("--set={pair}")));
        if id > 1 {
            // This also goes through the proxy, because a node without a leader searches for members at its
            // `--join` addresses.
            args.push(format!("--join={}", host(port + 11)));
            let secret = self.dir.path().join("node-1").join("cluster-secret");
            args.push(format!("--cluster-secret-file={}", secret.display()));
        }
        spawn(&args, &self.log(id), self.bug)
    }

    /// Kills a node with SIGKILL and starts it again.
    fn restart(&mut self, id: u64) {
        let at = id as usize - 1;
        self.nodes[at].kill().unwrap();
        self.nodes[at].wait().unwrap();
        self.nodes[at] = self.spawn(id);
    }

    fn voters(&self) -> Option<usize> {
        let members = request(&self.addr(1), &["QUORATE", "NODE", "LIST"])?;
        let votes = |member: &&Value| {
            matches!(field(member, "role").and_then(Value::as_str), Some("leader" | "follower"))
        };
        Some(members.as_array()?.iter().filter(votes).count())
    }

    /// Waits until all nodes agree on the leader, and returns it.
    fn leader(&self) -> u64 {
        eventually("all nodes know the same leader", || {
            let states: Vec<Value> =
                NODES.map(|id| request(&self.addr(id), &["QUORATE", "STATUS"])).collect::<Option<_>>()?;
            let known = |state| Some((field(state, "term")?, field(state, "leader")?));
            let first = known(&states[0])?;
            let Value::Int(leader) = first.1 else { return None };
            let id = u64::try_from(*leader).ok().filter(|id| NODES.contains(id));
            id.filter(|_| states.iter().all(|state| known(state) == Some(first)))
        })
    }

    fn cut(&self, one: u64, other: u64) {
        self.network.cut(&[(one, other), (other, one)]);
    }

    fn heal(&self) {
        let ways: Vec<Link> = NODES.flat_map(|from| NODES.map(move |to| (from, to))).collect();
        self.network.heal(&ways, true);
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            let _ = node.kill();
            let _ = node.wait();
        }
        if thread::panicking() {
            for id in NODES {
                let log = std::fs::read_to_string(self.log(id)).unwrap_or_default();
                eprintln!("node {id} reported:\n{log}");
            }
        }
    }
}

/// A completed read.
#[derive(Debug)]
struct CompletedRead {
    begin: Duration,
    end: Duration,
    value: Value,
}

/// The events of a round. All times count from the leader's partition from the third node.
#[derive(Debug)]
struct Round {
    /// When the voter was restarted.
    started: Duration,
    /// When the new leader acknowledged the write.
    written: Duration,
    /// The reads that the old leader served.
    reads: Vec<CompletedRead>,
}

impl Round {
    /// The reads that began after the write was acknowledged and did not see it.
    fn stale(&self) -> Vec<&CompletedRead> {
        let old =
            |seen: &&CompletedRead| seen.begin > self.written && seen.value == Value::Bulk(BEFORE.into());
        self.reads.iter().filter(old).collect()
    }

    /// Whether the old leader still served reads after the third node had campaigned. Only then could an
    /// election have made them stale.
    fn counts(&self) -> bool {
        self.reads.iter().any(|seen| seen.end > at(HAS_CAMPAIGNED) && matches!(seen.value, Value::Bulk(_)))
    }
}

/// Runs one round of the race in the module comment.
fn race(cluster: &mut Cluster) -> Round {
    let leader = cluster.leader();
    let others: Vec<u64> = NODES.filter(|id| *id != leader).collect();
    let (voter, third) = (others[0], others[1]);
    wait_for_reply(&cluster.addr(leader), &["SET", "key", BEFORE], &Value::Simple("OK".into()));
    for id in others {
        // The node needs this entry to be able to win an election.
        wait_for_reply(&cluster.addr(id), &["GET", "key"], &Value::Bulk(BEFORE.into()));
    }

    let begin = Instant::now();
    cluster.cut(leader, third);
    let (old, next) = (cluster.addr(leader), cluster.addr(third));
    let ended = AtomicBool::new(false);
    let round = thread::scope(|scope| {
        let reader = scope.spawn(|| read(&old, begin, &ended));
        let end = StopOnDrop(&ended);
        sleep_until(begin + at(LOSES_VOTER));
        cluster.cut(leader, voter);
        let started = begin.elapsed();
        cluster.restart(voter);
        // This write waits for the next leader.
        wait_for_reply(&next, &["SET", "key", AFTER], &Value::Simple("OK".into()));
        let written = begin.elapsed();
        sleep_until(begin + at(LOSES_VOTER + 1.2).max(written + at(0.2)));
        drop(end);
        Round { started, written, reads: reader.join().unwrap() }
    });
    cluster.heal();
    round
}

fn sleep_until(time: Instant) {
    thread::sleep(time.saturating_duration_since(Instant::now()));
}

/// Stops the reader thread even if the round panics, because the scope waits for it.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Reads the key in a loop on one connection.
fn read(addr: &str, since: Instant, ended: &AtomicBool) -> Vec<CompletedRead> {
    let mut line = Connection::open(addr).unwrap();
    let mut reads = Vec::new();
    while !ended.load(Ordering::Relaxed) {
        let begin = since.elapsed();
        let reply = line.call(&["GET", "key"], || !ended.load(Ordering::Relaxed));
        reads.extend(reply.map(|value| CompletedRead { begin, end: since.elapsed(), value }));
        thread::sleep(Duration::from_millis(5));
    }
    reads
}

#[test]
fn a_voter_that_restarts_within_the_lease_makes_no_read_stale() {
    let mut cluster = Cluster::start(17_100, None);
    let mut counted = 0;
    for _ in 0..4 {
        let round = race(&mut cluster);
        let stale = round.stale();
        assert!(stale.is_empty(), "written at {:?}, and then: {stale:?}", round.written);
        let silence = round.written - round.started;
        assert!(silence >= at(SILENCE), "the voter voted within {silence:?} of its start");
        counted += usize::from(round.counts());
        if counted == 2 {
            return;
        }
    }
    panic!("in too many rounds the leader stopped serving reads before the third node campaigned");
}

/// Shows that the race above detects a node without the guard.
#[test]
#[ignore = "extended"]
fn without_the_guard_a_read_is_stale() {
    if !quorate_inject::BY_ENVIRONMENT {
        eprintln!(
            "LEFT OUT: this build cannot inject bugs, so nothing shows that the race can be lost. `make \
             unit-extended` builds one that can."
        );
        let required = std::env::var_os("QUORATE_TEST_INJECTION").is_some();
        assert!(!required, "QUORATE_TEST_INJECTION is set, but this build cannot inject bugs");
        return;
    }
    let mut cluster = Cluster::start(17_140, Some(GUARD));
    let logged = std::fs::read_to_string(cluster.log(1)).unwrap();
    assert!(logged.contains("BREAKS ITS PROMISES") && logged.contains(GUARD), "{logged}");
    for _ in 0..5 {
        if !race(&mut cluster).stale().is_empty() {
            return;
        }
    }
    panic!("no stale read: this test would not notice it if the guard were gone");
}

/// An unknown bug name stops a build that can inject bugs. Other builds ignore the variable.
#[test]
fn only_builds_for_tests_look_for_a_bug_to_inject() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let args =
        ["server", "--listen", "127.0.0.1:17180", "--data-dir", data.to_str().unwrap()].map(str::to_owned);
    let log = dir.path().join("log");
    let mut node = spawn(&args, &log, Some("Nonsense"));
    if quorate_inject::BY_ENVIRONMENT {
        let end = eventually("the node exits", || node.try_wait().unwrap());
        assert_eq!(end.code(), Some(1));
        let logged = std::fs::read_to_string(log).unwrap();
        assert!(logged.contains("Nonsense") && logged.contains(GUARD), "{logged}");
    } else {
        eventually("the node serves", || request("127.0.0.1:17180", &["PING"]));
        node.kill().unwrap();
        node.wait().unwrap();
    }
}
