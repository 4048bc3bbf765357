//! The fault injector (the nemesis, in Jepsen's terms). It chooses faults from the seed, starts and ends
//! them, and records them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::ValueEnum;
use rustix::process::Signal;
use serde::Serialize;

use crate::Testbed;
use crate::disks::Disks;
use crate::majority_loss::MajorityLoss;
use crate::network::Links;
use crate::target::Machines;
use quorate_local::proxy::Link;

/// The time between the starts of two faults, in milliseconds.
const GAP_MS: std::ops::Range<u64> = 300..1800;
/// The duration of a fault, in milliseconds. A partition lasts longer, so that a new leader is elected while
/// the old one still runs.
const DURATION_MS: std::ops::Range<u64> = 200..3500;
const PARTITION_DURATION_MS: std::ops::Range<u64> = 500..8000;
/// The maximum number of concurrent faults.
const CONCURRENT_MAX: usize = 2;
/// A fault starts during another one with a probability of one in this many.
const CONCURRENT_ONE_IN: u32 = 3;
/// A node that takes longer than this to exit after SIGTERM is a violation.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long after a full disk a node may still exit because of it.
const FULL_DISK_GRACE: Duration = Duration::from_secs(5);
/// The time limit for each recovery step of a node with corrupted data.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);
/// The time limit for the recovery from a lost majority.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The delay of a slow node's messages, in milliseconds.
const SLOW_MS: std::ops::Range<u64> = 5..60;

/// Nodes are assigned round-robin to this many zones.
const ZONES: u64 = 3;

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// SIGKILL and restart of one node, usually the leader
    Kill,
    /// SIGKILL of all nodes at once
    KillAll,
    /// SIGSTOP of one node, usually the leader, then SIGCONT: a hung machine
    Stop,
    /// SIGTERM and restart of one node
    Restart,
    /// Leadership transfer by command
    Transfer,
    /// Network partition: one node from all others, or two nodes from each other
    Partition,
    /// Asymmetric partition: a node cannot send, or cannot receive
    OneWay,
    /// Delayed traffic to and from one node
    Slow,
    /// Power loss on one node or on all: unsynced writes are dropped, torn or reordered. Needs root and FUSE
    PowerLoss,
    /// The disk of one node is full for a while. Needs root and FUSE
    DiskFull,
    /// A bit flips on the disk of a stopped node; if the node refuses to serve, it is replaced. Needs root
    /// and FUSE
    Damage,
    /// Slots or key ranges migrate to another shard. Needs --shards
    Move,
    /// SIGKILL of all nodes in one of three zones. Needs at least 5 nodes
    ZoneLoss,
    /// A bit flips in a log entry on all nodes but one, which has a good copy of each. Needs root and FUSE
    DamageSeveral,
    /// A majority of the voters is lost for good, followed by QUORATE RECOVER. Only if it is named
    MajorityLoss,
    /// SIGTERM and restart of one node with the new binary. Only `--upgrade-from` injects it
    #[value(skip)]
    Upgrade,
}

impl FaultKind {
    /// The name on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::KillAll => "kill-all",
            Self::Stop => "stop",
            Self::Restart => "restart",
            Self::Transfer => "transfer",
            Self::Partition => "partition",
            Self::OneWay => "one-way",
            Self::Slow => "slow",
            Self::PowerLoss => "power-loss",
            Self::DiskFull => "disk-full",
            Self::Damage => "damage",
            Self::Move => "move",
            Self::ZoneLoss => "zone-loss",
            Self::DamageSeveral => "damage-several",
            Self::MajorityLoss => "majority-loss",
            Self::Upgrade => "upgrade",
        }
    }

    /// Whether the fault needs the FUSE disks.
    pub(crate) fn needs_disks(self) -> bool {
        matches!(self, Self::PowerLoss | Self::DiskFull | Self::Damage | Self::DamageSeveral)
    }

    /// Whether the fault needs a second node.
    pub(crate) fn needs_others(self) -> bool {
        matches!(self, Self::Transfer | Self::Partition | Self::OneWay | Self::Slow)
    }

    /// Whether the fault affects the process of a node rather than the network.
    fn hits_processes(self) -> bool {
        matches!(self, Self::Kill | Self::KillAll | Self::Stop | Self::Restart) || self.needs_disks()
    }
}

