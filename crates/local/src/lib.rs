//! A cluster of real `quorate server` processes on one host. [`LocalCluster`] starts, monitors and stops them
//! for `quorate dev`, `quorate demo` and `quorate torture`.
//!
//! | module | contents |
//! |---|---|
//! | [`dev`] | `quorate dev`, a development cluster |
//! | [`demo`] | `quorate demo`, a failover demonstration |
//! | `cluster_file` | `cluster.json`, which describes the nodes to scripts |
//! | [`regions`], `active_regions` | a standby region, and active-active regions, on one host |
//! | [`proxy`] | a TCP proxy between the nodes, with latency and faults |
//! | [`interrupt`] | SIGINT and SIGTERM handling |
//! | [`parent`] | makes nodes exit with the process that started them |

#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "runs real processes, with real files, ports and time"
)]

mod active_regions;
pub(crate) mod cluster_file;
pub mod demo;
pub mod dev;
pub mod interrupt;
pub mod parent;
pub mod proxy;
pub mod regions;

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use quorate_bus::secret::Secret;
use quorate_client::Client;
use quorate_client::admin::{self, Member};
use quorate_env::real::{BOOT_ID_FILE, RealRandom};
use quorate_env::{Instant, wall_ms};
use rustix::process::{Pid, Signal, kill_process};

use cluster_file::{ClusterFile, NodeEntry};
use interrupt::{Interrupted, StopFlag};

/// The offsets of the client, bus and HTTP ports from the client port.
const PORT_OFFSETS: [u16; 3] = [0, 10_000, 3_000];
/// How long a node has to stop cleanly.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the processes are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout of a status query.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of log lines that are shown when a node fails.
const LOG_LINES_SHOWN: usize = 8;

/// The range that [`free_ports`] searches. It lies below the kernel's ephemeral ports.
const PORTS: std::ops::Range<u16> = 11_000..13_900;

/// Finds `count` consecutive free client ports whose bus and HTTP ports are also free. Returns the first.
pub fn free_ports(count: u16) -> anyhow::Result<u16> {
    let free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let all_free =
        |first: u16| (first..first + count).all(|port| PORT_OFFSETS.iter().all(|offset| free(port + offset)));
    // The start varies, so that concurrent runs rarely probe the same ports.
    let span = u64::from(PORTS.end - PORTS.start);
    let offset = u16::try_from((wall_ms() + u64::from(std::process::id()) * 97) % span)?;
    let rotated = (PORTS.start + offset..PORTS.end).chain(PORTS);
    rotated
        .step_by(count.into())
        .find(|first| all_free(*first))
        .context("cannot find free ports on this host")
}

/// The bus port of a node with this client port.
pub fn bus_port(port: u16) -> u16 {
    port + PORT_OFFSETS[1]
}

/// The layout of a local cluster.
#[derive(Debug, Clone, Default)]
pub struct ClusterSpec {
    /// The absolute path of the cluster's directory. It is created if missing.
    pub dir: PathBuf,
    /// The number of nodes.
    pub nodes: u16,
    /// The client port of the first node.
    pub port: u16,
    /// The parameters of every node, each `NAME=VALUE`.
    pub sets: Vec<String>,
    /// Set if a fault-injecting proxy sits between the nodes. Node i then announces this port + i - 1, so the
    /// others connect to the proxy at that port + 10000.
    pub announced: Option<u16>,
    /// Where each node runs. Empty if all run on 127.0.0.1.
    pub places: Vec<NodeHost>,
    /// Whether the caller has mounted a separate disk for each node. The data is on that disk, but the log
    /// file is not.
    pub own_disks: bool,
    /// Whether the second half of the nodes is a standby region. See [`regions`].
    pub has_regions: bool,
}

/// Where a node runs, such as in a network namespace.
#[derive(Debug, Clone)]
pub struct NodeHost {
    /// The node's IP address.
    pub host: String,
    /// A wrapper command that is put in front of the node's command line.
    pub wrapper: Vec<String>,
}

