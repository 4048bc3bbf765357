//! A cut: an instant at which the local replicas have every acknowledged write, no part of a transaction, and
//! no overdue expiry (R2).
//!
//! One log needs only a read index. Separate logs are first read optimistically: the node passes a read
//! barrier on each, and waits for the locks that it then sees. If no key in the scope has changed meanwhile,
//! the state was current when the attempt began. Otherwise the node locks all logs, once for all searches
//! that wait.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use quorate_env::{Instant, clock};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::{CommandError, INTERNAL_ERROR, Keyspace, contain};
use quorate_replica::{Failure, Replica};
use quorate_search::Definition;
use tokio::sync::{Notify, oneshot};

use crate::node::Node;

/// Optimistic attempts before the logs are locked.
const OPTIMISTIC_ATTEMPTS: usize = 2;
/// Attempts that also require the logs to agree on what has expired. Their times differ, so constant expiry
/// could prevent that for ever.
const ALIGNED_ATTEMPTS: usize = OPTIMISTIC_ATTEMPTS + 2;
/// How often to check whether a lock has been released, or a merge installed.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The longest pause between two locked cuts.
const PAUSE_MAX: Duration = Duration::from_millis(100);

pub(super) const LACKS_LOGS: CommandError =
    CommandError::fixed("TRYAGAIN a shard has moved away from the node that was executing the search");
const MERGING: CommandError = CommandError::fixed(
    "TRYAGAIN this region is installing the writes of another region, and cannot search yet",
);

/// The keys that a cut is for.
pub(crate) enum Scope {
    /// Those of an index or an alias.
    Index {
        db: usize,
        name: Vec<u8>,
    },
    Everything,
}

/// Differs after any change within a scope.
#[derive(PartialEq)]
enum Version {
    Index(Option<Arc<Definition>>, Option<u64>),
    Everything(Vec<u64>),
}

impl Scope {
    fn definition(&self, node: &Node) -> Option<Arc<Definition>> {
        let Self::Index { db, name } = self else { return None };
        node.index_definition(*db, name)
    }

    fn version(&self, node: &Node) -> Version {
        match self {
            Self::Index { db, name } => {
                Version::Index(self.definition(node), node.search.indexer.version(node, *db, name))
            }
            Self::Everything => Version::Everything(
                node.shards.all().iter().map(|log| log.with_keyspace(Keyspace::index)).collect(),
            ),
        }
    }

    fn has_due_expiry(&self, node: &Node, log: &Replica, now_ms: u64) -> bool {
        let is_due = |k: &Keyspace| match self {
            Self::Index { db, .. } => {
                self.definition(node).is_some_and(|index| k.has_due_expiry(*db, Some(&index), now_ms))
            }
            Self::Everything => (0..k.databases()).any(|db| k.has_due_expiry(db, None, now_ms)),
        };
        log.with_keyspace(is_due) && !is_injected(Bug::SearchIgnoresDueExpiry)
    }

    /// Whether every log has expired what is due at the latest log time.
    fn is_aligned(&self, node: &Node) -> bool {
        let logs = node.shards.all();
        let latest_ms = logs.iter().map(|log| log.with_keyspace(Keyspace::time_ms)).max().unwrap_or(0);
        !logs.iter().any(|log| self.has_due_expiry(node, log, latest_ms))
    }
}

/// A caller of [`with_cut`].
struct Waiter {
    scope: Scope,
    look: Cell<Option<Box<dyn FnOnce()>>>,
    attempts: Cell<usize>,
}

impl Waiter {
    /// Calls `look`, unless the cluster has changed in a way that needs another attempt.
    fn try_look(&self, node: &Node) {
        let shards = &node.shards;
        let needs_alignment = shards.is_multi_shard() && self.attempts.get() < ALIGNED_ATTEMPTS;
        if shards.is_newest(&shards.slot_map())
            && check_node(node).is_ok()
            && !is_merging(node)
            && (!needs_alignment || self.scope.is_aligned(node))
            && let Some(look) = self.look.take()
        {
            look();
        }
    }
}

/// Calls `look` on the executor, at a cut. The logs may be locked for it.
pub(crate) async fn with_cut<T: 'static>(
    node: &Rc<Node>,
    scope: Scope,
    look: impl FnOnce() -> T + 'static,
) -> Result<T, CommandError> {
    let (sender, mut seen) = oneshot::channel();
    let look = Box::new(move || drop(sender.send(contain(look))));
    let waiter = Rc::new(Waiter { scope, look: Cell::new(Some(look)), attempts: Cell::new(0) });
    let deadline = Instant::now() + node.config.write_timeout();
    loop {
        check_node(node)?;
        if waiter.attempts.get() >= OPTIMISTIC_ATTEMPTS && node.shards.is_multi_shard() {
            node.search.cuts.join(&waiter).await?;
        } else {
            try_without_locks(node, &waiter, deadline).await?;
        }
        if let Ok(seen) = seen.try_recv() {
            return seen.ok_or(INTERNAL_ERROR);
        }
        if Instant::now() > deadline {
            return Err(if is_merging(node) { MERGING } else { Failure::Held.error() });
        }
        if !node.shards.is_multi_shard() {
            clock::sleep(POLL_INTERVAL).await;
        }
        waiter.attempts.update(|n| n + 1);
    }
}

