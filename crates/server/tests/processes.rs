//! End-to-end tests of the binary, with real processes, ports and signals.
#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "runs the binary as a user does")]

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use quorate_resp::{Value, ValueDecoder, ValueLimits, encode_command};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value as Json;

const QUORATE: &str = env!("CARGO_BIN_EXE_quorate");
/// The timeout of every step, generous for a busy host.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A process that does not outlive its test.
struct Running(Child);

impl Running {
    fn start(binary: &str, args: &[&str]) -> Self {
        let mut command = Command::new(binary);
        command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        Self(command.spawn().unwrap())
    }

    fn signal(&self, signal: Signal) {
        send(self.0.id(), signal);
    }

    /// Waits for the process to exit, and returns its exit code.
    fn end(&mut self) -> Option<i32> {
        eventually("the process exits", || self.0.try_wait().unwrap()).code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts `quorate dev` in a directory and waits until it is ready. Also returns its cluster.json.
fn dev(dir: &Path, args: &[&str]) -> (Running, Json) {
    let path = dir.to_str().unwrap();
    let mut dev = Running::start(QUORATE, &[&["dev", "--data-dir", path], args].concat());
    let file = dir.join("cluster.json");
    let cluster = eventually("the cluster comes up", || {
        assert_eq!(dev.0.try_wait().unwrap(), None, "quorate dev exited");
        std::fs::read(&file).ok().map(|bytes| serde_json::from_slice(&bytes).unwrap())
    });
    (dev, cluster)
}

fn send(pid: u32, signal: Signal) {
    let pid = Pid::from_raw(pid.try_into().unwrap()).unwrap();
    kill_process(pid, signal).unwrap();
}

fn eventually<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let begin = Instant::now();
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(begin.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?}: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Sends a command on a new connection. Returns `None` if there is no reply.
fn call(addr: &str, args: &[&str]) -> Option<Value> {
    let mut stream = TcpStream::connect(addr).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let mut request = Vec::new();
    encode_command(&mut request, args);
    stream.write_all(&request).ok()?;
    let mut decoder = ValueDecoder::new(ValueLimits::default());
    let mut chunk = [0; 4096];
    loop {
        if let Some(reply) = decoder.next().unwrap() {
            return Some(reply);
        }
        match stream.read(&mut chunk).ok()? {
            0 => return None,
            count => decoder.feed(&chunk[..count]),
        }
    }
}

/// The value of a key, or the text of the error reply.
fn get(addr: &str, key: &str) -> Option<String> {
    let reply = call(addr, &["GET", key])?;
    reply.as_str().or(reply.as_error()).map(str::to_owned)
}

fn status(addr: &str) -> Output {
    Command::new(QUORATE).args(["status", "--json", "--addr", addr]).output().unwrap()
}

/// Waits until the node knows a reachable leader, and returns the leader's ID.
fn leader(addr: &str) -> u64 {
    eventually("there is a leader", || {
        let output = status(addr);
        let report: Json = serde_json::from_slice(&output.stdout).ok()?;
        assert_eq!(output.status.success(), report["leader"].is_u64());
        report["leader"].as_u64()
    })
}

fn text(value: &Json) -> &str {
    value.as_str().unwrap()
}

fn addr(cluster: &Json, id: u64) -> &str {
    text(&node(cluster, id)["addr"])
}

fn pid(cluster: &Json, id: u64) -> u32 {
    node(cluster, id)["pid"].as_u64().unwrap().try_into().unwrap()
}

fn node(cluster: &Json, id: u64) -> &Json {
    cluster["nodes"].as_array().unwrap().iter().find(|node| node["id"] == id).unwrap()
}

/// no-lost-ack, fast-failover: runs `quorate demo`.
#[test]
fn the_demo_loses_nothing() {
    let output = Command::new(QUORATE).arg("demo").output().unwrap();
    let logged = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{logged}{}", String::from_utf8_lossy(&output.stderr));
    for line in
        ["killed the leader", "caught up", "all nodes have the same data", "No acknowledged write was lost"]
    {
        assert!(logged.contains(line), "{line:?} is missing:\n{logged}");
    }
}

#[test]
fn a_dead_node_stays_dead_until_its_command_line_runs_again() {
    let dir = tempfile::tempdir().unwrap();
    let (mut dev, cluster) = dev(dir.path(), &["--port", "17010"]);
    assert_eq!(cluster["nodes"].as_array().unwrap().len(), 3);
    assert_eq!((addr(&cluster, 2), text(&node(&cluster, 2)["http"])), ("127.0.0.1:17011", "127.0.0.1:20011"));
    assert_eq!(call(addr(&cluster, 1), &["SET", "key", "before"]), Some(Value::Simple("OK".into())));

    let killed = leader(addr(&cluster, 1));
    send(pid(&cluster, killed), Signal::KILL);
    let survivor = addr(&cluster, if killed == 1 { 2 } else { 1 });
    assert_ne!(leader(survivor), killed);
    assert_eq!(get(survivor, "key").as_deref(), Some("before"));
    assert_eq!(call(survivor, &["SET", "key", "after"]), Some(Value::Simple("OK".into())));
    assert_eq!(call(addr(&cluster, killed), &["PING"]), None, "it is not restarted without --restart");

    let argv: Vec<&str> = node(&cluster, killed)["argv"].as_array().unwrap().iter().map(text).collect();
    let _again = Running::start(argv[0], &argv[1..]);
    eventually("the node has caught up", || {
        get(addr(&cluster, killed), "key").filter(|value| value == "after")
    });

    dev.signal(Signal::TERM);
    assert_eq!(dev.end(), Some(0));
}

#[test]
fn the_same_dir_brings_the_same_cluster_back() {
    let dir = tempfile::tempdir().unwrap();
    let (mut first, cluster) = dev(dir.path(), &["--port", "17020"]);
    assert_eq!(call(addr(&cluster, 3), &["SET", "key", "kept"]), Some(Value::Simple("OK".into())));

    // A second `quorate dev` on the same directory is refused, and does not disturb the first.
    let path = dir.path().to_str().unwrap();
    let second = Command::new(QUORATE).args(["dev", "--data-dir", path]).output().unwrap();
    assert_eq!(second.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&second.stderr).contains("17020"), "{second:?}");
    assert!(dir.path().join("cluster.json").exists());

    first.signal(Signal::INT);
    assert_eq!(first.end(), Some(0));
    assert!(
        !dir.path().join("cluster.json").exists(),
        "a script that waits for the file would find dead nodes"
    );
    let (mut again, cluster) = dev(dir.path(), &[]);
    assert_eq!(addr(&cluster, 1), "127.0.0.1:17020");
    assert_eq!(call(addr(&cluster, 2), &["GET", "key"]), Some(Value::Bulk("kept".into())));
    again.signal(Signal::TERM);
    assert_eq!(again.end(), Some(0));
}

#[test]
fn dev_runs_two_regions_and_remembers_them() {
    let dir = tempfile::tempdir().unwrap();
    let (mut first, cluster) =
        dev(dir.path(), &["--port", "17200", "--regions", "2", "--nodes", "1", "--latency", "200"]);
    let begin = Instant::now();
    assert_eq!(call(addr(&cluster, 2), &["SET", "key", "far"]), Some(Value::Simple("OK".into())));
    assert!(begin.elapsed() >= Duration::from_millis(200), "a write at the standby takes a round trip");
    first.signal(Signal::INT);
    assert_eq!(first.end(), Some(0));
    let (_again, cluster) = dev(dir.path(), &[]);
    assert_eq!(get(addr(&cluster, 2), "key").as_deref(), Some("far"));
}

#[test]
fn dev_runs_active_active_regions_and_remembers_them() {
    let dir = tempfile::tempdir().unwrap();
    let start = ["dev", "--data-dir", dir.path().to_str().unwrap()];
    let options = ["--active-active", "--port", "17220", "--nodes", "1"];
    let mut first = Running::start(QUORATE, &[&start[..], &options].concat());
    eventually("the group is formed", || dir.path().join("west/cluster.json").exists().then_some(()));
    assert_eq!(call("127.0.0.1:17221", &["INCR", "east:n"]), Some(Value::Int(1)));
    let shared = call("127.0.0.1:17221", &["LOCK", "lock", "1000"]).unwrap();
    assert!(shared.as_error().is_some_and(|error| error.starts_with("NOHOME")), "{shared:?}");
    first.signal(Signal::INT);
    assert_eq!(first.end(), Some(0));
    let _again = Running::start(QUORATE, &start);
    assert_eq!(eventually("the home answers", || get("127.0.0.1:17221", "east:n")), "1");
}

#[test]
fn nodes_never_outlive_dev() {
    let dir = tempfile::tempdir().unwrap();
    let (mut dev, cluster) = dev(dir.path(), &["--port", "17030"]);
    dev.signal(Signal::KILL);
    dev.end();
    for id in 1..=3 {
        eventually("the node is gone", || TcpStream::connect(addr(&cluster, id)).is_err().then_some(()));
    }
}

#[test]
fn with_restart_a_dead_node_comes_back_by_itself() {
    let dir = tempfile::tempdir().unwrap();
    let (_dev, cluster) = dev(dir.path(), &["--port", "17040", "--nodes", "1", "--restart"]);
    assert_eq!(call(addr(&cluster, 1), &["SET", "key", "kept"]), Some(Value::Simple("OK".into())));
    send(pid(&cluster, 1), Signal::KILL);
    let value = eventually("the node is back", || get(addr(&cluster, 1), "key"));
    assert_eq!(value, "kept");
    let file = std::fs::read(dir.path().join("cluster.json")).unwrap();
    let now: Json = serde_json::from_slice(&file).unwrap();
    assert_ne!(pid(&now, 1), pid(&cluster, 1));
}

#[test]
fn one_node_serves_alone_and_stops_cleanly() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let args = ["server", "--listen", "127.0.0.1:17050", "--data-dir", data.to_str().unwrap()];
    let mut server = Running::start(QUORATE, &args);
    let pong = eventually("the node serves", || {
        call("127.0.0.1:17050", &["PING"])
            .filter(|reply| !reply.as_error().is_some_and(|text| text.starts_with("LOADING")))
    });
    assert_eq!(pong, Value::Simple("PONG".into()));
    assert_eq!(leader("127.0.0.1:17050"), 1);

