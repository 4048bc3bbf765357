//! The metrics of search indexes and queries.

use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use quorate_session::{IndexStatus, SearchCounters};

use super::label::{HIDDEN, label};
use crate::auth::Named;

type Figure = fn(&IndexStatus) -> f64;
/// Combines the figures of the indexes that share the label `(hidden)`.
type Combine = fn(f64, f64) -> f64;

const SUM: Combine = |a, b| a + b;

const OF_INDEXES: [(&str, &str, Figure, Combine); 6] = [
    ("search_index_documents", "Documents in a search index", |index| index.statistics.documents as f64, SUM),
    (
        "search_index_failures",
        "Documents that a search index leaves out because a field has an invalid value or a limit is \
         exceeded",
        |index| index.statistics.failures as f64,
        SUM,
    ),
    (
        "search_index_bytes",
        "Estimated memory of a search index",
        |index| index.statistics.memory_bytes as f64,
        SUM,
    ),
    (
        "search_index_backfill_ratio",
        "Progress of the backfill of a search index, from 0 to 1",
        |index| index.build.progress().map_or(1.0, |done| done.min(0.99)),
        f64::min,
    ),
    (
        "search_index_backlog",
        "Changed keys that a search index must process before its next search",
        |index| index.backlog as f64,
        SUM,
    ),
    (
        "search_index_vectors_waiting",
        "Vectors that are not in their HNSW graph yet, and that each search scans",
        |index| index.statistics.vectors_waiting as f64,
        SUM,
    ),
];

/// The figures of [`OF_INDEXES`], by database and label.
pub(super) type IndexFigures = BTreeMap<(usize, String), [f64; OF_INDEXES.len()]>;

pub(super) fn by_label(indexes: &[IndexStatus], may_see: &dyn Fn(Named<'_>) -> bool) -> IndexFigures {
    let mut all = IndexFigures::new();
    for index in indexes {
        let name = if may_see(Named::Index(&index.definition)) {
            label(&index.definition.name)
        } else {
            HIDDEN.to_owned()
        };
        all.entry((index.db, name))
            .and_modify(|values| {
                for (value, (.., figure, combine)) in values.iter_mut().zip(OF_INDEXES) {
                    *value = combine(*value, figure(index));
                }
            })
            .or_insert_with(|| OF_INDEXES.map(|(.., figure, _)| figure(index)));
    }
    all
}

pub(super) fn encode(
    indexes: &IndexFigures,
    counters: &SearchCounters,
    encoder: &mut DescriptorEncoder<'_>,
) -> fmt::Result {
    for (at, (name, help, ..)) in OF_INDEXES.into_iter().enumerate() {
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for ((db, index), values) in indexes {
            let labels = [("db", db.to_string()), ("index", index.clone())];
            ConstGauge::new(values[at]).encode(family.encode_family(&labels)?)?;
        }
    }
    for (name, help, value) in [
        ("search_queries_running", "Searches in progress", counters.running),
        ("search_cursors", "Open cursors of FT.AGGREGATE", counters.cursors),
    ] {
        ConstGauge::new(value as f64).encode(encoder.encode_descriptor(
            name,
            help,
            None,
            MetricType::Gauge,
        )?)?;
    }
    for (name, help, value) in [
        ("search_queries", "Searches executed on this node", counters.queries),
        ("search_timeouts", "Searches that exceeded their timeout", counters.timeouts),
        ("search_refused_while_loading", "Searches that failed with LOADING", counters.refused_while_loading),
        (
            "search_write_stalls",
            "Write stalls that this node started because a search index was behind near maxmemory",
            counters.write_stalls,
        ),
        ("search_rebuilds", "Rebuilds of search indexes", counters.rebuilds),
        ("search_faults", "Internal errors in search indexes", counters.faults),
    ] {
        ConstCounter::new(value).encode(encoder.encode_descriptor(
            name,
            help,
            None,
            MetricType::Counter,
        )?)?;
    }
    Ok(())
}
