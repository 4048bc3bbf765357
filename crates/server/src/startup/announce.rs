//! The addresses that a node announces. Clients, the cluster bus and HTTP may each use a different network.

use std::net::{Ipv6Addr, SocketAddr};

use anyhow::{Context, ensure};
use quorate_client::address::host_and_port;
use quorate_cluster::config::Config;

/// The offset of the cluster bus port from the client port.
pub(crate) const BUS_OFFSET: u16 = 10_000;
/// The default offset of the HTTP port from the client port.
pub(crate) const HTTP_OFFSET: u16 = 3_000;
/// The highest client port that leaves a valid bus port.
pub(crate) const PORT_MAX: u16 = u16::MAX - BUS_OFFSET;

/// The announced addresses of a node, each `host:port`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Announce {
    /// For clients.
    pub(crate) addr: String,
    /// For the cluster bus.
    pub(crate) bus: String,
    /// For HTTP.
    pub(crate) http: String,
}

/// The settings that give the announced port for clients.
const ANNOUNCED_PORT: &str = "--announce or cluster-announce-port";

impl Announce {
    /// Takes each address from `--announce`, then from the `cluster-announce-*` parameters, then from the
    /// listen address. `http_given` means that the HTTP port was configured, not derived from the client
    /// port.
    pub(crate) fn resolve(
        flag: Option<&str>,
        config: &Config,
        listen: SocketAddr,
        (http, http_given): (SocketAddr, bool),
    ) -> anyhow::Result<Self> {
        let flag = flag.map(host_and_port).transpose().context("--announce")?;
        let given = |text: &str| Some(bracketed(text)).filter(|host| !host.is_empty());
        let (ip, name) = (given(&config.cluster_announce_ip()), given(&config.cluster_announce_hostname()));
        let client_port =
            flag.map(|(_, port)| port).or(Some(config.cluster_announce_port()).filter(|port| *port > 0));
        let own = || bracketed(&listen.ip().to_string());
        let flag_host = flag.map(|(host, _)| host.to_owned());
        let host = flag_host.clone().or(name).or(ip.clone()).unwrap_or_else(own);
        let bus_host = ip.or(flag_host).unwrap_or_else(own);
        let port = client_port.unwrap_or(listen.port());
        let bus_port = match config.cluster_announce_bus_port() {
            0 => shifted(port, BUS_OFFSET).context(ANNOUNCED_PORT)?,
            port => port,
        };
        let http = match &*config.cluster_announce_http() {
            "" if http_given || client_port.is_none() => format!("{host}:{}", http.port()),
            "" => {
                let port = port.checked_add(HTTP_OFFSET).with_context(|| {
                    format!(
                        "{ANNOUNCED_PORT}: port {port} + {HTTP_OFFSET} is not a valid HTTP port: set \
                             cluster-announce-http"
                    )
                })?;
                format!("{host}:{port}")
            }
            given => {
                host_and_port(given).context("cluster-announce-http")?;
                given.to_owned()
            }
        };
        Ok(Self { addr: format!("{host}:{port}"), bus: format!("{bus_host}:{bus_port}"), http })
    }

    /// Whether other nodes can connect to these addresses. A wildcard such as `0.0.0.0` is unreachable.
    pub(crate) fn is_reachable(&self) -> bool {
        [&self.addr, &self.bus]
            .into_iter()
            .all(|addr| addr.parse::<SocketAddr>().map_or(true, |addr| !addr.ip().is_unspecified()))
    }
}

/// Puts an IPv6 address in brackets, so that a port can follow.
fn bracketed(host: &str) -> String {
    match host.parse::<Ipv6Addr>() {
        Ok(ip) => format!("[{ip}]"),
        Err(_) => host.to_owned(),
    }
}

