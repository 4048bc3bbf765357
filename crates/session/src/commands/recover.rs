//! QUORATE RECOVER: lists the logs that have lost their majority, and continues them from their surviving
//! copies. QUORATE LOAD: stores the keys of a restore.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::shards::quorum_loss::LostLog;
use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::{CommandError, INITIAL_VOTERS_PREFIX, Keyspace, Reply, SlotMap};
use quorate_replica::{Admin, Failure, NodeId, Outcome};

use super::count;
use super::table::Task;
use crate::node::Node;

const USAGE: CommandError = CommandError::fixed("ERR usage: QUORATE RECOVER [ACCEPT-LOSS [node-id ...]]");
const NOT_OPEN: CommandError = CommandError::fixed("a new log is not open yet");
/// How long each step after the forced membership is retried.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the reply waits until this node has stored that it is trusted again.
const TRUST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(super) async fn execute(Task { node, connection, args, .. }: Task) {
    let mut slot_map = node.shards.slot_map();
    let outcome = match &args[2..] {
        [] => Ok(node.cluster.lost_logs().await),
        [word, ids @ ..] if word.eq_ignore_ascii_case(b"accept-loss") => {
            match ids.iter().map(|id| count(id)).collect::<Result<Vec<_>, _>>() {
                Ok(ids) => accept_loss(&node, &ids, &mut slot_map).await,
                Err(_) => Err(USAGE),
            }
        }
        _ => Err(USAGE),
    };
    connection.reply(&mut |reply| match &outcome {
        Ok(logs) => {
            // After a restart, a node may open the other logs only once log 0 commits again.
            let stored = node.cluster.consensus().log().shards().len();
            let unopened = node.cluster.groups().len()..if logs.is_empty() { 0 } else { stored };
            reply.array(logs.len() + unopened.len());
            logs.iter().for_each(|log| describe(log, &slot_map, reply));
            unopened.for_each(|log| describe_unopened(log, reply));
        }
        Err(error) => reply.error(error),
    });
}

pub(super) async fn load(Task { node, connection, args, .. }: Task) {
    let outcome =
        async { quorate_txn::load_keys(&node.gateway, &args[2], count(&args[3])?, &args[4]).await }.await;
    connection.reply(&mut |reply| match &outcome {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    });
}

fn describe_unopened(log: usize, reply: &mut Reply<'_>) {
    reply.map(4);
    reply.bulk(b"log");
    reply.count(log);
    for list in ["missing-voters", "copies"] {
        reply.bulk(list.as_bytes());
        reply.array(0);
    }
    reply.bulk(b"lost-slots");
    reply.bulk(b"unknown");
}

fn describe(log: &LostLog, slot_map: &SlotMap, reply: &mut Reply<'_>) {
    reply.map(4);
    reply.bulk(b"log");
    reply.count(log.log);
    reply.bulk(b"missing-voters");
    reply.array(log.missing.len());
    log.missing.iter().for_each(|id| reply.int(*id as i64));
    reply.bulk(b"copies");
    reply.array(log.copies.len());
    for copy in &log.copies {
        let (term, index) = copy.last;
        let fields = [
            ("node", copy.node),
            ("last-term", term),
            ("last-index", index),
            ("lacks-at-least", log.seen() - index),
            ("has-data", copy.has_data.into()),
        ];
        reply.map(fields.len());
        for (field, number) in fields {
            reply.bulk(field.as_bytes());
            reply.int(number as i64);
        }
    }
    reply.bulk(b"lost-slots");
    reply.bulk(if log.has_data() { String::new() } else { slot_map.slots_text(log.log) }.as_bytes());
}

