//! The replicated state of an active-active region. `docs/internals/active-active.md` describes the protocol,
//! and [`crate::regions`] changes this state.
//!
//! | module | contents |
//! |---|---|
//! | `table` | the member regions, and which of them write each prefix |
//! | `effect`, `operands` | the change of one key; its arguments by name |
//! | `run`, `lists`, `documents`, `filters` | the result of an effect on a value |
//! | `effect_text` | an effect as a notification or as command lines |
//! | `note` | messages, ONCE results and captures in a changeset |
//! | `changeset` | the effects that a region has closed together |
//! | `progress` | which changesets are applied, and what follows from that |
//! | `history`, `marks` | base values with their unfolded effects; folded writes that may still lose |
//! | `judge` | the conflicts of one effect |
//! | `bases` | the memory of large base values |
//! | `arrivals` | the keyspace versions at which changesets took effect |
//! | `conflicts` | the writes that have lost |
//! | `recorder` | the old values of the keys that a command changes |
//! | `snapshot` | serialization |
//!
//! The types that derive `Serialize` are stored and sent as postcard. A change of their fields needs a new
//! cluster version.

pub(crate) mod arrivals;
pub(crate) mod bases;
pub(crate) mod changeset;
pub(crate) mod conflicts;
pub(crate) mod documents;
pub(crate) mod effect;
mod effect_text;
pub(crate) mod filters;
pub(crate) mod history;
mod judge;
pub(crate) mod lists;
pub(crate) mod marks;
pub(crate) mod note;
pub(crate) mod operands;
pub(crate) mod progress;
pub(crate) mod recorder;
pub(crate) mod run;
pub(crate) mod snapshot;
pub(crate) mod table;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_data::encodings::EncodingRules;
use quorate_inject::inject;
use serde::{Deserialize, Serialize};

use arrivals::Arrivals;
use bases::Bases;
use changeset::{Changeset, Vector};
use conflicts::Conflicts;
use effect::{Effect, Origin};
use history::{Fold, Histories, KeyHistory, KeyId, Lag, OwnedKeyId};
use note::PendingNotes;
use progress::Progress;
use recorder::Recorder;
use run::Stored;
use table::{Placement, RegionId, Service, TableId};

/// The state of one active-active region.
#[derive(Clone, Debug, Default)]
pub struct Regions {
    pub(crate) core: Core,
    /// The keys as clients see them.
    pub(crate) live: MergeState,
    /// `live` as it was before the first of the currently detached regions was detached (R163, R190).
    pub(crate) checkpoint: Option<MergeState>,
    /// A copy of the checkpoint that catches up with the changesets of all regions, and then replaces `live`.
    pub(crate) rebuild: Option<MergeState>,
    /// After a rebuild has replaced `live`: the first range of hashes whose keys may still have their old
    /// values.
    pub(crate) installing: Option<usize>,
    pub(crate) conflicts: Conflicts,
    /// False below cluster version 8; derived.
    pub(crate) follows_merge_rules: bool,
    /// Derived from `core` and `live`.
    pub(crate) placement: Arc<Placement>,
    /// The origin of this region's next effects; derived from `live`.
    pub(crate) origin: Arc<Origin>,
    /// Empty between entries.
    pub(crate) recorder: Recorder,
    /// The changesets that the current entry has closed or received, for the node's files; not replicated.
    pub(crate) outbox: Vec<Changeset>,
    /// The size of the changesets that commands of the current entry have closed.
    pub(crate) closed_bytes: usize,
    pub(crate) bases: Bases,
    pub(crate) arrivals: Arrivals,
    /// The merge states that the current entry has dropped; not replicated.
    pub(crate) discarded: Vec<MergeState>,
    /// The live histories and the checkpoint at the end of the membership, for the lost-writes file; not
    /// replicated.
    pub(crate) at_removal: Option<Box<(Histories, Option<MergeState>)>>,
    /// Only for the injected bug `ReplayTearsTransaction`.
    pub(crate) postponed: Vec<OwnedKeyId>,
}

/// The part of the state that does not grow with the keys.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Core {
    pub(crate) me: RegionId,
    /// Tells this group of regions from others.
    pub(crate) group: u64,
    pub(crate) phase: Phase,
    /// This region's effects since its last changeset.
    pub(crate) open: Vec<u8>,
    /// The number of this region's last changeset that is not empty.
    pub(crate) last_written: u64,
    /// This region's client addresses.
    pub(crate) addresses: Vec<String>,
    /// The next changeset must carry the table, the users and the functions.
    pub(crate) has_config_changed: bool,
    /// The table and the closing time of the changeset that the users and functions came with.
    pub(crate) config_stamp: (TableId, u64),
    /// The last changeset of each region that has passed through the log.
    pub(crate) stored: Vector,
    /// The last changesets that this region's first copy contained. It never had their bytes.
    pub(crate) copied: Vector,
    /// The changesets that members have seen, since the table last changed. No others of a removed region are
    /// valid (R158).
    pub(crate) required: Vector,
    /// `region-history-max` of the last exchange.
    pub(crate) history_bytes_max: u64,
    /// The leader's last report on its links.
    pub(crate) links: BTreeMap<RegionId, Link>,
    /// The highest token of a ONCE session that was dropped here.
    pub(crate) forgotten_session: u64,
}

