//! [`Node`]: reads a value within a document.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use super::document::{Container, Stored};
use super::encoding::{self, ARRAY, HEADER_BYTES, OBJECT, header, offset};
use super::name_index::NameIndex;
use super::sequence::{Items, split_range};
use super::{Document, Number, Result, Steps};

/// A value within a document.
#[derive(Clone, Copy)]
pub struct Node<'a>(pub(super) Borrowed<'a>);

#[derive(Clone, Copy)]
pub(super) enum Borrowed<'a> {
    Packed(&'a [u8]),
    Large(&'a Arc<Container>),
}

/// The type of a value, with the contents of a scalar.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind<'a> {
    /// `null`
    Null,
    /// `true` or `false`
    Boolean(bool),
    /// A number.
    Number(Number),
    /// A string in UTF-8.
    String(&'a [u8]),
    /// An array.
    Array,
    /// An object.
    Object,
}

impl Kind<'_> {
    /// The name that `JSON.TYPE` reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Boolean(_) => "boolean",
            Self::Number(Number::Float(_)) => "number",
            Self::Number(_) => "integer",
            Self::String(_) => "string",
            Self::Array => "array",
            Self::Object => "object",
        }
    }
}

/// How numbers are compared.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Equality {
    /// `1` differs from `1.0`.
    Typed,
    /// `1` equals `1.0`.
    Numeric,
}

impl<'a> Node<'a> {
    pub(super) fn packed(value: &'a [u8]) -> Self {
        Self(Borrowed::Packed(value))
    }

    fn tag(self) -> u8 {
        match self.0 {
            Borrowed::Packed(value) => value[0],
            Borrowed::Large(container) => container.tag,
        }
    }

