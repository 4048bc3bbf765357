//! Results, progress, rate limits, dependencies, time zones, and cancelling a schedule while it runs.

use super::cluster::Cluster;
use crate::replica::Replica;

pub(super) fn cluster(lines: &[&str]) -> Cluster {
    let mut c = Cluster::new(1);
    lines.iter().for_each(|line| assert!(!c.run(line).starts_with('-'), "{line}"));
    c
}

/// Claims all jobs that `QPOP q 1000 options` returns. Returns pairs of an ID and a token.
pub(super) fn claim(c: &mut Cluster, options: &str) -> Vec<(String, String)> {
    let reply = c.run(&format!("QPOP q 1000 COUNT 1000 {options}"));
    let job = |text: &str| {
        let mut fields = text.split(", ").map(str::to_owned);
        let token = fields.next()?;
        Some((fields.next()?, token))
    };
    reply.split('[').filter_map(job).collect()
}

pub(super) fn ids(c: &mut Cluster, options: &str) -> String {
    claim(c, options).into_iter().map(|(id, _)| id).collect::<Vec<_>>().join(" ")
}

/// Claims the only available job, which must have this ID, and ends it with a command such as `QACK q TOKEN`.
pub(super) fn finish(c: &mut Cluster, id: &str, line: &str) {
    let [(claimed, token)] = claim(c, "").try_into().expect("one job is available");
    assert_eq!((claimed.as_str(), c.run(&line.replace("TOKEN", &token)).as_str()), (id, "1"));
}

#[test]
pub(crate) fn a_result_is_kept_until_its_retention_ends() {
    let mut c = cluster(&["QSET q RETAIN 5000 KEEP 2 MAXLEN 1"]);
    for id in ["a", "b", "c"] {
        c.run(&format!("QADD q x ID {id}"));
        finish(&mut c, id, &format!("QCOMPLETE q TOKEN result-{id}"));
        c.pass(1000);
    }
    let results = |c: &Cluster| ["a", "b", "c"].map(|id| c.job("q", id, "result"));
    assert_eq!(results(&c), ["gone", "result-b", "result-c"]);
    assert_eq!(c.job("q", "c", "state"), "done");
    assert!(
        c.read("QINFO q").starts_with("[waiting, 0, delayed, 0,") && c.read("QINFO q").contains("results, 2")
    );
    c.pass(2999);
    assert_eq!(results(&c), ["gone", "result-b", "result-c"]);
    c.pass(1);
    assert_eq!(results(&c), ["gone", "gone", "result-c"]);
    c.run("QSET q RETAIN 0");
    c.pass(1);
    c.run("QADD q x ID a");
    finish(&mut c, "a", "QCOMPLETE q TOKEN dropped");
    assert_eq!(results(&c), ["gone"; 3]);
}

#[test]
fn progress_survives_a_retry_and_a_schedule_keeps_its_last_result() {
    let mut c = cluster(&["QADD q x ID tick EVERY 1000"]);
    c.pass(1000);
    let token = c.take("q").unwrap();
    assert_eq!(c.run(&format!("QPROGRESS q {token} half")), "1");
    assert!(c.run(&format!("QPROGRESS q {token} {}", "x".repeat(4097))).contains("at most 4 KiB"));
    assert!(c.run(&format!("QCOMPLETE q {token} {}", "x".repeat((1 << 20) + 1))).contains("at most 1 MiB"));
    c.run(&format!("RELEASE q {token} DELAY 0"));
    assert!(c.run(&format!("QPROGRESS q {token} late")).starts_with("-NOCLAIM"));
    assert_eq!([c.job("q", "tick", "progress"), c.job("q", "tick", "result")], ["half", "nil"]);
    finish(&mut c, "tick", "QCOMPLETE q TOKEN 7");
    assert_eq!(["state", "progress", "result"].map(|field| c.job("q", "tick", field)), ["delayed", "", "7"]);
}

#[test]
fn a_batch_completes_the_jobs_whose_tokens_are_valid() {
    let mut c = cluster(&["QADD q x ID a", "QADD q x ID b", "QADD q x ID c", "QADD q x ID late WITHIN 10"]);
    let [a, b, third, late] = <[_; 4]>::try_from(claim(&mut c, "")).unwrap().map(|(_, token)| token);
    for (line, error) in [
        (format!("QMACK q {a} x"), "not an integer"),
        (format!("QMACK q {a}{}", " 1".repeat(1000)), "at most 1000"),
        (format!("QMCOMPLETE q {a} 1 {b}"), "syntax"),
        (format!("QMCOMPLETE q {a} 1 {b} {}", "x".repeat((1 << 20) + 1)), "at most 1 MiB"),
    ] {
        assert!(c.run(&line).contains(error), "{error}");
    }
    assert_eq!(c.run(&format!("QMCOMPLETE q {a} 1 5 2 {b} 3 {a} 4")), "[1, 0, 1, 0]");
    assert_eq!(["a", "b"].map(|id| c.job("q", id, "result")), ["1", "3"]);
    c.pass(10);
    c.run("QADD q next ID late");
    assert_eq!(ids(&mut c, ""), "");
    assert_eq!([c.run(&format!("QMACK q {late} {third}")), c.run("QMACK missing 1")], ["[0, 1]", "[0]"]);
    assert_eq!([c.job("q", "c", "state"), ids(&mut c, "")], ["gone", "late"]);
}

