//! The index of expiry times for hash fields and for the members of sets and sorted sets.

use quorate_memory::{Footprint, Mover, Visitor, relocate_all};

use crate::small_bytes::SmallBytes;
use crate::tree::Tree;

/// The members of one value that have a TTL. An empty index is a null pointer. Clones share their data.
#[derive(Clone, Debug, Default)]
pub struct Expirations(Option<Box<Indexes>>);

/// Two indexes over the same non-empty set of members.
#[derive(Clone, Debug, Default)]
struct Indexes {
    by_time: Tree<(u64, SmallBytes)>,
    by_name: Tree<(u64, SmallBytes)>,
    /// The heap bytes of the member names.
    heap_bytes: usize,
}

impl Indexes {
    /// The position or insertion point of a member in `by_name`, and its expiry time.
    fn find(&self, member: &[u8]) -> (usize, Option<u64>) {
        let at = self.by_name.position(|(_, name)| name.as_bytes() < member);
        (at, self.by_name.get(at).filter(|(_, name)| name.as_bytes() == member).map(|(ms, _)| *ms))
    }

    /// Removes a member. Returns whether any members remain.
    #[cold]
    fn remove(&mut self, member: &[u8]) -> bool {
        if let (at, Some(_)) = self.find(member)
            && let Some(gone) = self.by_name.remove(at)
        {
            self.by_time.remove(self.by_time.position(|other| *other < gone));
            self.heap_bytes -= gone.1.heap_bytes();
        }
        !self.by_name.is_empty()
    }
}

impl Expirations {
    /// The number of members with a TTL.
    pub fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |indexes| indexes.by_time.len())
    }

    /// Whether no member has a TTL.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The expiry time of a member, in Unix milliseconds.
    pub fn of(&self, member: &[u8]) -> Option<u64> {
        self.0.as_ref()?.find(member).1
    }

    /// The earliest expiry time.
    pub fn first(&self) -> Option<u64> {
        self.at(0)
    }

    /// The number of members that expire at or before `time_ms`.
    pub fn count_until(&self, time_ms: u64) -> usize {
        self.0.as_ref().map_or(0, |indexes| indexes.by_time.position(|(ms, _)| *ms <= time_ms))
    }

    /// The latest expiry time at or before `time_ms`.
    pub fn last_until(&self, time_ms: u64) -> Option<u64> {
        self.at(self.count_until(time_ms).checked_sub(1)?)
    }

    fn at(&self, position: usize) -> Option<u64> {
        self.0.as_ref()?.by_time.get(position).map(|(ms, _)| *ms)
    }

    /// Iterates over expiry times and members in order of time, starting at `position`.
    pub fn iter_from(&self, position: usize) -> impl Iterator<Item = (u64, &[u8])> {
        let rest = self
            .0
            .iter()
            .flat_map(move |indexes| indexes.by_time.range(position.min(self.len())..self.len()));
        rest.map(|(ms, name)| (*ms, name.as_bytes()))
    }

    pub(crate) fn set(&mut self, member: &[u8], expires_at_ms: u64) {
        let indexes = self.0.get_or_insert_default();
        indexes.remove(member);
        let new = (expires_at_ms, SmallBytes::new(member));
        indexes.heap_bytes += new.1.heap_bytes();
        indexes.by_name.insert(indexes.find(member).0, new.clone());
        indexes.by_time.insert(indexes.by_time.position(|other| *other < new), new);
    }

    #[inline]
    pub(crate) fn remove(&mut self, member: &[u8]) {
        if self.0.as_mut().is_some_and(|indexes| !indexes.remove(member)) {
            self.0 = None;
        }
    }

    /// The memory of the names that are too long to be stored inline. It depends only on their lengths.
    pub(crate) fn long_name_bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |indexes| indexes.heap_bytes)
    }

    /// Approximate memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        const MEMBER_BYTES: usize = 2 * size_of::<(u64, SmallBytes)>() * 9 / 8;
        self.0
            .as_ref()
            .map_or(0, |indexes| size_of::<Indexes>() + self.len() * MEMBER_BYTES + indexes.heap_bytes)
    }
}

impl Footprint for Expirations {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        self.0.visit(visitor);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        self.0.relocate(mover);
    }
}

impl Footprint for Indexes {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        self.by_time.visit(visitor);
        visitor.index(&self.by_name);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        relocate_all!(mover; &mut self.by_time, &mut self.by_name);
    }
}
