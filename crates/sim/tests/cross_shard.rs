//! Cross-shard transactions whose nodes crash or pause at each step.

use std::time::Duration;

use quorate_keyspace::{SLOTS, slot};
use quorate_resp::Value;
use quorate_sim::{Settings, SimCluster};

use crate::simulation::log_if_asked;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const SHARDS: usize = 3;
/// A transaction is disturbed after each multiple of this, until it is over.
const STEP: Duration = Duration::from_micros(200);
/// Longer than any takes.
const STEPS: u32 = 40;
/// How long the locks of a dead node may block other commands.
const LOCKED_MAX: Duration = Duration::from_secs(3);

/// What is done to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Killed,
    /// The process is paused, and resumes later.
    Paused,
}

/// A key of a shard.
fn key_in(shard: usize, name: &str) -> String {
    let of = |key: &String| usize::from(slot(key.as_bytes())) * SHARDS / usize::from(SLOTS);
    (0..).map(|n| format!("{name}{n}")).find(|key| of(key) == shard).expect("every shard has some")
}

/// Runs until each shard is led by the node of its number.
fn wait_for_leaders(c: &mut SimCluster) {
    let leads = |c: &SimCluster, n: usize| c.shards(n).get(n - 1).is_some_and(|(view, _)| view.is_leader);
    // Shard 0 has no preferred leader, and the preferred leaders of the other shards depend on its leader.
    assert!(c.run_until(|c| c.not_ready(1).is_none(), 30 * SECOND), "{}", c.describe());
    let mut operator = c.connect(1);
    c.call(&mut operator, &[b"QUORATE", b"FAILOVER", b"TO", b"1"], 5 * SECOND).unwrap();
    let is_there = |c: &SimCluster| c.numbers().all(|n| c.shards(n).len() == SHARDS && leads(c, n));
    assert!(c.run_until(is_there, 30 * SECOND), "leaders are not where they belong{}", c.describe());
}

fn disturb(victim: usize, fault: Fault, lines: &[&str]) {
    disturb_every(1, victim, fault, lines);
}

/// Node 1 is the gateway node, node 2 leads the coordinator shard, and node 3 leads another shard.
fn disturb_every(stride: usize, victim: usize, fault: Fault, lines: &[&str]) {
    log_if_asked();
    let config =
        vec![("shard-logs".to_owned(), "separate".to_owned()), ("shards".to_owned(), SHARDS.to_string())];
    let mut c = SimCluster::with(victim as u64, 3, Settings { config, ..Settings::default() });
    let (a, b) = (key_in(1, "a"), key_in(2, "b"));
    let (mut happened, mut others) = (0, 0);
    for step in (0..STEPS).step_by(stride) {
        wait_for_leaders(&mut c);
        let value = format!("{step}");
        let mut client = c.connect(1);
        c.run_for(5 * MS);
        for line in lines {
            let line = line.replace("{a}", &a).replace("{b}", &b).replace("{v}", &value);
            client.send(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        }
        c.world().run_for(STEP * step);
        let machine = c.machine(victim);
        match fault {
            Fault::Killed => c.crash(victim),
            Fault::Paused => c.world().pause(machine),
        }
        let mut other = c.connect(if victim == 3 { 2 } else { 3 });
        let began = c.now();
        let seen = c.call(&mut other, &[b"MGET", a.as_bytes(), b.as_bytes()], 10 * SECOND).unwrap();
        let [x, y] = seen.as_array().unwrap_or_else(|| panic!("step {step}: {seen:?}")) else { panic!() };
        assert_eq!(x, y, "half a transaction at step {step}");
        for key in [&a, &b] {
            let one = c.call(&mut other, &[b"GET", key.as_bytes()], 10 * SECOND).unwrap();
            // It may happen while others look.
            let is_known = one == *x || one.as_str() == Some(&value);
            assert!(is_known, "{key} at step {step}: {one:?} behind {x:?}");
        }
        let waited = c.now() - began;
        assert!(waited < LOCKED_MAX, "keys were held for {waited:?} at step {step}");
        match fault {
            Fault::Killed => c.start(victim),
            Fault::Paused => c.world().resume(machine),
        }
        let is_settled = c.run_until(|c| c.unfinished_transactions().is_empty(), 10 * SECOND);
        assert!(is_settled, "step {step}: {:#?}", c.unfinished_transactions());
        let mut replies = Vec::new();
        c.run_until(
            |_| {
                replies.extend(std::iter::from_fn(|| client.reply()));
                replies.len() == lines.len() || client.ended().is_some()
            },
            10 * SECOND,
        );
        let reply = replies.get(lines.len() - 1);
        let last = c.call(&mut other, &[b"MGET", a.as_bytes(), b.as_bytes()], SECOND).unwrap();
        let [x, y] = last.as_array().unwrap() else { panic!("{last:?}") };
        assert_eq!(x, y, "half a transaction after step {step}");
        let is_there = x.as_str() == Some(&value);
        match reply {
            Some(reply) if reply.as_error().is_none() => {
                assert!(is_there, "step {step}: {reply:?} and {x:?}")
            }
            Some(Value::Error(error)) if !error.starts_with("UNKNOWN") => {
                assert!(!is_there, "step {step}: {error}")
            }
            _ => {}
        }
        if is_there { happened += 1 } else { others += 1 }
    }
    assert!(happened > 0, "{happened} happened, {others} did not");
}

const MSET: &[&str] = &["MSET {a} {v} {b} {v}"];
const MULTI: &[&str] = &["MULTI", "SET {a} {v}", "SET {b} {v}", "EXEC"];

#[test]
fn gateways_may_die_at_every_third_step() {
    disturb_every(3, 1, Fault::Killed, MSET);
}

#[test]
#[ignore = "extended"]
fn gateways_may_die_at_each_step() {
    disturb(1, Fault::Killed, MSET);
}

#[test]
fn coordinator_leaders_may_die_at_every_third_step() {
    disturb_every(3, 2, Fault::Killed, MULTI);
}

#[test]
#[ignore = "extended"]
fn coordinator_leaders_may_die_at_each_step() {
    disturb(2, Fault::Killed, MULTI);
}

#[test]
#[ignore = "extended"]
fn leaders_of_other_shards_may_die_at_each_step() {
    disturb(3, Fault::Killed, MSET);
}

#[test]
#[ignore = "extended"]
fn gateways_may_pause_at_each_step() {
    disturb(1, Fault::Paused, MULTI);
}

#[test]
#[ignore = "extended"]
fn leaders_may_stand_still_at_each_step() {
    disturb(2, Fault::Paused, MSET);
    disturb(3, Fault::Paused, MSET);
}
