//! Cluster management: node startup, Raft membership, placement, health and configuration. [`Cluster`] is the
//! main handle.
//!
//! - `start`: [`start()`] opens a data directory, joins or bootstraps a cluster, and starts Raft.
//! - `membership`: joins, promotions, removals and leadership transfers (R19).
//! - `failure_detector`: which members are up ([`Liveness`]).
//! - `health`: readiness ([`Cluster::not_ready`]) and warnings.
//! - `redundancy`: warns when only one copy of the data is left.
//! - `disk_space`: rejects writes before the disks fill up.
//! - `hanging_disk`: makes a node whose log is no longer fsynced warn, and stop leading.
//! - `one_way_partition`: does the same for a node that the other voters cannot call.
//! - `placement`: where voters and leaders belong ([`PlacementPrefs`]), and which nodes host which shards
//!   ([`ReplicaPlacement`]).
//! - [`shards`]: the Raft groups and replicas of a node's shards.
//! - `regions`: a standby region, with switchover and takeover.
//! - `timelines`: forks of the history, and the fencing of nodes on earlier timelines.
//! - `upgrade`: raises the cluster version.
//! - `log_versions`: raises it in each log, between the transactions of that log.
//! - `hot_keys`: hot-key sampling.
//! - `monitoring`: answers the console of another node.
//! - [`config`]: parameters, configuration files and CONFIG.

pub mod config;
pub(crate) mod disk_space;
pub(crate) mod failure_detector;
mod hanging_disk;
mod health;
pub(crate) mod hot_keys;
mod log_versions;
mod membership;
mod monitoring;
mod one_way_partition;
pub(crate) mod placement;
mod redundancy;
mod regions;
pub mod shards;
mod start;
mod timelines;
mod upgrade;

pub use config::NODE_ID_MAX;
pub use failure_detector::{Liveness, MEMBER_TIMEOUT, MemberLiveness, role};
pub use health::{BackupState, Removed};
pub use hot_keys::HOT_KEY_WINDOW_SECONDS;
pub use log_versions::{LogLock, LogLockRequest};
pub use membership::Cluster;
pub use membership::changesets::LOST_CHANGESETS_ADVICE;
pub use monitoring::LogVoters;
pub use placement::replicas::{PLACEMENT_SETTING, ReplicaPlacement, ShardSizes};
pub use placement::room::LayoutChange;
pub use placement::voters::{DRAINED_PREFIX, PlacementPrefs};
pub use regions::{NEEDS_ONE_LOG, RegionStatus, check_region_name};
pub use shards::closing::HasClosedLogs;
pub use start::data_directory::BootstrapMode;
pub use start::{Keep, StartArgs, start};
pub use timelines::{Fenced, Superseded};
