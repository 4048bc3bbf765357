//! Change data capture into streams and queues, and stream retention.

use quorate_keyspace::{
    Reply, WriteLoss,
    acl::DEFAULT_USER,
    batch::{BatchBuilder, Header},
};
use quorate_resp::{Protocol, Value, ValueDecoder};

use crate::{
    replica::{GatewayNode, Replica, describe, restore},
    transcript::{Server, check},
};

#[test]
fn a_stream_records_key_changes() {
    check(
        r#"
        XCFGSET log CAPTURE user:* VALUES => +OK
        SET user:1 a => +OK
        SET other b => +OK
        HSET user:2 f v => 1
        XADD user:stream 1-1 a b => "1-1"
        MSET user:1 b user:3 c => +OK
        DEL user:3 other => 2
        XLEN log => 5
        XRANGE log - + COUNT 1 => [["1000000-0", ["event", "set", "db", "0", "key", "user:1", "value", "a"]]]
        XREVRANGE log + - COUNT 1 => [["1000000-4", ["event", "del", "db", "0", "key", "user:3"]]]
        PEXPIRE user:1 10 => 1
        @ 1000020
        GET user:1 => nil
        XREVRANGE log + - COUNT 2 => [["1000020-0", ["event", "expired", "db", "0", "key", "user:1"]], ["1000000-5", ["event", "expire", "db", "0", "key", "user:1", "value", "b"]]]
        XCFGSET log CAPTURE "" => +OK
        SET user:1 a => +OK
        XLEN log => 7
        "#,
    );
}

#[test]
fn it_ends_with_its_stream() {
    check(
        r#"
        XCFGSET log CAPTURE * => +OK
        SET a 1 => +OK
        XLEN log => 1
        DEL log => 1
        SET a 2 => +OK
        EXISTS log => 0
        XCFGSET log CAPTURE * => +OK
        RENAME log gol => +OK
        SET a 3 => +OK
        EXISTS log gol => 1
        XLEN gol => 0
        XCFGSET log CAPTURE * => +OK
        FLUSHDB => +OK
        SET a 4 => +OK
        EXISTS log => 0
        XCFGSET log MAXLEN 5 => -ERR no such key
        XCFGSET log CAPTURE => -ERR wrong number of arguments for 'xcfgset' command
        "#,
    );
}

#[test]
fn a_queue_gets_the_last_value_of_each_key() {
    check(
        &r#"
        <NUL>capture behind user: => +OK
        SET user:1 a => +OK
        APPEND user:1 b => 2
        SET user:2 x => +OK
        DEL user:2 => 1
        HSET user:3 f v => 1
        GETLEASE user:4 1000 => [nil, 1000000000, 0]
        SET user:4 filled IFTOKEN 1000000000 PX 10 => +OK
        @ 1000020
        QPOP behind 1000 COUNT 9 => [[1000020000, "user:1", "+ab", 1, 1000000], [1000020001, "user:2", "-", 1, 1000000]]
        SET user:1 c => +OK
        QPOP behind 1000 => nil-array
        QACK behind 1000020000 => 1
        QPOP behind 1000 => [[1000020002, "user:1", "+c", 1, 1000020]]
        QSET behind MAXLEN 2 => +OK
        SET user:5 x => -OVERLOADED too many writes wait for the source of this key: nothing was applied
        SET other x => +OK
        ONCE => 1000020003
        ONCE 1000020003 1 SET user:5 x => -OVERLOADED too many writes wait for the source of this key: nothing was applied
        GET user:5 => nil
        QACK behind 1000020002 => 1
        SET user:5 x => +OK
        <NUL>capture behind "" => +OK
        SET user:6 x => +OK
        QINFO behind ID user:6 => nil
        "#
        .replace("<NUL>", "\0"),
    );
}

