//! Serialization of a stream for snapshots and digests.
//!
//! There is one field for the header, one per idempotency record, and one per node. Each consumer group then
//! has one field for its header, one per consumer, and one per pending entry.

use std::borrow::Cow;
use std::sync::Arc;

use super::{
    Config, Consumer, Extra, Gaps, Group, GroupChanges, IdempotencyRecord, Node, Pending, Stream, StreamId,
};
use crate::collection::{Builder, Collection, Fields};
use crate::encodings::EncodingRules;
use crate::tree::Tree;
use crate::value::Value;
use crate::varint::{put_bytes, put_varint, take_array, take_bytes, take_varint};

impl Stream {
    /// Returns a builder that rebuilds a stream from its [`Collection`] fields.
    pub fn builder(_: &EncodingRules) -> Box<dyn Builder> {
        Box::new(StreamBuilder::default())
    }

    fn put_head(&self) -> Vec<u8> {
        let mut head = Vec::with_capacity(48);
        put_id(&mut head, self.last_id);
        put_id(&mut head, self.max_deleted_id);
        let group_changes = [self.group_changes.before, self.group_changes.after];
        let counts = [self.entries_added, self.node_count() as u64, self.group_count() as u64];
        group_changes.into_iter().chain(counts).for_each(|n| put_varint(&mut head, n));
        // Below cluster version 6, the header always ends here.
        if self.trimmed_id != StreamId::MIN || self.extra.is_some() {
            put_id(&mut head, self.trimmed_id);
        }
        if let Some(Extra { config, idempotency }) = self.extra() {
            let Config { max_len, max_age_ms, idmp_duration_s, idmp_max_size } = *config;
            let extra = [max_len, max_age_ms, idmp_duration_s, idmp_max_size, idempotency.len() as u64];
            extra.into_iter().for_each(|n| put_varint(&mut head, n));
        }
        head
    }

    fn idempotency_fields(&self, start: usize) -> impl Iterator<Item = Cow<'_, [u8]>> {
        self.extra().into_iter().flat_map(move |extra| extra.idempotency.iter_from(start)).map(
            |idempotency| {
                let mut bytes =
                    Vec::with_capacity(20 + idempotency.producer.len() + idempotency.idempotency_id.len());
                put_id(&mut bytes, idempotency.id);
                put_bytes(&mut bytes, &idempotency.producer);
                put_bytes(&mut bytes, &idempotency.idempotency_id);
                Cow::Owned(bytes)
            },
        )
    }

    fn idempotency_count(&self) -> usize {
        self.extra().map_or(0, |extra| extra.idempotency.len())
    }

    /// The fields of all groups, starting at index `start`.
    fn group_fields(&self, mut start: usize) -> impl Iterator<Item = Cow<'_, [u8]>> {
        self.groups().flat_map(move |group| {
            let here = start;
            let len = group.field_count();
            start = start.saturating_sub(len);
            (here < len).then(|| group.fields_from(here)).into_iter().flatten()
        })
    }
}

impl Group {
    fn field_count(&self) -> usize {
        1 + self.consumers().len() + self.pending_len()
    }

    fn fields_from(&self, start: usize) -> impl Iterator<Item = Cow<'_, [u8]>> {
        let consumers = self.consumers().len();
        let head = (start == 0).then(|| Cow::Owned(self.put_head()));
        let first_consumer = start.saturating_sub(1);
        let first_pending = first_consumer.saturating_sub(consumers);
        let names = self.consumers_at(first_consumer).map(|consumer| Cow::Owned(consumer.put()));
        let pending = self.pending_at(first_pending).map(|pending| Cow::Owned(self.put_pending(pending)));
        head.into_iter().chain(names).chain(pending)
    }

    fn put_head(&self) -> Vec<u8> {
        let mut head = Vec::with_capacity(self.name().len() + 40);
        put_bytes(&mut head, self.name());
        put_id(&mut head, self.last_id());
        put_optional(&mut head, self.entries_read().map(|read| read as u64));
        put_varint(&mut head, self.consumers().len() as u64);
        put_varint(&mut head, self.pending_len() as u64);
        // Below cluster version 7, the header always ends here.
        if self.gaps != Gaps::default() {
            put_gaps(&mut head, &self.gaps);
        }
        head
    }

    fn put_pending(&self, pending: &Pending) -> Vec<u8> {
        let place = |owner| {
            self.find_consumer(owner).expect("the owner of a pending entry is a consumer of the group")
        };
        let owner = pending.owner.as_ref().map_or(self.consumers().len(), |owner| place(owner));
        let mut bytes = Vec::with_capacity(32);
        put_id(&mut bytes, pending.id);
        for n in [owner as u64, pending.delivered_ms, pending.deliveries] {
            put_varint(&mut bytes, n);
        }
        bytes
    }
}

