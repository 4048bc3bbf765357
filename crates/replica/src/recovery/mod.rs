//! Offline operations on a data directory or a backup.
//!
//! - [`repair`]: repairs a damaged log or snapshot from other nodes, at startup.
//! - [`restore`]: creates the data directory of a new cluster from a restored keyspace.
//! - [`point_in_time`]: point-in-time recovery, the search for mass deletions, and backup verification.
//! - [`predecessor`]: whether a new cluster replaces the one that its data comes from.
//! - [`unsafe_recovery`]: forces a new cluster after a majority of the voters is lost.
//! - [`unfinished`]: keeps a data directory from being used until that recovery is complete.
//! - [`rewind`]: moves a fenced node to the timeline of the region that has taken over.
//! - [`contradicted`]: the start of a node that has another history than its cluster.
//! - [`void_file`]: the lost-writes file of an active-active region that is no member any more.
//! - [`full_disk`]: makes room for the start of a node.
//! - `data_directory`: access to the logs and snapshots of a stopped node.

pub mod contradicted;
pub(crate) mod data_directory;
pub mod full_disk;
pub mod point_in_time;
pub mod predecessor;
pub mod repair;
pub mod restore;
pub mod rewind;
pub mod unfinished;
pub mod unsafe_recovery;
pub mod void_file;
