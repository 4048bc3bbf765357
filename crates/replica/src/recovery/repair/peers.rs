//! The cluster bus of a node that is being repaired: it asks its peers for good copies, and serves them its
//! own.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_bus::secret::Secret;
use quorate_env::{Env, Instant, Listener, Stream, clock, timeout};
use quorate_log::{ShardId, find_payload};

use crate::advice::REPLACE_NODE_ADVICE;
use crate::identity::Identity;
use crate::identity::credentials::HelloExtension;
use crate::raft::repair_source::read_peers_file;
use crate::recovery::data_directory::{snapshot_dir, snapshot_files};
use crate::snapshot::DIVERGED_FILE;
use crate::transport::repair::{CONNECT_TIMEOUT, Download, GoodCopy, RepairRequest, read_request, respond};
use crate::transport::{Dialer, Keyring, handshake, listening};

/// The pause between two rounds of requests.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// After this long without a good copy, and at this interval from then on, the node logs what it waits for.
const WARN_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of connections served concurrently.
const CALLERS_MAX: usize = 64;

/// The connections of a node that has not started Raft.
pub(super) struct RepairPeers {
    env: Env,
    identity: Arc<Identity>,
    secret: Secret,
    bus: SocketAddr,
    join: Vec<String>,
    listener: Option<Box<dyn Listener>>,
}

/// Sends repair requests to all known peers.
pub(super) struct Client {
    pub(super) dialer: Dialer,
    pub(super) addrs: BTreeSet<String>,
}

impl Client {
    /// Asks one peer after the other, until `receive` accepts a response. Also returns the address of that
    /// peer.
    pub(super) async fn first<T>(
        &self,
        request: RepairRequest,
        receive: impl AsyncFn(Download) -> io::Result<Option<T>>,
    ) -> Option<(T, String)> {
        self.first_except(&[], request, receive).await
    }

    /// A client for one of the peers.
    pub(super) fn only(&self, addr: &str) -> Self {
        Self { dialer: self.dialer.clone(), addrs: [addr.to_owned()].into() }
    }

    /// Asks one peer after the other, except the `excluded` ones, until `receive` accepts a response. Also
    /// returns the address of that peer.
    pub(super) async fn first_except<T>(
        &self,
        excluded: &[String],
        request: RepairRequest,
        receive: impl AsyncFn(Download) -> io::Result<Option<T>>,
    ) -> Option<(T, String)> {
        for addr in self.addrs.iter().filter(|addr| !excluded.contains(addr)) {
            let received = match self.dialer.request_repair(addr, request).await {
                Ok(Some(download)) => receive(download).await,
                Ok(None) => Ok(None),
                Err(error) => Err(error),
            };
            match received {
                Ok(Some(copy)) => return Some((copy, addr.clone())),
                Ok(None) => {}
                Err(error) => tracing::debug!(addr, %error, ?request, "a repair request has failed"),
            }
        }
        None
    }
}

impl RepairPeers {
    pub(super) fn new(
        env: Env,
        identity: Arc<Identity>,
        secret: Secret,
        bus: SocketAddr,
        join: Vec<String>,
    ) -> Self {
        Self { env, identity, secret, bus, join, listener: None }
    }

    pub(super) fn into_listener(self) -> Option<Box<dyn Listener>> {
        self.listener
    }

    /// The recorded addresses of the other members and, if there may be any, those to join.
    fn addrs(&self) -> io::Result<BTreeSet<String>> {
        let recorded = read_peers_file(&self.env, self.identity.dir())?;
        // An empty file says that there is no other member. A missing file says nothing.
        let is_alone = recorded.as_ref().is_some_and(bytes::Bytes::is_empty);
        let recorded = String::from_utf8_lossy(&recorded.unwrap_or_default()).into_owned();

        let mut addrs = BTreeSet::from_iter(recorded.lines().map(str::to_owned));
        if !is_alone {
            addrs.extend(self.join.iter().cloned());
        }
        Ok(addrs)
    }

