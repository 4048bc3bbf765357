//! Iteration over the entries of a stream, in either direction.

use super::{
    Stream, StreamId,
    node::{Entry, Head},
};
use crate::listpack;

/// A double-ended iterator over the entries in a range of IDs.
#[derive(Clone, Debug)]
pub struct Entries<'a> {
    stream: &'a Stream,
    start: StreamId,
    end: StreamId,
    front: Cursor<'a>,
    back: Cursor<'a>,
}

/// A position between two entries.
#[derive(Clone, Debug)]
struct Cursor<'a> {
    /// The index of the node. `at` is the offset in it, or `None` until the node has been opened.
    node: usize,
    at: Option<(Head<'a>, usize)>,
}

impl<'a> Entries<'a> {
    pub(super) fn new(stream: &'a Stream, start: StreamId, end: StreamId) -> Self {
        let cursor = |node| Cursor { node, at: None };
        let front = cursor(stream.node_for(start).unwrap_or(0));
        let last = stream.node_for(end);
        // The range is empty if no node starts at or before `end`.
        let (start, end) = if last.is_some() { (start, end) } else { (StreamId::MAX, StreamId::MIN) };
        Self { stream, start, end, front, back: cursor(last.unwrap_or(0)) }
    }

    /// `start` and `end` bound the remaining entries, and move towards each other.
    fn is_done(&self) -> bool {
        self.start > self.end
    }

    fn finish(&mut self) {
        (self.start, self.end) = (StreamId::MAX, StreamId::MIN);
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        while !self.is_done() {
            let cursor = &mut self.front;
            let (head, at) = match cursor.at {
                Some(place) => place,
                None => match self.stream.node(cursor.node) {
                    Some(node) => (node.head(), node.head().begin),
                    None => break,
                },
            };
            let Some((entry, next)) = head.entry_at(at) else {
                *cursor = Cursor { node: cursor.node + 1, at: None };
                continue;
            };
            cursor.at = Some((head, next));
            if entry.id > self.end {
                break;
            }
            if entry.id >= self.start && !entry.is_deleted() {
                match entry.id.next() {
                    Some(start) => self.start = start,
                    None => self.finish(),
                }
                return Some(entry);
            }
        }
        self.finish();
        None
    }
}

impl DoubleEndedIterator for Entries<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        while !self.is_done() {
            let cursor = &mut self.back;
            let (head, at) = match cursor.at {
                Some(place) => place,
                None => match self.stream.node(cursor.node) {
                    Some(node) => (node.head(), listpack::end(node.listpack())),
                    None => break,
                },
            };
            let Some(entry) = head.entry_before(at) else {
                let Some(node) = cursor.node.checked_sub(1) else { break };
                *cursor = Cursor { node, at: None };
                continue;
            };
            cursor.at = Some((head, entry.offset()));
            if entry.id < self.start {
                break;
            }
            if entry.id <= self.end && !entry.is_deleted() {
                match entry.id.previous() {
                    Some(end) => self.end = end,
                    None => self.finish(),
                }
                return Some(entry);
            }
        }
        self.finish();
        None
    }
}