/// The record of an injected fault: one line of `faults.jsonl`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct FaultRecord {
    pub(crate) kind: FaultKind,
    /// A human-readable description.
    pub(crate) what: String,
    /// Whether the fault hit the leader, which interrupts writes.
    pub(crate) hits_leader: bool,
    /// Whether no other fault was active when this one started.
    pub(crate) alone: bool,
    /// The start and end, in nanoseconds since the clients started.
    pub(crate) begin: u64,
    pub(crate) end: u64,
}

/// The action that ends a fault.
#[derive(Debug)]
enum Undo {
    Start(Vec<u64>),
    Continue(u64),
    FreeSpace(u64),
    Repair(Repair),
    Recover(MajorityLoss),
    Heal {
        links: Vec<Link>,
        breaks: bool,
    },
    /// The fault ends by itself.
    Nothing,
}

/// The recovery of a node whose data was corrupted.
#[derive(Debug, Clone, Copy)]
struct Repair {
    id: u64,
    step: Step,
    /// When the current step started.
    since: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Down,
    /// The node was started on the corrupted data. It either repairs the data or refuses to serve.
    Started,
    /// The node refused to serve, and is being removed from the cluster.
    Refused,
    /// The node was started empty, to join as a new member.
    Joining,
}

#[derive(Debug)]
struct Active {
    record: usize,
    until: Duration,
    /// The nodes that no other process fault may hit meanwhile.
    nodes: BTreeSet<u64>,
    undo: Undo,
}

/// Schedules and injects the faults of a run.
pub(crate) struct FaultInjector<'a> {
    machines: &'a mut dyn Machines,
    network: &'a dyn Links,
    disks: Option<&'a Disks>,
    rng: fastrand::Rng,
    kinds: Vec<FaultKind>,
    /// The kinds that remain to be drawn before any kind repeats.
    bag: Vec<FaultKind>,
    active: Vec<Active>,
    next: Duration,
    records: Vec<FaultRecord>,
    /// The nodes that were sent SIGTERM, and when.
    terminating: BTreeMap<u64, Duration>,
    /// The nodes that may exit because of a disk fault (R7), and until when.
    may_exit_until: BTreeMap<u64, Duration>,
    problems: Vec<String>,
}

impl<'a> FaultInjector<'a> {
    pub(crate) fn new(testbed: Testbed<'a>, seed: u64) -> Self {
        let Testbed { machines, network, disks, kinds } = testbed;
        Self {
            machines,
            network,
            disks,
            rng: fastrand::Rng::with_seed(seed),
            kinds: kinds.to_vec(),
            bag: Vec::new(),
            active: Vec::new(),
            next: Duration::from_secs(1),
            records: Vec::new(),
            terminating: BTreeMap::new(),
            may_exit_until: BTreeMap::new(),
            problems: Vec::new(),
        }
    }

    /// Ends the faults that are over, and starts one if it is due. `now` is the time since the clients
    /// started.
    pub(crate) fn tick(&mut self, now: Duration, leader: &dyn Fn() -> Option<u64>) -> anyhow::Result<()> {
        self.check_exits(now);
        let due: Vec<usize> = (0..self.active.len()).filter(|at| self.active[*at].until <= now).collect();
        for at in due.into_iter().rev() {
            let active = self.active.swap_remove(at);
            self.end(active, now)?;
        }
        if now >= self.next && !self.kinds.is_empty() {
            self.next = now + self.draw_ms(GAP_MS);
            let together = self.rng.u32(..CONCURRENT_ONE_IN) == 0;
            if self.active.is_empty() || together && self.active.len() < CONCURRENT_MAX {
                self.begin(now, leader())?;
            }
        }
        Ok(())
    }

