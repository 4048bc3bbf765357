//! The shortest sequences in which reverted volumes meet nodes that have another history. Each fails with an
//! injected bug.

use std::panic::catch_unwind;
use std::path::Path;
use std::rc::Rc;

use quorate_cluster::Cluster;
use quorate_env::Op;
use quorate_inject::{Bug, inject};
use quorate_replica::RaftView;

use super::history::WriteId;
use super::volumes::{Risk, VolumeCopy};
use super::{EAST, MS, Operator, SECOND};

/// Runs a scenario. The second argument is the bugs that it must catch.
type Proof = fn(fn(), &[Bug]);

fn passes(scenario: fn(), _: &[Bug]) {
    super::super::log_if_asked();
    scenario();
}

fn fails_with_each_bug(scenario: fn(), bugs: &[Bug]) {
    super::super::log_if_asked();
    for bug in bugs {
        let _injected = inject(Some(*bug));
        assert!(catch_unwind(scenario).is_err(), "{bug:?} is not caught");
    }
}

/// Defines a test for each half of the proof of each function.
macro_rules! proofs {
    ($($name:ident,)*) => {$(
        mod $name {
            #[test]
            fn passes() {
                super::$name(super::passes);
            }

            #[test]
            #[ignore = "extended"]
            fn fails_with_each_bug() {
                super::$name(super::fails_with_each_bug);
            }
        }
    )*};
}

proofs! {
    an_older_copy_does_not_vote_however_often_it_starts,
    a_short_log_stays_distrusted_until_it_has_caught_up,
    a_distrusted_majority_elects_the_longest_log_after_a_restart,
    the_first_node_from_before_the_others_joined_stops_and_lists_its_writes,
    a_node_does_not_elect_itself_by_an_old_membership,
    a_reverted_founder_does_not_start_its_log_again,
    the_only_voter_of_a_copy_waits_once_it_has_met_a_later_leader,
    a_term_with_two_leaders_crashes_no_node,
    a_heartbeat_truncates_no_committed_entry,
    a_follower_keeps_no_commit_index_of_another_history,
    a_reverted_leader_does_not_resume_a_forgotten_term,
    a_node_keeps_the_writes_that_a_reverted_majority_lacks,
    a_snapshot_does_not_replace_another_history,
    a_follower_takes_a_lost_summary_from_its_leader,
    a_node_keeps_a_copy_of_a_history_that_the_leader_cannot_compare,
    a_repair_does_not_cut_off_another_history,
    the_arbiter_stops_a_copy_from_before_the_standby_joined,
    a_majority_from_before_a_recovery_is_fenced_again,
    a_takeover_outlasts_that_of_a_former_member,
    a_stopped_node_stops_without_being_told_again,
    a_node_that_is_set_aside_has_dropped_no_write,
}

const SHORT_LOGS: [(&str, &str); 2] = [("log-keep-size", "0"), ("follower-log-max", "1mb")];

fn cluster(east: usize, west: usize, config: &[(&'static str, &'static str)]) -> Operator {
    let mut it = (0..).map(Operator::new).find(|it| it.arbiter.is_none()).expect("some seed fits");
    it.config.retain(|(name, _)| *name != "log-keep-size");
    it.config.extend(config);
    it.create_cluster(east, west);
    it
}

impl Operator {
    fn last_copies(&self, hosts: &[usize]) -> Vec<(usize, Rc<VolumeCopy>)> {
        hosts.iter().map(|n| (*n, self.hosts[*n].copies.last().expect("it has a copy").clone())).collect()
    }

    fn revert_to_last_copies(&mut self, hosts: &[usize]) {
        let copies = self.last_copies(hosts);
        copies.iter().for_each(|(n, copy)| self.revert(*n, copy));
        self.expect_loss(&copies);
    }

    /// Waits until a host has acknowledged another write.
    fn next_write(&mut self, n: usize) -> WriteId {
        let since = self.now();
        let find = |it: &Self| it.history.latest(n).filter(|write| write.sent > since).map(|write| write.id);
        assert!(self.run_until(15 * SECOND, |it| find(it).is_some()), "{}", self.describe());
        find(self).expect("it was just found")
    }

    fn assert_has_write(&mut self, n: usize, id: WriteId) {
        self.next_write(n);
        assert!(
            self.history.latest(n).is_some_and(|write| write.journal.contains(&id)),
            "write {id:04x} is lost"
        );
    }

    /// Asserts that a node stops for good, and that `other` serves and reports that, also after a restart.
    fn assert_stops(&mut self, n: usize, other: usize) {
        let has_stopped =
            |it: &Self| it.hosts[n].is_superseded && it.hosts[n].restart_at.is_none() && !it.is_running(n);
        assert!(self.run_until(10 * SECOND, has_stopped), "{}", self.describe());
        // The stopped node may have told the others that they are older copies. They elect no leader until
        // they have caught up.
        let is_distrusted = |it: &Self, n: usize| {
            it.hosts[n].sim.with_cluster(&it.world, |cluster| cluster.consensus().identity().is_distrusted())
        };
        let are_trusted = |it: &Self| (0..it.hosts.len()).all(|n| is_distrusted(it, n) != Some(true));
        assert!(self.run_until(10 * SECOND, are_trusted), "{}", self.describe());
        self.restart(&[other]);
        self.next_write(other);
        let warnings =
            self.hosts[other].sim.with_cluster(&self.world, |cluster| cluster.warnings().join("; "));
        assert!(warnings.as_ref().is_some_and(|text| text.contains("has stopped")), "{warnings:?}");

        self.start(n);
        assert!(self.run_until(5 * SECOND, has_stopped), "{}", self.describe());
    }

