//! `quorate torture --regions 3`: active-active regions under the workload of [`MergeHistory`]. Regions are
//! numbered from 1.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::ensure;
use quorate_checkers::{MergeHistory, Promise, RegionEnd};
use quorate_client::{Client, admin};
use quorate_env::Instant;
use quorate_local::interrupt::Interrupted;
use quorate_local::proxy::{CallerId, Link, Network, PortForward};
use quorate_local::regions::{PROXY_OFFSET, ROUND_TRIP_MS};
use quorate_local::{ClusterSpec, LocalCluster, free_ports};
use quorate_resp::Value;

use crate::regions::{CLIENT_TIMEOUT, Event, Report};
use crate::report::verdicts;
use crate::{READ_TIMEOUT, START_TIMEOUT, TICK, TortureRun};

/// The duration of an event. A partition of this length ends with a rebuild.
const EVENT_TIME: Duration = Duration::from_secs(4);
/// The short TTLs of the workload end within this time.
const TTL_MAX: Duration = Duration::from_secs(1);
const CONFLICTS_PER_REPLY: usize = 5000;

/// The regions of a run.
struct Group<'a> {
    run: &'a TortureRun<'a>,
    clusters: Vec<LocalCluster>,
    /// The addresses of the proxy for each region.
    addresses: Vec<String>,
    network: Network,
    /// The region of the homed keys.
    home: u64,
    rejoined: BTreeSet<u64>,
    node_faults: usize,
}

fn run_client(
    history: &Mutex<MergeHistory>,
    (start, is_over): (Instant, &AtomicBool),
    addr: &str,
    mut rng: fastrand::Rng,
) {
    let (history, mut connection) = (|| history.lock().expect("not poisoned"), None);
    while !is_over.load(Ordering::Relaxed) {
        thread::sleep(TICK);
        let Some(mut client) = connection.take().or_else(|| Client::connect(addr, None, CLIENT_TIMEOUT).ok())
        else {
            continue;
        };
        let (request, begin) = (history().request(rng.u64(..)), start.elapsed());
        let last = client.pipeline(request.commands()).ok().and_then(|mut replies| replies.pop());
        history().record(request, begin..start.elapsed(), last.as_ref());
        connection = last.map(|_| client);
    }
}

impl<'a> Group<'a> {
    fn start(run: &'a TortureRun<'a>) -> anyhow::Result<Self> {
        let (count, nodes) = (run.command.regions, run.command.nodes);
        let (first, mut clusters, mut addresses, mut forwards) =
            (free_ports(count * nodes)?, Vec::new(), Vec::new(), Vec::new());
        let secret = format!("region-secret={:032x}", fastrand::u128(..));
        for region in 1..=count {
            let port = first + (region - 1) * nodes;
            let forward = |port: u16| PortForward {
                node: region.into(),
                listen: format!("127.0.0.1:{}", port + PROXY_OFFSET),
                upstream: format!("127.0.0.1:{port}"),
            };
            let own = Vec::from_iter((port..port + nodes).map(forward));
            let list = Vec::from_iter(own.iter().map(|forward| &*forward.listen)).join(" ");
            let limits = ["region-history-max=64kb", "region-conflicts-max=10000000"].map(str::to_owned);
            let sets = [
                &limits[..],
                &[format!("region=region{region}"), format!("region-addresses={list}"), secret.clone()],
            ]
            .concat();
            let (dir, sets) = (run.dir.join(format!("region{region}")), run.region_parameters(&sets));
            std::fs::create_dir_all(&dir)?;
            clusters
                .push_mut(LocalCluster::new(&ClusterSpec {
                    dir,
                    nodes,
                    port,
                    sets,
                    ..ClusterSpec::default()
                })?)
                .start(START_TIMEOUT, &run.stop)?;
            addresses.push(list);
            forwards.extend(own);
        }
        let network = Network::start(forwards, CallerId::RegionName)?;
        let group =
            Self { run, clusters, addresses, network, home: 1, rejoined: BTreeSet::new(), node_faults: 0 };
        group.network.set_latency(&group.links(|_, _| true), Duration::from_millis(ROUND_TRIP_MS / 2));
        group.regions().skip(1).try_for_each(|region| group.join(region))?;
        group.insist(1, &format!("QUORATE REGION WRITERS {} region1", MergeHistory::HOMED))?;
        group.share()?;
        Ok(group)
    }

    fn regions(&self) -> impl Iterator<Item = u64> + Clone + use<> {
        1..=self.clusters.len() as u64
    }

