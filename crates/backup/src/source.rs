//! The node that backups are read from. The remote implementation is here; the one for the local node is in
//! `schedule`.

use std::io;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use quorate_client::Client;
use quorate_client::login::Login;
use quorate_env::Instant;
use quorate_replica::backup::position::OwnPosition;
use quorate_resp::Value;

use crate::cluster_clock::ClusterClock;

/// The timeout for snapshot requests. Writing a large snapshot is slow.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3600);
/// The timeout for all other requests.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// A node that has not been up to date for this long is left. Each node is used for at least as long, so that
/// the other shards are shipped while one has no quorum.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(10);

/// Describes a snapshot that is ready to be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SnapshotInfo {
    pub(crate) cluster: String,
    /// The index and term of its last entry.
    pub(crate) last: (u64, u64),
    pub(crate) bytes: u64,
}

/// A node that provides snapshots and log entries.
pub(crate) trait Source {
    type Snapshot: Snapshot + 'static;

    /// The cluster ID.
    async fn cluster(&mut self) -> anyhow::Result<String>;
    /// Gives the backups a new cluster ID, unless they have left `chain` already.
    async fn leave_chain(&mut self, chain: &str) -> anyhow::Result<()>;
    /// What the node knows of an index in its log.
    async fn position(&mut self, shard: usize, index: u64) -> anyhow::Result<OwnPosition>;
    /// The current number of shards.
    async fn shards(&mut self) -> anyhow::Result<usize>;
    /// Returns a handle with which another thread can take a snapshot.
    fn snapshot(&self) -> Self::Snapshot;
    /// The index in shard 0 at which an operator requested a base backup. Only a backup past this index
    /// satisfies the request.
    fn base_requested_at(&self) -> Option<u64> {
        None
    }
    /// Whether the node may be about to stop, so that buffered entries should be written now.
    fn may_stop(&self) -> bool {
        false
    }
    /// The node has every write acknowledged before this Unix time in milliseconds. A follower may lag
    /// behind.
    fn caught_up_ms(&mut self, _shard: usize) -> u64 {
        0
    }
    /// Whether [`Self::caught_up_ms`] advances.
    fn tracks_idle_logs(&self) -> bool {
        false
    }
    /// Whether a log has stopped answering the node, as one without a majority does.
    fn is_silent(&self, _shard: usize) -> bool {
        false
    }
    /// Whether the retention policy of the shipper is known to be current. A node that was cut off may have
    /// missed a change.
    fn has_current_policy(&self) -> bool {
        true
    }
    /// Sets `clock` to the cluster's time. Fails if the node is cut off, so that another one should be used.
    async fn check_contact(&mut self, _clock: &ClusterClock) -> anyhow::Result<()> {
        Ok(())
    }
    /// Returns the next entries after `index` of `term`, possibly none. `None` if the node's log does not
    /// continue from there.
    async fn log(&mut self, shard: usize, index: u64, term: u64) -> anyhow::Result<Option<Vec<u8>>>;
    /// Like [`Self::log`], from the other replicas, which need no leader for it. They may not have applied
    /// these entries, so the result serves only for comparisons.
    async fn committed_log(&mut self, _shard: usize, _index: u64, _term: u64) -> Option<Vec<u8>> {
        None
    }
}

/// A snapshot of all shards. It stays on the node's disk until this handle is dropped.
pub(crate) trait Snapshot: Send {
    /// Makes the node write the snapshot. It contains every write acknowledged before the call.
    async fn begin(&mut self) -> anyhow::Result<SnapshotInfo>;
    /// Reads the next chunk, which starts at `offset`.
    async fn read(&mut self, offset: u64) -> anyhow::Result<Vec<u8>>;
}

/// A node that is accessed over the network.
pub(crate) struct RemoteSource<'a> {
    login: &'a Login,
    addr: String,
    /// The connection for all requests except snapshots.
    connection: Client,
    /// False if the node runs a release without sharding. `None` until it was asked.
    supports_shards: Option<bool>,
    connected_at: Instant,
    /// When the node has last reported how long ago it was up to date.
    age_reported_at: Instant,
}

impl<'a> RemoteSource<'a> {
    pub(crate) fn connect(login: &'a Login, addr: &str) -> anyhow::Result<Self> {
        let connection = connect(login, addr, REPLY_TIMEOUT)?;
        Ok(Self {
            login,
            addr: addr.to_owned(),
            connection,
            supports_shards: None,
            connected_at: Instant::now(),
            age_reported_at: Instant::now(),
        })
    }

    pub(crate) fn client(&mut self) -> &mut Client {
        &mut self.connection
    }
}

fn connect(login: &Login, addr: &str, limit: Duration) -> anyhow::Result<Client> {
    login.open(addr, limit).with_context(|| format!("the node {addr}"))
}

