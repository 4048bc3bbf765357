//! A Quorate cluster that runs the production code in a simulated world.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::rc::{Rc, Weak};
use std::time::Duration;

use quorate_cluster::config::Config;
use quorate_cluster::{BootstrapMode, Cluster, Liveness, StartArgs};
use quorate_env::Env;
use quorate_keyspace::{FORK_TERMS, Keyspace, TxnId, level};
use quorate_replica::{Member, RaftView, Replica, Role, Secret, ShardId, Stats, Timing};
use quorate_resp::Value;
use quorate_session::{Node, Process, ServeArgs, serve};
use tokio::sync::{Notify, oneshot};

use crate::checkers::{Clocks, Digests, Leaders, Promise, Violation};
use crate::client::SimClient;
use crate::cores;
use crate::memory;
use crate::node::{NodeId, Task, timed_out};
use crate::options::Options;
use crate::world::World;

/// The client port.
pub(crate) const PORT: u16 = 6379;
/// The cluster bus port.
pub(crate) const BUS_PORT: u16 = 16379;
/// The cluster secret, unless a node is [given another](SimCluster::set_secret).
const SECRET: &[u8] = b"the secret of simulated clusters";
/// The data directory, on each node's own disk.
const DATA_DIR: &str = "data";
/// How often wait conditions are polled.
const STEP: Duration = Duration::from_millis(1);
/// How often the invariants are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// How often the full contents of nodes at the same index are compared.
const CONTENT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a new cluster may take until all voters have joined.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);

/// The configuration of a simulated cluster.
#[derive(Clone, Default)]
pub struct Settings {
    /// The options of the world.
    pub world: Options,
    /// Parameters of every node, as on its command line: `(name, value)`.
    pub config: Vec<(String, String)>,
    /// Whether invariant violations are [collected](SimCluster::violations). Otherwise the first one panics.
    pub collect_violations: bool,
    /// Reports the bytes of a process that count towards `maxmemory`; 0 if unset. For up to 10 ms, a few
    /// kilobytes of the log may be counted wrongly in either direction. Only one cluster per thread may set
    /// this at a time.
    pub memory: Option<fn() -> u64>,
    /// The highest cluster version that the nodes' binary supports; `None` means the latest.
    pub newest: Option<u16>,
    /// Zones, assigned to the nodes round-robin.
    pub zones: Vec<&'static str>,
    /// The number of nodes beyond `replication-factor`.
    pub learners: usize,
    /// This many of the last nodes have the role `reader`. They also count as `learners`.
    pub readers: usize,
    /// The number of witnesses. They are the last nodes.
    pub witnesses: usize,
    /// Whether the learners are the region `west`, and the other nodes the region `east`.
    pub has_standby: bool,
    /// If not 0, the nodes form separate clusters of this size, for active-active regions. Their regions are
    /// `r0`, `r1` and so on.
    pub region_size: usize,
}

impl Settings {
    /// Sets a parameter of every node.
    #[must_use]
    pub fn with(mut self, name: &str, value: &str) -> Self {
        self.config.push((name.to_owned(), value.to_owned()));
        self
    }
}

/// Quorate nodes on the machines of a [`World`], numbered from 1 as in the cluster.
///
/// A node's Raft side and its sessions share one simulated thread; in production each has its own. Invariants
/// are checked every 10 ms: nodes at the same applied index must have the same digest (R10), and no term may
/// have two leaders. Every 500 ms, nodes at the same index must also have the same contents, because the
/// digest covers the changes and the replies, but not the stored values. A violation panics, unless
/// [`Settings::collect_violations`] is set.
pub struct SimCluster {
    world: World,
    settings: Settings,
    machines: Vec<Machine>,
    /// A spare machine that runs a clone of a node's data directory.
    clone_machine: Option<Machine>,
    clients: NodeId,
    digests: Digests,
    leaders: Leaders,
    /// The same checkers for the shards after shard 0.
    shard_checkers: BTreeMap<ShardId, (Digests, Leaders)>,
    violations: Vec<Violation>,
    next_check: Duration,
    next_content_check: Duration,
    /// All voters have joined once, so no node bootstraps a cluster any more.
    is_bootstrapped: bool,
}

/// The number of the arbiter's machine.
const ARBITER: usize = 200;

/// A node of the cluster: its machine, and the process on it, if one runs.
struct Machine {
    id: NodeId,
    /// Set while the node serves. Weak, because the state of a process must be dropped when it exits.
    node: Rc<RefCell<Weak<Node>>>,
    stop: Rc<Notify>,
    main: Option<Task<io::Result<()>>>,
    /// The member id, once known. It differs from the machine's number after the node has rejoined as a new
    /// member.
    member: Option<u64>,
    /// The cluster secret that the node starts with.
    secret: Option<Secret>,
    /// The highest cluster version that its binary supports.
    newest: u16,
    bus_port: u16,
}

