//! The Raft side of a replica, built on openraft.
//!
//! | module | purpose |
//! |---|---|
//! | `consensus` | the handle: startup, proposals, read index, membership changes |
//! | `log_storage`, `network`, `state_machine` | openraft's three integration traits |
//! | `entry_outlines` | what openraft passes to the state machine in place of committed entries |
//! | `rpc_server` | serves the requests of other nodes |
//! | `voting` | denies the votes that would break a lease or lose entries |
//! | `forwarder` | sends a gateway node's batches to the leader |
//! | `leader_lease` | the leader lease and the quorum check |
//! | `stored_promise` | keeps a voter's lease promise across a restart with other timeouts |
//! | `heartbeat` | heartbeat coalescing across shards |
//! | `disk_stall` | detects that the disk of a follower hangs |
//! | `flush_reports` | merges the report of the leader's log write with a voter's response |
//! | `learner_sync` | keeps entries from learners until the leader has fsynced them |
//! | `read_readiness` | the time of the last linearizable read |
//! | `recovering_voter` | voting after a crash that may have lost log entries |
//! | `history` | detects members whose history differs after a rollback of data directories |
//! | `forced_membership` | forces new voters after the loss of a majority |
//! | `empty_copy` | replaces a shard whose copies are all lost |
//! | `regions` | the lease of the primary region, and the backlog of the standby |
//! | `timelines` | requests to nodes on other timelines, and the log entry of a takeover |
//! | `divergence` | compares digests with the other replicas |
//! | `discards` | the promise and the barrier of a discarded request |
//! | `repair_source` | serves good copies to damaged nodes |
//! | `unshipped_log` | keeps the log that backups need within reach while replicas move |
//! | `peer_discovery` | finds members whose addresses have changed |
//! | `shard_bootstrap`, `shard_group`, `shard_hosts` | creating a shard, placing its leader, moving its replicas |
//! | `monitoring` | the console's queries to other nodes |
//! | `search_calls` | searches and cursor requests for other nodes |
//! | `hot_keys`, `publish_inbox`, `witness` | hot-key samples, incoming Pub/Sub messages, metadata for witnesses |

pub(crate) mod consensus;
pub(crate) mod discards;
mod disk_stall;
pub(crate) mod divergence;
mod empty_copy;
mod entry_outlines;
mod flush_reports;
pub(crate) mod forced_membership;
pub(crate) mod forwarder;
pub(crate) mod heartbeat;
pub(crate) mod history;
pub(crate) mod hot_keys;
pub(crate) mod leader_lease;
mod learner_sync;
pub(crate) mod log_storage;
mod monitoring;
pub(crate) mod network;
pub(crate) mod peer_discovery;
pub(crate) mod publish_inbox;
pub(crate) mod read_readiness;
pub(crate) mod recovering_voter;
pub(crate) mod regions;
pub(crate) mod repair_source;
mod revert_checks;
pub(crate) mod rpc_server;
mod search_calls;
pub(crate) mod shard_bootstrap;
pub(crate) mod shard_group;
pub(crate) mod shard_hosts;
pub(crate) mod state_machine;
mod stored_promise;
pub(crate) mod timelines;
mod unshipped_log;
mod voting;
pub(crate) mod witness;

use crate::types::TypeConfig;

/// openraft's handle with Quorate's types.
pub(crate) type Raft = openraft::Raft<TypeConfig, state_machine::StateMachine>;
