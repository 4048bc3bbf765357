//! The change of a queue as bytes, which another region applies to its copy: the header, then the jobs,
//! reservations and lost jobs that differ.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::lost::LostJobs;
use super::snapshot::{put_job, put_reservation, take_head, take_job, take_reservation};
use super::{Job, Queue, Settings};
use crate::varint::{DecodeError, put_bytes, put_varint, take_bytes, take_varint};

const JOB: u64 = 0;
const JOB_REMOVED: u64 = 1;
const RESERVATION: u64 = 2;
const RESERVATION_REMOVED: u64 = 3;
/// All lost jobs, with a number that is no token. The header lacks them, because they are large and most
/// changes leave them alone.
const LOST_JOBS: u64 = 4;

/// The kind, the number of a job or the token of a reservation, and its encoding.
type Entry<'a> = (u64, u64, &'a [u8]);

fn take_entry<'a>(delta: &mut &'a [u8]) -> Result<Entry<'a>, DecodeError> {
    Ok((take_varint(delta)?, take_varint(delta)?, take_bytes(delta)?))
}

impl Queue {
    /// What [`Self::apply_delta`] needs to turn `old` into this queue. The cost follows the size of the
    /// change if one is a clone of the other.
    #[must_use]
    pub fn delta_from(&self, old: &Self) -> Vec<u8> {
        let mut out = Vec::new();
        put_bytes(&mut out, &self.put_head(&LostJobs::default()));
        let mut put = |kind, number, bytes: &[u8]| {
            put_varint(&mut out, kind);
            put_varint(&mut out, number);
            put_bytes(&mut out, bytes);
        };
        old.jobs.diff(
            &self.jobs,
            |a, b| a.number.cmp(&b.number),
            |old, new| match (old, new) {
                (Some(old), Some(new)) if Arc::ptr_eq(old, new) || put_job(old) == put_job(new) => {}
                (_, Some(job)) => put(JOB, job.number, &put_job(job)),
                (old, None) => old.into_iter().for_each(|job| put(JOB_REMOVED, job.number, &[])),
            },
        );
        old.reserved.by_token.diff(
            &self.reserved.by_token,
            |a, b| a.token.cmp(&b.token),
            |old, new| match new {
                _ if old == new => {}
                Some(reservation) => put(RESERVATION, reservation.token, &put_reservation(reservation)[1..]),
                None => {
                    old.into_iter().for_each(|reservation| put(RESERVATION_REMOVED, reservation.token, &[]))
                }
            },
        );
        if self.lost != old.lost {
            let mut lost = Vec::new();
            self.lost.put(&mut lost);
            put(LOST_JOBS, 0, &lost);
        }
        out
    }

    /// The numbers of the jobs that were added, changed or removed since `old`.
    #[must_use]
    pub fn changed_jobs(&self, old: &Self) -> Vec<u64> {
        let mut numbers = Vec::new();
        old.jobs.diff(
            &self.jobs,
            |a, b| a.number.cmp(&b.number),
            |old, new| numbers.extend(old.or(new).filter(|_| old != new).map(|job| job.number)),
        );
        numbers
    }

    /// The number of the job that a delta has added, or else of the next job that its queue will add.
    ///
    /// # Errors
    /// If the bytes are not a result of [`Self::delta_from`].
    pub fn first_added_in(mut delta: &[u8]) -> Result<u64, DecodeError> {
        let last = take_head(take_bytes(&mut delta)?)?.last_number;
        while !delta.is_empty() {
            let (kind, number, bytes) = take_entry(&mut delta)?;
            if (kind, number) == (JOB, last) && take_job(bytes)?.tries == 0 {
                return Ok(last);
            }
        }
        Ok(last + 1)
    }

    /// Applies the result of [`Self::delta_from`].
    ///
    /// # Errors
    /// If the bytes are not such a result.
    pub fn apply_delta(&mut self, mut delta: &[u8]) -> Result<(), DecodeError> {
        self.adopt_head(&take_head(take_bytes(&mut delta)?)?);
        while !delta.is_empty() {
            self.apply_entry(take_entry(&mut delta)?)?;
        }
        Ok(())
    }