impl Machine {
    fn new(world: &mut World, n: usize) -> Self {
        Self::with_id(world.add_node(&format!("n{n}"), ip(n)), n)
    }

    /// A machine that the world already has.
    fn with_id(id: NodeId, n: usize) -> Self {
        Self {
            id,
            node: Rc::default(),
            stop: Rc::default(),
            main: None,
            member: Some(n as u64),
            secret: Secret::parse(SECRET).ok(),
            newest: level::NEWEST,
            bus_port: BUS_PORT,
        }
    }

    /// Starts a process that listens on the addresses of machine `at`.
    fn start(&mut self, world: &mut World, at: usize, join: Vec<String>, config: Config) {
        self.start_as(world, at, join, config, BootstrapMode::Forced);
    }

    fn start_as(
        &mut self,
        world: &mut World,
        at: usize,
        join: Vec<String>,
        config: Config,
        founding: BootstrapMode,
    ) {
        let (place, stop) = (Rc::<RefCell<Weak<Node>>>::default(), Rc::<Notify>::default());
        (self.node, self.stop) = (place.clone(), stop.clone());
        let bus = SocketAddr::new(ip(at), self.bus_port);
        let (secret, newest) = (self.secret.clone(), self.newest);
        let args = StartArgs {
            secret,
            newest,
            bootstrap_mode: founding,
            ..start_args(bus, self.member, join, &config)
        };
        let process = Process { memory: memory::in_use, ..Process::default() };
        self.main =
            Some(world.start(self.id, move |env| run(env, args, config, process, place, stop, |_| ())));
    }
}

impl SimCluster {
    /// A bootstrapped, ready cluster of `nodes` voters with default settings.
    pub fn new(seed: u64, nodes: usize) -> Self {
        Self::with(seed, nodes, Settings::default())
    }

    /// A bootstrapped, ready cluster of `nodes` voters.
    ///
    /// # Panics
    /// If it is not ready within 30 simulated seconds.
    pub fn with(seed: u64, nodes: usize, settings: Settings) -> Self {
        let mut cluster = Self::down(seed, nodes, settings);
        let (founders, others): (Vec<_>, Vec<_>) = cluster.numbers().partition(|n| cluster.is_founder(*n));
        founders.iter().for_each(|n| cluster.start(*n));
        cluster.run_until(
            |c| founders.iter().all(|n| c.view(*n).is_some_and(|v| v.is_leader)),
            BOOTSTRAP_TIMEOUT,
        );
        others.into_iter().for_each(|n| cluster.start(n));
        if cluster.size().is_multiple_of(2) && cluster.settings.learners == 0 {
            // With an even number of nodes, the last one must be promoted explicitly (R19).
            cluster.run_until(
                |c| c.view(1).is_some_and(|v| v.voters.len() + 1 == nodes && !v.joint),
                BOOTSTRAP_TIMEOUT,
            );
            cluster.promote(nodes);
        }
        cluster.wait_until_all_vote(BOOTSTRAP_TIMEOUT);
        cluster.is_bootstrapped = true;
        cluster
    }

    /// Creates the machines with empty disks and starts no process. Node 1 bootstraps the cluster when it is
    /// [started](Self::start).
    pub fn down(seed: u64, nodes: usize, settings: Settings) -> Self {
        memory::begin(settings.memory);
        let mut world = World::new(seed, settings.world.clone());
        let newest = settings.newest.unwrap_or(level::NEWEST);
        let member = |n: usize| Some(1 + (n - 1).checked_rem(settings.region_size).unwrap_or(n - 1) as u64);
        let machines: Vec<_> = (1..=nodes)
            .map(|n| Machine { newest, member: member(n), ..Machine::new(&mut world, n) })
            .collect();
        let clients = world.add_client("clients");
        let (digests, leaders, of_shards, violations) = Default::default();
        Self {
            world,
            settings,
            machines,
            clone_machine: None,
            clients,
            digests,
            leaders,
            shard_checkers: of_shards,
            violations,
            next_check: Duration::ZERO,
            next_content_check: Duration::ZERO,
            is_bootstrapped: false,
        }
    }

    /// Promotes the only learner to a voter.
    fn promote(&mut self, n: usize) {
        let learner = |v: RaftView| v.members.keys().copied().find(|id| !v.voters.contains(id));
        let id = self.view(1).and_then(learner).unwrap_or(n as u64).to_string();
        let end = self.now() + BOOTSTRAP_TIMEOUT;
        let mut last_reply = None;
        while last_reply.as_ref().is_none_or(|reply: &Value| reply.as_error().is_some()) {
            assert!(self.now() < end, "node {n} cannot be promoted: {last_reply:?}{}", self.describe());
            self.run_for(10 * STEP);
            let mut client = self.connect(1);
            last_reply = self
                .call(&mut client, &[b"QUORATE", b"NODE", b"PROMOTE", id.as_bytes()], BOOTSTRAP_TIMEOUT)
                .ok();
        }
    }

