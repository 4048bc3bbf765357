//! [`Editor`]: runs writes on a clone of a document. The caller discards it after an error, so a failed
//! command changes nothing.

use std::ops::Range;

use quorate_inject::{Bug, is_injected};
use smallvec::SmallVec;

use super::changes::ChangeLog;
use super::encoding::{self, Encoder, HEADER_BYTES, encode};
use super::path::{CHANGE_STEPS, Location, Selector};
use super::portable::{Place, PortableLog, PortableWrite};
use super::{
    Change, DEPTH_MAX, DOCUMENT_BYTES_MAX, Document, Kind, Node, Number, Path, PathChange, Result, Steps,
    TOO_DEEP, TOO_LARGE,
};
use crate::error::CommandError;

/// The command needs a document.
pub const NO_SUCH_KEY: CommandError =
    CommandError::fixed("ERR could not perform this operation on a key that doesn't exist");
const NOT_AT_ROOT: CommandError = CommandError::fixed("ERR new objects must be created at the root");
const NOT_STATIC: CommandError = CommandError::fixed(
    "ERR wrong static path: nothing matches, and only a path of single names and indexes can add a member",
);
const NO_SUCH_INDEX: CommandError = CommandError::fixed("ERR array index out of range");
const OUT_OF_BOUNDS: CommandError = CommandError::fixed("ERR index out of bounds");

/// When `JSON.SET` writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// In any case.
    Always,
    /// `NX`
    Missing,
    /// `XX`
    Exists,
}

/// What a command does to each match of its path. A negative index counts from the end.
#[derive(Clone, Debug)]
pub enum Write {
    /// Replaces a value, or adds a member.
    Set(Document, Condition),
    /// Applies a merge patch (RFC 7386).
    Merge(Document),
    /// Removes a value.
    Delete,
    /// Empties an array or object, or sets a number to 0.
    Clear,
    /// Negates a boolean.
    Toggle,
    /// Adds to a number.
    Increment(Number),
    /// Multiplies a number.
    Multiply(Number),
    /// Appends a string to a string.
    AppendText(Document),
    /// Inserts the elements of an array before an index, or appends them.
    Insert(Option<i64>, Document),
    /// Removes the element nearest to an index.
    Pop(i64),
    /// Keeps the elements from one index to another, inclusive.
    Trim(i64, i64),
}

/// The result of a write at one match.
#[derive(Clone, Debug, PartialEq)]
pub enum Written {
    /// The write does not apply to the value.
    Skipped,
    /// The value was replaced or removed.
    Done,
    /// The new length of a string or an array.
    Length(usize),
    /// The new number.
    Number(Number),
    /// The new boolean.
    Boolean(bool),
    /// The removed element, unless the array was empty.
    Popped(Option<Document>),
}

/// What has decided where writes took effect, beside the names of members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// A match has passed a filter.
    pub by_filter: bool,
    /// A match lies within an array, or the write names an index.
    pub by_position: bool,
}

/// The value of a key while a command changes it.
pub struct Editor {
    document: Option<Document>,
    is_changed: bool,
    log: Option<ChangeLog>,
    portable: Option<PortableLog>,
    selection: Selection,
}

impl Editor {
    /// Starts from the value of a key, or from a missing key.
    pub fn new(document: Option<&Document>) -> Self {
        Self {
            document: document.cloned(),
            is_changed: false,
            log: None,
            portable: None,
            selection: Selection::default(),
        }
    }

    /// Like [`Self::new`], for [`Self::into_changes`].
    pub fn recording(document: Option<&Document>) -> Self {
        Self { log: Some(ChangeLog::default()), ..Self::new(document) }
    }

    /// Like [`Self::new`], for [`Self::into_portable`].
    pub fn recording_portable(document: Option<&Document>) -> Self {
        Self { portable: Some(PortableLog::new(document)), ..Self::new(document) }
    }

