//! A simulated operator of two to four active-active regions, who runs the runbooks while clients write in
//! all regions.
//!
//! - `procedures`: the runbooks, and the faults between them.
//! - `replay`: the replay of a lost-writes file.
//! - `ledger`: the workload, and the checkers of its writes.

mod ledger;
mod procedures;
mod replay;

use std::time::Duration;

use fastrand::Rng;
use quorate_cluster::BootstrapMode;
use quorate_replica::Secret;
use quorate_resp::Value;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{CommandLine, NodeId, Options, SimClient, SimHost, World};

use super::{CONFIG, MS, SECOND, STEP, TICK};
use ledger::{Client, Ledger};

const NAMES: [&str; 4] = ["east", "west", "north", "south"];
const SECRETS: [&str; 2] = ["the first secret of the regions", "the second secret of the regions"];
/// How long the operator repeats a command.
const PATIENCE: Duration = Duration::from_secs(60);
/// A run must acknowledge more writes than this, within `PROCEDURES_MAX` procedures.
const WRITES_FLOOR: usize = 50;
const PROCEDURES_MAX: u8 = 8;

struct Host {
    sim: SimHost,
    line: CommandLine,
    client: Client,
}

struct Region {
    hosts: Vec<Host>,
    /// Whether the load balancer sends clients to it.
    has_clients: bool,
}

/// One run. It prints its events when it panics.
pub(crate) struct Operator {
    world: World,
    rng: Rng,
    office: NodeId,
    regions: Vec<Region>,
    config: Vec<(&'static str, &'static str)>,
    /// The primary region, and the home of the keys `home:*`.
    primary: usize,
    home: usize,
    /// The number of addresses that were given out.
    addresses: u8,
    ledger: Ledger,
    events: Vec<String>,
}

impl Operator {
    /// Forms a group of regions with these numbers of nodes.
    pub(crate) fn new(seed: u64, sizes: &[usize]) -> Self {
        let mut world = World::new(seed, Options { tick: TICK, ..Options::default() });
        let (mut rng, office) = (world.rng().fork(), world.add_client("office"));
        let history_max = ("region-history-max", if rng.bool() { "1" } else { "8mb" });
        let config = [&CONFIG[..], &[history_max, ("region-secret", SECRETS[0])]].concat();
        let (regions, ledger, events) = Default::default();
        let mut this =
            Self { world, rng, office, regions, config, primary: 0, home: 0, addresses: 0, ledger, events };
        this.note(format!("regions of {sizes:?} nodes, {history_max:?}"));
        for (r, size) in sizes.iter().enumerate() {
            this.regions.push(Region { hosts: Vec::new(), has_clients: false });
            this.create_cluster(r, *size);
            if r > 0 {
                this.join(r);
            }
        }
        this.insist(0, "QUORATE REGION WRITERS home: east");
        this.share();
        this
    }

    fn note(&mut self, event: String) {
        self.events.push(format!("{:8.3}s {event}", self.world.now().as_secs_f64()));
    }

    fn report(&mut self, promise: Promise, what: String) {
        self.note(format!("{promise}: {what}"));
        self.ledger.violations.push(Violation { promise, what });
    }

    fn has_failed(&self) -> bool {
        self.ledger.violations.iter().any(|violation| violation.promise == Promise::Heals)
    }

    fn new_address(&mut self) -> std::net::IpAddr {
        self.addresses += 1;
        [10, 0, 0, self.addresses].into()
    }

    /// Adds a host to a region, and starts its node. The first one founds a cluster.
    fn add_host(&mut self, r: usize) {
        let ip = self.new_address();
        let sim = SimHost::new(&mut self.world, &format!("{}{}", NAMES[r], self.addresses), ip);
        self.world.step_wall(sim.machine(), self.rng.i64(-150..150));
        let line = CommandLine {
            config: [&self.config[..], &[("region", NAMES[r])]].concat(),
            ..CommandLine::default()
        };
        self.regions[r].hosts.push(Host { sim, line, client: Client::default() });
        self.start_empty(r, self.regions[r].hosts.len() - 1);
    }

