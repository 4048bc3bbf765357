//! The retry loop of a cross-shard request: lock the keys, execute, commit, reply. Lock contention restarts
//! it after a backoff.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_inject::{Bug, inject, is_injected};
use quorate_keyspace::acl::NODE_USER;
use quorate_keyspace::command::{Props, has_props};
use quorate_keyspace::{
    AllKeys, BlockedCommand, COPIES_TOO_LARGE, CommandError, Element, LOCK_RECORD_BYTES,
    LOCK_TABLE_BYTES_MAX, RunResult, ShardSet, UnblockReason, WRITES_TOO_LARGE,
};
use quorate_replica::{Failure, Replica};

use crate::blocking::BlockedClient;
use crate::read::{self, ReadResult};
use crate::remote_read::{RemoteReads, TOO_LARGE, TOO_MANY_ROUNDS};
use crate::request::{Keys, Replies, Request, RunInput};
use crate::two_phase_commit::{Attempt, CONFLICT, LockRequest, TxnError};

/// A transaction that still discovers new keys after this many rounds locks all shards.
const ROUNDS_MAX: usize = 8;
/// A transaction with more keys than this locks all shards.
const KEYS_MAX: usize = 1000;
/// The most room in the lock tables that the [last round by name](LockSet::begin_last_round_by_name) takes.
/// That is half of one table (R39), so that other transactions still get their locks.
const LOCK_BYTES_MAX: usize = LOCK_TABLE_BYTES_MAX / 2;
/// A transaction that still lacks keys after this many discovery runs loads all keys.
const DISCOVERIES_MAX: usize = 4;
/// The approximate backoff after the first lock conflict, in microseconds.
const BACKOFF_US_MIN: u64 = 200;
/// The backoff doubles with each conflict, up to about this many microseconds.
const BACKOFF_US_MAX: u64 = 5_000;
/// The pause of a transaction that waits for the repair of a shard, which takes seconds.
const OUTDATED_PAUSE: Duration = Duration::from_millis(100);

/// Executes a request and replies to its client. A command that blocks is executed again whenever its keys
/// may serve it.
pub(crate) async fn run(mut request: Rc<Request>) {
    let mut blocked_client: Option<BlockedClient> = None;
    loop {
        // Taken before the try, so that a write during a try without locks wakes the client (R38).
        let remote_marks = blocked_client.as_ref().map(BlockedClient::remote_marks).unwrap_or_default();

        let without_locks = if read::is_blocking_read(&request) {
            read::run(&request).await
        } else if blocked_client.is_none() && read::is_blocking_pop(&request) {
            // One attempt before the lock queue, in which the consumers would take turns.
            read::run_empty_pop(&request, Instant::now()).await
        } else {
            ReadResult::NeedsLocks
        };
        let (waits, marks_before) = match without_locks {
            ReadResult::Replied => return,
            ReadResult::Blocks(waits) => (waits, Some(&remote_marks[..])),
            ReadResult::NeedsLocks => match run_with_retries(&request, blocked_client.as_ref()).await {
                Some(waits) => (waits, None),
                None => return,
            },
        };

        // The command blocks. Nothing is awaited until it is in the wait queues, or a write could be missed.
        let (db, retry) = request.blocked_request(&waits.line);
        request = retry;
        let blocked_client = blocked_client.get_or_insert_with(|| {
            BlockedClient::new(request.node.clone(), request.client.clone(), db, &waits)
        });
        inject!(WakeUpLost => clock::sleep(Duration::from_millis(20)).await);
        blocked_client.enqueue(marks_before);
        request.client.postpone();

        if let Some(reason) = blocked_client.wait().await {
            return end_wait(&request, reason);
        }
        request.start_timeout_at(Instant::now());
    }
}

/// Replies to a blocked command that ends without being served.
fn end_wait(request: &Request, reason: UnblockReason) {
    request.reply(&mut |reply| match reason.error() {
        Some(error) => reply.error(&error),
        None => reply.null_array(),
    });
}

