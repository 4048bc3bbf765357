//! SAVE, BGSAVE, BGREWRITEAOF, LASTSAVE. What is acknowledged is in the log; snapshots are taken without being asked. These
//! write one at once, on this node.

use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::{CommandError, Reply};
use quorate_replica::Replica;

use super::{Answer, Cx};
use crate::connection::Connection;
use crate::node::Node;

/// How often a snapshot that is waited for is looked at.
const LOOK: Duration = Duration::from_millis(2);
/// Consensus passes over a request that comes before it has heard of the last snapshot's end.
const ASK_AGAIN: Duration = Duration::from_millis(100);
/// When none is being written after this long, the disk is at fault.
const LIMIT: Duration = Duration::from_secs(10);

const NO_ROOM: CommandError = CommandError::fixed("ERR there is no room on this node's disk for a snapshot");

/// Writes a snapshot that holds everything this node has applied, and waits until it is durable.
pub(crate) async fn write_snapshot(node: &Node) -> Result<(), CommandError> {
    for replica in node.shards.all() {
        write_one(replica).await?;
    }
    Ok(())
}

pub(super) async fn write_one(replica: &Replica) -> Result<(), CommandError> {
    // One that is under way may have begun before what the client has just written.
    write_until(replica, replica.stats().snapshots + 1 + replica.snapshots_under_way()).await
}

/// Has snapshots written until the shard has counted so many.
pub(super) async fn write_until(replica: &Replica, wanted: u64) -> Result<(), CommandError> {
    const FAILED: CommandError = CommandError::fixed("ERR no snapshot could be written, see the node's log");
    let mut asked: Option<(u64, Instant)> = None;
    let mut deadline = Instant::now() + LIMIT;
    while replica.stats().snapshots < wanted && !replica.is_guest() {
        let written = replica.stats().snapshots;
        if replica.is_snapshotting() {
            deadline = Instant::now() + LIMIT;
        } else if asked.is_none_or(|(then, at)| then != written || at.elapsed() >= ASK_AGAIN) {
            asked = Some((written, Instant::now()));
            if !replica.snapshot() {
                return Err(NO_ROOM);
            }
        }
        if Instant::now() >= deadline {
            return Err(FAILED);
        }
        clock::sleep(LOOK).await;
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

/// Asks for a snapshot of each shard. False: the disk has no room for one.
fn begin_snapshots(cx: &Cx<'_>) -> bool {
    cx.node.shards.all().iter().all(Replica::snapshot)
}

/// `BGSAVE [SCHEDULE]`
pub(super) fn bgsave(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Answer {
    match &args[1..] {
        [] => {}
        [option] if option.eq_ignore_ascii_case(b"schedule") => {}
        _ => return Err(CommandError::SYNTAX),
    }
    if !begin_snapshots(cx) {
        return Err(NO_ROOM);
    }
    reply.simple("Background saving started");
    Ok(())
}

/// `BGREWRITEAOF`: what a rewritten file would replace is replaced by a snapshot.
pub(super) fn bgrewriteaof(cx: &Cx<'_>, reply: &mut Reply<'_>) -> Answer {
    if !begin_snapshots(cx) {
        return Err(NO_ROOM);
    }
    reply.simple("Background append only file rewriting started");
    Ok(())
}

/// `LASTSAVE`: in seconds since 1970. The start counts as one, as in Redis.
pub(super) fn lastsave(cx: &Cx<'_>, reply: &mut Reply<'_>) -> Answer {
    let last =
        cx.node.shards.all().iter().filter(|shard| !shard.is_guest()).map(Replica::last_snapshot_ms).min();
    reply.int((last.unwrap_or_default() / 1000) as i64);
    Ok(())
}