    let mut http = TcpStream::connect("127.0.0.1:20050").unwrap();
    http.write_all(b"GET /health/ready HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    http.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");

    // A second node on the same port fails, and names the option to change.
    let other = dir.path().join("other");
    let args = ["server", "--listen", "127.0.0.1:17050", "--data-dir", other.to_str().unwrap()];
    let refused = Command::new(QUORATE).args(args).output().unwrap();
    assert_eq!(refused.status.code(), Some(1));
    let logged = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(logged.contains("127.0.0.1:17050") && logged.contains("--listen"), "{logged}");

    server.signal(Signal::TERM);
    assert_eq!(server.end(), Some(0));
}

#[test]
fn status_without_a_node_fails() {
    let output = status("127.0.0.1:17060");
    assert_eq!(output.status.code(), Some(1));
    assert!(output.stdout.is_empty());
    assert!(String::from_utf8_lossy(&output.stderr).contains("127.0.0.1:17060"), "{output:?}");
}

#[test]
fn a_command_line_that_makes_no_sense_is_refused() {
    for args in [&["serve"][..], &["server", "--role", "judge"], &["dev", "--nodes", "0"]] {
        let output = Command::new(QUORATE).args(args).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{args:?}");
    }
    let output = Command::new(QUORATE).args(["dev", "--shards", "0"]).output().unwrap();
    assert_eq!(output.status.code(), Some(2));
}

