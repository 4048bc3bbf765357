//! The validity periods of a node's own certificate and of its CAs, and the warnings before they expire.

use jiff::Timestamp;
use tokio_rustls::rustls::pki_types::CertificateDer;

use crate::x509;

const HOUR_S: i64 = 3600;
const DAY_S: i64 = 24 * HOUR_S;
/// The warning begins this long before expiry at the earliest.
const NOTICE_MAX_S: i64 = 14 * DAY_S;
/// The same for a CA, whose replacement involves every node and client.
const CA_NOTICE_MAX_S: i64 = 60 * DAY_S;
/// The warning covers at most the last 20 % of the lifetime, so that automatic renewal can come first.
const NOTICE_PARTS: i64 = 5;

/// A validity period in Unix seconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Validity {
    /// The parameter that names the certificate.
    parameter: &'static str,
    pub(crate) not_before: i64,
    pub(crate) not_after: i64,
}

impl Validity {
    /// Returns `None` if the certificate is malformed.
    pub(crate) fn of(parameter: &'static str, certificate: &CertificateDer<'_>) -> Option<Self> {
        let parsed = x509::parse(certificate)?;
        let validity = parsed.validity();
        Some(Self {
            parameter,
            not_before: validity.not_before.timestamp(),
            not_after: validity.not_after.timestamp(),
        })
    }

    /// When the warning begins.
    pub(crate) fn renewal_due(&self) -> i64 {
        notice_start(self.not_before, self.not_after, NOTICE_MAX_S)
    }

    /// The warning for the operator at the time `now`, if any.
    pub(crate) fn warning(&self, now: i64) -> Option<String> {
        let (start, end) = (date(self.not_before), date(self.not_after));
        let state = if now > self.not_after {
            format!("expired at {end}: clients refuse it, and other nodes do so 30 days later. Renew it")
        } else if now < self.not_before {
            format!("is not valid before {start}: clients and other nodes refuse it. Check the clocks")
        } else if now >= self.renewal_due() {
            format!("expires at {end}: renew it")
        } else {
            return None;
        };
        Some(format!("the certificate in {} {state}", self.parameter))
    }
}

/// The expiry of a CA, or of another certificate that is trusted itself.
#[derive(Debug, Clone)]
pub(crate) struct CaExpiry {
    subject: String,
    not_after: i64,
    /// When the warning begins.
    pub(crate) renewal_due: i64,
}

impl CaExpiry {
    /// The one of these certificates whose warning begins first. A copy with the same subject and key and a
    /// later expiry replaces a certificate, except an intermediate CA in one of the `chains` that the node
    /// sends: peers verify the copy that they receive.
    pub(crate) fn first_of(
        certificates: &[CertificateDer<'_>],
        chains: [&[CertificateDer<'_>]; 2],
    ) -> Option<Self> {
        let parsed = Vec::from_iter(certificates.iter().filter_map(x509::parse));
        let current = parsed.iter().filter(|one| {
            let is_sent =
                chains.iter().flat_map(|chain| chain.iter()).any(|link| link.as_ref() == one.as_raw());
            is_sent && !x509::is_self_issued(one)
                || !parsed.iter().any(|other| {
                    (other.subject(), other.public_key()) == (one.subject(), one.public_key())
                        && other.validity().not_after > one.validity().not_after
                })
        });
        let expiries = current.map(|one| {
            let [not_before, not_after] =
                [one.validity().not_before, one.validity().not_after].map(|at| at.timestamp());
            let renewal_due = notice_start(not_before, not_after, CA_NOTICE_MAX_S);
            Self { subject: one.subject().to_string(), not_after, renewal_due }
        });
        expiries.min_by_key(|expiry| expiry.renewal_due)
    }

    /// The warning for the operator at the time `now`, if any.
    pub(crate) fn warning(&self, now: i64) -> Option<String> {
        let verb = if now > self.not_after { "expired" } else { "expires" };
        (now >= self.renewal_due).then(|| {
            format!(
                "the CA certificate {:?} {verb} at {}: rotate the CA, or remove it if it is unused",
                self.subject,
                date(self.not_after)
            )
        })
    }
}

fn notice_start(not_before: i64, not_after: i64, notice_max_s: i64) -> i64 {
    not_after - ((not_after - not_before) / NOTICE_PARTS).clamp(0, notice_max_s)
}

/// Formats Unix seconds as RFC 3339.
pub(crate) fn date(seconds: i64) -> String {
    Timestamp::from_second(seconds).map_or_else(|_| "the end of 9999".to_owned(), |at| at.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notice_scales_with_the_lifetime() {
        const END: i64 = 1_800_000_000;
        for (lifetime, notice) in
            [(730 * DAY_S, 14 * DAY_S), (90 * DAY_S, 14 * DAY_S), (5 * DAY_S, DAY_S), (HOUR_S, 720)]
        {
            let validity =
                Validity { parameter: "tls-cert-file", not_before: END - lifetime, not_after: END };
            let warning = |now| validity.warning(now).unwrap_or_default();
            assert!(warning(END - lifetime - 1).contains("not valid before"));
            assert_eq!(warning(END - lifetime) + &warning(END - notice - 1), "");
            assert!(warning(END - notice).contains("expires at 2027-01-15T08:00:00Z"));
            assert!(warning(END + 1).contains("expired at"));
        }
    }
}
