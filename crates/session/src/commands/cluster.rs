//! CLUSTER: the subcommands that Redis Cluster clients need to find the leaders.

use std::fmt::Write;

use quorate_cluster::Liveness;
use quorate_keyspace::{CommandError, Reply, SLOTS, parse_slot, slot};
use quorate_replica::{Failure, Member, NodeId, RaftView};

use super::{CommandResult, Cx, count};
use crate::node::topology::Group;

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

/// What a client is told about the cluster.
struct Listing {
    /// All nodes.
    view: RaftView,
    /// One for each primary if the client has redirects, and otherwise one for each shard. All have slots.
    groups: Vec<Group>,
    liveness: Liveness,
}

impl Listing {
    fn of(cx: &Cx<'_>) -> Self {
        let topology = cx.node.topology(cx.connection.peer.is_tls.get());
        cx.node.note_stand_in(&topology.stand_in);
        let (mut view, mut groups) = (
            topology.view.clone(),
            if cx.connection.modes.redirects.get() { topology.groups() } else { topology.shards },
        );
        groups.retain(|group| !group.slots.is_empty());
        cx.node.note_cluster_client(cx.connection);
        let standby = cx.node.standby_of_client(cx.connection);
        // With redirects, a node is the replica of one primary.
        let listed_in = if cx.connection.modes.redirects.get() { 1 } else { groups.len() };
        groups.iter_mut().take(listed_in).for_each(|group| group.view.members.extend(standby.clone()));
        view.members.extend(standby);
        view.leader = groups.first().and_then(|group| group.view.leader);
        Self { view, groups, liveness: cx.liveness() }
    }

    /// The groups whose primary a node is.
    fn led_by(&self, id: NodeId) -> impl Iterator<Item = &Group> {
        self.groups.iter().filter(move |group| group.view.leader == Some(id))
    }

