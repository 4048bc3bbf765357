//! Slot migration: the leader of shard 0 creates missing shards and executes the rebalancing plan.
//!
//! Each step is a separate [transaction](Layout::change), so a new leader continues from the stored layout.
//! If the leader of shard 0 does not host the source shard, the leader of the source shard moves the keys.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::{
    ChunkError, CommandError, INITIAL_VOTERS_PREFIX, Keyspace, MigrationChunk, MigrationLeg, SlotMap,
    SlotMigration, slot,
};
use quorate_txn::Gateway;
use quorate_txn::two_phase_commit::{CONFLICT, TxnError, error_of};

use crate::balancer::Balancer;
use crate::close_logs::check_may_open_logs;
use crate::room::{self, Pause};
use crate::shard_table::{self, wanted_logs};
use crate::slot_map::{Layout, locks_ranges};

/// How often to check for work.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Pause before retrying a step after a lock conflict.
const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// The approximate maximum size of a chunk. The clients of its slots wait while it moves.
const CHUNK_BYTES: usize = 2 << 20;
/// The same limit below cluster version 7, where all clients of three shards wait.
const WHOLE_LOCK_CHUNK_BYTES: usize = 512 << 10;
/// At a low `move-rate`, chunks shrink so that this many move per second.
const CHUNKS_PER_SECOND: usize = 10;
/// Keys scanned between two yields while taking the inventory.
const SLICE_KEYS: usize = 2000;
/// Pause of a migration that cannot continue until values shrink or `move-value-max` is raised.
const STALLED_PAUSE: Duration = Duration::from_secs(10);

const WAITS_FOR_SPACE: &str = "slots do not move while writes are refused for lack of disk space";
/// The topic of the warning that says why a migration has paused.
const PAUSE_WARNING: &str = "paused move";
const PAUSED: TxnError = TxnError::Failed(CommandError::fixed("ERR the migration has paused"));

/// Background task: executes the plan, and runs the automatic balancer while the plan is empty.
pub(crate) async fn run_migrations(node: Rc<Gateway>) {
    let mut balancer = Balancer::default();
    loop {
        let is_due = (node.leads() || (1..node.shards.all().len()).any(|shard| migrates_from(&node, shard)))
            && (node.shards.is_multi_shard() || node.config.shards() > 1 || node.shards.table().is_some())
            && node.shards.is_newest(&node.shards.slot_map())
            && !node.cluster.has_outdated_slot_map()
            // The table must record the layout of the logs before they are merged.
            && !shard_table::is_outdated(&node)
            && node.replica.with_keyspace(|k| k.level().supports_shards);
        let waits = node.leads() && lacks_space(&node) && crate::slots_to_move(&node) > 0;
        node.cluster.set_process_warning("move", waits.then(|| WAITS_FOR_SPACE.to_owned()));
        let outcome = if is_due && !lacks_space(&node) { Some(step(&node).await) } else { None };
        if !matches!(outcome, Some(Err(_))) {
            node.cluster.set_process_warning(PAUSE_WARNING, None);
        }
        match outcome {
            Some(Ok(true)) => balancer = Balancer::default(),
            Some(Ok(false)) if node.leads() => {
                balancer.check(&node).await;
                clock::tick(POLL_INTERVAL).await;
            }
            Some(Err(why)) => {
                tracing::debug!("moving waits: {why:?}");
                clock::sleep(if let TxnError::Retry(_) = why { RETRY_PAUSE } else { POLL_INTERVAL }).await;
            }
            None | Some(Ok(false)) => {
                balancer = Balancer::default();
                clock::tick(POLL_INTERVAL).await;
            }
        }
    }
}

/// Whether migration must pause. It writes every key to a log again, and must not use the disk space reserved
/// for reads and deletions.
fn lacks_space(node: &Gateway) -> bool {
    // An empty cluster is exempt: a new cluster serves only once it has its shards.
    let has_keys = || node.shards.all().iter().any(|shard| shard.shard_size().keys > 0);
    node.cluster.is_out_of_space() && has_keys() && !is_injected(Bug::MoveIgnoresDiskSpace)
}

