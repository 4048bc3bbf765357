//! What withheld writes would have changed. A later write that depends on one is withheld too.

use std::collections::BTreeMap;

use quorate_inject::inject;

use crate::state::timelines::deferred_effects::DbKey;
use crate::state::timelines::footprint::{Footprint, Usage};

/// What the withheld writes would have changed. Each value is the number of a withheld write.
#[derive(Default)]
pub(super) struct WithheldEffects {
    written_keys: BTreeMap<DbKey, u64>,
    /// The written keys whose later additions must keep their order.
    changed_keys: BTreeMap<DbKey, u64>,
    /// The queues and streams whose net changes would remove the jobs or entries of a withheld write.
    acknowledged: BTreeMap<DbKey, u64>,
    databases: BTreeMap<Option<usize>, u64>,
    definitions: BTreeMap<String, u64>,
    additions: BTreeMap<usize, u64>,
}

impl WithheldEffects {
    /// Notes a withheld write.
    pub(super) fn add(&mut self, number: u64, write: &Footprint) {
        for (at, key) in &write.keys {
            if key.usage != Usage::Reads {
                self.written_keys.insert(at.clone(), number);
            }
            if key.usage == Usage::Changes {
                self.changed_keys.insert(at.clone(), number);
            }
        }

        self.acknowledged.extend(write.acknowledged.iter().map(|at| (at.clone(), number)));
        self.databases.extend(write.databases.iter().map(|db| (*db, number)));
        self.definitions.extend(write.definitions.keys().map(|name| (name.clone(), number)));
        self.add_dropped(number, write);
    }

    /// The jobs and stream entries of a dropped write stay withheld. Its keys count as changed instead.
    pub(super) fn add_dropped(&mut self, number: u64, write: &Footprint) {
        self.additions.extend(write.additions.iter().map(|addition| (*addition, number)));
    }

    /// Whether a withheld write would have written a key, also by a flush or a swap.
    pub(super) fn has_written(&self, at @ (db, _): &DbKey) -> bool {
        self.written_keys.contains_key(at)
            || self.databases.contains_key(&Some(*db))
            || self.databases.contains_key(&None)
    }

    /// The last withheld write that a write depends on.
    pub(super) fn needed_by(&self, write: &Footprint) -> Option<u64> {
        inject!(ReplayIgnoresWithheldWrites => return None);

        let by_keys = write.keys.iter().flat_map(|(at @ (db, _), key)| {
            // A key that is only added to is not checked, and additions do not wait for each other.
            let keys = if key.is_checked { &self.written_keys } else { &self.changed_keys };
            [keys.get(at), self.databases.get(&Some(*db)), self.databases.get(&None)]
        });
        let by_definitions = write.definitions.keys().map(|name| self.definitions.get(name));
        let by_additions = write.needs.iter().map(|addition| self.additions.get(addition));
        let by_work = write.written_keys().map(|at| self.acknowledged.get(at));
        by_keys.chain(by_definitions).chain(by_additions).chain(by_work).flatten().max().copied()
    }
}
