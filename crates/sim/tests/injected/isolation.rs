//! Clients leave a node without a quorum, and stay through an election (R199).

use quorate_inject::Bug;
use quorate_resp::Value;
use quorate_sim::Settings;
use quorate_sim::checkers::{Promise, Violation};

use super::cross_shard::{ask, say, text, unless};
use super::lab::{Lab, MS, SECOND};
use crate::simulation::regions::{EAST, TwoRegions};

pub(super) const SCENARIOS: &[super::Scenario] = &[
    (Bug::IsolatedNodeKeepsClients, |seed| node_is_cut_off(seed, 0, Settings::default()), 1),
    (
        Bug::IsolatedNodeKeepsClients,
        |seed| node_is_cut_off(seed, 1, Settings::default().with("announce-role", "master")),
        1,
    ),
    (
        Bug::IsolatedNodeKeepsClients,
        |seed| {
            node_is_cut_off(seed, 0, Settings::default().with("shard-logs", "separate").with("shards", "2"))
        },
        1,
    ),
    (Bug::IsolatedNodeKeepsClients, node_of_a_proxy_is_cut_off, 1),
    (Bug::IsolatedNodeKeepsClients, region_loses_its_lease, 1),
];

const NEED_QUORUM: [&str; 7] = [
    "SET k v",
    "GET k",
    "SUBSCRIBE news",
    "PUBLISH other x",
    "BLMOVE list list2 LEFT LEFT 0",
    "HELLO 3;CLIENT TRACKING ON",
    "SET k v;WAIT 9 0",
];
const NEED_NONE: [&str; 3] = ["READONLY;GET k", "GET k;QUORATE STATUS", "PING"];

/// A connection that has sent these commands.
fn client(lab: &mut Lab, node: usize, commands: &str) -> usize {
    let line = lab.connect(node);
    commands.split(';').for_each(|words| say(lab, line, words));
    lab.run_for(50 * MS);
    lab.values(line);
    line
}

fn flat(value: &Value) -> String {
    match value.as_array() {
        Some(items) => items.iter().map(flat).collect::<Vec<_>>().join(" "),
        None => value.as_str().unwrap_or_default().to_owned(),
    }
}

/// For each command that can name a primary, whether it does.
fn names_primary(lab: &mut Lab, line: usize) -> [bool; 7] {
    [
        ("ROLE", "master"),
        ("HELLO", "master"),
        ("INFO replication", "role:master"),
        ("SENTINEL MASTERS", "flags master "),
        ("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster", "."),
        ("CLUSTER NODES", "master"),
        ("CLUSTER SHARDS", "master"),
    ]
    .map(|(words, sign)| flat(&ask(lab, line, words).expect("a reply")).contains(sign))
}

fn node_is_cut_off(seed: u64, role: usize, settings: Settings) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, settings);
    lab.run_for(2 * SECOND);
    let (alone, other) = (lab.roles()[role], lab.roles()[2]);
    let leaving = NEED_QUORUM.map(|commands| client(&mut lab, alone, commands));
    let elsewhere = NEED_QUORUM.map(|commands| client(&mut lab, other, commands));
    let [reader, operator, writer] = NEED_NONE.map(|commands| client(&mut lab, alone, commands));
    assert_eq!(names_primary(&mut lab, operator), [true; 7]);
    lab.isolate(alone);
    lab.run_for(SECOND);
    (0..40).for_each(|_| say(&mut lab, writer, "INCR n"));
    lab.run_for(2 * SECOND);
    say(&mut lab, writer, "INCR n");
    let named = names_primary(&mut lab, operator);
    lab.run_for(9 * SECOND);
    let closed = leaving.map(|line| lab.is_closed(line));
    let errors = lab.values(writer).iter().filter(|reply| reply.as_error().is_some()).count();
    let seen = (named, closed, errors, lab.is_closed(writer));
    let has_left = seen == ([false; 7], [true; 7], 41, true);
    assert_eq!(elsewhere.map(|line| lab.is_closed(line)), [false; 7], "an election closes no connection");
    assert_eq!(text(ask(&mut lab, reader, "GET k")), "v");
    lab.heal();
    lab.run_for(4 * SECOND);
    assert_eq!(text(ask(&mut lab, operator, "SET k w")), "OK");
    if has_left {
        ask(&mut lab, operator, "RPUSH list a b");
        lab.run_for(SECOND);
        assert_eq!(
            ask(&mut lab, operator, "LLEN list").and_then(|n| n.as_int()),
            Some(1),
            "only the connected client pops"
        );
    }
    unless(
        &lab,
        has_left,
        Promise::AccurateHealth,
        format!("primary named, closed, errors, writer closed: {seen:?}"),
    )
}