/// Retries until the client has its reply (`None`) or the command must block on a key.
async fn run_with_retries(
    request: &Rc<Request>,
    blocked_client: Option<&BlockedClient>,
) -> Option<BlockedCommand> {
    let node = &request.node;
    let keys = keys_to_lock(request);
    // The rest of the timeout is left for the attempts.
    let queue_time_max = request.time_left() * 4 / 5;
    let ticket = node.txn_state.lock_queue.wait_for_keys(&keys, queue_time_max).await;

    // All attempts have the same age, so that the transaction gains priority over newer ones (R33).
    let age_ms = node.now_ms();
    let all = changes_shared_state(request).then_some(AllKeys::Locked);
    let mut needs = LockSet { keys, all, ..LockSet::default() };
    let mut backoff_us = BACKOFF_US_MIN;
    let mut has_backed_off = false;
    let pop_deadline = empty_pop_deadline(request, blocked_client);
    loop {
        // Another consumer may have taken the element while this one was queued, or has backed off.
        if let Some(until) = pop_deadline.filter(|until| Instant::now() < *until) {
            match read::run_empty_pop(request, until).await {
                ReadResult::Replied => return None,
                ReadResult::Blocks(waits) => return Some(waits),
                ReadResult::NeedsLocks => {}
            }
        }

        let mut txn = Attempt::new(node, age_ms);
        let outcome = attempt(request, &mut txn, &mut needs).await;
        // Before any wait, so that there are no deadlocks (R32).
        txn.release(&outcome);

        match outcome {
            Ok(waits) => return waits,
            Err(TxnError::WatchBroken) => request.reply(&mut |reply| reply.null_array()),
            Err(TxnError::Failed(error)) if is_too_large(&error) && request.elements().count() > 1 => {
                // A rerouted command would queue behind this ticket.
                drop(ticket);
                request.execute_individually().await;
            }
            Err(TxnError::Failed(error)) if fails_job(&error) && request.runs_job() => {
                // Without a recorded failure, the job would lock all shards again every second.
                request.job_failure.get_or_init(|| error);
                request.start_timeout_at(Instant::now());
                needs = LockSet { keys: keys_to_lock(request), ..LockSet::default() };
                continue;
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
                let Some(reason) = blocked_client.back_off().await else {
                    request.start_timeout_at(Instant::now());
                    has_backed_off = true;
                    continue;
                };
                end_wait(request, reason);
            }
            Err(TxnError::Retry(Failure::Outdated)) => {
                clock::sleep(OUTDATED_PAUSE).await;
                continue;
            }
            Err(TxnError::Retry(_)) => {
                // Without jitter, two conflicting transactions would conflict again.
                clock::sleep(Duration::from_micros(backoff_us / 2 + node.random() % backoff_us)).await;
                backoff_us = (backoff_us * 2).min(BACKOFF_US_MAX);
                continue;
            }
        }
        return None;
    }
}

/// Until when a blocking pop that finds its keys empty tries without locks. `None` for any other request.
fn empty_pop_deadline(request: &Request, blocked_client: Option<&BlockedClient>) -> Option<Instant> {
    if !read::is_blocking_pop(request) {
        return None;
    }

    // The lock queue has left twice this time.
    let deadline = Instant::now() + request.node.config.write_timeout() / 10;
    Some(blocked_client.and_then(BlockedClient::deadline).map_or(deadline, |until| until.min(deadline)))
}

/// The keys that a request names or watches, and those to which their changes are captured.
pub(crate) fn keys_to_lock(request: &Request) -> Keys {
    let mut keys = request.keys();
    let capture_targets: Vec<_> = request
        .node
        .replica
        .with_keyspace(|k| keys.iter().flat_map(|key| k.capture_targets(key)).map(Rc::from).collect());
    keys.extend(capture_targets);
    keys
}

/// Whether an error is about a size limit, which the commands of a pipeline may meet one by one.
fn is_too_large(error: &CommandError) -> bool {
    [TOO_LARGE, WRITES_TOO_LARGE, COPIES_TOO_LARGE].contains(error)
}

/// Whether an error is about a limit that a job would exceed again. The workspace itself fails a job whose
/// writes are too large.
fn fails_job(error: &CommandError) -> bool {
    [COPIES_TOO_LARGE, TOO_LARGE, TOO_MANY_ROUNDS].contains(error)
}

/// Whether the request is known to change state that all shards share. SCRIPT is excluded: SCRIPT LOAD
/// usually loads a known script.
fn changes_shared_state(request: &Request) -> bool {
    let Some(element) = request.only_element() else { return false };
    element.keys().next().is_none()
        && element.shard_set(&request.node.shards.slot_map()) == ShardSet::Several
        && !element.lines().any(|args| has_props(args[0], Props::SCRIPT_CACHE))
}

