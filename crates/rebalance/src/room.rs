//! Checks that the nodes have room for a change of layout: before it is made, and again for each chunk of a
//! slot migration (R233).
//!
//! This module predicts the sizes of the logs. [`Cluster::check_room`](quorate_cluster::Cluster::check_room)
//! places them on the nodes.

use std::time::Duration;

use quorate_cluster::config::{Change, Config};
use quorate_cluster::{LayoutChange, ShardSizes};
use quorate_env::timeout;
use quorate_keyspace::{CommandError, SLOTS, SlotMap, SlotMigration, Weights};
use quorate_replica::Replica;
use quorate_txn::Gateway;

use crate::balancer::Measure;
use crate::close_logs::check_may_open_logs;
use crate::slot_map::Layout;

/// If a log does not send its sample within this time, the keys count as evenly distributed.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The parameters that determine the layout.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LayoutParameters {
    shards: usize,
    shard_groups: usize,
    shares_logs: bool,
    spreads: bool,
    replication_factor: usize,
}

impl LayoutParameters {
    pub(crate) fn of(config: &Config) -> Self {
        Self {
            shards: config.shards(),
            shard_groups: config.shard_groups(),
            shares_logs: config.shares_logs(),
            spreads: config.spreads_shards(),
            replication_factor: config.replication_factor(),
        }
    }

    /// The parameters after validated changes, unless these leave the layout as it is.
    #[must_use]
    pub fn changed_by(config: &Config, changes: &[Change]) -> Option<Self> {
        let mut after = Self::of(config);
        for Change { name, value, .. } in changes {
            match *name {
                "shards" => after.shards = value.parse().ok()?,
                "shard-groups" => after.shard_groups = value.parse().ok()?,
                "shard-logs" => after.shares_logs = value == "shared",
                "shard-placement" => after.spreads = value == "spread",
                "replication-factor" => after.replication_factor = value.parse().ok()?,
                _ => {}
            }
        }
        (after != Self::of(config)).then_some(after)
    }

    fn groups(self) -> usize {
        if self.spreads { self.shard_groups.min(self.shards) } else { 0 }
    }

    /// The number of logs in use, and the assignment of keys to them, for this assignment of keys to shards.
    fn logs_for(self, shards: SlotMap) -> (usize, SlotMap) {
        match self.groups() {
            0 if self.shares_logs && !self.spreads => (1, SlotMap::default()),
            0 => (self.shards, shards),
            groups => (groups + 1, shards.in_groups(self.shards, groups)),
        }
    }
}

/// Checks a change of the layout's parameters. `changes` may also set `maxmemory`. `weights` is the result of
/// [`sample_bytes`].
pub fn check_parameters(
    node: &Gateway,
    after: LayoutParameters,
    changes: &[Change],
    weights: &Weights,
) -> Result<(), CommandError> {
    let mut layout = Layout::of(node);
    while layout.slot_map.count() < after.shards {
        layout.slot_map = layout.slot_map.with_new_shard();
    }
    layout.plan_for(after.shards);

    if after.logs_for(layout.slot_map.clone()).0 > node.shards.running().len() {
        check_may_open_logs(node).map_err(refusal)?;
    }
    let maxmemory = changes
        .iter()
        .rfind(|change| change.name == "maxmemory")
        .and_then(|change| change.value.parse().ok());
    check_layout(node, after, &layout, maxmemory.unwrap_or(node.config.maxmemory()), weights).map_err(refusal)
}

/// Checks a new rebalancing plan. One that only cancels migrations always passes.
pub(crate) fn check_plan(node: &Gateway, layout: &Layout, weights: &Weights) -> Result<(), CommandError> {
    if layout.plan.moves.is_empty() {
        return Ok(());
    }
    check_layout(node, LayoutParameters::of(&node.config), layout, node.config.maxmemory(), weights)
        .map_err(refusal)
}

fn refusal(why: String) -> CommandError {
    CommandError::new(format!("ERR nothing was changed: {why}"))
}

/// Checks the way from the present logs to the end of a plan for the shards.
fn check_layout(
    node: &Gateway,
    after: LayoutParameters,
    layout: &Layout,
    maxmemory: u64,
    weights: &Weights,
) -> Result<(), String> {
    // A node that hosts all logs gains nothing.
    if !node.cluster.has_placed_logs() {
        return Ok(());
    }
    check_sizes_known(node)?;

    let (logs, target) = after.logs_for(layout.plan.outcome(&layout.slot_map).0);
    let mut slot_map = SlotMap::clone(&node.shards.slot_map());
    while slot_map.count() < logs.max(target.count()) {
        slot_map = slot_map.with_new_shard();
    }
    let moves = match node.shards.table().is_none() && logs == after.shards && after.groups() == 0 {
        true => slot_map.in_progress().into_iter().chain(&layout.plan.moves).cloned().collect(),
        false => slot_map.moves_to(&target),
    };

    let sizes = sizes_during(&slot_map, current_sizes(node).shards, &moves, weights);
    let LayoutParameters { spreads, replication_factor, .. } = after;
    node.cluster.check_room(&LayoutChange { spreads, logs, replication_factor, maxmemory, sizes })
}

