//! A shard's side of cross-shard transactions (locks, commit records and aborts), rule by rule.

use quorate_keyspace::{
    Element, TxnId,
    batch::{BatchBuilder, Watch},
};

use crate::replica::Replica;
use crate::shards::{Shard, drive, line, steps};

const A: TxnId = TxnId { node: 8, start: 1, n: 1 };
const B: TxnId = TxnId { node: 9, start: 1, n: 1 };

/// Applies the commit record of a transaction at the current time.
fn commit_record(shard: &mut Shard, tid: TxnId, lines: &[&str]) -> String {
    let now = shard.time_ms.to_string();
    shard.run_line(drive("verdict", tid, &[now.as_bytes(), &steps(lines)]))
}

fn part(shard: &mut Shard, tid: TxnId, lines: &[&str]) -> String {
    let now = shard.time_ms.to_string();
    shard.run_line(drive("part", tid, &[now.as_bytes(), &steps(lines)]))
}

#[test]
pub(crate) fn a_locked_key_stops_a_command_and_those_after_it() {
    let mut s = Shard::new(0, 1);
    assert_eq!(s.prepare(A, &["a"]), "+HELD");
    assert!(s.keyspace.has_txn_locks() && s.keyspace.conflicts_with_lock(&[b"GET", b"a"]));
    assert!(!s.keyspace.conflicts_with_lock(&[b"GET", b"b"]) && s.keyspace.conflicts_with_lock(&[b"DBSIZE"]));
    let reported = s.pipeline(&["SET b 1", "SET a 1", "SET b 2", "\\0settled x", "GET b"].map(line));
    assert_eq!(reported, ["+OK", "stopped", "stopped", "-ERR syntax error", "stopped"]);
    for text in ["MSET b 1 a 1", "KEYS *", "FLUSHALL", "SORT b BY w_*", "ONCE 1 1 SET a 1", "DEBUG DIGEST"] {
        assert_eq!(s.run(text), "stopped", "{text}");
    }
    assert_eq!((s.run("GET b"), s.run("SORT no BY nosort GET #")), ("1".to_owned(), "[]".to_owned()));
    let releases = s.keyspace.lock_releases();
    assert_eq!(commit_record(&mut s, A, &["SET a new"]), "+DONE");
    assert_eq!((s.run("GET a"), s.keyspace.lock_releases()), ("new".to_owned(), releases + 1));
}

#[test]
pub(crate) fn a_lock_applies_within_its_entry() {
    let mut s = Shard::new(0, 1);
    let prepare = drive("hold", A, &[b"0", b"0", b"0", b"a"]);
    assert_eq!(s.pipeline(&[prepare, line("SET a 1"), line("SET b 1")]), ["+HELD", "stopped", "stopped"]);
    let release = drive("part", A, &[b"0", b""]);
    assert_eq!(s.pipeline(&[line("SET a 1"), release, line("SET a 2")]), ["stopped", "+DONE", "stopped"]);
    assert_eq!(s.run("EXISTS a"), "0");
}

#[test]
pub(crate) fn a_transaction_is_stopped_as_a_whole_also_for_what_it_watches() {
    let mut s = Shard::new(0, 1);
    let watch = Watch { db: 0, key: b"a", as_of_version: 0, existed: false };
    s.prepare(A, &["a"]);
    let mut exec = |watches: &[Watch<'_>], lines: &[&[u8]]| {
        let mut batch = BatchBuilder::new();
        batch.begin_transaction(watches, lines.len());
        lines.iter().for_each(|key| batch.step_command(0, &[b"INCR", key]));
        let header = s.header(1, 1);
        s.apply(&header, batch).unwrap().remove(0)
    };
    assert_eq!(exec(&[], &[b"b", b"a"]), "stopped");
    assert_eq!(exec(&[watch], &[b"b"]), "stopped");
    assert_eq!(exec(&[], &[b"b"]), "[1]");
}

