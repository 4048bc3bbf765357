//! The system under test: machines that can be killed, paused and restarted, and how clients connect to them.

use std::time::Duration;

use anyhow::Context;
use quorate_client::login::Login;
use quorate_client::{Client, admin};
use quorate_local::LocalCluster;
use quorate_resp::Value;
use rustix::process::Signal;

/// The timeout for administrative commands.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of `QUORATE RECOVER`.
const RECOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for commands that are polled.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for queries to a Sentinel.
const SENTINEL_TIMEOUT: Duration = Duration::from_millis(500);
/// The name under which the Sentinels monitor the primary.
pub(crate) const PRIMARY: &str = "torture";

/// The machines of a run, with IDs from 1. A machine that exits is not restarted automatically.
pub(crate) trait Machines {
    /// The number of machines.
    fn count(&self) -> u64;
    /// Sends SIGKILL, and waits for the exit.
    fn kill(&mut self, id: u64) -> anyhow::Result<()>;
    /// Sends a signal to a running machine.
    fn signal(&mut self, id: u64, signal: Signal) -> anyhow::Result<()>;
    /// Starts a stopped machine on its existing data.
    fn start(&mut self, id: u64) -> anyhow::Result<()>;
    /// Whether the machine is running or paused by SIGSTOP.
    fn is_running(&self, id: u64) -> bool;
    /// Returns the machines that have exited since the last call, each with its exit status.
    fn exited(&mut self) -> Vec<(u64, String)>;
    /// Requests a leadership transfer, to `to` if given.
    fn transfer(&mut self, leader: u64, to: Option<u64>) -> anyhow::Result<()>;
    /// Starts a slot migration, chosen by `pick`, through one machine. Returns a description.
    fn move_keys(&mut self, _id: u64, _pick: u64) -> anyhow::Result<String> {
        anyhow::bail!("there are no shards")
    }
    /// The machines that vote in the shard that `pick` chooses, according to one machine.
    fn voters(&self, _id: u64, _pick: u64) -> Vec<u64> {
        Vec::new()
    }
    /// Commits an entry in every log through one machine. Returns whether that has succeeded.
    fn commit_everywhere(&self, _id: u64) -> bool {
        false
    }
    /// Makes the cluster continue without the `lost` machines. Returns whether that has succeeded.
    fn accept_loss(&self, _id: u64, _lost: &[u64]) -> bool {
        false
    }
    /// Whether the machine accepts writes, and is a voter or is not needed as one. Until then, corrupting
    /// another machine is unsafe.
    fn is_healthy(&self, id: u64) -> bool;
    /// Asks the other machines to remove this one from the cluster. Returns true once it is no longer a
    /// member.
    fn remove(&mut self, id: u64) -> bool;
    /// Clears the data of a removed machine, so that it joins as a new node at its next start. Returns its
    /// new name.
    fn reset_as_new(&mut self, id: u64) -> anyhow::Result<String>;
}

impl Machines for LocalCluster {
    fn count(&self) -> u64 {
        self.nodes().len() as u64
    }

    fn kill(&mut self, id: u64) -> anyhow::Result<()> {
        Self::kill(self, id)
    }

    fn signal(&mut self, id: u64, signal: Signal) -> anyhow::Result<()> {
        Self::signal(self, id, signal)
    }

    fn start(&mut self, id: u64) -> anyhow::Result<()> {
        self.restart(id)
    }

    fn is_running(&self, id: u64) -> bool {
        Self::is_running(self, id)
    }

    fn exited(&mut self) -> Vec<(u64, String)> {
        Self::reap_exited(self).into_iter().map(|(id, status)| (id, status.to_string())).collect()
    }

    fn transfer(&mut self, leader: u64, to: Option<u64>) -> anyhow::Result<()> {
        let mut client = self.connect(leader, REPLY_TIMEOUT)?;
        match to {
            Some(id) => client.expect(&["QUORATE", "FAILOVER", "TO", &id.to_string()])?,
            None => client.expect(&["QUORATE", "FAILOVER"])?,
        };
        Ok(())
    }

