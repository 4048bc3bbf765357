//! `FLUSHALL ... SLOTS` and `FLUSHDB ... SLOTS`, with which a primary flushes only its own slots.

use quorate_data::error::CommandError;

use crate::state::keyspace::Keyspace;
use crate::state::sharding::slot::slot;
use crate::state::sharding::slot_set::{SlotSet, parse_slot};

/// Keys are collected and removed in steps of this many.
const STEP: usize = 1024;

/// Parses `first last [first last ...]`.
pub(crate) fn parse_ranges(args: &[&[u8]]) -> Result<SlotSet, CommandError> {
    const BACKWARDS: CommandError =
        CommandError::fixed("ERR the first slot of a range is greater than its last");
    let (pairs @ [_, ..], []) = args.as_chunks::<2>() else { return Err(CommandError::SYNTAX) };
    let range = |[first, last]: &[&[u8]; 2]| {
        let (first, last) = (parse_slot(first)?, parse_slot(last)?);
        if first <= last { Ok(first..last + 1) } else { Err(BACKWARDS) }
    };
    pairs.iter().map(range).collect()
}

impl Keyspace {
    /// Removes the keys of these slots from a database. Like a whole flush, it publishes no notifications and
    /// deletes nothing at an origin.
    pub(crate) fn flush_slots(&mut self, db: usize, slots: &SlotSet) {
        let is_meant = |key: &[u8]| slots.contains(slot(key));
        let leased =
            self.meta.leases.iter().map(|(place, _)| place).filter(|(of, key)| *of == db && is_meant(key));
        for (_, key) in leased.cloned().collect::<Vec<_>>() {
            self.end_lease(db, &key);
        }
        let (mut next, mut has_removed) = (Some(0), false);
        while let Some(from) = next.take() {
            let mut keys = Vec::new();
            for (hash, record) in self.databases[db].table.iter_from(from) {
                if keys.len() >= STEP && hash != from {
                    next = Some(hash);
                    break;
                }
                if is_meant(record.key.as_bytes()) {
                    keys.push((hash, record.key.clone()));
                }
            }
            for (hash, key) in keys {
                self.keep_pending_value(db, key.as_bytes());
                self.events.cdc.is_fill = self.hides_removal_from_origin(db, key.as_bytes());
                has_removed |= self.remove(db, hash, key.as_bytes());
                self.events.cdc.is_fill = false;
            }
        }
        // A workspace has few keys or none. This event makes it send the command to the shards.
        self.events.any_changed();
        // Other logs may have had such keys.
        if has_removed || self.shard_count() > 1 {
            self.events.cdc.database("flushslots", db);
        }
    }
}
