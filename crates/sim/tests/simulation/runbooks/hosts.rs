//! The operator's machines, and the service manager that starts their nodes.

use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use quorate_cluster::{BootstrapMode, Cluster, Fenced, Superseded};
use quorate_replica::{Contradicted, RaftView, Secret};
use quorate_sim::checkers::Promise;
use quorate_sim::{CommandLine, SimHost};

use super::clients::Client;
use super::history::{TimelineId, WriteId};
use super::volumes::VolumeCopy;
use super::{MS, Operator, SECOND};

/// A wall clock is wrong by less than this.
pub(super) const CLOCK_ERROR_MS_MAX: i64 = 150;

pub(super) struct Host {
    pub(super) sim: SimHost,
    pub(super) region: &'static str,
    /// The size of its disk.
    pub(super) disk_bytes: Option<u64>,
    pub(super) line: CommandLine,
    pub(super) client: Client,
    /// The node ID and the incarnation, once Raft has started.
    pub(super) member: Option<(u64, u64)>,
    pub(super) timeline: TimelineId,
    /// The bus addresses of all members that the node has known.
    pub(super) known: BTreeSet<String>,
    /// The number of voters when it last served.
    pub(super) voters: usize,
    /// The writes that were found in its files.
    pub(super) has_stored: BTreeSet<WriteId>,
    /// The writes on its reverted volume that were acknowledged only after the copy, and that it has not
    /// served since. The node cannot tell them from entries that were never committed.
    pub(super) pending_in_copy: BTreeSet<WriteId>,
    /// A rewind has emptied its log, and it has not caught up since.
    was_emptied: bool,
    pub(super) ships_backups: bool,
    pub(super) copies: Vec<Rc<VolumeCopy>>,
    pub(super) restart_at: Option<Duration>,
    /// The error with which the node has last exited.
    pub(super) error: Option<String>,
    /// The operator has tried to remove it, or it has joined so recently that a fork may lack it.
    pub(super) may_be_removed: bool,
    /// A fork has given it up, or it has another history than the cluster. It never starts again, even if a
    /// later fork lists it.
    pub(super) is_superseded: bool,
    /// Its volume was reverted, or a revert of others may have abandoned its history.
    pub(super) was_in_revert: bool,
    pub(super) is_damaged: bool,
    /// Since the cluster last healed.
    pub(super) has_lost_power: bool,
    pub(super) has_io_error: bool,
    /// It is no member of the healed cluster. It gets no commands, but may still run and be restarted.
    pub(super) is_retired: bool,
    /// It never runs again.
    pub(super) is_destroyed: bool,
}

/// The name of a host. Its number is that of its machine in the nodes' logs.
pub(super) fn name(n: usize) -> String {
    format!("h{}", n + 3)
}

pub(super) fn timeline_of(cluster: &Cluster) -> TimelineId {
    let identity = cluster.consensus().identity();
    TimelineId { cluster: identity.cluster(), term: identity.timeline().term }
}

impl Operator {
    pub(super) fn add_host(&mut self, region: &'static str) -> usize {
        // It may get those entries from a reverted node.
        let members = self.hosts.iter().filter(|host| !host.is_retired && !host.is_destroyed);
        let pending_in_copy = members.flat_map(|host| &host.pending_in_copy).copied().collect();
        let n = self.hosts.len();
        let sim = SimHost::new(&mut self.world, &name(n), [10, 0, 0, n as u8 + 3].into());
        self.world.step_wall(sim.machine(), self.rng.i64(-CLOCK_ERROR_MS_MAX..CLOCK_ERROR_MS_MAX));
        let config = [&self.config[..], &[("region", region)]].concat();
        let disk_bytes = self.has_finite_disks.then(|| self.rng.u64(8..32) << 20);
        self.world.disk(sim.machine()).set_capacity(disk_bytes);
        self.hosts.push(Host {
            sim,
            disk_bytes,
            region,
            line: CommandLine { config, bootstrap_mode: BootstrapMode::Never, ..CommandLine::default() },
            client: Client::default(),
            member: None,
            timeline: TimelineId::default(),
            known: BTreeSet::new(),
            voters: 0,
            has_stored: BTreeSet::new(),
            pending_in_copy,
            was_emptied: false,
            ships_backups: false,
            copies: Vec::new(),
            restart_at: None,
            error: None,
            may_be_removed: true,
            is_superseded: false,
            was_in_revert: false,
            is_damaged: false,
            has_lost_power: false,
            has_io_error: false,
            is_retired: false,
            is_destroyed: false,
        });
        self.has_same_members = false;
        self.update_links();
        n
    }