#[test]
fn a_stale_token_aborts_the_transaction_of_a_result() {
    let mut r = Replica::new(1);
    r.run(0, "QADD q x");
    for line in ["QCOMPLETE q 5 result", "QPROGRESS q 5 half"] {
        assert!(r.exec(&[], &["INCR n", line]).contains("NOCLAIM"), "{line}");
    }
    assert_eq!(r.run(0, "GET n"), "nil");
}

#[test]
fn results_and_dependencies_work_in_scripts_across_shards_and_under_once() {
    let mut c = super::cluster(7, 3);
    assert_eq!(
        c.run_as("app", "FCALL run 0 QADD,{b}app,x,ID,a QADD,{b}app,y,ID,b,AFTER,a INCR,{c}app"),
        "nil"
    );
    let token = c.take("{b}app").unwrap();
    assert_eq!(c.run_as("app", &format!("FCALL run 0 INCR,{{c}}app QCOMPLETE,{{b}}app,{token},7")), "nil");
    assert_eq!([c.job("{b}app", "a", "result"), c.job("{b}app", "b", "state")], ["7", "waiting"]);
    assert!(c.run_as("app", "QCOMPLETE other 1 x").contains("permissions"));

    let mut c = cluster(&["QADD q x"]);
    let (session, token) = (c.run("ONCE"), c.take("q").unwrap());
    let line = format!("ONCE {session} 1 QCOMPLETE q {token} 7");
    assert_eq!([c.run(&line), c.run(&line)], ["1", "1"]);
}

#[test]
pub(crate) fn a_rate_limit_delays_claims_until_the_next_window() {
    let mut c = cluster(&["QSET q RATE 2 1000"]);
    (0..6).for_each(|_| drop(c.run("QADD q x")));
    for (_, token) in <[_; 2]>::try_from(claim(&mut c, "")).unwrap() {
        c.run(&format!("QACK q {token}"));
    }
    c.run("QSET q RATE 2 1000");
    c.time_ms += 400;
    c.run("QPOP q 60000 BLOCK 0");
    assert!(c.read("QINFO q").ends_with("throttled-ms, 600]"));
    c.pass(599);
    assert!(c.served.is_empty());
    c.pass(1);
    assert_eq!((c.served.len(), ids(&mut c, "")), (1, "4".to_owned()));
    c.run("QSET q RATE 0 0");
    assert_eq!(ids(&mut c, ""), "5 6");
}

#[test]
pub(crate) fn each_group_has_its_own_rate() {
    let mut c = cluster(&["QSET q GROUPRATE 2 500"]);
    for id in ["a1", "a2", "a3", "a4", "a5", "b1", "b2", "b3"] {
        c.run(&format!("QADD q x ID {id} GROUP {}", &id[..1]));
    }
    (0..3).for_each(|_| drop(c.run("QADD q x")));
    assert_eq!(ids(&mut c, "GROUP b"), "b1 b2");
    assert_eq!(ids(&mut c, ""), "a1 a2 9 10 11");
    c.run("QPOP q 60000 GROUP b BLOCK 0");
    c.pass(499);
    assert_eq!((c.served.len(), ids(&mut c, "")), (0, String::new()));
    c.pass(1);
    assert!(c.served[0].contains("b3"));
    assert_eq!(ids(&mut c, ""), "a3 a4");
}

#[test]
fn the_counts_of_groups_are_bounded() {
    let mut c = cluster(&["QSET q GROUPRATE 5 500"]);
    for name in ["a", "b", "c"] {
        c.run(&format!("QADD q x GROUP {}", name.repeat(600_000)));
    }
    assert_eq!([ids(&mut c, ""), ids(&mut c, "")], ["1 2", ""]);
    c.pass(500);
    assert_eq!(ids(&mut c, ""), "3");
}

