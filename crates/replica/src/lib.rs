//! One shard's replica on one node: Raft (by openraft), the write and read paths, snapshots, log compaction,
//! backup and recovery.
//!
//! Two parts communicate through channels:
//!
//! - [`Consensus`], the Raft side, owns openraft, the log and the cluster bus. It is `Send` and never waits
//!   for apply, so a slow command delays neither heartbeats nor votes (R20).
//! - [`Replica`] runs on the thread of the client sessions. It batches commands, applies committed entries to
//!   the keyspace, executes reads, replies to clients and writes snapshots.
//!
//! No other crate depends on openraft.
//!
//! # Layers
//!
//! From the top down. A module imports only from its own row and the rows below; `tools/layers.py` checks
//! this.
//!
//! | modules | purpose |
//! |---|---|
//! | `fuzzing` | entry points for the fuzzer |
//! | [`recovery`] | offline: restore, point-in-time recovery, unsafe recovery after the loss of a quorum |
//! | `replica` | the event loop, apply, replies, log compaction, non-hosting nodes |
//! | [`backup`] | file formats of base backups and the log archive |
//! | `read` | reads that wait for a read index |
//! | `write` | batching, retries, blocked clients, eviction |
//! | `raft` | openraft's storage, network and state machine; leader lease; membership; the RPC server |
//! | `transport` | the cluster bus: framing, handshake, connections, Pub/Sub between nodes |
//! | [`dropped`] | a copy of the files, made before acknowledged entries are dropped |
//! | `discard`, `progress` | the operator's orders to discard a request; which request the node is applying |
//! | `identity` | node identity, detection of copied data directories, the cluster secret |
//! | `changesets`, `conflict_archive`, `snapshot` | the changesets and the older conflicts of an active-active region; snapshot files |
//! | `clock`, `codec`, `timing` | the log's clock, encodings, Raft timeouts |
//! | `types` | openraft's type configuration, members |
//! | `client`, `disk_space`, `durable`, `histogram`, `runtime`, `start_progress`, `trace` | [`Client`], openraft's runtime, utilities |
//!
//! # The path of a write
//!
//! 1. On the gateway node, the one that the client is connected to, [`Replica::write`] adds the command to
//!    the open batch (`write::outbox`).
//! 2. The event loop (`replica::event_loop`) proposes the batch if this node leads, and otherwise forwards it
//!    to the leader (`raft::forwarder`).
//! 3. The leader timestamps the batch, appends it as one log entry (`raft::log_storage`) and replicates it
//!    (`raft::network`).
//! 4. Once a majority has the entry, `raft::state_machine` hands it to the replica on every node, which
//!    applies it (`replica::apply`).
//! 5. The gateway node replies to the [`Client`] from its own apply.
//!
//! # The path of a read
//!
//! 1. [`Replica::read`] queues the command on any node that has the data (`read::read_index`).
//! 2. The node requests one read index from the leader for all queued reads. The leader answers at once while
//!    its leader lease is valid, and otherwise confirms its leadership with a majority first
//!    (`raft::leader_lease`).
//! 3. When the node has applied that index, it executes the reads on its own keyspace (`replica::replies`).
//!
//! A read that is pipelined behind a write skips the read index: it runs at its position in the write's
//! batch.

mod advice;
pub mod backup;
mod changesets;
pub(crate) mod client;
mod clock;
pub(crate) mod codec;
mod conflict_archive;
mod discard;
pub(crate) mod disk_space;
pub mod dropped;
pub(crate) mod durable;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod histogram;
mod identity;
mod integrity;
mod progress;
pub(crate) mod raft;
pub(crate) mod read;
pub mod recovery;
mod replica;
mod runtime;
mod snapshot;
mod start_progress;
mod timing;
mod trace;
pub(crate) mod transport;
mod types;
pub(crate) mod write;

pub use advice::REPLACE_NODE_ADVICE;
pub use changesets::Changesets;
pub use client::{Client, OrderedCallback};
pub use clock::{Clock, LOG_AHEAD_MS_MAX};
pub use conflict_archive::{ArchivedConflicts, ConflictArchive};
pub use discard::{DiscardOrder, RUNBOOK, entry_name};
pub use disk_space::{DiskPressure, DiskSpace, DiskVerdict, EntryRoom, SnapshotNeed};
pub use histogram::Histogram;
pub use identity::Identity;
pub use identity::contradiction::Contradicted;
pub use identity::timeline::{Ancestry, Lineage, Timeline, Transition, generation_mask};
pub use integrity::{Comparisons, Integrity};
pub use progress::{ApplyPosition, ApplyProgress, RECORD_FILE, RecordFile};
pub use quorate_bus::secret::Secret;
pub use quorate_keyspace::ReplyFormat;
/// The stack size that the thread of a [`Replica`] needs.
pub use quorate_keyspace::STACK_BYTES;
pub use quorate_log::ShardId;
pub use raft::consensus::{ClusterHandler, Consensus, NOT_LEADING, Outcome, RaftArgs, RaftView, ReplicaFeed};
pub use raft::divergence::Diverged;
pub use raft::forced_membership::SurvivingCopy;
pub use raft::shard_bootstrap::preferred_leader;
pub use raft::shard_group::LeaderFitness;
pub use raft::timelines::{Contact, TimelineClient};
pub use replica::apply::reports::EntryReports;
pub use replica::apply::script_log::report as report_script_line;
pub use replica::backup::{Backup, PinnedSnapshot};
pub use replica::comparison::ComparisonPace;
pub use replica::events::{EventSink, OnEvents, PendingMessages};
pub use replica::executor::{Executor, Inline, Work, on_executor};
pub use replica::full_digest::FullDigest;
pub use replica::scrub::DamagedFile;
pub use replica::shared_keyspace::{KeyspaceLock, KeyspaceReader};
pub use replica::{Cores, EntryId, ShardSize};
pub use replica::{
    EventLoop, LiveLimits, Milestone, OnLeader, OnMetadata, OnMilestone, OnUsers, Options, Replica, Stats,
};
pub use runtime::seed_thread;
pub use start_progress::{StartPhase, StartProgress};
pub use timing::SharedTiming;
pub use timing::Timing;
pub use trace::{BatchTrace, TraceParent, Tracer};
pub use transport::bootstrap::{EmptyNode, confirm_empty, serve_empty};
pub use transport::messages::CopyStatus;
pub use transport::messages::HotKeySample;
pub use transport::messages::LogDoubts;
pub use transport::messages::ShipperReport;
pub use transport::messages::VoteReadiness;
pub use transport::messages::{
    Admin, CursorAction, CursorRequest, CursorResponse, ForwardedSearch, Probe, SearchKind, SearchRequest,
    SearchResponse,
};
pub use transport::regions::{
    Announcement, NodeReport, RegionRequest, RegionResponse, StandbyReport, TimelineStatus,
};
pub use transport::{
    CalledBy, ClusterSubscribers, CountsByName, Publication, SubscriptionKind, handshake_refusal,
    listen_for_members, listening,
};
pub use types::{Member, NodeId, Role, WITNESS_LEVEL};
pub use write::command_buffer::{Args, CommandBuffer};
pub use write::encoded_commands::EncodedCommands;
pub use write::failure::Failure;
pub use write::maxmemory::{Memory, MemoryProbe, RetainedShare, RetainedTotal};
pub use write::parked::{ParkedPipeline, Rerouted};
pub use write::prepared::WaitingClients;
pub use write::transaction::{DELETE_DOCUMENT, LocalStep, Transaction, WatchToken, Watched};
