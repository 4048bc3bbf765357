//! Where a database is: one server, the primary that Sentinels name, or the primaries of a Redis Cluster.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use percent_encoding::percent_decode_str;
use quorate_keyspace::slot;
use quorate_resp::Value;
use tokio_rustls::rustls::ClientConfig;

use crate::client::Client;
use crate::tls::tool::TlsOptions;

/// How long a server may take to say who leads, or how it fares.
pub(super) const ASK_TIME: Duration = Duration::from_secs(10);
const LAST_SLOT: u16 = 16383;

/// What it takes to be let in.
#[derive(Clone, Default)]
pub(super) struct Login {
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
    pub(super) tls: Option<Arc<ClientConfig>>,
}

impl Login {
    pub(super) fn connect(&self, addr: &str, limit: Duration) -> io::Result<Client> {
        Client::connect_as(addr, (self.user.as_deref(), self.password.as_deref()), limit, self.tls.as_ref())
            .map_err(|error| io::Error::new(error.kind(), format!("{addr}: {error}")))
    }
}

/// Ranges of slots, each with its first and its last one, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Slots(Vec<(u16, u16)>);

impl Slots {
    pub(super) fn all() -> Self {
        Self(vec![(0, LAST_SLOT)])
    }

    pub(super) fn is_all(&self) -> bool {
        self.0 == [(0, LAST_SLOT)]
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        let slot = slot(key);
        self.0.get(self.0.partition_point(|(_, last)| *last < slot)).is_some_and(|(first, _)| *first <= slot)
    }

    pub(super) fn name(&self) -> String {
        self.0.iter().map(|(first, last)| format!("{first}-{last}")).collect::<Vec<_>>().join(",")
    }
}

/// A server, and which keys it answers for.
#[derive(Clone, Debug)]
pub(super) struct Primary {
    pub(super) addr: String,
    pub(super) slots: Slots,
}

enum Kind {
    One,
    /// With the name of the primary, and how Sentinels let in.
    Sentinel(String, Login),
    Cluster,
}

/// See the module.
pub(super) struct Place {
    /// Without secrets.
    pub(super) name: String,
    pub(super) login: Login,
    kind: Kind,
    /// Whom to ask.
    addrs: Vec<String>,
}

impl Place {
    /// Reads a URL or an address, and asks what is there.
    pub(super) fn find(url: &str, password: Option<&str>) -> anyhow::Result<Self> {
        let mut place = Self::parse(url)?;
        place.login.password = place.login.password.take().or(password.map(str::to_owned));
        if let Kind::One = place.kind {
            let mut client = place.login.connect(&place.addrs[0], ASK_TIME)?;
            let info = info(&mut client, "default").with_context(|| place.name.clone())?;
            ensure!(
                !info.contains_key("sentinel_masters"),
                "{0} is a Sentinel: write redis+sentinel://{0}/NAME",
                place.name
            );
            if info.get("cluster_enabled").is_some_and(|is| is == "1") && !info.contains_key("quorate_term") {
                place.kind = Kind::Cluster;
                let others = place.primaries()?;
                place.addrs.extend(others.into_iter().map(|primary| primary.addr));
            }
        }
        Ok(place)
    }