/// Fails, with a warning, while the nodes of the target log cannot take `bytes` more.
fn check_target(node: &Gateway, way: (usize, usize), bytes: usize) -> Result<(), TxnError> {
    let checked = room::check_chunk(node, way, bytes);
    let warning = match &checked {
        Err(Pause::NoRoom(why)) => {
            Some(format!("slots do not move to log {} for lack of room: {why}", way.1))
        }
        Ok(()) | Err(Pause::Placement) => None,
    };
    node.cluster.set_process_warning(PAUSE_WARNING, warning);
    checked.or(Err(PAUSED))
}

/// Fails, with a warning, while one of these logs has other users than log 0.
fn check_users(node: &Gateway, logs: [usize; 2]) -> Result<(), TxnError> {
    let Some(log) = logs.into_iter().find(|log| !node.has_common_users([*log])) else { return Ok(()) };
    let warning = format!("slots do not move while log {log} has other users than log 0");
    node.cluster.set_process_warning(PAUSE_WARNING, Some(warning));
    Err(PAUSED)
}

/// Whether this node is responsible for migrating keys out of `shard`.
fn migrates_from(node: &Gateway, shard: usize) -> bool {
    let Some(shard) = node.shards.opened().get(shard).filter(|shard| !shard.is_non_hosting()) else {
        return false;
    };
    let is_non_hosting = |id| !shard.consensus().view().members.contains_key(&id);
    node.leads() || shard.leads() && node.replica.consensus().view().leader.is_some_and(is_non_hosting)
}

/// Executes the next step. Returns false if there is nothing to do.
#[expect(clippy::disallowed_methods, reason = "one node plans a migration, and the log has its steps")]
async fn step(node: &Rc<Gateway>) -> Result<bool, TxnError> {
    let (layout, wanted) = (Layout::of_logs(node), wanted_logs(node));
    let Layout { slot_map, plan } = &layout;
    let may_go = |(key, shard): &(&[u8], usize)| {
        migrates_from(node, *shard)
            && node.shards.opened()[*shard].with_keyspace(|k| k.bytes_of(key)) <= node.config.move_value_max()
    };
    let is_mine =
        |of: &&SlotMigration| slot_map.next_leg(of).map_or(node.leads(), |leg| migrates_from(node, leg.from));
    if !node.leads() && (slot_map.count() < wanted || plan.shards != wanted) {
        return Ok(false);
    } else if slot_map.count() < wanted {
        bootstrap_shard(node, slot_map, wanted).await?;
    } else if plan.shards != wanted {
        let (at, has_table) = (node.clone(), node.shards.table().is_some());
        let decide = move |layout: &mut Layout| {
            if wanted_logs(&at) != wanted || !layout.plan_for(wanted) {
                return Err(CommandError::fixed("ERR the number of shards has changed"));
            }
            if has_table {
                // The table decides where the keys go.
                layout.plan.moves.clear();
                return Ok(format!("there are to be {wanted} logs"));
            }
            Ok(format!("{} slots move: there are to be {wanted} shards", layout.slots_left()))
        };
        Layout::amend_logs(node, decide).await.map_err(TxnError::Failed)?;
    } else if let Some((key, from)) = slot_map.pins().find(may_go) {
        let (to, key) = (slot_map.unpinned_shard(key), key.to_vec());
        check_target(node, (from, to), node.shards.opened()[from].with_keyspace(|k| k.bytes_of(&key)))?;
        let slots = slot(&key)..slot(&key) + 1;
        migrate_chunk(node, &layout, (from, to), slots, move |from, to, slot_map| {
            Ok(from.pinned_key_chunk(to, slot_map, &key))
        })
        .await?;
    } else if let Some(of) = slot_map.in_progress().or(plan.moves.first()).filter(is_mine) {
        advance_migration(node, &layout, of.clone()).await?;
        if Layout::of_logs(node).slots_left() == 0 {
            tracing::info!(shards = wanted, "slot migration has finished");
        }
    } else if node.leads() && layout.slots_left() == 0 {
        return follow_table(node, slot_map).await.map_err(TxnError::Failed);
    } else {
        return Ok(false);
    }
    Ok(true)
}

