//! The cluster-independent form of a job queue: the body of a `DUMP` payload.
//!
//! ```text
//! body         last job number, settings, owner count, owner × count, reservation count,
//!              reservation × count, job × any
//! settings     seven numbers. The last one has flags: 1 if the queue is paused, 2 if RETAIN, RATE and
//!              GROUPRATE follow, and 4 if the lost jobs follow them, as `LostJobs::put` writes them
//! owner        0 for a deleted user, or 1 and the name
//! reservation  the reserved name, and the time at which it is free
//! job          length, and the job as a snapshot encodes it
//! ```
//!
//! Three things have a meaning only in one cluster, and a payload holds none of them:
//!
//! - The fencing token of a claim or a reservation is replaced by one that no client can name. Both last
//!   until their visibility timeout ends.
//! - A `CALL` job that is running, or paused for a missing permission, becomes a waiting job.
//! - The user number of a `CALL` job is replaced by an index into the list of owners.
//!
//! A payload has the rate limits but not their counts, which start from zero.
//!
//! A payload is untrusted input. [`PortableQueue::decode`] accepts only what the commands could have built.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_inject::{Bug, is_injected};

use super::lost::LostJobs;
use super::snapshot::{put_job, take_job};
use super::{
    ClaimRequest, DEPENDENCIES_MAX, DEPENDENCY_BYTES, Job, JobOutcome, PROGRESS_BYTES_MAX, Queue,
    Reservation, Saga, Schedule, Settings, State, Step, TASK_NAME_BYTES_MAX, TRACE_BYTES_MAX,
    TRIES_LIMIT_MAX, Task,
};
use crate::level::Behaviour;
use crate::rdb::PayloadError;
use crate::varint::{DecodeError, put_bytes, put_varint, take_bytes, take_varint};

/// The first token that no client can name, because commands parse tokens as signed 64-bit integers.
/// Reservations count up from here, and jobs count down from `u64::MAX`.
const FIRST_REVOKED_TOKEN: u64 = 1 << 63;

const DAY_MS: u64 = 24 * 3600 * 1000;
const YEAR_MS: u64 = 366 * DAY_MS;

/// The limits of `QADD`, `QSAGA` and `QSET`.
const TEXT_BYTES_MAX: usize = 1 << 20;
const STEPS_MAX: usize = 100;
pub(super) const JOBS_MAX: u64 = 1_000_000;

/// The limit for job numbers and times. It is low enough that no later addition overflows.
pub(super) const NUMBER_MAX: u64 = 1 << 62;
const TRIES_MAX: u32 = 1 << 31;

/// Limits what one job allocates before it is validated.
const ENCODED_JOB_BYTES_MAX: usize = 8 << 20;
/// Limits the memory that the jobs of one payload take in addition to their texts.
const OVERHEAD_BYTES_MAX: usize = 1 << 30;
/// The memory of a job and its index entries, without its texts.
const JOB_OVERHEAD_BYTES: usize = 350;
/// A cluster has at most 10,000 users. One more entry stands for all deleted users.
const OWNERS_MAX: u64 = 10_001;

/// The name of a user with `CALL` jobs. `None` stands for a user that was deleted.
pub type Owner<'a> = Option<&'a [u8]>;

/// A validated queue whose `CALL` jobs are not yet assigned to users of this cluster.
#[derive(Debug)]
pub struct PortableQueue<'a> {
    settings: Settings,
    last: u64,
    lost: LostJobs,
    owners: Vec<Owner<'a>>,
    /// Names, and until when they are reserved.
    reserved: Vec<(&'a [u8], u64)>,
    /// The `caller` of each task is an index into `owners`.
    jobs: Vec<Job>,
}

impl From<DecodeError> for PayloadError {
    fn from(_: DecodeError) -> Self {
        Self::Format
    }
}

