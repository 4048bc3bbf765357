//! Active-active regions under the workload of [`MergeHistory`]. Region `r` is called `r0`, `r1` and so on.

use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_checkers::{self as checkers, MergeHistory, MergeRequest, RegionEnd};
use quorate_resp::Value;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{Link, Options, Settings, SimClient, SimCluster};

use super::{MS, SECOND};

/// A client reconnects after waiting this long for a reply.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(12);
/// A region that lags by 2 seconds is detached. The latency and the interval of exchanges add to the skew.
const SKEW_MS_MAX: i64 = 1500;
const HEAL_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection, and the request that it waits for.
struct Client {
    node: usize,
    connection: SimClient,
    request: Option<MergeRequest>,
    /// When the request was sent, or when the next one is due.
    time: Duration,
}

/// See the module.
pub(crate) struct ActiveRegions {
    pub(crate) c: SimCluster,
    count: usize,
    size: usize,
    history: MergeHistory,
    clients: Vec<Client>,
    is_loaded: bool,
    /// The region of the homed keys.
    home: usize,
    /// The regions that have joined again during the run.
    rejoined: Vec<usize>,
    /// How far the clocks of each region have been stepped.
    skew_ms: Vec<i64>,
    one_way: Duration,
    rng: fastrand::Rng,
    violations: Vec<Violation>,
}

impl ActiveRegions {
    /// Starts `count` regions of `size` nodes.
    pub(crate) fn new(seed: u64, count: usize, size: usize, one_way: Duration, settings: Settings) -> Self {
        let world = Options { tick: MS, ..Options::default() };
        let settings = Settings { world, region_size: size, collect_violations: true, ..settings };
        let mut c = SimCluster::with(
            seed,
            count * size,
            settings.with("region-secret", "the secret of simulated regions"),
        );
        let client = |node| Client { node, connection: c.connect(node), request: None, time: Duration::ZERO };
        let clients =
            (0..count).flat_map(|r| (0..3).map(move |n| r * size + 1 + n % size)).map(client).collect();
        let (history, rejoined, violations, rng) =
            (MergeHistory::default(), Vec::new(), Vec::new(), fastrand::Rng::with_seed(seed));
        let mut this = Self {
            c,
            count,
            size,
            history,
            clients,
            is_loaded: false,
            home: 0,
            rejoined,
            skew_ms: vec![0; count],
            one_way,
            rng,
            violations,
        };
        this.restore_links();
        (1..count).for_each(|r| this.join(r));
        this.move_home(0);
        this.share();
        this.is_loaded = true;
        this
    }

    pub(crate) fn nodes(&self, r: usize) -> RangeInclusive<usize> {
        r * self.size + 1..=(r + 1) * self.size
    }

    fn join(&mut self, r: usize) {
        let addresses = Vec::from_iter(self.nodes(0).map(|n| format!("n{n}:6379")));
        self.insist(r, &format!("QUORATE REGION JOIN {}", addresses.join(" ")));
    }

    /// Makes all regions writers of the keys that are not homed.
    fn share(&mut self) {
        self.insist(
            0,
            &format!(
                "QUORATE REGION WRITERS {}",
                String::from_iter((0..self.count).map(|r| format!(" r{r}")))
            ),
        );
    }

    pub(crate) fn move_home(&mut self, r: usize) {
        self.home = r;
        let through = self.rng.usize(..self.count);
        self.insist(through, &format!("QUORATE REGION WRITERS {} r{r}", MergeHistory::HOMED));
    }

    pub(crate) fn cut(&mut self, a: usize, b: usize) {
        let [a, b] = [a, b].map(|r| Vec::from_iter(self.nodes(r).map(|n| self.c.machine(n))));
        self.c.world().network().partition(&a, &b);
    }

    pub(crate) fn isolate(&mut self, r: usize) {
        (0..self.count).filter(|other| *other != r).for_each(|other| self.cut(r, other));
    }

    /// Steps the clocks of all nodes of a region.
    pub(crate) fn skew(&mut self, r: usize, ms: i64) {
        self.skew_ms[r] += ms;
        for n in self.nodes(r) {
            let machine = self.c.machine(n);
            self.c.world().step_wall(machine, ms);
        }
    }

    pub(crate) fn restore_links(&mut self) {
        self.c.world().network().heal();
        for (from, to) in self
            .c
            .numbers()
            .flat_map(|from| (1..=self.count * self.size).map(move |to| (from, to)))
            .collect::<Vec<_>>()
        {
            if self.c.cluster_of(from) != self.c.cluster_of(to) {
                let (from, to, latency) =
                    (self.c.machine(from), self.c.machine(to), self.one_way..=self.one_way);
                self.c.world().network().set_link(from, to, Some(Link { latency, ..Link::default() }));
            }
        }
    }

    fn fail(&mut self, promise: Promise, what: &str) {
        self.violations
            .push(Violation { promise, what: format!("{what} at {:?}{}", self.c.now(), self.c.describe()) });
    }

