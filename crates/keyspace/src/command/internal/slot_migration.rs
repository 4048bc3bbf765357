//! The steps that bootstrap a shard and that migrate keys, with their cache leases, captures and ONCE
//! sessions.
//!
//! Each change is one cross-shard transaction, which locks the slot map in shard 0 and the affected keys
//! (R24, R46, R137). A shard therefore never has keys that it does not own (R45).

use quorate_data::error::CommandError;
use quorate_inject::{Bug, is_injected};

use super::participant::put_step;
use super::two_phase_commit::number;
use crate::command::invoke::context::WriteCtx;
use crate::command::patterns::idempotent_retries::put_result_step;
use crate::command::permissions::stored::take_users;
use crate::command::reply::Reply;
use crate::state::catalog::settings::{ARRIVED, SHARD, is_inherited};
use crate::state::catalog::users::{Acl, put_users};
use crate::state::keyspace::Keyspace;
use crate::state::observers::change_capture::{self, Capture};
use crate::state::patterns::cache_leases::CacheLease;
use crate::state::patterns::once_sessions::SessionUpdate;
use crate::state::sharding::slot_map::moves::MigrationLeg;
use crate::state::sharding::slot_map::plan::{PLAN_SETTING, RebalancePlan};
use crate::state::sharding::slot_map::{INITIAL_VOTERS_PREFIX, SHARDS_MAX, SLOT_MAP_SETTING, SlotMap};
use crate::state::snapshots::contents::{put_whole, take_whole};
use crate::state::storage::table::Record;

type Outcome = Result<(), CommandError>;

/// The overhead counted per key: many small keys take longer to move than one large key of the same total
/// size.
const KEY_BYTES: usize = 256;
/// A record has no space for larger versions.
const VERSION_MAX: u64 = 1 << 47;
/// An upper bound on the changes in the entries that a log has lost.
const LOST_VERSIONS: u64 = 1 << 32;

pub(super) fn put(steps: &mut Vec<u8>, db: usize, line: &[&[u8]]) {
    put_step(steps, db, 0, 0, line);
}

impl SlotMap {
    /// The step that installs this slot map in a shard.
    #[must_use]
    pub fn step(&self) -> Vec<u8> {
        let mut steps = Vec::new();
        put(&mut steps, 0, &[b"\0division", self.to_string().as_bytes()]);
        steps
    }
}

impl RebalancePlan {
    /// The step that stores this rebalancing plan in shard 0.
    #[must_use]
    pub fn step(&self) -> Vec<u8> {
        let mut steps = Vec::new();
        put(&mut steps, 0, &[b"\0directory.set", PLAN_SETTING.as_bytes(), self.to_string().as_bytes()]);
        steps
    }
}

/// A chunk of a slot migration: keys that move in one transaction.
#[derive(Debug)]
pub struct MigrationChunk {
    /// The slot map after the move.
    pub slot_map: SlotMap,
    /// The steps of the source shard and of the destination shard.
    pub steps: [Vec<u8>; 2],
}

/// Why no chunk can be built.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkError {
    /// An [inventory](Keyspace::start_inventory) has to be taken first.
    NoInventory,
    /// A value is too large, and no more keys can be pinned.
    TooLarge,
}

impl Keyspace {
    /// The steps that turn an empty keyspace into the last shard of `slot_map`, with all state that shards
    /// share (R23).
    #[must_use]
    pub fn shard_bootstrap_steps(&self, slot_map: &SlotMap) -> Vec<u8> {
        self.bootstrap_steps_of(slot_map.count() - 1, slot_map)
    }

