//! The network between Quorate nodes: the interface for network faults, and the choice between the proxy and
//! namespaces.

use std::time::Duration;

use clap::ValueEnum;
use quorate_local::{ClusterSpec, NodeHost, bus_port};

use crate::cli;
use crate::netns::Namespaces;
use quorate_local::proxy::{self, CallerId, Link, PortForward};

/// The kind of network between the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum NetworkKind {
    /// Namespaces if available, otherwise the proxy
    Auto,
    /// Every connection between two nodes goes through a TCP proxy in this tool
    Proxy,
    /// Each node runs in its own network namespace, and real packets are dropped; needs root and iproute2
    Namespaces,
}

/// The directed links between nodes, which can be cut, slowed and healed.
pub(crate) trait Links {
    /// Blocks all traffic on these links.
    fn cut(&self, links: &[Link]) -> anyhow::Result<()>;
    /// Restores links that were cut or slowed. With `breaks`, existing connections are broken if the
    /// implementation can do so.
    fn heal(&self, links: &[Link], breaks: bool) -> anyhow::Result<()>;
    /// Delays the traffic on these links, by about `delay` for a single full packet.
    fn slow(&self, links: &[Link], delay: Duration) -> anyhow::Result<()>;
}

impl Links for proxy::Network {
    fn cut(&self, links: &[Link]) -> anyhow::Result<()> {
        Self::cut(self, links);
        Ok(())
    }

    fn heal(&self, links: &[Link], breaks: bool) -> anyhow::Result<()> {
        Self::heal(self, links, breaks);
        Ok(())
    }

    fn slow(&self, links: &[Link], delay: Duration) -> anyhow::Result<()> {
        Self::slow(self, links, delay);
        Ok(())
    }
}

/// The description of the network in the report.
#[derive(Debug, Clone, Default)]
pub(crate) struct NetworkInfo {
    /// The name on the command line.
    pub(crate) name: &'static str,
    /// Why namespaces were not available.
    pub(crate) reason: Option<String>,
}

impl NetworkInfo {
    /// The proxy, when it is not a fallback.
    pub(crate) fn proxy() -> Self {
        Self { name: "proxy", reason: None }
    }
}

/// The network of a run.
pub(crate) enum TestNetwork {
    Proxy {
        network: proxy::Network,
        /// The client port that the first node announces.
        announced: u16,
    },
    Namespaces(Namespaces),
}

impl TestNetwork {
    /// Creates the network for nodes whose client ports start at `first`. An equal number of free ports
    /// starts at `announced`.
    pub(crate) fn new(
        command: &cli::Torture,
        first: u16,
        announced: u16,
    ) -> anyhow::Result<(Self, NetworkInfo)> {
        let nodes = command.nodes;
        let reason = match command.network {
            NetworkKind::Proxy => None,
            wanted => match Namespaces::new(nodes) {
                Ok(made) => {
                    return Ok((Self::Namespaces(made), NetworkInfo { name: "namespaces", reason: None }));
                }
                Err(error) if wanted == NetworkKind::Namespaces => {
                    return Err(error.context("--network namespaces"));
                }
                Err(error) => Some(format!("{error:#}")),
            },
        };
        let at = |port: u16| format!("127.0.0.1:{port}");
        let port_forward = |id: u16| PortForward {
            node: (id + 1).into(),
            listen: at(bus_port(announced + id)),
            upstream: at(bus_port(first + id)),
        };
        // The proxy cannot read an encrypted handshake. It then only forwards, and injects no faults.
        let callers = if command.tls { CallerId::Address } else { CallerId::Handshake };
        let network = proxy::Network::start((0..nodes).map(port_forward).collect(), callers)?;
        Ok((Self::Proxy { network, announced }, NetworkInfo { reason, ..NetworkInfo::proxy() }))
    }

    /// Configures the nodes of a plan to connect through this network, and gives each node its place.
    pub(crate) fn configure(&self, plan: &mut ClusterSpec) {
        match self {
            Self::Proxy { announced, .. } => {
                plan.announced = Some(*announced);
                plan.places =
                    vec![NodeHost { host: "127.0.0.1".into(), wrapper: Vec::new() }; plan.nodes.into()];
            }
            Self::Namespaces(namespaces) => {
                plan.places = namespaces.places();
                // The clients do not connect through loopback, and there is no password.
                plan.sets.push("protected-mode=no".into());
            }
        }
    }

    /// The interface for injecting faults.
    pub(crate) fn links(&self) -> &dyn Links {
        match self {
            Self::Proxy { network, .. } => network,
            Self::Namespaces(namespaces) => namespaces,
        }
    }

    /// The context for a startup error, with the likely cause if the nodes cannot reach each other.
    pub(crate) fn hint(&self) -> &'static str {
        match self {
            Self::Proxy { .. } => "starting the nodes",
            Self::Namespaces(_) => {
                "starting the nodes in network namespaces; if they cannot reach each other, a firewall may \
                 be dropping bridged traffic (sysctl net.bridge.bridge-nf-call-iptables): try --network proxy"
            }
        }
    }
}