/// Where a region is in its life cycle.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// It loads its first copy.
    Joining {
        /// Tells the chunks of one copy from those of an interrupted one.
        attempt: u64,
        next_chunk: u64,
        /// The bytes of an incomplete item.
        pending: Vec<u8>,
    },
    #[default]
    Active,
    /// It is no member any more. Its changesets from `next_void` on are void, and not listed yet. See also
    /// [`LAST_UNKNOWN`].
    Removed { next_void: u64 },
}

/// The last valid changeset of a region whose history has forked, until the other regions have removed it and
/// told it the number.
pub const LAST_UNKNOWN: u64 = u64::MAX - 1;

/// The `next_void` of such a region.
pub(crate) const NEXT_VOID_UNKNOWN: u64 = LAST_UNKNOWN + 1;

/// How the changesets of another region arrive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The state of the link.
    pub state: LinkState,
    /// How far that region's clock is ahead of this one's, in milliseconds.
    pub clock_offset_ms: i64,
}

/// The state of a [`Link`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkState {
    /// Nothing arrives.
    #[default]
    Down,
    /// From the region itself.
    Direct,
    /// Through a third region.
    Relayed,
    /// Its changesets do not continue those that this region has: it has lost committed log entries (R154).
    Diverged,
    /// Its changesets need a higher cluster version (R175).
    NewerVersion,
}

/// One of the two states that take changesets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// The keys that clients see.
    Live,
    /// The rebuild after a long partition.
    Rebuild,
}

/// A set of applied changesets, with the histories that later changesets may need.
#[derive(Clone, Debug, Default)]
pub(crate) struct MergeState {
    pub(crate) progress: Progress,
    pub(crate) keys: Histories,
    pub(crate) buffers: Buffers,
    /// Only in a rebuild.
    pub(crate) notes: PendingNotes,
}

/// The bytes of changesets that a [`MergeState`] has received and not used yet.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Buffers {
    /// The first parts of a large changeset, by region.
    pub(crate) parts: BTreeMap<RegionId, Vec<u8>>,
    /// The newest users and functions, with their stamp.
    pub(crate) config: Option<((TableId, u64), Vec<u8>)>,
}

impl Buffers {
    /// The whole body that ends with this changeset. `None` if more parts follow.
    pub(crate) fn complete<'a>(&mut self, changeset: &'a Changeset) -> Option<Cow<'a, [u8]>> {
        let region = changeset.region();
        let is_partial = changeset.header.is_partial;
        if !is_partial && !self.parts.contains_key(&region) {
            return Some(changeset.body().into());
        }

        self.parts.entry(region).or_default().extend_from_slice(changeset.body());
        if is_partial { None } else { self.parts.remove(&region).map(Cow::Owned) }
    }
}

impl Regions {
    /// Recomputes what is derived from the progress. Returns whether the placement has changed.
    pub(crate) fn refresh(&mut self) -> bool {
        let me = self.core.me;
        let progress = &self.live.progress;
        self.origin =
            Arc::new(Origin { region: me, number: progress.number_of(me) + 1, seen: progress.applied() });

        let service = self.service();
        let routes_sessions = self.follows_merge_rules;
        let awaited = self.awaited_member();
        let old = &self.placement;
        let has_changed = old.table.id != progress.table.id
            || old.service != service
            || old.routes_sessions != routes_sessions
            || old.awaited != awaited;
        if has_changed {
            let table = progress.table.clone();
            self.placement = Arc::new(Placement { me, table, service, routes_sessions, awaited });
        }
        has_changed
    }

    /// After this region has taken over from the primary: a member that has not confirmed that. Only it may
    /// have the last users, functions and indexes of the lost primary, which any change here would replace.
    /// Its confirmation is applied after them.
    fn awaited_member(&self) -> Option<RegionId> {
        let progress = &self.live.progress;
        let epoch = progress.table.id.epoch;

        // Once the definitions have been sent in this epoch, they outrank those of the lost primary. Below
        // cluster version 9, the takeover itself sends them.
        let (sent_with, _) = self.core.config_stamp;
        if progress.table.primary != self.core.me || sent_with.epoch >= epoch {
            return None;
        }

        let is_in_older_epoch =
            |id: &RegionId| progress.peers.get(id).is_none_or(|peer| peer.last.table.epoch < epoch);
        progress.unconfirmed(self.core.me).find(is_in_older_epoch)
    }

    fn service(&self) -> Service {
        let me = self.core.me;
        let progress = &self.live.progress;

        match self.core.phase {
            Phase::Joining { .. } => Service::Joining,
            Phase::Active if progress.table.member(me).is_none() => Service::Removed,
            Phase::Active => Service::Active { is_settled: progress.is_settled(me) },
            // Cluster version 7 does not tell a fork from a removal.
            Phase::Removed { .. } if !self.follows_merge_rules => Service::Removed,
            Phase::Removed { next_void: NEXT_VOID_UNKNOWN } => Service::Forked,
            Phase::Removed { .. } => Service::Removed,
        }
    }