    pub(super) fn secret_of(&self, n: usize) -> Option<Secret> {
        let stored = || Secret::parse(&self.disk(n).read("data/cluster-secret").ok()?).ok();
        self.hosts[n].line.secret.clone().or_else(stored)
    }

    /// Starts a node with an empty data directory, `--join`, and a copy of the cluster secret.
    pub(super) fn start_joining(&mut self, n: usize, through: usize) {
        let secret = self.secret_of(through);
        self.hosts[through].line.secret.clone_from(&secret);
        let join = vec![self.hosts[through].sim.bus().to_string()];
        let line = &mut self.hosts[n].line;
        (line.secret, line.join, line.bootstrap_mode) = (secret, join, BootstrapMode::Guarded);
        self.note(format!("{} joins {} through {}", name(n), self.hosts[n].region, name(through)));
        self.start(n);
    }

    /// Adds nodes on new hosts, and waits briefly until they serve.
    pub(super) fn join(&mut self, region: &'static str, count: usize, through: usize) {
        let added = Vec::from_iter((0..count).map(|_| self.add_host(region)));
        added.iter().for_each(|n| self.start_joining(*n, through));
        self.run_until(5 * SECOND, |this| added.iter().all(|n| this.is_serving(*n)));
    }

    pub(super) fn hosts_where(&self, condition: impl Fn(&Host) -> bool) -> Vec<usize> {
        (0..self.hosts.len()).filter(|n| condition(&self.hosts[*n])).collect()
    }

    /// The hosts that are not retired.
    pub(super) fn active(&self) -> Vec<usize> {
        self.hosts_where(|host| !host.is_retired)
    }

    /// The active hosts of a region that have joined.
    pub(super) fn region(&self, region: &str) -> Vec<usize> {
        self.hosts_where(|host| !host.is_retired && host.region == region && host.member.is_some())
    }

    pub(super) fn is_running(&self, n: usize) -> bool {
        self.world.is_running(self.hosts[n].sim.machine())
    }

    pub(super) fn is_serving(&self, n: usize) -> bool {
        self.hosts[n].sim.with_node(&self.world, |_| ()).is_some()
    }

    pub(super) fn view(&self, n: usize) -> Option<RaftView> {
        self.hosts[n].sim.with_cluster(&self.world, Cluster::view)
    }

    /// The node ID of a host in this membership. Two timelines may have given one ID to different hosts.
    pub(super) fn id_in(&self, view: &RaftView, n: usize) -> Option<u64> {
        let host = &self.hosts[n];
        let found = view.members.iter().find(|(_, member)| match host.member {
            Some((_, incarnation)) => member.incarnation == incarnation,
            None => member.bus == host.sim.bus().to_string(),
        });
        found.map(|(id, _)| *id)
    }

    /// Starts a node, unless it runs or is destroyed.
    pub(super) fn start(&mut self, n: usize) {
        if self.is_running(n) || self.hosts[n].is_destroyed {
            return;
        }
        self.note(format!("{} starts", name(n)));
        // The node may rewind its log now.
        self.scan_disk(n);
        self.disk(n).clear_faults();
        self.history.interrupt(n);
        let is_low_on_disk = self.is_low_on_disk(n);
        let host = &mut self.hosts[n];
        (host.restart_at, host.ships_backups, host.has_io_error) = (None, false, is_low_on_disk);
        host.sim.start(&mut self.world, host.line.clone());
    }

    /// Ends a node by SIGKILL or by a power loss. It stays down until it is started.
    pub(super) fn kill(&mut self, n: usize) {
        self.hosts[n].restart_at = None;
        if self.is_running(n) {
            let (machine, loses_power) = (self.hosts[n].sim.machine(), self.one_in(3));
            self.hosts[n].has_lost_power |= loses_power;
            if loses_power {
                self.world.power_loss(machine)
            } else {
                self.world.crash(machine)
            }
            self.note(format!("{} {}", name(n), if loses_power { "loses power" } else { "is killed" }));
        }
    }

    /// Stops a node by SIGTERM, and kills it if that takes too long.
    pub(super) fn stop(&mut self, n: usize) {
        self.note(format!("{} is stopped", name(n)));
        self.hosts[n].sim.stop();
        self.run_until(2 * SECOND, |this| !this.is_running(n));
        self.kill(n);
    }

