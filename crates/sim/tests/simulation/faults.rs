//! Fault injection: the faults of a simulation run, and when they are healed.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::time::Duration;

use quorate_keyspace::level::{NEWEST, OLDEST};
use quorate_sim::{DirImage, DiskProfile, Link, NodeId, OpKind, SimCluster};

use super::majority_loss::{MajorityLoss, Progress};
use super::operator::Operator;
use super::{DATA, MS, SECOND, WINDOW, damage};

/// Clocks differ by at most 5 % in speed: `clock-drift`.
const DRIFT_PPM: i64 = 24_000;
const DAY_MS: i64 = 86_400_000;

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident,)*) => {
        /// A kind of fault. Each can be switched off: see [`Plan::faults`](super::Plan).
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum FaultKind {
            $($(#[$doc])* $kind,)*
        }

        /// All of them.
        pub(crate) const EVERYTHING: &[FaultKind] = &[$(FaultKind::$kind,)*];
    };
}

kinds! {
    CrashLeader,
    Crash,
    CrashAll,
    /// All voters but the leader forget what they promised it (R3).
    RestartAtOnce,
    /// When the files of a log or of snapshots next change: within a snapshot, an installation or a purge.
    CrashAtFiles,
    /// The leader, while a change of membership is under way.
    CrashInChange,
    /// The leader crashes right after a leadership transfer is requested.
    CrashInTransfer,
    PowerLoss,
    /// Under `everysec` at most once, and the last second may be gone with it (R8).
    PowerLossAll,
    Isolate,
    IsolateLeader,
    Deaf,
    Mute,
    Cut,
    CutOneWay,
    Halves,
    SlowLinks,
    SlowOneWay,
    LossyLinks,
    Resets,
    Disconnects,
    Pause,
    PauseLeader,
    LongPause,
    Suspend,
    Drift,
    StepWall,
    SlowDisk,
    DiskFull,
    FailedWrite,
    FailedSync,
    FailedChange,
    /// Bits of a stopped node's log, votes, snapshots or identity.
    BitFlips,
    /// Entries in the logs of all nodes but one. That node has a good copy of each, and no operator steps in.
    BitFlipsOnSeveral,
    /// See [`MajorityLoss`].
    LoseMajority,
    Emptied,
    /// A node's data directory is replaced by an older copy.
    RolledBack,
    /// A node's data directory is replaced by another node's.
    Copied,
    /// A clone of a node's data directory runs elsewhere alongside the node, regardless of other faults.
    Twin,
    /// The same while all nodes can be asked: the copy must be sent away, and the node goes on.
    Double,
    Transfer,
    /// A node is removed and joins anew, under load.
    Replace,
    /// A node is started with the newer version, or once more with the older one. Only where the nodes begin
    /// with that.
    Upgrade,
}

use FaultKind::*;

/// About half of all, another half for each seed: what a fault does is easier to see where others are
/// missing, and some hide what others would do.
pub(crate) fn drawn(seed: u64) -> Vec<FaultKind> {
    let mut rng = fastrand::Rng::with_seed(seed ^ 0xfa17);
    let all = rng.u8(..4) == 0;
    usual().into_iter().filter(|_| all || rng.bool()).collect()
}

/// All faults but one that no database tolerates. Two processes with clones of one data directory may each
/// count as the member for nodes that cannot reach the other, so the member votes twice.
/// `QUORATE_SIM_FAULTS=Twin` demonstrates it.
pub(crate) fn usual() -> Vec<FaultKind> {
    EVERYTHING.iter().copied().filter(|kind| *kind != Twin).collect()
}

/// Those that tempt an old leader to answer by a lease that is over (R3).
pub(crate) const LEASES: &[FaultKind] = &[
    CrashLeader,
    RestartAtOnce,
    IsolateLeader,
    IsolateLeader,
    Deaf,
    Mute,
    PauseLeader,
    Suspend,
    Drift,
    StepWall,
];

/// How a fault ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mend {
    Start(usize),
    Resume(usize),
    Unblock(usize, usize),
    Links,
    Disk(usize),
    /// The process that runs on a clone of this node's data directory.
    Twin(usize),
}

/// A crash that waits for its moment.
#[derive(Debug)]
enum Armed {
    /// The file names in a node's log and snapshot directories change.
    Files { n: usize, names: Vec<String>, power: bool },
    /// A leader is within a change of membership.
    Change { power: bool },
}