impl Queue {
    /// Appends the body of a payload. `name_of` maps a user number to the user's name.
    pub(crate) fn put_portable<'a>(&self, out: &mut Vec<u8>, name_of: impl Fn(u64) -> Owner<'a>) {
        let (mut owners, mut indexes, mut jobs) = (Vec::new(), BTreeMap::new(), Vec::new());
        for job in self.jobs_from(0).filter(|job| !(job.is_finished() && is_injected(Bug::DumpLosesJobs))) {
            let mut job = job.clone();
            detach(&mut job);
            // A finished saga never runs again, so it needs no user.
            let can_run = !is_finished_saga(&job);
            for task in tasks_mut(&mut job) {
                task.caller = task.caller.filter(|_| can_run).map(&name_of).map(|owner| {
                    *indexes.entry(owner).or_insert_with(|| {
                        owners.push(owner);
                        owners.len() as u64 - 1
                    })
                });
            }
            put_bytes(&mut jobs, &put_job(&job));
        }
        let Settings { tries, backoff_ms, limit, group_limit, max_len: max, keep, is_paused, .. } =
            self.settings;
        let flags = u64::from(is_paused)
            | (u64::from(self.settings.has_extension()) << 1)
            | (u64::from(!self.lost.is_empty()) << 2);
        let head = [self.last_number, tries, backoff_ms, limit, group_limit, max, keep, flags];
        head.into_iter().for_each(|number| put_varint(out, number));
        if self.settings.has_extension() {
            self.settings.put_extension(out);
        }
        if !self.lost.is_empty() {
            self.lost.put(out);
        }
        put_varint(out, owners.len() as u64);
        for owner in owners {
            put_varint(out, owner.is_some().into());
            if let Some(name) = owner {
                put_bytes(out, name);
            }
        }
        put_varint(out, self.reserved.len() as u64);
        for reservation in self.reserved.iter_from(0) {
            put_bytes(out, &reservation.name);
            put_varint(out, reservation.until_ms);
        }
        out.extend_from_slice(&jobs);
    }
}

impl<'a> PortableQueue<'a> {
    /// Parses and validates the body of a payload.
    pub(crate) fn decode(mut body: &'a [u8], level: &Behaviour) -> Result<Self, PayloadError> {
        let body = &mut body;
        let last = take_in(body, 0, NUMBER_MAX)?;
        let mut settings = Settings {
            tries: take_in(body, 1, u32::MAX.into())?,
            backoff_ms: take_in(body, 0, DAY_MS)?,
            limit: take_in(body, 1, u32::MAX.into())?,
            group_limit: take_in(body, 1, u32::MAX.into())?,
            max_len: take_in(body, 0, JOBS_MAX)?,
            keep: take_in(body, 0, JOBS_MAX)?,
            ..Settings::default()
        };
        let flags = take_in(body, 0, if level.checks_dependencies { 7 } else { 3 })?;
        settings.is_paused = flags & 1 != 0;
        if flags & 2 != 0 {
            settings.take_extension(body)?;
        }
        if settings.retain_ms > YEAR_MS {
            return Err(PayloadError::Format);
        }
        let lost = if flags & 4 != 0 { LostJobs::take(body, last)? } else { LostJobs::default() };
        let mut queue =
            Self { settings, last, lost, owners: Vec::new(), reserved: Vec::new(), jobs: Vec::new() };
        for _ in 0..take_in(body, 0, OWNERS_MAX)? {
            queue.owners.push(if take_in(body, 0, 1)? == 1 { Some(take_bytes(body)?) } else { None });
        }
        for _ in 0..take_in(body, 0, (OVERHEAD_BYTES_MAX / JOB_OVERHEAD_BYTES) as u64)? {
            let name = Some(take_bytes(body)?).filter(|name| (1..=TEXT_BYTES_MAX).contains(&name.len()));
            queue.reserved.push((name.ok_or(PayloadError::Format)?, take_in(body, 0, NUMBER_MAX)?));
        }
        let mut overhead = queue.reserved.len() * JOB_OVERHEAD_BYTES;
        while !body.is_empty() {
            let encoded = take_bytes(body)?;
            if encoded.len() > ENCODED_JOB_BYTES_MAX {
                return Err(PayloadError::Format);
            }
            let mut job = take_job(encoded)?;
            let is_too_new = !level.identifies_jobs && needs_version_8(&job)
                || !level.checks_dependencies && !job.details().inputs.is_sorted();
            if is_too_new || !queue.can_append(&job, level) {
                return Err(PayloadError::Format);
            }
            overhead += JOB_OVERHEAD_BYTES
                + size_of_val(steps(&job))
                + (job.after.len() + job.details().inputs.len()) * DEPENDENCY_BYTES;
            if overhead > OVERHEAD_BYTES_MAX {
                return Err(PayloadError::TooLarge);
            }
            detach(&mut job);
            queue.jobs.push(job);
        }
        if queue.respects_keep() && queue.has_no_orphans() { Ok(queue) } else { Err(PayloadError::Format) }
    }

    /// The users that the `CALL` jobs belong to.
    #[must_use]
    pub fn owners(&self) -> &[Owner<'a>] {
        &self.owners
    }

