//! The first copy of a new region. A node of the primary region turns a snapshot into a sequence of items,
//! and the new region puts them into its log in chunks of any size.

use quorate_data::error::CommandError;
use quorate_data::varint::{DecodeError, put_bytes, put_varint, take_bytes, take_varint};
use quorate_inject::{Bug, is_injected};

use crate::restore::{Restore, RestoreError};
use crate::state::keyspace::Keyspace;
use crate::state::regions::changeset::{from_bytes, to_bytes};
use crate::state::regions::history::KeyId;
use crate::state::regions::progress::Presence;
use crate::state::regions::run::Stored;
use crate::state::regions::snapshot::{Reader, Writer, put_item, take_items};
use crate::state::regions::table::RegionId;
use crate::state::regions::{Core, Phase, Regions, Target};
use crate::state::snapshots::contents::{put_whole, take_whole};

/// The hash key, which orders the members of large values. It is the same in all regions.
const HASH_KEY: u8 = 0;
const KEY: u8 = 1;
/// The users, the functions and the definitions of search indexes.
const CONFIG: u8 = 2;
/// The region state, which ends the copy.
const STATE: u8 = 3;
/// A ONCE session, one of its results, or a capture. From cluster version 8 on.
const NOTE: u8 = 4;
/// An empty item if there are search indexes. A cluster below version 8 then refuses the copy, instead of
/// omitting them.
const HAS_INDEXES: u8 = 5;

const NOT_EMPTY: CommandError = CommandError::fixed(
    "ERR only an empty cluster or a removed region can join. Its keys, users and functions are then replaced",
);
const IS_MEMBER: CommandError = CommandError::fixed("ERR this cluster is already an active-active region");
const UNLISTED: CommandError = CommandError::fixed("TRYAGAIN this region is still listing its void writes");
const INTERRUPTED: CommandError =
    CommandError::fixed("ERR another QUORATE REGION JOIN or LEAVE has interrupted this copy");

/// Turns a snapshot of the primary region into the copy for a new region. It holds only the keys of one
/// chunk.
pub struct RegionCopy {
    restore: Restore,
    region: RegionId,
    has_begun: bool,
}

impl RegionCopy {
    /// Starts the copy for a region that the snapshot's table has.
    #[must_use]
    pub fn new(region: RegionId) -> Self {
        Self { restore: Restore::new(), region, has_begun: false }
    }

    /// Consumes a chunk of the snapshot, and appends to the copy.
    ///
    /// # Errors
    /// If the snapshot is damaged.
    pub fn push(&mut self, chunk: &[u8], out: &mut Vec<u8>) -> Result<(), RestoreError> {
        self.restore.push(chunk)?;
        let Some(keyspace) = self.restore.keyspace_so_far() else { return Ok(()) };
        if !std::mem::replace(&mut self.has_begun, true) {
            put_item(out, HASH_KEY, &keyspace.meta.hash_key);
        }
        let mut body = Vec::new();
        for (db, database) in
            keyspace.databases.iter_mut().enumerate().filter(|(_, database)| !database.table.is_empty())
        {
            for (_, record) in database.take_contents().0.iter_from(0) {
                body.clear();
                [db as u64, record.expire_at_ms()]
                    .into_iter()
                    .for_each(|number| put_varint(&mut body, number));
                put_bytes(&mut body, record.key.as_bytes());
                put_whole(&mut body, &record.value);
                put_item(out, KEY, &body);
            }
        }
        Ok(())
    }

    /// Appends the end of the copy. Returns the snapshot's time, which the new region's clock must pass
    /// before it loads these bytes.
    ///
    /// # Errors
    /// If the snapshot is incomplete, or its state cannot seed the region.
    pub fn finish(self, out: &mut Vec<u8>) -> Result<u64, CommandError> {
        let keyspace = self.restore.finish().map_err(|error| CommandError::new(format!("ERR {error}")))?;
        let is_known = |regions: &&Regions| regions.live.progress.table.member(self.region).is_some();
        let source = keyspace
            .regions()
            .filter(is_known)
            .ok_or(CommandError::fixed("TRYAGAIN the region was removed meanwhile"))?;
        let mut live = source.live.clone();
        // Its own writes will be later than everything that is folded here.
        live.progress.set_presence(self.region, Presence::Attached);
        if let Some(peer) = live.progress.peers.values().find(|peer| peer.presence == Presence::Detached) {
            return Err(CommandError::new(format!(
                "TRYAGAIN region {} is not merged yet: a region can join only while all are connected",
                peer.name
            )));
        }
        if !keyspace.search_indexes().is_empty() {
            put_item(out, HAS_INDEXES, &[]);
        }
        put_item(out, CONFIG, &keyspace.encode_config(&live.progress.table));
        let has_notes = source.follows_merge_rules;
        keyspace.all_notes().filter(|_| has_notes).for_each(|note| put_item(out, NOTE, &to_bytes(&note)));
        let stored: super::Vector =
            live.progress.peers.iter().map(|(region, peer)| (*region, peer.received.0)).collect();
        let Core { group, config_stamp, history_bytes_max, .. } = source.core;
        let core = Core {
            me: self.region,
            group,
            config_stamp,
            history_bytes_max,
            forgotten_session: if has_notes { source.core.forgotten_session } else { 0 },
            copied: stored.clone(),
            stored,
            ..Core::default()
        };
        let (mut writer, mut body) = (
            Writer::new(&Regions {
                core,
                live,
                installing: source.installing,
                follows_merge_rules: has_notes,
                ..Regions::default()
            }),
            Vec::new(),
        );
        put_bytes(&mut body, &to_bytes(&(source.core.me, keyspace.time_ms())));
        body.extend(
            std::iter::repeat_with(|| writer.slice(&mut Vec::new()))
                .take_while(|slice| !slice.is_empty())
                .flatten(),
        );
        put_item(out, STATE, &body);
        Ok(keyspace.time_ms())
    }
}