/// The node processes of a local cluster. Dropping it kills those that are still running.
#[derive(Debug)]
pub struct LocalCluster {
    /// The cluster secret that all nodes share.
    secret_file: PathBuf,
    nodes: Vec<LocalNode>,
    password: Option<String>,
}

/// A node of a [`LocalCluster`].
#[derive(Debug)]
pub struct LocalNode {
    /// The position of the node in the cluster, from 1. It never changes.
    pub id: u64,
    /// The node ID in the cluster. It equals `id` unless the node has rejoined as a new member.
    pub number: u64,
    /// The client address.
    pub addr: String,
    /// The address that other nodes connect to: `addr`, or the proxy in front of it.
    announced: String,
    pub(crate) http: String,
    /// The data directory.
    pub data_dir: PathBuf,
    log: PathBuf,
    /// The file with a simulated boot ID, which replaces the kernel's.
    boot_id: Option<PathBuf>,
    argv: Vec<String>,
    /// Whether the data directory already existed, in which case the node is already a member.
    has_data: bool,
    pid: u32,
    child: Option<Child>,
}

impl LocalCluster {
    /// Computes the addresses and command lines of the nodes, without starting them.
    pub fn new(plan: &ClusterSpec) -> anyhow::Result<Self> {
        let binary = std::env::current_exe().context("cannot find the path of this binary")?;
        let binary = binary.to_str().context("the path of this binary is not UTF-8")?.to_owned();
        let last_port = u32::from(plan.port) + u32::from(plan.nodes) - 1
            + u32::from(if plan.has_regions { regions::PROXY_OFFSET } else { PORT_OFFSETS[1] });
        ensure!(
            last_port <= u32::from(u16::MAX),
            "port {} is too high: the bus of the last node would need port {last_port}",
            plan.port
        );
        let nodes = (1..=plan.nodes).map(|id| LocalNode::new(plan, &binary, id)).collect::<Result<_, _>>()?;
        let password =
            plan.sets.iter().rev().find_map(|pair| pair.strip_prefix("requirepass=")).map(str::to_owned);
        Ok(Self { secret_file: secret_file(plan), nodes, password })
    }

    /// A single-node cluster on a data directory that `quorate restore` has created.
    pub fn from_data_dir(data_dir: &Path, port: u16) -> anyhow::Result<Self> {
        let dir = data_dir.parent().context("the data directory has no parent directory")?.to_owned();
        let plan = ClusterSpec { dir, nodes: 1, port, ..ClusterSpec::default() };
        let mut cluster = Self::new(&plan)?;
        let node = &mut cluster.nodes[0];
        let path = data_dir.to_str().context("the path of the data directory is not UTF-8")?;
        node.argv.truncate(2);
        node.argv.extend(["--listen", &node.addr, "--data-dir", path].map(str::to_owned));
        (node.data_dir, node.log, node.has_data) =
            (data_dir.to_owned(), data_dir.with_extension("log"), true);
        cluster.secret_file = Secret::path(data_dir);
        Ok(cluster)
    }

    /// The nodes, sorted by ID.
    pub fn nodes(&self) -> &[LocalNode] {
        &self.nodes
    }

    /// The contents of `cluster.json`.
    pub(crate) fn describe(&self) -> ClusterFile {
        ClusterFile { nodes: self.nodes.iter().map(LocalNode::entry).collect() }
    }

    /// Connects to a node.
    pub fn connect(&self, id: u64, limit: Duration) -> io::Result<Client> {
        Client::connect(&self.node(id).addr, self.password.as_deref(), limit)
    }

