//! `quorate torture`: a Jepsen-style test of real processes.
//!
//! A run starts a local cluster, and records the history of a mixed workload while it injects faults. It then
//! waits for the cluster to recover, reads the final state, and checks the history with `quorate-checkers`.
//! The report has a verdict for each promise (consistency guarantee). This file drives those phases.
//!
//! | module | contents |
//! |---|---|
//! | [`cli`], `selection` | command-line options; the faults that a run uses |
//! | `target`, `sentinel` | the system under test: Quorate, or Redis with Sentinel |
//! | `clients`, `keys`, `history` | the workload, its keys, and the recorded operations |
//! | `workloads` | the operations and checkers for job queues, JSON documents, filters and search |
//! | `tls`, `upgrade` | runs with TLS, and with a rolling upgrade |
//! | `preload` | the data that is stored before the workload |
//! | `faults`, `majority_loss` | the fault injector |
//! | `network`, `netns` | network faults, through a TCP proxy or network namespaces |
//! | `disks` | disk faults, through FUSE |
//! | `watcher` | polls the nodes for leaders, digests and memory use |
//! | `final_state`, `verdict` | reads all keys at the end; checks the history |
//! | `restored` | checks point-in-time recovery from the backups of the run |
//! | `regions`, `active_regions` | runs with a standby region and with active-active regions, which have their own workloads |
//! | `report`, `artifacts` | the report, as text or JSON; the files that a run keeps |
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the tool works with real files, processes and time"
)]

mod active_regions;
mod artifacts;
pub mod cli;
mod clients;
mod disks;
mod faults;
pub(crate) mod final_state;
mod history;
mod keys;
mod majority_loss;
mod netns;
mod network;
mod preload;
mod regions;
mod report;
mod restored;
mod selection;
mod sentinel;
mod target;
mod tls;
mod upgrade;
mod verdict;
mod watcher;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use quorate_checkers::{Promise, Violation};
use quorate_client::{Client, admin};
use quorate_env::{Instant, wall_ms};
use quorate_local::interrupt::{Interrupted, StopFlag, stop_flag};
use quorate_local::{ClusterSpec, LocalCluster, free_ports};

use artifacts::Artifacts;
use clients::{ClientHistory, Control, Worker};
use disks::Disks;
use faults::{FaultInjector, FaultRecord};
use network::{Links, NetworkInfo, TestNetwork};
use preload::Preload;
use report::{Memory, Report};
use selection::Selection;
use sentinel::Redis;
use target::{Machines, Route};
use upgrade::Upgrade;
use verdict::{FinalState, Findings};
use watcher::{Observations, Watcher};
use workloads::Workloads;

pub use faults::FaultKind;
pub use network::NetworkKind;

/// The node parameters, unless `--set` overrides them. Small queues expose leaks. A small log causes many
/// snapshots, compactions and new segments within a minute.
const NODE_PARAMETERS: [&str; 4] =
    ["queue-memory-limit=64mb", "segment-size=1mb", "snapshot-log-size=2mb", "log-keep-size=1mb"];
const TICK: Duration = Duration::from_millis(20);
/// How often progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of the write that probes whether a node has recovered.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to keep waiting for recovery after `heals` is violated, and how long to retry reading the final
/// state.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the clients keep running after the cluster has recovered.
const RUN_AFTER_RECOVERY: Duration = Duration::from_secs(1);
/// How much longer they run if a workload has achieved nothing.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// The cluster version of the first release, which does not report it.
const FIRST_CLUSTER_VERSION: u64 = 5;
/// The time limit for all nodes to reach the same log index after writes have stopped.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(20);

/// The system under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Target {
    /// A Quorate cluster that runs this binary
    Quorate,
    /// A Redis primary with replicas and one Sentinel per node, for comparison; needs redis-server
    RedisSentinel,
}