    /// Runs until every node sees all voters and a leader.
    ///
    /// # Panics
    /// If that takes longer than `max`, or a node exits by itself.
    pub fn wait_until_all_vote(&mut self, max: Duration) {
        let nodes = self.voters();
        let votes = |v: RaftView| v.voters.len() == nodes && !v.joint && v.leader.is_some();
        let all_vote = self.run_until(|c| c.numbers().all(|n| c.view(n).is_some_and(votes)), max);
        let exits: Vec<_> = self.numbers().filter_map(|n| Some((n, self.exit(n)?))).collect();
        let seed = self.world.seed();
        assert!(
            all_vote,
            "no cluster within {max:?} in the world of seed {seed:#x}: {exits:?}{}",
            self.describe()
        );
    }

    /// The underlying world: time, network and disks.
    pub fn world(&mut self) -> &mut World {
        &mut self.world
    }

    /// The numbers of all nodes.
    pub fn numbers(&self) -> impl Iterator<Item = usize> + use<> {
        1..=self.machines.len()
    }

    /// The numbers of the nodes that serve clients (all but the witnesses).
    pub fn data_nodes(&self) -> impl Iterator<Item = usize> + use<> {
        1..=self.machines.len() - self.settings.witnesses
    }

    /// The number of nodes in each cluster.
    fn size(&self) -> usize {
        if self.settings.region_size == 0 { self.machines.len() } else { self.settings.region_size }
    }

    /// The cluster of a node, from 0. There are several only with [`Settings::region_size`].
    pub fn cluster_of(&self, n: usize) -> usize {
        (n - 1) / self.size()
    }

    fn is_founder(&self, n: usize) -> bool {
        (n - 1).is_multiple_of(self.size())
    }

    /// Maps an index or a term of a node's cluster into a range of its own.
    fn in_cluster(&self, n: usize, number: u64) -> u64 {
        number + ((self.cluster_of(n) as u64) << 56)
    }

    fn is_witness(&self, n: usize) -> bool {
        n + self.settings.witnesses > self.machines.len()
    }

    /// The machine of a node, for [`World`], its network and its disks.
    pub fn machine(&self, n: usize) -> NodeId {
        self.machines[n - 1].id
    }

    /// The simulated time since the world was created.
    pub fn now(&self) -> Duration {
        self.world.now()
    }

    /// Starts a node that is down, with its usual command line.
    pub fn start(&mut self, n: usize) {
        self.start_with(n, &[]);
    }

    /// Like `start`, with additional `(name, value)` parameters for this node only.
    pub fn start_with(&mut self, n: usize, own: &[(&str, &str)]) {
        let join = if self.is_founder(n) && !self.is_bootstrapped { Vec::new() } else { self.others(n) };
        let config = self.config_of(n, own);
        self.machines[n - 1].start(&mut self.world, n, join, config);
    }

    /// Starts a proxy on its own machine. Returns the number that clients pass to [`connect`](Self::connect).
    pub fn start_proxy(&mut self) -> usize {
        const N: usize = 100;
        let machine = self.world.add_node(&format!("n{N}"), ip(N));
        self.world.start(machine, async |env: Env| {
            let listener = env.net.listen(SocketAddr::new(ip(N), PORT)).await.expect("the port is free");
            let options = quorate_proxy::Options {
                requires_certificates: false,
                cluster: vec![format!("n1:{PORT}")],
                dial: Box::new(move |addr| {
                    let net = env.net.clone();
                    Box::pin(async move { net.connect(&addr).await })
                }),
                login: Vec::new(),
                balance: quorate_proxy::Balance::RoundRobin,
                zone: String::new(),
                lag_max: Duration::from_secs(1),
                clients_max: 100,
                memory: env.memory,
            };
            quorate_proxy::Proxy::start(options).serve(listener).await
        });
        N
    }

    /// Starts a second cluster of one node, at `n200:6379`. Returns its machine.
    pub fn start_arbiter(&mut self) -> NodeId {
        let id = Machine::new(&mut self.world, ARBITER).id;
        self.restart_arbiter(id);
        id
    }

    /// Starts the arbiter on its machine, after killing the process that runs there.
    pub fn restart_arbiter(&mut self, id: NodeId) {
        self.world.crash(id);
        let config = Config::default();
        config.set_at_start("protected-mode", "no").expect("the parameter exists");
        config.set_at_start("segment-size", "1mb").expect("the parameter exists");
        Machine::with_id(id, ARBITER).start(&mut self.world, ARBITER, Vec::new(), config);
    }

    fn others(&self, n: usize) -> Vec<String> {
        let bus = |other: usize| format!("{}:{}", ip(other), self.machines[other - 1].bus_port);
        self.numbers()
            .filter(|other| *other != n && self.cluster_of(*other) == self.cluster_of(n))
            .map(bus)
            .collect()
    }

