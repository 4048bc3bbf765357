//! Certificate verification between nodes.
//!
//! The cluster secret authenticates members (`quorate_replica::Secret`), and certificates only prevent
//! eavesdropping. Host names in a certificate are therefore ignored, since addresses change. An expired
//! certificate is accepted for a grace period, with an error in the log, so that a failover is not the first
//! sign that nodes can no longer connect (R106).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
};

use crate::expiry::date;
use crate::x509::common_name;

/// An expired certificate is accepted for this long.
const GRACE: Duration = Duration::from_secs(30 * 24 * 3600);
/// How often that is logged.
const LOGGED_EVERY_S: u64 = 3600;

/// Verifies a chain at the time `now`. One that has expired within the grace period is verified at the last
/// second of its validity.
fn with_grace<T>(
    end: &CertificateDer<'_>,
    now: UnixTime,
    verify: impl Fn(UnixTime) -> Result<T, Error>,
) -> Result<T, Error> {
    static LOGGED: AtomicU64 = AtomicU64::new(0);
    let mut at = now;
    let verified = loop {
        match verify(at) {
            // An intermediate CA may have expired even earlier.
            Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. }))
                if not_after < at && now.as_secs() - not_after.as_secs() <= GRACE.as_secs() =>
            {
                at = not_after;
            }
            verification => break verification?,
        }
    };
    if at < now && now.as_secs() >= LOGGED.load(Ordering::Relaxed) + LOGGED_EVERY_S {
        LOGGED.store(now.as_secs(), Ordering::Relaxed);
        tracing::error!(
            "the certificate of another node ({:?}) expired at {}. Nodes accept it for 30 days, then that \
             node is cut off: renew it",
            common_name(end).unwrap_or_default(),
            date(at.as_secs().cast_signed())
        );
    }
    Ok(verified)
}

/// Verifies the certificate of a node that this node connects to.
#[derive(Debug)]
pub(crate) struct NodeServerVerifier(pub(crate) Arc<dyn ServerCertVerifier>);

impl ServerCertVerifier for NodeServerVerifier {
    fn verify_server_cert(
        &self,
        end: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // The name is checked last, so a name error means that all other checks have passed.
        with_grace(end, now, |now| match self.0.verify_server_cert(end, intermediates, name, ocsp, now) {
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            outcome => outcome,
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// Verifies the certificate of a node that connects to this node.
#[derive(Debug)]
pub(crate) struct NodeClientVerifier(pub(crate) Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for NodeClientVerifier {
    fn offer_client_auth(&self) -> bool {
        self.0.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        with_grace(end, now, |now| self.0.verify_client_cert(end, intermediates, now))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};

    use super::*;
    use crate::trust::Trust;

    const DAY_S: u64 = 24 * 3600;
    /// The end of 2025.
    const END_S: u64 = 1_767_139_200;

    /// A CA, and a certificate from it that is valid for the week before [`END_S`].
    fn chain(name: &str) -> (Arc<Trust>, CertificateDer<'static>) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let authority = params.self_signed(&key).unwrap();
        let roots = Trust::new(vec![authority.der().clone()]);
        let issuer = Issuer::new(params, key);
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.not_before = date_time_ymd(2025, 12, 24);
        params.not_after = date_time_ymd(2025, 12, 31);
        let certificate = params.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap();
        (Arc::new(roots), certificate.der().clone())
    }

    fn at(seconds: u64) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(seconds))
    }

    #[test]
    fn nodes_ignore_names_and_accept_an_expired_certificate_for_30_days() {
        let (roots, certificate) = chain("db1.example");
        let (calling, plain) = (NodeClientVerifier(roots.clone()), roots);
        let called = NodeServerVerifier(plain.clone());
        let name = ServerName::try_from("10.0.0.7").unwrap();
        let outcome = |now| {
            let of_called = called.verify_server_cert(&certificate, &[], &name, &[], now).is_ok();
            assert_eq!(calling.verify_client_cert(&certificate, &[], now).is_ok(), of_called);
            of_called
        };
        assert!(
            outcome(at(END_S - DAY_S)) && outcome(at(END_S + 29 * DAY_S)) && !outcome(at(END_S + 31 * DAY_S))
        );
        assert!(outcome(at(END_S + 3600)) && !outcome(at(END_S - 8 * DAY_S)));
        assert!(
            plain.verify_server_cert(&certificate, &[], &name, &[], at(END_S - DAY_S)).is_err(),
            "another name"
        );
        // A certificate from another CA is never accepted.
        let (_, stranger) = chain("10.0.0.7");
        assert!(called.verify_server_cert(&stranger, &[], &name, &[], at(END_S - DAY_S)).is_err());
        assert!(called.verify_server_cert(&stranger, &[], &name, &[], at(END_S + DAY_S)).is_err());
    }
}
