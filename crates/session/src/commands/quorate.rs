//! QUORATE: the administrative commands that Redis does not have.

use std::rc::Rc;

use quorate_keyspace::command::resolve;
use quorate_keyspace::{CommandError, Reply};
use quorate_replica::{Admin, Failure, NodeId, Outcome};

use super::drain::{drain, resume};
use super::{CommandResult, Cx, count};
use crate::connection::Connection;
use crate::connection::describe::text;
use crate::dispatch::LOADING;
use crate::node::{Node, maintenance};
use crate::stats::availability::Downtime;

/// `QUORATE STATUS [NODES]`. NODES gives the reply of CLUSTER NODES, which `announce-mode standalone`
/// refuses.
pub(super) fn status(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    if args.get(2).is_some_and(|word| word.eq_ignore_ascii_case(b"nodes")) {
        return if cx.node.is_ready() { super::cluster::nodes(cx, reply) } else { Err(LOADING) };
    }

    let view = cx.node.cluster.view();
    let (index, digest) = cx.node.replica.with_keyspace(|k| (k.index(), k.digest()));
    let number = |reply: &mut Reply<'_>, field: &str, n: u64| {
        reply.bulk(field.as_bytes());
        reply.int(n as i64);
    };
    let (not_ready, warnings) = (cx.node.cluster.not_ready_for_clients(), cx.node.cluster.warnings());
    reply.map(25);
    number(reply, "id", cx.node.cluster.node_id());
    number(reply, "term", view.term);
    reply.bulk(b"leader");
    match view.leader {
        Some(id) => reply.int(id as i64),
        None => reply.null(),
    }
    number(reply, "applied", index);
    number(reply, "committed", view.committed);
    number(reply, "last", view.last);
    reply.bulk(b"digest");
    reply.bulk(format!("{digest:016x}").as_bytes());
    number(reply, "uptime-ms", cx.node.started.elapsed().as_millis() as u64);
    number(reply, "voters", view.voters.len() as u64);
    number(reply, "level", cx.node.cluster.consensus().level().into());
    reply.bulk(b"version");
    reply.bulk(env!("CARGO_PKG_VERSION").as_bytes());
    number(reply, "ready", u64::from(not_ready.is_none()));
    reply.bulk(b"not-ready");
    reply.bulk(not_ready.unwrap_or_default().as_bytes());
    let backups = cx.node.cluster.backups();
    let times = [
        ("backups-complete-ms", backups.complete_ms),
        ("backups-since-ms", backups.since_ms),
        ("backups-oldest-ms", backups.oldest_ms),
    ];
    for (name, time) in times {
        reply.bulk(name.as_bytes());
        match time {
            Some(ms) => reply.int(ms as i64),
            None => reply.null(),
        }
    }
    let downtime = cx.node.downtime();
    reply.bulk(b"downtime");
    reply.array(downtime.len());
    for Downtime { window, watched_ms, down_ms } in downtime {
        reply.array(3);
        reply.bulk(window.as_bytes());
        reply.int(watched_ms as i64);
        reply.int(down_ms as i64);
    }
    number(reply, "slots-to-move", cx.node.slots_to_move() as u64);
    number(reply, "reads-first-shard", cx.node.cluster.can_serve_reads().into());
    number(reply, "building-indexes", cx.node.cluster.first_index_build().is_some().into());
    reply.bulk(b"cluster");
    reply.bulk(cx.node.cluster_number().as_bytes());
    number(reply, "backups-enabled", cx.node.cluster.backups().is_enabled.into());
    reply.bulk(b"failures-to-spare");
    reply
        .int(cx.node.cluster.failures_to_spare(&cx.node.cluster.liveness()).map_or(-1, |spare| spare as i64));
    reply.bulk(b"written-origins");
    cx.node.replica.with_keyspace(|k| {
        reply.array(k.origin_prefixes(0).count());
        k.origin_prefixes(0).for_each(|prefix| reply.bulk(prefix));
    });
    reply.bulk(b"warnings");
    reply.array(warnings.len());
    warnings.iter().for_each(|warning| reply.bulk(warning.as_bytes()));
    Ok(())
}