#[test]
fn repetitions_of_producers_add_nothing() {
    check(
        r#"
        XADD s IDMP app 1 * a b => "1000000-0"
        XADD s IDMP app 1 * a c => "1000000-0"
        XADD s IDMP web 1 * a b => "1000000-1"
        XADD s IDMPAUTO app * a b => "1000000-2"
        XADD s IDMPAUTO app * a b => "1000000-2"
        XADD s IDMPAUTO app * a c => "1000000-3"
        XADD s IDMP app 2 5-5 a b => -ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs
        XADD s IDMP "" 2 * a b => -ERR syntax error, IDMP requires a non-empty producer ID
        XLEN s => 4
        @ 1100000
        XADD s IDMP app 1 * a b => "1100000-0"
        XCFGSET s IDMP-DURATION 10 IDMP-MAXSIZE 2 => +OK
        XADD s IDMP app 1 * a b => "1100000-1"
        XADD s IDMP app 2 * a b => "1100000-2"
        XADD s IDMP app 3 * a b => "1100000-3"
        XADD s IDMP app 2 * a b => "1100000-2"
        XADD s IDMP app 1 * a b => "1100000-4"
        XCFGSET s IDMP-DURATION 0 => -ERR IDMP-DURATION must be between 1 and 86400 seconds
        "#,
    );
}

#[test]
fn a_snapshot_has_it_all() {
    let mut server = Server::new();
    for (line, expected) in [
        ("XCFGSET log CAPTURE a* VALUES MAXLEN 100 MAXAGE 5000 IDMP-MAXSIZE 3", "+OK"),
        ("XADD log IDMP app 1 * a b", "\"1000000-0\""),
        ("XADD log IDMP web 1 * a b", "\"1000000-1\""),
        ("SET a 1", "+OK"),
        (
            "XINFO STREAM log",
            "[\"length\", 3, \"radix-tree-keys\", 1, \"radix-tree-nodes\", 2, \"last-generated-id\", \
             \"1000000-2\", \"max-deleted-entry-id\", \"0-0\", \"entries-added\", 3, \
             \"recorded-first-entry-id\", \"1000000-0\", \"idmp-duration\", 100, \"idmp-maxsize\", 3, \
             \"pids-tracked\", 2, \"iids-tracked\", 2, \"maxlen\", 100, \"maxage\", 5000, \"capture\", \
             \"a*\", \"groups\", 0, \"first-entry\", [\"1000000-0\", [\"a\", \"b\"]], \"last-entry\", \
             [\"1000000-2\", [\"event\", \"set\", \"db\", \"0\", \"key\", \"a\", \"value\", \"1\"]]]",
        ),
    ] {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        assert_eq!(server.run(&words), expected, "{line}");
        server.check_reload();
    }
    server.keyspace = server.keyspace.reloaded().unwrap();
    assert_eq!(server.run(&[b"SET", b"a", b"2"]), "+OK");
    assert_eq!(server.run(&[b"XLEN", b"log"]), "4", "it goes on");
}

#[test]
fn what_would_slow_every_write_is_refused() {
    let mut server = Server::new();
    for n in 0..64 {
        assert_eq!(server.run(&[b"XCFGSET", format!("log:{n}").as_bytes(), b"CAPTURE", b"a"]), "+OK");
    }
    assert!(server.run(&[b"XCFGSET", b"log", b"CAPTURE", b"a"]).starts_with("-OVERLOADED"));
    assert_eq!(server.run(&[b"XCFGSET", b"log:7", b"CAPTURE", b"b"]), "+OK", "it has one already");
    let hard = [&b"*"[..], &b"?x".repeat(50_000), b"*"].concat();
    assert!(server.run(&[b"XCFGSET", b"log:7", b"CAPTURE", &hard]).contains("too hard to match"));
}

/// A replica that is replaced by its own snapshot after each command.
struct Node {
    replica: Replica,
    memory_short: bool,
}

impl Node {
    fn at_level(level: u16) -> Self {
        Self { replica: Replica::at_level(level, 1), memory_short: false }
    }

    fn user(&self, name: &str) -> u64 {
        self.replica.keyspace.users().get(name.as_bytes()).expect("the user exists").number()
    }

    fn run_by(&mut self, user: u64, line: &str) -> String {
        let mut batch = BatchBuilder::new();
        batch.command_by(user, 0, &words(line));
        let payload = batch.finish(&Header { memory_short: self.memory_short, ..self.replica.header() });
        let mut origin = GatewayNode::default();
        self.replica.apply_payload(&payload, &mut origin);
        self.replica.keyspace = restore(&self.replica.snapshot());
        describe(&origin.replies[0])
    }

    fn run(&mut self, line: &str) -> String {
        self.run_by(DEFAULT_USER, line)
    }

