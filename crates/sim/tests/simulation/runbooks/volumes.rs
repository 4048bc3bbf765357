//! Copies the volumes of running nodes at any time, and later reverts one, several or all nodes to such copies.
//!
//! A revert is *survivable* if it affects a minority of the voters, and the other members know a later start of that node. It must lose
//! nothing. Any other revert may lose the writes that a copy lacks, but no node that has them may drop them.

use std::collections::BTreeSet;
use std::rc::Rc;

use quorate_cluster::Cluster;
use quorate_sim::DirImage;

use super::super::DATA;
use super::history::{TimelineId, WriteId};
use super::hosts::name;
use super::{Operator, SECOND};

/// A host keeps its first copy, and the most recent ones up to this total.
const COPIES_MAX: usize = 3;

/// An atomic copy of a data directory.
pub(super) struct VolumeCopy {
    image: DirImage,
    member: Option<(u64, u64)>,
    timeline: TimelineId,
    start: u64,
    voters: Vec<u64>,
    writes: BTreeSet<WriteId>,
}

fn start_count(cluster: &Cluster) -> u64 {
    cluster.consensus().identity().start()
}

impl Operator {
    /// Copies the volumes of those hosts that serve, all at the same moment.
    pub(super) fn copy_volumes(&mut self, hosts: &[usize]) {
        for &n in hosts {
            let state = self.hosts[n].sim.with_cluster(&self.world, |it| (start_count(it), it.view().voters));
            let Some((start, voters)) = state.filter(|_| self.is_serving(n) && !self.hosts[n].is_damaged)
            else {
                continue;
            };
            self.note(format!("the volume of {} is copied in start {start}", name(n)));
            let image = self.disk(n).image(DATA);
            let writes = self.read_disk(n);

            let host = &mut self.hosts[n];
            if host.copies.len() == COPIES_MAX {
                host.copies.remove(1);
            }
            host.copies.push(Rc::new(VolumeCopy {
                image,
                member: host.member,
                timeline: host.timeline,
                start,
                voters,
                writes,
            }));
        }
    }

    /// Kills a node, and puts a copy in the place of its volume.
    pub(super) fn revert(&mut self, n: usize, copy: &VolumeCopy) {
        self.kill(n);
        self.give_up_disk(n);
        self.disk(n).restore(DATA, &copy.image).expect("no process uses the data directory");
        self.note(format!("{} is reverted to start {}, with voters {:?}", name(n), copy.start, copy.voters));
        self.hosts[n].may_be_removed = true;
        self.hosts[n].was_in_revert = true;
        self.has_same_members = false;
        self.is_healed = false;
    }

    /// Reverts volumes and starts their nodes, without a recovery.
    pub(super) fn revert_volumes(&mut self) {
        self.heal();
        let mut hosts = self.active();
        self.rng.shuffle(&mut hosts);
        let count = [1, 1, self.rng.usize(1..=hosts.len()), hosts.len()][self.rng.usize(..4)];
        let others = hosts.split_off(count);
        let copies = self.choose_copies(&hosts);
        let is_survivable = matches!(&copies[..], [(n, copy)] if self.is_survivable(*n, copy));

        // In the worst case one node lags, and the only complete copy returns last.
        if self.rng.bool() {
            for &n in &others[..others.len().min(1)] {
                self.kill(n);
            }
            self.wait(3500..5000);
            others.iter().for_each(|n| self.kill(*n));
        }
        others.iter().for_each(|n| self.scan_disk(*n));
        copies.iter().for_each(|(n, copy)| self.revert(*n, copy));
        if !is_survivable {
            self.expect_loss(&copies);
        }

        others.iter().take(1).chain(&hosts).for_each(|n| self.start(*n));
        // The operator restarts a node that does not come up.
        for _ in 0..self.rng.u8(..3) {
            self.wait(500..3000);
            self.restart(&Vec::from_iter(hosts.iter().copied().filter(|n| !self.is_serving(*n))));
        }
        self.wait(1000..8000);
        others.iter().for_each(|n| self.start(*n));
        self.run_for(3 * SECOND);

        // A leader refuses a node that has less than it acknowledged, until that leader restarts.
        let is_distrusted = |it: &Cluster| it.consensus().identity().is_distrusted();
        if hosts.iter().any(|n| self.hosts[*n].sim.with_cluster(&self.world, is_distrusted) == Some(true)) {
            self.restart(&others);
        }
        self.heal();
        // The next writes show which ones are abandoned.
        self.run_for(2 * SECOND);
        self.history.end_revert();
    }

    /// The runbook for a restore of all volumes.
    pub(super) fn restore_volumes(&mut self) {
        self.heal();
        let hosts = self.active();
        for (n, copy) in self.choose_copies(&hosts) {
            self.revert(n, &copy);
        }
        self.recover_restored_directory();
        self.heal();
    }

    /// Picks a recent or an old copy for each host. The cluster has healed, and has written since.
    fn choose_copies(&mut self, hosts: &[usize]) -> Vec<(usize, Rc<VolumeCopy>)> {
        self.copy_volumes(hosts);
        if self.rng.bool() {
            self.restart(hosts);
        }
        self.is_healed = false;
        self.heal();
        self.wait(3000..4000);

        let wants_oldest = self.rng.bool();
        let choose = |n: &usize| {
            let host = &self.hosts[*n];
            let mut usable =
                host.copies.iter().filter(|it| it.member == host.member && it.timeline == host.timeline);
            let copy = if wants_oldest { usable.next() } else { usable.next_back() };
            Some((*n, copy?.clone()))
        };
        hosts.iter().filter_map(choose).collect()
    }

    pub(super) fn restart(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|n| self.kill(*n));
        hosts.iter().for_each(|n| self.start(*n));
    }

    fn is_survivable(&self, n: usize, copy: &VolumeCopy) -> bool {
        let is_survivable = |cluster: &Cluster| {
            let voters = cluster.view().voters;
            let is_minority = voters.len() >= 3 || !voters.contains(&cluster.node_id());
            is_minority && voters == copy.voters && start_count(cluster) > copy.start
        };
        self.hosts[n].sim.with_cluster(&self.world, is_survivable) == Some(true)
    }

    /// Any node may now be the one that cannot continue.
    pub(super) fn expect_loss(&mut self, copies: &[(usize, Rc<VolumeCopy>)]) {
        let in_all = copies.iter().map(|(_, copy)| copy.writes.clone()).reduce(|all, next| &all & &next);
        self.history.begin_revert(in_all.unwrap_or_default());
        for host in &mut self.hosts {
            host.may_be_removed = true;
            host.was_in_revert = true;
        }
        // A copy may list a node that was removed since.
        self.hosts_where(|host| host.is_retired && !host.is_destroyed)
            .into_iter()
            .for_each(|n| self.destroy(n));
    }
}
