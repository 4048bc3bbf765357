//! Leaves out the jobs and stream entries of a write that the replay skips.
//!
//! The net change of a queue or a stream comes later in the file than its writes. So a skipped write puts the
//! numbers of its additions into a set at the target. The net change, and the work that has consumed an
//! addition, check that set.

use std::collections::BTreeSet;

use quorate_data::types::stream::StreamId;

use super::scripts::HAS_ANY;
use crate::state::observers::psync_journal::Journal;
use crate::state::timelines::deferred_effects::{
    Addition, Condition, DbKey, DeferredEffects, SKIPPED_PREFIX,
};
use crate::state::timelines::footprint::{Footprint, Observation, Usage};

impl DeferredEffects {
    /// The key of the set, in the database of the addition.
    pub(super) fn skipped_key(&self) -> Box<[u8]> {
        format!("{SKIPPED_PREFIX}{}", self.now_ms).as_bytes().into()
    }

    /// Numbers an addition of the running write.
    pub(super) fn add(&mut self, db: usize) -> usize {
        let number = self.additions.len();
        self.observations.push(Observation::Addition(number));
        self.additions.push(Addition { db, is_guarded: false });
        number
    }

    /// Numbers an entry that the running write has added to a stream.
    pub(super) fn add_entry(&mut self, at @ (db, _): &DbKey, id: StreamId) {
        let number = self.add(*db);
        self.added_entries.entry(at.clone()).or_default().insert(id, number);
    }

    /// Numbers a removal like an addition, so that the net change waits for its write.
    pub(super) fn add_removal(&mut self, write: &mut Footprint, at: DbKey) {
        let (db, _) = at;
        let number = self.additions.len();
        self.additions.push(Addition { db, is_guarded: false });
        self.removals.entry(at.clone()).or_default().push(number);

        write.additions.push(number);
        write.netted_keys.insert(at);
    }

    /// Takes the writes in their order. One that renames a queue or a stream, or sets its TTL, has its net
    /// change so far, and so needs the earlier removals.
    pub(super) fn follow_removals(&mut self, write: &mut Footprint) {
        for (at, _) in write.keys.iter().filter(|(_, key)| key.usage == Usage::Changes) {
            write.needs.extend(self.unfollowed_removals.remove(at).unwrap_or_default());
        }

        // A write is withheld as a whole, so any of its numbers stands for it.
        for at in &write.netted_keys {
            self.unfollowed_removals.entry(at.clone()).or_default().extend(write.additions.last());
        }
    }

    /// Whether the target may skip an addition. A write that has not ended may still get a condition.
    pub(super) fn may_be_skipped(&self, number: usize) -> bool {
        number >= self.settled_additions || self.additions[number].is_guarded
    }

    /// The condition that not all of these additions to one database were skipped. `None` if it always holds.
    pub(super) fn unless_skipped<'a>(
        &self,
        numbers: impl IntoIterator<Item = &'a usize>,
    ) -> Option<Condition> {
        let numbers = Vec::from_iter(numbers.into_iter().copied());
        let db = self.additions[*numbers.first()?].db;
        numbers.iter().all(|number| self.may_be_skipped(*number)).then(|| Condition {
            at: Some((db, self.skipped_key())),
            source: HAS_ANY.to_vec(),
            args: numbers.iter().map(|number| number.to_string().into()).collect(),
        })
    }
}

impl Journal {
    /// Writes the commands that delete the set in each database. They follow all net changes.
    pub(super) fn delete_skipped_sets(&mut self) {
        let key = self.deferred().skipped_key();
        let guarded = self.deferred().additions.iter().filter(|addition| addition.is_guarded);
        for db in BTreeSet::from_iter(guarded.map(|addition| addition.db)) {
            self.line(db, &[b"DEL", &key]);
        }
    }
}
