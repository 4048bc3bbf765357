//! Queues under DUMP and RESTORE: tokens, owners of CALL jobs, and forged payloads.

use quorate_keyspace::{Random, batch::BatchBuilder};

use super::{
    KEY, NOT_COPIED, OTHER, across_shards, args, beside, build_in, built, dump, extract, restore_key,
    run_above_maxmemory, run_list, sealed, words,
};
use crate::replica::{Replica, restore};

/// A queue with settings of its own and a job in every state.
pub(super) const BUILD: &str = "
    QSET K TRIES 2 BACKOFF 70 LIMIT 9 GROUPLIMIT 3 MAXLEN 11 KEEP 5;
    QADD K fails ID dead; QPOP K 900; RELEASE K 1700000000000000 FATAL REASON no_rice;
    QADD K first ID same; QPOP K 900; QADD K second ID same;
    QSAGA K done STEP INCR_steps CALL;
    QSAGA K back STEP INCR_steps CALL UNDO refund GROUP desk STEP LPUSH_steps_x CALL;
    QSAGA K open STEP cook GROUP kitchen WITHIN 2000 UNDO bin STEP INCR_paid CALL;
    QADD K later DELAY 300 WITHIN 9000; QADD K plain; QADD K urgent PRIORITY 5;
    QADD K report ID nightly CRON 0_3_*_*_*; QADD K INCR_ticks CALL ID tick EVERY 1000;
    +1; PING; +1; PING; +1; PING";

pub(super) const PROBES: &str = "
    QINFO K; QINFO K LIST waiting 0; QINFO K LIST delayed 0; QINFO K LIST taken 0; QINFO K LIST dead 0; QINFO K LIST done 0;
    QSAGA K done STEP again; QADD K a; QADD K b; QADD K c;
    +1; QPOP K 50 COUNT 20; RELEASE K 1700000000004000; QACK K 1700000000004001; RELEASE K 1700000000004002 SILENT;
    +1000; QPOP K 50 COUNT 20; GET ticks; QJOB RETRY K *;
    +3000; QPOP K 50 COUNT 20; QINFO K ID open; QINFO K ID nightly; QJOB CANCEL K *; QINFO K";

const BAD_FORMAT: &str = "-ERR Bad data format";
const OTHER_OWNER: &str = "-NOPERM the queue has CALL jobs of another user: restoring them requires the \
     permission to run ACL SETUSER";

fn run_as(r: &mut Replica, user: &str, args: &[&[u8]]) -> String {
    let mut batch = BatchBuilder::new();
    batch.command_by(r.keyspace.users().get(user.as_bytes()).unwrap().number(), 0, args);
    r.apply(batch).remove(0)
}

fn restore_as(r: &mut Replica, user: &str, payload: &[u8]) -> String {
    run_as(r, user, &[b"RESTORE", KEY.as_bytes(), b"0", payload, b"REPLACE"])
}

/// A payload in which `old` is replaced by `new`.
fn forged(payload: &[u8], old: &[u8], new: &[u8]) -> Vec<u8> {
    let body = &payload[..payload.len() - 10];
    let at = body.windows(old.len()).position(|window| window == old).expect("it is in the payload");
    sealed(&[&body[..at], new, &body[at + old.len()..]].concat())
}

#[test]
fn a_token_is_never_valid_twice() {
    const TOKEN: &str = "1700000000000000";
    let mut r = built("QADD K job ID name; QPOP K 900; QADD K next ID name");
    let payload = dump(&r, KEY);
    // The varints of the revoked token, and of 5 with the same length.
    let with_token = forged(
        &payload,
        b"\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01",
        b"\x85\x80\x80\x80\x80\x80\x80\x80\x80\x00",
    );
    for payload in [with_token, payload] {
        assert_eq!(restore_key(&mut r, OTHER, &payload), "+OK");
        for token in [TOKEN, "5", "0", "-2", "18446744073709551614"] {
            assert!(r.run(0, &format!("QACK {OTHER} {token}")).starts_with("-NOCLAIM"), "{token}");
        }
    }
    assert_eq!(r.run(0, &format!("QACK {KEY} {TOKEN}")), "1", "the original keeps its token");
    // The worker may still be busy, so no job of that name is handed out until the visibility timeout.
    let replies = run_list(&mut r, (0, OTHER), "+899; QPOP K 900; +1; QPOP K 900 COUNT 2");
    assert_eq!(replies[0], "nil-array");
    assert!(replies[1].contains("\"job\"") && !replies[1].contains("next"), "{replies:?}");
}