    fn assert_lists(&mut self, n: usize, lost: WriteId, common: WriteId) {
        assert!(self.read_disk(n).contains(&lost), "the log has lost the write");
        assert!(self.history.listed.contains(&lost) && !self.history.listed.contains(&common));
    }

    fn leader_first(&self) -> [usize; 3] {
        let leader =
            (0..3).find(|n| self.view(*n).is_some_and(|view| view.is_leader)).expect("it has healed");
        [0, 1, 2].map(|n| (leader + n) % 3)
    }
}

fn an_older_copy_does_not_vote_however_often_it_starts(prove: Proof) {
    fn scenario(starts_alone: bool) {
        let mut it = cluster(3, 0, &[]);
        it.copy_volumes(&[1]);
        it.restart(&[1]);
        it.next_write(1);
        it.run_for(SECOND);
        it.stop(2);
        let write = it.next_write(0);
        it.kill(0);
        it.revert_to_last_copies(&[1]);
        for round in 0..3 {
            if round == 2 || !starts_alone {
                it.start(2);
            }
            it.restart(&[1]);
            it.run_for(3 * SECOND);
        }
        it.start(0);
        it.assert_has_write(2, write);
        it.assert_stops(1, 2);
    }
    prove(|| scenario(false), &[Bug::RestartForgetsRefusal]);
    prove(|| scenario(true), &[Bug::RestartForgetsRefusal]);
}

fn a_short_log_stays_distrusted_until_it_has_caught_up(prove: Proof) {
    let scenario = || {
        let mut it = cluster(3, 0, &[]);
        let [leader, copied, behind] = it.leader_first();
        it.copy_volumes(&[copied]);
        it.stop(behind);
        let write = it.next_write(leader);
        it.revert_to_last_copies(&[copied]);
        it.start(copied);
        it.run_for(SECOND);
        it.kill(leader);
        it.restart(&[copied, behind]);
        it.run_for(4 * SECOND);
        it.start(leader);
        it.assert_has_write(copied, write);

        // Then it votes again, also after a restart.
        it.run_for(3 * SECOND);
        it.kill(leader);
        it.stop(copied);
        it.start(copied);
        it.assert_has_write(copied, write);
    };
    prove(scenario, &[Bug::RestartForgetsRefusal]);
}

fn a_distrusted_majority_elects_the_longest_log_after_a_restart(prove: Proof) {
    let scenario = || {
        let mut it = cluster(3, 0, &[]);
        let [leader, followers @ ..] = it.leader_first();
        it.copy_volumes(&followers);
        let write = it.next_write(leader);
        it.revert_to_last_copies(&followers);
        followers.iter().for_each(|n| it.start(*n));

        let is_distrusted = |it: &Operator, n: &usize| {
            it.hosts[*n].sim.with_cluster(&it.world, |it| it.consensus().identity().is_distrusted())
        };
        assert!(it.run_until(5 * SECOND, |it| followers.iter().all(|n| is_distrusted(it, n) == Some(true))));
        it.restart(&[0, 1, 2]);
        it.assert_has_write(followers[0], write);
    };
    prove(scenario, &[Bug::RestartHidesDistrust]);
}

fn the_first_node_from_before_the_others_joined_stops_and_lists_its_writes(prove: Proof) {
    fn scenario(has_restarted: bool) {
        let mut it = cluster(3, 0, &[]);
        if has_restarted {
            it.restart(&[0]);
        }
        let present = it.next_write(0);
        it.hosts[0].copies.truncate(1);
        it.revert_to_last_copies(&[0]);
        it.cut_off(&[0], true);
        it.start(0);
        let only_on_copy = it.next_write(0);
        it.cut_off(&[], true);
        it.assert_stops(0, 1);
        it.assert_lists(0, only_on_copy, it.history.writes()[0].id);
        it.assert_has_write(2, present);
    }
    prove(|| scenario(true), &[Bug::CopyIsNotInformed]);
    prove(|| scenario(false), &[Bug::LeaderHistoryUnchecked]);
}

