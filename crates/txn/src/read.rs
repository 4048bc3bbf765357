//! Optimistic cross-shard reads, which take no locks and write no log entries.
//!
//! A read records the version of each key, passes a read barrier on every shard involved, and checks the
//! versions again. If none has changed, all the values coexisted at one instant between request and reply, so
//! the read is linearizable. [`spread_read`] does the same with shards that this node does not host.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{Instant, clock};
use quorate_keyspace::acl::NODE_USER;
use quorate_keyspace::batch::Watch;
use quorate_keyspace::command::{Command, Flags, Props, lookup, resolve};
use quorate_keyspace::{BlockedCommand, CommandError, Element, KeyVersion, Keyspace, ShardSet, keys_of};
use quorate_replica::{Failure, Replica, WatchToken};

use crate::gateway::Gateway;
use crate::remote_read::answers_calls;
use crate::request::{Request, RunInput};
use crate::spread_read;
use crate::two_phase_commit::error_of;

/// Optimistic attempts before a read falls back to locking.
const ATTEMPTS: usize = 3;
/// The most pairs of a key and a database that a read records for scripts and transactions. It does so in the
/// event loop (R20).
const VERSIONS_MAX: usize = 32 << 10;
/// How often to check whether a lock has been released.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The pause between two attempts of a blocking pop whose keys are empty, but locked.
const POP_RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// A key that a read needs, with its database.
pub(crate) type ReadKey = (usize, Rc<[u8]>);

/// The state of a key before the read barrier.
struct SeenKey {
    shard: usize,
    version: KeyVersion,
}

impl SeenKey {
    fn now(node: &Gateway, (db, key): &ReadKey) -> Self {
        let shard = node.shards.of(key);
        let (version, existed) = node.shards.opened()[shard].with_keyspace(|k| k.watch_token(*db, key, 0));
        Self { shard, version: KeyVersion { db: *db, key: key.to_vec(), version, existed } }
    }

    fn is_unchanged(&self, node: &Gateway, now_ms: u64) -> bool {
        node.shards.opened()[self.shard].with_keyspace(|k| k.is_unchanged(&self.version, now_ms))
    }
}

/// The result of one attempt.
pub(crate) enum Attempted {
    Replied,
    Blocks(BlockedCommand),
    /// A key is locked or has changed.
    Changed,
    /// The read needs these keys too.
    Lacks(Vec<Vec<u8>>),
    /// No attempt can succeed.
    NeedsLocks,
}

impl Attempted {
    /// The result of a run that was incomplete or has writes. Only `missing` keys can be added without locks.
    pub(crate) fn after_unusable_run(missing: Vec<Vec<u8>>) -> Self {
        if missing.is_empty() { Self::NeedsLocks } else { Self::Lacks(missing) }
    }
}

/// The result of an optimistic read.
pub(crate) enum ReadResult {
    Replied,
    /// A blocking command found nothing, and its hosted keys are still unchanged.
    Blocks(BlockedCommand),
    /// No reply was sent, typically because the keys are locked or keep changing. The caller must take locks.
    NeedsLocks,
}

/// Whether the request is XREAD BLOCK, which consumes nothing. Any number of those wake at once, so they
/// cannot all lock their keys.
pub(crate) fn is_blocking_read(request: &Request) -> bool {
    let Some(Element::Command { args, .. }) = request.only_element() else { return false };
    resolve(&args).is_ok_and(|command| {
        command.has(Props::KEEPS_DATA) && !command.is_write() && command.may_block(&args)
    })
}

/// The keys from which a blocking pop may take an element. Empty for any other request.
fn pop_sources(request: &Request) -> Vec<&[u8]> {
    let Some(Element::Command { args, .. }) = request.only_element() else { return Vec::new() };
    let Some(command) = lookup(args[0]).filter(|command| command.is_blocking_pop()) else {
        return Vec::new();
    };

    // Only a move needs memory. Its second key is the destination.
    let count = if command.flags.contains(Flags::DENYOOM) { 1 } else { usize::MAX };
    keys_of(&args).take(count).collect()
}

pub(crate) fn is_blocking_pop(request: &Request) -> bool {
    !pop_sources(request).is_empty()
}