/// Plans the migrations that merge the logs, or that divide them as the shard table says. When each shard has
/// its own log, removes the table. Returns false if there is nothing to do.
async fn follow_table(node: &Rc<Gateway>, slot_map: &SlotMap) -> Result<bool, CommandError> {
    let Some(target) = shard_table::target_of_logs(node) else { return Ok(false) };
    if !slot_map.moves_to(&target).is_empty() {
        let decide = move |layout: &mut Layout| {
            if layout.plan.moves.is_empty() && target.ranges().all(|(_, log)| log < layout.slot_map.count()) {
                layout.plan.moves = layout.slot_map.moves_to(&target);
            }
            Ok(format!("{} slots move between logs", layout.slots_left()))
        };
        return Layout::amend_logs(node, decide).await.map(|_| true);
    }
    match shard_table::stored(node).filter(|_| !shard_table::keeps_table(node)) {
        Some((_, old)) => shard_table::replace(node, &old, None).await,
        None => Ok(false),
    }
}

/// Bootstraps the next shard.
async fn bootstrap_shard(node: &Rc<Gateway>, slot_map: &SlotMap, wanted: usize) -> Result<(), TxnError> {
    let last = format!("{INITIAL_VOTERS_PREFIX}{}", wanted - 1);
    if !node.replica.with_keyspace(|k| k.metadata().contains_key(&last)) {
        let checked = check_may_open_logs(node);
        node.cluster.set_process_warning(PAUSE_WARNING, checked.clone().err());
        checked.or(Err(PAUSED))?;

        // Without a majority, the request would wait, and could follow a forced recovery with the lost nodes
        // as founders.
        if !node.cluster.consensus().is_current().await {
            return Err(TxnError::Failed(CommandError::fixed("ERR no majority answers")));
        }
        let line = [&b"\0divide"[..], &wanted.to_string().into_bytes(), &node.cluster.initial_members()];
        let answer = node.replica.write_internal(&line).await;
        if answer.starts_with(b"-") {
            return Err(TxnError::Failed(error_of(&answer)));
        }
        tracing::info!(from = slot_map.count(), to = wanted, "adding shards to the cluster");
    }
    let number = slot_map.count();
    // The transaction would be refused until the new log has the cluster version (R234).
    let level = node.replica.with_keyspace(|k| k.level().level);
    node.shards
        .running()
        .get(number)
        .filter(|new| new.with_keyspace(|k| k.level().level == level))
        .ok_or(CONFLICT)?;
    Layout::change(node, &[0, number], None, move |node, layout, steps, _| {
        layout.slot_map =
            (layout.slot_map.count() == number).then(|| layout.slot_map.with_new_shard()).ok_or(CONFLICT)?;
        steps.insert(number, node.replica.with_keyspace(|k| k.shard_bootstrap_steps(&layout.slot_map)));
        Ok(())
    })
    .await
}

/// Executes the next leg of a migration, or completes the migration if no leg is left.
async fn advance_migration(node: &Rc<Gateway>, layout: &Layout, of: SlotMigration) -> Result<(), TxnError> {
    let Some(leg) = layout.slot_map.next_leg(&of) else {
        let before = layout.clone();
        return Layout::change(node, &[0], None, move |_, layout, _, _| {
            check_unchanged(&before, layout)?;
            layout.slot_map = layout.slot_map.after(&of);
            Ok(())
        })
        .await;
    };
    // Each chunk checks this under its locks, but only after the scan of the whole source.
    check_users(node, [leg.from, leg.to])?;
    check_target(node, (leg.from, leg.to), room_for_chunk(node, leg.from))?;

    let from = &node.shards.opened()[leg.from];
    from.with_keyspace(|k| k.start_inventory(Some((layout.slot_map.clone(), leg.clone()))));
    while from.with_keyspace(|k| k.inventory_slice(SLICE_KEYS)) {
        tokio::task::yield_now().await;
    }
    let outcome = migrate_leg(node, layout.clone(), &of, (leg.from, leg.to)).await;
    from.with_keyspace(|k| k.start_inventory(None));
    outcome
}

/// Migrates chunks from one shard to another until the leg is finished or must stop.
async fn migrate_leg(
    node: &Rc<Gateway>,
    mut layout: Layout,
    of: &SlotMigration,
    way: (usize, usize),
) -> Result<(), TxnError> {
    let bytes_in_both =
        || [way.0, way.1].map(|log| node.shards.opened()[log].shard_size().bytes).iter().sum::<u64>();
    let at_start = bytes_in_both();

    while let Some(leg @ MigrationLeg { from, to, .. }) =
        layout.slot_map.next_leg(layout.slot_map.in_progress().unwrap_or(of))
        && (from, to) == way
        && migrates_from(node, from)
        && !lacks_space(node)
        && wanted_logs(node) == layout.plan.shards
    {
        let (bytes, value_max) = (chunk_bytes(node, from), node.config.move_value_max());
        // The size of a target on other nodes is a moment old. It lacks what has left the source since.
        let unreported = at_start.saturating_sub(bytes_in_both());
        check_target(node, way, room_for_chunk(node, from) + unreported as usize)?;

        let leg =
            node.shards.opened()[from].with_keyspace(|k| k.next_slots(&leg, bytes)).or(Err(CONFLICT))?;
        // The margin lets the chunk end with the last slot, unless that slot is large.
        layout.slot_map = migrate_chunk(node, &layout, way, leg.slots(), move |from, to, slot_map| {
            from.next_chunk(to, slot_map, &leg, (bytes + bytes / 8, value_max))
        })
        .await?;
    }
    Ok(())
}