/// What is broken, and what will happen.
pub(crate) struct Faults {
    kinds: Vec<FaultKind>,
    nodes: usize,
    shards: usize,
    everysec: bool,
    next: Duration,
    mends: Vec<(Duration, Mend)>,
    armed: Vec<(Duration, Armed)>,
    stopped: BTreeSet<usize>,
    /// When a node was last down or stopped.
    disturbed: Vec<Duration>,
    /// When the process of a node last died.
    died: Vec<Option<Duration>>,
    /// Nodes whose disks fail operations: these may stop by themselves.
    failing: BTreeSet<usize>,
    /// Older copies of data directories.
    backups: Vec<Option<DirImage>>,
    operator: Operator,
    /// No other fault begins meanwhile.
    majority_loss: Option<MajorityLoss>,
    /// Under `everysec`: up to where was committed in each shard, lately.
    committed: VecDeque<(Duration, Vec<u64>)>,
    /// When all machines lost power under `everysec`, and the last second with it.
    lost_second: Option<Duration>,
    /// The node whose wall clock is wrong now and then, and by how many milliseconds it is ahead.
    wrong_clock: Option<(usize, i64)>,
    wants_disconnect: bool,
    story: Vec<String>,
    usual_disk: DiskProfile,
}

impl Faults {
    pub(crate) fn new(
        kinds: &[FaultKind],
        (nodes, shards): (usize, usize),
        everysec: bool,
        usual_disk: DiskProfile,
    ) -> Self {
        let mut kinds = kinds.to_vec();
        if let Ok(only) = std::env::var("QUORATE_SIM_FAULTS") {
            let only: Vec<&str> = only.split(',').collect();
            kinds.retain(|kind| only.contains(&&*format!("{kind:?}")));
        }
        Self {
            kinds,
            nodes,
            shards,
            everysec,
            next: Duration::ZERO,
            mends: Vec::new(),
            armed: Vec::new(),
            stopped: BTreeSet::new(),
            disturbed: vec![Duration::ZERO; nodes + 1],
            died: vec![None; nodes + 1],
            failing: BTreeSet::new(),
            backups: vec![None; nodes + 1],
            operator: Operator::default(),
            majority_loss: None,
            committed: VecDeque::new(),
            lost_second: None,
            wrong_clock: None,
            wants_disconnect: false,
            story: Vec::new(),
            usual_disk,
        }
    }

    /// What has happened so far, a line for each.
    pub(crate) fn story(&self) -> String {
        self.story.join("\n")
    }

    /// Since when a node has run undisturbed. `None`: it is down or stopped.
    pub(crate) fn undisturbed_since(&self, cluster: &SimCluster, n: usize) -> Option<Duration> {
        let serves = cluster.is_running(n) && !self.stopped.contains(&n) && !self.operator.suspects(n);
        serves.then(|| self.disturbed[n])
    }

    /// When the process of a node last died, if it has.
    pub(crate) fn died(&self, n: usize) -> Option<Duration> {
        self.died[n]
    }

    /// When all machines lost power under `everysec`, if they did.
    pub(crate) fn lost_second(&self) -> Option<Duration> {
        self.lost_second
    }

    /// Whether a wall clock is wrong. That fault is never healed.
    pub(crate) fn has_wrong_clock(&self) -> bool {
        self.wrong_clock.is_some_and(|(_, ahead)| ahead != 0)
    }

    /// Whether a client should disconnect in mid-command. Returns true once per fault.
    pub(crate) fn wants_disconnect(&mut self) -> bool {
        std::mem::take(&mut self.wants_disconnect)
    }

    /// Handles a process that exited by itself. That is correct if its disk failed or its data directory was
    /// tampered with.
    pub(crate) fn ended(&mut self, cluster: &mut SimCluster, n: usize, how: &io::Result<()>) {
        self.record_event(cluster, &format!("node {n} has stopped by itself: {how:?}"));
        if how.is_err() && cluster.newest(n) < cluster.level() {
            // The node was downgraded, and the cluster version was raised meanwhile. Its data directory is
            // intact.
            cluster.set_newest(n, NEWEST);
            self.died[n] = Some(cluster.now());
            return self.later(cluster, Mend::Start(n));
        }
        if how.is_err() && self.operator.removes(n) {
            self.died[n] = Some(cluster.now());
            return;
        }
        assert!(
            how.is_err() && (self.failing.contains(&n) || self.operator.doubts(n)),
            "node {n} stopped by itself: {how:?}"
        );
        self.died[n] = Some(cluster.now());
        if self.operator.doubts(n) {
            self.operator.replace(cluster, n);
        } else {
            self.later(cluster, Mend::Start(n));
        }
    }

