//! What workers rely on from cluster version 8: claims in two steps, UIDs, results for dependents, QWAIT and
//! ATOMIC.

use super::cluster::Cluster;
use super::workflows::{claim, cluster, finish, ids};

/// Claims the only available job under a request ID, and returns its token.
fn request(c: &mut Cluster, id: &str) -> String {
    let [(_, token)] = claim(c, &format!("REQUEST {id}")).try_into().expect("one job is available");
    token
}

#[test]
pub(crate) fn only_a_started_claim_uses_an_attempt() {
    let mut c = cluster(&["QADD q x ID a TRIES 1"]);
    let lost = request(&mut c, "r");
    c.pass(1000);
    let token = request(&mut c, "s");
    assert_eq!(
        [c.run(&format!("QSTART q 2000 {lost} {token} {token}")), c.job("q", "a", "tries")],
        ["[0, 1, 1]", "1"]
    );
    c.pass(1999);
    assert_eq!([ids(&mut c, "REQUEST s"), c.job("q", "a", "state")], ["", "taken"]);
    c.pass(1);
    assert_eq!([ids(&mut c, ""), c.job("q", "a", "state"), c.run("QSTART missing 1")], ["", "dead", "[]"]);
}

#[test]
pub(crate) fn a_repeated_request_gets_the_same_claims() {
    let mut c = cluster(&["QADD q x", "QADD q y PRIORITY 5", "QADD q z"]);
    let first = claim(&mut c, "COUNT 2 REQUEST r");
    c.pass(999);
    assert_eq!(claim(&mut c, "REQUEST r"), first);
    c.pass(999);
    c.run(&format!("RELEASE q {} SILENT", first[1].1));
    assert_eq!(
        ids(&mut c, "REQUEST s"),
        "1 3",
        "a returned job keeps its place, and the other claim was extended"
    );
}

#[test]
fn a_request_claims_a_bounded_number_of_bytes() {
    let mut c = cluster(&[&*format!("QADD q {}", "x".repeat(600_000)); 3]);
    assert_eq!([ids(&mut c, "REQUEST r"), ids(&mut c, "REQUEST s")], ["1 2", "3"]);
}

#[test]
fn a_claim_says_whether_it_must_be_started_first() {
    let mut c = cluster(&["QADD q x TASK send TRIES 3"]);
    assert!(c.run("QPOP q 10 REQUEST r").ends_with("quorate:job:1, send, 3, 0]]"));
    c.pass(10);
    assert!(c.run("QPOP q 10 REQUEST s").ends_with("3, 1]]"), "it may have crashed its worker");
    c.run("QADD q x TRIES 1");
    assert!(c.run("QPOP q 10 REQUEST t").ends_with("1, 1]]"));
}

#[test]
fn a_job_has_its_own_backoff_and_the_trace_of_its_last_failure() {
    let mut c = cluster(&["QSET q TRIES 1", "QADD q x ID a", "QADD q x ID a REPLACE TRIES 2 BACKOFF 50"]);
    finish(&mut c, "a", &format!("RELEASE q TOKEN TRACE {}", "x".repeat(20_000)));
    assert_eq!(c.job("q", "a", "trace").len(), 16 << 10);
    c.pass(49);
    assert_eq!(ids(&mut c, ""), "");
    c.pass(1);
    finish(&mut c, "a", "RELEASE q TOKEN TRACE second");
    assert_eq!(["state", "trace"].map(|field| c.job("q", "a", field)), ["dead", "second"]);
}

