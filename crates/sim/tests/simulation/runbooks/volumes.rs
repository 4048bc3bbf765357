//! Copies the volumes of nodes at any time, and later reverts one, several or all nodes to such copies.
//!
//! A copy may be from an earlier timeline, from a history that was abandoned, or of a member that was
//! replaced since. [`Risk`] says what a revert may lose.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use quorate_cluster::Cluster;
use quorate_sim::DirImage;
use quorate_sim::checkers::Promise;

use super::super::DATA;
use super::clients::Client;
use super::history::{TimelineId, WriteId};
use super::hosts::{name, timeline_of};
use super::{Operator, SECOND};

/// A host keeps its first copy, and the most recent ones up to this total.
const COPIES_MAX: usize = 32;
/// How long a node that has stopped may try to inform the others.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// An atomic copy of a data directory.
pub(super) struct VolumeCopy {
    image: DirImage,
    member: Option<(u64, u64)>,
    timeline: TimelineId,
    time: Duration,
    /// The start count and the voters, if the node was serving.
    serving: Option<(u64, Vec<u64>)>,
    writes: BTreeSet<WriteId>,
    /// Those of them that were not acknowledged yet, here or in the copy that this volume comes from.
    pending: BTreeSet<WriteId>,
}

/// What a revert may lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Risk {
    /// Nothing. It affects a minority of the voters, and the other members know a later start of each of
    /// them.
    Nothing,
    /// Nothing of the current timeline, for the same reasons. But the copies may serve on an earlier one
    /// until they are fenced.
    OtherTimelines,
    /// The writes that a copy lacks. No node that has them may drop them.
    LaterWrites,
}

fn start_count(cluster: &Cluster) -> u64 {
    cluster.consensus().identity().start()
}

/// The writes that each copy has, and that were acknowledged by then. The entry of a pending write may have
/// had no effect: if it meets a lock, the write is proposed again.
fn writes_in_all(copies: &[(usize, Rc<VolumeCopy>)]) -> BTreeSet<WriteId> {
    copies
        .iter()
        .map(|(_, copy)| &copy.writes - &copy.pending)
        .reduce(|all, next| &all & &next)
        .unwrap_or_default()
}

impl Operator {
    /// Copies volumes at the same moment, whatever their nodes are doing. Leaves out those that are damaged
    /// or have no member.
    pub(super) fn copy_volumes(&mut self, hosts: &[usize]) {
        for &n in hosts {
            if self.hosts[n].is_damaged || self.hosts[n].member.is_none() {
                continue;
            }
            let state = self.hosts[n].sim.with_cluster(&self.world, |it| (start_count(it), it.view().voters));
            let serving = state.filter(|_| self.is_serving(n));
            let image = self.disk(n).image(DATA);
            let writes = self.read_disk(n);
            let acknowledged = self.history.writes().iter().map(|write| write.id).collect();
            // The bytes of a truncated entry stay in its segment.
            let pending = &(&writes - &acknowledged) | &self.hosts[n].pending_in_copy;

            let host = &mut self.hosts[n];
            if host.copies.len() == COPIES_MAX {
                host.copies.remove(1);
            }
            host.copies.push(Rc::new(VolumeCopy {
                image,
                member: host.member,
                timeline: host.sim.with_cluster(&self.world, timeline_of).unwrap_or(host.timeline),
                time: self.world.now(),
                serving,
                writes,
                pending,
            }));
        }
    }

    /// Kills a node, and puts a copy in the place of its volume.
    pub(super) fn revert(&mut self, n: usize, copy: &VolumeCopy) {
        self.kill(n);
        self.give_up_disk(n);
        self.has_lost_data = true;
        self.disk(n).restore(DATA, &copy.image).expect("no process uses the data directory");
        let VolumeCopy { time, timeline, serving, .. } = copy;
        self.note(format!(
            "{} is reverted to {time:?} on {timeline}, start and voters: {serving:?}",
            name(n)
        ));

        let host = &mut self.hosts[n];
        // A reply that is still under way would be attributed to the timeline of the copy.
        if host.timeline != copy.timeline {
            host.client = Client::default();
        }
        host.member = copy.member;
        host.pending_in_copy.clone_from(&copy.pending);
        host.timeline = copy.timeline;
        host.error = None;
        host.is_damaged = false;
        host.is_superseded = false;
        host.may_be_removed = true;
        host.was_in_revert = true;
        self.has_same_members = false;
        self.is_healed = false;
    }

