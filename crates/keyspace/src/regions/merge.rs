//! Applies changesets to the histories of a merge state, and folds them.
//!
//! When the unfolded effects exceed their limit because a region lags, the exchange takes a checkpoint and
//! detaches that region. Once the region is heard again, a rebuild applies the changesets of all regions to a
//! copy of the checkpoint, and then replaces the live state.

use std::sync::Arc;

use quorate_data::encodings::EncodingRules;
use quorate_data::small_bytes::SmallBytes;
use quorate_inject::inject;

use super::config::Config;
use super::translate::event_of;
use crate::state::observers::events::EventBuffer;
use crate::state::regions::changeset::{Changeset, Header, Vector, from_bytes, number_in, parse_body, raise};
use crate::state::regions::effect::{Effect, Origin};
use crate::state::regions::history::{Fold, KeyHistory, KeyId, Lag, OwnedKeyId};
use crate::state::regions::note::{NOTE_DB, Note};
use crate::state::regions::progress::{Presence, Progress};
use crate::state::regions::run::{Stored, only_removes};
use crate::state::regions::table::{RegionId, Table};
use crate::state::regions::{MergeState, Regions, Target};
use crate::state::storage::database::Database;
use crate::state::storage::key::Key;

/// Folding an effect on a large key costs as much as visiting this many keys.
const KEYS_PER_EFFECT: u64 = 12;

/// What applying a changeset needs from the keyspace, and what it leaves for the keyspace to do.
pub(super) struct Surroundings<'a> {
    pub(super) databases: &'a [Database],
    pub(super) events: &'a mut EventBuffer,
    pub(super) rules: &'a EncodingRules,
    /// The keys whose values have begun to lag behind their histories.
    pub(super) lagging: Vec<OwnedKeyId>,
    /// The notes that take effect in this entry.
    pub(super) notes: Vec<Note>,
}

impl Surroundings<'_> {
    /// Whether the table of the clients lacks a key.
    fn is_missing(&self, id: KeyId<'_>) -> bool {
        self.databases[id.db].table.get(id.hash, id.key).is_none()
    }
}

/// The conditions under which a merge state takes a changeset.
pub(super) struct Admission<'a> {
    pub(super) me: RegionId,
    pub(super) now_ms: u64,
    /// The progress of the live state, for a rebuild.
    pub(super) live: Option<&'a Progress>,
    /// The changesets that members have seen.
    pub(super) required: &'a Vector,
}

impl Admission<'_> {
    /// Whether a changeset is valid, and this region's clock has passed it. `table` is that of the state.
    pub(super) fn is_due(&self, header: &Header, table: &Table) -> bool {
        header.region == self.me || (self.is_valid(header, table) && self.has_clock_passed(header))
    }

    /// Of a removed region, only the changesets are valid that this region or another member has seen (R158).
    fn is_valid(&self, header: &Header, table: &Table) -> bool {
        let newest_table = match self.live {
            Some(live) if live.table.id > table.id => &live.table,
            _ => table,
        };
        let seen_here = self.live.map_or(0, |live| live.number_of(header.region));
        let last_seen = number_in(self.required, header.region).max(seen_here);

        newest_table.member(header.region).is_some() || header.number <= last_seen
    }

    /// A write that has seen a changeset must be ordered after it (R162).
    fn has_clock_passed(&self, header: &Header) -> bool {
        inject!(ChangesetFromTheFuture => return true);
        header.closed_ms < self.now_ms
    }

    /// Whether a state takes a changeset now. Nobody reads a rebuild, so it takes the changesets of different
    /// regions in any order.
    pub(super) fn admits(&self, progress: &Progress, header: &Header) -> bool {
        let is_rebuild = self.live.is_some();
        progress.is_next(header)
            && progress.is(header.region, Presence::Attached)
            && self.is_due(header, &progress.table)
            && (is_rebuild || progress.has_causes_of(header))
    }
}

/// How the keys of a finished rebuild get their values.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Install {
    AtOnce,
    InSlices,
}

impl MergeState {
    /// Whether regions that lag make the unfolded effects exceed their limit.
    fn is_overfull(&self, bytes_max: u64) -> bool {
        self.keys.unfolded_bytes() > bytes_max && !self.progress.laggards().is_empty()
    }