#[test]
pub(crate) fn a_job_runs_when_all_its_dependencies_have_completed() {
    let mut c = cluster(&[
        "QADD q x ID a",
        "QADD q x DELAY 100",
        "QSAGA q saga STEP 'INCR n' CALL STEP 'INCR n' CALL",
        "QADD q x ID sum WITHIN 50 AFTER a AFTER 2 AFTER saga AFTER a AFTER unknown",
        "QADD q 'INCR last' CALL AFTER sum",
    ]);
    c.settle();
    finish(&mut c, "a", "QACK q TOKEN");
    assert_eq!((ids(&mut c, ""), c.job("q", "sum", "state")), (String::new(), "delayed".to_owned()));
    assert!(c.read("QINFO q").contains("dependent, 2") && c.job("q", "sum", "dependencies") == "1");
    // WITHIN counts from the completion of the last dependency.
    c.pass(100);
    finish(&mut c, "2", "QCOMPLETE q TOKEN 7");
    c.pass(49);
    assert_eq!(c.read("GET last"), "nil");
    finish(&mut c, "sum", "QACK q TOKEN");
    c.settle();
    assert_eq!(c.read("GET last"), "1");
    c.run("QADD q x ID late AFTER 2");
    assert_eq!(ids(&mut c, ""), "late");
}

#[test]
pub(crate) fn a_failed_dependency_fails_its_dependents_until_it_is_retried() {
    let mut c = cluster(&["QADD q x ID a", "QADD q x ID b AFTER a", "QADD q x ID c AFTER b"]);
    finish(&mut c, "a", "RELEASE q TOKEN FATAL");
    c.run("QADD q x ID d AFTER a");
    c.settle();
    assert_eq!(["b", "c", "d"].map(|id| c.job("q", id, "state")), ["dead"; 3]);
    assert_eq!(c.job("q", "c", "reason"), "a dependency did not complete: b");
    assert_eq!(c.run("QJOB RETRY q c b a"), "3");
    c.settle();
    for id in ["a", "b", "c"] {
        finish(&mut c, id, "QACK q TOKEN");
    }
    c.run_all("default", ["QADD q x ID e", "QADD q x ID f AFTER e", "QJOB CANCEL q e"].map(String::from));
    c.settle();
    assert_eq!((c.job("q", "f", "state"), c.run("QJOB RETRY q f")), ("dead".to_owned(), "1".to_owned()));
    assert_eq!(ids(&mut c, ""), "f");
}

#[test]
fn a_dependent_does_not_block_a_dependency_with_its_name() {
    let mut c = cluster(&["QADD q first ID n"]);
    let token = c.take("q").unwrap();
    c.run("QADD q second ID n AFTER n");
    c.run(&format!("RELEASE q {token} FATAL"));
    c.settle();
    assert_eq!([c.run("QJOB RETRY q n"), c.run("QJOB RETRY q *")], ["1", "1"]);
    finish(&mut c, "n", "QACK q TOKEN");
    assert_eq!(c.job("q", "n", "job"), "second");
    finish(&mut c, "n", "QACK q TOKEN");
}

#[test]
fn dependencies_are_bounded_and_a_long_chain_fails_in_batches() {
    let mut c = cluster(&["QADD q x"]);
    assert!(c.run(&format!("QADD q x{}", " AFTER 1".repeat(1001))).contains("at most 1000 jobs"));
    assert!(
        c.run_all("default", (0..1001).map(|_| "QADD q x AFTER 1".to_owned())).starts_with("-OVERLOADED")
    );
    c.run_all("default", (1001..1500).map(|n| format!("QADD q x AFTER {n}")));
    c.run("QJOB CANCEL q 1");
    c.pass(1);
    assert!(c.read("QINFO q").contains("dead, 1000,"));
    c.pass(1);
    assert!(c.read("QINFO q").contains("dead, 1499,"));
}

/// The next runs of a cron expression in Berlin, in minutes after `from_s`.
fn runs(cron: &str, from_s: u64) -> [u64; 3] {
    let mut c = Cluster::new(1);
    c.time_ms = from_s * 1000;
    assert_eq!(c.run(&format!("QADD q 'INCR n' CALL ID job TZ Europe/Berlin CRON '{cron}'")), "job");
    [(); 3].map(|()| {
        let due_ms: u64 = c.job("q", "job", "due-ms").parse().unwrap();
        c.pass(due_ms - c.time_ms);
        (due_ms / 1000 - from_s) / 60
    })
}

#[test]
pub(crate) fn a_daily_job_runs_once_when_the_clock_changes() {
    // Midnight UTC on 31 March and on 27 October 2024. An hour later the clock jumps from 2 to 3, and from 3
    // to 2.
    const SPRING: u64 = 1_711_843_200;
    const AUTUMN: u64 = 1_729_987_200;
    const DAY: u64 = 24 * 60;
    assert_eq!(runs("30 2 * * *", SPRING), [60, DAY + 30, 2 * DAY + 30]);
    assert_eq!(runs("30 2 * * *", AUTUMN), [30, DAY + 90, 2 * DAY + 90]);
    assert_eq!(runs("30 2 * * *", AUTUMN + 70 * 60)[0], DAY + 20);
    assert_eq!(runs("0 9 * * *", SPRING - 86_400), [8 * 60, DAY + 7 * 60, 2 * DAY + 7 * 60]);
    for day in [SPRING, AUTUMN] {
        assert_eq!(runs("30 * * * *", day), [30, 90, 150]);
    }
    assert_eq!(runs("0 1 29 2 *", SPRING)[0], 1430 * DAY);
}

