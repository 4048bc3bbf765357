//! What a lost write has read and written, from which a replay decides whether to apply it (R196). Not
//! replicated state.
//!
//! Lost-writes files store these types as postcard. Once a release has written an annotation prefix, a change
//! of their fields needs a new one.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::deferred_effects::DbKey;
use super::definitions::Definitions;
use super::span::Span;
use crate::state::regions::changeset::Vector;

/// What a key or a definition was before the lost writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Base {
    #[default]
    Unknown,
    Missing,
    /// The hash of its contents, and its expiry time or 0.
    Present {
        digest: u64,
        expiry_ms: u64,
    },
}

/// What a write does to a key. If it does several things, the greatest counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Usage {
    #[default]
    Reads,
    /// Later additions need not wait for it.
    Adds,
    Changes,
}

/// One key of a write.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct KeyUse {
    pub(crate) usage: Usage,
    /// The write applies only if the cluster has not changed this key since the fork.
    pub(crate) is_checked: bool,
    pub(crate) base: Base,
    /// The start of the value that the lost timeline had, if that is known.
    pub(crate) lost_value: Option<String>,
}

/// The expiry time of a key before a write. Earlier writes of the file have set a provisional one, so that
/// the key lasts until this write.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum EarlierTtl {
    /// They have suspended the TTL.
    Suspended(u64),
    /// They have set the last expiry time of the key, which is 0 if it ends without one.
    Extended { earlier_ms: u64, last_ms: u64 },
}

/// The purpose of a write in a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    #[default]
    Effect,
    /// It gives a key whose TTL the replay has suspended its final one. It is idempotent.
    ResumesTtl,
    /// It deletes the set of skipped additions, which withheld writes still need.
    DeletesSkipped,
}

/// The last state that the lost writes share with the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Fork {
    #[default]
    Unknown,
    /// A state of log 0, with its keyspace version.
    Timeline { cluster: [u8; 16], term: u64, version: u64 },
    /// The changesets that an active-active region had applied.
    Region { group: u64, seen: Vector },
}

/// Why no check can show that a write is safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Hazard {
    /// It has read keys that it does not name, as SCAN does.
    UnnamedReads,
    /// It is a part of a transaction over several logs.
    SeveralLogs,
    /// It is too large for one transaction, so WATCH does not cover its further commands.
    Oversized,
    /// It is a ONCE request that the file has without its check for a retry.
    UnknownRetry,
    /// The lost timeline may have skipped it, and the file may have it twice.
    OutOfSequence,
    /// The file lacks its acknowledgement of a job, so a worker repeats that job.
    LacksAcknowledgement,
}

/// A job as it was at the fork.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct EndedJob {
    pub(crate) queue: DbKey,
    pub(crate) number: u64,
    pub(crate) id: Vec<u8>,
    pub(crate) tries: u32,
    pub(crate) due_ms: u64,
}

/// Where a write comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// Equal in the files that different nodes write for one fork.
    pub fork: u64,
    /// The term and the index of its log entry, or 0 and the number of its changeset.
    pub position: (u64, u64),
}

/// What one write of a lost-writes file has read and written, and what it depends on.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Footprint {
    pub(crate) role: Role,
    pub(crate) keys: BTreeMap<DbKey, KeyUse>,
    /// The [`Definitions`] that it changes, as they were right before it.
    pub(crate) definitions: BTreeMap<String, Base>,
    /// The databases that it flushes or swaps. `None` stands for all.
    pub(crate) databases: BTreeSet<Option<usize>>,
    /// It may change something that this footprint does not name.
    pub(crate) is_unbounded: bool,
    /// The numbers of its jobs and stream entries, which a later write of the file adds. Its removals of
    /// those have a number too.
    pub(crate) additions: Vec<usize>,
    /// The additions of earlier writes that it adds or consumes.
    pub(crate) needs: Vec<usize>,
    /// The TTLs that its keys get if it is not applied.
    pub(crate) earlier_ttls: BTreeMap<DbKey, EarlierTtl>,
    /// Its ONCE session, its sequence number and its hash.
    pub(crate) request: Option<[u64; 3]>,
    pub(crate) fork: Fork,
    pub(crate) hazards: BTreeSet<Hazard>,
    /// The jobs from before the fork that it removes or completes, and that a client may have replaced.
    pub(crate) ended_jobs: Vec<EndedJob>,
    /// The keys of which other writes of the file have a net result that includes a removal or a TTL of this
    /// one.
    pub(crate) netted_keys: BTreeSet<DbKey>,
    /// `None` if the footprint was inferred from the commands alone.
    pub source: Option<Source>,
    /// The start of the commands that ran on the lost timeline, with the reads. Empty if they are unknown.
    pub commands: String,
    /// Its log entry, and the earlier ones that have no write in the file. Only the first write of an entry
    /// needs it.
    pub span: Span,
    /// The queues and streams in which it has acknowledged jobs or entries. Their net changes follow later.
    pub acknowledged: BTreeSet<DbKey>,
    /// It may give a user a password or a permission.
    pub(crate) grants_access: bool,
    /// The users that own the jobs with CALL in its payloads. RESTORE fails if one is missing.
    pub(crate) job_owners: BTreeSet<Vec<u8>>,
}

impl Footprint {
    /// Whether it is a write of a removed active-active region.
    #[must_use]
    pub fn is_void(&self) -> bool {
        matches!(self.fork, Fork::Region { .. })
    }

    /// The keys that it adds to or changes.
    pub(crate) fn written_keys(&self) -> impl Iterator<Item = &DbKey> {
        self.keys.iter().filter(|(_, key)| key.usage != Usage::Reads).map(|(at, _)| at)
    }
}

/// One observation of a running lost write.
#[derive(Debug)]
pub(crate) enum Observation {
    /// The start of a command, for the operator.
    Command(String),
    /// A key, with the start of its value.
    Key(DbKey, Usage, String),
    /// The write is more than plain additions, so it depends on all its keys.
    Decision,
    UnnamedReads,
    /// All definitions, before a command that may change some.
    Definitions(Definitions),
    /// The number of a job or a stream entry that the write has added.
    Addition(usize),
    /// The write has used QJOB on this queue, or has removed entries of this stream.
    Removal(DbKey),
    /// The write has acknowledged a job of this queue, or entries of this stream.
    Acknowledgement(DbKey),
    /// The write has acknowledged a job that no write of the file removes.
    OmittedAcknowledgement,
    /// The write has replaced this expiry time of a key whose TTL is suspended.
    ReplacedTtl(DbKey, u64),
    /// The event at this position of the journal needs this addition.
    Needs {
        event: usize,
        addition: usize,
    },
    /// The session, the sequence number and the hash of its ONCE request.
    Request([u64; 3]),
    /// The command of a blocked client runs again, from this position of the journal on.
    Retry {
        event: usize,
        /// It takes elements from a list or a sorted set.
        pops: bool,
    },
}