    /// Runs commands that are separated by `; `. Each must succeed.
    fn all(&mut self, lines: &str) {
        for line in lines.split("; ") {
            let reply = self.run(line);
            assert!(!reply.starts_with('-'), "{line}: {reply}");
        }
    }

    fn read(&self, line: &str) -> Value {
        let mut out = Vec::new();
        let reply = &mut Reply::new(&mut out, Protocol::Resp2);
        self.replica.keyspace.read(0, &words(line), self.replica.time_ms, 0, reply);
        let mut decoder = ValueDecoder::default();
        decoder.feed(&out);
        decoder.next().unwrap().expect("a whole reply")
    }

    /// Reads and acknowledges as the subscriber `g` of `log`: the last value of each entry, then `LOST` if
    /// there is a gap.
    fn follow(&mut self) -> String {
        let mut seen = Vec::new();
        while let Some([from, to, entries]) = self.read("XSUB log g").as_array() {
            for entry in entries.as_array().unwrap() {
                let pairs = entry.as_array().unwrap()[1].as_array().unwrap();
                seen.push(pairs.last().unwrap().as_str().unwrap().to_owned());
            }
            self.all(&format!("XGROUP ACK log g {} {}", from.as_str().unwrap(), to.as_str().unwrap()));
        }
        let last = self.run("XSUB log g");
        seen.extend(last.strip_prefix('-').and_then(|error| error.split(' ').next()).map(str::to_owned));
        seen.join(" ")
    }

    /// Claims and acknowledges the jobs in the cache origin's queue. Returns the name and text of each.
    fn sent(&mut self) -> String {
        let mut jobs = Vec::new();
        while let Some(job) = self.run("QPOP behind 1000").strip_prefix("[[") {
            let parts: Vec<&str> = job.split(", ").map(|part| part.trim_matches('"')).collect();
            jobs.push(format!("{}{}", parts[1], parts[2]));
            self.all(&format!("QACK behind {}", parts[0]));
        }
        jobs.join(" ")
    }
}

fn words(line: &str) -> Vec<&[u8]> {
    line.split(' ').map(|word| word.trim_matches('"').as_bytes()).collect()
}

/// A node on which `ann` captures `k*` into `log`, which has the subscriber `g`.
fn captured_by_ann(level: u16) -> Node {
    let mut node = Node::at_level(level);
    node.all("ACL SETUSER ann on nopass ~* +@all");
    assert_eq!(node.run_by(node.user("ann"), "XCFGSET log CAPTURE k* VALUES"), "+OK");
    node.all("XGROUP CREATE log g $");
    node
}

#[test]
pub(crate) fn a_capture_pauses_while_its_user_lacks_the_permission() {
    for rules in ["off", "resetkeys ~log", "resetkeys %R~*", "resetkeys %W~*", "-xcfgset"] {
        let lines = format!(
            "SET k before; ACL SETUSER ann {rules}; SET k secret; ACL SETUSER ann on ~* +@all; SET k after"
        );
        let mut node = captured_by_ann(7);
        node.all(&lines);
        assert_eq!(node.follow(), "before LOST", "{rules}");
        assert_eq!(node.run("XLEN log"), "2", "{rules}");
        node.all("XGROUP SETID log g $; SET k again");
        assert_eq!(node.follow(), "again");

        let mut node = captured_by_ann(6);
        node.all(&lines);
        assert_eq!(node.follow(), "before secret after");
    }
}

#[test]
fn a_pause_is_a_gap_whenever_a_change_is_missed() {
    let mut node = captured_by_ann(7);
    node.all("ACL SETUSER ann off; SET other 1; ACL SETUSER ann on; SET k 1; ACL SETUSER ann off");
    assert_eq!(node.follow(), "1");
    for _ in 0..2 {
        node.all("SET k 2");
        assert_eq!(node.follow(), "LOST");
        node.all("XGROUP SETID log g $");
        assert_eq!(node.follow(), "");
    }
}

#[test]
fn a_capture_ends_with_its_user() {
    let mut node = captured_by_ann(7);
    node.all("SET k 1; ACL DELUSER ann");
    assert_eq!(node.follow(), "1 LOST");
    assert!(node.replica.keyspace.metadata().is_empty());
    node.all("ACL SETUSER ann on nopass ~* +@all; SET k 2");
    assert_eq!(node.run("XLEN log"), "1");
}

