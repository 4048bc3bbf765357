//! The change of a stream's consumer groups as bytes, which another region applies to its copy.
//!
//! Each changed group has its snapshot header, followed by the consumers and pending entries that differ.

use std::sync::Arc;

use super::super::snapshot::{put_gaps, put_id, put_optional, take_gaps, take_id, take_optional};
use super::super::{Stream, StreamId};
use super::{Consumer, Group, Pending};
use crate::tree::Tree;
use crate::varint::{put_bytes, put_varint, take_bytes, take_varint};

const GROUP: u8 = 0;
const GROUP_REMOVED: u8 = 1;
const CONSUMER: u8 = 2;
const CONSUMER_REMOVED: u8 = 3;
const PENDING: u8 = 4;
const PENDING_REMOVED: u8 = 5;

/// Appends one change: its kind, the name of a group or consumer, and further fields.
fn put(out: &mut Vec<u8>, kind: u8, name: &[u8], fields: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = Vec::new();
    fields(&mut bytes);
    out.push(kind);
    put_bytes(out, name);
    put_bytes(out, &bytes);
}

impl Stream {
    /// What [`Self::apply_group_delta`] needs to give `old` the consumer groups of this stream. Empty if they
    /// are equal.
    #[must_use]
    pub fn group_delta_from(&self, old: &Self) -> Vec<u8> {
        let (mut out, none) = (Vec::new(), Tree::new());
        let [olds, news] = [old, self].map(|stream| stream.groups.as_ref().unwrap_or(&none));
        olds.diff(
            news,
            |a, b| a.name.cmp(&b.name),
            |old, new| match (old, new) {
                (Some(old), Some(new)) if Arc::ptr_eq(old, new) => {}
                (old, Some(new)) => new.put_delta(old.map(|old| &**old), &mut out),
                (old, None) => {
                    old.into_iter().for_each(|old| put(&mut out, GROUP_REMOVED, &old.name, |_| ()))
                }
            },
        );
        out
    }

    /// Applies the result of [`Self::group_delta_from`]. `None` if the bytes are not such a result.
    pub fn apply_group_delta(&mut self, mut delta: &[u8]) -> Option<()> {
        let mut current: &[u8] = &[];
        while let Some((&kind, mut rest)) = delta.split_first() {
            let (name, fields) = (take_bytes(&mut rest).ok()?, take_bytes(&mut rest).ok()?);
            delta = rest;
            if kind == GROUP {
                current = name;
                self.create_group(Group::new(name, StreamId::MIN, None));
            }
            match kind {
                GROUP_REMOVED => _ = self.destroy_group(name),
                _ => self.modify_group(current, |group| group.apply_change(kind, name, fields))??,
            }
        }
        Some(())
    }
}

impl Group {
    /// The IDs whose pending state differs from that in `old`, ascending. If this group is a changed clone of
    /// `old`, the cost follows the size of the change.
    #[must_use]
    pub fn changed_pending(&self, old: &Self) -> Vec<StreamId> {
        let facts = |pending: &Pending| (pending.owner.clone(), pending.delivered_ms, pending.deliveries);
        let mut ids = Vec::new();
        old.pending.diff(
            &self.pending,
            |a, b| a.id.cmp(&b.id),
            |old, new| {
                if old.map(facts) != new.map(facts) {
                    ids.extend(old.or(new).map(|pending| pending.id));
                }
            },
        );
        ids
    }

    /// The names of the consumers that `other` lacks, in order. The cost is that of
    /// [`Self::changed_pending`].
    #[must_use]
    pub fn consumers_not_in<'a>(&'a self, other: &'a Self) -> Vec<&'a [u8]> {
        let mut names = Vec::new();
        self.consumers.diff(
            &other.consumers,
            |a, b| a.name.cmp(&b.name),
            |own, others| {
                if let (Some(own), None) = (own, others) {
                    names.push(own.name());
                }
            },
        );
        names
    }

    fn put_delta(&self, old: Option<&Self>, out: &mut Vec<u8>) {
        let (empty, mut changes) = (Self::new(&self.name, StreamId::MIN, None), Vec::new());
        let before = old.unwrap_or(&empty);
        let times = |consumer: &Arc<Consumer>| (consumer.seen_ms, consumer.active_ms);
        before.consumers.diff(
            &self.consumers,
            |a, b| a.name.cmp(&b.name),
            |old, new| match new {
                _ if old.map(times) == new.map(times) => {}
                Some(new) => put(&mut changes, CONSUMER, &new.name, |out| {
                    put_varint(out, new.seen_ms);
                    put_optional(out, new.active_ms);
                }),
                None => {
                    old.into_iter().for_each(|old| put(&mut changes, CONSUMER_REMOVED, &old.name, |_| ()))
                }
            },
        );
        let facts = |pending: &Pending| (pending.owner.clone(), pending.delivered_ms, pending.deliveries);
        before.pending.diff(
            &self.pending,
            |a, b| a.id.cmp(&b.id),
            |old, new| match new {
                _ if old.map(facts) == new.map(facts) => {}
                Some(new) => put(&mut changes, PENDING, new.owner.as_deref().unwrap_or_default(), |out| {
                    put_id(out, new.id);
                    put_varint(out, new.deliveries);
                    put_optional(out, new.owner.is_some().then_some(new.delivered_ms));
                }),
                None => old
                    .into_iter()
                    .for_each(|old| put(&mut changes, PENDING_REMOVED, &[], |out| put_id(out, old.id))),
            },
        );
        let head = |group: &Self| (group.last_id, group.entries_read, group.gaps);
        if !changes.is_empty() || old.map(head) != Some(head(self)) {
            put(out, GROUP, &self.name, |out| {
                put_id(out, self.last_id);
                put_optional(out, self.entries_read.map(|read| read as u64));
                put_gaps(out, &self.gaps);
            });
            out.extend(changes);
        }
    }

    fn apply_change(&mut self, kind: u8, name: &[u8], mut fields: &[u8]) -> Option<()> {
        let fields = &mut fields;
        match kind {
            GROUP => {
                self.last_id = take_id(fields)?;
                self.entries_read = take_optional(fields)?.map(|read| read as i64);
                self.gaps = take_gaps(fields)?;
            }
            CONSUMER => {
                let times = (take_varint(fields).ok()?, take_optional(fields)?);
                self.create_consumer(name, times.0);
                self.modify_consumer(name, |consumer| (consumer.seen_ms, consumer.active_ms) = times);
            }
            CONSUMER_REMOVED => _ = self.delete_consumer(name),
            PENDING => {
                let (id, deliveries) = (take_id(fields)?, take_varint(fields).ok()?);
                match take_optional(fields)? {
                    Some(ms) => self.claim(name, id, |pending| {
                        (pending.delivered_ms, pending.deliveries) = (ms, deliveries)
                    }),
                    None => _ = self.nack(id, true, |_| deliveries),
                }
            }
            PENDING_REMOVED => _ = self.acknowledge(take_id(fields)?),
            _ => return None,
        }
        Some(())
    }
}