    /// Reverts volumes and starts their nodes, without a recovery.
    pub(super) fn revert_volumes(&mut self) {
        // Otherwise the revert meets whatever the last procedure has left, and the background faults go on.
        let is_settled = !self.one_in(4);
        if is_settled {
            self.heal();
        }

        // Copies from before a fork are a small share of all. The nodes that the fork has given up have them
        // too.
        let current = self.current_timeline();
        let is_before_fork = |copy: &VolumeCopy| copy.timeline != current;
        let forked =
            self.hosts_where(|host| !host.is_destroyed && host.copies.iter().any(|it| is_before_fork(it)));
        let crosses_fork = !forked.is_empty() && !self.one_in(3);
        let mut hosts = if crosses_fork { forked } else { self.active() };
        self.rng.shuffle(&mut hosts);
        hosts.truncate([1, 1, self.rng.usize(1..=hosts.len()), hosts.len()][self.rng.usize(..4)]);
        if is_settled {
            self.copy_and_move_on(&hosts);
        }

        let copies = self.choose_copies(&hosts, |copy| !crosses_fork || is_before_fork(copy));
        let risk = if is_settled { self.risk_of(&copies) } else { Risk::LaterWrites };
        self.revert_and_heal(&copies, risk);
    }

    /// The timeline of the healed cluster.
    fn current_timeline(&self) -> TimelineId {
        self.hosts[self.active()[0]].timeline
    }

    pub(super) fn revert_and_heal(&mut self, copies: &[(usize, Rc<VolumeCopy>)], risk: Risk) {
        self.note(format!("the revert may lose: {risk:?}"));
        self.revert_and_start(copies, risk);
        self.heal();

        // The next writes show which ones are abandoned.
        self.run_for(2 * SECOND);
        self.history.end_revert(self.current_timeline());
        self.check_stopped_nodes();
        self.check_kept_writes();
    }