#[test]
fn a_capture_of_level_6_has_no_user_until_it_is_set_again() {
    let mut node = captured_by_ann(6);
    node.replica.level = 7;
    node.all("ACL DELUSER ann; SET k 1; ACL SETUSER bob on nopass ~* +@all");
    assert_eq!(node.run_by(node.user("bob"), "XCFGSET log CAPTURE k* VALUES"), "+OK");
    node.all("SET k 2; ACL DELUSER bob; SET k 3");
    assert_eq!(node.follow(), "1 2 LOST");
}

#[test]
fn one_user_cannot_take_all_captures() {
    for (level, expected) in [(6, [64, 0, 0, 0, 0]), (7, [64, 64, 64, 64, 0])] {
        let mut r = Replica::at_level(level, 1);
        let granted = ["a", "b", "c", "d", "e"].map(|name| {
            r.run(0, &format!("ACL SETUSER {name} on nopass ~* +@all"));
            let user = r.keyspace.users().get(name.as_bytes()).unwrap().number();
            let mut batch = BatchBuilder::new();
            for n in 0..65 {
                batch.command_by(user, 0, &words(&format!("XCFGSET {name}{n} CAPTURE k")));
            }
            r.apply(batch).iter().filter(|reply| *reply == "+OK").count()
        });
        assert_eq!(granted, expected);
    }
}

#[test]
pub(crate) fn a_capture_records_only_removals_above_maxmemory() {
    for (level, expected) in [(6, "v k v"), (7, "v k LOST")] {
        let mut node = captured_by_ann(level);
        node.all("SET k v");
        node.memory_short = true;
        node.all("DEL k");
        node.memory_short = false;
        node.all("XCFGSET log CAPTURE none; SET k v; XCFGSET log CAPTURE k* VALUES");
        node.memory_short = true;
        node.all("EXPIRE k 100");
        assert_eq!(node.follow(), expected);
        assert_eq!(node.run("XLEN log"), if level == 6 { "3" } else { "2" });
    }
}

#[test]
fn a_subscriber_is_notified_of_every_gap() {
    // What happens after the entries 1 to 3 are added, and what the subscriber reads at levels 6 and 7.
    for (lines, old, new) in [
        ("XTRIM log MAXLEN 2", "2 3", "LOST"),
        ("XTRIM log MINID 2 DELREF", "2 3", "LOST"),
        ("XADD log MAXLEN 1 4 n 4", "4", "LOST"),
        ("XCFGSET log MAXAGE 1000; XTRIM log MAXLEN 0; XADD log * n 4", "4", "LOST"),
        ("XTRIM log MAXLEN 1; XGROUP SETID log g 0", "3", "3"),
        ("XTRIM log MAXLEN 2; XGROUP DESTROY log g; XGROUP CREATE log g 0", "2 3", "2 3"),
        ("XTRIM log MAXLEN 2; XGROUP SETID log g 0; XTRIM log MAXLEN 1", "3", "LOST"),
        ("XGROUP ACK log g 0 2; XTRIM log MAXLEN 0 ACKED", "3", "3"),
        // An entry that is deleted by its id is withdrawn, not lost.
        ("XDEL log 2", "1 3", "1 3"),
        ("XDELEX log IDS 1 3", "1 2", "1 2"),
        ("XSETID log 9; XADD log 10 n 4", "1 2 3 4", "1 2 3 4"),
        ("XGROUP ACK log g 0 3; XTRIM log MAXLEN 0; XSETID log 1; XADD log 2 n 4", "", "LOST"),
        ("XTRIM log MAXLEN 0; XSETID log 1; XGROUP SETID log g $; XADD log 2 n 4", "LOST", "4"),
        (
            "XSETID log 18446744073709551615-18446744073709551615; XCFGSET log CAPTURE k; SET k v",
            "1 2 3",
            "1 2 3 LOST",
        ),
        ("DEL log; XADD log 4 n 4", "NOGROUP", "NOGROUP"),
    ] {
        for (level, expected) in [(6, old), (7, new)] {
            let mut node = Node::at_level(level);
            node.all("XGROUP CREATE log g $ MKSTREAM; XADD log 1 n 1; XADD log 2 n 2; XADD log 3 n 3");
            node.all(lines);
            assert_eq!(node.follow(), expected, "level {level}: {lines}");
        }
    }
}