    /// The primary of a node's group, which may be the node itself.
    fn primary_of(&self, id: NodeId) -> Option<(NodeId, &Member)> {
        let group = self.led_by(id).chain(&self.groups).find(|group| group.view.members.contains_key(&id))?;
        group.view.leader.and_then(|leader| Some((leader, group.view.members.get(&leader)?)))
    }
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
        "cluster_enabled:1\r\n\
         cluster_state:{}\r\n\
         cluster_slots_assigned:{SLOTS}\r\n\
         cluster_slots_ok:{assigned}\r\n\
         cluster_slots_pfail:0\r\n\
         cluster_slots_fail:{}\r\n\
         cluster_known_nodes:{}\r\n\
         cluster_size:{}\r\n\
         cluster_current_epoch:{}\r\n\
         cluster_my_epoch:{}\r\n\
         cluster_stats_messages_sent:0\r\n\
         cluster_stats_messages_received:0\r\n\
         total_cluster_links_buffer_limit_exceeded:0\r\n",
        if up { "ok" } else { "fail" },
        usize::from(SLOTS) - assigned,
        view.members.len(),
        Listing::of(cx).groups.len(),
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

/// Returns the cluster ID as the shard ID. In cluster mode it is followed by the ID of the group's primary.
pub(super) fn myshardid(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let cluster = cx.node.replica.consensus().identity().cluster();
    let id = match cx.is_cluster_mode().then(|| cx.replication_view().leader).flatten() {
        Some(primary) => format!("{cluster:032x}{primary:08x}"),
        None => format!("{cluster:040x}"),
    };
    reply.bulk(id.as_bytes());
    Ok(())
}

/// A node as CLUSTER NODES describes it.
fn describe(cx: &Cx<'_>, listing: &Listing, id: NodeId, m: &Member) -> String {
    let (me, liveness) = (cx.node.cluster.node_id(), &listing.liveness);
    let (host, port) = host_port(&m.addr);
    let ranges = listing.led_by(id).flat_map(|group| &group.slots);
    let slots: String = ranges.map(|slots| format!(" {}-{}", slots.start, slots.end - 1)).collect();
    let leads = !slots.is_empty();
    let flags = match (id == me, leads) {
        (true, true) => "myself,master",
        (true, false) => "myself,slave",
        (false, true) => "master",
        (false, false) => "slave",
    };
    // This is only this node's opinion, like `PFAIL` in Redis. Tools skip a node only after `FAIL`, which is
    // safe once it has no slots.
    let (fails, link) = match liveness.is_down(id) {
        true if cx.is_cluster_mode() && !leads => (",fail", "disconnected"),
        true => (",fail?", "disconnected"),
        false => ("", "connected"),
    };
    let answered = liveness.members.get(&id).and_then(|seen| seen.response_age).filter(|_| id != me);
    let heard = answered.map_or(0, |ago| cx.node.now_ms().saturating_sub(ago.as_millis() as u64));
    let primary = listing.primary_of(id).filter(|_| !leads);
    let of = primary.map_or_else(|| "-".to_owned(), |(id, m)| name(id, m));
    let bus = bus_port(m);
    let (name, term) = (name(id, m), listing.view.term);
    format!("{name} {host}:{port}@{bus},{host} {flags}{fails} {of} 0 {heard} {term} {link}{slots}")
}

pub(super) fn nodes(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let (listing, mut text) = (Listing::of(cx), String::new());
    for (id, m) in ordered(&listing.view) {
        let _ = writeln!(text, "{}", describe(cx, &listing, id, m));
    }
    reply.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

/// `CLUSTER REPLICAS node-id`
pub(super) fn replicas(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let listing = Listing::of(cx);
    let wanted = String::from_utf8_lossy(args[2]);
    let found = listing.view.members.iter().find(|(id, m)| name(**id, m) == wanted);
    let (id, _) = found.ok_or_else(|| CommandError::new(format!("ERR Unknown node {wanted}")))?;
    let group =
        listing.led_by(*id).next().ok_or(CommandError::fixed("ERR The specified node is not a master"))?;
    let others: Vec<_> = ordered(&group.view).into_iter().filter(|(other, _)| other != id).collect();
    reply.array(others.len());
    others.iter().for_each(|(id, m)| reply.bulk(describe(cx, &listing, *id, m).as_bytes()));
    Ok(())
}

pub(super) fn slots(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let Listing { groups, liveness, .. } = Listing::of(cx);
    let served = groups.iter().filter(|group| group.view.leader.is_some());
    let mut ranges: Vec<_> =
        served.flat_map(|group| group.slots.iter().map(|slots| (slots, &group.view))).collect();
    if ranges.is_empty() {
        // After an error, clients ask another node. Some would keep an empty map forever.
        return Err(Failure::NoQuorum.error());
    }
    ranges.sort_by_key(|(slots, _)| slots.start);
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
            // An empty array in RESP2.
            if cx.is_cluster_mode() { reply.map(0) } else { reply.array(0) }
        }
    }
    Ok(())
}

pub(super) fn shards(cx: &Cx<'_>, reply: &mut Reply<'_>) -> CommandResult {
    let Listing { groups, liveness, .. } = Listing::of(cx);
    reply.array(groups.len());
    for Group { slots, view } in &groups {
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

/// Calls `f` with each key of a slot. Range rules and migrations can place them in any shard.
fn for_each_key(cx: &Cx<'_>, wanted: u16, mut f: impl FnMut(&[u8])) -> CommandResult {
    let own = cx.is_cluster_mode().then(|| cx.node.topology(false).own_shards()).flatten();
    if own.is_some_and(|own| !own.has_slot(wanted)) {
        return Ok(());
    }
    let slot_map = cx.node.shards.slot_map();
    for (number, shard) in cx.node.shards.all().iter().enumerate() {
        if !slot_map.is_by_slots() || number == slot_map.owner(wanted) {
            if shard.is_outdated() {
                return Err(Failure::NoQuorum.error());
            }
            shard.with_keyspace(|k| {
                k.for_each_key(0, &mut |key| {
                    if slot(key) == wanted && slot_map.shard_of(key) == number {
                        f(key);
                    }
                })
            });
        }
    }
    Ok(())
}

pub(super) fn count_keys_in_slot(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let wanted = parse_slot(args[2])?;
    let mut n = 0;
    for_each_key(cx, wanted, |_| n += 1)?;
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
    })?;
    reply.array(keys.len());
    keys.iter().for_each(|k| reply.bulk(k));
    Ok(())
}
