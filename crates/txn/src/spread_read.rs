//! [Optimistic reads](crate::read) of keys in shards that this node does not host.
//!
//! 1. The read takes the version of each key. With the remote versions it fetches the small values.
//! 2. It runs in the workspace, with calls to the leaders for the large values.
//! 3. Each shard confirms behind a read index that its keys are unlocked and unchanged. Only then does the
//!    client get the replies.
//!
//! Every value was read between steps 1 and 3, so all of them coexisted at the end of step 1.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use futures_util::future::{try_join, try_join_all};
use quorate_inject::inject;
use quorate_keyspace::{COPIES_TOO_LARGE, CommandError, Element, KeyVersion, Keyspace};

use crate::read::{
    Attempted, ReadKey, is_blocking_pop, is_compound, may_pop, read_barrier, runs_without_locks,
};
use crate::remote_read::{RemoteReads, TOO_LARGE, remote_read_for};
use crate::request::{Request, RunInput};
use crate::two_phase_commit::TxnError;

/// The versions of the keys, by shard.
type Versions = BTreeMap<usize, Vec<KeyVersion>>;

/// One attempt to read `keys` without locks.
pub(crate) async fn attempt(request: &Rc<Request>, keys: &[ReadKey]) -> Result<Attempted, CommandError> {
    match read_and_confirm(request, keys).await {
        Ok(attempted) => Ok(attempted),
        // With locks, a large pipeline is executed command by command, and declared keys are not charged.
        Err(TxnError::Failed(error)) if error == TOO_LARGE || error == COPIES_TOO_LARGE => {
            Ok(Attempted::NeedsLocks)
        }
        Err(TxnError::Failed(error)) => Err(error),
        Err(_) => Ok(Attempted::Changed),
    }
}

async fn read_and_confirm(request: &Rc<Request>, keys: &[ReadKey]) -> Result<Attempted, TxnError> {
    let node = &request.node;
    let slot_map = node.shards.slot_map();
    let mut by_shard = BTreeMap::<usize, Vec<ReadKey>>::new();
    for read_key @ (_, key) in keys {
        by_shard.entry(slot_map.shard_of(key)).or_default().push(read_key.clone());
    }

    // Shard 0 has all scripts.
    let has_compound = request.elements().any(|element| is_compound(&element));
    let base = if has_compound { 0 } else { by_shard.keys().copied().next().unwrap_or(0) };
    let (mut versions, remote_reads) = take_versions(request, &by_shard, base).await?;
    debug_assert!(
        by_shard.keys().all(|shard| versions.contains_key(shard)),
        "every shard that is read confirms its keys"
    );
    // A leader executes a write on its large value only under a lock.
    let may_write_remotely = is_blocking_pop(request) && !remote_reads.large.is_empty();
    if may_write_remotely || may_pop(request, versions.values().flatten()) {
        return Ok(Attempted::NeedsLocks);
    }
    add_watches(request, &mut versions);

    // No shard may have seen a later time, at which it has reported a key as expired.
    let time_of = |shard: &usize| remote_reads.with(node, *shard, Keyspace::time_ms);
    let time_ms = by_shard.keys().map(time_of).fold(node.now_ms(), u64::max);
    if !request.elements().filter(is_compound).all(|element| runs_without_locks(node, base, &element)) {
        return Ok(Attempted::NeedsLocks);
    }

    let keys = keys.iter().map(|(_, key)| key.clone()).collect();
    let input = RunInput { keys, all: None, base, time_ms, seed: node.random(), remote_reads };
    let (replies, ran, _) = request.run_to_end(input, by_shard.into_keys().collect(), Request::run).await?;
    if !ran.is_complete() || !ran.steps.is_empty() {
        request.client.postpone();
        return Ok(Attempted::after_unusable_run(ran.missing));
    }

    let without_reply = match (confirm(request, versions, time_ms).await, ran.blocked) {
        (Ok(true), None) => {
            request.deliver_any_size(replies).await;
            return Ok(Attempted::Replied);
        }
        (Ok(true), Some(waits)) => Ok(Attempted::Blocks(waits)),
        (Ok(false), _) => Ok(Attempted::Changed),
        (Err(error), _) => Err(error),
    };
    // Pushes that were held back behind a discarded reply must precede the next reply (R42).
    request.client.postpone();
    without_reply
}

/// Takes the version of each key, and fetches the small values of the non-hosted shards. Everything is read
/// behind a read index, so that the users and the scripts of `base` are current.
async fn take_versions(
    request: &Request,
    by_shard: &BTreeMap<usize, Vec<ReadKey>>,
    base: usize,
) -> Result<(Versions, RemoteReads), TxnError> {
    let node = &request.node;
    let replicas = node.shards.opened();
    let (remote, hosted): (BTreeSet<usize>, BTreeSet<usize>) =
        by_shard.keys().chain([&base]).partition(|shard| replicas[**shard].is_non_hosting());
    let places =
        |shard: &usize| by_shard.get(shard).into_iter().flatten().map(|(db, key)| (*db, key.to_vec()));

    let mut reads = RemoteReads::default();
    let share = reads.answer_room(request) / remote.len().max(1);
    let fetch = async |shard: &usize| {
        let names: BTreeSet<_> = places(shard).map(|(_, key)| key).collect();
        let wanted = remote_read_for(request, Some(names.into_iter().collect()), share);
        replicas[*shard].read_current(wanted, node.config.fetch_value_max(), places(shard).collect()).await
    };
    let both = try_join(try_join_all(remote.iter().map(fetch)), read_barrier(node, hosted.iter().copied()));
    let (fetched, ()) = request.with_timeout(both).await.flatten().map_err(TxnError::Failed)?;

    let mut versions = Versions::new();
    for (shard, (read, of_shard)) in remote.into_iter().zip(fetched) {
        let (snapshot, large) = read.ok_or(TxnError::Failed(TOO_LARGE))?;
        reads.add_charged_part(node, shard, snapshot).await?;
        reads.large.add(large);
        versions.insert(shard, of_shard);
    }
    for shard in hosted.into_iter().filter(|shard| by_shard.contains_key(shard)) {
        versions.insert(shard, replicas[shard].with_keyspace(|k| k.key_versions(places(&shard))));
    }
    Ok((versions, reads))
}

/// Adds the versions of the watched keys, which must be unchanged since WATCH.
fn add_watches(request: &Request, versions: &mut Versions) {
    for element in request.elements() {
        let Element::Transaction { watches, .. } = element else { continue };
        for watch in watches {
            let of_watch = KeyVersion {
                db: watch.db,
                key: watch.key.to_vec(),
                version: watch.as_of_version,
                existed: watch.existed,
            };
            versions.entry(request.node.shards.of(watch.key)).or_default().push(of_watch);
        }
    }
}

/// Whether every shard confirms, behind a read index, that its keys are unlocked and have these versions.
async fn confirm(request: &Request, versions: Versions, time_ms: u64) -> Result<bool, TxnError> {
    let replicas = request.node.shards.opened();
    let is_checked = |shard: &usize| {
        inject!(RemoteReadUnchecked => return !replicas[*shard].is_non_hosting());
        true
    };

    let each = versions.into_iter().filter(|(shard, _)| is_checked(shard));
    let each = each.map(|(shard, versions)| replicas[shard].are_current(versions, time_ms));
    let confirmed = request.with_timeout(try_join_all(each)).await.flatten().map_err(TxnError::Failed)?;
    Ok(!confirmed.contains(&false))
}
