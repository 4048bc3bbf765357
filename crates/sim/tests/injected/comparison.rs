//! The background comparison of contents (R205). With the injected bug, a write to `diverges-on-N` gives the
//! node with ID N another value.

use quorate_inject::{Bug, inject};
use quorate_replica::Diverged;
use quorate_sim::Settings;
use quorate_sim::checkers::Promise;

use super::cross_shard::{ask, text};
use super::lab::{Lab, MS, SECOND};
use super::repair::{QUARANTINE, disk, write_keys};

const GOOD: &str = "value";
const BAD: &str = "value and more";

fn lab(nodes: usize, settings: Settings) -> Lab {
    super::log_if_asked();
    let mut lab = Lab::new(1, nodes, settings.with("scrub-compare-interval", "1"));
    lab.run_for(2 * SECOND);
    write_keys(&mut lab, 1);
    lab
}

fn call(lab: &mut Lab, n: usize, command: &str) -> String {
    let line = lab.connect(n);
    text(ask(lab, line, command))
}

fn diverge(lab: &mut Lab, nodes: &[usize]) {
    let _injected = inject(Some(Bug::SilentDivergence));
    for n in nodes {
        assert_eq!(call(lab, 1, &format!("SET diverges-on-{n} {GOOD}")), "OK");
        assert_eq!(value_on(lab, *n, *n), BAD);
    }
}

/// What node `n` has for the key that has diverged on node `of`.
fn value_on(lab: &mut Lab, n: usize, of: usize) -> String {
    call(lab, n, &format!("GET diverges-on-{of}"))
}

/// Restarts diverged nodes for a while, as the server does. Returns their numbers in ascending order.
fn supervise(lab: &mut Lab, seconds: u32) -> Vec<usize> {
    let mut restarted = Vec::new();
    for _ in 0..seconds * 20 {
        lab.run_for(50 * MS);
        for n in lab.c.numbers() {
            let Some(exit) = lab.c.exit(n) else { continue };
            let error = exit.expect_err("no node is shut down");
            assert!(error.get_ref().is_some_and(|cause| cause.is::<Diverged>()), "{error}");
            let running = lab.c.numbers().filter(|other| *other != n && lab.c.view(*other).is_some());
            assert!(running.count() * 2 > lab.c.voters(), "a repair has cost the quorum");
            lab.c.restart(n);
            restarted.push(n);
        }
    }
    restarted.sort_unstable();
    restarted
}

/// The nodes have the majority's values and a copy of their own, and no write is lost.
fn assert_repaired(mut lab: Lab, nodes: &[usize]) {
    for n in nodes {
        nodes.iter().for_each(|of| assert_eq!(value_on(&mut lab, *n, *of), GOOD));
        let disk = disk(&mut lab, *n);
        let name =
            disk.list(QUARANTINE).into_iter().find(|name| name.ends_with(".diverged")).expect("a copy");
        let copy = disk.read(format!("{QUARANTINE}/{name}")).expect("it is listed");
        assert!(copy.windows(BAD.len()).any(|bytes| bytes == BAD.as_bytes()));
        assert!(lab.c.comparisons(*n).diverged.is_empty());
    }
    let violations = lab.check_history(nodes);
    assert!(violations.iter().all(|found| found.promise == Promise::EqualDigests), "{violations:?}");
}

#[test]
fn a_diverged_leader_or_follower_is_repaired() {
    for role in [0, 2] {
        let mut lab = lab(3, Settings::default());
        let n = lab.roles()[role];
        diverge(&mut lab, &[n]);
        assert_eq!(supervise(&mut lab, 6), [n]);
        assert_repaired(lab, &[n]);
    }
}

#[test]
fn a_repair_does_not_copy_from_another_diverged_node() {
    let mut lab = lab(5, Settings::default().with("replication-factor", "5"));
    diverge(&mut lab, &[1, 2]);
    assert_eq!(supervise(&mut lab, 10), [1, 2]);
    assert_repaired(lab, &[1, 2]);
}

