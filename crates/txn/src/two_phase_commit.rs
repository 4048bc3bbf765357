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
use quorate_inject::inject;
use quorate_keyspace::batch::Watch;
use quorate_keyspace::{CommandError, Keyspace, TxnId};
use quorate_replica::{Failure, Replica};
use tokio::task::{JoinHandle, spawn_local};

use crate::gateway::Gateway;
use crate::read::read_barrier;

/// Pause before resending a command that must be applied.
const RESEND_INTERVAL: Duration = Duration::from_millis(50);

/// The time in a release after which the transaction retries. The shard reserves the keys for it (R33).
const RETRY_TIME_MS: u64 = 0;
/// The lowest time in a release that no retry follows.
pub(crate) const FINAL_TIME_MS: u64 = 1;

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
        let Some(lowest) = wanted.keys().next() else { return Ok(()) };
        let coordinator = *self.coordinator.get_or_insert(*lowest);

        // The shards are recorded before anything is sent, so that `release` covers a lock that is granted
        // after an error, or after this future is dropped.
        self.shards.extend(wanted.keys());
        debug_assert!(self.shards.contains(&coordinator), "the first prepare locks the coordinator shard");

        let header = PrepareHeader {
            tid: self.tid.to_bytes(),
            coordinator: coordinator.to_string(),
            age_ms: self.age_ms.to_string(),
        };
        let mut answers = Vec::new();
        for (shard, request) in wanted {
            let replica = &self.node.shards.opened()[*shard];
            if request.whole_shard {
                answers.push(replica.write_internal(&header.line(b"\0hold", b"0")));
            }
            // Only a command that names the watched keys validates them, even under a lock on the shard.
            if !request.whole_shard || request.names_keys() {
                header.with_line_for(request, |line| answers.push(replica.write_internal(line)));
            }
        }

        // A refusal does not end the loop: a later answer may show that no retry is useful.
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
        outcome.and_then(|()| self.check_cluster_versions())
    }

    /// Fails with a retry while the locked shards have different cluster versions, because each would give
    /// the writes its own meaning. No shard changes its version while it has a lock (R234).
    fn check_cluster_versions(&self) -> Result<(), TxnError> {
        inject!(CommitAcrossVersions => return Ok(()));

        let level_of = |shard: &usize| self.node.shards.opened()[*shard].with_keyspace(|k| k.level().level);
        let mut levels = self.shards.iter().map(level_of);
        let first = levels.next();
        if levels.all(|level| Some(level) == first) { Ok(()) } else { Err(CONFLICT) }
    }

    /// Whether the locked shards have the same definitions. A shard that has lost a change of them could
    /// refuse its steps, or give them another meaning (R145). They cannot change under a lock (R24).
    pub(crate) fn has_common_definitions(&self) -> bool {
        inject!(CommitAcrossDefinitions => return true);

        let replicas = self.node.shards.opened();
        let Some(&first) = self.shards.first() else { return true };
        let mut comparator = self.node.txn_state.comparator.borrow_mut();
        replicas[first].with_keyspace(|base| {
            let agrees = |other: &usize| {
                replicas[*other].with_keyspace(|log| comparator.agree((first, base), (*other, log)))
            };
            // Before that cluster version, nothing would repair a difference.
            !base.level().scales_out || self.shards.iter().skip(1).all(agrees)
        })
    }

    /// The error for locked shards that differ in their definitions. That shows a lost change only if the
    /// locks are still held. Otherwise this node may have applied a later change in only some of them.
    pub(crate) async fn error_for_different_definitions(&self) -> TxnError {
        self.confirm_locks().await.err().unwrap_or(TxnError::Retry(Failure::Outdated))
    }

    /// Confirms that all granted locks were held at the same instant. This is so if the coordinator shard
    /// still has its lock, because no participant releases before it does (R25).
    ///
    /// If this node stalled between two grants, other nodes may have presumed it dead and resolved the first
    /// lock.
    pub(crate) async fn confirm_locks(&self) -> Result<(), TxnError> {
        let Some(coordinator) = self.coordinator else { return Ok(()) };
        inject!(LockAssumedAfterPause => return Ok(()));

        // Without the barrier, this node could still see a lock that has been resolved.
        read_barrier(&self.node, [coordinator]).await.map_err(TxnError::Failed)?;

        let replica = &self.node.shards.opened()[coordinator];
        let is_held = replica.is_held_by(vec![self.tid]).await.map_err(TxnError::Failed)?;
        if is_held { Ok(()) } else { Err(CONFLICT) }
    }

    /// The latest log time among the locked shards.
    pub fn time_ms(&self) -> u64 {
        let time = |shard: &usize| self.node.shards.opened()[*shard].with_keyspace(Keyspace::time_ms);
        self.shards.iter().map(time).max().unwrap_or_default()
    }

    /// Writes the commit record. On success the commits at the other participants have been sent, ahead of
    /// anything that this node sends later. The returned task ends when they are applied.
    ///
    /// The shards must be locked. `time_ms` is the log time at which the transaction has executed.
    pub async fn commit(
        &mut self,
        time_ms: u64,
        mut writes: WritesByShard,
    ) -> Result<JoinHandle<()>, TxnError> {
        let node = self.node.clone();
        let tid = self.tid;
        let coordinator = self.coordinator.expect("the transaction has locked a shard");
        debug_assert!(self.shards.contains(&coordinator), "an attempt commits at most once");

        // A participant without writes is listed too, because its commit releases its locks.
        for shard in &self.shards {
            writes.entry(*shard).or_default();
        }
        let answer = {
            let own_writes = writes.remove(&coordinator).unwrap_or_default();
            write_commit_record(&node.shards.opened()[coordinator], tid, time_ms, &own_writes, &writes)
        };

        // `shards` is cleared whenever the commit record may have been written. Otherwise `release` would
        // unlock the participants without their writes.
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
            // Any other error means that the record was not written, so `release` may abort.
            error => Err(TxnError::Failed(error_of(error))),
        }
    }

    /// Releases the locks that no commit record covers.
    ///
    /// A transaction that will retry keeps its priority over younger ones for these keys (R33). Otherwise the
    /// release carries its time, so that keys that it saw as expired stay expired (R30).
    pub fn release<T>(self, outcome: &Result<T, TxnError>) {
        // A transaction that waits for the repair of a shard must not keep that repair from its locks.
        let will_retry = matches!(outcome, Err(TxnError::Retry(failure)) if *failure != Failure::Outdated);
        let time_ms = if will_retry { RETRY_TIME_MS } else { self.time_ms().max(FINAL_TIME_MS) };

        for shard in self.shards {
            spawn_local(finish_participant(&self.node.shards.opened()[shard], self.tid, time_ms, Vec::new()));
        }
    }
}