    /// Keeps the configuration of a changeset if it is the newest. Returns whether the table has changed.
    fn take_config(&mut self, config: &[u8], carrier: &Header) -> bool {
        let Ok(decoded): Result<Config, _> = from_bytes(config) else { return false };

        let stamp = (decoded.table.id, carrier.closed_ms);
        let is_newest = self.buffers.config.as_ref().is_none_or(|(newest, _)| *newest <= stamp);
        if is_newest && !decoded.is_table_only() {
            self.buffers.config = Some((stamp, config.to_vec()));
        }
        self.progress.learn(&decoded.table, carrier)
    }
}

impl Regions {
    fn state(&mut self, target: Target) -> &mut MergeState {
        match (target, &mut self.rebuild) {
            (Target::Rebuild, Some(rebuild)) => rebuild,
            _ => &mut self.live,
        }
    }

    /// Applies a changeset if the state admits it.
    pub(super) fn offer(
        &mut self,
        target: Target,
        changeset: &Changeset,
        now_ms: u64,
        around: &mut Surroundings<'_>,
    ) {
        let header = &*changeset.header;
        let live = &self.live.progress;
        let progress = match (target, &self.rebuild) {
            (Target::Live, _) => live,
            (Target::Rebuild, Some(rebuild)) => &rebuild.progress,
            (Target::Rebuild, None) => return,
        };

        // What a member has seen is valid. That counts even if its changeset must wait, because it may wait
        // for exactly those changesets of a removed region (R158).
        if progress.is_next(header) && live.table.member(header.region).is_some() {
            for (region, number) in &header.seen {
                raise(&mut self.core.required, *region, *number);
            }
        }

        let live = (target == Target::Rebuild).then_some(live);
        let admission = Admission { me: self.core.me, now_ms, live, required: &self.core.required };
        if admission.admits(progress, header) {
            self.apply(target, changeset, around);
        }
    }

    /// A rebuild that has caught up with a region takes its changesets together with the live state, so that
    /// it stays caught up.
    pub(super) fn offer_to_rebuild_too(
        &mut self,
        changeset: &Changeset,
        now_ms: u64,
        around: &mut Surroundings<'_>,
    ) {
        if self.rebuild.as_ref().is_some_and(|rebuild| !rebuild.is_overfull(self.core.history_bytes_max)) {
            self.offer(Target::Rebuild, changeset, now_ms, around);
        }
    }

    /// Hands a changeset to the node, which keeps it for the other regions and for a rebuild (R192).
    pub(super) fn store(&mut self, changeset: &Changeset) {
        self.note_arrival(changeset);
        raise(&mut self.core.stored, changeset.region(), changeset.number());
        self.outbox.push(changeset.clone());
    }

    /// Adds the effects of a changeset to the histories of a state.
    fn apply(&mut self, target: Target, changeset: &Changeset, around: &mut Surroundings<'_>) {
        let header = &*changeset.header;
        let region = header.region;
        debug_assert!(
            target == Target::Rebuild || region != self.core.me,
            "the live histories have had this region's effects since their commands"
        );
        self.store(changeset);

        // Both are read before the progress includes the changeset.
        let is_new_to_clients = header.number > self.live.progress.number_of(region);
        let state = self.state(target);
        let origin = Arc::new(Origin {
            region,
            number: state.progress.number_of(region) + 1,
            seen: header.seen.clone(),
        });
        state.progress.receive(changeset);

        // A large changeset takes effect with its last part, so that clients see no part of a transaction.
        let Some(body) = state.buffers.complete(changeset) else { return };
        let (config, effects) = parse_body(&body);
        let has_new_table = state.take_config(config, header);
        if has_new_table && target == Target::Live {
            self.table_changed();
        }

        for (db, key, time_ms, bytes) in effects {
            if db == NOTE_DB {
                self.apply_note(target, bytes, is_new_to_clients, around);
            } else if db < around.databases.len() {
                let id = KeyId { hash: around.rules.hash(key), db, key };
                let effect = Effect { origin: origin.clone(), time_ms, bytes: SmallBytes::new(bytes) };
                self.apply_effect(target, id, effect, is_new_to_clients, around);
            }
        }
    }