/// The payload of a queue in which the user `app` has two CALL jobs. It has the permission for only one of
/// them.
fn queue_of_app(then: &str) -> Vec<u8> {
    let mut r = built("ACL SETUSER app on +@all -@admin ~g ~app:*; QJOB PAUSE K *");
    for line in ["QADD K SET_app:1_v CALL", "QSAGA K saga STEP SET_app:2_v CALL STEP SET_secret_v CALL"] {
        assert!(!run_as(&mut r, "app", &args(&words(line, KEY))).starts_with('-'));
    }
    build_in(&mut r, then);
    dump(&r, KEY)
}

/// Resumes the queue, and returns the keys of `app` that its jobs have written.
fn written(r: &mut Replica, key: &str) -> Vec<String> {
    let list = "QJOB RESUME K *; +1; PING; +1; PING; +1; EXISTS app:1 app:2; EXISTS secret";
    run_list(r, (0, key), list).split_off(3)
}

#[test]
fn call_jobs_keep_the_permissions_of_their_user() {
    let payload = queue_of_app("PING");
    // Here the number of `app` belongs to a user without limits.
    const USERS: &str = "ACL SETUSER root on +@all ~*; ACL SETUSER app on +@all -@admin ~g ~h ~app:*";
    for user in ["app", "root", "default"] {
        let mut r = built(USERS);
        assert_eq!(restore_as(&mut r, user, &payload), "+OK");
        assert_eq!(written(&mut r, KEY), ["2", "0"], "{user}");

        let mut r = built(USERS);
        let number = r.keyspace.users().get(user.as_bytes()).unwrap().number();
        assert_eq!(across_shards(&mut r, number, &[b"RESTORE", OTHER.as_bytes(), b"0", &payload]), "+OK");
        assert_eq!(written(&mut r, OTHER), ["2", "0"], "{user} across shards");
    }
}

#[test]
fn only_an_administrator_restores_jobs_of_other_users() {
    let payload = queue_of_app("PING");
    let mut r = built("ACL SETUSER operator on +@all -acl ~*; ACL SETUSER abc on +@all ~*");
    assert_eq!(restore_as(&mut r, "operator", &payload), OTHER_OWNER);
    assert_eq!(
        restore_as(&mut r, "default", &payload),
        "-ERR the queue has CALL jobs of the user 'app', which does not exist: create the user first"
    );
    r.run(0, "ACL SETUSER app on +@all -@admin ~g ~app:*");
    assert_eq!(restore_as(&mut r, "operator", &payload), OTHER_OWNER);
    assert_eq!(restore_as(&mut r, "app", &forged(&payload, b"\x03app", b"\x03abc")), OTHER_OWNER);
    assert_eq!(restore_as(&mut r, "app", &forged(&payload, b"\x03app", b"\x07default")), OTHER_OWNER);
    assert_eq!(r.run(0, "DBSIZE"), "0");
}

#[test]
fn jobs_of_a_deleted_user_never_run() {
    let payload = forged(&queue_of_app("PING"), b"\x01\x03app", b"\x00");
    let mut r = built("ACL SETUSER app on +@all -@admin ~*");
    assert_eq!(restore_as(&mut r, "app", &payload), OTHER_OWNER);
    assert_eq!(restore_as(&mut r, "default", &payload), "+OK");
    assert_eq!(dump(&r, KEY), payload);
    r.keyspace = restore(&r.snapshot());
    assert_eq!(written(&mut r, KEY), ["0", "0"]);
}

#[test]
fn a_finished_saga_needs_no_user() {
    let payload = queue_of_app("QJOB CANCEL K *");
    let mut r = Replica::new(2);
    assert_eq!(restore_key(&mut r, KEY, &payload), "+OK");
    assert!(run_list(&mut r, (0, KEY), "QINFO K ID saga")[0].contains("undone"));
}

#[test]
fn restored_jobs_count_towards_the_limit_of_their_user() {
    let payload = queue_of_app("PING");
    let mut r = built("ACL SETUSER app on +@all ~*; \0directory.set config.user-jobs-max 3");
    let mut batch = BatchBuilder::new();
    for key in [KEY, OTHER] {
        batch.command(0, &[b"RESTORE", key.as_bytes(), b"0", &payload]);
    }
    let replies = r.apply(batch);
    assert!(replies[0] == "+OK" && replies[1].starts_with("-OVERLOADED"), "{replies:?}");
    assert!(restore_key(&mut r, OTHER, &payload).starts_with("-OVERLOADED"));
}

#[test]
fn a_paused_job_is_tried_with_the_permissions_of_the_target() {
    let payload = queue_of_app("QJOB RESUME K *; +1; PING; +1; PING; +1; QJOB PAUSE K *");
    let mut r = built("ACL SETUSER app on +@all ~*");
    assert_eq!(restore_key(&mut r, KEY, &payload), "+OK");
    assert_eq!(written(&mut r, KEY), ["0", "1"]);
}