    /// Raises a node's bus port by `by` from its next start on. Nodes that start later get the new address.
    pub fn move_bus(&mut self, n: usize, by: u16) {
        self.machines[n - 1].bus_port += by;
    }

    /// Restarts a node with an empty data directory, at the same address and without `--join`, as a service
    /// manager does when the disk is not mounted.
    pub fn start_empty(&mut self, n: usize) {
        self.crash(n);
        self.data_disk(n).clear(DATA_DIR).expect("no process uses the data directory");
        let config = self.config(&[]);
        self.machines[n - 1].start_as(&mut self.world, n, Vec::new(), config, BootstrapMode::Guarded);
    }

    /// Starts a clone of a node's data directory on a spare machine, possibly while the node runs: two
    /// processes with one identity (R5). There is one spare machine; an earlier clone is killed.
    pub fn start_clone(&mut self, n: usize) {
        let (join, config, at) = (self.others(n), self.config_of(n, &[]), self.machines.len() + 1);
        let (image, member) = (self.data_disk(n).image(DATA_DIR), self.machines[n - 1].member);
        self.crash_clone();
        let mut twin = self.clone_machine.take().unwrap_or_else(|| Machine::new(&mut self.world, at));
        twin.member = member;
        self.world.disk(twin.id).restore(DATA_DIR, &image).expect("no process uses the data directory");
        twin.start(&mut self.world, at, join, config);
        self.clone_machine = Some(twin);
    }

    /// Whether the process started by [`start_clone`](Self::start_clone) is still running.
    pub fn is_clone_running(&self) -> bool {
        self.clone_machine.as_ref().is_some_and(|twin| self.world.is_running(twin.id))
    }

    /// Kills the process started by [`start_clone`](Self::start_clone), if it is still running.
    pub fn crash_clone(&mut self) {
        if let Some(twin) = &mut self.clone_machine {
            twin.main = None;
            self.world.crash(twin.id);
        }
    }

    /// Kills the process (SIGKILL), if one is running.
    pub fn crash(&mut self, n: usize) {
        self.machines[n - 1].main = None;
        self.world.crash(self.machine(n));
    }

    /// Cuts the machine's power.
    pub fn power_loss(&mut self, n: usize) {
        self.machines[n - 1].main = None;
        self.world.power_loss(self.machine(n));
    }

    /// Kills the process and starts it again at once.
    pub fn restart(&mut self, n: usize) {
        self.crash(n);
        self.start(n);
    }

    /// Sets the highest cluster version that a node's binary supports, from its next start on.
    pub fn set_newest(&mut self, n: usize, level: u16) {
        self.machines[n - 1].newest = level;
    }

    /// The highest cluster version that a node's binary supports.
    pub fn newest(&self, n: usize) -> u16 {
        self.machines[n - 1].newest
    }

    /// The highest cluster version that any running node has applied.
    pub fn level(&self) -> u16 {
        let levels =
            self.numbers().filter_map(|n| self.with_node(n, |node| node.replica().consensus().level()));
        levels.max().unwrap_or(level::OLDEST)
    }

    /// Sets or removes a node's cluster secret, from its next start on.
    ///
    /// # Panics
    /// If the secret is invalid.
    pub fn set_secret(&mut self, n: usize, secret: Option<&[u8]>) {
        self.machines[n - 1].secret = secret.map(|bytes| Secret::parse(bytes).expect("a secret"));
    }

    /// The node's member id. It equals the machine's number until the node
    /// [rejoins](Self::rejoin_as_new_member), and is `None` until the rejoining node is assigned one.
    pub fn member_id(&self, n: usize) -> Option<u64> {
        self.machines[n - 1].member
    }

    /// Rejoins a removed node as an operator would: kills it, empties its data directory and starts it with
    /// `--join`.
    pub fn rejoin_as_new_member(&mut self, n: usize) {
        self.crash(n);
        self.data_disk(n).clear(DATA_DIR).expect("no process uses the data directory");
        self.machines[n - 1].member = None;
        self.start(n);
    }

    fn data_disk(&self, n: usize) -> crate::DiskFaults {
        self.world.disk(self.machine(n))
    }

    /// Sends SIGTERM: the node transfers leadership if it can, and exits.
    pub fn stop(&mut self, n: usize) {
        self.machines[n - 1].stop.notify_one();
    }

    /// Whether a process runs on the machine of this node.
    pub fn is_running(&self, n: usize) -> bool {
        self.world.is_running(self.machine(n))
    }

    /// The result of a process that exited by itself. Returned only once.
    pub fn exit(&self, n: usize) -> Option<io::Result<()>> {
        self.machines[n - 1].main.as_ref()?.take()
    }