    /// A note takes effect with the effects of its changeset, so a rebuild keeps it until its end (R208).
    fn apply_note(
        &mut self,
        target: Target,
        bytes: &[u8],
        is_new_to_clients: bool,
        around: &mut Surroundings<'_>,
    ) {
        let mut is_pending = target == Target::Rebuild;
        inject!(ResultPrecedesRebuild => is_pending = false);

        if is_pending {
            self.state(target).notes.add(bytes, is_new_to_clients);
        } else {
            around.notes.extend(from_bytes(bytes).ok());
        }
    }

    fn apply_effect(
        &mut self,
        target: Target,
        id: KeyId<'_>,
        effect: Effect,
        is_new_to_clients: bool,
        around: &mut Surroundings<'_>,
    ) {
        if target == Target::Live
            && let Some((class, event)) = event_of(&effect)
        {
            around.events.event(class, event, id.db, id.key);
        }
        if is_new_to_clients && only_removes(effect.op()) {
            self.note_removal(id.hash);
        }

        let at_rest = || around.databases[id.db].table.get(id.hash, id.key).map(Stored::from);
        self.change_history(target, id, around.rules, at_rest, |history, fold| match target {
            Target::Live => {
                // A key that already lags is listed already, or waits for the install of a rebuild.
                if history.lag == Lag::Effects(0) {
                    around.lagging.push(history.owned_id(id.hash));
                }
                history.push_remote(effect, fold);
            }
            Target::Rebuild => {
                // Only such keys need to be installed when the rebuild has finished.
                if is_new_to_clients {
                    history.lag = Lag::Replay;
                }
                history.push(effect, fold);
            }
        });
    }

    /// Called when the live state follows a new table. A rebuild may contain changesets that the table makes
    /// void.
    pub(super) fn table_changed(&mut self) {
        self.core.required.clear();
        self.discarded.extend(self.rebuild.take());
    }

    /// Advances the fold points and sweeps at least `keys_min` keys of each state. Returns whether the
    /// rebuild has left old effects that it could fold.
    ///
    /// A key that is missing and at rest needs no history in any state. From cluster version 8 on the
    /// checkpoint and the rebuild drop theirs, so that a key that has come and gone in a partition leaves
    /// nothing.
    pub(super) fn fold(&mut self, around: &Surroundings<'_>, keys_min: u64) -> bool {
        // The sweep resets this count.
        let new_effects = self.live.keys.sweep.new_effects;
        self.fold_live(around, keys_min);
        self.fold_rebuild(around, keys_min, new_effects)
    }