    fn apply_entry(&mut self, (kind, number, mut bytes): Entry<'_>) -> Result<(), DecodeError> {
        if kind == LOST_JOBS {
            self.lost = LostJobs::take(&mut bytes, self.last_number)?;
        } else if matches!(kind, JOB | JOB_REMOVED) {
            let at = self.jobs.position(|job| job.number < number);
            if self.job(number).is_some()
                && let Some(old) = self.jobs.remove(at)
            {
                self.unlink(&old);
            }
            if kind == JOB {
                let job = take_job(bytes)?;
                self.link(&job);
                self.jobs.insert(at, Arc::new(job));
            }
        } else {
            self.reserved.remove(number);
            if kind == RESERVATION {
                self.reserved.insert(take_reservation(bytes)?);
            }
        }
        Ok(())
    }

    /// Takes over the header of a queue, and updates the indexes that depend on it.
    fn adopt_head(&mut self, head: &Self) {
        let [old, new] = [self.ready_to, head.ready_to].map(|to| self.waiting.position(|order| *order <= to));
        let crossing = self.waiting.range(old.min(new)..old.max(new));
        let crossing = crossing.filter_map(|(_, number)| self.job(*number));
        for (group, order) in Vec::from_iter(crossing.map(|job| (job.task.group.clone(), job.claim_order())))
        {
            if old < new {
                self.groups.add_ready(&group, order)
            } else {
                self.groups.remove_ready(&group, order)
            }
        }
        if self.settings != head.settings {
            self.groups.set_limits(&head.settings);
        }
        self.window = head.window;
        self.groups.set_window(head.groups.window().clone());
        (self.settings, self.last_number) = (head.settings, head.last_number);
        (self.ready_to, self.checked_until_ms) = (head.ready_to, head.checked_until_ms);
    }
}

/// Reverts consecutive changes of a queue.
#[derive(Clone, Debug)]
pub struct QueueUndo {
    /// The header before the first change.
    head: Queue,
    /// The oldest entry of a reverse delta for each job, and for each reservation and the lost jobs (`true`).
    entries: BTreeMap<(bool, u64), (u64, Vec<u8>)>,
}

impl QueueUndo {
    /// Reverts one change. `reverse` is the delta from the new queue to the old one.
    ///
    /// # Errors
    /// If the bytes are not a result of [`Queue::delta_from`].
    pub fn new(mut reverse: &[u8]) -> Result<Self, DecodeError> {
        let mut undo = Self { head: take_head(take_bytes(&mut reverse)?)?, entries: BTreeMap::new() };
        while !reverse.is_empty() {
            let (kind, number, bytes) = take_entry(&mut reverse)?;
            undo.entries.insert((kind >= RESERVATION, number), (kind, bytes.to_vec()));
        }
        Ok(undo)
    }

    /// Makes it revert a later change too.
    pub fn append(&mut self, later: &Self) {
        for (id, entry) in &later.entries {
            self.entries.entry(*id).or_insert_with(|| entry.clone());
        }
    }

    /// The settings before the changes.
    #[must_use]
    pub fn settings(&self) -> Settings {
        self.head.settings
    }

    /// The numbers of the changed jobs, and whether the changes have added them.
    pub fn jobs(&self) -> impl Iterator<Item = (u64, bool)> {
        self.entries.range(..(true, 0)).map(|((_, number), (kind, _))| (*number, *kind == JOB_REMOVED))
    }

    /// A changed job as it was before.
    #[must_use]
    pub fn job(&self, number: u64) -> Option<Job> {
        take_job(&self.entries.get(&(false, number)).filter(|(kind, _)| *kind == JOB)?.1).ok()
    }

    /// The queue before the changes that have led to `queue`.
    ///
    /// # Errors
    /// If a job or a reservation is damaged.
    pub fn revert(&self, queue: &Queue) -> Result<Queue, DecodeError> {
        let mut old = queue.clone();
        old.adopt_head(&self.head);
        for ((_, number), (kind, bytes)) in &self.entries {
            old.apply_entry((*kind, *number, bytes))?;
        }
        Ok(old)
    }
}
