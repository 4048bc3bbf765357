//! Simulator tests of rolling upgrades: the cluster version changes only after all nodes run the newer
//! release.

use std::time::Duration;

use quorate_keyspace::level::{NEWEST, OLDEST};
use quorate_resp::Value;
use quorate_sim::{Settings, SimCluster};

const SECOND: Duration = Duration::from_secs(1);

fn ask(c: &mut SimCluster, n: usize, line: &str) -> Value {
    let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let mut client = c.connect(n);
    c.call(&mut client, &args, 20 * SECOND).unwrap_or_else(|error| panic!("{line}: {error}"))
}

#[track_caller]
fn assert_contains(reply: &Value, text: &str) {
    let said = reply.as_str().or(reply.as_error()).unwrap_or_default();
    assert!(said.contains(text), "{text:?} is not in {reply:?}");
}

/// Three nodes of the older version.
fn old(seed: u64, after: &str) -> SimCluster {
    let settings = Settings { newest: Some(OLDEST), ..Settings::default() }.with("upgrade-after", after);
    let mut c = SimCluster::with(seed, 3, settings);
    assert_eq!(c.level(), OLDEST);
    assert_contains(&ask(&mut c, 1, "SET kept 1"), "OK");
    c
}

fn restart_with_version(c: &mut SimCluster, n: usize, newest: u16) {
    c.set_newest(n, newest);
    c.restart(n);
    assert!(
        c.run_until(|c| c.leader().is_some() && c.view(n).is_some_and(|v| v.leader.is_some()), 10 * SECOND)
    );
    c.run_for(SECOND);
}

#[test]
fn an_operator_raises_the_cluster_version_once_all_support_it() {
    let mut c = old(1, "-1");
    restart_with_version(&mut c, 1, NEWEST);
    restart_with_version(&mut c, 2, NEWEST);
    for n in [1, 2] {
        let reply = ask(&mut c, n, "QUORATE UPGRADE NOW");
        assert_contains(&reply, "node 3");
        assert_contains(&reply, "newer version");
    }
    // A downgrade is still possible.
    restart_with_version(&mut c, 2, OLDEST);
    assert_contains(&ask(&mut c, 2, "GET kept"), "1");
    restart_with_version(&mut c, 2, NEWEST);
    restart_with_version(&mut c, 3, NEWEST);
    c.crash(2);
    let leads = c.numbers().find(|n| *n != 2).expect("two run");
    assert!(c.run_until(|c| c.leader().is_some_and(|n| n != 2), 10 * SECOND));
    assert_contains(&ask(&mut c, leads, "QUORATE UPGRADE NOW"), "node 2 must answer first");
    c.start(2);
    c.run_for(2 * SECOND);
    assert_contains(&ask(&mut c, 3, "QUORATE UPGRADE"), &format!("all nodes know level {NEWEST}"));
    c.run_for(12 * SECOND);
    assert_eq!(c.level(), OLDEST, "only an operator raises it");
    assert_contains(&ask(&mut c, 3, "QUORATE UPGRADE NOW"), &format!("level {NEWEST} is in force"));
    c.run_for(SECOND);
    assert_eq!(c.level(), NEWEST);
    assert_contains(&ask(&mut c, 1, "QUORATE UPGRADE"), &format!("level {NEWEST}"));
    assert_contains(&ask(&mut c, 1, "GET kept"), "1");
    // The cluster version survives a restart of all nodes.
    c.numbers().for_each(|n| c.restart(n));
    assert!(c.run_until(|c| c.leader().is_some(), 10 * SECOND));
    c.run_for(SECOND);
    assert_contains(&ask(&mut c, 1, "SET kept 2"), "OK");
    assert_eq!(c.level(), NEWEST);
}

#[test]
fn the_cluster_version_is_raised_after_upgrade_after() {
    let mut c = old(2, "20");
    (1..=3).for_each(|n| restart_with_version(&mut c, n, NEWEST));
    c.run_for(10 * SECOND);
    assert_eq!(c.level(), OLDEST);
    assert!(c.run_until(|c| c.level() == NEWEST, 20 * SECOND), "{}", c.describe());
}

#[test]
fn an_older_version_is_refused_after_that_and_its_dir_is_whole() {
    let mut c = old(3, "0");
    (1..=3).for_each(|n| restart_with_version(&mut c, n, NEWEST));
    assert!(c.run_until(|c| c.level() == NEWEST, 20 * SECOND), "{}", c.describe());
    c.set_newest(3, OLDEST);
    c.restart(3);
    assert_contains(&ask(&mut c, 1, "SET kept 2"), "OK");
    assert!(c.run_until(|c| c.exit(3).is_some(), 10 * SECOND), "the node must report the error and exit");
    c.set_newest(3, NEWEST);
    c.start(3);
    c.run_for(3 * SECOND);
    assert_contains(&ask(&mut c, 3, "GET kept"), "2");
}
