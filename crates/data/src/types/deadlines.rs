//! When members of a value end: fields of a hash, members of a set or of a sorted set.

use crate::{small_bytes::SmallBytes, tree::Tree};

/// The members that have a deadline. Without any it is a null pointer; clones share.
#[derive(Clone, Debug, Default)]
pub struct Deadlines(Option<Box<Orders>>);

/// Both have the same members, at least one.
#[derive(Clone, Debug, Default)]
struct Orders {
    by_time: Tree<(u64, SmallBytes)>,
    by_name: Tree<(u64, SmallBytes)>,
    /// Allocated by the names.
    heap_bytes: usize,
}

impl Orders {
    /// Where a member stands or would stand by its name, and its deadline.
    fn find(&self, member: &[u8]) -> (usize, Option<u64>) {
        let at = self.by_name.position(|(_, name)| name.as_bytes() < member);
        (at, self.by_name.get(at).filter(|(_, name)| name.as_bytes() == member).map(|(ms, _)| *ms))
    }

    /// Whether any member is left.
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

impl Deadlines {
    /// How many members have one.
    pub fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |orders| orders.by_time.len())
    }

    /// Whether none has.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// That of a member, in milliseconds since 1970.
    pub fn of(&self, member: &[u8]) -> Option<u64> {
        self.0.as_ref()?.find(member).1
    }

    /// The earliest one.
    pub fn first(&self) -> Option<u64> {
        self.at(0)
    }

    /// How many are not later than `time_ms`.
    pub fn count_by(&self, time_ms: u64) -> usize {
        self.0.as_ref().map_or(0, |orders| orders.by_time.position(|(ms, _)| *ms <= time_ms))
    }

    /// The latest of those.
    pub fn last_by(&self, time_ms: u64) -> Option<u64> {
        self.at(self.count_by(time_ms).checked_sub(1)?)
    }

    fn at(&self, position: usize) -> Option<u64> {
        self.0.as_ref()?.by_time.get(position).map(|(ms, _)| *ms)
    }

    /// Deadlines with their members, the earliest first, from a position on.
    pub fn iter_from(&self, position: usize) -> impl Iterator<Item = (u64, &[u8])> {
        let rest =
            self.0.iter().flat_map(move |orders| orders.by_time.range(position.min(self.len())..self.len()));
        rest.map(|(ms, name)| (*ms, name.as_bytes()))
    }

    pub(crate) fn set(&mut self, member: &[u8], deadline_ms: u64) {
        let orders = self.0.get_or_insert_default();
        orders.remove(member);
        let new = (deadline_ms, SmallBytes::new(member));
        orders.heap_bytes += new.1.heap_bytes();
        orders.by_name.insert(orders.find(member).0, new.clone());
        orders.by_time.insert(orders.by_time.position(|other| *other < new), new);
    }

    #[inline]
    pub(crate) fn remove(&mut self, member: &[u8]) {
        if self.0.as_mut().is_some_and(|orders| !orders.remove(member)) {
            self.0 = None;
        }
    }

    /// Bytes allocated, about.
    pub(crate) fn memory_bytes(&self) -> usize {
        const MEMBER_BYTES: usize = 2 * size_of::<(u64, SmallBytes)>() * 9 / 8;
        self.0
            .as_ref()
            .map_or(0, |orders| size_of::<Orders>() + self.len() * MEMBER_BYTES + orders.heap_bytes)
    }

    /// Frees about `max` pieces and tells how many; 0 at the end.
    pub(crate) fn release(&mut self, max: usize) -> usize {
        self.0.as_mut().map_or(0, |orders| orders.by_name.release(max) + orders.by_time.release(max))
    }
}
