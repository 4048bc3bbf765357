//! Builds the rustls configuration for each kind of connection from the files and the parameters.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::NoClientAuth;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion};

use crate::deferred::DeferredVerifier;
use crate::expiry::{CaExpiry, Validity};
use crate::files::{self, certificates, list_files};
use crate::nodes::{NodeClientVerifier, NodeServerVerifier};
use crate::parameters::{BusTlsMode, ClientCertMode, InvalidParameter, Parameters, path};
use crate::trust::{Trust, provider};
use crate::x509;

const CERT: &str = "tls-cert-file";
const KEY: &str = "tls-key-file";
const CLIENT_CERT: &str = "tls-client-cert-file";
const CLIENT_KEY: &str = "tls-client-key-file";
pub(crate) const CA_FILE: &str = "tls-ca-cert-file";
const CA_DIR: &str = "tls-ca-cert-dir";
const PROTOCOLS: &str = "tls-protocols";

/// The rustls configurations for clients, HTTP, and inbound and outbound bus connections.
pub(crate) struct Material {
    pub(crate) clients: Arc<ServerConfig>,
    /// Like `clients`, with the grace period for the nodes of other active-active regions.
    pub(crate) clients_and_regions: Arc<ServerConfig>,
    pub(crate) http: Arc<ServerConfig>,
    /// Verifies a client certificate after the handshake. `None` if clients are not asked for one.
    pub(crate) deferred_verifier: Option<Arc<DeferredVerifier>>,
    pub(crate) nodes: Arc<ServerConfig>,
    pub(crate) outbound: Arc<ClientConfig>,
    /// The validity of the node's server certificate and of its client certificate.
    pub(crate) validity: [Validity; 2],
    /// The CA that is first due for rotation.
    pub(crate) ca_expiry: Option<CaExpiry>,
}

/// The stamps of all configured files, to detect changes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Stamp(Vec<Option<files::FileStamp>>);

impl Stamp {
    pub(crate) fn of(parameters: &Parameters<'_>) -> Self {
        let names = [CERT, KEY, CLIENT_CERT, CLIENT_KEY, CA_FILE];
        let mut paths: Vec<PathBuf> = names.iter().filter_map(|name| path(parameters, name)).collect();
        if let Some(dir) = path(parameters, CA_DIR) {
            paths.extend(list_files(&dir).unwrap_or_default());
        }
        Self(paths.iter().map(|path| files::file_stamp(path)).collect())
    }
}

