//! Errors, the recovery report and statistics.

use std::time::Duration;

use std::fmt;
use std::io;
use std::path::PathBuf;

use crate::entry::{ShardId, ShardState};
use crate::options::Durability;

/// The reason a log could not be opened. A corrupt log does open: see [`Recovery::damage`].
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// An I/O error.
    #[error("cannot open the log: {path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A newer release wrote this directory. Nothing was changed.
    #[error(
        "{path} has log format {found}, this version reads {known}: start the version that wrote it, or a \
         newer one, on this data directory. Nothing is damaged, and nothing has to be removed"
    )]
    Version {
        /// The file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
        /// The newest format version that this release supports.
        known: u32,
    },
}

/// The first position at which the log fails verification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The file.
    pub file: PathBuf,
    /// The byte offset in the file.
    pub offset: u64,
    /// A description of the damage.
    pub reason: String,
    /// True if these bytes were certainly durable, so acknowledged entries are lost (R6). Otherwise they are
    /// the torn tail of a crash and have been truncated.
    pub below_durable: bool,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at byte {}: {}", self.file.display(), self.offset, self.reason)
    }
}

/// The result of crash recovery, which a replica must check before it votes or acknowledges (R5, R6, R8).
///
/// `last_group_damaged`, `torn_by_crash`, `unsynced_lost`, `vote_lost` and `discarded` are persistent. They
/// are reported at every start until [`Log::clear_suspicion`](crate::Log::clear_suspicion) confirms that the
/// replicas have caught up. Otherwise a second crash during catch-up would make a suspect log look intact.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    /// The directory had no log, and a new one was created.
    pub fresh: bool,
    /// How many times this log has been opened, including now. The value never repeats (R5).
    pub starts: u64,
    /// The last run ended with [`Log::close_clean`](crate::Log::close_clean).
    pub clean: bool,
    /// The last run did not shut down cleanly, and the operating system has rebooted since.
    pub os_crashed: bool,
    /// The fsync policy at the end of the last run.
    pub durability: Durability,
    /// The size of the torn tail that was truncated.
    pub torn_tail_bytes: u64,
    /// The first damage, if any. With `below_durable`, the log is readable up to that point and read-only
    /// until [`Log::discard_damaged`](crate::Log::discard_damaged).
    pub damage: Option<Damage>,
    /// The last group commit is incomplete or damaged, and it is unknown whether it was acknowledged (R6).
    pub last_group_damaged: bool,
    /// The tail may lack acknowledged entries: the watermark is lost, or the last group is damaged and there
    /// is no exact watermark, as after an operating system crash. After a mere process kill the watermark
    /// decides between a harmless torn tail and corruption (R193).
    pub torn_by_crash: bool,
    /// The operating system crashed under [`Durability::EverySecond`], so acknowledged entries may be lost
    /// (R8).
    pub unsynced_lost: bool,
    /// A saved vote is unreadable, so a replica that has no vote may still have voted (R6).
    pub vote_lost: bool,
    /// [`Log::discard_damaged`](crate::Log::discard_damaged) discarded acknowledged entries.
    pub discarded: bool,
    /// The range of each shard's log.
    pub shards: Vec<(ShardId, ShardState)>,
    /// For each shard, the last index that later records prove durable. A shard is omitted if none of its
    /// live entries is.
    pub durable: Vec<(ShardId, u64)>,
}

impl Recovery {
    /// The damage, if a crash cannot explain it.
    pub fn corruption(&self) -> Option<&Damage> {
        self.damage.as_ref().filter(|damage| damage.below_durable)
    }

    /// Whether the log certainly still has everything it ever acknowledged. If not, its replicas must catch
    /// up before they vote.
    pub fn is_intact(&self) -> bool {
        !(self.last_group_damaged
            || self.unsynced_lost
            || self.vote_lost
            || self.discarded
            || self.corruption().is_some())
    }
}

/// Counters since the log was opened, and current sizes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stats {
    /// Entries appended.
    pub appends: u64,
    /// Group commits. Each is one disk submission.
    pub groups: u64,
    /// Fsyncs of segments, not counting votes and directories.
    pub fsyncs: u64,
    /// The total time that submissions spent at the disk.
    pub disk_time: Duration,
    /// Bytes written to segments.
    pub bytes_written: u64,
    /// Votes saved; each costs two fsyncs, shared by those saved together.
    pub votes: u64,
    /// Bytes appended whose write has not completed.
    pub bytes_pending: u64,
    /// Bytes of cached entries.
    pub bytes_cached: u64,
    /// Memory used by the index of all live entries, in bytes.
    pub bytes_indexed: u64,
    /// Segment files.
    pub segments: u64,
    /// The size of the segment files, including preallocated space.
    pub bytes_on_disk: u64,
    /// The shard with the oldest live entry, which pins the oldest segment. Purging this shard frees space.
    pub held_by: Option<ShardId>,
}
