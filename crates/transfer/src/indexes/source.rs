//! The indexes of a running server. Redis has indexes only in database 0.

use std::collections::BTreeSet;

use quorate_resp::Value;

use super::changes::{Change, HAS_SYNONYMS, Indexes, report};
use super::info::create_arguments;
use super::{METADATA, slices};
use crate::checkpoint::Checkpoint;
use crate::connection::Connection;
use crate::progress::{LeftOut, print_line, quote_key};

const LIST: &[&[u8]] = &[b"FT._LIST"];

/// Creates the indexes of the source after a full sync. `has_metadata`: the RDB file has shown that there are
/// some.
pub(crate) fn copy(
    source: &mut Connection,
    target: &mut Checkpoint,
    has_metadata: bool,
    left_out: &LeftOut,
) -> anyhow::Result<()> {
    let listed = source.call_raw(0, LIST)?;
    if let Some(error) = listed.as_error().filter(|_| has_metadata) {
        left_out.record(&format!("{METADATA}, because FT._LIST has failed: {error}"), None);
    }
    let mut indexes = Indexes { call: &mut |args| target.execute(0, args), left_out };
    let (all, mut unknown) = (names(&listed), BTreeSet::from(["PHONETIC", "SKIPINITIALSCAN", "TEMPORARY"]));
    for name in &all {
        let (synonyms, aliases) =
            (source.call_raw(0, &[b"FT.SYNDUMP", name])?, source.call_raw(0, &[b"FT.ALIASLIST", name])?);
        unknown.extend(synonyms.as_error().map(|_| "synonyms"));
        unknown.extend(aliases.as_error().map(|_| "aliases"));
        match create_arguments(name, &source.call_raw(0, &[b"FT.INFO", name])?) {
            Ok(args) if names(&synonyms).is_empty() => indexes.apply(Change::Create, &slices(&args))?,
            Ok(_) => report(left_out, "index", name, HAS_SYNONYMS),
            Err(error) => report(left_out, "index", name, &error.to_string()),
        }
        names(&aliases).into_iter().try_for_each(|alias| indexes.apply(Change::SetAlias, &[alias, name]))?;
    }
    if !all.is_empty() {
        print_line(format!(
            "read {} search indexes. WARNING: the source does not report these properties, so they are not \
             imported: {}",
            all.len(),
            Vec::from_iter(unknown).join(", ")
        ));
    }
    Ok(())
}

/// Drops the indexes of the cluster, as a flush does.
pub(crate) fn drop_all(target: &mut Checkpoint, left_out: &LeftOut) -> anyhow::Result<()> {
    let listed = target.conn.call_raw(0, LIST)?;
    let mut indexes = Indexes { call: &mut |args| target.execute(0, args), left_out };
    names(&listed).into_iter().try_for_each(|name| indexes.apply(Change::Drop, &[name]))
}

/// Reports the indexes that only one side has. The cut-over may be another run than the one that has left
/// them out.
pub(crate) fn compare(source: &mut Connection, target: &mut Connection) -> anyhow::Result<()> {
    let (source, target) = (source.call_raw(0, LIST)?, target.call_raw(0, LIST)?);
    for (side, one, other) in [("source", &source, &target), ("cluster", &target, &source)] {
        for name in names(one).difference(&names(other)) {
            print_line(format!("WARNING: only the {side} lists the search index {}", quote_key(name)));
        }
    }
    Ok(())
}

/// The strings in a reply. An error has none.
fn names(reply: &Value) -> BTreeSet<&[u8]> {
    reply.as_array().unwrap_or_default().iter().filter_map(Value::as_bytes).collect()
}