#[test]
pub(crate) fn elements_are_written_again_as_they_were() {
    use quorate_keyspace::batch::{BatchReader, Header};
    let mut batch = BatchBuilder::new();
    batch.command_by(7, 3, &[b"SET", b"k", b"v"]);
    let at = batch.len();
    let watch = Watch { db: 1, key: b"w", as_of_version: 9, existed: true };
    batch.begin_transaction(&[watch], 2);
    batch.follow(at);
    batch.step_command(2, &[b"INCR", b"n"]);
    batch.step_local(5);
    let payload = batch.finish(&Header { semantics: 6, ..Header::default() });
    let (header, mut reader) = BatchReader::new(&payload).unwrap();
    let mut again = BatchBuilder::new();
    while let Some(element) = reader.next_element().unwrap() {
        assert_eq!(again.element(&element) == 1, element.follows());
    }
    assert_eq!(again.finish(&header), payload);
}

#[test]
pub(crate) fn nothing_commits_without_a_lock() {
    let mut s = Shard::new(0, 1);
    assert_eq!(commit_record(&mut s, A, &["SET a 1"]), "+VOID");
    assert_eq!(part(&mut s, A, &["SET a 1"]), "+PASSED");
    assert_eq!(s.run("EXISTS a"), "0");
    // A lock does not time out either, however long its owner is silent.
    assert_eq!(s.prepare(B, &["a"]), "+HELD");
    s.time_ms += 1_000_000;
    assert_eq!((s.run("GET a"), part(&mut s, B, &["SET a 1"])), ("stopped".to_owned(), "+DONE".to_owned()));
    assert_eq!(s.run("GET a"), "1");
}

#[test]
pub(crate) fn an_aborted_transaction_never_locks_again() {
    let mut s = Shard::new(0, 1);
    let third = TxnId { n: 3, ..A };
    assert_eq!(s.run_line(drive("void", third, &[])), "+VOID");
    assert_eq!(
        (s.prepare(A, &["a"]), s.prepare(third, &["a"])),
        ("+BARRED".to_owned(), "+BARRED".to_owned())
    );
    assert_eq!(commit_record(&mut s, third, &["SET a 1"]), "+VOID");
    let fourth = TxnId { n: 4, ..A };
    assert_eq!((s.prepare(fourth, &["a"]), s.prepare(B, &["b"])), ("+HELD".to_owned(), "+HELD".to_owned()));
    assert_eq!(s.run_line(drive("void", fourth, &[])), "+VOID");
    assert_eq!((s.prepare(fourth, &["b"]), s.run("SET a 1")), ("+BARRED".to_owned(), "+OK".to_owned()));
    assert_eq!(s.prepare(TxnId { start: 2, ..A }, &["a"]), "+HELD", "of a later start");
}

#[test]
pub(crate) fn a_commit_record_is_kept_until_all_know_of_it() {
    let mut s = Shard::new(0, 1);
    s.prepare(A, &["n"]);
    let (now, own, other) = (s.time_ms.to_string(), steps(&["INCR n"]), steps(&["INCR m"]));
    let words = [now.as_bytes(), &own, b"2", &other, b"1", b""];
    for _ in 0..2 {
        assert_eq!(s.run_line(drive("verdict", A, &words)), "+DONE");
        s.restart_twin();
    }
    assert_eq!((s.run("GET n"), s.keyspace.unresolved_commits()), ("1".to_owned(), vec![(A, vec![1, 2])]));
    assert_eq!(s.keyspace.commit_record(A), Some((s.time_ms, vec![(1, &b""[..]), (2, &other[..])])));
    assert_eq!(s.run_line(drive("settled", A, &[b"1", b"2"])), "+OK");
    assert_eq!(
        (s.run_line(drive("void", A, &[])), s.prepare(A, &["n"])),
        ("+DONE".to_owned(), "+BARRED".to_owned())
    );
    s.run_line(drive("settled", A, &[]));
    assert_eq!(s.keyspace.commit_record(A), None);
    // A node that has started anew asks for nothing any more.
    s.prepare(B, &["n"]);
    commit_record(&mut s, B, &["INCR n"]);
    let header = s.header(B.node, B.start + 1);
    s.apply(&header, BatchBuilder::new()).unwrap();
    assert!(s.keyspace.unresolved_commits().is_empty());
}