/// Whether the request is a blocking pop that may find an element in keys with these versions. It must then
/// take locks. A run before that would count twice in the statistics and in MONITOR.
pub(crate) fn may_pop<'a>(request: &Request, versions: impl Iterator<Item = &'a KeyVersion>) -> bool {
    let sources = BTreeSet::from_iter(pop_sources(request));
    !sources.is_empty() && versions.filter(|seen| seen.existed).any(|seen| sources.contains(&seen.key[..]))
}

/// Whether an element is a script or a transaction.
pub(crate) fn is_compound(element: &Element<'_>) -> bool {
    match element {
        Element::Command { args, .. } => lookup(args[0]).is_some_and(Command::is_script),
        Element::Transaction { .. } => true,
    }
}

/// Whether a script or a transaction can run with the scripts of the shard `base`, and its watched keys in
/// hosted shards are unchanged.
pub(crate) fn runs_without_locks(node: &Gateway, base: usize, element: &Element<'_>) -> bool {
    let shards = node.shards.opened();
    let only_reads_keys = |args: &[&[u8]]| {
        resolve(args).is_ok_and(|command| {
            shards[base].with_keyspace(|k| k.only_reads(command, args))
                && (!command.keys.is_empty() || node.shards.shard_set(command, args) == ShardSet::Anywhere)
        })
    };
    let is_broken = |watch: &Watch<'_>| {
        shards[node.shards.of(watch.key)].with_keyspace(|k| {
            !k.is_metadata_only() && k.watch_broken(watch.db, watch.key, watch.as_of_version, watch.existed)
        })
    };

    element.lines().all(only_reads_keys)
        && !matches!(element, Element::Transaction { watches, .. } if watches.iter().any(is_broken))
}

/// Tries to execute read-only commands, scripts or a transaction without locks.
pub(crate) async fn run(request: &Rc<Request>) -> ReadResult {
    run_up_to(request, ATTEMPTS).await
}

/// Makes up to `attempts` attempts to execute a read-only request without locks.
pub(crate) async fn run_up_to(request: &Rc<Request>, attempts: usize) -> ReadResult {
    let Some(mut keys) = named_keys(request) else { return ReadResult::NeedsLocks };
    let dbs: BTreeSet<usize> = keys.iter().map(|(db, _)| *db).collect();
    if dbs.is_empty() {
        return ReadResult::NeedsLocks;
    }

    for _ in 0..attempts {
        match attempt(request, &keys).await {
            Err(error) => {
                request.fail(&error);
                return ReadResult::Replied;
            }
            Ok(Attempted::Replied) => return ReadResult::Replied,
            Ok(Attempted::Blocks(waits)) => return ReadResult::Blocks(waits),
            Ok(Attempted::Changed) => {}
            Ok(Attempted::NeedsLocks) => break,
            Ok(Attempted::Lacks(missing)) => {
                if dbs.len() > 1 && missing.len() * dbs.len() > VERSIONS_MAX {
                    break;
                }
                keys.extend(missing.iter().flat_map(|key| dbs.iter().map(|db| (*db, key[..].into()))));
            }
        }
    }
    ReadResult::NeedsLocks
}

/// Tries to let a blocking pop block without locks, because its keys are empty. Idle consumers that poll the
/// same keys would otherwise lock each other out.
///
/// While the keys are locked, it repeats the attempt up to `until`. If it took locks instead, the attempts of
/// the other consumers would fail too, and the keys would never be free again.
pub(crate) async fn run_empty_pop(request: &Rc<Request>, until: Instant) -> ReadResult {
    debug_assert!(is_blocking_pop(request), "any other write needs locks");
    let Some(keys) = named_keys(request) else { return ReadResult::NeedsLocks };
    loop {
        match attempt(request, &keys).await {
            Err(error) => {
                request.fail(&error);
                return ReadResult::Replied;
            }
            Ok(Attempted::Replied) => return ReadResult::Replied,
            Ok(Attempted::Blocks(waits)) => return ReadResult::Blocks(waits),
            Ok(Attempted::Changed) if Instant::now() < until => clock::sleep(POP_RETRY_INTERVAL).await,
            Ok(_) => return ReadResult::NeedsLocks,
        }
    }
}