impl LockRequest<'_> {
    fn names_keys(&self) -> bool {
        !self.watches.is_empty() || !self.keys.is_empty()
    }
}

/// The encoded arguments that all prepare commands of an attempt start with.
struct PrepareHeader {
    tid: [u8; 24],
    coordinator: String,
    age_ms: String,
}

impl PrepareHeader {
    /// The start of a prepare command.
    fn line<'a>(&'a self, name: &'a [u8], watch_count: &'a [u8]) -> Vec<&'a [u8]> {
        vec![name, &self.tid, self.coordinator.as_bytes(), self.age_ms.as_bytes(), watch_count]
    }

    /// Calls `send` with the command for the watches, keys and slots of `request`.
    fn with_line_for(&self, request: &LockRequest<'_>, send: impl FnOnce(&[&[u8]])) {
        let encode = |watch: &&Watch<'_>| {
            [watch.db as u64, watch.as_of_version, watch.existed.into()].map(|number| number.to_string())
        };
        let watch_count = request.watches.len().to_string();
        let watch_numbers: Vec<_> = request.watches.iter().map(encode).collect();
        let slot_bounds = request.slots.as_ref().map(|slots| [slots.start, slots.end].map(|n| n.to_string()));

        // A `\0hold` without keys would lock the whole shard.
        let name = if request.names_keys() { b"\0hold" } else { b"\0join" };
        let mut line = self.line(name, watch_count.as_bytes());
        for (watch, [db, version, existed]) in request.watches.iter().zip(&watch_numbers) {
            line.extend([db.as_bytes(), watch.key, version.as_bytes(), existed.as_bytes()]);
        }
        line.extend(&request.keys);
        line.extend(slot_bounds.iter().flatten().map(String::as_bytes));
        send(&line);
    }
}

/// Sends the commit record, with the writes of the coordinator shard and those of the other participants. It
/// is not resent: the caller must handle an unknown outcome.
fn write_commit_record(
    coordinator: &Replica,
    tid: TxnId,
    time_ms: u64,
    own_writes: &[u8],
    others: &WritesByShard,
) -> impl Future<Output = Vec<u8>> + use<> {
    let id = tid.to_bytes();
    let time = time_ms.to_string();
    let shards: Vec<String> = others.keys().map(usize::to_string).collect();

    let mut line: Vec<&[u8]> = vec![b"\0verdict", &id, time.as_bytes(), own_writes];
    line.extend(shards.iter().zip(others.values()).flat_map(|(shard, writes)| [shard.as_bytes(), writes]));
    coordinator.write_internal(&line)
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
    let replica = replica.clone();
    let id = tid.to_bytes();
    let send = move || {
        let line: Vec<&[u8]> = [name, &id].into_iter().chain(words.iter().map(Vec::as_slice)).collect();
        replica.write_internal(&line)
    };

    // Outside the future, so that the command precedes whatever the caller sends next.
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

/// Lets the coordinator shard drop a commit record: `participants` have committed, and the gateway node knows
/// the outcome (R27).
pub(crate) fn acknowledge_all(coordinator: &Replica, tid: TxnId, participants: &[usize]) {
    let of_participants = acknowledge(coordinator, tid, participants);
    let of_gateway = acknowledge(coordinator, tid, &[]);
    spawn_local(join_all([of_participants, of_gateway]));
}

/// Aborts a transaction at its coordinator shard, unless it has committed. Returns true if it is aborted and
/// can never commit.
pub(crate) async fn abort_unless_committed(coordinator: &Replica, tid: TxnId) -> bool {
    let outcome = write_until_applied(coordinator, b"\0void", tid, Vec::new()).await;
    outcome != b"+DONE\r\n"
}

/// Commits at the other participants, then lets the coordinator shard drop the commit record.
fn finish_all(
    node: Rc<Gateway>,
    tid: TxnId,
    coordinator: usize,
    time_ms: u64,
    writes: WritesByShard,
) -> JoinHandle<()> {
    debug_assert!(!writes.contains_key(&coordinator), "the commit record applies the coordinator's writes");
    let others: Vec<usize> = writes.keys().copied().collect();
    let commit_at = |(shard, writes): (usize, Vec<u8>)| {
        finish_participant(&node.shards.opened()[shard], tid, time_ms, writes)
    };
    let commits = join_all(writes.into_iter().map(commit_at));

    spawn_local(async move {
        // Until a participant has applied its writes, lock resolution needs them from the commit record.
        commits.await;
        acknowledge_all(&node.shards.opened()[coordinator], tid, &others);
    })
}
