//! The queued writes that have left the queue of an origin although the origin has not accepted them.
//!
//! A job that was acknowledged and one that was discarded are both gone from the queue. Write-through tells
//! them apart by this record. It is local to a replica, and no result of apply depends on it.

use std::collections::VecDeque;

use quorate_data::value::Value;

use super::change_capture::CaptureTarget;
use crate::state::keyspace::Keyspace;

/// The oldest losses beyond this number are forgotten.
const LOSSES_MAX: usize = 1024;
/// Keys are compared by this many bytes.
const KEY_BYTES_MAX: usize = 256;

/// Why a write may not have reached its origin.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum WriteLoss {
    /// The origin has rejected it permanently, for this reason.
    Rejected(Vec<u8>),
    /// It may have been discarded, or may never have been queued.
    Unknown,
}

#[derive(Debug)]
enum Cause {
    /// The origin has rejected the job with this number.
    Rejected { key: Box<[u8]>, number: u64, reason: Box<[u8]> },
    /// A command has removed this many unfinished jobs.
    Discarded(usize),
}

#[derive(Debug)]
struct Loss {
    index: u64,
    queue: Box<[u8]>,
    cause: Cause,
}

/// The latest losses, in the order of their entries.
#[derive(Debug, Default)]
pub(crate) struct OriginLosses {
    losses: VecDeque<Loss>,
    /// The record has all losses of this entry and of later ones.
    complete_from: u64,
}

fn start_of(key: &[u8]) -> &[u8] {
    &key[..key.len().min(KEY_BYTES_MAX)]
}

impl OriginLosses {
    /// Called when the captures of origins have changed, or were loaded from a snapshot.
    pub(super) fn restart_after(&mut self, index: u64) {
        self.complete_from = index + 1;
    }

    /// Notes that the entry `index` has removed unfinished jobs.
    pub(crate) fn discarded(&mut self, index: u64, queue: &[u8], jobs: usize) {
        if jobs > 0 {
            self.push(Loss { index, queue: queue.into(), cause: Cause::Discarded(jobs) });
        }
    }

    /// Notes that the entry `index` has ended a job that the origin has rejected.
    pub(crate) fn rejected(&mut self, index: u64, queue: &[u8], key: &[u8], number: u64, reason: &[u8]) {
        let cause = Cause::Rejected { key: start_of(key).into(), number, reason: reason.into() };
        self.push(Loss { index, queue: queue.into(), cause });
    }

    fn push(&mut self, loss: Loss) {
        if self.losses.len() == LOSSES_MAX
            && let Some(oldest) = self.losses.pop_front()
        {
            self.complete_from = self.complete_from.max(oldest.index + 1);
        }
        self.losses.push_back(loss);
    }

    /// The losses of a queue from the entry `since` on, the newest first.
    fn of<'a>(&'a self, queue: &'a [u8], since: u64) -> impl Iterator<Item = &'a Cause> {
        let recent = self.losses.iter().rev().take_while(move |loss| loss.index >= since);
        recent.filter(move |loss| *loss.queue == *queue).map(|loss| &loss.cause)
    }
}

impl Keyspace {
    /// Whether the writes of an origin are queued in this key.
    #[must_use]
    pub fn queues_for_origin(&self, db: usize, queue: &[u8]) -> bool {
        self.capture_at(db, queue).is_some_and(|capture| capture.into == CaptureTarget::Queue)
    }

    /// The key prefixes of a database whose writes are queued for an origin.
    pub fn origin_prefixes(&self, db: usize) -> impl Iterator<Item = &[u8]> {
        let captures = self.events.cdc.captures.iter();
        captures
            .filter(move |capture| capture.into == CaptureTarget::Queue && capture.db == db)
            .map(|capture| &*capture.pattern)
    }

    /// What may have kept a write of `key` from its origin, from the entry `since` on. `number` is that of
    /// its job, if the caller has seen one.
    #[must_use]
    pub fn origin_loss(
        &self,
        db: usize,
        queue: &[u8],
        key: &[u8],
        number: Option<u64>,
        since: u64,
    ) -> Option<WriteLoss> {
        let record = &self.events.cdc.losses;

        // A queue that was created again repeats job numbers, so the oldest loss decides.
        let found = record.of(queue, since).filter_map(|cause| match cause {
            Cause::Discarded(_) => Some(WriteLoss::Unknown),
            Cause::Rejected { key: other, .. } if **other != *start_of(key) => None,
            Cause::Rejected { .. } if number.is_none() => Some(WriteLoss::Unknown),
            Cause::Rejected { number: other, reason, .. } => {
                (number == Some(*other)).then(|| WriteLoss::Rejected(reason.to_vec()))
            }
        });

        let is_observed =
            since >= record.complete_from && self.owns(queue) && self.queues_for_origin(db, queue);
        let has_expired = number.is_some() && self.queue(db, queue).is_none();
        found.last().or((!is_observed || has_expired).then_some(WriteLoss::Unknown))
    }

    /// The number of unsent writes that commands have removed from a queue, from the entry `since` on.
    #[must_use]
    pub fn discarded_origin_writes(&self, queue: &[u8], since: u64) -> usize {
        let jobs = |cause: &Cause| if let Cause::Discarded(jobs) = cause { *jobs } else { 0 };
        self.events.cdc.losses.of(queue, since).map(jobs).sum()
    }

    /// Notes that a command has removed unfinished jobs from a queue.
    pub(crate) fn note_discarded_jobs(&mut self, db: usize, queue: &[u8], jobs: usize) {
        if self.queues_for_origin(db, queue) {
            self.events.cdc.losses.discarded(self.meta.index, queue, jobs);
        }
    }

    /// Notes that a database is about to lose its queues.
    pub(in crate::state) fn note_flushed_queues(&mut self, db: usize) {
        for capture in self.events.cdc.captures.clone().iter().filter(|capture| capture.db == db) {
            let record = self.databases[db].table.get(self.hash(&capture.key), &capture.key);
            if let Some(Value::Queue(queue)) = record.map(|record| &record.value) {
                self.note_discarded_jobs(db, &capture.key, queue.len());
            }
        }
    }
}
