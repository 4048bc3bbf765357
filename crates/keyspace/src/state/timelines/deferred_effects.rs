//! The effects that a lost-writes file gets only at its end; see [`crate::lost_writes`]. Not replicated
//! state.

use std::collections::{BTreeMap, BTreeSet};

use quorate_data::types::queue::Queue;
use quorate_data::types::stream::StreamId;
use quorate_data::value::Value;

use super::footprint::{Base, Observation};
use crate::state::observers::psync_journal::Line;

/// Ends the name of the key in which `quorate replay` records its progress.
pub const PROGRESS_KEY: &str = "quorate:lost-writes:replayed";
/// Begins the name of the set in which a replay notes the additions that it has skipped.
pub(crate) const SKIPPED_PREFIX: &str = "quorate:lost-writes:skipped:";

/// Whether a replay needs this key to apply each write once.
pub(crate) fn is_replay_state(key: &[u8]) -> bool {
    key.ends_with(PROGRESS_KEY.as_bytes()) || key.starts_with(SKIPPED_PREFIX.as_bytes())
}

/// A database and a key.
pub(crate) type DbKey = (usize, Box<[u8]>);

/// A queue that has changed.
#[derive(Debug, Default)]
pub(crate) struct ChangedQueue {
    /// The queue before its first change, if it existed.
    pub(crate) base: Option<Queue>,
    /// The numbers of the jobs that lost writes have added or changed.
    pub(crate) jobs: BTreeSet<u64>,
    /// The numbers of the jobs that inherited jobs have added. They add them at the target too.
    pub(crate) derived_jobs: BTreeSet<u64>,
    /// The position in [`DeferredEffects::additions`] of each job that a lost write has added.
    pub(crate) additions: BTreeMap<u64, usize>,
    /// The numbers of the jobs that QADD has replaced.
    pub(crate) replaced: BTreeSet<u64>,
    /// The numbers of the jobs of `base` that were cancelled before they had completed.
    pub(crate) cancelled: BTreeSet<u64>,
    /// The expiry time of `base`, or 0.
    pub(crate) expiry_ms: u64,
    /// Whether something other than QADD has changed it.
    pub(crate) is_processed: bool,
}

/// What must be true at the target for a lost write to be repeated.
#[derive(Debug)]
pub(crate) struct Condition {
    /// The key of its script, if that has one.
    pub(crate) at: Option<DbKey>,
    /// A script that gets the key and `args`. It returns true, false for a conflict, an error, or 0 to skip
    /// the write without an error.
    pub(crate) source: Vec<u8>,
    pub(crate) args: Vec<Vec<u8>>,
}

/// A command that is executed although its write is skipped, because other writes need it.
#[derive(Debug)]
pub(crate) struct Fallback {
    /// The position of its event.
    pub(crate) at: usize,
    pub(crate) line: Line,
    /// Only if the write is skipped because its client has retried it.
    pub(crate) is_for_retry: bool,
}

/// A ONCE request that the target may have executed too.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LostRequest {
    /// The number of additions before it.
    pub(crate) first_addition: usize,
}

/// A job or a stream entry that a lost write has added.
#[derive(Debug)]
pub(crate) struct Addition {
    pub(crate) db: usize,
    /// Whether that write has a condition.
    pub(crate) is_guarded: bool,
}

/// The numbers of events and of additions before a write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark {
    pub(crate) events: usize,
    pub(crate) additions: usize,
}

/// The state of the translation of lost writes: the effects that the file gets later, and what is known of
/// the running write.
#[derive(Debug, Default)]
pub(crate) struct DeferredEffects {
    /// When the file is written, in Unix milliseconds.
    pub(crate) now_ms: u64,
    /// The keys whose TTL was extended. They do not expire during the replay.
    pub(crate) ttls: BTreeSet<DbKey>,
    /// The locks that were acquired or extended.
    pub(crate) locks: BTreeSet<DbKey>,
    /// The queues whose net change is not written yet.
    pub(crate) queues: BTreeMap<DbKey, ChangedQueue>,
    /// The changed streams, as they were before if they existed.
    pub(crate) streams: BTreeMap<DbKey, Option<Value>>,
    /// While a change within a value is written: the expiry time of its key, or 0.
    pub(crate) expiry_ms: u64,
    /// A job is running that the surviving timeline has too, and executes itself.
    pub(crate) in_inherited_job: bool,
    /// Whether the target accepts the UIDs of jobs.
    pub(crate) has_job_uids: bool,
    /// The numbers and names of the named jobs that the file has added so far. They may have other numbers at
    /// the target.
    pub(crate) written_jobs: BTreeSet<(u64, Box<[u8]>)>,
    /// A script is running.
    pub(crate) in_script: bool,
    /// The running transaction returns data, or stores it in another key.
    pub(crate) has_reads: bool,
    /// The condition of the running job's effects.
    pub(crate) job_condition: Option<(Mark, Condition)>,
    /// All additions of the file, by their numbers.
    pub(crate) additions: Vec<Addition>,
    /// The number of additions before the running log entry.
    pub(crate) settled_additions: usize,
    /// The position in `additions` of each entry that a lost write has added to a stream.
    pub(crate) added_entries: BTreeMap<DbKey, BTreeMap<StreamId, usize>>,
    /// The position in `additions` of each removal from a queue or a stream that has depended on a read.
    pub(crate) removals: BTreeMap<DbKey, Vec<usize>>,
    /// The `removals` that no later write needs yet.
    pub(crate) unfollowed_removals: BTreeMap<DbKey, Vec<usize>>,
    /// The last token at the fork, or 0 without sessions. The target does not know later ONCE sessions.
    pub(crate) shared_token: u64,
    /// The condition of each acknowledgement in the running transaction or script, if it has one.
    pub(crate) acknowledgements: Option<Vec<Option<Condition>>>,
    /// The fallbacks of the running log entry.
    pub(crate) fallbacks: Vec<Fallback>,
    /// The running ONCE request, if the target may know its session.
    pub(crate) request: Option<LostRequest>,
    /// What the writes of the running log entry have done so far.
    pub(crate) observations: Vec<Observation>,
    /// Each key as it was when a lost write first used it.
    pub(crate) bases: BTreeMap<DbKey, Base>,
    /// The last expiry time of each key whose TTL was ever suspended. The write that ends a suspension may be
    /// withheld.
    pub(crate) suspended: BTreeMap<DbKey, u64>,
    /// The last ID of each changed stream at the fork.
    pub(crate) shared_ids: BTreeMap<DbKey, StreamId>,
    /// Whether all entries have been applied.
    pub(crate) is_finished: bool,
}
