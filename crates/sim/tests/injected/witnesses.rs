//! Recoveries, removals and repairs in clusters with witnesses.

use quorate_inject::Bug;
use quorate_sim::Settings;
use quorate_sim::checkers::Violation;

use super::Scenario;
use super::cross_shard::{ask, say, text};
use super::lab::{Lab, SECOND};
use super::repair::{QUARANTINE, damage, disk, write_keys};

pub(super) const SCENARIOS: &[Scenario] =
    &[(Bug::RecoveryIgnoresWitnessGap, the_lost_node_returns_after_a_recovery, 1)];

/// Two data nodes and a witness. Node 2 has missed more log than the witness keeps, and then node 1 has
/// failed.
fn lab_with_gap(seed: u64) -> Lab {
    let settings = Settings { witnesses: 1, ..Settings::default() };
    let settings = settings
        .with("snapshot-log-size", "1mb")
        .with("log-keep-size", "64kb")
        .with("follower-log-max", "4mb");
    let mut lab = Lab::new(seed, 3, settings);
    let line = lab.connect(1);
    ask(&mut lab, line, "SET base old");
    lab.run_for(SECOND);

    lab.c.crash(2);
    for _ in 0..16 {
        lab.call_unrecorded(line, &[b"SET", b"large", &[b'x'; 400_000]]);
        lab.write(line, "a");
    }
    write_keys(&mut lab, 1);
    lab.run_for(3 * SECOND);
    assert!(
        command(&mut lab, 1, "INFO replication").contains("only one copy of the data is left, on node 1")
    );

    lab.c.crash(1);
    lab.c.start(2);
    lab.run_for(4 * SECOND);
    lab
}

/// The reply to a command that may take long, as text.
fn command(lab: &mut Lab, node: usize, words: &str) -> String {
    let line = lab.connect(node);
    say(lab, line, words);
    let reply = (0..10).find_map(|_| lab.hear(line));
    format!("{reply:?} {}", text(reply.clone()))
}

fn the_lost_node_returns_after_a_recovery(seed: u64) -> Vec<Violation> {
    let mut lab = lab_with_gap(seed);
    command(&mut lab, 2, "QUORATE RECOVER ACCEPT-LOSS 1");
    lab.c.start(1);
    lab.run_for(3 * SECOND);
    lab.check_history(&[2])
}

#[test]
fn a_recovery_that_a_witness_cannot_complete_names_one_that_works() {
    let mut lab = lab_with_gap(1);
    for node in [2, 3] {
        let info = command(&mut lab, node, "INFO replication");
        assert!(
            info.contains("start node 1 with its data directory") && !info.contains("remove it"),
            "{info}"
        );
        let reply = command(&mut lab, node, "QUORATE RECOVER ACCEPT-LOSS 1");
        assert!(reply.contains("nothing was changed: witness 3 has the most recent entries"), "{reply}");
    }

    lab.c.crash(3);
    lab.run_for(SECOND);
    let reply = command(&mut lab, 2, "QUORATE RECOVER ACCEPT-LOSS 1 3");
    lab.run_for(SECOND);
    assert!(command(&mut lab, 2, "GET base").ends_with(" old"), "{reply}");
    assert!(
        command(&mut lab, 2, "INFO replication").contains("only one copy of the data is left, on node 2")
    );
}

#[test]
fn a_witness_completes_a_recovery() {
    let mut lab = Lab::new(1, 4, Settings { witnesses: 1, ..Settings::default() });
    write_keys(&mut lab, 1);
    let view = lab.c.view(1).expect("it runs");
    let witness = (1..=4).find(|n| view.is_witness(*n as u64)).expect("one node is a witness");
    let lost = Vec::from_iter((2..=4).filter(|n| *n != witness));
    lost.iter().for_each(|n| lab.c.crash(*n));
    lab.run_for(3 * SECOND);

    let reply = command(&mut lab, witness, &format!("QUORATE RECOVER ACCEPT-LOSS {} {}", lost[0], lost[1]));
    assert!(reply.starts_with("Some(Array("), "{reply}");
    assert_eq!(lab.c.view(1).expect("it runs").members.len(), 2, "{reply}");
    assert!(lab.check_history(&[1]).is_empty());
}

#[test]
fn a_removal_that_cannot_finish_does_not_move_the_leadership() {
    let mut lab = Lab::new(1, 3, Settings { witnesses: 1, ..Settings::default() });
    let leader = lab.roles()[0];
    lab.c.crash(3);
    lab.run_for(3 * SECOND);
    let reply = command(&mut lab, leader, &format!("QUORATE NODE REMOVE {leader}"));
    assert!(reply.contains("nothing was changed: only 1 of the 2 voters"), "{reply}");
    assert_eq!(lab.c.leader(), Some(leader));
}

#[test]
fn a_recovery_that_would_leave_a_majority_of_witnesses_is_refused() {
    let mut lab = Lab::new(1, 5, Settings { witnesses: 2, ..Settings::default() });
    [2, 3].into_iter().for_each(|n| lab.c.crash(n));
    lab.run_for(3 * SECOND);
    let reply = command(&mut lab, 1, "QUORATE RECOVER ACCEPT-LOSS 2 3");
    assert!(reply.contains("Add a data node"), "{reply}");
    [2, 3].into_iter().for_each(|n| lab.c.start(n));
    lab.run_for(3 * SECOND);
    assert!(lab.write_on_each(&[2, 3], "a").is_empty());
}

#[test]
fn a_recovery_keeps_the_writes_that_a_witness_can_pass_on() {
    let mut lab = Lab::new(1, 5, Settings { witnesses: 2, ..Settings::default() });
    lab.c.crash(2);
    write_keys(&mut lab, 1);
    [1, 3, 5].into_iter().for_each(|n| lab.c.crash(n));
    lab.c.start(2);
    lab.run_for(3 * SECOND);
    let reply = command(&mut lab, 2, "QUORATE RECOVER ACCEPT-LOSS 1 3 5");
    assert!(reply.starts_with("Some(Array"), "{reply}");
    assert!(lab.check_history(&[2]).is_empty());
}

#[test]
fn a_leading_witness_does_not_let_the_only_copy_cut_its_log() {
    let mut lab = lab_with_gap(1);
    damage(&mut lab, 1, "u:b", 100);
    lab.c.start(1);
    lab.run_for(3 * SECOND);
    assert!(lab.c.view(1).is_none(), "node 1 waits for a repair");
    assert!(disk(&mut lab, 1).list(QUARANTINE).is_empty());
}