    /// The steps that turn an empty keyspace into `shard`.
    pub(super) fn bootstrap_steps_of(&self, shard: usize, slot_map: &SlotMap) -> Vec<u8> {
        let mut steps = Vec::new();
        let number = shard.to_string();
        let mut line: Vec<&[u8]> = vec![b"\0bootstrap", &self.meta.hash_key, &self.meta.cluster_id];
        line.extend([SHARD.as_bytes(), number.as_bytes()]);
        let common = self.meta.metadata.iter().filter(|(name, _)| is_inherited(name));
        let (captures, settings): (Vec<_>, Vec<_>) =
            common.partition(|(name, _)| name.starts_with(change_capture::PREFIX));
        line.extend(settings.into_iter().flat_map(|(name, value)| [name.as_bytes(), value]));
        put_step(&mut steps, 0, self.meta.last_token, 0, &line);
        if !is_injected(Bug::NewShardWithoutUsers) {
            put_users(&self.meta.users, &mut |piece| put(&mut steps, 0, &[b"\0users", piece]));
        }
        // Only function libraries are copied. Scripts are fetched on demand.
        for library in self.scripts.libraries.values() {
            put(&mut steps, 0, &[b"FUNCTION", b"LOAD", &library.code]);
        }
        if !self.meta.indexes.is_empty() {
            put(&mut steps, 0, &[b"\0indexes", &self.meta.indexes.encode()]);
        }
        steps.extend(slot_map.step());
        // Captures come last. A shard ends a capture whose user it lacks, or whose missing stream it believes
        // to own.
        for (name, value) in captures {
            put(&mut steps, 0, &[b"\0directory.set", name.as_bytes(), value]);
        }
        steps
    }

    /// Like [`Self::bootstrap`], but existing keys stay. They and their elements are placed by the hash key,
    /// so each value is rebuilt.
    pub(super) fn bootstrap_with_keys(&mut self, hash_key: [u8; 16], cluster_id: [u8; 16]) -> bool {
        if self.cluster_id().is_some() || cluster_id == [0; 16] {
            return false;
        }

        let mut records = Vec::new();
        for (db, database) in self.databases.iter().enumerate() {
            for (_, record) in database.table.iter_from(0) {
                let mut value = Vec::new();
                put_whole(&mut value, &record.value);
                records.push((db, record.key.as_bytes().to_vec(), record.expire_at_ms(), value));
            }
        }
        records.sort_unstable();
        records.iter().for_each(|(db, key, ..)| self.migrate_out(*db, key));

        let is_done = self.bootstrap(hash_key, cluster_id);
        let mut rules = self.settings.rules;
        rules.rehashes = true;
        for (db, key, expire_at_ms, value) in records {
            let value = take_whole(&value, &rules).expect("the value was just encoded");
            self.migrate_in(db, &key, value, expire_at_ms);
        }
        is_done
    }

    /// The start of a migration leg that has about `bytes` bytes now, in whole slots. Needs no lock.
    ///
    /// # Errors
    /// If there is no inventory of the leg.
    #[expect(clippy::disallowed_methods, reason = "one node plans a migration, and the log has its steps")]
    pub fn next_slots(&self, leg: &MigrationLeg, bytes: usize) -> Result<MigrationLeg, ChunkError> {
        let mut sum = 0;
        let done = self.take_from_leg(leg, |_, record| {
            sum += KEY_BYTES + record.memory_bytes();
            sum >= bytes
        });
        done.map(|done| leg.up_to(done)).ok_or(ChunkError::NoInventory)
    }

    /// The next chunk of a migration leg from this shard to `to`, of about `bytes` bytes. Values larger than
    /// `value_max` are pinned, because moving them would stall all clients (R47). The slots of the leg must
    /// be locked in both shards.
    ///
    /// # Errors
    /// If nothing can move now.
    #[expect(clippy::disallowed_methods, reason = "one node plans a migration, and the log has its steps")]
    pub fn next_chunk(
        &self,
        to: &Self,
        slot_map: &SlotMap,
        leg: &MigrationLeg,
        (bytes, value_max): (usize, usize),
    ) -> Result<MigrationChunk, ChunkError> {
        let (mut sum, mut records, mut stay) = (0, Vec::new(), Vec::new());
        let done = self.take_from_leg(leg, |db, record| {
            match record.memory_bytes() {
                size if size > value_max && !is_injected(Bug::LargeValueLocksShards) => {
                    stay.push(record.key.as_bytes().into())
                }
                size => {
                    sum += KEY_BYTES + size;
                    records.push((db, record));
                }
            }
            sum >= bytes || !stay.is_empty()
        });
        let next =
            slot_map.advanced(leg, done.ok_or(ChunkError::NoInventory)?, stay).ok_or(ChunkError::TooLarge)?;
        Ok(self.build_chunk(to, records, next))
    }

