//! The reply of `FT.INFO`. Some clients read it by position, so new entries go at the end of their list.

use quorate_data::index_definition::{Definition, Field, FieldKind};
use quorate_resp::{Protocol, Value};

use crate::Statistics;

/// The most open cursors of a node.
pub const CURSORS_MAX: usize = 128;

/// How far a node has built an index.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Build {
    /// Searches can use it.
    Complete,
    /// With the finished fraction of the backfill.
    Running(f64),
    /// The node lacks memory. With the finished fraction of the backfill.
    Paused(f64),
    /// The node builds no indexes.
    Disabled,
}

impl Build {
    /// The finished fraction, unless the index is complete.
    #[must_use]
    pub fn progress(self) -> Option<f64> {
        match self {
            Self::Complete => None,
            Self::Running(fraction) | Self::Paused(fraction) => Some(fraction),
            Self::Disabled => Some(0.0),
        }
    }

    /// Whether the node will go on building.
    #[must_use]
    pub fn is_pending(self) -> bool {
        matches!(self, Self::Running(_) | Self::Paused(_))
    }
}

/// Encodes the reply.
#[must_use]
pub fn reply(
    definition: &Definition,
    statistics: &Statistics,
    build: Build,
    index_cursors: usize,
    node_cursors: usize,
    protocol: Protocol,
) -> Vec<u8> {
    let Statistics { documents, postings, memory_bytes, vector_bytes, .. } = *statistics;
    let other_bytes = memory_bytes.saturating_sub(vector_bytes);
    let cursors = [
        ("global_idle", node_cursors),
        ("global_total", node_cursors),
        ("index_capacity", CURSORS_MAX),
        ("index_total", index_cursors),
    ];
    // The zeros describe structures of Redis that do not exist separately here.
    let mut entries = vec![
        ("index_name", text(&definition.name)),
        ("index_options", texts(&definition.options)),
        ("index_definition", key_options(definition)),
        (
            "attributes",
            Value::Array(definition.fields.iter().map(|field| attribute(field, protocol)).collect()),
        ),
        ("num_docs", integer(documents)),
        ("max_doc_id", integer(documents)),
        ("num_terms", integer(statistics.terms)),
        ("num_records", integer(postings)),
        ("inverted_sz_mb", mebibytes(other_bytes)),
        ("vector_index_sz_mb", mebibytes(vector_bytes)),
        ("total_inverted_index_blocks", integer(0)),
        ("offset_vectors_sz_mb", mebibytes(0)),
        ("doc_table_size_mb", mebibytes(0)),
        ("sortable_values_size_mb", mebibytes(0)),
        ("key_table_size_mb", mebibytes(0)),
        ("records_per_doc_avg", ratio(postings, documents)),
        ("bytes_per_record_avg", ratio(other_bytes, postings)),
        ("offsets_per_term_avg", Value::Double(0.0)),
        ("offset_bits_per_record_avg", Value::Double(0.0)),
        ("hash_indexing_failures", integer(statistics.failures)),
        ("indexing", integer(build.is_pending().into())),
        // Clients wait until this is 1.
        ("percent_indexed", Value::Double(build.progress().map_or(1.0, |fraction| fraction.min(0.99)))),
        (
            "gc_stats",
            map(["bytes_collected", "total_ms_run", "total_cycles"].map(|name| (name, Value::Double(0.0)))),
        ),
        ("cursor_stats", map(cursors.map(|(name, count)| (name, integer(count))))),
    ];
    entries.extend(definition.stop_words.as_ref().map(|words| ("stopwords_list", texts(words))));
    entries.extend([
        ("total_index_memory_sz_mb", mebibytes(memory_bytes)),
        ("vectors_waiting", integer(statistics.vectors_waiting)),
        ("Index Errors", failures(statistics, build)),
    ]);
    let mut out = Vec::new();
    map(entries).encode(&mut out, protocol);
    out
}

