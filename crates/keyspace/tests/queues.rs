//! Job queues: every job is delivered, to one worker at a time.

use quorate_keyspace::batch::{BatchBuilder, Header};
use quorate_keyspace::{JobStatus, NoHost, Outcome};

use crate::replica::{Replica, START_MS, TERM, restore};
use crate::transcript::{Server, check};
use crate::waiting::{Pair, seen};

#[test]
fn a_job_is_its_holders_until_another_one_takes_it() {
    check(
        r#"
        QADD q first => "1"
        QADD q second ID two PRIORITY 5 => "two"
        QADD q again ID two => nil
        QADD q later DELAY 3000 => "3"
        TYPE q => +queue
        QINFO q => ["waiting", 2, "delayed", 1, "taken", 0, "dead", 0, "stuck", 0, "oldest-ms", 0, "paused", 0, "results", 0, "dependent", 0, "throttled-ms", 0]
        QPOP q 1000 COUNT 5 => [[1000000000, "two", "second", 1, 1000000], [1000000001, "1", "first", 1, 1000000]]
        QPOP q 1000 => nil-array
        @ 1003500
        QPOP q 1000 COUNT 5 => [[1003500000, "1", "first", 2, 1000000], [1003500001, "3", "later", 1, 1003000]]
        QACK q 1000000001 => -NOCLAIM the token is not valid any more: what it stood for is over, or another one's
        QACK q 1000000000 => 1
        EXTEND q 1003500000 60000 => 1
        "#,
    );
}

#[test]
fn a_failing_job_is_retried_and_finally_dead_lettered() {
    check(
        r#"
        QSET q TRIES 2 BACKOFF 100 MAXLEN 2 => +OK
        QADD q x ID a => "a"
        QADD q y => "2"
        QADD q z => -OVERLOADED the queue has as many jobs as MAXLEN allows
        QADD q z ID a => nil
        QADD q z ID a REPLACE => "a"
        QPOP q 1000 => [[1000000000, "a", "z", 1, 1000000]]
        RELEASE q 1000000000 REASON broken => 1
        QINFO q ID a => ["id", "a", "job", "z", "state", "delayed", "reason", "broken", "group", "", "schedule", "", "step", "", "tries", 1, "due-ms", 1000100, "result", nil, "progress", "", "dependencies", 0, "uid", "quorate:job:1", "task", "", "trace", "", "max-tries", 2, "inputs", []]
        @ 1000100
        QPOP q 1000 COUNT 2 => [[1000100000, "2", "y", 1, 1000000], [1000100001, "a", "z", 2, 1000100]]
        RELEASE q 1000100000 SILENT DELAY 50 => 1
        RELEASE q 1000100001 FAIL => 1
        QINFO q => ["waiting", 0, "delayed", 1, "taken", 0, "dead", 1, "stuck", 0, "oldest-ms", 0, "paused", 0, "results", 0, "dependent", 0, "throttled-ms", 0]
        QINFO q LIST dead 0 => ["0", [["id", "a", "job", "z", "state", "dead", "reason", "", "group", "", "schedule", "", "step", "", "tries", 2, "due-ms", 1000100, "result", nil, "progress", "", "dependencies", 0, "uid", "quorate:job:1", "task", "", "trace", "", "max-tries", 2, "inputs", []]]]
        QJOB RETRY q * => 1
        QJOB CANCEL q 2 => 1
        QPOP q 1000 => [[1000100002, "a", "z", 1, 1000100]]
        RELEASE q 1000100002 FATAL => 1
        QPOP q 1000 => nil-array
        LOCK l 1000 => 1000100003
        RELEASE l 1000100003 SILENT => -ERR only a job is released with options
        COPY q r => -ERR locks and queues are moved, never copied: their tokens would be valid twice
        RENAME q r => +OK
        QADD l x => -WRONGTYPE Operation against a key holding the wrong kind of value
        QADD r x PRIORITY 86401 => -ERR 86401 is not between 0 and 86400
        QADD r x DELAY => -ERR syntax error
        QINFO none => nil
        QPOP none 1000 => nil-array
        EXISTS none => 0
        "#,
    );
}