#[test]
fn a_gap_wakes_a_blocked_subscriber() {
    let mut p = crate::waiting::Pair::new();
    p.run("w", "XCFGSET log CAPTURE k*");
    p.run("w", "XGROUP CREATE log g $");
    assert_eq!(p.run("a", "XSUB log g BLOCK 0"), []);
    p.run("w", "ACL SETUSER default off");
    let answers = p.run("w", "SET k v");
    assert!(answers.iter().any(|(client, reply)| client == "a" && reply.starts_with("-LOST")), "{answers:?}");
}

#[test]
fn trimming_is_a_gap_after_dump_and_restore() {
    for (place, expected) in [("1", "LOST"), ("3", "4")] {
        let mut node = Node::at_level(7);
        node.all("XADD old 1 n 1; XADD old 2 n 2; XADD old 3 n 3; XADD old 4 n 4; XTRIM old MAXLEN 2");
        node.all(&format!("XGROUP CREATE old g {place}"));
        let payload = node.read("DUMP old");
        assert_eq!(node.replica.run_args(0, &[b"RESTORE", b"log", b"0", payload.as_bytes().unwrap()]), "+OK");
        assert_eq!(node.follow(), expected);
    }
}

#[test]
fn a_subscriber_is_notified_of_changes_to_the_capture_stream() {
    // What happens between `SET k 1` and `SET k 3`.
    for (lines, old, new) in [
        ("XCFGSET log CAPTURE \"\"", "1", "1"),
        ("XCFGSET log CAPTURE \"\"; SET k 2; XCFGSET log CAPTURE k* VALUES", "1 3", "1 LOST"),
        ("XCFGSET log CAPTURE k VALUES", "1 3", "1 3"),
        ("RENAME log away", "NOGROUP", "NOGROUP"),
        ("MOVE log 1", "NOGROUP", "NOGROUP"),
        ("RENAME log away; SET k 2; RENAME away log; XCFGSET log CAPTURE k* VALUES", "1 3", "1 LOST"),
        ("COPY log copy; SET k 2", "1 2 3", "1 2 3"),
        ("COPY log copy; SET k 2; COPY copy log REPLACE", "1 3", "1 LOST"),
        ("COPY log copy; SET k 2; RENAME copy log", "1 3", "1 LOST"),
        ("SWAPDB 0 1; SET k 2; SWAPDB 0 1", "1 0 1 2 0 1 3", "1 0 1 2 0 1 3"),
        ("\0evict log", "1 3", "1 3"),
        ("SET log x; DEL log; XGROUP CREATE log g $ MKSTREAM", "", ""),
    ] {
        for (level, expected) in [(6, old), (7, new)] {
            let mut node = captured_by_ann(level);
            node.all(&format!("SET k 1; {lines}; SET k 3"));
            assert_eq!(node.follow(), expected, "level {level}: {lines}");
        }
    }
}

#[test]
fn a_stream_that_replaces_that_of_a_capture_gets_its_limit() {
    let mut node = captured_by_ann(7);
    node.all("XADD plain 1 n 1; RENAME plain log");
    assert!(node.run("XINFO STREAM log").contains("\"maxlen\", 1000000"));
}

#[test]
fn a_captured_value_is_whole_or_absent() {
    let last_change = |node: &Node| {
        let entries = node.read("XREVRANGE log + - COUNT 1");
        entries.as_array().unwrap()[0].as_array().unwrap()[1].as_array().unwrap().to_vec()
    };
    let mut node = captured_by_ann(7);
    for (write, expiry) in [
        ("HSETEX k1 PX 5000 FIELDS 1 a b", "HPTTL copy FIELDS 1 a"),
        ("SADDEX k2 PX 5000 MEMBERS 1 a", "SPTTL copy MEMBERS 1 a"),
    ] {
        node.all(write);
        let change = last_change(&node);
        let payload = change[7].as_bytes().unwrap();
        assert_eq!(node.replica.run_args(0, &[b"RESTORE", b"copy", b"0", payload, b"REPLACE"]), "+OK");
        assert_eq!(node.run(expiry), "[5000]", "{write}");
    }
    for (write, event) in [("LOCK k3 1000", "lock"), ("QADD k4 job", "qadd")] {
        node.all(write);
        let change = last_change(&node);
        assert_eq!((change[1].as_str(), change.len()), (Some(event), 6));
    }
    for (level, expected) in [(6, "1 2 2"), (7, "1 k 2")] {
        let mut node = captured_by_ann(level);
        node.all("SET k 1; EVAL redis.call('DEL','k');redis.call('SET','k',2) 0");
        assert_eq!(node.follow(), expected, "a deletion has no value");
    }
}