    /// The operator goes on with what there is to do. Whether anything is.
    pub(crate) fn operate(&mut self, cluster: &mut SimCluster) -> bool {
        for line in self.operator.step(cluster) {
            self.record_event(cluster, &line);
        }
        match self.majority_loss.as_mut().map_or(Progress::Waiting, |loss| loss.step(cluster)) {
            Progress::Waiting => {}
            Progress::Failed(error) => self.record_event(cluster, &format!("the operator gets {error}")),
            Progress::Lose(n) => self.lose(cluster, n),
            Progress::Recovered(logs) => {
                self.record_event(cluster, &format!("recovered: {logs}"));
                let lost = self.majority_loss.take().into_iter().flat_map(|loss| loss.lost);
                for (n, id) in lost {
                    self.disturbed[n] = cluster.now();
                    self.operator.rejoin(cluster, n, id);
                }
            }
        }
        self.operator.is_busy() || !self.operator.has_no_suspects() || self.majority_loss.is_some()
    }

    /// Stops a node for good.
    fn lose(&mut self, cluster: &mut SimCluster, n: usize) {
        self.record_event(cluster, &format!("node {n} is lost"));
        self.note_death(cluster, n);
        self.majority_loss
            .iter_mut()
            .for_each(|loss| loss.lost.extend(cluster.member_id(n).map(|id| (n, id))));
        cluster.power_loss(n);
    }

    /// Replaces the nodes whose data directories are suspect. Returns whether there are any.
    pub(crate) fn replace_the_refused(&mut self, cluster: &SimCluster) -> bool {
        let doubted: Vec<usize> = cluster.numbers().filter(|n| self.operator.doubts(*n)).collect();
        for n in &doubted {
            self.record_event(
                cluster,
                &format!("the data directory of node {n} was in doubt, and others refuse it: it is replaced"),
            );
            self.operator.replace(cluster, *n);
        }
        !doubted.is_empty()
    }

    /// Restarts all stopped nodes at once. Used after the faults have ended.
    pub(crate) fn start_stopped_nodes(&mut self, cluster: &mut SimCluster) {
        for (_, mend) in std::mem::take(&mut self.mends) {
            self.execute(cluster, mend);
        }
    }

    /// Breaks and mends what is due.
    pub(crate) fn step(&mut self, cluster: &mut SimCluster) {
        let now = cluster.now();
        for i in self.stopped.iter().copied().chain(cluster.numbers().filter(|n| !cluster.is_running(*n))) {
            self.disturbed[i] = now;
        }
        while let Some(at) = self.mends.iter().position(|(time, _)| *time <= now) {
            let (_, mend) = self.mends.remove(at);
            self.execute(cluster, mend);
        }
        self.crash_if_armed(cluster);
        self.operate(cluster);
        self.note_committed(cluster);
        if now >= self.next {
            if !self.next.is_zero() {
                self.break_something(cluster);
            }
            self.next = now + cluster.world().rng().u32(50..900) * MS;
        }
    }

    /// Keeps in mind what was committed when the last fsync under `everysec` began.
    fn note_committed(&mut self, cluster: &SimCluster) {
        if !self.everysec {
            return;
        }
        let now = cluster.now();
        let mut last = self.committed.back().map_or_else(Vec::new, |(_, indexes)| indexes.clone());
        for shards in cluster.numbers().map(|n| cluster.shards(n)) {
            last.resize(last.len().max(shards.len()), 0);
            last.iter_mut().zip(shards).for_each(|(last, (view, _))| *last = view.committed.max(*last));
        }
        self.committed.push_back((now, last));
        while self.committed.get(1).is_some_and(|(time, _)| *time + WINDOW <= now) {
            self.committed.pop_front();
        }
    }

    /// Disks fail no longer. What they were doing may still fail.
    pub(crate) fn mend_disks(&mut self, cluster: &mut SimCluster) {
        for n in self.failing.clone() {
            self.repair_disk(cluster, n);
        }
    }

