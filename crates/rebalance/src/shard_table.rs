//! Shards that share one log: maintains the [`ShardTable`] and the advertised replicas, and plans the
//! migrations that merge or split logs.
//!
//! While the table exists, it is the layout that clients and operators see, and the logs converge on a
//! [target](target_of_logs). To merge logs, the leader first copies their layout into a table and then
//! migrates all keys to log 0. To split a log, it migrates the keys as the table says and then removes the
//! table. Either way no key changes its shard. With `shard-groups`, the table stays, and the target divides
//! its shards among the logs of the groups.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quorate_cluster::shards::advertised::{Advertiser, STOPPING_PREFIX};
use quorate_env::clock;
use quorate_keyspace::{
    ADVERTISED_SETTING, CommandError, Keyspace, SHARD_TABLE_SETTING, ShardTable, SlotMap,
};
use quorate_replica::Timing;
use quorate_txn::Gateway;
use quorate_txn::two_phase_commit::error_of;

use crate::slot_map::Layout;

/// How often the leader checks the table and the advertised replicas.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause between two slices of a recount.
const RECOUNT_PAUSE: Duration = Duration::from_millis(1);

/// Whether shards are to share logs: one log, or one for each group.
pub(crate) fn keeps_table(node: &Gateway) -> bool {
    (node.config.shares_logs() && !node.config.spreads_shards() || node.config.groups() > 0)
        && node.replica.with_keyspace(|k| k.level().shares_logs)
}

/// The number of logs that are to be in use.
pub(crate) fn wanted_logs(node: &Gateway) -> usize {
    if keeps_table(node) { node.config.groups() + 1 } else { node.config.shards() }
}

/// The assignment of keys to logs that the cluster converges on while it has a table.
pub(crate) fn target_of_logs(node: &Gateway) -> Option<SlotMap> {
    node.shards.table().map(|table| match (keeps_table(node), node.config.groups()) {
        (true, 0) => SlotMap::default(),
        (true, groups) => table.in_groups(node.config.shards(), groups),
        (false, _) => SlotMap::clone(&table),
    })
}

/// The stored table, which may be stale, and its text.
pub(crate) fn stored(node: &Gateway) -> Option<(ShardTable, Vec<u8>)> {
    let text = node.replica.with_keyspace(|k| k.metadata().get(SHARD_TABLE_SETTING).cloned())?;
    Some((ShardTable::parse(&text)?, text))
}

/// Replaces the table if its text is still `old`. Returns whether it was.
pub(crate) async fn replace(
    node: &Gateway,
    old: &[u8],
    new: Option<ShardTable>,
) -> Result<bool, CommandError> {
    let new = new.map(|table| table.to_string()).unwrap_or_default();
    let reply = node.replica.write_internal(&[b"\0table", old, new.as_bytes()]).await;
    if reply.starts_with(b"-") { Err(error_of(&reply)) } else { Ok(reply.starts_with(b":1")) }
}

/// Whether the table has yet to be created, or adapted to the parameter `shards`.
pub(crate) fn is_outdated(node: &Gateway) -> bool {
    // The count begins the second line. This runs several times a second, so it does not parse the table.
    let count = |k: &Keyspace| {
        let plan = k.metadata().get(SHARD_TABLE_SETTING)?.split(|byte| *byte == b'\n').nth(1)?;
        std::str::from_utf8(plan).ok()?.parse::<usize>().ok()
    };
    match node.replica.with_keyspace(count) {
        Some(count) => node.config.shards() != count,
        None => {
            keeps_table(node)
                && (node.config.shards().max(wanted_logs(node)) > 1 || node.shards.is_multi_shard())
        }
    }
}

/// Background task: the leader of log 0 maintains the table and the advertised replicas, and every node
/// counts the keys of each shard.
pub(crate) async fn run_table(node: Rc<Gateway>) {
    let (mut advertisers, mut is_counting) = (BTreeMap::new(), false);
    loop {
        if node.leads()
            && is_outdated(&node)
            && let Err(why) = resize(&node).await
        {
            tracing::debug!("the shard table is not updated yet: {why:?}");
        }
        let table = node.shards.table();
        if node.leads() && table.is_some() {
            advertise(&node, &mut advertisers).await;
        } else {
            advertisers.clear();
        }
        if std::mem::replace(&mut is_counting, table.is_some()) && table.is_none() {
            node.shards.all().iter().for_each(|log| log.with_keyspace(Keyspace::forget_shard_counts));
        }
        let is_recounting =
            node.shards.table().is_some_and(|table| node.shards.keys_by_shard(&table).is_none());
        if is_recounting { clock::sleep(RECOUNT_PAUSE) } else { clock::tick(POLL_INTERVAL) }.await;
    }
}

/// Creates the table from the layout of the logs, or gives it the number of shards that the parameter says.
async fn resize(node: &Gateway) -> Result<(), CommandError> {
    let (mut layout, wanted) = (Layout::of(node), node.config.shards());
    let old = stored(node).map(|(_, text)| text).unwrap_or_default();
    while layout.slot_map.count() < wanted {
        layout.slot_map = layout.slot_map.with_new_shard();
    }
    let what = match layout.plan_for(wanted) {
        true => format!("{} slots move: there are to be {wanted} shards", layout.slots_left()),
        false => "the shards share one log from now on".to_owned(),
    };
    layout.plan.record(node.now_ms(), what.clone());
    if replace(node, &old, Some(ShardTable::after(&layout.slot_map, layout.plan))).await? {
        tracing::info!("{what}");
    }
    Ok(())
}

/// Writes the advertised replicas to the log if they should change. A single shard has none, so its clients
/// are sent to the leader.
async fn advertise(node: &Gateway, advertisers: &mut BTreeMap<usize, Advertiser>) {
    let count = Some(node.config.shards()).filter(|count| *count > 1).unwrap_or(0);
    let silence = Timing::from(&node.config).election.1;
    let is_stopping =
        |id| node.replica.with_keyspace(|k| k.metadata().contains_key(&format!("{STOPPING_PREFIX}{id}")));
    let mut shards_by_log = BTreeMap::<usize, Vec<usize>>::new();
    for (shard, log) in node.shards.logs_of_table().into_iter().take(count).enumerate() {
        shards_by_log.entry(if node.config.spreads_shards() { log } else { 0 }).or_default().push(shard);
    }
    let mut chosen = vec![node.cluster.node_id(); count];
    for (log, shards) in shards_by_log {
        let (current, log_view) =
            (|at: usize| node.shards.advertised(shards[at]), node.shards.opened()[log].consensus().view());
        let view = if log == 0 { node.cluster.view() } else { log_view };
        let ids = advertisers.entry(log).or_default().choose(
            &node.cluster,
            &view,
            shards.len(),
            current,
            is_stopping,
            silence,
        );
        shards.iter().zip(ids).for_each(|(shard, id)| chosen[*shard] = id);
    }
    if (0..=count).any(|shard| node.shards.advertised(shard) != chosen.get(shard).copied()) {
        let ids = chosen.iter().map(u64::to_string).collect::<Vec<_>>().join(" ");
        node.replica
            .write_internal(&[b"\0directory.set", ADVERTISED_SETTING.as_bytes(), ids.as_bytes()])
            .await;
    }
}