fn with_origin(level: u16) -> Node {
    let mut node = Node::at_level(level);
    node.all("SET m:1 cached; RPUSH list a; SET text t; \0capture behind m:");
    node
}

#[test]
fn an_origin_receives_only_strings() {
    let fill_then_write = "EVAL \
         redis.call('SET','x',1,'IFTOKEN',redis.call('GETLEASE','x',9)[2]);redis.call('SET','m:2','v') 0";
    for (lines, old, new) in [
        ("LOCK m:2 1000; RELEASE m:2 1700000000000000", "m:2-", ""),
        ("HSET m:2 f v; DEL m:2", "m:2-", ""),
        ("RPUSH m:2 a; LPOP m:2", "m:2-", ""),
        ("QADD m:2 job; DEL m:2", "m:2-", ""),
        ("XADD m:2 1 f v; DEL m:2", "m:2-", ""),
        ("HSETEX m:2 PX 9 FIELDS 1 f v; HPEXPIRE m:2 0 FIELDS 1 f", "m:2-", ""),
        ("RENAME list m:2; RENAME m:2 list", "m:2-", ""),
        ("RENAME list m:1", "", "m:1-"),
        ("SORT list ALPHA STORE m:1", "", "m:1-"),
        ("DEL m:1", "m:1-", "m:1-"),
        ("GETDEL m:1", "m:1-", "m:1-"),
        ("MOVE m:1 1", "m:1-", "m:1-"),
        ("RENAME m:1 m:2", "m:1- m:2+cached", "m:1- m:2+cached"),
        ("COPY text m:2", "m:2+t", "m:2+t"),
        ("RPUSH m:2 a; SET m:2 v", "m:2+v", "m:2+v"),
        ("\0evict m:1; LOCK m:1 9; DEL m:1", "m:1-", ""),
        (fill_then_write, "", "m:2+v"),
    ] {
        for (level, expected) in [(6, old), (7, new)] {
            let mut node = with_origin(level);
            node.all(lines);
            assert_eq!(node.sent(), expected, "level {level}: {lines}");
        }
    }
}

#[test]
fn an_expiry_or_a_flush_deletes_nothing_at_the_origin() {
    for (lines, old, new) in [
        ("EXPIRE m:1 0", "m:1-", ""),
        ("PEXPIREAT m:1 5", "m:1-", ""),
        ("GETEX m:1 PXAT 5", "m:1-", ""),
        ("SET m:1 v PXAT 5", "m:1-", "m:1+v"),
        ("MSETEX 1 m:1 v PXAT 5", "m:1-", "m:1+v"),
        ("INCREX m:2 PXAT 5", "", "m:2+1"),
        ("EVAL redis.call('SET','m:1','v');redis.call('EXPIRE','m:1',0) 0", "m:1-", "m:1+v"),
        ("EVAL redis.call('SET','m:1','v');redis.call('FLUSHALL') 0", "m:1-", "m:1+v"),
        (
            "EVAL redis.call('SET','m:1','v','PXAT',5);redis.call('SET','m:1','w');redis.call('DEL','m:1') 0",
            "m:1-",
            "m:1-",
        ),
        ("EVAL redis.call('EXPIRE','m:1',0);redis.call('SET','m:2','v') 0", "m:1- m:2+v", "m:2+v"),
    ] {
        for (level, expected) in [(8, old), (9, new)] {
            let mut node = with_origin(level);
            node.all(lines);
            assert_eq!(node.sent(), expected, "level {level}: {lines}");
        }
    }
}

/// Claims the next write, and returns its token.
fn claim(replica: &mut Replica) -> String {
    replica.run(0, "QPOP behind 1000").trim_start_matches('[').split(',').next().unwrap().to_owned()
}