#[test]
pub(crate) fn locked_keys_are_skipped_and_revisited_on_release() {
    let mut s = Shard::new(0, 1);
    s.run("SET a v PX 10");
    s.run("SET b v PX 10");
    assert_eq!(s.run("BLPOP list other 0"), "");
    let (at_ms, deadline) = (s.time_ms + 5, Some(s.time_ms + 10));
    assert_eq!((s.prepare(A, &["a", "list"]), s.keyspace.next_expiry()), ("+HELD".to_owned(), deadline));
    s.time_ms += 100;
    assert_eq!((s.run("GET b"), s.keyspace.next_expiry()), ("nil".to_owned(), None));
    assert_eq!(s.run("\\0evict a b"), "0");
    s.restart_twin();
    let served = s.pipeline(&[line("RPUSH other x")]);
    assert_eq!(served, ["1"], "the other key of who waits is held");
    let now = at_ms.to_string();
    let reported = s.pipeline(&[drive(
        "verdict",
        A,
        &[now.as_bytes(), &steps(&["APPEND a w", "COPY a c", "PERSIST c"])],
    )]);
    assert_eq!(reported, ["+DONE", "served [other, x]"]);
    assert_eq!((s.run("GET c"), s.run("GET a")), ("vw".to_owned(), "nil".to_owned()));
    assert_eq!(s.keyspace.expired_backlog(), 0);
}

#[test]
fn jobs_resume_after_a_shard_lock_identically_on_a_restored_replica() {
    let mut s = Shard::new(0, 1);
    for (queue, delay) in [("during", "50"), ("behind", "500")] {
        s.run_line(
            ["QADD", queue, &format!("INCR {queue}:done"), "CALL", "DELAY", delay].map(Vec::from).into(),
        );
    }
    assert_eq!(s.prepare(A, &[]), "+HELD");
    s.restart_twin();
    s.time_ms += 100;
    assert_eq!(part(&mut s, A, &[]), "+DONE");
    s.time_ms += 1;
    assert_eq!(s.run("MGET during:done behind:done"), "[1, nil]");
    s.time_ms += 500;
    assert_eq!(s.run("MGET during:done behind:done"), "[1, 1]");
}

#[test]
pub(crate) fn writes_execute_at_the_time_of_the_transaction() {
    let mut s = Shard::new(0, 1);
    s.prepare(A, &["a"]);
    let (later, now) = (s.time_ms + 50, s.time_ms);
    let steps_of_a = steps(&["SET a 1 PX 100"]);
    assert_eq!(s.run_line(drive("part", A, &[later.to_string().as_bytes(), &steps_of_a])), "+DONE");
    assert_eq!((s.keyspace.time_ms(), s.run("PEXPIRETIME a")), (later, format!("{}", later + 100)));
    s.prepare(B, &["b"]);
    assert_eq!(
        s.run_line(drive("part", B, &[now.to_string().as_bytes(), &steps(&["SET b 1 PX 100"])])),
        "+DONE"
    );
    assert_eq!((s.keyspace.time_ms(), s.run("PEXPIRETIME b")), (later, format!("{}", now + 100)));
}

#[test]
pub(crate) fn parts_are_not_refused_for_want_of_memory() {
    let mut s = Shard::new(0, 1);
    s.prepare(A, &["a"]);
    let mut batch = BatchBuilder::new();
    let line = drive("part", A, &[b"1", &steps(&["SET a 1", "EVAL return(redis.call('SET','b',1)) 0"])]);
    batch.command(0, &line.iter().map(Vec::as_slice).collect::<Vec<_>>());
    let mut header = s.header(1, 1);
    (header.memory_short, header.few_replicas) = (true, true);
    assert_eq!(s.apply(&header, batch).unwrap(), ["+DONE"]);
    assert_eq!(s.run("MGET a b"), "[1, 1]");
}

#[test]
pub(crate) fn watched_keys_are_locked_too() {
    let mut s = Shard::new(0, 1);
    let watching = |s: &Shard, tid: TxnId| {
        let (version, existed) = s.keyspace.watch_token(0, b"a", 0);
        let (version, existed) = (version.to_string(), u8::from(existed).to_string());
        drive("hold", tid, &[b"0", b"0", b"1", b"0", b"a", version.as_bytes(), existed.as_bytes(), b"b"])
    };
    let line = watching(&s, A);
    assert_eq!((s.run_line(line), s.run("SET a 1")), ("+HELD".to_owned(), "stopped".to_owned()));
    commit_record(&mut s, A, &["SET b 1"]);
    let line = watching(&s, B);
    assert_eq!((s.run("SET a 2"), s.run_line(line)), ("+OK".to_owned(), "+BROKEN".to_owned()));
    assert!(!s.keyspace.has_txn_locks());
}

