//! Redis replicas: Redis or Valkey servers, and tools that use PSYNC, which replicate from this node.
//!
//! [`attach`] handles the handshake and the full synchronization. This module streams the changes afterwards.
//! Nothing runs or is recorded while no replica is connected, so there is no replication backlog: every
//! reconnect needs a full synchronization.

pub(crate) mod attach;

use std::cell::{Cell, RefCell};
use std::fmt::{Display, Write};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Charge, Instant, clock};
use quorate_keyspace::command::Command;
use quorate_keyspace::psync::{MemberTtls, Merge};

use crate::connection::Connection;
use crate::node::Node;
use crate::stats::totals::ReplicationTotals;

/// How often changes are sent.
const STREAM_INTERVAL: Duration = Duration::from_millis(5);
/// How often a healthy node pings its Redis replicas.
const PING_EVERY: Duration = Duration::from_secs(5);
const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";

/// The options that a client has set with REPLCONF.
#[derive(Clone, Copy, Default)]
pub(crate) struct ReplconfOptions {
    port: u16,
    /// `capa eof`: it accepts an RDB file with an end marker instead of a length.
    capa_eof: bool,
    rdb_only: bool,
    only_functions: bool,
}

struct RedisReplica {
    connection: Rc<Connection>,
    /// SYNC or PSYNC.
    command: &'static Command,
    /// Changes buffered during the full synchronization. `None` once changes are streamed directly.
    waiting: RefCell<Option<(Vec<u8>, Charge)>>,
    has_rdb: Cell<bool>,
    /// The expiry commands that are sent between the RDB file and the changes.
    timed: RefCell<MemberTtls>,
    /// The bytes of changes produced for this replica. `confirmed` is the offset that it has acknowledged,
    /// once it has its data.
    offset: Cell<u64>,
    confirmed: Cell<Option<u64>>,
    /// When it connected, or last acknowledged an offset.
    heard: Cell<Instant>,
    /// Whether the warning about omitted data has been logged.
    is_incomplete: Cell<bool>,
    /// The same for the warning about modules.
    needs_module: Cell<bool>,
}

impl RedisReplica {
    /// Logs, once for each replica, that it does not get all data.
    fn warn_incomplete(&self) {
        if !self.is_incomplete.replace(true) {
            tracing::warn!(
                addr = self.connection.peer.addr,
                "a Redis replica does not get locks, work queues, or the XCFGSET settings and IDMP producers \
                 of streams"
            );
        }
    }

    /// Logs, once for each replica, that it gets values which Redis has only with a module.
    fn warn_needs_module(&self) {
        if !self.needs_module.replace(true) {
            tracing::warn!(
                addr = self.connection.peer.addr,
                "a Redis replica gets JSON documents or filters, and cannot load them without the modules \
                 ReJSON and bf"
            );
        }
    }

    fn send(&self, bytes: &[u8], limit: u64) {
        if bytes.is_empty() || self.connection.replconf.get().rdb_only {
            return;
        }
        self.offset.set(self.offset.get() + bytes.len() as u64);
        let fits = |len: usize| limit == 0 || (len + bytes.len()) as u64 <= limit;
        let is_taken = match &mut *self.waiting.borrow_mut() {
            Some((waiting, charge)) => (fits(waiting.len()) && charge.try_set(waiting.len() + bytes.len()))
                .then(|| waiting.extend_from_slice(bytes)),
            None => fits(self.connection.output.bytes()).then(|| self.connection.push(bytes)),
        };
        if is_taken.is_none() {
            self.disconnect(&"its unsent changes exceed client-output-buffer-limit or queue-memory-limit");
        }
    }

    /// Sends the next part of what was buffered during the full synchronization.
    fn catch_up(&self) {
        if !self.has_rdb.get() || self.connection.output.bytes() > attach::AHEAD_BYTES {
            return;
        }
        let deadlines = self.timed.borrow_mut().next_commands();
        if !deadlines.is_empty() {
            self.offset.set(self.offset.get() + deadlines.len() as u64);
            self.connection.push(&deadlines);
        } else if let Some((waiting, _charge)) = self.waiting.take() {
            self.connection.push(&waiting);
        }
    }

    fn disconnect(&self, why: &dyn Display) {
        if !self.connection.closing.get() {
            tracing::warn!(addr = self.connection.peer.addr, %why, "disconnecting a Redis replica");
            self.connection.close();
        }
    }
}

/// What INFO and ROLE show of a Redis replica.
pub(crate) struct ReplicaStatus {
    /// The address of its connection. `port` is the one that it listens on.
    pub(crate) addr: String,
    pub(crate) port: u16,
    pub(crate) is_online: bool,
    pub(crate) offset: u64,
    pub(crate) lag: Duration,
}

/// The Redis replicas of a node.
#[derive(Default)]
pub(crate) struct RedisReplicas {
    all: RefCell<Vec<Rc<RedisReplica>>>,
    /// Merges the changes of the shards. `Some` while changes are recorded.
    merge: RefCell<Option<Merge>>,
    is_streaming: Cell<bool>,
    /// Its `bytes_out` covers only the replicas that have disconnected.
    past: Cell<ReplicationTotals>,
}

impl RedisReplicas {
    fn of(&self, connection: &Connection) -> Option<Rc<RedisReplica>> {
        self.all.borrow().iter().find(|redis_replica| redis_replica.connection.id == connection.id).cloned()
    }

