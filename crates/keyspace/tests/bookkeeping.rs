//! What clients see when the replicated state beside the keys reaches its share of `maxmemory` (R215).

use quorate_keyspace::Keyspace;
use quorate_keyspace::batch::{BatchBuilder, Header, SEMANTICS};
use quorate_keyspace::{BlockedId, Host, NoHost, Reply};
use quorate_resp::Protocol;

use crate::replica::restore;

/// A third of the share of each kind, which is 2 MiB here.
const LARGE_BYTES: usize = 690_000;

/// Collects all replies, also those to blocked commands.
struct Client(Vec<u8>);

impl Host for Client {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(&mut Reply::new(&mut self.0, Protocol::Resp2));
    }

    fn reply_to_blocked(&mut self, _: BlockedId, run: &mut dyn FnMut(&mut Reply<'_>) -> bool) {
        run(&mut Reply::new(&mut self.0, Protocol::Resp2));
    }
}

/// A keyspace with a `maxmemory` of 8 MiB.
struct Cache {
    keyspace: Keyspace,
    level: u16,
    memory_short: bool,
}

impl Cache {
    fn new(level: u16) -> Self {
        let mut cache = Self { keyspace: Keyspace::new(1), level, memory_short: false };
        cache.run(&["\0directory.set", "config.maxmemory", "8388608"]);
        cache
    }

    /// The start of the reply, which is empty if the command blocks. A replica that was restored from a
    /// snapshot must decide alike.
    fn run(&mut self, args: &[&str]) -> String {
        let index = self.keyspace.index() + 1;
        let header = Header {
            semantics: self.level,
            term: 1,
            gateway_node: 1,
            gateway_start: 1,
            gateway_seq: index,
            time_ms: index,
            memory_short: self.memory_short,
            ..Header::default()
        };
        let mut batch = BatchBuilder::new();
        batch.command(0, &Vec::from_iter(args.iter().map(|arg| arg.as_bytes())));
        let payload = batch.finish(&header);

        let mut snapshot = Vec::new();
        self.keyspace.snapshot_begin();
        while !self.keyspace.snapshot_slice(&mut snapshot, usize::MAX) {}
        let mut restored = restore(&snapshot);
        restored.apply(index, 1, &payload, &mut NoHost);

        let mut client = Client(Vec::new());
        self.keyspace.apply(index, 1, &payload, &mut client);
        assert_eq!(restored.digest(), self.keyspace.digest());
        String::from_utf8_lossy(&client.0[..client.0.len().min(60)]).trim_end().to_owned()
    }

    /// Whether the command fails with `OOM`. It must not fail otherwise.
    fn refuses(&mut self, args: &[&str]) -> bool {
        let reply = self.run(args);
        assert!(reply.starts_with("-OOM") || !reply.starts_with('-'), "{reply}");
        reply.starts_with("-OOM")
    }
}

fn large(prefix: &str) -> String {
    format!("{prefix}--{}", "x".repeat(LARGE_BYTES))
}

fn script(n: usize) -> String {
    large(&format!("return {n}"))
}

fn library(n: usize) -> String {
    large(&format!("#!lua name=lib{n}\nredis.register_function('f{n}', function() end)"))
}

#[test]
fn scripts_and_functions_have_one_share() {
    let mut cache = Cache::new(SEMANTICS);
    assert!(!cache.refuses(&["FUNCTION", "LOAD", &library(0)]));
    let refused = [0, 1, 2, 0].map(|n| cache.refuses(&["SCRIPT", "LOAD", &script(n)]));
    assert_eq!(refused, [false, false, true, false], "a script that is loaded needs no room");
    assert!(cache.refuses(&["FUNCTION", "LOAD", &library(1)]));
    assert!(!cache.refuses(&["FUNCTION", "LOAD", "REPLACE", &library(0)]));

    cache.run(&["SCRIPT", "FLUSH"]);
    assert!(!cache.refuses(&["FUNCTION", "LOAD", &library(1)]));
}

