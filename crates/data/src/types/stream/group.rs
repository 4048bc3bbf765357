//! Consumer groups and their pending entries lists (PEL).

mod delta;

use std::sync::Arc;

use quorate_memory::{Footprint, Mover, Visitor, footprint};

use super::{gaps::Gaps, id::StreamId};
use crate::tree::{Range, Tree};

/// The name of a group or a consumer.
pub type Name = Arc<[u8]>;

/// A consumer group: its position in the stream, its consumers, and its pending entries.
#[derive(Clone, Debug)]
pub struct Group {
    name: Name,
    /// The last delivered ID.
    last_id: StreamId,
    /// The logical read counter (`entries-read`), if known.
    entries_read: Option<i64>,
    /// The entries that are delivered but not acknowledged, sorted by ID.
    pending: Tree<Pending>,
    /// The pending entries by delivery time. This index is built on first use.
    by_delivery_time: Option<Tree<(u64, StreamId)>>,
    /// Sorted by name.
    consumers: Tree<Arc<Consumer>>,
    /// The entries that the group's subscriber has missed.
    pub gaps: Gaps,
}

/// A consumer in a group.
#[derive(Clone, Debug)]
pub struct Consumer {
    name: Name,
    /// The time of its last attempt to read or claim entries.
    pub seen_ms: u64,
    /// The time of its last successful read or claim.
    pub active_ms: Option<u64>,
    /// The IDs of its pending entries, ascending.
    pending: Tree<StreamId>,
}

/// An entry that is delivered but not acknowledged.
#[derive(Clone, Debug)]
pub struct Pending {
    /// The ID of the entry.
    pub id: StreamId,
    /// The consumer that owns the entry, or `None` if `XNACK` has released it.
    pub owner: Option<Name>,
    /// The time of the last delivery, or 0 if the entry was released.
    pub delivered_ms: u64,
    /// The delivery count.
    pub deliveries: u64,
}

/// Binary search: the position of the element for which `order` returns `Equal`, or its insertion point.
pub(super) fn search<E: Clone>(
    tree: &Tree<E>,
    order: impl Fn(&E) -> std::cmp::Ordering,
) -> Result<usize, usize> {
    let at = tree.position(|element| order(element).is_lt());
    if tree.get(at).is_some_and(|element| order(element).is_eq()) { Ok(at) } else { Err(at) }
}

/// Inserts an ID in order. Checks the end first, where new deliveries usually belong.
fn add_id(ids: &mut Tree<StreamId>, id: StreamId) {
    let is_last = ids.len().checked_sub(1).and_then(|last| ids.get(last)).is_none_or(|last| *last < id);
    let place = if is_last { Err(ids.len()) } else { search(ids, |other| other.cmp(&id)) };
    if let Err(at) = place {
        ids.insert(at, id);
    }
}

impl Group {
    /// Creates a group without consumers.
    pub fn new(name: &[u8], last_id: StreamId, entries_read: Option<i64>) -> Self {
        Self {
            name: name.into(),
            last_id,
            entries_read,
            pending: Tree::new(),
            by_delivery_time: None,
            consumers: Tree::new(),
            gaps: Gaps::default(),
        }
    }

    /// A copy with only these pending entries, their owners, and `consumer` if it exists. `None` if an entry
    /// is not pending.
    #[must_use]
    pub fn excerpt(&self, consumer: &[u8], ids: &std::collections::BTreeSet<StreamId>) -> Option<Self> {
        let pending: Vec<&Pending> = ids.iter().map(|id| self.pending(*id)).collect::<Option<_>>()?;
        let owners = pending.iter().filter_map(|pending| pending.owner.as_deref());
        let mut names: Vec<&[u8]> = owners.chain(self.consumer(consumer).map(Consumer::name)).collect();
        names.sort_unstable();
        names.dedup();

        let owner_of =
            |pending: &Pending| pending.owner.as_deref().and_then(|name| names.binary_search(&name).ok());
        let pending =
            pending.into_iter().map(|pending| (pending.clone(), owner_of(pending).unwrap_or(0))).collect();
        let consumers = names.iter().map(|name| self.consumer(name).cloned()).collect::<Option<_>>()?;
        Self::from_parts(&self.name, self.last_id, self.entries_read, consumers, pending)
    }

