//! `quorate dev`: a local development cluster in the foreground.
#![allow(clippy::disallowed_methods, reason = "a subcommand that uses real files and real time")]

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, ensure};
use clap::Args;
use quorate_env::Instant;

use crate::cluster_file::{self, ClusterFile};
use crate::interrupt::{StopFlag, stop_flag};
use crate::{ClusterSpec, LocalCluster, LocalNode, active_regions as active, regions};

const NODES: u16 = 3;
const PORT: u16 = 7001;
/// How long the cluster may take to come up.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the node processes are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The initial and the maximum backoff of `--restart`.
const RESTART_BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));

/// Runs the cluster until a signal stops it.
pub fn run(command: &Dev) -> anyhow::Result<ExitCode> {
    let stop = stop_flag()?;
    let dir = std::path::absolute(&command.data_dir)
        .with_context(|| format!("the directory {}", command.data_dir.display()))?;
    let is_active = command.active_active || active::count_regions(&dir) > 0;
    let plans = if is_active { active_plans(command, &dir)? } else { vec![plan(command, dir.clone())?] };
    let mut clusters = plans.iter().map(LocalCluster::new).collect::<Result<Vec<_>, _>>()?;
    // This comes before any change, because the same cluster may already be running.
    clusters.iter().try_for_each(LocalCluster::check_ports)?;
    let round_trip = Duration::from_millis(command.latency.unwrap_or(regions::ROUND_TRIP_MS));
    let _network = match is_active {
        true => Some(active::start_network(&plans, round_trip)?),
        false => plans[0].has_regions.then(|| regions::start_network(&plans[0], round_trip)).transpose()?,
    };
    let retire = || plans.iter().try_for_each(|plan| cluster_file::retire(&plan.dir));
    retire()?;
    print_line(&format!(
        "starting {} in {}",
        count(plans.iter().map(|plan| plan.nodes).sum()),
        dir.display()
    ))?;
    let started = clusters.iter_mut().try_for_each(|cluster| cluster.start(START_TIMEOUT, &stop));
    if let Err(error) = started.and_then(|()| {
        if is_active { active::form_group(&clusters, &dir, START_TIMEOUT, &stop) } else { Ok(()) }
    }) {
        clusters.iter_mut().for_each(|cluster| _ = cluster.stop());
        if stop.is_set() {
            return Ok(ExitCode::SUCCESS);
        }
        return Err(error);
    }
    plans
        .iter()
        .zip(&clusters)
        .try_for_each(|(plan, cluster)| cluster_file::write(&plan.dir, &cluster.describe()))?;
    print_line(&if is_active { active::table(&clusters) } else { table(&clusters[0]) })?;
    let watched = watch(&mut clusters, &plans, command.restart, &stop);
    print_line("stopping")?;
    retire()?;
    match clusters.iter_mut().map(LocalCluster::stop).sum::<usize>() {
        0 => print_line("all nodes have stopped; run the same command to restart the cluster with its data")?,
        killed => {
            print_line(&format!("{killed} did not stop in time and had to be killed (no data is lost)"))?
        }
    }
    watched.map(|()| ExitCode::SUCCESS)
}

fn parameters(command: &Dev) -> Vec<String> {
    command
        .shards
        .map(|shards| format!("shards={shards}"))
        .into_iter()
        .chain(command.set.iter().cloned())
        .collect()
}

/// The layouts of active-active regions, from the options or from the previous run.
fn active_plans(command: &Dev, dir: &Path) -> anyhow::Result<Vec<ClusterSpec>> {
    let (shown, existing) = (command.data_dir.display(), active::count_regions(dir));
    ensure!(
        cluster_file::read(dir)?.is_none(),
        "{shown} holds a cluster without active-active regions: use another --data-dir"
    );
    let count = command.regions.unwrap_or(existing.max(2));
    ensure!(count > 1, "--active-active needs at least two regions");
    ensure!(
        existing == 0 || existing == count,
        "{shown} holds another number of regions: omit --regions, or use another --data-dir"
    );
    let (nodes, port) = match cluster_file::read(&dir.join(regions::ACTIVE_NAMES[0]))? {
        Some(last) => {
            ensure!(
                command.nodes.is_none_or(|wanted| usize::from(wanted) == last.nodes.len()),
                "{shown} holds regions of another size: omit --nodes"
            );
            existing_layout(command, &last, 1)?
        }
        None => (command.nodes.unwrap_or(NODES), command.port.unwrap_or(PORT)),
    };
    active::plans(dir, count, nodes, port, &parameters(command))
}

