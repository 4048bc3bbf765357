//! Reads of keys in several shards. They hold nothing: what was there before all shards were asked how far they are, and is there
//! still when this node has come so far, was there at one moment, between call and reply.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{Instant, clock};
use quorate_keyspace::acl::NODE_USER;
use quorate_keyspace::command::resolve;
use quorate_keyspace::{CommandError, Element, Keyspace, Spread, Waits};
use quorate_replica::{Failure, Replica, Token};

use super::held::error_of;
use super::work::{Given, Work};
use crate::node::Node;

/// So often somebody may be at work on the keys before they are held.
const ATTEMPTS: usize = 3;
/// How often it is looked whether something is released.
const LOOK: Duration = Duration::from_millis(1);

/// How a key was.
struct Seen {
    db: usize,
    key: Rc<[u8]>,
    shard: usize,
    /// Of its shard.
    version: u64,
    existed: bool,
}

impl Seen {
    fn now(node: &Node, db: usize, key: Rc<[u8]>) -> Self {
        let shard = node.shards.of(&key);
        let (version, existed) = node.shards.opened()[shard].with_keyspace(|k| k.watch_token(db, &key, 0));
        Self { db, key, shard, version, existed }
    }

    /// Whether it is as it was, also at a time that its log has not come to.
    fn is_unchanged(&self, node: &Node, now_ms: u64) -> bool {
        let Self { db, ref key, shard, version, existed } = *self;
        node.shards.opened()[shard].with_keyspace(|k| {
            // Without a version the key was not here, or about to move.
            version > 0
                && !k.is_hollow()
                && !k.holds_key(key)
                && (k.version() == version || k.owns(key) && !k.watch_broken(db, key, version, existed))
                && k.exists_at(db, key, now_ms) == existed
                && !k.loses_members_by(db, key, now_ms)
        })
    }
}

/// What has become of commands that only read.
pub(super) enum Read {
    Answered,
    /// It has found nothing, and its keys are still as they were.
    Waits(Waits),
    /// Somebody is at work on their keys, and they are not answered.
    Busy,
}

/// Whether it is a command that waits and takes nothing. Any number of those are woken at once, and cannot all hold their keys.
pub(super) fn may_wait(work: &Work) -> bool {
    let mut elements = work.elements();
    let (Some(Element::Command { args, .. }), None) = (elements.next(), elements.next()) else {
        return false;
    };
    resolve(&args).is_ok_and(|command| command.name == "xread" && command.may_wait(&args))
}

/// Answers commands that only read.
pub(super) async fn run(work: &Rc<Work>) -> Read {
    let (node, mut keys) = (&work.node, Vec::new());
    for element in work.elements() {
        let Element::Command { db, .. } = element else { return Read::Busy };
        keys.extend(element.keys().map(|key| (db, Rc::from(key))));
    }
    let dbs: BTreeSet<usize> = keys.iter().map(|(db, _)| *db).collect();
    if dbs.is_empty() {
        return Read::Busy;
    }
    for _ in 0..ATTEMPTS {
        let division = node.shards.division();
        let seen: Rc<[Seen]> = keys.iter().map(|(db, key)| Seen::now(node, *db, Rc::clone(key))).collect();
        let shards: BTreeSet<usize> = seen.iter().map(|seen| seen.shard).collect();
        if shards.iter().any(|shard| node.shards.opened()[*shard].is_guest()) {
            return Read::Busy;
        }
        if let Err(error) = work.in_time(barrier(node, shards.iter().copied())).await.flatten() {
            work.fail(&error);
            return Read::Answered;
        }
        let before = seen.clone();
        let answer = move |work: &Work| {
            let node = &work.node;
            let times =
                shards.iter().map(|shard| node.shards.opened()[*shard].with_keyspace(Keyspace::time_ms));
            let now_ms = times.fold(node.now_ms(), u64::max);
            let is_still =
                node.shards.is_newest(&division) && seen.iter().all(|seen| seen.is_unchanged(node, now_ms));
            if is_still { answer(work, &seen, now_ms) } else { Err(Vec::new()) }
        };
        match work.on_stage(answer).await {
            Ok(None) => return Read::Answered,
            // Entries may have been applied since it has left the stage (R38).
            Ok(Some(waits)) if before.iter().all(|seen| seen.is_unchanged(node, node.now_ms())) => {
                return Read::Waits(waits);
            }
            Ok(Some(_)) => {}
            Err(missing) => {
                keys.extend(missing.iter().flat_map(|key| dbs.iter().map(|db| (*db, key[..].into()))))
            }
        }
    }
    Read::Busy
}

