//! The exchange: one log entry that closes this region's changeset, applies changesets of other regions, and
//! folds.

use std::collections::BTreeMap;

use quorate_data::error::CommandError;
use quorate_data::varint::put_bytes;
use quorate_inject::inject;
use serde::{Deserialize, Serialize};

use super::NO_GROUP;
use super::install::SLICE_KEYS;
use super::merge::{Install, Surroundings};
use crate::state::keyspace::Keyspace;
use crate::state::observers::change_capture::Capture;
use crate::state::regions::changeset::{Changeset, Header, PART_BYTES_MAX, from_bytes};
use crate::state::regions::history::{Lag, OwnedKeyId};
use crate::state::regions::progress::Presence;
use crate::state::regions::table::RegionId;
use crate::state::regions::{Link, Regions, Target};

/// A sweep visits at least this many keys. From cluster version 8 on, it visits fewer if the last one is less
/// than `SWEEP_MS` ago.
const SWEEP_KEYS: u64 = 8192;
const SWEEP_MS: u64 = 100;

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

impl Regions {
    /// Takes over the leader's settings, so that all replicas use the same ones.
    fn follow_settings(&mut self, exchange: &Exchange) {
        self.core.addresses.clone_from(&exchange.addresses);
        self.core.links.clone_from(&exchange.links);
        self.core.history_bytes_max = exchange.history_bytes_max;
        self.conflicts.totals.len_max = exchange.conflicts_max;
    }

    /// The least number of keys that the next sweep visits. Call it before the exchange closes its changeset.
    fn sweep_keys(&self, now_ms: u64) -> u64 {
        // Cluster version 7 does not look at the time.
        if !self.follows_merge_rules {
            return SWEEP_KEYS;
        }

        let own = self.live.progress.peers.get(&self.core.me);
        let elapsed_ms = own.map_or(SWEEP_MS, |own| now_ms.saturating_sub(own.last.closed_ms));
        SWEEP_KEYS * elapsed_ms.clamp(1, SWEEP_MS) / SWEEP_MS
    }

    /// Starts a rebuild, or lets it go on without a region, as the leader has planned.
    fn steer_rebuild(&mut self, exchange: &Exchange) {
        if exchange.starts_rebuild {
            self.discarded.extend(std::mem::replace(&mut self.rebuild, self.checkpoint.clone()));
        }

        if let Some(rebuild) = &mut self.rebuild
            && let Some(region) = exchange.rebuild_skips
            && region != self.core.me
            && rebuild.progress.is(region, Presence::Attached)
        {
            rebuild.progress.set_presence(region, Presence::Detached);
        }
    }

    /// Closes a body as this region's next changeset, in as many parts as it needs. `template` has the fields
    /// that all parts share.
    fn close_body(&mut self, level: u16, template: &Header, body: &[u8], around: &mut Surroundings<'_>) {
        debug_assert!(!body.is_empty(), "a changeset without effects still reports the time");
        // The one byte is the length of an empty configuration.
        let has_contents = body.len() > 1;

        let mut parts = body.chunks(PART_BYTES_MAX).peekable();
        while let Some(part) = parts.next() {
            let progress = &mut self.live.progress;
            let (last_number, previous) = progress.peers[&template.region].received;
            let is_partial = parts.peek().is_some();
            let header = Header { number: last_number + 1, previous, is_partial, ..template.clone() };
            let changeset = Changeset::new(level, header, part);

            progress.receive(&changeset);
            if !is_partial {
                // A member that this region has just added starts from this changeset.
                progress.learn(&progress.table.clone(), &changeset.header);
            }
            if has_contents {
                self.core.last_written = changeset.number();
            }

            self.store(&changeset);
            self.offer_to_rebuild_too(&changeset, template.closed_ms, around);
        }
    }
}

impl Keyspace {
    /// Calls `change` with the region state, adopts the notes that it has received, and returns the keys that
    /// lag afterwards.
    fn with_regions(&mut self, change: impl FnOnce(&mut Regions, &mut Surroundings<'_>)) -> Vec<OwnedKeyId> {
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
        self.close_changeset_with(Vec::new());
    }

    /// Closes the open changeset. It carries `table_only`, unless the whole configuration is due.
    pub(super) fn close_changeset_with(&mut self, table_only: Vec<u8>) {
        let Some(regions) = self.regions().filter(|regions| regions.exchanges()) else { return };
        let table = &regions.live.progress.table;

        let has_config = regions.core.has_config_changed;
        let mut config = Vec::new();
        put_bytes(&mut config, &if has_config { self.encode_config(table) } else { table_only });

        let level = self.meta.level;
        let header = Header {
            region: regions.core.me,
            closed_ms: self.meta.time_ms,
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
                regions.core.config_stamp = (header.table, header.closed_ms);
            }
            regions.close_body(level, &header, &body, around);
        });