    /// Ends all active faults. Some need several steps, so call this until [`Self::is_idle`].
    pub(crate) fn end_all(&mut self, now: Duration) -> anyhow::Result<()> {
        for active in std::mem::take(&mut self.active) {
            self.end(active, now)?;
        }
        Ok(())
    }

    /// Describes the active faults.
    pub(crate) fn describe_active(&self) -> String {
        let present: Vec<&str> = self.active.iter().map(|a| self.records[a.record].what.as_str()).collect();
        present.join(", ")
    }

    /// The number of faults so far.
    pub(crate) fn count(&self) -> usize {
        self.records.len()
    }

    /// Returns the records of all faults, and the unexpected behaviour of nodes.
    pub(crate) fn finish(self) -> (Vec<FaultRecord>, Vec<String>) {
        (self.records, self.problems)
    }

    /// Checks for nodes that have exited. An unexpected exit is a violation, and the node is restarted.
    pub(crate) fn check_exits(&mut self, now: Duration) {
        for (id, how) in self.machines.exited() {
            if self.terminating.remove(&id).is_some() {
                continue;
            }
            match self.may_exit_until.get(&id) {
                // The node is restarted when its disk fault ends.
                Some(&Duration::MAX) => continue,
                Some(until) if now < *until => {}
                _ => self
                    .problems
                    .push(format!("node {id} exited unexpectedly ({how}) at {:.1} s", now.as_secs_f64())),
            }
            if let Err(error) = self.machines.start(id) {
                self.problems.push(format!("node {id} could not be restarted: {error:#}"));
            }
        }
    }

