//! Encryption (TLS, by rustls): of clients, of HTTP, and between nodes.
//!
//! | file | holds |
//! |---|---|
//! | `files` | certificates and keys as people save them |
//! | `material` | what follows from them and the parameters |
//! | `deferred` | client certificates on the HTTP port |
//! | `nodes` | which certificates nodes believe of each other |
//! | `network` | the network of a node, some of whose connections are encrypted |
//! | `stream` | such a connection |
//! | `tool` | the command line's connections to such nodes |
//! | `authority` | certificates for those who have none |
//!
//! Files are looked at every ten seconds, at SIGHUP and at CONFIG SET. What fits takes the place of what was there, for new connections;
//! anything else is reported, and the old stays. Connections are greeted on a thread of their own (R107): a thousand clients that come at
//! once, at a millisecond each, would end every heartbeat.

pub(crate) mod authority;
mod deferred;
mod files;
mod material;
mod network;
mod nodes;
mod stream;
pub(crate) mod tool;

use std::future::Future;
use std::io;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use quorate_cluster::config::{Change, Config};
use quorate_env::{Stream, clock, timeout};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use self::material::{Material, Stamp};
pub(crate) use self::network::{TlsNetwork, begins_encrypted};
use self::stream::Encrypted;

/// How often the files are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// Whoever connects has said everything that it takes by then.
const GREETING_TIME: Duration = Duration::from_secs(5);

/// Who is at the other end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Whom {
    /// A client of the database.
    Client,
    /// Another node of the cluster.
    Node,
}

/// What a node encrypts with.
pub(crate) struct Tls {
    config: Config,
    current: RwLock<Current>,
    /// Where connections are greeted; started with the first.
    greeter: OnceLock<Handle>,
}

#[derive(Default)]
struct Current {
    /// None: there is no certificate.
    material: Option<Arc<Material>>,
    /// What the files looked like when they were last read.
    stamp: Stamp,
}

impl Tls {
    /// Reads the files that the parameters name.
    ///
    /// # Errors
    /// What is wrong with them, and which parameter names them.
    pub(crate) fn new(config: Config) -> anyhow::Result<Arc<Self>> {
        let (stamp, material) = (Stamp::of(&config, &[]), Material::load(&config, &[]));
        let material = material.map_err(|(name, why)| anyhow::anyhow!("{name}: {why}"))?.map(Arc::new);
        let current = RwLock::new(Current { material, stamp });
        let tls = Arc::new(Self { config: config.clone(), current, greeter: OnceLock::new() });
        let judged = config.clone();
        config.judge_with(move |changes| {
            match changes.iter().any(|change| change.name.starts_with("tls-")) {
                true => Material::load(&judged, changes).map(|_| ()),
                false => Ok(()),
            }
        });
        let told = Arc::downgrade(&tls);
        config.on_change(move |change: &Change| {
            if let Some(tls) = told.upgrade().filter(|_| change.name.starts_with("tls-")) {
                tls.look(true);
            }
        });
        Ok(tls)
    }

    /// Takes new files in for as long as the node runs.
    pub(crate) async fn follow(self: Arc<Self>) -> io::Result<()> {
        let mut hangup = signal(SignalKind::hangup())?;
        loop {
            let is_told = timeout(LOOK_EVERY, hangup.recv()).await.is_ok();
            self.look(is_told);
        }
    }

    /// Reads the files if they have changed, or in any case if `again`.
    fn look(&self, again: bool) {
        let stamp = Stamp::of(&self.config, &[]);
        if !again && stamp == self.current.read().unwrap_or_else(PoisonError::into_inner).stamp {
            return;
        }
        let loaded = Material::load(&self.config, &[]);
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        current.stamp = stamp;
        match loaded {
            Ok(material) => {
                if let Some(material) = &material {
                    tracing::info!("the certificate in force is good until {}", material.until());
                }
                current.material = material.map(Arc::new);
            }
            Err((name, why)) => {
                tracing::error!("{name}: {why}. New connections go on with what was there before")
            }
        }
    }

    fn material(&self) -> Option<Arc<Material>> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).material.clone()
    }

    /// When the certificate ends, in seconds since 1970.
    pub(crate) fn ends(&self) -> Option<i64> {
        self.material().map(|material| material.ends)
    }

    /// What an operator should know of the certificate.
    pub(crate) fn warning(&self) -> Option<String> {
        /// So long before its end it is pointed out.
        const EARLY_S: i64 = 14 * 24 * 3600;
        let material = self.material()?;
        let left = material.ends - (clock::wall_ms() / 1000).cast_signed();
        let days = left / (24 * 3600);
        match left {
            ..=0 => Some(format!(
                "the certificate of this node has ended on {}: clients that look at it do not connect",
                material.until()
            )),
            1..EARLY_S => {
                Some(format!("the certificate of this node ends in {days} days, on {}", material.until()))
            }
            _ => None,
        }
    }

    /// Greets whoever has connected.
    pub(crate) async fn accept(&self, stream: Stream, whom: Whom) -> io::Result<Stream> {
        let material = self.material().ok_or_else(no_certificate)?;
        let acceptor = TlsAcceptor::from(match whom {
            Whom::Client => material.clients.clone(),
            Whom::Node => material.nodes.clone(),
        });
        Ok(Box::new(self.greet(async move { Encrypted::new(acceptor.accept(stream).await?.into()) }).await?))
    }

    /// Completes the handshake of an HTTP caller. Also returns whether the caller has presented a valid client certificate.
    pub(crate) async fn accept_http(&self, stream: Stream) -> io::Result<(Stream, bool)> {
        let material = self.material().ok_or_else(no_certificate)?;
        self.greet(async move {
            let stream = TlsAcceptor::from(material.http.clone()).accept(stream).await?;
            let presented = material.http_verifier.as_ref().zip(stream.get_ref().1.peer_certificates());
            let is_verified = presented.is_some_and(|(verifier, chain)| verifier.trusts(chain));
            let mut stream = Encrypted::new(stream.into())?;
            if !is_verified {
                stream.forget_name();
            }
            Ok((Box::new(stream) as Stream, is_verified))
        })
        .await
    }

    /// Greets another node that was called at this address.
    async fn connect(&self, stream: Stream, addr: &str) -> io::Result<Stream> {
        let material = self.material().ok_or_else(no_certificate)?;
        let connector = TlsConnector::from(material.calling.clone());
        let name = material::name_of(addr)?;
        Ok(Box::new(
            self.greet(async move { Encrypted::new(connector.connect(name, stream).await?.into()) }).await?,
        ))
    }

    /// Greets on the thread that is there for it.
    async fn greet<T: Send + 'static>(
        &self,
        greeting: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let greeter = match self.greeter.get() {
            Some(greeter) => greeter,
            None => {
                let new = start_greeter()?;
                self.greeter.get_or_init(|| new)
            }
        };
        let mut task = greeter.spawn(greeting);
        match timeout(GREETING_TIME, &mut task).await {
            Ok(ended) => ended.map_err(io::Error::other)?,
            Err(_) => {
                task.abort();
                Err(io::Error::new(io::ErrorKind::TimedOut, "it did not greet in time"))
            }
        }
    }
}

fn no_certificate() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "this node has no certificate (tls-cert-file)")
}

/// A thread that does nothing but greet.
#[allow(clippy::disallowed_methods, reason = "the threads of the process are the server's")]
fn start_greeter() -> io::Result<Handle> {
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new()
        .name("tls".to_owned())
        .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}
