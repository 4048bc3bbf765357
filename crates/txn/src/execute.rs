//! The retry loop of a cross-shard request: lock the keys, execute, commit, reply. Lock contention restarts
//! it after a backoff.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::command::{Props, has_props};
use quorate_keyspace::{
    AllKeys, BlockedCommand, Element, RunResult, ShardSet, UnblockReason, WRITES_TOO_LARGE,
};
use quorate_replica::Failure;

use crate::blocking::BlockedClient;
use crate::read::{self, ReadResult};
use crate::remote_read::{RemoteReads, TOO_LARGE};
use crate::request::{Keys, Replies, Request, RunInput};
use crate::two_phase_commit::{Attempt, CONFLICT, LockRequest, TxnError};

/// A transaction that still discovers new keys after this many rounds locks all shards.
const ROUNDS_MAX: usize = 8;
/// A transaction with more keys than this locks all shards.
const KEYS_MAX: usize = 1000;
/// Approximate initial and maximum backoff after a lock conflict, in microseconds.
const BACKOFF_US: (u64, u64) = (200, 5_000);

/// Executes a request and replies to its client.
pub(crate) async fn run(mut request: Rc<Request>) {
    let mut blocked_client = None;
    loop {
        let mut marks_before = blocked_client.as_ref().map(BlockedClient::remote_marks).or(Some(Vec::new()));
        let waits = match if read::is_blocking_read(&request) {
            read::run(&request).await
        } else {
            ReadResult::NeedsLocks
        } {
            ReadResult::Replied => None,
            ReadResult::Blocks(waits) => Some(waits),
            ReadResult::NeedsLocks => {
                marks_before = None;
                run_with_retries(&request, blocked_client.as_ref()).await
            }
        };
        let Some(waits) = waits else { return };
        let db;
        (db, request) = request.blocked_request(&waits.line);
        let blocked_client = blocked_client.get_or_insert_with(|| {
            BlockedClient::new(request.node.clone(), request.client.clone(), db, &waits)
        });
        if is_injected(Bug::WakeUpLost) {
            clock::sleep(Duration::from_millis(20)).await;
        }
        blocked_client.enqueue(marks_before.as_deref());
        request.client.postpone();
        if let Some(release) = blocked_client.wait().await {
            return end_wait(&request, release);
        }
        request.start_timeout_at(Instant::now());
    }
}

fn end_wait(request: &Request, release: UnblockReason) {
    request.reply(&mut |reply| match release.error() {
        Some(error) => reply.error(&error),
        None => reply.null_array(),
    });
}

/// Retries until the client has its reply (`None`) or the command must block on a key.
async fn run_with_retries(
    request: &Rc<Request>,
    blocked_client: Option<&BlockedClient>,
) -> Option<BlockedCommand> {
    let (node, mut keys, mut has_backed_off) = (&request.node, request.keys(), false);
    let captures: Vec<_> = node
        .replica
        .with_keyspace(|k| keys.iter().flat_map(|key| k.capture_targets(key)).map(Rc::from).collect());
    keys.extend(captures);
    let ticket = node.txn_state.lock_queue.wait_for_keys(&keys, request.time_left() * 4 / 5).await;
    let (age_ms, mut backoff_us) = (node.now_ms(), BACKOFF_US.0);
    let mut needs = LockSet {
        all: changes_shared_state(request).then_some(AllKeys::Locked),
        keys,
        shards: BTreeSet::new(),
    };
    loop {
        let mut txn = Attempt::new(node, age_ms);
        let outcome = attempt(request, &mut txn, &mut needs).await;
        txn.release(&outcome);
        match outcome {
            Ok(waits) => return waits,
            Err(TxnError::WatchBroken) => request.reply(&mut |reply| reply.null_array()),
            Err(TxnError::Failed(error))
                if [TOO_LARGE, WRITES_TOO_LARGE].contains(&error) && request.elements().count() > 1 =>
            {
                drop(ticket);
                request.execute_individually().await;
            }
            Err(TxnError::Failed(error)) => request.fail(&error),
            // An earlier try found nothing, so a null reply is correct at the timeout.
            Err(TxnError::Retry(_)) if blocked_client.is_some_and(BlockedClient::has_timed_out) => {
                request.reply(&mut |reply| reply.null_array())
            }
            Err(TxnError::Retry(failure)) if has_backed_off || request.time_left().is_zero() => {
                // A blocked client stays blocked under any lock contention, unless that would stall its wait
                // queue.
                let Some(blocked_client) = blocked_client
                    .filter(|blocked_client| failure == Failure::Held && !blocked_client.consumes())
                else {
                    request.fail(&failure.error());
                    return None;
                };
                let Some(release) = blocked_client.back_off().await else {
                    request.start_timeout_at(Instant::now());
                    has_backed_off = true;
                    continue;
                };
                end_wait(request, release);
            }
            Err(TxnError::Retry(_)) => {
                // Without jitter, two conflicting transactions would conflict again.
                clock::sleep(Duration::from_micros(backoff_us / 2 + node.random() % backoff_us)).await;
                backoff_us = (backoff_us * 2).min(BACKOFF_US.1);
                continue;
            }
        }
        return None;
    }
}

/// Whether the request is known to change state that all shards share. SCRIPT is excluded: SCRIPT LOAD
/// usually loads a known script.
fn changes_shared_state(request: &Request) -> bool {
    let mut elements = request.elements();
    let (Some(element), None) = (elements.next(), elements.next()) else { return false };
    element.keys().next().is_none()
        && element.shard_set(&request.node.shards.slot_map()) == ShardSet::Several
        && !element.lines().any(|args| has_props(args[0], Props::SCRIPT_CACHE))
}