    /// Gives up a host for good.
    pub(super) fn destroy(&mut self, n: usize) {
        self.kill(n);
        self.note(format!("{} is given up", name(n)));
        (self.hosts[n].is_retired, self.hosts[n].is_destroyed) = (true, true);
    }

    /// Records the node's timeline, and restarts the node when that is due.
    pub(super) fn supervise(&mut self, n: usize) {
        let host = &mut self.hosts[n];
        let look = |cluster: &Cluster| {
            (cluster.node_id(), cluster.consensus().identity().incarnation(), timeline_of(cluster))
        };
        if let Some((id, incarnation, timeline)) = host.sim.with_cluster(&self.world, look) {
            host.member = Some((id, incarnation));
            if std::mem::replace(&mut host.timeline, timeline) != timeline {
                self.history.observe(timeline);
                self.note(format!("{} is node {id} on {timeline}", name(n)));
                // A random time would rarely fall into a fork or a join. The founder gets its first copy once
                // it has written.
                if self.hosts.len() > 1 {
                    self.copy_volumes(&self.active());
                }
            }
            if self.has_backups {
                self.start_shipper(n);
            }
        }
        self.check_trust(n);
        if let Some(Err(error)) = self.hosts[n].sim.exit() {
            self.handle_exit(n, &error);
        }
        if self.hosts[n].restart_at.is_some_and(|time| time <= self.now()) {
            self.start(n);
        }
    }

    /// Only a node that has lost entries may be distrusted.
    fn check_trust(&mut self, n: usize) {
        if self.has_lost_data || self.history.has_violated(Promise::Heals) {
            return;
        }
        let look = |it: &Cluster| (it.consensus().identity().is_distrusted(), it.view().last);
        let Some((is_distrusted, last)) = self.hosts[n].sim.with_cluster(&self.world, look) else { return };

        // A rewind may empty the log. That excuses the node until it serves and is trusted.
        if last == 0 && !self.hosts[n].was_emptied {
            self.hosts[n].was_emptied = self.has_dropped_data(n);
        } else if last > 0 && !is_distrusted && self.history.latest(n).is_some() {
            self.hosts[n].was_emptied = false;
        }
        if is_distrusted && !self.hosts[n].was_emptied {
            self.history.report(Promise::Heals, &format!("{} is distrusted without a cause", name(n)));
        }
    }

    fn handle_exit(&mut self, n: usize, error: &io::Error) {
        let (event, now) = (format!("{} exits: {error}", name(n)), self.now());
        let (host, cause) = (&mut self.hosts[n], error.get_ref());
        if cause.is_some_and(|cause| cause.is::<quorate_replica::Diverged>()) {
            self.history.report(Promise::EqualDigests, &event);
        } else if let Some(contradicted) = Contradicted::of(error) {
            if !host.was_in_revert {
                self.history.report(Promise::Heals, &event);
            }
            host.restart_at = contradicted.needs_restart.then_some(now + 50 * MS);
            host.is_superseded = true;
            host.error = Some(error.to_string());
        } else if host.has_io_error || cause.is_some_and(|cause| cause.is::<Fenced>()) {
            host.restart_at = Some(now + 50 * MS);
        } else if host.may_be_removed || host.is_damaged || host.is_retired {
            host.is_superseded |= cause.is_some_and(|cause| cause.is::<Superseded>());
            host.error = Some(error.to_string());
        } else {
            self.history.report(Promise::Heals, &event);
        }
        self.note(event);
    }

    /// One line for each host that still exists.
    pub(super) fn describe(&self) -> String {
        let line = |n: usize| {
            let (host, serves) = (&self.hosts[n], self.is_serving(n));
            let state = match self.view(n) {
                Some(RaftView { term, leader, last, committed, voters, members, .. }) => format!(
                    "term {term:x}, leader {leader:?}, committed {committed} of {last}, voters {voters:?} of \
                     {:?}, serves: {serves}",
                    members.keys()
                ),
                None => if self.is_running(n) { "starting" } else { "down" }.to_owned(),
            };
            let (id, retired) =
                (host.member.unwrap_or_default().0, if host.is_retired { ", retired" } else { "" });
            let warnings = host.sim.with_cluster(&self.world, Cluster::warnings).unwrap_or_default();
            format!(
                "\n  {} (node {id}, {}{retired}) on {}: {state} {warnings:?}",
                name(n),
                host.region,
                host.timeline
            )
        };
        self.hosts_where(|host| !host.is_destroyed).into_iter().map(line).collect()
    }
}