impl Consumer {
    fn put(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.name().len() + 16);
        put_bytes(&mut bytes, self.name());
        put_varint(&mut bytes, self.seen_ms);
        put_optional(&mut bytes, self.active_ms);
        bytes
    }
}

pub(super) fn put_id(out: &mut Vec<u8>, id: StreamId) {
    out.extend_from_slice(&id.to_bytes());
}

pub(super) fn put_gaps(out: &mut Vec<u8>, gaps: &Gaps) {
    put_id(out, gaps.trimmed_before);
    out.push(u8::from(gaps.capture_ended));
    if let Some((first, last)) = gaps.after {
        put_id(out, first);
        put_id(out, last);
    }
}

pub(super) fn take_gaps(bytes: &mut &[u8]) -> Option<Gaps> {
    let trimmed_before = take_id(bytes)?;
    let [capture_ended @ 0..=1] = take_array(bytes).ok()? else { return None };
    let after = if bytes.is_empty() { None } else { Some((take_id(bytes)?, take_id(bytes)?)) };
    Some(Gaps { trimmed_before, after, capture_ended: capture_ended == 1 })
}

pub(super) fn put_optional(out: &mut Vec<u8>, n: Option<u64>) {
    out.push(u8::from(n.is_some()));
    put_varint(out, n.unwrap_or(0));
}

pub(super) fn take_id(bytes: &mut &[u8]) -> Option<StreamId> {
    take_array(bytes).ok().map(StreamId::from_bytes)
}

fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    take_varint(bytes).ok()
}

pub(super) fn take_optional(bytes: &mut &[u8]) -> Option<Option<u64>> {
    let [is_some] = take_array(bytes).ok()?;
    let n = take_number(bytes)?;
    match is_some {
        0 if n == 0 => Some(None),
        1 => Some(Some(n)),
        _ => None,
    }
}

impl Collection for Stream {
    fn layout(&self) -> u8 {
        0
    }

    fn field_count(&self) -> usize {
        1 + self.idempotency_count()
            + self.node_count()
            + self.groups().map(Group::field_count).sum::<usize>()
    }

    fn fields_from(&self, start: usize) -> Fields<'_> {
        let head = (start == 0).then(|| Cow::Owned(self.put_head()));
        let first_record = start.saturating_sub(1);
        let first_node = first_record.saturating_sub(self.idempotency_count());
        let nodes = self.nodes_from(first_node).map(|node| Cow::Owned(put_node(node)));
        let groups = self.group_fields(first_node.saturating_sub(self.node_count()));
        Box::new(head.into_iter().chain(self.idempotency_fields(first_record)).chain(nodes).chain(groups))
    }
}

fn put_node(node: &Node) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(16 + node.listpack().len());
    put_id(&mut bytes, node.first());
    bytes.extend_from_slice(node.listpack());
    bytes
}

/// Rebuilds a stream from its snapshot fields.
#[derive(Default)]
pub(crate) struct StreamBuilder {
    stream: Stream,
    has_head: bool,
    idempotency_left: u64,
    nodes_left: u64,
    nodes: Vec<Node>,
    groups_left: u64,
    groups: Vec<Arc<Group>>,
    group: Option<GroupBuilder>,
}

/// A consumer group whose fields are still being read.
struct GroupBuilder {
    name: Vec<u8>,
    last_id: StreamId,
    entries_read: Option<i64>,
    consumers_left: u64,
    consumers: Vec<Consumer>,
    pending_left: u64,
    pending: Vec<(Pending, usize)>,
    gaps: Gaps,
}

impl StreamBuilder {
    fn take(&mut self, mut field: &[u8]) -> Option<()> {
        if !self.has_head {
            self.take_head(&mut field)?;
        } else if self.idempotency_left > 0 {
            self.idempotency_left -= 1;
            let id = take_id(&mut field)?;
            let mut text = || take_bytes(&mut field).ok().map(Into::into);
            let idempotency = IdempotencyRecord { producer: text()?, idempotency_id: text()?, id };
            self.stream.extra_mut().idempotency.restore(idempotency).then_some(())?;
        } else if self.nodes_left > 0 {
            let first = take_id(&mut field)?;
            let node = Node::from_listpack(first, field.to_vec())?;
            field = &[];
            self.nodes_left -= 1;
            self.nodes.push(node);
        } else {
            match &mut self.group {
                None => self.group = Some(self.take_group(&mut field)?),
                Some(group) => group.take(&mut field)?,
            }
            self.close_group()?;
        }
        field.is_empty().then_some(())
    }