#[test]
fn names_stay_reserved_for_workers_whose_jobs_have_expired() {
    const TAKEN: &str = "QADD K old ID a WITHIN 50; QADD K old ID b WITHIN 50; QPOP K 900 COUNT 2; QADD K \
         new ID a; QADD K new ID b";
    // The jobs expire after the dump, or before it.
    for build in [TAKEN.to_owned(), format!("{TAKEN}; +50; PING")] {
        let source = built(&build);
        let mut r = beside(&source);
        assert_eq!(restore_key(&mut r, KEY, &dump(&source, KEY)), "+OK");
        let replies =
            run_list(&mut r, (0, KEY), "+50; QACK K 1700000000000000; QPOP K 900; +850; QPOP K 900 COUNT 2");
        assert_eq!((&*replies[1], replies[2].matches("new").count()), ("nil-array", 2), "{replies:?}");
    }
}

#[test]
fn a_payload_holds_only_commands_that_qadd_accepts() {
    let payload = dump(&built("QADD K UNLINK_k CALL DELAY 900"), KEY);
    for line in [b"\0leave k", b"EXISTS k", b"UNLINK \""] {
        let reply = restore_key(&mut Replica::new(2), KEY, &forged(&payload, b"UNLINK k", line));
        assert!(reply.starts_with("-ERR"), "{reply}");
    }
}