    fn start_empty(&mut self, r: usize, n: usize) {
        let first = &self.regions[r].hosts[0].sim;
        let secret = self
            .world
            .disk(first.machine())
            .read("data/cluster-secret")
            .ok()
            .and_then(|bytes| Secret::parse(&bytes).ok());
        let (join, line) = (vec![first.bus().to_string()], &mut self.regions[r].hosts[n].line);
        (line.secret, line.join, line.bootstrap_mode) = match n {
            0 => (None, Vec::new(), BootstrapMode::Forced),
            _ => (secret, join, BootstrapMode::Guarded),
        };
        self.start(r, n);
        self.regions[r].hosts[n].line.bootstrap_mode = BootstrapMode::Never;
        self.run_for(SECOND);
    }

    /// Adds hosts until the region has `size`, and waits until all vote.
    fn create_cluster(&mut self, r: usize, size: usize) {
        (self.regions[r].hosts.len()..size).for_each(|_| self.add_host(r));
        let votes = |this: &Self, host: &Host| {
            host.sim.with_cluster(&this.world, |cluster| cluster.view().voters.len()) == Some(size)
        };
        if !self.run_until(PATIENCE, |this| this.regions[r].hosts.iter().all(|host| votes(this, host))) {
            self.report(Promise::Heals, format!("{} does not get {size} voters", NAMES[r]));
        }
    }

    fn start(&mut self, r: usize, n: usize) {
        let host = &mut self.regions[r].hosts[n];
        if !self.world.is_running(host.sim.machine()) {
            host.sim.start(&mut self.world, host.line.clone());
        }
    }

    fn start_all(&mut self, r: usize) {
        (0..self.regions[r].hosts.len()).for_each(|n| self.start(r, n));
    }

    fn machines(&self, r: usize) -> Vec<NodeId> {
        self.regions[r].hosts.iter().map(|host| host.sim.machine()).collect()
    }

    fn kill_all(&mut self, r: usize) {
        self.machines(r).into_iter().for_each(|machine| self.world.crash(machine));
    }

    fn addresses_of(&self, r: usize) -> String {
        Vec::from_iter(self.regions[r].hosts.iter().map(|host| format!("{}:6379", host.sim.bus().ip())))
            .join(" ")
    }

    fn run_until(&mut self, max: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        let end = self.world.now() + max;
        while !condition(self) && self.world.now() < end {
            self.world.run_for(STEP);
            self.drive_clients();
        }
        condition(self)
    }

    fn run_for(&mut self, time: Duration) {
        self.run_until(time, |_| false);
    }

    fn wait(&mut self, ms: std::ops::Range<u32>) {
        let time = MS * self.rng.u32(ms);
        self.run_for(time);
    }

    /// Sends a pipeline to a node, and returns the replies that arrive.
    fn pipeline(&mut self, r: usize, n: usize, lines: &[Vec<Vec<u8>>]) -> Vec<Value> {
        let mut client = self.regions[r].hosts[n].sim.connect(&mut self.world, self.office);
        self.exchange(&mut client, lines)
    }

    /// Sends a pipeline on an open connection, and returns the replies that arrive.
    fn exchange(&mut self, client: &mut SimClient, lines: &[Vec<Vec<u8>>]) -> Vec<Value> {
        lines.iter().for_each(|line| client.send(&Vec::from_iter(line.iter().map(Vec::as_slice))));
        let (mut replies, end) = (Vec::new(), self.world.now() + 30 * SECOND);
        while client.in_flight() > 0 && client.ended().is_none() && self.world.now() < end {
            self.run_for(STEP);
            replies.extend(std::iter::from_fn(|| client.reply()));
        }
        replies
    }