/// Runs `quorate torture`. The exit code is 1 if a promise was violated.
pub fn run(command: &cli::Torture) -> anyhow::Result<ExitCode> {
    let stop = stop_flag()?;
    let run_dir = Directory::new(command.keep.as_deref())?;
    // A short seed is easy to type again.
    anyhow::ensure!(!command.arbiter || command.regions == 2, "--arbiter needs --regions 2");
    let seed = command.seed.unwrap_or_else(|| wall_ms() % 1_000_000);
    let run = TortureRun { command, seed, stop, dir: run_dir.path().to_owned() };
    if command.regions > 1 {
        return run.run_regions(run_dir);
    }
    let outcome = match command.target {
        Target::Quorate => run.run_quorate(),
        Target::RedisSentinel => run.run_redis(),
    };
    match outcome {
        Ok((report, _)) if report.violations == 0 && command.keep.is_none() => {
            print_report(command, &report)?;
            Ok(ExitCode::SUCCESS)
        }
        Ok((mut report, artifacts)) => {
            let path = run_dir.keep();
            report.dir = Some(path.display().to_string());
            artifacts.write(&path, &report, command)?;
            print_report(command, &report)?;
            Ok(if report.violations == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
        Err(error) if error.is::<Interrupted>() => Err(error),
        Err(error) => {
            let path = run_dir.keep();
            Err(error
                .context(format!("the run could not be completed; the logs are kept in {}", path.display())))
        }
    }
}

/// Prints the report to standard output, as JSON or as text.
fn print_report(command: &cli::Torture, report: &Report) -> anyhow::Result<()> {
    let text = if command.json { serde_json::to_string_pretty(report)? + "\n" } else { report.text() };
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    Ok(out.flush()?)
}

/// The directory of a run: a temporary one, or the one given with `--keep`.
enum Directory {
    Temporary(tempfile::TempDir),
    Named(PathBuf),
}

impl Directory {
    fn new(named: Option<&Path>) -> anyhow::Result<Self> {
        let Some(path) = named else {
            let dir = tempfile::Builder::new().prefix("quorate-torture-").tempdir();
            return Ok(Self::Temporary(dir.context("cannot create a temporary directory")?));
        };
        fs::create_dir_all(path)
            .with_context(|| format!("cannot create the directory {}", path.display()))?;
        let path = path.canonicalize()?;
        let is_empty = fs::read_dir(&path)?.next().is_none();
        ensure!(is_empty, "--keep {}: the directory is not empty; choose a new one", path.display());
        Ok(Self::Named(path))
    }

    fn path(&self) -> &Path {
        match self {
            Self::Temporary(dir) => dir.path(),
            Self::Named(path) => path,
        }
    }

    fn keep(self) -> PathBuf {
        match self {
            Self::Temporary(dir) => dir.keep(),
            Self::Named(path) => path,
        }
    }
}

/// One run.
struct TortureRun<'a> {
    command: &'a cli::Torture,
    seed: u64,
    stop: StopFlag,
    dir: PathBuf,
}

/// The machines, network and disks that faults are injected into, and the kinds of faults.
struct Testbed<'a> {
    machines: &'a mut dyn Machines,
    network: &'a dyn Links,
    disks: Option<&'a Disks>,
    kinds: &'a [FaultKind],
}

/// The result of the workload phase: the client histories, the faults, and the violations found so far.
struct WorkloadResult {
    client_histories: Vec<ClientHistory>,
    faults: Vec<FaultRecord>,
    violations: Vec<Violation>,
    /// When the clients stopped.
    end: Duration,
    healed: Option<Duration>,
}