    /// Starts connecting to a node.
    pub fn connect(&mut self, n: usize) -> SimClient {
        let addr = format!("n{n}:{PORT}");
        SimClient::new(self.world.connect(self.clients, &addr).expect("the machine has a name"))
    }

    /// Sends a command and runs the cluster until the reply arrives. Fails if the connection closes, or with
    /// `TimedOut`.
    pub fn call(&mut self, client: &mut SimClient, args: &[&[u8]], max: Duration) -> io::Result<Value> {
        client.send(args);
        let end = self.now() + max;
        loop {
            if let Some(reply) = client.reply() {
                return Ok(reply);
            }
            if let Some(ended) = client.ended() {
                return Err(ended
                    .as_ref()
                    .err()
                    .map_or(io::ErrorKind::UnexpectedEof, io::Error::kind)
                    .into());
            }
            if self.now() >= end {
                return Err(timed_out("a reply", max));
            }
            self.run_for(STEP);
        }
    }

    /// Runs the cluster for `duration`.
    pub fn run_for(&mut self, duration: Duration) {
        self.run_until(|_| false, duration);
    }

    /// Runs until `condition` is true, for at most `max`, and returns whether it is. The condition is polled
    /// every millisecond.
    pub fn run_until(&mut self, mut condition: impl FnMut(&Self) -> bool, max: Duration) -> bool {
        let end = self.now() + max;
        loop {
            if condition(self) {
                return true;
            }
            let left = end.saturating_sub(self.now());
            if left.is_zero() {
                return false;
            }
            self.world.run_for(left.min(STEP));
            if self.now() >= self.next_check {
                self.next_check = self.now() + CHECK_INTERVAL;
                self.check_invariants();
            }
        }
    }

    /// A node's view of the Raft state. `None` while the node is not serving.
    pub fn view(&self, n: usize) -> Option<RaftView> {
        self.with_node(n, |node| node.cluster().view())
    }

    /// The view and applied index of each of a node's shards. Empty while the node is not serving.
    pub fn shards(&self, n: usize) -> Vec<(RaftView, u64)> {
        let look = |replica: &Replica| (replica.consensus().view(), replica.with_keyspace(|k| k.index()));
        self.with_node(n, |node| node.replicas().iter().map(look).collect()).unwrap_or_default()
    }

    /// Whether a node is serving but does not host the shard's data.
    pub fn is_non_hosting(&self, n: usize, shard: usize) -> bool {
        self.with_node(n, |node| node.replicas().get(shard).is_some_and(Replica::is_non_hosting))
            == Some(true)
    }

    /// How many voters each shard should have.
    pub fn voters(&self) -> usize {
        self.size() - self.settings.learners
    }

    /// The number of slots still to migrate: the highest count that any node reports.
    pub fn slots_to_move(&self) -> usize {
        self.numbers().filter_map(|n| self.with_node(n, Node::slots_to_move)).max().unwrap_or(0)
    }

    /// Describes each cross-shard transaction that still holds locks or whose commit record is still kept.
    pub fn unfinished_transactions(&self) -> Vec<(TxnId, String)> {
        let left = |replica: &Replica| {
            replica.with_keyspace(|k| {
                let held = k
                    .stale_locks(u64::MAX)
                    .into_iter()
                    .map(|(tid, home)| (tid, format!("locked for coordinator shard {home}")));
                held.chain(
                    k.unresolved_commits()
                        .iter()
                        .map(|(tid, others)| (*tid, format!("waits for {others:?}"))),
                )
                .collect()
            })
        };
        let mut lines = Vec::new();
        for n in self.numbers() {
            let of_shards: Vec<Vec<(TxnId, String)>> =
                self.with_node(n, |node| node.replicas().iter().map(left).collect()).unwrap_or_default();
            for (shard, left) in of_shards.iter().enumerate() {
                lines.extend(
                    left.iter().map(|(tid, line)| (*tid, format!("node {n}, shard {shard}: {line}"))),
                );
            }
        }
        lines
    }

    /// The longest time for which a shard still reserves released keys for a command that found them locked
    /// (R33).
    pub fn reserved_for(&self) -> Duration {
        let kept = |replica: &Replica| replica.with_keyspace(|k| k.reserved_ms());
        let each =
            self.numbers().filter_map(|n| self.with_node(n, |node| node.replicas().iter().map(kept).max()));
        Duration::from_millis(each.flatten().max().unwrap_or(0))
    }

    /// Whether a node is serving and trusts its log. False for a recovering voter, whose log may lack
    /// acknowledged entries (R6, R8).
    pub fn trusts_its_log(&self, n: usize) -> bool {
        self.with_node(n, |node| node.cluster().groups().iter().all(|shard| shard.trusts_its_log()))
            .unwrap_or(false)
    }

    /// The reason a node gives for not being ready for clients; `None` if it is ready.
    pub fn not_ready(&self, n: usize) -> Option<String> {
        let reason = self.with_node(n, |node| node.cluster().not_ready());
        reason.unwrap_or_else(|| Some("the node is not serving".to_owned()))
    }