    /// Mends everything.
    pub(crate) fn mend(&mut self, cluster: &mut SimCluster) {
        for (_, mend) in std::mem::take(&mut self.mends) {
            self.execute(cluster, mend);
        }
        self.armed.clear();
        cluster.world().network().heal();
        // A node whose disk has failed may find out only when it next commits something.
        self.mend_disks(cluster);
        for n in cluster.numbers() {
            if cluster.newest(n) < NEWEST {
                cluster.set_newest(n, NEWEST);
                cluster.crash(n);
            }
            let is_lost = self.majority_loss.iter().flat_map(|loss| &loss.lost).any(|(lost, _)| *lost == n);
            if !cluster.is_running(n) && !is_lost {
                self.execute(cluster, Mend::Start(n));
            }
        }
        self.record_event(cluster, "everything is mended");
    }

    fn record_event(&mut self, cluster: &SimCluster, what: &str) {
        let leader = cluster.leader();
        self.story.push(format!("{:>12?}  {what} (leader {leader:?})", cluster.now()));
    }

    fn later(&mut self, cluster: &mut SimCluster, mend: Mend) {
        let short = cluster.world().rng().bool();
        let time = cluster.world().rng().u32(if short { 1..250 } else { 250..2500 }) * MS;
        self.mends.push((cluster.now() + time, mend));
    }

