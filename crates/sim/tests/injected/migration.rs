//! Bugs in the migration of keys and voters. Node 2 leads shard 1, and node 3 leads shard 2.

use quorate_inject::Bug;
use quorate_keyspace::slot;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{Settings, SimCluster};

use super::Scenario;
use super::cross_shard::{ask, key_in, lab, say, text, unless};
use super::lab::{Lab, MS, SECOND};

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::MovedKeyStays, key_is_deleted_while_it_is_away, 1),
    (Bug::ReturnedKeyReadLocally, key_returns_to_a_replica_that_is_behind, 1),
    (Bug::LargeValueLocksShards, slot_with_a_large_value_moves, 1),
    (Bug::SilentZoneReplaced, zone_is_away_for_a_while, 1),
    (Bug::WitnessCompactsEarly, leader_dies_when_only_the_witness_has_its_log, 1),
];

fn order(key: &str, to: usize) -> String {
    format!("QUORATE SLOTS MOVE {} TO {to}", slot(key.as_bytes()))
}

fn move_key(lab: &mut Lab, line: usize, key: &str, to: usize) {
    ask(lab, line, &order(key, to));
    lab.run_for(400 * MS);
    assert_eq!(
        ask(lab, line, &format!("QUORATE SLOTS OF {key}")).and_then(|shard| shard.as_int()),
        Some(to as i64)
    );
}

fn key_is_deleted_while_it_is_away(seed: u64) -> Vec<Violation> {
    let (mut lab, key) = (lab(seed, Settings::default()), key_in(1, "a"));
    let line = lab.connect(1);
    ask(&mut lab, line, &format!("SET {key} old"));
    move_key(&mut lab, line, &key, 2);
    ask(&mut lab, line, &format!("DEL {key}"));
    move_key(&mut lab, line, &key, 1);
    let seen = text(ask(&mut lab, line, &format!("GET {key}")));
    unless(&lab, seen.is_empty(), Promise::Linearizable, format!("a key that was deleted is {seen:?}"))
}

/// Node 3 receives nothing from shard 1 while a key migrates away from that shard, is written, and migrates
/// back.
fn key_returns_to_a_replica_that_is_behind(seed: u64) -> Vec<Violation> {
    let (mut lab, key) = (lab(seed, Settings::default()), key_in(1, "a"));
    let (operator, client) = (lab.connect(1), lab.connect_readonly(3));
    ask(&mut lab, client, &format!("SET {key} old"));
    lab.cut(2, 3);
    move_key(&mut lab, operator, &key, 0);
    ask(&mut lab, client, &format!("SET {key} new"));
    move_key(&mut lab, operator, &key, 1);
    say(&mut lab, client, &format!("GET {key}"));
    lab.run_for(10 * MS);
    lab.heal();
    let seen = text(lab.hear(client));
    unless(
        &lab,
        seen == "new",
        Promise::SessionReads,
        format!("{seen:?} was read behind SET on the same connection"),
    )
}

/// On slow disks, while another key of its shard is written all the time.
fn slot_with_a_large_value_moves(seed: u64) -> Vec<Violation> {
    let mut settings = Settings::default();
    settings.world.disk.bandwidth = 50_000_000;
    let (mut lab, large, small) = (lab(seed, settings), key_in(1, "a"), key_in(1, "b"));
    let line = lab.connect(1);
    ask(&mut lab, line, &format!("SETRANGE {large} 8000000 x"));
    ask(&mut lab, line, &order(&large, 2));
    let mut longest = MS;
    while lab.c.slots_to_move() > 0 {
        let began = lab.c.now();
        ask(&mut lab, line, &format!("INCR {small}"));
        longest = longest.max(lab.c.now() - began);
    }
    unless(&lab, longest < 100 * MS, Promise::Heals, format!("a key has waited for {longest:?}"))
}

/// Three zones with a voter each, and a learner in the first. The third is away for longer than
/// `replace-after`; when it is back, the first fails.
fn zone_is_away_for_a_while(seed: u64) -> Vec<Violation> {
    let settings = Settings { zones: vec!["a", "b", "c"], learners: 1, ..Settings::default() };
    let mut lab = Lab::new(
        seed,
        4,
        settings.with("replace-after", "2").with("shard-logs", "separate").with("shards", "2"),
    );
    let is_spread = |c: &SimCluster| c.view(1).is_some_and(|view| view.voters == [1, 2, 3] && !view.joint);
    assert!(lab.run_until(is_spread, 10 * SECOND), "{}", lab.c.describe());
    let line = lab.connect(2);
    lab.write(line, "a");
    lab.c.crash(3);
    lab.run_for(5 * SECOND);
    [1, 4].into_iter().for_each(|n| lab.c.crash(n));
    lab.c.start(3);
    lab.check_history(&[2, 3])
}

/// The other node with data was down while the log grew by several snapshots.
fn leader_dies_when_only_the_witness_has_its_log(seed: u64) -> Vec<Violation> {
    let settings = Settings { witnesses: 1, ..Settings::default() };
    let mut lab = Lab::new(seed, 3, settings.with("snapshot-log-size", "1mb").with("log-keep-size", "64kb"));
    lab.c.crash(2);
    let line = lab.connect(1);
    for _ in 0..8 {
        lab.call_unrecorded(line, &[b"SET", b"large", &[b'x'; 400_000]]);
        lab.write(line, "a");
    }
    lab.run_for(3 * SECOND);
    lab.c.crash(1);
    lab.c.start(2);
    lab.check_history(&[2])
}
