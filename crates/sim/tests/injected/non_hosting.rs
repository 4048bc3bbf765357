//! Bugs in non-hosting nodes. Three of four nodes host shard 1.

use quorate_inject::Bug;
use quorate_keyspace::shard;
use quorate_resp::Value;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{Settings, SimCluster};

use super::Scenario;
use super::cross_shard::{ask, say, unless};
use super::lab::{Lab, MS, SECOND};

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::OnlyLeaderKeepsReplies, leader_dies_with_a_reply, 1),
    (Bug::NonHostingMissesNothing, all_hosting_nodes_restart_with_a_reply, 1),
    (Bug::NonHostingGetsNoEvents, script_publishes, 1),
    (Bug::NewReplicaServesEarly, non_hosting_gets_a_copy_while_its_client_waits, 1),
];

struct Scene {
    lab: Lab,
    /// Of shard 1.
    key: String,
    non_hosting: usize,
    /// The leader in front.
    holders: Vec<usize>,
    /// The connection to the non-hosting node.
    line: usize,
}

fn scene(seed: u64) -> Scene {
    let settings = Settings { learners: 1, ..Settings::default() };
    let mut lab = Lab::new(
        seed,
        4,
        settings.with("shard-logs", "separate").with("shards", "2").with("shard-placement", "spread"),
    );
    lab.run_for(5 * SECOND);
    let (guests, mut holders): (Vec<_>, Vec<_>) = lab.c.numbers().partition(|n| lab.c.is_non_hosting(*n, 1));
    let [non_hosting] = guests[..] else { panic!("guests: {guests:?}{}", lab.c.describe()) };
    holders.sort_by_key(|n| !lab.c.shards(*n)[1].0.is_leader);
    let key = (0..).map(|n| format!("k{n}")).find(|key| shard(key.as_bytes(), 2) == 1).expect("there is one");
    let line = lab.connect(non_hosting);
    Scene { lab, key, non_hosting, holders, line }
}

fn ask_at(lab: &mut Lab, node: usize, command: &str) {
    let line = lab.connect(node);
    ask(lab, line, command);
}

fn leader_dies_with_a_reply(seed: u64) -> Vec<Violation> {
    let Scene { mut lab, key, non_hosting, holders, line } = scene(seed);
    lab.block(holders[0], non_hosting);
    say(&mut lab, line, &format!("INCR {key}"));
    lab.run_for(50 * MS);
    lab.c.crash(holders[0]);
    let reply = lab.hear(line);
    unless(
        &lab,
        reply.as_ref().and_then(Value::as_int) == Some(1),
        Promise::Heals,
        format!("INCR got {reply:?}"),
    )
}

fn all_hosting_nodes_restart_with_a_reply(seed: u64) -> Vec<Violation> {
    let Scene { mut lab, key, non_hosting, holders, line } = scene(seed);
    say(&mut lab, line, &format!("BLPOP {key} 0"));
    lab.run_for(50 * MS);
    lab.isolate(non_hosting);
    // It is taken for gone, and its command is ended.
    lab.run_for(12 * SECOND);
    for n in holders {
        ask_at(&mut lab, n, "SAVE");
        lab.c.crash(n);
        lab.c.start(n);
        lab.run_for(2 * SECOND);
    }
    lab.heal();
    lab.run_for(3 * SECOND);
    let has_ended = !lab.values(line).is_empty() || lab.is_closed(line);
    unless(&lab, has_ended, Promise::Heals, "a client waits for what no replica knows of".to_owned())
}

fn script_publishes(seed: u64) -> Vec<Violation> {
    let Scene { mut lab, key, holders, line, .. } = scene(seed);
    ask(&mut lab, line, "SUBSCRIBE news");
    for _ in 0..3 {
        ask_at(&mut lab, holders[1], &format!("EVAL redis.call('PUBLISH','news','x') 1 {key}"));
    }
    lab.run_for(100 * MS);
    let heard = lab.values(line).len();
    unless(&lab, heard == 3, Promise::Messages, format!("{heard} of 3 messages have come"))
}

fn non_hosting_gets_a_copy_while_its_client_waits(seed: u64) -> Vec<Violation> {
    let Scene { mut lab, key, non_hosting, holders, line } = scene(seed);
    ask(&mut lab, line, &format!("DEL {key}"));
    holders.iter().for_each(|n| ask_at(&mut lab, *n, "SAVE"));
    say(&mut lab, line, &format!("BLPOP {key} 0"));
    let drain = format!("QUORATE NODE DRAIN {}", lab.c.member_id(holders[1]).expect("it is a member"));
    ask_at(&mut lab, holders[0], &drain);
    let has_moved = |c: &SimCluster| !c.is_non_hosting(non_hosting, 1) && c.is_non_hosting(holders[1], 1);
    assert!(lab.run_until(has_moved, 10 * SECOND), "{}", lab.c.describe());
    ask_at(&mut lab, holders[1], &format!("RPUSH {key} x"));
    let reply = lab.hear(line);
    unless(
        &lab,
        reply.as_ref().and_then(Value::as_array).is_some(),
        Promise::Heals,
        format!("BLPOP got {reply:?}"),
    )
}