        // The next effects belong to the next changeset.
        self.refresh_regions();
    }

    pub(super) fn exchange(
        &mut self,
        exchange: &Exchange,
        changesets: impl Iterator<Item = Changeset>,
    ) -> Result<(), CommandError> {
        let regions =
            self.observers.regions.as_mut().filter(|regions| regions.exchanges()).ok_or(NO_GROUP)?;
        regions.follow_settings(exchange);
        let sweep_keys = regions.sweep_keys(self.meta.time_ms);
        let first_new = regions.outbox.len();
        let postponed = std::mem::take(&mut regions.postponed);

        // The open effects have not seen the changesets below. A changeset has one version vector for all its
        // effects, so they are closed first.
        self.close_changeset();
        self.update_keys(postponed);

        let mut lagging = self.apply_changesets(exchange, changesets, first_new);
        inject!(ReplayTearsTransaction => self.postpone_replays(&mut lagging));
        // All keys of an exchange change in this one entry (R171).
        self.update_keys(lagging);

        let install = self.fold_histories(sweep_keys);
        self.limit_pending_results();
        self.install_next(if install == Some(Install::AtOnce) { usize::MAX } else { SLICE_KEYS });
        self.adopt_from_regions();

        let version = self.running_version();
        if let Some(regions) = &mut self.observers.regions {
            regions.arrivals.exchanged_version = version;
        }
        Ok(())
    }

    /// Offers the changesets of an exchange to their states, and returns the keys that lag afterwards. The
    /// outbox has the changesets of this exchange from `first_new` on.
    fn apply_changesets(
        &mut self,
        exchange: &Exchange,
        changesets: impl Iterator<Item = Changeset>,
        first_new: usize,
    ) -> Vec<OwnedKeyId> {
        let now_ms = self.meta.time_ms;

        self.with_regions(|regions, around| {
            regions.steer_rebuild(exchange);

            for (n, changeset) in changesets.enumerate() {
                if n >= exchange.live_count {
                    regions.offer(Target::Rebuild, &changeset, now_ms, around);
                } else if changeset.region() != regions.core.me {
                    regions.offer(Target::Live, &changeset, now_ms, around);
                }
            }

            // The rebuild may have caught up just now. The leader cannot have planned for it the changeset
            // that this entry has closed.
            for at in first_new..regions.outbox.len() {
                regions.offer_to_rebuild_too(&regions.outbox[at].clone(), now_ms, around);
            }
        })
    }

    /// Only for an injected bug: leaves the keys that need a replay to the next exchange.
    fn postpone_replays(&mut self, lagging: &mut Vec<OwnedKeyId>) {
        let Some(regions) = &mut self.observers.regions else { return };
        let needs_replay = |key: &mut OwnedKeyId| {
            regions.live.keys.iter().any(|(hash, history)| *hash == key.hash && history.lag == Lag::Replay)
        };
        regions.postponed = lagging.extract_if(.., needs_replay).collect();
    }

    /// Folds, finishes the rebuild if it is ready, and detaches the regions that lag. Returns how to install
    /// a rebuild that has finished.
    fn fold_histories(&mut self, sweep_keys: u64) -> Option<Install> {
        let now_ms = self.meta.time_ms;
        let mut install = None;

        self.with_regions(|regions, around| {
            // The live state folds without a limit, so it must not inherit a backlog.
            let is_rebuild_behind = regions.fold(around, sweep_keys);
            if !is_rebuild_behind {
                install = regions.finish_rebuild(now_ms);
            }

            // The live state has pending notes only if it has just been a rebuild.
            let notes = std::mem::take(&mut regions.live.notes);
            around.notes.extend(notes.iter_from(0).flat_map(from_bytes));
            regions.detach_laggards();
        });
        install
    }

    /// Takes over the users, the functions and the fencing tokens of the applied changesets.
    pub(super) fn adopt_from_regions(&mut self) {
        let Some(regions) = &mut self.observers.regions else { return };
        let tokens = regions.live.progress.peers.values().map(|peer| peer.last.last_token);
        self.meta.last_token = tokens.fold(self.meta.last_token, u64::max);

        // A rebuild passes old configurations again, which must not replace a newer one.
        if let Some((stamp, config)) = regions.live.buffers.config.take()
            && stamp >= regions.core.config_stamp
        {
            regions.core.config_stamp = stamp;
            // The checksum of the changeset rules out damage.
            let _ = self.unrecorded(|keyspace| keyspace.install_config(&config));
        }

        self.refresh_regions();
    }

    /// Recomputes what is derived from the progress, acts on a new placement, and frees discarded states.
    pub(super) fn refresh_regions(&mut self) {
        let Some(regions) = &mut self.observers.regions else { return };
        let old = regions.placement.clone();
        let discarded = std::mem::take(&mut regions.discarded);

        if regions.refresh() {
            self.timers.all_keys_changed();
            // Timers and claims look at homed keys directly.
            self.install_next(usize::MAX);

            // This region has captured nothing while it was not the home.
            for capture in Capture::all(&self.meta).iter() {
                if old.routes_sessions && !old.is_home(&capture.key) {
                    self.mark_capture_gap(capture);
                }
            }
        }

        discarded.into_iter().for_each(|state| self.discard_state(state));
    }
}