impl Material {
    /// Loads all files. Returns `None` if no certificate is configured and none is needed.
    pub(crate) fn load(parameters: &Parameters<'_>) -> Result<Option<Self>, InvalidParameter> {
        let path = |name: &str| path(parameters, name);
        let between_nodes = BusTlsMode::of(parameters) != BusTlsMode::Off;
        let Some(cert) = path(CERT) else {
            let needed = parameters("tls-port") != "0" || between_nodes;
            return if needed {
                Err((CERT, "tls-port and tls-cluster need a certificate".into()))
            } else {
                Ok(None)
            };
        };
        let key = path(KEY).ok_or((KEY, format!("the key of {} is missing", cert.display())))?;
        let trust = Arc::new(load_trust(path(CA_FILE).as_deref(), path(CA_DIR).as_deref())?);
        let own = CertAndKey::load((CERT, &cert), (KEY, &key), &trust)?;
        let calling = match (path(CLIENT_CERT), path(CLIENT_KEY)) {
            (Some(cert), Some(key)) => CertAndKey::load((CLIENT_CERT, &cert), (CLIENT_KEY, &key), &trust)?,
            (None, None) => own.clone(),
            (Some(_), None) => {
                return Err((CLIENT_KEY, "the key of tls-client-cert-file is missing".into()));
            }
            (None, Some(_)) => {
                return Err((CLIENT_CERT, "the certificate of tls-client-key-file is missing".into()));
            }
        };
        let asks = ClientCertMode::of(parameters);
        if trust.is_empty() && (asks == ClientCertMode::Required || between_nodes) {
            let why = "it is needed to judge certificates: of clients (unless tls-auth-clients no), and of \
                       nodes (tls-cluster)";
            return Err((CA_FILE, why.into()));
        }
        let versions = versions(&parameters(PROTOCOLS))?;
        let asks = if trust.is_empty() { ClientCertMode::Ignored } else { asks };
        let clients: Arc<dyn ClientCertVerifier> = match asks {
            ClientCertMode::Required => trust.clone(),
            ClientCertMode::Optional => Arc::new(trust.optional()),
            ClientCertMode::Ignored => Arc::new(NoClientAuth),
        };
        // HTTP asks for a certificate if the client port does, and completes the handshake without one.
        let deferred_verifier =
            (asks != ClientCertMode::Ignored).then(|| Arc::new(DeferredVerifier(trust.clone())));
        let http = deferred_verifier.clone().map_or_else(|| clients.clone(), |verifier| verifier as _);
        let chains = [&own.chain[..], &calling.chain[..]];
        let ca_expiry = CaExpiry::first_of(&trust.authorities(chains), chains);
        let to_nodes = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(|error| (PROTOCOLS, error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(NodeServerVerifier(trust.clone())))
            .with_client_cert_resolver(calling.resolver);
        Ok(Some(Self {
            clients: server_config(&own, clients.clone(), &versions)?,
            clients_and_regions: server_config(&own, Arc::new(NodeClientVerifier(clients)), &versions)?,
            http: server_config(&own, http, &versions)?,
            deferred_verifier,
            nodes: server_config(&own, Arc::new(NodeClientVerifier(trust)), &[&TLS13])?,
            outbound: Arc::new(to_nodes),
            validity: [own.validity, calling.validity],
            ca_expiry,
        }))
    }

    /// The start of the period in which both certificates are valid, in Unix seconds.
    pub(crate) fn not_before(&self) -> i64 {
        self.validity[0].not_before.max(self.validity[1].not_before)
    }

    /// The end of that period.
    pub(crate) fn not_after(&self) -> i64 {
        self.validity[0].not_after.min(self.validity[1].not_after)
    }
}

/// A certificate with its chain and its key.
#[derive(Clone)]
pub(crate) struct CertAndKey {
    pub(crate) resolver: Arc<SingleCertAndKey>,
    chain: Vec<CertificateDer<'static>>,
    pub(crate) validity: Validity,
}

impl CertAndKey {
    /// Reads both files, each given with the setting that names it. `trust` completes the chain.
    pub(crate) fn load(
        cert: (&'static str, &Path),
        key: (&'static str, &Path),
        trust: &Trust,
    ) -> Result<Self, InvalidParameter> {
        let mut chain = certificates(cert.1).map_err(|why| (cert.0, why))?;
        let private = files::key(key.1).map_err(|why| (key.0, why))?;
        let private = provider().key_provider.load_private_key(private).map_err(|_| {
            let supported = "RSA of 2048 to 8192 bits, ECDSA with P-256, P-384 or P-521, and Ed25519";
            (
                key.0,
                format!(
                    "the key in {} is damaged or unsupported: supported are {supported}",
                    key.1.display()
                ),
            )
        })?;
        let damaged = || (cert.0, format!("{} is damaged", cert.1.display()));
        let validity = Validity::of(cert.0, &chain[0]).ok_or_else(damaged)?;
        // rustls compares the keys only for version 3.
        let public = x509::parse(&chain[0]).ok_or_else(damaged)?.public_key().raw.to_vec();
        if private.public_key().is_some_and(|of_key| of_key.as_ref() != public) {
            return Err((key.0, format!("it is not the key of the certificate in {}", cert.0)));
        }
        trust.complete(&mut chain, UnixTime::now());
        Ok(Self { resolver: Arc::new(CertifiedKey::new(chain.clone(), private).into()), chain, validity })
    }
}

/// The certificates in a CA file, none of which may be malformed.
pub(crate) fn ca_file(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let found = certificates(file)?;
    for certificate in &found {
        RootCertStore::empty()
            .add(certificate.clone())
            .map_err(|error| format!("{}: {error}", file.display()))?;
    }
    Ok(found)
}

fn load_trust(file: Option<&Path>, dir: Option<&Path>) -> Result<Trust, InvalidParameter> {
    let mut found = file.map(ca_file).transpose().map_err(|why| (CA_FILE, why))?.unwrap_or_default();
    let files = dir.map(|dir| list_files(dir).map_err(|why| (CA_DIR, why))).transpose()?;
    // Such directories also hold other files, which are skipped.
    found.extend(files.into_iter().flatten().filter_map(|file| certificates(&file).ok()).flatten());
    Ok(Trust::new(found))
}

fn versions(words: &str) -> Result<Vec<&'static SupportedProtocolVersion>, InvalidParameter> {
    let all = [("tlsv1.2", &TLS12), ("tlsv1.3", &TLS13)];
    let words = words.to_ascii_lowercase();
    if let Some(other) = words.split_whitespace().find(|word| !all.iter().any(|(name, _)| name == word)) {
        return Err((PROTOCOLS, format!("there are TLSv1.2 and TLSv1.3, not '{other}'")));
    }
    let is_wanted = |name: &str| words.trim().is_empty() || words.split_whitespace().any(|word| word == name);
    Ok(all.into_iter().filter(|(name, _)| is_wanted(name)).map(|(_, version)| version).collect())
}

fn server_config(
    own: &CertAndKey,
    verifier: Arc<dyn ClientCertVerifier>,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<Arc<ServerConfig>, InvalidParameter> {
    let builder = ServerConfig::builder_with_provider(provider()).with_protocol_versions(versions);
    let builder = builder.map_err(|error| (PROTOCOLS, error.to_string()))?;
    Ok(Arc::new(builder.with_client_cert_verifier(verifier).with_cert_resolver(own.resolver.clone())))
}

/// The server name that a certificate must have for an address.
pub(crate) fn server_name(addr: &str) -> io::Result<ServerName<'static>> {
    let host =
        addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned()).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
}
