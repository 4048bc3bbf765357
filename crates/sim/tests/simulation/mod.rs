//! A simulation run: a cluster under load and faults, and the check of its clients' history.
//!
//! - Workloads: `workers` (with `choose`, `commands` and `effects`), `bank`, `pipelines`, `searches`,
//!   `subscribers`, `users`.
//! - Faults and operator actions: `faults`, `damage`, `majority_loss`, `operator`, `growth`.
//! - Final checks: `verdict`, `types`.
//! - `regions`, `active_regions` and `runbooks` are separate simulations: of a standby region, of
//!   active-active regions, and of an operator who follows the runbooks.

pub(crate) mod active_regions;
mod bank;
mod choose;
mod commands;
mod damage;
mod effects;
mod faults;
mod growth;
mod majority_loss;
mod operator;
mod pipelines;
pub(crate) mod regions;
pub(crate) mod runbooks;
pub(crate) mod searches;
mod subscribers;
mod types;
mod users;
mod verdict;
mod workers;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use quorate_keyspace::level::OLDEST;
use quorate_sim::hot_counters::{HotCounters, Request};
use quorate_sim::{Options, Settings, SimCluster};

use bank::Bank;
use commands::{Op, last_reads};
use faults::Faults;
pub(crate) use faults::{FaultKind, LEASES};
use growth::Growth;
use pipelines::Pipelines;
use searches::Searches;
use subscribers::{Subscribers, Ways};
use users::Users;
pub(crate) use workers::{Load, MIXED, REGISTERS};
use workers::{Mix, STRINGS, Workers};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
/// After everything is mended, writes must be taken by every node within this time.
const RECOVERY_MAX: Duration = Duration::from_secs(8);
/// How long transactions over several shards may take to be settled once nothing is broken any more.
const SETTLING_MAX: Duration = Duration::from_secs(5);
/// The same for shards to get their slots.
const GROWING_MAX: Duration = Duration::from_secs(30);
/// If nodes still refuse writes after this time, the operator looks for the cause: of two clones of a data
/// directory, one is rejected.
const REFUSED: Duration = Duration::from_secs(4);
/// How long the operator may need to replace nodes, once nothing else is broken.
const REPLACING_MAX: Duration = Duration::from_secs(40);
/// Under `everysec`, what was acknowledged within this time before all machines lose power may be lost: a
/// second between two fsyncs, and what they take on slow disks.
const WINDOW: Duration = Duration::from_millis(1200);
/// A leader has sampled all clocks within this time after the faults end; members poll each other twice a
/// second.
const CLOCKS_SAMPLED: Duration = Duration::from_secs(1);
/// How long what a disk is doing may take.
const DISK_MAX: Duration = Duration::from_millis(200);
/// The data directory of each node, on its own disk.
const DATA: &str = "data";

/// What is to happen.
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub nodes: usize,
    pub(crate) shards: usize,
    /// The shards start in one log, and the operator asks to split and merge it.
    pub(crate) shares_log: bool,
    /// Among the nodes, unless these begin with an older version.
    pub(crate) witnesses: usize,
    /// The cluster starts with one shard, and gains the others during the run.
    pub(crate) grows: bool,
    /// Three nodes host each shard, and unresponsive replicas are replaced.
    pub(crate) spreads: bool,
    /// How long there are faults.
    pub(crate) duration: Duration,
    /// What may happen: every kind that is listed, and no other.
    pub(crate) faults: Vec<FaultKind>,
    /// `appendfsync everysec`.
    pub(crate) everysec: bool,
    pub(crate) load: Load,
    /// Clients also search, if the load has every type and the nodes begin with the newest version.
    pub(crate) searches: bool,
}

/// The summary of a run that passed all checks.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) trace_digest: u64,
    /// What clients saw, a line for each command.
    pub(crate) history: String,
    pub(crate) commands: usize,
    pub(crate) acknowledged: usize,
    pub(crate) not_applied: usize,
    pub(crate) unknown: usize,
    /// The numbers of replies to subscribers and to ACL users.
    pub(crate) beside: [u64; 2],
    /// The numbers of acknowledged bank transfers and of reads that checked pipelines.
    pub(crate) across: [u64; 2],
    /// The numbers of searches that were sent, and of those that have succeeded.
    pub(crate) searches: [u64; 2],
    /// How long it took after everything was mended until each node had taken a write.
    pub(crate) recovery: Duration,
    pub(crate) simulated: Duration,
}

