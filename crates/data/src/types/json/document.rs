//! [`Document`]: a stored JSON value, and the one operation that changes it.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use quorate_memory::{Footprint, Mover, Visitor, footprint};

use super::encoding::{self, ARRAY, HEADER_BYTES, OBJECT, header, offset};
use super::name_index::NameIndex;
use super::node::Borrowed;
use super::sequence::Sequence;
use super::{Kind, Node};

/// A larger array or object is divided. Tests divide nearly all of them.
const PACKED_BYTES_MAX: usize = if cfg!(test) { 32 } else { 2048 };
/// A divided object with more members has an index.
const UNINDEXED_MAX: usize = if cfg!(test) { 3 } else { 32 };

/// A JSON value. Cloning takes constant time.
#[derive(Clone)]
pub struct Document(pub(super) Stored);

#[derive(Clone)]
pub(super) enum Stored {
    Packed(Arc<[u8]>),
    Large(Arc<Container>),
}

/// A large array or object.
#[derive(Clone)]
pub(super) struct Container {
    pub(super) tag: u8,
    pub(super) items: Sequence,
    pub(super) index: Option<NameIndex>,
}

/// Whether an encoded value is stored as a [`Container`].
pub(super) fn is_large(value: &[u8]) -> bool {
    value.len() > PACKED_BYTES_MAX && matches!(value[0], ARRAY | OBJECT)
}

impl Document {
    pub(super) fn from_encoded(value: &[u8]) -> Self {
        Self(if is_large(value) {
            Stored::Large(Container::new(value))
        } else {
            Stored::Packed(value.into())
        })
    }

    /// A scalar, or an empty array or object.
    pub(super) fn of(value: Kind<'_>) -> Self {
        Self::from_encoded(&encoding::encode(value))
    }

    /// `{}`
    pub fn empty_object() -> Self {
        Self::of(Kind::Object)
    }

    /// The whole value, for reading.
    pub fn root(&self) -> Node<'_> {
        Node(match &self.0 {
            Stored::Packed(value) => Borrowed::Packed(value),
            Stored::Large(container) => Borrowed::Large(container),
        })
    }

    /// The size of the binary encoding. It depends only on the contents.
    pub fn byte_len(&self) -> usize {
        self.root().byte_len()
    }

    /// An estimate of the memory usage, in constant time.
    pub fn memory_bytes(&self) -> usize {
        self.root().estimated_memory()
    }

    /// Replaces a range of items of the array or object at `location` by encoded values. In an object it
    /// replaces one value, removes members, or appends members with new names.
    pub(super) fn splice(&mut self, location: &[u32], range: Range<usize>, new: &[u8]) {
        match &mut self.0 {
            Stored::Packed(value) => *self = Self::from_encoded(&splice_packed(value, location, range, new)),
            Stored::Large(container) => Arc::make_mut(container).splice(location, range, new),
        }
    }
}

fn splice_packed(value: &[u8], location: &[u32], range: Range<usize>, new: &[u8]) -> Vec<u8> {
    let item_at = |container: usize, position| {
        container + HEADER_BYTES + offset(&value[container + HEADER_BYTES..], position)
    };
    let mut containers = smallvec::SmallVec::<usize, 8>::from([0]);
    for (depth, position) in location.iter().enumerate() {
        containers.push(item_at(containers[depth], *position as usize));
    }
    let start = item_at(containers[location.len()], range.start);
    let removed = offset(&value[start..], range.len());
    let mut out = [&value[..start], new, &value[start + removed..]].concat();
    for at in containers {
        let body_bytes = offset(&value[at..], 1) - HEADER_BYTES + new.len() - removed;
        out[at..at + HEADER_BYTES].copy_from_slice(&header(value[at], body_bytes));
    }
    out
}

impl Container {
    pub(super) fn new(value: &[u8]) -> Arc<Self> {
        let mut container = Self { tag: value[0], items: Sequence::new(&value[HEADER_BYTES..]), index: None };
        container.index_if_wide();
        Arc::new(container)
    }

    pub(super) fn byte_len(&self) -> usize {
        HEADER_BYTES + self.items.byte_len()
    }

    fn index_if_wide(&mut self) {
        if self.tag == OBJECT && self.index.is_none() && self.items.len() / 2 > UNINDEXED_MAX {
            self.index = Some(NameIndex::new(self.items.iter().step_by(2).map(Node::as_name)));
        }
    }

    fn splice(&mut self, location: &[u32], range: Range<usize>, new: &[u8]) {
        if let Some((&position, rest)) = location.split_first() {
            let position = position as usize;
            return match self.items.get(position).0 {
                Borrowed::Packed(item) => {
                    let item = splice_packed(item, rest, range, new);
                    self.items.splice(position..position + 1, &item);
                }
                Borrowed::Large(_) => self.items.update(position, |item| item.splice(rest, range, new)),
            };
        }
        if let Some(index) = self.index.as_mut().filter(|_| range.start.is_multiple_of(2)) {
            range
                .clone()
                .step_by(2)
                .for_each(|at| index.remove(range.start / 2, self.items.get(at).as_name()));
            encoding::values(new).step_by(2).for_each(|name| index.push(Node::packed(name).as_name()));
        }
        self.items.splice(range, new);
        self.index_if_wide();
    }
}

/// Documents are equal if their texts are.
impl PartialEq for Document {
    fn eq(&self, other: &Self) -> bool {
        self.byte_len() == other.byte_len() && self.root().encoded() == other.root().encoded()
    }
}

impl fmt::Debug for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.to_text()))
    }
}

footprint!(Container: items, index; tag);

impl Footprint for Document {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        match &self.0 {
            Stored::Packed(value) => value.visit(visitor),
            Stored::Large(container) => visitor.root(container, 0),
        }
    }

    fn relocate(&mut self, mover: &mut Mover) {
        match &mut self.0 {
            Stored::Packed(value) => value.relocate(mover),
            Stored::Large(container) => container.relocate(mover),
        }
    }
}