    /// Errors never repeat what may be a password.
    fn parse(url: &str) -> anyhow::Result<Self> {
        let decoded = |text: &str| {
            Some(percent_decode_str(text).decode_utf8_lossy().into_owned()).filter(|t| !t.is_empty())
        };
        let (scheme, rest) = url.split_once("://").unwrap_or(("redis", url));
        let (who, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = who.split_once(':').unwrap_or(("", who));
        let (name, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (hosts, path) = name.split_once('/').unwrap_or((name, ""));
        let (mut tls, mut sentinel) = (TlsOptions::default(), Login::default());
        tls.tls = match scheme.trim_end_matches("+sentinel") {
            "redis" | "valkey" => false,
            "rediss" | "valkeys" => true,
            _ => bail!("a URL begins with redis://, rediss://, redis+sentinel:// or rediss+sentinel://"),
        };
        for option in query.split_terminator('&') {
            match option.split_once('=').map(|(name, value)| (name, decoded(value))) {
                Some(("cacert", file)) if tls.tls => tls.cacert = file.map(Into::into),
                Some(("cert", file)) if tls.tls => tls.cert = file.map(Into::into),
                Some(("key", file)) if tls.tls => tls.key = file.map(Into::into),
                Some(("sentinel-user", user)) => sentinel.user = user,
                Some(("sentinel-password", password)) => sentinel.password = password,
                _ => bail!(
                    "options of a URL are sentinel-user and sentinel-password, and with rediss cacert, cert and key"
                ),
            }
        }
        ensure!(
            !tls.tls || tls.cacert.is_some(),
            "{scheme}:// needs ?cacert=FILE: the authorities that are believed"
        );
        ensure!(!hosts.split(',').any(str::is_empty), "the URL names no host");
        sentinel.tls = tls.config()?;
        let login = Login { user: decoded(user), password: decoded(password), tls: sentinel.tls.clone() };
        let (kind, port) = if scheme.ends_with("+sentinel") {
            (Kind::Sentinel(decoded(path).context("the URL lacks /NAME of the primary")?, sentinel), 26379)
        } else {
            ensure!(
                path.is_empty() && !hosts.contains(','),
                "the URL names one server, and no database: all are meant"
            );
            (Kind::One, 6379)
        };
        let addr = |host: &str| {
            if host.contains(':') && !host.ends_with(']') {
                host.to_owned()
            } else {
                format!("{host}:{port}")
            }
        };
        Ok(Self { name: name.to_owned(), login, kind, addrs: hosts.split(',').map(addr).collect() })
    }

    /// Who they are now, in the order of their slots.
    pub(super) fn primaries(&self) -> anyhow::Result<Vec<Primary>> {
        let mut found = Err(anyhow!("nobody was asked"));
        for addr in &self.addrs {
            found = found.or_else(|_| self.ask(addr));
        }
        found
    }

    fn ask(&self, addr: &str) -> anyhow::Result<Vec<Primary>> {
        let addr = match &self.kind {
            Kind::One => addr.to_owned(),
            Kind::Sentinel(name, login) => {
                let reply =
                    login.connect(addr, ASK_TIME)?.expect(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", name])?;
                address(&reply, addr)
                    .with_context(|| format!("the Sentinel {addr} knows no primary {name}"))?
            }
            Kind::Cluster => {
                let reply = self.login.connect(addr, ASK_TIME)?.expect(&["CLUSTER", "SLOTS"])?;
                return of_cluster(&reply, addr)
                    .with_context(|| format!("{addr} knows no primary for some slots"));
            }
        };
        Ok(vec![Primary { addr, slots: Slots::all() }])
    }
}

/// Of host and port. Without a host it is that of who was asked.
fn address(reply: &Value, asked: &str) -> Option<String> {
    let [host, port, ..] = reply.as_array()? else { return None };
    let port = port.as_int().or_else(|| port.as_str()?.parse().ok())?;
    Some(match host.as_str().unwrap_or_default() {
        "" => format!("{}:{port}", asked.rsplit_once(':')?.0),
        host if host.contains(':') => format!("[{host}]:{port}"),
        host => format!("{host}:{port}"),
    })
}

fn of_cluster(reply: &Value, asked: &str) -> Option<Vec<Primary>> {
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

/// The fields of a section of INFO.
pub(super) fn info(client: &mut Client, section: &str) -> io::Result<BTreeMap<String, String>> {
    client.expect(&["INFO", section]).map(|reply| fields(&reply))
}

pub(super) fn fields(reply: &Value) -> BTreeMap<String, String> {
    let text = String::from_utf8_lossy(reply.as_bytes().unwrap_or_default());
    text.lines()
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.into(), value.into()))
        .collect()
}