impl Keyspace {
    /// Checks that this cluster may start to load a copy.
    ///
    /// # Errors
    /// Why it may not.
    pub fn check_may_join(&self) -> Result<(), CommandError> {
        match self.regions().map(|regions| (regions, &regions.core.phase)) {
            None if self.slot_map.is_some() => {
                Err(CommandError::fixed("ERR active-active regions need a cluster with one log"))
            }
            None if self.keys() > 0 => Err(NOT_EMPTY),
            Some((_, Phase::Active)) => Err(IS_MEMBER),
            Some((regions, _)) if regions.next_void().is_some() => Err(UNLISTED),
            _ => Ok(()),
        }
    }

    pub(super) fn load_copy(&mut self, attempt: u64, chunk: u64, bytes: &[u8]) -> Result<(), CommandError> {
        if chunk == 0 {
            self.check_may_join()?;
            // The void writes of an earlier membership stay listed.
            let kept = self.observers.regions.as_mut().map(|regions| std::mem::take(&mut regions.conflicts));
            self.forget_regions();
            if !is_injected(Bug::VoidWritesStay) {
                self.flush_all();
            }
            let follows_merge_rules = self.level().follows_merge_rules;
            if follows_merge_rules {
                self.forget_notes();
            }
            let core = Core {
                phase: Phase::Joining { attempt, next_chunk: 0, pending: Vec::new() },
                ..Core::default()
            };
            self.observers.regions = Some(Box::new(Regions {
                core,
                conflicts: kept.unwrap_or_default(),
                follows_merge_rules,
                ..Regions::default()
            }));
            self.meta.sessions.take_last_dropped();
        }
        let mut pending = match self.observers.regions.as_mut().map(|regions| &mut regions.core.phase) {
            Some(Phase::Joining { attempt: current, next_chunk, pending })
                if (*current, *next_chunk) == (attempt, chunk) =>
            {
                std::mem::take(pending)
            }
            _ => return Err(INTERRUPTED),
        };
        // After a damaged chunk the next one is refused. This one cannot fail, because it has changed keys.
        let is_valid = take_items(&mut pending, bytes, |kind, body| self.load_item(kind, body)).is_ok();
        if let Some(phase @ Phase::Joining { .. }) =
            self.observers.regions.as_mut().map(|regions| &mut regions.core.phase)
        {
            *phase =
                Phase::Joining { attempt, next_chunk: if is_valid { chunk + 1 } else { u64::MAX }, pending };
        }
        Ok(())
    }

    fn load_item(&mut self, kind: u8, mut body: &[u8]) -> Result<(), DecodeError> {
        match kind {
            HASH_KEY => {
                self.meta.hash_key = body.try_into().map_err(|_| DecodeError)?;
                self.reload_settings();
                // Search indexes have a copy of the hash key, so they must be rebuilt.
                (0..self.databases()).for_each(|db| self.stop_recording(db));
            }
            KEY => {
                let (db, expiry_ms, key) =
                    (take_varint(&mut body)? as usize, take_varint(&mut body)?, take_bytes(&mut body)?);
                let value = take_whole(body, &self.settings.rules)
                    .filter(|_| db < self.databases())
                    .ok_or(DecodeError)?;
                self.put_from_region(
                    KeyId { hash: self.hash(key), db, key },
                    Some(Stored { value, expiry_ms }),
                );
            }
            CONFIG => self.unrecorded(|keyspace| keyspace.install_config(body))?,
            HAS_INDEXES if self.level().has_search => {}
            NOTE if self.level().follows_merge_rules => self.adopt_note(from_bytes(body)?),
            STATE => {
                let ((source, time_ms), mut reader) =
                    (from_bytes(take_bytes(&mut body)?)?, Reader::default());
                reader.push(body, &self.settings.rules, self.databases())?;
                // This region's writes must be later than those of the copy (R162).
                let regions = reader.finish(self.level())?;
                let regions = (self.meta.time_ms > time_ms).then_some(regions).ok_or(DecodeError)?;
                self.start_as_region(regions, source);
            }
            _ => return Err(DecodeError),
        }
        Ok(())
    }

    /// Ends the copy. The effects of the source's open changeset are taken out again, because that changeset
    /// will arrive whole.
    fn start_as_region(&mut self, mut regions: Box<Regions>, source: RegionId) {
        let joining = self.observers.regions.take().unwrap_or_default();
        regions.conflicts = joining.conflicts;
        if regions.follows_merge_rules {
            regions.core.forgotten_session =
                regions.core.forgotten_session.max(joining.core.forgotten_session);
        }
        let open = regions.live.progress.number_of(source) + 1;
        let is_open = |effect: &crate::state::regions::effect::Effect| {
            (effect.region(), effect.origin.number) == (source, open)
        };
        let affected = regions.live.keys.iter().filter(|(_, history)| history.effects.iter().any(is_open));
        let lagging =
            Vec::from_iter(affected.map(|(hash, history)| (*hash, history.db, history.key.clone())));
        for (hash, db, key) in &lagging {
            let id = KeyId { hash: *hash, db: *db, key: key.as_bytes() };
            regions.change_history(
                Target::Live,
                id,
                &self.settings.rules,
                || None,
                |history, fold| history.remove_effects(fold, is_open),
            );
        }
        self.observers.regions = Some(regions);
        self.update_keys(lagging);
        self.expire_members();
        self.timers.all_keys_changed();
        self.adopt_from_regions();
    }
}