    fn move_keys(&mut self, id: u64, pick: u64) -> anyhow::Result<String> {
        let (mut client, mut rng) = (self.connect(id, POLL_TIMEOUT)?, fastrand::Rng::with_seed(pick));
        let shard = rng.usize(..admin::shards(&mut client).len().max(1)).to_string();
        let prefix =
            rng.choice(["account", "counter", "list", "queue", "register"]).expect("the list is not empty");
        let (keys, to) = match (rng.u8(..4), rng.u16(..12_000)) {
            (0, n) => (format!("{prefix}:{}..", n % 4), shard),
            (1, _) => (format!("{prefix}:0.."), "HASH".to_owned()),
            (_, first) => (format!("{first}-{}", first + 4384), shard),
        };
        client.expect(&["QUORATE", "SLOTS", "MOVE", &keys, "TO", &to])?;
        Ok(format!("keys moved: {keys} TO {to}"))
    }

    fn voters(&self, id: u64, pick: u64) -> Vec<u64> {
        let shards =
            self.connect(id, POLL_TIMEOUT).map(|mut client| admin::shards(&mut client)).unwrap_or_default();
        let voters =
            fastrand::Rng::with_seed(pick).choice(shards).map(|shard| shard.nodes).unwrap_or_default();
        self.nodes().iter().filter(|node| voters.contains(&node.number)).map(|node| node.id).collect()
    }

    fn commit_everywhere(&self, id: u64) -> bool {
        // The workload does not use this database.
        let flush =
            |mut client: Client| client.expect(&["SELECT", "9"]).and_then(|_| client.expect(&["FLUSHDB"]));
        self.connect(id, REPLY_TIMEOUT).and_then(flush).is_ok()
    }

    fn accept_loss(&self, id: u64, lost: &[u64]) -> bool {
        let numbers = Vec::from_iter(
            self.nodes().iter().filter(|node| lost.contains(&node.id)).map(|node| node.number.to_string()),
        );
        let line = Vec::from_iter(
            ["QUORATE", "RECOVER", "ACCEPT-LOSS"].into_iter().chain(numbers.iter().map(String::as_str)),
        );
        self.connect(id, RECOVER_TIMEOUT).and_then(|mut client| client.expect(&line)).is_ok()
    }

    fn is_healthy(&self, id: u64) -> bool {
        let number = self.nodes().iter().find(|node| node.id == id).map_or(id, |node| node.number);
        let works = || -> anyhow::Result<bool> {
            let mut client = self.connect(id, POLL_TIMEOUT)?;
            client.expect(&["SET", "torture:works", &id.to_string()])?;
            let reported = client.expect(&["CONFIG", "GET", "replication-factor"])?;
            let wanted: usize =
                reported.as_array().and_then(|pair| pair.last()?.as_str()).unwrap_or_default().parse()?;
            let voters: Vec<_> =
                admin::members(&mut client)?.iter().filter(|m| m.is_voter()).map(|m| m.id).collect();
            let have_copies =
                admin::shards(&mut client).iter().all(|shard| shard.nodes.len() >= voters.len());
            Ok(have_copies && (voters.contains(&number) || voters.len() >= wanted))
        };
        works().unwrap_or(false)
    }

    fn remove(&mut self, id: u64) -> bool {
        let number = self.nodes().iter().find(|node| node.id == id).map_or(id, |node| node.number);
        let others: Vec<u64> = self
            .nodes()
            .iter()
            .map(|node| node.id)
            .filter(|other| *other != id && Self::is_running(self, *other))
            .collect();
        others.into_iter().any(|other| {
            let Ok(mut client) = self.connect(other, REPLY_TIMEOUT) else { return false };
            match admin::members(&mut client) {
                // A node's member list may be stale. Trust it only if the node can still commit a write.
                Ok(members) if members.iter().all(|member| member.id != number) => {
                    client.expect(&["SET", "torture:removed", &number.to_string()]).is_ok()
                }
                Ok(_) => {
                    // This is refused while another membership change is in progress or there is no leader.
                    let _ = client.expect(&["QUORATE", "NODE", "REMOVE", &number.to_string()]);
                    false
                }
                Err(_) => false,
            }
        })
    }