    fn revert_and_start(&mut self, copies: &[(usize, Rc<VolumeCopy>)], risk: Risk) {
        let hosts = Vec::from_iter(copies.iter().map(|(n, _)| *n));
        let current = self.current_timeline();
        let mut others = self.active();
        others.retain(|n| !hosts.contains(n));
        self.rng.shuffle(&mut others);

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
        match risk {
            Risk::Nothing => {}
            Risk::OtherTimelines => {
                self.history.begin_revert(writes_in_all(copies), Some(current));
                self.hosts.iter_mut().for_each(|host| host.was_in_revert |= host.is_retired);
            }
            Risk::LaterWrites => self.expect_loss(copies),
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
    }

    /// A node that has stopped must stop at every start, without being told again.
    pub(super) fn check_stopped_nodes(&mut self) {
        for n in self.hosts_where(|host| host.is_superseded && host.is_retired && !host.is_destroyed) {
            self.cut_off(&[n], false);
            self.start(n);
            self.run_until(STOP_TIMEOUT, |this| !this.is_running(n) || this.is_serving(n));
            if self.is_running(n) {
                self.history.report(Promise::OneWriter, &format!("{} had stopped, and runs again", name(n)));
            }
            self.cut_off(&[], true);
        }
    }

    /// Each node must keep or list its acknowledged writes, even if it has stopped or a recovery has set it
    /// aside.
    pub(super) fn check_kept_writes(&mut self) {
        let on_disks = Vec::from_iter((0..self.hosts.len()).map(|n| self.read_disk(n)));
        for (n, stored) in on_disks.iter().enumerate() {
            self.history.check_dropped(n, &self.hosts[n].has_stored, stored);
        }
    }

    /// The runbook for a restore of all volumes. Sometimes the other nodes return with their current volumes.
    pub(super) fn restore_volumes(&mut self) {
        let is_settled = !self.one_in(4);
        if is_settled {
            self.heal();
            self.copy_and_move_on(&self.active());
        }
        self.end_background_faults();
        let copies = self.choose_copies(&self.active(), |copy| !copy.writes.is_empty());
        let Some((n, copy)) = self.rng.choice(copies) else { return };

        let others_return = is_settled && self.rng.bool();
        for other in self.hosts_where(|host| !host.is_destroyed) {
            if other == n || (others_return && !self.hosts[other].is_retired) {
                self.kill(other);
            } else {
                self.destroy(other);
            }
        }
        self.revert(n, &copy);
        self.continue_from(n);
        self.heal();
        self.check_stopped_nodes();
        self.check_kept_writes();
    }

    /// Copies volumes, and lets the healed cluster write more.
    fn copy_and_move_on(&mut self, hosts: &[usize]) {
        self.copy_volumes(hosts);
        if self.rng.bool() {
            self.restart(hosts);
        }
        self.is_healed = false;
        self.heal();
        self.wait(3000..4000);
    }

    /// Picks a copy for each host that has one: the first, the last, the one nearest to a common time, or
    /// any.
    fn choose_copies(
        &mut self,
        hosts: &[usize],
        is_usable: impl Fn(&VolumeCopy) -> bool,
    ) -> Vec<(usize, Rc<VolumeCopy>)> {
        let kind = self.rng.u8(..6);
        let time = self.now().mul_f64(self.rng.f64());
        let choose = |n: &usize| {
            let mut usable = self.hosts[*n].copies.iter().filter(|copy| is_usable(copy));
            let copy = match kind {
                0 => usable.next(),
                1 | 2 => usable.next_back(),
                3 | 4 => usable.min_by_key(|copy| copy.time.abs_diff(time)),
                _ => self.rng.choice(Vec::from_iter(usable)),
            };
            Some((*n, copy?.clone()))
        };
        hosts.iter().filter_map(choose).collect()
    }

    pub(super) fn restart(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|n| self.kill(*n));
        hosts.iter().for_each(|n| self.start(*n));
    }

    /// The risk of a revert in a healed cluster.
    pub(super) fn risk_of(&self, copies: &[(usize, Rc<VolumeCopy>)]) -> Risk {
        let Some(view) = self.view(self.active()[0]) else { return Risk::LaterWrites };
        let current = self.current_timeline();
        let is_voter = |n: usize| self.id_in(&view, n).is_some_and(|id| view.voters.contains(&id));
        let of_voters = Vec::from_iter(copies.iter().filter(|(n, _)| is_voter(*n)));
        let is_minority = 2 * of_voters.len() < view.voters.len();
        if !is_minority || !of_voters.iter().all(|(n, copy)| self.is_recognizable(*n, copy)) {
            return Risk::LaterWrites;
        }

        let is_earlier =
            |copy: &VolumeCopy| self.history.start_of(copy.timeline) < self.history.start_of(current);
        let has_same_voters =
            |copy: &VolumeCopy| copy.serving.as_ref().is_some_and(|(_, voters)| *voters == view.voters);
        if copies.iter().all(|(_, copy)| copy.timeline == current && has_same_voters(copy)) {
            Risk::Nothing
        } else if copies.iter().all(|(_, copy)| is_earlier(copy)) {
            Risk::OtherTimelines
        } else {
            Risk::LaterWrites
        }
    }

    /// Whether even a lagging member can tell a copy from the node that now runs on its host.
    fn is_recognizable(&self, n: usize, copy: &VolumeCopy) -> bool {
        let host = &self.hosts[n];
        let start = host.sim.with_cluster(&self.world, start_count);
        copy.member != host.member
            || copy.timeline.cluster != host.timeline.cluster
            || copy.serving.as_ref().is_some_and(|(copied, _)| Some(*copied) < start)
    }

    /// Any node may now be the one that cannot continue.
    pub(super) fn expect_loss(&mut self, copies: &[(usize, Rc<VolumeCopy>)]) {
        self.history.begin_revert(writes_in_all(copies), None);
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
