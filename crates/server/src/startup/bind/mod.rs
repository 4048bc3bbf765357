//! Resolves the `bind` parameter and opens sockets on its addresses. `network` exposes them as a `Network`.
#![allow(clippy::disallowed_types, reason = "the server binary creates the sockets")]

mod network;

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

use anyhow::{Context, ensure};
use quorate_cluster::config::{Config, Source};
use quorate_env::real;
use rustix::io::Errno;
use tokio::net::{TcpListener, TcpSocket};

pub(crate) use network::BoundNetwork;

/// The listen backlog of the HTTP port.
const HTTP_BACKLOG: u32 = 1024;

/// The local addresses that a node listens on.
#[derive(Debug, Clone)]
pub(crate) struct Bind {
    /// Never empty. The first address is announced.
    hosts: Vec<Host>,
    /// In a Redis configuration file, `::` never includes IPv4.
    is_from_redis_file: bool,
}

#[derive(Debug, Clone, Copy)]
struct Host {
    /// The port is unused. Unlike an `IpAddr`, this keeps the scope ID of a link-local address.
    addr: SocketAddr,
    is_optional: bool,
}

impl Bind {
    /// The single address of `--listen`.
    pub(crate) fn only(addr: SocketAddr) -> Self {
        Self { hosts: vec![Host { addr, is_optional: false }], is_from_redis_file: false }
    }

    /// Resolves host names. An optional address that this host lacks is skipped with a warning in `notes`.
    pub(crate) fn resolve(config: &Config, notes: &mut Vec<String>) -> anyhow::Result<Self> {
        let text = config.get("bind").unwrap_or_default();
        let mut hosts: Vec<Host> = Vec::new();
        for word in text.split(' ') {
            let (host, is_optional) = word.strip_prefix('-').map_or((word, false), |host| (host, true));
            match local_address(host) {
                Ok(addr) if hosts.iter().any(|earlier| covers(earlier.addr.ip(), addr.ip())) => {}
                Ok(addr) => hosts.push(Host { addr, is_optional: is_optional && !hosts.is_empty() }),
                Err(error) if is_optional => notes.push(format!("bind: not listening on {host}: {error:#}")),
                Err(error) => return Err(error.context(format!("bind {host}"))),
            }
        }
        ensure!(!hosts.is_empty(), "bind {text}: this machine has none of these addresses");
        let bind = Self { hosts, is_from_redis_file: config.source("bind") == Source::RedisFile };
        if bind.is_from_redis_file && !bind.has_ipv4() && bind.ips().any(|ip| ip.is_unspecified()) {
            notes.push(
                "bind :: accepts only IPv6 clients, as in Redis: `bind * ::*` also accepts IPv4".to_owned(),
            );
        }
        Ok(bind)
    }

    /// The address that the node announces unless another is given.
    pub(crate) fn first(&self) -> IpAddr {
        self.hosts[0].addr.ip()
    }

    pub(crate) fn ips(&self) -> impl Iterator<Item = IpAddr> {
        self.hosts.iter().map(|host| host.addr.ip())
    }

    /// The addresses without which the node does not start.
    pub(crate) fn required(&self) -> impl Iterator<Item = IpAddr> {
        self.hosts.iter().filter(|host| !host.is_optional).map(|host| host.addr.ip())
    }

    /// The value of the `bind` parameter, with host names resolved.
    pub(crate) fn parameter(&self) -> String {
        let word = |host: &Host| format!("{}{}", if host.is_optional { "-" } else { "" }, host.addr.ip());
        self.hosts.iter().map(word).collect::<Vec<_>>().join(" ")
    }

    /// A socket for clients or HTTP.
    pub(crate) fn socket(&self, addr: SocketAddr) -> io::Result<TcpSocket> {
        self.bound(addr, self.is_from_redis_file || self.has_ipv4())
    }

    /// A socket for the cluster bus. Members may know this node by an IPv4 address, so a lone `::` also
    /// accepts IPv4.
    pub(crate) fn bus_socket(&self, addr: SocketAddr) -> io::Result<TcpSocket> {
        self.bound(addr, self.has_ipv4())
    }

    /// The HTTP listeners.
    pub(crate) fn listen_http(&self, port: u16) -> io::Result<Vec<TcpListener>> {
        self.on_each("HTTP", port, |addr| self.socket(addr)?.listen(HTTP_BACKLOG))
    }

