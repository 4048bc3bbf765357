//! The first copy of a new region. A node of the primary region turns a snapshot into a sequence of items,
//! and the new region puts them into its log in chunks of any size.

use quorate_data::error::CommandError;
use quorate_data::varint::{DecodeError, put_bytes, put_varint, take_bytes, take_varint};
use quorate_inject::inject;

use crate::restore::{Restore, RestoreError};
use crate::state::keyspace::Keyspace;
use crate::state::regions::changeset::{Vector, from_bytes, to_bytes};
use crate::state::regions::effect::Effect;
use crate::state::regions::history::KeyId;
use crate::state::regions::progress::Presence;
use crate::state::regions::run::Stored;
use crate::state::regions::snapshot::{Reader, Writer, put_item, take_items};
use crate::state::regions::table::RegionId;
use crate::state::regions::{Core, MergeState, Phase, Regions, Target};
use crate::state::snapshots::contents::{put_whole, take_whole};

/// The setting with the log's time at which the last copy has ended or was abandoned.
const JOIN_END_SETTING: &str = "backup.join-end";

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
        if !self.has_begun {
            self.has_begun = true;
            put_item(out, HASH_KEY, &keyspace.meta.hash_key);
        }

        // The keys are taken out, so that the node never holds the data a second time.
        let mut body = Vec::new();
        for (db, database) in
            keyspace.databases.iter_mut().enumerate().filter(|(_, database)| !database.table.is_empty())
        {
            let (table, ..) = database.take_contents();
            for (_, record) in table.iter_from(0) {
                body.clear();
                put_varint(&mut body, db as u64);
                put_varint(&mut body, record.expire_at_ms());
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
        // The copy has no checkpoint, so the new region could never merge a detached one (R163).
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
        let mut state = initial_state(self.region, source, live);
        // At cluster version 7, regions share no sessions and no captures.
        if source.follows_merge_rules {
            state.core.forgotten_session = source.core.forgotten_session;
            keyspace.all_notes().for_each(|note| put_item(out, NOTE, &to_bytes(&note)));
        }

        let mut body = Vec::new();
        put_bytes(&mut body, &to_bytes(&(source.core.me, keyspace.time_ms())));
        let mut writer = Writer::new(&state);
        drop(state);
        while let slice = writer.slice(&mut Vec::new())
            && !slice.is_empty()
        {
            body.extend(slice);
        }
        put_item(out, STATE, &body);
        Ok(keyspace.time_ms())
    }
}

