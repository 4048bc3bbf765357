//! Reads certificates and verifies signatures, also for X.509 version 1, which rustls does not parse.

use tokio_rustls::rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm};
use tokio_rustls::rustls::{CertificateError, Error};
use x509_parser::asn1_rs::Any;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

/// Returns `None` if the certificate is malformed.
pub(crate) fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    X509Certificate::from_der(der).ok().filter(|(rest, _)| rest.is_empty()).map(|(_, parsed)| parsed)
}

/// The common name of the subject.
pub(crate) fn common_name(der: &CertificateDer<'_>) -> Option<String> {
    Some(parse(der)?.subject().iter_common_name().next()?.as_str().ok()?.to_owned())
}

/// Whether it is a well-formed certificate of version 1, which has no extensions.
pub(crate) fn is_version_1(certificate: &X509Certificate<'_>) -> bool {
    certificate.version() == X509Version::V1 && certificate.extensions().is_empty()
}

/// Whether the subject is also the issuer.
pub(crate) fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    certificate.subject().as_raw() == certificate.issuer().as_raw()
}

/// The contents of element `index` of a DER sequence. rustls identifies algorithms by these bytes.
fn element(sequence: &[u8], index: usize) -> Option<&[u8]> {
    let mut rest = Any::from_der(sequence).ok()?.1.data;
    for _ in 0..index {
        rest = Any::from_der(rest).ok()?.0;
    }
    Some(Any::from_der(rest).ok()?.1.data)
}

/// Verifies that the key of `signer` has signed `message` with one of `algorithms`.
pub(crate) fn verify_signature<'a>(
    signer: &X509Certificate<'_>,
    algorithms: impl IntoIterator<Item = &'a &'static dyn SignatureVerificationAlgorithm>,
    message: &[u8],
    signature: &[u8],
) -> Result<(), Error> {
    let key = signer.public_key();
    let key_algorithm = element(key.raw, 0).ok_or(CertificateError::BadEncoding)?;
    let is_valid = algorithms.into_iter().any(|algorithm| {
        algorithm.public_key_alg_id().as_ref() == key_algorithm
            && algorithm.verify_signature(&key.subject_public_key.data, message, signature).is_ok()
    });
    if is_valid { Ok(()) } else { Err(CertificateError::BadSignature.into()) }
}

/// Verifies that the key of `issuer` has signed `certificate`.
pub(crate) fn verify_issuer(
    certificate: &X509Certificate<'_>,
    issuer: &X509Certificate<'_>,
    supported: &[&'static dyn SignatureVerificationAlgorithm],
) -> Result<(), Error> {
    let signed = &certificate.tbs_certificate;
    let id = element(certificate.as_raw(), 1).filter(|_| signed.signature == certificate.signature_algorithm);
    let id = id.ok_or(CertificateError::BadEncoding)?;
    let algorithms: Vec<_> =
        supported.iter().filter(|known| known.signature_alg_id().as_ref() == id).collect();
    if algorithms.is_empty() {
        return Err(Error::InvalidCertificate(CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: id.to_vec(),
            supported_algorithms: Vec::new(),
        }));
    }
    verify_signature(issuer, algorithms, signed.as_ref(), &certificate.signature_value.data)
}
