//! The checker `heals`. Once all faults have ended, every member must accept writes, and the backups must
//! catch up.
//!
//! The operator does only what the runbooks prescribe: it starts nodes, removes members that have lost their
//! data directory, and recovers a cluster whose majority needs a damaged node or was reverted.

use std::time::Duration;

use quorate_replica::RaftView;
use quorate_sim::checkers::Promise;

use super::history::FENCING_TIME_MAX;
use super::hosts::name;
use super::{MS, Operator, SECOND};

/// It covers a lease of the arbiter, and the expiry of a failed takeover.
const HEAL_TIMEOUT: Duration = Duration::from_secs(45);
/// How often nodes that have exited are started again.
const RESTART_INTERVAL: Duration = Duration::from_secs(5);

impl Operator {
    pub(super) fn heal(&mut self) {
        self.end_background_faults();
        let damaged = self.hosts_where(|host| host.is_damaged && !host.is_retired);
        if self.is_healed
            && damaged.is_empty()
            && self.active().iter().all(|n| self.history.latest(*n).is_some() && self.is_serving(*n))
            || self.history.has_violated(Promise::Heals)
        {
            return;
        }
        self.note("--- all faults end".to_owned());
        self.cut_off(&[], true);
        // Only a start shows whether a node survives its damage.
        damaged.iter().for_each(|n| self.kill(*n));
        let mut healed = self.wait_until_healed();
        if healed.is_none()
            && damaged.iter().any(|n| {
                self.is_needed_for_majority(*n)
                    || self.is_needed_after_power_loss(*n)
                    || self.has_fenced_all(*n)
            })
        {
            if !self.recover_directory(&self.active()) {
                self.restore();
            }
            healed = self.wait_until_healed();
        }
        if healed.is_none() && self.active().into_iter().any(|n| self.is_needed_copy(n)) {
            healed = self.recover_without_loss();
        }
        if healed.is_none() && self.history.may_need_recovery() {
            self.note(format!("the reverted cluster needs a recovery{}", self.describe()));
            self.recover_restored_directory();
            healed = self.wait_until_healed();
        }
        match healed {
            Some((leader, view)) => self.accept_membership(leader, &view),
            None => {
                self.history.report(Promise::Heals, &format!("the cluster does not heal{}", self.describe()))
            }
        }
    }

    /// Whether a node does not serve, and removals or a recovery have left it as one of at most two voters.
    fn is_needed_for_majority(&self, n: usize) -> bool {
        let needs = |view: RaftView| {
            view.voters.len() <= 2 && self.id_in(&view, n).is_some_and(|id| view.voters.contains(&id))
        };
        !self.has_same_members
            && !self.is_serving(n)
            && (self.hosts[n].voters <= 2
                || self.active().into_iter().filter_map(|host| self.view(host)).any(needs))
    }

    /// Whether a node does not serve, and its unfinished recovery has stopped all others, so that none can
    /// repair it.
    fn has_fenced_all(&self, n: usize) -> bool {
        let start = |host: usize| self.history.start_of(self.hosts[host].timeline);
        let is_fenced = |other: usize| self.hosts[other].is_superseded && start(other) < start(n);
        !self.is_serving(n) && self.active().into_iter().all(|other| other == n || is_fenced(other))
    }

    /// Whether one of three voters refuses to start, while a power loss has left another one recovering. Both
    /// may have forgotten an acknowledgement, so the third must not be elected (R8), and the runbook asks for
    /// a recovery.
    fn is_needed_after_power_loss(&self, n: usize) -> bool {
        let is_recovering = |other: usize| {
            let host = &self.hosts[other];
            host.has_lost_power
                && self.view(other).zip(host.member).is_some_and(|(view, (id, _))| view.voters.contains(&id))
                && host.sim.with_cluster(&self.world, |cluster| cluster.consensus().trusts_its_log())
                    == Some(false)
        };
        let host = &self.hosts[n];
        (host.region, host.voters) == (self.primary, 3)
            && host.error.is_some()
            && !self.is_running(n)
            && self.region(host.region).into_iter().any(is_recovering)
    }

    /// The same for a voter that has stopped after a revert which may lose nothing.
    fn is_needed_copy(&self, n: usize) -> bool {
        let lists_as_voter =
            |view: RaftView| self.id_in(&view, n).is_some_and(|id| view.voters.contains(&id));
        !self.history.may_lose_to_revert()
            && self.hosts[n].is_superseded
            && self.hosts[n].was_in_revert
            && self.active().into_iter().filter_map(|host| self.view(host)).all(lists_as_voter)
            && self.is_needed_after_power_loss(n)
    }

    /// Recovers from the longest log, which must have the last acknowledged write.
    fn recover_without_loss(&mut self) -> Option<(usize, RaftView)> {
        let last = self.history.writes().last()?.id;
        self.recover_one_of(&self.active(), false);
        let (leader, view) = self.wait_until_healed()?;
        if !self.history.latest(leader).is_some_and(|write| write.journal.contains(&last)) {
            self.history.report(Promise::NoLostAck, &format!("the longest log lacks write {last:04x}"));
        }
        Some((leader, view))
    }

