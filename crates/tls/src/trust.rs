//! The trusted certificates of a node or a subcommand, and the verification of peers against them.
//!
//! rustls verifies ordinary chains. This module verifies three kinds of certificate that OpenSSL, and so
//! Redis, accepts and rustls does not:
//!
//! - One that is itself in the CA file, byte for byte. This is the usual self-signed certificate.
//! - One of version 1.
//! - One that is marked as a CA, which `openssl req -x509` does by default.
//!
//! The last two need the signature of a CA that is itself in the CA file and has no name constraints. All
//! three are checked for their validity period, their extended key usage and their name, and the peer proves
//! that it has the key.

use std::sync::Arc;
use std::time::Duration;

use quorate_inject::{Bug, is_injected};
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use x509_parser::prelude::X509Certificate;

use crate::x509::{self, is_self_issued, is_version_1, parse};

/// A chain is not completed beyond this many certificates.
const CHAIN_MAX: usize = 8;
/// A larger set of trusted certificates is taken for a bundle of public CAs, some of which always expire
/// soon.
const OWN_CAS_MAX: usize = 20;

/// A certificate that is accepted only if a trusted CA issued it directly, which is not the case. Each text
/// follows "its certificate".
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unverifiable {
    #[error(
        "is of X.509 version 1, which is accepted only from a CA that is itself in the CA file and has no \
         name constraints: add that CA, or reissue the certificate as version 3 (openssl x509 -req -extfile, \
         with a subjectAltName)"
    )]
    Version1,
    #[error(
        "is marked as a CA, which is accepted only from a CA that is itself in the CA file and has no name \
         constraints: add that CA, or reissue the certificate with basicConstraints=CA:FALSE"
    )]
    MarkedAsCa,
}

/// The role in which a peer presents its certificate.
#[derive(Clone, Copy)]
enum Purpose {
    Server,
    Client,
}

