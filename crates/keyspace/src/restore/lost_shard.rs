//! The state with which a shard continues when all its copies are lost (R200).

use quorate_inject::{Bug, is_injected};

use crate::state::catalog::settings::{ARRIVED, SHARD, is_inherited};
use crate::state::keyspace::{Keyspace, Meta};
use crate::state::observers::change_capture::CaptureTarget;
use crate::state::sharding::slot_map::{SLOT_MAP_SETTING, SlotMap};
use crate::state::storage::table::VERSION_MAX;

/// An upper bound on how far the write count of a lost shard was ahead of that of shard 0.
const LOST_VERSIONS: u64 = 1 << 40;

impl Keyspace {
    /// A state of `shard` that owns its slots in `slot_map` and has no keys. It gets the parameters, users
    /// and functions of this state, which must be that of shard 0. It has no ONCE sessions, because the
    /// results that they need are lost.
    #[must_use]
    pub fn empty_shard(&self, shard: usize, slot_map: &SlotMap) -> Self {
        let Meta { level, version, time_ms, hash_key, cluster_id, last_token, .. } = self.meta;
        let mut empty = Self::new(self.databases());
        empty.meta.level = level;
        if shard >= slot_map.count() {
            // The leader of shard 0 has yet to bootstrap it.
            return empty;
        }
        let mut metadata = self.meta.metadata.clone();
        metadata.retain(|name, _| is_inherited(name));
        // Every WATCH that started in the lost shard must fail.
        let version = (version + LOST_VERSIONS).min(VERSION_MAX / 2).max(version);
        let number = if is_injected(Bug::LostLogForgetsSlots) { slot_map.count() } else { shard };
        metadata.insert(SHARD.to_owned(), number.to_string().into());
        metadata.insert(SLOT_MAP_SETTING.to_owned(), slot_map.to_string().into());
        metadata.insert(ARRIVED.to_owned(), version.to_string().into());
        let users = self.meta.users.clone();
        empty.meta = Meta {
            level,
            version,
            time_ms,
            hash_key,
            cluster_id,
            last_token,
            metadata,
            users,
            indexes: self.meta.indexes.clone(),
            ..Meta::default()
        };
        empty.scripts.libraries.clone_from(&self.scripts.libraries);
        empty.reload_settings();
        // A capture ends with its stream. The queue of an origin is created on demand.
        for capture in self.events.cdc.captures.iter() {
            if capture.into == CaptureTarget::Queue {
                continue;
            }
            if empty.owns(&capture.key) {
                empty.end_capture(capture.db, &capture.key);
            } else {
                // The keys of this shard are gone without events.
                empty.flag_missed_change(&capture.key);
            }
        }
        empty
    }

    /// Before a [merge](Self::merge): installs the slot map of a migration whose commit record is lost. All
    /// keys stay.
    pub fn adopt_slot_map(&mut self, slot_map: &SlotMap) {
        self.set_metadata(SLOT_MAP_SETTING, Some(slot_map.to_string().as_bytes()));
    }
}