#[test]
fn an_expired_copy_is_not_sent_when_its_key_gets_another_type() {
    let retype = "redis.call('EXPIRE','m:1',0);redis.call('HSET','m:1','f',1)";
    for (first, expected) in
        [("", ""), ("redis.call('SET','m:2','v');", "m:2+v"), ("redis.call('SET','m:1','v');", "m:1+v")]
    {
        let mut node = with_origin(9);
        node.all(&format!("EVAL {first}{retype} 0"));
        assert_eq!(node.sent(), expected, "{first}");
    }
}

#[test]
fn a_dead_letter_does_not_follow_a_newer_write() {
    for (level, is_newer_sent) in [(8, false), (8, true), (9, false), (9, true)] {
        let mut node = with_origin(level);
        for write in ["SET m:1 a", "SET m:1 b", "SET m:2 a"] {
            node.all(write);
            let token = claim(&mut node.replica);
            node.all(&format!("RELEASE behind {token} FATAL"));
        }
        node.all("SET m:1 c");
        if is_newer_sent {
            assert_eq!(node.sent(), "m:1+c");
        }

        let is_admitted = |line| node.replica.keyspace.check_origin_retry(&words(line)).is_ok();
        assert!(is_admitted("QJOB RETRY behind m:2"));
        assert_eq!(is_admitted("QJOB RETRY behind *"), level == 9);
        if level == 9 {
            assert_eq!(node.run("QJOB RETRY behind m:1"), "0");
            assert_eq!(node.run("QJOB RETRY behind *"), "1");
        }
    }
}

#[test]
fn the_queue_of_an_origin_ignores_tries() {
    let mut node = with_origin(9);
    node.all("QSET behind TRIES 1; SET m:1 v");
    let token = claim(&mut node.replica);
    node.all(&format!("RELEASE behind {token} DELAY 0"));
    assert_eq!(node.sent(), "m:1+v");
}

#[test]
fn a_job_that_leaves_without_an_acknowledgement_is_a_loss() {
    let rejected = Some(WriteLoss::Rejected(b"no".to_vec()));
    for (line, expected) in [
        ("QACK behind TOKEN", None),
        ("RELEASE behind TOKEN", None),
        ("RELEASE behind TOKEN FATAL REASON no", rejected),
        ("QJOB ABORT behind m:1", Some(WriteLoss::Unknown)),
        ("DEL behind", Some(WriteLoss::Unknown)),
        ("FLUSHALL", Some(WriteLoss::Unknown)),
        ("\0capture behind ", Some(WriteLoss::Unknown)),
    ] {
        let mut replica = with_origin(9).replica;
        replica.run(0, "QSET behind KEEP 0");
        replica.run(0, "SET m:1 v");
        let since = replica.keyspace.index();
        let line = line.replace("TOKEN", &claim(&mut replica));
        replica.run_args(0, &words(&line));
        replica.run(0, "SET m:2 v");
        assert_eq!(replica.keyspace.origin_loss(0, b"behind", b"m:1", Some(1), since), expected, "{line}");

        let restarted = restore(&replica.snapshot());
        assert_eq!(restarted.origin_loss(0, b"behind", b"m:1", Some(1), since), Some(WriteLoss::Unknown));
    }
}

#[test]
fn a_queue_with_a_large_write_can_be_restored() {
    let mut node = with_origin(9);
    node.all("SETRANGE m:2 2000000 x");
    let payload = node.read("DUMP behind");
    assert_eq!(node.replica.run_args(0, &[b"RESTORE", b"copy", b"0", payload.as_bytes().unwrap()]), "+OK");
}

#[test]
fn a_write_that_could_not_reach_its_origin_is_refused() {
    let script = "EVAL return(redis.call('SET','m:2','v')) 0";
    let mut node = with_origin(7);
    assert!(node.run("SWAPDB 1 0").starts_with("-ERR SWAPDB cannot"));
    node.all("SWAPDB 1 2; SWAPDB 0 0; SET behind x");
    assert!(node.run(script).starts_with("-OVERLOADED"));

    let mut node = with_origin(6);
    assert!(node.replica.keyspace.check_origins_before_log(DEFAULT_USER, &words("SWAPDB 1 0")).is_err());
    node.all(&format!("SET behind x; {script}; SWAPDB 1 0"));
}