    /// Starts the nodes in the order of their IDs, and waits until each serves and has its role.
    ///
    /// Call it on a thread that lives as long as the process, because the nodes are killed when that thread
    /// exits.
    pub fn start(&mut self, limit: Duration, stop: &StopFlag) -> anyhow::Result<()> {
        let deadline = Instant::now() + limit;
        make_secret(&self.secret_file)
            .with_context(|| format!("the cluster secret in {}", self.secret_file.display()))?;
        for at in 0..self.nodes.len() {
            let node = &mut self.nodes[at];
            node.start()?;
            // New nodes join one at a time, so that the first ones become the voters. Existing members are
            // started together, because none serves until a majority is running.
            if !node.has_data {
                let id = node.id;
                self.wait(deadline, stop, |cluster| cluster.ping(id))?;
            }
        }
        self.wait(deadline, stop, Self::why_not_ready)
    }

    /// The members, as the first reachable node sees them.
    pub(crate) fn members(&self) -> anyhow::Result<Vec<Member>> {
        let mut problem = None;
        for node in self.nodes.iter().filter(|node| node.child.is_some()) {
            match self.members_of(node.id) {
                Ok(members) => return Ok(members),
                Err(error) => problem = Some(error),
            }
        }
        Err(problem.unwrap_or_else(|| anyhow::anyhow!("no node is running")))
    }

    /// Simulates a crash with SIGKILL, and waits until the process has exited.
    pub fn kill(&mut self, id: u64) -> anyhow::Result<()> {
        let node = self.node_mut(id);
        if let Some(mut child) = node.child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Sends a signal to a running node.
    pub fn signal(&self, id: u64, signal: Signal) -> anyhow::Result<()> {
        let child = self.node(id).child.as_ref().with_context(|| format!("node {id} is not running"))?;
        let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw).context("a process id")?;
        Ok(kill_process(pid, signal)?)
    }

    /// Whether a node has been started and has not been seen to exit.
    pub fn is_running(&self, id: u64) -> bool {
        self.node(id).child.is_some()
    }

    /// Starts a node again with the same command line. See [`Self::start`] for the calling thread.
    pub fn restart(&mut self, id: u64) -> anyhow::Result<()> {
        self.node_mut(id).start()
    }

    /// Prepares a stopped node that was removed from its cluster to rejoin as a new member. Deletes its data
    /// and gives it an unused node ID.
    pub fn reset_as_new_member(&mut self, id: u64) -> anyhow::Result<()> {
        let others: Vec<String> =
            self.nodes.iter().filter(|node| node.id != id).map(|node| node.announced.clone()).collect();
        let node = self.node_mut(id);
        fs::remove_dir_all(&node.data_dir).with_context(|| node.data_dir.display().to_string())?;
        node.number += NODE_ID_STEP;
        let at = node.argv.iter().position(|arg| arg == "--node-id").context("every node has --node-id")?;
        node.argv[at + 1] = node.number.to_string();
        if node.number == id + NODE_ID_STEP {
            node.argv.extend(others.into_iter().flat_map(|addr| ["--join".to_owned(), addr]));
        }
        Ok(())
    }

    /// The nodes that have exited since the last call, with their exit status.
    pub fn reap_exited(&mut self) -> Vec<(u64, ExitStatus)> {
        self.nodes.iter_mut().filter_map(|node| node.try_wait().map(|status| (node.id, status))).collect()
    }

