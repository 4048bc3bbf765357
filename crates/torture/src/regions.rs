//! `quorate torture --regions 2`: node faults alternate with switchovers, a cut link and takeovers, under the
//! workload of [`RegionHistory`].

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};
use quorate_checkers::{Promise, RegionHistory, RegionRequest, Takeover, Violation};
use quorate_client::{Client, admin};
use quorate_env::Instant;
use quorate_local::interrupt::Interrupted;
use quorate_local::proxy::Network;
use quorate_local::regions::{NAMES, ROUND_TRIP_MS, links, start_network};
use quorate_local::{ClusterSpec, LocalCluster, free_ports};
use rustix::process::Signal;
use serde::Serialize;

use crate::disks::Disks;
use crate::faults::{FaultInjector, FaultKind};
use crate::report::{Verdict, verdicts};
use crate::selection::{NOT_ASKED_FOR, Selection};
use crate::{
    Directory, NODE_PARAMETERS, NetworkKind, READ_TIMEOUT, REPLY_TIMEOUT, START_TIMEOUT, TICK, Target,
    Testbed, TortureRun, why_not_working,
};

/// With an arbiter, a cut link and a killed arbiter last longer than the lease of the primary region.
const BEYOND_LEASE: Duration = Duration::from_secs(12);
/// The standby's lag after node faults must not prevent an automatic takeover.
const LOSS_MAX: &str = "region-loss-max=60";
/// How long the faults of nodes go on between two events, and how long the clients run within an event.
const NODE_FAULTS_TIME: Duration = Duration::from_secs(4);
const EVENT_TIME: Duration = Duration::from_secs(2);
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

/// What happens to a whole region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Event {
    Switchover,
    CutLink,
    KillAndTakeover,
    PartitionAndTakeover,
    StopAndTakeover,
    KillArbiter,
    Partition,
    KillRegion,
    MoveHome,
}

/// The result of a run, as `--json` prints it.
#[derive(Serialize)]
pub(crate) struct Report {
    pub(crate) seed: u64,
    pub(crate) verdicts: Vec<Verdict>,
    pub(crate) violations: usize,
    pub(crate) events: BTreeMap<Event, u64>,
    pub(crate) node_faults: usize,
    pub(crate) acknowledged: usize,
    pub(crate) lost_by_takeovers: usize,
    /// The directory with the logs, if it is kept.
    pub(crate) folder: Option<String>,
}

/// The state that the clients share with the thread that injects the faults.
struct Workload {
    history: Mutex<RegionHistory>,
    start: Instant,
    is_over: AtomicBool,
}

impl Workload {
    fn history(&self) -> std::sync::MutexGuard<'_, RegionHistory> {
        self.history.lock().expect("not poisoned")
    }

    fn run_client(&self, addr: &str, mut rng: fastrand::Rng) {
        let mut connection = None;
        while !self.is_over.load(Ordering::Relaxed) {
            thread::sleep(TICK);
            let Some(mut client) =
                connection.take().or_else(|| Client::connect(addr, None, CLIENT_TIMEOUT).ok())
            else {
                continue;
            };
            let (request, begin) = (self.history().request(rng.u64(..)), self.start.elapsed());
            if let Ok(replies) = client.pipeline(request.commands()) {
                self.history().record(request, begin..self.start.elapsed(), &replies);
                connection = Some(client);
            }
        }
    }
}

/// The cluster of a run, and its results so far.
struct Regions<'a> {
    run: &'a TortureRun<'a>,
    cluster: LocalCluster,
    network: Network,
    arbiter: Option<LocalCluster>,
    selection: &'a Selection,
    addrs: &'a [(u64, String)],
    workload: &'a Workload,
    violations: Vec<Violation>,
    node_faults: usize,
}