#[test]
fn the_queue_of_an_origin_needs_the_permission_for_all_its_keys() {
    let forgeries = [
        "QADD behind - ID m:1",
        "QSAGA behind m:1 STEP -",
        "RENAME own behind",
        "MOVE behind 1",
        "RESTORE behind 0 payload REPLACE",
        "ONCE 1700000000000000 1 QADD behind - ID m:1",
        "EVAL return(redis.call('QADD','behind','-','ID','m:1')) 0",
    ];
    for (keys, is_permitted) in
        [("", false), ("%R~m:*", false), ("~m:1*", false), ("~m:?", false), ("~m:*", true), ("%W~m*", true)]
    {
        for (level, line) in [6, 7].into_iter().flat_map(|level| forgeries.map(|line| (level, line))) {
            let mut node = with_origin(level);
            node.all(
                format!("QADD own - ID m:1; ACL SETUSER eve on nopass +@all ~own ~behind {keys}").trim_end(),
            );
            let eve = node.user("eve");
            assert_eq!(node.run_by(eve, "ONCE"), "1700000000000000");
            let is_admitted = node.replica.keyspace.check_origins_before_log(eve, &words(line)).is_ok();
            assert_eq!(is_admitted, is_permitted || level == 7, "{keys} {line}");
            let reply = node.run_by(eve, line);
            assert_eq!(reply.starts_with("-NOPERM"), !is_permitted && level == 7, "{keys} {line}: {reply}");
        }
    }
}

#[test]
fn a_job_cannot_add_jobs_for_an_origin() {
    let line = [&b"QADD"[..], b"own", b"QADD behind - ID m:1", b"CALL"];
    for level in [6, 7] {
        let mut node = with_origin(level);
        node.all("ACL SETUSER eve on nopass +@all ~own ~behind; ACL SETUSER bob on nopass +@all ~own");
        let (keyspace, eve) = (&node.replica.keyspace, node.user("eve"));
        assert!(keyspace.check_origins_before_log(node.user("bob"), &line).is_ok());
        assert_eq!(keyspace.check_origins_before_log(eve, &line).is_ok(), level == 7);
        let mut batch = BatchBuilder::new();
        batch.command_by(eve, 0, &line);
        node.replica.apply(batch);
        assert_eq!(node.sent(), if level == 7 { "" } else { "m:1-" });
    }
}

#[test]
fn documents_and_filters_are_captured_with_small_payloads() {
    let mut r = Replica::new(1);
    r.run(0, "XCFGSET log CAPTURE k* VALUES");
    for (line, is_small) in [
        ("JSON.SET k1 $ [1]", true),
        ("JSON.ARRAPPEND k1 $ 2", true),
        (&format!("JSON.ARRAPPEND k1 $ \"{}\"", "x".repeat(1 << 20)), false),
        ("BF.ADD k2 a", true),
        ("CF.ADD k3 a", true),
        ("BF.RESERVE k4 0.01 1000000", false),
    ] {
        r.run(0, line);
        let key = line.split(' ').nth(1).unwrap();
        let dump = if is_small {
            format!(r#", "dump", {}"#, r.run(0, &format!("DUMP {key}")))
        } else {
            String::new()
        };
        let last = r.run(0, "XREVRANGE log + - COUNT 1");
        assert!(last.ends_with(&format!(r#""key", "{key}"{dump}]]]"#)), "{last}");
    }
}

#[test]
fn it_outlives_an_expiry_while_the_keys_of_a_restore_are_loaded() {
    let mut server = Server::new();
    let run =
        |server: &mut Server, line: &str| server.run(&Vec::from_iter(line.split(' ').map(str::as_bytes)));
    for line in ["XCFGSET log CAPTURE user:*", "XADD plain * a b", "SET user:1 a"] {
        run(&mut server, line);
    }

    let mut drained = 0;
    let count = |_: &[u8], _| {
        drained += 1;
        Ok::<(), ()>(())
    };
    server.keyspace.drain_keys(count).unwrap();
    assert_eq!((drained, server.keyspace.keys()), (2, 1));

    server.keyspace = server.keyspace.reloaded().unwrap();
    run(&mut server, "SET user:2 a");
    server.time_ms += 20;
    run(&mut server, "PEXPIREAT user:2 1");
    assert_eq!(run(&mut server, "XLEN log"), "3");
}