/// Whether this node lacks the keys of a log.
pub(super) fn lacks_logs(node: &Node) -> bool {
    let lacks_data = |log: &Replica| log.is_non_hosting() || log.with_keyspace(Keyspace::is_metadata_only);
    node.shards.all().iter().any(lacks_data)
}

/// Fails if this node does not have all the data.
fn check_node(node: &Node) -> Result<(), CommandError> {
    if lacks_logs(node) {
        return Err(LACKS_LOGS);
    }
    node.placement().map_or(Ok(()), |placement| placement.check_active())
}

/// While an active-active region installs a merge, its keys may have a part of a transaction.
fn is_merging(node: &Node) -> bool {
    node.with_regions(|regions| regions.is_installing()) == Some(true)
}

async fn try_without_locks(
    node: &Rc<Node>,
    waiter: &Rc<Waiter>,
    deadline: Instant,
) -> Result<(), CommandError> {
    let (logs, scope) = (node.shards.all(), &waiter.scope);
    let is_checked = node.shards.is_multi_shard() && !is_injected(Bug::SearchIgnoresCut);
    let before = is_checked.then(|| scope.version(node));
    let times = try_join_all(logs.iter().map(read_barrier)).await?;
    if is_checked {
        until_released(logs, scope.definition(node).as_deref(), deadline).await?;
    }
    let now_ms = times.into_iter().max().unwrap_or(0);
    let late = logs.iter().filter(|log| scope.has_due_expiry(node, log, now_ms));
    let replies = join_all(late.map(|log| log.write_internal(&[b"PING"]))).await;
    if replies.iter().any(|reply| reply.starts_with(b"-")) {
        return Err(Failure::NoQuorum.error());
    }
    let (at, waiter, count) = (node.clone(), waiter.clone(), logs.len());
    let validate = move || {
        if at.shards.all().len() == count && before.is_none_or(|before| before == waiter.scope.version(&at)) {
            waiter.try_look(&at);
        }
    };
    node.replica.on_executor(validate).await;
    Ok(())
}

/// Waits until this node has applied everything that a log had committed at the time of the call. Returns the
/// leader's time.
pub(super) async fn read_barrier(log: &Replica) -> Result<u64, CommandError> {
    let mut leased_ms = is_injected(Bug::SearchSkipsReadIndex).then(|| log.consensus().clock().now_ms());
    log.read_inline(|_, now_ms, _| {
        leased_ms = Some(now_ms);
        1
    });
    if let Some(now_ms) = leased_ms {
        return Ok(now_ms);
    }
    let (sender, time) = oneshot::channel();
    log.after_read_index(1, Box::new(move |now_ms| _ = sender.send(now_ms)));
    time.await.map_err(|_| Failure::NoQuorum.error())
}

/// Waits for the current locks, whose transactions may have been acknowledged. One that locks later commits
/// after the attempt began.
async fn until_released(
    logs: &[Replica],
    index: Option<&Definition>,
    deadline: Instant,
) -> Result<(), CommandError> {
    let holders = Vec::from_iter(logs.iter().map(|log| log.with_keyspace(|k| k.index_lock_holders(index))));
    for (log, holders) in logs.iter().zip(holders) {
        while log.with_keyspace(|k| holders.iter().any(|tid| k.is_locked_by(*tid))) {
            if Instant::now() > deadline {
                return Err(Failure::Held.error());
            }
            clock::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

type Ended = oneshot::Sender<Result<(), CommandError>>;

/// The searches that wait for the next locked cut.
#[derive(Default)]
pub(super) struct LockedCuts {
    waiting: RefCell<Vec<(Weak<Waiter>, Ended)>>,
    added: Notify,
}

impl LockedCuts {
    async fn join(&self, waiter: &Rc<Waiter>) -> Result<(), CommandError> {
        let (sender, ended) = oneshot::channel();
        self.waiting.borrow_mut().push((Rc::downgrade(waiter), sender));
        self.added.notify_one();
        ended.await.unwrap_or(Err(INTERNAL_ERROR))
    }
}

/// Takes the locked cuts. The entries that lock the logs follow the requests, so they also expire what was
/// due.
pub(super) async fn run_locked_cuts(node: Rc<Node>) {
    let cuts = &node.search.cuts;
    loop {
        let (waiters, senders): (Vec<_>, Vec<_>) = cuts.waiting.take().into_iter().unzip();
        if waiters.is_empty() {
            cuts.added.notified().await;
            continue;
        }
        let (at, began) = (node.clone(), Instant::now());
        let look = move || waiters.iter().filter_map(Weak::upgrade).for_each(|waiter| waiter.try_look(&at));
        let outcome = quorate_txn::with_locked_cut(&node.gateway, Rc::new(look)).await;
        senders.into_iter().for_each(|sender| drop(sender.send(outcome.clone())));
        // The writers get most of the time.
        clock::sleep((2 * began.elapsed()).min(PAUSE_MAX)).await;
    }
}
