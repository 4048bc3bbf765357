//! Faults of nodes and links. Short ones happen in the background, also during a command. Outages last until
//! the operator ends them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_sim::{NodeId, OpKind, SimClient, SimHost};

use super::history::WriteId;
use super::hosts::name;
use super::{MS, Operator};

/// A node stops if its log needs a segment that does not fit.
const SEGMENT_BYTES: u64 = 1_100_000;

/// A background fault that lasts until the next one is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShortFault {
    Paused,
    Isolated,
    /// The host receives, but cannot send.
    Muted,
    /// Another program takes most of the free disk space.
    LowOnDisk,
}

#[derive(Default)]
pub(super) struct Faults {
    /// Whether background faults happen.
    pub(super) is_enabled: bool,
    /// The writes in the damaged files of each host.
    pub(super) damaged_writes: BTreeMap<usize, BTreeSet<WriteId>>,
    next: Duration,
    current: Option<(usize, ShortFault)>,
    /// One side of a partition, and whether it reaches the arbiter.
    cut_off: Vec<usize>,
    reaches_arbiter: bool,
    blocked: BTreeSet<(NodeId, NodeId)>,
    /// The connection of the last background command.
    command: Option<SimClient>,
}

impl Operator {
    pub(super) fn step_faults(&mut self) {
        if self.now() < self.faults.next {
            return;
        }
        self.end_short_fault();
        self.faults.next = self.now() + MS * self.rng.u32(200..2000);
        let existing = self.hosts_where(|host| !host.is_destroyed);
        let Some(n) = self.pick(&existing).filter(|_| self.faults.is_enabled) else { return };
        if self.hosts[n].is_retired {
            return self.start(n);
        }
        if !self.is_running(n) {
            return;
        }
        match self.rng.u8(..14) {
            0 | 1 => {
                self.kill(n);
                self.hosts[n].restart_at = Some(self.faults.next);
            }
            2 => self.begin_short_fault(n, ShortFault::Paused),
            3 => self.begin_short_fault(n, ShortFault::Isolated),
            4 => self.begin_short_fault(n, ShortFault::Muted),
            5 => {
                let kind = if self.rng.bool() { OpKind::Write } else { OpKind::Sync };
                self.note(format!("{} gets an I/O error at a {kind:?}", name(n)));
                self.disk(n).fail(kind, self.rng.u32(..3));
                self.hosts[n].has_io_error = true;
            }
            6 => self.damage(n),
            7 => self.faults.command = Some(self.send_command(n, "QUORATE FAILOVER")),
            8 | 9 => self.faults.command = Some(self.send_command(n, "BGSAVE")),
            10 => self.copy_volumes(&self.active()),
            11 => self.copy_volumes(&[n]),
            12 => self.begin_short_fault(n, ShortFault::LowOnDisk),
            _ => {}
        }
    }

    fn begin_short_fault(&mut self, n: usize, fault: ShortFault) {
        self.note(format!("{} is {fault:?} until {:?}", name(n), self.faults.next));
        self.faults.current = Some((n, fault));
        self.history.interrupt(n);
        if fault == ShortFault::Paused {
            self.world.pause(self.hosts[n].sim.machine());
        }
        if fault == ShortFault::LowOnDisk {
            let room = self.rng.u64(500_000..2_200_000);
            self.disk(n).set_capacity(Some(self.disk(n).used() + room));
            self.hosts[n].has_io_error |= room < SEGMENT_BYTES;
        }
        self.update_links();
    }

    fn end_short_fault(&mut self) {
        if let Some((n, _)) = self.faults.current.take() {
            self.world.resume(self.hosts[n].sim.machine());
            self.disk(n).set_capacity(self.hosts[n].disk_bytes);
            self.update_links();
        }
    }

    /// Whether another program has taken the space that a start of the node needs.
    pub(super) fn is_low_on_disk(&self, n: usize) -> bool {
        self.faults.current == Some((n, ShortFault::LowOnDisk))
    }

    /// Ends the background faults, until the next procedure.
    pub(super) fn end_background_faults(&mut self) {
        self.faults.is_enabled = false;
        self.end_short_fault();
        (0..self.hosts.len()).for_each(|n| self.disk(n).clear_faults());
    }

    /// Cuts these hosts off from the others. This replaces the previous partition.
    pub(super) fn cut_off(&mut self, hosts: &[usize], reaches_arbiter: bool) {
        if !hosts.is_empty() || !self.faults.cut_off.is_empty() {
            let names = Vec::from_iter(hosts.iter().map(|n| name(*n))).join(" ");
            self.note(format!("cut off: [{names}], from the arbiter: {}", !reaches_arbiter));
        }
        hosts.iter().for_each(|n| self.history.interrupt(*n));
        (self.faults.cut_off, self.faults.reaches_arbiter) = (hosts.to_vec(), reaches_arbiter);
        self.update_links();
    }

    pub(super) fn update_links(&mut self) {
        let (faults, network) = (&mut self.faults, self.world.network());
        let machines = Vec::from_iter(
            self.hosts.iter().map(|host| &host.sim).chain(&self.arbiter).map(SimHost::machine),
        );
        let is_blocked = |&(from, to): &(usize, usize)| {
            let is_exempt = faults.reaches_arbiter && from.max(to) == self.hosts.len();
            faults.cut_off.contains(&from) != faults.cut_off.contains(&to) && !is_exempt
                || match faults.current {
                    Some((n, ShortFault::Isolated)) => (from == n) != (to == n),
                    Some((n, ShortFault::Muted)) => from == n && to != n,
                    _ => false,
                }
        };
        let links = (0..machines.len()).flat_map(|from| (0..machines.len()).map(move |to| (from, to)));
        let blocked =
            BTreeSet::from_iter(links.filter(is_blocked).map(|(from, to)| (machines[from], machines[to])));
        blocked.difference(&faults.blocked).for_each(|(from, to)| network.block(*from, *to));
        faults.blocked.difference(&blocked).for_each(|(from, to)| network.unblock(*from, *to));
        faults.blocked = blocked;
    }

    /// Whether two nodes run, have a working link, and one has known the other as a member at its current
    /// address.
    pub(super) fn can_reach(&self, a: usize, b: usize) -> bool {
        let is_up =
            |n: usize| self.is_running(n) && self.faults.current.is_none_or(|(faulty, _)| faulty != n);
        let knows = |a: usize, b: usize| self.hosts[a].known.contains(&self.hosts[b].sim.bus().to_string());
        let is_linked = self.faults.cut_off.contains(&a) == self.faults.cut_off.contains(&b);
        a != b && is_up(a) && is_up(b) && is_linked && (knows(a, b) || knows(b, a))
    }

    /// Makes these hosts fail. They are cut off, or killed, or first cut off and then killed, so they may
    /// have writes that the others lack.
    pub(super) fn lose(&mut self, hosts: &[usize]) {
        let kind = self.rng.u8(..3);
        self.cut_off(if kind == 0 { &[] } else { hosts }, false);
        self.wait(0..3000);
        if kind < 2 {
            hosts.iter().for_each(|n| self.kill(*n));
            self.cut_off(&[], true);
        }
        if let Some(n) = self.pick(hosts).filter(|_| self.one_in(3)) {
            self.damage(n);
        }
    }
}