/// The keys that a request names or watches, in each database in which it may read them. `None` if a script
/// or a transaction takes them beyond [`VERSIONS_MAX`].
fn named_keys(request: &Request) -> Option<Vec<ReadKey>> {
    let mut keys = Vec::new();
    for element in request.elements() {
        let dbs = match element {
            Element::Command { db, .. } if !is_compound(&element) => db..db + 1,
            // A script can select any database.
            _ => 0..request.node.replica.with_keyspace(Keyspace::databases),
        };
        for key in element.keys().chain(element.watched()).map(Rc::<[u8]>::from) {
            if dbs.len() > 1 && keys.len() + dbs.len() > VERSIONS_MAX {
                return None;
            }
            keys.extend(dbs.clone().map(|db| (db, key.clone())));
        }
    }
    Some(keys)
}

/// One attempt, in the way that the placement of the shards allows.
async fn attempt(request: &Rc<Request>, keys: &[ReadKey]) -> Result<Attempted, CommandError> {
    let shards = &request.node.shards;
    let non_hosted =
        || keys.iter().map(|(_, key)| shards.with_key(key)).filter(|shard| shard.is_non_hosting());
    if non_hosted().next().is_none() {
        return attempt_on_hosted(request, keys).await;
    }

    // The replies of a tracking client must stay in order with its invalidations (R136).
    if request.client.is_tracking() || !non_hosted().all(answers_calls) {
        return Ok(Attempted::NeedsLocks);
    }
    spread_read::attempt(request, keys).await
}

/// One attempt on hosted shards.
async fn attempt_on_hosted(request: &Rc<Request>, keys: &[ReadKey]) -> Result<Attempted, CommandError> {
    debug_assert!(!keys.is_empty(), "a read without keys takes locks");
    let node = &request.node;
    let slot_map = node.shards.slot_map();
    let seen: Rc<[SeenKey]> = keys.iter().map(|key| SeenKey::now(node, key)).collect();
    let shards: BTreeSet<usize> = seen.iter().map(|seen| seen.shard).collect();
    if may_pop(request, seen.iter().map(|seen| &seen.version)) {
        return Ok(Attempted::NeedsLocks);
    }

    // Behind the barrier, a key that is still unchanged had this version when the barrier began.
    request.with_timeout(read_barrier(node, shards.iter().copied())).await.flatten()?;

    // The check and the reply are one step on the executor, so that no entry is applied between them.
    let before = seen.clone();
    let check_and_reply = move |request: &Request| {
        let node = &request.node;
        let times = shards.iter().map(|shard| node.shards.opened()[*shard].with_keyspace(Keyspace::time_ms));
        let now_ms = times.fold(node.now_ms(), u64::max);
        let is_unchanged =
            node.shards.is_newest(&slot_map) && seen.iter().all(|seen| seen.is_unchanged(node, now_ms));
        if is_unchanged { try_reply(request, &seen, now_ms) } else { Attempted::Changed }
    };
    let attempted = request.on_executor(check_and_reply).await;

    // Entries may have been applied since the read left the executor (R38).
    let blocks = matches!(attempted, Attempted::Blocks(_));
    if blocks && !before.iter().all(|seen| seen.is_unchanged(node, node.now_ms())) {
        return Ok(Attempted::Changed);
    }
    Ok(attempted)
}

/// Replies from the current state of the shards, unless the command blocks or needs more keys than `seen`.
fn try_reply(request: &Request, seen: &[SeenKey], now_ms: u64) -> Attempted {
    let node = &request.node;
    let base = seen[0].shard;
    if !request.elements().filter(is_compound).all(|element| runs_without_locks(node, base, &element)) {
        return Attempted::NeedsLocks;
    }
    if reply_from_single_shards(request, now_ms) {
        return Attempted::Replied;
    }

    let (replies, ran) = request.run(&mut RunInput {
        keys: seen.iter().map(|seen| seen.version.key[..].into()).collect(),
        all: None,
        base,
        time_ms: now_ms,
        seed: node.random(),
        remote_reads: Default::default(),
    });

    // Pushes that were held back behind a discarded reply must precede the next reply (R42).
    if !ran.is_complete() || !ran.steps.is_empty() {
        request.client.postpone();
        return Attempted::after_unusable_run(ran.missing);
    }
    if let Some(waits) = ran.blocked {
        request.client.postpone();
        return Attempted::Blocks(waits);
    }
    request.deliver(&replies);
    Attempted::Replied
}

