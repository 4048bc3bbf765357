//! What every shard answers for itself, each at its own moment between call and reply: the answers are put together.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::{join_all, try_join_all};
use quorate_env::Instant;
use quorate_keyspace::command::Command;
use quorate_keyspace::{CommandError, Division, Keyspace, Metered, Place, ReadOutcome, Reply};
use quorate_replica::{Client as _, Failure};
use quorate_resp::{Protocol, Value, ValueDecoder, ValueLimits, parse_integer};

use super::reading::{barrier, until_released};
use crate::connection::Connection;
use crate::node::Node;

/// Whether a command is one of these.
pub(super) fn answers(command: &Command) -> bool {
    matches!(command.name, "dbsize" | "keys" | "scan" | "randomkey")
}

/// Answers a command about all keys.
pub(super) async fn answer(
    node: Rc<Node>,
    connection: Rc<Connection>,
    command: &'static Command,
    args: Vec<Vec<u8>>,
) {
    let (args, began) = (Rc::new(args), Instant::now());
    let mut now_ms = node.now_ms();
    let error = loop {
        let count = node.shards.all().len();
        let told = match settle(&node, count).await {
            Ok(()) => ask_others(&node, &connection, &args, now_ms).await,
            Err(error) => break error,
        };
        let (at, client, args) = (node.clone(), connection.clone(), args.clone());
        let Err(late) = node
            .replica
            .look(move |_| answer_now(&at, &client, command, &args, (count, now_ms), &told))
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
        // These entries have brought the time of their leaders (R2).
        now_ms = 0;
    };
    connection.answer(connection.written.get(), &mut |reply| reply.error(&error));
}

/// What is held when the shards are asked may have happened, and been told to somebody: that is waited for, and nothing that is held later.
async fn settle(node: &Node, count: usize) -> Result<(), CommandError> {
    barrier(node, 0..count).await?;
    try_join_all(node.shards.all().iter().map(|shard| until_released(node, shard, None))).await.map(drop)
}

/// By shard, the division that it went by, and its answer.
type Told = BTreeMap<usize, (Division, Value)>;

/// Asks the shards that this node does not hold.
async fn ask_others(node: &Node, c: &Connection, args: &[Vec<u8>], now_ms: u64) -> Told {
    let each = node.shards.all().iter().enumerate().filter(|(_, shard)| shard.is_guest()).map(
        async |(number, shard)| {
            let (division, answer) =
                shard.read_own(c.user(), c.db.get(), args.to_vec(), now_ms, node.random()).await.ok()??;
            Some((number, (Division::parse(division.as_bytes())?, parsed(&answer))))
        },
    );
    join_all(each).await.into_iter().flatten().collect()
}

/// Answers, if there are still so many shards, and each slot is in one of them here (R45). Otherwise the shards that need another entry.
fn answer_now(
    node: &Node,
    connection: &Connection,
    command: &'static Command,
    args: &[Vec<u8>],
    (count, now_ms): (usize, u64),
    told: &Told,
) -> Result<(), Vec<usize>> {
    let (division, db, begun) = (node.shards.division(), connection.db.get(), node.stats.restart());
    let args: &[&[u8]] = &args.iter().map(Vec::as_slice).collect::<Vec<_>>();
    let (mut answers, mut late) = (Vec::new(), Vec::new());
    for (number, shard) in node.shards.all().iter().enumerate() {
        let mut bytes = Vec::new();
        let read = |k: &Keyspace| {
            let reply = &mut Reply::new(&mut bytes, Protocol::Resp2);
            k.division().is_some_and(|own| own.agrees_on(&division, number))
                && k.read_by(connection.user(), db, args, now_ms, node.random(), reply) == ReadOutcome::Done
        };
        if let Some((_, answer)) =
            told.get(&number).filter(|(own, _)| number < count && own.agrees_on(&division, number))
        {
            answers.push(answer.clone());
        } else if number < count && !shard.is_guest() && shard.with_keyspace(read) {
            answers.push(parsed(&bytes));
        } else {
            late.push(number);
        }
    }
    if !late.is_empty() {
        return Err(late);
    }
    let error = answers.iter().find_map(Value::as_error).map(|text| CommandError::new(text.to_owned()));
    connection.answer(connection.written.get(), &mut |reply| match (&error, command.name) {
        (Some(error), _) => reply.error(error),
        (None, "dbsize") => reply.int(answers.iter().filter_map(Value::as_int).sum()),
        (None, "keys") => put_all(node, reply, answers.iter().flat_map(items)),
        (None, "scan") => put_portion(node, reply, &answers),
        _ => put_any(node, db, reply, &answers),
    });
    let error = error.is_some().then_some(&b"ERR"[..]);
    node.stats.ended(connection, &Metered { begun, command, args, place: Place::Client, error, sleep_ms: 0 });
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

/// In the order that one shard would have.
fn put_all<'a>(node: &Node, reply: &mut Reply<'_>, keys: impl Iterator<Item = &'a Value>) {
    let mut keys: Vec<_> = keys.collect();
    node.replica.with_keyspace(|k| keys.sort_by_cached_key(|key| k.cursor_of(bytes(key))));
    reply.array(keys.len());
    keys.into_iter().for_each(|key| reply.bulk(bytes(key)));
}

/// All shards have one order of keys, so a cursor means the same in each. The next one is the nearest at which any of them stopped; what
/// others have found beyond it comes again.
fn put_portion(node: &Node, reply: &mut Reply<'_>, answers: &[Value]) {
    let next = |answer: &Value| items(answer).first().and_then(|cursor| parse_integer(bytes(cursor)));
    let next = answers.iter().filter_map(next).filter(|cursor| *cursor > 0).min().unwrap_or(0) as u64;
    let is_before =
        |key: &&Value| next == 0 || node.replica.with_keyspace(|k| k.cursor_of(bytes(key))) < next;
    reply.array(2);
    reply.bulk(next.to_string().as_bytes());
    put_all(
        node,
        reply,
        answers.iter().filter_map(|answer| items(answer).get(1)).flat_map(items).filter(is_before),
    );
}

/// A key of those that the shards have picked, each as often as the shard has keys.
fn put_any(node: &Node, db: usize, reply: &mut Reply<'_>, answers: &[Value]) {
    let keys = |(number, _): &(usize, &Value)| node.shards.all()[*number].stats_of(db).keys as u64;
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