/// One execution of a plan. It prints its history when it panics.
struct SimulationRun {
    plan: Plan,
    cluster: SimCluster,
    faults: Faults,
    workers: Workers,
    /// Only where there is a bit of everything.
    beside: Option<(Subscribers, Users)>,
    /// Only where there are several shards.
    across: Option<([Bank; 2], Pipelines)>,
    /// The same. Also when all machines last lost power under `everysec`.
    counters: Option<(HotCounters, Option<Duration>)>,
    /// With the time at which all machines last lost power under `everysec`.
    searches: Option<(Searches, Option<Duration>)>,
    growth: Option<Growth>,
    write_timeout: Duration,
}

thread_local! {
    /// Whether memory pressure is enabled, in runs that have it.
    static IS_SHORT: Cell<bool> = const { Cell::new(false) };
    /// Set whenever a node finds its memory above the limit.
    static WAS_SHORT: Cell<bool> = const { Cell::new(false) };
}

/// `maxmemory` in runs with memory pressure.
const MEMORY_MAX: u64 = 1 << 20;

/// Exceeds the limit by a few kilobytes for 200 ms out of every 2 s. Only keys with a TTL may be evicted, and
/// the workers have none, so commands are refused.
fn memory() -> u64 {
    let is_short = IS_SHORT.get() && quorate_env::wall_ms() / 200 % 10 == 7;
    WAS_SHORT.set(WAS_SHORT.get() || is_short);
    if is_short { MEMORY_MAX + 3000 } else { MEMORY_MAX / 2 }
}

impl Plan {
    /// Whether memory is short now and then.
    fn is_short_of_memory(&self) -> bool {
        self.load.mix == Mix::Everything && self.seed % 3 == 1
    }

    /// How far a key may disappear from its expiry time. Wrong clocks and eviction leave no bound.
    fn expiry_drift(&self) -> Option<Duration> {
        let changes_clocks =
            |kind: &FaultKind| matches!(kind, FaultKind::Drift | FaultKind::StepWall | FaultKind::Suspend);
        (!self.is_short_of_memory() && !self.faults.iter().any(changes_clocks)).then_some(20 * MS)
    }

    /// Three nodes under a mix of faults and commands.
    pub(crate) fn everything(seed: u64) -> Self {
        let faults = faults::drawn(seed);
        let everysec = seed % 4 == 3;
        let plan = Self {
            seed,
            nodes: 3,
            shards: 1,
            shares_log: false,
            witnesses: 0,
            spreads: false,
            grows: false,
            duration: 4 * SECOND,
            faults,
            everysec,
            load: MIXED,
            searches: matches!(seed % 7, 2 | 5) || std::env::var_os("QUORATE_SIM_SEARCH").is_some(),
        };
        if std::env::var_os("QUORATE_SIM_STRINGS").is_some() { plan.of_strings() } else { plan }
    }

    /// Strings only. Regression seeds depend on this workload.
    pub(crate) fn of_strings(self) -> Self {
        let load = if self.load.mix == Mix::Everything { STRINGS } else { self.load };
        Self { load, shards: 1, shares_log: false, witnesses: 0, spreads: false, grows: false, ..self }
    }

    /// Draws a plan from the full range: 1 to 7 nodes, 1 to 8 shards, short and long runs, both fsync modes.
    pub(crate) fn drawn(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let nodes = [1, 2, 3, 3, 3, 3, 3, 3, 4, 5, 5, 6, 7][rng.usize(..13)];
        let duration = [3, 4, 6, 10][rng.usize(..4)] * SECOND;
        let everysec = rng.u8(..3) == 0;
        let (registers, shards) = (rng.u8(..8) == 0, [1, 1, 2, 2, 3, 4, 5, 8][rng.usize(..8)]);
        let grows = shards > 1 && rng.bool();
        let witnesses = if nodes % 2 == 1 && rng.u8(..4) == 0 { nodes / 2 } else { 0 };
        let spreads = nodes > 3 && shards > 1 && witnesses == 0 && rng.bool();
        let plan = Self {
            nodes,
            shards,
            shares_log: shards > 1 && seed % 4 == 3,
            witnesses,
            grows,
            spreads,
            duration,
            everysec,
            ..Self::everything(seed)
        };
        if registers { Self { faults: LEASES.to_vec(), load: REGISTERS, ..plan } } else { plan }
    }
}