    /// The state of a node's failure detector. `None` while the node is not serving.
    pub fn liveness(&self, n: usize) -> Option<Liveness> {
        self.with_node(n, |node| node.cluster().liveness())
    }

    /// A node's counters. `None` while the node is not serving.
    pub fn stats(&self, n: usize) -> Option<Stats> {
        self.with_node(n, |node| node.replica().stats())
    }

    /// The running node that considers itself leader in the highest term, if any.
    pub fn leader(&self) -> Option<usize> {
        let leading =
            self.numbers().filter_map(|n| self.view(n).filter(|v| v.is_leader).map(|v| (v.term, n)));
        leading.max().map(|(_, n)| n)
    }

    /// The number, applied index and digest of each serving node.
    pub fn digests(&self) -> Vec<(usize, u64, u64)> {
        let digest = |n| {
            let digest = |node: &Node| node.replica().with_keyspace(|k| (k.index(), k.digest()));
            self.with_node(n, digest).map(|(index, digest)| (n, index, digest))
        };
        self.numbers().filter_map(digest).collect()
    }

    /// Runs until all data nodes are serving and have the same index and digest in every shard, for at most
    /// `max`. Returns whether they do.
    pub fn wait_until_equal_digests(&mut self, max: Duration) -> bool {
        let of = |replica: &Replica| replica.with_keyspace(|k| (k.index(), k.digest()));
        self.run_until(
            |c| {
                let all = |node: &Node| node.replicas().iter().map(of).collect::<Vec<_>>();
                let digests: Vec<_> = c.data_nodes().map(|n| c.with_node(n, all)).collect();
                digests[0].is_some() && digests.iter().all(|d| *d == digests[0])
            },
            max,
        )
    }

    /// Forgets the digests after `index`. Under `everysec` those entries may be lost with the machines that
    /// had them, and replaced.
    pub fn forget_entries_after(&mut self, index: u64) {
        self.digests.forget_after(index);
    }

    /// Like `forget_entries_after`, with one index per shard.
    pub fn forget_entries_after_all(&mut self, kept: &[u64]) {
        let digests =
            self.shard_checkers.iter_mut().map(|(shard, (digests, _))| (shard.number() as usize, digests));
        for (shard, digests) in std::iter::once((0, &mut self.digests)).chain(digests) {
            digests.forget_after(kept.get(shard).copied().unwrap_or(0));
        }
    }

    /// Describes each node in one line, for failure messages.
    pub fn describe(&self) -> String {
        let mut text = String::new();
        for n in self.numbers() {
            let state = match (self.is_running(n), self.view(n)) {
                (false, _) => "down".to_owned(),
                (true, None) => "starting".to_owned(),
                (true, Some(v)) => {
                    let role = if v.is_leader { "leader" } else { "follower" };
                    let digest = self.digests().into_iter().find(|d| d.0 == n).map_or((0, 0), |d| (d.1, d.2));
                    format!(
                        "{role} term {} leader {:?} last {} committed {} applied {} digest {:016x} voters \
                         {:?}",
                        v.term, v.leader, v.last, v.committed, digest.0, digest.1, v.voters
                    )
                }
            };
            text += &format!("\n  node {n}: {state}");
            for (shard, (v, applied)) in self.shards(n).iter().enumerate().skip(1) {
                let non_hosting = if self.is_non_hosting(n, shard) { ", non-hosting" } else { "" };
                text += &format!(
                    "\n    shard {shard}: leader {:?} applied {applied} voters {:?}{non_hosting}",
                    v.leader, v.voters
                );
            }
        }
        text
    }

    fn with_node<T>(&self, n: usize, look: impl FnOnce(&Node) -> T) -> Option<T> {
        let machine = &self.machines[n - 1];
        // The memory of a dead process can outlive it.
        let node = machine.node.borrow().upgrade().filter(|_| self.world.is_running(machine.id))?;
        Some(self.world.within(machine.id, move || look(&node)))
    }

    /// Checks the invariants that must be true at all times.
    pub fn check_invariants(&mut self) {
        if self.now() >= self.next_content_check {
            self.check_contents();
        }
        if self.settings.memory.is_some() {
            for n in self.numbers() {
                let bytes = self.with_node(n, |node| node.uncounted_memory());
                memory::note_uncounted(self.machine(n), bytes.unwrap_or(0));
            }
        }
        for n in self.data_nodes() {
            let look = |node: &Node| node.replica().with_keyspace(|k| (place_in_log(k), k.digest()));
            let Some((index, digest)) = self.with_node(n, look) else { continue };
            let verdict = self.digests.observe(n, self.in_cluster(n, index), digest);
            self.report(Promise::EqualDigests, verdict);
        }
        self.check_shards();
        for n in self.numbers() {
            let time_ms = self.with_node(n, |node| node.replica().with_keyspace(|k| k.time_ms()));
            self.report(Promise::RightTime, self.clocks(n).check_log_time(n, time_ms.unwrap_or(0)));
        }
        for n in self.numbers() {
            let id = self.with_node(n, |node| node.replica().consensus().identity().node_id());
            self.machines[n - 1].member = id.or(self.machines[n - 1].member);
            let Some(view) = self.view(n).filter(|v| v.is_leader) else { continue };
            let verdict = self.leaders.observe(n, self.in_cluster(n, view.term));
            self.report(Promise::OneLeader, verdict);
        }
    }