    /// The chunk that moves a pinned key to the shard that owns its slot. Both shards must be locked.
    #[must_use]
    pub fn pinned_key_chunk(&self, to: &Self, slot_map: &SlotMap, key: &[u8]) -> MigrationChunk {
        self.build_chunk(to, self.records_of(key).collect(), slot_map.unpinned(key))
    }

    /// The memory size of the largest value with this key name in any database.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "one node plans a migration, and the log has its steps")]
    pub fn bytes_of(&self, key: &[u8]) -> usize {
        self.records_of(key).map(|(_, record)| record.memory_bytes()).max().unwrap_or(0)
    }

    fn records_of(&self, key: &[u8]) -> impl Iterator<Item = (usize, &Record)> {
        let hash = self.hash(key);
        self.databases
            .iter()
            .enumerate()
            .filter_map(move |(db, database)| Some((db, database.table.get(hash, key)?)))
    }

    /// Builds the steps that lead to `slot_map`. `records` includes all keys that move.
    fn build_chunk(&self, to: &Self, records: Vec<(usize, &Record)>, slot_map: SlotMap) -> MigrationChunk {
        let (mut here, mut there, mut value) = (Vec::new(), Vec::new(), Vec::new());
        let moves = |key: &[u8]| self.owns(key) && slot_map.shard_of(key) == to.shard();
        let (text, version) = (slot_map.to_string(), self.meta.version.to_string());
        put_step(
            &mut there,
            0,
            self.meta.last_token,
            0,
            &[b"\0division", text.as_bytes(), version.as_bytes()],
        );
        for (db, record) in records.into_iter().filter(|(_, record)| moves(record.key.as_bytes())) {
            let (key, deadline) = (record.key.as_bytes(), record.expire_at_ms().to_le_bytes());
            value.clear();
            put_whole(&mut value, &record.value);
            put(&mut there, db, &[b"\0arrive", key, &deadline, &value]);
            if !is_injected(Bug::MovedKeyStays) {
                put(&mut here, db, &[b"\0leave", key]);
            }
        }
        for ((db, key), lease) in self.meta.leases.iter().filter(|((_, key), _)| moves(key)) {
            let [token, until] = [lease.token, lease.until_ms].map(|n| n.to_string());
            put_owned(&mut there, *db, &[b"\0lease", key, token.as_bytes(), until.as_bytes()], lease.owner);
            put(&mut here, *db, &[b"\0leave", key]);
        }
        // Only the shard that owns a stream knows when the capture into it has ended.
        for Capture { db, key, .. } in to.events.cdc.captures.iter().filter(|capture| moves(&capture.key)) {
            if self.capture_at(*db, key).is_none() {
                put(&mut there, *db, &[b"\0capture", key, b""]);
            }
        }
        // This log may be closed before its leader has reported the flags.
        for missed in self.missed_changes() {
            put(&mut there, 0, &[b"\0directory.set", missed.flag.as_bytes(), b""]);
        }
        self.put_sessions(to, &mut there);
        here.extend(slot_map.step());
        MigrationChunk { slot_map, steps: [here, there] }
    }

    /// Copies the ONCE sessions. A retry is routed to the current shard of its keys, and sessions do not
    /// record keys, so all results are copied.
    fn put_sessions(&self, to: &Self, steps: &mut Vec<u8>) {
        let is_new = to.slot_map().is_none_or(|slot_map| !slot_map.may_have_keys(to.shard()));
        self.meta.sessions.updates_for(&to.meta.sessions, is_new, |session, handed| match handed {
            SessionUpdate::Begin(owner) => {
                put_owned(steps, 0, &[b"\0session", session.to_string().as_bytes(), b"begin"], owner)
            }
            SessionUpdate::End => put(steps, 0, &[b"\0session", session.to_string().as_bytes(), b"end"]),
            SessionUpdate::Done(n, done) => put_result_step(steps, 0, (session, n), done),
        });
    }
}

