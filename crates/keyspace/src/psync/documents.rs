//! Describes the writes of JSON documents, for Redis replicas and for the other translations.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use quorate_data::types::json::{
    Change, Dialect, Document, Editor, PathChange, PortableWrite, Selection, Steps, path_text,
};
use quorate_data::value::Value;

use crate::command::JsonWrite;
use crate::command::types::json::repeat;
use crate::state::regions::effect::Args;

/// Splits a command line by its keys, at most once.
pub(crate) struct JsonLines<'a> {
    dialect: Dialect,
    by_key: OnceCell<BTreeMap<&'a [u8], Vec<&'a [u8]>>>,
}

/// A JSON command with one key.
#[derive(Clone, Copy)]
pub(crate) struct JsonLine<'a> {
    pub(crate) write: JsonWrite,
    pub(crate) args: &'a [&'a [u8]],
    pub(crate) dialect: Dialect,
}

impl<'a> JsonLines<'a> {
    /// For a command that has run in this dialect.
    pub(crate) fn new(dialect: Dialect) -> Self {
        Self { dialect, by_key: OnceCell::new() }
    }

    /// The part of a command that concerns one of its keys.
    pub(crate) fn of(&self, write: JsonWrite, args: &'a [&'a [u8]], key: &[u8]) -> JsonLine<'_> {
        let split = || {
            let mut lines = BTreeMap::new();
            for triple in args[1..].chunks(3) {
                lines.entry(triple[0]).or_insert_with(|| vec![args[0]]).extend(triple);
            }
            lines
        };
        let own = (write == JsonWrite::SetMany).then(|| self.by_key.get_or_init(split).get(key)).flatten();
        JsonLine { write, args: own.map_or(args, Vec::as_slice), dialect: self.dialect }
    }
}

impl<'a> JsonLine<'a> {
    pub(crate) fn paths(self) -> Args<'a> {
        match (self.write, self.args) {
            (JsonWrite::SetMany, args) => args[2..].iter().step_by(3).copied().collect(),
            (JsonWrite::AppendText, [_, _, _]) | (_, [_, _]) => Args::from([&b"$"[..]]),
            (_, args) => Args::from([args[2]]),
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
        self.evaluate_within(old, Steps::unlimited())
    }

    fn evaluate_within(self, old: Option<&Value>, mut steps: Steps) -> Option<(Vec<PathChange>, Selection)> {
        let mut editor = Editor::recording(old.and_then(|old| old.as_json().ok()));
        repeat(self.write, self.args, self.dialect, &mut editor, &mut steps).ok()?;
        let selection = editor.selection();
        Some((editor.into_changes()?, selection))
    }

    /// Whether it has the same effect in the dialect of cluster version 8, in which other regions repeat
    /// commands.
    pub(crate) fn is_same_in_version_8(self, old: Option<&Value>) -> bool {
        let has = |byte: u8| self.paths().iter().any(|path| path.contains(&byte));
        if self.dialect == Dialect::Version8 {
            return true;
        }
        if has(b'\\') {
            return false;
        }
        if !has(b'?') {
            return true;
        }

        // There a filter also tests scalars. The command has not paid for that work, so it is limited.
        let repeated = Self { dialect: Dialect::Version8, ..self }.evaluate_within(old, Steps::default());
        repeated.is_some_and(|(changes, _)| Some(changes) == self.changes(old))
    }

    /// Whether it turns `old` into `new` in the other dialect too.
    pub(crate) fn is_same_in_both_dialects(self, old: Option<&Value>, new: Option<&Value>) -> bool {
        if !self.paths().iter().any(|path| path.contains(&b'\\') || path.contains(&b'?')) {
            return true;
        }
        let other = match self.dialect {
            Dialect::Version8 => Dialect::Rfc9535,
            Dialect::Rfc9535 => Dialect::Version8,
        };

        let mut editor = Editor::new(old.and_then(|old| old.as_json().ok()));
        repeat(self.write, self.args, other, &mut editor, &mut Steps::default()).is_ok()
            && editor.into_document().as_ref() == new.and_then(|new| new.as_json().ok())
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

/// What a Redis replica must execute to repeat these commands on `old`. `None` if it needs the whole
/// document.
pub(super) fn portable_writes(old: Option<&Document>, lines: &[JsonLine<'_>]) -> Option<Vec<PortableWrite>> {
    let mut editor = Editor::recording_portable(old);
    for line in lines {
        repeat(line.write, line.args, line.dialect, &mut editor, &mut Steps::unlimited()).ok()?;
    }
    editor.into_portable()
}

pub(crate) fn slices(words: &[Vec<u8>]) -> Vec<&[u8]> {
    words.iter().map(Vec::as_slice).collect()
}

/// Commands that turn `old` into `new` by writing these paths, or else their parents, whose members may have
/// another order.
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
