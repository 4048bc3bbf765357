//! Bugs in the proxy. Node 1 is the leader.

use quorate_inject::Bug;
use quorate_resp::Value;
use quorate_sim::Settings;
use quorate_sim::checkers::{Promise, Violation};

use super::Scenario;
use super::cross_shard::{ask, say, text, unless};
use super::lab::{Lab, MS, SECOND};

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::ProxyForgetsWrites, |seed| one_follower_is_slow(seed, true), 1),
    (Bug::ProxyForgetsReads, |seed| one_follower_is_slow(seed, false), 1),
    (Bug::ProxyRepeatsWrites, primary_node_dies_before_its_reply, 1),
];

/// With a connection to a proxy that takes the followers in turn.
fn lab(seed: u64) -> (Lab, usize) {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let proxy = lab.c.start_proxy();
    lab.run_for(SECOND);
    let line = lab.connect(proxy);
    (lab, line)
}

/// The client itself counts, or another one.
fn one_follower_is_slow(seed: u64, is_own: bool) -> Vec<Violation> {
    let (mut lab, line) = lab(seed);
    let (writer, mut seen) = (if is_own { line } else { lab.connect(1) }, Vec::new());
    ask(&mut lab, line, "READONLY");
    lab.delay(1, 3, 60 * MS);
    for _ in 0..10 {
        seen.extend(ask(&mut lab, writer, "INCR n").as_ref().and_then(Value::as_int).filter(|_| is_own));
        seen.extend((0..3).map(|_| text(ask(&mut lab, line, "GET n")).parse().unwrap_or(0)));
    }
    unless(
        &lab,
        seen.is_sorted() && seen.last() >= Some(&9),
        Promise::SessionReads,
        format!("a counter was seen as {seen:?}"),
    )
}

fn primary_node_dies_before_its_reply(seed: u64) -> Vec<Violation> {
    let (mut lab, line) = lab(seed);
    ask(&mut lab, line, "SELECT 1");
    [2, 3].into_iter().for_each(|n| lab.block(n, 1));
    say(&mut lab, line, "INCR n");
    lab.run_for(20 * MS);
    lab.c.crash(1);
    let reply = lab.hear(line);
    let count = text(ask(&mut lab, line, "GET n"));
    unless(
        &lab,
        count == "1",
        Promise::ExactlyOnce,
        format!("INCR got {reply:?}, and has counted to {count:?}"),
    )
}
