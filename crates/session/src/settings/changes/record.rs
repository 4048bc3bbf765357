//! The record that a node keeps of each cluster-wide setting between starts, and the action that follows from
//! it. Values are hashes.

use std::collections::BTreeMap;
use std::fmt::Write;

/// Stands for an absent value in the file.
const NONE: &str = "-";
/// The first line of the file.
const HEADER: &str = "quorate configured 1";

/// By name of the setting.
pub(super) type Record = BTreeMap<String, Entry>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Entry {
    /// The value in the file or the environment at the last start.
    pub(super) configured: Option<String>,
    /// The value that CONFIG REWRITE has written since. It is not a change by the operator.
    pub(super) rewritten: Option<String>,
    /// The value of the cluster that a changed setting may overwrite. None: a command has set the value
    /// since.
    pub(super) base: Option<String>,
    /// The operator has changed the setting, and the cluster does not have the change.
    pub(super) is_pending: bool,
}

/// What a start does about a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Nothing,
    Apply,
    /// Both the setting and the cluster have changed.
    Conflict,
    /// The setting is gone, and the cluster still has its value.
    Removed,
}

impl Entry {
    /// Compares the last start, the `configured` value of this start and the `present` value of the cluster.
    pub(super) fn action(&self, configured: Option<&String>, present: &String) -> Action {
        let is_changed = configured != self.configured.as_ref()
            && (configured.is_none() || configured != self.rewritten.as_ref());
        let is_untouched = self.base.as_ref() == Some(present);
        match configured {
            Some(value) if value == present => Action::Nothing,
            Some(_) if !is_changed && !self.is_pending => Action::Nothing,
            Some(_) if is_untouched => Action::Apply,
            Some(_) => Action::Conflict,
            None if is_changed && is_untouched => Action::Removed,
            None => Action::Nothing,
        }
    }
}

pub(super) fn to_text(record: &Record) -> String {
    let mut text = format!("{HEADER}\n");
    for (name, entry) in record {
        let [configured, rewritten, base] =
            [&entry.configured, &entry.rewritten, &entry.base].map(|hash| hash.as_deref().unwrap_or(NONE));
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{configured} {rewritten} {base} {} {name}", entry.is_pending);
    }
    text
}

/// None: the file is missing, damaged or of another format.
pub(super) fn parse(text: &[u8]) -> Option<Record> {
    let mut lines = str::from_utf8(text).ok()?.strip_suffix('\n')?.split('\n');
    lines.next().filter(|line| *line == HEADER)?;
    let entry = |line: &str| {
        let mut words = line.splitn(5, ' ');
        let mut hash = || words.next().map(|word| (word != NONE).then(|| word.to_owned()));
        let (configured, rewritten, base) = (hash()?, hash()?, hash()?);
        let is_pending = words.next()?.parse().ok()?;
        Some((words.next()?.to_owned(), Entry { configured, rewritten, base, is_pending }))
    };
    lines.map(entry).collect()
}
