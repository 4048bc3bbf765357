//! Merges the keyspaces of all shards into one, to seed a new cluster. Never use it on states that follow a
//! log.

use quorate_data::value::Value;

use crate::command::internal::shared_locks::commit_order;
use crate::entry::apply::NoHost;
use crate::state::keyspace::Keyspace;
use crate::state::patterns::once_sessions::SessionUpdate;
use crate::state::sharding::slot_map::table::SHARD_TABLE_SETTING;
use crate::state::transactions::txn_locks::{TxnId, TxnLocks};

/// The prefix of the settings that hold a shard's number and slot map.
const SHARDS_PREFIX: &str = "shards";
/// The number of keys moved at a time, so that no shard is in memory twice.
const RECORDS: usize = 4096;

/// Why the states of shards cannot be merged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MergeError {
    /// A slot belongs to no shard, or to several.
    #[error("slot {slot} is owned by {owners} of the available shards")]
    Slot {
        /// The first such slot.
        slot: u16,
        /// The number of shards that own it.
        owners: usize,
    },
    /// A shard has not applied its side of a slot migration.
    #[error("shard {0} has not applied all slot migrations that other shards have applied")]
    Behind(usize),
    /// A key is in two shards, or in a database that shard 0 lacks.
    #[error("the key {0} is in two shards, or in a database that shard 0 does not have")]
    Key(String),
}

impl Keyspace {
    /// Resolves a transaction and releases its locks. If it has committed, pass its commit time and its
    /// writes for this shard.
    pub fn resolve_txn(&mut self, tid: TxnId, part: Option<(u64, &[u8])>) {
        self.begin_command();
        match part.map(|(time_ms, steps)| (time_ms, steps, commit_order(steps))) {
            Some((time_ms, steps, order)) if order.is_empty() => self.execute_steps(tid, time_ms, steps),
            Some((time_ms, _, order)) => {
                self.schedule_prepared(time_ms, order);
                self.end_command();
                // The limits of the old cluster do not apply (R140).
                (self.memory_short, self.few_replicas) = (false, false);
                self.run_prepared(0, 0, &mut NoHost);
                self.begin_command();
            }
            None => {}
        }
        self.release_locks(tid);
        self.end_command();
    }

    /// Checks that each key belongs to exactly one of these shards. Shard 0 comes first.
    ///
    /// # Errors
    /// If a shard is missing, or the states are from inconsistent points in time.
    pub fn check_slots(shards: &[&Self]) -> Result<(), MergeError> {
        let shards = Vec::from_iter((0..).zip(shards).filter(|(_, shard)| !shard.is_closed_in(shards[0])));
        for slot in 0..crate::SLOTS {
            // A shard that is not bootstrapped yet believes that it is the only one.
            let bootstrapped = shards.iter().filter(|(number, shard)| shard.settings.shard == *number);
            let owners = bootstrapped
                .filter(|(_, shard)| {
                    shard.slot_map().is_none_or(|slot_map| slot_map.owner(slot) == shard.shard())
                })
                .count();
            if owners != 1 {
                return Err(MergeError::Slot { slot, owners });
            }
        }
        let sharded = || shards.iter().filter_map(|(_, shard)| Some((shard.shard(), shard.slot_map()?)));
        let Some((_, newest)) = sharded().max_by_key(|(_, slot_map)| slot_map.epoch()) else { return Ok(()) };
        let own = |number| sharded().find(|(shard, _)| *shard == number).map(|(_, slot_map)| slot_map);
        let is_behind = |shard: &usize| {
            own(*shard).map_or_else(|| newest.uses(*shard), |own| !own.agrees_on(newest, *shard))
        };
        (0..newest.count()).find(is_behind).map_or(Ok(()), |shard| Err(MergeError::Behind(shard)))
    }