/// QUORATE_SIM_LOG is a filter (`info`, `quorate_replica=debug`) of what the nodes report, on standard error.
pub(crate) fn log_if_asked() {
    use tracing_subscriber::fmt::format::Writer;
    use tracing_subscriber::fmt::time::FormatTime;
    struct Who;
    impl FormatTime for Who {
        fn format_time(&self, w: &mut Writer<'_>) -> std::fmt::Result {
            let ms = quorate_env::wall_ms().saturating_sub(quorate_sim::Options::default().wall_start_ms);
            let node = quorate_sim::current_node().map_or(0, |n| n.index() + 1);
            write!(w, "{:>4}.{:03}s node {node}", ms / 1000, ms % 1000)
        }
    }
    let Ok(filter) = std::env::var("QUORATE_SIM_LOG") else { return };
    let lines = tracing_subscriber::fmt().with_env_filter(filter).with_timer(Who).with_ansi(false);
    let _already_there = lines.with_writer(std::io::stderr).try_init();
}

/// Executes a plan and checks the result.
pub(crate) fn run(plan: Plan) -> Report {
    log_if_asked();
    let write_timeout = [1000, 2000, 5000][plan.seed as usize % 3] * MS;
    IS_SHORT.set(true);
    WAS_SHORT.set(false);
    let has_all = plan.load.mix == Mix::Everything;
    let short = plan.is_short_of_memory();
    let shards = if plan.grows { 1 } else { plan.shards };
    let mut settings =
        Settings { world: world(plan.seed), memory: short.then_some(memory), ..Settings::default() }
            .with("cores", if plan.seed % 5 < 2 { "3" } else { "1" })
            .with("write-timeout", &write_timeout.as_millis().to_string())
            .with("scrub-compare-interval", if plan.seed % 2 == 1 { "1" } else { "0" })
            .with("snapshot-log-size", "1mb")
            .with("log-keep-size", "64kb")
            .with("shards", &shards.to_string())
            .with("appendfsync", if plan.everysec { "everysec" } else { "always" });
    if plan.shards > 1 && !plan.shares_log {
        settings = settings.with("shard-logs", "separate");
    }
    if short {
        let policy =
            ["volatile-lru", "volatile-ttl", "volatile-random", "volatile-lfu"][plan.seed as usize / 3 % 4];
        settings = settings.with("maxmemory", &MEMORY_MAX.to_string()).with("maxmemory-policy", policy);
    }
    if has_all && plan.seed.is_multiple_of(5) {
        // Tracking more keys than this forces invalidations.
        settings = settings.with("tracking-table-max-keys", "5");
    }
    // Each shard reports its own changes, in its own order.
    let notifies = plan.seed % 4 == 1 && plan.shards == 1;
    let ways = Ways { notifies, is_sharded: plan.shards > 1, wipes: plan.seed.is_multiple_of(2) };
    if has_all && ways.notifies {
        settings = settings.with("notify-keyspace-events", "KEg$xe");
    }
    let by_slot = plan.seed % 11 < 3;
    if by_slot {
        settings = settings.with("pipeline-order", "slot");
    }
    if plan.spreads {
        settings = settings.with("shard-placement", "spread").with("replace-after", "2");
        if plan.seed % 4 == 1 {
            settings = settings.with("shard-groups", "2");
        }
        // The values of the workloads are small. With this limit, they are remote keys all the same.
        if !plan.seed.is_multiple_of(5) {
            settings = settings.with("fetch-value-max", ["0", "150"][plan.seed as usize / 5 % 2]);
        }
        settings.learners = plan.nodes - 3;
        settings.zones = if plan.seed.is_multiple_of(3) { vec!["a", "b", "c"] } else { Vec::new() };
    }
    let mut kinds = plan.faults.clone();
    if has_all && plan.seed % 4 == 2 && shards == 1 {
        (settings, settings.newest) = (settings.with("upgrade-after", "0"), Some(OLDEST));
    } else {
        kinds.retain(|kind| *kind != FaultKind::Upgrade);
        settings.witnesses = plan.witnesses;
    }
    let searches = (plan.searches && has_all && settings.newest.is_none())
        .then(|| (Searches::new(plan.seed, 60, plan.expiry_drift()), None));
    let cluster = SimCluster::with(plan.seed, plan.nodes, settings);
    let faults = Faults::new(
        &kinds,
        (plan.nodes, if plan.shares_log { 1 } else { shards }),
        plan.everysec,
        world(plan.seed).disk,
    );
    let workers = Workers::new(plan.load, cluster.data_nodes().count());
    let beside = has_all.then(|| (Subscribers::new(ways), Users::new()));
    let across = (has_all && plan.shards > 1)
        .then(|| ([Bank::new("a", true), Bank::new("b", false)], Pipelines::new(by_slot)));
    let requests =
        [Request::Pipeline, Request::Pipeline, Request::Pipeline, Request::Command, Request::Transaction];
    let counters = across
        .as_ref()
        .map(|_| (HotCounters::new(&requests[..3 + plan.seed as usize % 3], 60, !by_slot), None));
    let first = cluster.now() + plan.duration / 16 * (plan.seed / 4 % 8) as u32;
    let growth = (plan.grows || plan.spreads || plan.shares_log)
        .then(|| Growth::new(plan.shards, plan.seed % 7 < 4, plan.spreads, plan.shares_log, first));
    let mut sim_run = SimulationRun {
        plan,
        growth,
        cluster,
        faults,
        workers,
        beside,
        across,
        counters,
        searches,
        write_timeout,
    };
    sim_run.blow();
    let recovery = sim_run.mend();
    sim_run.verify();
    sim_run.report(recovery)
}