    /// The totals since the start of the node.
    pub(crate) fn totals(&self) -> ReplicationTotals {
        let sent: u64 =
            self.all.borrow().iter().map(|replica| replica.connection.traffic.bytes_out.get()).sum();
        ReplicationTotals { bytes_out: self.past.get().bytes_out + sent, ..self.past.get() }
    }

    fn count(&self, change: impl FnOnce(&mut ReplicationTotals)) {
        let mut past = self.past.get();
        change(&mut past);
        self.past.set(past);
    }

    /// The bytes of changes that wait to be sent.
    pub(crate) fn buffered_bytes(&self) -> u64 {
        let buffered = |replica: &Rc<RedisReplica>| {
            let waiting = replica.waiting.borrow().as_ref().map_or(0, |(bytes, _)| bytes.len());
            (waiting + replica.connection.output.bytes()) as u64
        };
        self.all.borrow().iter().map(buffered).sum()
    }

    /// The length of the longest replication stream. Each replica has its own, which starts at 0. This is at
    /// least 1, so that it differs from the offset of a replica without data.
    pub(crate) fn offset(&self) -> Option<u64> {
        self.all.borrow().iter().map(|replica| replica.offset.get().max(1)).max()
    }

    /// The replicas, as a standalone Redis lists them. The offset of each is [`Self::offset`], less the bytes
    /// that it has not confirmed.
    pub(crate) fn listed(&self) -> Vec<ReplicaStatus> {
        let end = self.offset().unwrap_or(0);
        let listed = |replica: &Rc<RedisReplica>| {
            let behind =
                replica.confirmed.get().map(|confirmed| replica.offset.get().saturating_sub(confirmed));
            ReplicaStatus {
                addr: replica.connection.peer.addr.clone(),
                port: replica.connection.replconf.get().port,
                is_online: replica.waiting.borrow().is_none(),
                offset: behind.map_or(0, |behind| end - behind),
                lag: replica.heard.get().elapsed(),
            }
        };
        self.all.borrow().iter().map(listed).collect()
    }

    /// Appends their INFO fields.
    pub(crate) fn info(&self, out: &mut String) {
        let all = self.all.borrow();
        let _ = write!(out, "quorate_mirrors:{}\r\n", all.len());
        for (n, redis_replica) in all.iter().enumerate() {
            let (addr, port) =
                (&redis_replica.connection.peer.addr, redis_replica.connection.replconf.get().port);
            let state = if redis_replica.waiting.borrow().is_some() { "copying" } else { "online" };
            let (offset, confirmed) =
                (redis_replica.offset.get(), redis_replica.confirmed.get().unwrap_or(0));
            let behind = offset.saturating_sub(confirmed);
            let _ = write!(
                out,
                "quorate_mirror{n}:addr={addr},port={port},state={state},offset={offset},behind={behind}\r\n"
            );
        }
    }
}

/// Background task: streams changes while any Redis replica is connected.
async fn stream_changes(node: Rc<Node>) {
    let mut pinged = Instant::now();
    while node.redis_replicas.merge.borrow().is_some() {
        clock::sleep(STREAM_INTERVAL).await;
        let _lock = node.replica.lock_keyspace().await;
        send_changes(&node);
        // A partitioned node stops pinging, so that its Redis replicas time out.
        if pinged.elapsed() >= PING_EVERY && node.cluster.not_ready().is_none() {
            pinged = Instant::now();
            node.redis_replicas.all.borrow().iter().for_each(|redis_replica| redis_replica.send(PING, 0));
        }
    }
    node.redis_replicas.is_streaming.set(false);
}

/// Sends the new changes to all Redis replicas, and removes those that have disconnected.
fn send_changes(node: &Node) {
    let (mut all, mut place) = (node.redis_replicas.all.borrow_mut(), node.redis_replicas.merge.borrow_mut());
    let Some(merge) = place.as_mut() else { return };
    let changes: Result<Vec<_>, _> =
        node.shards.all().iter().map(|shard| shard.mirroring(|m| m.changes())).collect();
    if changes.iter().flatten().any(|changes| changes.is_incomplete) {
        all.iter().for_each(|redis_replica| redis_replica.warn_incomplete());
    }
    if changes.iter().flatten().any(|changes| changes.needs_module) {
        all.iter().for_each(|redis_replica| redis_replica.warn_needs_module());
    }
    let bytes = changes.and_then(|changes| merge.advance(changes));
    let limit = node.config.client_output_buffer_limit().replica.hard_bytes;
    for redis_replica in all.iter() {
        let (user, name) = (redis_replica.connection.auth.user.get(), redis_replica.command.name.as_bytes());
        match &bytes {
            _ if node.access.check(user, redis_replica.command, &[name]).is_err() => {
                redis_replica.disconnect(&"its user no longer has the ACL permission to replicate")
            }
            Ok(bytes) => redis_replica.send(bytes, limit),
            Err(gap) => redis_replica.disconnect(gap),
        }
        redis_replica.catch_up();
    }
    for gone in all.extract_if(.., |redis_replica| redis_replica.connection.closing.get()) {
        node.redis_replicas.count(|past| past.bytes_out += gone.connection.traffic.bytes_out.get());
        for number in attach::copies_of(&gone.connection) {
            node.shards.opened().iter().for_each(|shard| shard.mirroring(|m| m.end_full_sync(number)));
        }
    }
    if all.is_empty() {
        *place = None;
        node.shards.opened().iter().for_each(|shard| shard.mirroring(|m| m.end()));
    }
}