    fn break_something(&mut self, cluster: &mut SimCluster) {
        if self.kinds.is_empty() || self.majority_loss.is_some() {
            return;
        }
        let kind = self.kinds[cluster.world().rng().usize(..self.kinds.len())];
        if !self.is_fair(cluster, kind) {
            return;
        }
        let any = cluster.world().rng().usize(1..=self.nodes);
        let leader = cluster.leader().unwrap_or(any);
        let all: Vec<usize> = cluster.numbers().collect();
        match kind {
            CrashLeader => self.crash(cluster, leader, false),
            Crash => self.crash(cluster, any, false),
            Upgrade => {
                // A downgrade is possible until the cluster version is raised.
                let back = cluster.level() == OLDEST && cluster.world().rng().u8(..4) == 0;
                let newest = if back { OLDEST } else { NEWEST };
                self.record_event(
                    cluster,
                    &format!("node {any} gets the release that supports cluster version {newest}"),
                );
                cluster.set_newest(any, newest);
                self.crash(cluster, any, false);
            }
            CrashAll => all.iter().for_each(|n| self.crash(cluster, *n, false)),
            RestartAtOnce => {
                let restarted = |n: &usize| *n != leader && !self.operator.suspects(*n);
                for n in all.into_iter().filter(restarted).collect::<Vec<_>>() {
                    self.record_event(cluster, &format!("node {n} is killed and started at once"));
                    self.note_death(cluster, n);
                    self.mends.retain(|(_, mend)| *mend != Mend::Start(n));
                    self.disturbed[n] = cluster.now();
                    cluster.restart(n);
                }
            }
            CrashAtFiles => {
                let (names, power) = (file_names(cluster, any), self.may_lose_power(cluster));
                self.arm(cluster, Armed::Files { n: any, names, power });
            }
            CrashInChange => {
                let power = self.may_lose_power(cluster);
                self.replace(cluster, any);
                self.arm(cluster, Armed::Change { power });
            }
            CrashInTransfer => {
                self.transfer(cluster, any);
                let moment = cluster.world().rng().u32(..20) * MS;
                cluster.run_for(moment);
                self.crash(cluster, leader, false);
            }
            PowerLoss => {
                self.crash(cluster, any, true);
                if self.everysec {
                    // It may have less than it acknowledged, and is refused then for as long as the leader
                    // leads.
                    self.operator.suspect(cluster, any);
                }
            }
            PowerLossAll => {
                if self.everysec {
                    self.lost_second = Some(cluster.now());
                    // What was committed before the last fsync must come back as it was.
                    let kept = self.committed.front().map_or_else(Vec::new, |(_, indexes)| indexes.clone());
                    cluster.forget_entries_after_all(&kept);
                }
                all.iter().for_each(|n| self.crash(cluster, *n, true));
            }
            Isolate => self.isolate(cluster, any, true, true),
            IsolateLeader => self.isolate(cluster, leader, true, true),
            Deaf => self.isolate(cluster, any, true, false),
            Mute => self.isolate(cluster, any, false, true),
            CutOneWay if self.nodes > 1 => {
                let other = any % self.nodes + 1;
                self.record_event(cluster, &format!("nothing gets from node {any} to node {other}"));
                self.block(cluster, any, other);
            }
            Halves => {
                let one: Vec<usize> = all.iter().copied().filter(|_| cluster.world().rng().bool()).collect();
                self.record_event(cluster, &format!("nodes {one:?} are cut off from the others"));
                for (a, b) in all.iter().flat_map(|a| all.iter().map(move |b| (*a, *b))) {
                    if one.contains(&a) != one.contains(&b) {
                        self.block(cluster, a, b);
                    }
                }
            }
            Cut if self.nodes > 1 => {
                let other = any % self.nodes + 1;
                self.record_event(cluster, &format!("nodes {any} and {other} are cut off from each other"));
                self.block(cluster, any, other);
                self.block(cluster, other, any);
            }
            SlowLinks => {
                let latency = MS..=cluster.world().rng().u32(2..60) * MS;
                self.links(cluster, "slow", &Link { latency, ..Link::default() });
            }
            SlowOneWay => {
                let (a, b) = (cluster.machine(any), cluster.machine(any % self.nodes + 1));
                let latency = 20 * MS..=cluster.world().rng().u32(30..600) * MS;
                self.record_event(
                    cluster,
                    &format!("the link from node {any} to the next one takes {latency:?}"),
                );
                cluster.world().network().set_link(a, b, Some(Link { latency, ..Link::default() }));
                self.later(cluster, Mend::Links);
            }
            LossyLinks => self.links(cluster, "lossy", &Link { loss: 0.02, reset: 0.002, ..Link::default() }),
            Resets => {
                self.record_event(cluster, &format!("the connections of node {any} are reset"));
                for other in all {
                    let (a, b) = machines(cluster, any, other);
                    cluster.world().network().break_connections(a, b);
                }
            }
            Disconnects => self.wants_disconnect = true,
            Pause => _ = self.pause(cluster, any, false),
            PauseLeader => _ = self.pause(cluster, leader, false),
            LongPause => {
                if self.pause(cluster, any, false) {
                    let time = cluster.world().rng().u32(3_000..9_000) * MS;
                    let mend = self.mends.last_mut().expect("it ends some time");
                    mend.0 = cluster.now() + time;
                }
            }
            Suspend => _ = self.pause(cluster, leader, true),
            Drift => {
                let ppm = cluster.world().rng().i64(-DRIFT_PPM..=DRIFT_PPM);
                self.record_event(cluster, &format!("the clock of node {any} runs {ppm} ppm faster"));
                let machine = cluster.machine(any);
                cluster.world().set_drift(machine, ppm);
            }
            StepWall => {
                // Most clocks are right (R66). One is wrong, and set right, again and again.
                let ms = cluster.world().rng().i64(-DAY_MS..=DAY_MS);
                let (n, before) = self.wrong_clock.unwrap_or((any, 0));
                let ahead = if before == 0 { ms } else { 0 };
                self.wrong_clock = Some((n, ahead));
                self.record_event(cluster, &format!("the wall clock of node {n} is {ahead} ms ahead"));
                let machine = cluster.machine(n);
                cluster.world().step_wall(machine, ahead - before);
            }
            SlowDisk => {
                self.record_event(cluster, &format!("the disk of node {any} is slow"));
                let sync = MS..=cluster.world().rng().u32(5..80) * MS;
                set_disk(cluster, any, DiskProfile { sync, ..DiskProfile::default() });
                self.later(cluster, Mend::Disk(any));
            }
            DiskFull => {
                let (machine, room) = (cluster.machine(any), cluster.world().rng().u64(..2_000_000));
                self.record_event(cluster, &format!("the disk of node {any} has {room} bytes left"));
                let disk = cluster.world().disk(machine);
                disk.set_capacity(Some(disk.used() + room));
                self.failing.insert(any);
            }
            FailedWrite => self.fail(cluster, any, &[OpKind::Write]),
            FailedSync => self.fail(cluster, any, &[OpKind::Sync]),
            FailedChange => {
                let kinds = [OpKind::Create, OpKind::SetLen, OpKind::Rename, OpKind::Remove, OpKind::SyncDir];
                self.fail(cluster, any, &kinds);
            }
            BitFlips => {
                self.crash(cluster, any, false);
                for line in damage::flip_bits(cluster, any) {
                    self.record_event(cluster, &line);
                }
                self.operator.suspect(cluster, any);
            }
            BitFlipsOnSeveral => {
                for n in all.into_iter().filter(|n| *n != any) {
                    self.crash(cluster, n, false);
                    if let Some(line) = damage::flip_copied_bit(cluster, n, any) {
                        self.record_event(cluster, &line);
                    }
                }
            }
            LoseMajority => {
                let Some((loss, first)) = MajorityLoss::new(cluster, any) else { return };
                self.majority_loss = Some(loss);
                first.into_iter().for_each(|n| self.lose(cluster, n));
            }
            Emptied => {
                self.crash(cluster, any, false);
                self.record_event(cluster, &format!("the data directory of node {any} is emptied"));
                damage::disk(cluster, any).clear(DATA).expect("nobody uses it");
                self.operator.suspect(cluster, any);
            }
            RolledBack => {
                let Some(backup) = self.backups[any].take() else { return };
                self.crash(cluster, any, false);
                self.record_event(
                    cluster,
                    &format!("an older copy takes the place of the data directory of node {any}"),
                );
                damage::disk(cluster, any).restore(DATA, &backup).expect("nobody uses it");
                self.operator.suspect(cluster, any);
            }
            Copied => {
                let other = any % self.nodes + 1;
                self.crash(cluster, any, false);
                self.record_event(
                    cluster,
                    &format!("node {any} gets a copy of the data directory of node {other}"),
                );
                let image = damage::disk(cluster, other).image(DATA);
                damage::disk(cluster, any).restore(DATA, &image).expect("nobody uses it");
                self.operator.suspect(cluster, any);
            }
            Twin if self.mends.iter().all(|(_, mend)| !matches!(mend, Mend::Twin(_))) => {
                self.record_event(
                    cluster,
                    &format!("a copy of the data directory of node {any} is started elsewhere"),
                );
                cluster.start_clone(any);
                self.operator.suspect(cluster, any);
                self.later(cluster, Mend::Twin(any));
            }
            Double => {
                self.record_event(
                    cluster,
                    &format!("a copy of the data directory of node {any} is started beside it"),
                );
                cluster.start_clone(any);
                let is_sent_away = cluster.run_until(|c| !c.is_clone_running(), 2 * SECOND);
                assert!(is_sent_away, "the copy of node {any} runs on{}", cluster.describe());
            }
            Transfer => self.transfer(cluster, any),
            Replace => self.replace(cluster, any),
            Cut | CutOneWay | Twin => {}
        }
    }