    fn fold_live(&mut self, around: &Surroundings<'_>, keys_min: u64) {
        let Self { core, live, checkpoint, rebuild, conflicts, bases, follows_merge_rules, .. } = self;
        live.progress.advance(core.me);

        // The checkpoint keeps a missing key that the rebuild may still create (R190).
        let is_in_rebuild = |id: KeyId<'_>| {
            inject!(CheckpointPrunedUnderRebuild => return false);
            rebuild.as_ref().is_some_and(|rebuild| rebuild.keys.contains(id))
        };
        let mut pruned = checkpoint.as_mut().filter(|_| *follows_merge_rules);
        let prune = |id: KeyId<'_>| {
            if let Some(checkpoint) = &mut pruned
                && around.is_missing(id)
                && !is_in_rebuild(id)
            {
                checkpoint.keys.remove_if_blank(id);
            }
        };

        let fold = &mut Fold::new(
            &live.progress,
            around.rules,
            conflicts,
            bases,
            *follows_merge_rules,
            Target::Live,
        );
        live.keys.sweep(keys_min, fold, |_, history| history.is_obsolete(&live.progress), prune);
    }

    /// `new_effects` is the number of effects that the live state has got since its previous sweep.
    fn fold_rebuild(&mut self, around: &Surroundings<'_>, keys_min: u64, new_effects: u64) -> bool {
        let Self { core, live, checkpoint, rebuild, conflicts, bases, follows_merge_rules, .. } = self;
        let Some((rebuild, checkpoint)) = rebuild.as_mut().zip(checkpoint.as_mut()) else { return false };
        rebuild.progress.advance(core.me);

        let has_ended = |hash, history: &KeyHistory| {
            // At cluster version 7, a rebuild drops no history.
            if !*follows_merge_rules {
                return false;
            }
            let id = history.id(hash);
            history.has_ended(&rebuild.progress, &checkpoint.progress, || checkpoint.keys.is_blank(id))
                && around.is_missing(id)
                && !live.keys.contains(id)
        };

        let fold = &mut Fold::new(
            &rebuild.progress,
            around.rules,
            conflicts,
            bases,
            *follows_merge_rules,
            Target::Rebuild,
        );
        // A busy key must be folded faster than it is written, or the rebuild would never finish.
        fold.effects_max = fold.effects_max.max((keys_min / KEYS_PER_EFFECT + 2 * new_effects) as usize);
        let mut ended = Vec::new();
        rebuild.keys.sweep(keys_min, fold, has_ended, |KeyId { hash, db, key }| {
            ended.push(OwnedKeyId { hash, db, key: Key::new(key) });
        });

        for key in ended {
            checkpoint.keys.remove_if_blank(key.id());
        }
        fold.is_behind
    }

    /// Detaches the regions that lag too far, and drops the checkpoint when none is detached.
    pub(super) fn detach_laggards(&mut self) {
        if self.live.is_overfull(self.core.history_bytes_max) {
            // An existing checkpoint stays, because the live state has folded past a region since (R190).
            self.checkpoint.get_or_insert_with(|| self.live.clone());
            for region in self.live.progress.laggards() {
                self.live.progress.set_presence(region, Presence::Detached);
            }
        }

        if !self.live.progress.has_detached() {
            self.discarded.extend(self.checkpoint.take().into_iter().chain(self.rebuild.take()));
        }
        debug_assert!(
            self.rebuild.is_none() || self.checkpoint.is_some(),
            "a rebuild may have to start again"
        );
    }

    /// Whether the rebuild has all changesets of the live state, and the causes of its own.
    pub(super) fn has_rebuild_caught_up(&self) -> bool {
        let Some(rebuild) = &self.rebuild else { return false };
        let progress = &rebuild.progress;

        self.live.progress.peers.iter().all(|(region, peer)| progress.number_of(*region) >= peer.last.number)
            && progress.peers.values().all(|peer| progress.has_causes_of(&peer.last))
            && !rebuild.is_overfull(self.core.history_bytes_max)
    }

    /// Replaces the live state by the rebuild, if that has caught up and the previous one is installed.
    pub(super) fn finish_rebuild(&mut self, now_ms: u64) -> Option<Install> {
        let is_due = self.has_rebuild_caught_up() && self.installing.is_none();
        let mut rebuild = self.rebuild.take_if(|_| is_due)?;
        debug_assert!(
            rebuild.progress.number_of(self.core.me) >= self.live.progress.number_of(self.core.me),
            "the rebuild has all closed writes of this region"
        );

        // Cluster version 7 has no slices.
        let install = if self.follows_merge_rules { self.install_of_rebuild() } else { Install::AtOnce };
        rebuild.progress.replaced_ms = now_ms;
        if rebuild.progress.table.id != self.live.progress.table.id {
            self.table_changed();
        }
        inject!(CheckpointDroppedEarly => self.checkpoint = Some(with_all_attached(&rebuild)));

        self.discarded.push(std::mem::replace(&mut self.live, rebuild));
        self.installing = Some(0);
        Some(install)
    }

    /// While former writers may still have changesets, the rebuild may have changed keys that are homed here.
    /// Timers and claims look at those directly, so they must not be outdated.
    fn install_of_rebuild(&self) -> Install {
        let live = &self.live.progress;
        if !live.is_settled(self.core.me) || live.has_leaving() { Install::AtOnce } else { Install::InSlices }
    }
}

/// Only for an injected bug.
fn with_all_attached(state: &MergeState) -> MergeState {
    let mut state = state.clone();
    state.progress.peers.values_mut().for_each(|peer| peer.presence = Presence::Attached);
    state
}
