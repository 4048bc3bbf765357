//! Scenarios for leader leases and votes (R3).

use quorate_inject::Bug;
use quorate_sim::Settings;
use quorate_sim::checkers::{Operation, Violation};

use super::lab::{Lab, MS, SECOND};

/// The leader is cut off and goes on answering reads, while the others elect and write.
pub(crate) fn cut_off_leader(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, other, _] = lab.roles()[..] else { unreachable!("three nodes") };
    let line = lab.connect(leader);
    lab.write(line, "r");
    lab.keep_reading(leader, "r");
    lab.isolate(leader);
    lab.keep_writing(other, "r");
    lab.run_for(SECOND);
    lab.heal();
    lab.run_for(SECOND);
    lab.check_history(&[1, 2, 3])
}

/// The leader renews its lease through a single voter and then loses it, while a third node that reaches only
/// that voter campaigns. The clocks drift by as much as `clock-drift` allows.
pub(crate) fn lost_voter_with_drift(seed: u64) -> Vec<Violation> {
    lease_race(seed, Settings::default().with("clock-drift", "0.45"), |lab, [leader, voter, third]| {
        for (n, ppm) in [(leader, -190_000), (voter, 190_000), (third, 190_000)] {
            let machine = lab.c.machine(n);
            lab.c.world().set_drift(machine, ppm);
        }
        lab.run_for(300 * MS);
        lab.cut(leader, voter);
    })
}

/// The same with equal clocks, where the voter is killed and started at once when the leader loses it.
pub(crate) fn lost_voter_restarts(seed: u64) -> Vec<Violation> {
    lease_race(seed, Settings::default(), |lab, [leader, voter, _]| {
        lab.run_for(300 * MS);
        lab.cut(leader, voter);
        lab.c.restart(voter);
    })
}

/// See [`lost_voter_with_drift`]: `lose` makes the leader lose the voter.
fn lease_race(seed: u64, settings: Settings, lose: impl Fn(&mut Lab, [usize; 3])) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, settings);
    for round in ["r0", "r1"] {
        let [leader, voter, third] = lab.roles()[..] else { unreachable!("three nodes") };
        let line = lab.connect(leader);
        lab.write(line, round);
        lab.cut(leader, third);
        lab.run_for(400 * MS);
        lab.keep_writing(third, round);
        lab.keep_reading(leader, round);
        lose(&mut lab, [leader, voter, third]);
        lab.run_for(500 * MS);
        lab.stop_workloads();
        for n in lab.c.numbers() {
            let machine = lab.c.machine(n);
            lab.c.world().set_drift(machine, 0);
        }
        lab.heal();
        lab.run_for(400 * MS);
    }
    lab.check_history(&[1, 2, 3])
}

/// A voter is killed after it has voted and before it learns of the new leader. After its restart, another
/// candidate requests its vote in the same term.
pub(crate) fn voter_dies_after_its_vote(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [old, a, b] = lab.roles()[..] else { unreachable!("three nodes") };
    let term = lab.c.view(old).map_or(0, |v| v.term);
    lab.c.crash(old);
    let mut winner = None;
    for _ in 0..20_000 {
        lab.c.world().run_for(MS / 10);
        let leads = |n: &usize| lab.c.view(*n).is_some_and(|v| v.is_leader && v.term > term);
        winner = [a, b].into_iter().find(leads);
        if winner.is_some() {
            break;
        }
    }
    let winner = winner.expect("two of three elect a leader");
    let voter = if winner == a { b } else { a };
    lab.isolate(winner);
    lab.c.check_invariants();
    lab.c.restart(voter);
    lab.c.start(old);
    lab.run_for(2 * SECOND);
    lab.heal();
    lab.run_for(SECOND);
    lab.check_history(&[1, 2, 3])
}

/// A follower that is cut off answers reads of its clients.
pub(crate) fn cut_off_follower(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("write-timeout", "1000"));
    let [leader, follower, _] = lab.roles()[..] else { unreachable!("three nodes") };
    let (writer, reader) = (lab.connect(leader), lab.connect(follower));
    lab.write(writer, "r");
    lab.isolate(follower);
    lab.write(writer, "r");
    // A read that begins at the moment of the acknowledgement would be concurrent with the write.
    lab.run_for(MS);
    lab.call(reader, Operation::Get, "r");
    lab.heal();
    lab.run_for(SECOND);
    lab.check_history(&[1, 2, 3])
}

/// The leader's machine is suspended while the followers' answers are on their way to it. The others elect
/// and write; the new leader dies, clients ask the old one, and its machine goes on: it finds the answers
/// first.
fn suspended_leader(seed: u64) -> Vec<Violation> {
    let mut settings = Settings::default().with("appendfsync", "everysec");
    settings.world.link.latency = MS..=5 * MS;
    let mut lab = Lab::new(seed, 3, settings);
    for round in ["r0", "r1", "r2", "r3"] {
        let [leader, other, _] = lab.roles()[..] else { unreachable!("three nodes") };
        let asking = [lab.connect(leader), lab.connect(leader), lab.connect(leader)];
        lab.write(asking[0], round);
        (0..4).for_each(|_| lab.keep_writing(leader, "w"));
        let moment = lab.c.world().rng().u32(50..70) * MS;
        lab.run_for(moment);
        let machine = lab.c.machine(leader);
        lab.c.world().suspend(machine);
        lab.run_for(10 * MS);
        lab.keep_writing(other, round);
        lab.run_for(SECOND);
        lab.stop_workloads();
        let next = lab.roles()[0];
        lab.c.crash(next);
        for line in asking {
            lab.send(line, Operation::Get, round);
        }
        lab.run_for(10 * MS);
        lab.c.world().resume(machine);
        lab.run_for(50 * MS);
        lab.c.start(next);
        lab.run_for(500 * MS);
    }
    lab.check_history(&[1, 2, 3])
}