/// Answers with what the shards have now, unless it waits. Otherwise the keys that it needs beside those that it has seen.
fn answer(work: &Work, seen: &[Seen], now_ms: u64) -> Result<Option<Waits>, Vec<Vec<u8>>> {
    let (node, division) = (&work.node, work.node.shards.division());
    let alone = |element| match (Element::spread(&element, &division), element) {
        (Spread::One(shard), Element::Command { db, args, .. }) => Some((shard, db, args)),
        _ => None,
    };
    if !may_wait(work)
        && let Some(reads) = work.elements().map(alone).collect::<Option<Vec<_>>>()
    {
        node.stats.restart();
        for (shard, db, args) in reads {
            node.shards.opened()[shard].read_now(&*work.client, db, &args, now_ms);
        }
        return Ok(None);
    }
    let keys = seen.iter().map(|seen| seen.key.clone()).collect();
    let (replies, ran) = work.run(&Given {
        keys,
        all: None,
        base: seen[0].shard,
        time_ms: now_ms,
        excerpts: Default::default(),
    });
    if !ran.is_whole() || !ran.steps.is_empty() {
        work.client.postpone();
        return Err(ran.missing);
    }
    match ran.waits {
        Some(_) => work.client.postpone(),
        None => work.deliver(&replies),
    }
    Ok(ran.waits)
}

/// How keys are, each no earlier than now. Without a leader it may be earlier, and EXEC finds out.
pub(crate) async fn watch(node: &Node, db: usize, keys: &[Vec<u8>]) -> BTreeMap<Vec<u8>, Token> {
    let mut by_shard = BTreeMap::<usize, Vec<Vec<u8>>>::new();
    keys.iter().for_each(|key| by_shard.entry(node.shards.of(key)).or_default().push(key.clone()));
    let is_current = barrier(node, by_shard.keys().copied()).await.is_ok();
    let each = by_shard.into_iter().map(async |(shard, keys)| {
        let shard = &node.shards.opened()[shard];
        let tokens = match is_current {
            true => settled_tokens(node, shard, db, &keys).await.ok(),
            false if shard.is_guest() => None,
            false => shard.watch_tokens(db, keys.clone(), node.now_ms()).await.ok(),
        };
        let tokens = tokens.into_iter().flatten().chain(std::iter::repeat((0, true)));
        keys.into_iter().zip(tokens.map(|(version, existed)| Token { version, existed }))
    });
    join_all(each).await.into_iter().flatten().collect()
}

/// What has happened and is not done yet is no change for who comes now. While the next transaction holds the whole shard, there are no
/// versions: with none, EXEC would fail though nothing has changed.
async fn settled_tokens(
    node: &Node,
    shard: &Replica,
    db: usize,
    keys: &[Vec<u8>],
) -> Result<Vec<(u64, bool)>, CommandError> {
    let since = Instant::now();
    loop {
        let _late = until_released(node, shard, Some(keys.to_vec())).await;
        let tokens = shard.watch_tokens(db, keys.to_vec(), node.now_ms()).await?;
        let is_held = |(key, (version, _)): (&Vec<u8>, &(u64, bool))| {
            *version == 0 && shard.with_keyspace(|k| k.owns(key))
        };
        if !keys.iter().zip(&tokens).any(is_held) || since.elapsed() > node.config.write_timeout() / 2 {
            return Ok(tokens);
        }
        clock::sleep(LOOK).await;
    }
}

/// Waits until the transactions have let go that hold one of these keys now, or anything.
pub(super) async fn until_released(
    node: &Node,
    shard: &Replica,
    keys: Option<Vec<Vec<u8>>>,
) -> Result<(), CommandError> {
    let (since, holders) = (Instant::now(), shard.holders(keys).await?);
    while !holders.is_empty() && shard.is_held_by(holders.clone()).await? {
        if since.elapsed() > node.config.write_timeout() {
            return Err(Failure::Held.error());
        }
        clock::sleep(LOOK).await;
    }
    Ok(())
}

/// Returns when this node has applied what these shards had committed when it was called. Otherwise the error that says why it cannot know.
pub(crate) async fn barrier(
    node: &Node,
    shards: impl IntoIterator<Item = usize>,
) -> Result<(), CommandError> {
    let ask = |shard: usize| node.shards.opened()[shard].read_internal_by(NODE_USER, 0, &[b"PING"]);
    for answer in shards.into_iter().map(ask).collect::<Vec<_>>() {
        let answer = answer.await;
        if answer.starts_with(b"-") {
            return Err(error_of(&answer));
        }
    }
    Ok(())
}