/// The state with which region `me` starts from a copy of `source`.
fn initial_state(me: RegionId, source: &Regions, live: MergeState) -> Regions {
    let stored: Vector =
        live.progress.peers.iter().map(|(region, peer)| (*region, peer.received_number())).collect();
    let Core { group, config_stamp, history_bytes_max, .. } = source.core;
    let core = Core {
        me,
        group,
        config_stamp,
        history_bytes_max,
        copied: stored.clone(),
        stored,
        ..Core::default()
    };

    Regions {
        core,
        live,
        installing: source.installing,
        follows_merge_rules: source.follows_merge_rules,
        ..Regions::default()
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

    /// Loads the next chunk of a copy. Chunk 0 starts a new one.
    pub(super) fn load_copy(&mut self, attempt: u64, chunk: u64, bytes: &[u8]) -> Result<(), CommandError> {
        if chunk == 0 {
            self.check_may_join()?;
            self.begin_copy(attempt);
        }

        let mut pending = match self.phase_mut() {
            Some(Phase::Joining { attempt: current, next_chunk, pending })
                if *current == attempt && *next_chunk == chunk =>
            {
                std::mem::take(pending)
            }
            _ => return Err(INTERRUPTED),
        };

        // After a damaged chunk the next one is refused. This one cannot fail, because it has changed keys.
        let is_valid = take_items(&mut pending, bytes, |kind, body| self.load_item(kind, body)).is_ok();

        // The phase has changed if this chunk had the last item.
        if let Some(phase @ Phase::Joining { .. }) = self.phase_mut() {
            let next_chunk = if is_valid { chunk + 1 } else { u64::MAX };
            *phase = Phase::Joining { attempt, next_chunk, pending };
        }
        Ok(())
    }

    fn phase_mut(&mut self) -> Option<&mut Phase> {
        self.observers.regions.as_mut().map(|regions| &mut regions.core.phase)
    }

    /// Drops the data of an earlier membership or of an interrupted copy.
    fn begin_copy(&mut self, attempt: u64) {
        // A Redis replica keeps its data, and gets a full sync when the copy is complete.
        if self.observers.journal.as_ref().is_some_and(|journal| journal.deferred.is_none()) {
            self.psync_source().end();
        }

        // The void writes of an earlier membership stay listed.
        let conflicts = self.observers.regions.as_mut().map(|regions| std::mem::take(&mut regions.conflicts));
        self.forget_regions();
        self.flush_before_copy();

        // At cluster version 7, a copy replaces no sessions and no captures.
        let follows_merge_rules = self.level().follows_merge_rules;
        if follows_merge_rules {
            self.forget_notes();
        }

        let phase = Phase::Joining { attempt, next_chunk: 0, pending: Vec::new() };
        self.observers.regions = Some(Box::new(Regions {
            core: Core { phase, ..Core::default() },
            conflicts: conflicts.unwrap_or_default(),
            follows_merge_rules,
            ..Regions::default()
        }));
        // The sessions that were dropped above may come back with the copy.
        self.meta.sessions.take_last_dropped();
    }

    /// A key that the copy lacks would otherwise keep its void writes, in this region alone.
    fn flush_before_copy(&mut self) {
        inject!(VoidWritesStay => return);
        self.flush_all();
    }

    fn load_item(&mut self, kind: u8, body: &[u8]) -> Result<(), DecodeError> {
        match kind {
            HASH_KEY => {
                self.meta.hash_key = body.try_into().map_err(|_| DecodeError)?;
                self.reload_settings();
                // Search indexes have a copy of the hash key, so they must be rebuilt.
                (0..self.databases()).for_each(|db| self.stop_recording(db));
            }
            KEY => self.load_key(body)?,
            CONFIG => self.unrecorded(|keyspace| keyspace.install_config(body))?,
            HAS_INDEXES if self.level().has_search => {}
            NOTE if self.level().follows_merge_rules => self.adopt_note(from_bytes(body)?),
            STATE => self.load_state(body)?,
            _ => return Err(DecodeError),
        }
        Ok(())
    }

    fn load_key(&mut self, mut body: &[u8]) -> Result<(), DecodeError> {
        let db = take_varint(&mut body)? as usize;
        let expiry_ms = take_varint(&mut body)?;
        let key = take_bytes(&mut body)?;
        let value = take_whole(body, &self.settings.rules).ok_or(DecodeError)?;
        if db >= self.databases() {
            return Err(DecodeError);
        }

        self.put_from_region(KeyId { hash: self.hash(key), db, key }, Some(Stored { value, expiry_ms }));
        Ok(())
    }

    fn load_state(&mut self, mut body: &[u8]) -> Result<(), DecodeError> {
        let (source, copied_ms): (RegionId, u64) = from_bytes(take_bytes(&mut body)?)?;
        let mut reader = Reader::default();
        reader.push(body, &self.settings.rules, self.databases())?;
        let regions = reader.finish(self.level())?;

        // This region's writes must be later than those of the copy (R162).
        if self.meta.time_ms <= copied_ms {
            return Err(DecodeError);
        }
        self.start_as_region(regions, source);
        Ok(())
    }

    /// Ends the copy.
    fn start_as_region(&mut self, mut regions: Box<Regions>, source: RegionId) {
        let joining = self.observers.regions.take().unwrap_or_default();
        regions.conflicts = joining.conflicts;
        if regions.follows_merge_rules {
            regions.core.forgotten_session =
                regions.core.forgotten_session.max(joining.core.forgotten_session);
        }

        // The source's open changeset will arrive whole. Its effects are taken out again, or they would run
        // twice.
        let open = regions.live.progress.number_of(source) + 1;
        let is_open = |effect: &Effect| effect.region() == source && effect.origin.number == open;
        let affected = regions.live.keys.iter().filter(|(_, history)| history.effects.iter().any(is_open));
        let lagging = Vec::from_iter(affected.map(|(hash, history)| history.owned_id(*hash)));
        for key in &lagging {
            regions.change_history(
                Target::Live,
                key.id(),
                &self.settings.rules,
                || None,
                |history, fold| history.remove_effects(fold, is_open),
            );
        }
        self.observers.regions = Some(regions);
        self.update_keys(lagging);

        // Nothing has expired during the copy.
        self.expire_members();
        self.timers.all_keys_changed();
        self.adopt_from_regions();
        self.hide_copy_from_history();
    }

    /// Called when a copy ends or is abandoned. An earlier moment may have only a part of the keys.
    pub(super) fn hide_copy_from_history(&mut self) {
        if let Some(history) = &mut self.observers.history {
            history.forbid_earlier_moments();
        }

        if self.level().records_join_time {
            let time = self.meta.time_ms.to_string();
            self.unrecorded(|keyspace| keyspace.set_metadata(JOIN_END_SETTING, Some(time.as_bytes())));
        }
    }

    /// The time from which no state has only a part of a copy, as far as that is recorded. It is `u64::MAX`
    /// during a JOIN.
    #[must_use]
    pub fn whole_since_ms(&self) -> u64 {
        if self.is_joining() {
            return u64::MAX;
        }
        let end = self.metadata().get(JOIN_END_SETTING);
        end.and_then(|ms| str::from_utf8(ms).ok()?.parse::<u64>().ok()).map_or(0, |ms| ms + 1)
    }

    /// Removes the time of the last JOIN from a state that will seed a new cluster.
    pub fn forget_join_time(&mut self) {
        self.remove_setting(JOIN_END_SETTING);
    }
}
