//! The arguments of one field of a schema. Its options may have any order, because client libraries differ in
//! it.

use super::words::{Result, Words, invalid, is, shown, unknown, unsupported};
use super::{
    DIMENSIONS_MAX, EF_MAX, ElementType, Field, FieldKind, HnswOptions, KeyType, M_MAX, Metric, VectorOptions,
};
use crate::error::CommandError;

/// It keeps scores finite.
const WEIGHT_MAX: f64 = 1e9;
const VECTOR_ARGUMENTS_MAX: usize = 64;

/// Reads what follows the identifier of a field.
pub(super) fn take(identifier: &[u8], key_type: KeyType, words: &mut Words<'_>) -> Result<Field> {
    let name = if words.skip("AS") { words.value("AS")? } else { identifier };
    let kind = match &words.take().unwrap_or_default().to_ascii_uppercase()[..] {
        b"TEXT" => FieldKind::Text { weight: 1.0, is_stemmed: true },
        b"TAG" => FieldKind::Tag {
            separator: (key_type == KeyType::Hash).then_some(b','),
            is_case_sensitive: false,
        },
        b"NUMERIC" => FieldKind::Numeric,
        b"GEO" => FieldKind::Geo,
        b"VECTOR" => FieldKind::Vector(take_vector(words)?),
        b"GEOSHAPE" => return Err(unsupported("GEOSHAPE")),
        _ => return Err(CommandError::new(format!("Invalid field type for field `{}`", shown(name)))),
    };
    let mut field = Field {
        identifier: identifier.to_vec(),
        name: name.to_vec(),
        kind,
        is_sortable: false,
        is_unnormalized: false,
        is_indexed: true,
        indexes_empty: false,
        indexes_missing: false,
        has_suffix_trie: false,
    };
    while take_option(&mut field, words)? {}
    let keeps_case = key_type == KeyType::Json
        || matches!(field.kind, FieldKind::Numeric | FieldKind::Tag { is_case_sensitive: true, .. });
    field.is_unnormalized |= field.is_sortable && keeps_case;
    if field.indexes_missing && !field.is_indexed {
        return Err(CommandError::new(format!(
            "ERR field `{}` cannot have both NOINDEX and INDEXMISSING",
            shown(name)
        )));
    }
    Ok(field)
}

/// Returns false at the end of the field.
fn take_option(field: &mut Field, words: &mut Words<'_>) -> Result<bool> {
    use FieldKind::{Geo, Numeric, Tag, Text};
    let [option, rest @ ..] = words.0 else { return Ok(false) };
    // `weight NUMERIC` is the next field.
    let has_value = !rest.first().is_some_and(|next| {
        ["AS", "TEXT", "TAG", "NUMERIC", "GEO", "VECTOR"].iter().any(|keyword| is(next, keyword))
    });
    let mut rest = Words(rest);
    match (&option.to_ascii_uppercase()[..], &mut field.kind) {
        (b"WEIGHT", Text { weight, .. }) if has_value => *weight = rest.number("WEIGHT", WEIGHT_MAX)?,
        (b"NOSTEM", Text { is_stemmed, .. }) => *is_stemmed = false,
        (b"PHONETIC", Text { .. }) if has_value => return Err(unsupported("PHONETIC")),
        (b"SEPARATOR", Tag { separator, .. }) if has_value => match rest.take() {
            Some([byte]) => *separator = Some(*byte),
            _ => return Err(invalid("SEPARATOR", "a single character")),
        },
        (b"CASESENSITIVE", Tag { is_case_sensitive, .. }) => *is_case_sensitive = true,
        (b"WITHSUFFIXTRIE", Text { .. } | Tag { .. }) => field.has_suffix_trie = true,
        (b"INDEXEMPTY", Text { .. } | Tag { .. }) => field.indexes_empty = true,
        (b"INDEXMISSING", _) => field.indexes_missing = true,
        (b"SORTABLE", Text { .. } | Tag { .. } | Numeric | Geo) => field.is_sortable = true,
        (b"UNF", _) if field.is_sortable => field.is_unnormalized = true,
        (b"NOINDEX", Text { .. } | Tag { .. } | Numeric | Geo) => field.is_indexed = false,
        _ => return Ok(false),
    }
    *words = rest;
    Ok(true)
}

fn take_vector(words: &mut Words<'_>) -> Result<VectorOptions> {
    if words.skip("SVS-VAMANA") {
        return Err(unsupported("SVS-VAMANA"));
    }
    let algorithm = words.choice("VECTOR", &["FLAT", "HNSW"], |name| name)?;
    let mut hnsw =
        (algorithm == "HNSW").then_some(HnswOptions { m: 16, ef_construction: 200, ef_runtime: None });
    let mut words = Words(words.list(algorithm, VECTOR_ARGUMENTS_MAX)?);
    let (mut element, mut dimensions, mut metric) = (None, None, None);
    while let Some(option) = words.take() {
        match (&option.to_ascii_uppercase()[..], &mut hnsw) {
            (b"TYPE", _) => element = Some(words.choice("TYPE", &ElementType::ALL, ElementType::name)?),
            (b"DIM", _) => dimensions = Some(words.integer("DIM", 1..=DIMENSIONS_MAX)?),
            (b"DISTANCE_METRIC", _) => {
                metric = Some(words.choice("DISTANCE_METRIC", &Metric::ALL, Metric::name)?)
            }
            (b"M", Some(hnsw)) => hnsw.m = words.integer("M", 2..=M_MAX)?,
            (b"EF_CONSTRUCTION", Some(hnsw)) => {
                hnsw.ef_construction = words.integer("EF_CONSTRUCTION", 1..=EF_MAX)?
            }
            (b"EF_RUNTIME", Some(hnsw)) => hnsw.ef_runtime = Some(words.integer("EF_RUNTIME", 1..=EF_MAX)?),
            // These cannot change a result: range queries are exact, and memory grows on demand.
            (b"EPSILON", Some(_)) => _ = words.number("EPSILON", WEIGHT_MAX)?,
            (b"INITIAL_CAP" | b"BLOCK_SIZE", _) => {
                _ = words.integer(&shown(option), 0..=u32::MAX as usize)?
            }
            _ => return Err(unknown(option)),
        }
    }
    let missing = |name| {
        CommandError::new(format!(
            "Missing mandatory parameter: cannot create {algorithm} index without specifying {name} argument"
        ))
    };
    Ok(VectorOptions {
        element: element.ok_or_else(|| missing("TYPE"))?,
        dimensions: dimensions.ok_or_else(|| missing("DIM"))?,
        metric: metric.ok_or_else(|| missing("DISTANCE_METRIC"))?,
        hnsw,
    })
}