/// Node 0 is the only voter while `alone` runs. Then the hosts 3 and 4 join, and acknowledge the returned
/// write. Node 0 is reverted to before all this while the others restart, so that nobody knows what it has
/// acknowledged.
fn revert_former_only_voter(
    it: &mut Operator,
    alone: fn(&mut Operator),
    joined: fn(&mut Operator),
) -> WriteId {
    it.copy_volumes(&[0]);
    let copy = it.last_copies(&[0]);
    for n in [1, 2] {
        let (id, _) = it.hosts[n].member.expect("it has joined");
        it.expect_removal(&[id]);
        it.insist(&[0], &format!("QUORATE NODE REMOVE {id}")).expect("all voters run");
        it.destroy(n);
    }
    alone(it);

    // A base backup would replace the snapshot of the new nodes.
    it.has_backups = false;
    it.join(EAST, 2, 0);
    assert!(it.run_until(20 * SECOND, |it| it.logs(3).iter().all(|view| view.voters.len() == 3)));
    joined(it);
    let write = it.next_write(3);

    it.kill(0);
    it.restart(&[3, 4]);
    it.next_write(3);
    it.revert(0, &copy[0].1);
    it.expect_loss(&copy);
    it.start(0);
    write
}

impl Operator {
    fn logs(&self, n: usize) -> Vec<RaftView> {
        let views = |it: &Cluster| Vec::from_iter(it.groups().iter().map(|log| log.view()));
        self.hosts[n].sim.with_cluster(&self.world, views).unwrap_or_default()
    }

    /// Runs the nodes, but not the clients, and stops before the next message arrives.
    fn run_in_small_steps_until(&mut self, condition: impl Fn(&Self) -> bool) {
        let holds = (0..100_000).any(|_| {
            self.world.run_for(MS / 10);
            condition(self)
        });
        assert!(holds, "{}", self.describe());
    }

    /// Cuts node 0 off at the moment when it is the only voter of a log.
    fn cut_off_as_only_voter(&mut self, log: usize) {
        let is_alone = |view: &RaftView| view.voters.len() == 1;
        self.run_in_small_steps_until(|it| it.logs(0).get(log).is_some_and(is_alone));
        self.cut_off(&[0], true);
    }

    fn assert_only_voter_waits(&mut self, log: usize) {
        let leads = |it: &Self| it.logs(0).get(log).is_some_and(|view| view.is_leader);
        assert!(!self.run_until(5 * SECOND, leads), "{}", self.describe());
        assert_eq!(self.logs(0)[log].voters.len(), 1);
    }
}

/// Fills the log, so that the later entries do not fit into one message with the earlier ones.
fn write_much(it: &mut Operator) {
    for _ in 0..6 {
        it.call(0, &format!("SET large {}", "x".repeat(2 << 20))).expect("it serves");
        it.events.clear();
    }
}

fn a_node_does_not_elect_itself_by_an_old_membership(prove: Proof) {
    fn wait_alone(gets_snapshot: bool) -> (Operator, WriteId) {
        let mut it = cluster(3, 0, if gets_snapshot { &SHORT_LOGS } else { &[] });
        let alone = if gets_snapshot { |it: &mut Operator| compact(it, &[0]) } else { write_much };
        let write = revert_former_only_voter(&mut it, alone, |_| {});
        it.cut_off_as_only_voter(0);
        it.assert_only_voter_waits(0);
        it.restart(&[0]);
        it.assert_only_voter_waits(0);
        (it, write)
    }

    fn catches_up(gets_snapshot: bool) {
        let (mut it, write) = wait_alone(gets_snapshot);
        it.cut_off(&[], true);
        it.assert_has_write(0, write);
    }
    let bugs = [Bug::OldMembershipElectsAlone, Bug::DistrustedVoterElectsAlone];
    prove(|| catches_up(true), &bugs);
    prove(|| catches_up(false), &bugs);

    let loses_its_vote = || {
        let (mut it, write) = wait_alone(true);
        it.stop(0);
        for page in [0, 4096] {
            it.disk(0).flip_bit("data/log/votes", page + 20, 3).expect("it has voted");
        }
        it.start(0);
        it.assert_only_voter_waits(0);
        it.cut_off(&[], true);
        it.assert_has_write(0, write);
    };
    prove(loses_its_vote, &[]);

    let is_recovered = || {
        let (mut it, _) = wait_alone(true);
        [3, 4].into_iter().for_each(|n| it.destroy(n));
        it.cut_off(&[], true);
        it.insist(&[0], "QUORATE RECOVER ACCEPT-LOSS").expect("the log has no trusted voter");
        it.restart(&[0]);
        it.next_write(0);
    };
    prove(is_recovered, &[]);
}

fn a_reverted_founder_does_not_start_its_log_again(prove: Proof) {
    fn add_log(it: &mut Operator) {
        it.call(0, "QUORATE SHARDS 2").expect("it serves");
        assert!(it.run_until(20 * SECOND, |it| it.logs(0).get(1).is_some_and(|view| view.is_leader)));
    }

    fn scenario(alone: fn(&mut Operator), joined: fn(&mut Operator), log: usize) {
        let mut it = cluster(3, 0, &[&SHORT_LOGS[..], &[("shard-logs", "separate")]].concat());
        let write = revert_former_only_voter(&mut it, alone, joined);
        it.cut_off_as_only_voter(log);
        it.assert_only_voter_waits(1);
        it.restart(&[0]);
        it.assert_only_voter_waits(1);

        it.cut_off(&[], true);
        it.assert_has_write(0, write);
    }

    // The snapshot of log 0 that node 0 gets has the later voters.
    fn compact_later(it: &mut Operator) {
        it.run_for(SECOND);
        compact(it, &[3, 4]);
    }

    // That snapshot has no other voter, and announces log 1.
    fn compact_alone(it: &mut Operator) {
        add_log(it);
        compact(it, &[0]);
    }
    prove(|| scenario(add_log, compact_later, 1), &[Bug::RestartedFounderElectsAlone]);
    prove(|| scenario(compact_alone, |_| {}, 0), &[Bug::DistrustedFounderCampaigns]);
}