/// The room that the next chunk needs in its target. A small `maxmemory` may be less than a full chunk.
fn room_for_chunk(node: &Gateway, from: usize) -> usize {
    chunk_bytes(node, from).min(node.shards.opened()[from].shard_size().bytes as usize)
}

/// The size of the next chunk from a shard.
fn chunk_bytes(node: &Gateway, from: usize) -> usize {
    let most = if locks_ranges(node, from) { CHUNK_BYTES } else { WHOLE_LOCK_CHUNK_BYTES };
    most.min(node.config.move_rate() / CHUNKS_PER_SECOND)
}

/// Migrates one chunk within `slots`. Then pauses if `move-rate` requires it, or if whole shards were locked.
async fn migrate_chunk(
    node: &Rc<Gateway>,
    before: &Layout,
    (from, to): (usize, usize),
    slots: Range<u16>,
    cut: impl FnOnce(&Keyspace, &Keyspace, &SlotMap) -> Result<MigrationChunk, ChunkError> + 'static,
) -> Result<SlotMap, TxnError> {
    let (began, before) = (Instant::now(), before.clone());
    let shards = [0, from, to];
    let moved = Layout::change(node, &shards, Some(slots), move |node, layout, steps, remote_reads| {
        remote_reads.check(node, [from, to])?;
        check_unchanged(&before, layout)?;
        // During a forced recovery, shard 0 may lack the last chunk.
        node.shards.is_newest(&layout.slot_map).then_some(()).ok_or(CONFLICT)?;
        // A log that has lost a migration still has the moved keys. The chunk's slot map would hide that.
        for log in [from, to] {
            let is_current = |own: &SlotMap| own.agrees_on(&layout.slot_map, log);
            remote_reads
                .with(node, log, |k| k.slot_map().is_some_and(is_current))
                .then_some(())
                .ok_or(PAUSED)?;
        }
        check_users(node, [from, to])?;

        let all = node.shards.opened();
        let chunk =
            all[from].with_keyspace(|from| remote_reads.with(node, to, |to| cut(from, to, &layout.slot_map)));
        Ok(chunk.map(|MigrationChunk { slot_map, steps: [here, there] }| {
            let bytes = there.len();
            steps.extend([(from, here), (to, there)]);
            layout.slot_map = slot_map.clone();
            (slot_map, bytes)
        }))
    });
    match moved.await? {
        Ok((slot_map, bytes)) => {
            let due = Duration::from_secs_f64(bytes as f64 / node.config.move_rate() as f64);
            let (took, rate) = (began.elapsed(), node.config.move_rate());
            if !locks_ranges(node, from) {
                clock::sleep(took.min(POLL_INTERVAL)).await;
            }
            while began.elapsed() < due && node.config.move_rate() == rate {
                clock::sleep(due.saturating_sub(began.elapsed()).min(POLL_INTERVAL)).await;
            }
            Ok(slot_map)
        }
        Err(ChunkError::NoInventory) => Err(CONFLICT),
        Err(ChunkError::TooLarge) => {
            tracing::warn!(
                "slot migration is stalled: too many values are larger than move-value-max. Raise it or \
                 shrink the values"
            );
            clock::sleep(STALLED_PAUSE).await;
            Err(CONFLICT)
        }
    }
}

/// Fails with a retry if another node has migrated or cancelled anything since `before` was read.
fn check_unchanged(before: &Layout, now: &Layout) -> Result<(), TxnError> {
    let is_same = before.slot_map.epoch() == now.slot_map.epoch()
        && before.plan.moves.first() == now.plan.moves.first();
    is_same.then_some(()).ok_or(CONFLICT)
}