    /// Merges the other shards into shard 0, which becomes the only shard. All transactions must be
    /// [resolved](Self::resolve_txn) first. The resulting index and digest equal what QUORATE DIGEST reports
    /// for all shards together.
    ///
    /// # Errors
    /// If a shard is missing, or the states are from inconsistent points in time.
    pub fn merge(mut self, mut others: Vec<Self>) -> Result<Self, MergeError> {
        Self::check_slots(&std::iter::once(&self).chain(&others).collect::<Vec<_>>())?;
        others.retain(|other| !other.is_closed_in(&self));
        let missed = Vec::from_iter(others.iter().chain([&self]).flat_map(Self::missed_changes));
        for mut other in others {
            self.lose_deletions_of(&other);
            self.take_keys_of(&mut other)?;
            self.take_rest_of(&other);
            if other.settings.arrived_version > 0
                && other.slot_map().is_some_and(|slot_map| slot_map.may_have_keys(other.shard()))
            {
                self.merge_owned_state(&other);
            }
        }
        self.txn_locks = TxnLocks::default();
        // The table describes no log, so it holds for the new cluster too.
        let table = self.metadata().get(SHARD_TABLE_SETTING).cloned();
        self.remove_settings(SHARDS_PREFIX);
        self.meta.metadata.extend(table.map(|table| (SHARD_TABLE_SETTING.to_owned(), table)));
        self.reload_settings();
        for missed in missed {
            self.begin_command();
            self.mark_missed_changes(&missed.stream);
            self.end_command();
        }
        self.expire_members();
        self.update_timers();
        Ok(self)
    }

    fn take_keys_of(&mut self, other: &mut Self) -> Result<(), MergeError> {
        for (db, theirs) in other.databases.iter_mut().enumerate() {
            while !theirs.table.is_empty() {
                for record in theirs.table.release(RECORDS) {
                    let key = record.key.as_bytes();
                    let hash = self.hash(key);
                    let ours = self.databases.get_mut(db).filter(|ours| ours.table.find(hash, key).is_none());
                    let ours = ours.ok_or_else(|| MergeError::Key(key.escape_ascii().to_string()))?;
                    if matches!(record.value, Value::Queue(_)) {
                        self.timers.changed(db, key);
                    }
                    ours.insert(hash, record);
                }
            }
        }
        Ok(())
    }

    /// Takes over what only a shard with slots knows: which captures into its keys have ended, and its ONCE
    /// results. A session that it has dropped is dropped here too.
    fn merge_owned_state(&mut self, other: &Self) {
        for capture in self.events.cdc.captures.clone().iter() {
            if other.owns(&capture.key) && other.capture_at(capture.db, &capture.key).is_none() {
                self.end_capture(capture.db, &capture.key);
            }
        }
        let ours = &mut self.meta.sessions;
        other.meta.sessions.updates_for(&ours.clone(), false, |session, update| match update {
            SessionUpdate::Done(n, done) => ours.record(session, n, done.clone()),
            SessionUpdate::Begin(_) | SessionUpdate::End => ours.end(session),
        });
    }

    /// Merges the state other than keys. Users, functions and parameters are the same in all shards. Blocked
    /// clients are dropped, because they are not clients of the new cluster.
    fn take_rest_of(&mut self, other: &Self) {
        let (ours, theirs) = (&mut self.meta, &other.meta);
        ours.index += theirs.index;
        ours.digest ^= theirs.digest;
        ours.level = ours.level.max(theirs.level);
        ours.version = ours.version.max(theirs.version);
        ours.time_ms = ours.time_ms.max(theirs.time_ms);
        ours.last_token = ours.last_token.max(theirs.last_token);
        ours.grace_ms = ours.grace_ms.max(theirs.grace_ms);
        for (node, gateway) in &theirs.gateways {
            ours.gateways.entry(*node).or_insert(*gateway);
        }
        theirs.leases.iter().for_each(|((db, key), lease)| ours.leases.put(*db, key, *lease));
        for (loaded, code) in other.scripts.all_sources() {
            self.scripts.remember(quorate_script::Sha::of(code), code, loaded);
        }
    }
}