fn the_only_voter_of_a_copy_waits_once_it_has_met_a_later_leader(prove: Proof) {
    let scenario = || {
        let mut it = cluster(1, 0, &[]);
        write_much(&mut it);
        it.has_backups = false;
        it.join(EAST, 2, 0);
        assert!(it.run_until(20 * SECOND, |it| it.view(1).is_some_and(|view| view.voters.len() == 3)));
        let write = it.next_write(0);
        it.kill(0);
        for _ in 0..3 {
            it.restart(&[1, 2]);
            it.next_write(1);
        }
        let term = it.view(1).expect("it runs").term;
        it.hosts[0].copies.truncate(1);
        it.revert_to_last_copies(&[0]);
        it.start(0);

        it.run_in_small_steps_until(|it| it.view(0).is_some_and(|view| view.term == term));
        it.cut_off(&[0], true);
        it.assert_only_voter_waits(0);
        it.cut_off(&[], true);
        it.assert_has_write(1, write);
    };
    prove(scenario, &[Bug::OnlyVoterIgnoresLaterLeader]);
}

fn a_term_with_two_leaders_crashes_no_node(prove: Proof) {
    /// Returns the first leader of a term, which is down, and the second one. The voter that elected both was
    /// reverted in between.
    fn try_to_elect_twice(first_writes: bool, delay: u32) -> Option<(Operator, usize, usize)> {
        let mut it = cluster(3, 0, &[]);
        let [old, followers @ ..] = it.leader_first();
        it.run_for(delay * 20 * MS);
        it.copy_volumes(&followers);
        it.kill(old);
        let leads = |it: &Operator, n: &usize| it.view(*n).is_some_and(|view| view.is_leader);
        it.run_in_small_steps_until(|it| followers.iter().any(|n| leads(it, n)));
        let [first, voter] = if leads(&it, &followers[0]) { followers } else { [followers[1], followers[0]] };
        let term = it.view(first).expect("it runs").term;
        if first_writes {
            it.next_write(first);
        } else {
            it.cut_off(&[first], true);
            it.run_for(50 * MS);
        }

        it.kill(first);
        it.cut_off(&[], true);
        it.revert_to_last_copies(&[voter]);
        it.restart(&[old, voter]);
        it.next_write(old);
        (it.view(old)?.term == term).then_some((it, first, old))
    }

    /// Leaves out the runs in which a split vote leads to a later term.
    fn elect_twice(first_writes: bool) -> Vec<(Operator, usize, usize)> {
        let runs = Vec::from_iter((0..6).filter_map(|delay| try_to_elect_twice(first_writes, delay)).take(2));
        assert!(!runs.is_empty());
        runs
    }

    let has_other_writes = || {
        for (mut it, first, other) in elect_twice(true) {
            it.start(first);
            it.assert_stops(first, other);
        }
    };
    prove(has_other_writes, &[]);

    let has_no_writes = || {
        for (mut it, first, other) in elect_twice(false) {
            let write = it.next_write(other);
            it.start(first);
            it.assert_has_write(first, write);
        }
    };
    prove(has_no_writes, &[Bug::SecondLeaderIsFollowed]);
}

impl Operator {
    /// Hands the leadership to a host, which starts a term without a restart.
    fn fail_over_to(&mut self, n: usize) {
        let (id, _) = self.hosts[n].member.expect("it has joined");
        self.call(n, &format!("QUORATE FAILOVER {id}")).expect("a majority runs");
    }
}

fn a_heartbeat_truncates_no_committed_entry(prove: Proof) {
    fn scenario(has_compacted: bool) {
        // The term of the cluster must not be below the one in which the copy elects itself.
        let mut it = cluster(3, 0, &SHORT_LOGS);
        it.fail_over_to(2);
        it.fail_over_to(1);

        // Without new entries the leader sends only heartbeats, which name the last entry that node 0 has
        // acknowledged.
        it.pause_clients(&[0, 1, 2]);
        it.run_for(2 * SECOND);
        let acknowledged = it.view(0).expect("it runs").last;

        it.hosts[0].copies.truncate(1);
        it.revert_to_last_copies(&[0]);
        it.cut_off(&[0], true);
        it.start(0);
        it.run_for(SECOND);
        while it.view(0).expect("it runs").committed <= acknowledged {
            it.call(0, "INCR n").expect("the copy is its only voter");
        }
        if has_compacted {
            compact(&mut it, &[0]);
        }

        let committed = it.view(0).expect("it runs").committed;
        it.cut_off(&[], true);
        it.run_for(2 * SECOND);
        assert!(it.view(0).is_none_or(|view| view.committed >= committed), "{}", it.describe());
        it.resume_clients(&[1]);
        it.assert_stops(0, 1);
    }
    prove(|| scenario(false), &[Bug::HeartbeatTruncatesCommitted]);
    prove(|| scenario(true), &[Bug::HeartbeatTruncatesCommitted]);
}

