//! The exchange: one log entry that closes this region's changeset, applies changesets of other regions, and
//! folds.
//!
//! When the unfolded effects exceed their limit because a region lags, the exchange takes a checkpoint and
//! detaches that region. Once the region is heard again, a rebuild applies the changesets of all regions to a
//! copy of the checkpoint, and then replaces the live state.

use std::collections::BTreeMap;

use quorate_data::encodings::EncodingRules;
use quorate_data::error::CommandError;
use quorate_data::small_bytes::SmallBytes;
use quorate_data::varint::put_bytes;
use quorate_inject::{Bug, is_injected};
use serde::{Deserialize, Serialize};

use super::NO_GROUP;
use super::config::Config;
use super::install::SLICE_KEYS;
use crate::state::keyspace::Keyspace;
use crate::state::observers::change_capture::Capture;
use crate::state::observers::events::EventBuffer;
use crate::state::regions::changeset::{
    Changeset, Header, PART_BYTES_MAX, Vector, from_bytes, number_in, parse_body, raise,
};
use crate::state::regions::effect::{Effect, Op, Origin};
use crate::state::regions::history::{Fold, KeyHistory, KeyId, Lag};
use crate::state::regions::note::{NOTE_DB, Note};
use crate::state::regions::progress::{Presence, Progress};
use crate::state::regions::run::{Stored, only_removes};
use crate::state::regions::table::{RegionId, Table};
use crate::state::regions::{Link, MergeState, Phase, Regions, Target};
use crate::state::storage::database::Database;
use crate::state::storage::key::Key;

/// A sweep visits at least this many keys. From cluster version 8 on, it visits fewer if the last one is less
/// than `SWEEP_MS` ago.
const SWEEP_KEYS: u64 = 8192;
const SWEEP_MS: u64 = 100;
/// Folding an effect on a large key costs as much as visiting this many keys.
const KEYS_PER_EFFECT: u64 = 12;

/// The leader's instructions for one exchange. Apply ignores whatever does not fit its state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Exchange {
    /// `region-history-max`.
    pub history_bytes_max: u64,
    /// `region-conflicts-max`.
    pub conflicts_max: u64,
    /// This region's client addresses.
    pub addresses: Vec<String>,
    /// The state of the leader's links.
    pub links: BTreeMap<RegionId, Link>,
    /// Starts a rebuild from the checkpoint, in place of any that is in progress.
    pub(super) starts_rebuild: bool,
    /// The rebuild goes on without this region.
    pub(super) rebuild_skips: Option<RegionId>,
    /// This many of the changesets are for the live state, and the others for the rebuild.
    pub(super) live_count: usize,
}

/// A key whose value lags behind its history: hash, database, name.
pub(super) type Lagging = (u64, usize, Key);

/// What applying a changeset needs from the keyspace.
struct Surroundings<'a> {
    databases: &'a [Database],
    events: &'a mut EventBuffer,
    rules: &'a EncodingRules,
    lagging: Vec<Lagging>,
    notes: Vec<Note>,
}

/// The conditions under which a merge state takes a changeset.
pub(super) struct Admission<'a> {
    pub(super) me: RegionId,
    pub(super) now_ms: u64,
    /// The progress of the live state, for a rebuild.
    pub(super) live: Option<&'a Progress>,
    pub(super) required: &'a Vector,
}

impl Admission<'_> {
    /// Whether a changeset is valid, and this region's clock has passed it, so that later writes are ordered
    /// after it (R162).
    pub(super) fn is_due(&self, header: &Header, table: &Table) -> bool {
        let (region, live_table) = (header.region, self.live.map_or(table, |live| &live.table));
        let is_member = if live_table.id > table.id { live_table } else { table }.member(region).is_some();
        let last_valid =
            number_in(self.required, region).max(self.live.map_or(0, |live| live.number_of(region)));
        region == self.me
            || (is_member || header.number <= last_valid)
                && (header.closed_ms < self.now_ms || is_injected(Bug::ChangesetFromTheFuture))
    }

    /// Whether a state takes a changeset now. Nobody reads a rebuild, so it takes the changesets of different
    /// regions in any order.
    pub(super) fn admits(&self, progress: &Progress, header: &Header) -> bool {
        progress.is_next(header)
            && progress.is(header.region, Presence::Attached)
            && self.is_due(header, &progress.table)
            && (self.live.is_some() || progress.has_causes_of(header))
    }
}

