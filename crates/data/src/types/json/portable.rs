//! What a write has done, as commands that RedisJSON and Valkey JSON execute as Quorate does.
//!
//! Servers differ in their grammars of paths, in filters, in indexes out of range, in arithmetic and in merge
//! patches. These commands use none of that. Each path consists of quoted names and of indexes that exist,
//! and each value is the text that Quorate has stored.

use super::{DEPTH_MAX, Document, Node, Write, Written};

/// What a command costs beside its path and its values.
const COMMAND_BYTES: usize = 32;
/// By how much the commands may exceed the old and the new document together.
const EXCESS_BYTES_MAX: usize = 64 << 10;

/// A command for one value of a document.
#[derive(Clone, Debug)]
pub struct PortableWrite {
    path: Vec<u8>,
    action: Action,
}

#[derive(Clone, Debug)]
enum Action {
    Set(Document),
    Delete,
    AppendText(Document),
    /// The document is the array of the new elements.
    Append(Document),
    Insert(usize, Document),
    Pop(usize),
    Trim {
        first: usize,
        last: usize,
    },
}

impl PortableWrite {
    /// Whether it replaces the whole document.
    pub fn replaces_root(&self) -> bool {
        self.path == b"$" && matches!(self.action, Action::Set(_))
    }

    /// The words of the command.
    pub fn command(&self, key: &[u8]) -> Vec<Vec<u8>> {
        let number = |n: &usize| n.to_string().into_bytes();
        let elements =
            |array: &Document| Vec::from_iter(array.root().items().map(|item| item.to_document().to_text()));
        let (name, operands) = match &self.action {
            Action::Set(value) => ("JSON.SET", vec![value.to_text()]),
            Action::Delete => ("JSON.DEL", Vec::new()),
            Action::AppendText(suffix) => ("JSON.STRAPPEND", vec![suffix.to_text()]),
            Action::Append(array) => ("JSON.ARRAPPEND", elements(array)),
            Action::Insert(at, array) => ("JSON.ARRINSERT", [vec![number(at)], elements(array)].concat()),
            Action::Pop(at) => ("JSON.ARRPOP", vec![number(at)]),
            Action::Trim { first, last } => ("JSON.ARRTRIM", vec![number(first), number(last)]),
        };
        [name.into(), key.to_vec(), self.path.clone()].into_iter().chain(operands).collect()
    }

    fn byte_len(&self) -> usize {
        COMMAND_BYTES + self.path.len() + self.action.value().map_or(0, Document::byte_len)
    }
}

impl Action {
    /// Describes a write that has changed a value with `old_len` elements. `None` if only the new value
    /// describes it.
    fn of(write: &Write, written: &Written, old_len: usize) -> Option<Self> {
        let absolute = |index: i64| (if index < 0 { index + old_len as i64 } else { index }).max(0) as usize;
        Some(match (write, written) {
            (Write::Delete, _) => Self::Delete,
            (Write::AppendText(suffix), _) => Self::AppendText(suffix.clone()),
            (Write::Insert(Some(index), array), _) if absolute(*index) < old_len => {
                Self::Insert(absolute(*index), array.clone())
            }
            (Write::Insert(_, array), _) => Self::Append(array.clone()),
            (Write::Pop(index), _) => Self::Pop(absolute(*index).min(old_len - 1)),
            (Write::Trim(start, _), Written::Length(len @ 1..)) => {
                Self::Trim { first: absolute(*start), last: absolute(*start) + len - 1 }
            }
            _ => return None,
        })
    }

    fn value(&self) -> Option<&Document> {
        match self {
            Self::Set(value) | Self::AppendText(value) | Self::Append(value) | Self::Insert(_, value) => {
                Some(value)
            }
            Self::Delete | Self::Pop(_) | Self::Trim { .. } => None,
        }
    }
}

/// Whether RedisJSON takes a name in quotes as it is. It skips leading spaces, and its releases differ in
/// their escapes.
pub fn is_literal_name(name: &[u8]) -> bool {
    let is_literal = |byte: &u8| !byte.is_ascii_control() && !b"\"\\".contains(byte);
    name.first().is_some_and(|first| *first != b' ') && name.iter().all(is_literal)
}

/// Whether Valkey JSON does so too. It turns a path into a JSON Pointer (RFC 6901), where `/` and `~` need
/// escapes.
pub fn is_portable_name(name: &[u8]) -> bool {
    is_literal_name(name) && !name.iter().any(|byte| b"/~".contains(byte))
}

/// The place of a write, noted before the write.
pub(super) struct Place {
    /// The path of the value, or else of its nearest ancestor that has a portable one.
    path: Vec<u8>,
    /// The segments of that path.
    depth: usize,
    /// The elements of the value at that path.
    old_len: usize,
}

impl Place {
    pub(super) fn new(mut node: Node<'_>, location: &[u32]) -> Self {
        let mut path = b"$".to_vec();
        let mut depth = 0;
        for at in location.iter().map(|at| *at as usize) {
            match node.is_object().then(|| node.item(at - 1).as_name()) {
                Some(name) if is_portable_name(name) => path.extend([b"[\"", name, b"\"]"].concat()),
                Some(_) => break,
                None => path.extend(format!("[{at}]").as_bytes()),
            }
            node = node.item(at);
            depth += 1;
        }
        Self { path, depth, old_len: node.count() }
    }
}

/// The portable commands for the writes of an editor.
pub(super) struct PortableLog {
    writes: Vec<PortableWrite>,
    bytes: usize,
    old_bytes: usize,
}

impl PortableLog {
    pub(super) fn new(old: Option<&Document>) -> Self {
        Self { writes: Vec::new(), bytes: 0, old_bytes: old.map_or(0, Document::byte_len) }
    }

    /// Adds a write that has changed the value at `location`, and left `root`. `None` if the whole document
    /// must be sent.
    pub(super) fn with(
        mut self,
        place: Place,
        location: &[u32],
        (write, written): (&Write, &Written),
        root: Node<'_>,
    ) -> Option<Self> {
        let is_emptied = !root.is_scalar() && root.count() == 0;
        let new = if is_emptied {
            // Redis 8 deletes the key together with the last member or element.
            PortableWrite { path: b"$".to_vec(), action: Action::Set(root.to_document()) }
        } else {
            let exact = (place.depth == location.len()).then(|| Action::of(write, written, place.old_len));
            let whole = || Action::Set(root.at(&location[..place.depth]).to_document());
            PortableWrite { path: place.path, action: exact.flatten().unwrap_or_else(whole) }
        };

        // Several writes below one name that is not portable need only the last value.
        let is_set = |write: &PortableWrite| matches!(write.action, Action::Set(_));
        let replaced = self.writes.pop_if(|last| is_set(&new) && is_set(last) && last.path == new.path);
        self.bytes = self.bytes + new.byte_len() - replaced.map_or(0, |last| last.byte_len());
        self.writes.push(new);
        (self.bytes <= self.old_bytes + root.byte_len() + EXCESS_BYTES_MAX).then_some(self)
    }

    /// `None` if a command reaches the limit on nesting, where servers count differently.
    pub(super) fn finish(self) -> Option<Vec<PortableWrite>> {
        let is_shallow = |write: &PortableWrite| {
            // A bracket within a name only makes this bound higher.
            let segments = memchr::memchr_iter(b'[', &write.path).count();
            segments + write.action.value().map_or(0, |value| value.root().depth()) < DEPTH_MAX - 1
        };
        self.writes.iter().all(is_shallow).then_some(self.writes)
    }
}
