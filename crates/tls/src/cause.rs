//! Explains failed TLS handshakes to the operator. In the messages, "it" is the peer.

use std::io::{self, ErrorKind};

use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error};

use crate::expiry::date;
use crate::trust::Unverifiable;

/// Names in a peer's certificate are quoted up to this many characters.
const NAMES_CHARS_MAX: usize = 200;

/// The rustls error inside an I/O error.
fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Whether the peer has sent a fatal alert. In TLS 1.3 a client learns only with its first read that its
/// certificate was refused.
pub(crate) fn is_alert(error: &io::Error) -> bool {
    matches!(tls_error(error), Some(Error::AlertReceived(_)))
}

/// Whether the peer has closed the connection.
pub(crate) fn is_closed(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe)
}

/// The cause of a failed handshake. `ca` names the setting with the trusted certificates.
pub(crate) fn of(error: &io::Error, ca: &str) -> String {
    match tls_error(error) {
        Some(error) => of_tls(error, ca),
        None if is_closed(error) => {
            "it closed the connection during the handshake: it may not use TLS, or not trust the certificate"
                .to_owned()
        }
        None if matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock) => {
            "it did not complete the handshake in time: it may not use TLS".to_owned()
        }
        None => error.to_string(),
    }
}

/// Like [`of`], for a rustls error.
pub(crate) fn of_tls(error: &Error, ca: &str) -> String {
    match error {
        Error::InvalidCertificate(error) => format!("its certificate {}", of_certificate(error, ca)),
        Error::AlertReceived(alert) => of_alert(*alert),
        Error::NoCertificatesPresented => {
            "it presented no certificate, and one is required (tls-auth-clients)".to_owned()
        }
        Error::InvalidMessage(_) => "it does not speak TLS".to_owned(),
        Error::PeerIncompatible(why) => {
            format!(
                "it offers no TLS version (tls-protocols), cipher or signature scheme that is enabled here \
                 ({why:?})"
            )
        }
        error => error.to_string(),
    }
}

fn of_certificate(error: &CertificateError, ca: &str) -> String {
    let time = |at: &UnixTime| date(at.as_secs().cast_signed());
    match error {
        CertificateError::UnknownIssuer => format!("is neither signed by a CA in {ca} nor listed there"),
        CertificateError::BadSignature => {
            format!(
                "has a wrong signature: the certificate in {ca} with the name of its issuer has another key"
            )
        }
        CertificateError::ExpiredContext { not_after, .. } => format!("expired at {}", time(not_after)),
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}: check the clocks", time(not_before))
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            let names: String =
                presented.join(", ").chars().filter(|c| !c.is_control()).take(NAMES_CHARS_MAX).collect();
            format!(
                "is not valid for {}, only for [{names}]: connect by such a name, or reissue it with this \
                 one as a subjectAltName",
                expected.to_str()
            )
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "lacks an extended key usage: a server needs serverAuth, a client clientAuth, a node with \
             tls-cluster both"
                .to_owned()
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "is signed with an unsupported algorithm, such as SHA-1: reissue it with SHA-256".to_owned()
        }
        CertificateError::BadEncoding => "is malformed".to_owned(),
        CertificateError::Other(other) => match other.0.downcast_ref::<Unverifiable>() {
            Some(why) => why.to_string(),
            None if other.to_string().contains("UnsupportedCertVersion") => {
                "or an intermediate CA is of X.509 version 1 or 2: reissue it as version 3".to_owned()
            }
            None => format!("is invalid ({other})"),
        },
        error => format!("is invalid ({error})"),
    }
}

fn of_alert(alert: AlertDescription) -> String {
    let why = match alert {
        AlertDescription::UnknownCA => "it does not trust the CA of our certificate",
        AlertDescription::CertificateExpired => "it refuses our certificate as expired or not yet valid",
        AlertDescription::DecryptError => {
            "it cannot verify the signature of our certificate: it may trust another CA of the same name"
        }
        AlertDescription::UnsupportedCertificate => {
            "it refuses our certificate for this use: check the extended key usage (serverAuth, clientAuth)"
        }
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            "it refuses our certificate"
        }
        AlertDescription::CertificateRequired => "it requires a client certificate (--cert and --key)",
        AlertDescription::ProtocolVersion => "it accepts none of our TLS versions",
        _ => "it aborted the handshake",
    };
    format!("{why} (alert {alert:?})")
}