impl MergeState {
    /// Whether regions that lag make the unfolded effects exceed their limit.
    fn is_overfull(&self, bytes_max: u64) -> bool {
        self.keys.unfolded_bytes() > bytes_max && !self.progress.laggards().is_empty()
    }
}

impl Regions {
    fn state(&mut self, target: Target) -> &mut MergeState {
        match (target, &mut self.rebuild) {
            (Target::Rebuild, Some(rebuild)) => rebuild,
            _ => &mut self.live,
        }
    }

    /// Applies a changeset if the state admits it. Returns whether it did.
    fn offer(
        &mut self,
        target: Target,
        changeset: &Changeset,
        now_ms: u64,
        around: &mut Surroundings<'_>,
    ) -> bool {
        let (header, live) = (&*changeset.header, &self.live.progress);
        let (progress, beside) = match (target, &self.rebuild) {
            (Target::Live, _) => (live, None),
            (Target::Rebuild, Some(rebuild)) => (&rebuild.progress, Some(live)),
            (Target::Rebuild, None) => return false,
        };
        if progress.is_next(header) && live.table.member(header.region).is_some() {
            header.seen.iter().for_each(|(region, number)| raise(&mut self.core.required, *region, *number));
        }
        let is_admitted = Admission { me: self.core.me, now_ms, live: beside, required: &self.core.required }
            .admits(progress, header);
        if is_admitted {
            self.apply(target, changeset, around);
        }
        is_admitted
    }

    /// A rebuild that has caught up with a region takes its changesets together with the live state, so that
    /// it stays caught up.
    fn offer_to_rebuild_too(&mut self, changeset: &Changeset, now_ms: u64, around: &mut Surroundings<'_>) {
        if self.rebuild.as_ref().is_some_and(|rebuild| !rebuild.is_overfull(self.core.history_bytes_max)) {
            self.offer(Target::Rebuild, changeset, now_ms, around);
        }
    }

    fn store(&mut self, changeset: &Changeset) {
        self.note_arrival(changeset);
        raise(&mut self.core.stored, changeset.region(), changeset.number());
        self.outbox.push(changeset.clone());
    }

    /// Adds the effects of a changeset to the histories of a state.
    fn apply(&mut self, target: Target, changeset: &Changeset, around: &mut Surroundings<'_>) {
        let (header, region) = (&*changeset.header, changeset.region());
        self.store(changeset);
        let is_new_to_clients = header.number > self.live.progress.number_of(region);
        let state = self.state(target);
        let origin = std::sync::Arc::new(Origin {
            region,
            number: state.progress.number_of(region) + 1,
            seen: header.seen.clone(),
        });
        state.progress.receive(changeset);
        let Some(body) = state.buffers.complete(changeset) else { return };
        let (config, effects) = parse_body(&body);
        if let Ok(Config { table, .. }) = from_bytes(config) {
            let stamp = (table.id, header.closed_ms);
            if state.buffers.config.as_ref().is_none_or(|(newest, _)| *newest <= stamp) {
                state.buffers.config = Some((stamp, config.to_vec()));
            }
            if state.progress.learn(&table, header) && target == Target::Live {
                self.table_changed();
            }
        }
        for (db, key, time_ms, bytes) in effects {
            if db == NOTE_DB && (target == Target::Live || is_injected(Bug::ResultPrecedesRebuild)) {
                around.notes.extend(from_bytes(bytes).ok());
            } else if db == NOTE_DB {
                self.state(target).notes.add(bytes, is_new_to_clients);
            }
            let Some(database) = around.databases.get(db) else { continue };
            let effect = Effect { origin: origin.clone(), time_ms, bytes: SmallBytes::new(bytes) };
            if let Some((class, event)) = super::modules::event_of(&effect).filter(|_| target == Target::Live)
            {
                around.events.event(class, event, db, key);
            }
            let id = KeyId { hash: around.rules.hash(key), db, key };
            if is_new_to_clients && (effect.op() == Op::Del || only_removes(effect.op())) {
                self.note_removal(id.hash);
            }
            let at_rest = || database.table.get(id.hash, key).map(Stored::from);
            self.change_history(target, id, around.rules, at_rest, |history, fold| match target {
                Target::Live => {
                    around
                        .lagging
                        .extend((history.lag == Lag::Effects(0)).then(|| (id.hash, db, history.key.clone())));
                    history.push_remote(effect, fold);
                }
                Target::Rebuild => {
                    history.lag = if is_new_to_clients { Lag::Replay } else { history.lag };
                    history.push(effect, fold);
                }
            });
        }
    }