    /// Runs the workload.
    pub(crate) fn run_for(&mut self, time: Duration) {
        let end = self.c.now() + time;
        while self.c.now() < end {
            self.c.run_for(2 * MS);
            (0..self.clients.len()).for_each(|client| self.drive(client));
            if let Some((n, result)) = self.c.numbers().find_map(|n| Some((n, self.c.exit(n)?))) {
                self.fail(Promise::Heals, &format!("node {n} has exited with {result:?}"));
            }
        }
    }

    fn drive(&mut self, client: usize) {
        let (now, Client { node, connection, request, time }) = (self.c.now(), &mut self.clients[client]);
        if request.is_some() {
            let last =
                std::iter::from_fn(|| connection.reply()).last().filter(|_| connection.in_flight() == 0);
            let is_broken = connection.ended().is_some() || now > *time + CLIENT_TIMEOUT;
            if let Some(sent) = request.take_if(|_| is_broken || last.is_some()) {
                self.history.record(sent, *time..now, last.as_ref());
                *time = now + MS * self.rng.u32(5..80);
            }
            if is_broken {
                *connection = self.c.connect(*node);
            }
        } else if now >= *time && self.is_loaded {
            // The first client of each region stays away from homed keys, so that it goes on writing in a
            // partition.
            let is_local = |next: &MergeRequest| {
                !client.is_multiple_of(3) || !next.commands()[0].concat().contains(MergeHistory::HOMED)
            };
            let next = std::iter::repeat_with(|| self.history.request(self.rng.u64(..)))
                .find(is_local)
                .expect("endless");
            next.commands()
                .iter()
                .for_each(|line| connection.send(&Vec::from_iter(line.iter().map(String::as_bytes))));
            (*request, *time) = (Some(next), now);
        }
    }

    /// Sends a pipeline to a node of a region while the workload runs. Returns the replies that arrive.
    pub(crate) fn call(&mut self, r: usize, lines: &[Vec<String>]) -> Vec<Value> {
        let node = self.rng.usize(self.nodes(r));
        let (mut client, mut replies, end) = (self.c.connect(node), Vec::new(), self.c.now() + 30 * SECOND);
        lines.iter().for_each(|line| client.send(&Vec::from_iter(line.iter().map(String::as_bytes))));
        while client.in_flight() > 0 && client.ended().is_none() && self.c.now() < end {
            self.run_for(MS);
            replies.extend(std::iter::from_fn(|| client.reply()));
        }
        replies
    }

    /// What a region reports about the regions.
    fn state_of(&mut self, r: usize) -> String {
        let info = self.call(r, &[vec!["INFO".to_owned(), "replication".to_owned()]]).pop();
        let lines = info.iter().filter_map(Value::as_str).flat_map(str::lines);
        lines
            .filter(|line| line.contains("active_region") || line.contains("unsettled_keys"))
            .map(|line| format!("\n  r{r}: {line}"))
            .collect()
    }

    /// Repeats a command until `is_done` accepts its reply. A failure violates `promise`.
    fn repeat(&mut self, r: usize, line: &str, promise: Promise, is_done: impl Fn(&Value) -> bool) -> Value {
        let end = self.c.now() + HEAL_TIMEOUT;
        loop {
            match self.call(r, &[line.split(' ').map(str::to_owned).collect()]).pop() {
                Some(reply) if is_done(&reply) => return reply,
                reply if self.c.now() > end || !self.violations.is_empty() => {
                    if self.violations.is_empty() {
                        let states = String::from_iter((0..self.count).map(|r| self.state_of(r)));
                        self.fail(promise, &format!("r{r} answers {line} with {reply:?}{states}\n"));
                    }
                    return Value::Null;
                }
                _ => self.run_for(200 * MS),
            }
        }
    }

    /// Repeats a command until it succeeds.
    pub(crate) fn insist(&mut self, r: usize, line: &str) -> Value {
        self.repeat(r, line, Promise::Heals, |reply| reply.as_error().is_none())
    }

    /// Advances the clocks that are further behind than the manual allows.
    fn limit_skew(&mut self) {
        let slowest_ms = self.skew_ms.iter().max().expect("there are regions") - SKEW_MS_MAX;
        for r in 0..self.count {
            if self.skew_ms[r] < slowest_ms {
                self.skew(r, slowest_ms - self.skew_ms[r]);
            }
        }
    }

    /// Ends all faults, and waits until every region gets the changesets of the others.
    pub(crate) fn heal(&mut self) {
        self.restore_links();
        self.limit_skew();
        for n in self.c.numbers() {
            if !self.c.is_running(n) {
                self.c.start(n);
            }
        }
        let others = self.count - 1;
        for r in 0..self.count {
            let is_connected = |info: &Value| {
                info.as_str().is_some_and(|text| text.matches("state=connected").count() == others)
            };
            self.repeat(r, "INFO replication", Promise::Heals, is_connected);
        }
    }

    /// Removes a region that is cut off and goes on writing, and lets it join again.
    pub(crate) fn take_over(&mut self, r: usize) {
        assert!(r != 0 && r != self.home);
        self.isolate(r);
        self.run_for(SECOND);
        self.insist(0, &format!("QUORATE REGION TAKEOVER r{r}"));
        self.restore_links();
        self.join(r);
        self.rejoined.push(r);
        self.share();
    }