    /// The command lines of the `CALL` jobs, with all steps of sagas.
    pub fn calls(&self) -> impl Iterator<Item = &[u8]> {
        self.jobs.iter().flat_map(tasks).filter(|task| task.caller.is_some()).map(|task| &*task.text)
    }

    /// Builds the queue at `now_ms`. `users` holds the user number for each of the [owners](Self::owners).
    ///
    /// # Panics
    /// If `users` is shorter than the list of owners.
    #[must_use]
    pub fn into_queue(self, users: &[u64], now_ms: u64) -> Queue {
        // Which jobs are due follows from the clock of this cluster.
        let mut queue =
            Queue { ready_to: (now_ms, u64::MAX), lost: self.lost, ..Queue::new(self.settings, self.last) };
        for (token, (name, until_ms)) in (FIRST_REVOKED_TOKEN..).zip(self.reserved) {
            queue.reserved.insert(Reservation { token, until_ms, name: name.into() });
        }
        for mut job in self.jobs {
            for task in tasks_mut(&mut job) {
                task.caller = task.caller.map(|owner| users[owner as usize]);
            }
            queue.link(&job);
            queue.jobs.insert(queue.jobs.len(), Arc::new(job));
        }
        queue
    }

    fn can_append(&self, job: &Job, level: &Behaviour) -> bool {
        let previous = self.jobs.last().map_or(0, |previous| previous.number);
        let owners = if is_finished_saga(job) { 0 } else { self.owners.len() as u64 };
        // All commands of a saga belong to one user.
        let first = job.owner();
        previous < job.number
            && job.number <= self.last
            && tasks(job).all(|task| task.caller.is_none_or(|owner| owner < owners && Some(owner) == first))
            && has_valid_numbers(job)
            && has_valid_reports(job)
            && has_valid_details(job)
            && self.has_valid_dependencies(job)
            && match &job.saga {
                Some(saga) => is_valid_saga(job, saga),
                None => is_valid_plain_job(job, level),
            }
    }

    /// Whether a job that waits for other jobs will either run or fail.
    fn has_valid_dependencies(&self, job: &Job) -> bool {
        let is_open = |number: &u64| {
            let found = self.jobs.binary_search_by_key(number, |other| other.number).map(|at| &self.jobs[at]);
            found.is_ok_and(Job::may_run)
        };
        let Some(last) = job.after.last() else { return job.state != State::Dependent };
        let ends = job.state == State::Dependent && (job.expires_at_ms > 0 || job.after.iter().all(is_open));
        (ends || job.is_dead_letter())
            && *last < job.number
            && job.after.len() <= DEPENDENCIES_MAX
            && job.saga.is_none()
            && job.schedule.is_empty()
    }

    fn respects_keep(&self) -> bool {
        let counted = || self.jobs.iter().filter(|job| !job.details().is_retained);
        let ended = counted().filter(|job| job.is_finished()).count();
        let sagas = counted().filter(|job| is_finished_saga(job)).count();
        let dead = counted().filter(|job| job.is_dead_letter()).count();
        sagas.max(dead).max(ended - sagas - dead) as u64 <= self.settings.keep
    }

    /// Whether each blocked job waits for an unblocked job or a reservation with the same name. Otherwise it
    /// would never run.
    fn has_no_orphans(&self) -> bool {
        let mut has_first: BTreeMap<&[u8], bool> =
            self.reserved.iter().map(|(name, _)| (*name, true)).collect();
        for job in self.jobs.iter().filter(|job| !job.is_finished() && job.state != State::Dependent) {
            let is_behind = job.state == State::Blocked;
            if !job.name.is_empty() {
                *has_first.entry(&job.name).or_insert(false) |= !is_behind;
            } else if is_behind {
                return false;
            }
        }
        has_first.into_values().all(|has_first| has_first)
    }
}

fn take_in(body: &mut &[u8], min: u64, max: u64) -> Result<u64, DecodeError> {
    Some(take_varint(body)?).filter(|number| (min..=max).contains(number)).ok_or(DecodeError)
}

/// Removes the cluster-specific parts from the state of a job.
pub(super) fn detach(job: &mut Job) {
    job.request = job.request.and(Some(ClaimRequest::REVOKED));
    match &mut job.state {
        State::Claimed { token, .. } => *token = u64::MAX - job.number,
        State::Running => job.state = State::Waiting,
        State::Paused { .. } => (job.state, job.reason) = (State::Waiting, Box::default()),
        State::Waiting | State::Blocked | State::Dependent | State::Ended { .. } => {}
    }
}

fn is_finished_saga(job: &Job) -> bool {
    job.saga.is_some() && job.is_finished() && !job.is_dead_letter()
}

