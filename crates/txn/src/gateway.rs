//! The gateway node of a transaction: the node that its client is connected to, and that drives the two-phase
//! commit.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

use quorate_cluster::Cluster;
use quorate_cluster::config::Config;
use quorate_cluster::shards::local::Shards;
use quorate_keyspace::{LogComparator, Reported, TxnId, Usage, Workspace};
use quorate_replica::{Client, Replica};

use crate::{blocking, lock_queue, shared_locks};

/// What transactions need from the layer that serves connections.
pub trait Host {
    /// Starts the timer of the next command, for SLOWLOG and the command statistics.
    fn restart_timer(&self);

    /// Whether any client uses client-side caching.
    fn tracks_keys(&self) -> bool;

    /// Sends a client-side caching invalidation for a key that has expired.
    fn report_expiry(&self, client: u64, key: &[u8]);

    /// Whether any client of the cluster subscribes to a channel.
    fn has_subscribers(&self) -> bool;

    /// The subscriber counts of these channels, as the log records them.
    fn subscribers(&self, channels: &mut dyn Iterator<Item = &[u8]>) -> Vec<[Vec<u8>; 3]>;

    /// Records what the jobs of a transaction have done.
    fn report_jobs(&self, reported: Reported);

    /// A client for commands that the node itself issues.
    fn internal_client(&self) -> Rc<dyn Client>;

    /// Updates what the node tells cluster clients, such as the targets of MOVED redirects.
    fn refresh_routes(&self);
}

/// The state of this node as a gateway. It belongs to one thread.
pub struct Gateway {
    /// The replica of shard 0, which stores the settings and the users.
    pub replica: Replica,
    /// The replicas of all shards.
    pub shards: Rc<Shards>,
    /// The cluster as this node sees it.
    pub cluster: Cluster,
    /// The current configuration.
    pub config: Config,
    /// State shared by the transactions of this node.
    pub txn_state: Rc<TxnState>,
    host: Weak<dyn Host>,
    next_transaction: Cell<u64>,
}

impl Gateway {
    /// Creates a gateway with no transaction in progress.
    #[must_use]
    pub fn new(
        replica: Replica,
        shards: Rc<Shards>,
        cluster: Cluster,
        config: Config,
        txn_state: Rc<TxnState>,
        host: Weak<dyn Host>,
    ) -> Self {
        Self { replica, shards, cluster, config, txn_state, host, next_transaction: Cell::new(0) }
    }

    /// Whether this node leads shard 0, as far as it knows.
    pub fn leads(&self) -> bool {
        self.replica.leads()
    }

    /// The cluster's time in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        self.replica.consensus().clock().now_ms()
    }

    pub(crate) fn random(&self) -> u64 {
        self.replica.seed()
    }

    /// The layer that serves connections, or `None` while the node shuts down.
    pub(crate) fn host(&self) -> Option<Rc<dyn Host>> {
        self.host.upgrade()
    }

    pub(crate) fn restart_timer(&self) {
        if let Some(host) = self.host() {
            host.restart_timer();
        }
    }

    /// An ID that no earlier attempt has, in this start of the node or in another. Numbers start at 1.
    pub(crate) fn new_transaction(&self) -> TxnId {
        let n = self.next_transaction.get() + 1;
        self.next_transaction.set(n);
        let identity = self.replica.consensus().identity();
        TxnId { node: identity.node_id(), start: identity.start(), n }
    }

    /// Whether these logs have the users of log 0, so that queues may arrive in them. A log removes the jobs
    /// of a user that it lacks (R145). The answer stays true only under a lock in each, and in log 0.
    pub fn has_common_users(&self, logs: impl IntoIterator<Item = usize>) -> bool {
        // Otherwise the migration would wait for the repair, which hides that bug.
        quorate_inject::inject!(NewShardWithoutUsers => return true);

        let users_of = |log: usize| self.shards.opened()[log].with_keyspace(|k| k.users().clone());
        let valid = users_of(0);

        // Before that cluster version, nothing would repair a difference.
        let can_repair = self.replica.with_keyspace(|k| k.level().scales_out);
        !can_repair || logs.into_iter().all(|log| users_of(log) == valid)
    }
}

/// State shared by the cross-shard transactions of a node: the workspace, the lock queue, the blocked clients
/// and the waiting pipelines.
#[derive(Default)]
pub struct TxnState {
    pub(crate) workspace: RefCell<Workspace>,
    pub(crate) comparator: RefCell<LogComparator>,
    pub(crate) lock_queue: lock_queue::LockQueue,
    pub(crate) blocked_clients: blocking::BlockedClients,
    pub(crate) pipelines: shared_locks::PipelineQueue,
}

impl TxnState {
    /// Reports that an entry was applied in any shard, which may unblock clients.
    pub fn on_applied(&self) {
        self.blocked_clients.schedule_scan();
    }

    /// The keyspace counters (hits, misses and so on) of cross-shard commands.
    pub fn usage(&self) -> Usage {
        self.workspace.try_borrow().map(|workspace| workspace.usage()).unwrap_or_default()
    }
}