fn key_options(definition: &Definition) -> Value {
    let mut entries = vec![
        ("key_type", text(definition.key_type.name())),
        ("prefixes", texts(&definition.prefixes)),
        ("default_score", Value::Double(definition.score)),
    ];
    entries.extend(definition.language.as_ref().map(|language| ("default_language", text(language))));
    entries.extend(definition.score_field.as_ref().map(|field| ("score_field", text(field))));
    map(entries)
}

fn attribute(field: &Field, protocol: Protocol) -> Value {
    let mut entries = vec![
        ("identifier", text(&field.identifier)),
        ("attribute", text(&field.name)),
        ("type", text(field.kind.name())),
    ];
    match field.kind {
        FieldKind::Text { weight, .. } => entries.push(("WEIGHT", Value::Double(weight))),
        FieldKind::Tag { separator, .. } => entries.push(("SEPARATOR", text(separator.as_slice()))),
        FieldKind::Numeric | FieldKind::Geo => {}
        FieldKind::Vector(options) => {
            entries.extend([
                ("algorithm", text(if options.hnsw.is_some() { "HNSW" } else { "FLAT" })),
                ("data_type", text(options.element.name())),
                ("dim", integer(options.dimensions)),
                ("distance_metric", text(options.metric.name())),
            ]);
            if let Some(hnsw) = options.hnsw {
                entries.extend([("M", integer(hnsw.m)), ("ef_construction", integer(hnsw.ef_construction))]);
                entries.extend(hnsw.ef_runtime.map(|count| ("ef_runtime", integer(count))));
            }
        }
    }
    let entries = entries.into_iter();
    match protocol {
        Protocol::Resp2 => {
            Value::Array(entries.flat_map(|(name, value)| [text(name), value]).chain(flags(field)).collect())
        }
        Protocol::Resp3 => map(entries.chain([("flags", Value::Array(flags(field).collect()))])),
    }
}

fn flags(field: &Field) -> impl Iterator<Item = Value> {
    let flags = [
        ("CASESENSITIVE", matches!(field.kind, FieldKind::Tag { is_case_sensitive: true, .. })),
        ("SORTABLE", field.is_sortable),
        ("UNF", field.is_unnormalized),
        ("NOSTEM", matches!(field.kind, FieldKind::Text { is_stemmed: false, .. })),
        ("NOINDEX", !field.is_indexed),
        ("WITHSUFFIXTRIE", field.has_suffix_trie),
        ("INDEXEMPTY", field.indexes_empty),
        ("INDEXMISSING", field.indexes_missing),
    ];
    flags.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| text(name))
}

fn failures(statistics: &Statistics, build: Build) -> Value {
    let (key, error) = match &statistics.last_failure {
        Some((key, error)) => (text(key), text(error.text().trim_start_matches("ERR "))),
        None => (text("N/A"), text("N/A")),
    };
    let mut entries = vec![
        ("indexing failures", integer(statistics.failures)),
        ("last indexing error", error),
        ("last indexing error key", key),
    ];

    match build {
        Build::Paused(_) => entries.push(("background indexing status", text("OOM failure"))),
        Build::Disabled => entries.push(("background indexing status", text("disabled"))),
        Build::Complete | Build::Running(_) => {}
    }
    map(entries)
}

fn map(entries: impl IntoIterator<Item = (&'static str, Value)>) -> Value {
    Value::Map(entries.into_iter().map(|(name, value)| (text(name), value)).collect())
}

fn text(text: impl AsRef<[u8]>) -> Value {
    Value::Bulk(text.as_ref().to_vec())
}

fn texts(texts: &[impl AsRef<[u8]>]) -> Value {
    Value::Array(texts.iter().map(text).collect())
}

fn integer(number: usize) -> Value {
    Value::Int(number as i64)
}

fn mebibytes(bytes: usize) -> Value {
    ratio(bytes, 1 << 20)
}

fn ratio(amount: usize, count: usize) -> Value {
    Value::Double(if count == 0 { 0.0 } else { amount as f64 / count as f64 })
}