impl Regions<'_> {
    /// Waits until all nodes are in one term and accept writes.
    fn heal(&self) -> anyhow::Result<()> {
        let term = |addr: &str| {
            Some(admin::node_view(&mut Client::connect(addr, None, REPLY_TIMEOUT).ok()?).ok()?.term)
        };
        self.run.wait_until_solved(|| {
            let terms = Vec::from_iter(self.addrs.iter().map(|(_, addr)| term(addr)));
            let differ = terms
                .iter()
                .any(|term| term.is_none() || *term != terms[0])
                .then(|| format!("the terms are {terms:?}"));
            differ.or_else(|| self.addrs.iter().find_map(|(id, addr)| why_not_working(*id, addr)))
        })
    }

    fn inject_node_faults(&mut self, seed: u64) -> anyhow::Result<()> {
        let leader = admin::node_view(&mut self.cluster.connect(1, CLIENT_TIMEOUT)?)?.leader;
        let testbed = Testbed {
            machines: &mut self.cluster,
            network: &self.network,
            disks: self.selection.disks.as_ref(),
            kinds: &self.selection.kinds,
        };
        let (mut injector, begin) = (FaultInjector::new(testbed, seed), Instant::now());
        while begin.elapsed() < NODE_FAULTS_TIME {
            injector.tick(begin.elapsed(), &|| leader)?;
            thread::sleep(TICK);
        }
        while !injector.is_idle() {
            injector.check_exits(begin.elapsed());
            injector.end_all(begin.elapsed())?;
            thread::sleep(TICK);
        }
        // A node may still exit because its disk was full.
        while injector.expects_exit(begin.elapsed()) {
            injector.check_exits(begin.elapsed());
            thread::sleep(TICK);
        }
        let (faults, problems) = injector.finish();
        self.node_faults += faults.len();
        self.violations.extend(problems.into_iter().map(|what| Violation::new(Promise::Heals, what)));
        self.heal()
    }

    /// Kills a region that has just been cut off, so that it has writes to lose. The selected disk faults hit
    /// it before its rewind.
    fn kill_region(&mut self, nodes: &[u64]) -> anyhow::Result<()> {
        thread::sleep(EVENT_TIME / 4);
        nodes.iter().try_for_each(|id| self.cluster.kill(*id))?;
        let Selection { kinds, disks: Some(disks), .. } = self.selection else { return Ok(()) };
        if kinds.contains(&FaultKind::PowerLoss) {
            nodes.iter().try_for_each(|id| disks.lose_power(*id))?;
        }
        let node = nodes[self.node_faults % nodes.len()];
        if kinds.contains(&FaultKind::Damage)
            && let Some(place) = disks.damage(node)
        {
            self.node_faults += 1;
            self.run.print_progress(&format!("         node {node}: a bit flipped in {place}"))?;
        }
        Ok(())
    }

    fn inject(&mut self, event: Event) -> anyhow::Result<()> {
        let regions = admin::regions(&mut self.cluster.connect(1, CLIENT_TIMEOUT)?);
        let is_east = regions.first().context("node 1 lists no regions")?.role == "primary";
        let (primary, standby) = (NAMES[usize::from(!is_east)], NAMES[usize::from(is_east)]);
        let (begin, links) = (self.workload.start.elapsed(), links(self.addrs.len() as u64));
        self.run.print_progress(&format!(
            "{:>5} s  {primary} is the primary region: {event:?}",
            begin.as_secs()
        ))?;
        let (nodes, has_arbiter) = (self.cluster.nodes_in(primary), self.arbiter.is_some());
        let is_takeover =
            matches!(event, Event::KillAndTakeover | Event::PartitionAndTakeover | Event::StopAndTakeover);
        if is_takeover || event == Event::CutLink {
            self.network.cut(&links);
        }
        match event {
            Event::KillAndTakeover => self.kill_region(&nodes)?,
            Event::StopAndTakeover => {
                nodes.iter().try_for_each(|id| self.cluster.signal(*id, Signal::STOP))?
            }
            Event::KillArbiter => self.arbiter.iter_mut().try_for_each(|arbiter| arbiter.kill(1))?,
            _ => {}
        }
        let order = match event {
            Event::Switchover => Some(vec!["QUORATE", "REGION", "SWITCH", standby]),
            _ if !is_takeover => None,
            // It succeeds once the standby has taken over by itself.
            _ if has_arbiter => Some(vec!["SET", "primary", standby]),
            _ => Some(vec!["QUORATE", "REGION", "TAKEOVER", primary]),
        };
        let send = |line: &[&str]| {
            self.cluster.connect(self.cluster.nodes_in(standby)[0], READ_TIMEOUT)?.expect(line)
        };
        self.run.wait_until_solved(|| Some(send(order.as_ref()?).err()?.to_string()))?;
        if event == Event::StopAndTakeover {
            // The former primary region continues behind the cut link, and must not serve.
            nodes.iter().try_for_each(|id| self.cluster.signal(*id, Signal::CONT))?;
        }
        let needs_lease = has_arbiter && order.is_none();
        thread::sleep(if needs_lease { BEYOND_LEASE } else { EVENT_TIME });
        if needs_lease {
            let (id, addr) = &self.addrs[nodes[0] as usize - 1];
            self.run.wait_until_solved(|| why_not_working(*id, addr))?;
        }
        self.network.heal(&links, false);
        match event {
            Event::KillAndTakeover => nodes.iter().try_for_each(|id| self.cluster.restart(*id))?,
            Event::KillArbiter => self.arbiter.iter_mut().try_for_each(|arbiter| arbiter.restart(1))?,
            _ => {}
        }
        self.heal()?;
        if is_takeover {
            // A later fault may replace a node together with its files.
            self.cluster
                .lost_write_files()
                .iter()
                .for_each(|file| self.workload.history().record_lost_writes(file));
            let (time, region) = (begin..self.workload.start.elapsed(), standby.to_owned());
            self.workload.history().takeovers.push(Takeover {
                time,
                region,
                is_exclusive: event != Event::PartitionAndTakeover,
                loss_max: None,
            });
        }
        Ok(())
    }

    /// Injects faults until the time is over. Returns the number of each event.
    ///
    /// The checks of lost writes need a takeover, so a slow run continues until it has had one.
    fn inject_all(&mut self, mut rng: fastrand::Rng) -> anyhow::Result<BTreeMap<Event, u64>> {
        let command = self.run.command;
        let (mut bag, mut events) = (Vec::new(), BTreeMap::new());
        while self.workload.start.elapsed().as_secs() < command.seconds
            || self.workload.history().takeovers.is_empty()
        {
            ensure!(!self.run.stop.is_set(), Interrupted);
            if bag.is_empty() {
                bag = vec![Event::Switchover, Event::CutLink, Event::KillAndTakeover];
                match self.arbiter {
                    Some(_) => bag.extend([Event::StopAndTakeover, Event::KillArbiter]),
                    None => bag.push(Event::PartitionAndTakeover),
                }
                rng.shuffle(&mut bag);
            }
            self.inject_node_faults(rng.u64(..))?;
            let event = bag.pop().expect("the bag was filled");
            self.inject(event)?;
            *events.entry(event).or_default() += 1;
        }
        Ok(events)
    }
}