#[test]
pub(crate) fn the_whole_shard_can_be_locked() {
    let mut s = Shard::new(0, 1);
    s.run("SET a 1 PX 10");
    assert_eq!((s.prepare(A, &[]), s.prepare(B, &["x"])), ("+HELD".to_owned(), "+REFUSED".to_owned()));
    s.time_ms += 100;
    s.restart_twin();
    assert_eq!((s.run("SET new 1"), s.keyspace.next_expiry()), ("stopped".to_owned(), None));
    assert_eq!(s.keyspace.stale_locks(s.time_ms), [(A, 0)]);
    assert_eq!(
        (commit_record(&mut s, A, &["FLUSHALL", "SET b 1"]), s.run("KEYS *")),
        ("+DONE".to_owned(), "[b]".to_owned())
    );
    assert_eq!(s.prepare(A, &[]), "+BARRED");
}

#[test]
pub(crate) fn a_command_of_one_shard_has_its_turn() {
    let mut s = Shard::new(0, 1);
    let prepare = |s: &mut Shard, tid: TxnId| {
        let age = s.time_ms.to_string();
        s.run_line(drive("hold", tid, &[b"0", age.as_bytes(), b"0", b"a"]))
    };
    assert_eq!((prepare(&mut s, A), s.run("INCR a")), ("+HELD".to_owned(), "stopped".to_owned()));
    s.time_ms += 1;
    commit_record(&mut s, A, &["SET a 1"]);
    assert_eq!(
        (prepare(&mut s, B), s.run("INCR a"), prepare(&mut s, B)),
        ("+REFUSED".into(), "2".into(), "+HELD".into())
    );
}

#[test]
pub(crate) fn a_rerouted_script_has_no_effect() {
    // Of three shards, this one has the keys tagged with b; those with c are elsewhere.
    let mut s = Shard::new(0, 3);
    s.run("SET {b}old 1 PX 1000");
    assert_eq!(s.run("BLPOP {b}list 0"), "");
    let digest = |s: &Shard| s.keyspace.content_digest();
    let script = |then: &str| {
        let writes =
            "redis.call('SET',KEYS[1],2)redis.call('RPUSH','{b}list','x')redis.call('PUBLISH','c','m')";
        line("EVAL x 1 {b}old")
            .into_iter()
            .enumerate()
            .map(|(i, word)| if i == 1 { format!("{writes}{then}").into_bytes() } else { word })
            .collect::<Vec<_>>()
    };
    s.run("GET {b}old");
    for then in ["redis.call('GET','{c}x')", "redis.pcall('GET','{c}x')return(1)", "redis.call('DBSIZE')"] {
        let version = s.keyspace.version();
        assert_eq!(s.pipeline(&[script(then), line("INCR {b}n")]), ["strayed", "stopped"], "{then}");
        assert_eq!((s.keyspace.version(), s.run("PTTL {b}old").as_str()), (version, "1000"));
    }
    let before = digest(&s);
    s.restart_twin();
    assert_eq!(before, digest(&s));
    assert_eq!(s.pipeline(&[script("return(7)")]), ["7", "served [{b}list, x]"]);
    s.prepare(A, &["{b}held"]);
    assert_eq!(s.run("EVAL redis.call('GET','{b}held') 0"), "strayed");
    assert_eq!(s.run("EVAL return(redis.call('GET','{b}old')) 0"), "2");
}

#[test]
pub(crate) fn a_transaction_that_releases_keys_regains_them_before_younger_ones() {
    let mut s = Shard::new(0, 1);
    let prepare =
        |s: &mut Shard, tid: TxnId, age: &[u8]| s.run_line(drive("hold", tid, &[b"0", age, b"0", b"a"]));
    assert_eq!(
        (prepare(&mut s, A, b"1"), s.run_line(drive("part", A, &[b"0", b""]))),
        ("+HELD".to_owned(), "+DONE".to_owned())
    );
    assert_eq!(prepare(&mut s, B, b"2"), "+REFUSED");
    let again = TxnId { n: 2, ..A };
    assert_eq!(
        (prepare(&mut s, again, b"1"), commit_record(&mut s, again, &[])),
        ("+HELD".to_owned(), "+DONE".to_owned())
    );
    assert_eq!(prepare(&mut s, B, b"2"), "+HELD");
}