#[test]
fn a_snapshot_contains_all_jobs() {
    let mut server = Server::new();
    for n in 0..50 {
        server.run(&[b"QADD", b"q", b"x", b"DELAY", n.to_string().as_bytes()]);
    }
    server.run(&[b"QPOP", b"q", b"1000", b"COUNT", b"20"]);
    server.check_reload();
}

#[test]
fn a_blocked_client_gets_the_next_job_also_when_it_becomes_due() {
    let mut p = Pair::new();
    let who =
        |answers: &[(String, String)]| answers.iter().map(|(client, _)| client.clone()).collect::<Vec<_>>();
    assert_eq!(p.run("a", "QPOP q 1000 BLOCK 0"), []);
    assert_eq!(p.run("b", "QPOP q 1000 BLOCK 0"), []);
    assert_eq!(p.keyspace.next_expiry(), None);
    assert_eq!(who(&p.run("w", "QADD q now")), ["w", "a"]);
    assert_eq!(p.run("w", "QADD q later DELAY 500"), seen(&[r#"w: "2""#]));
    assert_eq!(p.keyspace.next_expiry(), Some(p.time_ms + 500));
    p.time_ms += 499;
    assert_eq!(p.run("w", "PING"), seen(&["w: +PONG"]));
    p.time_ms += 1;
    let answers = p.run("w", "PING");
    assert!(answers.iter().any(|(client, job)| client == "b" && job.contains(r#""later""#)), "{answers:?}");
    // The first worker has died.
    assert_eq!(p.run("c", "QPOP q 1000 BLOCK 0"), []);
    assert_eq!(p.keyspace.next_expiry(), Some(p.time_ms + 500));
    p.time_ms += 500;
    let answers = p.run("w", "PING");
    assert!(answers.iter().any(|(client, job)| client == "c" && job.contains(r#""now", 2"#)), "{answers:?}");
    assert_eq!((p.keyspace.blocked_count(), p.keyspace.next_expiry()), (0, None));
}

#[test]
fn an_effect_and_its_job_are_one() {
    let mut p = Pair::new();
    p.run("w", "QADD q x");
    let taken = p.run("w", "QPOP q 1000");
    let token = taken[0].1.trim_start_matches("[[").split(',').next().unwrap().to_owned();
    let done = format!("EXEC: INCR done; QACK q {token}");
    assert_eq!(p.batch(&[("w", &done)]), seen(&["w: [1, 1]"]));
    assert!(p.batch(&[("w", &done)])[0].1.contains("NOCLAIM"));
    assert_eq!(p.run("w", "GET done"), seen(&[r#"w: "1""#]));
}

#[test]
fn groups_schedules_and_pauses() {
    check(
        r#"
        QSET q GROUPLIMIT 1 => +OK
        QADD q a1 GROUP a => "1"
        QADD q a2 GROUP a => "2"
        QADD q b1 GROUP b => "3"
        QPOP q 1000 GROUP b => [[1000000000, "3", "b1", 1, 1000000]]
        QPOP q 1000 COUNT 9 => [[1000000001, "1", "a1", 1, 1000000]]
        QPOP q 1000 GROUP a => nil-array
        QACK q 1000000001 => 1
        QJOB PAUSE q 1 => -ERR only a whole queue is paused, and resumed: *
        QJOB PAUSE q * => 1
        QPOP q 1000 => nil-array
        QJOB RESUME q * => 1
        QPOP q 1000 => [[1000000002, "2", "a2", 1, 1000000]]
        QADD s x EVERY 1000 => -ERR a job that comes again and again needs an ID: otherwise each QADD adds another one
        QADD s x ID hourly CRON 3600000 => -ERR EVERY takes milliseconds, and CRON five fields in UTC that name a time which comes
        QADD s x ID hourly EVERY 3600000 => "hourly"
        QADD s x ID hourly EVERY 3600000 => nil
        @ 3600000
        QPOP s 1000 => [[3600000000, "hourly", "x", 1, 3600000]]
        QACK s 3600000000 => 1
        QINFO s => ["waiting", 0, "delayed", 1, "taken", 0, "dead", 0, "stuck", 0, "oldest-ms", 0, "paused", 0, "results", 0, "dependent", 0, "throttled-ms", 0]
        QJOB CANCEL s hourly => 1
        "#,
    );
}

#[test]
fn the_server_does_some_jobs_itself() {
    let mut p = Pair::new();
    p.run("w", "SET calls 0");
    let mut batch = BatchBuilder::new();
    batch.command(0, &[b"QADD", b"q", b"INCRBY calls 25", b"CALL", b"ID", b"call:17", b"EVERY", b"60000"]);
    batch.command(0, &[b"QADD", b"q", b"LPUSH calls x", b"CALL", b"DELAY", b"10"]);
    batch.command(0, &[b"QADD", b"q", b"GET calls", b"CALL"]);
    let answers = p.apply(batch, &["a", "b", "c"]);
    assert!(answers[2].1.starts_with("-ERR CALL needs a command line"), "{answers:?}");
    let due_ms = p.time_ms / 60_000 * 60_000 + 60_000;
    assert_eq!(p.keyspace.next_expiry(), Some(p.time_ms + 10));
    p.time_ms += 10;
    p.run("w", "PING");
    assert_eq!(p.keyspace.next_expiry(), Some(due_ms));
    assert!(p.run("w", "QINFO q LIST dead 0")[0].1.contains("WRONGTYPE"), "refused for good");
    // What was missed runs once.
    p.time_ms = due_ms + 200_000;
    p.run("w", "PING");
    assert_eq!(p.run("w", "GET calls"), seen(&[r#"w: "25""#]));
}

#[test]
fn an_order_is_delivered_and_paid_or_neither() {
    let mut p = Pair::new();
    let order = |p: &mut Pair, id: &str| {
        let mut batch = BatchBuilder::new();
        let words = [
            "QSAGA",
            "food",
            id,
            "STEP",
            "DECRBY purse 25",
            "CALL",
            "UNDO",
            "INCRBY purse 25",
            "CALL",
            "STEP",
            "cook",
        ];
        let rest = [
            "GROUP",
            "kitchen",
            "WITHIN",
            "1000",
            "UNDO",
            "bin",
            "GROUP",
            "kitchen",
            "STEP",
            "INCRBY till 25",
            "CALL",
        ];
        batch.command(0, &words.iter().chain(&rest).map(|word| word.as_bytes()).collect::<Vec<_>>());
        p.apply(batch, &["w"])[0].1.clone()
    };
    let take = |p: &mut Pair| {
        let taken = p.run("w", "QPOP food 600 GROUP kitchen")[0].1.clone();
        let token = taken.trim_start_matches("[[").split(',').next().unwrap().to_owned();
        (token, taken)
    };
    p.run("w", "SET purse 100");
    assert_eq!((order(&mut p, "o7"), order(&mut p, "o7")), (r#""o7""#.to_owned(), "nil".to_owned()));
    p.run("w", "PING");
    let (token, taken) = take(&mut p);
    assert!(taken.contains(r#""o7/2", "cook""#), "{taken}");
    p.run("w", &format!("QACK food {token}"));
    p.run("w", "PING");
    assert_eq!(p.run("w", "MGET purse till"), seen(&[r#"w: ["75", "25"]"#]));
    assert!(p.run("w", "QINFO food ID o7")[0].1.contains(r#""state", "done""#));
    assert_eq!(order(&mut p, "o7"), "nil", "it is known what became of it");
    // The second one is not cooked in its time. The cook may be at it until his own is over.
    order(&mut p, "o8");
    p.run("w", "PING");
    p.time_ms += 900;
    let (late, _) = take(&mut p);
    p.time_ms += 100;
    assert!(p.run("w", &format!("QACK food {late}"))[0].1.contains("NOCLAIM"));
    assert_eq!(p.run("w", "QPOP food 600"), seen(&["w: nil-array"]));
    p.time_ms += 500;
    let (token, taken) = take(&mut p);
    assert!(taken.contains(r#""o8/2/undo", "bin""#), "{taken}");
    p.run("w", &format!("QACK food {token}"));
    p.run("w", "PING");
    assert_eq!(p.run("w", "MGET purse till"), seen(&[r#"w: ["75", "25"]"#]));
    assert!(p.run("w", "QINFO food ID o8")[0].1.contains(r#""state", "undone""#));
}

#[test]
fn steps_of_sagas_have_names_of_their_own() {
    check(
        r#"
        QSAGA food o7 STEP cook STEP serve => "o7"
        QADD food x ID o7/2 => nil
        QADD food x ID o7/2/undo => nil
        QADD food x ID o8/2 => "o8/2"
        QSAGA food o8 STEP cook => nil
        QADD food x ID o7/second => "o7/second"
        "#,
    );
}

#[test]
fn a_step_that_its_worker_has_returned_is_still_compensated() {
    let mut replica = Replica::new(1);
    replica.run(0, "QSAGA q order STEP charge UNDO refund STEP ship");
    let claim = replica.run(0, "QPOP q 1000");
    let token = claim.trim_start_matches('[').split(',').next().unwrap();
    assert_eq!(replica.run(0, &format!("RELEASE q {token} SILENT")), "1");

    assert_eq!(replica.run(0, "QJOB CANCEL q order"), "1");
    let next = replica.run(0, "QPOP q 1000");
    assert!(next.contains("order/1/undo") && next.contains("refund"), "{next}");
}

#[test]
fn a_further_leader_takes_no_grace_away_so_that_a_restored_replica_ends_a_job_when_others_do() {
    fn apply(replica: &mut Replica, term: u64, after_ms: u64, line: &[&[u8]]) {
        let mut batch = BatchBuilder::new();
        batch.command(0, line);
        let payload = batch.finish(&Header { term, time_ms: START_MS + after_ms, ..replica.header() });
        let index = replica.keyspace.index() + 1;
        assert_eq!(replica.keyspace.apply(index, term, &payload, &mut NoHost).outcome, Outcome::Applied);
    }
    let mut first = Replica::new(1);
    assert_eq!(first.run(0, "QADD q brief WITHIN 300"), "\"1\"");
    apply(&mut first, TERM + 1, 1000, &[b"QADD", b"q", b"other"]);
    apply(&mut first, TERM + 2, 1010, &[b"SET", b"k", b"v"]);
    let mut second = Replica { keyspace: restore(&first.snapshot()), ..Replica::new(1) };
    for after_ms in [1100, 2100] {
        let digests = [&mut first, &mut second].map(|replica| {
            apply(replica, TERM + 2, after_ms, &[b"SET", b"k", b"v"]);
            replica.keyspace.content_digest()
        });
        assert_eq!(digests[0], digests[1], "after {after_ms} ms");
    }
}

#[test]
fn a_late_job_is_neither_executed_nor_claimed_after_an_outage() {
    let mut replica = Replica::new(1);
    assert_eq!(replica.run(0, "QADD q code WITHIN 300"), "\"1\"");
    let lines: [(u64, u64, &[&[u8]]); 3] = [
        (TERM, 0, &[b"QADD", b"calls", b"INCR late", b"CALL", b"DELAY", b"100", b"WITHIN", b"300"]),
        (TERM + 1, 8000, &[b"QPOP", b"q", b"1000"]),
        (TERM + 1, 8001, &[b"SET", b"k", b"v"]),
    ];
    for (term, after_ms, line) in lines {
        let mut batch = BatchBuilder::new();
        batch.command(0, line);
        let payload = batch.finish(&Header { term, time_ms: START_MS + after_ms, ..replica.header() });
        let index = replica.keyspace.index() + 1;
        assert_eq!(replica.keyspace.apply(index, term, &payload, &mut NoHost).outcome, Outcome::Applied);
    }
    for key in [&b"q"[..], b"calls"] {
        let status = replica.keyspace.job_status(0, key, 1);
        assert_eq!(status, JobStatus::Failed(b"it was not done in its time".to_vec()));
    }
}

#[test]
fn a_token_is_invalid_after_the_deadline_before_the_timer_has_fired() {
    check(
        r#"
        QADD q x WITHIN 300 => "1"
        QPOP q 5000 => [[1000000000, "1", "x", 1, 1000000]]
        QJOB PAUSE q * => 1
        @ 1000300
        QSTART q 5000 1000000000 => [0]
        QMACK q 1000000000 => [0]
        QACK q 1000000000 => -NOCLAIM the token is not valid any more: what it stood for is over, or another one's
        "#,
    );
}

/// Runs `before`, and after an outage of 8 s `after`, within the grace period.
fn across_an_outage(before: &[&str], after: &[&str]) -> Replica {
    let mut replica = Replica::new(1);
    for (term, after_ms, lines) in [(TERM, 0, before), (TERM + 1, 8000, after)] {
        for line in lines {
            let mut batch = BatchBuilder::new();
            batch.command(0, &Vec::from_iter(line.split(' ').map(str::as_bytes)));
            let payload = batch.finish(&Header { term, time_ms: START_MS + after_ms, ..replica.header() });
            let index = replica.keyspace.index() + 1;
            assert_eq!(replica.keyspace.apply(index, term, &payload, &mut NoHost).outcome, Outcome::Applied);
        }
    }
    replica
}

#[test]
fn a_late_job_does_not_swallow_a_new_one_with_its_id() {
    let replica = across_an_outage(&["QADD q old ID a WITHIN 300"], &["QADD q new ID a"]);
    assert!(matches!(replica.keyspace.job_status(0, b"q", 1), JobStatus::Failed(_)));
    assert_eq!(replica.keyspace.job_status(0, b"q", 2), JobStatus::Open);
}

#[test]
fn a_worker_that_finishes_late_frees_the_name_of_its_job() {
    let before = ["QADD q old ID a WITHIN 300", "QPOP q 60000", "QADD q new ID a"];
    let (first, second) = (START_MS * 1000, (START_MS + 8000) * 1000);
    for finish in ["QACK q #", "QMACK q #", "QCOMPLETE q # r", "QMCOMPLETE q # r", "RELEASE q #"] {
        let finish = finish.replace('#', &first.to_string());
        let replica = across_an_outage(&before, &[&finish, "QPOP q 60000", &format!("QACK q {second}")]);
        assert!(matches!(replica.keyspace.job_status(0, b"q", 1), JobStatus::Failed(_)), "{finish}");
        assert_eq!(replica.keyspace.last_job(0, b"q", b"a"), None, "{finish}");
    }
}

#[test]
fn a_repeated_request_gets_another_job_instead_of_a_late_one() {
    let pop = "QPOP q 60000 REQUEST r";
    let ack = format!("QACK q {}", (START_MS + 8000) * 1000);
    let replica = across_an_outage(&["QADD q old WITHIN 300", pop, "QADD q new"], &[pop, &ack]);
    assert!(matches!(replica.keyspace.job_status(0, b"q", 1), JobStatus::Failed(_)));
    assert_eq!(replica.keyspace.job_status(0, b"q", 2), JobStatus::Done);
}