/// Every step can be repeated, so running the command again completes an interrupted recovery. Sets
/// `slot_map` to the map by which slots were given up.
async fn accept_loss(
    node: &Rc<Node>,
    lost: &[NodeId],
    slot_map: &mut Arc<SlotMap>,
) -> Result<Vec<LostLog>, CommandError> {
    node.cluster.begin_recovery(lost).await.map_err(|why| CommandError::new(format!("ERR {why}")))?;
    let force = async || {
        node.cluster.force_lost_logs(lost).await.map_err(|why| CommandError::new(format!("ERR {why}")))
    };
    let (opened, gateway) = (node.cluster.groups().len(), &node.gateway);
    let mut logs = force().await?;
    retry(async || quorate_txn::read_barrier(gateway, [0]).await).await?;
    retry(async || write_barrier(node).await).await?;
    // The entries that log 0 has committed just now may announce new logs, whose founders include the lost
    // nodes.
    let founded =
        |k: &Keyspace| k.metadata().keys().filter(|name| name.starts_with(INITIAL_VOTERS_PREFIX)).count();
    let announced = 1 + node.replica.with_keyspace(founded);
    if announced > opened {
        let is_open = async || (node.cluster.groups().len() >= announced).then_some(()).ok_or(NOT_OPEN);
        logs.extend(
            retry(async || {
                is_open().await?;
                force().await
            })
            .await?,
        );
    }
    // Both surveys list a log that was open and has no copy.
    logs.sort_by_key(|log| log.log);
    logs.dedup_by_key(|log| log.log);
    if !logs.iter().all(LostLog::has_data) {
        *slot_map = give_up_slots(node, &logs, lost).await?;
        retry(async || force().await?.iter().all(LostLog::has_data).then_some(()).ok_or(NOT_OPEN)).await?;
    }
    retry(async || quorate_txn::read_barrier(gateway, 0..node.shards.all().len()).await).await?;
    retry(async || node.cluster.until_fork_completes().await.map_err(CommandError::new)).await?;
    for id in lost {
        retry(async || {
            if !node.cluster.view().members.contains_key(id) {
                return Ok(());
            }
            match node.cluster.admin(Admin::Remove(*id)).await {
                Outcome::Failed(why) | Outcome::Refused(why) => Err(CommandError::new(why)),
                _ => Ok(()),
            }
        })
        .await?;
    }
    if node.shards.is_multi_shard() {
        for shard in (0..node.shards.all().len()).filter(|_| !is_injected(Bug::RecoveredShardKeepsLocks)) {
            retry(async || quorate_txn::resolve_all_locks(gateway, shard).await).await?;
        }
        if !is_injected(Bug::RecoverySkipsResync) {
            retry(async || quorate_rebalance::resync_shards(gateway).await).await?.map_err(|why| {
                CommandError::new(format!(
                    "ERR the recovery is not finished: {why}. See the runbook \"Volume restore\""
                ))
            })?;
        }
    }

    // While this node is distrusted, a restart or a new log would need another recovery. An absent host of a
    // log can prolong that.
    let began = Instant::now();
    while node.cluster.consensus().identity().is_distrusted() {
        if began.elapsed() > TRUST_TIMEOUT {
            tracing::warn!(
                "not all logs of this node have caught up: a restart now may need another recovery"
            );
            break;
        }
        clock::sleep(RETRY_PAUSE).await;
    }
    Ok(logs)
}

/// Waits until log 0 has applied the writes of this node that waited for a majority.
async fn write_barrier(node: &Node) -> Result<(), CommandError> {
    // A witness sends no writes.
    if node.cluster.is_witness() {
        return Ok(());
    }

    let reply = node.replica.write_internal(&[b"PING"]).await;
    // After these failures an earlier write may still commit. A lock is no reason to wait, because only a
    // later step resolves it.
    let mut errors =
        [Failure::NoQuorum, Failure::Unknown, Failure::Overloaded].map(Failure::error).into_iter();
    errors.find(|error| reply == format!("-{}\r\n", error.text()).as_bytes()).map_or(Ok(()), Err)
}

/// Gives this node an empty copy of each log that has none (R200). Returns the slot map of those copies.
async fn give_up_slots(node: &Node, logs: &[LostLog], lost: &[NodeId]) -> Result<Arc<SlotMap>, CommandError> {
    let without_copy = || logs.iter().filter(|log| !log.has_data());
    // The target of a migration learns before log 0 that slots have left the lost log.
    let others = || (0..node.shards.all().len()).filter(|n| without_copy().all(|log| log.log != *n));
    retry(async || {
        node.shards.is_newest(&node.shards.slot_map()).then_some(()).ok_or(NOT_OPEN)?;
        quorate_txn::read_barrier(&node.gateway, others()).await
    })
    .await?;
    let slot_map = node.shards.slot_map();
    for log in without_copy() {
        let empty = node.replica.with_keyspace(|k| k.empty_shard(log.log, &slot_map));
        let slots = slot_map.slots_text(log.log);
        tracing::warn!(
            log = log.log,
            slots,
            "forced recovery: the log has no copy, and continues without its keys"
        );
        node.cluster
            .give_up_log(log, lost, empty)
            .await
            .map_err(|why| CommandError::new(format!("ERR {why}")))?;
    }
    Ok(slot_map)
}

async fn retry<T>(step: impl AsyncFn() -> Result<T, CommandError>) -> Result<T, CommandError> {
    let began = Instant::now();
    loop {
        match step().await {
            Err(error) if began.elapsed() > STEP_TIMEOUT => {
                let why =
                    format!("TRYAGAIN recovery is not finished: {}. Run the command again", error.text());
                return Err(CommandError::new(why));
            }
            Err(_) => clock::sleep(RETRY_PAUSE).await,
            done => return done,
        }
    }
}
