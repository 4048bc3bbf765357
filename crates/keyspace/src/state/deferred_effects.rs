//! The effects that a lost-writes file gets only at its end; see [`crate::lost_writes`]. Not replicated state.

use std::collections::{BTreeMap, BTreeSet};

use quorate_data::types::queue::Queue;
use quorate_data::types::stream::StreamId;
use quorate_data::value::Value;

use super::psync_journal::Line;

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
    /// The expiry time of `base`, or 0.
    pub(crate) expiry_ms: u64,
    /// Whether something other than QADD has changed it.
    pub(crate) is_processed: bool,
}

/// What must be true of a key at the target for a lost write to be repeated.
#[derive(Debug)]
pub(crate) struct Condition {
    pub(crate) at: DbKey,
    /// A script that gets the key and `args`, and returns a boolean.
    pub(crate) source: Vec<u8>,
    pub(crate) args: Vec<Vec<u8>>,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct DeferredEffects {
    /// When the file is written, in Unix milliseconds.
    pub(crate) now_ms: u64,
    /// The keys whose TTL was extended. They do not expire during the replay.
    pub(crate) ttls: BTreeSet<DbKey>,
    /// The locks that were acquired or extended.
    pub(crate) locks: BTreeSet<DbKey>,
    pub(crate) queues: BTreeMap<DbKey, ChangedQueue>,
    /// The changed streams, as they were before if they existed.
    pub(crate) streams: BTreeMap<DbKey, Option<Value>>,
    /// While a change within a value is written: the expiry time of its key, or 0.
    pub(crate) expiry_ms: u64,
    /// A job is running that the surviving timeline has too, and executes itself.
    pub(crate) in_inherited_job: bool,
    pub(crate) in_script: bool,
    /// The condition of the running script's effects, from this event on.
    pub(crate) request_id: Option<(usize, Condition)>,
    /// The conditions of the running transaction or script.
    pub(crate) acknowledgements: Option<Vec<Condition>>,
    /// The commands of this entry that later or earlier writes need, each with the position of its event. No condition skips them.
    pub(crate) unconditional: Vec<(usize, Line)>,
    /// The last ID of each changed stream at the fork.
    pub(crate) shared_ids: BTreeMap<DbKey, StreamId>,
    /// Whether all entries have been applied.
    pub(crate) is_finished: bool,
}
