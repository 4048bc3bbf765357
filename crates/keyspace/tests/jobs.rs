//! Timers under transaction locks, and jobs with CALL: their budget, rollback, names and users.
//!
//! There are three shards. Shard 0 owns the keys tagged `{b}`, and shard 1 those tagged `{c}`.

mod cluster;
pub(crate) mod workers;
pub(crate) mod workflows;

use quorate_keyspace::Report;

use self::cluster::Cluster;
use crate::{replica::restore, shards::steps};

const LIBRARY: &str = r##"FUNCTION LOAD "#!lua name=jobs
    redis.register_function('spin', function(keys) redis.call('INCR', keys[1]) while true do end end)
    redis.register_function('again', function(keys)
        redis.call('INCR', keys[2])
        return redis.call('QADD', keys[1], 'FCALL again 2 ' .. keys[1] .. ' ' .. keys[2], 'CALL', 'ID', 'poll', 'REPLACE', 'DELAY', 100)
    end)
    redis.register_function('chain', function(keys) return redis.call('QADD', keys[1], 'FCALL chain 1 ' .. keys[1], 'CALL') end)
    redis.register_function('run', function(_, lines)
        for _, line in ipairs(lines) do
            local words = {}
            for word in string.gmatch(line, '[^,]+') do words[#words + 1] = word end
            redis.call(unpack(words))
        end
    end)""##;

/// A cluster with [`LIBRARY`] and the user `app`. `FCALL run 0 INCR,a INCR,b` executes commands from a
/// script.
fn cluster(level: u16, shards: usize) -> Cluster {
    let mut c = Cluster::at_level(level, shards);
    assert_eq!(c.run(LIBRARY), "jobs");
    assert_eq!(c.run("ACL SETUSER app on nopass ~*app* +@all"), "+OK");
    c
}

fn number(c: &Cluster, key: &str) -> u64 {
    c.read(&format!("GET {key}")).parse().unwrap_or(0)
}

/// Commands that set a timer of 100 ms. The last one blocks until it expires.
const TIMERS: [&[&str]; 6] = [
    &["QADD k job DELAY 100", "QPOP k 1000 BLOCK 0"],
    &["QADD k job", "QPOP k 100", "QPOP k 1000 BLOCK 0"],
    &["QADD k first ID n WITHIN 1", "QPOP k 100", "QADD k second ID n", "QPOP k 1000 BLOCK 0"],
    &[
        "XGROUP CREATE k g $ MKSTREAM",
        "XADD k * f v",
        "XREADGROUP GROUP g first STREAMS k >",
        "XREADGROUP GROUP g second BLOCK 0 CLAIM 100 STREAMS k >",
    ],
    &["LOCK k 100", "LOCK k 1000 BLOCK 0"],
    &["GETLEASE k 100", "GETLEASE k 1000 BLOCK 0"],
];

/// What a transaction locks: the whole shard, the key, or the stream of a change data capture, which stops
/// all timers.
const LOCKS: [&[&str]; 3] = [&[], &["k"], &["changes"]];

fn with_capture(lines: &[&str]) -> Cluster {
    let mut c = Cluster::new(1);
    assert_eq!(c.run("XCFGSET changes CAPTURE other:*"), "+OK");
    lines.iter().for_each(|line| assert!(!c.run(line).starts_with('-'), "{line}"));
    c
}

#[test]
pub(crate) fn a_blocked_command_is_served_when_its_timer_has_expired_under_a_lock() {
    for lines in TIMERS {
        let ends = LOCKS.iter().map(|keys| (*keys, Vec::new()));
        for (keys, steps) in ends.chain([(LOCKS[2], steps(&["DEL changes"]))]) {
            let mut c = with_capture(lines);
            let tid = c.lock(0, keys);
            c.time_ms += 200;
            c.run("PING");
            assert!(c.served.is_empty(), "{lines:?} under {keys:?}");
            c.commit(0, tid, c.time_ms, &steps);
            c.settle();
            assert_eq!(c.served.len(), 1, "{lines:?} after {keys:?}");
        }
    }
}

#[test]
fn a_transaction_that_advances_the_time_of_a_shard_skips_no_timer() {
    for lines in TIMERS {
        let mut c = with_capture(lines);
        let tid = c.lock(0, &["unrelated"]);
        c.commit(0, tid, c.time_ms + 200, &steps(&["SET unrelated 1"]));
        c.pass(200);
        c.settle();
        assert_eq!(c.served.len(), 1, "{lines:?}");
    }
}

#[test]
fn jobs_and_member_ttls_fire_when_a_lock_is_released() {
    for keys in [&[][..], &["q", "h"], &["changes"], &["n"]] {
        let mut c =
            with_capture(&["QADD q 'INCR n' CALL DELAY 100", "HSET h a 1 b 2", "HPEXPIRE h 100 FIELDS 1 a"]);
        let tid = c.lock(0, keys);
        c.time_ms += 200;
        c.run("PING");
        c.commit(0, tid, c.time_ms, &[]);
        c.settle();
        assert_eq!((number(&c, "n"), c.read("HKEYS h")), (1, "[b]".to_owned()), "{keys:?}");
    }
}

#[test]
fn timers_follow_their_keys() {
    let mut c = Cluster::new(1);
    c.run_all("default", ["QADD q 'INCR n' CALL DELAY 100", "SWAPDB 0 1"].map(String::from));
    c.pass(100);
    c.run("SWAPDB 0 1");
    assert_eq!(number(&c, "n"), 1);
    for line in ["XGROUP CREATE k g $ MKSTREAM", "XGROUP CREATE new g $ MKSTREAM", "XADD new * f v"] {
        c.run(line);
    }
    c.run("XREADGROUP GROUP g first STREAMS new >");
    c.run("XREADGROUP GROUP g second BLOCK 0 CLAIM 100 STREAMS k >");
    c.run("RENAME new k");
    c.pass(100);
    assert_eq!(c.served.len(), 1);
}

#[test]
fn level_6_leaves_a_worker_blocked_after_a_lock_of_the_shard() {
    let mut c = Cluster::at_level(6, 1);
    TIMERS[0].iter().for_each(|line| _ = c.run(line));
    let tid = c.lock(0, &[]);
    c.time_ms += 200;
    c.commit(0, tid, c.time_ms, &[]);
    c.settle();
    assert!(c.served.is_empty());
}

#[test]
pub(crate) fn the_jobs_of_an_entry_share_one_budget() {
    for (level, at_once) in [(6, 3), (7, 1)] {
        let mut c = cluster(level, 1);
        c.run_all("default", (0..3).map(|n| format!("QADD q{n} 'FCALL spin 1 runs' CALL")));
        c.pass(1);
        assert_eq!(number(&c, "runs"), at_once);
        c.settle();
        assert_eq!(number(&c, "runs"), 3);
    }
}

#[test]
fn heavy_commands_count_by_the_size_of_their_keys() {
    for (job, at_once) in
        [("SUNIONSTORE copy large", 5), ("FCALL run 0 SINTERCARD,1,large", 10), ("SADD large 1", 20)]
    {
        let mut c = cluster(7, 1);
        let members: Vec<String> = (0..5000).map(|n| n.to_string()).collect();
        c.run(&format!("SADD large {}", members.join(" ")));
        c.run_all("default", (0..20).map(|_| format!("QADD q '{job}' CALL")));
        c.pass(1);
        assert!(
            c.read("QINFO q").starts_with(&format!("[waiting, {},", 20 - at_once)),
            "{job}: {}",
            c.read("QINFO q")
        );
    }
}

#[test]
fn ranges_of_sorted_sets_count_from_level_8() {
    for (level, waiting) in [(7, 0), (8, 15)] {
        let mut c = cluster(level, 1);
        let members: Vec<String> = (0..5000).map(|n| format!("{n} {n}")).collect();
        c.run(&format!("ZADD large {}", members.join(" ")));
        c.run_all("default", (0..20).map(|_| "QADD q 'ZRANGESTORE copy large 0 -1' CALL".to_owned()));
        c.pass(1);
        assert!(c.read("QINFO q").starts_with(&format!("[waiting, {waiting},")), "{}", c.read("QINFO q"));
    }
}

#[test]
fn a_path_that_searches_a_document_counts_by_its_steps() {
    for (path, runs_at_once) in [("$[7]", true), ("$..none", false)] {
        let mut c = cluster(8, 1);
        c.run(&format!("JSON.SET large $ [{}0]", "123456789012345,".repeat(40_000)));
        c.run_all("default", (0..20).map(|_| format!("QADD q 'JSON.NUMINCRBY large {path} 1' CALL")));
        c.pass(1);
        assert_eq!(c.read("QINFO q").starts_with("[waiting, 0,"), runs_at_once, "{path}");
    }
}

#[test]
fn retrying_the_restore_of_another_user_needs_all_keys() {
    for (level, name, is_denied) in
        [(7, "RESTORE", true), (7, "RESTORE-ASKING", false), (8, "RESTORE-ASKING", true)]
    {
        let mut c = cluster(level, 1);
        c.run(&format!("QADD app '{name} app:key 0 invalid' CALL ID dead"));
        c.settle();
        assert_eq!(
            c.run_as("app", "QJOB RETRY app dead").starts_with("-NOPERM"),
            is_denied,
            "{name} at {level}"
        );
    }
}

#[test]
pub(crate) fn a_job_that_adds_itself_starves_no_other_queue() {
    for (level, billed) in [(6, 0), (7, 1)] {
        for user in ["app", "default"] {
            let mut c = cluster(level, 1);
            c.run_as(user, "QADD app 'FCALL chain 1 app' CALL");
            c.run("QADD billing 'INCR billed' CALL");
            c.pass(1);
            assert_eq!(number(&c, "billed"), billed, "{user} at level {level}");
        }
    }
}

#[test]
fn a_user_with_many_queues_gets_one_share() {
    let mut c = cluster(7, 1);
    c.run_all("app", (0..1200).map(|n| format!("QADD app{} 'INCR app:runs' CALL DELAY 1", n % 300)));
    c.run_all("default", (0..600).map(|_| "QADD z 'INCR runs' CALL DELAY 1".to_owned()));
    c.pass(1);
    assert_eq!((number(&c, "app:runs"), number(&c, "runs")), (500, 500));
}

#[test]
fn jobs_that_use_the_whole_budget_do_not_always_come_first() {
    let mut c = cluster(7, 1);
    c.run_all("app", (0..30).map(|n| format!("QADD app{n} 'FCALL spin 1 app:runs' CALL DELAY 1")));
    c.run_all("default", (0..100).map(|_| "QADD z 'INCR runs' CALL DELAY 1".to_owned()));
    (0..8).for_each(|_| c.pass(1));
    assert_eq!((number(&c, "app:runs"), number(&c, "runs")), (8, 100));
}

#[test]
fn users_and_queues_take_turns_in_cross_shard_transactions() {
    let mut c = cluster(7, 3);
    for (user, queue) in [("default", "{b}z"), ("app", "{b}app1"), ("app", "{b}app2")] {
        c.run_all(user, (0..3).map(|_| format!("QADD {queue} 'INCR {{c}}app' CALL")));
    }
    c.run("PING");
    let queues = std::iter::from_fn(|| c.shards[0].take_due_call())
        .map(|(_, line)| line[1].escape_ascii().to_string());
    let queues = queues.collect::<Vec<_>>().join(" ").replace("{b}", "");
    assert_eq!(queues, "z app1 z app2 z app1 app2 app1 app2");
}

/// The shards of a cluster, and the tag of the keys that a job of the queue `{b}q` uses.
const PATHS: [(usize, &str); 3] = [(1, "{c}"), (3, "{b}"), (3, "{c}")];

#[test]
pub(crate) fn a_failed_step_leaves_nothing_behind() {
    let extras = [
        "PING",
        "DBSIZE",
        "FLUSHALL",
        "SWAPDB,0,1",
        "SWAPDB,0,1 SET,x,1 FLUSHDB",
        "DEL,{b}q",
        "QJOB,CANCEL,{b}q,order",
    ];
    for (shards, tag) in PATHS {
        for extra in extras {
            let mut c = cluster(7, shards);
            c.run(&format!("SET {tag}account 120 PX 100000"));
            c.run("GETLEASE {b}page 100000");
            let first = format!("STEP 'DECRBY {tag}account 1' CALL UNDO 'INCRBY {tag}account 1' CALL");
            let second = format!("FCALL run 0 DECRBY,{tag}account,40 SET,{tag}new,1 {extra} NOSUCHCOMMAND");
            c.run(&format!(
                "QSAGA {{b}}q order {first} STEP '{second}' CALL UNDO 'INCRBY {tag}account 40' CALL"
            ));
            c.settle();
            let seen =
                (c.job("{b}q", "order", "state"), number(&c, &format!("{tag}account")), c.run("DBSIZE"));
            assert_eq!(seen, ("undone".to_owned(), 120, "2".to_owned()), "{extra} on {shards} {tag}");
            assert_eq!(c.run("GETLEASE {b}page 1"), "[nil, nil, 0]", "{extra} on {shards} {tag}");
        }
    }
}

#[test]
fn a_step_that_succeeds_may_use_whole_databases() {
    for (shards, tag) in PATHS {
        let mut c = cluster(7, shards);
        c.run(&format!("SET {tag}kept 1"));
        c.run(&format!("SET {tag}old 1"));
        c.run(&format!("MOVE {tag}old 1"));
        c.run("QSAGA {b}q order STEP 'FCALL run 0 DBSIZE SWAPDB,0,1 FLUSHDB SET,new,1 SWAPDB,0,1' CALL");
        c.settle();
        assert_eq!((c.job("{b}q", "order", "state"), c.run("DBSIZE")), ("done".to_owned(), "2".to_owned()));
        c.run("SWAPDB 0 1");
        assert_eq!(c.run("KEYS *"), "[new]");
    }
}

#[test]
fn a_snapshot_in_progress_is_not_affected_by_a_step_on_whole_databases() {
    for end in ["PING", "NOSUCHCOMMAND"] {
        let mut c = cluster(7, 1);
        c.run("MSET a 1 b 2");
        c.run("MOVE b 1");
        c.run(&format!("QSAGA q order STEP 'FCALL run 0 INCR,a SWAPDB,0,1 FLUSHDB SET,b,3 {end}' CALL"));
        let before = c.shards[0].content_digest();
        c.shards[0].snapshot_begin();
        c.settle();
        let mut snapshot = Vec::new();
        while !c.shards[0].snapshot_slice(&mut snapshot, 10_000) {}
        assert_eq!(restore(&snapshot).content_digest(), before, "{end}");
    }
}

#[test]
fn a_failed_undo_and_a_step_behind_once_leave_nothing_behind() {
    for (shards, tag) in PATHS {
        let mut c = cluster(7, shards);
        let session = c.run("ONCE");
        let fails = format!("FCALL run 1 {tag}n INCR,{tag}n INCR,{tag}text");
        c.run(&format!("SET {tag}text word"));
        c.run(&format!("QSAGA {{b}}q once STEP 'ONCE {session} 1 {fails}' CALL"));
        c.run(&format!(
            "QSAGA {{b}}q undo STEP 'INCR {{b}}x' CALL UNDO '{fails}' CALL STEP 'INCR {tag}text' CALL"
        ));
        c.settle();
        assert!(c.job("{b}q", "once", "reason").starts_with("ERR value is not an integer"), "{shards} {tag}");
        assert_eq!((c.job("{b}q", "undo", "tries"), number(&c, &format!("{tag}n"))), ("1".to_owned(), 0));
        c.run(&format!("DEL {tag}text"));
        c.pass(1000);
        assert_eq!(
            (c.job("{b}q", "undo", "state"), number(&c, &format!("{tag}n"))),
            ("undone".to_owned(), 1)
        );
    }
}

#[test]
fn a_plain_job_and_a_step_at_level_6_keep_what_their_script_wrote() {
    let job = "'FCALL run 0 INCR,n NOSUCHCOMMAND' CALL";
    for (level, line) in [(7, format!("QADD q {job}")), (6, format!("QSAGA q order STEP {job}"))] {
        let mut c = cluster(level, 1);
        c.run(&line);
        c.settle();
        assert_eq!(number(&c, "n"), 1, "{line}");
    }
}

#[test]
fn a_step_that_cancels_its_saga_is_undone_with_the_others() {
    for (shards, tag) in PATHS {
        let mut c = cluster(7, shards);
        let undo = format!("UNDO 'DECR {tag}n' CALL");
        let second = format!("'FCALL run 0 INCR,{tag}n QJOB,CANCEL,{{b}}q,order' CALL");
        c.run(&format!("QSAGA {{b}}q order STEP 'INCR {tag}n' CALL {undo} STEP {second} {undo} STEP never"));
        c.settle();
        assert_eq!(
            (c.job("{b}q", "order", "state"), c.read(&format!("GET {tag}n"))),
            ("undone".to_owned(), "0".to_owned())
        );
    }
}

#[test]
fn a_job_adds_the_next_one_of_its_name() {
    for (level, runs) in [(6, 1), (7, 4)] {
        for (shards, tag) in PATHS {
            for schedule in ["", "EVERY 1"] {
                let mut c = cluster(level, shards);
                c.run(&format!("QADD {{b}}q 'FCALL again 2 {{b}}q {tag}runs' CALL ID poll {schedule}"));
                (0..4).for_each(|_| c.pass(100));
                assert_eq!(
                    number(&c, &format!("{tag}runs")),
                    runs,
                    "{shards} {tag} {schedule} at level {level}"
                );
            }
        }
    }
}

#[test]
fn a_job_that_moves_or_replaces_its_queue_runs_once() {
    let mut c = cluster(7, 1);
    c.run("QADD q 'FCALL run 0 INCR,n RENAME,q,moved' CALL");
    c.run("QADD r 'FCALL run 0 DEL,r QADD,r,next' CALL");
    c.settle();
    assert_eq!(
        (number(&c, "n"), c.job("moved", "1", "state"), c.job("r", "1", "job")),
        (1, "gone".to_owned(), "next".to_owned())
    );
}

#[test]
fn no_job_of_a_name_starts_while_a_worker_may_run_another() {
    // What is added, and what happens after its WITHIN is over or the worker has it.
    let cases: [(&str, &[&str]); 7] = [
        ("QADD q x ID n WITHIN 1000", &["QADD q y ID n"]),
        ("QADD q x ID n WITHIN 1000", &["QJOB RETRY q n", "QADD q y ID n REPLACE"]),
        ("QADD q x ID n WITHIN 1000", &["QJOB CANCEL q n", "QADD q y ID n"]),
        ("QADD q x ID n WITHIN 1000 EVERY 100", &[]),
        ("QADD q x ID n", &["QADD q y ID n WITHIN 150 EVERY 100"]),
        ("QSAGA q n STEP x WITHIN 1000", &["QSET q KEEP 0", "QSAGA q n STEP y"]),
        ("QSAGA q n STEP x", &["QJOB CANCEL q n", "QADD q y ID n"]),
    ];
    for (first, then) in cases {
        for (level, end) in [(6, ""), (7, "timeout"), (7, "QACK"), (7, "RELEASE")] {
            let mut c = Cluster::at_level(level, 1);
            c.run(first);
            c.pass(100);
            let token = c.take("q").expect("it is due");
            c.pass(2000);
            then.iter().for_each(|line| _ = c.run(line));
            c.pass(500);
            c.pass(100);
            assert_eq!(c.take("q").is_some(), level == 6, "{first} {then:?} at level {level}");
            match end {
                "" => continue,
                "timeout" => c.pass(30_000),
                command => {
                    _ = c
                        .run(&format!("{command} q {token} {}", if command == "QACK" { "" } else { "FATAL" }))
                }
            }
            c.pass(100);
            assert!(c.take("q").is_some(), "{first} {then:?} after {end}");
        }
    }
}

#[test]
fn a_job_is_dead_lettered_at_the_end_of_its_within() {
    let mut c = Cluster::new(1);
    c.run("QADD q x ID n WITHIN 1000");
    let token = c.take("q").expect("it is due");
    c.pass(1000);
    assert_eq!(c.job("q", "n", "state"), "dead");
    for line in [format!("EXTEND q {token} 1000"), format!("QACK q {token}"), format!("QACK q {token}")] {
        assert!(c.run(&line).starts_with("-NOCLAIM"), "{line}");
    }
    assert_eq!(c.job("q", "n", "state"), "dead");
}

#[test]
pub(crate) fn jobs_pause_while_their_user_is_disabled_or_lacks_a_permission() {
    let changes = [
        ("off", "on", "its user is disabled"),
        ("-incr", "+incr", "incr"),
        ("resetkeys ~*app:[qn]", "~*", "key"),
    ];
    for (shards, tag) in PATHS {
        for (revoke, grant, reason) in changes {
            let mut c = cluster(7, shards);
            let script = format!("FCALL run 0 INCRBY,{tag}app:n,1 INCR,{tag}app:x");
            c.run_as("app", &format!("QADD {{b}}app:q 'INCR {tag}app:x' CALL ID plain DELAY 10"));
            c.run_as("app", &format!("QADD {{b}}app:q '{script}' CALL ID script DELAY 10"));
            c.run(&format!("QADD {{b}}app:q 'INCR {tag}other' CALL DELAY 20"));
            c.run_as("app", &format!("QSAGA {{b}}app:q saga STEP first STEP '{script}' CALL"));
            let token = c.take("{b}app:q").expect("the first step");
            c.run(&format!("ACL SETUSER app {revoke}"));
            c.run(&format!("QACK {{b}}app:q {token}"));
            c.pass(100);
            let case = format!("{revoke} on {shards} {tag}");
            for id in ["plain", "script", "saga"] {
                assert_eq!(c.job("{b}app:q", id, "state"), "paused", "{id} {case}");
                assert!(c.job("{b}app:q", id, "reason").contains(reason), "{id} {case}");
            }
            let counts =
                |c: &Cluster| ["app:n", "app:x", "other"].map(|key| number(c, &format!("{tag}{key}")));
            assert_eq!((counts(&c), c.shards[0].next_expiry()), ([0, 0, 1], None), "{case}");
            c.run("ACL SETUSER app -lpush");
            c.settle();
            assert_eq!(c.read("QINFO {b}app:q LIST paused 0").matches("paused").count(), 3, "{case}");
            c.run(&format!("ACL SETUSER app {grant}"));
            c.settle();
            assert_eq!(
                (counts(&c), c.job("{b}app:q", "saga", "state")),
                ([2, 3, 1], "done".to_owned()),
                "{case}"
            );
        }
    }
}

#[test]
fn a_denied_job_is_noted_for_the_acl_log() {
    let mut c = cluster(7, 1);
    c.run_as("app", "QADD app 'FCALL run 0 DEL,secret' CALL");
    c.settle();
    let denial = [Report::Denied { user: b"app".to_vec(), reason: "key", object: b"secret".to_vec() }];
    let mut events = c.shards[0].take_reports().events;
    events.dedup();
    assert_eq!(events, denial);
    assert_eq!(
        (c.run_as("app", "QJOB RETRY app *"), c.run_as("app", "QJOB RETRY app 1")),
        ("0".to_owned(), "1".to_owned())
    );
    c.settle();
    assert_eq!(c.shards[0].take_reports().events, denial, "it was tried again");
}

#[test]
fn the_jobs_of_a_deleted_user_are_removed_in_all_shards() {
    for shards in [1, 3] {
        let mut c = cluster(7, shards);
        for queue in ["{b}app", "{c}app"] {
            c.run_as("app", &format!("QADD {queue} 'INCR app:n' CALL ID call EVERY 100000000"));
            c.run_as("app", &format!("QSAGA {queue} saga STEP work UNDO 'INCR app:n' CALL"));
            c.run_as("app", &format!("QADD {queue} work ID work"));
            c.run(&format!("QADD {queue} 'INCR n' CALL ID other DELAY 100"));
        }
        c.run("QJOB PAUSE {c}app *");
        assert_eq!(c.run("ACL DELUSER app"), "1");
        for queue in ["{b}app", "{c}app"] {
            let states = ["call", "saga", "work", "other"].map(|id| c.job(queue, id, "state"));
            assert_eq!(states, ["gone", "gone", "waiting", "delayed"]);
        }
    }
}

#[test]
fn many_jobs_of_a_deleted_user_are_removed_by_several_entries() {
    let mut c = cluster(7, 1);
    c.run_all("app", (0..10_100).map(|_| "QADD app 'INCR app:n' CALL DELAY 1".to_owned()));
    c.run("ACL DELUSER app");
    assert!(c.read("QINFO app").starts_with("[waiting, 0, delayed, 100,"));
    c.pass(1);
    assert!(c.read("QINFO app").starts_with("[waiting, 0, delayed, 0, taken, 0, dead, 0,"));
    assert_eq!((number(&c, "app:n"), c.shards[0].next_expiry()), (0, None));
}

#[test]
fn level_6_runs_and_keeps_the_jobs_of_users_until_the_level_is_raised() {
    let mut c = cluster(6, 1);
    c.run_as("app", "QADD app 'INCR app:n' CALL DELAY 10");
    c.run_as("app", "QADD app 'INCR app:n' CALL DELAY 100000");
    c.run("ACL SETUSER app off");
    c.pass(10);
    c.run("ACL DELUSER app");
    c.settle();
    assert_eq!((number(&c, "app:n"), c.job("app", "2", "state")), (1, "delayed".to_owned()));
    assert!(c.run("QINFO app LIST paused 0").starts_with("-ERR"));
    c.level = 7;
    c.run("PING");
    c.settle();
    assert_eq!(c.job("app", "2", "state"), "gone");
}

#[test]
fn a_user_has_a_limited_number_of_jobs() {
    const FULL: &str = "-OVERLOADED this user has as many jobs with CALL as user-jobs-max allows";
    for shards in [1, 3] {
        let mut c = cluster(7, shards);
        assert_eq!(c.run(r#""\x00directory.set" config.user-jobs-max 3"#), "+OK");
        let add = |n| format!("QADD {{b}}app{n} 'INCR app' CALL ID n DELAY 100000");
        assert_eq!(c.run_all("app", (1..=4).map(add)), FULL);
        assert_eq!(c.run_as("app", "QSAGA {b}app order STEP work UNDO 'INCR app' CALL"), FULL);
        assert!(c.run_as("app", "FCALL run 0 GET,{c}app QADD,{b}app,FLUSHALL,CALL").starts_with(FULL));
        assert_eq!(c.read("EXISTS {b}app {b}app4"), "0");
        assert_eq!(
            (c.run_as("app", &add(1)), c.run_as("app", &(add(1) + " REPLACE"))),
            ("nil".to_owned(), "n".to_owned())
        );
        assert_eq!((c.run_as("app", "QADD {b}app work"), c.run(&add(5))), ("1".to_owned(), "n".to_owned()));
        c.run("SWAPDB 0 1");
        assert_eq!(c.run_as("app", &add(6)), FULL);
        c.run("FLUSHALL");
        assert_eq!(c.run_all("app", (1..=3).map(add)), "n");
        c.run("DEL {b}app1");
        assert_eq!((c.run_as("app", &add(7)), c.run_as("app", &add(8))), ("n".to_owned(), FULL.to_owned()));
    }
}

#[test]
fn no_user_borrows_the_permissions_of_another() {
    for shards in [1, 3] {
        let mut c = cluster(7, shards);
        c.run("SET secret word");
        c.run("QADD {b}app 'INCR secret' CALL ID dead");
        c.run("QADD {b}app 'FCALL run 0 INCR,secret' CALL ID script");
        c.run("QADD {b}app 'INCR secret' CALL ID later DELAY 1000");
        c.settle();
        c.run("SET secret 1");
        for line in ["QJOB RETRY {b}app dead", "QJOB RETRY {b}app script", "MOVE {b}app 1"] {
            assert!(c.run_as("app", line).starts_with("-NOPERM"), "{line}");
        }
        assert_eq!(c.run_as("app", "QJOB RETRY {b}app *"), "0");
        c.run_as("app", "QADD {b}app 'DEL secret' ID later REPLACE");
        assert_eq!(c.run_as("app", "RENAME {b}app {c}app"), "+OK");
        c.pass(1000);
        assert_eq!((number(&c, "secret"), c.job("{c}app", "later", "state")), (1, "waiting".to_owned()));
        assert_eq!(c.run("QJOB RETRY {c}app *"), "2");
        c.settle();
        assert_eq!((number(&c, "secret"), c.run("MOVE {c}app 1")), (3, "1".to_owned()));
    }
}

#[test]
fn extreme_arguments_are_refused_or_served() {
    let mut c = Cluster::new(1);
    for call in [
        "''",
        "' '",
        "'\"'",
        "ONCE",
        "'ONCE 1'",
        "'ONCE 1 1'",
        "'EVAL x -1'",
        "'BLPOP k 0'",
        "'QPOP q 1 BLOCK 0'",
    ] {
        c.run(&format!("QADD q {call} CALL"));
    }
    for value in [
        "0",
        "1",
        "-1",
        "86400000",
        "31622400000",
        "4294967295",
        "9223372036854775807",
        "18446744073709551615",
    ] {
        for option in ["TRIES", "BACKOFF", "LIMIT", "GROUPLIMIT", "KEEP"] {
            c.run(&format!("QSET q {option} {value}"));
        }
        for option in ["PRIORITY", "WITHIN", "DELAY", "EVERY", "CRON"] {
            c.run(&format!("QADD q x ID {option} REPLACE {option} {value}"));
        }
        c.run(&format!("QADD q x ID cron REPLACE CRON '*/{value} {value} * * *'"));
        c.run(&format!("QPOP q {value} COUNT {value}"));
        let token = c.take("q").unwrap_or_default();
        c.run(&format!("RELEASE q '{token}' SILENT DELAY {value}"));
        c.run(&format!("QINFO q LIST dead {value} COUNT {value}"));
        c.pass(1000);
    }
    let long = format!("QADD q x ID n EVERY {}1", "0".repeat(1 << 20));
    assert!(c.run(&long).contains("at most 1 MiB"));
    assert_eq!(c.shards[0].blocked_count(), 0);
}
