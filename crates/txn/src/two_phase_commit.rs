//! Two-phase commit: the internal commands that one attempt of a transaction writes to the shards.
//!
//! | command | sent to | meaning |
//! |---|---|---|
//! | `\0hold`, `\0join` | each participant | prepare: lock keys, a slot range or the whole shard, or take part without keys |
//! | `\0verdict` | coordinator shard | the commit record, with the writes of all participants |
//! | `\0part` | each participant | apply the writes, if any, and release the locks |
//! | `\0void` | coordinator shard | abort, unless the transaction has committed |
//! | `\0settled` | coordinator shard | acknowledge, so that the commit record can be dropped |

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::clock;
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::batch::Watch;
use quorate_keyspace::{CommandError, Keyspace, TxnId};
use quorate_replica::{Failure, Replica};
use tokio::task::{JoinHandle, spawn_local};

use crate::gateway::Gateway;
use crate::read::read_barrier;

/// Pause before resending a command that must be applied.
const RESEND_INTERVAL: Duration = Duration::from_millis(50);

/// The locks to acquire in one shard. An empty request locks only the state that all shards share.
#[derive(Default)]
pub struct LockRequest<'a> {
    /// Watched keys, which are validated and locked.
    pub watches: Vec<&'a Watch<'a>>,
    /// The keys to lock.
    pub keys: Vec<&'a [u8]>,
    /// Whether to lock the whole shard.
    pub whole_shard: bool,
    /// The slots to lock for a migration, instead of keys.
    pub slots: Option<Range<u16>>,
}

/// Why an attempt ended without committing, or with an unknown outcome.
#[derive(Debug)]
pub enum TxnError {
    /// A retry may succeed. If there is no time for one, the client gets this failure.
    Retry(Failure),
    /// A watched key has changed.
    WatchBroken,
    /// An error for the client.
    Failed(CommandError),
}

/// A lock conflict, or the shards have aborted the attempt.
pub const CONFLICT: TxnError = TxnError::Retry(Failure::Held);

/// The encoded writes of a transaction, by participant.
pub type WritesByShard = BTreeMap<usize, Vec<u8>>;

/// One attempt of a transaction, with the locks that it holds. It must be ended with [`Self::release`].
pub struct Attempt {
    node: Rc<Gateway>,
    pub(crate) tid: TxnId,
    age_ms: u64,
    coordinator: Option<usize>,
    /// The shards in which it may hold locks that it must release.
    pub(crate) shards: BTreeSet<usize>,
}

impl Attempt {
    /// Starts an attempt. `age_ms` is the time of the transaction's first attempt, which sets its priority in
    /// lock conflicts.
    pub fn new(node: &Rc<Gateway>, age_ms: u64) -> Self {
        Self {
            node: node.clone(),
            tid: node.new_transaction(),
            age_ms,
            coordinator: None,
            shards: BTreeSet::new(),
        }
    }

    /// Chooses the coordinator shard, which the first [`Self::prepare`] must lock. Only its own writes are
    /// logged once.
    #[must_use]
    pub fn coordinated_by(self, coordinator: usize) -> Self {
        Self { coordinator: Some(coordinator), ..self }
    }

