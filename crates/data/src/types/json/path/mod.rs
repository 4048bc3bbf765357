//! JSONPath in Redis's dialect, and legacy paths. `parse` has the grammar, `evaluate` finds the matches, and
//! `steps` limits the work.

mod escapes;
mod evaluate;
mod parse;
mod pattern;
mod steps;

use std::borrow::Cow;

use smallvec::SmallVec;

use self::pattern::Pattern;
pub(super) use self::steps::CHANGE_STEPS;
pub use self::steps::Steps;
use super::Document;
use crate::level::Behaviour;

/// The positions of the items that lead from the root to a value.
pub(super) type Location = SmallVec<u32, 4>;

/// The rules for paths that have changed with the cluster version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// A backslash escapes only a quote or a backslash, and a filter tests a scalar itself.
    Version8,
    /// Strings have the escapes of RFC 9535, and a filter tests only members and elements.
    Rfc9535,
}

impl Dialect {
    /// The dialect of a cluster version.
    pub fn of(level: &Behaviour) -> Self {
        if level.follows_rfc_9535 { Self::Rfc9535 } else { Self::Version8 }
    }
}

/// A parsed path.
pub struct Path<'a> {
    segments: Vec<Segment<'a>>,
    is_legacy: bool,
}

struct Segment<'a> {
    /// `..`: the selectors also apply to all descendants.
    is_recursive: bool,
    selectors: SmallVec<Selector<'a>, 1>,
}

pub(super) enum Selector<'a> {
    Name(Cow<'a, [u8]>),
    Index(i64),
    Slice { start: i64, end: i64, step: usize },
    Wildcard,
    Filter { filter: Box<Filter<'a>>, tests_scalar: bool },
}

pub(super) enum Filter<'a> {
    Any(Vec<Self>),
    All(Vec<Self>),
    Not(Box<Self>),
    Exists(Operand<'a>),
    Compare(Operand<'a>, Comparison, Operand<'a>),
    /// `=~` with a literal.
    Matches(Operand<'a>, Pattern),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Comparison {
    Equal,
    Less,
    LessOrEqual,
    Matches,
}

pub(super) struct Operand<'a> {
    start: Start,
    segments: Vec<Segment<'a>>,
}

enum Start {
    Root,
    Current,
    Literal(Document),
}

impl<'a> Path<'a> {
    /// Whether it does not start with `$`. Such a path has one result instead of an array.
    pub fn is_legacy(&self) -> bool {
        self.is_legacy
    }

    /// Whether it selects the whole document.
    pub fn is_root(&self) -> bool {
        self.segments.is_empty()
    }

    /// Whether its matches have passed a filter.
    pub(super) fn has_filter(&self) -> bool {
        let mut selectors = self.segments.iter().flat_map(|segment| &segment.selectors);
        selectors.any(|selector| matches!(selector, Selector::Filter { .. }))
    }

    /// The last selector, if the path consists of single names and indexes.
    pub(super) fn last_if_static(&self) -> Option<&Selector<'a>> {
        let is_static = |segment: &Segment<'_>| {
            !segment.is_recursive && matches!(segment.selectors[..], [Selector::Name(_) | Selector::Index(_)])
        };
        self.segments.last().filter(|_| self.segments.iter().all(is_static))?.selectors.first()
    }
}

/// Whether a path certainly has at most one match, which one lookup per level finds. It does not parse the
/// path.
pub fn is_simple_path(text: &[u8]) -> bool {
    let (mut quote, mut in_brackets, mut bytes) = (None, false, text.iter().copied().peekable());
    while let Some(byte) = bytes.next() {
        match (quote, byte) {
            (Some(_), b'\\') => _ = bytes.next(),
            (Some(open), _) => quote = (open != byte).then_some(open),
            (_, b'"' | b'\'') => quote = Some(byte),
            (_, b'[' | b']') => in_brackets = byte == b'[',
            (_, b'*' | b'?' | b',') => return false,
            (_, b':') if in_brackets => return false,
            (_, b'.') if bytes.peek() == Some(&b'.') => return false,
            _ => {}
        }
    }
    true
}

/// The path of the value below these member names.
pub fn path_text(names: &[&[u8]]) -> Vec<u8> {
    let mut text = b"$".to_vec();
    for name in names {
        text.extend(b"[\"");
        for byte in *name {
            text.extend(matches!(byte, b'"' | b'\\').then_some(b'\\'));
            text.push(*byte);
        }
        text.extend(b"\"]");
    }
    text
}
