//! WAIT, WAITAOF, SHUTDOWN.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{Instant, clock};
use quorate_keyspace::{CommandError, Reply, UnblockReason};

use super::{CommandResult, Cx};
use crate::connection::Connection;
use crate::node::Node;

/// How long WAITAOF waits for a node to fsync before it asks again.
const SYNC_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// How often WAIT polls.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

fn timeout(arg: &[u8]) -> Result<Option<Duration>, CommandError> {
    let n = quorate_resp::parse_integer(arg)
        .ok_or(CommandError::fixed("ERR timeout is not an integer or out of range"))?;
    let ms = u64::try_from(n).map_err(|_| CommandError::fixed("ERR timeout is negative"))?;
    Ok((ms > 0).then(|| Duration::from_millis(ms)))
}

pub(super) fn number(arg: &[u8]) -> Result<i64, CommandError> {
    let n = quorate_resp::parse_integer(arg).ok_or(CommandError::NOT_AN_INTEGER)?;
    if n < 0 { Err(CommandError::fixed("ERR value is out of range, must be positive")) } else { Ok(n) }
}

/// Waits until `wanted` other replicas have the connection's last write in their logs. Returns how many have
/// it.
async fn replicas(node: &Node, connection: &Connection, wanted: i64, limit: Option<Duration>) -> i64 {
    let deadline = limit.map(|l| Instant::now() + l);
    let written = node.written_by(connection);
    loop {
        let of_shards = node.shards.all().iter().zip(&written);
        let of_shards = join_all(of_shards.map(|(shard, index)| shard.replicas_with(*index))).await;
        let have = of_shards.into_iter().min().unwrap_or(0);
        let late = deadline.is_some_and(|d| Instant::now() >= d);
        if have >= wanted || late || is_cancelled(connection) {
            return have;
        }
        clock::sleep(POLL_INTERVAL).await;
    }
}

/// Like [`replicas`], but asks the replicas to fsync and counts only those that have.
async fn synced_replicas(node: &Node, connection: &Connection, wanted: i64, limit: Option<Duration>) -> i64 {
    let deadline = limit.map(|l| Instant::now() + l);
    let written = node.written_by(connection);
    let mut have = 0;
    loop {
        let left = deadline
            .map_or(SYNC_REQUEST_TIMEOUT, |d| d.duration_since(Instant::now()).min(SYNC_REQUEST_TIMEOUT));
        let of_shards = node.shards.all().iter().zip(&written);
        let of_shards = of_shards.map(|(shard, index)| shard.replicas_synced(*index, wanted.max(1), left));
        // The last request may get too little time for an answer. Earlier answers still hold, because those
        // copies are on disk.
        have = have.max(join_all(of_shards).await.into_iter().min().unwrap_or(0));
        let late = deadline.is_some_and(|d| Instant::now() >= d);
        if have >= wanted || late || is_cancelled(connection) {
            return have;
        }
        clock::sleep(POLL_INTERVAL).await;
    }
}

/// Whether the client has disconnected or was unblocked.
fn is_cancelled(connection: &Connection) -> bool {
    connection.closing.get() || connection.input.is_closed() || connection.blocking.unblocked.get().is_some()
}

/// Marks a connection as waiting for replicas until it is dropped.
struct WaitGuard<'a>(&'a Connection);

impl<'a> WaitGuard<'a> {
    fn begin(connection: &'a Connection) -> Self {
        connection.blocking.unblocked.set(None);
        connection.blocking.awaits_replicas.set(true);
        Self(connection)
    }

    /// The error that CLIENT UNBLOCK has requested in place of the reply, if any.
    fn error(&self) -> CommandResult {
        match self.0.blocking.unblocked.get() {
            Some(UnblockReason::Error) if self.0.disconnect.get().is_some() => {
                Err(CommandError::fixed("UNBLOCKED the writes are not confirmed: this node has no quorum"))
            }
            Some(UnblockReason::Error) => {
                Err(CommandError::fixed("UNBLOCKED client unblocked via CLIENT UNBLOCK"))
            }
            _ => Ok(()),
        }
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.0.blocking.awaits_replicas.set(false);
    }
}

/// Closes the connection without a reply, as Redis does, if the client has closed its sending side and would
/// have to wait. Returns whether it did.
fn close_if_abandoned(connection: &Connection, wanted: i64, have: i64) -> bool {
    let ends = have < wanted && connection.input.is_closed();
    if ends {
        connection.quit.set(true);
    }
    ends
}

fn finish(connection: &Connection, result: CommandResult) {
    if let Err(error) = result {
        connection.reply(&mut |reply| reply.error(&error));
    }
}

/// Parses the arguments of WAIT: the number of replicas and the timeout.
fn parse_wait(args: &[impl AsRef<[u8]>]) -> Result<(i64, Option<Duration>), CommandError> {
    let wanted = quorate_resp::parse_integer(args[1].as_ref()).ok_or(CommandError::NOT_AN_INTEGER)?;
    Ok((wanted, timeout(args[2].as_ref())?))
}

/// Parses the arguments of WAITAOF: the number of replicas and the timeout. `numlocal` is validated and
/// otherwise ignored.
fn parse_waitaof(args: &[impl AsRef<[u8]>]) -> Result<(i64, Option<Duration>), CommandError> {
    let local = quorate_resp::parse_integer(args[1].as_ref()).ok_or(CommandError::NOT_AN_INTEGER)?;
    if !(0..=1).contains(&local) {
        return Err(CommandError::fixed("ERR value is out of range, value must between 0 and 1"));
    }
    Ok((number(args[2].as_ref())?, timeout(args[3].as_ref())?))
}