    /// The prepare phase: acquires more locks, in all shards concurrently. Unless one was chosen, the lowest
    /// shard of the first call becomes the coordinator shard.
    pub async fn prepare(&mut self, wanted: &BTreeMap<usize, LockRequest<'_>>) -> Result<(), TxnError> {
        let Some(first) = wanted.keys().next() else { return Ok(()) };
        let (coordinator, age) =
            (self.coordinator.get_or_insert(*first).to_string(), self.age_ms.to_string());
        self.shards.extend(wanted.keys());
        let (tid, mut answers) = (self.tid.to_bytes(), Vec::new());
        for (shard, LockRequest { watches, keys, whole_shard, slots }) in wanted {
            let replica = &self.node.shards.opened()[*shard];
            let mut line: Vec<&[u8]> = vec![b"\0hold", &tid, coordinator.as_bytes(), age.as_bytes(), b"0"];
            if *whole_shard {
                answers.push(replica.write_internal(&line));
            }
            let numbers = |watch: &&Watch<'_>| {
                [watch.db as u64, watch.as_of_version, watch.existed.into()].map(|n| n.to_string())
            };
            let (count, numbers) =
                (watches.len().to_string(), watches.iter().map(numbers).collect::<Vec<_>>());
            line[4] = count.as_bytes();
            for (watch, [db, version, existed]) in watches.iter().zip(&numbers) {
                line.extend([db.as_bytes(), watch.key, version.as_bytes(), existed.as_bytes()]);
            }
            line.extend(keys);
            match watches.is_empty() && keys.is_empty() {
                true if *whole_shard => continue,
                true => line[0] = b"\0join",
                false => {}
            }
            let bounds = slots.as_ref().map(|slots| [slots.start.to_string(), slots.end.to_string()]);
            line.extend(bounds.iter().flatten().map(String::as_bytes));
            answers.push(replica.write_internal(&line));
        }
        let mut outcome = Ok(());
        for answer in answers {
            match &answer.await[..] {
                b"+HELD\r\n" => {}
                b"+BROKEN\r\n" => return Err(TxnError::WatchBroken),
                b"+REFUSED\r\n" | b"+BARRED\r\n" => outcome = Err(CONFLICT),
                b"+OVERLOADED\r\n" => outcome = Err(TxnError::Retry(Failure::Overloaded)),
                // The lock may have been granted, but without a commit record the transaction has no effect.
                error if error.starts_with(b"-UNKNOWN") => {
                    return Err(TxnError::Failed(Failure::NoQuorum.error()));
                }
                error => return Err(TxnError::Failed(error_of(error))),
            }
        }
        outcome
    }

    /// Confirms that all granted locks were held at the same instant. This is so if the coordinator shard
    /// still has its lock, because no participant releases before it does (R25).
    ///
    /// If this node stalled between two grants, other nodes may have presumed it dead and resolved the first
    /// lock.
    pub(crate) async fn confirm_locks(&self) -> Result<(), TxnError> {
        let Some(coordinator) = self.coordinator.filter(|_| !is_injected(Bug::LockAssumedAfterPause)) else {
            return Ok(());
        };
        read_barrier(&self.node, [coordinator]).await.map_err(TxnError::Failed)?;
        self.node.shards.opened()[coordinator]
            .is_held_by(vec![self.tid])
            .await
            .map_err(TxnError::Failed)?
            .then_some(())
            .ok_or(CONFLICT)
    }

    /// The latest log time among the locked shards.
    pub fn time_ms(&self) -> u64 {
        let time = |shard: &usize| self.node.shards.opened()[*shard].with_keyspace(Keyspace::time_ms);
        self.shards.iter().map(time).max().unwrap_or_default()
    }

    /// Writes the commit record. On success the commits at the other participants have been sent, ahead of
    /// anything that this node sends later. The returned task ends when they are applied.
    pub async fn commit(
        &mut self,
        time_ms: u64,
        mut writes: WritesByShard,
    ) -> Result<JoinHandle<()>, TxnError> {
        let (node, tid, coordinator) =
            (self.node.clone(), self.tid, self.coordinator.expect("the transaction has locked a shard"));
        self.shards.iter().for_each(|shard| _ = writes.entry(*shard).or_default());
        let answer = {
            let (id, time, own) =
                (tid.to_bytes(), time_ms.to_string(), writes.remove(&coordinator).unwrap_or_default());
            let numbers: Vec<String> = writes.keys().map(usize::to_string).collect();
            let mut line: Vec<&[u8]> = vec![b"\0verdict", &id, time.as_bytes(), &own];
            line.extend(
                numbers.iter().zip(writes.values()).flat_map(|(number, writes)| [number.as_bytes(), writes]),
            );
            node.shards.opened()[coordinator].write_internal(&line)
        };
        match &answer.await[..] {
            b"+DONE\r\n" => {
                self.shards.clear();
                Ok(finish_all(node, tid, coordinator, time_ms, writes))
            }
            b"+VOID\r\n" => Err(CONFLICT),
            error if error.starts_with(b"-UNKNOWN") => {
                // The outcome is unknown, and only the coordinator shard may decide it for the participants
                // (R25).
                self.shards.clear();
                spawn_local(async move {
                    if abort_unless_committed(&node.shards.opened()[coordinator], tid).await {
                        writes.values_mut().for_each(Vec::clear);
                    }
                    finish_all(node, tid, coordinator, time_ms, writes);
                });
                Err(TxnError::Failed(error_of(error)))
            }
            error => Err(TxnError::Failed(error_of(error))),
        }
    }

    /// Releases the locks that no commit record covers.
    ///
    /// A transaction that will retry keeps its priority over younger ones for these keys (R33). Otherwise the
    /// release carries its time, so that keys that it saw as expired stay expired (R30).
    pub fn release<T>(self, outcome: &Result<T, TxnError>) {
        let time_ms = if let Err(TxnError::Retry(_)) = outcome { 0 } else { self.time_ms().max(1) };
        for shard in self.shards {
            spawn_local(finish_participant(&self.node.shards.opened()[shard], self.tid, time_ms, Vec::new()));
        }
    }
}

