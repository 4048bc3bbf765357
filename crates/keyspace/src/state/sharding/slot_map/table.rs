//! The shard table: the shards of a cluster whose shards share one log.
//!
//! Such a shard is only a set of slots and key ranges. It decides which node cluster clients are sent to, and
//! how figures are reported. Apply never reads the table, so moving slots between these shards moves no data.
//!
//! The text format is the [`SlotMap`] in the first line, followed by the [`RebalancePlan`], which holds the
//! shard count and the history.

use std::fmt;

use super::SlotMap;
use super::moves::SlotMigration;
use super::plan::RebalancePlan;

/// The replicated setting of log 0 that holds the table. Without it, each shard has its own log.
pub const SHARD_TABLE_SETTING: &str = "shards.table";
/// The replicated setting of log 0 that lists the advertised replica of each shard in the table, as node IDs
/// separated by spaces.
pub const ADVERTISED_SETTING: &str = "shards.advertised";

/// The shards that share a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardTable {
    /// The keys of each shard. It has no pinned keys and no migration in progress.
    pub slot_map: SlotMap,
    /// The shard count and the history. It has no pending migrations.
    pub plan: RebalancePlan,
}

impl ShardTable {
    /// The table that results from completing a plan.
    #[must_use]
    pub fn after(slot_map: &SlotMap, mut plan: RebalancePlan) -> Self {
        let mut slot_map = plan.outcome(slot_map).0;
        slot_map.pins.clear();
        plan.moves.clear();
        Self { slot_map, plan }
    }

    /// Parses the text format.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        let (slot_map, plan) = std::str::from_utf8(text).ok()?.split_once('\n')?;
        Some(Self {
            slot_map: SlotMap::parse(slot_map.as_bytes())?,
            plan: RebalancePlan::parse(plan.as_bytes())?,
        })
    }
}

impl fmt::Display for ShardTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n{}", self.slot_map, self.plan)
    }
}

/// The log of each shard. The logs differ by at most one shard, and one more group moves shards only into
/// that group.
fn logs_of_shards(shards: usize, groups: usize) -> Vec<usize> {
    let mut members = vec![Vec::from_iter(0..shards)];
    for count in 2..=groups {
        let mut take = || members.iter_mut().max_by_key(|group| group.len())?.pop();
        let new = (0..shards / count).filter_map(|_| take()).collect();
        members.push(new);
    }
    (0..shards)
        .map(|shard| 1 + members.iter().position(|group| group.contains(&shard)).unwrap_or(0))
        .collect()
}

impl SlotMap {
    /// The assignment of keys to `groups` logs, numbered from 1, if this is a shard table. Log 0 gets no
    /// keys.
    #[must_use]
    pub fn in_groups(&self, shards: usize, groups: usize) -> Self {
        let logs = logs_of_shards(shards, groups);
        let log = |shard: usize| logs.get(shard).copied().unwrap_or(1);
        let owners = self.owners.iter().map(|shard| log(usize::from(*shard)) as u8).collect();
        let rules = self.rules.iter().fold(Vec::new(), |rules, (range, shard)| {
            super::ranges::assign(&rules, range, Some(log(*shard)))
        });
        Self { rules, ..Self::of_slots(groups + 1, owners) }
    }

    /// The migrations that give this map the slots and range rules of `target`.
    #[must_use]
    pub fn moves_to(&self, target: &Self) -> Vec<SlotMigration> {
        let slots = target.ranges().map(|(slots, shard)| SlotMigration::Slots(slots, shard));
        let obsolete = self.rules.iter().filter(|rule| !target.rules.contains(rule));
        let missing = target.rules.iter().filter(|rule| !self.rules.contains(rule));
        slots
            .filter(|of| !self.is_complete(of))
            .chain(obsolete.map(|(range, _)| SlotMigration::Range(range.clone(), None)))
            .chain(missing.map(|(range, shard)| SlotMigration::Range(range.clone(), Some(*shard))))
            .collect()
    }
}