fn a_follower_keeps_no_commit_index_of_another_history(prove: Proof) {
    /// One node leads the same term in two histories, and the follower has a message of the first, but none
    /// of its entries. Returns the leader and the follower, unless another node or term has won the second
    /// election.
    fn try_to_lead_twice(delay: u32) -> Option<(Operator, usize, usize)> {
        let mut it = cluster(3, 0, &[]);
        // The former leader is the follower, because after a restart it would always be the first to
        // campaign.
        let [follower, a, b] = it.leader_first();
        it.run_for(delay * 20 * MS);
        it.kill(follower);
        it.copy_volumes(&[a, b]);
        it.run_for(10 * SECOND);
        let (leader, other) = if it.view(a)?.is_leader { (a, b) } else { (b, a) };
        let term = it.view(leader)?.term;

        it.start(follower);
        it.run_in_small_steps_until(|it| it.view(follower).is_some_and(|view| view.term == term));
        it.revert_to_last_copies(&[leader, other]);
        it.cut_off(&[follower], true);
        it.restart(&[leader, other]);
        it.next_write(leader);
        it.view(leader)
            .is_some_and(|view| view.is_leader && view.term == term)
            .then_some((it, leader, follower))
    }

    let scenario = || {
        let (mut it, leader, follower) = (0..12).find_map(try_to_lead_twice).expect("some delay fits");
        it.cut_off(&[], true);
        it.next_write(follower);

        let _client = it.send_command(leader, "SET k v");
        let committed = |it: &Operator, n| it.view(n).expect("it runs").committed;
        let before = committed(&it, leader);
        it.run_in_small_steps_until(|it| committed(it, follower) > before);
        assert!(committed(&it, follower) <= committed(&it, leader), "{}", it.describe());
    };
    prove(scenario, &[Bug::UnmatchedCommitIsKept]);
}

fn a_reverted_leader_does_not_resume_a_forgotten_term(prove: Proof) {
    /// Returns whether node 0 leads once it has learned of that term, unless node 2 has stopped before.
    fn try_to_meet(delay: u32) -> Option<bool> {
        let mut it = cluster(3, 0, &[]);
        it.copy_volumes(&[0, 1]);
        [1, 0, 1, 0].into_iter().for_each(|n| it.fail_over_to(n));
        it.next_write(2);
        let forgotten = it.view(0).expect("it runs").term;

        it.cut_off(&[2], true);
        it.revert_to_last_copies(&[0, 1]);
        it.restart(&[0, 1]);
        it.next_write(0);
        it.fail_over_to(0);
        assert!(it.view(0).expect("it runs").term < forgotten);

        it.run_for(delay * 60 * MS);
        it.cut_off(&[], true);
        let has_learned = |it: &Operator| it.view(0).filter(|view| view.term == forgotten);
        it.run_in_small_steps_until(|it| has_learned(it).is_some() || !it.is_running(2));
        has_learned(&it).map(|view| view.is_leader)
    }

    let scenario = || {
        let leads = Vec::from_iter((0..12).filter_map(try_to_meet));
        assert!(!leads.is_empty() && !leads.contains(&true), "{leads:?}");
    };
    prove(scenario, &[Bug::ForgottenTermIsResumed]);
}

/// Writes and saves until the logs of these hosts no longer have their current entries.
fn compact(it: &mut Operator, hosts: &[usize]) {
    let end = it.view(hosts[0]).expect("it runs").last;
    let is_compacted =
        |it: &Operator| hosts.iter().all(|n| it.view(*n).is_some_and(|view| view.purged > end));
    let has_compacted = (0..8).any(|_| {
        // The slot of this key is in log 0.
        it.call(hosts[0], &format!("SET {{b}}large {}", "x".repeat(2 << 20)));
        it.events.clear();
        hosts.iter().for_each(|n| _ = it.call(*n, "SAVE"));
        it.run_until(5 * SECOND, is_compacted)
    });
    assert!(has_compacted, "{}", it.describe());
}

/// All nodes but the last are reverted while it is down. Returns a write that only it has, and one that all
/// have.
fn abandon_last_node(it: &mut Operator, restarts: usize) -> (WriteId, WriteId) {
    let last = it.hosts.len() - 1;
    let others = Vec::from_iter(0..last);
    let common = it.next_write(0);
    it.run_for(100 * MS);
    it.copy_volumes(&others);
    for _ in 0..restarts {
        it.restart(&others);
        it.next_write(last);
    }
    let abandoned = it.next_write(last);
    it.run_for(2 * SECOND);
    it.world.power_loss(it.hosts[last].sim.machine());
    it.revert_to_last_copies(&others);
    it.restart(&others);
    it.next_write(0);
    (abandoned, common)
}