    /// Whether anything was written, even an equal value.
    pub fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// How the writes of a recording editor have found their matches.
    pub fn selection(&self) -> Selection {
        self.selection
    }

    /// The new value of the key.
    pub fn into_document(self) -> Option<Document> {
        self.document
    }

    /// What the writes have done, or `None` if that is too much to list.
    pub fn into_changes(self) -> Option<Vec<PathChange>> {
        self.log?.finish()
    }

    /// The commands that repeat the writes on another server, or `None` if it needs the whole document.
    pub fn into_portable(self) -> Option<Vec<PortableWrite>> {
        self.portable?.finish()
    }

    /// Runs a write, and returns its results for the distinct matches, in their order.
    pub fn write(
        &mut self,
        path: &Path<'_>,
        write: &Write,
        steps: &mut Steps,
    ) -> Result<SmallVec<Written, 1>> {
        let mut locations = self
            .document
            .as_ref()
            .map_or(Ok(SmallVec::new()), |document| path.locate(document.root(), steps))?;
        match write {
            Write::Set(_, Condition::Missing) if !locations.is_empty() => locations.clear(),
            Write::Set(_, Condition::Exists) | Write::Delete => {}
            Write::Set(..) | Write::Merge(_) if locations.is_empty() => {
                locations.extend(self.create(path, steps)?)
            }
            _ if self.document.is_none() => return Err(NO_SUCH_KEY),
            _ => {}
        }
        if self.log.is_some() && !locations.is_empty() {
            self.selection.by_filter |= path.has_filter();
        }
        let mut order: SmallVec<usize, 1> = (0..locations.len()).collect();
        order.sort_by_key(|at| &locations[*at]);
        let replaces_descendants = matches!(write, Write::Set(..) | Write::Delete | Write::Clear);
        order.dedup_by(|later, kept| {
            let (later, kept) = (&locations[*later], &locations[*kept]);
            if replaces_descendants { later.starts_with(kept) } else { later == kept }
        });
        // The deepest and last one comes first, so that no change moves another match.
        if !is_injected(Bug::JsonMatchesChangedInOrder) {
            order.reverse();
        }
        let mut results: SmallVec<Option<Written>, 1> = smallvec::from_elem(None, locations.len());
        for at in order {
            results[at] = Some(self.write_at(&locations[at], write, steps)?);
        }
        Ok(results.into_iter().flatten().collect())
    }

    /// Creates the root or the member that a path names, as null. `None` if the parent is no object.
    fn create(&mut self, path: &Path<'_>, steps: &mut Steps) -> Result<Option<Location>> {
        let Some(document) = &self.document else {
            self.document = Some(Document::of(Kind::Null));
            return if path.is_root() { Ok(Some(Location::new())) } else { Err(NOT_AT_ROOT) };
        };
        let Selector::Name(name) = path.last_if_static().ok_or(NOT_STATIC)? else {
            return Err(NO_SUCH_INDEX);
        };
        let parent = path.locate_parent(document.root(), steps)?.filter(|parent| self.at(parent).is_object());
        parent.map(|parent| self.add_member(&parent, name, steps)).transpose()
    }

    /// Adds a member whose value is null, and returns its location.
    pub(super) fn add_member(&mut self, object: &[u32], name: &[u8], steps: &mut Steps) -> Result<Location> {
        let (end, mut member) = (2 * self.at(object).count(), encode(Kind::String(name)));
        encoding::put(&mut member, Kind::Null);
        self.splice(object, end..end, &member, steps)?;
        Ok(below(object, end + 1))
    }