    /// Builds a group from consumers sorted by name and pending entries sorted by ID. Each owned entry comes
    /// with the index of its consumer. `None` if the order or an index is wrong.
    pub fn from_parts(
        name: &[u8],
        last_id: StreamId,
        entries_read: Option<i64>,
        consumers: Vec<Consumer>,
        pending: Vec<(Pending, usize)>,
    ) -> Option<Self> {
        let names_ascend = consumers.windows(2).all(|pair| pair[0].name < pair[1].name);
        let ids_ascend = pending.windows(2).all(|pair| pair[0].0.id < pair[1].0.id);
        if !names_ascend || !ids_ascend {
            return None;
        }
        let mut ids: Vec<Vec<StreamId>> = vec![Vec::new(); consumers.len()];
        for (pending, owner) in pending.iter().filter(|(pending, _)| pending.owner.is_some()) {
            ids.get_mut(*owner)?.push(pending.id);
        }
        let consumers = consumers.into_iter().zip(ids);
        let consumers = consumers
            .map(|(consumer, ids)| Arc::new(Consumer { pending: Tree::from_ordered(ids), ..consumer }));
        Some(Self {
            name: name.into(),
            last_id,
            entries_read,
            pending: Tree::from_ordered(pending.into_iter().map(|(pending, _)| pending)),
            by_delivery_time: None,
            consumers: Tree::from_ordered(consumers),
            gaps: Gaps::default(),
        })
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// The last delivered ID.
    #[must_use]
    pub fn last_id(&self) -> StreamId {
        self.last_id
    }

    /// The logical read counter (`entries-read`), if known.
    #[must_use]
    pub fn entries_read(&self) -> Option<i64> {
        self.entries_read
    }

    /// Moves the group, so that delivery continues after `last_id`.
    pub fn set_last_id(&mut self, last_id: StreamId, entries_read: Option<i64>) {
        self.last_id = last_id;
        self.entries_read = entries_read;
    }

    /// The number of pending entries.
    #[must_use]
    pub fn pending_len(&self) -> usize {
        self.pending.len()
    }

    /// The pending entries with an ID of at least `start`.
    pub fn pending_from(&self, start: StreamId) -> Range<'_, Pending> {
        let begin = self.pending.position(|pending| pending.id < start);
        self.pending.range(begin..self.pending.len())
    }