fn a_node_keeps_the_writes_that_a_reverted_majority_lacks(prove: Proof) {
    fn scenario(west: usize, restarts: usize) {
        let mut it = cluster(3, west, &[]);
        let (abandoned, common) = abandon_last_node(&mut it, restarts);
        let newer = it.next_write(1);
        it.start(2 + west);
        it.assert_stops(2 + west, 0);
        it.assert_lists(2 + west, abandoned, common);
        it.assert_has_write(0, newer);
    }
    prove(|| scenario(0, 0), &[Bug::CommitIndexForgotten]);
    prove(|| scenario(1, 0), &[Bug::LeaderHistoryUnchecked]);
    // The returning voter has the highest term, and knows later starts of the others.
    prove(|| scenario(0, 2), &[]);
}

/// Like [`abandon_last_node`] with three nodes, after which the other two compact their logs beyond the fork.
fn compacted_fork() -> (Operator, WriteId, WriteId) {
    let mut it = cluster(3, 0, &SHORT_LOGS);
    let (abandoned, common) = abandon_last_node(&mut it, 0);
    it.run_for(8 * SECOND);

    // The log is now longer than the abandoned one. Either node may lead later, so both must compact that
    // far.
    compact(&mut it, &[0, 1]);

    it.run_for(SECOND);
    (it, abandoned, common)
}

const SUMMARY: &str = "data/snapshots/.history";

fn lose_summary(it: &mut Operator, n: usize) {
    it.stop(n);
    it.disk(n).apply(&[Op::Remove { path: SUMMARY.into() }]).expect("the node is down");
}

fn a_snapshot_does_not_replace_another_history(prove: Proof) {
    let scenario = || {
        let (mut it, abandoned, common) = compacted_fork();
        it.restart(&[0, 1]);
        it.next_write(0);
        it.start(2);
        it.assert_stops(2, 0);
        it.assert_lists(2, abandoned, common);
    };
    prove(scenario, &[Bug::CompactionForgetsHistory]);
}

fn a_follower_takes_a_lost_summary_from_its_leader(prove: Proof) {
    let scenario = || {
        let (mut it, ..) = compacted_fork();
        for follower in 0..2 {
            lose_summary(&mut it, follower);
            it.start(follower);
            it.next_write(follower);
            if it.leader_first()[0] == follower {
                it.call(follower, "QUORATE FAILOVER").expect("the other node runs");
                it.next_write(follower);
            }
        }
        it.start(2);
        it.assert_stops(2, 0);
    };
    prove(scenario, &[Bug::LostSummaryStaysLost]);
}

/// Destroys record headers near the start of the log.
fn damage_log(it: &mut Operator, n: usize) {
    let names = it.disk(n).list("data/log");
    let segment = names.iter().find(|name| name.ends_with(".log")).expect("it has a log");
    // The header of a segment has 4,096 bytes.
    for at in 4500..4900 {
        it.disk(n).flip_bit(format!("data/log/{segment}"), at, 0).expect("the file is longer");
    }
}

fn a_node_keeps_a_copy_of_a_history_that_the_leader_cannot_compare(prove: Proof) {
    fn scenario(is_damaged: bool) {
        let (mut it, abandoned, _) = compacted_fork();
        (0..2).for_each(|n| lose_summary(&mut it, n));
        it.restart(&[0, 1]);
        it.next_write(0);
        if is_damaged {
            damage_log(&mut it, 2);
        }
        it.start(2);
        it.next_write(2);

        let warnings = it.hosts[2].sim.with_cluster(&it.world, |cluster| cluster.warnings().join("; "));
        assert!(warnings.as_ref().is_some_and(|text| text.contains("dropped-1 has")), "{warnings:?}");
        assert_eq!(it.disk(2).list("data/quarantine").is_empty(), !is_damaged);
        it.stop(2);
        for dir in ["data/log", "data/quarantine"] {
            let files = it.disk(2).list(dir).into_iter().map(|name| Path::new(dir).join(name));
            it.disk(2)
                .apply(&Vec::from_iter(files.map(|path| Op::Remove { path })))
                .expect("the node is down");
        }
        assert!(it.read_disk(2).contains(&abandoned));
    }
    prove(|| scenario(false), &[Bug::UncomparedLogIsReplaced]);
    prove(|| scenario(true), &[Bug::UncomparedLogIsReplaced]);
}

fn a_repair_does_not_cut_off_another_history(prove: Proof) {
    fn scenario(restarts: usize) {
        let mut it = cluster(3, 0, &[]);
        let (abandoned, _) = abandon_last_node(&mut it, restarts);
        it.run_for(10 * SECOND);
        damage_log(&mut it, 2);
        it.start(2);
        it.assert_stops(2, 0);
        assert!(it.read_disk(2).contains(&abandoned));
    }
    prove(|| scenario(0), &[Bug::CommitIndexForgotten]);
    // Both histories may then end in the same term.
    prove(|| scenario(1), &[]);
}