    pub(super) fn at(&self, location: &[u32]) -> Node<'_> {
        self.document.as_ref().expect("a location has a document").root().at(location)
    }

    pub(super) fn write_at(&mut self, location: &[u32], write: &Write, steps: &mut Steps) -> Result<Written> {
        if let Write::Merge(patch) = write {
            self.is_changed = true;
            return self.merge(location, patch.root(), steps).map(|()| Written::Done);
        }
        if let Some(portable) = self.portable.take() {
            return self.run_portable(portable, location, write, steps);
        }
        let Some(log) = self.log.take() else { return self.run(location, write, steps) };
        let names = ChangeLog::names(self.at(&[]), location);
        let was_changed = std::mem::take(&mut self.is_changed);
        let written = self.run(location, write, steps)?;
        self.log = if self.is_changed {
            let names_index = matches!(write, Write::Insert(Some(_), _) | Write::Pop(_) | Write::Trim(..));
            self.selection.by_position |= names_index || names.len() < location.len();

            let change = Change::of(write).filter(|_| names.len() == location.len());
            let change =
                change.unwrap_or_else(|| Change::Set(self.at(&location[..names.len()]).to_document()));
            log.with(names, change)
        } else {
            Some(log)
        };
        self.is_changed |= was_changed;
        Ok(written)
    }

    /// Runs a write at one match, and adds it to `log`.
    fn run_portable(
        &mut self,
        log: PortableLog,
        location: &[u32],
        write: &Write,
        steps: &mut Steps,
    ) -> Result<Written> {
        let place = Place::new(self.at(&[]), location);
        let was_changed = std::mem::take(&mut self.is_changed);
        let written = self.run(location, write, steps)?;

        self.portable = match &self.document {
            Some(new) if self.is_changed => log.with(place, location, (write, &written), new.root()),
            Some(_) => Some(log),
            None => None,
        };
        self.is_changed |= was_changed;
        Ok(written)
    }

    fn run(&mut self, location: &[u32], write: &Write, steps: &mut Steps) -> Result<Written> {
        let number = |new: Number| (Document::of(Kind::Number(new)), Written::Number(new));
        let old = self.at(location);
        let (new, written) = match (write, old.kind()) {
            (Write::Delete, _) => return self.delete(location, steps).map(|()| Written::Done),
            (Write::Set(new, _), _) => (new.clone(), Written::Done),
            (Write::Clear, Kind::Number(old)) if old.as_f64() != 0.0 => number(Number::Signed(0)),
            (Write::Clear, kind) if old.count() > 0 => (Document::of(kind), Written::Done),
            (Write::Toggle, Kind::Boolean(old)) => {
                (Document::of(Kind::Boolean(!old)), Written::Boolean(!old))
            }
            (Write::Increment(by), Kind::Number(old)) => number(old.plus(*by)?),
            (Write::Multiply(by), Kind::Number(old)) => number(old.times(*by)?),
            (Write::AppendText(suffix), Kind::String(old))
                if let Kind::String(suffix) = suffix.root().kind() =>
            {
                steps.charge_bytes(old.len())?;
                (
                    Document::of(Kind::String(&[old, suffix].concat())),
                    Written::Length(old.len() + suffix.len()),
                )
            }
            (_, Kind::Array) => return self.run_on_array(location, write, steps),
            _ => return Ok(Written::Skipped),
        };
        match location.split_last() {
            None if new.byte_len() > DOCUMENT_BYTES_MAX => return Err(TOO_LARGE),
            None => (self.document, self.is_changed) = (Some(new), true),
            Some((&at, parent)) => {
                check_depth(location, &new)?;
                self.splice(parent, at as usize..at as usize + 1, &new.root().encoded(), steps)?;
            }
        }
        Ok(written)
    }

    fn run_on_array(&mut self, location: &[u32], write: &Write, steps: &mut Steps) -> Result<Written> {
        let len = self.at(location).count();
        let absolute = |index: i64| if index < 0 { index + len as i64 } else { index };
        let nearest = |index: i64| (absolute(index).max(0) as usize).min(len.saturating_sub(1));
        Ok(match *write {
            Write::Insert(index, ref new) if new.root().is_array() => {
                let at = index.map_or(Some(len), |index| usize::try_from(absolute(index)).ok());
                let at = at.filter(|at| *at <= len).ok_or(OUT_OF_BOUNDS)?;
                check_depth(location, new)?;
                self.splice(location, at..at, &new.root().encoded()[HEADER_BYTES..], steps)?;
                Written::Length(len + new.root().count())
            }
            Write::Pop(_) if len == 0 => Written::Popped(None),
            Write::Pop(index) => {
                let at = nearest(index);
                let element = self.at(location).item(at).to_document();
                self.splice(location, at..at + 1, &[], steps)?;
                Written::Popped(Some(element))
            }
            Write::Trim(start, stop) => {
                let end = len.min(nearest(stop) + 1);
                let start = end.min(absolute(start).max(0) as usize);
                for removed in [end..len, 0..start].into_iter().filter(|range| !range.is_empty()) {
                    self.splice(location, removed, &[], steps)?;
                }
                Written::Length(end - start)
            }
            _ => Written::Skipped,
        })
    }

    fn delete(&mut self, location: &[u32], steps: &mut Steps) -> Result {
        let Some((&at, parent)) = location.split_last() else {
            (self.document, self.is_changed) = (None, true);
            return Ok(());
        };
        let first = at as usize - usize::from(self.at(parent).is_object());
        self.splice(parent, first..at as usize + 1, &[], steps)
    }

    fn merge(&mut self, location: &[u32], patch: Node<'_>, steps: &mut Steps) -> Result {
        let set = |new| Write::Set(new, Condition::Always);
        if !patch.is_object() {
            return self.write_at(location, &set(patch.to_document()), steps).map(drop);
        }
        if !self.at(location).is_object() {
            let names = self.log.as_ref().map(|_| ChangeLog::names(self.at(&[]), location));
            // Another region may create the same object, so a recording lists each member.
            let Some(names) = names.filter(|names| names.len() == location.len()) else {
                let mut new = Encoder::default();
                steps.charge_bytes(patch.byte_len())?;
                put_without_nulls(&mut new, patch)?;
                return self.write_at(location, &set(Document::from_encoded(&new.bytes)), steps).map(drop);
            };
            self.run(location, &set(Document::empty_object()), steps)?;
            self.log = self.log.take().and_then(|log| log.with(names, Change::Object));
        }
        steps.charge(patch.count() * (2 * CHANGE_STEPS + 4 * location.len()))?;
        for (name, value) in patch.members() {
            let member = steps.member(self.at(location), name)?.map(|(at, _)| below(location, at));
            match (member, value.kind()) {
                (None, Kind::Null) => {}
                (Some(member), Kind::Null) => _ = self.write_at(&member, &Write::Delete, steps)?,
                (member, _) => {
                    let member = member.map_or_else(|| self.add_member(location, name, steps), Ok)?;
                    self.merge(&member, value, steps)?;
                }
            }
        }
        Ok(())
    }

    fn splice(&mut self, container: &[u32], range: Range<usize>, new: &[u8], steps: &mut Steps) -> Result {
        steps.charge_bytes(new.len())?;
        let document = self.document.as_mut().expect("a location has a document");
        document.splice(container, range, new);
        self.is_changed = true;
        if document.byte_len() > DOCUMENT_BYTES_MAX { Err(TOO_LARGE) } else { Ok(()) }
    }
}

fn below(location: &[u32], position: usize) -> Location {
    location.iter().copied().chain([position as u32]).collect()
}

fn check_depth(location: &[u32], new: &Document) -> Result {
    if location.len() + new.root().depth() > DEPTH_MAX { Err(TOO_DEEP) } else { Ok(()) }
}

/// Appends what a merge patch makes of a value that is no object.
fn put_without_nulls(out: &mut Encoder, patch: Node<'_>) -> Result {
    if !patch.is_object() {
        patch.put_encoded(0..patch.byte_len(), &mut out.bytes);
        return Ok(());
    }
    out.put(Kind::Object)?;
    for (name, value) in patch.members().filter(|(_, value)| value.kind() != Kind::Null) {
        out.put(Kind::String(name))?;
        put_without_nulls(out, value)?;
    }
    out.close();
    Ok(())
}
