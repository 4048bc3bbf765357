//! `QUORATE LOAD`: stores the keys of a restored cluster that has started without them.
//!
//! Each chunk is one transaction. Log 0 records the number of the next chunk, so a repeated load skips what
//! is done, a failed chunk stops the later ones, and a finished load cannot overwrite anything. Until the
//! load has finished, sessions refuse commands on keys, and no key is evicted.
//!
//! The transaction checks and advances that number under a lock. If it stalls and loses the lock to another
//! load, it cannot commit (R25).
//!
//! A forced recovery may drop stored chunks from one log and keep their number in log 0. So a load continues
//! only on the timeline on which it has begun.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::{
    CommandError, EvictionPolicy, LOAD_TIMELINE_SETTING, PENDING_KEYS_SETTING, open_chunk, progress_step,
};

use crate::gateway::Gateway;
use crate::read::read_barrier;
use crate::two_phase_commit::{Attempt, CONFLICT, LockRequest, TxnError, WritesByShard};

const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// The lock of the load, in log 0. Locks on slots exclude each other, and this one covers no key.
const NO_SLOTS: Range<u16> = 0..0;
/// In place of a chunk, it ends the load without the remaining keys. It is shorter than the checksum of a
/// chunk.
const ABANDON: &[u8] = b"abandon";

const NOT_EXPECTED: CommandError = CommandError::fixed(
    "ERR this cluster does not wait for these keys: it has them already, or it comes from another restore",
);
const DAMAGED: CommandError =
    CommandError::fixed("ERR the chunk is damaged: copy the file again, and repeat the load");
const AFTER_FAILURE: CommandError =
    CommandError::fixed("ERR an earlier chunk is missing: repeat the load, which continues there");
const AFTER_RECOVERY: CommandError = CommandError::fixed(
    "ERR a recovery or takeover during the load may have lost loaded keys: restore again, with a new data \
     directory and a new file",
);

/// Stores chunk `number` of the restore with this ID.
pub async fn load_keys(node: &Rc<Gateway>, id: &[u8], number: u64, chunk: &[u8]) -> Result<(), CommandError> {
    let began = Instant::now();
    let age_ms = node.now_ms();
    let abandons = chunk.eq_ignore_ascii_case(ABANDON);
    loop {
        let next = next_chunk(node, id).await?;
        let timeline = node.cluster.consensus().identity().backup_cluster();
        if !abandons && has_begun_elsewhere(node, &timeline) {
            return Err(AFTER_RECOVERY);
        }

        let steps = match number.cmp(&next) {
            _ if abandons => Vec::new(),
            // An earlier load has stored this chunk.
            Ordering::Less => return Ok(()),
            Ordering::Greater => return Err(AFTER_FAILURE),
            Ordering::Equal => open_chunk(chunk, number).ok_or(DAMAGED)?,
        };

        // Eviction begins when the load ends, and would remove restored keys.
        if steps.is_empty() && !abandons && would_evict(node) {
            return Err(CommandError::OOM);
        }

        let mut txn = Attempt::new(node, age_ms);
        let outcome = store(node, &mut txn, id, next, &timeline, &steps).await;
        txn.release(&outcome);

        match outcome {
            Err(TxnError::Retry(_)) if began.elapsed() < node.config.write_timeout() => {
                clock::sleep(RETRY_PAUSE).await
            }
            Err(TxnError::Retry(failure)) => return Err(failure.error()),
            Err(TxnError::Failed(error)) => return Err(error),
            // Another load has advanced.
            Err(TxnError::WatchBroken) => {}
            Ok(()) => {
                if abandons {
                    tracing::warn!(
                        next,
                        "the load of the restored keys is abandoned: the keys from this chunk on are missing"
                    );
                }
                return Ok(());
            }
        }
    }
}

/// Whether earlier chunks were stored on another timeline than this one, or in another cluster.
fn has_begun_elsewhere(node: &Gateway, timeline: &str) -> bool {
    node.replica.with_keyspace(|k| {
        k.metadata().get(LOAD_TIMELINE_SETTING).is_some_and(|begun| begun != timeline.as_bytes())
    })
}

/// Whether a log is above `maxmemory` under a policy that evicts.
fn would_evict(node: &Gateway) -> bool {
    node.config.maxmemory_policy() != EvictionPolicy::NoEviction
        && node.shards.all().iter().any(|log| log.memory_is_short())
}

/// The number of the chunk that the cluster waits for.
async fn next_chunk(node: &Rc<Gateway>, id: &[u8]) -> Result<u64, CommandError> {
    read_barrier(node, [0]).await?;
    let setting =
        node.replica.with_keyspace(|k| k.metadata().get(PENDING_KEYS_SETTING).cloned()).unwrap_or_default();
    setting
        // The setting is the ID of the restore, a space, and the number.
        .strip_prefix(id)
        .and_then(|rest| str::from_utf8(rest.strip_prefix(b" ")?).ok()?.parse().ok())
        .ok_or(NOT_EXPECTED)
}

/// Executes the steps of chunk `number`, each in the log of its key, if the cluster still waits for it. A
/// chunk without steps ends the load.
async fn store(
    node: &Rc<Gateway>,
    txn: &mut Attempt,
    id: &[u8],
    number: u64,
    timeline: &str,
    steps: &[(&[u8], &[u8])],
) -> Result<(), TxnError> {
    // Another load may have stored the chunk before this one has the lock.
    txn.prepare(&BTreeMap::from([(0, lock_of_load(node))])).await?;
    if next_chunk(node, id).await.map_err(TxnError::Failed)? != number {
        return Err(TxnError::WatchBroken);
    }

    let slot_map = node.shards.slot_map();
    let mut locks = BTreeMap::<_, LockRequest<'_>>::new();
    let mut writes = WritesByShard::new();
    for (key, step) in steps {
        let log = slot_map.shard_of(key);
        locks.entry(log).or_default().keys.push(key);
        writes.entry(log).or_default().extend_from_slice(step);
    }
    if locks.keys().any(|log| node.shards.opened()[*log].memory_is_short()) {
        return Err(TxnError::Failed(CommandError::OOM));
    }

    // The progress commits with the keys, so that a repeated load neither skips nor repeats a chunk.
    let next = (!steps.is_empty()).then_some(number + 1);
    writes.entry(0).or_default().extend(progress_step(id, next, timeline.as_bytes()));

    txn.prepare(&locks).await?;
    if !node.has_common_users(locks.keys().copied()) {
        return Err(txn.error_for_different_definitions().await);
    }

    let commits = txn.commit(txn.time_ms(), writes).await?;
    commits.await.map_err(|_| CONFLICT)
}

/// The lock in log 0 that excludes other loads.
fn lock_of_load(node: &Gateway) -> LockRequest<'static> {
    // Cluster version 6 has no locks on slots.
    if !node.replica.with_keyspace(|k| k.level().scales_out) {
        return LockRequest { whole_shard: true, ..LockRequest::default() };
    }
    LockRequest { slots: Some(NO_SLOTS), ..LockRequest::default() }
}
