//! Counts the memory of the large base values in a region's merge states. It is not replicated state.
//!
//! The bases of a key share nodes with each other and with the live value, and all of them change. So a key
//! is compared again after each change. The comparisons run between entries, and get a share of the work of
//! the writes. That lets the count of a large, busy key lag by some entries.

#![expect(clippy::disallowed_methods, reason = "the counts are local to the node (R204)")]

use std::collections::BTreeMap;

use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};
use quorate_memory::difference;

use super::Regions;
use super::history::{KeyHistory, KeyId};
use super::marks::MemberMarks;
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
    /// The same for marks.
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
        !self.is_complete || self.debt < DEBT_MAX && !self.changed.is_empty()
    }

    /// Called when a merge state is dropped.
    pub(crate) fn all_changed(&mut self) {
        self.changed.extend(self.counted.iter().map(|(id, (key, _))| (*id, key.clone())));
    }

    fn next_changed(&mut self) -> Option<((u64, usize), Key)> {
        let (hash, db) = self.cursor;
        self.cursor = *self.changed.range((hash, db + 1)..).next().or(self.changed.first_key_value())?.0;
        self.changed.remove_entry(&self.cursor)
    }
}

impl Regions {
    /// Compares the changed keys, as far as the entries have allowed.
    pub(crate) fn count_bases(&mut self, databases: &[Database]) {
        /// A merge changes a large value all over, and comparing it whole would pause clients again and
        /// again.
        const MERGE_WORK_MAX: usize = 1 << 16;
        /// Such a partial comparison finds little that is new, so it counts as this much more work.
        const PARTIAL_FACTOR: usize = 8;
        let Self { live, checkpoint, rebuild, installing, bases, .. } = self;
        let is_merging = rebuild.is_some() || installing.is_some();
        let work_max = if is_merging { MERGE_WORK_MAX } else { VALUE_WORK_MAX };
        let others = checkpoint.iter().chain(&*rebuild).filter(|_| !is_injected(Bug::CheckpointCountsAsData));
        let states = others.chain([&*live]);
        if !std::mem::replace(&mut bases.is_complete, true) {
            states
                .clone()
                .flat_map(|state| state.keys.iter())
                .for_each(|(hash, history)| bases.note(*hash, history));
        }
        while bases.debt < DEBT_MAX
            && let Some(((hash, db), key)) = bases.next_changed()
        {
            let id = KeyId { hash, db, key: key.as_bytes() };
            let histories = states
                .clone()
                .filter_map(|state| state.keys.get(id))
                .filter(|history| history.has_large_base());
            let olds = Vec::from_iter(histories.filter_map(|history| Some(&history.base.as_ref()?.value)));
            let before = bases.counted.remove(&(hash, db)).map_or(0, |(_, bytes)| bytes);
            bases.bytes -= before;
            let Some(oldest) = olds.first() else { continue };
            let record = databases.get(db).and_then(|database| database.table.get(hash, id.key));
            let change = difference(&olds, record.map(|record| &record.value), work_max);
            let bytes = match change.work > work_max {
                // The count approaches the estimate in steps, because that may be far too high.
                true if is_merging => {
                    at_least_estimate(change.released, oldest).min(before + change.released)
                }
                true => at_least_estimate(change.released, oldest),
                false => change.released,
            };
            let factor = if is_merging && change.work > work_max { PARTIAL_FACTOR } else { 1 };
            (bases.bytes, bases.debt) =
                (bases.bytes + bytes, bases.debt + LOOKUP_WORK + factor * change.work);
            bases.counted.insert((hash, db), (key, bytes));
        }
    }
}
