//! Active-active regions on one host. Each is a cluster in a directory of its name. A proxy between them adds
//! the latency.
#![allow(clippy::disallowed_methods, reason = "a subcommand that uses real files and real time")]

use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, ensure};
use quorate_env::Instant;

use crate::interrupt::StopFlag;
use crate::proxy::{CallerId, Network, PortForward};
use crate::regions::{ACTIVE_NAMES, PROXY_OFFSET};
use crate::{ClusterSpec, LocalCluster, make_secret};

/// Exists once the group is formed. Later runs keep what the user has changed in it.
const FORMED: &str = "formed";

/// The number of regions that a directory has.
pub(crate) fn count_regions(dir: &Path) -> u16 {
    ACTIVE_NAMES
        .iter()
        .take_while(|name| dir.join(name).is_dir() && dir.join("region-secret").exists())
        .count() as u16
}

fn proxy_address(port: u16) -> String {
    format!("127.0.0.1:{}", port + PROXY_OFFSET)
}

/// The layouts of `count` regions, whose nodes have consecutive ports.
pub(crate) fn plans(
    dir: &Path,
    count: u16,
    nodes: u16,
    first_port: u16,
    sets: &[String],
) -> anyhow::Result<Vec<ClusterSpec>> {
    ensure!(
        first_port.checked_add(count * nodes + PROXY_OFFSET).is_some(),
        "port {first_port} is too high for the proxy between the regions"
    );
    let path = dir.join("region-secret");
    fs::create_dir_all(dir)
        .and_then(|()| make_secret(&path))
        .with_context(|| format!("the region secret in {}", path.display()))?;
    let secret = format!("region-secret={}", fs::read_to_string(&path)?.trim());
    let plan = |(number, name): (u16, &str)| {
        let (dir, port) = (dir.join(name), first_port + number * nodes);
        fs::create_dir_all(&dir)?;
        let addresses = Vec::from_iter((port..port + nodes).map(proxy_address)).join(" ");
        let own = [format!("region={name}"), format!("region-addresses={addresses}"), secret.clone()];
        Ok(ClusterSpec { dir, nodes, port, sets: [&own, sets].concat(), ..ClusterSpec::default() })
    };
    (0..count).zip(ACTIVE_NAMES).map(plan).collect()
}

/// Starts the proxy through which the regions reach each other.
pub(crate) fn start_network(plans: &[ClusterSpec], round_trip: Duration) -> anyhow::Result<Network> {
    let ports = (1..)
        .zip(plans)
        .flat_map(|(region, plan)| (plan.port..plan.port + plan.nodes).map(move |port| (region, port)));
    let forward = |(node, port)| PortForward {
        node,
        listen: proxy_address(port),
        upstream: format!("127.0.0.1:{port}"),
    };
    let (network, all) =
        (Network::start(ports.map(forward).collect(), CallerId::RegionName)?, 1..=plans.len() as u64);
    let links =
        all.clone().flat_map(|from| all.clone().filter(move |to| *to != from).map(move |to| (from, to)));
    network.set_latency(&Vec::from_iter(links), round_trip / 2);
    Ok(network)
}

/// Joins the regions, gives each a prefix, and shares all other keys.
pub(crate) fn form_group(
    clusters: &[LocalCluster],
    dir: &Path,
    limit: Duration,
    stop: &StopFlag,
) -> anyhow::Result<()> {
    if dir.join(FORMED).exists() {
        return Ok(());
    }
    let (names, deadline) = (&ACTIVE_NAMES[..clusters.len()], Instant::now() + limit);
    let order = |cluster: &LocalCluster, words: &[&str]| loop {
        let reply = cluster.connect(1, limit)?.call(&[&["QUORATE", "REGION"], words].concat())?;
        let Some(error) = reply.as_error() else { return anyhow::Ok(()) };
        let is_passing = ["TRYAGAIN", "LOADING", "CLUSTERDOWN"].iter().any(|code| error.starts_with(code));
        ensure!(
            is_passing && Instant::now() < deadline && !stop.is_set(),
            "QUORATE REGION {}: {error}",
            words.join(" ")
        );
        thread::sleep(Duration::from_millis(100));
    };
    clusters[1..].iter().try_for_each(|cluster| order(cluster, &["JOIN", &clusters[0].nodes()[0].addr]))?;
    names.iter().try_for_each(|name| order(&clusters[0], &["WRITERS", &format!("{name}:"), name]))?;
    order(&clusters[0], &[&["WRITERS", ""], names].concat())?;
    Ok(fs::write(dir.join(FORMED), "")?)
}

/// The table of nodes, and some commands to try.
pub(crate) fn table(clusters: &[LocalCluster]) -> String {
    let mut lines = vec![format!("\n  {:<7} {:<18} {:<18} {:<10} log", "region", "clients", "http", "pid")];
    for (cluster, name) in clusters.iter().zip(ACTIVE_NAMES) {
        lines.extend(cluster.nodes().iter().map(|node| {
            format!(
                "  {name:<7} {:<18} {:<18} {:<10} {}",
                node.addr,
                node.http,
                node.pid(),
                node.log_path().display()
            )
        }));
    }
    let [east, west] =
        [0, 1].map(|region| clusters[region].nodes()[0].addr.rsplit(':').next().unwrap_or_default());
    lines.push(format!(
        "\n\
         Every region accepts every command. Try:\n  redis-cli -p {east} INCR views\n  redis-cli -p {west} \
         INCR views\n  redis-cli -p {west} LOCK east:lock 5000\n  redis-cli -p {west} QUORATE REGION STATUS\n\
         Ctrl-C stops all nodes."
    ));
    lines.join("\n")
}