/// The bytes of each log: now, and after each migration of slots. The weights divide a log's bytes among its
/// slots.
fn sizes_during(
    slot_map: &SlotMap,
    mut sizes: Vec<u64>,
    moves: &[SlotMigration],
    weights: &Weights,
) -> Vec<Vec<u64>> {
    sizes.resize(slot_map.count(), 0);
    let mut owners = Vec::from_iter((0..SLOTS).map(|slot| slot_map.owner(slot)));

    // A sample can miss all keys of a log, so each slot has some weight.
    let weight = |slot: u16| u128::from(weights.of_slot(slot)) + 1;
    let mut totals = vec![0; sizes.len()];
    (0..SLOTS).for_each(|slot| totals[slot_map.owner(slot)] += weight(slot));
    let bytes_of = |slot: u16| {
        (u128::from(sizes[slot_map.owner(slot)]) * weight(slot) / totals[slot_map.owner(slot)]) as u64
    };

    let mut states = vec![sizes.clone()];
    for of in moves {
        let SlotMigration::Slots(slots, to) = of else { continue };
        let mut next = states[states.len() - 1].clone();
        for slot in slots.clone() {
            let from = std::mem::replace(&mut owners[usize::from(slot)], *to);
            next[from] -= bytes_of(slot);
            next[*to] += bytes_of(slot);
        }
        states.push(next);
    }
    states
}

/// The distribution of the bytes over the slots, as far as a check for room depends on it.
pub async fn sample_bytes(node: &Gateway) -> Weights {
    let sample = match node.cluster.has_placed_logs() {
        true => timeout(SAMPLE_TIMEOUT, Measure::Bytes.sample(node)).await.ok(),
        false => None,
    };
    sample.unwrap_or_else(|| Weights::uniform(0))
}

/// The bytes of each log, and the capacity of a node.
pub(crate) fn current_sizes(node: &Gateway) -> ShardSizes {
    let shards = node.shards.all().iter().map(|log| log.shard_size().bytes).collect();
    ShardSizes { shards, node_capacity: node.config.maxmemory() }
}

/// An outdated log may be much larger than [`current_sizes`] reports.
fn check_sizes_known(node: &Gateway) -> Result<(), String> {
    match node.shards.all().iter().position(Replica::is_outdated) {
        Some(log) => Err(format!("the size of log {log} is unknown, because it does not answer")),
        None => Ok(()),
    }
}

/// Checks that every node has room for all logs. A parameter from a file or a restore has passed no check
/// before.
pub(crate) fn check_everywhere(node: &Gateway) -> Result<(), String> {
    check_sizes_known(node)?;

    let ShardSizes { shards, node_capacity } = current_sizes(node);
    node.cluster.check_room(&LayoutChange {
        spreads: false,
        logs: shards.len(),
        replication_factor: node.config.replication_factor(),
        maxmemory: node_capacity,
        sizes: vec![shards],
    })
}

/// Why a migration between two logs has to wait.
pub(crate) enum Pause {
    /// Replica placement has to move logs first.
    Placement,
    /// A node has no room. The text is for the operator.
    NoRoom(String),
}

/// Checks that up to `bytes` may move between two logs now.
pub(crate) fn check_chunk(node: &Gateway, (from, to): (usize, usize), bytes: usize) -> Result<(), Pause> {
    if node.cluster.has_placed_logs() {
        check_sizes_known(node).map_err(Pause::NoRoom)?;
    }
    if node.shards.opened()[from].shard_size().keys == 0 {
        return Ok(());
    }

    // A new log starts on the voters of log 0. Keys would fill those nodes, and then have to be copied again.
    let spreads = node.config.spreads_shards();
    let is_new = to > 0
        && !node.shards.slot_map().ranges().any(|(_, log)| log == to)
        && node.shards.opened()[to].shard_size().keys == 0;
    let places_logs = spreads && node.replica.with_keyspace(|k| k.level().scales_out);
    if places_logs && is_new && !node.cluster.has_reached_its_nodes(to) {
        return Err(Pause::Placement);
    }
    if !spreads && node.cluster.has_placed_logs() {
        return Err(Pause::Placement);
    }

    if !node.cluster.has_placed_logs() {
        return Ok(());
    }
    node.cluster.check_room_for_keys((from, to), bytes as u64, &current_sizes(node)).map_err(Pause::NoRoom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_a_log_move_with_its_heavy_slots() {
        let mut weights = Weights::uniform(0);
        weights.add(5, None, 1 << 40);
        let moves = [
            SlotMigration::Slots(6..8192, 1),
            SlotMigration::Slots(5..6, 1),
            SlotMigration::Slots(0..SLOTS, 0),
        ];

        let sizes = sizes_during(&SlotMap::even(2), vec![1001, 8192], &moves, &weights);
        assert_eq!(sizes, [[1001, 8192], [1001, 8192], [1, 9192], [9193, 0]]);
    }
}