/// An entry that crashes the process also crashes every restart. The node logs its index, and
/// `quorate recover` can drop it.
#[test]
fn an_entry_that_crashes_the_process_is_logged() {
    if !quorate_inject::BY_ENVIRONMENT {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (data, log) = (dir.path().join("data"), dir.path().join("log"));
    let addr = "127.0.0.1:17190";
    let start = |bug: Option<&str>| {
        let args =
            ["server", "--listen", addr, "--data-dir", data.to_str().unwrap(), "--set", "segment-size=1mb"];
        let file = std::fs::File::create(&log).unwrap();
        let mut command = Command::new(QUORATE);
        command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(file);
        command.env_remove("QUORATE_INJECT_BUG");
        if let Some(bug) = bug {
            command.env("QUORATE_INJECT_BUG", bug);
        }
        Running(command.spawn().unwrap())
    };
    let logged = || std::fs::read_to_string(&log).unwrap();
    let bug = Some("EntryCrashesProcess");

    let mut node = start(bug);
    let ok = Some(Value::Simple("OK".into()));
    eventually("it serves", || (call(addr, &["SET", "key", "kept"]) == ok).then_some(()));
    assert_eq!(call(addr, &["SET", "bad", "no node outlives this"]), None);
    assert_ne!(node.end(), Some(0));
    let panic_log = logged();
    let (_, entry) = panic_log.split_once("while applying entry ").expect("the log names the entry");
    let entry: u64 = entry.split(' ').next().unwrap().parse().unwrap();
    let mut again = start(bug);
    assert_ne!(again.end(), Some(0));

    let copy = dir.path().join("copy");
    assert!(Command::new("cp").arg("-r").args([&data, &copy]).status().unwrap().success());
    let node = start(None);
    eventually("a build without the bug applies the entry", || {
        get(addr, "bad").filter(|value| value == "no node outlives this")
    });
    let line =
        format!("the previous run of this node ended at entry {entry} of the log, in request {entry}:");
    assert!(logged().contains(&line), "{}", logged());
    drop(node);

    let before = format!("{entry}:1");
    let recover =
        ["recover", "--accept-loss", "--yes", "--before", &before, "--data-dir", copy.to_str().unwrap()];
    assert!(Command::new(QUORATE).args(recover).stdout(Stdio::null()).status().unwrap().success());
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&copy, &data).unwrap();
    let _node = start(bug);
    eventually("the node runs without the entry", || get(addr, "key").filter(|value| value == "kept"));
    assert_eq!(call(addr, &["EXISTS", "bad"]), Some(Value::Int(0)));
}

