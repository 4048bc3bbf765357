//! Finds the primaries of a source: a single server, the primary that Sentinels report, or the primaries of a
//! Redis Cluster.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use quorate_client::Client;
use quorate_client::address::{Address, Sentinel};
use quorate_client::login::{Login, LoginOptions};
use quorate_keyspace::slot;
use quorate_resp::Value;

/// The timeout for topology and INFO queries.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const LAST_SLOT: u16 = 16383;

/// Sorted, inclusive ranges of hash slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Slots(Vec<(u16, u16)>);

impl Slots {
    pub(crate) fn all() -> Self {
        Self(vec![(0, LAST_SLOT)])
    }

    pub(crate) fn is_all(&self) -> bool {
        self.0 == [(0, LAST_SLOT)]
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        let slot = slot(key);
        self.0.get(self.0.partition_point(|(_, last)| *last < slot)).is_some_and(|(first, _)| *first <= slot)
    }

    pub(crate) fn name(&self) -> String {
        self.0.iter().map(|(first, last)| format!("{first}-{last}")).collect::<Vec<_>>().join(",")
    }
}

/// A primary and the slots that it serves.
#[derive(Clone, Debug)]
pub(crate) struct Primary {
    pub(crate) addr: String,
    pub(crate) slots: Slots,
}

enum Kind {
    Standalone,
    /// The name of the primary, and the login for the Sentinels.
    Sentinel(String, Login),
    Cluster,
}

/// A standalone server, a Sentinel deployment or a Redis Cluster.
pub(crate) struct Endpoint {
    /// The address without credentials, for messages.
    pub(crate) name: String,
    pub(crate) login: Login,
    kind: Kind,
    /// The servers to query for the topology.
    addrs: Vec<String>,
}

impl Endpoint {
    /// Parses a URL or an address, and detects the kind of deployment behind it.
    pub(crate) fn discover(url: &str, password: Option<&str>) -> anyhow::Result<Self> {
        let address = Address::parse(url)?;
        let options = LoginOptions { password: password.map(str::to_owned), ..LoginOptions::default() };
        let login = options.login(&address)?;
        let kind = address.sentinel.map_or(Kind::Standalone, |Sentinel { primary, credentials }| {
            Kind::Sentinel(primary, Login { credentials, tls: login.tls.clone() })
        });
        let mut endpoint = Self { name: address.name, login, kind, addrs: address.hosts };
        if let Kind::Standalone = endpoint.kind {
            let mut client = endpoint.login.connect(&endpoint.addrs[0], QUERY_TIMEOUT)?;
            let info = info(&mut client, "default").with_context(|| endpoint.name.clone())?;
            ensure!(
                !info.contains_key("sentinel_masters"),
                "{0} is a Sentinel: use redis+sentinel://{0}/NAME",
                endpoint.name
            );
            if info.get("cluster_enabled").is_some_and(|is| is == "1") && !info.contains_key("quorate_term") {
                endpoint.kind = Kind::Cluster;
                let others = endpoint.primaries()?;
                endpoint.addrs.extend(others.into_iter().map(|primary| primary.addr));
            }
        }
        if let Some(database) = address.database {
            endpoint.check_only_database(database)?;
        }
        Ok(endpoint)
    }

    /// Whether it is a Redis Cluster.
    pub(crate) fn is_cluster(&self) -> bool {
        matches!(self.kind, Kind::Cluster)
    }

    /// Import and comparison cover all databases, so a URL may name one only if the others are empty.
    fn check_only_database(&self, database: u32) -> anyhow::Result<()> {
        for primary in self.primaries()? {
            let mut others = info(&mut self.login.connect(&primary.addr, QUERY_TIMEOUT)?, "keyspace")?;
            others.remove(&format!("db{database}"));
            ensure!(
                others.is_empty(),
                "the URL names database {database}, but {} also has keys in {}. All databases are covered: \
                 remove /{database}",
                self.name,
                others.into_keys().collect::<Vec<_>>().join(", ")
            );
        }
        Ok(())
    }

    /// Returns the current primaries, in slot order.
    pub(crate) fn primaries(&self) -> anyhow::Result<Vec<Primary>> {
        let mut found = Err(anyhow!("there is no address to query"));
        for addr in &self.addrs {
            found = found.or_else(|_| self.query_primaries(addr));
        }
        found
    }

    fn query_primaries(&self, addr: &str) -> anyhow::Result<Vec<Primary>> {
        let addr = match &self.kind {
            Kind::Standalone => addr.to_owned(),
            Kind::Sentinel(name, login) => {
                let reply = login.connect(addr, QUERY_TIMEOUT)?.expect(&[
                    "SENTINEL",
                    "GET-MASTER-ADDR-BY-NAME",
                    name,
                ])?;
                address(&reply, addr)
                    .with_context(|| format!("the Sentinel {addr} knows no primary {name}"))?
            }
            Kind::Cluster => {
                let reply = self.login.connect(addr, QUERY_TIMEOUT)?.expect(&["CLUSTER", "SLOTS"])?;
                return parse_cluster_slots(&reply, addr)
                    .with_context(|| format!("{addr} knows no primary for some slots"));
            }
        };
        Ok(vec![Primary { addr, slots: Slots::all() }])
    }
}

/// Formats the host and port in a reply. An empty host stands for the host that was queried.
fn address(reply: &Value, asked: &str) -> Option<String> {
    let [host, port, ..] = reply.as_array()? else { return None };
    let port = port.as_int().or_else(|| port.as_str()?.parse().ok())?;
    Some(match host.as_str().unwrap_or_default() {
        "" => format!("{}:{port}", asked.rsplit_once(':')?.0),
        host if host.contains(':') => format!("[{host}]:{port}"),
        host => format!("{host}:{port}"),
    })
}

fn parse_cluster_slots(reply: &Value, asked: &str) -> Option<Vec<Primary>> {
    let range = |row: &Value| {
        let [first, last, node, ..] = row.as_array()? else { return None };
        Some((
            u16::try_from(first.as_int()?).ok()?,
            u16::try_from(last.as_int()?).ok()?,
            address(node, asked)?,
        ))
    };
    let mut ranges = reply.as_array()?.iter().map(range).collect::<Option<Vec<_>>>()?;
    ranges.sort();
    let (mut all, mut next) = (Vec::<Primary>::new(), 0);
    for (first, last, addr) in ranges {
        next = last.checked_add(1).filter(|_| first == next)?;
        match all.iter_mut().find(|primary| primary.addr == addr) {
            Some(primary) => primary.slots.0.push((first, last)),
            None => all.push(Primary { addr, slots: Slots(vec![(first, last)]) }),
        }
    }
    (next == LAST_SLOT + 1).then_some(all)
}

/// Returns the fields of an INFO section.
pub(crate) fn info(client: &mut Client, section: &str) -> io::Result<BTreeMap<String, String>> {
    client.expect(&["INFO", section]).map(|reply| fields(&reply))
}

pub(crate) fn fields(reply: &Value) -> BTreeMap<String, String> {
    let text = String::from_utf8_lossy(reply.as_bytes().unwrap_or_default());
    text.lines()
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.into(), value.into()))
        .collect()
}