    /// Returns the leader of the healed cluster, and its view.
    fn wait_until_healed(&mut self) -> Option<(usize, RaftView)> {
        let (began, mut next_start) = (self.now(), self.now());
        while self.now() < began + HEAL_TIMEOUT {
            if self.now() >= next_start {
                next_start = self.now() + RESTART_INTERVAL;
                self.active().into_iter().for_each(|n| self.start(n));
            }
            self.run_for(250 * MS);
            let leaders = self
                .active()
                .into_iter()
                .filter_map(|n| Some((n, self.view(n).filter(|view| view.is_leader)?)));
            let newest =
                leaders.max_by_key(|(n, view)| (self.history.start_of(self.hosts[*n].timeline), view.term));
            let Some((leader, view)) = newest.filter(|(n, _)| self.has_written(*n, began)) else { continue };
            if !self.has_damaged_successor(leader)
                && self.are_others_quiet(leader, &view, began)
                && !self.remove_lost_member(leader, &view)
                && self.serves(leader, &view, began)
            {
                return Some((leader, view));
            }
        }
        None
    }

    /// Whether the only voter of a later timeline refuses to start. It can fence no node, and the operator
    /// must not give its writes up.
    fn has_damaged_successor(&self, leader: usize) -> bool {
        let start = |n: usize| self.history.start_of(self.hosts[n].timeline);
        let damaged = self.hosts_where(|host| host.is_damaged && !host.is_retired && host.voters == 1);
        damaged.into_iter().any(|n| !self.is_running(n) && start(n) > start(leader))
    }

    fn has_written(&self, n: usize, since: Duration) -> bool {
        let since = since.max(self.now().saturating_sub(2 * SECOND));
        self.is_serving(n)
            && self
                .history
                .latest(n)
                .is_some_and(|write| write.sent > since && write.timeline == self.hosts[n].timeline)
    }

    /// Whether the hosts outside the membership have exited, or `one-writer` has had the time to judge them.
    fn are_others_quiet(&self, leader: usize, view: &RaftView, began: Duration) -> bool {
        let is_quiet = |n: usize| n == leader || self.id_in(view, n).is_some() || !self.is_running(n);
        self.now() > began + 2 * FENCING_TIME_MAX + SECOND || (0..self.hosts.len()).all(is_quiet)
    }

    /// Removes a member whose data directory is gone, was never completed, was given up by a fork, or is
    /// beyond repair. Returns whether there is one.
    fn remove_lost_member(&mut self, leader: usize, view: &RaftView) -> bool {
        let is_lost = |n: &usize| {
            let host = &self.hosts[*n];
            (host.is_damaged || host.is_superseded || host.member.is_none())
                && host.error.is_some()
                && !self.is_running(*n)
        };
        let kept = Vec::from_iter(
            self.active().into_iter().filter(|n| !is_lost(n)).filter_map(|n| self.id_in(view, n)),
        );
        let Some(id) = view.members.keys().find(|id| !kept.contains(id)) else { return false };
        self.expect_removal(&[*id]);
        self.call(leader, &format!("QUORATE NODE REMOVE {id}"));
        true
    }

    fn serves(&self, leader: usize, view: &RaftView, began: Duration) -> bool {
        let (timeline, region) = (self.hosts[leader].timeline, self.hosts[leader].region);
        let follows = |n: usize| {
            let is_trusted = self.hosts[n].sim.with_cluster(&self.world, |cluster| {
                cluster.groups().iter().all(|log| log.trusts_its_log() && log.view().voters == view.voters)
            });
            self.id_in(view, n).is_none_or(|id| {
                self.hosts[n].timeline == timeline
                    && self.has_written(n, began)
                    && is_trusted == Some(true)
                    && view.members[&id].bus == self.hosts[n].sim.bus().to_string()
                    && view.members[&id].region == self.hosts[n].region
                    && self
                        .view(n)
                        .is_some_and(|own| own.voters == view.voters && own.members == view.members)
            })
        };
        let has_voters = view.voters.len() >= 3
            || view.members.values().filter(|member| member.region == region).count() < 3;
        !view.joint
            && has_voters
            && self.active().into_iter().all(follows)
            && self.backups.have_reached(timeline, began)
    }

    /// Retires the hosts that are not members.
    fn accept_membership(&mut self, leader: usize, view: &RaftView) {
        for n in self.active() {
            let is_member = self.id_in(view, n).is_some();
            let host = &mut self.hosts[n];
            if is_member {
                host.has_lost_power = false;
                host.was_in_revert = false;
                host.is_superseded = false;
                (host.may_be_removed, host.is_damaged, host.error, host.voters) =
                    (false, false, None, view.voters.len());
                continue;
            }
            host.is_retired = true;
            if !host.may_be_removed {
                self.history.report(Promise::Heals, &format!("{} is no longer a member", name(n)));
            }
            // Such a node might join when it restarts.
            if host.member.is_none() || host.is_damaged {
                self.destroy(n);
            }
        }
        (self.primary, self.is_healed, self.has_same_members) = (self.hosts[leader].region, true, true);
        self.note(format!(
            "healed: {} leads voters {:?} of {:?}",
            name(leader),
            view.voters,
            view.members.keys()
        ));
    }
}