    /// The pending entries starting at an index.
    pub(super) fn pending_at(&self, place: usize) -> Range<'_, Pending> {
        self.pending.range(place.min(self.pending.len())..self.pending.len())
    }

    /// The pending entry with the highest ID.
    pub fn last_pending(&self) -> Option<&Pending> {
        self.pending.get(self.pending.len().checked_sub(1)?)
    }

    /// The pending entry with this ID.
    pub fn pending(&self, id: StreamId) -> Option<&Pending> {
        self.pending.get(self.find_pending(id).ok()?)
    }

    fn find_pending(&self, id: StreamId) -> Result<usize, usize> {
        search(&self.pending, |pending| pending.id.cmp(&id))
    }

    /// The consumers, sorted by name.
    pub fn consumers(&self) -> impl ExactSizeIterator<Item = &Consumer> {
        self.consumers.iter().map(|consumer| &**consumer)
    }

    pub(super) fn consumers_at(&self, place: usize) -> impl Iterator<Item = &Consumer> {
        let begin = place.min(self.consumers.len());
        self.consumers.range(begin..self.consumers.len()).map(|consumer| &**consumer)
    }

    /// The consumer of this name.
    pub fn consumer(&self, name: &[u8]) -> Option<&Consumer> {
        let place = self.find_consumer(name).ok()?;
        self.consumers.get(place).map(|consumer| &**consumer)
    }

    /// The index of a consumer, or its insertion point.
    pub(super) fn find_consumer(&self, name: &[u8]) -> Result<usize, usize> {
        search(&self.consumers, |consumer| (*consumer.name).cmp(name))
    }

    /// Adds a consumer. Returns false if the name is in use.
    pub fn create_consumer(&mut self, name: &[u8], now_ms: u64) -> bool {
        match self.find_consumer(name) {
            Ok(_) => false,
            Err(place) => {
                self.consumers.insert(place, Arc::new(Consumer::new(name, now_ms)));
                true
            }
        }
    }

    /// Updates the seen time of a consumer, creating it if necessary. Returns whether it was created.
    pub fn touch_consumer(&mut self, name: &[u8], now_ms: u64) -> bool {
        let is_new = self.create_consumer(name, now_ms);
        if !is_new {
            self.modify_consumer(name, |consumer| consumer.seen_ms = now_ms);
        }
        is_new
    }

    fn modify_consumer<R>(&mut self, name: &[u8], change: impl FnOnce(&mut Consumer) -> R) -> Option<R> {
        let place = self.find_consumer(name).ok()?;
        self.consumers.update(place, |consumer| change(Arc::make_mut(consumer)))
    }

    /// Removes a consumer together with its pending entries, and returns their number.
    pub fn delete_consumer(&mut self, name: &[u8]) -> Option<usize> {
        let place = self.find_consumer(name).ok()?;
        let consumer = self.consumers.remove(place)?;
        for id in consumer.pending.iter() {
            if let Ok(place) = self.find_pending(*id) {
                let pending = self.pending.remove(place);
                pending.iter().for_each(|pending| self.drop_age(pending));
            }
        }
        Some(consumer.pending.len())
    }

    /// Records the delivery of these ascending IDs to an existing consumer, replacing any previous owner.
    pub fn deliver(&mut self, consumer: &[u8], ids: &[StreamId], now_ms: u64) {
        let Some(owner) = self.consumer(consumer).map(|consumer| consumer.name.clone()) else { return };
        if ids.is_empty() {
            return;
        }
        for &id in ids {
            let pending = Pending { id, owner: Some(owner.clone()), delivered_ms: now_ms, deliveries: 1 };
            self.add_age(&pending);
            let is_last = self.last_pending().is_none_or(|last| last.id < id);
            match if is_last { Err(self.pending.len()) } else { self.find_pending(id) } {
                Err(place) => self.pending.insert(place, pending),
                Ok(place) => {
                    let old = self.pending.update(place, |old| std::mem::replace(old, pending));
                    old.iter().for_each(|old| self.drop_age(old));
                    if let Some(old) = old.and_then(|old| old.owner).filter(|old| *old != owner) {
                        self.modify_consumer(&old, |consumer| consumer.forget(id));
                    }
                }
            }
        }
        self.modify_consumer(consumer, |consumer| {
            consumer.active_ms = Some(now_ms);
            ids.iter().for_each(|&id| add_id(&mut consumer.pending, id));
        });
    }

    /// Records the redelivery of pending entries to their current owner.
    pub fn deliver_again(&mut self, ids: &[StreamId], now_ms: u64, deliveries_max: u64) {
        for &id in ids {
            self.modify_pending(id, |pending| {
                pending.delivered_ms = now_ms;
                pending.deliveries = pending.deliveries.wrapping_add(1).min(deliveries_max);
            });
        }
    }

    fn modify_pending(&mut self, id: StreamId, change: impl FnOnce(&mut Pending)) {
        if let Ok(place) = self.find_pending(id) {
            self.change_at(place, change);
        }
    }

    fn change_at<R>(&mut self, place: usize, change: impl FnOnce(&mut Pending) -> R) -> Option<R> {
        if self.by_delivery_time.is_none() {
            return self.pending.update(place, change);
        }
        let before = self.pending.get(place)?.clone();
        let result = self.pending.update(place, change);
        let after = self.pending.get(place)?.clone();
        self.drop_age(&before);
        self.add_age(&after);
        result
    }

    fn add_age(&mut self, pending: &Pending) {
        if let Some(ages) = &mut self.by_delivery_time {
            let age = (pending.delivered_ms, pending.id);
            ages.insert(ages.position(|other| *other < age), age);
        }
    }

    fn drop_age(&mut self, pending: &Pending) {
        if let Some(ages) = &mut self.by_delivery_time {
            let age = (pending.delivered_ms, pending.id);
            let place = ages.position(|other| *other < age);
            assert_eq!(ages.get(place), Some(&age), "both trees have the same entries");
            ages.remove(place);
        }
    }

    /// Builds the index of pending entries by delivery time, which is maintained from then on.
    pub fn index_by_delivery_time(&mut self) {
        if self.by_delivery_time.is_none() {
            let mut ages: Vec<_> =
                self.pending.iter().map(|pending| (pending.delivered_ms, pending.id)).collect();
            ages.sort_unstable();
            self.by_delivery_time = Some(Tree::from_ordered(ages));
        }
    }

    /// The delivery times and IDs of the pending entries, oldest first.
    pub fn oldest(&self) -> Box<dyn Iterator<Item = (u64, StreamId)> + '_> {
        if let Some(ages) = &self.by_delivery_time {
            return Box::new(ages.iter().copied());
        }
        let mut ages: Vec<_> =
            self.pending.iter().map(|pending| (pending.delivered_ms, pending.id)).collect();
        ages.sort_unstable();
        Box::new(ages.into_iter())
    }

    /// The next time after `now_ms` at which a pending entry has been idle for `idle_ms`.
    #[must_use]
    pub fn next_idle(&self, idle_ms: u64, now_ms: u64) -> Option<u64> {
        let ends = |delivered_ms: u64| delivered_ms.saturating_add(idle_ms);
        match &self.by_delivery_time {
            Some(ages) => ages.get(ages.position(|(ms, _)| ends(*ms) <= now_ms)).map(|(ms, _)| ends(*ms)),
            None => self.oldest().map(|(ms, _)| ends(ms)).find(|ms| *ms > now_ms),
        }
    }

    /// Releases an entry from its consumer (`XNACK`), so that any consumer can claim it at once. If the entry
    /// is not pending, `known` makes it pending, and without `known` this returns false.
    pub fn nack(&mut self, id: StreamId, known: bool, deliveries: impl Fn(u64) -> u64) -> bool {
        let place = match self.find_pending(id) {
            Ok(place) => place,
            Err(_) if !known => return false,
            Err(place) => {
                let pending = Pending { id, owner: None, delivered_ms: 0, deliveries: 0 };
                self.add_age(&pending);
                self.pending.insert(place, pending);
                place
            }
        };
        let owner = self.change_at(place, |pending| {
            pending.delivered_ms = 0;
            pending.deliveries = deliveries(pending.deliveries);
            pending.owner.take()
        });
        if let Some(owner) = owner.flatten() {
            self.modify_consumer(&owner, |consumer| consumer.forget(id));
        }
        true
    }

    /// Transfers an entry to an existing consumer. An entry that was not pending starts with a delivery count
    /// of 1.
    pub fn claim(&mut self, consumer: &[u8], id: StreamId, change: impl FnOnce(&mut Pending)) {
        let Some(owner) = self.consumer(consumer).map(|consumer| consumer.name.clone()) else { return };
        let old_owner = match self.find_pending(id) {
            Ok(place) => self.change_at(place, |pending| {
                change(pending);
                pending.owner.replace(owner.clone())
            }),
            Err(place) => {
                let mut pending = Pending { id, owner: Some(owner.clone()), delivered_ms: 0, deliveries: 1 };
                change(&mut pending);
                self.add_age(&pending);
                self.pending.insert(place, pending);
                None
            }
        };
        let old_owner = old_owner.flatten();
        if old_owner.as_ref() == Some(&owner) {
            return;
        }
        if let Some(old_owner) = old_owner {
            self.modify_consumer(&old_owner, |consumer| consumer.forget(id));
        }
        self.modify_consumer(&owner, |consumer| add_id(&mut consumer.pending, id));
    }

    /// Updates the active time of a consumer after a successful claim.
    pub fn mark_active(&mut self, consumer: &[u8], now_ms: u64) {
        self.modify_consumer(consumer, |consumer| consumer.active_ms = Some(now_ms));
    }

    /// Removes an entry from the pending entries list. Returns false if it is not pending.
    pub fn acknowledge(&mut self, id: StreamId) -> bool {
        let Ok(place) = self.find_pending(id) else { return false };
        let pending = self.pending.remove(place).expect("the entry was just found");
        self.drop_age(&pending);
        if let Some(owner) = &pending.owner {
            self.modify_consumer(owner, |consumer| consumer.forget(id));
        }
        true
    }

    /// Approximate memory usage in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        /// Allocator overhead and tree nodes.
        const OVERHEAD_BYTES: usize = 200;
        const CONSUMER_BYTES: usize = size_of::<Consumer>() + 150;
        let pending_bytes = self.pending.len() * (size_of::<Pending>() + size_of::<StreamId>());
        let names: usize = self.consumers().map(|consumer| consumer.name.len()).sum();
        size_of::<Self>()
            + OVERHEAD_BYTES
            + self.name.len()
            + pending_bytes
            + names
            + self.consumers.len() * CONSUMER_BYTES
    }
}

impl Consumer {
    /// Creates a consumer without pending entries.
    pub fn new(name: &[u8], seen_ms: u64) -> Self {
        Self { name: name.into(), seen_ms, active_ms: None, pending: Tree::new() }
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// A shared reference to the name.
    pub fn shared_name(&self) -> Name {
        self.name.clone()
    }

    /// The number of its pending entries.
    #[must_use]
    pub fn pending_len(&self) -> usize {
        self.pending.len()
    }

    /// The IDs of its pending entries, starting at `start`.
    pub fn pending_from(&self, start: StreamId) -> Range<'_, StreamId> {
        let begin = self.pending.position(|id| *id < start);
        self.pending.range(begin..self.pending.len())
    }

    fn forget(&mut self, id: StreamId) {
        if let Ok(place) = search(&self.pending, |other| other.cmp(&id)) {
            self.pending.remove(place);
        }
    }
}

footprint!(Group: name, pending, by_delivery_time, consumers; last_id, entries_read, gaps);
footprint!(Consumer: name, pending; seen_ms, active_ms);

impl Footprint for Pending {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        visitor.alias(&self.owner);
    }

    fn relocate(&mut self, _: &mut Mover) {}
}
