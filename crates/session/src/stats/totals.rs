//! The node-wide counters, for INFO and metrics.

use std::ops::Sub;

use quorate_keyspace::Usage;
use quorate_replica::Stats;

/// Sums over all connections, past and present, and over the node's own work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeTotals {
    /// Connections accepted.
    pub accepted: u64,
    /// Connections refused because there were too many.
    pub rejected: u64,
    /// Commands executed.
    pub commands: u64,
    /// Error replies.
    pub errors: u64,
    /// Bytes from clients.
    pub bytes_in: u64,
    /// Bytes to clients.
    pub bytes_out: u64,
    /// Commands refused because there was no memory for them.
    pub overloaded: u64,
    /// Reads that I/O threads have executed.
    pub io_thread_reads: u64,
    /// Repairs of damaged files. CONFIG RESETSTAT keeps this counter, because it describes the disk.
    pub repairs: u64,
    /// Bytes that scrubbing has read.
    pub scrubbed_bytes: u64,
    /// Background comparisons of a shard's contents with other replicas.
    pub content_comparisons: u64,
    /// Such comparisons that had no result.
    pub incomplete_comparisons: u64,
    /// The shards whose contents differ now.
    pub diverged_shards: usize,
    /// The work for Redis replicas.
    pub replication: ReplicationTotals,
    /// Lookups and expired keys.
    pub usage: Usage,
    /// The counters of the replicas.
    pub stats: Stats,
}

/// The work of a node for its Redis replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReplicationTotals {
    pub(crate) full_syncs: u64,
    /// Requests to continue a stream. All are refused, because there is no backlog.
    pub(crate) refused_partial_syncs: u64,
    /// The bytes that were sent to them.
    pub(crate) bytes_out: u64,
}

impl Sub for NodeTotals {
    type Output = Self;

    /// The increase since `earlier`.
    fn sub(self, earlier: Self) -> Self {
        let (usage, then) = (self.usage, earlier.usage);
        let (stats, before) = (self.stats, earlier.stats);
        Self {
            accepted: self.accepted - earlier.accepted,
            rejected: self.rejected - earlier.rejected,
            commands: self.commands - earlier.commands,
            errors: self.errors - earlier.errors,
            bytes_in: self.bytes_in - earlier.bytes_in,
            bytes_out: self.bytes_out - earlier.bytes_out,
            overloaded: self.overloaded - earlier.overloaded,
            io_thread_reads: self.io_thread_reads - earlier.io_thread_reads,
            repairs: self.repairs,
            replication: ReplicationTotals {
                full_syncs: self.replication.full_syncs - earlier.replication.full_syncs,
                refused_partial_syncs: self.replication.refused_partial_syncs
                    - earlier.replication.refused_partial_syncs,
                bytes_out: self.replication.bytes_out - earlier.replication.bytes_out,
            },
            scrubbed_bytes: self.scrubbed_bytes - earlier.scrubbed_bytes,
            content_comparisons: self.content_comparisons - earlier.content_comparisons,
            incomplete_comparisons: self.incomplete_comparisons - earlier.incomplete_comparisons,
            diverged_shards: self.diverged_shards,
            usage: Usage {
                hits: usage.hits - then.hits,
                misses: usage.misses - then.misses,
                expired: usage.expired - then.expired,
                expired_members: usage.expired_members - then.expired_members,
                evicted: usage.evicted - then.evicted,
                freed: usage.freed - then.freed,
                repeated: usage.repeated - then.repeated,
                forgotten: usage.forgotten - then.forgotten,
            },
            stats: Stats {
                entries: stats.entries - before.entries,
                writes: stats.writes - before.writes,
                reads: stats.reads - before.reads,
                snapshots: stats.snapshots - before.snapshots,
                installs: stats.installs - before.installs,
                not_applied: stats.not_applied - before.not_applied,
                unknown: stats.unknown - before.unknown,
                overloaded: stats.overloaded - before.overloaded,
                leader_changes: stats.leader_changes - before.leader_changes,
                parallel: stats.parallel - before.parallel,
            },
        }
    }
}
