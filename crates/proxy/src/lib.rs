//! A stateless proxy that gives a cluster one address.
//!
//! Each client has a *primary session* at one node, which checks its ACL permissions and executes its
//! commands. If that node fails, the proxy opens a new primary session elsewhere and replays the session
//! state. The reads of READONLY connections are balanced across the nodes that are ready and not lagging.
//!
//! | module | contents |
//! |---|---|
//! | `nodes`, `discovery` | the proxy's view of the cluster; topology polling and health checks |
//! | `balance` | load-balancing policies for reads |
//! | `relay` | forwards a client's commands, and handles retries and failover |
//! | `session_state` | classifies commands, and records the session state to replay |
//! | `client`, `link` | the connections to clients and to nodes |

mod balance;
mod client;
pub(crate) mod discovery;
mod link;
mod nodes;
mod relay;
pub(crate) mod session_state;

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_env::{BoxFuture, Budget, Listener, Stream, clock};
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;

use nodes::Nodes;

pub use balance::Balance;
pub use nodes::NodeHealth;

/// Connects to the client port of a node.
pub type Dial = Box<dyn Fn(String) -> BoxFuture<'static, io::Result<Stream>> + Send + Sync>;

/// The configuration of a proxy.
pub struct Options {
    /// Seed addresses. The other nodes are discovered through them.
    pub cluster: Vec<String>,
    /// Opens connections to nodes.
    pub dial: Dial,
    /// The AUTH arguments for the proxy's own queries; empty for no authentication. Clients authenticate
    /// themselves.
    pub login: Vec<String>,
    /// The load-balancing policy for reads.
    pub balance: Balance,
    /// The proxy's zone; empty if unknown.
    pub zone: String,
    /// A node gets no reads while its replication lag exceeds this.
    pub lag_max: Duration,
    /// The maximum number of clients.
    pub clients_max: usize,
    /// Whether the proxy's TLS port accepts only clients with a certificate.
    pub requires_certificates: bool,
    /// The memory budget for buffered commands and replies.
    pub memory: Budget,
}

/// A running proxy, shared by all its client connections.
pub struct Proxy {
    options: Options,
    nodes: Nodes,
    client_permits: Arc<Semaphore>,
    accepted: AtomicU64,
    rejected: AtomicU64,
}

/// Connection counters of a proxy.
#[derive(Debug, Clone, Copy, Default)]
pub struct Clients {
    /// Clients connected now.
    pub connected: usize,
    /// The maximum number of clients.
    pub most: usize,
    /// Connections accepted since the start.
    pub accepted: u64,
    /// Connections rejected because the maximum was reached.
    pub rejected: u64,
}

impl Proxy {
    /// Creates a proxy and starts cluster discovery on the current runtime.
    #[must_use]
    pub fn start(options: Options) -> Arc<Self> {
        let client_permits = Arc::new(Semaphore::new(options.clients_max));
        let proxy = Arc::new(Self {
            options,
            nodes: Nodes::default(),
            client_permits,
            accepted: 0.into(),
            rejected: 0.into(),
        });
        tokio::spawn(discovery::watch_cluster(proxy.clone()));
        proxy
    }

    /// Accepts and serves clients.
    pub fn serve(self: Arc<Self>, mut listener: Box<dyn Listener>) -> BoxFuture<'static, Infallible> {
        Box::pin(async move {
            loop {
                match (listener.accept().await, self.client_permits.clone().try_acquire_owned()) {
                    (Ok((stream, from)), Ok(permit)) => {
                        self.accepted.fetch_add(1, Ordering::Relaxed);
                        let has_certificate = stream.tls_peer().is_some_and(|secured| {
                            self.options.requires_certificates || secured.name.is_some()
                        });
                        let peer =
                            link::Peer { is_local: from.ip().to_canonical().is_loopback(), has_certificate };
                        let relay = relay::Relay::new(self.clone(), stream, peer);
                        tokio::spawn(async move {
                            relay.serve_client().await;
                            drop(permit);
                        });
                    }
                    (Ok((mut stream, _)), Err(_)) => {
                        self.rejected.fetch_add(1, Ordering::Relaxed);
                        tokio::spawn(async move {
                            stream.write_all(b"-ERR max number of clients reached\r\n").await?;
                            stream.shutdown().await
                        });
                    }
                    (Err(error), _) => {
                        tracing::warn!(%error, "cannot accept a client");
                        clock::sleep(Duration::from_millis(50)).await;
                    }
                }
            }
        })
    }

    /// The current connection counters.
    #[must_use]
    pub fn clients(&self) -> Clients {
        let [accepted, rejected] =
            [&self.accepted, &self.rejected].map(|count| count.load(Ordering::Relaxed));
        let most = self.options.clients_max;
        Clients { connected: most - self.client_permits.available_permits(), most, accepted, rejected }
    }

    /// The nodes that serve clients.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeHealth> {
        self.nodes.all()
    }

    /// Why the proxy is not ready for clients, or `None` if it is.
    #[must_use]
    pub fn not_ready(&self) -> Option<String> {
        self.nodes.not_ready()
    }
}
