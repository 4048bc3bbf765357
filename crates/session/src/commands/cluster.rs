//! CLUSTER: the subcommands that Redis Cluster clients need to find the leaders.

use std::fmt::Write;
use std::ops::Range;

use quorate_cluster::Liveness;
use quorate_keyspace::{CommandError, Reply, SLOTS, slot};
use quorate_replica::{Member, NodeId, RaftView};

use super::{CommandResult, Cx, count};

/// The 40-character node ID of Redis Cluster.
pub(super) fn name(id: NodeId, member: &Member) -> String {
    format!("{:016x}{:016x}{:08x}", member.incarnation, id, 0)
}

pub(super) fn host_port(addr: &str) -> (&str, u16) {
    let (host, port) = addr.rsplit_once(':').unwrap_or((addr, "0"));
    (host.trim_start_matches('[').trim_end_matches(']'), port.parse().unwrap_or(0))
}

fn bus_port(member: &Member) -> u16 {
    host_port(&member.bus).1
}

/// The slots of each shard, and its members as this node sees them. `leader` is the advertised replica.
///
/// During an election this node reports itself as the leader: it accepts every command, and some clients cache an incomplete slot map
/// forever. Without a majority it does not, so that clients ask another node.
fn shards_of(cx: &Cx<'_>) -> Vec<(Vec<Range<u16>>, RaftView)> {
    let stand_in = cx.node.cluster.liveness().failures_to_spare().map(|_| cx.node.cluster.node_id());
    let view = |(shard, slots)| {
        let view = cx.node.view_of_shard(cx.node.shards.log_of(shard), cx.connection);
        let advertised =
            cx.node.shards.advertised(shard).filter(|id| stand_in.is_some() && view.members.contains_key(id));
        let leader = advertised.or(view.leader).or(stand_in.filter(|id| view.members.contains_key(id)));
        (slots, RaftView { leader, ..view })
    };
    cx.node.shards.visible_slot_map().slots().into_iter().enumerate().map(view).collect()
}

/// The slots that a node leads, as CLUSTER NODES shows them.
fn slots_led(shards: &[(Vec<Range<u16>>, RaftView)], id: NodeId) -> String {
    let led = shards.iter().filter(|(_, view)| view.leader == Some(id));
    led.flat_map(|(slots, _)| slots).map(|slots| format!(" {}-{}", slots.start, slots.end - 1)).collect()
}

/// The members, with the leader first if there is one.
fn ordered(view: &RaftView) -> Vec<(NodeId, &Member)> {
    let mut nodes: Vec<_> = view.members.iter().map(|(id, m)| (*id, m)).collect();
    nodes.sort_by_key(|(id, _)| (Some(*id) != view.leader, *id));
    nodes
}

