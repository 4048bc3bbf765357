//! Raises the cluster version of each log, between its transactions (R234).
//!
//! A participant executes the writes of a transaction at its own cluster version, which must be the one at
//! which they were computed. So a transaction commits only if its logs have one version, and a log is raised
//! only under a lock on the whole log, which excludes every transaction.

use std::sync::Mutex;
use std::time::Duration;

use quorate_env::clock;
use quorate_inject::inject;
use quorate_keyspace::level::behaviour;
use quorate_replica::{Consensus, NOT_LEADING};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tracing::Instrument;

use crate::membership::{Cluster, Inner};

/// How long a raise waits for the transactions of its log.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The last index of a log that has only its founders, and the blank entry of its first leader.
const NEW_LOG_LAST_INDEX: u64 = 1;

/// A lock on a whole log, which is released when this is dropped.
pub type LogLock = oneshot::Sender<()>;

/// Asks the layer of transactions for a [`LogLock`].
pub struct LogLockRequest {
    /// The number of the log.
    pub log: usize,
    /// Receives the lock. It is closed once the lock is no longer wanted.
    pub grant: oneshot::Sender<LogLock>,
}

/// The requests that the layer of transactions has yet to take.
#[derive(Default)]
pub(crate) struct LogLockRequests {
    waiting: Mutex<Vec<LogLockRequest>>,
    has_new: Notify,
}

impl LogLockRequests {
    async fn lock(&self, log: usize) -> Option<LogLock> {
        let (grant, granted) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock().expect("not poisoned");
            // A node that is still starting takes no requests.
            waiting.retain(|request| !request.grant.is_closed());
            waiting.push(LogLockRequest { log, grant });
        }
        self.has_new.notify_one();
        clock::timeout(LOCK_TIMEOUT, granted).await.ok()?.ok()
    }
}

impl Cluster {
    /// Waits for the locks that a raise of the cluster version needs.
    pub async fn next_log_lock_requests(&self) -> Vec<LogLockRequest> {
        let requests = &self.inner.upgrade.lock_requests;
        requests.has_new.notified().await;
        std::mem::take(&mut *requests.waiting.lock().expect("not poisoned"))
    }
}

impl Inner {
    /// Proposes the entry that raises a log to `level`, if this node still leads it in `term`. The entries of
    /// earlier terms must be applied, unless [`Self::may_have_transactions`] is true already.
    pub(crate) async fn propose_raise(&self, log: &Consensus, term: u64, level: u16) -> Result<(), String> {
        let number = log.shard().number() as usize;
        let lock = if self.may_have_transactions(log) {
            let lock = self.upgrade.lock_requests.lock(number).await;
            Some(lock.ok_or_else(|| format!("cannot lock log {number} between its transactions: try again"))?)
        } else {
            None
        };

        // Another leader may have resolved the lock.
        if !leads_in(log, term) {
            return Err(NOT_LEADING.to_owned());
        }
        log.raise_level(level).await;

        // The release follows that entry in the log.
        drop(lock);
        Ok(())
    }

    /// With one log, only `QUORATE LOAD` takes locks, and its writes are the same at every cluster version.
    fn may_have_transactions(&self, log: &Consensus) -> bool {
        inject!(RaiseIgnoresLocks => return false);
        let is_only_log = log.shard().number() == 0 && !self.shards.are_announced();
        !is_only_log && behaviour(log.level()).supports_shards
    }

    /// The number of a log that is below `level`, as far as this node knows.
    pub(crate) fn log_below(&self, level: u16) -> Option<u32> {
        self.shards.open().iter().find(|log| log.level() < level).map(|log| log.shard().number())
    }
}

/// Keeps one log at the highest cluster version of all logs. That is the version of log 0, unless log 0 has
/// lost entries.
#[derive(Default)]
pub(crate) struct VersionFollower {
    /// The last raise. It has its own task, because it may wait for a log that needs a repair.
    raise: Option<JoinHandle<()>>,
}

impl VersionFollower {
    /// Starts a raise if the log is behind, and this node leads it.
    pub(crate) async fn check(&mut self, cluster: &Cluster, log: &Consensus) {
        let level = cluster.inner.shards.highest_level().max(Some(cluster.consensus().level()));
        let Some(level) = level.filter(|level| log.level() < *level) else { return };
        let view = log.view();
        if !view.is_leader || self.raise.as_ref().is_some_and(|raise| !raise.is_finished()) {
            return;
        }

        if view.last <= NEW_LOG_LAST_INDEX {
            return log.raise_level(level).await;
        }
        let raise = follow(cluster.clone(), log.clone(), (view.term, view.last), level);
        self.raise = Some(tokio::spawn(raise.instrument(log.span())));
    }
}

/// Tries once to raise a log, whose last entry is `last`, as its leader in `term`.
async fn follow(cluster: Cluster, log: Consensus, (term, last): (u64, u64), level: u16) {
    // While a log is replayed, it seems to be too old for transactions.
    while !cluster.inner.may_have_transactions(&log) && log.own_probe().applied < last {
        if !leads_in(&log, term) {
            return;
        }
        clock::sleep(POLL_INTERVAL).await;
    }

    if log.level() < level
        && let Err(why) = cluster.inner.propose_raise(&log, term, level).await
        && why != NOT_LEADING
    {
        tracing::warn!(level, "this log does not have the cluster version yet: {why}");
        // The lock may have failed at once.
        clock::sleep(Duration::from_secs(1)).await;
    }
}

fn leads_in(log: &Consensus, term: u64) -> bool {
    let view = log.view();
    view.is_leader && view.term == term && !log.is_closed()
}
