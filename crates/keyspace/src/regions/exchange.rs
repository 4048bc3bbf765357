//! The exchange: one log entry that closes this region's changeset, applies changesets of other regions, and folds.
//!
//! When the unfolded effects exceed their limit because a region lags, the exchange takes a checkpoint and detaches that region. Once the
//! region is heard again, a rebuild applies the changesets of all regions to a copy of the checkpoint, and then replaces the live state.

use std::collections::BTreeMap;

use quorate_data::encodings::EncodingRules;
use quorate_data::error::CommandError;
use quorate_data::small_bytes::SmallBytes;
use quorate_data::value::Value;
use quorate_data::varint::put_bytes;
use quorate_inject::{Bug, is_injected};
use serde::{Deserialize, Serialize};

use super::NO_GROUP;
use super::config::Config;
use crate::state::database::Database;
use crate::state::events::EventBuffer;
use crate::state::key::Key;
use crate::state::keyspace::{Expiry, Keyspace, is_past};
use crate::state::regions::changeset::{
    Changeset, Header, PART_BYTES_MAX, Vector, from_bytes, number_in, parse_body, raise,
};
use crate::state::regions::effect::{Effect, Origin};
use crate::state::regions::history::{Fold, KeyId, Lag};
use crate::state::regions::progress::{Presence, Progress};
use crate::state::regions::run::Stored;
use crate::state::regions::table::{RegionId, Table};
use crate::state::regions::{Link, MergeState, Phase, Regions, Target};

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
    /// Whether a changeset is valid, and this region's clock has passed it, so that later writes are ordered after it (R162).
    pub(super) fn is_due(&self, header: &Header, table: &Table) -> bool {
        let (region, live_table) = (header.region, self.live.map_or(table, |live| &live.table));
        let is_member = if live_table.id > table.id { live_table } else { table }.member(region).is_some();
        let last_valid =
            number_in(self.required, region).max(self.live.map_or(0, |live| live.number_of(region)));
        region == self.me
            || (is_member || header.number <= last_valid)
                && (header.closed_ms < self.now_ms || is_injected(Bug::ChangesetFromTheFuture))
    }

    /// Whether a state takes a changeset now. Nobody reads a rebuild, so it takes the changesets of different regions in any order.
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

    /// A rebuild that has caught up with a region takes its changesets together with the live state, so that it stays caught up.
    fn offer_to_rebuild_too(&mut self, changeset: &Changeset, now_ms: u64, around: &mut Surroundings<'_>) {
        if self.rebuild.as_ref().is_some_and(|rebuild| !rebuild.is_overfull(self.core.history_bytes_max)) {
            self.offer(Target::Rebuild, changeset, now_ms, around);
        }
    }

    fn store(&mut self, changeset: &Changeset) {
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
            let Some(database) = around.databases.get(db) else { continue };
            let effect = Effect { origin: origin.clone(), time_ms, bytes: SmallBytes::new(bytes) };
            if let Some((class, event)) = effect.event().filter(|_| target == Target::Live) {
                around.events.event(class, event, db, key);
            }
            let id = KeyId { hash: around.rules.hash(key), db, key };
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

    /// Called when the live state follows a new table. A rebuild may contain changesets that the table makes void.
    pub(super) fn table_changed(&mut self) {
        self.core.required.clear();
        self.discarded.extend(self.rebuild.take());
    }

    /// Advances the fold points and sweeps.
    fn fold(&mut self, rules: &EncodingRules) {
        for (state, is_live) in
            [(&mut self.live, true)].into_iter().chain(self.rebuild.as_mut().map(|rebuild| (rebuild, false)))
        {
            state.progress.advance(self.core.me);
            state
                .keys
                .sweep(is_live, &mut Fold::new(&state.progress, rules, &mut self.conflicts, &mut self.bases));
        }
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

    /// Replaces the live state by the rebuild, if that has all its changesets and the causes of its own. Returns the keys that change.
    fn finish_rebuild(&mut self, now_ms: u64) -> Option<Vec<Lagging>> {
        let mut rebuild = self.rebuild.take_if(|rebuild| {
            let (progress, live) = (&rebuild.progress, &self.live.progress);
            live.peers.iter().all(|(region, peer)| progress.number_of(*region) >= peer.last.number)
                && progress.peers.values().all(|peer| progress.has_causes_of(&peer.last))
                && !rebuild.is_overfull(self.core.history_bytes_max)
        })?;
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
        let lagging = self.live.keys.iter().filter(|(_, history)| history.lag == Lag::Replay);
        Some(lagging.map(|(hash, history)| (*hash, history.db, history.key.clone())).collect())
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
        };
        if let Some(regions) = &mut self.observers.regions {
            change(regions, &mut around);
        }
        around.lagging
    }

    /// Closes the open changeset, which may be empty.
    pub(super) fn close_changeset(&mut self) {
        let Some(regions) = self.regions().filter(|regions| matches!(regions.core.phase, Phase::Active))
        else {
            return;
        };
        let (table, me) = (&regions.live.progress.table, regions.core.me);
        let (mut body, has_config) = (Vec::new(), regions.core.has_config_changed);
        put_bytes(&mut body, &if has_config { self.encode_config(table) } else { Vec::new() });
        body.extend_from_slice(&regions.core.open);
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
            (regions.core.open, regions.core.has_config_changed) = (Vec::new(), false);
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
        let mut rebuilt = None;
        self.with_regions(|regions, around| {
            regions.fold(around.rules);
            rebuilt = regions.finish_rebuild(now_ms);
            regions.detach_laggards();
        });
        if let Some(lagging) = rebuilt {
            self.update_keys(lagging);
            self.mark_capture_gaps();
        }
        self.adopt_from_regions();
        Ok(())
    }

    /// Gives these keys the values that their histories have.
    pub(super) fn update_keys(&mut self, lagging: Vec<Lagging>) {
        for (hash, db, key) in &lagging {
            let Some(regions) = &mut self.observers.regions else { return };
            let (id, now_ms, rules) = (
                KeyId { hash: *hash, db: *db, key: key.as_bytes() },
                self.meta.time_ms,
                &self.settings.rules,
            );
            let record = self.databases[id.db].table.get(id.hash, id.key);
            let value = regions.change_history(
                Target::Live,
                id,
                rules,
                || None,
                |history, _| {
                    // An expired record stays in the table until it is reclaimed, whatever the result is.
                    if record.is_some_and(|record| is_past(record.expire_at_ms(), now_ms)) {
                        history.expired_ms = now_ms;
                    }
                    history.catch_up(|| record.map(Stored::from), now_ms, rules)
                },
            );
            self.put_from_region(id, value);
        }
    }

    /// Sets or removes a key without recording an effect.
    pub(super) fn put_from_region(&mut self, KeyId { hash, db, key }: KeyId<'_>, stored: Option<Stored>) {
        self.end_lease(db, key);
        self.unrecorded(|keyspace| match stored {
            Some(Stored { mut value, expiry_ms }) => {
                if let Value::Stream(stream) = &mut value {
                    stream.clear_group_changes();
                }
                keyspace.databases[db].member_expiries.track(hash, &value);
                keyspace.set(
                    db,
                    hash,
                    key,
                    value,
                    if expiry_ms == 0 { Expiry::Clear } else { Expiry::At(expiry_ms) },
                );
            }
            None => _ = keyspace.remove(db, hash, key),
        });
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
        if regions.refresh() {
            self.timers.all_keys_changed();
        }
        for state in std::mem::take(&mut regions.discarded) {
            self.discard_state(state);
        }
    }
}