    /// Called when the live state follows a new table. A rebuild may contain changesets that the table makes
    /// void.
    pub(super) fn table_changed(&mut self) {
        self.core.required.clear();
        self.discarded.extend(self.rebuild.take());
    }

    /// Advances the fold points and sweeps. Returns whether the rebuild has left old effects that it could
    /// fold.
    ///
    /// A key that is missing and at rest needs no history in any state. From cluster version 8 on the
    /// checkpoint and the rebuild drop theirs, so that a key that has come and gone in a partition leaves
    /// nothing.
    fn fold(&mut self, around: &Surroundings<'_>, keys_min: u64) -> bool {
        let Self { core, live, checkpoint, rebuild, conflicts, bases, follows_merge_rules: prunes, .. } =
            self;
        let is_missing =
            |id: KeyId<'_>| *prunes && around.databases[id.db].table.get(id.hash, id.key).is_none();
        live.progress.advance(core.me);
        let fold = &mut Fold::new(&live.progress, around.rules, conflicts, bases, *prunes, Target::Live);
        let prune = |id: KeyId<'_>| {
            let is_needed = |rebuild: &MergeState| {
                rebuild.keys.contains(id) && !is_injected(Bug::CheckpointPrunedUnderRebuild)
            };
            if let Some(checkpoint) = checkpoint
                && is_missing(id)
                && !rebuild.as_ref().is_some_and(is_needed)
            {
                checkpoint.keys.remove_if_blank(id);
            }
        };
        let new_effects = live.keys.sweep.1;
        live.keys.sweep(keys_min, fold, |_, history| history.is_obsolete(&live.progress), prune);
        let Some((rebuild, checkpoint)) = rebuild.as_mut().zip(checkpoint.as_mut()) else { return false };
        rebuild.progress.advance(core.me);
        let has_ended = |hash, history: &KeyHistory| {
            let id = history.id(hash);
            history.has_ended(&rebuild.progress, &checkpoint.progress, || checkpoint.keys.is_blank(id))
                && is_missing(id)
                && !live.keys.contains(id)
        };
        let (fold, mut ended) = (
            &mut Fold::new(&rebuild.progress, around.rules, conflicts, bases, *prunes, Target::Rebuild),
            Vec::new(),
        );
        fold.effects_max = fold.effects_max.max((keys_min / KEYS_PER_EFFECT + 2 * new_effects) as usize);
        rebuild.keys.sweep(keys_min, fold, has_ended, |id| ended.push((id.hash, id.db, Key::new(id.key))));
        for (hash, db, key) in ended {
            checkpoint.keys.remove_if_blank(KeyId { hash, db, key: key.as_bytes() });
        }
        fold.is_behind
    }

    /// Detaches the regions that lag too far, and drops the checkpoint when none is detached.
    fn detach_laggards(&mut self) {
        if self.live.is_overfull(self.core.history_bytes_max) {
            self.checkpoint.get_or_insert_with(|| self.live.clone());
            for region in self.live.progress.laggards() {
                self.live.progress.set_presence(region, Presence::Detached);
            }
        }
        if !self.live.progress.has_detached() {
            self.discarded.extend(self.checkpoint.take().into_iter().chain(self.rebuild.take()));
        }
    }

    /// Whether the rebuild has all changesets of the live state, and the causes of its own.
    pub(super) fn has_rebuild_caught_up(&self) -> bool {
        self.rebuild.as_ref().is_some_and(|rebuild| {
            let (progress, live) = (&rebuild.progress, &self.live.progress);
            live.peers.iter().all(|(region, peer)| progress.number_of(*region) >= peer.last.number)
                && progress.peers.values().all(|peer| progress.has_causes_of(&peer.last))
                && !rebuild.is_overfull(self.core.history_bytes_max)
        })
    }

    /// Replaces the live state by the rebuild, if that has caught up. Returns whether the keys must be
    /// installed at once, because the rebuild may have changed keys that are homed here.
    fn finish_rebuild(&mut self, now_ms: u64) -> Option<bool> {
        let is_due = self.has_rebuild_caught_up() && self.installing.is_none();
        let mut rebuild = self.rebuild.take_if(|_| is_due)?;
        let is_urgent = !self.follows_merge_rules
            || !self.live.progress.is_settled(self.core.me)
            || self.live.progress.has_leaving();
        rebuild.progress.replaced_ms = now_ms;
        if rebuild.progress.table.id != self.live.progress.table.id {
            self.table_changed();
        }
        if is_injected(Bug::CheckpointDroppedEarly) {
            let mut checkpoint = rebuild.clone();
            checkpoint.progress.peers.values_mut().for_each(|peer| peer.presence = Presence::Attached);
            self.checkpoint = Some(checkpoint);
        }
        self.discarded.push(std::mem::replace(&mut self.live, rebuild));
        self.installing = Some(0);
        Some(is_urgent)
    }
}