    /// Checks digests and leaders of the shards after shard 0.
    fn check_shards(&mut self) {
        for n in self.numbers() {
            let look = |node: &Node| {
                let look = |replica: &Replica| {
                    let view = replica.consensus().view();
                    let leads = view.is_leader.then_some(view.term);
                    replica.with_keyspace(|k| (k.index(), (!k.is_metadata_only()).then(|| k.digest()), leads))
                };
                let with_id = |replica: &Replica| (replica.consensus().shard(), look(replica));
                node.replicas().iter().skip(1).map(with_id).collect::<Vec<_>>()
            };
            let seen = self.with_node(n, look).unwrap_or_default();
            for (shard, (index, digest, leads)) in seen {
                let (digests, leaders) = self.shard_checkers.entry(shard).or_default();
                let of_shard = |why| format!("shard {shard}: {why}");
                let verdict =
                    digest.map_or(Ok(()), |digest| digests.observe(n, index, digest).map_err(of_shard));
                let one = leads.map_or(Ok(()), |term| leaders.observe(n, term)).map_err(of_shard);
                self.report(Promise::EqualDigests, verdict);
                self.report(Promise::OneLeader, one);
            }
        }
    }

    /// The clocks of a node's cluster.
    fn clocks(&self, n: usize) -> Clocks {
        let machines = &self.machines[self.cluster_of(n) * self.size()..][..self.size()];
        Clocks::new(machines.iter().map(|machine| self.world.clocks(machine.id).wall_ms))
    }

    /// Checks that the leader's time is correct. Call it after all nodes have been up for a while.
    pub fn check_leader_time(&mut self) {
        let Some(leader) = self.leader() else { return };
        let now_ms = self.with_node(leader, |node| node.replica().consensus().clock().now_ms());
        self.report(Promise::RightTime, self.clocks(leader).check_leader_time(leader, now_ms.unwrap_or(0)));
    }

    /// The results of a node's own comparisons of contents since it started.
    pub fn comparisons(&self, n: usize) -> quorate_replica::Comparisons {
        self.with_node(n, |node| node.replica().consensus().identity().integrity().comparisons())
            .unwrap_or_default()
    }

    /// Checks that nodes at the same applied index have the same contents.
    pub fn check_contents(&mut self) {
        self.next_content_check = self.now() + CONTENT_CHECK_INTERVAL;
        let mut at = BTreeMap::new();
        for n in self.data_nodes() {
            let foreign = self.with_node(n, |node| {
                node.replicas().iter().try_for_each(|shard| shard.with_keyspace(has_own_keys))
            });
            self.report(Promise::NoLostAck, foreign.unwrap_or(Ok(())));
            if let Some(shard) = self.comparisons(n).diverged.first() {
                self.report(
                    Promise::EqualDigests,
                    Err(format!("node {n} reports that shard {shard} has diverged")),
                );
            }
            let look = |replica: &Replica| replica.with_keyspace(|k| (place_in_log(k), k.content_digest()));
            let seen = self.with_node(n, |node| node.replicas().iter().map(look).collect::<Vec<_>>());
            for (shard, (index, digest)) in seen.into_iter().flatten().enumerate() {
                if self.is_non_hosting(n, shard) {
                    continue;
                }
                let (other, expected) = *at.entry((shard, self.in_cluster(n, index))).or_insert((n, digest));
                let differ = || {
                    format!(
                        "nodes {other} and {n} differ in their contents at index {index} of shard {shard}"
                    )
                };
                self.report(Promise::EqualDigests, if digest == expected { Ok(()) } else { Err(differ()) });
            }
        }
    }

    /// The violations found so far, at most one per guarantee.
    pub fn violations(&self) -> &[Violation] {
        &self.violations
    }

    fn report(&mut self, promise: Promise, verdict: Result<(), String>) {
        let Err(what) = verdict else { return };
        let (seed, now) = (self.world.seed(), self.now());
        let what = format!("{what} at {now:?} in the world of seed {seed:#x}{}", self.describe());
        let violation = Violation { promise, what };
        assert!(self.settings.collect_violations, "{violation}");
        if self.violations.iter().all(|v| v.promise != promise) {
            self.violations.push(violation);
        }
    }