    /// Its type.
    #[inline]
    pub fn kind(self) -> Kind<'a> {
        match self.0 {
            Borrowed::Packed(value) => encoding::decode(value),
            Borrowed::Large(_) if self.is_array() => Kind::Array,
            Borrowed::Large(_) => Kind::Object,
        }
    }

    /// Whether it is an array.
    pub fn is_array(self) -> bool {
        self.tag() == ARRAY
    }

    /// Whether it is an object.
    pub fn is_object(self) -> bool {
        self.tag() == OBJECT
    }

    pub(super) fn is_scalar(self) -> bool {
        !self.is_array() && !self.is_object()
    }

    pub(super) fn as_name(self) -> &'a [u8] {
        let Kind::String(name) = self.kind() else { unreachable!("a name is a string") };
        name
    }

    /// The size of its binary encoding.
    pub fn byte_len(self) -> usize {
        match self.0 {
            Borrowed::Packed(value) => value.len(),
            Borrowed::Large(container) => container.byte_len(),
        }
    }

    /// An estimate of its memory in bytes that depends only on the contents.
    pub fn estimated_memory(self) -> usize {
        let bytes = self.byte_len();
        let indexed = if bytes > 4096 && self.is_object() { self.count() } else { 0 };
        16 + bytes + bytes / 8 + indexed * NameIndex::MEMBER_BYTES
    }

    /// The number of elements or members.
    pub fn count(self) -> usize {
        let items = match self.0 {
            Borrowed::Packed(_) => self.items().count(),
            Borrowed::Large(container) => container.items.len(),
        };
        if self.is_object() { items / 2 } else { items }
    }

    /// The elements of an array, or the names and values of an object in turn.
    pub fn items(self) -> impl Iterator<Item = Self> {
        self.items_from(0)
    }

    /// The [items](Self::items) from a position on.
    #[inline]
    pub fn items_from(self, position: usize) -> impl Iterator<Item = Self> {
        match self.0 {
            Borrowed::Packed(_) if self.is_scalar() => Items::packed(&[]),
            Borrowed::Packed(value) => {
                Items::packed(&value[HEADER_BYTES + offset(&value[HEADER_BYTES..], position)..])
            }
            Borrowed::Large(container) => container.items.iter_from(position),
        }
    }

    /// The item at a position, which must exist.
    pub(super) fn item(self, position: usize) -> Self {
        match self.0 {
            Borrowed::Packed(_) => self.items_from(position).next().expect("the item exists"),
            Borrowed::Large(container) => container.items.get(position),
        }
    }

    /// The value at a location, which must exist.
    pub(super) fn at(self, location: &[u32]) -> Self {
        location.iter().fold(self, |node, position| node.item(*position as usize))
    }

    /// The elements or the values of the members, with their positions.
    pub(super) fn children(self) -> impl Iterator<Item = (usize, Self)> {
        let is_array = self.is_array();
        self.items().enumerate().filter(move |(position, _)| is_array || position % 2 == 1)
    }

    /// The names and values. It must be an object.
    pub fn members(self) -> impl Iterator<Item = (&'a [u8], Self)> {
        let mut items = self.items();
        std::iter::from_fn(move || Some((items.next()?.as_name(), items.next()?)))
    }

    /// The position and the value of a member, if this is an object that has it.
    pub(super) fn member(self, name: &[u8]) -> Option<(usize, Self)> {
        match self.0 {
            _ if !self.is_object() => None,
            Borrowed::Large(container) if let Some(index) = &container.index => {
                let member = index.candidates(name).find(|member| self.item(2 * member).as_name() == name)?;
                Some((2 * member + 1, self.item(2 * member + 1)))
            }
            _ => self
                .members()
                .enumerate()
                .find_map(|(member, (own, value))| (own == name).then_some((2 * member + 1, value))),
        }
    }

    /// The most arrays and objects within each other.
    pub(super) fn depth(self) -> usize {
        if self.is_scalar() { 0 } else { 1 + self.items().map(Self::depth).max().unwrap_or(0) }
    }

    /// Compares two values. The order of members does not matter.
    pub fn equals(self, other: Node<'_>, equality: Equality, steps: &mut Steps) -> Result<bool> {
        steps.charge(1)?;
        match (self.kind(), other.kind()) {
            (Kind::Number(a), Kind::Number(b)) if equality == Equality::Numeric => {
                return Ok(a.compare(b).is_eq());
            }
            (Kind::String(a), Kind::String(b)) => {
                return steps.charge_bytes(a.len().min(b.len())).map(|()| a == b);
            }
            (a, b) if a != b || self.is_scalar() => return Ok(a == b),
            _ => {}
        }
        steps.charge_lookup(self)?;
        steps.charge_lookup(other)?;
        let (mut is_equal, mut own, mut others) =
            (self.count() == other.count(), self.items(), other.items());
        while is_equal && let Some(item) = own.next() {
            let pair = match self.is_array() {
                true => Some(item).zip(others.next()),
                false => own.next().zip(steps.member(other, item.as_name())?.map(|(_, value)| value)),
            };
            is_equal = pair.map_or(Ok(false), |(a, b)| a.equals(b, equality, steps))?;
        }
        Ok(is_equal)
    }

    /// A copy that shares its large parts.
    pub fn to_document(self) -> Document {
        Document(match self.0 {
            Borrowed::Packed(value) => Stored::Packed(value.into()),
            Borrowed::Large(container) => Stored::Large(container.clone()),
        })
    }

    pub(super) fn encoded(self) -> Cow<'a, [u8]> {
        self.encoded_range(0..self.byte_len())
    }

    pub(super) fn encoded_range(self, range: Range<usize>) -> Cow<'a, [u8]> {
        if let Borrowed::Packed(value) = self.0 {
            return value[range].into();
        }
        let mut out = Vec::with_capacity(range.len());
        self.put_encoded(range, &mut out);
        out.into()
    }

    pub(super) fn put_encoded(self, mut range: Range<usize>, out: &mut Vec<u8>) {
        match self.0 {
            Borrowed::Packed(value) => out.extend_from_slice(&value[range]),
            Borrowed::Large(container) => {
                out.extend_from_slice(
                    &header(container.tag, container.items.byte_len())[split_range(&mut range, HEADER_BYTES)],
                );
                container.items.put_encoded(range, out);
            }
        }
    }
}
