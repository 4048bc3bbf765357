//! The write-ahead log (WAL), which stores the Raft logs and votes of all shards of a node. It does not
//! interpret entries.
//!
//! [`Log`] is the interface: append, read, truncate, purge, save a vote. [`Log::open`] runs crash recovery
//! and returns a [`Recovery`], which tells a replica whether it may vote and acknowledge.
//!
//! On disk, a log is a directory with segments (`00000000000000000001.log`, …), the latest votes (`votes`),
//! state that one run of the node leaves for the next (`run`) and a second record of the log's end
//! (`watermark`). The last three are the *control files*. An LSN (log sequence number) is a byte position in
//! the stream of records across all segments.
//!
//! The modules, from the bottom up:
//!
//! - `entry`, `options`, `report`: the public types.
//! - `record`: the record format, chained by checksums.
//! - `segment`: the append-only files and their recycling.
//! - `replace`, `votes`, `run_file`, `watermark`: the control files.
//! - `group_commit`: one write and one fsync for the records of all shards.
//! - `shard`: the in-memory index and entry cache of one shard.
//! - `commit_marks`: the stored commit index of each shard.
//! - `room`: the disk space that further appends may take.
//! - `state`: all in-memory state, under one lock. LSNs are assigned here.
//! - `read`: reading entries back from segments.
//! - `scan`: the valid records of one segment, and the evidence behind them.
//! - `segment_chain`: which segment files form the log.
//! - `log_scan`: where the log ends, and whether it is torn or corrupt there.
//! - `recover`: crash recovery, and the loss suspicion that follows from it.
//! - `repair`, `scrub`: in-place repair of a corrupt log, and verification of an open one.
//! - `salvage`: the entries before and behind damage.
//! - `generation`: closing all shards but shard 0.
//! - `log`: the interface, disk submissions and completions.

mod commit_marks;
mod entry;
mod generation;
pub(crate) mod group_commit;
mod log;
mod log_scan;
mod options;
mod read;
mod record;
mod recover;
mod repair;
mod replace;
mod report;
mod room;
mod run_file;
mod salvage;
mod scan;
mod scrub;
mod segment;
mod segment_chain;
mod shard;
mod state;
mod votes;
mod watermark;

pub use commit_marks::stored_commits;
pub use entry::{Entry, IndexTerm, PAYLOAD_BYTES_MAX, SHARDS_MAX, ShardId, ShardState};
pub use generation::stored_generation;
pub use log::{Log, PendingRead};
pub use options::{Durability, Options};
pub use repair::{DamagedEntry, Patch, Remedy, correct_one_byte, find_payload};
pub use report::{Damage, OpenError, Recovery, Stats};
pub use room::{Appends, LogRoom};
pub use salvage::{SalvagedEntry, salvage, salvage_all};
pub use scrub::{ControlFileCheck, SegmentCheck};
pub use segment::is_spare;
pub use votes::VOTE_BYTES_MAX;