/// Fast and slow networks and disks: on slow ones, more is under way when something breaks.
fn world(seed: u64) -> Options {
    let mut world = Options::default();
    let up_to = |ms: u32| MS..=ms * MS;
    match seed % 4 {
        0 => {}
        1 => world.link.latency = up_to(10),
        2 => world.disk.sync = up_to(15),
        _ => (world.link.latency, world.disk.sync) = (up_to(5), up_to(30)),
    }
    world
}

fn verify_counters(counters: &mut HotCounters) {
    if let Err(why) = counters.check() {
        panic!("program-order: {why}");
    }
}

fn verify_searches(outcome: Result<(), String>) {
    if let Err(why) = outcome {
        panic!("search: {why}");
    }
}

impl SimulationRun {
    fn blow(&mut self) {
        let end = self.cluster.now() + self.plan.duration;
        while self.cluster.now() < end {
            self.step(true);
            if let Some(growth) = &mut self.growth {
                growth.step(&mut self.cluster);
            }
            self.faults.step(&mut self.cluster);
        }
    }

    /// A millisecond of the cluster and its clients.
    fn step(&mut self, more: bool) {
        if self.faults.wants_disconnect() {
            self.workers.disconnect(&mut self.cluster);
        }
        self.workers.step(&mut self.cluster, &self.faults, more, self.write_timeout);
        if let Some((subscribers, users)) = &mut self.beside {
            subscribers.step(&mut self.cluster, &self.faults, more);
            users.step(&mut self.cluster, &self.faults, more);
        }
        if let Some((banks, pipelines)) = &mut self.across {
            banks.iter_mut().for_each(|bank| bank.step(&mut self.cluster, &self.faults, more));
            pipelines.step(&mut self.cluster, &self.faults, more, WAS_SHORT.replace(false));
        }
        if let Some((counters, lost_second)) = &mut self.counters {
            if std::mem::replace(lost_second, self.faults.lost_second()) != *lost_second {
                verify_counters(counters);
            }
            counters.step(&mut self.cluster, more);
        }
        if let Some((searches, lost_second)) = &mut self.searches {
            if std::mem::replace(lost_second, self.faults.lost_second()) != *lost_second {
                verify_searches(searches.allow_loss());
            }
            verify_searches(searches.step(&mut self.cluster, more));
        }
        self.cluster.run_for(MS);
        for n in self.cluster.numbers() {
            if let Some(ended) = self.cluster.exit(n) {
                self.faults.ended(&mut self.cluster, n, &ended);
            }
        }
    }