impl Keyspace {
    /// Calls `change` with the region state, and returns the keys that lag afterwards.
    fn with_regions(&mut self, change: impl FnOnce(&mut Regions, &mut Surroundings<'_>)) -> Vec<Lagging> {
        let mut around = Surroundings {
            databases: &self.databases,
            events: &mut self.events,
            rules: &self.settings.rules,
            lagging: Vec::new(),
            notes: Vec::new(),
        };
        if let Some(regions) = &mut self.observers.regions {
            change(regions, &mut around);
        }
        let Surroundings { lagging, notes, .. } = around;
        notes.into_iter().for_each(|note| self.adopt_note(note));
        lagging
    }

    /// Closes the open changeset, which may be empty.
    pub(super) fn close_changeset(&mut self) {
        let Some(regions) = self.regions().filter(|regions| matches!(regions.core.phase, Phase::Active))
        else {
            return;
        };
        let (table, me) = (&regions.live.progress.table, regions.core.me);
        let (mut config, has_config) = (Vec::new(), regions.core.has_config_changed);
        put_bytes(&mut config, &if has_config { self.encode_config(table) } else { Vec::new() });
        let (level, now_ms) = (self.meta.level, self.meta.time_ms);
        let header = Header {
            region: me,
            closed_ms: now_ms,
            seen: regions.origin.seen.clone(),
            table: table.id,
            last_token: self.meta.last_token,
            addresses: regions.core.addresses.clone(),
            ..Header::default()
        };
        self.with_regions(|regions, around| {
            let mut body = std::mem::take(&mut regions.core.open);
            body.reserve_exact(config.len());
            body.splice(..0, config);
            regions.core.has_config_changed = false;
            if has_config {
                regions.core.config_stamp = (header.table, now_ms);
            }
            let mut parts = body.chunks(PART_BYTES_MAX).peekable();
            while let Some(part) = parts.next() {
                let progress = &mut regions.live.progress;
                let (number, previous) = progress.peers[&me].received;
                let header = Header {
                    number: number + 1,
                    previous,
                    is_partial: parts.peek().is_some(),
                    ..header.clone()
                };
                let changeset = Changeset::new(level, header, part);
                progress.receive(&changeset);
                if parts.peek().is_none() {
                    progress.learn(&progress.table.clone(), &changeset.header);
                }
                if body.len() > 1 {
                    regions.core.last_written = changeset.number();
                }
                regions.store(&changeset);
                regions.offer_to_rebuild_too(&changeset, now_ms, around);
            }
        });
        self.refresh_regions();
    }

    pub(super) fn exchange(
        &mut self,
        exchange: &Exchange,
        changesets: impl Iterator<Item = Changeset>,
    ) -> Result<(), CommandError> {
        let regions = self
            .observers
            .regions
            .as_mut()
            .filter(|regions| matches!(regions.core.phase, Phase::Active))
            .ok_or(NO_GROUP)?;
        regions.core.addresses.clone_from(&exchange.addresses);
        regions.core.links.clone_from(&exchange.links);
        (regions.core.history_bytes_max, regions.conflicts.totals.len_max) =
            (exchange.history_bytes_max, exchange.conflicts_max);
        let own = regions.live.progress.peers.get(&regions.core.me).filter(|_| regions.follows_merge_rules);
        let elapsed_ms = own.map_or(u64::MAX, |own| self.meta.time_ms.saturating_sub(own.last.closed_ms));
        let sweep_keys = SWEEP_KEYS * elapsed_ms.clamp(1, SWEEP_MS) / SWEEP_MS;
        let (postponed, first_new) = (std::mem::take(&mut regions.postponed), regions.outbox.len());
        self.close_changeset();
        self.update_keys(postponed);
        let now_ms = self.meta.time_ms;
        let mut lagging = self.with_regions(|regions, around| {
            if exchange.starts_rebuild {
                regions.discarded.extend(std::mem::replace(&mut regions.rebuild, regions.checkpoint.clone()));
            }
            if let Some((rebuild, region)) = regions.rebuild.as_mut().zip(exchange.rebuild_skips)
                && region != regions.core.me
                && rebuild.progress.is(region, Presence::Attached)
            {
                rebuild.progress.set_presence(region, Presence::Detached);
            }
            for (n, changeset) in changesets.enumerate() {
                if n >= exchange.live_count {
                    regions.offer(Target::Rebuild, &changeset, now_ms, around);
                } else if changeset.region() != regions.core.me {
                    regions.offer(Target::Live, &changeset, now_ms, around);
                }
            }
            for at in first_new..regions.outbox.len() {
                regions.offer_to_rebuild_too(&regions.outbox[at].clone(), now_ms, around);
            }
        });
        if let Some(regions) =
            self.observers.regions.as_mut().filter(|_| is_injected(Bug::ReplayTearsTransaction))
        {
            let needs_replay = |key: &mut Lagging| {
                regions.live.keys.iter().any(|(hash, history)| *hash == key.0 && history.lag == Lag::Replay)
            };
            regions.postponed = lagging.extract_if(.., needs_replay).collect();
        }
        // All keys of an exchange change in this one entry (R171).
        self.update_keys(lagging);
        let mut is_urgent = None;
        self.with_regions(|regions, around| {
            if !regions.fold(around, sweep_keys) {
                is_urgent = regions.finish_rebuild(now_ms);
            }
            let notes = std::mem::take(&mut regions.live.notes);
            around.notes.extend(notes.iter_from(0).flat_map(from_bytes));
            regions.detach_laggards();
        });
        self.limit_pending_results();
        self.install_next(if is_urgent == Some(true) { usize::MAX } else { SLICE_KEYS });
        self.adopt_from_regions();

        let version = self.running_version();
        self.observers.regions.iter_mut().for_each(|regions| regions.arrivals.exchanged_version = version);
        Ok(())
    }

    /// Takes over the users, the functions and the fencing tokens of the applied changesets.
    pub(super) fn adopt_from_regions(&mut self) {
        let Some(regions) = &mut self.observers.regions else { return };
        let tokens = regions.live.progress.peers.values().map(|peer| peer.last.last_token);
        self.meta.last_token = tokens.fold(self.meta.last_token, u64::max);
        if let Some((stamp, config)) =
            regions.live.buffers.config.take().filter(|(stamp, _)| *stamp >= regions.core.config_stamp)
        {
            regions.core.config_stamp = stamp;
            // The checksum of the changeset rules out damage.
            let _ = self.unrecorded(|keyspace| keyspace.install_config(&config));
        }
        self.refresh_regions();
    }

    pub(super) fn refresh_regions(&mut self) {
        let Some(regions) = &mut self.observers.regions else { return };
        let (old, discarded) = (regions.placement.clone(), std::mem::take(&mut regions.discarded));
        if regions.refresh() {
            self.timers.all_keys_changed();
            // Timers and claims look at homed keys directly.
            self.install_next(usize::MAX);
            for capture in Capture::all(&self.meta)
                .iter()
                .filter(|capture| old.routes_sessions && !old.is_home(&capture.key))
            {
                self.mark_capture_gap(capture);
            }
        }
        discarded.into_iter().for_each(|state| self.discard_state(state));
    }
}
