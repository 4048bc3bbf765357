//! Counters of requests to cache origins.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The request counters of one origin.
#[derive(Debug, Default)]
pub struct Counts {
    /// The number of requests.
    pub requests: AtomicU64,
    /// The requests that got no response, or a status other than 2xx, 404 and 410.
    pub errors: AtomicU64,
    /// The total duration of the requests.
    pub nanoseconds: AtomicU64,
}

/// A point-in-time copy of one origin's counters.
#[derive(Debug, Clone, Default)]
pub(crate) struct OriginStats {
    pub(crate) prefix: String,
    pub(crate) requests: u64,
    pub(crate) errors: u64,
    pub(crate) seconds: f64,
}

/// The counters of all origins, by key prefix.
#[derive(Clone, Default)]
pub struct OriginCounters(pub Arc<BTreeMap<String, Counts>>);

impl OriginCounters {
    pub(crate) fn stats(&self) -> Vec<OriginStats> {
        let figures = self.0.iter().map(|(prefix, counts)| OriginStats {
            prefix: prefix.clone(),
            requests: counts.requests.load(Ordering::Relaxed),
            errors: counts.errors.load(Ordering::Relaxed),
            seconds: Duration::from_nanos(counts.nanoseconds.load(Ordering::Relaxed)).as_secs_f64(),
        });
        figures.collect()
    }
}