#[test]
fn nodes_that_diverge_in_different_logs_restart_in_turn() {
    let mut lab = lab(3, Settings::default().with("shards", "4").with("shard-logs", "separate"));
    diverge(&mut lab, &[1, 2, 3]);
    assert_eq!(supervise(&mut lab, 20), [1, 2, 3]);
    assert_repaired(lab, &[1, 2, 3]);
}

#[test]
fn without_a_majority_a_divergence_is_only_reported() {
    let with_witness = Settings { witnesses: 1, ..Settings::default() };
    for (nodes, settings, diverged) in
        [(2, Settings::default(), &[2][..]), (3, with_witness, &[2]), (3, Settings::default(), &[2, 3])]
    {
        let mut lab = lab(nodes, settings);
        diverge(&mut lab, diverged);
        assert_eq!(supervise(&mut lab, 4), [0; 0]);
        assert!(lab.c.data_nodes().all(|n| lab.c.comparisons(n).diverged.contains(&0)));
        call(&mut lab, 1, "DEL diverges-on-2 diverges-on-3");
        assert_eq!(supervise(&mut lab, 3), [0; 0]);
        assert!(lab.c.data_nodes().all(|n| lab.c.comparisons(n).diverged.is_empty()));
    }
}

#[test]
fn a_repair_needs_upgraded_binaries_but_no_new_cluster_version() {
    let mut lab = lab(3, Settings { newest: Some(7), ..Settings::default() });
    let upgrade = |lab: &mut Lab, n: usize| {
        lab.c.set_newest(n, 8);
        lab.c.restart(n);
        lab.run_for(2 * SECOND);
    };
    [1, 2].into_iter().for_each(|n| upgrade(&mut lab, n));
    diverge(&mut lab, &[2]);
    assert_eq!(supervise(&mut lab, 5), [0; 0]);
    upgrade(&mut lab, 3);
    assert_eq!((supervise(&mut lab, 8), lab.c.level()), (vec![2], 7));
    assert_repaired(lab, &[2]);
}

#[test]
fn a_recurring_divergence_does_not_keep_a_node_restarting() {
    let mut lab = lab(3, Settings::default());
    for restarted in [&[3][..], &[]] {
        diverge(&mut lab, &[3]);
        assert_eq!(supervise(&mut lab, 6), restarted);
    }
    assert!(lab.c.comparisons(3).diverged.contains(&0));
}

/// Each node reaches a key at another time, and one of them is hurried by a client.
#[test]
fn a_scan_is_paced_and_ignores_later_writes() {
    let settings = Settings::default().with("enable-debug-command", "yes").with("scrub-rate", "1mb");
    let mut lab = lab(3, settings);
    call(&mut lab, 2, "CONFIG SET scrub-rate 2mb");
    assert_eq!(call(&mut lab, 1, "DEBUG POPULATE 200 key 20000"), "OK");
    lab.run_for(500 * MS);
    let (before, began) = (lab.c.comparisons(1).completed, lab.c.now());
    for n in 0..200 {
        if lab.c.comparisons(1).completed > before {
            break;
        }
        call(
            &mut lab,
            1,
            &if n % 2 == 0 { format!("APPEND key:{n} x") } else { format!("RENAME key:{n} new:{n}") },
        );
        if n == 25 {
            let line = lab.connect(3);
            assert!(ask(&mut lab, line, "QUORATE DIGEST FULL").is_some());
        }
        lab.run_for(100 * MS);
    }
    assert!(lab.c.now() - began > 3 * SECOND, "4 MB take 4 seconds");
    assert_eq!(supervise(&mut lab, 3), [0; 0]);
    assert_eq!(lab.c.comparisons(1).completed, before + 1, "a long scan is followed by a long pause");
    assert_eq!(lab.check_history(&[1, 2, 3]), []);
}
