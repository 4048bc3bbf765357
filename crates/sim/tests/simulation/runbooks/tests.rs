//! A few seeds, and the shortest sequences for the bugs that other seeds have found.

use super::{EAST, MS, Operator, SECOND, run};

#[test]
fn runbooks_keep_the_promises() {
    run(0);
}

#[test]
#[ignore = "extended"]
fn runbooks_keep_the_promises_with_more_seeds() {
    (1..6).for_each(|seed| _ = run(seed));
}

/// In this seed, a deposed leader's replication stream ends during the search for a follower's last entry.
#[test]
fn a_replication_stream_may_end_before_its_first_request() {
    run(415);
}

/// In this seed, a recovery ends during an automatic takeover, and two nodes join at once.
#[test]
fn a_takeover_does_not_detach_a_recovered_node() {
    run(62);
}

/// In this seed, a node is reverted to before a recovery. It then gets a snapshot in which it is the only
/// voter.
#[test]
fn an_old_snapshot_does_not_let_a_reverted_node_elect_itself() {
    run(191);
}

/// The fenced node has purged only entry 0, and has no snapshot from before the fork.
#[test]
fn a_rewind_leaves_a_directory_that_starts() {
    run(1422);
}

#[test]
fn an_emptied_node_is_found_at_a_new_address() {
    run(2100);
}

/// A cluster with one node in west, which has the last host.
fn cluster(east: usize, has_arbiter: bool) -> Operator {
    let mut operator =
        (0..).map(Operator::new).find(|it| it.arbiter.is_some() == has_arbiter).expect("some seed fits");
    operator.create_cluster(east, 1);
    operator
}

/// Hosts 0 (east) and 1 (west) without an arbiter. They are cut off from each other, and west has run the
/// command `fork`.
fn two_writers(fork: &str) -> Operator {
    let mut operator = cluster(1, false);
    operator.cut_off(&[1], true);
    operator.run_for(2 * SECOND);
    operator.call(1, fork).expect("east is silent");
    operator
}

#[test]
fn a_fork_fences_nodes_that_have_joined_the_old_timeline_since() {
    let mut operator = two_writers("QUORATE RECOVER ACCEPT-LOSS 1");
    operator.call(0, "QUORATE REGION REMOVE west").expect("east still serves");
    operator.join(EAST, 2, 0);
    assert!(operator.run_until(10 * SECOND, |it| it.hosts[3].voters == 3), "{}", operator.describe());
    operator.cut_off(&[], true);
    assert!(
        operator.run_until(10 * SECOND, |it| !it.is_running(2) && !it.is_running(3)),
        "{}",
        operator.describe()
    );
}

#[test]
fn a_leader_that_outlasts_a_fork_issues_no_old_token() {
    // The leader looks for a new timeline every 500 ms.
    for delay_ms in [0, 170, 340] {
        let mut operator = two_writers("QUORATE REGION TAKEOVER east");
        operator.join(EAST, 2, 0);
        let token = |it: &mut Operator, n| {
            it.call(n, "LOCK report 1").and_then(|reply| reply.as_int()).expect("it is free")
        };
        let (earlier, old) = (token(&mut operator, 1), operator.hosts[0].timeline);
        operator.run_for(2 * SECOND + delay_ms * MS);
        let _connection = operator.send_command(0, "QUORATE REGION TAKEOVER west");
        // This node has answered the survey, so the command waits for it to join the timeline.
        operator.run_for(500 * MS);
        operator.kill(3);
        assert!(operator.run_until(10 * SECOND, |it| it.hosts[0].timeline != old));
        assert!(token(&mut operator, 0) > earlier);
    }
}

#[test]
fn a_fork_fences_a_node_that_knows_it_only_by_join() {
    let mut operator = two_writers("QUORATE REGION TAKEOVER east");
    (0..2).for_each(|n| operator.hosts[n].sim.move_to(&mut operator.world, [10, 1, 0, n as u8 + 1].into()));
    operator.hosts[0].line.join = vec![operator.hosts[1].sim.bus().to_string()];
    (0..2).for_each(|n| operator.start(n));
    operator.run_for(10 * SECOND);
    operator.cut_off(&[], true);
    assert!(operator.run_until(10 * SECOND, |it| it.hosts[0].timeline == it.hosts[1].timeline));
}

#[test]
fn a_takeover_with_an_arbiter_supersedes_an_offline_recovery() {
    let mut operator = cluster(1, true);
    operator.cut_off(&[1], true);
    operator.stop(0);
    assert!(operator.recover_directory(&[1]));
    // The operator may have given up that host.
    operator.hosts[0].is_destroyed = false;
    operator.cut_off(&[0], true);
    operator.start(0);
    operator.run_for(5 * SECOND);
    operator.call(0, "QUORATE REGION TAKEOVER west").expect("east has a lease");
    operator.cut_off(&[], true);
    assert!(operator.run_until(10 * SECOND, |it| !it.is_running(1) && it.is_serving(0)));
}

#[test]
fn a_takeover_from_a_removed_region_is_refused_at_a_lagging_node() {
    let mut operator = cluster(3, false);
    operator.cut_off(&[2], true);
    operator.call(0, "QUORATE REGION REMOVE west").expect("a majority is up");
    operator.run_for(SECOND);
    let mut connection = operator.send_command(2, "QUORATE REGION TAKEOVER west");
    operator.run_for(100 * MS);
    operator.cut_off(&[], true);
    operator.run_for(8 * SECOND);
    let reply = connection.reply().expect("the node replies");
    assert!(reply.as_error().is_some_and(|why| why.contains("no region")), "{reply:?}");
}

#[test]
fn a_serving_region_does_not_supersede_a_recovery_that_the_arbiter_knows() {
    let mut operator = (0..).map(Operator::new).find(|it| it.arbiter.is_some()).expect("some seed fits");
    operator.create_cluster(1, 3);
    // The majority of west renews the lease of east.
    operator.cut_off(&[0, 1, 2], false);
    operator.run_for(2 * SECOND);
    let lost: String =
        (0..3).map(|n| format!(" {}", operator.hosts[n].member.expect("it has joined").0)).collect();
    operator.call(3, &format!("QUORATE RECOVER ACCEPT-LOSS{lost}")).expect("the lease at the arbiter ends");
    operator.cut_off(&[1, 2, 3], true);
    operator.run_for(2 * SECOND);
    assert!(operator.is_serving(0));
    operator.call(0, "QUORATE REGION TAKEOVER west");
    assert!(
        operator.events.last().is_some_and(|reply| reply.contains("the arbiter knows")),
        "{:?}",
        operator.events
    );
}