/// Builds the cluster layout from the options, or from the previous run in the same directory.
fn plan(command: &Dev, dir: PathBuf) -> anyhow::Result<ClusterSpec> {
    ensure!(command.regions <= Some(2), "more than two regions need --active-active");
    fs::create_dir_all(&dir).with_context(|| format!("the directory {}", dir.display()))?;
    let last = cluster_file::read(&dir)?;
    let had_regions = last
        .as_ref()
        .map(|last| last.nodes.iter().any(|node| node.argv.iter().any(|word| word == "--region")));
    let has_regions = had_regions.unwrap_or(command.regions == Some(2));
    let regions = 1 + u16::from(has_regions);
    ensure!(
        command.regions.is_none_or(|wanted| wanted == regions),
        "{} holds a cluster with another number of regions: omit --regions, or use another --data-dir",
        command.data_dir.display()
    );
    ensure!(has_regions || command.latency.is_none(), "--latency needs --regions 2");
    let (nodes, port) = match &last {
        Some(last) => existing_layout(command, last, regions)?,
        None => (command.nodes.unwrap_or(NODES), command.port.unwrap_or(PORT)),
    };
    Ok(ClusterSpec {
        dir,
        nodes: nodes * regions,
        has_regions,
        port,
        sets: parameters(command),
        ..ClusterSpec::default()
    })
}

/// The nodes per region and the first port for restarting an existing cluster. Only a cluster without regions
/// may grow.
fn existing_layout(command: &Dev, last: &ClusterFile, regions: u16) -> anyhow::Result<(u16, u16)> {
    let nodes = u16::try_from(last.nodes.len())? / regions;
    let port = last
        .nodes
        .first()
        .and_then(|node| node.addr.rsplit_once(':')?.1.parse().ok())
        .context("cluster.json lists no nodes")?;
    let dir = command.data_dir.display();
    ensure!(
        command.port.is_none_or(|wanted| wanted == port),
        "{dir} holds a cluster on port {port}: omit --port, or use another --data-dir"
    );
    ensure!(
        command.nodes.is_none_or(|wanted| wanted == nodes || wanted > nodes && regions == 1),
        "{dir} holds a cluster of {}: omit --nodes, or use another --data-dir",
        count(nodes * regions)
    );
    Ok((command.nodes.unwrap_or(nodes), port))
}

