//! The writes that have lost against concurrent writes of other regions.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_data::tree::Tree;
use serde::{Deserialize, Serialize};

use super::effect::Effect;
use super::table::RegionId;
use crate::state::storage::key::Key;

/// The most bytes that the list retains. The newest conflict stays in any case.
const BYTES_MAX: usize = 64 << 20;
/// From cluster version 8 on, it retains this much for each of `region-conflicts-max`, if that is more.
const BYTES_PER_CONFLICT: usize = 640;
/// The size of a conflict without its byte strings.
const CONFLICT_BYTES: usize = 200;

/// Why a write has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Reason {
    /// A later write that had not seen it has replaced it (R170).
    Overwritten,
    /// It fails in its place in the timestamp order (R169).
    Refused,
    /// A TTL that it had not seen, or that had not seen it, ends it early (R168).
    Expires,
    /// Its region was removed before any other region had it (R160).
    Void,
}

impl Reason {
    /// All reasons.
    pub const ALL: [Self; 4] = [Self::Overwritten, Self::Refused, Self::Expires, Self::Void];

    /// The word in replies and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Overwritten => "overwritten",
            Self::Refused => "refused",
            Self::Expires => "expires",
            Self::Void => "void",
        }
    }
}

/// What a key or member held when it was overwritten.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub enum LostValue {
    /// Nothing was overwritten, or the collection is too large to keep.
    #[default]
    None,
    /// A string, the value of a field, a score, or JSON text.
    Text(Vec<u8>),
    /// The DUMP payload of a collection.
    Dump(Vec<u8>),
}

impl LostValue {
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::None => 0,
            Self::Text(bytes) | Self::Dump(bytes) => bytes.len(),
        }
    }
}

/// A write that has lost.
#[derive(Clone, Debug)]
pub(crate) struct Conflict {
    pub(crate) db: usize,
    pub(crate) key: Key,
    pub(crate) reason: Reason,
    pub(crate) loser: Effect,
    /// The number of writes of the same region that have lost with it, including itself.
    pub(crate) writes: u64,
    pub(crate) value: LostValue,
    pub(crate) winner: Option<Effect>,
}

impl Conflict {
    fn bytes(&self) -> usize {
        let effects = self.winner.iter().chain([&self.loser]).map(|effect| effect.bytes.as_bytes().len());
        CONFLICT_BYTES + self.key.as_bytes().len() + self.value.bytes() + effects.sum::<usize>()
    }
}

/// The counters and the limit of the list.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Totals {
    /// All conflicts so far, which is also the ID of the newest.
    pub(crate) count: u64,
    /// All conflicts so far, by the loser's region and the reason.
    pub(crate) by_cause: BTreeMap<(RegionId, Reason), u64>,
    /// `region-conflicts-max`.
    pub(crate) len_max: u64,
}

/// The newest conflicts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Conflicts {
    pub(crate) totals: Totals,
    pub(crate) list: Tree<Arc<Conflict>>,
    bytes: usize,
    /// Those that have left the list in the current entry, for the node's files; not replicated.
    pub(crate) evicted: Vec<Arc<Conflict>>,
}

impl Conflicts {
    /// Counts and appends a conflict. Those that exceed the limits move to [`Self::evicted`], so none is
    /// lost.
    pub(crate) fn add(&mut self, conflict: Conflict, follows_merge_rules: bool) {
        debug_assert!(
            conflict.winner.as_ref().is_none_or(|winner| winner.region() != conflict.loser.region()),
            "the writes of one region do not conflict with each other"
        );

        self.totals.count += 1;
        *self.totals.by_cause.entry((conflict.loser.region(), conflict.reason)).or_default() += 1;
        self.restore(conflict);

        let bytes_max = if follows_merge_rules { self.bytes_max() } else { BYTES_MAX };
        while self.list.len() > 1 && (self.list.len() as u64 > self.totals.len_max || self.bytes > bytes_max)
        {
            if let Some(oldest) = self.list.remove(0) {
                self.bytes -= oldest.bytes();
                self.evicted.push(oldest);
            }
        }
    }

    fn bytes_max(&self) -> usize {
        BYTES_MAX.max((self.totals.len_max as usize).saturating_mul(BYTES_PER_CONFLICT))
    }

    /// The approximate memory of the list.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The ID of the first conflict in the list.
    pub(crate) fn oldest_id(&self) -> u64 {
        self.totals.count + 1 - self.list.len() as u64
    }

    /// Appends a conflict that is already counted.
    pub(crate) fn restore(&mut self, conflict: Conflict) {
        self.bytes += conflict.bytes();
        self.list.insert(self.list.len(), Arc::new(conflict));
    }
}