    /// Whether the cluster can survive this fault now. Damaging one data directory while other voters are
    /// recovering would need an operator to accept data loss.
    fn is_fair(&self, cluster: &SimCluster, kind: FaultKind) -> bool {
        match kind {
            BitFlips | Emptied | RolledBack | Copied | Twin => self.nodes >= 3 && self.is_whole(cluster),
            Double | BitFlipsOnSeveral | LoseMajority => {
                let is_calm = self.mends.is_empty() && self.armed.is_empty() && self.failing.is_empty();
                let is_supported = cluster.level() == NEWEST && cluster.data_nodes().count() == self.nodes;
                self.nodes >= 3 && is_calm && self.is_whole(cluster) && (kind == Double || is_supported)
            }
            Replace | CrashInChange => self.nodes >= 2 && self.is_whole(cluster),
            // Of one nothing may be lost.
            PowerLoss if self.everysec => self.nodes >= 3 && self.is_whole(cluster),
            PowerLossAll if self.everysec => {
                self.lost_second.is_none() && cluster.now() > 2 * WINDOW && self.is_whole(cluster)
            }
            PowerLoss | PowerLossAll => self.operator.has_no_suspects(),
            _ => true,
        }
    }

    fn may_lose_power(&self, cluster: &mut SimCluster) -> bool {
        cluster.world().rng().bool() && !self.everysec && self.operator.has_no_suspects()
    }