    /// Mends everything and waits until all nodes take writes again; how long that took.
    fn mend(&mut self) -> Duration {
        IS_SHORT.set(false);
        self.faults.mend_disks(&mut self.cluster);
        let end = self.cluster.now() + DISK_MAX;
        while self.cluster.now() < end {
            self.step(false);
        }
        self.faults.mend(&mut self.cluster);
        self.replace_nodes();
        let mut begin = self.cluster.now();
        let nodes: Vec<usize> = self.cluster.data_nodes().collect();
        let mut writing: Vec<(usize, u32, Option<quorate_sim::SimClient>)> =
            nodes.iter().map(|n| (*n, 0, None)).collect();
        while !writing.is_empty() {
            self.step(false);
            self.faults.start_stopped_nodes(&mut self.cluster);
            if self.cluster.now() - begin > REFUSED && self.faults.replace_the_refused(&self.cluster) {
                self.replace_nodes();
                begin = self.cluster.now();
            }
            assert!(
                self.cluster.now() - begin < RECOVERY_MAX,
                "{RECOVERY_MAX:?} after everything was mended, nodes {:?} have not taken a write",
                writing.iter().map(|w| w.0).collect::<Vec<_>>()
            );
            let cluster = &mut self.cluster;
            writing.retain_mut(|(n, tries, client)| {
                let connected = client.get_or_insert_with(|| cluster.connect(*n));
                if connected.ended().is_some() {
                    *client = None;
                } else if connected.is_connected() && connected.in_flight() == 0 {
                    *tries += 1;
                    connected.send(&[b"SET", format!("mended:{n}:{tries}").as_bytes(), b"1"]);
                } else if let Some(reply) = connected.reply() {
                    return reply.as_str() != Some("OK");
                }
                true
            });
        }
        let recovery = self.cluster.now() - begin;
        while self.faults.has_wrong_clock() && self.cluster.now() < begin + CLOCKS_SAMPLED {
            self.step(false);
        }
        let answered = self.cluster.now() + self.write_timeout + 2 * SECOND;
        while self.are_clients_waiting() && self.cluster.now() < answered {
            self.step(false);
        }
        self.workers.give_up();
        recovery
    }

    fn are_clients_waiting(&self) -> bool {
        self.workers.are_waiting() || self.across.iter().flat_map(|(banks, _)| banks).any(Bank::is_waiting)
    }

    /// Lets the operator finish.
    fn replace_nodes(&mut self) {
        let end = self.cluster.now() + REPLACING_MAX;
        let mut resume_at = Some(end - REPLACING_MAX / 2);
        while self.faults.operate(&mut self.cluster) {
            if resume_at.take_if(|time| *time <= self.cluster.now()).is_some() {
                self.growth.iter_mut().for_each(|growth| growth.resume_nodes(&mut self.cluster));
            }
            self.step(false);
            self.faults.start_stopped_nodes(&mut self.cluster);
            assert!(
                self.cluster.now() < end,
                "nodes are not replaced {REPLACING_MAX:?} after everything else was mended"
            );
        }
    }

    /// Keys that were locked for long stay reserved for commands that have timed out, for up to the shortest
    /// `write-timeout`.
    fn wait_for_reservations(&mut self) {
        let kept = self.cluster.reserved_for();
        assert!(kept <= SECOND, "keys are kept for {kept:?}");
        self.cluster.run_for(kept);
    }

    fn verify(&mut self) {
        self.growth.iter().for_each(|growth| growth.finish(&mut self.cluster));
        let has_grown = self.cluster.run_until(|c| c.slots_to_move() == 0, GROWING_MAX);
        assert!(has_grown, "slots have yet to move {GROWING_MAX:?} after the last command");
        let equal = self.cluster.wait_until_equal_digests(5 * SECOND);
        assert!(
            equal,
            "the nodes have not applied the same 5 s after the last command{}",
            self.cluster.describe()
        );
        // Recurring jobs begin new ones for ever.
        let begun: BTreeSet<_> =
            self.cluster.unfinished_transactions().into_iter().map(|(tid, _)| tid).collect();
        let is_settled = self.cluster.run_until(
            |c| c.unfinished_transactions().iter().all(|(tid, _)| !begun.contains(tid)),
            SETTLING_MAX,
        );
        assert!(
            is_settled,
            "transactions are not settled {SETTLING_MAX:?} after the last command: {:#?}",
            self.cluster.unfinished_transactions()
        );
        self.cluster.check_contents();
        self.cluster.check_leader_time();
        let leaders =
            |c: &SimCluster| c.numbers().map(|n| c.view(n).and_then(|v| v.leader)).collect::<Vec<_>>();
        // A witness or a drained node may be handing over.
        let is_agreed = self
            .cluster
            .run_until(|c| leaders(c).iter().all(|l| l.is_some() && *l == leaders(c)[0]), 2 * SECOND);
        assert!(is_agreed, "who leads? {:?}", leaders(&self.cluster));
        if let Some((subscribers, users)) = &mut self.beside {
            subscribers.verify(&mut self.cluster);
            users.verify(&mut self.cluster);
        }
        self.wait_for_reservations();
        if let Some((banks, pipelines)) = &mut self.across {
            banks.iter_mut().for_each(|bank| bank.verify(&mut self.cluster));
            pipelines.verify();
        }
        self.counters.iter_mut().for_each(|(counters, _)| verify_counters(counters));
        if self.plan.faults.contains(&FaultKind::DiskFull) {
            // Some of the final reads count as writes, and a node that was suspended has yet to learn that
            // space is free again.
            self.cluster.run_for(SECOND / 2);
        }
        self.wait_for_reservations();
        let keys = self.workers.keys();
        let values = self.read_everything(&keys);
        verdict::verify(self.workers.ops(), &values, self.cluster.now(), self.faults.lost_second());
        self.searches
            .iter_mut()
            .for_each(|(searches, _)| verify_searches(searches.verify(&mut self.cluster)));
        self.verify_loss_warnings();
    }