    /// Repeats a command at the nodes of a region until `is_done` accepts the reply. Returns that, and the
    /// nodes that it has tried.
    fn repeat(&mut self, r: usize, line: &str, is_done: impl Fn(&Value) -> bool) -> (Value, Vec<usize>) {
        let mut tried = Vec::new();
        let (words, end) = (vec![line.split(' ').map(Into::into).collect()], self.world.now() + PATIENCE);
        while !self.has_failed() {
            let n = self.rng.usize(..self.regions[r].hosts.len());
            tried.push(n);
            match self.pipeline(r, n, &words).pop() {
                Some(reply) if is_done(&reply) => return (reply, tried),
                reply if self.world.now() > end => {
                    let info = [vec![b"INFO".to_vec(), b"replication".to_vec()]];
                    let infos =
                        Vec::from_iter((0..self.regions.len()).flat_map(|r| self.pipeline(r, 0, &info)));
                    let lines = infos.iter().filter_map(Value::as_str).flat_map(str::lines);
                    let states = Vec::from_iter(
                        lines.filter(|line| line.contains("region") || line.contains("unsettled_keys")),
                    )
                    .join("\n");
                    self.report(
                        Promise::Heals,
                        format!("{} answers {line} with {reply:?}\n{states}", NAMES[r]),
                    );
                }
                _ => self.run_for(200 * MS),
            }
        }
        (Value::Null, tried)
    }

    /// Repeats a command until it succeeds, and returns the nodes that it has tried. The last one has
    /// executed it.
    fn insist(&mut self, r: usize, line: &str) -> Vec<usize> {
        self.note(format!("{}> {line}", NAMES[r]));
        self.repeat(r, line, |reply| reply.as_error().is_none()).1
    }

    fn join(&mut self, r: usize) -> Vec<usize> {
        self.insist(r, &format!("QUORATE REGION JOIN {}", self.addresses_of(self.primary)))
    }

    /// Makes all regions writers of the keys that are not homed, and sends clients to all.
    fn share(&mut self) {
        let through = self.rng.usize(..self.regions.len());
        self.insist(through, &format!("QUORATE REGION WRITERS  {}", NAMES[..self.regions.len()].join(" ")));
        self.regions.iter_mut().for_each(|region| region.has_clients = true);
    }

    /// Ends all faults, and waits until every region has all writes so far.
    fn heal(&mut self) {
        self.world.network().heal();
        let (all, begun) = (0..self.regions.len(), self.world.now());
        all.clone().for_each(|r| self.start_all(r));
        let others = all.len() - 1;
        for r in all {
            self.repeat(r, &format!("QUORATE REGION WAIT {others} 3000"), |count| {
                count.as_int() == Some(others as i64)
            });
            self.repeat(r, "INFO replication", |info| {
                info.as_str().is_some_and(|text| text.matches("state=connected").count() == others)
            });
        }
        self.ledger.confirm_all(begun);
    }

    /// Heals, and checks the final state.
    pub(crate) fn finish(&mut self) -> Vec<Violation> {
        self.regions.iter_mut().for_each(|region| region.has_clients = false);
        self.run_for(5 * SECOND);
        self.heal();
        if !self.has_failed() {
            self.check_writes();
        }
        std::mem::take(&mut self.ledger.violations)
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

/// One run. Panics on a violation, and returns the simulated time and the number of acknowledged writes.
pub(crate) fn run(seed: u64) -> (Duration, usize) {
    super::super::log_if_asked();
    let layouts: [&[usize]; 6] = [&[1, 1], &[3, 1], &[1, 1, 1], &[1, 3], &[1, 3, 1], &[1, 1, 1, 1]];
    let mut operator = Operator::new(seed, layouts[seed as usize % layouts.len()]);
    let planned = operator.rng.u8(3..=5);
    for done in 0..PROCEDURES_MAX {
        // Clients wait during an outage, so a few short procedures may leave them too little time.
        let is_complete = done >= planned && operator.ledger.acknowledged() > WRITES_FLOOR;
        if is_complete || operator.has_failed() {
            break;
        }
        operator.run_procedure();
    }

    let lines = Vec::from_iter(operator.finish().iter().map(|found| format!("seed {seed}: {found}")));
    assert!(lines.is_empty(), "{}", lines.join("\n"));
    assert!(operator.ledger.acknowledged() > WRITES_FLOOR, "seed {seed} has too few writes");
    (operator.world.now(), operator.ledger.acknowledged())
}

#[test]
fn runbooks_keep_the_promises_in_a_group() {
    run(0);
}

#[test]
#[ignore = "extended"]
fn runbooks_keep_the_promises_in_a_group_with_more_seeds() {
    (1..3).for_each(|seed| _ = run(seed));
}
