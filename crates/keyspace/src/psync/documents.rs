//! Describes the writes of JSON documents, for Redis replicas and for the other translations.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use quorate_data::types::json::{Change, Document, PathChange, Selection, path_text};
use quorate_data::value::Value;

use crate::command::JsonWrite;
use crate::command::types::json::path_changes;
use crate::state::regions::effect::Args;

/// Splits a command line by its keys, at most once.
#[derive(Default)]
pub(crate) struct JsonLines<'a>(OnceCell<BTreeMap<&'a [u8], Vec<&'a [u8]>>>);

/// A JSON command with one key.
#[derive(Clone, Copy)]
pub(crate) struct JsonLine<'a> {
    pub(crate) write: JsonWrite,
    pub(crate) args: &'a [&'a [u8]],
}

impl<'a> JsonLines<'a> {
    /// The part of a command that concerns one of its keys.
    pub(crate) fn of(&self, write: JsonWrite, args: &'a [&'a [u8]], key: &[u8]) -> JsonLine<'_> {
        let split = || {
            let mut lines = BTreeMap::new();
            for triple in args[1..].chunks(3) {
                lines.entry(triple[0]).or_insert_with(|| vec![args[0]]).extend(triple);
            }
            lines
        };
        let own = (write == JsonWrite::SetMany).then(|| self.0.get_or_init(split).get(key)).flatten();
        JsonLine { write, args: own.map_or(args, Vec::as_slice) }
    }
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window == part)
}

impl<'a> JsonLine<'a> {
    pub(crate) fn paths(self) -> Args<'a> {
        match (self.write, self.args) {
            (JsonWrite::SetMany, args) => args[2..].iter().step_by(3).copied().collect(),
            (JsonWrite::AppendText, [_, _, _]) | (_, [_, _]) => Args::from_slice(&[b"$"]),
            (_, args) => Args::from_slice(&args[2..3]),
        }
    }

    /// A guess from the text, which misses a union that starts with a name. Cluster version 8 depends on it.
    pub(crate) fn may_use_positions(self) -> bool {
        let is_selector = |pair: &[u8]| pair == b".." || pair[0] == b'[' && !b"'\"".contains(&pair[1]);
        matches!(self.write, JsonWrite::Insert | JsonWrite::Pop | JsonWrite::Trim)
            || self.paths().iter().any(|path| path.contains(&b'*') || path.windows(2).any(is_selector))
    }

    pub(crate) fn changes(self, old: Option<&Value>) -> Option<Vec<PathChange>> {
        Some(self.evaluate(old)?.0)
    }

    /// Its changes, and how it has found their places.
    pub(crate) fn evaluate(self, old: Option<&Value>) -> Option<(Vec<PathChange>, Selection)> {
        path_changes(self.write, self.args, self.args[1], old.and_then(|old| old.as_json().ok()))
    }

    /// Whether it has the same effect in Redis. That changes a value once for each time that it matches, has other regular expressions,
    /// and keeps some nulls of a merge patch.
    pub(super) fn is_portable(self) -> bool {
        let may_differ =
            |path: &&[u8]| path.contains(&b',') || contains(path, b"..") || contains(path, b"=~");
        let has_null = self.write == JsonWrite::Merge && contains(self.args[3], b"null");
        !has_null && !self.paths().iter().any(may_differ)
    }

    /// The JSON texts that a command with the same effect as one of its changes has after the path.
    pub(crate) fn operands(self, change: &Change) -> Vec<Vec<u8>> {
        match change {
            Change::Set(value) | Change::Increment(value) | Change::AppendText(value) => {
                vec![value.to_text()]
            }
            Change::Delete => Vec::new(),
            Change::Object => vec![b"{}".to_vec()],
            Change::Append(_) => self.args[3..].iter().map(|element| element.to_vec()).collect(),
        }
    }
}

/// Some versions of Redis delete the key with the last member of a document, so such a document is sent whole.
pub(super) fn is_empty_document(value: &Value) -> bool {
    /// An empty object or array is smaller.
    const SMALL_BYTES: usize = 32;
    matches!(value, Value::Json(root) if root.byte_len() < SMALL_BYTES && matches!(&root.to_text()[..], b"{}" | b"[]"))
}

pub(crate) fn slices(words: &[Vec<u8>]) -> Vec<&[u8]> {
    words.iter().map(Vec::as_slice).collect()
}

/// Commands that turn `old` into `new` by writing these paths, or else their parents, whose members may have another order.
pub(crate) fn lines_at(
    key: &[u8],
    paths: &[Args<'_>],
    old: &Document,
    new: &Document,
) -> Option<Vec<Vec<Vec<u8>>>> {
    (0..2).find_map(|cut| {
        let (mut copy, mut lines, mut done) = (old.clone(), Vec::new(), BTreeSet::new());
        for names in paths.iter().map(|names| &names[..names.len().saturating_sub(cut)]) {
            let value = new.get(names);
            if !done.insert(names) || value == copy.get(names) {
                continue;
            }
            let name = if value.is_some() { "JSON.SET" } else { "JSON.DEL" };
            let head = [name.into(), key.to_vec(), path_text(names)];
            lines.push(head.into_iter().chain(value.as_ref().map(Document::to_text)).collect());
            copy.apply(names, &value.map_or(Change::Delete, Change::Set)).then_some(())?;
        }
        (copy == *new).then_some(lines)
    })
}
