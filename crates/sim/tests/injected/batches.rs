//! Scenarios for batches, write outcomes and determinism (R1, R2, R11, R14, R15).

use quorate_inject::Bug;
use quorate_sim::Settings;
use quorate_sim::checkers::{Operation, Violation};

use super::lab::{Lab, MS, SECOND};

/// Snapshots come soon, and little of the log stays behind them.
fn snapshots() -> Settings {
    Settings::default().with("snapshot-log-size", "1mb").with("log-keep-size", "64kb")
}

/// Writes so much that every node makes a snapshot.
fn fill(lab: &mut Lab, line: usize) {
    lab.padding = 130 << 10;
    for _ in 0..16 {
        lab.write(line, "filler");
    }
    lab.padding = 0;
    lab.run_for(500 * MS);
}

/// Reads behind writes, in one go.
pub(crate) fn pipelines(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    for node in lab.roles() {
        let line = lab.connect(node);
        for _ in 0..5 {
            for _ in 0..3 {
                lab.set(line, &format!("p:{node}"));
                lab.send(line, Operation::Get, &format!("p:{node}"));
            }
            lab.run_for(5 * MS);
        }
    }
    lab.check_history(&[1, 2, 3])
}

/// The followers have a write, but the leader never receives their acknowledgements.
pub(crate) fn deaf_leader(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("write-timeout", "1000"));
    let [leader, a, b] = lab.roles()[..] else { unreachable!("three nodes") };
    let line = lab.connect(leader);
    lab.write(line, "u:before");
    lab.block(a, leader);
    lab.block(b, leader);
    lab.set(line, "u:deaf");
    lab.run_for(20 * MS);
    lab.isolate(leader);
    lab.run_for(1500 * MS);
    lab.heal();
    lab.run_for(SECOND);
    lab.check_history(&[1, 2, 3])
}

/// A follower does not learn the outcome of its write. The other nodes take snapshots and restart from them;
/// then it retries the write.
pub(crate) fn resent_over_a_snapshot(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, snapshots());
    let [leader, other, origin] = lab.roles()[..] else { unreachable!("three nodes") };
    let (line, filling) = (lab.connect(origin), lab.connect(leader));
    lab.call(line, Operation::Increment, "c");
    lab.block(leader, origin);
    lab.block(other, origin);
    lab.send(line, Operation::Increment, "c");
    lab.run_for(20 * MS);
    fill(&mut lab, filling);
    for n in [leader, other] {
        lab.c.restart(n);
    }
    lab.run_for(50 * MS);
    lab.heal();
    lab.run_for(3 * SECOND);
    // If these two apply the write again, the follower differs from them and stops.
    lab.check_history(&[leader, other])
}

/// All nodes pick keys at random, one of them from a state that came from a snapshot.
pub(crate) fn picks_after_a_snapshot(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, snapshots());
    let [leader, _, fresh] = lab.roles()[..] else { unreachable!("three nodes") };
    let line = lab.connect(leader);
    for i in 0..40 {
        lab.write(line, &format!("u:{i}"));
    }
    fill(&mut lab, line);
    lab.c.restart(fresh);
    lab.run_for(SECOND);
    for _ in 0..10 {
        // The write makes every replica execute the transaction.
        for command in ["MULTI", "RANDOMKEY", "DEL none", "EXEC"] {
            lab.call_unrecorded(line, &Vec::from_iter(command.split(' ').map(str::as_bytes)));
        }
    }
    lab.check_history(&[1, 2, 3])
}

/// A script writes the members of a set in their order, one node with a state that came from a snapshot.
pub(crate) fn order_after_a_snapshot(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, snapshots());
    let [leader, _, fresh] = lab.roles()[..] else { unreachable!("three nodes") };
    let line = lab.connect(leader);
    lab.call_unrecorded(line, &[b"SADD", b"set", b"one", b"two", b"three", b"four"]);
    fill(&mut lab, line);
    lab.c.restart(fresh);
    lab.run_for(SECOND);
    let script =
        &b"for _, m in ipairs(redis.call('SMEMBERS', KEYS[1])) do redis.call('RPUSH', KEYS[2], m) end"[..];
    lab.call_unrecorded(line, &[b"EVAL", script, b"2", b"set", b"list"]);
    lab.check_history(&[1, 2, 3])
}

/// The leader's clock is ahead; it shows that a key has expired, and dies at once.
pub(crate) fn leader_ahead_dies(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, a, b] = lab.roles()[..] else { unreachable!("three nodes") };
    let (line, elsewhere) = (lab.connect(leader), lab.connect(a));
    lab.call(line, Operation::SetFor(1, SECOND), "e");
    let begin = lab.c.now();
    lab.run_for(250 * MS);
    let machine = lab.c.machine(leader);
    lab.c.world().step_wall(machine, 800);
    lab.call(line, Operation::Get, "e");
    lab.c.crash(leader);
    lab.run_until(|c| c.leader().is_some_and(|n| n == a || n == b), 2 * SECOND);
    while lab.c.now() < begin + 3 * SECOND / 2 {
        lab.call(elsewhere, Operation::Get, "e");
        lab.run_for(5 * MS);
    }
    lab.c.start(leader);
    lab.run_for(SECOND);
    lab.check_history(&[1, 2, 3])
}

/// A follower's write is long on its way to the leader. Another node leads meanwhile, and refuses the write
/// because it is about to hand leadership back; the follower has applied an entry of its term by then, and
/// gives the write up as NOT applied. When the first node leads again, what was sent to it first arrives, two
/// terms later.
pub(crate) fn write_arrives_two_terms_later(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("write-timeout", "400"));
    let [first, second, origin] = lab.roles()[..] else { unreachable!("three nodes") };
    let (line, back) = (lab.connect(origin), lab.connect(second));
    lab.write(line, "u:before");
    lab.delay(origin, first, 1500 * MS);
    lab.delay(origin, second, 20 * MS);
    lab.set(line, "u:late");
    lab.run_for(2 * MS);
    lab.hand_over(second);
    // The first node is asked to lead again. It answers the probe that precedes a transfer, and then its
    // messages are blocked.
    lab.delay(second, first, 4 * MS);
    lab.ask_to_hand_over(back, first);
    lab.run_for(7 * MS);
    lab.block(first, second);
    lab.block(first, origin);
    // After an election timeout, the second node would lead again and accept the write. So its clock runs
    // slowly meanwhile.
    let machine = lab.c.machine(second);
    lab.c.world().set_drift(machine, -850_000);
    lab.run_for(520 * MS);
    lab.c.world().set_drift(machine, 0);
    lab.heal();
    lab.run_for(400 * MS);
    lab.hand_over(first);
    lab.run_for(SECOND);
    lab.no_delays();
    lab.run_for(SECOND);
    lab.check_history(&[1, 2, 3])
}

/// The bug that each scenario is for.
pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::ReadOutOfOrder, pipelines, 1),
    (Bug::DiscardedIsNotApplied, deaf_leader, 2),
    (Bug::OldTermAccepted, write_arrives_two_terms_later, 12),
    (Bug::ApplyTwiceAfterSnapshot, resent_over_a_snapshot, 3),
    (Bug::RandomPickByLayout, picks_after_a_snapshot, 2),
    (Bug::ExpiryOutsideTheLog, leader_ahead_dies, 3),
    (Bug::OrderByHistory, order_after_a_snapshot, 2),
];