    fn config_of(&self, n: usize, own: &[(&str, &str)]) -> Config {
        let zone = self.settings.zones.iter().cycle().nth(n - 1).map(|zone| ("zone", *zone));
        // The nodes of other active-active regions have higher numbers.
        let is_reader = n <= self.size() && n + self.settings.readers > self.size();
        let role =
            self.is_witness(n).then_some(("role", "witness")).or(is_reader.then_some(("role", "reader")));
        let region =
            self.settings.has_standby.then_some(("region", if n > self.voters() { "west" } else { "east" }));
        let name = format!("r{}", self.cluster_of(n));
        let region = region.or((self.settings.region_size > 0).then_some(("region", &name)));
        self.config(&[own, zone.as_slice(), role.as_slice(), region.as_slice()].concat())
    }

    fn config(&self, own: &[(&str, &str)]) -> Config {
        let config = Config::default();
        let nodes = self.voters().to_string();
        let always = [
            ("protected-mode", "no"),
            ("replication-factor", &*nodes),
            ("segment-size", "1mb"),
            // Tests stall nodes with DEBUG SLEEP.
            ("enable-debug-command", "yes"),
        ];
        let given = self.settings.config.iter().map(|(name, value)| (&**name, &**value));
        for (name, value) in always.into_iter().chain(given).chain(own.iter().copied()) {
            config.set_at_start(name, value).unwrap_or_else(|error| panic!("{name} = {value}: {error}"));
        }
        config.check().unwrap_or_else(|error| panic!("{error}"));
        config
    }
}

fn ip(n: usize) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, u8::try_from(n).expect("few nodes")).into()
}

pub(crate) fn start_args(
    bus: SocketAddr,
    member: Option<u64>,
    join: Vec<String>,
    config: &Config,
) -> StartArgs {
    StartArgs {
        data_dir: Path::new(DATA_DIR).to_path_buf(),
        bus,
        member: Member {
            zone: config.get("zone").unwrap_or_default(),
            role: match config.get("role").as_deref() {
                Some("witness") => Role::Witness,
                Some("reader") => Role::Reader,
                _ => Role::Data,
            },
            addr: format!("{}:{PORT}", bus.ip()),
            bus: bus.to_string(),
            region: config.region().to_string(),
            ..Member::default()
        },
        join,
        bootstrap_mode: BootstrapMode::Forced,
        moved: false,
        secret: None,
        node_id: member,
        timing: Timing::from(config),
        segment_bytes: config.segment_size(),
        newest: level::NEWEST,
        keep: quorate_cluster::Keep::default(),
        config: config.clone(),
    }
}

/// Runs a node as the server does, but on one thread.
pub(crate) async fn run(
    env: Env,
    args: StartArgs,
    config: Config,
    process: Process,
    place: Rc<RefCell<Weak<Node>>>,
    stop: Rc<Notify>,
    on_started: impl FnOnce(&Rc<Cluster>),
) -> io::Result<()> {
    let listen = SocketAddr::new(args.bus.ip(), PORT);
    let (cluster, feed) = quorate_cluster::start(env.clone(), args).await?;
    let cluster = Rc::new(cluster);
    on_started(&cluster);
    let executor = cores::executor(config.cores(), env.random.clone());
    let process = Process { io_threads: cores::io_threads(config.cores(), env.random.clone()), ..process };
    let serve_args = ServeArgs {
        env,
        cluster: Cluster::clone(&cluster),
        feed,
        executor,
        config,
        listen,
        process,
        on_ready: Box::new(move |node: &Rc<Node>| *place.borrow_mut() = Rc::downgrade(node)),
    };
    let result = serve(serve_args, Box::pin(stop.notified())).await;
    let consensus = cluster.consensus();
    let failure = consensus.failure().or_else(|| consensus.log().failed());
    consensus.stop().await;
    if let Some(why) = failure {
        return Err(io::Error::other(why));
    }
    let (tx, rx) = oneshot::channel();
    consensus.log().close_clean(Box::new(move |result| drop(tx.send(result))));
    rx.await
        .map_err(|_| io::Error::other("the disk was closed"))?
        .map_err(|e| io::Error::other(e.to_string()))?;
    result
}

/// The applied index. Timelines have different entries at the same index, so each gets a range of its own.
fn place_in_log(keyspace: &Keyspace) -> u64 {
    keyspace.index() + keyspace.term() / FORK_TERMS * 1_000_000_000
}

/// Checks that a shard owns all its keys. Any other key is effectively lost, because no command is routed to
/// it.
fn has_own_keys(shard: &Keyspace) -> Result<(), String> {
    let mut verdict = Ok(());
    for db in 0..shard.databases() {
        shard.for_each_key(db, &mut |key| {
            if !shard.owns(key) {
                verdict = Err(format!(
                    "shard {} has key {}, which belongs to another shard",
                    shard.shard(),
                    key.escape_ascii()
                ));
            }
        });
    }
    verdict
}