#[test]
pub(crate) fn an_id_names_one_job() {
    let mut c = cluster(&["QADD q x DELAY 9000", "QADD q x ID 3 DELAY 9000"]);
    assert_eq!([c.run("QADD q x DELAY 9000"), c.job("q", "01", "state")], ["4", "gone"]);
    for line in ["QADD q x ID 1", "QSAGA q 4 STEP x", "QADD other x ID quorate:job:9"] {
        assert!(c.run(line).contains("give it a prefix"), "{line}");
    }
    let first = c.run("QADD q x ID a WITHUID");
    assert_eq!(c.run("QADD q x WITHUID ID a"), first);
    finish(&mut c, "a", "RELEASE q TOKEN FATAL");
    assert_ne!(c.run("QADD q x ID a WITHUID"), first);
    finish(&mut c, "a", "QACK q TOKEN");
    assert_eq!([c.job("q", "a", "state"), c.job("q", &first, "state")], ["gone", "dead"]);
    c.run("QADD q x ID b AFTER a");
    assert_eq!(
        [c.run("QJOB RETRY q a"), c.job("q", "a", "uid"), c.job("q", "b", "state")],
        ["1", &first, "waiting"]
    );
}

#[test]
fn a_dead_follow_up_is_managed_by_its_id() {
    let mut c = super::cluster(8, 1);
    c.run("QADD q x");
    let token = c.take("q").unwrap();
    c.exec(&["QADD q x ID 1 TRIES 1", &format!("QCOMPLETE q {token} first")]);
    for verb in ["RETRY", "CANCEL"] {
        let token = c.take("q").unwrap();
        c.run(&format!("RELEASE q {token} FAIL"));
        assert_eq!(c.run(&format!("QJOB {verb} q 1")), "1");
    }
    assert_eq!([c.job("q", "1", "result"), c.run("QJOB RETRY q *")], ["first", "0"]);
}

#[test]
fn a_follow_up_may_have_the_generated_id_of_its_job() {
    for shards in [1, 3] {
        for order in ["ADD;END", "ATOMIC;END;ADD"] {
            let mut c = super::cluster(8, shards);
            c.run("QADD {b}q x");
            for (end, next) in [("QCOMPLETE @ first", 2), ("QACK @", 3), ("QCOMPLETE @ third", 4)] {
                let end = end.replace('@', &format!("{{b}}q {}", c.take("{b}q").unwrap()));
                let lines = order.replace("ADD", "QADD {b}q x ID 1;INCR {c}n").replace("END", &end);
                let reply = c.exec(&Vec::from_iter(lines.split(';')));
                assert_eq!(c.job("{b}q", "1", "uid"), format!("quorate:job:{next}"), "{lines}: {reply}");
                c.pass(10);
            }
            assert_eq!([c.job("{b}q", "1", "state"), c.run("QJOB CANCEL {b}q 1")], ["waiting", "1"]);
            assert_eq!(["1", "quorate:job:3"].map(|id| c.job("{b}q", id, "result")), ["first", "third"]);
        }
    }
}

#[test]
fn only_a_job_that_a_worker_may_continue_shares_its_generated_id() {
    let mut c = cluster(&["QADD q x"]);
    finish(&mut c, "1", "QCOMPLETE q TOKEN 0");
    c.pass(1);
    assert!(c.run("QADD q x ID 1").contains("give it a prefix"));
    c.run("QADD q x");
    c.take("q");
    assert_eq!(
        [c.run("QADD q x ID 2"), c.job("q", "2", "state"), c.run("QJOB ABORT q 2")],
        ["quorate:job:3", "taken", "2"]
    );
}