fn the_arbiter_stops_a_copy_from_before_the_standby_joined(prove: Proof) {
    let scenario = || {
        let mut it = (0..).map(Operator::new).find(|it| it.arbiter.is_some()).expect("some seed fits");
        it.create_cluster(1, 1);
        it.run_for(2 * SECOND);
        it.hosts[0].copies.truncate(1);
        it.revert_to_last_copies(&[0]);
        it.destroy(1);

        let since = it.now();
        it.start(0);
        it.run_for(5 * SECOND);
        assert!(it.history.latest(0).is_none_or(|write| write.sent < since));
        let warnings = it.hosts[0].sim.with_cluster(&it.world, |cluster| cluster.warnings().join("; "));
        assert!(warnings.as_ref().is_some_and(|text| text.contains("restored copy")), "{warnings:?}");

        it.continue_from(0);
        it.next_write(0);
    };
    prove(scenario, &[Bug::RegionLeaseIgnored]);
}

#[test]
fn the_arbiter_stops_a_longer_copy_after_a_takeover() {
    let mut it = (0..).map(Operator::new).find(|it| it.arbiter.is_some()).expect("some seed fits");
    it.create_cluster(1, 1);
    it.run_for(2 * SECOND);
    let end = it.view(0).expect("it runs").last;
    it.hosts[0].copies.truncate(1);
    it.revert_to_last_copies(&[0]);
    it.cut_off(&[0], false);
    it.start(0);
    assert!(it.run_until(60 * SECOND, |it| it.view(0).is_some_and(|view| view.last > end)));
    it.next_write(1);

    it.cut_off(&[0], true);
    it.run_for(5 * SECOND);
    let since = it.now();
    it.run_for(5 * SECOND);
    assert!(it.history.latest(0).is_none_or(|write| write.sent < since) && it.is_running(0));
}

#[test]
fn a_restored_region_serves_after_the_removal_of_its_standby() {
    let mut it = (0..).map(Operator::new).find(|it| it.arbiter.is_some()).expect("some seed fits");
    it.create_cluster(1, 1);
    it.copy_volumes(&[0]);
    it.run_for(20 * SECOND);
    it.destroy(1);
    it.revert_to_last_copies(&[0]);
    it.start(0);
    it.next_write(0);

    it.call(0, "QUORATE REGION REMOVE west").expect("east serves");
    it.run_for(3 * SECOND);
    it.next_write(0);
}

#[test]
fn a_region_serves_after_the_removal_of_a_standby_that_has_forgotten_its_takeover() {
    let mut it = (0..).map(Operator::new).find(|it| it.arbiter.is_some()).expect("some seed fits");
    it.create_cluster(1, 1);
    it.copy_volumes(&[1]);
    let copy = it.last_copies(&[1]);
    it.kill(0);
    it.run_for(15 * SECOND);
    it.next_write(1);
    it.revert(1, &copy[0].1);
    it.expect_loss(&copy);
    it.start(0);
    it.run_for(15 * SECOND);

    // One response from west shows that the takeover has failed. West is lost before it stores a new entry.
    it.start(1);
    assert!(it.run_until(5 * SECOND, |it| it.is_serving(0)), "{}", it.describe());
    it.destroy(1);
    it.run_for(3 * SECOND);

    it.call(0, "QUORATE REGION REMOVE west").expect("east serves");
    it.run_for(10 * SECOND);
    it.next_write(0);
}

#[test]
fn a_copy_that_continues_on_a_later_timeline_stops_and_keeps_its_writes() {
    let mut it = cluster(3, 1, &[]);
    it.kill(3);
    it.run_for(2 * SECOND);
    it.call(0, "QUORATE REGION TAKEOVER west").expect("west is silent");
    it.next_write(1);
    it.hosts[0].copies.truncate(1);
    it.revert_to_last_copies(&[0]);
    it.cut_off(&[0], true);
    it.start(0);
    let only_on_copy = it.next_write(0);

    it.cut_off(&[], true);
    it.assert_stops(0, 1);
    assert!(it.read_disk(0).contains(&only_on_copy));
}

#[test]
fn a_restore_fences_the_separate_database_that_it_replaces() {
    let mut it = cluster(1, 0, &[]);
    it.run_for(5 * SECOND);
    it.restore();
    it.heal();
    it.run_for(5 * SECOND);
    let replaced = it.hosts[it.active()[0]].timeline.cluster;

    it.restore_in_place();
    let host = &it.hosts[it.active()[0]];
    let timeline = host.sim.with_cluster(&it.world, |cluster| cluster.consensus().identity().timeline());
    assert!(timeline.expect("it runs").lineage.predecessors.contains(&replaced));
}

#[test]
fn two_histories_without_a_leader_are_reported_until_a_voter_decides() {
    let mut it = cluster(3, 0, &[]);
    abandon_last_node(&mut it, 0);
    let newer = it.next_write(0);
    it.run_for(2 * SECOND);
    it.stop(1);
    it.stop(0);
    it.restart(&[0, 2]);
    it.run_for(3 * SECOND);
    for n in [0, 2] {
        let warnings = it.hosts[n].sim.with_cluster(&it.world, |cluster| cluster.warnings().join("; "));
        assert!(warnings.as_ref().is_some_and(|text| text.contains("different histories")), "{warnings:?}");
    }
    it.start(1);
    it.assert_stops(2, 0);
    it.assert_has_write(0, newer);
}