/// `QUORATE SHARDS`: the number, slots and leader of each shard, with this node's figures for it.
pub(super) fn shards(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    if args.len() > 2 {
        return Err(CommandError::fixed(
            "ERR usage: QUORATE SHARDS [count], with a count outside of transactions",
        ));
    }
    let shards = cx.node.shard_statuses();
    reply.array(shards.len());
    for shard in shards {
        reply.map(10);
        let number = |reply: &mut Reply<'_>, field: &str, n: u64| {
            reply.bulk(field.as_bytes());
            reply.int(n as i64);
        };
        number(reply, "shard", shard.number as u64);
        reply.bulk(b"slots");
        reply.bulk(shard.slots_text().as_bytes());
        reply.bulk(b"leader");
        match shard.leader {
            Some(id) => reply.int(id as i64),
            None => reply.null(),
        }
        number(reply, "keys", shard.keys);
        number(reply, "bytes", shard.bytes);
        number(reply, "ops-per-second", shard.ops_per_second);
        number(reply, "applied", shard.applied);
        reply.bulk(b"nodes");
        reply.array(shard.nodes.len());
        shard.nodes.iter().for_each(|id| reply.int(*id as i64));
        number(reply, "log", shard.log as u64);
        reply.bulk(b"advertised");
        match shard.advertised {
            Some(id) => reply.int(id as i64),
            None => reply.null(),
        }
    }
    Ok(())
}

/// `QUORATE SHARDS count`: equivalent to `CONFIG SET shards count`, with the same ACL permissions.
pub(super) async fn set_shards(node: Rc<Node>, connection: Rc<Connection>, args: Vec<Vec<u8>>) {
    let line: [&[u8]; 4] = [b"CONFIG", b"SET", b"shards", &args[2]];
    let command = resolve(&line).expect("the command is in the table");
    let is_sharded = node.shards.is_multi_shard() || node.shards.table().is_some();
    let is_repeated = is_sharded && args[2] == node.config.shards().to_string().as_bytes();
    let outcome = match node.access.check(connection.auth.user.get(), command, &line) {
        Ok(()) if is_repeated => super::slots::plan_again(&node).await,
        checked => checked.map_err(|denied| denied.error(command)),
    };
    match outcome {
        Ok(()) => super::config::set(node, connection, line.map(<[u8]>::to_vec).into()).await,
        Err(error) => connection.reply(&mut |reply| reply.error(&error)),
    }
}

/// `QUORATE REDIRECT ON|OFF`
pub(super) fn redirect(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    cx.connection.modes.redirects.set(match &*text(args[2]).to_ascii_lowercase() {
        "on" => true,
        "off" => false,
        _ => return Err(CommandError::fixed("ERR usage: QUORATE REDIRECT ON|OFF")),
    });
    reply.ok();
    Ok(())
}

const DIGEST_USAGE: CommandError = CommandError::fixed("ERR usage: QUORATE DIGEST [FULL | SHARD number]");

/// `QUORATE DIGEST FULL`: the digest of all data at one log index. Other clients are served while it is
/// computed, and later entries do not affect it.
pub(super) async fn full_digest(node: Rc<Node>, connection: Rc<Connection>, args: Vec<Vec<u8>>) {
    let digest = match args.get(2) {
        Some(word) if args.len() == 3 && word.eq_ignore_ascii_case(b"full") => {
            let mut all = Some((0, 0));
            for shard in node.shards.all() {
                all = all.zip(shard.full_digest().await).map(|(all, one)| (all.0 + one.0, all.1 ^ one.1));
            }
            all
        }
        _ => return connection.reply(&mut |reply| reply.error(&DIGEST_USAGE)),
    };
    connection.reply(&mut |reply| match digest {
        Some((index, digest)) => {
            reply.array(2);
            reply.int(index as i64);
            reply.bulk(format!("{digest:032x}").as_bytes());
        }
        None => reply.error(&CommandError::fixed("ERR the node is stopping")),
    });
}

