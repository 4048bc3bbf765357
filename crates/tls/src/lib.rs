//! TLS with rustls, for clients, HTTP and the cluster bus.
//!
//! | module | contents |
//! |---|---|
//! | `parameters` | reads the `tls-*` parameters |
//! | `files` | reads certificate and key files |
//! | `material` | builds the rustls configurations from the files and parameters |
//! | `trust` | verifies a peer's certificate, and completes chains |
//! | `x509` | parses certificates and verifies signatures |
//! | `expiry` | the warning before a node's certificate or a CA expires |
//! | `cause`, `failures` | explain and log failed handshakes |
//! | `deferred` | client certificates on the HTTP port |
//! | `nodes` | the rules for certificates between nodes |
//! | `network` | the `Network` that adds TLS to a node's connections |
//! | `stream` | an established TLS connection |
//! | [`client`] | TLS for the subcommands and the proxy |
//! | `client_files` | reloads their CA and certificate |
//! | [`ca`] | `quorate tls`, a minimal private CA |
//!
//! The files are reloaded when they change (checked every 10 seconds), at SIGHUP and at CONFIG SET. Valid
//! files apply to new connections. Invalid ones are logged, and the previous configuration stays in use.
//!
//! Handshakes run on a dedicated thread (R107). At 1 ms each, 1,000 clients that connect at once would
//! otherwise block Raft heartbeats.

pub mod ca;
mod cause;
pub mod client;
mod client_files;
mod deferred;
mod expiry;
mod failures;
mod files;
mod material;
mod network;
mod nodes;
mod parameters;
mod stream;
mod trust;
mod x509;

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use quorate_env::{Instant, Stream, clock, timeout};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, server};

use failures::Link;
use material::{CA_FILE, Material, Stamp};
use stream::EncryptedStream;

pub use network::{TlsNetwork, begins_encrypted};
pub use parameters::{InvalidParameter, Parameters};

/// How often the files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// The time within which a peer must complete the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The kind of peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerKind {
    /// A client of the database.
    Client,
    /// Another node of the cluster.
    Node,
}

/// The TLS configuration of a node or a proxy, which can be reloaded at run time.
pub struct Tls {
    parameters: Box<Parameters<'static>>,
    encode_refusal: fn(&str) -> Vec<u8>,
    current: RwLock<Current>,
    /// The runtime of the handshake thread, which is started on first use.
    handshake_runtime: OnceLock<Handle>,
}

#[derive(Default)]
struct Current {
    /// `None` if no certificate is configured.
    material: Option<Arc<Material>>,
    /// The state of the files when they were last read.
    stamp: Stamp,
}

impl Tls {
    /// Loads the files that the parameters name. `encode_refusal` encodes the reason for a node that connects
    /// without TLS.
    ///
    /// # Errors
    /// If a file is missing or invalid.
    pub fn new(
        parameters: Box<Parameters<'static>>,
        encode_refusal: fn(&str) -> Vec<u8>,
    ) -> Result<Self, InvalidParameter> {
        let stamp = Stamp::of(&parameters);
        let material = Material::load(&parameters)?.map(Arc::new);
        let current = RwLock::new(Current { material, stamp });
        Ok(Self { parameters, encode_refusal, current, handshake_runtime: OnceLock::new() })
    }

    /// Checks parameters before they are set.
    ///
    /// # Errors
    /// Those of [`Self::new`].
    pub fn validate(parameters: &Parameters<'_>) -> Result<(), InvalidParameter> {
        Material::load(parameters).map(|_| ())
    }

    /// Reloads changed files and logs warnings, for the lifetime of the process.
    pub async fn watch_files(self: Arc<Self>) -> io::Result<()> {
        let mut hangup = signal(SignalKind::hangup())?;
        let (mut flushed, mut logged) = (Instant::now(), None);
        loop {
            let warning = self.warning();
            if let Some(warning) = warning.as_ref().filter(|_| warning != logged) {
                tracing::warn!("{warning}");
            }
            logged = warning;
            let got_sighup = timeout(RELOAD_INTERVAL, hangup.recv()).await.is_ok();
            self.reload(got_sighup);
            if flushed.elapsed() >= failures::PERIOD {
                flushed = Instant::now();
                failures::flush();
            }
        }
    }