impl Source for RemoteSource<'_> {
    type Snapshot = RemoteSnapshot;

    async fn leave_chain(&mut self, chain: &str) -> anyhow::Result<()> {
        self.connection.expect(&["QUORATE", "BACKUP", "FORK", chain]).context(
            "the location has backups of another history, and the node cannot start a new chain: use an \
             empty location",
        )?;
        Ok(())
    }

    async fn position(&mut self, shard: usize, index: u64) -> anyhow::Result<OwnPosition> {
        let command = ["QUORATE", "BACKUP", "POSITION", &index.to_string(), &shard.to_string()];
        let reply = self.connection.call(&command)?;

        match reply.as_error() {
            // Releases up to 0.2.0 have only their log as evidence.
            Some(error) if error.starts_with("ERR usage") => {
                return Ok(OwnPosition::Applied { term: None, digest: None });
            }
            Some(error) if error.starts_with("CLUSTERDOWN") => return Ok(OwnPosition::Lagging),
            Some(error) => bail!("{error}"),
            None => {}
        }

        let number = |value: &Value| value.as_int().map(i64::cast_unsigned);
        match reply.as_array() {
            Some([term, digest]) => Ok(OwnPosition::Applied { term: number(term), digest: number(digest) }),
            Some(_) => bail!("unexpected reply from the node: {reply:?}"),
            None => Ok(OwnPosition::BeyondEnd),
        }
    }

    async fn check_contact(&mut self, clock: &ClusterClock) -> anyhow::Result<()> {
        let reply = match self.connection.expect(&["QUORATE", "BACKUP", "TIME"]) {
            // Releases up to 0.2.0 report neither their time nor their contact.
            Err(error) if error.to_string().contains("ERR usage") => return Ok(()),
            reply => reply.map_err(explain)?,
        };
        let Some([time, age]) = reply.as_array() else { bail!("unexpected reply from the node: {reply:?}") };
        let number = |value: &Value| u64::try_from(value.as_int()?).ok();
        clock.set(number(time).context("the node did not report its time")?);

        // The node reports no age while a new shard elects its first leader.
        let age = number(age).map(Duration::from_millis);
        if age.is_some() {
            self.age_reported_at = Instant::now();
        }
        let is_current = age.unwrap_or_else(|| self.age_reported_at.elapsed()) < CONTACT_TIMEOUT;
        ensure!(
            is_current || self.connected_at.elapsed() < CONTACT_TIMEOUT,
            "the node {} has not reached a quorum for {} seconds, and may lack acknowledged writes",
            self.addr,
            CONTACT_TIMEOUT.as_secs()
        );
        Ok(())
    }

    async fn cluster(&mut self) -> anyhow::Result<String> {
        let cluster = self.connection.expect(&["QUORATE", "BACKUP", "CLUSTER"]).map_err(explain)?;
        Ok(cluster.as_str().context("the node did not report its cluster ID")?.to_owned())
    }

    async fn shards(&mut self) -> anyhow::Result<usize> {
        if self.supports_shards == Some(false) {
            return Ok(1);
        }
        match self.connection.expect(&["QUORATE", "BACKUP", "SHARDS"]) {
            Err(error) if error.to_string().contains("ERR usage") => {
                self.supports_shards = Some(false);
                Ok(1)
            }
            reply => {
                self.supports_shards = Some(true);
                let count = reply?.as_int().and_then(|count| u16::try_from(count).ok());
                Ok(count.context("the node did not report its number of shards")?.into())
            }
        }
    }

    fn snapshot(&self) -> Self::Snapshot {
        RemoteSnapshot { login: self.login.clone(), addr: self.addr.clone(), client: None }
    }

    async fn log(&mut self, shard: usize, index: u64, term: u64) -> anyhow::Result<Option<Vec<u8>>> {
        if self.supports_shards.is_none() {
            self.shards().await?;
        }

        let with_shard =
            ["QUORATE", "BACKUP", "LOG", &index.to_string(), &term.to_string(), &shard.to_string()];
        let [without_shard @ .., _] = &with_shard;
        let words: &[&str] = if self.supports_shards == Some(false) { without_shard } else { &with_shard };
        Ok(self.connection.expect(words)?.as_bytes().map(<[u8]>::to_vec))
    }
}

pub(crate) struct RemoteSnapshot {
    login: Login,
    addr: String,
    client: Option<Client>,
}

impl Snapshot for RemoteSnapshot {
    async fn begin(&mut self) -> anyhow::Result<SnapshotInfo> {
        let client = self.client.insert(connect(&self.login, &self.addr, SNAPSHOT_TIMEOUT)?);
        let info = client.expect(&["QUORATE", "BACKUP", "BEGIN"]).map_err(explain)?;
        parse_snapshot_info(&info).with_context(|| format!("unexpected reply from the node: {info:?}"))
    }

    async fn read(&mut self, offset: u64) -> anyhow::Result<Vec<u8>> {
        let Some(client) = &mut self.client else { bail!("no snapshot was started") };
        let piece = client.expect(&["QUORATE", "BACKUP", "READ", &offset.to_string()])?;
        Ok(piece.as_bytes().context("the node sent no snapshot data")?.to_vec())
    }
}

/// Replaces the error of a release without backups with advice.
fn explain(error: io::Error) -> io::Error {
    match error.to_string() {
        text if text.contains("unknown subcommand") => {
            io::Error::other("the node runs an older version that does not support backups: upgrade it first")
        }
        _ => error,
    }
}

fn parse_snapshot_info(reply: &Value) -> Option<SnapshotInfo> {
    let (pairs, _) = reply.as_array()?.as_chunks::<2>();
    let field = |name: &str| pairs.iter().find(|[key, _]| key.as_str() == Some(name)).map(|[_, value]| value);
    let number = |name| u64::try_from(field(name)?.as_int()?).ok();
    Some(SnapshotInfo {
        cluster: field("cluster")?.as_str()?.to_owned(),
        last: (number("index")?, number("term")?),
        bytes: number("bytes")?,
    })
}
