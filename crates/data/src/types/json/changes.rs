//! What a write has done, in a form that applies to another version of the document.
//!
//! A change names its place by member names only. Concurrent writes move array positions, so a write at or
//! below one sets the whole array.

use super::path::Location;
use super::{Condition, Document, Editor, Kind, Node, Steps, Write, Written};

/// The limits of a [`ChangeLog`]: its entries, and the names of all writes.
const CHANGES_MAX: usize = 100_000;
const NAME_BYTES_MAX: usize = 64 << 20;

/// A change of one value.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// Replaces or creates it.
    Set(Document),
    /// Removes it.
    Delete,
    /// Makes it `{}`, unless it is an object.
    Object,
    /// Adds a number.
    Increment(Document),
    /// Appends a string.
    AppendText(Document),
    /// Appends the elements of an array.
    Append(Document),
}

/// A change with its place.
#[derive(Clone, Debug, PartialEq)]
pub struct PathChange {
    /// The names of the members that lead to the value. None for the root.
    pub names: Vec<Vec<u8>>,
    /// The change.
    pub change: Change,
}

impl Change {
    /// `None` if only the new value describes the write.
    pub(super) fn of(write: &Write) -> Option<Self> {
        Some(match write {
            Write::Delete => Self::Delete,
            Write::Increment(by) => Self::Increment(Document::of(Kind::Number(*by))),
            Write::AppendText(suffix) => Self::AppendText(suffix.clone()),
            Write::Insert(None, elements) => Self::Append(elements.clone()),
            _ => return None,
        })
    }

    fn to_write(&self) -> Option<Write> {
        Some(match self {
            Self::Set(new) => Write::Set(new.clone(), Condition::Always),
            Self::Delete => Write::Delete,
            Self::Object => Write::Merge(Document::empty_object()),
            Self::Increment(by) if let Kind::Number(by) = by.root().kind() => Write::Increment(by),
            Self::Increment(_) => return None,
            Self::AppendText(suffix) => Write::AppendText(suffix.clone()),
            Self::Append(elements) => Write::Insert(None, elements.clone()),
        })
    }
}

/// The changes of one command.
#[derive(Default)]
pub(super) struct ChangeLog {
    changes: Vec<PathChange>,
    name_bytes: usize,
}

impl ChangeLog {
    /// The names on the way to a location, up to the first array.
    pub(super) fn names(mut node: Node<'_>, location: &[u32]) -> Vec<Vec<u8>> {
        let descend = |at: &u32| {
            let name = node.is_object().then(|| node.item(*at as usize - 1).as_name().to_vec())?;
            node = node.item(*at as usize);
            Some(name)
        };
        location.iter().map_while(descend).collect()
    }

    /// Adds a change. `None` beyond the limits.
    pub(super) fn with(mut self, names: Vec<Vec<u8>>, change: Change) -> Option<Self> {
        self.name_bytes += names.iter().map(|name| name.len()).sum::<usize>();
        let is_set = |change: &Change| matches!(change, Change::Set(_));
        self.changes.pop_if(|last| is_set(&change) && is_set(&last.change) && last.names == names);
        self.changes.push(PathChange { names, change });
        (self.changes.len() <= CHANGES_MAX && self.name_bytes <= NAME_BYTES_MAX).then_some(self)
    }

    /// `None` if the new values are larger than any document. A command may write the same large arrays many
    /// times.
    pub(super) fn finish(self) -> Option<Vec<PathChange>> {
        let bytes = self
            .changes
            .iter()
            .map(|entry| if let Change::Set(new) = &entry.change { new.byte_len() } else { 0 });
        (bytes.sum::<usize>() <= super::DOCUMENT_BYTES_MAX).then_some(self.changes)
    }
}

impl Document {
    fn locate(&self, names: &[&[u8]]) -> Option<Location> {
        let mut node = self.root();
        let descend = |name: &&[u8]| {
            let at;
            (at, node) = node.member(name)?;
            Some(at as u32)
        };
        names.iter().map(descend).collect()
    }

    /// The value below these member names.
    pub fn get(&self, names: &[&[u8]]) -> Option<Self> {
        Some(self.root().at(&self.locate(names)?).to_document())
    }

    /// Applies a change. Returns false, and changes nothing, for a missing parent, a wrong type, an overflow,
    /// an exceeded limit, or the deletion of the root.
    pub fn apply(&mut self, names: &[&[u8]], change: &Change) -> bool {
        self.changed(names, change).map(|new| *self = new).is_some()
    }

    fn changed(&self, names: &[&[u8]], change: &Change) -> Option<Self> {
        let (mut editor, steps) = (Editor::new(Some(self)), &mut Steps::unlimited());
        let location = match (self.locate(names), change) {
            (Some(location), _) => location,
            (None, Change::Delete) => return editor.into_document(),
            (None, Change::Set(_) | Change::Object) => {
                let (name, parent) = names.split_last().filter(|(name, _)| str::from_utf8(name).is_ok())?;
                let parent = self.locate(parent).filter(|parent| editor.at(parent).is_object())?;
                editor.add_member(&parent, name, steps).ok()?
            }
            (None, _) => return None,
        };
        let written = editor.write_at(&location, &change.to_write()?, steps).ok()?;
        editor.into_document().filter(|_| written != Written::Skipped)
    }
}