/// Appends a step whose last argument is the owner's user id, if there is an owner.
fn put_owned(steps: &mut Vec<u8>, db: usize, line: &[&[u8]], owner: Option<u64>) {
    let owner = owner.map(|owner| owner.to_string());
    put(steps, db, &line.iter().copied().chain(owner.as_ref().map(String::as_bytes)).collect::<Vec<_>>());
}

/// Parses the optional owner at this index of such a step.
fn owner_at(ctx: &WriteCtx<'_>, at: usize) -> Result<Option<u64>, CommandError> {
    ctx.args.get(at).map(|owner| number(owner)).transpose()
}

/// `\0divide count founders`, in shard 0: announces that there will be `count` shards. Those not announced
/// before are bootstrapped with `founders` as their voters.
pub(crate) fn announce_shards(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (count, founders) = (number(ctx.arg(1))?.min(SHARDS_MAX as u64), ctx.arg(2));
    let keyspace = &mut *ctx.keyspace;
    if keyspace.slot_map.is_none() {
        keyspace.set_metadata(SLOT_MAP_SETTING, Some(SlotMap::default().to_string().as_bytes()));
    }
    for name in (1..count).map(|number| format!("{INITIAL_VOTERS_PREFIX}{number}")) {
        if !keyspace.metadata().contains_key(&name) {
            keyspace.set_metadata(&name, Some(founders));
        }
    }
    reply.ok();
    Ok(())
}

/// `\0division text [version]`: installs a slot map. `version` is given if keys arrive, and is the keyspace
/// version of their source shard.
pub(crate) fn slot_map(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (text, version) = (ctx.arg(1), ctx.args.get(2).map(|version| number(version)).transpose()?);
    let slot_map = SlotMap::parse(text).ok_or(CommandError::SYNTAX)?;
    let keyspace = &mut *ctx.keyspace;
    let is_same = keyspace.slot_map().is_none_or(|old| old.agrees_on(&slot_map, keyspace.shard()));
    keyspace.set_metadata(SLOT_MAP_SETTING, Some(text));
    if let Some(version) = version {
        // Arriving keys must be newer than every WATCH that started in the source shard.
        keyspace.meta.version = keyspace.meta.version.max(version.min(VERSION_MAX));
        keyspace.set_metadata(ARRIVED, Some((keyspace.meta.version + 1).to_string().as_bytes()));
    }
    if !is_same {
        // Client tracking counts changes per shard, so invalidate all cached keys.
        keyspace.events.any_changed();
        keyspace.displace_blocked();
    }
    reply.ok();
    Ok(())
}

/// `\0resync text users ...`: installs the cluster's slot map and users in a shard that may have lost changes
/// of them, and removes the keys that have moved away.
pub(crate) fn resync(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let text = ctx.arg(1);
    let slot_map = SlotMap::parse(text).ok_or(CommandError::SYNTAX)?;
    let mut users = Acl::default();
    ctx.args[2..]
        .iter()
        .try_for_each(|piece| take_users(&mut users, piece))
        .map_err(|_| CommandError::SYNTAX)?;
    let keyspace = &mut *ctx.keyspace;
    keyspace.change_users(|old| Ok::<_, CommandError>(std::mem::replace(old, users) != *old))?;
    let is_same = keyspace.slot_map().is_some_and(|old| old.agrees_on(&slot_map, keyspace.shard()));
    keyspace.set_metadata(SLOT_MAP_SETTING, Some(text));
    // A WATCH may have started in a lost entry.
    keyspace.meta.version =
        (keyspace.meta.version + LOST_VERSIONS).min(VERSION_MAX).max(keyspace.meta.version);
    keyspace.events.any_changed();
    if !is_same && !is_injected(Bug::RecoveredShardKeepsMovedKeys) {
        for db in 0..keyspace.databases() {
            let keys = keyspace.databases[db].table.iter_from(0).map(|(_, record)| record.key.as_bytes());
            let mut gone: Vec<Vec<u8>> = keys.filter(|key| !keyspace.owns(key)).map(<[u8]>::to_vec).collect();
            gone.sort_unstable();
            gone.iter().for_each(|key| keyspace.migrate_out(db, key));
        }
        keyspace.displace_blocked();
    }
    reply.ok();
    Ok(())
}