#[test]
fn a_recovery_continues_from_a_log_that_is_newer_than_its_identity() {
    let mut it = cluster(1, 0, &[]);
    let path = Path::new("data/identity");
    let identity = it.disk(0).read(path).expect("it has started");
    let mut write = 0;
    for _ in 0..6 {
        it.restart(&[0]);
        it.run_for(SECOND);
        write = it.next_write(0);
    }
    it.stop(0);
    let replace = [
        Op::Create { path: path.into(), len: 0 },
        Op::Write { path: path.into(), offset: 0, bufs: vec![identity] },
    ];
    it.disk(0).apply(&replace).expect("the node is down");
    it.start(0);
    it.run_for(3 * SECOND);
    assert!(it.hosts[0].is_superseded);
    it.recover_restored_directory();
    it.assert_has_write(0, write);
}

#[test]
fn a_recovery_from_a_copy_during_a_join_reuses_no_node_id() {
    let mut it = cluster(3, 0, &[]);
    it.revert_to_last_copies(&[0]);
    (1..3).for_each(|n| it.destroy(n));
    it.continue_from(0);

    assert_eq!(Vec::from_iter(it.view(0).expect("it runs").members.into_keys()), [1, 4, 5]);
}

/// Copies these hosts of a cluster, forks it, and reverts them. The new timeline must lose nothing.
fn revert_across(mut it: Operator, hosts: &[usize], fork: fn(&mut Operator)) {
    it.copy_volumes(hosts);
    let copies = it.last_copies(hosts);
    fork(&mut it);
    it.is_healed = false;
    it.heal();
    it.run_for(3 * SECOND);

    assert_eq!(it.risk_of(&copies), Risk::OtherTimelines);
    it.revert_and_heal(&copies, Risk::OtherTimelines);
    it.check_final_state();
    assert_eq!(it.history.violations, []);
}

#[test]
fn a_region_from_before_a_takeover_does_not_displace_the_new_primary() {
    revert_across(cluster(3, 1, &[]), &[0, 1, 2], |it| {
        (0..3).for_each(|n| it.kill(n));
        it.run_for(2 * SECOND);
        it.call(3, "QUORATE REGION TAKEOVER east").expect("east is down");
    });
}

fn a_majority_from_before_a_recovery_is_fenced_again(prove: Proof) {
    let scenario = || {
        revert_across(cluster(3, 0, &[]), &[1, 2], |it| {
            // The injected bug is to affect only the copies.
            (1..3).for_each(|n| it.lose_disk(n));
            (1..3).for_each(|n| it.hosts[n].is_retired = true);
            it.run_for(2 * SECOND);
            it.call(0, "QUORATE RECOVER ACCEPT-LOSS 2 3").expect("the majority is down");
        });
    };
    prove(scenario, &[Bug::RecoveryFencesNobody]);
}

fn a_takeover_outlasts_that_of_a_former_member(prove: Proof) {
    let scenario = || {
        // West takes over, and replaces the only node of east.
        let mut it = cluster(1, 1, &[]);
        it.kill(0);
        it.run_for(2 * SECOND);
        it.call(1, "QUORATE REGION TAKEOVER east").expect("east is down");
        it.call(1, "QUORATE NODE REMOVE 1").expect("west is the primary region");
        it.join(EAST, 1, 1);
        it.run_for(5 * SECOND);

        // The former node starts a later timeline that no member sees.
        it.cut_off(&[0], true);
        it.start(0);
        it.run_for(2 * SECOND);
        it.call(0, "QUORATE REGION TAKEOVER west").expect("it cannot reach west");
        it.kill(0);
        it.cut_off(&[], true);
        it.run_for(2 * SECOND);

        it.call(1, "QUORATE REGION TAKEOVER east").expect("west serves");
        let write = it.next_write(1);
        it.start(0);
        it.run_for(10 * SECOND);
        it.assert_has_write(1, write);
    };
    prove(scenario, &[Bug::TakeoverForgetsFormerMembers]);
}

fn a_stopped_node_stops_without_being_told_again(prove: Proof) {
    let scenario = || {
        let mut it = cluster(3, 0, &[]);
        it.copy_volumes(&[1]);
        it.restart(&[1]);
        it.next_write(1);
        it.run_for(SECOND);
        it.revert_to_last_copies(&[1]);
        it.start(1);
        assert!(it.run_until(10 * SECOND, |it| it.hosts[1].is_superseded));

        it.hosts[1].is_retired = true;
        it.check_stopped_nodes();
        assert_eq!(it.history.violations, []);
    };
    prove(scenario, &[Bug::RestartForgetsRefusal]);
}

fn a_node_that_is_set_aside_has_dropped_no_write(prove: Proof) {
    let scenario = || {
        let mut it = cluster(3, 0, &[]);
        abandon_last_node(&mut it, 0);
        it.start(2);
        it.run_for(5 * SECOND);
        it.destroy(2);

        it.check_kept_writes();
        assert_eq!(it.history.violations, []);
    };
    prove(scenario, &[Bug::CommitIndexForgotten]);
}
