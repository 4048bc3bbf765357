//! DBSIZE, KEYS, SCAN and RANDOMKEY with several shards: scatter and gather.
//!
//! Each shard is read at its own instant between request and reply, and the results are merged. A connection
//! with redirects gets only the [keys of this node](super::own_keys), except from CLUSTERSCAN.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::{join_all, try_join_all};
use quorate_env::Instant;
use quorate_keyspace::acl::NODE_USER;
use quorate_keyspace::command::{Command, KeyScan};
use quorate_keyspace::{
    CallContext, CommandError, CursorFormat, FinishedCommand, Keyspace, ReadOutcome, Reply, SlotMap,
};
use quorate_replica::{Client as _, Failure};
use quorate_resp::{Protocol, Value, ValueDecoder, ValueLimits, parse_integer};
use quorate_txn::read::{read_barrier, until_released};

use super::own_keys::OwnKeys;
use crate::connection::Connection;
use crate::node::Node;

/// Whether this module handles a command.
pub(crate) fn handles(command: &Command) -> bool {
    command.scans.is_some()
}

/// Whether each primary answers a command only for its own keys, on a connection with redirects.
pub(crate) fn depends_on_primary(command: &Command) -> bool {
    command.scans.is_some_and(|scan| scan != KeyScan::ClusterPage)
}

/// Executes a command on all shards and sends the merged reply.
pub(crate) async fn execute(
    node: Rc<Node>,
    connection: Rc<Connection>,
    command: &'static Command,
    args: Vec<Vec<u8>>,
) {
    let (args, began) = (Rc::new(args), Instant::now());
    let mut now_ms = node.now_ms();
    let error = loop {
        let count = node.shards.all().len();
        if let Err(error) = wait_for_shards(&node, count).await {
            break error;
        }
        let own = (connection.modes.redirects.get() && depends_on_primary(command))
            .then(|| OwnKeys::of(&node))
            .flatten();
        let remote = query_remote_shards(&node, &connection, command, &args, now_ms, own.as_ref()).await;
        let (at, client, args) = (node.clone(), connection.clone(), args.clone());
        let Err(late) = node
            .replica
            .with_keyspace_on_executor(move |_| {
                try_reply(&at, &client, command, &args, (count, now_ms), &remote, own.as_ref())
            })
            .await
        else {
            return;
        };
        if began.elapsed() > node.config.write_timeout() {
            break Failure::Held.error();
        }
        for entry in late
            .iter()
            .map(|shard| node.shards.opened()[*shard].write_internal(&[b"PING"]))
            .collect::<Vec<_>>()
        {
            entry.await;
        }
        // These entries have advanced each log to its leader's time (R2).
        now_ms = 0;
    };
    connection.write_reply(connection.position.written.get(), &mut |reply| reply.error(&error));
}

/// Passes a read barrier on all shards and waits for their current locks to be released: those transactions
/// may have committed and been acknowledged. Later locks are not waited for.
async fn wait_for_shards(node: &Node, count: usize) -> Result<(), CommandError> {
    read_barrier(&node.gateway, 0..count).await?;
    try_join_all(node.shards.all().iter().map(|shard| until_released(&node.gateway, shard, None)))
        .await
        .map(drop)
}

/// The reply of each non-hosted shard, with the slot map that it used.
type RemoteReplies = BTreeMap<usize, (SlotMap, Value)>;

/// Queries the shards that this node does not host.
async fn query_remote_shards(
    node: &Node,
    c: &Connection,
    command: &Command,
    args: &[Vec<u8>],
    now_ms: u64,
    own: Option<&OwnKeys>,
) -> RemoteReplies {
    let (user, args) = match own {
        Some(own) if own.needs_list(command.scans) => (NODE_USER, vec![b"KEYS".to_vec(), b"*".to_vec()]),
        _ => (c.user(), args.to_vec()),
    };
    let remote = node.shards.all().iter().enumerate().filter(|(_, shard)| shard.is_non_hosting());
    let each = remote.filter(|(number, _)| own.is_none_or(|own| own.may_be_in(node, *number))).map(
        async |(number, shard)| {
            let (slot_map, answer) =
                shard.read_own(user, c.db.get(), args.clone(), now_ms, node.random()).await.ok()??;
            let mut answer = parsed(&answer);
            if let Some(own) = own {
                own.filter(command.scans, &mut answer, None, node.random());
            }
            Some((number, (SlotMap::parse(slot_map.as_bytes())?, answer)))
        },
    );
    join_all(each).await.into_iter().flatten().collect()
}