impl TortureRun<'_> {
    /// Waits until `problem` returns `None`.
    pub(crate) fn wait_until_solved(&self, problem: impl Fn() -> Option<String>) -> anyhow::Result<()> {
        let begin = Instant::now();
        while let Some(problem) = problem() {
            ensure!(!self.stop.is_set(), Interrupted);
            ensure!(begin.elapsed() < READ_TIMEOUT, "the cluster did not recover: {problem}");
            thread::sleep(TICK);
        }
        Ok(())
    }

    /// The parameters of all nodes: the tool's, then `own`, then the user's.
    pub(crate) fn region_parameters(&self, own: &[String]) -> Vec<String> {
        let (command, tool) = (self.command, NODE_PARAMETERS.map(str::to_owned));
        let shards = Vec::from_iter(command.shards.map(|shards| format!("shards={shards}")));
        [&tool[..], &[format!("replication-factor={}", command.nodes)], own, &shards, &command.set].concat()
    }

    /// Runs the test with regions and prints its report.
    pub(crate) fn run_regions(&self, dir: Directory) -> anyhow::Result<ExitCode> {
        let command = self.command;
        ensure!(
            command.target == Target::Quorate
                && command.network != NetworkKind::Namespaces
                && !command.ignore_fsync,
            "--regions cannot be combined with --target, --network namespaces or --ignore-fsync"
        );
        ensure!(
            command.regions == 2 || command.faults.is_empty(),
            "--faults is not available with more than 2 regions"
        );
        self.print_progress("without the workloads jobs, json, filters and search: they need --regions 1")?;
        let mut report =
            match if command.regions == 2 { self.test_regions() } else { self.test_active_regions() } {
                Ok(report) => report,
                Err(error) if error.is::<Interrupted>() => return Err(error),
                Err(error) => {
                    return Err(error.context(format!("the logs are kept in {}", dir.keep().display())));
                }
            };
        report.folder =
            (report.violations > 0 || command.keep.is_some()).then(|| dir.keep().display().to_string());
        let mut out = io::stdout().lock();
        if command.json {
            writeln!(out, "{}", serde_json::to_string_pretty(&report)?)?;
        } else {
            report.verdicts.iter().try_for_each(|verdict| write!(out, "{verdict}"))?;
            writeln!(out, "{} faults of nodes, and {:?}", report.node_faults, report.events)?;
            report.folder.iter().try_for_each(|folder| writeln!(out, "Logs: {folder}"))?;
        }
        Ok(if report.violations == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn test_regions(&self) -> anyhow::Result<Report> {
        let selection = Selection::new(self.command, &self.dir, self.seed)?;
        for (kind, reason) in selection.left_out.iter().filter(|(_, reason)| *reason != NOT_ASKED_FOR) {
            self.print_progress(&format!("without {kind}: {reason}"))?;
        }
        let outcome = self.test_standby(&selection);
        let is_kept =
            self.command.keep.is_some() || !matches!(&outcome, Ok(report) if report.violations == 0);
        selection.disks.filter(|_| is_kept).map_or(Ok(()), Disks::export)?;
        outcome
    }

    fn start_arbiter(&self) -> anyhow::Result<LocalCluster> {
        let plan = ClusterSpec {
            dir: self.dir.join("arbiter"),
            nodes: 1,
            port: free_ports(1)?,
            ..ClusterSpec::default()
        };
        let mut arbiter = LocalCluster::new(&plan)?;
        arbiter.start(START_TIMEOUT, &self.stop)?;
        Ok(arbiter)
    }

    fn test_standby(&self, selection: &Selection) -> anyhow::Result<Report> {
        let (command, mut rng) = (self.command, fastrand::Rng::with_seed(self.seed));
        let (arbiter, mut own) =
            (command.arbiter.then(|| self.start_arbiter()).transpose()?, vec!["history-keep=30".to_owned()]);
        if let Some(arbiter) = &arbiter {
            own.extend([format!("region-arbiter={}", arbiter.nodes()[0].addr), LOSS_MAX.to_owned()]);
        }
        let sets = self.region_parameters(&own);
        let (dir, nodes) = (self.dir.clone(), 2 * command.nodes);
        let plan = ClusterSpec {
            dir,
            nodes,
            port: free_ports(nodes)?,
            sets,
            has_regions: true,
            own_disks: selection.disks.is_some(),
            ..ClusterSpec::default()
        };
        let (network, mut cluster) =
            (start_network(&plan, Duration::from_millis(ROUND_TRIP_MS))?, LocalCluster::new(&plan)?);
        cluster.start(START_TIMEOUT, &self.stop)?;
        self.print_progress(&format!(
            "{nodes} nodes in two regions run in {}; seed {}",
            self.dir.display(),
            self.seed
        ))?;
        let addrs = Vec::from_iter(cluster.nodes().iter().map(|node| (node.id, node.addr.clone())));
        let workload = Workload { history: Mutex::default(), start: Instant::now(), is_over: false.into() };
        let mut regions = Regions {
            run: self,
            cluster,
            network,
            arbiter,
            selection,
            addrs: &addrs,
            workload: &workload,
            violations: Vec::new(),
            node_faults: 0,
        };
        let events = thread::scope(|scope| {
            for (_, addr) in addrs.iter().cycle().take(command.clients.into()) {
                let (workload, rng) = (&workload, rng.fork());
                scope.spawn(move || workload.run_client(addr, rng));
            }
            let events = regions.inject_all(rng.fork());
            workload.is_over.store(true, Ordering::Relaxed);
            events
        })?;
        let Regions { mut cluster, mut violations, node_faults, .. } = regions;
        let journal = cluster.connect(1, READ_TIMEOUT)?.expect(&RegionRequest::JOURNAL)?;
        violations.extend(self.check_convergence(&addrs)?);
        cluster.stop();
        let mut history = workload.history();
        cluster.lost_write_files().iter().for_each(|file| history.record_lost_writes(file));
        let ((lost, found), (writes, reads), takeovers) =
            (history.check(&journal), history.counts(), history.takeovers.len());
        violations.extend(found);
        let checked = vec![
            (Promise::NoLostAck, format!("{writes} acknowledged writes")),
            (Promise::AsOf, "snapshots, and reads as of their times".to_owned()),
            (Promise::Prefix, format!("{reads} reads in both regions")),
            (Promise::OneWriter, "the order of all writes and their fencing tokens".to_owned()),
            (Promise::HonestRpo, format!("{lost} writes that {takeovers} takeovers have lost")),
            (Promise::EqualDigests, "the contents of all nodes at the end".to_owned()),
            (Promise::Heals, "recovery after each event".to_owned()),
        ];
        Ok(Report {
            seed: self.seed,
            verdicts: verdicts(checked, &violations),
            violations: violations.len(),
            events,
            node_faults,
            acknowledged: writes,
            lost_by_takeovers: lost,
            folder: None,
        })
    }
}