/// A set of trusted certificates. It verifies both servers and clients.
#[derive(Debug, Clone)]
pub(crate) struct Trust {
    listed: Arc<[CertificateDer<'static>]>,
    /// Their subjects, by which a client chooses its certificate.
    subjects: Arc<[DistinguishedName]>,
    /// The trusted certificates that may sign others.
    roots: Arc<RootCertStore>,
    /// Verifies ordinary client chains. `None` if there are no roots.
    clients: Option<Arc<dyn ClientCertVerifier>>,
    algorithms: WebPkiSupportedAlgorithms,
    requires_certificate: bool,
}

impl Trust {
    /// Skips malformed certificates.
    pub(crate) fn new(certificates: Vec<CertificateDer<'static>>) -> Self {
        let (mut listed, mut subjects, mut roots) = (Vec::new(), Vec::new(), RootCertStore::empty());
        for der in certificates {
            let mut anchor = RootCertStore::empty();
            if anchor.add(der.clone()).is_err() {
                continue;
            }
            subjects.extend(anchor.subjects());
            if parse(&der).is_none_or(|parsed| may_sign(&parsed)) {
                roots.extend(anchor.roots);
            }
            listed.push(der);
        }
        let roots = Arc::new(roots);
        Self {
            listed: listed.into(),
            subjects: subjects.into(),
            clients: WebPkiClientVerifier::builder_with_provider(roots.clone(), provider()).build().ok(),
            roots,
            algorithms: provider().signature_verification_algorithms,
            requires_certificate: true,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.listed.is_empty()
    }

    /// A copy that also accepts clients without a certificate.
    pub(crate) fn optional(&self) -> Self {
        Self { requires_certificate: false, ..self.clone() }
    }

    /// Appends to a chain the intermediate CAs that it lacks, for peers that know only the root.
    pub(crate) fn complete(&self, chain: &mut Vec<CertificateDer<'static>>, now: UnixTime) {
        while chain.len() < CHAIN_MAX {
            let Some(last) = chain.last().and_then(parse) else { return };
            let issuers = self.issuers(&last).filter(|issuer| self.has_signed(issuer, &last).is_ok());
            // A root ends the chain. It is preferred to a cross-signed copy of itself, and a renewed CA to
            // its old copy.
            let valid = issuers.filter(|issuer| check_validity(issuer, now).is_ok());
            let issuer =
                valid.max_by_key(|issuer| (is_self_issued(issuer), issuer.validity().not_after.timestamp()));
            let Some(issuer) = issuer.filter(|issuer| !is_self_issued(issuer)) else { return };
            let issuer = CertificateDer::from(issuer.as_raw().to_vec());
            if chain.contains(&issuer) {
                return;
            }
            chain.push(issuer);
        }
    }

    /// The certificates besides its own whose expiry concerns a node with these chains: the issuers, and the
    /// trusted certificates.
    pub(crate) fn authorities(
        &self,
        chains: [&[CertificateDer<'static>]; 2],
    ) -> Vec<CertificateDer<'static>> {
        let mut found = Vec::from_iter(chains.iter().flat_map(|chain| &chain[1..]).cloned());
        if self.listed.len() <= OWN_CAS_MAX {
            found.extend(self.listed.iter().cloned());
        } else {
            for link in chains.iter().flat_map(|chain| chain.iter()).filter_map(parse) {
                let issuers = self.issuers(&link).filter(|issuer| self.has_signed(issuer, &link).is_ok());
                found.extend(issuers.map(|issuer| CertificateDer::from(issuer.as_raw().to_vec())));
            }
        }
        found.retain(|certificate| chains.iter().all(|chain| chain[0] != *certificate));
        found
    }

    /// The trusted CAs that have the name of this certificate's issuer.
    fn issuers(&self, certificate: &X509Certificate<'_>) -> impl Iterator<Item = X509Certificate<'_>> {
        let name = certificate.issuer().as_raw().to_vec();
        let named =
            self.listed.iter().zip(&*self.subjects).filter(move |(_, subject)| subject.as_ref() == name);
        named.filter_map(|(der, _)| parse(der)).filter(may_sign)
    }

    fn has_signed(
        &self,
        issuer: &X509Certificate<'_>,
        certificate: &X509Certificate<'_>,
    ) -> Result<(), Error> {
        x509::verify_issuer(certificate, issuer, self.algorithms.all)
    }

    /// Whether this exact certificate is trusted.
    fn lists(&self, certificate: &X509Certificate<'_>) -> bool {
        if is_injected(Bug::SelfSignedTrustedByName) && is_self_issued(certificate) {
            return self.subjects.iter().any(|subject| subject.as_ref() == certificate.subject().as_raw());
        }
        self.listed.iter().any(|listed| listed.as_ref() == certificate.as_raw())
    }

    /// Verifies everything but the name. `ordinary` verifies an ordinary chain.
    fn verify(
        &self,
        end: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        purpose: Purpose,
        ordinary: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        let Some(certificate) = parse(end) else { return ordinary() };
        let is_listed = self.lists(&certificate);
        if !is_listed && !is_version_1(&certificate) && !certificate.is_ca() {
            return ordinary();
        }
        if !is_version_1(&certificate) {
            // Refuses unknown critical extensions.
            ParsedCertificate::try_from(end)?;
        }
        if !is_listed {
            self.check_issuer(&certificate, !intermediates.is_empty())?;
        }
        check_validity(&certificate, now)?;
        let usage = certificate.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
        let is_allowed = usage.is_none_or(|usage| match purpose {
            Purpose::Server => usage.value.server_auth,
            Purpose::Client => usage.value.client_auth,
        });
        if is_allowed { Ok(()) } else { Err(CertificateError::InvalidPurpose.into()) }
    }

    /// Verifies that a trusted CA without name constraints has signed the certificate.
    fn check_issuer(&self, certificate: &X509Certificate<'_>, has_intermediates: bool) -> Result<(), Error> {
        let unverifiable = || {
            let why = if certificate.is_ca() { Unverifiable::MarkedAsCa } else { Unverifiable::Version1 };
            Error::from(CertificateError::Other(OtherError(Arc::new(why))))
        };
        let mut error =
            if has_intermediates { unverifiable() } else { CertificateError::UnknownIssuer.into() };
        for issuer in self.issuers(certificate) {
            error = match self.has_signed(&issuer, certificate) {
                Ok(()) if matches!(issuer.name_constraints(), Ok(None)) => return Ok(()),
                Ok(()) => unverifiable(),
                Err(error) => error,
            };
        }
        Err(error)
    }

    /// The common name counts only where the certificate has no subjectAltName and is of version 1 or trusted
    /// itself.
    fn check_name(&self, end: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
        let by_common_name = parse(end).is_some_and(|certificate| {
            matches!(certificate.subject_alternative_name(), Ok(None))
                && (is_version_1(&certificate) || self.lists(&certificate))
        });
        if !by_common_name {
            return verify_server_name(&ParsedCertificate::try_from(end)?, name);
        }
        match x509::common_name(end) {
            Some(common) if common.eq_ignore_ascii_case(&name.to_str()) => Ok(()),
            common => Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext {
                expected: name.to_owned(),
                presented: common.into_iter().collect(),
            })),
        }
    }

    fn verify_tls12(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(certificate) = parse(der).filter(is_version_1) else {
            return crypto::verify_tls12_signature(message, der, signed, &self.algorithms);
        };
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let algorithms = of_scheme.flat_map(|(_, algorithms)| *algorithms);
        x509::verify_signature(&certificate, algorithms, message, signed.signature())?;
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(certificate) = parse(der).filter(is_version_1) else {
            return crypto::verify_tls13_signature(message, der, signed, &self.algorithms);
        };
        let key = certificate.public_key().raw.into();
        crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }
}

/// Whether a certificate in the CA file may sign others. Otherwise it is trusted only as itself. Old roots
/// have no extensions and are self-issued.
fn may_sign(certificate: &X509Certificate<'_>) -> bool {
    let is_root = certificate.subject().as_raw() == certificate.issuer().as_raw();
    let is_ca =
        certificate.basic_constraints().is_ok_and(|found| found.map_or(is_root, |found| found.value.ca));
    is_ca && certificate.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
}

fn check_validity(certificate: &X509Certificate<'_>, time: UnixTime) -> Result<(), Error> {
    let validity = certificate.validity();
    let [not_before, not_after] = [validity.not_before, validity.not_after]
        .map(|at| UnixTime::since_unix_epoch(Duration::from_secs(at.timestamp().try_into().unwrap_or(0))));
    if time < not_before {
        return Err(CertificateError::NotValidYetContext { time, not_before }.into());
    }
    if time > not_after {
        return Err(CertificateError::ExpiredContext { time, not_after }.into());
    }
    Ok(())
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        end: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(end, intermediates, now, Purpose::Server, || {
            let end = ParsedCertificate::try_from(end)?;
            verify_server_cert_signed_by_trust_anchor(
                &end,
                &self.roots,
                intermediates,
                now,
                self.algorithms.all,
            )
        })?;
        // This comes last, because nodes ignore a name error.
        self.check_name(end, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_tls12(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_tls13(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for Trust {
    fn client_auth_mandatory(&self) -> bool {
        self.requires_certificate
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        end: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(end, intermediates, now, Purpose::Client, || {
            let clients = self.clients.as_ref().ok_or(CertificateError::UnknownIssuer)?;
            clients.verify_client_cert(end, intermediates, now).map(drop)
        })?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_tls12(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_tls13(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests;

pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}