    fn reset_as_new(&mut self, id: u64) -> anyhow::Result<String> {
        Self::reset_as_new_member(self, id)?;
        let node = self.nodes().iter().find(|node| node.id == id).context("a node of this cluster")?;
        Ok(format!("node {}", node.number))
    }
}

/// The meaning of a server's error codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorCodes {
    Quorate,
    Redis,
}

impl ErrorCodes {
    /// `Some(true)` if the code means "not applied", `Some(false)` if it means "may be applied", and `None`
    /// if it means neither.
    pub(crate) fn is_not_applied(self, code: &str) -> Option<bool> {
        match (self, code) {
            // A client that gets UNBLOCKED has popped nothing.
            (Self::Quorate, "CLUSTERDOWN" | "LOADING" | "MISCONF" | "EXECABORT" | "UNBLOCKED") => Some(true),
            // The first release used these codes instead of CLUSTERDOWN.
            (Self::Quorate, "NOQUORUM" | "OVERLOADED") => Some(true),
            (Self::Quorate, "UNKNOWN") => Some(false),
            (Self::Quorate, _) => None,
            (
                Self::Redis,
                "READONLY" | "MASTERDOWN" | "LOADING" | "NOREPLICAS" | "MISCONF" | "EXECABORT"
                | "CLUSTERDOWN",
            ) => Some(true),
            // Redis guarantees nothing for other errors.
            (Self::Redis, _) => Some(false),
        }
    }
}

/// How clients find a server.
#[derive(Clone)]
pub(crate) enum Route {
    /// Any of these nodes, by ID and address. The login determines whether clients use TLS.
    Nodes(Vec<(u64, String)>, Login),
    /// The primary that one of these Sentinels reports.
    Sentinels(Vec<String>),
}

impl Route {
    pub(crate) fn nodes(nodes: Vec<(u64, String)>) -> Self {
        Self::Nodes(nodes, Login::default())
    }

    /// Whether the system guarantees session consistency for READONLY reads on followers.
    pub(crate) fn reads_followers(&self) -> bool {
        matches!(self, Self::Nodes(..))
    }

    /// The error codes of the system.
    pub(crate) fn error_codes(&self) -> ErrorCodes {
        match self {
            Self::Nodes(..) => ErrorCodes::Quorate,
            Self::Sentinels(_) => ErrorCodes::Redis,
        }
    }

    /// Connects, and returns the node ID (0 if unknown) with the connection. `None` if this attempt failed.
    pub(crate) fn connect(&self, rng: &mut fastrand::Rng, timeout: Duration) -> Option<(u64, Client)> {
        match self {
            Self::Nodes(nodes, login) => {
                let (id, addr) = nodes.get(rng.usize(..nodes.len().max(1)))?;
                Some((*id, login.open(addr, timeout).ok()?))
            }
            Self::Sentinels(sentinels) => {
                let addr = primary(sentinels.get(rng.usize(..sentinels.len()))?)?;
                Some((0, Client::connect(&addr, None, timeout).ok()?))
            }
        }
    }
}

/// Asks a Sentinel for the address of the primary.
pub(crate) fn primary(sentinel: &str) -> Option<String> {
    let mut client = Client::connect(sentinel, None, SENTINEL_TIMEOUT).ok()?;
    let reply = client.expect(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", PRIMARY]).ok()?;
    let [host, port] = reply.as_array()? else { return None };
    Some(format!("{}:{}", host.as_str()?, Value::as_str(port)?))
}
