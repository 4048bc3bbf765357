//! Two regions on one host. The first half of the nodes is `east`, and the second half is `west`. A proxy
//! between the nodes adds the latency.

use std::fs;
use std::time::Duration;

use crate::proxy::{CallerId, Link, Network, PortForward};
use crate::{ClusterSpec, LocalCluster, bus_port};

/// The names of the regions.
pub const NAMES: [&str; 2] = ["east", "west"];
/// The names of active-active regions.
pub const ACTIVE_NAMES: [&str; 5] = ["east", "west", "north", "south", "centre"];
/// The default round-trip time between them, in milliseconds.
pub const ROUND_TRIP_MS: u64 = 100;
/// The offset of the proxy's port for a node from that node's client port.
pub const PROXY_OFFSET: u16 = 13_000;

/// The region of a node, in a cluster of `nodes`.
pub fn name_of(id: u64, nodes: u64) -> &'static str {
    NAMES[usize::from(id > nodes / 2)]
}

/// The links between the regions, in both directions.
pub fn links(nodes: u64) -> Vec<Link> {
    let all = (1..=nodes).flat_map(|from| (1..=nodes).map(move |to| (from, to)));
    all.filter(|(from, to)| name_of(*from, nodes) != name_of(*to, nodes)).collect()
}

/// Starts the proxy that the nodes of a plan with regions need.
pub fn start_network(plan: &ClusterSpec, round_trip: Duration) -> anyhow::Result<Network> {
    let port_forward = |n: u16| PortForward {
        node: (n + 1).into(),
        listen: format!("127.0.0.1:{}", plan.port + n + PROXY_OFFSET),
        upstream: format!("127.0.0.1:{}", bus_port(plan.port + n)),
    };
    let network = Network::start((0..plan.nodes).map(port_forward).collect(), CallerId::Handshake)?;
    network.set_latency(&links(plan.nodes.into()), round_trip / 2);
    Ok(network)
}

impl LocalCluster {
    /// The IDs of the nodes of a region.
    pub fn nodes_in(&self, region: &str) -> Vec<u64> {
        let nodes = self.nodes.len() as u64;
        (1..=nodes).filter(|id| name_of(*id, nodes) == region).collect()
    }

    /// The contents of all files with writes that a takeover has lost.
    pub fn lost_write_files(&self) -> Vec<Vec<u8>> {
        let entries =
            self.nodes.iter().filter_map(|node| fs::read_dir(&node.data_dir).ok()).flatten().flatten();
        let files =
            entries.filter(|entry| entry.path().extension().is_some_and(|extension| extension == "resp"));
        files.filter_map(|entry| fs::read(entry.path()).ok()).collect()
    }
}
