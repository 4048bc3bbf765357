//! Scenarios for cluster version upgrades (R84, R234).

use quorate_inject::Bug;
use quorate_keyspace::level::{NEWEST, OLDEST};
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{Settings, SimCluster};

use super::cross_shard::{self, key_in, text};
use super::lab::{Lab, MS, SECOND};
use super::scale_out::violation;

/// The last cluster version in which [`PATH`] names a member with a backslash, instead of a line break.
const BEFORE_ESCAPES: u16 = 8;
const PATH: &[u8] = br#"$["a\nb"]"#;

/// Two of three nodes have the newer version when an operator wants what it brings; the third, which has the
/// older one, is down. It comes back as it was.
pub(crate) fn older_node_is_down(seed: u64) -> Vec<Violation> {
    let settings = Settings { newest: Some(OLDEST), ..Settings::default() };
    let mut lab = Lab::new(seed, 3, settings);
    let [_, other, old] = lab.roles()[..] else { unreachable!("three nodes") };
    for n in lab.c.numbers().filter(|n| *n != old).collect::<Vec<_>>() {
        lab.c.set_newest(n, NEWEST);
        lab.c.restart(n);
        lab.run_for(2 * SECOND);
    }
    lab.c.crash(old);
    let line = lab.connect(other);
    lab.write(line, "r");
    lab.call_unrecorded(line, &[b"QUORATE", b"UPGRADE", b"NOW"]);
    lab.run_for(500 * MS);
    lab.c.start(old);
    lab.run_for(SECOND);
    lab.check_history(&[1, 2, 3])
}

/// Three logs whose cluster version can be raised. Node `n` leads log `n - 1`.
fn upgraded_logs(seed: u64) -> Lab {
    let settings = Settings { newest: Some(BEFORE_ESCAPES), ..Settings::default() };
    let mut lab = cross_shard::lab(seed, settings.with("upgrade-after", "-1"));
    for n in 1..=3 {
        lab.c.set_newest(n, NEWEST);
        lab.c.restart(n);
        lab.run_for(2 * SECOND);
    }
    if lab.roles()[0] != 1 {
        lab.hand_over(1);
    }

    let leads = |c: &SimCluster, n: usize| c.shards(n).get(n - 1).is_some_and(|(view, _)| view.is_leader);
    let is_there = lab.run_until(|c| (1..=3).all(|n| leads(c, n)), 60 * SECOND);
    assert!(is_there, "leaders are not where they belong{}", lab.c.describe());
    lab
}

/// Sets [`PATH`] in a new document of each log, in one transaction. Returns each key with the document that
/// the transaction has read back.
fn write_documents(lab: &mut Lab, line: usize, logs: &[usize], name: &str) -> Vec<(String, String)> {
    let keys = Vec::from_iter(logs.iter().map(|log| key_in(*log, name)));
    lab.post(line, &[b"MULTI"]);
    for key in &keys {
        lab.post(line, &[b"JSON.SET", key.as_bytes(), b"$", b"{}"]);
        lab.post(line, &[b"JSON.SET", key.as_bytes(), PATH, b"7"]);
        lab.post(line, &[b"JSON.GET", key.as_bytes()]);
    }
    lab.post(line, &[b"EXEC"]);

    for _ in 0..=3 * keys.len() {
        let _queued = lab.hear(line);
    }
    let reply = lab.hear(line);
    let replies = reply.as_ref().and_then(|reply| reply.as_array());
    let replies = replies.unwrap_or_else(|| panic!("EXEC has replied {reply:?}"));
    let documents = replies.iter().skip(2).step_by(3).map(|document| text(Some(document.clone())));
    keys.into_iter().zip(documents).collect()
}

/// Every log must have the new cluster version, and store what its transaction has replied.
fn check_documents(mut lab: Lab, mut written: Vec<(String, String)>) -> Vec<Violation> {
    lab.no_delays();
    lab.run_for(2 * SECOND);
    assert_eq!(lab.c.level(), NEWEST);
    let line = lab.connect(1);
    written.extend(write_documents(&mut lab, line, &[0, 1, 2], "later"));

    let mut violations = lab.c.violations().to_vec();
    for (key, replied) in written {
        let stored = text(lab.call_unrecorded(line, &[b"JSON.GET", key.as_bytes()]));
        let what = format!("{key} is {stored}, but its transaction has read {replied}");
        violations.extend(violation(stored == replied, Promise::NoLostAck, what));
    }
    violations
}

/// A transaction arrives when log 0 has the new cluster version, and the others have yet to follow.
fn transaction_follows_the_raise(seed: u64) -> Vec<Violation> {
    let mut lab = upgraded_logs(seed);
    let operator = lab.connect(1);
    let writer = lab.connect(2);
    lab.post(operator, &[b"QUORATE", b"UPGRADE", b"NOW"]);
    assert!(lab.run_until(|c| c.level() == NEWEST, 5 * SECOND), "{}", lab.c.describe());

    let written = write_documents(&mut lab, writer, &[0, 1, 2], "doc");
    check_documents(lab, written)
}

/// The cluster version is raised while the writes of a committed transaction are on their way to log 2.
fn raise_overtakes_a_commit(seed: u64) -> Vec<Violation> {
    let mut lab = upgraded_logs(seed);
    let operator = lab.connect(1);
    let writer = lab.connect(2);
    lab.delay(2, 3, 300 * MS);
    lab.run_for(SECOND);

    let written = write_documents(&mut lab, writer, &[0, 2], "doc");
    let reply = text(lab.call_unrecorded(operator, &[b"QUORATE", b"UPGRADE", b"NOW"]));
    assert_eq!(reply, format!("level {NEWEST} is in force"));
    check_documents(lab, written)
}

/// See [`prove`](super::prove).
pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::UpgradeWithoutAllMembers, older_node_is_down, 2),
    (Bug::CommitAcrossVersions, transaction_follows_the_raise, 4),
    (Bug::RaiseIgnoresLocks, raise_overtakes_a_commit, 4),
];