/// A command that panics gets an error reply. The node keeps running, also when it replays that command after
/// a restart.
#[test]
fn a_panic_in_a_command_is_answered_logged_and_counted() {
    if !quorate_inject::BY_ENVIRONMENT {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (data, log) = (dir.path().join("data"), dir.path().join("log"));
    let addr = "127.0.0.1:17195";
    let start = || {
        let mut command = Command::new(QUORATE);
        command.args(["server", "--listen", addr, "--data-dir", data.to_str().unwrap()]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(std::fs::File::create(&log).unwrap());
        Running(command.env("QUORATE_INJECT_BUG", "HandlerPanics").spawn().unwrap())
    };
    let node = start();
    eventually("it serves", || call(addr, &["DBSIZE"]).filter(|reply| *reply == Value::Int(0)));
    for line in [&["APPEND", "panic", "x"][..], &["GET", "panic"]] {
        let reply = call(addr, line).expect("a reply");
        assert!(reply.as_error().is_some_and(|text| text.starts_with("ERR internal error")), "{reply:?}");
    }
    assert!(std::fs::read_to_string(&log).unwrap().contains("a command was stopped in entry"));
    let (mut http, mut page) = (TcpStream::connect("127.0.0.1:20195").unwrap(), String::new());
    http.write_all(b"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n").unwrap();
    http.read_to_string(&mut page).unwrap();
    assert!(page.contains("\nquorate_command_panics_total 2\n"), "{page}");
    drop(node);
    let _node = start();
    eventually("it serves again", || call(addr, &["DBSIZE"]).filter(|reply| *reply == Value::Int(1)));
}
