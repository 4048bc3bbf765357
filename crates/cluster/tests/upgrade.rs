//! A cluster gets a newer version node by node: nothing changes until all have it. Whole clusters in the simulator.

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
fn says(reply: &Value, text: &str) {
    let said = reply.as_str().or(reply.as_error()).unwrap_or_default();
    assert!(said.contains(text), "{text:?} is not in {reply:?}");
}

/// Three nodes of the older version.
fn old(seed: u64, after: &str) -> SimCluster {
    let settings = Settings { newest: Some(OLDEST), ..Settings::default() }.with("upgrade-after", after);
    let mut c = SimCluster::with(seed, 3, settings);
    assert_eq!(c.level(), OLDEST);
    says(&ask(&mut c, 1, "SET kept 1"), "OK");
    c
}

fn renew(c: &mut SimCluster, n: usize, newest: u16) {
    c.set_newest(n, newest);
    c.restart(n);
    assert!(
        c.run_until(|c| c.leader().is_some() && c.view(n).is_some_and(|v| v.leader.is_some()), 10 * SECOND)
    );
    c.run_for(SECOND);
}

#[test]
fn an_operator_brings_the_newer_version_into_force_once_all_have_it() {
    let mut c = old(1, "-1");
    renew(&mut c, 1, NEWEST);
    renew(&mut c, 2, NEWEST);
    for n in [1, 2] {
        let reply = ask(&mut c, n, "QUORATE UPGRADE NOW");
        says(&reply, "node 3");
        says(&reply, "newer version");
    }
    // The way back is open.
    renew(&mut c, 2, OLDEST);
    says(&ask(&mut c, 2, "GET kept"), "1");
    renew(&mut c, 2, NEWEST);
    renew(&mut c, 3, NEWEST);
    c.crash(2);
    let leads = c.numbers().find(|n| *n != 2).expect("two run");
    assert!(c.run_until(|c| c.leader().is_some_and(|n| n != 2), 10 * SECOND));
    says(&ask(&mut c, leads, "QUORATE UPGRADE NOW"), "node 2 must answer first");
    c.start(2);
    c.run_for(2 * SECOND);
    says(&ask(&mut c, 3, "QUORATE UPGRADE"), &format!("all nodes know level {NEWEST}"));
    c.run_for(12 * SECOND);
    assert_eq!(c.level(), OLDEST, "only an operator raises it");
    says(&ask(&mut c, 3, "QUORATE UPGRADE NOW"), &format!("level {NEWEST} is in force"));
    c.run_for(SECOND);
    assert_eq!(c.level(), NEWEST);
    says(&ask(&mut c, 1, "QUORATE UPGRADE"), &format!("level {NEWEST}"));
    says(&ask(&mut c, 1, "GET kept"), "1");
    // It stays so when all start from what they have on disk.
    c.numbers().for_each(|n| c.restart(n));
    assert!(c.run_until(|c| c.leader().is_some(), 10 * SECOND));
    c.run_for(SECOND);
    says(&ask(&mut c, 1, "SET kept 2"), "OK");
    assert_eq!(c.level(), NEWEST);
}

#[test]
fn without_an_operator_it_comes_after_a_while() {
    let mut c = old(2, "20");
    (1..=3).for_each(|n| renew(&mut c, n, NEWEST));
    c.run_for(10 * SECOND);
    assert_eq!(c.level(), OLDEST);
    assert!(c.run_until(|c| c.level() == NEWEST, 20 * SECOND), "{}", c.describe());
}

#[test]
fn an_older_version_is_refused_after_that_and_its_folder_is_whole() {
    let mut c = old(3, "0");
    (1..=3).for_each(|n| renew(&mut c, n, NEWEST));
    assert!(c.run_until(|c| c.level() == NEWEST, 20 * SECOND), "{}", c.describe());
    c.set_newest(3, OLDEST);
    c.restart(3);
    says(&ask(&mut c, 1, "SET kept 2"), "OK");
    assert!(c.run_until(|c| c.exit(3).is_some(), 10 * SECOND), "it must say so and end");
    c.set_newest(3, NEWEST);
    c.start(3);
    c.run_for(3 * SECOND);
    says(&ask(&mut c, 3, "GET kept"), "2");
}