pub(super) async fn wait(node: Rc<Node>, connection: Rc<Connection>, args: Vec<Vec<u8>>) {
    let (wanted, limit) = match parse_wait(&args) {
        Ok(parsed) => parsed,
        Err(error) => return finish(&connection, Err(error)),
    };
    let guard = WaitGuard::begin(&connection);
    let have = replicas(&node, &connection, wanted, limit).await;
    if close_if_abandoned(&connection, wanted, have) {
        return;
    }
    if let Err(error) = guard.error() {
        return finish(&connection, Err(error));
    }
    connection.reply(&mut |reply| reply.int(have));
}

async fn is_stored_by_standby(node: &Node, connection: &Connection) -> bool {
    // A connection without writes may replace a broken one, so it waits for everything that is committed.
    if connection.position.has_unindexed_write.get() || connection.position.written.get() == 0 {
        if quorate_txn::read_barrier(&node.gateway, 0..1).await.is_err() {
            return false;
        }
        connection.position.written.set(node.replica.with_keyspace(|k| k.index()));
        connection.position.has_unindexed_write.set(false);
    }
    node.cluster.is_stored_by_standby(connection.position.written.get()).await
}

/// `WAIT numregions timeout` of QUORATE REGION: replies with the number of other regions that have the
/// connection's last write.
pub(super) async fn wait_for_region(node: &Node, connection: &Connection, args: &[Vec<u8>]) {
    let (wanted, limit) = match parse_wait(args) {
        Ok(parsed) => parsed,
        Err(error) => return finish(connection, Err(error)),
    };
    let (guard, mut have) = (WaitGuard::begin(connection), 0);
    let mut is_void = false;
    let waiting = async {
        let mut needed = None;
        loop {
            if needed.is_none() && node.placement().is_some() {
                needed = node.changesets_of_writes(connection).await;
            }
            let count = match &needed {
                Some(needed) => {
                    let is_checked = node.check_receipts(connection).await;
                    node.confirmations(connection, needed).map(|count| if is_checked { count } else { 0 })
                }
                None if node.placement().is_some() => Some(0),
                None => Some(i64::from(is_stored_by_standby(node, connection).await)),
            };
            (have, is_void) = (count.unwrap_or(0), count.is_none());
            if have >= wanted || is_void || is_cancelled(connection) {
                return;
            }
            clock::sleep(POLL_INTERVAL).await;
        }
    };
    match limit {
        Some(limit) => drop(quorate_env::timeout(limit, waiting).await),
        None => waiting.await,
    }
    if is_void || !close_if_abandoned(connection, wanted, have) {
        finish(connection, guard.error().map(|()| connection.reply(&mut |reply| reply.int(have))));
    }
}

/// WAITAOF counts only fsynced copies. It always syncs the local log, because the majority that acknowledged
/// a write may not include this node.
pub(super) async fn waitaof(node: Rc<Node>, connection: Rc<Connection>, args: Vec<Vec<u8>>) {
    let (wanted, limit) = match parse_waitaof(&args) {
        Ok(parsed) => parsed,
        Err(error) => return finish(&connection, Err(error)),
    };
    let guard = WaitGuard::begin(&connection);
    let local = node.replica.sync_log().await;
    let have = synced_replicas(&node, &connection, wanted, limit).await;
    if close_if_abandoned(&connection, wanted, have) {
        return;
    }
    if let Err(error) = guard.error() {
        return finish(&connection, Err(error));
    }
    connection.reply(&mut |reply| {
        reply.array(2);
        reply.int(local.into());
        reply.int(have);
    });
}

/// The number of replicas known to have the connection's last write, without waiting. Only the leader knows
/// of any.
fn replicas_now(cx: &Cx<'_>) -> i64 {
    if cx.node.shards.is_multi_shard() {
        // Other nodes lead some of the shards.
        return 0;
    }
    let view = cx.view();
    let (me, index) = (cx.node.cluster.node_id(), cx.connection.position.written.get());
    let others = view.matched.iter().filter(|(id, _)| view.is_leader && **id != me);
    others.filter(|(_, matched)| **matched >= index).count() as i64
}

/// WAIT within a transaction does not wait.
pub(super) fn wait_now(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    parse_wait(args)?;
    reply.int(replicas_now(cx));
    Ok(())
}

/// WAITAOF within a transaction: nothing is known to be synced without waiting.
pub(super) fn waitaof_now(_: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    parse_waitaof(args)?;
    reply.array(2);
    reply.int(0);
    reply.int(0);
    Ok(())
}

/// `SHUTDOWN [NOSAVE|SAVE] [NOW] [FORCE] [ABORT]`: transfers leadership, closes the log and exits.
pub(super) async fn shutdown(node: Rc<Node>, connection: Rc<Connection>, args: Vec<Vec<u8>>) {
    for option in &args[1..] {
        match option.to_ascii_lowercase().as_slice() {
            b"nosave" | b"save" | b"force" => {}
            b"now" => node.cluster.skip_drain(),
            b"abort" => {
                let error = CommandError::fixed("ERR No shutdown in progress.");
                return finish(&connection, Err(error));
            }
            _ => return finish(&connection, Err(CommandError::SYNTAX)),
        }
    }
    node.shutdown.notify_one();
    connection.closing.set(true);
}