/// Whether a request may commit while the definitions of the shards differ. The repair or the recovery may
/// depend on such a request.
fn ignores_outdated_shards(request: &Request) -> bool {
    let is_open = request.node.replica.with_keyspace(|k| k.users().allows_anonymous());
    request.elements().all(|element| {
        // A starting node does not become ready before it has set its password on a cluster without one.
        let sets_password = is_open && matches!(element, Element::Command { user: NODE_USER, .. });

        element.lines().all(|args| {
            // A node may store settings before it becomes ready, and those depend on no definition.
            let is_setting = args[0].starts_with(b"\0directory.");
            // The repair cannot copy a library that no longer loads.
            let removes_library =
                is_subcommand(args, b"function", b"delete") || is_subcommand(args, b"function", b"flush");
            // A new user could get the number of one that log 0 has lost, and its rights in other logs.
            let sets_default_user =
                is_subcommand(args, b"acl", b"setuser") && matches!(args, [_, _, b"default", ..]);
            is_setting || removes_library || (sets_password && sets_default_user)
        })
    })
}

fn is_subcommand(args: &[&[u8]], command: &[u8], subcommand: &[u8]) -> bool {
    let [first, second, ..] = args else { return false };
    first.eq_ignore_ascii_case(command) && second.eq_ignore_ascii_case(subcommand)
}

/// The locks that a transaction is known to need. The next attempt requests all of them at once.
#[derive(Default)]
struct LockSet {
    keys: Keys,
    /// Set if all shards are locked as a whole, instead of `keys`.
    all: Option<AllKeys>,
    /// The participants, with or without keys.
    shards: BTreeSet<usize>,
    /// Set once [`Self::begin_last_round_by_name`] has returned true.
    has_had_last_round: bool,
}

impl LockSet {
    fn has_reached_limit(&self, round: usize) -> bool {
        round >= ROUNDS_MAX || self.keys.len() > KEYS_MAX
    }

    /// Whether this round still locks keys by name, although it has reached a limit. A script with many
    /// undeclared keys may run for seconds, and a lock on all shards would fail the clients of other keys.
    fn begin_last_round_by_name(&mut self, request: &Request, round: usize) -> bool {
        let begins = round > 0
            && self.all.is_none()
            && !self.has_had_last_round
            && self.has_reached_limit(round)
            && !request.node.shards.all().iter().any(Replica::is_non_hosting);
        self.has_had_last_round |= begins;
        begins
    }

    fn fits_lock_tables(&self) -> bool {
        self.keys.iter().map(|key| LOCK_RECORD_BYTES + key.len()).sum::<usize>() <= LOCK_BYTES_MAX
    }

    /// Changes to locks on all shards, or to loading all keys, if that is cheaper than further rounds.
    fn escalate(&mut self, request: &Request, round: usize, remote_reads: &RemoteReads) {
        if self.has_reached_limit(round) {
            self.all = self.all.max(Some(AllKeys::Locked));
        }
        if self.all.is_some() && remote_reads.are_all_keys_worth_fetching(request) {
            self.all = Some(AllKeys::Loaded);
        }
    }
}

/// A run in the workspace for which the transaction had all its locks.
struct Execution {
    replies: Replies,
    ran: RunResult,
    /// The time of the transaction, in all its participants (R30).
    time_ms: u64,
}