#[test]
fn a_payload_that_breaks_an_invariant_is_refused() {
    // The last job number, TRIES, BACKOFF, LIMIT, GROUPLIMIT, MAXLEN, KEEP, paused, no owners, and no
    // reservations.
    const HEAD: [u8; 10] = [9, 3, 0, 1, 1, 9, 1, 0, 0, 0];
    // The number, tries, priority, due time, WITHIN, end time, three for the state; text, group, owner; name,
    // schedule, reason.
    const JOB: [u8; 15] = [1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    const LARGEST: &[u8] = b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01";
    // The position, the rollback flag, and one step without a compensation.
    const SAGA: &[u8] = &[0, 0, 0, 0, 0, 0, 0, 0];
    type Changes<'a> = &'a [(usize, &'a [u8])];
    let changed = |bytes: &[u8], changes: Changes<'_>| -> Vec<u8> {
        let field = |at: usize| {
            changes.iter().find(|(place, _)| *place == at).map_or(&bytes[at..=at], |(_, new)| *new)
        };
        (0..bytes.len()).flat_map(field).copied().collect()
    };
    let restored = |head: Changes<'_>, jobs: &[Changes<'_>]| {
        let mut body = [&[162][..], &changed(&HEAD, head)].concat();
        for job in jobs.iter().map(|changes| changed(&JOB, changes)) {
            body.push(job.len() as u8);
            body.extend(job);
        }
        restore_key(&mut Replica::new(2), KEY, &sealed(&body))
    };
    let [named, second, dead]: [(usize, &[u8]); 3] = [(12, b"\x01n"), (0, &[2]), (6, &[3])];
    assert_eq!(restored(&[], &[&[named], &[second, named, (6, &[1])], &[(0, &[3]), dead]]), "+OK");
    assert_eq!(restored(&[], &[&[named, (14, SAGA)]]), "+OK");
    for at in 0..HEAD.len() {
        assert_eq!(restored(&[(at, LARGEST)], &[]), BAD_FORMAT, "setting {at}");
    }
    for at in [1, 3, 4] {
        assert_eq!(restored(&[(at, &[0])], &[]), BAD_FORMAT, "setting {at}");
    }
    for at in 0..7 {
        assert_eq!(restored(&[], &[&[(at, LARGEST)]]), BAD_FORMAT, "field {at}");
    }
    let cases: [(&str, &[Changes<'_>]); 14] = [
        ("number 0", &[&[(0, &[0])]]),
        ("one number twice", &[&[], &[]]),
        ("taken without an attempt", &[&[(6, &[2])]]),
        ("taken for ever", &[&[(1, &[1]), (6, &[2]), (8, LARGEST)]]),
        ("behind a job without a name", &[&[], &[second, (6, &[1])]]),
        ("behind no job", &[&[named, (6, &[1])]]),
        ("more dead jobs than KEEP", &[&[dead], &[second, dead]]),
        ("done, but no saga", &[&[dead, (8, &[1])]]),
        ("an owner that is not listed", &[&[(11, &[1])]]),
        ("a schedule without a name", &[&[(13, b"\x015")]]),
        ("an invalid schedule", &[&[named, (13, b"\x010")]]),
        ("a saga without a name", &[&[(14, SAGA)]]),
        ("a task that is not the saga's step", &[&[named, (9, b"\x01x"), (14, SAGA)]]),
        ("a rollback without an undo", &[&[named, (14, &[0, 0, 1, 0, 0, 0, 0, 0])]]),
    ];
    for (what, jobs) in cases {
        assert_eq!(restored(&[], jobs), BAD_FORMAT, "{what}");
    }
}

/// The validation of RESTORE must accept whatever the commands can build.
#[test]
fn every_state_of_a_queue_is_restored() {
    const LINES: [&str; 29] = [
        "QADD K job ID c WITHIN 30 AFTER a AFTER b",
        "QADD K job ID a AFTER c AFTER a",
        "QADD K INCR_n CALL AFTER c",
        "QADD K job ID b REPLACE CRON 0_3_*_*_* TZ Asia/Tokyo",
        "QCOMPLETE K TOKEN result",
        "QPROGRESS K TOKEN half",
        "QSET K RETAIN 90 RATE 3 20 GROUPRATE 1 30",
        "QJOB RETRY K c",
        "QADD K job",
        "QADD K job ID a WITHIN 40",
        "QADD K job ID a GROUP one PRIORITY 1",
        "QADD K job ID b DELAY 30 REPLACE",
        "QADD K job ID b EVERY 50 WITHIN 20",
        "QADD K INCR_n CALL ID b REPLACE",
        "QADD K LPUSH_n_x CALL ID a",
        "QSAGA K a STEP job WITHIN 30 UNDO back STEP INCR_n CALL",
        "QSAGA K NUMBER STEP INCR_n CALL UNDO DECR_n CALL STEP job UNDO LPUSH_n_x CALL STEP LPUSH_n_x CALL",
        "QPOP K 25",
        "QPOP K 90 COUNT 3",
        "QACK K TOKEN",
        "RELEASE K TOKEN DELAY 9",
        "RELEASE K TOKEN SILENT",
        "RELEASE K TOKEN FATAL REASON why",
        "QJOB CANCEL K a b",
        "QJOB RETRY K *",
        "QJOB PAUSE K *",
        "QJOB RESUME K *",
        "QJOB RESUME K *",
        "QSET K TRIES 2 KEEP 2 BACKOFF 5 MAXLEN 12",
    ];
    for (seed, level) in [(0, 6), (1, 6), (2, 7), (3, 7), (4, 7), (5, 7)] {
        let (mut r, mut random, mut token) =
            (Replica::at_level(level, 1), Random::new(seed), String::from("1"));
        build_in(&mut r, "QADD K job");
        let mut other = beside(&r);
        for n in 0..400 {
            r.time_ms += random.below(12);
            let line = LINES[random.below(LINES.len() as u64) as usize];
            let line = line.replace("TOKEN", &token).replace("NUMBER", &format!("saga{n}"));
            let reply = run_list(&mut r, (0, KEY), &line).remove(0);
            if line.starts_with("QPOP") && reply != "nil-array" {
                token =
                    reply.split(|c: char| !c.is_ascii_digit()).find(|word| word.len() == 16).unwrap().into();
            }
            let payload = r.keyspace.dump_whole(0, KEY.as_bytes()).unwrap().payload.unwrap();
            assert_eq!(restore_key(&mut other, KEY, &payload), "+OK", "seed {seed}, after {line}");
            assert_eq!(dump(&other, KEY), payload, "seed {seed}, after {line}");
        }
    }
}

#[test]
fn level_6_refuses_queues_as_before() {
    let mut old = Replica::at_level(6, 1);
    build_in(&mut old, "QADD K job");
    assert_eq!(run_list(&mut old, (0, KEY), "DUMP K"), [NOT_COPIED]);
    assert_eq!(extract(&old, "11").1[..2], [0, 0], "the session keeps this empty string from the target");
    assert_eq!(restore_key(&mut old, OTHER, &dump(&built("QADD K job"), KEY)), BAD_FORMAT);
}

#[test]
fn pausing_creates_no_queue_above_maxmemory() {
    for (level, keys) in [(6, "2"), (7, "1")] {
        let mut r = Replica::at_level(level, 1);
        build_in(&mut r, "QADD K job");
        assert_eq!(run_above_maxmemory(&mut r, &args(&words("QJOB PAUSE K *", KEY))), "1");
        let reply = run_above_maxmemory(&mut r, &args(&words("QJOB PAUSE K *", OTHER)));
        assert_eq!((reply.starts_with("-OOM"), &*r.run(0, "DBSIZE")), (level == 7, keys));
    }
}

#[test]
fn the_steps_of_sagas_count_in_the_size_of_a_queue() {
    let r = built(&format!("QSAGA K saga STEP short STEP {}", "x".repeat(100_000)));
    #[expect(clippy::disallowed_methods, reason = "it tests the estimate")]
    let bytes = r.keyspace.bytes_of(KEY.as_bytes());
    assert!(bytes > 100_000);
}
