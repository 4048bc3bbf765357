//! TLS connections from the subcommands and the proxy to nodes, and to object stores.
#![allow(clippy::disallowed_types, reason = "the subcommands connect to real nodes over real sockets")]

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::ensure;
use clap::Args;
use quorate_env::Stream;
use tokio_rustls::rustls::{ClientConfig, ClientConnection, StreamOwned};

use crate::client_files::ClientFiles;
use crate::material::{ca_file, server_name};
use crate::stream::EncryptedStream;
use crate::trust::{Trust, provider};
use crate::{cause, dial_failure};

/// Where the trusted certificates come from, for messages.
const CA: &str = "--cacert (default: the system's trust store)";

/// The TLS options that all subcommands share.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "TLS")]
pub struct TlsOptions {
    /// Connect with TLS (to the node's tls-port)
    #[arg(long)]
    pub tls: bool,

    /// File with the trusted CA certificates (PEM) [default: the system's trust store]
    #[arg(long, value_name = "FILE")]
    pub cacert: Option<PathBuf>,

    /// Client certificate file, if the nodes require one (tls-auth-clients)
    #[arg(long, value_name = "FILE", requires = "key")]
    pub cert: Option<PathBuf>,

    /// Private key file of the client certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub key: Option<PathBuf>,
}

impl TlsOptions {
    /// Builds the client configuration, which follows changes of the files. Returns `None` without `--tls`.
    pub fn config(&self) -> anyhow::Result<Option<Arc<ClientConfig>>> {
        if !self.tls {
            return Ok(None);
        }
        let files = Arc::new(ClientFiles::open(self.clone())?);
        let builder =
            ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
        let builder = builder.dangerous().with_custom_certificate_verifier(files.clone());
        Ok(Some(Arc::new(builder.with_client_cert_resolver(files))))
    }
}

/// The configuration of an HTTPS client that trusts the system's CAs and the certificates in a file. With
/// `needs_trust`, it is an error if there are none.
pub fn https_config(file: Option<&Path>, needs_trust: bool) -> anyhow::Result<ClientConfig> {
    let mut trusted = file.map(ca_file).transpose().map_err(anyhow::Error::msg)?.unwrap_or_default();
    trusted.extend(rustls_native_certs::load_native_certs().certs);
    let trust = Trust::new(trusted);
    ensure!(
        !needs_trust || !trust.is_empty(),
        "it is not set, and the system has no CA certificates: install the package ca-certificates"
    );
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(trust)).with_no_client_auth())
}

/// The CAs of the operating system, or those that `SSL_CERT_FILE` and `SSL_CERT_DIR` name.
pub(crate) fn system_trust() -> anyhow::Result<Trust> {
    let found = rustls_native_certs::load_native_certs();
    let why = found.errors.first().map_or_else(String::new, |error| format!(" ({error})"));
    let trust = Trust::new(found.certs);
    ensure!(
        !trust.is_empty(),
        "the system's trust store has no CA certificate{why}: install the package ca-certificates, or name \
         the CA with --cacert FILE or with ?cacert=FILE in the URL"
    );
    Ok(trust)
}

/// Replaces the error of a failed handshake with an explanation of its cause.
fn explain(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("the TLS handshake failed: {}", cause::of(error, CA)))
}

/// Explains the error if it is the server's late rejection of the client certificate.
fn explain_alert(error: io::Error) -> io::Error {
    if cause::is_alert(&error) { explain(&error) } else { error }
}

/// Performs the client handshake on a connected stream. Returns the stream unchanged if `tls` is `None`.
pub async fn encrypt(stream: Stream, tls: Option<Arc<ClientConfig>>, addr: &str) -> io::Result<Stream> {
    let Some(config) = tls else { return Ok(stream) };
    let connected = tokio_rustls::TlsConnector::from(config).connect(server_name(addr)?, stream).await;
    let connected = connected.map_err(|error| dial_failure(addr, &error, CA))?;
    Ok(Box::new(EncryptedStream::new(connected.into())?.dialed(addr)))
}

/// A blocking connection of a subcommand, with or without TLS.
pub enum BlockingStream {
    /// Plain TCP.
    Plain(TcpStream),
    /// TLS over TCP.
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

impl BlockingStream {
    /// Wraps a connected socket, and performs the handshake if `tls` is given.
    pub fn wrap(stream: TcpStream, tls: Option<&Arc<ClientConfig>>, addr: &str) -> io::Result<Self> {
        let Some(config) = tls else { return Ok(Self::Plain(stream)) };
        let connection =
            ClientConnection::new(config.clone(), server_name(addr)?).map_err(io::Error::other)?;
        let mut stream = StreamOwned::new(connection, stream);
        while stream.conn.is_handshaking() {
            stream.conn.complete_io(&mut stream.sock).map_err(|error| explain(&error))?;
        }
        Ok(Self::Tls(Box::new(stream)))
    }
}

impl Read for BlockingStream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.read(buf),
            Self::Tls(stream) => stream.read(buf).map_err(explain_alert),
        }
    }
}

impl Write for BlockingStream {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.write(buf),
            Self::Tls(stream) => stream.write(buf).map_err(explain_alert),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(stream) => stream.flush(),
            Self::Tls(stream) => stream.flush().map_err(explain_alert),
        }
    }
}
