//! SAVE, BGSAVE, BGREWRITEAOF and LASTSAVE.
//!
//! Acknowledged writes are already in the log, and snapshots are taken automatically. These commands force a
//! snapshot on this node.

use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::{CommandError, Reply};
use quorate_replica::Replica;

use super::{CommandResult, Cx};
use crate::connection::Connection;
use crate::node::Node;

/// How often to check whether a snapshot has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The interval for repeating a request. The Raft side ignores one that arrives before it has learned that
/// the last snapshot finished.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// If no snapshot has started after this long, the disk is assumed to have failed.
const START_TIMEOUT: Duration = Duration::from_secs(10);

const NO_DISK_SPACE: CommandError =
    CommandError::fixed("ERR there is no room on this node's disk for a snapshot");

/// Writes a snapshot of everything that this node has applied, and waits until it is durable.
pub(crate) async fn write_snapshot(node: &Node) -> Result<(), CommandError> {
    for replica in node.shards.all() {
        write_one(replica).await?;
    }
    Ok(())
}

pub(super) async fn write_one(replica: &Replica) -> Result<(), CommandError> {
    // A snapshot in progress may have started before the client's last write.
    write_until(replica, replica.stats().snapshots + 1 + replica.snapshots_in_progress()).await
}

/// Requests snapshots until the shard's snapshot counter reaches `wanted`.
pub(super) async fn write_until(replica: &Replica, wanted: u64) -> Result<(), CommandError> {
    const FAILED: CommandError = CommandError::fixed("ERR no snapshot could be written, see the node's log");
    let mut asked: Option<(u64, Instant)> = None;
    let mut deadline = Instant::now() + START_TIMEOUT;
    replica.allow_snapshot_retry();
    while replica.stats().snapshots < wanted && !replica.is_non_hosting() {
        let written = replica.stats().snapshots;
        if replica.is_snapshotting() {
            deadline = Instant::now() + START_TIMEOUT;
        } else if asked.is_none_or(|(then, at)| then != written || at.elapsed() >= RETRY_INTERVAL) {
            asked = Some((written, Instant::now()));
            if !replica.snapshot() {
                let has_other_cause = replica.snapshot_failure().is_some_and(|why| !why.contains("No space"));
                return Err(if has_other_cause { FAILED } else { NO_DISK_SPACE });
            }
        }
        if Instant::now() >= deadline {
            return Err(FAILED);
        }
        clock::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// `SAVE`
pub(super) async fn save(node: Rc<Node>, connection: Rc<Connection>) {
    let result = write_snapshot(&node).await;
    connection.reply(&mut |reply| match &result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    });
}

/// Requests a snapshot of each shard. Returns false if there is not enough disk space.
fn begin_snapshots(cx: &Cx<'_>) -> bool {
    cx.node.shards.all().iter().for_each(Replica::allow_snapshot_retry);
    cx.node.shards.all().iter().all(Replica::snapshot)
}

/// `BGSAVE [SCHEDULE]`
pub(super) fn bgsave(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    match &args[1..] {
        [] => {}
        [option] if option.eq_ignore_ascii_case(b"schedule") => {}
        _ => return Err(CommandError::SYNTAX),
    }
    if !begin_snapshots(cx) {
        return Err(NO_DISK_SPACE);
    }
    reply.simple("Background saving started");
    Ok(())
}

/// `BGREWRITEAOF`: a snapshot compacts the log, as an AOF rewrite would.
pub(super) fn bgrewriteaof(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    if !begin_snapshots(cx) {
        return Err(NO_DISK_SPACE);
    }
    reply.simple("Background append only file rewriting started");
    Ok(())
}

/// `LASTSAVE`, in Unix seconds. As in Redis, the start of the node counts as a save.
pub(super) fn lastsave(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let last = cx
        .node
        .shards
        .all()
        .iter()
        .filter(|shard| !shard.is_non_hosting())
        .map(Replica::last_snapshot_ms)
        .min();
    reply.int((last.unwrap_or_default() / 1000) as i64);
    Ok(())
}