    fn take_head(&mut self, field: &mut &[u8]) -> Option<()> {
        self.has_head = true;
        self.stream.last_id = take_id(field)?;
        self.stream.max_deleted_id = take_id(field)?;
        self.stream.group_changes = GroupChanges { before: take_number(field)?, after: take_number(field)? };
        self.stream.entries_added = take_number(field)?;
        self.nodes_left = take_number(field)?;
        self.groups_left = take_number(field)?;
        if !field.is_empty() {
            self.stream.trimmed_id = take_id(field)?;
        }
        if !field.is_empty() {
            let mut number = || take_number(field);
            self.stream.extra_mut().config = Config {
                max_len: number()?,
                max_age_ms: number()?,
                idmp_duration_s: number()?,
                idmp_max_size: number()?,
            };
            self.idempotency_left = number()?;
        }
        Some(())
    }

    fn take_group(&mut self, field: &mut &[u8]) -> Option<GroupBuilder> {
        self.groups_left = self.groups_left.checked_sub(1)?;
        Some(GroupBuilder {
            name: take_bytes(field).ok()?.to_vec(),
            last_id: take_id(field)?,
            entries_read: take_optional(field)?.map(|read| read as i64),
            consumers_left: take_number(field)?,
            consumers: Vec::new(),
            pending_left: take_number(field)?,
            pending: Vec::new(),
            gaps: if field.is_empty() { Gaps::default() } else { take_gaps(field)? },
        })
    }

    /// Builds the current group once all its fields have been read. `None` if they are invalid.
    fn close_group(&mut self) -> Option<()> {
        let is_whole = |group: &GroupBuilder| group.consumers_left == 0 && group.pending_left == 0;
        if self.group.as_ref().is_some_and(is_whole) {
            let parts = self.group.take()?;
            let GroupBuilder { name, last_id, entries_read, consumers, pending, gaps, .. } = parts;
            let mut group = Group::from_parts(&name, last_id, entries_read, consumers, pending)?;
            group.gaps = gaps;
            if self.groups.last().is_some_and(|last| last.name() >= group.name()) {
                return None;
            }
            self.groups.push(Arc::new(group));
        }
        Some(())
    }
}

impl GroupBuilder {
    fn take(&mut self, field: &mut &[u8]) -> Option<()> {
        if self.consumers_left > 0 {
            self.consumers_left -= 1;
            let mut consumer = Consumer::new(take_bytes(field).ok()?, take_number(field)?);
            consumer.active_ms = take_optional(field)?;
            self.consumers.push(consumer);
            return Some(());
        }
        self.pending_left = self.pending_left.checked_sub(1)?;
        let id = take_id(field)?;
        let place = usize::try_from(take_number(field)?).ok()?;
        let owner = match place == self.consumers.len() {
            true => None,
            false => Some(self.consumers.get(place)?.shared_name()),
        };
        let (delivered_ms, deliveries) = (take_number(field)?, take_number(field)?);
        self.pending.push((Pending { id, owner, delivered_ms, deliveries }, place));
        Some(())
    }
}

impl Builder for StreamBuilder {
    fn push(&mut self, field: &[u8]) -> bool {
        self.take(field).is_some()
    }

    fn finish(self: Box<Self>, layout: u8) -> Option<Value> {
        let is_whole = self.has_head
            && self.idempotency_left == 0
            && self.nodes_left == 0
            && self.groups_left == 0
            && self.group.is_none();
        if layout != 0 || !is_whole {
            return None;
        }
        self.stream.with_parts(self.nodes, self.groups).map(Value::from)
    }
}

impl Stream {
    /// Installs nodes, and groups that are distinct and sorted by name. `None` if the nodes are out of order
    /// or exceed the last ID.
    pub fn with_parts(mut self, mut nodes: Vec<Node>, groups: Vec<Arc<Group>>) -> Option<Self> {
        let ascend = nodes.windows(2).all(|pair| pair[0].last() < pair[1].first());
        let last = nodes.last().map_or(StreamId::MIN, Node::last);
        if !ascend || last > self.last_id {
            return None;
        }
        self.len = nodes.iter().map(|node| node.len() as u64).sum();
        self.tail = nodes.pop();
        self.sealed = Tree::from_ordered(nodes);
        self.groups = (!groups.is_empty()).then(|| Tree::from_ordered(groups));
        self.find_first();
        Some(self)
    }
}
