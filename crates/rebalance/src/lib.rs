//! Rebalancing: slot migration between shards, automatic load balancing, and replica placement.
//!
//! The *slot map* says which shard owns each slot. The *rebalancing plan* lists the slot migrations that are
//! still to run. Both are stored in shard 0. `QUORATE SHARDS`, `QUORATE SLOTS MOVE`, `QUORATE REBALANCE` and
//! the automatic balancer change the plan, and the leader of shard 0 executes it.
//!
//! Shards that share a log are rows of a table, and a move between them only changes that table.
//!
//! Between logs, a migration moves keys in chunks while clients are served. Each chunk is one cross-shard
//! transaction (see [`quorate_txn`]) that locks its slots in the source and the target, moves the keys, and
//! updates the slot map. A crash therefore leaves nothing to repair, and the next leader continues with the
//! plan.
//!
//! | module | contents |
//! |---|---|
//! | `slot_map` | reads the slot map and the plan, and changes them in a transaction |
//! | `shard_table` | shards that share one log: their table, their advertised replicas, and merging or splitting logs |
//! | `slot_migration` | creates missing shards and migrates slots, throttled by `move-rate` |
//! | `balancer` | measures bytes and load, and plans migrations after `balance-after` |
//! | `replica_placement` | decides which nodes host each shard (`shard-placement spread`) |
//! | [`room`] | checks that the nodes have room for a change of layout |
//! | `resync` | compares the state that all logs share, and repairs it after a log has lost entries |
//! | `close_logs` | closes the logs that a merge has emptied |

pub(crate) mod balancer;
mod close_logs;
pub(crate) mod replica_placement;
mod resync;
pub mod room;
mod shard_table;
pub(crate) mod slot_map;
pub(crate) mod slot_migration;

use std::rc::Rc;

use quorate_txn::Gateway;
use tokio::task::spawn_local;

pub use balancer::Measure;
pub use close_logs::close_logs;
pub use resync::resync_shards;
pub use slot_map::Layout;

/// Starts the background tasks of rebalancing. `has_origins`: the cluster caches HTTP origins.
pub fn spawn_tasks(node: &Rc<Gateway>, has_origins: bool) {
    spawn_local(shard_table::run_table(node.clone()));
    spawn_local(slot_migration::run_migrations(node.clone()));
    spawn_local(balancer::run_byte_counter(node.clone()));
    spawn_local(replica_placement::run_placement(node.clone(), has_origins));
    spawn_local(resync::run_comparison(node.clone()));
}

/// The number of slots that have yet to migrate. It is 0 only when every migration has finished.
#[must_use]
pub fn slots_to_move(node: &Gateway) -> usize {
    let mut layout = Layout::of_logs(node);
    let mut is_unsettled = layout.plan_for(shard_table::wanted_logs(node)) || shard_table::is_outdated(node);
    if let Some((table, target)) = node.shards.table().zip(shard_table::target_of_logs(node)) {
        layout.plan.moves = layout.slot_map.moves_to(&target);
        is_unsettled |= !shard_table::keeps_table(node) || node.shards.keys_by_shard(&table).is_none();
    }
    let is_unsettled = is_unsettled
        || !node.shards.is_newest(&node.shards.slot_map())
        || !node.cluster.is_witness() && node.shards.lags_behind_migration();
    layout.slots_left().max(is_unsettled.into())
}
