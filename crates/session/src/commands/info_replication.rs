//! ROLE, and the replication section of INFO.

use std::fmt::Write;
use std::time::Duration;

use quorate_keyspace::Reply;

use super::info::lines;
use super::{CommandResult, Cx};
use crate::psync::ReplicaStatus;

/// A replica, as its master lists it.
struct ListedReplica {
    host: String,
    port: String,
    /// `online`, or why it is not.
    state: &'static str,
    offset: u64,
    /// As in Redis, the lag is the time since the replica last responded.
    lag: Option<Duration>,
    is_connected: bool,
    /// ROLE omits it.
    is_down: bool,
}

impl ListedReplica {
    /// A Redis replica that is connected to this node.
    fn of_redis(ReplicaStatus { addr, port, is_online, offset, lag }: ReplicaStatus) -> Self {
        let (host, port) = (host_port(&addr).0, port.to_string());
        let state = if is_online { "online" } else { "send_bulk" };
        Self { host, port, state, offset, lag: Some(lag), is_connected: true, is_down: !is_online }
    }
}

fn host_port(addr: &str) -> (String, String) {
    let (host, port) = addr.rsplit_once(':').unwrap_or((addr, "0"));
    (host.to_owned(), port.to_owned())
}

/// The other nodes. In standalone mode they claim to be masters too, so only Redis replicas are listed.
fn replicas(cx: &Cx<'_>) -> Vec<ListedReplica> {
    if cx.node.looks_standalone(cx.connection) {
        return Vec::from_iter(cx.node.redis_replicas.listed().into_iter().map(ListedReplica::of_redis));
    }
    let (me, group, liveness) = (cx.node.cluster.node_id(), cx.replication_view(), cx.liveness());
    let others =
        liveness.members.values().filter(|seen| seen.id != me && group.members.contains_key(&seen.id));
    Vec::from_iter(others.map(|seen| {
        let (host, port) = host_port(&seen.member.addr);
        ListedReplica {
            host,
            port,
            state: if seen.is_up() && seen.response_age.is_some() { "online" } else { "unknown" },
            offset: seen.matched.unwrap_or(0),
            lag: seen.response_age,
            is_connected: seen.is_up(),
            is_down: seen.is_down,
        }
    }))
}

/// The offset of this node, in the unit of the [`replicas`]: bytes for Redis replicas, and otherwise the last
/// index of the log.
fn master_offset(cx: &Cx<'_>, last_index: u64) -> u64 {
    cx.node.redis_replicas.offset().filter(|_| cx.node.looks_standalone(cx.connection)).unwrap_or(last_index)
}

fn master_fields(cx: &Cx<'_>, out: &mut String) {
    let replicas = replicas(cx);
    lines!(
        out,
        "role": "master",
        "connected_slaves": replicas.iter().filter(|replica| replica.is_connected).count()
    );
    for (n, ListedReplica { host, port, state, offset, lag, .. }) in replicas.iter().enumerate() {
        let lag = lag.map_or(-1, |lag| lag.as_secs().cast_signed());
        let _ = write!(out, "slave{n}:ip={host},port={port},state={state},offset={offset},lag={lag}\r\n");
    }
}

fn replica_fields(cx: &Cx<'_>, out: &mut String) {
    let (view, liveness) = (cx.view(), cx.liveness());
    let leader = cx.replication_view().leader.and_then(|id| liveness.members.get(&id));
    let (host, port) = host_port(leader.map_or("?", |seen| &seen.member.addr));
    let heard = leader.and_then(|seen| seen.response_age);
    lines!(out,
        "role": "slave",
        "master_host": host,
        "master_port": port,
        "master_link_status": if leader.is_some_and(|seen| !seen.is_down) { "up" } else { "down" },
        "master_last_io_seconds_ago": heard.map_or(-1, |ago| ago.as_secs().cast_signed()),
        "master_sync_in_progress": 0,
        "slave_read_repl_offset": view.last,
        "slave_repl_offset": view.last,
        "slave_priority": 100,
        "slave_read_only": 0,
        "replica_announced": 1,
        "connected_slaves": 0,
    );
}

pub(super) fn section(cx: &Cx<'_>, out: &mut String) {
    if cx.node.is_called_master(cx.connection) {
        master_fields(cx, out);
    } else {
        replica_fields(cx, out);
    }

    let (view, liveness) = (cx.view(), cx.liveness());
    lines!(out,
        "master_failover_state": "no-failover",
        "master_replid": cx.node.run_id,
        "master_replid2": "0000000000000000000000000000000000000000",
        "master_repl_offset": master_offset(cx, view.last),
        "second_repl_offset": -1,
        "repl_backlog_active": 1,
        "repl_backlog_size": cx.node.config.log_keep_size(),
        "repl_backlog_first_byte_offset": 0,
        "repl_backlog_histlen": view.last,
        "quorate_term": view.term,
        "quorate_leader": view.leader.map_or_else(|| "none".to_owned(), |l| l.to_string()),
        "quorate_voters": view.voters.len(),
        "quorate_ready": u8::from(cx.node.cluster.not_ready_for_clients().is_none()),
        "quorate_failures_to_spare":
            cx.node.cluster.failures_to_spare(&liveness).map_or(-1, usize::cast_signed),
        "quorate_committed": view.committed,
        "quorate_applied": cx.node.replica.with_keyspace(quorate_keyspace::Keyspace::index),
        "quorate_shards": cx.node.shards.visible_slot_map().count(),
        "quorate_logs": cx.node.shards.all().len(),
        "quorate_slots_to_move": cx.node.slots_to_move(),
    );
    cx.node.redis_replicas.info(out);
    for shard in if cx.node.shards.is_multi_shard() || cx.node.shards.table().is_some() {
        cx.node.shard_statuses()
    } else {
        Vec::new()
    } {
        let quorate_cluster::shards::local::ShardInfo {
            number,
            leader,
            keys,
            bytes,
            ops_per_second,
            log,
            advertised,
            ..
        } = shard;
        let (leader, slots) = (leader.unwrap_or(0), shard.slots.into_iter().flatten().count());
        let _ = write!(
            out,
            "quorate_shard{number}:leader={leader},slots={slots},keys={keys},bytes={bytes},ops_per_second={ops_per_second},log={log},advertised={}\r\n",
            advertised.unwrap_or(0)
        );
    }
    for (n, warning) in cx.node.cluster.warnings().iter().enumerate() {
        let _ = write!(out, "quorate_warning{n}:{warning}\r\n");
    }
    super::region::info(cx.node, out);
}

pub(super) fn role(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let view = cx.replication_view();
    if cx.node.is_called_master(cx.connection) {
        let mut replicas = replicas(cx);
        replicas.retain(|replica| !replica.is_down);
        reply.array(3);
        reply.bulk(b"master");
        reply.int(master_offset(cx, view.last) as i64);
        reply.array(replicas.len());
        for replica in replicas {
            reply.array(3);
            reply.bulk(replica.host.as_bytes());
            reply.bulk(replica.port.as_bytes());
            reply.bulk(replica.offset.to_string().as_bytes());
        }
        return Ok(());
    }

    let leader = view.leader.and_then(|id| view.members.get(&id));
    let (host, port) = host_port(leader.map_or("", |member| &member.addr));
    reply.array(5);
    reply.bulk(b"slave");
    reply.bulk(host.as_bytes());
    reply.int(port.parse().unwrap_or(0));
    let is_heard = view.leader.is_some_and(|id| !cx.liveness().is_down(id));
    reply.bulk(if is_heard { b"connected" } else { b"connect" });
    reply.int(view.last as i64);
    Ok(())
}