    /// Waits until `problem` returns `None`. Fails if a node exits, a signal arrives or the deadline passes.
    pub(crate) fn wait(
        &mut self,
        deadline: Instant,
        stop: &StopFlag,
        problem: impl Fn(&Self) -> Option<String>,
    ) -> anyhow::Result<()> {
        loop {
            if let Some((id, status)) = self.reap_exited().first() {
                bail!("node {id} exited unexpectedly ({status}){}", self.node(*id).log_tail());
            }
            let Some(problem) = problem(self) else { return Ok(()) };
            ensure!(!stop.is_set(), Interrupted);
            ensure!(Instant::now() < deadline, "timed out waiting for the cluster: {problem}");
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Sends SIGTERM to all nodes, and SIGKILL to those that are still running after `STOP_TIMEOUT`. Returns
    /// the number that were killed.
    pub fn stop(&mut self) -> usize {
        let deadline = Instant::now() + STOP_TIMEOUT;
        for child in self.nodes.iter().filter_map(|node| node.child.as_ref()) {
            if let Some(pid) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) {
                // This fails if the process has exited, which the loop below detects.
                let _ = kill_process(pid, Signal::TERM);
            }
        }
        while Instant::now() < deadline {
            self.reap_exited();
            if self.nodes.iter().all(|node| node.child.is_none()) {
                return 0;
            }
            thread::sleep(POLL_INTERVAL);
        }
        let killed = self.nodes.iter().filter(|node| node.child.is_some()).count();
        self.kill_all();
        killed
    }

    fn kill_all(&mut self) {
        for mut child in self.nodes.iter_mut().filter_map(|node| node.child.take()) {
            // Both fail only if the process has exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn node(&self, id: u64) -> &LocalNode {
        self.nodes.iter().find(|node| node.id == id).expect("callers name nodes of this cluster")
    }

    fn node_mut(&mut self, id: u64) -> &mut LocalNode {
        self.nodes.iter_mut().find(|node| node.id == id).expect("callers name nodes of this cluster")
    }

    /// Checks that all ports that the nodes need are free.
    pub(crate) fn check_ports(&self) -> anyhow::Result<()> {
        for node in &self.nodes {
            let port = node.port();
            for port in PORT_OFFSETS.map(|offset| port + offset) {
                TcpListener::bind(("127.0.0.1", port)).map_err(|error| {
                    anyhow::anyhow!(
                        "port {port}, which node {} needs, is not free ({error}): is this cluster already \
                         running? If not, choose other ports with --port",
                        node.id
                    )
                })?;
            }
        }
        Ok(())
    }

    fn ping(&self, id: u64) -> Option<String> {
        let answer = self.connect(id, REPLY_TIMEOUT).and_then(|mut client| client.expect(&["PING"]));
        answer.err().map(|error| format!("node {id} is not serving yet: {error}"))
    }

    fn members_of(&self, id: u64) -> anyhow::Result<Vec<Member>> {
        admin::members(&mut self.connect(id, REPLY_TIMEOUT)?)
    }

    /// Why the cluster is not ready, or `None` once every node serves and knows all the others.
    fn why_not_ready(&self) -> Option<String> {
        self.nodes.iter().find_map(|node| {
            self.ping(node.id).or_else(|| match self.members_of(node.id) {
                Ok(members) => {
                    missing(&members, self.nodes.len()).map(|text| format!("node {} sees {text}", node.id))
                }
                Err(error) => Some(format!("node {}: {error}", node.id)),
            })
        })
    }
}

/// The path of the cluster secret. Nodes that are added by hand also use it.
fn secret_file(plan: &ClusterSpec) -> PathBuf {
    Secret::path(&plan.dir)
}

/// Generates the secret if it is missing. The file is written atomically, and is readable only by its owner.
fn make_secret(path: &Path) -> io::Result<()> {
    if path.exists() {
        return Ok(());
    }
    let dir = path.parent().expect("the file is in the cluster's directory");
    fs::create_dir_all(dir)?;
    let mut file = tempfile::NamedTempFile::with_prefix_in(".secret-", dir)?;
    file.write_all(&Secret::generate(&RealRandom).to_file())?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        self.kill_all();
    }
}

/// What a membership view still lacks for `wanted` nodes to have their roles, if anything.
fn missing(members: &[Member], wanted: usize) -> Option<String> {
    let leaders = members.iter().filter(|member| member.role == "leader").count();
    let voters = members.iter().filter(|member| member.is_voter()).count();
    if members.len() < wanted {
        Some(format!("{} of {wanted} members", members.len()))
    } else if leaders != 1 {
        Some("no leader".into())
    } else if members.iter().filter(|member| member.role != "standby").count() >= 3 && voters < 3 {
        Some(format!("{voters} of 3 voters"))
    } else {
        None
    }
}

impl LocalNode {
    fn new(plan: &ClusterSpec, binary: &str, id: u16) -> anyhow::Result<Self> {
        let place = |id: u16| plan.places.get(usize::from(id) - 1);
        let host = |id: u16| place(id).map_or("127.0.0.1", |place| &place.host);
        let addr = |port: u16| format!("{}:{port}", host(id));
        let port = plan.port + id - 1;
        let own = plan.dir.join(format!("node-{id}"));
        let (data_dir, boot_id) =
            if plan.own_disks { (data_dir(&own), Some(boot_id_file(&own))) } else { (own.clone(), None) };
        let dir = data_dir.to_str().context("the path of the cluster's directory is not UTF-8")?;
        let mut argv = place(id).map_or_else(Vec::new, |place| place.wrapper.clone());
        argv.extend(
            [binary, "server", "--listen", &addr(port), "--data-dir", dir, "--node-id"].map(str::to_owned),
        );
        argv.push(id.to_string());
        let secret = secret_file(plan);
        let secret = secret.to_str().context("the path of the cluster's directory is not UTF-8")?;
        argv.extend(["--cluster-secret-file", secret].map(str::to_owned));
        if id > 1 {
            let mut first = format!("{}:{}", host(1), plan.announced.unwrap_or(plan.port));
            if plan.has_regions {
                first += &format!("@{}", plan.port + regions::PROXY_OFFSET);
            }
            argv.extend(["--join".to_owned(), first]);
        } else {
            argv.push("--found".to_owned());
        }
        let announced = addr(plan.announced.unwrap_or(plan.port) + id - 1);
        if plan.announced.is_some() {
            let http = addr(port + PORT_OFFSETS[2]);
            argv.extend(["--announce".to_owned(), announced.clone(), "--http-listen".to_owned(), http]);
        }
        if plan.has_regions {
            let bus = format!("cluster-announce-bus-port={}", port + regions::PROXY_OFFSET);
            argv.extend(
                ["--region", regions::name_of(id.into(), plan.nodes.into()), "--set", &bus]
                    .map(str::to_owned),
            );
        }
        // The nodes share the CPUs of this host.
        argv.extend(["--set", "cores=1"].map(str::to_owned));
        for pair in &plan.sets {
            argv.extend(["--set".to_owned(), pair.clone()]);
        }
        let has_data = data_dir.exists();
        Ok(Self {
            id: id.into(),
            number: id.into(),
            addr: addr(port),
            announced,
            http: addr(port + PORT_OFFSETS[2]),
            data_dir,
            log: own.join("quorate.log"),
            boot_id,
            argv,
            has_data,
            pid: 0,
            child: None,
        })
    }