/// One attempt: locks, executes, commits and replies. Returns the command if it must block instead. The
/// caller releases the locks that remain.
async fn attempt(
    request: &Rc<Request>,
    txn: &mut Attempt,
    needs: &mut LockSet,
) -> Result<Option<BlockedCommand>, TxnError> {
    let Execution { replies, mut ran, time_ms } = lock_and_execute(request, txn, needs).await?;
    debug_assert!(
        ran.steps.keys().all(|shard| txn.shards.contains(shard)),
        "a transaction writes only to shards in which it has locks"
    );

    if ran.steps.is_empty() || ran.blocked.is_some() {
        // Nothing to commit. The transaction takes effect at an instant when it held all its locks.
        request.with_timeout(txn.confirm_locks()).await.map_err(TxnError::Failed)??;
    } else {
        if !txn.has_common_definitions() {
            if !ignores_outdated_shards(request) {
                let error = request.with_timeout(txn.error_for_different_definitions()).await;
                return Err(error.unwrap_or_else(TxnError::Failed));
            }
        } else if needs.all.is_some() {
            request.node.replica.with_keyspace(|k| k.count_definition_change(&mut ran.steps));
        }

        // The commit has its own timeout. Cutting it short would report UNKNOWN for an outcome that is about
        // to be known.
        let commits = txn.commit(time_ms, ran.steps).await?;
        debug_assert!(txn.shards.is_empty(), "only its commit releases a lock of a committed transaction");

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

/// Locks and executes in rounds, until a run needs no further key or shard. A script, for example, reveals
/// its keys only as it runs. What a round discovers stays in `needs` for later attempts.
async fn lock_and_execute(
    request: &Rc<Request>,
    txn: &mut Attempt,
    needs: &mut LockSet,
) -> Result<Execution, TxnError> {
    let node = &request.node;
    let seed = node.random();
    let mut unlocked_keys = Vec::from_iter(needs.keys.iter().cloned());
    let mut remote_reads = RemoteReads::default();
    let mut round = 0;
    let mut is_last_round = false;
    loop {
        let is_by_name = needs.begin_last_round_by_name(request, round);
        if is_by_name && round >= ROUNDS_MAX {
            let found = guess_keys(request, txn, needs, seed).await;
            unlocked_keys.extend(found.into_iter().filter(|key| needs.keys.insert(key.clone())));
        }
        if !(is_by_name && needs.fits_lock_tables()) {
            needs.escalate(request, round, &remote_reads);
        }
        // The runs before and in that round may take seconds, and must leave time to wait for locks.
        let was_by_name = std::mem::replace(&mut is_last_round, is_by_name);
        if is_by_name || was_by_name {
            request.start_timeout_at(Instant::now());
        }
        // Pushes that were held back behind a discarded reply must precede the next reply (R42).
        request.client.postpone();
        if needs.all == Some(AllKeys::Loaded) && !request.may_copy_all_keys() {
            return Err(TxnError::Failed(COPIES_TOO_LARGE));
        }

        let locking = acquire_locks(request, txn, needs, &unlocked_keys, round);
        request.with_timeout(locking).await.map_err(TxnError::Failed)??;
        debug_assert!(needs.shards.is_subset(&txn.shards), "every known participant is locked");
        unlocked_keys = Vec::new();
        round += 1;

        // Only shard 0 has all scripts. Once it is locked, it is the base.
        let base = *txn.shards.first().expect("the transaction has locked a shard");
        let time_ms = txn.time_ms();
        let lacks_scripts = |element| node.shards.opened()[base].with_keyspace(|k| k.lacks_scripts(&element));
        if base != 0 && request.elements().any(lacks_scripts) {
            needs.shards.insert(0);
            continue;
        }

        remote_reads.fetch(request, &txn.shards, &needs.keys, needs.all, time_ms).await?;
        let input = RunInput { keys: needs.keys.clone(), all: needs.all, base, time_ms, seed, remote_reads };
        let (replies, ran, input) = request.run_to_end(input, txn.shards.clone(), run_in_workspace).await?;
        needs.keys = input.keys;
        remote_reads = input.remote_reads;

        // The keys may stem from a wrong guess. A discovery run finds out, and needs all shards.
        if ran.lacks_memory && needs.all.is_none() && !node.shards.all().iter().any(Replica::is_non_hosting) {
            needs.all = Some(AllKeys::Locked);
            continue;
        }
        if ran.is_refused() {
            return Err(TxnError::Failed(if ran.lacks_memory { COPIES_TOO_LARGE } else { WRITES_TOO_LARGE }));
        }
        needs.all = input.all.max(ran.needs_all);

        let has_locked_participants = ran.steps.keys().all(|shard| txn.shards.contains(shard));
        if ran.is_complete() && has_locked_participants {
            return Ok(Execution { replies, ran, time_ms });
        }

        // The run is discarded, and the next round locks what it has lacked.
        needs.shards.extend(ran.steps.keys());
        unlocked_keys.extend(ran.missing.into_iter().map(Rc::from));
        needs.keys.extend(unlocked_keys.iter().cloned());
    }
}

/// The keys that a discovery run finds while the shards are not locked. Other clients may change the outcome,
/// so the next run can still lack keys.
async fn guess_keys(request: &Rc<Request>, txn: &Attempt, needs: &LockSet, seed: u64) -> Vec<Rc<[u8]>> {
    let mut input = RunInput {
        keys: needs.keys.clone(),
        all: Some(AllKeys::Locked),
        base: *txn.shards.first().expect("an earlier round has locked a shard"),
        time_ms: txn.time_ms(),
        seed,
        remote_reads: RemoteReads::default(),
    };
    let discover = move |request: &Request| {
        // A replica may have moved away since the last check.
        let hosts_all = !request.node.shards.all().iter().any(Replica::is_non_hosting);
        if hosts_all { request.discover_keys(&mut input) } else { Vec::new() }
    };
    request.on_executor(discover).await.into_iter().map(Rc::from).collect()
}

/// Acquires the locks in `needs`. Of the keys, only `unlocked_keys` are requested. Round 0 also validates and
/// locks the watched keys (R31).
async fn acquire_locks(
    request: &Request,
    txn: &mut Attempt,
    needs: &LockSet,
    unlocked_keys: &[Rc<[u8]>],
    round: usize,
) -> Result<(), TxnError> {
    let slot_map = request.node.shards.slot_map();
    let element = request.elements().next();
    let mut wanted: BTreeMap<usize, LockRequest<'_>> = BTreeMap::new();

    if round == 0
        && let Some(Element::Transaction { watches, .. }) = &element
    {
        for watch in watches {
            wanted.entry(slot_map.shard_of(watch.key)).or_default().watches.push(watch);
        }
    }
    if needs.all.is_some() {
        for shard in 0..slot_map.count() {
            wanted.entry(shard).or_default().whole_shard = true;
        }
    } else {
        for key in unlocked_keys {
            wanted.entry(slot_map.shard_of(key)).or_default().keys.push(key);
        }
    }
    for shard in needs.shards.difference(&txn.shards) {
        wanted.entry(*shard).or_default();
    }
    // A request without keys needs a coordinator shard too.
    if round == 0 && wanted.is_empty() {
        wanted.insert(0, LockRequest::default());
    }

    if is_injected(Bug::WaitsWhileHolding) {
        while matches!(txn.prepare(&wanted).await, Err(TxnError::Retry(_))) {}
    }
    txn.prepare(&wanted).await?;

    // The shard count is reliable only while shard 0 is locked (R24).
    let may_lack_shards = needs.all.is_some() && !request.node.shards.is_newest(&slot_map);
    if may_lack_shards { Err(CONFLICT) } else { Ok(()) }
}

/// Executes the request in the workspace. If all shards are locked and hosted, it finds the missing keys in a
/// bounded number of runs.
fn run_in_workspace(request: &Request, input: &mut RunInput) -> (Replies, RunResult) {
    let mut discoveries = 0;
    loop {
        let (replies, ran) = request.run(input);
        let needs_messages = ran.needs_remote || !input.remote_reads.is_empty();
        let may_have_wrong_keys = ran.lacks_memory && discoveries == 0 && input.all == Some(AllKeys::Locked);
        let is_refused = ran.is_refused() && !may_have_wrong_keys;
        if input.all.is_none() || ran.is_complete() || is_refused || needs_messages {
            return (replies, ran);
        }
        input.keys.extend(ran.missing.into_iter().map(Rc::from));

        // A script may end at its first missing key, so ordinary runs would find its keys one by one.
        if ran.needs_all != Some(AllKeys::Loaded) && discoveries < DISCOVERIES_MAX {
            // The keys so far may stem from wrong guesses, and would be charged.
            if discoveries == 0 {
                input.keys = keys_to_lock(request);
            }
            discoveries += 1;
            let found = request.discover_keys(input);
            input.keys.extend(found.into_iter().map(Rc::from));

            // Without a listing, the discovery run has guessed too.
            if input.remote_reads.large.is_incomplete() {
                return (replies, RunResult { needs_remote: true, ..RunResult::default() });
            }
        } else if request.may_copy_all_keys() {
            input.all = Some(AllKeys::Loaded);
        } else {
            return (replies, RunResult { lacks_memory: true, ..RunResult::default() });
        }
    }
}