pub(super) fn info(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let view = cx.view();
    // A node that cannot reach the leader cannot serve any slot.
    let up = cx.node.cluster.reachable_leader().is_some();
    let assigned = if up { usize::from(SLOTS) } else { 0 };
    let text = format!(
        "cluster_enabled:1\r\ncluster_state:{}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{assigned}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:{}\r\ncluster_known_nodes:{}\r\ncluster_size:{}\r\n\
         cluster_current_epoch:{}\r\ncluster_my_epoch:{}\r\ncluster_stats_messages_sent:0\r\n\
         cluster_stats_messages_received:0\r\ntotal_cluster_links_buffer_limit_exceeded:0\r\n",
        if up { "ok" } else { "fail" },
        usize::from(SLOTS) - assigned,
        view.members.len(),
        cx.node.shards.visible_slot_map().slots().iter().filter(|slots| !slots.is_empty()).count(),
        view.term,
        view.term,
    );
    reply.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

pub(super) fn myid(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let (view, id) = (cx.view(), cx.node.cluster.node_id());
    let member = view.members.get(&id).cloned().unwrap_or_default();
    reply.bulk(name(id, &member).as_bytes());
    Ok(())
}

/// Returns the cluster ID as the shard ID.
pub(super) fn myshardid(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let cluster = cx.node.replica.consensus().identity().cluster();
    reply.bulk(format!("{cluster:040x}").as_bytes());
    Ok(())
}

/// A node as CLUSTER NODES describes it.
fn describe(
    cx: &Cx<'_>,
    shards: &[(Vec<Range<u16>>, RaftView)],
    liveness: &Liveness,
    id: NodeId,
    m: &Member,
) -> String {
    let view = &shards[0].1;
    let me = cx.node.cluster.node_id();
    let leader = view.leader.and_then(|id| view.members.get(&id).map(|m| name(id, m)));
    let (host, port) = host_port(&m.addr);
    let slots = slots_led(shards, id);
    let leads = !slots.is_empty();
    let flags = match (id == me, leads) {
        (true, true) => "myself,master",
        (true, false) => "myself,slave",
        (false, true) => "master",
        (false, false) => "slave",
    };
    // This is only this node's opinion, like `PFAIL` in Redis.
    let gone = liveness.is_down(id);
    let (fails, link) = if gone { (",fail?", "disconnected") } else { ("", "connected") };
    let answered = liveness.members.get(&id).and_then(|seen| seen.response_age).filter(|_| id != me);
    let heard = answered.map_or(0, |ago| cx.node.now_ms().saturating_sub(ago.as_millis() as u64));
    let of = if leads { "-" } else { leader.as_deref().unwrap_or("-") };
    let bus = bus_port(m);
    let (name, term) = (name(id, m), view.term);
    format!("{name} {host}:{port}@{bus},{host} {flags}{fails} {of} 0 {heard} {term} {link}{slots}")
}

pub(super) fn nodes(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let (shards, liveness) = (shards_of(cx), cx.liveness());
    let mut text = String::new();
    for (id, m) in ordered(&shards[0].1) {
        let _ = writeln!(text, "{}", describe(cx, &shards, &liveness, id, m));
    }
    reply.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

/// `CLUSTER REPLICAS node-id`
pub(super) fn replicas(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let (shards, liveness) = (shards_of(cx), cx.liveness());
    let view = &shards[0].1;
    let wanted = String::from_utf8_lossy(args[2]);
    let found = view.members.iter().find(|(id, m)| name(**id, m) == wanted);
    let (id, _) = found.ok_or_else(|| CommandError::new(format!("ERR Unknown node {wanted}")))?;
    if slots_led(&shards, *id).is_empty() {
        return Err(CommandError::fixed("ERR The specified node is not a master"));
    }
    let others: Vec<_> = ordered(view).into_iter().filter(|(other, _)| other != id).collect();
    reply.array(others.len());
    others.iter().for_each(|(id, m)| reply.bulk(describe(cx, &shards, &liveness, *id, m).as_bytes()));
    Ok(())
}

pub(super) fn slots(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let (shards, liveness, slot_map) = (shards_of(cx), cx.liveness(), cx.node.shards.visible_slot_map());
    let ranges = slot_map.ranges().map(|(slots, shard)| (slots, &shards[shard].1));
    let ranges: Vec<_> = ranges.filter(|(_, view)| view.leader.is_some()).collect();
    reply.array(ranges.len());
    for (slots, view) in ranges {
        let mut nodes = ordered(view);
        // Omit unavailable replicas, as Redis does: clients would send reads to them.
        nodes.retain(|(id, _)| {
            view.leader == Some(*id) || !liveness.is_down(*id) && !cx.node.cluster.is_drained(*id)
        });
        reply.array(2 + nodes.len());
        reply.int(slots.start.into());
        reply.int(i64::from(slots.end) - 1);
        for (id, m) in nodes {
            let (host, port) = host_port(&m.addr);
            reply.array(4);
            reply.bulk(host.as_bytes());
            reply.int(i64::from(port));
            reply.bulk(name(id, m).as_bytes());
            reply.array(0);
        }
    }
    Ok(())
}

pub(super) fn shards(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let (mut shards, liveness) = (shards_of(cx), cx.liveness());
    shards.retain(|(slots, _)| !slots.is_empty());
    reply.array(shards.len());
    for (slots, view) in &shards {
        reply.map(2);
        reply.bulk(b"slots");
        reply.array(2 * slots.len());
        for slots in slots {
            reply.int(slots.start.into());
            reply.int(i64::from(slots.end) - 1);
        }
        reply.bulk(b"nodes");
        put_nodes(view, &liveness, reply);
    }
    Ok(())
}

fn put_nodes(view: &RaftView, liveness: &Liveness, reply: &mut Reply<'_>) {
    let nodes = ordered(view);
    reply.array(nodes.len());
    for (id, m) in nodes {
        let (host, port) = host_port(&m.addr);
        let text = |reply: &mut Reply<'_>, field: &str, value: &str| {
            reply.bulk(field.as_bytes());
            reply.bulk(value.as_bytes());
        };
        reply.map(7);
        text(reply, "id", &name(id, m));
        reply.bulk(b"port");
        reply.int(i64::from(port));
        text(reply, "ip", host);
        text(reply, "endpoint", host);
        text(reply, "role", if view.leader == Some(id) { "master" } else { "replica" });
        reply.bulk(b"replication-offset");
        let matched = || liveness.members.get(&id).and_then(|seen| seen.matched);
        let offset = if Some(id) == view.leader { view.last } else { matched().unwrap_or(0) };
        reply.int(offset as i64);
        text(reply, "health", if liveness.is_down(id) { "fail" } else { "online" });
    }
}

pub(super) fn keyslot(args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    reply.int(i64::from(slot(args[2])));
    Ok(())
}

fn parse_slot(arg: &[u8]) -> Result<u16, CommandError> {
    let bad = CommandError::fixed("ERR Invalid or out of range slot");
    count(arg).ok().and_then(|n| u16::try_from(n).ok()).filter(|n| *n < SLOTS).ok_or(bad)
}

/// Calls `f` with each key of a slot. Range rules and migrations can place them in any shard.
fn for_each_key(cx: &Cx<'_>, wanted: u16, mut f: impl FnMut(&[u8])) {
    let slot_map = cx.node.shards.slot_map();
    for (number, shard) in cx.node.shards.all().iter().enumerate() {
        if !slot_map.is_by_slots() || number == slot_map.owner(wanted) {
            shard.with_keyspace(|k| {
                k.for_each_key(0, &mut |key| {
                    if slot(key) == wanted && slot_map.shard_of(key) == number {
                        f(key);
                    }
                })
            });
        }
    }
}

pub(super) fn count_keys_in_slot(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let wanted = parse_slot(args[2])?;
    let mut n = 0;
    for_each_key(cx, wanted, |_| n += 1);
    reply.count(n);
    Ok(())
}

pub(super) fn get_keys_in_slot(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let wanted = parse_slot(args[2])?;
    let most = count(args[3]).map_err(|_| CommandError::fixed("ERR Invalid number of keys"))? as usize;
    let mut keys: Vec<Vec<u8>> = Vec::new();
    for_each_key(cx, wanted, |key| {
        if keys.len() < most {
            keys.push(key.to_vec());
        }
    });
    reply.array(keys.len());
    keys.iter().for_each(|k| reply.bulk(k));
    Ok(())
}