/// `\0arrive key deadline value`: stores a key from another shard, without notifications.
pub(crate) fn import_key(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let deadline = u64::from_le_bytes(ctx.arg(2).try_into().map_err(|_| CommandError::SYNTAX)?);
    let value = take_whole(ctx.arg(3), &ctx.rules()).ok_or(CommandError::SYNTAX)?;
    let (db, key) = (ctx.db(), ctx.arg(1));
    ctx.keyspace.migrate_in(db, key, value, deadline);
    reply.ok();
    Ok(())
}

/// `\0leave key`: removes a key that moves to another shard, and its cache lease.
pub(crate) fn remove_migrated_key(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (db, key) = (ctx.db(), ctx.arg(1));
    ctx.keyspace.migrate_out(db, key);
    ctx.keyspace.meta.leases.end(db, key);
    reply.ok();
    Ok(())
}

/// `\0lease key token until-ms [owner]`: stores the cache lease of a key from another shard.
pub(crate) fn lease(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let lease =
        CacheLease { token: number(ctx.arg(2))?, until_ms: number(ctx.arg(3))?, owner: owner_at(ctx, 4)? };
    let (db, key) = (ctx.db(), ctx.arg(1));
    ctx.keyspace.meta.leases.put(db, key, lease);
    reply.ok();
    Ok(())
}

/// `\0session session begin|end [owner]`: creates or ends a ONCE session in this shard.
pub(crate) fn session(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (session, owner, now_ms) = (number(ctx.arg(1))?, owner_at(ctx, 3)?, ctx.time_ms());
    ctx.keyspace.meta.sessions.end(session);
    if ctx.arg(2) == b"begin" {
        ctx.keyspace.meta.sessions.begin(session, owner, now_ms);
    }
    reply.ok();
    Ok(())
}

/// `\0users piece`: stores users with their ids, encoded as in a snapshot.
pub(crate) fn users(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let piece = ctx.arg(1);
    let taken = ctx.keyspace.change_users(|users| take_users(users, piece).map(|()| true));
    taken.map_err(|_| CommandError::SYNTAX)?;
    reply.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::sharding::slot_map::moves::SlotMigration;

    const SESSION: u64 = 7;

    /// Log 0, and log 1 after its last keys have left it in a key range. Log 1 has dropped the session as
    /// idle, and does not know that the migration has finished.
    fn logs() -> [Keyspace; 2] {
        let [there, back] = ["1", "0"].map(|to| SlotMigration::parse("user:0..100", to).unwrap());
        let before = SlotMap::default().with_new_shard().after(&there);
        let leg = before.next_leg(&back).unwrap();
        let stale = before.advanced(&leg, leg.ranks.end, Vec::new()).unwrap();

        let mut first = Keyspace::new(1);
        first.set_metadata(SLOT_MAP_SETTING, Some(stale.after(&back).to_string().as_bytes()));
        first.meta.sessions.begin(SESSION, None, 0);

        let mut emptied = Keyspace::new(1);
        for (name, value) in [(SHARD, "1"), (ARRIVED, "1"), (SLOT_MAP_SETTING, stale.to_string().as_str())] {
            emptied.set_metadata(name, Some(value.as_bytes()));
        }
        [first, emptied]
    }

    #[test]
    fn a_log_that_a_key_range_has_left_gets_the_once_sessions_again() {
        let [first, emptied] = logs();
        let mut steps = Vec::new();
        first.put_sessions(&emptied, &mut steps);

        let mut expected = Vec::new();
        put(&mut expected, 0, &[b"\0session", SESSION.to_string().as_bytes(), b"begin"]);
        assert_eq!(steps, expected);
    }

    #[test]
    fn a_log_that_a_key_range_has_left_ends_no_once_session_in_a_restore() {
        let [first, emptied] = logs();
        assert!(first.merge(vec![emptied]).unwrap().meta.sessions.contains(SESSION));
    }
}