/// A slow command ends sooner on a follower, which then acknowledges writes that the leader has yet to apply.
fn leader_applies_last(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, follower, _] = lab.roles()[..] else { unreachable!("three nodes") };
    let (reader, writer, sleeper) = (lab.connect(leader), lab.connect(follower), lab.connect(leader));
    lab.write(reader, "r");
    let machine = lab.c.machine(leader);
    lab.c.world().set_drift(machine, -30_000);
    lab.sleep(sleeper, SECOND);
    lab.run_for(50 * MS);
    lab.write(writer, "r");
    lab.run_for(MS);
    lab.call(reader, Operation::Get, "r");
    lab.check_history(&[1, 2, 3])
}

/// A leader transfers its leadership, and does not learn that its successor was elected before its lease has
/// ended.
fn transfer_goes_unnoticed(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, next, third] = lab.roles()[..] else { unreachable!("three nodes") };
    let (reader, writer, operator) = (lab.connect(leader), lab.connect(next), lab.connect(leader));
    lab.write(reader, "r");
    [next, third].into_iter().for_each(|other| lab.delay(other, leader, 30 * MS));
    let term = lab.c.view(leader).map_or(0, |view| view.term);
    lab.ask_to_hand_over(operator, next);
    for _ in 0..2000 {
        if lab.c.view(next).is_some_and(|view| view.term > term) {
            break;
        }
        lab.run_for(MS);
    }
    lab.isolate(leader);
    lab.write(writer, "r");
    lab.run_for(MS);
    lab.send(reader, Operation::Get, "r");
    lab.run_for(50 * MS);
    lab.no_delays();
    lab.heal();
    lab.run_for(2 * SECOND);
    lab.check_history(&[1, 2, 3])
}

const LONG_TIMEOUTS: &[(&str, &str)] = &[("election-timeout-min", "1500"), ("election-timeout-max", "2000")];

/// Restarts these nodes with long timeouts, and lets node 1 lead.
fn lab_with_long_timeouts(seed: u64, nodes: &[usize]) -> Lab {
    let mut lab = Lab::new(seed, 3, Settings::default());
    for &n in nodes {
        lab.hand_over(n % 3 + 1);
        lab.c.crash(n);
        lab.c.start_with(n, LONG_TIMEOUTS);
        lab.run_for(3 * SECOND);
    }
    lab.hand_over(1);
    let line = lab.connect(1);
    lab.write(line, "r");
    lab.run_for(3 * SECOND);
    lab
}

/// Node 1 is cut off and reads, while the others elect a leader and write.
fn read_on_former_leader(mut lab: Lab) -> Vec<Violation> {
    lab.run_for(1200 * MS);
    let (reader, writer) = (lab.connect(1), lab.connect(2));
    lab.write(writer, "r");
    lab.run_for(MS);
    lab.send(reader, Operation::Get, "r");
    lab.run_for(100 * MS);
    lab.heal();
    lab.run_for(5 * SECOND);
    lab.check_history(&[1, 2, 3])
}

/// In a rolling change, only the leader has the longer timeouts so far.
fn leader_has_longer_timeouts(seed: u64) -> Vec<Violation> {
    let mut lab = lab_with_long_timeouts(seed, &[1]);
    lab.isolate(1);
    read_on_former_leader(lab)
}

/// The voters restart with shorter timeouts, twice, during a lease that rests on their longer ones.
fn voters_restart_with_shorter_timeouts(seed: u64) -> Vec<Violation> {
    let mut lab = lab_with_long_timeouts(seed, &[1, 2, 3]);
    lab.isolate(1);
    for _ in 0..2 {
        [2, 3].into_iter().for_each(|n| lab.c.restart(n));
        lab.run_for(100 * MS);
    }
    read_on_former_leader(lab)
}

/// openraft must credit a response to the request that it answers, and not to one that was sent after the
/// suspension.
#[test]
fn a_response_from_before_a_suspension_renews_no_lease() {
    for seed in 0..2 {
        assert_eq!(suspended_leader(seed), [], "seed {seed}");
    }
}

/// The bug that each scenario is for.
pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::ReadAfterLease, cut_off_leader, 1),
    (Bug::InlineReadAfterLease, cut_off_leader, 1),
    (Bug::InlineReadBeforeApply, leader_applies_last, 2),
    (Bug::InlineReadDuringTransfer, transfer_goes_unnoticed, 2),
    (Bug::NoLeaseMargin, lost_voter_with_drift, 12),
    (Bug::VoteAfterRestart, lost_voter_restarts, 16),
    (Bug::LeaseIgnoresPromises, leader_has_longer_timeouts, 2),
    (Bug::RestartShortensPromise, voters_restart_with_shorter_timeouts, 2),
    (Bug::ForgetVote, voter_dies_after_its_vote, 8),
    (Bug::FollowerReadWithoutIndex, cut_off_follower, 1),
];
