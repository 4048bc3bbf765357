//! Optimistic cross-shard reads, which take no locks and write no log entries.
//!
//! A read records the version of each key, passes a read barrier on every shard involved, and checks the versions again. If none has
//! changed, all the values coexisted at one instant between request and reply, so the read is linearizable.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{Instant, clock};
use quorate_keyspace::acl::NODE_USER;
use quorate_keyspace::batch::Watch;
use quorate_keyspace::command::{Command, Props, lookup, resolve};
use quorate_keyspace::{BlockedCommand, CommandError, Element, Keyspace, ShardSet};
use quorate_replica::{Failure, Replica, WatchToken};

use crate::gateway::Gateway;
use crate::request::{Request, RunInput};
use crate::two_phase_commit::error_of;

/// Optimistic attempts before a read falls back to locking.
const ATTEMPTS: usize = 3;
/// The most pairs of a key and a database that a read records for scripts and transactions. It does so in the event loop (R20).
const VERSIONS_MAX: usize = 32 << 10;
/// How often to check whether a lock has been released.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The state of a key before the read barrier.
struct KeyVersion {
    db: usize,
    key: Rc<[u8]>,
    shard: usize,
    /// The version of the key's shard.
    version: u64,
    existed: bool,
}

impl KeyVersion {
    fn now(node: &Gateway, db: usize, key: Rc<[u8]>) -> Self {
        let shard = node.shards.of(&key);
        let (version, existed) = node.shards.opened()[shard].with_keyspace(|k| k.watch_token(db, &key, 0));
        Self { db, key, shard, version, existed }
    }

    /// Whether the key is unchanged. Expiry is checked at `now_ms`, which may be ahead of the log's time.
    fn is_unchanged(&self, node: &Gateway, now_ms: u64) -> bool {
        let Self { db, ref key, shard, version, existed } = *self;
        node.shards.opened()[shard].with_keyspace(|k| {
            // Version 0: the key was not in this shard, or was about to migrate.
            version > 0
                && !k.is_metadata_only()
                && !k.is_key_locked(key)
                && (k.version() == version || k.owns(key) && !k.watch_broken(db, key, version, existed))
                && k.exists_at(db, key, now_ms) == existed
                && !k.has_members_expiring_by(db, key, now_ms)
        })
    }
}

/// The result of an optimistic read.
pub(crate) enum ReadResult {
    Replied,
    /// A blocking read found nothing, and its keys are still unchanged.
    Blocks(BlockedCommand),
    /// No reply was sent, typically because the keys are locked or keep changing. The caller must take locks.
    NeedsLocks,
}

/// Whether the request is XREAD BLOCK, which consumes nothing. Any number of those wake at once, so they cannot all lock their keys.
pub(crate) fn is_blocking_read(request: &Request) -> bool {
    let mut elements = request.elements();
    let (Some(Element::Command { args, .. }), None) = (elements.next(), elements.next()) else {
        return false;
    };
    resolve(&args).is_ok_and(|command| {
        command.has(Props::KEEPS_DATA) && !command.is_write() && command.may_block(&args)
    })
}

/// Whether an element is a script or a transaction.
fn is_compound(element: &Element<'_>) -> bool {
    match element {
        Element::Command { args, .. } => lookup(args[0]).is_some_and(Command::is_script),
        Element::Transaction { .. } => true,
    }
}

/// Whether a script or a transaction can run with the scripts of the shard `base`, and its watched keys are unchanged.
fn runs_without_locks(node: &Gateway, base: usize, element: &Element<'_>) -> bool {
    let shards = node.shards.opened();
    let only_reads_keys = |args: &[&[u8]]| {
        resolve(args).is_ok_and(|command| {
            shards[base].with_keyspace(|k| k.only_reads(command, args))
                && (!command.keys.is_empty() || node.shards.shard_set(command, args) == ShardSet::Anywhere)
        })
    };
    let is_broken = |w: &Watch<'_>| {
        shards[node.shards.of(w.key)]
            .with_keyspace(|k| k.watch_broken(w.db, w.key, w.as_of_version, w.existed))
    };
    element.lines().all(only_reads_keys)
        && !matches!(element, Element::Transaction { watches, .. } if watches.iter().any(is_broken))
}