    /// Changes the history of a key. A key without one is at rest, and `at_rest` returns its value. That
    /// value also goes into the checkpoint and the rebuild, which lack exactly the keys that have been at
    /// rest since the checkpoint.
    pub(crate) fn change_history<R>(
        &mut self,
        target: Target,
        id: KeyId<'_>,
        rules: &EncodingRules,
        at_rest: impl FnOnce() -> Option<Stored>,
        change: impl FnOnce(&mut KeyHistory, &mut Fold<'_>) -> R,
    ) -> R {
        let (state, rebuild_beside) = match (target, &mut self.rebuild) {
            (Target::Rebuild, Some(rebuild)) => (rebuild, None),
            (_, rebuild) => (&mut self.live, rebuild.as_mut()),
        };
        let mut checkpoint = self.checkpoint.as_mut();
        inject!(CheckpointMissesKeys => checkpoint = None);
        // At cluster version 7, a rebuild drops no history.
        let mut rebuild_drops_keys = self.follows_merge_rules;
        inject!(DroppedKeyStaysOutdated => rebuild_drops_keys = false);

        let create = || {
            let history = Arc::new(KeyHistory::new(id).with_base(at_rest()));
            // The rebuild may have dropped a history of this key that had effects which clients lack.
            let for_rebuild = || {
                let mut history = history.clone();
                if rebuild_drops_keys && history.base.is_none() {
                    Arc::make_mut(&mut history).lag = Lag::Replay;
                }
                history
            };

            if let Some(checkpoint) = checkpoint {
                checkpoint.keys.insert_if_absent(id.hash, &history);
            }
            if let Some(rebuild) = rebuild_beside {
                rebuild.keys.insert_if_absent(id.hash, &for_rebuild());
            }
            if target == Target::Rebuild { for_rebuild() } else { history }
        };

        let mut fold = Fold::new(
            &state.progress,
            rules,
            &mut self.conflicts,
            &mut self.bases,
            self.follows_merge_rules,
            target,
        );
        state.keys.change(id, create, &mut fold, change)
    }

    /// Appends an effect of this region to the key's history and to the open changeset. With `compacts`, a
    /// large changeset loses the effects that a new whole value supersedes, so that a script that replaces a
    /// key many times sends few of them. Returns the capacity that the history has gained.
    pub(crate) fn add_own(
        &mut self,
        id: KeyId<'_>,
        rules: &EncodingRules,
        at_rest: impl FnOnce() -> Option<Stored>,
        effects: impl IntoIterator<Item = Effect>,
        compacts: bool,
    ) -> u64 {
        const COMPACT_BYTES_MIN: usize = 8 << 20;
        /// Compaction reads the whole changeset, so it must free at least this fraction.
        const GAIN_DIVISOR: usize = 256;

        let mut open = std::mem::take(&mut self.core.open);
        let mut grown_bytes = 0;

        self.change_history(Target::Live, id, rules, at_rest, |history, fold| {
            for effect in effects {
                let capacity = history.capacity_bytes();
                if compacts
                    && open.len() > COMPACT_BYTES_MIN
                    && history.drop_superseded(&effect, open.len() / GAIN_DIVISOR, fold)
                {
                    changeset::remove_effects(&mut open, id.db, id.key, effect.time_ms);
                }

                changeset::put_effect(&mut open, id.db, id.key, &effect);
                history.push(effect, fold);
                grown_bytes += history.capacity_bytes().saturating_sub(capacity);
            }
        });

        self.core.open = open;
        grown_bytes
    }

    /// The live histories and the checkpoint. `None` in a removed region that has loaded a snapshot since.
    pub(crate) fn histories_as_member(&self) -> Option<(&Histories, Option<&MergeState>)> {
        match self.core.phase {
            Phase::Active => Some((&self.live.keys, self.checkpoint.as_ref())),
            _ => self.at_removal.as_deref().map(|(live, checkpoint)| (live, checkpoint.as_ref())),
        }
    }

    /// Whether this region loads its first copy. Nothing expires meanwhile.
    #[must_use]
    pub fn is_joining(&self) -> bool {
        matches!(self.core.phase, Phase::Joining { .. })
    }

    /// The memory of the histories, which eviction cannot free (R172).
    #[must_use]
    pub fn retained_bytes(&self) -> usize {
        let states = counted_states(&self.live, self.checkpoint.as_ref(), self.rebuild.as_ref());
        states.map(|state| state.keys.bytes() + state.notes.bytes).sum::<usize>() + self.bases.bytes
    }
}

/// The merge states whose memory counts as retained, from the oldest on.
fn counted_states<'a>(
    live: &'a MergeState,
    checkpoint: Option<&'a MergeState>,
    rebuild: Option<&'a MergeState>,
) -> impl Iterator<Item = &'a MergeState> + Clone {
    let mut states = [checkpoint, rebuild, Some(live)];
    inject!(CheckpointCountsAsData => states = [None, None, Some(live)]);
    states.into_iter().flatten()
}