    /// The links between the pairs of regions that `is_chosen` accepts in either order.
    fn links(&self, is_chosen: impl Fn(u64, u64) -> bool) -> Vec<Link> {
        let all = self.regions().flat_map(|a| self.regions().map(move |b| (a, b)));
        all.filter(|&(a, b)| a != b && (is_chosen(a, b) || is_chosen(b, a))).collect()
    }

    fn connect(&self, region: u64) -> std::io::Result<Client> {
        self.clusters[region as usize - 1].connect(1, READ_TIMEOUT)
    }

    /// Repeats a command until `is_done` accepts its reply.
    fn repeat(&self, region: u64, line: &str, is_done: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
        self.run.wait_until_solved(|| {
            let reply =
                self.connect(region).and_then(|mut client| client.expect(&Vec::from_iter(line.split(' '))));
            (!reply.as_ref().is_ok_and(&is_done))
                .then(|| format!("region{region} answers {line} with {reply:?}"))
        })
    }

    fn insist(&self, region: u64, line: &str) -> anyhow::Result<()> {
        self.repeat(region, line, |_| true)
    }

    fn join(&self, region: u64) -> anyhow::Result<()> {
        self.insist(region, &format!("QUORATE REGION JOIN {}", self.addresses[0]))
    }

    /// Makes all regions writers of the keys that are not homed.
    fn share(&self) -> anyhow::Result<()> {
        self.insist(
            1,
            &format!(
                "QUORATE REGION WRITERS {}",
                String::from_iter(self.regions().map(|region| format!(" region{region}")))
            ),
        )
    }

    /// Waits until INFO has this text this many times in every region.
    fn wait_for_info(&self, text: &str, count: usize) -> anyhow::Result<()> {
        let has_it = |info: &Value| info.as_str().is_some_and(|info| info.matches(text).count() == count);
        self.regions().try_for_each(|region| self.repeat(region, "INFO replication", has_it))
    }

    /// Kills nodes of a region, and starts them again after half an event.
    fn kill(&mut self, region: u64, nodes: &[u64]) -> anyhow::Result<()> {
        let cluster = &mut self.clusters[region as usize - 1];
        nodes.iter().try_for_each(|id| cluster.kill(*id))?;
        thread::sleep(EVENT_TIME / 2);
        self.node_faults += nodes.len();
        nodes.iter().try_for_each(|id| cluster.restart(*id))
    }

    fn inject(&mut self, event: Event, rng: &mut fastrand::Rng) -> anyhow::Result<()> {
        let count = self.clusters.len() as u64;
        let mut region = rng.u64(1..=count);
        if event == Event::PartitionAndTakeover {
            region = self.regions().skip(1).find(|region| *region != self.home).unwrap_or(count);
        }
        self.run.print_progress(&format!("region{region}: {event:?}"))?;
        let links = match event {
            Event::CutLink => self.links(|a, b| (a, b) == (region, region % count + 1)),
            Event::Partition | Event::PartitionAndTakeover => self.links(|a, _| a == region),
            _ => Vec::new(),
        };
        self.network.cut(&links);
        match event {
            Event::KillRegion => self.kill(region, &Vec::from_iter(1..=u64::from(self.run.command.nodes)))?,
            Event::MoveHome => {
                self.home = region;
                self.insist(
                    rng.u64(1..=count),
                    &format!("QUORATE REGION WRITERS {} region{region}", MergeHistory::HOMED),
                )?;
            }
            _ => {
                let victim = rng.u64(1..=count);
                let leader = admin::node_view(&mut self.connect(victim)?)?.leader;
                self.kill(victim, leader.as_slice())?;
            }
        }
        thread::sleep(EVENT_TIME / 2);
        if event == Event::PartitionAndTakeover {
            self.insist(1, &format!("QUORATE REGION TAKEOVER region{region}"))?;
        }
        self.network.heal(&links, rng.bool());
        if event == Event::PartitionAndTakeover {
            self.join(region)?;
            self.rejoined.insert(region);
            self.share()?;
        }
        for (region, cluster) in (1..).zip(&mut self.clusters) {
            let exited = cluster.reap_exited();
            ensure!(exited.is_empty(), "nodes of region{region} have exited: {exited:?}");
        }
        self.wait_for_info("state=connected", self.clusters.len() - 1)
    }

