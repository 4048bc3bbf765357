//! The files of `--cacert`, `--cert` and `--key`. A proxy, a continuous backup and a live import outlast a
//! certificate, so each full handshake checks whether the files have changed.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, anyhow};
use tokio_rustls::rustls::client::ResolvesClientCert;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{DigitallySignedStruct, Error, SignatureScheme};

use crate::client::{TlsOptions, system_trust};
use crate::files::{FileStamp, file_stamp};
use crate::material::{CertAndKey, ca_file};
use crate::now_s;
use crate::trust::Trust;

type Stamps = [Option<FileStamp>; 3];

/// Verifies servers and supplies the client certificate, from the last valid state of the files.
pub(crate) struct ClientFiles {
    options: TlsOptions,
    state: Mutex<State>,
}

struct State {
    loaded: Arc<Loaded>,
    /// The files whose failure was last logged.
    reported: Option<Stamps>,
}

struct Loaded {
    stamps: Stamps,
    trust: Trust,
    pair: Option<CertAndKey>,
}

fn stamps(options: &TlsOptions) -> Stamps {
    [&options.cacert, &options.cert, &options.key].map(|path| path.as_deref().and_then(file_stamp))
}

impl Loaded {
    fn read(options: &TlsOptions) -> anyhow::Result<Self> {
        // The stamps come first, so that a change during the read causes another one.
        let stamps = stamps(options);
        let trust = match &options.cacert {
            Some(file) => Trust::new(ca_file(file).map_err(anyhow::Error::msg).context("--cacert")?),
            None => system_trust()?,
        };

        let paths = options.cert.as_deref().zip(options.key.as_deref());
        let pair = paths.map(|(cert, key)| CertAndKey::load(("--cert", cert), ("--key", key), &trust));
        let pair = pair.transpose().map_err(|(name, why)| anyhow!("{name}: {why}"))?;
        Ok(Self { stamps, trust, pair })
    }

    /// Whether the certificate is not valid yet, because the clock of its CA is ahead.
    fn is_early(&self) -> bool {
        self.pair.as_ref().is_some_and(|pair| pair.validity.not_before > now_s())
    }
}

impl ClientFiles {
    /// Fails if a file is missing or invalid.
    pub(crate) fn open(options: TlsOptions) -> anyhow::Result<Self> {
        let loaded = Arc::new(Loaded::read(&options)?);
        Ok(Self { options, state: Mutex::new(State { loaded, reported: None }) })
    }

    /// Reads the files again if they have changed. Blocks.
    fn current(&self) -> Arc<Loaded> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let stamps = stamps(&self.options);
        if stamps == state.loaded.stamps {
            return state.loaded.clone();
        }

        match Loaded::read(&self.options) {
            Ok(new) if new.is_early() && !state.loaded.is_early() => {}
            Ok(new) => state.loaded = Arc::new(new),
            Err(error) => {
                if state.reported.replace(stamps) != Some(stamps) {
                    tracing::error!("{error:#}. New connections keep using the previous TLS files");
                }
            }
        }
        state.loaded.clone()
    }

    /// The trusted certificates, without a look at the files.
    fn trust(&self) -> Trust {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).loaded.trust.clone()
    }
}

impl fmt::Debug for ClientFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.options.fmt(f)
    }
}

impl ResolvesClientCert for ClientFiles {
    fn resolve(&self, subjects: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        ResolvesClientCert::resolve(&*self.current().pair.as_ref()?.resolver, subjects, schemes)
    }

    fn has_certs(&self) -> bool {
        self.options.cert.is_some()
    }
}

impl ServerCertVerifier for ClientFiles {
    fn verify_server_cert(
        &self,
        end: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.current().trust.verify_server_cert(end, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust().verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust().verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust().supported_verify_schemes()
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the test writes the operator's files")]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn changed_files_apply_once_they_are_valid() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pair.pem");
        let replace = |text: String| {
            let new = dir.path().join("new");
            std::fs::write(&new, text).unwrap();
            std::fs::rename(new, &file).unwrap();
        };
        let install = |valid_from: i32| {
            let mut params = CertificateParams::new(vec!["db".to_owned()]).unwrap();
            params.not_before = date_time_ymd(valid_from, 1, 1);
            let key = KeyPair::generate().unwrap();
            let certificate = params.self_signed(&key).unwrap();
            replace(certificate.pem() + &key.serialize_pem());
            certificate.der().clone()
        };

        let first = install(2020);
        let path = Some(file.clone());
        let options = TlsOptions { tls: true, cacert: path.clone(), cert: path.clone(), key: path };
        let files = ClientFiles::open(options).unwrap();
        let name = ServerName::try_from("db").unwrap();
        let trusts = |server: &CertificateDer<'_>| {
            files.verify_server_cert(server, &[], &name, &[], UnixTime::now()).is_ok()
        };
        let presented = || files.resolve(&[], &[]).unwrap().cert[0].clone();

        replace("half of a file".to_owned());
        assert!(trusts(&first) && presented() == first);
        install(2199);
        assert!(trusts(&first) && presented() == first);
        let second = install(2020);
        assert!(trusts(&second) && !trusts(&first) && presented() == second);
    }
}