/// Replies without the workspace if each element is a plain read of one shard. Otherwise does nothing and
/// returns false.
fn reply_from_single_shards(request: &Request, now_ms: u64) -> bool {
    let may_block = is_blocking_read(request) || is_blocking_pop(request);
    if may_block || request.elements().any(|element| is_compound(&element)) {
        return false;
    }
    let node = &request.node;
    let slot_map = node.shards.slot_map();
    let in_one_shard = |element| match (Element::shard_set(&element, &slot_map), element) {
        (ShardSet::One(shard), Element::Command { db, args, .. }) => Some((shard, db, args)),
        _ => None,
    };
    let Some(reads) = request.elements().map(in_one_shard).collect::<Option<Vec<_>>>() else { return false };

    node.restart_timer();
    for (shard, db, args) in reads {
        node.shards.opened()[shard].read_now(&*request.client, db, &args, now_ms);
    }
    true
}

/// The WATCH tokens of `keys`, each no older than this call. Without a leader a token may be stale, which
/// EXEC detects.
pub async fn watch(node: &Gateway, db: usize, keys: &[Vec<u8>]) -> BTreeMap<Vec<u8>, WatchToken> {
    let mut by_shard = BTreeMap::<usize, Vec<Vec<u8>>>::new();
    for key in keys {
        by_shard.entry(node.shards.of(key)).or_default().push(key.clone());
    }
    let is_current = read_barrier(node, by_shard.keys().copied()).await.is_ok();

    let each = by_shard.into_iter().map(async |(shard, keys)| {
        let shard = &node.shards.opened()[shard];
        let tokens = if is_current {
            tokens_after_release(node, shard, db, &keys).await.ok()
        } else if shard.is_non_hosting() {
            None
        } else {
            shard.watch_tokens(db, keys.clone(), node.now_ms()).await.ok()
        };
        let tokens = tokens.into_iter().flatten().map(|(version, existed)| WatchToken { version, existed });
        // A key without a token gets one that is older than any write.
        let oldest = std::iter::repeat_with(|| WatchToken { version: 0, existed: true });
        keys.into_iter().zip(tokens.chain(oldest))
    });
    join_all(each).await.into_iter().flatten().collect()
}

/// The WATCH tokens of `keys`, taken after their current locks are released: a transaction that has committed
/// but is not yet applied here must not break the watch.
///
/// Retries while a later transaction locks the whole shard. Keys have no version then, and EXEC would fail
/// although nothing has changed.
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

        let lacks_version = |(key, (version, _)): (&Vec<u8>, &(u64, bool))| {
            *version == 0 && shard.with_keyspace(|k| k.owns(key))
        };
        let has_all_versions = !keys.iter().zip(&tokens).any(lacks_version);
        if has_all_versions || since.elapsed() > node.config.write_timeout() / 2 {
            return Ok(tokens);
        }
        clock::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the current holders of locks on `keys` have released them. `None` means all locks in the
/// shard.
pub async fn until_released(
    node: &Gateway,
    shard: &Replica,
    keys: Option<Vec<Vec<u8>>>,
) -> Result<(), CommandError> {
    let since = Instant::now();
    let holders = shard.holders(keys).await?;
    while !holders.is_empty() && shard.is_held_by(holders.clone()).await? {
        if since.elapsed() > node.config.write_timeout() {
            return Err(Failure::Held.error());
        }
        clock::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until this node has applied everything that `shards` had committed at the time of the call. Fails if
/// it cannot confirm that.
pub async fn read_barrier(
    node: &Gateway,
    shards: impl IntoIterator<Item = usize>,
) -> Result<(), CommandError> {
    let ask = |shard: usize| node.shards.opened()[shard].read_internal_by(NODE_USER, 0, &[b"PING"]);
    // All reads are sent before the first is awaited, so that the barrier takes one round trip.
    let answers: Vec<_> = shards.into_iter().map(ask).collect();

    for answer in answers {
        let answer = answer.await;
        if answer.starts_with(b"-") {
            return Err(error_of(&answer));
        }
    }
    Ok(())
}
