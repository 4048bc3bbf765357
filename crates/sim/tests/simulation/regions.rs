//! Two regions of three nodes each, under the workload of [`RegionHistory`]. Nodes 1 to 3 are `east`, and 4
//! to 6 are `west`.

use std::time::Duration;

use quorate_checkers::{self as checkers, RegionHistory, RegionRequest, Takeover};
use quorate_cluster::Fenced;
use quorate_resp::Value;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{Link, NodeId, Options, Settings, SimClient, SimCluster};

use super::{MS, SECOND};

/// The name and the nodes of a region.
pub(crate) type Region = (&'static str, [usize; 3]);
pub(crate) const EAST: Region = ("east", [1, 2, 3]);
pub(crate) const WEST: Region = ("west", [4, 5, 6]);

/// A client reconnects after waiting this long for a reply.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(8);
/// An automatic takeover may lose the writes of `region-loss-max`, of one lease and of one renewal interval.
const AUTOMATIC_LOSS_MAX: Duration = Duration::from_secs(17);
const HEAL_TIMEOUT: Duration = Duration::from_secs(40);

/// A connection, and the request that it waits for.
struct Client {
    node: usize,
    connection: SimClient,
    request: Option<RegionRequest>,
    replies: Vec<Value>,
    /// When the request was sent, or when the next one is due.
    time: Duration,
}

/// See the module.
pub(crate) struct TwoRegions {
    pub(crate) c: SimCluster,
    pub(crate) arbiter: Option<NodeId>,
    /// Whether the clients ask for the lag.
    pub(crate) reads_lag: bool,
    history: RegionHistory,
    clients: Vec<Client>,
    one_way: Duration,
    rng: fastrand::Rng,
    violations: Vec<Violation>,
}

impl TwoRegions {
    pub(crate) fn new(seed: u64, has_arbiter: bool, one_way: Duration, settings: Settings) -> Self {
        let world = Options { tick: MS / 2, ..Options::default() };
        let settings =
            Settings { world, learners: 3, has_standby: true, collect_violations: true, ..settings };
        let settings = settings
            .with("history-keep", "30")
            .with("region-arbiter", if has_arbiter { "n200:6379" } else { "" });
        let mut c = SimCluster::with(seed, 6, settings);
        let arbiter = has_arbiter.then(|| c.start_arbiter());
        let client = |node| Client {
            node,
            connection: c.connect(node),
            request: None,
            replies: Vec::new(),
            time: Duration::ZERO,
        };
        let clients = (1..=6).chain(1..=6).map(client).collect();
        let (history, rng) = (RegionHistory::default(), fastrand::Rng::with_seed(seed));
        let mut this =
            Self { c, arbiter, reads_lag: true, history, clients, one_way, rng, violations: Vec::new() };
        this.restore_links();
        this
    }

    pub(crate) fn delay(&mut self, from: &[usize], to: &[usize], time: Duration) {
        for (from, to) in
            from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))).filter(|(from, to)| from != to)
        {
            let (from, to) = (self.c.machine(from), self.c.machine(to));
            self.c.world().network().set_link(
                from,
                to,
                Some(Link { latency: time..=time, ..Link::default() }),
            );
        }
    }

    pub(crate) fn cut(&mut self, a: &[usize], b: &[usize]) {
        let [a, b] = [a, b].map(|nodes| Vec::from_iter(nodes.iter().map(|n| self.c.machine(*n))));
        self.c.world().network().partition(&a, &b);
    }

    /// Cuts a region off from the other one and from the arbiter.
    pub(crate) fn isolate(&mut self, region: Region) {
        self.cut(&EAST.1, &WEST.1);
        let (nodes, arbiter) = (region.1.map(|n| self.c.machine(n)), self.arbiter);
        self.c.world().network().partition(&nodes, arbiter.as_slice());
    }

    fn restore_links(&mut self) {
        self.c.world().network().heal();
        self.delay(&EAST.1, &WEST.1, self.one_way);
        self.delay(&WEST.1, &EAST.1, self.one_way);
    }

    fn fail(&mut self, what: &str) {
        let what = format!("{what} at {:?}{}", self.c.now(), self.c.describe());
        self.violations.push(Violation { promise: Promise::Heals, what });
    }

    /// Runs the workload. A fenced node restarts, as the server does.
    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.c.now() + time;
        while self.c.now() < end {
            self.c.run_for(2 * MS);
            (0..self.clients.len()).for_each(|client| self.drive(client));
            for n in 1..=6 {
                match self.c.exit(n) {
                    Some(Err(error)) if error.get_ref().is_some_and(|cause| cause.is::<Fenced>()) => {
                        self.c.restart(n)
                    }
                    Some(result) => self.fail(&format!("node {n} has exited with {result:?}")),
                    None => {}
                }
            }
        }
    }

    fn drive(&mut self, client: usize) {
        let (now, Client { node, connection, request, replies, time }) =
            (self.c.now(), &mut self.clients[client]);
        if let Some(sent) = *request {
            replies.extend(std::iter::from_fn(|| connection.reply()));
            let is_broken = connection.ended().is_some() || now > *time + CLIENT_TIMEOUT;
            if is_broken || connection.in_flight() == 0 {
                self.history.record(sent, *time..now, &std::mem::take(replies));
                (*request, *time) = (None, now + MS * self.rng.u32(10..150));
            }
            if is_broken {
                *connection = self.c.connect(*node);
            }
        } else if now >= *time {
            let next = self.history.request(self.rng.u64(..));
            if next != RegionRequest::Lag || self.reads_lag {
                next.commands()
                    .iter()
                    .for_each(|line| connection.send(&Vec::from_iter(line.iter().map(String::as_bytes))));
                (*request, *time) = (Some(next), now);
            }
        }
    }

    /// Sends a command while the workload runs. Returns its reply, unless that is an error.
    pub(crate) fn call(&mut self, node: usize, line: &[&str]) -> Result<Value, String> {
        let (mut client, end) = (self.c.connect(node), self.c.now() + 30 * SECOND);
        client.send(&Vec::from_iter(line.iter().map(|word| word.as_bytes())));
        loop {
            self.run_for(MS);
            match client.reply() {
                Some(Value::Error(error)) => return Err(error),
                Some(reply) => return Ok(reply),
                None if client.ended().is_some() || self.c.now() > end => return Err("no reply".to_owned()),
                None => {}
            }
        }
    }

    /// Repeats a command until it succeeds.
    pub(crate) fn insist(&mut self, node: usize, line: &[&str]) -> Value {
        let end = self.c.now() + HEAL_TIMEOUT;
        loop {
            match self.call(node, line) {
                Ok(reply) => return reply,
                Err(why) if self.c.now() > end => {
                    self.fail(&format!("node {node} fails {line:?}: {why}"));
                    return Value::Null;
                }
                Err(_) => self.run_for(100 * MS),
            }
        }
    }

    /// Ends all faults, and waits until all nodes follow one leader and accept writes.
    pub(crate) fn heal(&mut self) {
        self.restore_links();
        for n in 1..=6 {
            if !self.c.is_running(n) {
                self.c.start(n);
            }
        }
        let end = self.c.now() + HEAL_TIMEOUT;
        let agree = |c: &SimCluster| {
            let leader = |n| {
                c.view(n)
                    .filter(|view| !view.joint && view.voters.len() == 3)
                    .and_then(|view| Some((view.term, view.leader?)))
            };
            leader(1).is_some() && (2..=6).all(|n| leader(n) == leader(1))
        };
        while !agree(&self.c) {
            if self.c.now() > end {
                return self.fail("the nodes do not follow one leader");
            }
            self.run_for(10 * MS);
        }
        (1..=6).for_each(|n| drop(self.insist(n, &["SET", "works", "1"])));
    }

    /// Runs `faults`, during which `standby` may take over, and heals the cluster.
    pub(crate) fn disaster(&mut self, standby: Region, is_exclusive: bool, faults: impl FnOnce(&mut Self)) {
        let begin = self.c.now();
        faults(self);
        self.heal();
        let (time, region) = (begin..self.c.now(), standby.0.to_owned());
        self.history.takeovers.push(Takeover {
            time,
            region,
            is_exclusive,
            loss_max: self.arbiter.map(|_| AUTOMATIC_LOSS_MAX),
        });
        self.run_for(SECOND);
    }

    /// Heals the cluster and checks the history.
    pub(crate) fn finish(mut self) -> Vec<Violation> {
        self.heal();
        self.clients.clear();
        let journal = self.insist(1, &RegionRequest::JOURNAL);
        if !self.c.wait_until_equal_digests(HEAL_TIMEOUT) {
            self.fail("the nodes do not converge");
        }
        for n in 1..=6 {
            let machine = self.c.machine(n);
            let disk = self.c.world().disk(machine);
            for name in disk.list("data").iter().filter(|name| name.ends_with(".resp")) {
                self.history.record_lost_writes(&disk.read(format!("data/{name}")).expect("the file exists"));
            }
        }
        let (writes, reads) = self.history.counts();
        if writes < 20 || reads < 20 {
            self.fail(&format!("only {writes} writes and {reads} reads have succeeded"));
        }
        let convert = |violation: checkers::Violation| {
            let promise = match violation.promise {
                checkers::Promise::AsOf => Promise::AsOf,
                checkers::Promise::Prefix => Promise::Prefix,
                checkers::Promise::OneWriter => Promise::OneWriter,
                checkers::Promise::HonestRpo => Promise::HonestRpo,
                _ => Promise::NoLostAck,
            };
            Violation { promise, what: violation.what }
        };
        self.violations.extend(self.history.check(&journal).1.into_iter().map(convert));
        self.violations.extend(self.c.violations().iter().cloned());
        self.violations
    }

    /// Runs for about `time`, while one of `nodes` at a time crashes, loses power, pauses or is cut off.
    fn disturb(&mut self, nodes: &[usize], time: Duration) {
        let end = self.c.now() + time;
        while self.c.now() < end {
            let n = nodes[self.rng.usize(..nodes.len())];
            let (machine, fault) = (self.c.machine(n), self.rng.u8(..5));
            let neighbours = if n > 3 { WEST.1 } else { EAST.1 }.map(|other| self.c.machine(other));
            let neighbours = Vec::from_iter(neighbours.into_iter().filter(|other| *other != machine));
            match fault {
                0 => self.c.crash(n),
                1 => self.c.power_loss(n),
                2 if self.c.is_running(n) => self.c.world().pause(machine),
                3 => self.c.world().network().partition(&[machine], &neighbours),
                _ => {}
            }
            let duration = MS * self.rng.u32(50..1500);
            self.run_for(duration);
            match fault {
                0 | 1 => self.c.start(n),
                2 if self.c.is_running(n) => self.c.world().resume(machine),
                _ => {}
            }
            for other in neighbours {
                self.c.world().network().unblock(machine, other);
                self.c.world().network().unblock(other, machine);
            }
            let gap = MS * self.rng.u32(0..700);
            self.run_for(gap);
        }
    }

    /// Sends QUORATE REGION to a node of `region`, and disturbs that region meanwhile, or not.
    fn order(&mut self, region: Region, line: &[&str; 4]) {
        let node = region.1[self.rng.usize(..3)];
        if self.rng.bool() {
            let mut client = self.c.connect(node);
            client.send(&line.map(str::as_bytes));
            let delay = MS * self.rng.u32(0..1500);
            self.run_for(delay);
            self.disturb(&region.1, SECOND);
        }
        self.insist(node, line);
    }

    /// One random event that concerns the regions.
    fn event(&mut self) {
        let is_east = self.c.view(1).is_some_and(|view| view.voters.contains(&1));
        let (primary, standby) = if is_east { (EAST, WEST) } else { (WEST, EAST) };
        self.disturb(&[1, 2, 3, 4, 5, 6], 2 * SECOND);
        self.heal();
        let (event, has_arbiter) = (self.rng.u8(..7), self.arbiter.is_some());
        match event {
            0 | 1 => self.order(standby, &["QUORATE", "REGION", "SWITCH", standby.0]),
            2 => {
                self.cut(&EAST.1, &WEST.1);
                self.disturb(&standby.1, if has_arbiter { 13 * SECOND } else { 3 * SECOND });
            }
            3 => {
                self.delay(&primary.1, &standby.1, 400 * MS);
                self.disturb(&[1, 2, 3, 4, 5, 6], 3 * SECOND);
            }
            _ => self.disaster(standby, has_arbiter || event == 4, |this| {
                match event {
                    4 => primary.1.into_iter().for_each(|n| this.c.power_loss(n)),
                    _ => this.isolate(primary),
                }
                if has_arbiter {
                    let time = MS * this.rng.u32(8_000..14_000);
                    this.run_for(time);
                } else {
                    this.order(standby, &["QUORATE", "REGION", "TAKEOVER", primary.0]);
                }
                this.disturb(&standby.1, SECOND);
                // A takeover that is under way finishes before the healing can mistake the old leader for the
                // final one.
                this.insist(standby.1[0], &["SET", "works", "1"]);
                this.restore_links();
                for n in primary.1.into_iter().filter(|_| event == 4) {
                    this.c.start(n);
                }
                this.disturb(&primary.1, SECOND);
            }),
        }
        self.heal();
    }
}

/// A run with random events. Panics on a violation, and returns the simulated time and the number of
/// acknowledged requests.
pub(crate) fn run(seed: u64) -> (Duration, usize) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let settings = Settings::default().with("scrub-compare-interval", "1");
    let mut regions = TwoRegions::new(seed, rng.u8(..3) == 0, MS * rng.u32(1..80), settings);
    for _ in 0..3 {
        regions.event();
        if rng.bool() {
            let _refused = regions.call(rng.usize(1..=6), &["SAVE"]);
        }
    }
    let ((writes, reads), simulated) = (regions.history.counts(), regions.c.now());
    let violations = regions.finish();
    assert!(
        violations.is_empty(),
        "seed {seed}: {}",
        Vec::from_iter(violations.iter().map(Violation::to_string)).join("\n")
    );
    (simulated, writes + reads)
}

#[test]
fn two_regions_keep_their_promises() {
    run(0);
}

#[test]
#[ignore = "extended"]
fn two_regions_keep_their_promises_with_more_seeds() {
    (1..3).for_each(|seed| _ = run(seed));
}
