//! A simulated operator, who runs three to six procedures of `docs/operations/runbooks` while nodes, links
//! and files fail.
//!
//! The cluster need not heal between two procedures, so a command may reach a node with a stale view, or one
//! that was deposed.
//!
//! - `hosts`: the machines, and their service manager.
//! - `procedures`, `forks`: the runbooks. Those of `forks` start a timeline.
//! - `volumes`: copies of volumes, and reverts to them.
//! - `faults`, `disks`: faults of nodes and links, and file damage.
//! - `clients`, `backups`: the workload, and continuous backups with their checker.
//! - `history`: the checkers of writes, writers and tokens.
//! - `healing`: ends all faults, and checks that the cluster heals.
//! - `groups`: the same for a group of active-active regions.

mod backups;
mod clients;
mod disks;
mod faults;
mod forks;
pub(crate) mod groups;
mod healing;
mod history;
mod hosts;
mod procedures;
#[cfg(test)]
mod rollback_tests;
#[cfg(test)]
mod tests;
mod volumes;

use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use quorate_cluster::BootstrapMode;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{CommandLine, NodeId, Options, SimHost, World};

use super::{MS, SECOND};
use backups::Backups;
use faults::Faults;
use history::History;
use hosts::Host;

/// Messages, timers and disk operations take a multiple of this. It is coarse because a run lasts for
/// minutes.
const TICK: Duration = Duration::from_millis(4);
/// How often clients, faults and the service manager act.
const STEP: Duration = Duration::from_millis(12);

const EAST: &str = "east";
const WEST: &str = "west";

/// The parameters of every node.
const CONFIG: [(&str, &str); 7] = [
    ("protected-mode", "no"),
    ("cores", "1"),
    ("segment-size", "1mb"),
    ("heartbeat-interval", "150"),
    ("election-timeout-min", "400"),
    ("election-timeout-max", "600"),
    ("write-timeout", "2000"),
];

fn other(region: &str) -> &'static str {
    if region == EAST { WEST } else { EAST }
}

/// One run. It prints its events when it panics.
struct Operator {
    world: World,
    rng: Rng,
    hosts: Vec<Host>,
    /// The machine of the operator, the clients and the backups. It reaches every host.
    office: NodeId,
    arbiter: Option<SimHost>,
    config: Vec<(&'static str, &'static str)>,
    /// The region that the operator takes for the primary.
    primary: &'static str,
    /// No procedure has run since the cluster last healed.
    is_healed: bool,
    /// No node was added or removed since then.
    has_same_members: bool,
    /// The last command got no reply from a running node.
    is_interrupted: bool,
    /// New hosts get small disks.
    has_finite_disks: bool,
    /// Whether nodes that start from now on ship backups.
    has_backups: bool,
    /// A volume was reverted or a file was damaged at some time.
    has_lost_data: bool,
    faults: Faults,
    history: History,
    backups: Backups,
    events: Vec<String>,
}

impl Operator {
    fn new(seed: u64) -> Self {
        let mut world = World::new(seed, Options { tick: TICK, ..Options::default() });
        let (mut rng, office) = (world.rng().fork(), world.add_client("office"));
        let mut config = CONFIG.to_vec();
        config.push(("log-keep-size", if rng.bool() { "0" } else { "64mb" }));
        config.push(("scrub-interval", if rng.bool() { "5" } else { "0" }));
        let mut arbiter = SimHost::new(&mut world, "arbiter", [10, 200, 0, 1].into());
        let has_arbiter = rng.u8(..3) == 0;
        if has_arbiter {
            let line = CommandLine {
                config: CONFIG.to_vec(),
                bootstrap_mode: BootstrapMode::Forced,
                ..CommandLine::default()
            };
            arbiter.start(&mut world, line);
            config.push(("region-arbiter", "arbiter:6379"));
        }
        Self {
            backups: Backups::new(world.env(office)),
            world,
            rng,
            hosts: Vec::new(),
            office,
            arbiter: has_arbiter.then_some(arbiter),
            config,
            primary: EAST,
            is_healed: false,
            is_interrupted: false,
            has_same_members: false,
            has_finite_disks: false,
            has_backups: true,
            has_lost_data: false,
            faults: Faults::default(),
            history: History::new(has_arbiter),
            events: Vec::new(),
        }
    }