    /// The path of the log file.
    pub(crate) fn log_path(&self) -> PathBuf {
        self.log.clone()
    }

    /// The ID of the current process, or of the last one if none is running.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// The command line, for display.
    pub(crate) fn command_line(&self) -> String {
        self.argv.join(" ")
    }

    fn port(&self) -> u16 {
        self.addr
            .rsplit_once(':')
            .and_then(|(_, port)| port.parse().ok())
            .expect("the address was built from a port")
    }

    fn entry(&self) -> NodeEntry {
        NodeEntry {
            id: self.id,
            addr: self.addr.clone(),
            http: self.http.clone(),
            pid: self.pid,
            data_dir: self.data_dir.clone(),
            argv: self.argv.clone(),
        }
    }

    fn start(&mut self) -> anyhow::Result<()> {
        fs::create_dir_all(&self.data_dir)
            .with_context(|| format!("the directory {}", self.data_dir.display()))?;
        let log = self.open_log().with_context(|| format!("the log file {}", self.log_path().display()))?;
        let mut command = Command::new(&self.argv[0]);
        command.args(&self.argv[1..]).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // With its own process group the node does not get Ctrl-C from the terminal. The parent does, and
        // stops its nodes.
        command.process_group(0);
        command.envs(self.boot_id.as_ref().map(|path| (BOOT_ID_FILE, path)));
        parent::bind(&mut command);
        let child = command.spawn().with_context(|| format!("starting {}", self.argv[0]))?;
        self.pid = child.id();
        self.child = Some(child);
        Ok(())
    }