/// Replies if the shard count is unchanged and the results cover each slot exactly once (R45). `Err` lists
/// the shards that must apply another entry first.
fn try_reply(
    node: &Node,
    connection: &Connection,
    command: &'static Command,
    args: &[Vec<u8>],
    (count, now_ms): (usize, u64),
    remote: &RemoteReplies,
    own: Option<&OwnKeys>,
) -> Result<(), Vec<usize>> {
    let (slot_map, db, begun) = (node.shards.slot_map(), connection.db.get(), node.stats.restart_timer());
    let args: &[&[u8]] = &args.iter().map(Vec::as_slice).collect::<Vec<_>>();
    let (mut answers, mut late) = (Vec::new(), Vec::new());
    for (number, shard) in node.shards.all().iter().enumerate() {
        let read = |k: &Keyspace| {
            let mut bytes = Vec::new();
            let reply = &mut Reply::new(&mut bytes, Protocol::Resp2);
            let agrees = !node.shards.is_multi_shard()
                || k.slot_map().is_some_and(|its| its.agrees_on(&slot_map, number));
            let is_done = agrees
                && k.read_as_user(connection.user(), db, args, now_ms, node.random(), reply)
                    == ReadOutcome::Done;
            reply.finish(0);
            let mut answer = is_done.then(|| parsed(&bytes))?;
            if let Some(own) = own {
                own.filter(command.scans, &mut answer, Some((k, db)), node.random());
            }
            Some(answer)
        };
        let answer = match remote.get(&number) {
            _ if number >= count => None,
            _ if own.is_some_and(|own| !own.may_be_in(node, number)) => Some(Value::Null),
            Some((its, answer)) if its.agrees_on(&slot_map, number) => Some(answer.clone()),
            _ if shard.is_non_hosting() => None,
            _ => shard.with_keyspace(read),
        };
        match answer {
            Some(answer) => answers.push(answer),
            None => late.push(number),
        }
    }
    if !late.is_empty() {
        return Err(late);
    }
    let error = answers.iter().find_map(Value::as_error).map(|text| CommandError::new(text.to_owned()));
    let mut reply_bytes = 0;
    connection.write_reply(connection.position.written.get(), &mut |reply| {
        match (&error, command.scans) {
            (Some(error), _) => reply.error(error),
            (None, Some(KeyScan::Count)) => reply.int(answers.iter().filter_map(Value::as_int).sum()),
            (None, Some(KeyScan::All)) => write_keys(node, reply, answers.iter().flat_map(items)),
            (None, Some(KeyScan::Page | KeyScan::ClusterPage)) => write_scan_page(node, reply, &answers),
            _ => write_random_key(node, db, reply, &answers),
        }
        reply_bytes = reply.size();
    });
    let error = error.is_some().then_some(&b"ERR"[..]);
    node.stats.record_command(
        connection,
        &FinishedCommand {
            begun,
            command,
            args,
            context: CallContext::Client,
            error,
            reply_bytes,
            sleep_ms: 0,
        },
    );
    Ok(())
}

fn parsed(bytes: &[u8]) -> Value {
    let mut decoder = ValueDecoder::new(ValueLimits {
        bulk_bytes: usize::MAX,
        elements: usize::MAX,
        reply_bytes: usize::MAX,
        ..ValueLimits::default()
    });
    decoder.feed(bytes);
    decoder.next().ok().flatten().unwrap_or(Value::Null)
}

fn items(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) => items,
        _ => &[],
    }
}

fn bytes(value: &Value) -> &[u8] {
    match value {
        Value::Bulk(bytes) => bytes,
        _ => &[],
    }
}

/// Writes the keys in the order in which a single shard would list them.
fn write_keys<'a>(node: &Node, reply: &mut Reply<'_>, keys: impl Iterator<Item = &'a Value>) {
    let mut keys: Vec<_> = keys.collect();
    node.replica.with_keyspace(|k| keys.sort_by_cached_key(|key| k.scan_hash(bytes(key))));
    reply.array(keys.len());
    keys.into_iter().for_each(|key| reply.bulk(bytes(key)));
}

/// Merges SCAN replies. All shards order keys alike, so a cursor means the same in each. The next cursor is
/// the lowest that any shard returned. Keys beyond it are dropped, and found again by the next call.
///
/// While the cluster version is raised, shards differ in the format of their cursors. The comparison
/// therefore uses hashes. A short cursor that is read as a long one moves the scan back, so no key is missed.
fn write_scan_page(node: &Node, reply: &mut Reply<'_>, answers: &[Value]) {
    let format = node.replica.with_keyspace(|k| CursorFormat::of(k.level()));
    let cursor = |answer: &Value| u64::try_from(parse_integer(bytes(items(answer).first()?))?).ok();
    let unfinished = answers.iter().filter_map(cursor).filter(|cursor| *cursor > 0);
    let lowest = unfinished.filter_map(|cursor| format.first_hash(cursor)).min();
    let next = lowest.map_or(0, |hash| format.cursor_at(hash));
    let is_before = |key: &&Value| {
        next == 0 || format.cursor_at(node.replica.with_keyspace(|k| k.scan_hash(bytes(key)))) < next
    };
    reply.array(2);
    reply.bulk(next.to_string().as_bytes());
    write_keys(
        node,
        reply,
        answers.iter().filter_map(|answer| items(answer).get(1)).flat_map(items).filter(is_before),
    );
}

/// Chooses one of the shards' random keys, weighted by each shard's key count.
fn write_random_key(node: &Node, db: usize, reply: &mut Reply<'_>, answers: &[Value]) {
    let keys = |(number, _): &(usize, &Value)| node.shards.opened()[*number].stats_of(db).keys as u64;
    let found: Vec<_> = answers.iter().enumerate().filter(|(_, key)| !key.is_null()).collect();
    let total: u64 = found.iter().map(keys).sum();
    let mut place = node.random() % total.max(1);
    for shard in &found {
        match place.checked_sub(keys(shard)) {
            Some(rest) => place = rest,
            None => return reply.bulk(bytes(shard.1)),
        }
    }
    match found.first() {
        Some((_, key)) => reply.bulk(bytes(key)),
        None => reply.null(),
    }
}