impl TortureRun<'_> {
    fn run_quorate(&self) -> anyhow::Result<(Report, Artifacts)> {
        let mut selection = Selection::new(self.command, &self.dir, self.seed)?;
        let disks = selection.disks.take();
        let outcome = self.run_cluster(&mut selection, disks.as_ref());
        let passed = matches!(&outcome, Ok((report, _)) if report.violations == 0);
        if let Some(disks) = disks
            && (!passed || self.command.keep.is_some())
        {
            disks.export()?;
        }
        outcome
    }

    /// The layout of the cluster, whose client ports start at `first`.
    fn plan(&self, first: u16, own_disks: bool) -> anyhow::Result<ClusterSpec> {
        let nodes = self.command.nodes;
        let mut sets: Vec<String> = NODE_PARAMETERS.iter().map(|pair| (*pair).to_owned()).collect();
        let groups = self.command.groups.unwrap_or(1);
        ensure!(nodes.is_multiple_of(groups), "--nodes must be a multiple of --groups");
        sets.push(format!("replication-factor={}", nodes / groups));
        if groups > 1 {
            sets.extend(["shard-placement=spread".to_owned(), format!("shard-groups={groups}")]);
        }
        let backups = self.dir.join(restored::BACKUPS);
        fs::create_dir_all(&backups)?;
        sets.push(format!("backup-to={}", backups.display()));
        sets.extend(self.command.shards.map(|shards| format!("shards={shards}")));
        sets.extend(self.command.set.iter().cloned());
        Ok(ClusterSpec {
            dir: self.dir.clone(),
            nodes,
            port: first,
            sets,
            own_disks,
            ..ClusterSpec::default()
        })
    }

    fn run_cluster(
        &self,
        selection: &mut Selection,
        disks: Option<&Disks>,
    ) -> anyhow::Result<(Report, Artifacts)> {
        // Each node has a client port, the port that it announces for the proxy, and possibly a TLS port.
        let nodes = self.command.nodes;
        let first = free_ports(nodes * if self.command.tls { 3 } else { 2 })?;
        let mut plan = self.plan(first, disks.is_some())?;
        let (test_network, network_info) = TestNetwork::new(self.command, first, first + nodes)?;
        test_network.configure(&mut plan);
        if self.command.tls && matches!(test_network, TestNetwork::Proxy { .. }) {
            selection.leave_out_network_faults(self.command, "with --tls, it needs network namespaces")?;
        }
        let tls_route = self.command.tls.then(|| tls::configure(&mut plan, first + 2 * nodes)).transpose()?;
        if let Some(old) = &self.command.upgrade_from {
            upgrade::configure(&mut plan, old)?;
        }

        let mut cluster = LocalCluster::new(&plan)?;
        cluster.start(START_TIMEOUT, &self.stop).map_err(|error| match error.is::<Interrupted>() {
            true => error,
            false => error.context(test_network.hint()),
        })?;
        let shards = self.wait_for_shards(&cluster.nodes()[0].addr)?;
        let mut client = Client::connect(&cluster.nodes()[0].addr, None, START_TIMEOUT)?;
        self.preload().store(&mut client)?;
        let cluster_version = admin::cluster_version(&mut client).unwrap_or(FIRST_CLUSTER_VERSION);
        let workloads = Workloads::select(&mut client)?;
        workloads.start(&mut client, cluster_version)?;
        self.print_progress(&format!(
            "{nodes} nodes run in {}, the first one on {}; network: {}; {} clients, {} s, seed {}",
            self.dir.display(),
            cluster.nodes()[0].addr,
            network_info.name,
            self.command.clients,
            self.command.seconds,
            self.seed
        ))?;
        let addrs: Vec<(u64, String)> =
            cluster.nodes().iter().map(|node| (node.id, node.addr.clone())).collect();
        let route = tls_route.unwrap_or_else(|| Route::nodes(addrs.clone()));
        open_accounts(&route)?;
        if let Some(disks) = disks.filter(|_| self.command.ignore_fsync) {
            disks.ignore_fsync();
        }

        let watcher = Watcher::default();
        let control = Control::new(workloads);
        let planned = Duration::from_secs(self.command.seconds);
        let new_upgrade = || Upgrade::new(&self.dir, &addrs, &control.workloads, cluster_version, planned);
        let mut upgrade = self.command.upgrade_from.is_some().then(new_upgrade);
        let (mut workload, final_state) = thread::scope(|scope| {
            for (id, addr) in &addrs {
                let watcher = &watcher;
                scope.spawn(move || watcher.watch(*id, addr, shards));
            }
            let leader = || watcher.leader();
            let works = || addrs.iter().find_map(|(id, addr)| why_not_working(*id, addr));
            let testbed = Testbed {
                machines: &mut cluster,
                network: test_network.links(),
                disks,
                kinds: &selection.kinds,
            };
            let outcome = self.drive(testbed, &route, &control, upgrade.as_mut(), &leader, &works);
            let outcome = outcome.and_then(|mut workload| {
                Ok((self.read_final_state(&route, &control, &mut workload)?, workload))
            });
            watcher.stop();
            outcome.map(|(final_state, workload)| (workload, final_state))
        })?;

        let upgraded = upgrade.map(|upgrade| upgrade.outcome()).transpose();
        workload.violations.extend(upgraded.as_ref().err().cloned());
        if let Some(violation) = self.check_convergence(&addrs)? {
            workload.violations.push(violation);
        }
        let saved_ms = restored::complete_ms(&addrs, &control);
        let still_running = cluster.stop();
        if still_running > 0 {
            workload.violations.push(Violation::new(
                Promise::Heals,
                format!("{still_running} nodes did not exit after SIGTERM"),
            ));
        }
        for client_history in &workload.client_histories {
            let unexpected = client_history
                .unexpected
                .iter()
                .map(|what| Violation::new(Promise::HonestErrors, what.as_str()));
            workload.violations.extend(unexpected);
        }
        self.print_progress("checking point-in-time recovery from the backups")?;
        let events: Vec<_> = workload
            .client_histories
            .iter()
            .flat_map(|client_history| client_history.events.iter().cloned())
            .collect();
        let (restored, unexplained) = restored::check(&self.dir, &events, &control, saved_ms, &self.stop)?;
        workload.violations.extend(unexplained);
        let (mut report, artifacts) = self.build_report(
            workload,
            &control,
            network_info,
            &selection.left_out,
            &final_state,
            Some(watcher.observations()),
        );
        report.shards = shards;
        report.upgrade = upgraded.ok().flatten();
        report.restored_ms = restored.map(report::millis);
        Ok((report, artifacts))
    }

    fn preload(&self) -> Preload {
        Preload { megabytes: self.command.megabytes, jobs: self.command.jobs }
    }

    /// Waits until the cluster has the configured number of shards, and its groups have no node in common.
    /// Returns that number.
    fn wait_for_shards(&self, addr: &str) -> anyhow::Result<u32> {
        let mut client = Client::connect(addr, None, START_TIMEOUT)?;
        let reply = client.expect(&["CONFIG", "GET", "shards"])?;
        let wanted = reply.as_array().and_then(|pair| pair.get(1)?.as_str()?.parse().ok());
        let wanted: u32 = wanted.context("the cluster did not report its number of shards")?;
        let deadline = Instant::now() + START_TIMEOUT;
        let is_settled = |shards: &[admin::Shard]| {
            let groups: BTreeSet<_> = shards.iter().map(|shard| &shard.nodes).collect();
            let nodes: Vec<_> = groups.iter().copied().flatten().collect();
            let is_divided = |count: u16| {
                groups.len() == usize::from(count) && nodes.len() == BTreeSet::from_iter(&nodes).len()
            };
            shards.len() >= wanted as usize && self.command.groups.is_none_or(is_divided)
        };
        while !is_settled(&admin::shards(&mut client)) {
            ensure!(!self.stop.is_set(), Interrupted);
            ensure!(Instant::now() < deadline, "the cluster did not reach {wanted} shards in time");
            thread::sleep(TICK);
        }
        Ok(wanted)
    }

    fn run_redis(&self) -> anyhow::Result<(Report, Artifacts)> {
        ensure!(self.command.shards.is_none(), "--shards is only for Quorate");
        ensure!(self.command.network != NetworkKind::Namespaces, "--network namespaces is only for Quorate");
        let selection = Selection::new(self.command, &self.dir, self.seed)?;
        let (mut redis, network) = Redis::start(&self.dir, self.command.nodes, &self.stop)?;
        self.print_progress(&format!(
            "{} and {} sentinels run in {}; {} clients, {} s, seed {}",
            redis.describe(),
            self.command.nodes,
            self.dir.display(),
            self.command.clients,
            self.command.seconds,
            self.seed
        ))?;
        let route = redis.route();
        open_accounts(&route)?;
        let control = Control::new(Workloads::none("only for Quorate"));
        let lookup = redis.lookup();
        let leader = || lookup.primary();
        let works = || lookup.why_not_working();
        let testbed =
            Testbed { machines: &mut redis, network: &network, disks: None, kinds: &selection.kinds };
        let mut workload = self.drive(testbed, &route, &control, None, &leader, &works)?;
        let final_state = self.read_final_state(&route, &control, &mut workload)?;
        Ok(self.build_report(
            workload,
            &control,
            NetworkInfo::proxy(),
            &selection.left_out,
            &final_state,
            None,
        ))
    }

    /// Runs the clients while injecting faults, and then waits for the cluster to recover.
    fn drive(
        &self,
        testbed: Testbed<'_>,
        route: &Route,
        control: &Control,
        upgrade: Option<&mut Upgrade<'_>>,
        leader: &dyn Fn() -> Option<u64>,
        works: &dyn Fn() -> Option<String>,
    ) -> anyhow::Result<WorkloadResult> {
        thread::scope(|scope| {
            let clients: Vec<_> = (0..self.command.clients)
                .map(|number| scope.spawn(move || Worker::new(number, self.seed, route, control).run()))
                .collect();
            let mut injector = FaultInjector::new(testbed, self.seed);
            let mut violations = Vec::new();
            let outcome = self
                .inject_faults(&mut injector, control, upgrade, leader)
                .and_then(|()| self.heal(&mut injector, control, works, &mut violations));
            control.stop();
            let client_histories =
                clients.into_iter().map(|client| client.join().unwrap_or_default()).collect();
            let healed = outcome?;
            violations.extend(control.workloads.without_progress());
            let (faults, problems) = injector.finish();
            violations.extend(problems.into_iter().map(|what| Violation::new(Promise::Heals, what)));
            Ok(WorkloadResult { client_histories, faults, violations, end: control.time(), healed })
        })
    }

    fn inject_faults(
        &self,
        injector: &mut FaultInjector<'_>,
        control: &Control,
        mut upgrade: Option<&mut Upgrade<'_>>,
        leader: &dyn Fn() -> Option<u64>,
    ) -> anyhow::Result<()> {
        let time = Duration::from_secs(self.command.seconds);
        let mut shown = Duration::ZERO;
        let (mut operations, mut pause) = (0, Duration::ZERO);
        while control.time() < upgrade.as_deref().map_or(time, Upgrade::end_of_faults) {
            ensure!(!self.stop.is_set(), Interrupted);
            let now = control.time();
            injector.tick(now, leader)?;
            if let Some(upgrade) = &mut upgrade {
                upgrade.tick(control.time(), injector, leader())?;
            }
            pause = pause.max(now.saturating_sub(control.last_acknowledged()));
            if now >= shown + PROGRESS_INTERVAL {
                let total = control.operations();
                let rate = (total - operations) as f64 / (now - shown).as_secs_f64();
                self.print_progress(&format!(
                    "{:>5} s  {total:>8} operations ({rate:.0}/s)  {:>3} faults  longest write pause {:.2} \
                     s  {}",
                    now.as_secs(),
                    injector.count(),
                    pause.as_secs_f64(),
                    injector.describe_active()
                ))?;
                (shown, operations) = (now, total);
            }
            thread::sleep(TICK);
        }
        Ok(())
    }

    /// Ends all faults and waits for the cluster to recover. Returns the recovery time if it was within the
    /// limit.
    fn heal(
        &self,
        injector: &mut FaultInjector<'_>,
        control: &Control,
        works: &dyn Fn() -> Option<String>,
        violations: &mut Vec<Violation>,
    ) -> anyhow::Result<Option<Duration>> {
        while !injector.is_idle() {
            injector.check_exits(control.time());
            injector.end_all(control.time())?;
            thread::sleep(TICK);
        }
        let (begin, limit) = (Instant::now(), Duration::from_secs(self.command.heal_within));
        self.print_progress("the faults have ended")?;
        let mut late = false;
        let healed = loop {
            ensure!(!self.stop.is_set(), Interrupted);
            injector.check_exits(control.time());
            let Some(problem) = works() else { break begin.elapsed() };
            if begin.elapsed() > limit && !late {
                late = true;
                let what = format!("{limit:?} after the faults ended, {problem}");
                violations.push(Violation::new(Promise::Heals, what));
            }
            ensure!(begin.elapsed() < limit + READ_TIMEOUT, "the cluster did not recover: {problem}");
            thread::sleep(TICK);
        };
        self.print_progress(&format!("the cluster recovered after {:.1} s", healed.as_secs_f64()))?;
        thread::sleep(RUN_AFTER_RECOVERY);

        // In a short run, the faults may have left a workload no time.
        let deadline = Instant::now() + PROGRESS_TIMEOUT;
        while !control.workloads.without_progress().is_empty() && Instant::now() < deadline {
            ensure!(!self.stop.is_set(), Interrupted);
            injector.check_exits(control.time());
            thread::sleep(TICK);
        }
        Ok((!late).then_some(healed))
    }

    fn read_final_state(
        &self,
        route: &Route,
        control: &Control,
        workload: &mut WorkloadResult,
    ) -> anyhow::Result<FinalState> {
        self.print_progress("reading the final state")?;
        let mut rng = fastrand::Rng::with_seed(self.seed);
        let deadline = Instant::now() + READ_TIMEOUT;
        loop {
            ensure!(!self.stop.is_set(), Interrupted);
            let events = workload.client_histories.iter().flat_map(|client_history| &client_history.events);
            let (_, mut client) = loop {
                match route.connect(&mut rng, READ_TIMEOUT) {
                    Some(found) => break found,
                    None => ensure!(Instant::now() < deadline, "no node responds"),
                }
                thread::sleep(TICK);
            };
            let read = final_state::read(&mut client, events.clone(), control)
                .and_then(|state| Ok((self.preload().check(&mut client, events, &state.journal)?, state)));
            match read {
                Ok((violation, final_state)) => {
                    workload.violations.extend(violation);
                    return Ok(final_state);
                }
                Err(error) if Instant::now() > deadline => return Err(error),
                Err(_) => thread::sleep(TICK),
            }
        }
    }

    /// Waits until all nodes are at the same log index, and compares their digests.
    fn check_convergence(&self, addrs: &[(u64, String)]) -> anyhow::Result<Option<Violation>> {
        let deadline = Instant::now() + CONVERGE_TIMEOUT;
        let ask = |addr: &str| admin::full_digest(&mut Client::connect(addr, None, CONVERGE_TIMEOUT)?);
        loop {
            ensure!(!self.stop.is_set(), Interrupted);
            let digests: anyhow::Result<Vec<admin::Digest>> =
                addrs.iter().map(|(_, addr)| ask(addr)).collect();
            let problem = match digests {
                Ok(digests) if digests.windows(2).all(|pair| pair[0] == pair[1]) => return Ok(None),
                Ok(digests) if digests.windows(2).all(|pair| pair[0].index == pair[1].index) => {
                    let what = format!(
                        "after all writes have stopped, the nodes have different digests: {digests:?}"
                    );
                    return Ok(Some(Violation::new(Promise::EqualDigests, what)));
                }
                Ok(digests) => format!("the nodes did not reach the same log index: {digests:?}"),
                Err(error) => format!("{error:#}"),
            };
            if Instant::now() > deadline {
                return Ok(Some(Violation::new(Promise::Heals, problem)));
            }
            thread::sleep(TICK);
        }
    }

    /// Runs all checks and builds the report.
    fn build_report(
        &self,
        workload: WorkloadResult,
        control: &Control,
        network: NetworkInfo,
        left_out: &BTreeMap<&'static str, String>,
        final_state: &FinalState,
        observations: Option<Observations>,
    ) -> (Report, Artifacts) {
        let WorkloadResult { client_histories, faults, mut violations, end, healed } = workload;
        let events: Vec<_> = client_histories
            .iter()
            .flat_map(|client_history| client_history.events.iter().cloned())
            .collect();
        let findings = verdict::check_history(&events, final_state);
        violations.extend(findings.violations.iter().cloned());
        let terms = observations.as_ref().map_or(0, |observations| observations.terms);
        let memory = observations
            .as_ref()
            .map(|observations| Memory::new(observations, &events, self.preload().memory_bytes()));
        violations.extend(memory.as_ref().and_then(Memory::violation));
        let checked =
            checked(&findings, observations.as_ref(), memory.as_ref(), healed, self.command.heal_within);
        violations.extend(observations.into_iter().flat_map(|observations| observations.violations));
        let mut errors: BTreeMap<String, u64> = BTreeMap::new();
        for (code, count) in client_histories.iter().flat_map(|client_history| &client_history.errors) {
            *errors.entry(code.clone()).or_default() += count;
        }
        let mut kinds: BTreeMap<&'static str, u64> = BTreeMap::new();
        for fault in &faults {
            *kinds.entry(fault.kind.name()).or_default() += 1;
        }
        let report = Report {
            target: self
                .command
                .target
                .to_possible_value()
                .map_or(String::new(), |v| v.get_name().to_owned()),
            seconds: self.command.seconds,
            nodes: self.command.nodes.into(),
            shards: 1,
            clients: self.command.clients,
            seed: self.seed,
            verdicts: report::verdicts(checked, &violations),
            workloads: control.workloads.verdicts(&violations),
            violations: violations.len() as u64,
            operations: report::operations(&events, errors, &findings),
            network: network.name,
            network_reason: network.reason,
            tls: self.command.tls,
            upgrade: None,
            faults: kinds,
            faults_left_out: left_out.clone(),
            memory,
            pauses: report::pauses(&events, &faults, end),
            terms,
            healed_ms: healed.map(report::millis),
            restored_ms: None,
            dir: None,
        };
        (report, Artifacts { client_histories, faults, violations })
    }

    /// Prints a progress line. With `--json` it goes to standard error.
    fn print_progress(&self, text: &str) -> io::Result<()> {
        if self.command.json {
            return writeln!(io::stderr(), "{text}");
        }
        let mut out = io::stdout().lock();
        writeln!(out, "{text}")?;
        out.flush()
    }
}