#[test]
pub(crate) fn a_result_lasts_while_a_dependent_may_run() {
    for limit in ["KEEP 1", "RETAIN 1000", "RETAIN 0"] {
        let mut c =
            cluster(&[&format!("QSET q {limit}"), "QADD q x ID a", "QADD q x ID b AFTER a DELAY 5000"]);
        finish(&mut c, "a", "QCOMPLETE q TOKEN 42");
        c.run("QADD q x ID other");
        finish(&mut c, "other", "QCOMPLETE q TOKEN 0");
        c.pass(5000);
        c.run("QADD q x ID late AFTER a DELAY 5000");
        assert_eq!(
            c.run(r#"EVAL "return redis.call('RESTORE', 'q', 0, redis.call('DUMP', 'q'), 'REPLACE')" 0"#),
            "+OK"
        );
        finish(&mut c, "b", "RELEASE q TOKEN FATAL");
        c.run("QJOB CANCEL q late");
        assert_eq!([c.job("q", "a", "result"), c.run("QJOB RETRY q *")], ["42", "1"], "{limit}");
        finish(&mut c, "b", "QCOMPLETE q TOKEN 1");
        assert_eq!(c.job("q", "a", "result"), "gone", "{limit}");
    }
}

#[test]
fn a_paused_queue_does_not_repeat_a_claim() {
    for (level, while_paused) in [(8, "a"), (9, "")] {
        let mut c = Cluster::at_level(level, 1);
        c.run("QADD q x ID a");
        let first = claim(&mut c, "REQUEST r");
        c.run("QJOB PAUSE q *");
        assert_eq!(ids(&mut c, "REQUEST r"), while_paused);
        c.run("QJOB RESUME q *");
        assert_eq!(claim(&mut c, "REQUEST r"), first);
    }
}

/// Passes the queue through its `DUMP` payload.
const COPY: &str = r#"EVAL "return redis.call('RESTORE', 'q', 0, redis.call('DUMP', 'q'), 'REPLACE')" 0"#;

#[test]
pub(crate) fn a_lost_dependency_fails_its_dependents() {
    for (setting, end, state) in [
        ("KEEP 5", "QACK q TOKEN", "waiting"),
        ("KEEP 5", "QCOMPLETE q TOKEN 42", "waiting"),
        ("KEEP 0", "QCOMPLETE q TOKEN 42", "dead"),
        ("RETAIN 0", "QCOMPLETE q TOKEN 42", "dead"),
        ("RETAIN 0", "QCOMPLETE q TOKEN null", "waiting"),
        ("KEEP 0", "QCOMPLETE q TOKEN null", "waiting"),
        ("RETAIN 1", "QCOMPLETE q TOKEN 42", "dead"),
        ("KEEP 0", "RELEASE q TOKEN FATAL", "dead"),
        ("KEEP 5", "QJOB CANCEL q a", "dead"),
    ] {
        for level in [8, 9] {
            let mut c = Cluster::at_level(level, 1);
            c.run(&format!("QSET q {setting}"));
            assert_eq!(c.run("QADD q x ID a WITHUID"), "quorate:job:1");
            if end.contains("TOKEN") {
                finish(&mut c, "a", end)
            } else {
                assert_eq!(c.run(end), "1")
            }
            c.pass(2000);
            c.run("QSET q KEEP 5");
            assert_eq!(c.run(COPY), "+OK");

            c.run("QADD q x ID by-uid AFTER quorate:job:1");
            c.run("QADD q x ID by-id AFTER a");
            assert_eq!(c.run(COPY), "+OK");
            c.settle();
            let expected = if level == 9 { state } else { "waiting" };
            let states = ["by-uid", "by-id"].map(|id| c.job("q", id, "state"));
            assert_eq!(states, [expected, "waiting"], "{setting}, {end}, version {level}");
            if expected == "dead" {
                assert_eq!(
                    c.job("q", "by-uid", "reason"),
                    "a dependency is no longer in the queue: quorate:job:1"
                );
                assert_eq!([c.run("QJOB RETRY q *"), c.run("QJOB RETRY q by-uid")], ["0", "1"]);
                assert_eq!(c.job("q", "by-uid", "state"), "waiting");
            }
        }
    }
}

#[test]
fn a_loss_fails_only_the_dependents_of_that_job() {
    let mut c = Cluster::at_level(9, 1);
    let state_after = |c: &mut Cluster, id: &str| {
        let dependent = c.run(&format!("QADD q x ID after-{id} AFTER {id} WITHUID"));
        c.settle();
        c.job("q", &dependent, "state")
    };
    c.run("QADD q x ID done");
    finish(&mut c, "done", "QACK q TOKEN");
    for line in ["QADD q x ID named", "QADD q x", "QJOB CANCEL q named"] {
        c.run(line);
    }

    assert_eq!([c.run("QJOB CANCEL q 3"), c.run(COPY)], ["1", "+OK"]);
    let states = ["quorate:job:1", "1", "quorate:job:2", "2", "3", "99"].map(|id| state_after(&mut c, id));
    assert_eq!(states, ["waiting", "waiting", "dead", "waiting", "dead", "waiting"]);
}

#[test]
fn after_refuses_a_foreign_uid_and_keeps_its_order() {
    for (level, inputs) in [(8, "quorate:job:1, quorate:job:2"), (9, "quorate:job:2, quorate:job:1")] {
        let mut c = Cluster::at_level(level, 1);
        for line in ["QADD q x ID a", "QADD q x ID b", "QADD q x ID c AFTER b AFTER a AFTER b"] {
            c.run(line);
        }
        assert!(c.read("QINFO q ID c").contains(&format!("inputs, [{inputs}]")));
        for line in ["QADD q x AFTER quorate:job:99", "QADD other x AFTER quorate:job:1"] {
            assert_eq!(c.run(line).starts_with("-ERR AFTER names a UID"), level == 9, "{line}");
        }
    }
}

#[test]
pub(crate) fn a_bulk_retry_skips_jobs_whose_dependency_cannot_complete() {
    for (dependency, remedy, retried) in [
        ("QSAGA q a STEP x", "PING", "0"),
        ("QADD q x ID a", "QJOB CANCEL q a", "0"),
        ("QADD q x ID a", "QJOB RETRY q a", "2"),
        ("QADD q x ID a", "PING", "3"),
    ] {
        let mut c = cluster(&[dependency, "QADD q x ID b AFTER a", "QADD q x ID c AFTER b"]);
        let token = c.take("q").unwrap();
        c.run(&format!("RELEASE q {token} FATAL"));
        c.settle();
        c.run(remedy);
        if let Some(token) = c.take("q") {
            c.run(&format!("QACK q {token}"));
        }
        assert_eq!(c.run("QJOB RETRY q *"), retried, "{dependency}, {remedy}");
    }
}

#[test]
pub(crate) fn a_failing_run_does_not_delay_its_schedule() {
    let mut c = cluster(&["QADD q x ID tick EVERY 1000 BACKOFF 60000"]);
    for how in ["FAIL", "DELAY 5000", "FATAL", "FATAL REASON broken", "FAIL"] {
        c.pass(1000);
        finish(&mut c, "tick", &format!("RELEASE q TOKEN {how}"));
    }
    assert_eq!(["state", "reason"].map(|field| c.job("q", "3", field)), ["dead", "run of tick: broken"]);
    assert_eq!([c.run("QJOB RETRY q *"), ids(&mut c, "")], ["1", "3"]);
}

#[test]
fn an_urgent_job_overtakes_a_bulk_and_a_delay_applies_in_a_zone() {
    let mut c = cluster(&["QADD q x ID daily CRON @daily TZ Europe/Berlin DELAY 0"]);
    finish(&mut c, "daily", "QACK q TOKEN");
    c.pass(1);
    c.run_all("default", (0..2500).map(|_| "QADD q x".to_owned()));
    c.run("QADD q x ID urgent PRIORITY 60");
    assert_eq!(ids(&mut c, "COUNT 1"), "urgent");
}

#[test]
fn an_aborted_job_loses_its_claim_and_keeps_its_name_until_the_worker_reports() {
    let mut c = cluster(&["QADD q x ID a"]);
    let token = c.take("q").unwrap();
    assert_eq!(
        ["QJOB CANCEL q a", "QJOB ABORT q *", &format!("QSTART q 1 {token}")].map(|line| c.run(line)),
        ["0", "1", "[0]"]
    );
    c.run("QADD q x ID a");
    assert_eq!(ids(&mut c, ""), "");
    assert!(c.run(&format!("RELEASE q {token}")).starts_with("-NOCLAIM"));
    assert_eq!(ids(&mut c, ""), "a");
}

#[test]
pub(crate) fn a_waiter_learns_of_every_outcome() {
    for end in [
        "QACK q TOKEN",
        "QCOMPLETE q TOKEN 1",
        "RELEASE q TOKEN FATAL",
        "QJOB ABORT q a",
        "DEL q",
        "RENAME q r",
        "FLUSHALL",
        "SWAPDB 0 1",
        "PEXPIRE q 1",
    ] {
        let mut c = cluster(&["QADD q x ID a", "QWAIT q 0 a"]);
        let token = c.take("q").unwrap();
        assert_eq!((c.run("QWAIT q 0 a missing"), c.served.len()), ("[missing]".to_owned(), 0));
        c.run(&end.replace("TOKEN", &token));
        c.pass(10);
        assert_eq!(c.served, ["[a]"], "{end}");
    }
}

#[test]
pub(crate) fn a_transaction_and_its_acknowledgement_happen_together() {
    for (shards, tag) in [(1, "{b}"), (3, "{b}"), (3, "{c}")] {
        let mut c = super::cluster(8, shards);
        for line in ["QADD {b}q x ID a", "QSET @full MAXLEN 1", "SET @text x", "SET @n 5"] {
            c.run(&line.replace('@', tag));
        }
        let ack = format!("QACK {{b}}q {}", c.take("{b}q").unwrap());
        let mut exec = |rest: &str| {
            let rest = format!("{ack};INCR @n;QADD @full x;{rest}").replace('@', tag);
            let reply = c.exec(&Vec::from_iter(rest.split(';')));
            (
                reply,
                [
                    c.job("{b}q", "a", "state"),
                    c.read(&format!("GET {tag}n")),
                    c.job(&format!("{tag}full"), "1", "state"),
                ],
            )
        };
        for (rest, error) in [
            ("QADD @full y", "OVERLOADED"),
            ("QADD @full y ID 1", "ERR this ID"),
            ("LPUSH @text y;ATOMIC", "WRONGTYPE"),
            ("ATOMIC;FCALL run 0 INCR,@n QADD,@full,y", "OVERLOADED"),
            ("ATOMIC;FLUSHALL;RENAME @n @m", "ERR no such"),
        ] {
            let (reply, state) = exec(rest);
            assert!(
                reply.starts_with(&format!("-EXECABORT Transaction discarded because of: {error}")),
                "{rest}: {reply}"
            );
            assert_eq!(state, ["taken", "5", "gone"], "{rest}");
        }
        assert_eq!(exec("ATOMIC;FCALL run 0 INCR,@n").1, ["gone", "7", "waiting"]);
    }
}

#[test]
fn version_7_is_unchanged() {
    let mut c = Cluster::at_level(7, 1);
    for line in [
        "QADD q x TRIES 1",
        "QADD q x WITHUID",
        "QADD q x ID a CRON @daily",
        "QPOP q 1 REQUEST r",
        "QJOB ABORT q *",
        "QSTART q 1",
        "QWAIT q 1 a",
    ] {
        assert!(c.run(line).starts_with("-ERR"), "{line}");
    }
    assert_eq!(
        [c.run("QADD q x"), c.run("QADD q x ID 1"), c.job("q", "quorate:job:1", "state")],
        ["1", "1", "gone"]
    );
    c.level = 8;
    c.run("PING");
    assert_eq!(c.job("q", "quorate:job:1", "state"), "waiting");
    assert_eq!(c.run("QADD q y ID 1 REPLACE"), "quorate:job:2");
}
