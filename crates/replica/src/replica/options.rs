//! The limits of a replica, and the callbacks through which it informs its node.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_keyspace::Keyspace;
use quorate_keyspace::acl::Acl;

use super::apply::reports::EntryReports;
use super::events::EventSink;
use super::executor::{Executor, Inline};
use crate::trace::Tracer;
use crate::write::maxmemory::{Memory, MemoryProbe, RetainedTotal};
use crate::write::parked::Rerouted;

/// Called with the replicated settings at startup and after each change, before anything else runs.
pub type OnMetadata = Rc<dyn Fn(&BTreeMap<String, Vec<u8>>)>;

/// Called with the ACL users at startup and after each change, before anything else runs.
pub type OnUsers = Rc<dyn Fn(&Arc<Acl>)>;

/// Receives the number and the state of a shard. It must not call back into the replica.
type OnState = Rc<dyn Fn(usize, &Keyspace)>;

/// Called with the node ID of a new leader.
pub type OnLeader = Rc<dyn Fn(u64)>;

/// Identifies a log entry across shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryId {
    /// The shard.
    pub shard: u32,
    /// The index in that shard's log.
    pub index: u64,
}

/// A milestone in the execution of an entry or a batch of reads, for latency measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Milestone {
    /// Execution starts: of this entry, or of reads if `None`.
    Begin(Option<EntryId>),
    /// The keys that expire at the entry's time have been removed. Its commands follow.
    Reclaimed,
    /// Worker threads have finished. Their time is charged to the commands that they executed, not to the
    /// next one.
    Resumed,
    /// The entry has been applied.
    Applied,
    /// A write or fsync of the log that was reported as stalled has completed after this long.
    DiskDone(Duration),
}

/// Called at each milestone.
pub type OnMilestone = Rc<dyn Fn(Milestone)>;

/// The limits that may change while a node runs.
#[derive(Debug, Clone, Copy, Default)]
pub struct LiveLimits {
    /// How long the history of the keys is kept; zero turns it off.
    pub history_keep: Duration,
    /// The memory limit of the history and the read views.
    pub history_bytes_max: usize,
    /// The limit on bytes of log kept for a standby region.
    pub backlog_bytes_max: u64,
    /// The cluster ships its log to a backup location.
    pub has_backups: bool,
    /// The limit on the time that a restart takes to replay this shard's log; zero for none.
    pub replay_time_max: Duration,
}

/// The limits and callbacks of a replica.
#[derive(Clone)]
pub struct Options {
    /// Runs apply and reads.
    pub executor: Rc<dyn Executor>,
    /// Called when the replicated settings change.
    pub on_metadata: OnMetadata,
    /// Called after each entry, and after the keyspace was replaced.
    pub on_state: OnState,
    /// Called when the ACL users change.
    pub on_users: OnUsers,
    /// Receives the reports of an entry that has any. It must not call back into the replica.
    pub on_reports: Rc<dyn Fn(EntryReports)>,
    /// Receives the commands that need keys of other shards.
    pub on_rerouted: Rc<dyn Fn(Rerouted)>,
    /// Called when the leader changes. It must not call back into the replica.
    pub on_leader: OnLeader,
    /// Called at each milestone of execution.
    pub on_milestone: OnMilestone,
    /// Receives the batches that are traced.
    pub tracer: Option<Tracer>,
    /// Receives the events for this node's clients.
    pub event_sink: EventSink,
    /// Reports the memory usage of the process.
    pub memory: MemoryProbe,
    /// Shared by all replicas of the node.
    pub retained: RetainedTotal,
    /// The limit on bytes of pending writes. Above it, clients get `CLUSTERDOWN OVERLOADED`.
    pub pending_bytes_max: usize,
    /// A snapshot is due when the log has grown by this many bytes since the last one, or by that snapshot's
    /// size if it is larger.
    pub snapshot_log_bytes: u64,
    /// How many bytes of log are kept by log compaction, for followers that lag a little.
    pub log_keep_bytes: u64,
    /// The limit on bytes of log kept for a follower that cannot keep up. The size of the last snapshot
    /// applies if it is larger.
    pub follower_log_max: u64,
    /// Reports the limits that may change.
    pub limits: Rc<dyn Fn() -> LiveLimits>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            executor: Rc::new(Inline),
            on_metadata: Rc::new(|_| ()),
            on_users: Rc::new(|_| ()),
            on_reports: Rc::new(|_| ()),
            on_state: Rc::new(|_, _| ()),
            on_rerouted: Rc::new(|_| unreachable!("a single shard reroutes nothing")),
            on_leader: Rc::new(|_| ()),
            on_milestone: Rc::new(|_| ()),
            tracer: None,
            event_sink: EventSink::default(),
            memory: Rc::new(Memory::default),
            retained: Rc::default(),
            pending_bytes_max: 1 << 30,
            snapshot_log_bytes: 256 << 20,
            log_keep_bytes: 64 << 20,
            follower_log_max: 1 << 30,
            limits: Rc::new(LiveLimits::default),
        }
    }
}
