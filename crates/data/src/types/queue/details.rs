//! The fields that few jobs have, and their encoding. They exist from cluster version 8 on.

use std::collections::BTreeSet;

use quorate_memory::footprint;

use super::Job;
use crate::varint::{DecodeError, put_bytes, put_varint, take_bytes, take_varint};

/// The size limit of a task name.
pub const TASK_NAME_BYTES_MAX: usize = 1024;
/// A longer stack trace is cut.
pub const TRACE_BYTES_MAX: usize = 16 << 10;
/// The highest limit on attempts.
pub const TRIES_LIMIT_MAX: u64 = 1_000_000;

/// The optional fields of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Details {
    /// The name by which a worker finds the handler.
    pub task_name: Vec<u8>,
    /// Replaces the queue's limit on attempts.
    pub max_tries: Option<u64>,
    /// Replaces the queue's backoff.
    pub backoff_ms: Option<u64>,
    /// The stack trace of the last failure.
    pub trace: Vec<u8>,
    /// The distinct numbers of all its dependencies, including the completed ones: in the order of `AFTER`,
    /// or sorted below cluster version 9.
    pub inputs: Vec<u64>,
    /// For a recurring job: the number of the dead-letter job of its last failed run, or 0.
    pub failed_run: u64,
    /// Its result is past `RETAIN` or `KEEP`, and stays only because it is an input of another job.
    pub is_retained: bool,
    /// It is finished, and a later job with its name has left the queue.
    pub is_superseded: bool,
    /// Its generated ID has become the name of a follow-up job.
    pub has_follow_up: bool,
}

static NONE: Details = Details {
    task_name: Vec::new(),
    max_tries: None,
    backoff_ms: None,
    trace: Vec::new(),
    inputs: Vec::new(),
    failed_run: 0,
    is_retained: false,
    is_superseded: false,
    has_follow_up: false,
};

impl Job {
    /// The optional fields.
    #[must_use]
    pub fn details(&self) -> &Details {
        self.details.as_deref().unwrap_or(&NONE)
    }

    /// Changes the optional fields. They take no memory while all have their defaults.
    pub fn change_details(&mut self, change: impl FnOnce(&mut Details)) {
        let mut details = self.details.take().map_or_else(|| NONE.clone(), |details| *details);
        change(&mut details);
        self.details = (details != NONE).then(|| Box::new(details));
    }

    /// Whether two jobs would do the same, on the same schedule.
    #[must_use]
    pub fn has_definition_of(&self, other: &Self) -> bool {
        let (own, theirs) = (self.details(), other.details());
        (&self.task, &self.schedule, &own.task_name) == (&other.task, &other.schedule, &theirs.task_name)
            && (own.max_tries, own.backoff_ms) == (theirs.max_tries, theirs.backoff_ms)
    }
}

impl Details {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_varint(
            out,
            u64::from(self.is_retained)
                | (u64::from(self.is_superseded) << 1)
                | (u64::from(self.has_follow_up) << 2),
        );
        put_bytes(out, &self.task_name);
        [self.max_tries, self.backoff_ms].iter().for_each(|n| put_varint(out, n.map_or(0, |n| n + 1)));
        put_bytes(out, &self.trace);
        put_varint(out, self.inputs.len() as u64);
        self.inputs.iter().for_each(|number| put_varint(out, *number));
        put_varint(out, self.failed_run);
    }

    pub(super) fn take(bytes: &mut &[u8]) -> Result<Self, DecodeError> {
        let flags = take_varint(bytes)?;
        let details = Self {
            task_name: take_bytes(bytes)?.into(),
            max_tries: take_varint(bytes)?.checked_sub(1),
            backoff_ms: take_varint(bytes)?.checked_sub(1),
            trace: take_bytes(bytes)?.into(),
            inputs: (0..take_varint(bytes)?).map(|_| take_varint(bytes)).collect::<Result<_, _>>()?,
            failed_run: take_varint(bytes)?,
            is_retained: flags & 1 != 0,
            is_superseded: flags & 2 != 0,
            has_follow_up: flags & 4 != 0,
        };
        let are_distinct = BTreeSet::from_iter(&details.inputs).len() == details.inputs.len();
        let is_valid = flags < 8 && details != NONE && are_distinct;
        if is_valid { Ok(details) } else { Err(DecodeError) }
    }
}

footprint!(
    Details: task_name, trace, inputs; max_tries, backoff_ms, failed_run, is_retained, is_superseded,
    has_follow_up
);
