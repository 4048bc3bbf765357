//! One keyspace of those of all shards, for another cluster to begin with. Never on states that follow a log.

use quorate_data::value::Value;

use crate::state::{
    holds::{Holds, Tid},
    keyspace::Keyspace,
    sessions::Handed,
};

/// The settings that tell a shard its number and its slots begin with this.
const SHARDS_PREFIX: &str = "shards";
/// So many keys move at a time: no second copy of a shard is made.
const RECORDS: usize = 4096;

/// Why states of shards make no database.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MergeError {
    /// A slot is in no shard, or in several.
    #[error("slot {slot} belongs to {owners} of the shards that are there")]
    Slot {
        /// The first such one.
        slot: u16,
        /// How many have it.
        owners: usize,
    },
    /// A shard lacks its part in a move.
    #[error("shard {0} has not got or given all keys that others have moved")]
    Behind(usize),
    /// A key is in two shards, or in a database that the first one lacks.
    #[error("the key {0} has no place of its own")]
    Key(String),
}

impl Keyspace {
    /// Ends what a transaction holds here; if it has happened, with its time and its steps.
    pub fn conclude(&mut self, tid: Tid, part: Option<(u64, &[u8])>) {
        self.begin_command();
        if let Some((time_ms, steps)) = part {
            self.carry_out(tid, time_ms, steps);
        }
        self.release_hold(tid);
        self.end_command();
    }

    /// Whether each key is in exactly one of these shards, the first one in front.
    ///
    /// # Errors
    /// If a shard is missing, or they are not of one moment.
    pub fn check_slots(shards: &[&Self]) -> Result<(), MergeError> {
        for slot in 0..crate::SLOTS {
            // One that is not born yet takes itself for the only one.
            let born = (0..).zip(shards).filter(|(number, shard)| shard.settings.shard == *number);
            let owners = born
                .filter(|(_, shard)| {
                    shard.division().is_none_or(|division| division.owner(slot) == shard.shard())
                })
                .count();
            if owners != 1 {
                return Err(MergeError::Slot { slot, owners });
            }
        }
        let divided = || shards.iter().filter_map(|shard| Some((shard.shard(), shard.division()?)));
        let Some((_, newest)) = divided().max_by_key(|(_, division)| division.epoch()) else { return Ok(()) };
        let own = |number| divided().find(|(shard, _)| *shard == number).map(|(_, division)| division);
        let is_behind = |shard: &usize| {
            own(*shard).map_or_else(|| newest.uses(*shard), |own| !own.agrees_on(newest, *shard))
        };
        (0..newest.count()).find(is_behind).map_or(Ok(()), |shard| Err(MergeError::Behind(shard)))
    }

    /// This first shard with everything that the others have, as the only one. All transactions are [concluded](Self::conclude). Its index
    /// and its digest are what QUORATE DIGEST tells of all together.
    ///
    /// # Errors
    /// If a shard is missing, or they are not of one moment.
    pub fn merge(mut self, others: Vec<Self>) -> Result<Self, MergeError> {
        Self::check_slots(&std::iter::once(&self).chain(&others).collect::<Vec<_>>())?;
        for mut other in others {
            self.take_keys_of(&mut other)?;
            self.take_rest_of(&other);
            if other.settings.arrived_version > 0
                && other.division().is_some_and(|division| division.uses(other.shard()))
            {
                self.learn_from_owner(&other);
            }
        }
        self.holds = Holds::default();
        self.forget_settings(SHARDS_PREFIX);
        self.follow_settings();
        self.expire_members();
        self.set_alarms();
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
                        self.alarms.changed(db, key);
                    }
                    ours.insert(hash, record);
                }
            }
        }
        Ok(())
    }

    /// What only a shard with slots knows: that capturing into one of its keys has ended, and what was carried out once. A session that it has
    /// forgotten is forgotten.
    fn learn_from_owner(&mut self, other: &Self) {
        for capture in self.gazette.notes.captures.clone().iter() {
            if other.owns(&capture.key) && other.capture_at(capture.db, &capture.key).is_none() {
                self.end_capture(capture.db, &capture.key);
            }
        }
        let ours = &mut self.meta.sessions;
        other.meta.sessions.hand_over(&ours.clone(), false, |session, handed| match handed {
            Handed::Done(n, done) => ours.note(session, n, done.clone()),
            Handed::Begin(_) | Handed::End => ours.end(session),
        });
    }

    /// Users, functions and parameters are the same in all shards; whoever waited there is no client of the new cluster.
    fn take_rest_of(&mut self, other: &Self) {
        let (ours, theirs) = (&mut self.meta, &other.meta);
        ours.index += theirs.index;
        ours.digest ^= theirs.digest;
        ours.level = ours.level.max(theirs.level);
        ours.version = ours.version.max(theirs.version);
        ours.time_ms = ours.time_ms.max(theirs.time_ms);
        ours.last_token = ours.last_token.max(theirs.last_token);
        ours.grace_ms = ours.grace_ms.max(theirs.grace_ms);
        for (node, origin) in &theirs.origins {
            ours.origins.entry(*node).or_insert(*origin);
        }
        theirs.leases.iter().for_each(|((db, key), lease)| ours.leases.put(*db, key, *lease));
        for (loaded, code) in other.scripts.all_sources() {
            self.scripts.remember(quorate_script::Sha::of(code), code, loaded);
        }
    }
}