    fn open_log(&self) -> io::Result<File> {
        File::options().append(true).create(true).open(&self.log)
    }

    fn try_wait(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().ok().flatten()?;
        self.child = None;
        Some(status)
    }

    /// The last lines of the log, to append to an error.
    fn log_tail(&self) -> String {
        tail(&self.log_path())
            .map_or_else(String::new, |lines| format!("; the end of {}:\n{lines}", self.log_path().display()))
    }
}

fn tail(path: &Path) -> Option<String> {
    let text = String::from_utf8_lossy(&fs::read(path).ok()?).into_owned();
    let lines: Vec<&str> = text.lines().collect();
    Some(lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n"))
}

/// Added to the node ID each time a node rejoins as a new member, because IDs are never reused.
pub const NODE_ID_STEP: u64 = 100;

/// The data directory of a node that has its own disk. `node` is the node's directory.
pub fn data_dir(node: &Path) -> PathBuf {
    node.join(MOUNT).join(DATA)
}

/// The file from which a node with its own disk reads its simulated boot ID.
pub fn boot_id_file(node: &Path) -> PathBuf {
    node.join(BOOT_ID)
}

/// The mount point of a node's own disk, inside the node's directory.
pub const MOUNT: &str = "disk";

pub(crate) const BOOT_ID: &str = "boot-id";

/// The data directory on that disk.
pub(crate) const DATA: &str = "data";

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(nodes: u16, port: u16) -> ClusterSpec {
        ClusterSpec {
            dir: "/tmp/x".into(),
            nodes,
            port,
            sets: vec!["appendfsync=everysec".into()],
            ..ClusterSpec::default()
        }
    }

    fn members(roles: &[&str]) -> Vec<Member> {
        roles.iter().map(|role| Member { role: (*role).into(), ..Member::default() }).collect()
    }

    #[test]
    fn nodes_follow_the_plan() {
        let cluster = LocalCluster::new(&plan(3, 7001)).unwrap().describe();
        let second = &cluster.nodes[1];
        assert_eq!(
            (second.id, second.addr.as_str(), second.http.as_str()),
            (2, "127.0.0.1:7002", "127.0.0.1:10002")
        );
        assert_eq!(
            second.argv[1..].join(" "),
            "server --listen 127.0.0.1:7002 --data-dir /tmp/x/node-2 --node-id 2 --cluster-secret-file \
             /tmp/x/cluster-secret --join 127.0.0.1:7001 --set cores=1 --set appendfsync=everysec"
        );
        assert!(!cluster.nodes[0].argv.contains(&"--join".to_owned()), "the first node creates the cluster");
    }

    #[test]
    fn ports_must_fit() {
        assert!(LocalCluster::new(&plan(1, 55_535)).is_ok());
        assert!(LocalCluster::new(&plan(2, 55_535)).is_err());
    }

    #[test]
    fn a_cluster_is_ready_when_every_node_has_a_role() {
        assert_eq!(missing(&members(&["leader"]), 1), None);
        assert_eq!(missing(&members(&["leader", "learner"]), 2), None);
        assert_eq!(missing(&members(&["leader", "follower", "follower", "reader"]), 4), None);
        assert!(missing(&members(&["leader", "follower"]), 3).is_some());
        assert!(missing(&members(&["leader", "learner", "learner"]), 3).is_some());
        assert!(missing(&members(&["follower", "follower", "follower"]), 3).is_some());
    }
}