    /// Listens on each address for which [`has_all_ports`] holds. Only the first must succeed, because no
    /// other is announced.
    fn on_each<L>(
        &self,
        what: &str,
        port: u16,
        listen: impl Fn(SocketAddr) -> io::Result<L>,
    ) -> io::Result<Vec<L>> {
        let mut listeners = Vec::new();
        for addr in
            self.ips().filter(|ip| has_all_ports(self.first(), *ip)).map(|ip| SocketAddr::new(ip, port))
        {
            match listen(addr).map_err(|error| cannot_listen(addr, what, &error)) {
                Ok(listener) => listeners.push(listener),
                Err(error) if listeners.is_empty() => return Err(error),
                Err(error) => tracing::warn!("{error}"),
            }
        }
        Ok(listeners)
    }

    fn bound(&self, addr: SocketAddr, ipv6_only: bool) -> io::Result<TcpSocket> {
        let host = self.hosts.iter().find(|host| host.addr.ip() == addr.ip());
        let mut scoped = host.map_or(addr, |host| host.addr);
        scoped.set_port(addr.port());
        real::bound_socket(scoped, ipv6_only && addr.ip().is_unspecified())
    }

    fn has_ipv4(&self) -> bool {
        self.ips().any(|ip| ip.is_ipv4())
    }
}

/// Whether the cluster bus and HTTP also listen on `ip`. An additional address may be public, so it is for
/// clients only.
fn has_all_ports(first: IpAddr, ip: IpAddr) -> bool {
    ip == first || ip.is_loopback() || ip.is_unspecified() && first.is_unspecified()
}

fn cannot_listen(addr: SocketAddr, what: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot listen on {addr} for {what}: {error}"))
}

/// Whether a listener on `earlier` accepts the connections to `later`.
fn covers(earlier: IpAddr, later: IpAddr) -> bool {
    earlier == later || earlier.is_unspecified() && earlier.is_ipv4() == later.is_ipv4()
}

/// The first address of `host` that this machine has. Redis resolves a name to IPv4, so IPv4 comes first.
fn local_address(host: &str) -> anyhow::Result<SocketAddr> {
    let mut addresses: Vec<SocketAddr> =
        (host, 0).to_socket_addrs().context("cannot resolve the name")?.collect();
    addresses.sort_by_key(SocketAddr::is_ipv6);
    // Other errors are reported later with their port, when the node listens.
    let is_missing = |addr: &SocketAddr| {
        let errno = real::bound_socket(*addr, false).err().and_then(|error| Errno::from_io_error(&error));
        matches!(errno, Some(Errno::ADDRNOTAVAIL | Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT | Errno::INVAL))
    };
    addresses.into_iter().find(|addr| !is_missing(addr)).context("this machine does not have the address")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reserved for documentation, so no host has it.
    const MISSING: &str = "2001:db8::1";

    fn resolved(text: &str) -> anyhow::Result<(String, Vec<String>)> {
        let (config, mut notes) = (Config::default(), Vec::new());
        config.set_at_start("bind", text)?;
        Ok((Bind::resolve(&config, &mut notes)?.parameter(), notes))
    }

    #[test]
    fn names_are_resolved_and_repetitions_dropped() {
        assert_eq!(
            resolved("localhost 127.0.0.1 -127.0.0.2").unwrap(),
            ("127.0.0.1 -127.0.0.2".into(), vec![])
        );
        assert_eq!(resolved("* 127.0.0.1").unwrap().0, "0.0.0.0");
    }

    #[test]
    fn only_optional_addresses_may_be_missing() {
        let (parameter, notes) = resolved(&format!("-{MISSING} -127.0.0.1")).unwrap();
        assert!(parameter == "127.0.0.1" && notes.len() == 1 && notes[0].contains(MISSING), "{notes:?}");
        for text in
            [format!("127.0.0.1 {MISSING}"), format!("-{MISSING}"), "0".into(), "127.0.0.1,::1".into()]
        {
            let error = format!("{:#}", resolved(&text).unwrap_err());
            assert!(error.starts_with("bind "), "{error}");
        }
    }

    #[test]
    fn a_further_address_is_for_clients_only() {
        let has = |first: &str, ip: &str| has_all_ports(first.parse().unwrap(), ip.parse().unwrap());
        assert!(has("10.0.0.1", "10.0.0.1") && has("10.0.0.1", "::1") && has("0.0.0.0", "::"));
        assert!(!has("10.0.0.1", "192.0.2.1") && !has("10.0.0.1", "::") && !has("127.0.0.1", "10.0.0.1"));
    }
}
