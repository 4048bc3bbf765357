//! Rate-limited logging of failed handshakes.
//!
//! The first failure of a host with a given cause is logged at once. Its repetitions are counted and logged
//! as one line at the end of the minute. Each kind of connection has its own limit, so a flood of clients
//! does not hide a node.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// How often [`flush`] is called.
pub(crate) const PERIOD: Duration = Duration::from_secs(60);
/// The number of distinct (host, cause) pairs that are logged per period and kind. Further ones are only
/// counted.
const DISTINCT_MAX: usize = 32;

/// One per process, like the log itself.
static FAILURES: Mutex<Failures> = Mutex::new(Failures(BTreeMap::new()));

/// The kind of connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Link {
    Client,
    Http,
    /// The handshake is complete, but the caller is served as one without a certificate.
    HttpCertificate,
    FromNode,
    ToNode,
}

impl Link {
    fn event(self) -> &'static str {
        match self {
            Self::Client => "TLS handshake failed with the client",
            Self::Http => "TLS handshake failed with the HTTP client",
            Self::HttpCertificate => "ignored the TLS certificate of the HTTP client",
            Self::FromNode => "TLS handshake failed on the bus with the caller",
            Self::ToNode => "TLS handshake failed with the node",
        }
    }
}

struct Failures(BTreeMap<Link, Period>);

#[derive(Default)]
struct Period {
    /// By host and cause.
    repetitions: BTreeMap<(String, String), u64>,
    others: u64,
}

impl Failures {
    /// Returns the line to log, if any.
    fn record(&mut self, link: Link, peer: &str, cause: &str) -> Option<String> {
        // An inbound connection has a new port each time.
        let host = peer.rsplit_once(':').filter(|_| link != Link::ToNode).map_or(peer, |(host, _)| host);
        let (period, key) = (self.0.entry(link).or_default(), (host.to_owned(), cause.to_owned()));
        if let Some(count) = period.repetitions.get_mut(&key) {
            *count += 1;
        } else if period.repetitions.len() < DISTINCT_MAX {
            period.repetitions.insert(key, 0);
            return Some(format!("{} {peer}: {cause}", link.event()));
        } else {
            period.others += 1;
        }
        None
    }

    /// Ends the period. Returns summary lines for the failures that were only counted.
    fn flush(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        for (link, Period { repetitions, others }) in std::mem::take(&mut self.0) {
            for ((host, cause), count) in repetitions.into_iter().filter(|(_, count)| *count > 0) {
                lines.push(format!("{} {host} ({count} more in the last minute): {cause}", link.event()));
            }
            if others > 0 {
                lines.push(format!(
                    "{} at other hosts or for other causes ({others} in the last minute)",
                    link.event()
                ));
            }
        }
        lines
    }
}

/// Logs or counts a failed handshake with the peer at `HOST:PORT`.
pub(crate) fn record(link: Link, peer: &str, cause: &str) {
    let line = FAILURES.lock().unwrap_or_else(PoisonError::into_inner).record(link, peer, cause);
    if let Some(line) = line {
        tracing::warn!("{line}");
    }
}

/// Logs the counts of the period that has ended.
pub(crate) fn flush() {
    let lines = FAILURES.lock().unwrap_or_else(PoisonError::into_inner).flush();
    for line in lines {
        tracing::warn!("{line}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_counted_and_hides_no_node() {
        let mut failures = Failures(BTreeMap::new());
        let mut client = |peer: String| failures.record(Link::Client, &peer, "a cause");
        assert_eq!((0..100).filter_map(|port| client(format!("10.0.0.1:{port}"))).count(), 1);
        assert_eq!((0..1000).filter_map(|n| client(format!("[fd00::{n}]:1"))).count(), DISTINCT_MAX - 1);
        assert_eq!(failures.0[&Link::Client].repetitions.len(), DISTINCT_MAX);
        for cause in ["a cause", "another cause"] {
            let line = failures.record(Link::FromNode, "10.0.0.1:7", cause).unwrap();
            assert!(line.ends_with(&format!("10.0.0.1:7: {cause}")), "{line}");
        }
        let lines = failures.flush();
        assert!(
            lines.len() == 2 && lines[0].contains("10.0.0.1 (99 more") && lines[1].contains("(969 in"),
            "{lines:?}"
        );
        assert!(failures.record(Link::Client, "10.0.0.1:1", "a cause").is_some());
    }
}
