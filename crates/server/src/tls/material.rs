//! What follows from the files and the parameters: how each kind of connection is encrypted.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_cluster::config::{Certificates, Change, Config, Encryption};
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{
    ClientConfig, Error, InconsistentKeys, RootCertStore, ServerConfig, SupportedProtocolVersion,
};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::deferred::Deferred;
use super::files::{self, certificates, of_folder};
use super::nodes::{Called, Calling};

/// The parameter that is wrong, and why.
type Refused = (&'static str, String);

const CERT: &str = "tls-cert-file";
const KEY: &str = "tls-key-file";
const CALLING_CERT: &str = "tls-client-cert-file";
const CALLING_KEY: &str = "tls-client-key-file";
const AUTHORITIES: &str = "tls-ca-cert-file";
const AUTHORITIES_DIR: &str = "tls-ca-cert-dir";
const PROTOCOLS: &str = "tls-protocols";

/// See the module.
pub(super) struct Material {
    pub(super) clients: Arc<ServerConfig>,
    pub(super) http: Arc<ServerConfig>,
    /// Verifies the certificates of HTTP callers. None: clients are not asked for one.
    pub(super) http_verifier: Option<Arc<Deferred>>,
    pub(super) nodes: Arc<ServerConfig>,
    pub(super) calling: Arc<ClientConfig>,
    /// When the certificate ends, in seconds since 1970.
    pub(super) ends: i64,
    until: String,
}

/// What the files looked like.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Stamp(Vec<Option<files::Look>>);

impl Stamp {
    pub(super) fn of(config: &Config, changes: &[Change]) -> Self {
        let names = [CERT, KEY, CALLING_CERT, CALLING_KEY, AUTHORITIES];
        let mut paths: Vec<PathBuf> = names.iter().filter_map(|name| path(config, changes, name)).collect();
        if let Some(folder) = path(config, changes, AUTHORITIES_DIR) {
            paths.extend(of_folder(&folder).unwrap_or_default());
        }
        Self(paths.iter().map(|path| files::look(path)).collect())
    }
}

/// The value of a parameter once these changes are made.
fn value(config: &Config, changes: &[Change], name: &str) -> String {
    let changed = changes.iter().find(|change| change.name == name).map(|change| change.value.clone());
    changed.or_else(|| config.get(name)).unwrap_or_default()
}

fn path(config: &Config, changes: &[Change], name: &str) -> Option<PathBuf> {
    Some(value(config, changes, name)).filter(|path| !path.is_empty()).map(PathBuf::from)
}

pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

impl Material {
    /// Reads everything. None: there is no certificate, and nothing that needs one.
    pub(super) fn load(config: &Config, changes: &[Change]) -> Result<Option<Self>, Refused> {
        let value = |name: &str| value(config, changes, name);
        let path = |name: &str| path(config, changes, name);
        let between_nodes = !matches!(value("tls-cluster").as_str(), "" | "no");
        let Some(cert) = path(CERT) else {
            let needed = config.tls_port() != 0 || between_nodes;
            return if needed {
                Err((CERT, "tls-port and tls-cluster need a certificate".into()))
            } else {
                Ok(None)
            };
        };
        let key = path(KEY).ok_or((KEY, format!("the key of {} is missing", cert.display())))?;
        let own = pair((CERT, &cert), (KEY, &key))?;
        let calling = match (path(CALLING_CERT), path(CALLING_KEY)) {
            (Some(cert), Some(key)) => pair((CALLING_CERT, &cert), (CALLING_KEY, &key))?,
            (None, None) => (own.0.clone(), own.1.clone_key()),
            (Some(_), None) => {
                return Err((CALLING_KEY, "the key of tls-client-cert-file is missing".into()));
            }
            (None, Some(_)) => {
                return Err((CALLING_CERT, "the certificate of tls-client-key-file is missing".into()));
            }
        };
        let roots = Arc::new(authorities(path(AUTHORITIES).as_deref(), path(AUTHORITIES_DIR).as_deref())?);
        let asks = match value("tls-auth-clients").as_str() {
            "no" => Certificates::Ignored,
            "optional" => Certificates::Optional,
            _ => Certificates::Needed,
        };
        if roots.is_empty() && (asks == Certificates::Needed || between_nodes) {
            let why = "it is needed to judge certificates: of clients (unless tls-auth-clients no), and of nodes (tls-cluster)";
            return Err((AUTHORITIES, why.into()));
        }
        let versions = versions(&value(PROTOCOLS))?;
        let asks = if roots.is_empty() { Certificates::Ignored } else { asks };
        let (ends, until) = end_of(&own.0[0]).ok_or((CERT, format!("{} is damaged", cert.display())))?;
        let (http, http_verifier) = for_http(&own, &roots, asks, &versions)?;
        Ok(Some(Self {
            clients: accepting(&own, &roots, asks, &versions)?,
            http,
            http_verifier,
            nodes: for_nodes(&own, &roots)?,
            calling: to_nodes(calling, roots)?,
            ends,
            until,
        }))
    }

    /// When the certificate ends, for people.
    pub(super) fn until(&self) -> &str {
        &self.until
    }
}

type Pair = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn pair(cert: (&'static str, &Path), key: (&'static str, &Path)) -> Result<Pair, Refused> {
    let chain = certificates(cert.1).map_err(|why| (cert.0, why))?;
    Ok((chain, files::key(key.1).map_err(|why| (key.0, why))?))
}

fn authorities(file: Option<&Path>, folder: Option<&Path>) -> Result<RootCertStore, Refused> {
    let mut roots = RootCertStore::empty();
    if let Some(file) = file {
        for authority in certificates(file).map_err(|why| (AUTHORITIES, why))? {
            roots.add(authority).map_err(|error| (AUTHORITIES, format!("{}: {error}", file.display())))?;
        }
    }
    let files = folder.map(|folder| of_folder(folder).map_err(|why| (AUTHORITIES_DIR, why))).transpose()?;
    // Such folders hold other things as well.
    let found = files.into_iter().flatten().filter_map(|file| certificates(&file).ok()).flatten();
    roots.add_parsable_certificates(found);
    Ok(roots)
}

fn versions(words: &str) -> Result<Vec<&'static SupportedProtocolVersion>, Refused> {
    let all = [("tlsv1.2", &TLS12), ("tlsv1.3", &TLS13)];
    let words = words.to_ascii_lowercase();
    if let Some(other) = words.split_whitespace().find(|word| !all.iter().any(|(name, _)| name == word)) {
        return Err((PROTOCOLS, format!("there are TLSv1.2 and TLSv1.3, not '{other}'")));
    }
    let is_wanted = |name: &str| words.trim().is_empty() || words.split_whitespace().any(|word| word == name);
    Ok(all.into_iter().filter(|(name, _)| is_wanted(name)).map(|(_, version)| version).collect())
}