    /// Every node votes, follows the same leader closely, and has done so for a while.
    fn is_whole(&self, cluster: &SimCluster) -> bool {
        let Some(view) = cluster.leader().and_then(|n| cluster.view(n)) else { return false };
        let digests = cluster.digests();
        !self.operator.is_busy()
            && self.operator.has_no_suspects()
            && !view.joint
            && view.voters.len() == cluster.voters()
            && digests.len() == self.nodes
            && digests.iter().all(|(_, index, _)| index + 20 >= view.committed)
            && self.are_shards_whole(cluster)
            && cluster.numbers().all(|n| {
                self.undisturbed_since(cluster, n).is_some_and(|since| cluster.now() > since + SECOND / 2)
                    && cluster.member_id(n).is_some()
                    && cluster.trusts_its_log(n)
                    && cluster.view(n).is_some_and(|v| v.leader == view.leader)
            })
    }

    /// The same of the shards behind the first.
    fn are_shards_whole(&self, cluster: &SimCluster) -> bool {
        let all: Vec<Vec<_>> = cluster.numbers().map(|n| cluster.shards(n)).collect();
        let count = all.iter().map(Vec::len).min().unwrap_or(0);
        (1..count.max(self.shards)).all(|shard| {
            let of_shard: Vec<_> = all.iter().filter_map(|shards| shards.get(shard)).collect();
            let committed = of_shard.iter().map(|(view, _)| view.committed).max().unwrap_or(0);
            of_shard.len() == self.nodes
                && of_shard.iter().all(|(view, applied)| {
                    !view.joint
                        && view.voters.len() == cluster.voters()
                        && view.leader.is_some()
                        && view.leader == of_shard[0].0.leader
                        && applied + 20 >= committed
                })
        })
    }

    fn arm(&mut self, cluster: &SimCluster, armed: Armed) {
        self.armed.push((cluster.now() + 2 * SECOND, armed));
    }

    fn crash_if_armed(&mut self, cluster: &mut SimCluster) {
        let now = cluster.now();
        for (end, armed) in std::mem::take(&mut self.armed) {
            let hit = match &armed {
                Armed::Files { n, names, power } => {
                    (cluster.is_running(*n) && file_names(cluster, *n) != *names).then_some((*n, *power))
                }
                Armed::Change { power } => {
                    let leader = cluster.leader();
                    let changing = |n: &usize| cluster.view(*n).is_some_and(|v| v.joint);
                    leader.filter(changing).map(|n| (n, *power))
                }
            };
            match hit {
                Some((n, power)) => {
                    self.record_event(cluster, &format!("the moment of {armed:?} has come"));
                    self.crash(cluster, n, power && self.operator.has_no_suspects());
                }
                None if now < end => self.armed.push((end, armed)),
                None => {}
            }
        }
    }

    fn transfer(&mut self, cluster: &mut SimCluster, through: usize) {
        self.record_event(cluster, &format!("node {through} is asked for another leader"));
        self.operator.transfer(cluster, through);
    }

    fn replace(&mut self, cluster: &mut SimCluster, n: usize) {
        self.record_event(cluster, &format!("node {n} is removed, and will join anew"));
        self.operator.replace(cluster, n);
    }

    fn fail(&mut self, cluster: &mut SimCluster, n: usize, kinds: &[OpKind]) {
        let kind = kinds[cluster.world().rng().usize(..kinds.len())];
        let skip = cluster.world().rng().u32(..20);
        self.record_event(cluster, &format!("after {skip} others, a {kind:?} of node {n} fails"));
        damage::disk(cluster, n).fail(kind, skip);
        self.failing.insert(n);
    }

    fn repair_disk(&mut self, cluster: &mut SimCluster, n: usize) {
        let disk = damage::disk(cluster, n);
        disk.clear_faults();
        disk.set_capacity(None);
    }

    fn crash(&mut self, cluster: &mut SimCluster, n: usize, power: bool) {
        if !cluster.is_running(n) {
            return;
        }
        self.record_event(cluster, &format!("node {n} {}", if power { "loses power" } else { "is killed" }));
        self.note_death(cluster, n);
        if power {
            cluster.power_loss(n)
        } else {
            cluster.crash(n)
        }
        if !power && self.backups[n].is_none() && cluster.world().rng().bool() {
            self.backups[n] = Some(damage::disk(cluster, n).image(DATA));
        }
        self.later(cluster, Mend::Start(n));
    }