/// The running digest and its log index. Equal indexes must have equal digests (R10). With several shards the
/// index is a sum, so digests are comparable only while there are no writes.
pub(super) fn digest(cx: &Cx<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> CommandResult {
    let log = match args[2..] {
        [form, _, _, key] if form.eq_ignore_ascii_case(b"key") => {
            // The reply depends on the key's log and on the others.
            if cx.node.shards.has_outdated_log() {
                return Err(Failure::NoQuorum.error());
            }
            cx.node.shards.with_key(key)
        }
        _ => &cx.node.replica,
    };
    let (all, user) = (cx.node.shards.all(), cx.connection.auth.user.get());
    if quorate_replica::Replica::with_keyspaces(all, |logs| {
        log.with_keyspace(|k| k.answer_replay(logs, user, &args[2..], reply))
    })? {
        return Ok(());
    }

    let shards = match args[2..] {
        [] => all,
        [word] if word.eq_ignore_ascii_case(b"ancestry") => {
            let ancestry = cx.node.replica.consensus().identity().timeline().ancestry;
            reply.bulk(quorate_keyspace::lost_writes::Span::of_log(&ancestry).to_string().as_bytes());
            return Ok(());
        }
        [_] => {
            return Err(CommandError::fixed("ERR QUORATE DIGEST FULL is not allowed inside a transaction"));
        }
        [word, number] if word.eq_ignore_ascii_case(b"shard") => {
            let shard = Some(count(number)? as usize)
                .filter(|shard| *shard < cx.node.shards.visible_slot_map().count());
            std::slice::from_ref(
                &all[cx.node.shards.log_of(shard.ok_or(CommandError::fixed("ERR no such shard"))?)],
            )
        }
        _ => return Err(DIGEST_USAGE),
    };
    let each = shards.iter().map(|shard| shard.with_keyspace(|k| (k.index(), k.digest())));
    let (index, digest) = each.fold((0, 0), |all, one| (all.0 + one.0, all.1 ^ one.1));
    reply.array(2);
    reply.int(index as i64);
    reply.bulk(format!("{digest:016x}").as_bytes());
    Ok(())
}

enum Request {
    List,
    Drain(NodeId),
    Resume(NodeId),
    Admin(Admin),
}

fn parse(args: &[Vec<u8>]) -> Result<Request, CommandError> {
    let id = |arg: &[u8]| count(arg).map_err(|_| CommandError::fixed("ERR a node is named by its number"));
    let words: Vec<String> = args.iter().map(|a| text(a).to_ascii_lowercase()).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match &words[1..] {
        ["failover"] => Ok(Request::Admin(Admin::Transfer(None))),
        ["failover", "to", _] => Ok(Request::Admin(Admin::Transfer(Some(id(&args[3])?)))),
        // The form that HELP and COMMAND DOCS show.
        ["failover", word] if *word != "to" => Ok(Request::Admin(Admin::Transfer(Some(id(&args[2])?)))),
        ["failover", ..] => Err(CommandError::fixed("ERR usage: QUORATE FAILOVER [TO id]")),
        ["upgrade"] => Ok(Request::Admin(Admin::Upgrade { now: false })),
        ["upgrade", "now"] => Ok(Request::Admin(Admin::Upgrade { now: true })),
        ["upgrade", ..] => Err(CommandError::fixed("ERR usage: QUORATE UPGRADE [NOW]")),
        ["node", "list"] => Ok(Request::List),
        ["node", "drain", _] => Ok(Request::Drain(id(&args[3])?)),
        ["node", "resume", _] => Ok(Request::Resume(id(&args[3])?)),
        ["node", "promote", _] => Ok(Request::Admin(Admin::Promote(id(&args[3])?))),
        ["node", "remove", _] => Ok(Request::Admin(Admin::Remove(id(&args[3])?))),
        _ => Err(CommandError::fixed(
            "ERR usage: QUORATE NODE LIST | PROMOTE id | REMOVE id | DRAIN id | RESUME id",
        )),
    }
}

pub(super) async fn admin(node: Rc<Node>, connection: Rc<Connection>, args: Vec<Vec<u8>>) {
    let outcome = match parse(&args) {
        Err(error) => Err(error),
        Ok(Request::List) => return list(&node, &connection).await,
        Ok(Request::Drain(id)) => maintenance::announced(&node, drain(&node, id)).await,
        Ok(Request::Resume(id)) => resume(&node, id).await,
        Ok(Request::Admin(request)) => match maintenance::admin(&node, request).await {
            Outcome::Done(text) => Ok(text),
            Outcome::Failed(why) => Err(CommandError::new(format!("ERR {why}"))),
            other => Err(CommandError::new(format!("ERR {other:?}"))),
        },
    };
    connection.reply(&mut |reply| match &outcome {
        Ok(text) => reply.simple(text),
        Err(error) => reply.error(error),
    });
}

async fn list(node: &Rc<Node>, connection: &Rc<Connection>) {
    let mut view = node.cluster.view();
    view.members.extend(node.view_for(connection).members);
    let ids: Vec<NodeId> = view.members.keys().copied().collect();
    let probes = node.replica.probe_all(&ids).await;
    connection.reply(&mut |reply| {
        reply.array(view.members.len());
        for ((id, member), probe) in view.members.iter().zip(&probes) {
            let role = quorate_cluster::role(&view, *id);
            reply.map(10);
            for (field, value) in [
                ("addr", member.addr.as_str()),
                ("bus", &member.bus),
                ("http", &member.http),
                ("zone", &member.zone),
                ("role", role),
            ] {
                reply.bulk(field.as_bytes());
                reply.bulk(value.as_bytes());
            }
            let number = |reply: &mut Reply<'_>, field: &str, n: u64| {
                reply.bulk(field.as_bytes());
                reply.int(n as i64);
            };
            number(reply, "id", *id);
            number(reply, "matched", probe.as_ref().map_or(0, |p| p.last));
            number(reply, "applied", probe.as_ref().map_or(0, |p| p.applied));
            number(reply, "reachable", u64::from(probe.is_some()));
            reply.bulk(b"region");
            reply.bulk(member.region.as_bytes());
        }
    });
}