/// What is wrong with a certificate and its key.
fn unfit(error: &Error) -> Refused {
    match error {
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            (KEY, "it is not the key of the certificate in tls-cert-file".to_owned())
        }
        error => (CERT, error.to_string()),
    }
}

fn accepting(
    own: &Pair,
    roots: &Arc<RootCertStore>,
    asks: Certificates,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<Arc<ServerConfig>, Refused> {
    let refused = |error: Error| unfit(&error);
    let builder =
        ServerConfig::builder_with_provider(provider()).with_protocol_versions(versions).map_err(refused)?;
    let verifier = || WebPkiClientVerifier::builder_with_provider(roots.clone(), provider());
    let told = |error: tokio_rustls::rustls::server::VerifierBuilderError| (AUTHORITIES, error.to_string());
    let builder = match asks {
        Certificates::Needed => builder.with_client_cert_verifier(verifier().build().map_err(told)?),
        Certificates::Optional => {
            builder.with_client_cert_verifier(verifier().allow_unauthenticated().build().map_err(told)?)
        }
        Certificates::Ignored => builder.with_no_client_auth(),
    };
    builder.with_single_cert(own.0.clone(), own.1.clone_key()).map(Arc::new).map_err(refused)
}

/// Asks for a certificate if the client port does, and completes the handshake without one.
fn for_http(
    own: &Pair,
    roots: &Arc<RootCertStore>,
    asks: Certificates,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<(Arc<ServerConfig>, Option<Arc<Deferred>>), Refused> {
    if asks == Certificates::Ignored {
        return Ok((accepting(own, roots, asks, versions)?, None));
    }
    let refused = |error: Error| unfit(&error);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider()).build();
    let verifier = Arc::new(Deferred(verifier.map_err(|error| (AUTHORITIES, error.to_string()))?));
    let config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(versions)
        .map_err(refused)?
        .with_client_cert_verifier(verifier.clone())
        .with_single_cert(own.0.clone(), own.1.clone_key())
        .map_err(refused)?;
    Ok((Arc::new(config), Some(verifier)))
}

/// Without authorities no node is let in.
fn for_nodes(own: &Pair, roots: &Arc<RootCertStore>) -> Result<Arc<ServerConfig>, Refused> {
    if roots.is_empty() {
        return accepting(own, roots, Certificates::Ignored, &[&TLS13]);
    }
    let refused = |error: Error| unfit(&error);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider()).build();
    let verifier = verifier.map_err(|error| (AUTHORITIES, error.to_string()))?;
    ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(refused)?
        .with_client_cert_verifier(Arc::new(Calling(verifier)))
        .with_single_cert(own.0.clone(), own.1.clone_key())
        .map(Arc::new)
        .map_err(refused)
}

fn to_nodes((chain, key): Pair, roots: Arc<RootCertStore>) -> Result<Arc<ClientConfig>, Refused> {
    let refused = |error: Error| unfit(&error);
    let builder =
        ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]).map_err(refused)?;
    if roots.is_empty() {
        return builder
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)
            .map(Arc::new)
            .map_err(refused);
    }
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider()).build();
    let verifier = verifier.map_err(|error| (AUTHORITIES, error.to_string()))?;
    builder
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Called(verifier)))
        .with_client_auth_cert(chain, key)
        .map(Arc::new)
        .map_err(refused)
}

/// When a certificate ends: in seconds since 1970, and for people.
fn end_of(certificate: &CertificateDer<'_>) -> Option<(i64, String)> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let end = parsed.validity().not_after;
    Some((end.timestamp(), end.to_string()))
}

/// The common name in a certificate.
pub(super) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let name = parsed.subject().iter_common_name().next()?.as_str().ok()?.to_owned();
    Some(name)
}

/// The name that a certificate should have for an address.
pub(super) fn name_of(addr: &str) -> io::Result<ServerName<'static>> {
    let host =
        addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned()).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
}

/// Whether nodes call each other with encryption.
pub(super) fn between_nodes(config: &Config) -> Encryption {
    config.tls_cluster()
}