#[test]
pub(crate) fn a_lease_outlasts_a_transaction_lock() {
    let mut s = Shard::new(0, 1);
    assert_eq!(s.run("GETLEASE a 10"), "[nil, 1700000000000000, 0]");
    s.prepare(A, &["a"]);
    let now = s.time_ms.to_string();
    s.time_ms += 100;
    let steps = steps(&["SET a filled IFTOKEN 1700000000000000"]);
    assert_eq!(s.run_line(drive("verdict", A, &[now.as_bytes(), &steps])), "+DONE");
    assert_eq!(s.run("GET a"), "filled");
}

#[test]
pub(crate) fn what_the_server_does_by_itself_waits_too() {
    let mut s = Shard::new(0, 1);
    // A job that the server does, and a queue that changes of keys are written into.
    assert_eq!(
        s.run_line(["QADD", "q", "INCR n", "CALL", "DELAY", "10"].map(|word| word.into()).to_vec()),
        "1"
    );
    s.run("\\0capture changes user:");
    s.prepare(A, &["n", "changes"]);
    s.time_ms += 20;
    assert_eq!(
        (s.run("SET user:1 x"), s.run("SET other x PX 5")),
        ("stopped".to_owned(), "stopped".to_owned())
    );
    s.time_ms += 1000;
    assert_eq!(s.run("EXISTS other q"), "1");
    s.restart_twin();
    commit_record(&mut s, A, &["SET n 5"]);
    s.time_ms += 10_000;
    assert_eq!((s.run("GET n"), s.run("SET user:1 x")), ("6".to_owned(), "+OK".to_owned()));
}

#[test]
pub(crate) fn jobs_and_patterns_do_not_reach_other_shards() {
    let mut s = Shard::new(0, 3);
    s.run("RPUSH {b}list 2 1");
    assert_eq!(
        (s.run("SORT {b}list BY w_*"), s.run("SORT {b}list")),
        ("strayed".to_owned(), "[1, 2]".to_owned())
    );
    assert_eq!(
        (s.run("DBSIZE"), s.run("EVAL return(redis.call('DBSIZE')) 0")),
        ("strayed".to_owned(), "strayed".to_owned())
    );
    for job in ["INCR {c}n", "EVAL \"redis.call('SET','{b}x',1)redis.call('GET','{c}n')\" 0"] {
        s.run_line(["QADD", "{b}q", job, "CALL"].map(|word| word.into()).to_vec());
    }
    s.time_ms += 10;
    assert_eq!(s.run("EXISTS {b}x"), "0");
    assert_eq!(std::iter::from_fn(|| s.keyspace.take_due_call()).count(), 2, "they are left to transactions");
}

#[test]
pub(crate) fn parts_that_are_not_done_have_a_bound() {
    let mut s = Shard::new(0, 1);
    s.prepare(A, &["a"]);
    assert_eq!(s.run_line(drive("verdict", A, &[b"1", b"", b"1", &vec![0; 64 << 20]])), "+DONE");
    assert_eq!(s.prepare(B, &["b"]), "+OVERLOADED");
    s.run_line(drive("settled", A, &[b"1"]));
    assert_eq!(s.prepare(B, &["b"]), "+HELD");
}

/// Older members lack the command, so they find no key in it.
#[test]
fn a_command_of_a_later_version_meets_no_lock() {
    for level in [7, 8] {
        let mut r = Replica::at_level(level, 1);
        assert_eq!(r.run_args(0, &[b"\0hold", &A.to_bytes(), b"0", b"0", b"0", b"a"]), "+HELD");
        let args = [&b"JSON.SET"[..], b"a", b"$", b"1"].into_iter().collect();
        assert_eq!(
            r.keyspace.would_conflict(&Element::Command { user: 0, follows: false, db: 0, args }),
            level == 8
        );
    }
}
