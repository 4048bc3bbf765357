//! Derives the effects on streams and job queues, by comparing the old value with the new one.

use std::collections::BTreeSet;

use quorate_data::types::queue::Queue;
use quorate_data::types::stream::{Stream, StreamId};

use super::{Cause, KeyEffects, text};
use crate::command::Change;
use crate::state::regions::effect::Op;

/// The entries that a command has added.
struct Added {
    count: usize,
    /// The stream's last ID after them.
    last_id: StreamId,
}

/// The IDs of the `count` entries that a stream has lost. `named` are the likely ones, which save a scan.
fn removed_ids(
    old: &Stream,
    new: &Stream,
    named: impl Iterator<Item = StreamId>,
    count: usize,
) -> BTreeSet<StreamId> {
    let ids = BTreeSet::from_iter(named.filter(|id| old.contains(*id) && !new.contains(*id)));
    if ids.len() == count {
        return ids;
    }

    let all = old.entries(StreamId::MIN, StreamId::MAX).map(|entry| entry.id);
    let mut kept = new.entries(StreamId::MIN, StreamId::MAX).map(|entry| entry.id).peekable();
    all.filter(|id| kept.next_if_eq(id).is_none()).take(count).collect()
}

/// A method that returns false cannot describe the change.
impl KeyEffects<'_> {
    /// Writes the change of a queue, and its reverse for the lost-writes file.
    pub(super) fn queue(&mut self, change: Change, old: &Queue, new: &Queue) -> bool {
        if !self.follows_merge_rules {
            return self.queue_v7(old, new);
        }

        let delta = new.delta_from(old);
        let reverse = old.delta_from(new);
        if change == Change::ManageJobs {
            // The empty argument marks QJOB.
            self.put(Op::Queue, &[&delta, &reverse, b""])
        } else {
            self.put(Op::Queue, &[&delta, &reverse])
        }
    }

    pub(super) fn stream(&mut self, cause: &Cause<'_>, old: &Stream, new: &Stream) -> bool {
        // No effect carries the settings. Even default ones show in XINFO once they are set.
        let settings = |stream: &Stream| stream.extra().map(|extra| extra.config).unwrap_or_default();
        let sets_first_settings = cause.effects.change == Change::ConfigureStream && old.extra().is_none();
        if sets_first_settings || settings(old) != settings(new) {
            return false;
        }

        let added = self.added_entries(old, new);

        let Some(gone) = (old.len() + added.count).checked_sub(new.len()) else { return false };
        let is_delete = matches!(cause.effects.change, Change::DeleteEntries | Change::DeletePending);
        let named = cause.args.iter().filter_map(|arg| StreamId::parse(arg, 0).filter(|_| is_delete));
        let ids = removed_ids(old, new, named, gone);
        let mut max_deleted_id = old.max_deleted_id();
        if let Some(last) = ids.last() {
            if is_delete {
                max_deleted_id = max_deleted_id.max(*last);
            }
            let ids = Vec::from_iter(ids.iter().map(|id| id.to_bytes()));
            let op = if is_delete { Op::XDel } else { Op::XTrim };
            self.put(op, &Vec::from_iter(ids.iter().map(|id| &id[..])));
        }

        // The counters are sent only if they do not follow from the effects above.
        let counters_follow = new.last_id() == added.last_id
            && new.entries_added() == old.entries_added().wrapping_add(added.count as u64)
            && new.max_deleted_id() == max_deleted_id;
        if !counters_follow {
            let entries_added = text(new.entries_added() as i64);
            self.put(
                Op::XSetId,
                &[&new.last_id().to_bytes(), entries_added.as_bytes(), &new.max_deleted_id().to_bytes()],
            );
        }

        let groups = new.group_delta_from(old);
        groups.is_empty() || self.put(Op::XGroups, &[&groups])
    }

    /// Writes the entries after the old last ID, and the idempotency ID of the last one.
    fn added_entries(&mut self, old: &Stream, new: &Stream) -> Added {
        let mut added = Added { count: 0, last_id: old.last_id() };
        for entry in old.last_id().next().into_iter().flat_map(|first| new.entries(first, StreamId::MAX)) {
            let id = entry.id.to_bytes();
            let texts = Vec::from_iter(entry.pairs().flat_map(<[_; 2]>::from));
            self.put(
                Op::XAdd,
                &Vec::from_iter([&id[..]].into_iter().chain(texts.iter().map(|text| &**text))),
            );
            added.count += 1;
            added.last_id = entry.id;
        }

        let producers = new.extra().map(|extra| &extra.idempotency);
        let newest = producers.and_then(|index| index.iter_from(index.len().saturating_sub(1)).next());
        if let Some(record) = newest
            && added.count > 0
            && record.id == added.last_id
        {
            self.put(Op::XProducer, &[&record.id.to_bytes(), &record.producer, &record.idempotency_id]);
        }
        added
    }
}