/// A subscriber is pinned to its node, and must reconnect. The other clients keep their connections to the
/// proxy.
fn node_of_a_proxy_is_cut_off(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let proxy = lab.c.start_proxy();
    lab.run_for(SECOND);
    let [idle, blocked, subscriber] =
        ["SET k v", "BLMOVE a b LEFT LEFT 0", "SUBSCRIBE news"].map(|words| client(&mut lab, proxy, words));
    lab.isolate(1);
    lab.run_for(12 * SECOND);
    assert_eq!(text(ask(&mut lab, idle, "SET k w")), "OK");
    let seen = (lab.values(blocked).len(), lab.is_closed(blocked), lab.is_closed(subscriber));
    unless(
        &lab,
        seen == (1, false, true),
        Promise::AccurateHealth,
        format!("replies to BLMOVE, closed, subscriber closed: {seen:?}"),
    )
}

/// The primary region still has a majority of its voters.
fn region_loses_its_lease(seed: u64) -> Vec<Violation> {
    let mut regions = TwoRegions::new(seed, true, 20 * MS, Settings::default());
    regions.run_for(2 * SECOND);
    regions.isolate(EAST);
    regions.c.run_for(15 * SECOND);
    let check = |n| {
        let mut client = regions.c.connect(n);
        let slots = regions.c.call(&mut client, &[b"CLUSTER", b"SLOTS"], SECOND).expect("a reply");
        let what = format!("node {n} has no lease, and returns {slots:?}");
        slots.as_error().is_none().then_some(Violation { promise: Promise::AccurateHealth, what })
    };
    EAST.1.into_iter().filter_map(check).collect()
}

#[test]
fn connections_outlast_a_short_partition_and_any_without_quorum_loss_disconnect() {
    for (disconnects, seconds) in [("yes", 3), ("no", 7)] {
        let mut lab = Lab::new(0, 3, Settings::default().with("quorum-loss-disconnect", disconnects));
        let lines = NEED_QUORUM.map(|commands| client(&mut lab, 1, commands));
        lab.isolate(1);
        say(&mut lab, lines[0], "SET k w");
        lab.run_for(seconds * SECOND);
        lab.heal();
        lab.run_for(4 * SECOND);
        assert_eq!(lines.map(|line| lab.is_closed(line)), [false; 7], "{disconnects}");
    }
}

#[test]
fn a_push_that_commits_after_a_quorum_loss_reaches_the_blocked_client() {
    let mut lab = Lab::new(0, 3, Settings::default());
    let [worker, with_timeout, waiter] =
        ["BRPOP tasks 0", "BRPOP other 1", "SET k v;WAIT 9 0"].map(|words| client(&mut lab, 1, words));
    lab.c.crash(2);
    lab.c.crash(3);
    client(&mut lab, 1, "LPUSH tasks task");
    lab.run_for(8 * SECOND);
    for line in [with_timeout, waiter] {
        assert!(lab.values(line).iter().any(|reply| reply.as_error().is_some()) && lab.is_closed(line));
    }
    // Only node 1 has the push, so only it can win the election.
    lab.c.start(2);
    lab.run_for(4 * SECOND);
    assert_eq!(lab.values(worker).iter().map(flat).collect::<Vec<_>>(), ["tasks task"]);
}

#[test]
fn no_connection_is_closed_where_a_library_would_resend_a_write_or_forget_its_watch() {
    let mut lab = Lab::new(0, 3, Settings::default());
    let [blocked, watcher] =
        ["INCR n;XREAD BLOCK 0 STREAMS s $;PING", "WATCH k;GET k"].map(|words| client(&mut lab, 1, words));
    lab.isolate(1);
    lab.run_for(12 * SECOND);
    assert_eq!((lab.values(blocked).len(), lab.is_closed(blocked), lab.is_closed(watcher)), (2, true, false));
}

#[test]
fn a_long_pipeline_gets_all_its_errors_before_the_disconnect() {
    let mut lab = Lab::new(0, 3, Settings::default());
    let line = lab.connect(1);
    lab.isolate(1);
    let command: &[&[u8]] = &[b"INCR", b"n"];
    lab.post_all(line, &vec![command; 30_000]);
    let mut replies = 0;
    for _ in 0..400 {
        lab.run_for(20 * MS);
        replies += lab.values(line).len();
    }
    assert_eq!((replies, lab.is_closed(line)), (30_000, true));
}