    /// Injects faults until the time is over. Returns the number of each event.
    fn inject_all(&mut self, mut rng: fastrand::Rng) -> anyhow::Result<BTreeMap<Event, u64>> {
        let (begin, mut bag, mut events) = (Instant::now(), Vec::new(), BTreeMap::new());
        while begin.elapsed().as_secs() < self.run.command.seconds {
            ensure!(!self.run.stop.is_set(), Interrupted);
            if bag.is_empty() {
                bag = vec![
                    Event::CutLink,
                    Event::Partition,
                    Event::KillRegion,
                    Event::MoveHome,
                    Event::PartitionAndTakeover,
                ];
                rng.shuffle(&mut bag);
            }
            let event = bag.pop().expect("the bag was filled");
            self.inject(event, &mut rng)?;
            *events.entry(event).or_default() += 1;
        }
        Ok(events)
    }

    /// Waits until all keys are at rest, and reads each region.
    fn ends(&self, history: &MergeHistory) -> anyhow::Result<Vec<RegionEnd>> {
        let others = Value::Int(self.clusters.len() as i64 - 1);
        for _ in 0..2 {
            self.regions().try_for_each(|region| {
                self.repeat(region, "QUORATE REGION WAIT 9 1", |count| *count == others)
            })?;
            self.wait_for_info("quorate_unsettled_keys:0\r", 1)?;
            thread::sleep(TTL_MAX);
        }
        let read = |region| {
            let (mut client, mut conflicts, count) =
                (self.connect(region)?, Vec::new(), CONFLICTS_PER_REPLY.to_string());
            while let from = (conflicts.len() + 1).to_string()
                && let Some(more @ [_, ..]) = client
                    .expect(&["QUORATE", "REGION", "CONFLICTS", "FROM", &from, "COUNT", &count])?
                    .as_array()
            {
                conflicts.extend_from_slice(more);
            }
            let (replies, has_all_conflicts) =
                (client.pipeline(history.last_reads())?, !self.rejoined.contains(&region));
            Ok(RegionEnd { name: format!("region{region}"), replies, conflicts, has_all_conflicts })
        };
        self.regions().map(read).collect()
    }
}

impl TortureRun<'_> {
    pub(crate) fn test_active_regions(&self) -> anyhow::Result<Report> {
        let (mut group, mut rng) = (Group::start(self)?, fastrand::Rng::with_seed(self.seed));
        self.print_progress(&format!(
            "{} active-active regions run in {}; seed {}",
            group.clusters.len(),
            self.dir.display(),
            self.seed
        ))?;
        let nodes = |cluster: &LocalCluster| {
            Vec::from_iter(cluster.nodes().iter().map(|node| (node.id, node.addr.clone())))
        };
        let (addrs, history, is_over) =
            (Vec::from_iter(group.clusters.iter().map(nodes)), Mutex::default(), AtomicBool::new(false));
        let events = thread::scope(|scope| {
            let start = Instant::now();
            for client in 0..usize::from(self.command.clients) {
                let region = &addrs[client % addrs.len()];
                let (addr, history, is_over, rng) =
                    (&region[client / addrs.len() % region.len()].1, &history, &is_over, rng.fork());
                scope.spawn(move || run_client(history, (start, is_over), addr, rng));
            }
            let events = group.inject_all(rng.fork());
            is_over.store(true, Ordering::Relaxed);
            events
        })?;
        let history = history.into_inner().expect("not poisoned");
        let ends = group.ends(&history)?;
        let mut violations = history.check(&ends);
        for region in &addrs {
            violations.extend(self.check_convergence(region)?);
        }
        group.clusters.iter_mut().for_each(|cluster| _ = cluster.stop());
        let is_void = |entry: &&Value| {
            entry.as_array().is_some_and(|fields| fields.iter().any(|field| field.as_str() == Some("void")))
        };
        let checked = vec![
            (Promise::Converged, format!("{} reads in each region", ends[0].replies.len())),
            (
                Promise::Accounted,
                format!(
                    "{} acknowledged writes, and {} conflicts",
                    history.acknowledged(),
                    ends[0].conflicts.len()
                ),
            ),
            (Promise::Linearizable, "homed keys, through all regions".to_owned()),
            (Promise::EqualDigests, "the nodes of each region at the end".to_owned()),
            (Promise::Heals, "recovery after each event".to_owned()),
        ];
        Ok(Report {
            seed: self.seed,
            verdicts: verdicts(checked, &violations),
            violations: violations.len(),
            events,
            node_faults: group.node_faults,
            acknowledged: history.acknowledged(),
            lost_by_takeovers: ends.iter().flat_map(|end| &end.conflicts).filter(is_void).count(),
            folder: None,
        })
    }
}