    fn client(&self) -> io::Result<Client> {
        let keyring = Keyring::open(&self.env, &self.identity, self.secret.clone());
        let addrs = self.addrs()?;
        Ok(Client {
            dialer: Dialer { env: self.env.clone(), identity: self.identity.clone(), keyring },
            addrs,
        })
    }

    /// Repeats `attempt` until it succeeds, and serves other nodes meanwhile. Returns `None` at once if no
    /// peer is known.
    pub(super) async fn wait_for<T>(
        &mut self,
        damage: &impl Display,
        attempt: impl AsyncFn(&Client) -> Option<T>,
    ) -> io::Result<Option<T>> {
        let client = self.client()?;
        if client.addrs.is_empty() {
            return Ok(None);
        }

        tracing::warn!("found damaged data, and asking the other nodes for a good copy: {damage}");
        let listener = match &mut self.listener {
            Some(listener) => listener,
            none => none.insert(self.env.net.listen_nodes(self.bus, listening()).await?),
        };

        let attempts = async {
            let mut warned = Instant::now();
            loop {
                if let Some(found) = attempt(&client).await {
                    return found;
                }
                if warned.elapsed() >= WARN_INTERVAL {
                    warned = Instant::now();
                    tracing::warn!(
                        "no node has provided a good copy yet: {damage}. Start the other nodes. \
                         {REPLACE_NODE_ADVICE}"
                    );
                }
                clock::sleep(RETRY_INTERVAL).await;
            }
        };

        // All nodes may be damaged at once, and would wait for each other unless they serve meanwhile.
        tokio::select! {
            biased;
            found = attempts => Ok(Some(found)),
            never = serve(&mut **listener, &client.dialer) => match never {},
        }
    }
}

/// Serves repair requests from the files in the data directory. Every other connection is closed.
async fn serve(listener: &mut dyn Listener, own: &Dialer) -> Infallible {
    let mut callers = FuturesUnordered::new();
    loop {
        let is_full = callers.len() >= CALLERS_MAX;
        tokio::select! {
            biased;
            Some(_) = callers.next() => {}
            accepted = listener.accept(), if !is_full => match accepted {
                Ok((stream, _)) => callers.push(serve_one(stream, own)),
                Err(_) => clock::sleep(RETRY_INTERVAL).await,
            },
        }
    }
}

async fn serve_one(mut stream: Stream, Dialer { env, identity, keyring }: &Dialer) -> io::Result<()> {
    let secrets = keyring.bound_to(&stream);
    let nonce = handshake::nonce(&*env.random);
    let accept = handshake::accept(&mut stream, &secrets, nonce, identity.hello_extension());
    let Ok(Ok(caller)) = timeout(CONNECT_TIMEOUT, accept).await else { return Ok(()) };
    if !caller.hello.extension.is_some_and(HelloExtension::is_repair) {
        return Ok(());
    }

    let copy = match read_request(&caller, &mut stream, identity).await? {
        RepairRequest::Entry { shard, index, term } => {
            find_payload(&*env.disk, &identity.dir().join("log"), ShardId(shard), (index, term))?
                .map(GoodCopy::Bytes)
        }
        RepairRequest::Snapshot { shard, index, is_for_witness: false } => {
            let newest = snapshot_files(env, identity.dir(), ShardId(shard))?.pop();
            // The snapshots of a diverged replica have valid checksums, but the wrong contents.
            let mark = snapshot_dir(identity.dir(), ShardId(shard)).join(DIVERGED_FILE);
            let is_good = env.disk.len(&mark)?.is_none();
            newest.filter(|((last, _), _)| is_good && *last >= index).map(|(_, file)| GoodCopy::File(file))
        }
        RepairRequest::Snapshot { .. }
        | RepairRequest::MayDiscard
        | RepairRequest::History { .. }
        | RepairRequest::LogAfter { .. } => None,
    };
    respond(env, &mut stream, copy).await
}
