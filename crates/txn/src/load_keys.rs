//! `QUORATE LOAD`: stores the keys of a restored cluster that has started without them.
//!
//! Each chunk is one transaction. Log 0 records the number of the next chunk, so a repeated load skips what is done, a failed chunk stops
//! the later ones, and a finished load cannot overwrite anything.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::{CommandError, PENDING_KEYS_SETTING, open_chunk};

use crate::gateway::Gateway;
use crate::read::read_barrier;
use crate::two_phase_commit::{Attempt, LockRequest, TxnError, WritesByShard, error_of};

const RETRY_PAUSE: Duration = Duration::from_millis(5);

const NOT_EXPECTED: CommandError = CommandError::fixed(
    "ERR this cluster does not wait for these keys: it has them already, or it comes from another restore",
);
const DAMAGED: CommandError =
    CommandError::fixed("ERR the chunk is damaged: copy the file again, and repeat the load");
const AFTER_FAILURE: CommandError =
    CommandError::fixed("ERR an earlier chunk is missing: repeat the load, which continues there");

/// Stores chunk `number` of the restore with this ID.
pub async fn load_keys(node: &Rc<Gateway>, id: &[u8], number: u64, chunk: &[u8]) -> Result<(), CommandError> {
    read_barrier(node, [0]).await?;
    let setting =
        node.replica.with_keyspace(|k| k.metadata().get(PENDING_KEYS_SETTING).cloned()).unwrap_or_default();
    let next = setting
        .strip_prefix(id)
        .and_then(|rest| str::from_utf8(rest.strip_prefix(b" ")?).ok()?.parse::<u64>().ok());
    match next.ok_or(NOT_EXPECTED)? {
        next if number < next => return Ok(()),
        next if number > next => return Err(AFTER_FAILURE),
        _ => {}
    }
    let (steps, name) = (open_chunk(chunk, number).ok_or(DAMAGED)?, PENDING_KEYS_SETTING.as_bytes());
    let answer = if steps.is_empty() {
        node.replica.write_internal(&[b"\0directory.remove", name]).await
    } else {
        store(node, &steps).await?;
        node.replica
            .write_internal(&[
                b"\0directory.set",
                name,
                &[id, format!(" {}", number + 1).as_bytes()].concat(),
            ])
            .await
    };
    if answer.starts_with(b"-") { Err(error_of(&answer)) } else { Ok(()) }
}

/// Executes these steps, each in the log of its key.
async fn store(node: &Rc<Gateway>, steps: &[(&[u8], &[u8])]) -> Result<(), CommandError> {
    let (began, age_ms) = (Instant::now(), node.now_ms());
    loop {
        let (slot_map, mut locks, mut writes) =
            (node.shards.slot_map(), BTreeMap::<_, LockRequest<'_>>::new(), WritesByShard::new());
        for (key, step) in steps {
            let log = slot_map.shard_of(key);
            locks.entry(log).or_default().keys.push(key);
            writes.entry(log).or_default().extend_from_slice(step);
        }
        if locks.keys().any(|log| node.shards.opened()[*log].memory_is_short()) {
            return Err(CommandError::OOM);
        }
        let mut txn = Attempt::new(node, age_ms);
        let outcome = txn.write(&locks, writes).await;
        txn.release(&outcome);
        match outcome {
            Err(TxnError::Retry(_)) if began.elapsed() < node.config.write_timeout() => {
                clock::sleep(RETRY_PAUSE).await
            }
            Err(TxnError::Retry(failure)) => return Err(failure.error()),
            Err(TxnError::Failed(error)) => return Err(error),
            Ok(()) | Err(TxnError::WatchBroken) => return Ok(()),
        }
    }
}