fn steps(job: &Job) -> &[Step] {
    job.saga.as_ref().map_or(&[], |saga| &saga.steps)
}

/// The current task, and then the tasks of all steps.
fn tasks(job: &Job) -> impl Iterator<Item = &Task> {
    let steps = steps(job).iter().flat_map(|step| std::iter::once(&step.task).chain(&step.compensation));
    std::iter::once(&job.task).chain(steps)
}

fn tasks_mut(job: &mut Job) -> impl Iterator<Item = &mut Task> {
    let steps = job.saga.iter_mut().flat_map(|saga| &mut saga.steps);
    let steps = steps.flat_map(|step| std::iter::once(&mut step.task).chain(&mut step.compensation));
    std::iter::once(&mut job.task).chain(steps)
}

fn text_bytes(task: &Task) -> usize {
    task.text.len() + task.group.len()
}

fn has_valid_numbers(job: &Job) -> bool {
    // `RELEASE … SILENT` subtracts the attempt that the claim has added.
    let tries_min = u32::from(matches!(job.state, State::Claimed { .. }));
    (tries_min..=TRIES_MAX).contains(&job.tries)
        && job.head_start_ms <= DAY_MS
        && job.within_ms <= YEAR_MS
        && [job.due_ms, job.expires_at_ms, job.order().0].iter().all(|ms| *ms <= NUMBER_MAX)
}

fn has_valid_reports(job: &Job) -> bool {
    let may_be_cancelled = job.saga.is_none()
        && job.schedule.is_empty()
        && matches!(job.state, State::Claimed { .. } | State::Ended { how: JobOutcome::Done, .. });
    job.result.as_ref().is_none_or(|result| result.len() <= TEXT_BYTES_MAX)
        && job.progress.len() <= PROGRESS_BYTES_MAX
        && (!job.is_cancelled || may_be_cancelled)
}

fn needs_version_8(job: &Job) -> bool {
    job.request.is_some()
        || job.details.is_some()
        || !job.schedule.is_empty() && Schedule::parse_basic(&job.schedule).is_none()
}

fn has_valid_details(job: &Job) -> bool {
    let details = job.details();
    details.task_name.len() <= TASK_NAME_BYTES_MAX
        && details.trace.len() <= TRACE_BYTES_MAX
        && details.max_tries.is_none_or(|tries| (1..=TRIES_LIMIT_MAX).contains(&tries))
        && details.backoff_ms.is_none_or(|ms| ms <= DAY_MS)
        && details.failed_run <= NUMBER_MAX
        && details.inputs.len() <= DEPENDENCIES_MAX
        && details.inputs.iter().all(|input| *input < job.number)
        && (!details.is_retained || job.is_done() && details.inputs.is_empty())
        && (!details.is_superseded || job.is_finished())
        && (job.request.is_none() || matches!(job.state, State::Claimed { .. }))
}

pub(super) fn has_valid_size(job: &Job) -> bool {
    // The current task of a saga is a copy of a step.
    let tasks = tasks(job).skip(usize::from(job.saga.is_some()));
    job.name.len() + tasks.map(text_bytes).sum::<usize>() <= TEXT_BYTES_MAX
}

fn is_valid_plain_job(job: &Job, level: &Behaviour) -> bool {
    // The write to an origin has a whole value, to which the limit of `QADD` does not apply.
    let is_origin_write = level.protects_origins
        && job.task.text.starts_with(b"+")
        && job.task.caller.is_none()
        && job.name.len() + job.task.group.len() <= TEXT_BYTES_MAX;
    let is_result = matches!(job.state, State::Ended { how: JobOutcome::Done, .. }) && job.result.is_some();
    (has_valid_size(job) || is_origin_write)
        && (!job.is_finished() || job.is_dead_letter() || is_result)
        && (job.schedule.is_empty() || !job.name.is_empty() && Schedule::parse(&job.schedule).is_some())
}

fn is_valid_saga(job: &Job, saga: &Saga) -> bool {
    let step = saga.steps.get(saga.at);
    let current = step
        .and_then(|step| if saga.is_compensating { step.compensation.as_ref() } else { Some(&step.task) });
    current == Some(&job.task)
        && !job.name.is_empty()
        && job.schedule.is_empty()
        && !matches!(job.state, State::Ended { how: JobOutcome::DeadLetter, .. })
        && saga.steps.len() <= STEPS_MAX
        && saga.steps.iter().all(|step| step.within_ms <= YEAR_MS)
        && has_valid_size(job)
}
