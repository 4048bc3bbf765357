//! The shipper after restarts, and after a revert of all volumes that nobody tells it of.

use std::ops::Range;

use quorate_inject::{Bug, inject};
use quorate_replica::recovery::point_in_time;
use quorate_sim::checkers::Promise;

use super::super::super::DATA;
use super::super::{EAST, Operator, SECOND};

fn cluster(nodes: usize, logs: &'static str) -> Operator {
    let mut operator = (0..).map(Operator::new).find(|it| it.arbiter.is_none()).expect("some seed fits");
    operator.config.extend([("shards", logs), ("shard-logs", "separate")]);
    operator.create_cluster(nodes, 0);
    operator
}

/// Runs until this many more writes are acknowledged and reported as restorable.
fn write_and_ship(operator: &mut Operator, count: usize) {
    let wanted = operator.history.writes().len() + count;
    let is_shipped = |it: &Operator| {
        let last = it.history.writes().get(wanted - 1);
        last.is_some_and(|last| it.backups.have_reached(last.timeline, last.acknowledged))
    };
    assert!(operator.run_until(60 * SECOND, is_shipped), "{}", operator.describe());
}

/// Reverts all volumes. With `ships_late`, the new log is longer than the abandoned one before a shipper sees
/// it.
fn revert(nodes: usize, logs: &'static str, ships_late: bool) -> Operator {
    let mut operator = cluster(nodes, logs);
    (0..nodes).for_each(|n| operator.stop(n));
    let images = Vec::from_iter((0..nodes).map(|n| operator.disk(n).image(DATA)));
    (0..nodes).for_each(|n| operator.start(n));
    write_and_ship(&mut operator, 8);

    (0..nodes).for_each(|n| operator.kill(n));
    for (n, image) in images.iter().enumerate() {
        operator.disk(n).restore(DATA, image).expect("the node is down");
        operator.start(n);
    }
    if ships_late {
        operator.hosts.iter_mut().for_each(|host| host.ships_backups = true);
        operator.run_for(20 * SECOND);
        operator.hosts.iter_mut().for_each(|host| host.ships_backups = false);
    }

    write_and_ship(&mut operator, 8);
    operator.backups.check_all(&mut operator.history);
    operator
}

#[test]
fn both_histories_are_restorable_after_a_revert_of_all_volumes() {
    for (nodes, logs, ships_late) in [(1, "1", false), (1, "1", true), (1, "2", true), (3, "2", false)] {
        let operator = revert(nodes, logs, ships_late);
        assert!(!operator.history.has_violated(Promise::Restorable), "{:?}", operator.history.violations);
        assert_eq!(operator.backups.chains().len(), 2);
    }
}

#[test]
fn a_shipper_that_trusts_the_index_is_caught() {
    let _injected = inject(Some(Bug::BackupTrustsIndex));
    for ships_late in [false, true] {
        assert!(revert(1, "1", ships_late).history.has_violated(Promise::Restorable));
    }
}

#[test]
fn restarts_and_failovers_need_no_base_backup() {
    let mut operator = cluster(3, "2");
    let bases = |it: &Operator| it.backups.location.names().iter().filter(|name| name.is_backup()).count();
    let before = bases(&operator);
    for n in 0..3 {
        operator.call(n, "SAVE");
        operator.kill(n);
        write_and_ship(&mut operator, 2);
        operator.start(n);
        operator.heal();
    }

    operator.backups.check_all(&mut operator.history);
    assert_eq!(operator.history.violations, []);
    assert_eq!(bases(&operator), before);
}

/// Whether `DRAIN` succeeds for a node. It waits up to 20 seconds for the replicas to move.
fn drain(operator: &mut Operator, n: usize) -> bool {
    operator.run_for(SECOND);
    operator.run_until(30 * SECOND, |it| (0..it.hosts.len()).all(|n| it.is_serving(n)));
    let id = operator.view(n).and_then(|view| operator.id_in(&view, n)).expect("it is a member");
    let reply = operator.call(operator.hosts.len() - 1, &format!("QUORATE NODE DRAIN {id}"));

    let is_drained = operator.hosts[n].sim.with_cluster(&operator.world, |cluster| cluster.is_drained(id));
    assert_eq!(is_drained, Some(true), "{}", operator.describe());
    reply.is_some_and(|reply| reply.as_error().is_none())
}

/// Replaces all three nodes of a spread cluster while the location fails. Returns the intervals that cannot
/// be restored afterwards. The `forgetful` hosts restart, and so forget how far the log is shipped.
fn gaps_after_replacing_all_nodes(forgetful: Range<usize>) -> Vec<String> {
    let mut operator = (0..).map(Operator::new).find(|it| it.arbiter.is_none()).expect("some seed fits");
    operator.config.extend([("shards", "2"), ("shard-placement", "spread")]);
    operator.create_cluster(3, 0);
    write_and_ship(&mut operator, 8);

    operator.backups.location.set_failing(true);
    operator.run_for(2 * SECOND);
    for n in 0..3 {
        // Fresh snapshots leave the new replicas without the earlier log.
        (0..3 + n).for_each(|n| drop(operator.call(n, "SAVE")));
        operator.join(EAST, 1, 2);
        if n == 2 {
            forgetful.clone().for_each(|n| operator.kill(n));
            forgetful.clone().for_each(|n| operator.start(n));
        }
        let is_drained = drain(&mut operator, n);
        // The last replica with the unshipped log should wait.
        assert!(is_drained || n == 2, "{}", operator.describe());
    }

    // Neither a long outage nor the restart of a voter or of that replica ends the wait.
    for n in [3, 2] {
        operator.kill(n);
        operator.run_for(5 * SECOND);
        operator.start(n);
        operator.run_for(35 * SECOND);
    }
    operator.backups.location.set_failing(false);
    assert!(drain(&mut operator, 2), "{}", operator.describe());
    write_and_ship(&mut operator, 8);

    operator.backups.check_all(&mut operator.history);
    assert_eq!(operator.history.violations, []);
    let [chain] = &operator.backups.chains()[..] else { panic!("there is one history") };
    let verified =
        operator.backups.archive(chain).and_then(point_in_time::verify).expect("the files are intact");
    verified.gaps.into_iter().map(|gap| gap.why).collect()
}

#[test]
#[ignore = "extended"]
fn backups_have_no_gap_when_all_nodes_are_replaced() {
    for forgetful in [3..6, 0..6] {
        assert_eq!(gaps_after_replacing_all_nodes(forgetful), [""; 0]);
    }
}

#[test]
#[ignore = "extended"]
fn a_gap_after_a_move_is_caught() {
    for bug in [Bug::BackupReadsOneReplica, Bug::MoveDropsUnshippedLog, Bug::NewLeaderIgnoresBackups] {
        let _injected = inject(Some(bug));
        assert_ne!(gaps_after_replacing_all_nodes(3..6), [""; 0], "{bug:?}");
    }
}