    /// Reloads the files if they have changed, or unconditionally if `force` is set.
    pub fn reload(&self, force: bool) {
        let stamp = Stamp::of(&self.parameters);
        if !force && stamp == self.current.read().unwrap_or_else(PoisonError::into_inner).stamp {
            return;
        }
        let loaded = Material::load(&self.parameters);
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        let is_new = std::mem::replace(&mut current.stamp, stamp) != Stamp::default();
        // The CA's clock may be ahead. Unless the operator forces the reload, the old certificate stays in
        // use until the new one is valid.
        if let (Ok(Some(new)), Some(old)) = (&loaded, &current.material)
            && !force
            && new.not_before() > now_s()
            && (old.not_before()..=old.not_after()).contains(&now_s())
        {
            if is_new {
                tracing::warn!(
                    "the new TLS files take effect at {}, when the certificate becomes valid",
                    expiry::date(new.not_before())
                );
            }
            current.stamp = Stamp::default();
            return;
        }
        match loaded {
            Ok(material) => {
                if let Some(material) = &material {
                    tracing::info!(
                        "loaded the TLS files; the certificate expires at {}",
                        expiry::date(material.not_after())
                    );
                }
                current.material = material.map(Arc::new);
            }
            Err((name, why)) => {
                tracing::error!("{name}: {why}. New connections keep using the previous TLS files")
            }
        }
    }

    fn material(&self) -> Option<Arc<Material>> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).material.clone()
    }

    /// When the certificate expires, in Unix seconds.
    pub fn expires_at(&self) -> Option<i64> {
        self.material().map(|material| material.not_after())
    }

    /// When the expiry warning begins, in Unix seconds.
    pub fn renewal_due(&self) -> Option<i64> {
        let material = self.material()?;
        let of_ca = material.ca_expiry.as_ref().map(|ca| ca.renewal_due);
        material.validity.iter().map(expiry::Validity::renewal_due).chain(of_ca).min()
    }

    /// A warning if the certificate or a CA expires soon or has expired, or if the certificate is not valid
    /// yet.
    pub fn warning(&self) -> Option<String> {
        let (material, now) = (self.material()?, now_s());
        let own = material.validity.iter().find_map(|validity| validity.warning(now));
        let of_ca = material.ca_expiry.as_ref().and_then(|ca| ca.warning(now));
        own.into_iter().chain(of_ca).reduce(|own, of_ca| format!("{own}; {of_ca}"))
    }

    /// Completes the handshake of a client or a node. A failure is logged.
    async fn accept(&self, stream: Stream, peer_kind: PeerKind, from: SocketAddr) -> io::Result<Stream> {
        let material = self.material();
        // Active-active regions call the client port, and the handshake cannot tell them from clients.
        let has_regions = peer_kind == PeerKind::Client && !(self.parameters)("region-secret").is_empty();
        let accepted = self.run_handshake(async move {
            let material = material.ok_or_else(no_certificate)?;
            let config = match peer_kind {
                PeerKind::Client if has_regions => &material.clients_and_regions,
                PeerKind::Client => &material.clients,
                PeerKind::Node => &material.nodes,
            };
            let stream = handshake(config.clone(), stream).await?;

            let verifier = material.deferred_verifier.as_ref().filter(|_| has_regions);
            let presented = verifier.zip(stream.get_ref().1.peer_certificates());
            let has_expired = presented.is_some_and(|(verifier, chain)| verifier.verify(chain).is_err());

            let mut stream = EncryptedStream::new(stream.into())?;
            if has_expired {
                stream.mark_expired();
            }
            Ok(stream)
        });
        let link = if peer_kind == PeerKind::Client { Link::Client } else { Link::FromNode };
        Ok(Box::new(accepted.await.inspect_err(|error| log_failure(link, from, error))?))
    }

    /// Completes the handshake of an HTTP caller. Also returns whether the caller has presented a valid
    /// client certificate.
    pub async fn accept_http(&self, stream: Stream, from: SocketAddr) -> io::Result<(Stream, bool)> {
        let material = self.material();
        let accepted = self.run_handshake(async move {
            let material = material.ok_or_else(no_certificate)?;
            let stream = handshake(material.http.clone(), stream).await?;
            let presented = material.deferred_verifier.as_ref().zip(stream.get_ref().1.peer_certificates());
            let verification = presented.map(|(verifier, chain)| verifier.verify(chain));
            if let Some(Err(error)) = &verification {
                failures::record(Link::HttpCertificate, &from.to_string(), &cause::of_tls(error, CA_FILE));
            }
            let is_verified = matches!(verification, Some(Ok(())));
            let mut stream = EncryptedStream::new(stream.into())?;
            if !is_verified {
                stream.forget_name();
            }
            Ok((Box::new(stream) as Stream, is_verified))
        });
        accepted.await.inspect_err(|error| log_failure(Link::Http, from, error))
    }

    /// Performs the client handshake with the node at `addr`.
    async fn connect(&self, stream: Stream, addr: &str) -> io::Result<Stream> {
        let material = self.material().ok_or_else(no_certificate)?;
        let connector = TlsConnector::from(material.outbound.clone());
        let name = material::server_name(addr)?;
        let connected =
            self.run_handshake(
                async move { EncryptedStream::new(connector.connect(name, stream).await?.into()) },
            );
        Ok(Box::new(connected.await?.dialed(addr)))
    }

    /// Runs a handshake on the handshake thread, with a timeout.
    async fn run_handshake<T: Send + 'static>(
        &self,
        future: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let handshake_runtime = match self.handshake_runtime.get() {
            Some(handshake_runtime) => handshake_runtime,
            None => {
                let new = start_handshake_thread()?;
                self.handshake_runtime.get_or_init(|| new)
            }
        };
        let mut task = handshake_runtime.spawn(future);
        match timeout(HANDSHAKE_TIMEOUT, &mut task).await {
            Ok(ended) => ended.map_err(io::Error::other)?,
            Err(_) => {
                task.abort();
                Err(io::Error::new(io::ErrorKind::TimedOut, "the handshake timed out"))
            }
        }
    }
}