    /// A process that is gone is not stopped any more, and not to be resumed.
    fn note_death(&mut self, cluster: &SimCluster, n: usize) {
        self.died[n] = Some(cluster.now());
        self.stopped.remove(&n);
        self.mends.retain(|(_, mend)| *mend != Mend::Resume(n));
    }

    fn pause(&mut self, cluster: &mut SimCluster, n: usize, suspend: bool) -> bool {
        if !cluster.is_running(n) || !self.stopped.insert(n) {
            return false;
        }
        let machine = cluster.machine(n);
        self.record_event(cluster, &format!("node {n} is {}", if suspend { "suspended" } else { "paused" }));
        if suspend {
            cluster.world().suspend(machine)
        } else {
            cluster.world().pause(machine)
        }
        self.later(cluster, Mend::Resume(n));
        true
    }

    fn isolate(&mut self, cluster: &mut SimCluster, n: usize, deaf: bool, mute: bool) {
        let how = match (deaf, mute) {
            (true, true) => "cut off from all others",
            (true, false) => "deaf to all others",
            _ => "mute to all others",
        };
        self.record_event(cluster, &format!("node {n} is {how}"));
        for other in cluster.numbers().filter(|other| *other != n) {
            if deaf {
                self.block(cluster, other, n);
            }
            if mute {
                self.block(cluster, n, other);
            }
        }
    }

    /// All that is cut in one moment is mended in another moment, each for itself.
    fn block(&mut self, cluster: &mut SimCluster, from: usize, to: usize) {
        let (a, b) = machines(cluster, from, to);
        cluster.world().network().block(a, b);
        self.later(cluster, Mend::Unblock(from, to));
    }

    fn links(&mut self, cluster: &mut SimCluster, how: &str, link: &Link) {
        self.record_event(cluster, &format!("the links between nodes are {how}: {link:?}"));
        set_links(cluster, Some(link));
        self.later(cluster, Mend::Links);
    }

    fn execute(&mut self, cluster: &mut SimCluster, mend: Mend) {
        self.record_event(cluster, &format!("mended: {mend:?}"));
        match mend {
            Mend::Start(n) if cluster.is_running(n) => {}
            Mend::Start(n) => {
                // Now and then a node is started with its disk as it was.
                if self.failing.contains(&n) && cluster.world().rng().u8(..4) > 0 {
                    self.failing.remove(&n);
                    self.repair_disk(cluster, n);
                }
                self.disturbed[n] = cluster.now();
                cluster.start(n);
            }
            Mend::Resume(n) if !self.stopped.contains(&n) || !cluster.is_running(n) => {}
            Mend::Resume(n) => {
                let machine = cluster.machine(n);
                self.disturbed[n] = cluster.now();
                self.stopped.remove(&n);
                cluster.world().resume(machine);
            }
            Mend::Unblock(from, to) => {
                let (a, b) = machines(cluster, from, to);
                cluster.world().network().unblock(a, b);
            }
            Mend::Links => set_links(cluster, None),
            Mend::Twin(n) => {
                cluster.crash_clone();
                // The cluster may have taken the copy for the node, which is no member then.
                self.operator.suspect(cluster, n);
            }
            Mend::Disk(n) => set_disk(cluster, n, self.usual_disk.clone()),
        }
    }
}

fn file_names(cluster: &mut SimCluster, n: usize) -> Vec<String> {
    let disk = damage::disk(cluster, n);
    [format!("{DATA}/log"), format!("{DATA}/snapshots")].iter().flat_map(|dir| disk.list(dir)).collect()
}

fn machines(cluster: &SimCluster, a: usize, b: usize) -> (NodeId, NodeId) {
    (cluster.machine(a), cluster.machine(b))
}

fn set_disk(cluster: &mut SimCluster, n: usize, profile: DiskProfile) {
    let machine = cluster.machine(n);
    cluster.world().disk(machine).set_profile(profile);
}

fn set_links(cluster: &mut SimCluster, link: Option<&Link>) {
    let machines: Vec<NodeId> = cluster.numbers().map(|n| cluster.machine(n)).collect();
    for (i, a) in machines.iter().enumerate() {
        for b in &machines[i + 1..] {
            cluster.world().network().set_link(*a, *b, link.cloned());
            cluster.world().network().set_link(*b, *a, link.cloned());
        }
    }
}