/// The bus address for a value of `--join`: the node's client `HOST:PORT`, followed by `@PORT` if the bus
/// port is not that port + 10000.
pub(crate) fn bus_address(addr: &str) -> anyhow::Result<String> {
    let Some((addr, bus)) = addr.rsplit_once('@') else {
        let (host, port) = host_and_port(addr)?;
        return Ok(format!("{host}:{}", shifted(port, BUS_OFFSET)?));
    };
    let (host, _) = host_and_port(addr)?;
    let bus = bus.parse::<u16>().ok().filter(|port| *port > 0);
    Ok(format!("{host}:{}", bus.with_context(|| format!("'{addr}@...' does not end in a valid bus port"))?))
}

fn shifted(port: u16, offset: u16) -> anyhow::Result<u16> {
    ensure!(
        port <= PORT_MAX,
        "port {port}: a client port must be at most {PORT_MAX}, because the cluster bus uses that port + \
         {BUS_OFFSET} unless cluster-announce-bus-port is set"
    );
    Ok(port + offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn announced(flag: Option<&str>, listen: &str, sets: &[&str]) -> anyhow::Result<[String; 3]> {
        let config = Config::default();
        for set in sets {
            config.set_pair(set).unwrap();
        }
        let listen: SocketAddr = listen.parse().unwrap();
        let http = SocketAddr::new(listen.ip(), listen.port() + HTTP_OFFSET);
        let it = Announce::resolve(flag, &config, listen, (http, false))?;
        Ok([it.addr, it.bus, it.http])
    }

    #[test]
    fn the_listen_addresses_are_announced_by_default() {
        assert_eq!(
            announced(None, "10.0.0.1:7000", &[]).unwrap(),
            ["10.0.0.1:7000", "10.0.0.1:17000", "10.0.0.1:10000"]
        );
        assert_eq!(announced(None, "[::1]:7000", &[]).unwrap(), ["[::1]:7000", "[::1]:17000", "[::1]:10000"]);
    }

    #[test]
    fn one_address_is_for_all() {
        let all = ["db1.example:7000", "db1.example:17000", "db1.example:10000"];
        assert_eq!(announced(Some("db1.example:7000"), "0.0.0.0:6379", &[]).unwrap(), all);
        let sets = ["cluster-announce-ip=db1.example", "cluster-announce-port=7000"];
        assert_eq!(announced(None, "0.0.0.0:6379", &sets).unwrap(), all);
        let six = announced(None, "[::]:6379", &["cluster-announce-ip=fd00::1"]).unwrap();
        assert_eq!(six, ["[fd00::1]:6379", "[fd00::1]:16379", "[fd00::1]:9379"]);
    }

    #[test]
    fn clients_and_bus_may_have_networks_of_their_own() {
        let sets = ["cluster-announce-ip=10.9.0.1", "cluster-announce-bus-port=700"];
        let both = announced(Some("db1.example:7000"), "0.0.0.0:6379", &sets).unwrap();
        assert_eq!(both, ["db1.example:7000", "10.9.0.1:700", "db1.example:10000"]);
        let sets = [
            "cluster-announce-ip=10.9.0.1",
            "cluster-announce-hostname=db1.example",
            "cluster-announce-port=60000",
            "cluster-announce-bus-port=700",
            "cluster-announce-http=metrics.example:80",
        ];
        let apart = announced(None, "0.0.0.0:6379", &sets).unwrap();
        assert_eq!(apart, ["db1.example:60000", "10.9.0.1:700", "metrics.example:80"]);
    }

    #[test]
    fn a_bus_needs_a_port() {
        let text = format!("{:#}", announced(Some("db1:60000"), "0.0.0.0:6379", &[]).unwrap_err());
        assert!(text.contains("cluster-announce-bus-port"), "{text}");
    }

    #[test]
    fn the_bus_of_a_node_to_join() {
        assert_eq!(bus_address("db1:7000").unwrap(), "db1:17000");
        assert_eq!(bus_address("db1:60000@700").unwrap(), "db1:700");
        for wrong in ["db1", "db1:7000@", "db1:7000@x", "db1:60000", "::1:7000", "@7000"] {
            assert!(bus_address(wrong).is_err(), "{wrong}");
        }
    }
}