    /// Ends the run, and returns the violations.
    pub(crate) fn finish(mut self) -> Vec<Violation> {
        self.heal();
        self.is_loaded = false;
        while self.clients.iter().any(|client| client.request.is_some()) {
            self.run_for(10 * MS);
        }
        // The short TTLs end, and their keys come to rest.
        for _ in 0..2 {
            for r in 0..self.count {
                let others = Value::Int(self.count as i64 - 1);
                self.repeat(r, "QUORATE REGION WAIT 9 1", Promise::Converged, |count| *count == others);
                let is_at_rest = |info: &Value| {
                    info.as_str().is_some_and(|text| text.contains("quorate_unsettled_keys:0\r"))
                };
                self.repeat(r, "INFO replication", Promise::Converged, is_at_rest);
            }
            self.run_for(SECOND);
        }
        let ends =
            Vec::from_iter((0..self.count).map(|r| {
                RegionEnd {
                    name: format!("r{r}"),
                    replies: self.call(r, &self.history.last_reads()),
                    conflicts: self
                        .insist(r, "QUORATE REGION CONFLICTS COUNT 10000")
                        .as_array()
                        .unwrap_or_default()
                        .to_vec(),
                    has_all_conflicts: !self.rejoined.contains(&r),
                }
            }));
        for violation in self.history.check(&ends) {
            let promise = match violation.promise {
                checkers::Promise::Converged => Promise::Converged,
                checkers::Promise::Accounted => Promise::Accounted,
                _ => Promise::Linearizable,
            };
            self.violations.push(Violation { promise, what: violation.what });
        }
        self.c.check_contents();
        [self.c.violations(), &self.violations].concat()
    }

    /// One random fault. Links and nodes may stay down until a later one.
    fn event(&mut self) {
        let (r, other) = (self.rng.usize(..self.count), self.rng.usize(..self.count));
        let node = self.rng.usize(self.nodes(r));
        match self.rng.u8(..16) {
            0..3 => self.isolate(r),
            3 | 4 if r != other => self.cut(r, other),
            5 | 6 => self.restore_links(),
            7 => {
                let ms = self.rng.i64(-1500..1500);
                self.skew(r, ms);
            }
            8 | 9 => {
                let leader = self
                    .nodes(r)
                    .find(|n| self.c.view(*n).is_some_and(|view| view.is_leader))
                    .unwrap_or(node);
                self.c.crash(leader);
                self.run_for(SECOND);
                self.c.start(leader);
            }
            10 => {
                for n in self.nodes(r) {
                    self.c.power_loss(n);
                    self.c.start(n);
                }
            }
            11 => {
                // The node misses log entries, and later gets a snapshot without the changesets.
                self.c.crash(node);
                self.run_for(SECOND);
                for _ in 0..3 {
                    self.call(
                        r,
                        &[
                            vec!["SET".to_owned(), "ballast".to_owned(), "x".repeat(600_000)],
                            vec!["SAVE".to_owned()],
                        ],
                    );
                }
                self.c.start(node);
            }
            12 => _ = self.call(r, &[vec!["SAVE".to_owned()]]),
            13 => {
                self.heal();
                self.move_home(r);
            }
            14 if r != 0 && r != self.home => {
                self.heal();
                self.take_over(r);
            }
            _ => {}
        }
        let time = MS * self.rng.u32(200..2500);
        self.run_for(time);
    }
}

/// A run with random faults. Panics on a violation, and returns the simulated time and the number of
/// acknowledged writes.
pub(crate) fn run(seed: u64) -> (Duration, usize) {
    super::log_if_asked();
    let mut rng = fastrand::Rng::with_seed(seed);
    let (count, size) = [(3, 3), (5, 1), (4, 1), (3, 3), (3, 1), (4, 3)][seed as usize % 6];
    let settings = Settings::default()
        .with("region-history-max", ["1", "20kb", "8mb"][rng.usize(..3)])
        .with("scrub-compare-interval", "1")
        .with("log-keep-size", "0");
    let mut regions = ActiveRegions::new(seed, count, size, MS * rng.u32(1..80), settings);
    (0..10).for_each(|_| regions.event());
    let (simulated, writes) = (regions.c.now(), regions.history.acknowledged());
    let violations = regions.finish();
    assert!(
        violations.is_empty(),
        "seed {seed}: {}",
        Vec::from_iter(violations.iter().map(Violation::to_string)).join("\n")
    );
    assert!(writes > 100, "seed {seed} has only {writes} writes");
    (simulated, writes)
}

#[test]
fn active_active_regions_keep_their_promises() {
    // In this seed, a rebuild needs the last changesets of a removed region.
    run(196);
}

#[test]
#[ignore = "extended"]
fn active_active_regions_keep_their_promises_with_another_seed() {
    run(0);
}

/// In the first run, a rebuild ends only once the clocks differ by less than 2 seconds. In the second, a
/// direct link returns while a third region relays its changesets.
#[test]
#[ignore = "extended"]
fn regions_return_to_direct_exchanges() {
    [12, 15].into_iter().for_each(|seed| _ = run(seed));
}
