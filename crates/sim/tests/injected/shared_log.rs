//! Bugs of shards that share a log. Node 1 leads the log, and shard `n` is advertised at node `n + 1`.

use quorate_inject::Bug;
use quorate_resp::Value;
use quorate_sim::Settings;
use quorate_sim::checkers::{Promise, Violation};

use super::Scenario;
use super::cross_shard::{ask, key_in, say, text, unless};
use super::lab::{Lab, SECOND};

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::AdvertisedReplicaReadsLocally, cluster_client_reads_from_its_primary, 1),
    (Bug::SilentReplicaStaysAdvertised, advertised_follower_crashes_and_returns, 1),
    (Bug::ShardTableUpdateLost, two_nodes_move_slots_at_once, 1),
];

fn lab(seed: u64) -> Lab {
    let mut lab = Lab::new(seed, 3, Settings::default().with("shards", "3"));
    lab.run_for(4 * SECOND);
    assert_eq!((primaries(&mut lab, 2), lab.c.shards(2).len()), (vec![1, 2, 3], 1));
    lab
}

/// The primary of each slot range, by the CLUSTER SLOTS of a node. A node ID is the second part of a node's
/// name.
fn primaries(lab: &mut Lab, node: usize) -> Vec<u64> {
    let line = lab.connect(node);
    let slots = ask(lab, line, "CLUSTER SLOTS").expect("a reply");
    let id =
        |range: &Value| u64::from_str_radix(&range.as_array()?[2].as_array()?[2].as_str()?[16..32], 16).ok();
    slots.as_array().expect("an array").iter().filter_map(id).collect()
}

fn cluster_client_reads_from_its_primary(seed: u64) -> Vec<Violation> {
    let (mut lab, key) = (lab(seed), key_in(2, "a"));
    let (writer, reader) = (lab.connect(1), lab.connect_readonly(3));
    lab.delay(1, 3, SECOND / 20);
    ask(&mut lab, writer, &format!("SET {key} new"));
    let seen = text(ask(&mut lab, reader, &format!("GET {key}")));
    unless(&lab, seen == "new", Promise::Linearizable, format!("the primary of the slot returns {seen:?}"))
}

fn advertised_follower_crashes_and_returns(seed: u64) -> Vec<Violation> {
    let mut lab = lab(seed);
    lab.c.crash(3);
    lab.run_for(SECOND * 9 / 10);
    let during = [1, 2].map(|node| primaries(&mut lab, node));
    lab.c.start(3);
    lab.run_for(5 * SECOND);
    let after = primaries(&mut lab, 3);
    let is_right = during == [[1, 2, 1], [1, 2, 1]] && after == [1, 2, 3];
    unless(
        &lab,
        is_right,
        Promise::Heals,
        format!("the primaries are {during:?} without node 3, and then {after:?}"),
    )
}

fn two_nodes_move_slots_at_once(seed: u64) -> Vec<Violation> {
    let mut lab = lab(seed);
    let lines = [2, 3].map(|node| lab.connect(node));
    say(&mut lab, lines[0], "QUORATE SLOTS MOVE a:..5 TO 1");
    say(&mut lab, lines[1], "QUORATE SLOTS MOVE b:..5 TO 2");
    lines.iter().for_each(|line| assert!(text(lab.hear(*line)).contains("is planned")));
    let rows = ask(&mut lab, lines[0], "QUORATE SLOTS").and_then(|rows| Some(rows.as_array()?.len()));
    unless(
        &lab,
        rows == Some(5),
        Promise::NoLostAck,
        format!("three slot ranges and two rules are {rows:?} rows"),
    )
}