    fn draw_ms(&mut self, range: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.rng.u64(range))
    }

    fn begin(&mut self, now: Duration, leader: Option<u64>) -> anyhow::Result<()> {
        if self.bag.is_empty() {
            self.bag = self.kinds.clone();
            self.rng.shuffle(&mut self.bag);
        }
        let Some(kind) = self.bag.pop() else { return Ok(()) };
        // Draw all random numbers first, so that the schedule depends only on the seed and not on the nodes.
        let duration = match kind {
            FaultKind::Partition | FaultKind::OneWay => self.draw_ms(PARTITION_DURATION_MS),
            _ => self.draw_ms(DURATION_MS),
        };
        let (pick, coin, slow) = (self.rng.u64(..), self.rng.u32(..100), self.draw_ms(SLOW_MS));
        let busy: BTreeSet<u64> =
            self.active.iter().flat_map(|active| active.nodes.iter().copied()).collect();
        let free: Vec<u64> = (1..=self.machines.count()).filter(|id| !busy.contains(id)).collect();
        let network_is_busy = self.active.iter().any(|active| matches!(active.undo, Undo::Heal { .. }));
        let blocked = match kind {
            FaultKind::KillAll | FaultKind::Damage | FaultKind::ZoneLoss => !busy.is_empty(),
            FaultKind::DamageSeveral | FaultKind::MajorityLoss => {
                !self.active.is_empty() || !free.iter().all(|id| self.machines.is_healthy(*id))
            }
            FaultKind::Move => false,
            FaultKind::PowerLoss if self.power_loss_hits_all(pick) => !busy.is_empty(),
            kind if kind.hits_processes() => free.is_empty(),
            FaultKind::Transfer => leader.is_none_or(|id| busy.contains(&id)),
            _ => network_is_busy,
        };
        if blocked {
            return Ok(());
        }
        let node = match leader.filter(|id| free.contains(id) && coin < 60) {
            Some(leader) => leader,
            None if free.is_empty() => return Ok(()),
            None => free[usize::try_from(pick % free.len() as u64)?],
        };
        if let Some(begun) = self.inject(kind, node, leader, pick, slow, now)? {
            self.record(kind, node, leader, begun, now..now + duration);
        }
        Ok(())
    }

    /// Sends SIGTERM to a node for its upgrade. It starts again once it has exited. Returns false if another
    /// fault occupies the node.
    pub(crate) fn begin_upgrade(
        &mut self,
        node: u64,
        now: Duration,
        leader: Option<u64>,
    ) -> anyhow::Result<bool> {
        if self.active.iter().any(|active| active.nodes.contains(&node)) {
            return Ok(false);
        }
        let Some(begun) = self.inject(FaultKind::Upgrade, node, leader, 0, Duration::ZERO, now)? else {
            return Ok(false);
        };
        self.record(FaultKind::Upgrade, node, leader, begun, now..now);
        Ok(true)
    }

    /// Starts no further fault before `time`.
    pub(crate) fn postpone(&mut self, time: Duration) {
        self.next = self.next.max(time);
    }

    /// Whether a node is down for its upgrade.
    pub(crate) fn is_upgrading(&self) -> bool {
        self.active.iter().any(|active| self.records[active.record].kind == FaultKind::Upgrade)
    }

    /// Records a fault that [`Self::inject`] has begun, and schedules its end.
    fn record(
        &mut self,
        kind: FaultKind,
        node: u64,
        leader: Option<u64>,
        (what, nodes, undo): (String, BTreeSet<u64>, Undo),
        time: std::ops::Range<Duration>,
    ) {
        let now = time.start;
        let record = FaultRecord {
            kind,
            what,
            hits_leader: leader == Some(node) && kind != FaultKind::Move
                || kind == FaultKind::ZoneLoss && leader.is_some_and(|id| nodes.contains(&id))
                || matches!(kind, FaultKind::KillAll | FaultKind::DamageSeveral | FaultKind::MajorityLoss)
                || kind == FaultKind::PowerLoss && nodes.len() > 1,
            alone: self.active.is_empty(),
            begin: nanos(now),
            end: nanos(now),
        };
        self.records.push(record);
        let until = if matches!(undo, Undo::Nothing) { now } else { time.end };
        self.active.push(Active { record: self.records.len() - 1, until, nodes, undo });
    }

    /// Whether a power loss hits all nodes. If fsync is ignored, only that reveals lost writes: the other
    /// nodes detect a single node that has less than it acknowledged (R5).
    fn power_loss_hits_all(&self, pick: u64) -> bool {
        pick.is_multiple_of(3) || self.disks.is_some_and(Disks::ignores_fsync)
    }

    /// Injects a fault. Returns its description, the nodes that it occupies, and the action that ends it.
    fn inject(
        &mut self,
        kind: FaultKind,
        node: u64,
        leader: Option<u64>,
        pick: u64,
        slow: Duration,
        now: Duration,
    ) -> anyhow::Result<Option<(String, BTreeSet<u64>, Undo)>> {
        let role = if leader == Some(node) { "the leader, " } else { "" };
        let one = BTreeSet::from([node]);
        let all: Vec<u64> = (1..=self.machines.count()).collect();
        let others: Vec<u64> = all.iter().copied().filter(|id| *id != node).collect();
        Ok(Some(match kind {
            FaultKind::Kill => {
                self.machines.kill(node)?;
                (format!("{role}node {node}, killed"), one, Undo::Start(vec![node]))
            }
            FaultKind::KillAll => {
                for id in &all {
                    self.machines.kill(*id)?;
                }
                ("all nodes killed".into(), all.iter().copied().collect(), Undo::Start(all))
            }
            FaultKind::ZoneLoss => {
                let hit: Vec<u64> = all.into_iter().filter(|id| id % ZONES == node % ZONES).collect();
                hit.iter().try_for_each(|id| self.machines.kill(*id))?;
                (
                    format!("the zone of nodes {hit:?}, killed"),
                    hit.iter().copied().collect(),
                    Undo::Start(hit),
                )
            }
            FaultKind::Move => {
                // The migration continues in the background, during the faults that follow.
                let what =
                    self.machines.move_keys(node, pick).unwrap_or_else(|_| "keys moved (refused)".into());
                (what, BTreeSet::new(), Undo::Nothing)
            }
            FaultKind::PowerLoss => {
                let hit = if self.power_loss_hits_all(pick) { all } else { vec![node] };
                for id in &hit {
                    self.machines.kill(*id)?;
                }
                let Some(disks) = self.disks else { return Ok(None) };
                for id in &hit {
                    disks.lose_power(*id)?;
                }
                let what = if hit.len() > 1 {
                    "power loss of all nodes".to_owned()
                } else {
                    format!("{role}node {node}, power loss")
                };
                (what, hit.iter().copied().collect(), Undo::Start(hit))
            }
            FaultKind::DiskFull => {
                let Some(disks) = self.disks else { return Ok(None) };
                disks.set_full(node, true);
                self.may_exit_until.insert(node, Duration::MAX);
                (format!("{role}node {node}, disk full"), one, Undo::FreeSpace(node))
            }
            FaultKind::Damage => {
                let Some(disks) = self.disks else { return Ok(None) };
                self.machines.kill(node)?;
                let what = match disks.damage(node) {
                    Some(place) => format!("{role}node {node}, killed, and a bit flipped in {place}"),
                    None => format!("{role}node {node}, killed; there was nothing to damage"),
                };
                self.may_exit_until.insert(node, Duration::MAX);
                // Occupy all nodes: a second, concurrent failure could lose the majority permanently.
                (
                    what,
                    all.into_iter().collect(),
                    Undo::Repair(Repair { id: node, step: Step::Down, since: now }),
                )
            }
            FaultKind::DamageSeveral => {
                let Some(disks) = self.disks else { return Ok(None) };
                others.iter().try_for_each(|id| self.machines.kill(*id))?;
                let places = Vec::from_iter(others.iter().filter_map(|id| disks.damage_copy(*id, node)));
                let what = format!("all nodes but node {node} killed, and a bit flipped in {places:?}");
                (what, all.into_iter().collect(), Undo::Start(others))
            }
            FaultKind::MajorityLoss => {
                let Some(loss) = MajorityLoss::begin(self.machines, node, pick, now)? else {
                    return Ok(None);
                };
                (loss.to_string(), all.into_iter().collect(), Undo::Recover(loss))
            }
            FaultKind::Stop => {
                self.machines.signal(node, Signal::STOP)?;
                (format!("{role}node {node}, stopped"), one, Undo::Continue(node))
            }
            FaultKind::Restart | FaultKind::Upgrade => {
                self.machines.signal(node, Signal::TERM)?;
                self.terminating.insert(node, now);
                let how = if kind == FaultKind::Upgrade { "upgraded" } else { "restarted" };
                (format!("{role}node {node}, {how}"), one, Undo::Start(vec![node]))
            }
            FaultKind::Transfer => {
                let Some(leader) = leader else { return Ok(None) };
                // The transfer is refused if there is no longer a leader, or if no follower has caught up.
                let outcome = self.machines.transfer(leader, None);
                let refused = if outcome.is_err() { " (refused)" } else { "" };
                (format!("leadership of node {leader} transferred{refused}"), BTreeSet::new(), Undo::Nothing)
            }
            FaultKind::Partition if pick.is_multiple_of(3) => {
                let other = others[usize::try_from(pick / 3 % others.len() as u64)?];
                let links = vec![(node, other), (other, node)];
                self.cut(format!("{role}node {node}, cut off from node {other}"), links, pick)?
            }
            FaultKind::Partition => {
                let links = others.iter().flat_map(|other| [(node, *other), (*other, node)]).collect();
                self.cut(format!("{role}node {node}, cut off"), links, pick)?
            }
            FaultKind::OneWay if pick.is_multiple_of(2) => {
                let links = others.iter().map(|other| (node, *other)).collect();
                self.cut(format!("{role}node {node}, cannot send"), links, pick)?
            }
            FaultKind::OneWay => {
                let links = others.iter().map(|other| (*other, node)).collect();
                self.cut(format!("{role}node {node}, cannot receive"), links, pick)?
            }
            FaultKind::Slow => {
                let links: Vec<Link> =
                    others.iter().flat_map(|other| [(node, *other), (*other, node)]).collect();
                self.network.slow(&links, slow)?;
                let what = format!("{role}node {node}, slow by {} ms", slow.as_millis());
                (what, BTreeSet::new(), Undo::Heal { links, breaks: false })
            }
        }))
    }

    fn cut(
        &self,
        what: String,
        links: Vec<Link>,
        pick: u64,
    ) -> anyhow::Result<(String, BTreeSet<u64>, Undo)> {
        self.network.cut(&links)?;
        // In 40 % of partitions, the existing connections break.
        Ok((what, BTreeSet::new(), Undo::Heal { links, breaks: pick % 5 < 2 }))
    }

    fn end(&mut self, active: Active, now: Duration) -> anyhow::Result<()> {
        self.records[active.record].end = nanos(now);
        match active.undo {
            Undo::Nothing => {}
            Undo::Continue(id) => self.machines.signal(id, Signal::CONT)?,
            Undo::FreeSpace(id) => {
                if let Some(disks) = self.disks {
                    disks.set_full(id, false);
                }
                self.may_exit_until.insert(id, now + FULL_DISK_GRACE);
                if !self.machines.is_running(id) {
                    self.machines.start(id)?;
                }
            }
            Undo::Repair(repair) => {
                if let Some(next) = self.repair(repair, active.record, now)? {
                    let since = if next == repair.step { repair.since } else { now };
                    let undo = Undo::Repair(Repair { step: next, since, ..repair });
                    self.active.push(Active { until: now + REPAIR_POLL_INTERVAL, undo, ..active });
                }
            }
            Undo::Recover(mut loss) => match loss.step(self.machines)? {
                None if now < loss.since + RECOVERY_TIMEOUT => self.active.push(Active {
                    until: now + REPAIR_POLL_INTERVAL,
                    undo: Undo::Recover(loss),
                    ..active
                }),
                None => anyhow::bail!("the cluster did not recover after this fault: {loss}"),
                Some(lost) => {
                    for id in lost {
                        self.may_exit_until.insert(id, Duration::MAX);
                        let undo = Undo::Repair(Repair { id, step: Step::Refused, since: now });
                        self.active.push(Active { until: now, undo, nodes: active.nodes.clone(), ..active });
                    }
                }
            },
            Undo::Heal { links, breaks } => self.network.heal(&links, breaks)?,
            Undo::Start(ids) => {
                let waits = ids.iter().any(|id| self.machines.is_running(*id));
                let since = ids.iter().filter_map(|id| self.terminating.get(id)).min().copied();
                if waits && since.is_some_and(|since| now < since + SHUTDOWN_TIMEOUT) {
                    // The node is still shutting down. Check again later.
                    let until = now + Duration::from_millis(100);
                    self.active.push(Active { until, undo: Undo::Start(ids), ..active });
                    return Ok(());
                }
                for id in ids {
                    if self.machines.is_running(id) {
                        self.problems.push(format!(
                            "node {id} did not exit within {SHUTDOWN_TIMEOUT:?} after SIGTERM"
                        ));
                        self.machines.kill(id)?;
                    }
                    self.terminating.remove(&id);
                    self.machines.start(id)?;
                }
            }
        }
        Ok(())
    }

    /// Performs the next recovery step for a corrupted node, as an operator would. Returns `None` once the
    /// node works again or recovery has failed.
    fn repair(&mut self, repair: Repair, record: usize, now: Duration) -> anyhow::Result<Option<Step>> {
        let Repair { id, step, since } = repair;
        let late = now > since + REPAIR_TIMEOUT;
        let runs = self.machines.is_running(id);
        if matches!(step, Step::Started | Step::Joining) && runs && self.machines.is_healthy(id) {
            self.may_exit_until.remove(&id);
            if step == Step::Started {
                self.records[record].what.push_str("; it kept serving, or repaired the data");
            }
            return Ok(None);
        }
        Ok(match step {
            Step::Down => {
                self.machines.start(id)?;
                Some(Step::Started)
            }
            Step::Started if runs && !late => Some(Step::Started),
            Step::Started => {
                self.machines.kill(id)?;
                let how = if runs { "did not serve" } else { "refused to serve" };
                self.records[record].what.push_str(&format!("; it {how}"));
                Some(Step::Refused)
            }
            Step::Refused if self.machines.remove(id) => {
                let name = self.machines.reset_as_new(id)?;
                self.records[record].what.push_str(&format!(" and was replaced by {name}"));
                self.machines.start(id)?;
                Some(Step::Joining)
            }
            Step::Joining if !runs => {
                // The join may have failed because the cluster had no leader.
                self.machines.start(id)?;
                Some(Step::Joining)
            }
            Step::Refused | Step::Joining if !late => Some(step),
            Step::Refused | Step::Joining => {
                self.problems
                    .push(format!("node {id}, whose data was corrupted, could not be replaced ({step:?})"));
                self.may_exit_until.remove(&id);
                None
            }
        })
    }

    /// Whether a node may still exit because of a disk fault that has ended.
    pub(crate) fn expects_exit(&self, now: Duration) -> bool {
        self.may_exit_until.values().any(|until| (now..Duration::MAX).contains(until))
    }

    /// Whether no fault is active.
    pub(crate) fn is_idle(&self) -> bool {
        self.active.is_empty()
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_local::proxy::{CallerId, Network};

    /// Fake machines that log what is done to them.
    #[derive(Default)]
    struct FakeMachines {
        log: Vec<String>,
        down: BTreeSet<u64>,
        terminated: BTreeSet<u64>,
        dies: bool,
        /// Whether a node that starts on corrupted data refuses to serve.
        refuses: bool,
        removals: u32,
    }

    impl Machines for FakeMachines {
        fn count(&self) -> u64 {
            3
        }

        fn kill(&mut self, id: u64) -> anyhow::Result<()> {
            self.log.push(format!("kill {id}"));
            self.down.insert(id);
            Ok(())
        }

        fn signal(&mut self, id: u64, signal: Signal) -> anyhow::Result<()> {
            assert!(!self.down.contains(&id), "a signal to a dead process");
            self.log.push(format!("{signal:?} {id}"));
            if signal == Signal::TERM {
                self.terminated.insert(id);
            }
            Ok(())
        }

        fn start(&mut self, id: u64) -> anyhow::Result<()> {
            self.log.push(format!("start {id}"));
            self.down.remove(&id);
            Ok(())
        }

        fn is_running(&self, id: u64) -> bool {
            !self.down.contains(&id)
        }

        fn exited(&mut self) -> Vec<(u64, String)> {
            let mut ended: Vec<u64> = std::mem::take(&mut self.terminated).into_iter().collect();
            if std::mem::take(&mut self.dies) {
                ended.push(2);
            }
            self.down.extend(&ended);
            ended.into_iter().map(|id| (id, "exit status: 1".into())).collect()
        }

        fn transfer(&mut self, leader: u64, _: Option<u64>) -> anyhow::Result<()> {
            self.log.push(format!("transfer {leader}"));
            Ok(())
        }

        fn is_healthy(&self, id: u64) -> bool {
            !self.down.contains(&id) && !self.refuses
        }

        fn remove(&mut self, id: u64) -> bool {
            self.log.push(format!("remove {id}"));
            self.removals += 1;
            self.removals > 2
        }

        fn reset_as_new(&mut self, id: u64) -> anyhow::Result<String> {
            self.refuses = false;
            self.log.push(format!("begin anew {id}"));
            Ok("node 102".into())
        }
    }

    const ALL: &[FaultKind] = &[
        FaultKind::Kill,
        FaultKind::KillAll,
        FaultKind::Stop,
        FaultKind::Restart,
        FaultKind::Transfer,
        FaultKind::Partition,
        FaultKind::OneWay,
        FaultKind::Slow,
    ];

    fn testbed<'a>(machines: &'a mut FakeMachines, network: &'a Network) -> Testbed<'a> {
        Testbed { machines, network, disks: None, kinds: ALL }
    }

    fn run(seed: u64) -> (Vec<FaultRecord>, Vec<String>, FakeMachines) {
        let network = Network::start(Vec::new(), CallerId::Address).unwrap();
        let mut machines = FakeMachines::default();
        let mut injector = FaultInjector::new(testbed(&mut machines, &network), seed);
        let mut now = Duration::ZERO;
        while now < Duration::from_secs(120) {
            injector.tick(now, &|| Some(1)).unwrap();
            now += Duration::from_millis(20);
        }
        while !injector.is_idle() {
            injector.check_exits(now);
            injector.end_all(now).unwrap();
            now += Duration::from_millis(20);
        }
        let (records, problems) = injector.finish();
        (records, problems, machines)
    }

    #[test]
    fn every_kind_is_injected_and_undone() {
        let (records, problems, machines) = run(1);
        let kinds: BTreeSet<FaultKind> = records.iter().map(|record| record.kind).collect();
        assert_eq!(kinds.len(), ALL.len(), "{records:?}");
        assert!(records.len() > 30, "{}", records.len());
        assert_eq!(problems, [""; 0]);
        assert!(machines.down.is_empty());
        assert!(machines.log.contains(&"transfer 1".to_owned()), "{:?}", machines.log);
    }

    #[test]
    fn the_same_seed_gives_the_same_faults() {
        assert_eq!(run(3).0, run(3).0);
        assert_ne!(run(3).0, run(4).0);
    }

    #[test]
    fn an_unexpected_exit_is_reported_and_the_node_restarted() {
        let network = Network::start(Vec::new(), CallerId::Address).unwrap();
        let mut machines = FakeMachines { dies: true, ..FakeMachines::default() };
        let mut injector = FaultInjector::new(testbed(&mut machines, &network), 1);
        injector.tick(Duration::ZERO, &|| Some(1)).unwrap();
        let (_, problems) = injector.finish();
        assert!(problems[0].contains("node 2 exited unexpectedly"), "{problems:?}");
        assert!(machines.down.is_empty());
    }

    #[test]
    fn a_damaged_node_is_started_and_replaced_if_it_refuses() {
        for refuses in [false, true] {
            let network = Network::start(Vec::new(), CallerId::Address).unwrap();
            let mut machines = FakeMachines { refuses, ..FakeMachines::default() };
            machines.down.insert(2);
            let mut injector = FaultInjector::new(testbed(&mut machines, &network), 1);
            injector.records.push(FaultRecord {
                kind: FaultKind::Damage,
                what: "damage".into(),
                hits_leader: false,
                alone: true,
                begin: 0,
                end: 0,
            });
            let undo = Undo::Repair(Repair { id: 2, step: Step::Down, since: Duration::ZERO });
            injector.active.push(Active {
                record: 0,
                until: Duration::ZERO,
                nodes: BTreeSet::from([2]),
                undo,
            });
            let mut now = Duration::ZERO;
            while !injector.is_idle() {
                injector.end_all(now).unwrap();
                now += Duration::from_millis(500);
            }
            let (records, problems) = injector.finish();
            assert_eq!(problems, [""; 0]);
            let (what, log) = (&records[0].what, machines.log.join(", "));
            if refuses {
                assert!(what.ends_with("replaced by node 102") && now > REPAIR_TIMEOUT, "{what}");
                assert_eq!(log, "start 2, kill 2, remove 2, remove 2, remove 2, begin anew 2, start 2");
            } else {
                assert!(what.ends_with("it kept serving, or repaired the data"), "{what}");
                assert_eq!(log, "start 2");
            }
        }
    }
}