/// Reports nodes that exit, and restarts them if `restart` is set, until a signal arrives.
fn watch(
    clusters: &mut [LocalCluster],
    plans: &[ClusterSpec],
    restart: bool,
    stop: &StopFlag,
) -> anyhow::Result<()> {
    let mut schedules = Vec::from_iter(plans.iter().map(|_| Restarts::default()));
    while !stop.is_set() {
        for ((cluster, plan), restarts) in clusters.iter_mut().zip(plans).zip(&mut schedules) {
            for (id, status) in cluster.reap_exited() {
                if stop.is_set() {
                    break;
                }
                let pause = restart.then(|| restarts.schedule(id));
                print_line(&exit_message(cluster, id, status, pause))?;
            }
            for id in restarts.due() {
                cluster.restart(id)?;
                cluster_file::write(&plan.dir, &cluster.describe())?;
                print_line(&format!("restarted node {id}"))?;
            }
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Schedules restarts, with exponential backoff for a node that keeps exiting.
#[derive(Default)]
struct Restarts {
    due: BTreeMap<u64, Instant>,
    /// The last delay of each node, and when it ended.
    last: BTreeMap<u64, (Duration, Instant)>,
}

impl Restarts {
    fn schedule(&mut self, id: u64) -> Duration {
        let (shortest, longest) = RESTART_BACKOFF;
        let pause = match self.last.get(&id) {
            Some((pause, end)) if end.elapsed() < longest => (*pause * 2).min(longest),
            _ => shortest,
        };
        let at = Instant::now() + pause;
        self.due.insert(id, at);
        self.last.insert(id, (pause, at));
        pause
    }

    fn due(&mut self) -> Vec<u64> {
        let now = Instant::now();
        let due = self.due.iter().filter(|(_, at)| **at <= now).map(|(id, _)| *id).collect();
        self.due.retain(|_, at| *at > now);
        due
    }
}

fn exit_message(cluster: &LocalCluster, id: u64, status: ExitStatus, pause: Option<Duration>) -> String {
    let Some(node) = cluster.nodes().iter().find(|node| node.id == id) else { return String::new() };
    let next = match pause {
        Some(pause) => format!("restarting it in {pause:?}"),
        None => format!("to restart it: {}", node.command_line()),
    };
    format!("node {id} exited ({status}); its log is {}; {next}", node.log_path().display())
}

/// The table of nodes, and some commands to try.
fn table(cluster: &LocalCluster) -> String {
    let members = cluster.members().unwrap_or_default();
    let role = |id| members.iter().find(|member| member.id == id).map_or("", |member| member.role.as_str());
    let mut lines =
        vec![format!("\n  {:<5} {:<18} {:<18} {:<10} {:<9} log", "node", "clients", "http", "pid", "role")];
    for node in cluster.nodes() {
        let log = node.log_path();
        let line = format!(
            "  {:<5} {:<18} {:<18} {:<10} {:<9} {}",
            node.id,
            node.addr,
            node.http,
            node.pid(),
            role(node.id),
            log.display()
        );
        lines.push(line);
    }
    let port = |node: &LocalNode| node.addr.rsplit(':').next().unwrap_or_default().to_owned();
    let (first, last) = (&cluster.nodes()[0], &cluster.nodes()[cluster.nodes().len() - 1]);
    lines.push(format!(
        "\n\
         Every node accepts every command. Try:\n  redis-cli -p {} SET greeting hello\n  redis-cli -p {} GET \
         greeting\n  quorate status --addr {}",
        port(first),
        port(last),
        first.addr
    ));
    if let Some(standby) = members.iter().find(|member| member.role == "standby") {
        lines.push(format!("  redis-cli -p {} QUORATE REGION SWITCH {}", port(first), standby.region));
    }
    if members.iter().filter(|member| member.is_voter()).count() >= 3 {
        lines.push(format!(
            "  kill -9 {}     # kill any one node: no acknowledged write is lost",
            first.pid()
        ));
    }
    lines.push("Ctrl-C stops all nodes.".into());
    lines.join("\n")
}

fn count(nodes: u16) -> String {
    match nodes {
        1 => "one node".into(),
        nodes => format!("{nodes} nodes"),
    }
}

fn print_line(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    writeln!(out, "{text}")?;
    out.flush()
}

pub(crate) const DEV_EXAMPLES: &str = "\
Examples:
  quorate dev
  quorate dev --nodes 5 --port 8001 --data-dir /tmp/five --restart
  quorate dev --regions 2 --latency 80
  quorate dev --active-active --regions 3 --nodes 1

Node i listens on PORT + i - 1 and logs to DIR/node-i/quorate.log. Once all nodes are ready, DIR/cluster.json lists their
addresses, process IDs and command lines. Running again with the same DIR restarts the cluster with its data.
Each active-active region has its own directory with these files, such as DIR/east.";

/// Run a local development cluster in the foreground.
#[derive(Debug, Args)]
#[command(after_help = DEV_EXAMPLES)]
pub struct Dev {
    /// Number of nodes in each region [default: 3, or that of the cluster in DIR]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=99))]
    pub nodes: Option<u16>,

    /// Client port of the first node [default: 7001, or that of the cluster in DIR]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,

    /// Directory for the data and logs of all nodes
    #[arg(long, value_name = "DIR", default_value = "quorate-dev")]
    pub(crate) data_dir: PathBuf,

    /// Restart a node when it exits
    #[arg(long)]
    pub restart: bool,

    /// Number of shards [default: 1, or that of the cluster in DIR]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=128))]
    pub shards: Option<u16>,

    /// Number of regions. With 2, the nodes of east are followed by those of west, its standby [default: 1,
    /// or that of the cluster in DIR]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=5))]
    pub regions: Option<u16>,

    /// Make each of two to five regions a cluster that accepts writes. All share their keys, except that east
    /// is the home of `east:*`, and so on
    #[arg(long)]
    pub active_active: bool,

    /// Round-trip time between the regions, in milliseconds [default: 100]
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(0..=500))]
    pub latency: Option<u64>,

    /// Set a parameter on every node; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    pub(crate) set: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_file::NodeEntry;

    fn command(nodes: Option<u16>, port: Option<u16>) -> super::Dev {
        super::Dev {
            nodes,
            port,
            data_dir: "d".into(),
            restart: false,
            shards: None,
            regions: None,
            active_active: false,
            latency: None,
            set: Vec::new(),
        }
    }

    fn last(nodes: u16) -> ClusterFile {
        let entry = |id: u16| NodeEntry {
            id: id.into(),
            addr: format!("127.0.0.1:{}", 8000 + id),
            http: String::new(),
            pid: 0,
            data_dir: "d".into(),
            argv: Vec::new(),
        };
        ClusterFile { nodes: (1..=nodes).map(entry).collect() }
    }

    #[test]
    fn the_same_cluster_comes_back() {
        assert_eq!(existing_layout(&command(None, None), &last(3), 1).unwrap(), (3, 8001));
        assert_eq!(existing_layout(&command(Some(5), Some(8001)), &last(3), 1).unwrap(), (5, 8001));
    }

    #[test]
    fn another_cluster_does_not_take_its_place() {
        assert!(
            existing_layout(&command(Some(2), None), &last(3), 1)
                .unwrap_err()
                .to_string()
                .contains("--nodes")
        );
        assert!(
            existing_layout(&command(None, Some(9001)), &last(3), 1)
                .unwrap_err()
                .to_string()
                .contains("--port")
        );
    }

    #[test]
    fn a_node_that_dies_at_once_is_started_more_and_more_slowly() {
        let mut restarts = Restarts::default();
        let pauses: Vec<u128> = (0..7).map(|_| restarts.schedule(1).as_millis()).collect();
        assert_eq!(pauses, [500, 1000, 2000, 4000, 8000, 10_000, 10_000]);
        assert_eq!(restarts.schedule(2).as_millis(), 500);
    }
}