/// Tries to execute read-only commands, scripts or a transaction without locks.
pub(crate) async fn run(request: &Rc<Request>) -> ReadResult {
    let (node, mut keys) = (&request.node, Vec::new());
    for element in request.elements() {
        let dbs = match element {
            Element::Command { db, .. } if !is_compound(&element) => db..db + 1,
            // A script can select any database.
            _ => 0..node.replica.with_keyspace(Keyspace::databases),
        };
        for key in element.keys().chain(element.watched()).map(Rc::<[u8]>::from) {
            if dbs.len() > 1 && keys.len() + dbs.len() > VERSIONS_MAX {
                return ReadResult::NeedsLocks;
            }
            keys.extend(dbs.clone().map(|db| (db, key.clone())));
        }
    }
    let dbs: BTreeSet<usize> = keys.iter().map(|(db, _)| *db).collect();
    if dbs.is_empty() {
        return ReadResult::NeedsLocks;
    }
    for _ in 0..ATTEMPTS {
        let slot_map = node.shards.slot_map();
        let seen: Rc<[KeyVersion]> =
            keys.iter().map(|(db, key)| KeyVersion::now(node, *db, Rc::clone(key))).collect();
        let shards: BTreeSet<usize> = seen.iter().map(|seen| seen.shard).collect();
        if shards.iter().any(|shard| node.shards.opened()[*shard].is_non_hosting()) {
            return ReadResult::NeedsLocks;
        }
        if let Err(error) = request.with_timeout(read_barrier(node, shards.iter().copied())).await.flatten() {
            request.fail(&error);
            return ReadResult::Replied;
        }
        let before = seen.clone();
        let answer = move |request: &Request| {
            let node = &request.node;
            let times =
                shards.iter().map(|shard| node.shards.opened()[*shard].with_keyspace(Keyspace::time_ms));
            let now_ms = times.fold(node.now_ms(), u64::max);
            let is_still =
                node.shards.is_newest(&slot_map) && seen.iter().all(|seen| seen.is_unchanged(node, now_ms));
            if is_still { try_reply(request, &seen, now_ms) } else { Err(Vec::new()) }
        };
        match request.on_executor(answer).await {
            Ok(None) => return ReadResult::Replied,
            // Entries may have been applied since the read left the executor (R38).
            Ok(Some(waits)) if before.iter().all(|seen| seen.is_unchanged(node, node.now_ms())) => {
                return ReadResult::Blocks(waits);
            }
            Ok(Some(_)) => {}
            Err(missing) if dbs.len() > 1 && missing.len() * dbs.len() > VERSIONS_MAX => break,
            Err(missing) => {
                keys.extend(missing.iter().flat_map(|key| dbs.iter().map(|db| (*db, key[..].into()))))
            }
        }
    }
    ReadResult::NeedsLocks
}

/// Replies from the current state of the shards, unless the command blocks. `Err` lists the keys that it needs in addition to `seen`.
fn try_reply(
    request: &Request,
    seen: &[KeyVersion],
    now_ms: u64,
) -> Result<Option<BlockedCommand>, Vec<Vec<u8>>> {
    let (node, slot_map) = (&request.node, request.node.shards.slot_map());
    let alone = |element| match (Element::shard_set(&element, &slot_map), element) {
        (ShardSet::One(shard), Element::Command { db, args, .. }) => Some((shard, db, args)),
        _ => None,
    };
    if !request
        .elements()
        .filter(is_compound)
        .all(|element| runs_without_locks(node, seen[0].shard, &element))
    {
        return Err(Vec::new());
    }
    if !is_blocking_read(request)
        && !request.elements().any(|element| is_compound(&element))
        && let Some(reads) = request.elements().map(alone).collect::<Option<Vec<_>>>()
    {
        node.restart_timer();
        for (shard, db, args) in reads {
            node.shards.opened()[shard].read_now(&*request.client, db, &args, now_ms);
        }
        return Ok(None);
    }
    let keys = seen.iter().map(|seen| seen.key.clone()).collect();
    let (replies, ran) = request.run(&RunInput {
        keys,
        all: None,
        base: seen[0].shard,
        time_ms: now_ms,
        remote_reads: Default::default(),
    });
    if !ran.is_complete() || !ran.steps.is_empty() {
        request.client.postpone();
        return Err(ran.missing);
    }
    match ran.blocked {
        Some(_) => request.client.postpone(),
        None => request.deliver(&replies),
    }
    Ok(ran.blocked)
}

/// The WATCH tokens of `keys`, each no older than this call. Without a leader a token may be stale, which EXEC detects.
pub async fn watch(node: &Gateway, db: usize, keys: &[Vec<u8>]) -> BTreeMap<Vec<u8>, WatchToken> {
    let mut by_shard = BTreeMap::<usize, Vec<Vec<u8>>>::new();
    keys.iter().for_each(|key| by_shard.entry(node.shards.of(key)).or_default().push(key.clone()));
    let is_current = read_barrier(node, by_shard.keys().copied()).await.is_ok();
    let each = by_shard.into_iter().map(async |(shard, keys)| {
        let shard = &node.shards.opened()[shard];
        let tokens = match is_current {
            true => tokens_after_release(node, shard, db, &keys).await.ok(),
            false if shard.is_non_hosting() => None,
            false => shard.watch_tokens(db, keys.clone(), node.now_ms()).await.ok(),
        };
        let tokens = tokens.into_iter().flatten().chain(std::iter::repeat((0, true)));
        keys.into_iter().zip(tokens.map(|(version, existed)| WatchToken { version, existed }))
    });
    join_all(each).await.into_iter().flatten().collect()
}

/// The WATCH tokens of `keys`, taken after their current locks are released: a transaction that has committed but is not yet applied here
/// must not break the watch.
///
/// Retries while a later transaction locks the whole shard. Keys have no version then, and EXEC would fail although nothing has changed.
async fn tokens_after_release(
    node: &Gateway,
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
        clock::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the current holders of locks on `keys` have released them. `None` means all locks in the shard.
pub async fn until_released(
    node: &Gateway,
    shard: &Replica,
    keys: Option<Vec<Vec<u8>>>,
) -> Result<(), CommandError> {
    let (since, holders) = (Instant::now(), shard.holders(keys).await?);
    while !holders.is_empty() && shard.is_held_by(holders.clone()).await? {
        if since.elapsed() > node.config.write_timeout() {
            return Err(Failure::Held.error());
        }
        clock::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until this node has applied everything that `shards` had committed at the time of the call. Fails if it cannot confirm that.
pub async fn read_barrier(
    node: &Gateway,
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