/// Describes what was checked for each promise.
fn checked(
    findings: &Findings,
    observations: Option<&Observations>,
    memory: Option<&Memory>,
    healed: Option<Duration>,
    limit: u64,
) -> Vec<(Promise, String)> {
    let f = findings;
    let healed = healed.map_or_else(
        || format!("not recovered within {limit} s after the faults"),
        |time| format!("recovered {:.1} s after the faults (limit {limit} s)", time.as_secs_f64()),
    );
    let mut checked = vec![
        (
            Promise::NoLostAck,
            format!("{} acknowledged unique writes, and counters, lists, transfers", f.acknowledged),
        ),
        (
            Promise::Linearizable,
            format!(
                "{} keys: registers, counters, lists, expiry, WATCH and MULTI/EXEC, scripts, MSET, pipelines",
                f.keys
            ),
        ),
        (
            Promise::HonestErrors,
            format!(
                "{} refused unique writes; of {} with an unknown outcome, {} took effect",
                f.refused, f.unknown, f.unknown_and_applied
            ),
        ),
        (Promise::NoSilentCorruption, format!("{} values that were read", f.values)),
    ];
    checked.extend(memory.map(|memory| (Promise::Bounded, memory.to_string())));
    if let Some(observations) = observations {
        checked.push((Promise::OneLeader, format!("{} terms with a leader", observations.terms)));
        checked.push((Promise::SessionReads, format!("{} READONLY connections", f.sessions)));
        let digests = format!(
            "{} digests compared during the run, and the contents of all nodes at the end",
            observations.compared
        );
        checked.push((Promise::EqualDigests, digests));
    }
    checked.push((Promise::Heals, healed));
    checked
}

/// Sets every account to its initial balance.
fn open_accounts(route: &Route) -> anyhow::Result<()> {
    let (_, mut client) = route
        .connect(&mut fastrand::Rng::with_seed(0), START_TIMEOUT)
        .context("cannot connect for the initial writes")?;
    for account in 0..keys::ACCOUNTS {
        client.expect(&["SET", &keys::account(account), &keys::INITIAL.to_string()])?;
    }
    Ok(())
}

/// Probes a node with a write, and returns the reason if it fails.
fn why_not_working(id: u64, addr: &str) -> Option<String> {
    let attempt = Client::connect(addr, None, REPLY_TIMEOUT)
        .and_then(|mut client| client.expect(&["SET", "torture:works", &id.to_string()]));
    attempt.err().map(|error| format!("node {id} does not accept writes: {error}"))
}