/// The server's side of a handshake. Fails with [`io::ErrorKind::ConnectionAborted`] if the peer closes the
/// connection before its ClientHello, as a port probe does.
async fn handshake(config: Arc<ServerConfig>, stream: Stream) -> io::Result<server::TlsStream<Stream>> {
    match LazyConfigAcceptor::new(Acceptor::default(), stream).await {
        Ok(hello) => hello.into_stream(config).await,
        Err(error) if cause::is_closed(&error) => Err(io::ErrorKind::ConnectionAborted.into()),
        Err(error) => Err(error),
    }
}

/// Logs a failed inbound handshake.
fn log_failure(link: Link, from: SocketAddr, error: &io::Error) {
    if error.kind() != io::ErrorKind::ConnectionAborted {
        failures::record(link, &from.to_string(), &cause::of(error, CA_FILE));
    }
}

/// Logs a failed handshake with the node at `addr`, and returns an error that explains it. `ca` names the
/// setting with the trusted certificates.
fn dial_failure(addr: &str, error: &io::Error, ca: &str) -> io::Error {
    let cause = cause::of(error, ca);
    failures::record(Link::ToNode, addr, &cause);
    // The cluster bus raises a warning if errors of this kind persist.
    io::Error::new(io::ErrorKind::PermissionDenied, format!("the TLS handshake failed: {cause}"))
}

fn now_s() -> i64 {
    (clock::wall_ms() / 1000).cast_signed()
}

fn no_certificate() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "this node has no certificate (tls-cert-file)")
}

/// Starts the handshake thread.
#[allow(clippy::disallowed_methods, reason = "handshakes need a real thread")]
fn start_handshake_thread() -> io::Result<Handle> {
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new()
        .name("tls".to_owned())
        .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the test writes the operator's files")]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn a_certificate_that_is_not_valid_yet_replaces_a_valid_one_only_on_request() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pair.pem");
        let install = |from: i32, to: i32| {
            let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
            (params.not_before, params.not_after) = (date_time_ymd(from, 1, 1), date_time_ymd(to, 1, 1));
            let new = dir.path().join("new");
            std::fs::write(&new, params.self_signed(&key).unwrap().pem() + &key.serialize_pem()).unwrap();
            std::fs::rename(new, &file).unwrap();
            Some(params.not_after.unix_timestamp())
        };
        let first = install(2020, 2200);
        let path = file.to_str().unwrap().to_owned();
        let parameters = move |name: &str| match name {
            "tls-cert-file" | "tls-key-file" => path.clone(),
            "tls-auth-clients" | "tls-cluster" => "no".to_owned(),
            _ => String::new(),
        };
        let tls = Tls::new(Box::new(parameters), |why| why.into()).unwrap();
        let early = install(2199, 2201);
        tls.reload(false);
        assert_eq!((tls.expires_at(), tls.warning()), (first, None));
        tls.reload(true);
        assert_eq!(tls.expires_at(), early);
        assert!(tls.warning().unwrap().contains("not valid before 2199"));
        let valid = install(2020, 2202);
        tls.reload(false);
        assert_eq!(tls.expires_at(), valid);
    }
}