    /// No node warns of a lost or unconfirmed history, unless a fault of this run can cause one.
    fn verify_loss_warnings(&mut self) {
        let has_fault = |kind| self.plan.faults.contains(&kind);
        let may_lose = self.plan.everysec || has_fault(FaultKind::LoseMajority);
        // A node that is being repaired serves its snapshot, but no summary.
        let may_lack_summary = has_fault(FaultKind::BitFlipsOnSeveral);

        for n in Vec::from_iter(self.cluster.numbers()) {
            let file = damage::disk(&mut self.cluster, n).read(format!("{DATA}/lost-history"));
            for warning in String::from_utf8_lossy(&file.unwrap_or_default()).lines() {
                let has_cause =
                    if warning.contains("could not confirm") { may_lack_summary } else { may_lose };
                assert!(has_cause, "node {n} warns without a cause: {warning}");
            }
        }
    }

    /// Reads keys from all nodes in turn.
    fn read_everything(&mut self, keys: &[String]) -> verdict::Values {
        let mut clients: Vec<_> = self.cluster.data_nodes().map(|n| self.cluster.connect(n)).collect();
        let nodes = clients.len();
        for (i, key) in keys.iter().enumerate() {
            for line in last_reads(key) {
                clients[i % nodes].send(&line.iter().map(Vec::as_slice).collect::<Vec<_>>());
            }
        }
        let mut values = verdict::Values::new();
        let deadline = self.cluster.now() + 10 * SECOND;
        for (i, key) in keys.iter().enumerate() {
            let replies = values.entry(key.clone()).or_default();
            for _ in last_reads(key) {
                let reply = loop {
                    match clients[i % nodes].reply() {
                        Some(reply) => break reply,
                        None => self.cluster.run_for(MS),
                    }
                    assert!(self.cluster.now() < deadline, "reading {key} on a whole cluster has no answer");
                };
                let error = reply.as_error().filter(|error| !error.starts_with("NOGROUP "));
                assert_eq!(error, None, "reading {key} on a whole cluster");
                replies.push(reply);
            }
        }
        values
    }

    fn report(&mut self, recovery: Duration) -> Report {
        let ops = self.workers.ops();
        let count = |f: fn(&Op) -> bool| ops.iter().filter(|op| f(op)).count();
        Report {
            history: ops.iter().map(|op| format!("{op}\n")).collect(),
            commands: ops.len(),
            acknowledged: count(Op::is_acknowledged),
            not_applied: count(Op::is_not_applied),
            unknown: count(Op::is_unknown),
            beside: self
                .beside
                .as_ref()
                .map_or([0; 2], |(subscribers, users)| [subscribers.answered(), users.answered()]),
            across: self.across.as_ref().map_or([0; 2], |(banks, pipelines)| {
                [banks.iter().map(Bank::answered).sum(), pipelines.looks()]
            }),
            searches: self.searches.as_ref().map_or([0; 2], |(searches, _)| searches.counts),
            recovery,
            simulated: self.cluster.now(),
            trace_digest: self.cluster.world().trace_digest(),
        }
    }
}

impl Drop for SimulationRun {
    #[allow(clippy::print_stderr, reason = "a test that fails tells its story")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            let Plan { seed, nodes, witnesses, shards, spreads, grows, duration, everysec, .. } = &self.plan;
            let sync = if *everysec { "everysec" } else { "always" };
            eprintln!(
                "\n\
                 === seed {seed}: {nodes} nodes ({witnesses} witnesses), {shards} shards (grows: {grows}, \
                 spread: {spreads}), {sync}, {duration:?} of faults; at {:?}",
                self.cluster.now()
            );
            eprintln!("{}\nnow:{}", self.faults.story(), self.cluster.describe());
        }
    }
}