/// The locks that a transaction is known to need. The next attempt requests all of them at once.
struct LockSet {
    keys: Keys,
    all: Option<AllKeys>,
    /// The participants, with or without keys.
    shards: BTreeSet<usize>,
}

async fn attempt(
    request: &Rc<Request>,
    txn: &mut Attempt,
    needs: &mut LockSet,
) -> Result<Option<BlockedCommand>, TxnError> {
    let node = &request.node;
    let (mut new, mut round) = (Vec::from_iter(needs.keys.iter().cloned()), 0);
    let (mut remote_reads, seed) = (RemoteReads::default(), node.random());
    let (replies, ran, time_ms) = loop {
        if round >= ROUNDS_MAX || needs.keys.len() > KEYS_MAX {
            needs.all = needs.all.max(Some(AllKeys::Locked));
        }
        if needs.all.is_some() && remote_reads.are_all_keys_worth_fetching(node) {
            needs.all = Some(AllKeys::Loaded);
        }
        // Pushes that were held back behind a discarded reply must precede the next reply (R42).
        request.client.postpone();
        request
            .with_timeout(acquire_locks(request, txn, needs, &new, round == 0))
            .await
            .map_err(TxnError::Failed)??;
        (round, new) = (round + 1, Vec::new());
        let (base, time_ms) =
            (*txn.shards.first().expect("the transaction has locked a shard"), txn.time_ms());
        let lacks = |element| node.shards.opened()[base].with_keyspace(|k| k.lacks_scripts(&element));
        if base != 0 && request.elements().any(lacks) {
            needs.shards.insert(0);
            continue;
        }
        remote_reads.fetch(request, &txn.shards, (&needs.keys, needs.all), time_ms).await?;
        let input = RunInput { keys: needs.keys.clone(), all: needs.all, base, time_ms, seed, remote_reads };
        let (replies, ran, input) = request.run_to_end(input, txn.shards.clone(), run_in_workspace).await?;
        (needs.keys, remote_reads) = (input.keys, input.remote_reads);
        if ran.is_too_large {
            return Err(TxnError::Failed(WRITES_TOO_LARGE));
        }
        needs.all = input.all.max(ran.needs_all);
        if ran.is_complete() && ran.steps.keys().all(|shard| txn.shards.contains(shard)) {
            break (replies, ran, time_ms);
        }
        needs.shards.extend(ran.steps.keys());
        new.extend(ran.missing.into_iter().map(Rc::from));
        needs.keys.extend(new.iter().cloned());
    };
    if ran.steps.is_empty() || ran.blocked.is_some() {
        // Nothing to commit. The transaction takes effect at an instant when it held all its locks.
        request.with_timeout(txn.confirm_locks()).await.map_err(TxnError::Failed)??;
    } else {
        // The commit has its own timeout. Cutting it short would report UNKNOWN for an outcome that is about
        // to be known.
        let commits = txn.commit(time_ms, ran.steps).await?;
        if needs.all.is_some() || request.has_messages() {
            // Wait for the participants: commands that a node answers locally, such as INFO, AUTH and
            // PUBLISH, do not check for locks.
            let _late = request.with_timeout(commits).await;
        }
    }
    if ran.blocked.is_none() {
        request.deliver_any_size(replies).await;
    }
    Ok(ran.blocked)
}

/// Acquires the locks in `needs`. Of the keys, only those in `new` are requested.
async fn acquire_locks(
    request: &Request,
    txn: &mut Attempt,
    needs: &LockSet,
    new: &[Rc<[u8]>],
    is_first: bool,
) -> Result<(), TxnError> {
    let (slot_map, element) = (request.node.shards.slot_map(), request.elements().next());
    let mut wanted: BTreeMap<usize, LockRequest<'_>> = BTreeMap::new();
    if let Some(Element::Transaction { watches, .. }) = element.as_ref().filter(|_| is_first) {
        watches
            .iter()
            .for_each(|watch| wanted.entry(slot_map.shard_of(watch.key)).or_default().watches.push(watch));
    }
    match needs.all {
        Some(_) => {
            (0..slot_map.count()).for_each(|shard| wanted.entry(shard).or_default().whole_shard = true)
        }
        None => new.iter().for_each(|key| wanted.entry(slot_map.shard_of(key)).or_default().keys.push(key)),
    }
    needs.shards.difference(&txn.shards).for_each(|shard| _ = wanted.entry(*shard).or_default());
    if wanted.is_empty() && is_first {
        wanted.insert(0, LockRequest::default());
    }
    while is_injected(Bug::WaitsWhileHolding) && matches!(txn.prepare(&wanted).await, Err(TxnError::Retry(_)))
    {
    }
    txn.prepare(&wanted).await?;
    // The shard count is reliable only while shard 0 is locked (R24).
    if needs.all.is_some() && !request.node.shards.is_newest(&slot_map) { Err(CONFLICT) } else { Ok(()) }
}

/// Executes the request in the workspace. If all shards are locked, it reruns until no key is missing.
fn run_in_workspace(request: &Request, input: &mut RunInput) -> (Replies, RunResult) {
    // A script that follows a chain of keys reruns once per key. At some point it is cheaper to load all
    // keys.
    let mut room = None;
    loop {
        let (replies, ran) = request.run(input);
        let needs_messages = ran.needs_remote || !input.remote_reads.is_empty();
        if input.all.is_none() || ran.is_complete() || ran.is_too_large || needs_messages {
            return (replies, ran);
        }
        input.keys.extend(ran.missing.into_iter().map(Rc::from));
        let room = room
            .get_or_insert_with(|| request.node.shards.sum(|shard| shard.with_keyspace(|k| k.keys() as u64)));
        *room = room.saturating_sub(input.keys.len() as u64);
        input.all = input.all.max(ran.needs_all).max((*room == 0).then_some(AllKeys::Loaded));
    }
}