#[test]
fn eval_evicts_older_scripts_and_is_not_refused() {
    let mut cache = Cache::new(SEMANTICS);
    for n in 0..5 {
        assert_eq!(cache.run(&["EVAL", &script(n), "0"]), format!(":{n}"));
    }
    assert_eq!(cache.keyspace.script_counts().0, 3);
}

#[test]
fn only_the_reserve_is_available_while_memory_is_short() {
    let mut cache = Cache::new(SEMANTICS);
    cache.memory_short = true;
    assert_eq!([0, 1].map(|n| cache.refuses(&["SCRIPT", "LOAD", &script(n)])), [false, true]);
}

#[test]
fn permissions_can_be_revoked_without_room() {
    let mut cache = Cache::new(SEMANTICS);
    cache.run(&["ACL", "SETUSER", "app", "on", "+@all"]);
    let refused = ["a", "b", "c", "d"].map(|name| cache.refuses(&["ACL", "SETUSER", &large(name)]));
    assert_eq!(refused, [false, false, false, true]);

    cache.memory_short = true;
    assert!(cache.refuses(&["ACL", "SETUSER", "app", "~more:*"]));
    assert!(!cache.refuses(&["ACL", "SETUSER", "app", "off", "-flushall"]));
}

#[test]
fn small_commands_can_block_without_room() {
    let mut cache = Cache::new(SEMANTICS);
    assert_eq!(["a", "b"].map(|key| cache.refuses(&["BLPOP", &large(key), "0"])), [false, true]);

    cache.memory_short = true;
    assert_eq!(cache.run(&["BLPOP", "list", "0"]), "");
    assert_eq!(cache.keyspace.blocked_count(), 2);
}

#[test]
fn new_consumers_have_a_reserve_while_memory_is_short() {
    const ADD_CONSUMERS: &str = "for n = 1, 999 do redis.call('xgroup', 'createconsumer', 's', 'g', n) end";
    let read = |name| ["XREADGROUP", "GROUP", "g", name, "STREAMS", "s", ">"];
    let long_name = "x".repeat(2000);
    let mut cache = Cache::new(SEMANTICS);
    cache.run(&["XGROUP", "CREATE", "s", "g", "$", "MKSTREAM"]);
    cache.run(&["EVAL", ADD_CONSUMERS, "0"]);

    cache.memory_short = true;
    let refused = [&long_name, "last", "new", "last"].map(|name| cache.refuses(&read(name)));
    assert_eq!(refused, [true, false, true, false]);
    assert!(cache.refuses(&["XCLAIM", "s", "g", "new", "0", "1-1"]));
    assert!(cache.refuses(&["XAUTOCLAIM", "s", "g", "new", "0", "0"]));

    cache.memory_short = false;
    assert!(!cache.refuses(&read("new")));
}

#[test]
fn the_least_recently_used_session_makes_room() {
    let mut cache = Cache::new(SEMANTICS);
    cache.run(&["SET", "k", &"x".repeat(60_000)]);
    let sessions = Vec::from_iter((0..36).map(|_| {
        let session = cache.run(&["ONCE"]).split_off(1);
        cache.run(&["ONCE", &session, "1", "GET", "k"]);
        session
    }));

    assert!(cache.run(&["ONCE", &sessions[0], "1", "GET", "k"]).starts_with("-FORGOTTEN"));
    assert!(cache.run(&["ONCE", &sessions[4], "1", "GET", "k"]).starts_with("$60000"));
}

#[test]
fn released_cluster_versions_have_no_shares() {
    let mut cache = Cache::new(8);
    for n in 0..4 {
        assert!(!cache.refuses(&["SCRIPT", "LOAD", &script(n)]));
        assert!(!cache.refuses(&["ACL", "SETUSER", &large(&n.to_string())]));
    }
    assert_eq!(["a", "b"].map(|key| cache.run(&["BLPOP", &large(key), "0"])), ["", ""]);
}