#[test]
fn a_zone_is_a_name_or_a_rule_and_replace_changes_it() {
    let mut c = Cluster::new(1);
    let due = ["UTC", "asia/kolkata", "<+0530>-5:30", "CET-1CEST,M3.5.0,M10.5.0/3"].map(|zone| {
        c.run(&format!("QADD q x ID job REPLACE CRON '0 12 * * *' TZ {zone}"));
        c.job("q", "job", "due-ms").parse::<u64>().unwrap() / 60_000 % (24 * 60)
    });
    assert_eq!(due, [12 * 60, 6 * 60 + 30, 6 * 60 + 30, 11 * 60]);
}

#[test]
pub(crate) fn a_schedule_that_is_cancelled_while_it_runs_never_runs_again() {
    for (id, end) in
        [("tick", "QACK q TOKEN"), ("*", "RELEASE q TOKEN"), ("*", "RELEASE q TOKEN SILENT"), ("tick", "")]
    {
        let mut c = cluster(&["QADD q x ID tick EVERY 1000"]);
        c.pass(1000);
        let token = c.take("q").unwrap();
        let cancel = format!("QJOB CANCEL q {id}");
        assert_eq!([c.run(&cancel), c.run(&cancel)], ["1", "0"]);
        assert!(end.is_empty() || c.run(&end.replace("TOKEN", &token)) == "1");
        // Steps that are too short to count as an outage.
        (0..40).for_each(|_| {
            c.time_ms += 1000;
            assert_eq!(ids(&mut c, ""), "", "{end}");
        });
        assert_eq!(c.job("q", "tick", "state"), "gone", "{end}");
    }
}

#[test]
fn a_new_schedule_waits_for_the_run_of_a_cancelled_one() {
    let mut c = cluster(&["QADD q old ID tick EVERY 1000"]);
    c.pass(1000);
    let token = c.take("q").unwrap();
    assert_eq!([c.run("QJOB CANCEL q tick"), c.run("QADD q new ID tick EVERY 1000")], ["1", "tick"]);
    c.pass(1000);
    assert_eq!(ids(&mut c, ""), "");
    c.run(&format!("QACK q {token}"));
    assert_eq!((ids(&mut c, ""), c.job("q", "tick", "job")), ("tick".to_owned(), "new".to_owned()));
}

#[test]
fn invalid_options_change_nothing() {
    let mut c = Cluster::new(1);
    for (line, error) in [
        ("QADD q x ID a CRON '0 3 * * *' TZ Mars/Olympus", "TZ needs CRON"),
        ("QADD q x ID a CRON '0 3 * * *' TZ ''", "TZ needs CRON"),
        ("QADD q x ID a EVERY 5 TZ '* * * * UTC'", "TZ needs CRON"),
        ("QADD q x ID a EVERY 5 TZ UTC", "TZ needs CRON"),
        ("QADD q x TZ UTC", "TZ needs CRON"),
        ("QADD q x ID a CRON '0 3 * * * UTC'", "five fields"),
        ("QADD q x ID a EVERY 5 AFTER b", "cannot be combined"),
        ("QADD q x ID a REPLACE AFTER b", "cannot be combined"),
        ("QSET q RATE 5", "syntax"),
        ("QSET q RATE 5 0", "at least 1 millisecond"),
        ("QSET q GROUPRATE 4294967296 1", "is not between"),
        ("QSET q RETAIN -1", "is not between"),
    ] {
        assert!(c.run(line).contains(error), "{line}");
    }
    assert_eq!(c.read("EXISTS q"), "0");
}

#[test]
fn cluster_version_6_has_none_of_this() {
    let mut c = Cluster::at_level(6, 1);
    for line in
        ["QADD q x AFTER a", "QADD q x ID a CRON '0 3 * * *' TZ UTC", "QSET q RATE 1 1", "QSET q RETAIN 1"]
    {
        assert_eq!(c.run(line), "-ERR syntax error");
    }
    c.run("QADD q x ID tick EVERY 1000");
    c.pass(1000);
    let token = c.take("q").unwrap();
    assert!(c.run(&format!("QCOMPLETE q {token} 7")).contains("unknown command"));
    assert_eq!([c.run("QJOB CANCEL q tick"), c.run("QJOB CANCEL q *")], ["0", "0"]);
    assert!(c.read("QINFO q").ends_with("paused, 0]") && !c.read("QINFO q ID tick").contains("result"));
}
