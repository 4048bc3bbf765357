//! `/metrics` of a proxy.

use std::fmt;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use quorate_proxy::{Clients, NodeHealth};

/// The metrics of a proxy at one scrape.
#[derive(Debug, Default)]
pub struct ProxyMetrics {
    /// Whether a node is ready and the proxy is not stopping.
    pub is_ready: bool,
    /// The time since the process started.
    pub uptime: Duration,
    /// The counts of client connections.
    pub clients: Clients,
    /// The bytes of commands and replies that are queued in the proxy, and their limit.
    pub queue_bytes: (usize, usize),
    /// When the proxy's certificate expires, in Unix seconds.
    pub certificate_ends: Option<i64>,
    /// The nodes as the proxy sees them.
    pub nodes: Vec<NodeHealth>,
}

impl ProxyMetrics {
    /// Renders the metrics in the OpenMetrics text format.
    pub fn render(self) -> String {
        let (mut registry, mut out) = (Registry::with_prefix("quorate_proxy"), String::new());
        registry.register_collector(Box::new(self));
        // Writing to a String cannot fail.
        let _ = text::encode(&mut out, &registry);
        out
    }
}

impl Collector for ProxyMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Clients { connected, most, accepted, rejected } = self.clients;
        let ends = self.certificate_ends.map_or(f64::NAN, |ends| ends as f64);
        for (name, help, value) in [
            ("ready", "1 if a node is ready and the proxy is not stopping", f64::from(self.is_ready)),
            ("uptime_seconds", "Time since the process started", self.uptime.as_secs_f64()),
            ("connected_clients", "Number of client connections", connected as f64),
            ("max_clients", "Maximum number of client connections", most as f64),
            (
                "queue_bytes",
                "Memory used by commands and replies queued in the proxy",
                self.queue_bytes.0 as f64,
            ),
            ("queue_limit_bytes", "Limit on queued data (queue-memory-limit)", self.queue_bytes.1 as f64),
            (
                "certificate_ends_seconds",
                "Expiry of the proxy's TLS certificate, as a Unix timestamp (NaN without a certificate)",
                ends,
            ),
        ] {
            ConstGauge::new(value).encode(encoder.encode_descriptor(
                name,
                help,
                None,
                MetricType::Gauge,
            )?)?;
        }
        for (name, help, value) in [
            ("connections_received", "Client connections accepted", accepted),
            ("connections_rejected", "Client connections rejected because of maxclients", rejected),
        ] {
            ConstCounter::new(value).encode(encoder.encode_descriptor(
                name,
                help,
                None,
                MetricType::Counter,
            )?)?;
        }
        let labels = |node: &NodeHealth| [("node", node.id.to_string())];
        type NodeValue = fn(&NodeHealth) -> f64;
        let of_nodes: [(&str, &str, NodeValue); 6] = [
            ("node_ready", "1 if a node is reachable from the proxy and ready", |node| node.is_ready.into()),
            ("node_lags", "1 if a node's replication lag exceeds --max-lag", |node| node.lags.into()),
            ("node_leader", "1 if a node is the leader of shard 0", |node| node.leads.into()),
            ("node_clients", "Clients whose session is on a node", |node| node.clients as f64),
            ("node_outstanding_reads", "Load-balanced reads in flight to a node", |node| {
                node.outstanding as f64
            }),
            ("node_round_trip_seconds", "Round-trip time to a node", |node| node.round_trip.as_secs_f64()),
        ];
        for (name, help, value) in of_nodes {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for node in &self.nodes {
                ConstGauge::new(value(node)).encode(family.encode_family(&labels(node))?)?;
            }
        }
        let help = "Reads of READONLY connections that were load-balanced to a node";
        let mut family = encoder.encode_descriptor("node_reads", help, None, MetricType::Counter)?;
        self.nodes
            .iter()
            .try_for_each(|node| ConstCounter::new(node.reads).encode(family.encode_family(&labels(node))?))
    }
}
