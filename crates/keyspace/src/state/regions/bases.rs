//! Counts the memory of the large base values in a region's merge states. It is not replicated state.
//!
//! The bases of a key share nodes with each other and with the live value, and all of them change. So a key
//! is compared again after each change. The comparisons run between entries, and get a share of the work of
//! the writes. That lets the count of a large, busy key lag by some entries.

#![expect(clippy::disallowed_methods, reason = "the counts are local to the node (R204)")]

use std::collections::BTreeMap;

use quorate_data::value::Value;
use quorate_memory::difference;

use super::history::{KeyHistory, KeyId};
use super::marks::MemberMarks;
use super::{MergeState, Regions, counted_states};
use crate::state::storage::database::Database;
use crate::state::storage::key::Key;
use crate::state::versions::retention::measure::{VALUE_WORK_MAX, at_least_estimate};

/// The work that each change of a history and each entry allow, and the most that may be owed when a
/// comparison starts.
const WORK_PER_CHANGE: usize = 256;
const WORK_PER_ENTRY: usize = 4096;
const DEBT_MAX: usize = 1 << 20;
/// The work of finding the versions of a key.
const LOOKUP_WORK: usize = 128;
/// The most work of one comparison during a merge. A merge changes a large value all over, and comparing it
/// whole would pause clients again and again.
const MERGE_WORK_MAX: usize = 1 << 16;
/// Such a partial comparison finds little that is new, so it counts as this much more work.
const PARTIAL_FACTOR: usize = 8;

/// The counts by hash and database. A clone starts without them.
#[derive(Debug, Default)]
pub(crate) struct Bases {
    counted: BTreeMap<(u64, usize), (Key, usize)>,
    pub(super) bytes: usize,
    changed: BTreeMap<(u64, usize), Key>,
    /// The last key that was compared.
    cursor: (u64, usize),
    debt: usize,
    /// False until the histories that came from a snapshot are listed.
    is_complete: bool,
    /// The large values that the running command has dropped.
    pub(crate) garbage: Vec<Value>,
    /// The large sets of marks that the running command has dropped.
    pub(crate) dropped_marks: Vec<MemberMarks>,
}

impl Clone for Bases {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl Bases {
    /// Called before and after a history changes.
    pub(super) fn note(&mut self, hash: u64, history: &KeyHistory) {
        if history.has_large_base() {
            self.changed.entry((hash, history.db)).or_insert_with(|| history.key.clone());
            self.debt = self.debt.saturating_sub(WORK_PER_CHANGE / 2);
        }
    }

    /// Called after an entry of `entry_bytes`.
    pub(crate) fn allow_work(&mut self, entry_bytes: usize) {
        self.debt = self.debt.saturating_sub(WORK_PER_ENTRY + entry_bytes / 8);
    }

    /// Whether [`Regions::count_bases`] has something to do.
    pub(crate) fn has_work(&self) -> bool {
        !self.is_complete || (self.debt < DEBT_MAX && !self.changed.is_empty())
    }

    /// Called when a merge state is dropped.
    pub(crate) fn all_changed(&mut self) {
        self.changed.extend(self.counted.iter().map(|(id, (key, _))| (*id, key.clone())));
    }

    /// Takes the changed keys in turn, so that a busy key cannot keep the others from being counted.
    fn next_changed(&mut self) -> Option<((u64, usize), Key)> {
        let (hash, db) = self.cursor;
        let (next, _) = self.changed.range((hash, db + 1)..).next().or(self.changed.first_key_value())?;
        self.cursor = *next;
        self.changed.remove_entry(&self.cursor)
    }

    /// Replaces the count of one key by the memory that its large bases do not share with its live value.
    fn recount<'a>(
        &mut self,
        (hash, db): (u64, usize),
        key: Key,
        states: impl Iterator<Item = &'a MergeState>,
        databases: &[Database],
        is_merging: bool,
    ) {
        let id = KeyId { hash, db, key: key.as_bytes() };
        let histories =
            states.filter_map(|state| state.keys.get(id)).filter(|history| history.has_large_base());
        let olds = Vec::from_iter(histories.filter_map(|history| Some(&history.base.as_ref()?.value)));

        let before = self.counted.remove(&(hash, db)).map_or(0, |(_, bytes)| bytes);
        self.bytes -= before;
        let Some(oldest) = olds.first() else { return };

        let work_max = if is_merging { MERGE_WORK_MAX } else { VALUE_WORK_MAX };
        let record = databases.get(db).and_then(|database| database.table.get(hash, id.key));
        let change = difference(&olds, record.map(|record| &record.value), work_max);

        let is_partial = change.work > work_max;
        let mut bytes = if is_partial { at_least_estimate(change.released, oldest) } else { change.released };
        let mut work = change.work;
        if is_partial && is_merging {
            // The count approaches the estimate in steps, because that may be far too high.
            bytes = bytes.min(before + change.released);
            work *= PARTIAL_FACTOR;
        }

        self.bytes += bytes;
        self.debt += LOOKUP_WORK + work;
        self.counted.insert((hash, db), (key, bytes));
    }
}

impl Regions {
    /// Compares the changed keys, as far as the entries have allowed.
    pub(crate) fn count_bases(&mut self, databases: &[Database]) {
        let is_merging = self.rebuild.is_some() || self.installing.is_some();
        let states = counted_states(&self.live, self.checkpoint.as_ref(), self.rebuild.as_ref());
        let bases = &mut self.bases;

        if !bases.is_complete {
            bases.is_complete = true;
            for (hash, history) in states.clone().flat_map(|state| state.keys.iter()) {
                bases.note(*hash, history);
            }
        }

        while bases.debt < DEBT_MAX
            && let Some((id, key)) = bases.next_changed()
        {
            bases.recount(id, key, states.clone(), databases, is_merging);
        }
    }
}
