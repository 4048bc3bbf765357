//! Draws a procedure, and runs those that do not start a timeline.

use std::time::Duration;

use quorate_cluster::BootstrapMode;
use quorate_resp::Value;
use quorate_sim::checkers::Promise;

use super::hosts::name;
use super::{EAST, Operator, SECOND, WEST, other};

/// How often the operator tries a command that must succeed.
const ATTEMPTS_MAX: usize = 6;
/// Forks that know nothing of each other are ordered by the second of their wall clocks.
const FORK_INTERVAL_MIN: Duration = Duration::from_millis(1500);
const REGION_NODES_MAX: usize = 4;

/// The name, the weight with one region and with two, and the steps.
type Procedure = (&'static str, [usize; 2], fn(&mut Operator));

const PROCEDURES: [Procedure; 17] = [
    ("restart after an outage", [5, 3], Operator::restart_after_outage),
    ("replace a disk", [2, 1], Operator::replace_disk),
    ("add nodes", [2, 5], Operator::add_nodes),
    ("remove a node", [1, 1], Operator::remove_node),
    ("change addresses", [2, 1], Operator::change_addresses),
    ("add a region", [3, 0], Operator::add_region),
    ("remove a region", [0, 3], Operator::remove_region),
    ("switch over", [0, 2], Operator::switch_over),
    ("fail back", [0, 1], Operator::fail_back),
    ("take over", [0, 9], Operator::take_over),
    ("QUORATE RECOVER", [5, 2], Operator::recover_online),
    ("quorate recover", [2, 1], Operator::recover_offline),
    ("restore", [1, 1], Operator::restore),
    ("restore --replace", [1, 1], Operator::restore_in_place),
    ("revert volumes", [6, 4], Operator::revert_volumes),
    ("restore all volumes", [1, 1], Operator::restore_volumes),
    ("an emergency command without an emergency", [1, 2], Operator::false_alarm),
];

impl Operator {
    pub(super) fn run_procedure(&mut self) {
        self.run_for(FORK_INTERVAL_MIN.saturating_sub(self.history.epoch_age()));
        let column = usize::from(!self.region(EAST).is_empty() && !self.region(WEST).is_empty());
        let weighted =
            PROCEDURES.iter().flat_map(|procedure| std::iter::repeat_n(procedure, procedure.1[column]));
        let (title, _, steps) = self.rng.choice(Vec::from_iter(weighted)).expect("there are procedures");
        self.note(format!("--- {title}"));
        self.copy_volumes(&self.active());
        self.faults.is_enabled = !self.one_in(3);
        if !self.is_healed && self.one_in(4) {
            // The nodes that an earlier procedure has left down return by themselves.
            (0..self.hosts.len()).for_each(|n| self.start(n));
        }
        if self.one_in(4) {
            let _connections =
                Vec::from_iter(self.active().into_iter().map(|n| self.send_command(n, "BGSAVE")));
            self.wait(50..200);
        }
        let primary = self.primary;
        steps(self);
        self.is_healed = false;
        // With an arbiter the primary changes by itself, so the operator may not know which region to remove
        // after an outage.
        if self.arbiter.is_some() && self.primary != primary && self.rng.bool() {
            self.note("--- remove a region".to_owned());
            self.remove_region();
        }
    }

    /// One of these hosts, and a running one if there is any.
    pub(super) fn pick_running(&mut self, hosts: &[usize]) -> Option<usize> {
        let running = Vec::from_iter(hosts.iter().copied().filter(|n| self.is_running(*n)));
        self.pick(if running.is_empty() { hosts } else { &running })
    }

    /// Whether a command that follows its runbook must succeed.
    pub(super) fn is_intact(&self) -> bool {
        self.is_healed && self.active().iter().all(|n| !self.hosts[*n].is_damaged)
    }

    /// Runs a command at one of `hosts`, and sometimes at a second one at the same time. Returns the host and
    /// its reply on success.
    pub(super) fn attempt(&mut self, hosts: &[usize], line: &str) -> Option<(usize, Value)> {
        let (first, n) = (self.pick_running(hosts)?, self.pick_running(hosts)?);
        let _concurrent = self.one_in(5).then(|| self.send_command(first, line));
        Some((n, self.call(n, line)?))
    }

    /// Repeats a command that has failed, as the runbooks advise.
    pub(super) fn insist(&mut self, hosts: &[usize], line: &str) -> Option<(usize, Value)> {
        let attempts = if self.is_intact() { ATTEMPTS_MAX } else { 2 };
        for attempt in 0..ATTEMPTS_MAX {
            if attempt >= attempts && !self.is_interrupted {
                break;
            }
            if let Some(done) = self.attempt(hosts, line) {
                return Some(done);
            }
            self.end_background_faults();
            self.wait(500..2500);
        }
        if self.is_intact() && !hosts.is_empty() {
            self.history.report(Promise::Heals, &format!("{line} keeps failing{}", self.describe()));
        }
        None
    }

    /// Heals the cluster before a procedure that needs it. Background faults then resume.
    fn heal_first(&mut self) {
        let had_faults = self.faults.is_enabled;
        self.heal();
        self.faults.is_enabled = had_faults;
    }

    /// The nodes of a region fail one after the other, a file is damaged, and they return one after the
    /// other.
    fn restart_after_outage(&mut self) {
        self.heal_first();
        let region = if self.region(other(self.primary)).len() >= 3 && self.one_in(3) {
            other(self.primary)
        } else {
            self.primary
        };
        let mut hosts = self.region(region);
        self.rng.shuffle(&mut hosts);
        for n in hosts.clone() {
            if self.one_in(6) {
                self.stop(n)
            } else {
                self.kill(n)
            }
            self.wait(500..2500);
        }
        // In the worst case the first node lags, the second is damaged, and the only good copy returns last.
        if self.one_in(3) {
            self.rng.shuffle(&mut hosts);
        }
        hosts.get(1).into_iter().for_each(|n| self.damage(*n));
        for n in hosts {
            self.start(n);
            self.wait(500..4000);
        }
    }

    fn replace_disk(&mut self) {
        self.heal();
        let spare =
            self.hosts_where(|host| !host.is_retired && (host.voters >= 3 || host.region != self.primary));
        let Some(n) = self.pick(&spare) else { return };
        let Some((id, _)) = self.hosts[n].member else { return };
        self.lose_disk(n);
        if self.one_in(3) {
            // The service manager starts the node before the operator arrives. It must not create a second
            // cluster.
            (self.hosts[n].line.join, self.hosts[n].line.bootstrap_mode) =
                (Vec::new(), BootstrapMode::Guarded);
            self.start(n);
            if !self.run_until(5 * SECOND, |this| !this.is_running(n)) {
                self.history
                    .report(Promise::OneWriter, &format!("{} runs with an empty data directory", name(n)));
            }
        }
        self.faults.is_enabled = self.rng.bool();
        let others = Vec::from_iter(self.active().into_iter().filter(|host| *host != n));
        self.attempt(&others, &format!("QUORATE NODE REMOVE {id}"));
        self.pick(&others).into_iter().for_each(|through| self.start_joining(n, through));
        self.wait(0..2000);
        self.heal();
    }

    fn add_nodes(&mut self) {
        let has_standby = !self.region(other(self.primary)).is_empty();
        let region = if has_standby && !self.one_in(4) { other(self.primary) } else { self.primary };
        let hosts = self.region(region);
        // Nodes are often added because one has failed.
        if let Some(n) = self.pick(&hosts).filter(|_| !self.one_in(3)) {
            self.kill(n);
        }
        let count = if self.one_in(4) { 1 } else { 2 }.min(REGION_NODES_MAX.saturating_sub(hosts.len()));
        self.pick_running(&self.active()).into_iter().for_each(|through| self.join(region, count, through));
    }

    /// Records that the operator is about to remove these members, on whichever timeline they have these IDs.
    pub(super) fn expect_removal(&mut self, ids: &[u64]) {
        self.has_same_members = false;
        for host in &mut self.hosts {
            host.may_be_removed |= host.member.is_some_and(|(id, _)| ids.contains(&id));
        }
    }

    fn remove_node(&mut self) {
        let hosts = self.active();
        let Some((id, _)) = self.pick(&hosts).and_then(|n| self.hosts[n].member) else { return };
        self.expect_removal(&[id]);
        for _ in 0..self.rng.u8(1..=2) {
            self.attempt(&hosts, &format!("QUORATE NODE REMOVE {id}"));
        }
    }

    /// Moves one node, which needs no further action, or all of them, which then need `--join`.
    fn change_addresses(&mut self) {
        let (mut hosts, moves_one) = (self.active(), self.is_healed && self.one_in(3));
        self.rng.shuffle(&mut hosts);
        hosts.truncate(if moves_one { 1 } else { hosts.len() });
        let network = self.rng.u8(1..200);
        for n in hosts.clone() {
            if self.rng.bool() {
                self.stop(n)
            } else {
                self.kill(n)
            }
            self.hosts[n].sim.move_to(&mut self.world, [10, network, 0, n as u8 + 3].into());
            self.note(format!("{} moves to {}", name(n), self.hosts[n].sim.bus()));
        }
        for n in hosts.clone() {
            if !moves_one {
                let others = hosts.iter().filter(|host| **host != n);
                self.hosts[n].line.join =
                    others.map(|host| self.hosts[*host].sim.bus().to_string()).collect();
            }
            self.start(n);
        }
    }

    fn add_region(&mut self) {
        self.heal_first();
        let count = if self.rng.bool() { 1 } else { 3 };
        self.pick_running(&self.active())
            .into_iter()
            .for_each(|through| self.join(other(self.primary), count, through));
    }

    /// Removes the standby, which may be unreachable. Or asks the wrong region, which may take itself for the
    /// primary.
    fn remove_region(&mut self) {
        let kept = if self.rng.bool() { self.primary } else { other(self.primary) };
        let (hosts, removed) = (self.region(kept), self.region(other(kept)));
        if !self.one_in(3) {
            self.cut_off(&removed, true);
        }
        hosts.iter().for_each(|n| self.start(*n));
        self.wait(0..4000);
        self.has_same_members = false;
        removed.iter().for_each(|n| self.hosts[*n].may_be_removed = true);
        for _ in 0..self.rng.u8(1..=2) {
            if let Some((at, _)) = self.attempt(&hosts, &format!("QUORATE REGION REMOVE {}", other(kept))) {
                removed.iter().for_each(|n| self.history.record_removal(*n, self.hosts[at].timeline));
            }
        }
    }

    fn switch_to(&mut self, region: &'static str) {
        if !self.region(region).is_empty()
            && self.insist(&self.active(), &format!("QUORATE REGION SWITCH {region}")).is_some()
        {
            self.primary = region;
        }
    }

    fn switch_over(&mut self) {
        let region = other(self.primary);
        (0..self.rng.u8(1..=2)).for_each(|_| self.switch_to(region));
    }

    /// Lets the other region rejoin, reviews and deletes the lost-writes files, and switches to that region.
    fn fail_back(&mut self) {
        self.heal_first();
        self.active().into_iter().for_each(|n| self.delete_lost_writes(n));
        self.switch_to(other(self.primary));
    }
}
