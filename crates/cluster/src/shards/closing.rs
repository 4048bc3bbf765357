//! What a node does when log 0 closes the other logs.
//!
//! A serving node continues with log 0 alone. The replicas of the closed logs stop, but keep their places in
//! [`Shards::opened`], because connections and transactions refer to logs by number. New logs can take these
//! numbers only after a restart.

use std::io;

use quorate_env::clock;
use quorate_keyspace::Keyspace;
use quorate_replica::{Consensus, Replica};

use super::local::Shards;
use crate::membership::Cluster;

/// The closed logs keep running for this many times `write-timeout`, so that each command in flight there
/// gets its reply.
const GRACE_TIMEOUTS: u32 = 3;

/// The error with which a node stops in order to start again without its closed logs.
#[derive(Debug, Clone, thiserror::Error)]
#[error("this node has replicas of logs that the cluster has closed")]
pub struct HasClosedLogs;

impl Shards {
    /// The generation of logs that this node has durably reached.
    pub(super) fn stored_generation(&self) -> u32 {
        self.opened()[0].consensus().log().generation()
    }

    /// Whether log 0 has closed logs, and this node has not recorded that yet.
    pub(super) fn is_close_pending(&self) -> bool {
        self.generation.get() > self.stored_generation()
    }

    /// Whether this run of the node has opened logs that are closed now.
    pub(super) fn has_closed_replicas(&self) -> bool {
        self.opened().get(1).is_some_and(|log| log.consensus().shard().generation() < self.generation.get())
    }

    /// Follows a close that log 0 has applied. Returns the task that stops and deletes the closed logs, if
    /// they are running.
    ///
    /// # Errors
    /// [`HasClosedLogs`] if the node cannot continue beside its replicas of those logs.
    pub(super) async fn close(
        &self,
        cluster: &Cluster,
    ) -> io::Result<Option<impl Future<Output = io::Result<()>> + use<>>> {
        let first = cluster.consensus().clone();
        let closed = &self.opened()[1..];

        // A replica that lags may still have keys and blocked clients, and no leader will send it the rest.
        let may_continue = cluster.health().has_started() && closed.iter().all(is_emptied);
        let must_restart = !(may_continue || closed.is_empty());
        if must_restart {
            // Until then, no command may assume that log 0 has the only keys of this node.
            self.is_sharded.set(true);
        } else {
            cluster.shards().clear();
        }

        first.begin_generation(self.generation.get()).await?;
        tracing::info!("the cluster has closed all logs but log 0");
        if must_restart {
            return Err(io::Error::other(HasClosedLogs));
        }
        if closed.is_empty() {
            return first.drop_closed_shards().await.map(|()| None);
        }
        let groups = closed.iter().map(|log| log.consensus().clone()).collect();
        Ok(Some(stop_and_delete(first, groups)))
    }
}

/// Whether a replica has applied the migration that took its last keys. That of a witness has no keys to
/// begin with.
fn is_emptied(log: &Replica) -> bool {
    let has_no_slots = |k: &Keyspace| k.slot_map().is_none_or(|slot_map| !slot_map.may_have_keys(k.shard()));
    log.consensus().identity().is_witness() || (!log.is_non_hosting() && log.with_keyspace(has_no_slots))
}

async fn stop_and_delete(first: Consensus, closed: Vec<Consensus>) -> io::Result<()> {
    clock::sleep(first.timing().write_timeout * GRACE_TIMEOUTS).await;
    for log in &closed {
        log.stop_closed().await;
    }
    first.drop_closed_shards().await
}