/// Converts a shard's RESP error reply.
pub fn error_of(answer: &[u8]) -> CommandError {
    let text = answer.trim_ascii_end();
    CommandError::new(String::from_utf8_lossy(text.strip_prefix(b"-").unwrap_or(text)).into_owned())
}

/// Sends an idempotent command about a transaction immediately, and resends it until it succeeds.
fn write_until_applied(
    replica: &Replica,
    name: &'static [u8],
    tid: TxnId,
    words: Vec<Vec<u8>>,
) -> impl Future<Output = Vec<u8>> + use<> {
    let (replica, id) = (replica.clone(), tid.to_bytes());
    let send = move || {
        replica.write_internal(
            &[name, &id].into_iter().chain(words.iter().map(Vec::as_slice)).collect::<Vec<_>>(),
        )
    };
    let first = send();
    async move {
        let mut answer = first.await;
        while answer.starts_with(b"-") {
            clock::sleep(RESEND_INTERVAL).await;
            answer = send().await;
        }
        answer
    }
}

/// Applies a participant's writes and releases its locks. With no writes, it only releases them.
pub(crate) fn finish_participant(
    shard: &Replica,
    tid: TxnId,
    time_ms: u64,
    writes: Vec<u8>,
) -> impl Future<Output = Vec<u8>> + use<> {
    write_until_applied(shard, b"\0part", tid, vec![time_ms.to_string().into(), writes])
}

/// Tells the coordinator shard that `shards` have committed. An empty list says that the gateway node knows
/// the outcome.
pub(crate) fn acknowledge(
    coordinator: &Replica,
    tid: TxnId,
    shards: &[usize],
) -> impl Future<Output = Vec<u8>> + use<> {
    write_until_applied(
        coordinator,
        b"\0settled",
        tid,
        shards.iter().map(|shard| shard.to_string().into()).collect(),
    )
}

/// Aborts a transaction at its coordinator shard, unless it has committed. Returns true if it is aborted and
/// can never commit.
pub(crate) async fn abort_unless_committed(coordinator: &Replica, tid: TxnId) -> bool {
    write_until_applied(coordinator, b"\0void", tid, Vec::new()).await != b"+DONE\r\n"
}

/// Commits at the other participants, then lets the coordinator shard drop the commit record.
fn finish_all(
    node: Rc<Gateway>,
    tid: TxnId,
    coordinator: usize,
    time_ms: u64,
    writes: WritesByShard,
) -> JoinHandle<()> {
    let others: Vec<usize> = writes.keys().copied().collect();
    let commits = join_all(
        writes
            .into_iter()
            .map(|(shard, writes)| finish_participant(&node.shards.opened()[shard], tid, time_ms, writes)),
    );
    spawn_local(async move {
        commits.await;
        let coordinator = &node.shards.opened()[coordinator];
        spawn_local(join_all([acknowledge(coordinator, tid, &others), acknowledge(coordinator, tid, &[])]));
    })
}