    fn work(&mut self) {
        self.has_finite_disks = true;
        let layouts = [(1, 1), (3, 1), (1, 3), (3, 3), (3, 0), (3, 0)];
        let (east, west) = layouts[self.rng.usize(..if self.arbiter.is_some() { 4 } else { 6 })];
        if west == 0 && self.one_in(3) {
            self.config.extend([("shards", "2"), ("shard-logs", "separate")]);
        }
        self.note(format!("{east} + {west} nodes, {:?}", &self.config[CONFIG.len()..]));
        self.create_cluster(east, west);
        self.run_procedures();
    }

    fn create_cluster(&mut self, east: usize, west: usize) {
        let first = self.add_host(EAST);
        self.hosts[first].line.bootstrap_mode = BootstrapMode::Forced;
        self.start(first);
        self.hosts[first].line.bootstrap_mode = BootstrapMode::Never;
        self.run_for(SECOND);
        self.copy_volumes(&[first]);
        self.join(EAST, east - 1, first);
        self.join(WEST, west, first);
        self.heal();
    }

    fn run_procedures(&mut self) {
        for _ in 0..self.rng.u8(3..=6) {
            if self.history.has_violated(Promise::Heals) {
                return;
            }
            self.run_procedure();
            self.wait(0..2500);
            if self.one_in(3) {
                self.heal();
            }
        }
        self.heal();
        if !self.history.has_violated(Promise::Heals) {
            self.check_final_state();
        }
    }

    fn check_final_state(&mut self) {
        for n in 0..self.hosts.len() {
            if self.hosts[n].is_retired { self.give_up_disk(n) } else { self.scan_disk(n) }
        }
        let kept = self.active();
        let holder = |id| kept.iter().find(|n| self.hosts[**n].has_stored.contains(&id)).copied();
        self.history.check_lost_writes(kept[0], holder);
        self.backups.check_all(&mut self.history);
    }

    fn now(&self) -> Duration {
        self.world.now()
    }

    fn note(&mut self, event: String) {
        self.events.push(format!("{:8.3}s {event}", self.now().as_secs_f64()));
    }

    fn one_in(&mut self, n: u8) -> bool {
        self.rng.u8(..n) == 0
    }

    fn pick(&mut self, hosts: &[usize]) -> Option<usize> {
        self.rng.choice(hosts).copied()
    }

    fn step(&mut self) {
        self.world.run_for(STEP);
        self.history.now = self.now();
        for n in 0..self.hosts.len() {
            self.supervise(n);
            self.drive_client(n);
        }
        self.backups.take_reports(&mut self.history);
        self.step_faults();
    }

    /// Runs until `condition` is true, for at most `max`, and returns whether it is.
    fn run_until(&mut self, max: Duration, mut condition: impl FnMut(&Self) -> bool) -> bool {
        let end = self.now() + max;
        while !condition(self) {
            if self.now() >= end {
                return false;
            }
            self.step();
        }
        true
    }

    fn run_for(&mut self, time: Duration) {
        self.run_until(time, |_| false);
    }

    /// Runs for a random number of milliseconds.
    fn wait(&mut self, ms: Range<u32>) {
        let time = MS * self.rng.u32(ms);
        self.run_for(time);
    }
}

impl Drop for Operator {
    #[allow(clippy::print_stderr, reason = "a failed run prints what has happened")]
    fn drop(&mut self) {
        if std::thread::panicking() || std::env::var_os("QUORATE_SIM_HISTORY").is_some() {
            eprintln!("=== seed {}\n{}", self.world.seed(), self.events.join("\n"));
        }
    }
}

/// The violations in one run, at most one for each promise.
pub(crate) fn violations(seed: u64) -> Vec<Violation> {
    let mut operator = Operator::new(seed);
    operator.work();
    std::mem::take(&mut operator.history.violations)
}

/// One run. Panics on a violation, and returns the simulated time and the number of acknowledged writes.
pub(crate) fn run(seed: u64) -> (Duration, usize) {
    super::log_if_asked();
    let mut operator = Operator::new(seed);
    operator.work();
    let lines =
        Vec::from_iter(operator.history.violations.iter().map(|found| format!("seed {seed}: {found}")));
    assert!(lines.is_empty(), "{}", lines.join("\n"));
    (operator.now(), operator.history.writes().len())
}
