//! Snapshot serialization of a job queue. The fields are a header with the settings, each job in order of
//! number, and each reserved name.
//!
//! What cluster versions 7 to 9 add to the header and to a job is written only if it is in use, so earlier
//! versions keep their bytes.

use std::borrow::Cow;
use std::sync::Arc;

use super::lost::LostJobs;
use super::{
    ClaimRequest, Details, Job, JobOutcome, Queue, Rate, Reservation, Saga, Settings, State, Step, Task,
};
use crate::collection::{Builder, Collection, Fields};
use crate::value::Value;
use crate::varint::{DecodeError, put_bytes, put_varint, take_bytes, take_varint};

/// The first byte of a reserved name. A job begins with its number, which is never 0.
const RESERVATION: u8 = 0;
/// Added to the number of a job's state if the fields of [`put_extension`] follow its reason.
const HAS_EXTENSION: u64 = 16;
/// Added to the header's flag for a paused queue if the lost jobs follow it.
const HAS_LOST_JOB: u64 = 2;

impl Collection for Queue {
    fn layout(&self) -> u8 {
        0
    }

    fn field_count(&self) -> usize {
        1 + self.jobs.len() + self.reserved.len()
    }

    fn fields_from(&self, start: usize) -> Fields<'_> {
        let head = (start == 0).then(|| Cow::Owned(self.put_head(&self.lost)));
        let (from, count) = (start.saturating_sub(1), self.jobs.len());
        let jobs = self.jobs.range(from.min(count)..count).map(|job| put_job(job));
        let reserved = self.reserved.iter_from(from.saturating_sub(count)).map(put_reservation);
        Box::new(head.into_iter().chain(jobs.chain(reserved).map(Cow::Owned)))
    }
}

impl Queue {
    pub(super) fn put_head(&self, lost: &LostJobs) -> Vec<u8> {
        let Settings { tries, backoff_ms, limit, group_limit, max_len, keep, is_paused, .. } = self.settings;
        let flags = u64::from(is_paused) | if lost.is_empty() { 0 } else { HAS_LOST_JOB };
        let settings = [tries, backoff_ms, limit, group_limit, max_len, keep, flags];
        let mut out = Vec::new();
        [self.last_number, self.ready_to.0, self.ready_to.1, self.checked_until_ms]
            .iter()
            .chain(&settings)
            .for_each(|n| put_varint(&mut out, *n));
        if !lost.is_empty() {
            lost.put(&mut out);
        }
        if self.settings.has_extension() {
            self.settings.put_extension(&mut out);
            self.put_windows(&mut out);
        }
        out
    }
}

impl Settings {
    /// Whether a setting of cluster version 7 differs from its default.
    pub(super) fn has_extension(&self) -> bool {
        self.retain_ms != Self::default().retain_ms || self.rate.is_some() || self.group_rate.is_some()
    }

    pub(super) fn put_extension(&self, out: &mut Vec<u8>) {
        put_varint(out, self.retain_ms);
        Rate::put(self.rate, out);
        Rate::put(self.group_rate, out);
    }

    pub(super) fn take_extension(&mut self, bytes: &mut &[u8]) -> Result<(), DecodeError> {
        (self.retain_ms, self.rate, self.group_rate) =
            (take_varint(bytes)?, Rate::take(bytes)?, Rate::take(bytes)?);
        if self.has_extension() { Ok(()) } else { Err(DecodeError) }
    }
}

fn has_extension(job: &Job) -> bool {
    !job.after.is_empty()
        || job.result.is_some()
        || !job.progress.is_empty()
        || job.is_cancelled
        || job.request.is_some()
        || job.details.is_some()
}

fn put_extension(out: &mut Vec<u8>, job: &Job) {
    let flags = [job.is_cancelled, job.result.is_some(), job.request.is_some(), job.details.is_some()];
    put_varint(out, flags.iter().enumerate().map(|(bit, is_set)| u64::from(*is_set) << bit).sum());
    job.result.iter().for_each(|result| put_bytes(out, result));
    put_bytes(out, &job.progress);
    put_varint(out, job.after.len() as u64);
    job.after.iter().for_each(|number| put_varint(out, *number));
    job.request.iter().for_each(|request| put_varint(out, request.0.get()));
    job.details.iter().for_each(|details| details.put(out));
}

fn take_extension(bytes: &mut &[u8], job: &mut Job) -> Result<(), DecodeError> {
    let flags = take_varint(bytes)?;
    job.is_cancelled = flags & 1 != 0;
    job.result = if flags & 2 != 0 { Some(take_text(bytes)?) } else { None };
    job.progress = take_text(bytes)?;
    job.after = (0..take_varint(bytes)?).map(|_| take_varint(bytes)).collect::<Result<_, _>>()?;
    if flags & 4 != 0 {
        job.request = Some(ClaimRequest(take_varint(bytes)?.try_into().map_err(|_| DecodeError)?));
    }
    if flags & 8 != 0 {
        job.details = Some(Box::new(Details::take(bytes)?));
    }
    if flags < 16 && job.after.is_sorted_by(|a, b| a < b) { Ok(()) } else { Err(DecodeError) }
}

fn put_task(out: &mut Vec<u8>, task: &Task) {
    put_bytes(out, &task.text);
    put_bytes(out, &task.group);
    put_varint(out, task.caller.map_or(0, |caller| caller + 1));
}

pub(super) fn put_job(job: &Job) -> Vec<u8> {
    let mut out = Vec::with_capacity(64 + job.task.text.len());
    let numbers =
        [job.number, job.tries.into(), job.head_start_ms, job.due_ms, job.within_ms, job.expires_at_ms];
    numbers.iter().for_each(|n| put_varint(&mut out, *n));
    let (kind, first, second) = match job.state {
        State::Waiting => (0, 0, 0),
        State::Blocked => (1, 0, 0),
        State::Claimed { token, until_ms } => (2, token, until_ms),
        State::Ended { since_ms, how } => (3, since_ms, how as u64),
        State::Running => (4, 0, 0),
        State::Paused { permissions } => (5, permissions, 0),
        State::Dependent => (6, 0, 0),
    };
    let kind = if has_extension(job) { kind + HAS_EXTENSION } else { kind };
    [kind, first, second].iter().for_each(|n| put_varint(&mut out, *n));
    put_task(&mut out, &job.task);
    [&job.name, &job.schedule, &job.reason].iter().for_each(|bytes| put_bytes(&mut out, bytes));
    if has_extension(job) {
        put_extension(&mut out, job);
    }
    if let Some(saga) = &job.saga {
        [saga.at as u64, u64::from(saga.is_compensating)].iter().for_each(|n| put_varint(&mut out, *n));
        for step in &saga.steps {
            put_task(&mut out, &step.task);
            put_varint(&mut out, step.within_ms);
            put_varint(&mut out, u64::from(step.compensation.is_some()));
            step.compensation.iter().for_each(|compensation| put_task(&mut out, compensation));
        }
    }
    out
}

pub(super) fn put_reservation(reservation: &Reservation) -> Vec<u8> {
    let mut out = vec![RESERVATION];
    put_varint(&mut out, reservation.token);
    put_varint(&mut out, reservation.until_ms);
    put_bytes(&mut out, &reservation.name);
    out
}

pub(super) fn take_reservation(mut bytes: &[u8]) -> Result<Reservation, DecodeError> {
    let (token, until_ms) = (take_varint(&mut bytes)?, take_varint(&mut bytes)?);
    let name = take_text(&mut bytes)?;
    if bytes.is_empty() { Ok(Reservation { token, until_ms, name }) } else { Err(DecodeError) }
}

fn take_text(bytes: &mut &[u8]) -> Result<Box<[u8]>, DecodeError> {
    take_bytes(bytes).map(Into::into)
}

fn take_task(bytes: &mut &[u8]) -> Result<Task, DecodeError> {
    let [text, group] = [take_text(bytes)?, take_text(bytes)?];
    Ok(Task { text, group, caller: take_varint(bytes)?.checked_sub(1) })
}

fn take_saga(bytes: &mut &[u8]) -> Result<Saga, DecodeError> {
    let (at, is_compensating) = (take_varint(bytes)?, take_varint(bytes)? == 1);
    let mut saga =
        Saga { steps: Vec::new(), at: usize::try_from(at).map_err(|_| DecodeError)?, is_compensating };
    while !bytes.is_empty() {
        let (task, within_ms) = (take_task(bytes)?, take_varint(bytes)?);
        let compensation = if take_varint(bytes)? == 1 { Some(take_task(bytes)?) } else { None };
        saga.steps.push(Step { task, within_ms, compensation });
    }
    if saga.at < saga.steps.len() { Ok(saga) } else { Err(DecodeError) }
}

pub(super) fn take_job(mut bytes: &[u8]) -> Result<Job, DecodeError> {
    let bytes = &mut bytes;
    let mut numbers = [0; 9];
    for number in &mut numbers {
        *number = take_varint(bytes)?;
    }
    let [number, tries, head_start_ms, due_ms, within_ms, deadline_ms, kind, first, second] = numbers;
    let state = match (kind & !HAS_EXTENSION, second) {
        (0, _) => State::Waiting,
        (1, _) => State::Blocked,
        (2, until_ms) => State::Claimed { token: first, until_ms },
        (3, how @ 0..3) => State::Ended {
            since_ms: first,
            how: [JobOutcome::DeadLetter, JobOutcome::Done, JobOutcome::Compensated][how as usize],
        },
        (4, _) => State::Running,
        (5, _) => State::Paused { permissions: first },
        (6, _) => State::Dependent,
        _ => return Err(DecodeError),
    };
    let task = take_task(bytes)?;
    let [name, schedule, reason] = [take_text(bytes)?, take_text(bytes)?, take_text(bytes)?];
    let tries = u32::try_from(tries).map_err(|_| DecodeError)?;
    let mut job = Job {
        number,
        name,
        schedule,
        tries,
        head_start_ms,
        due_ms,
        within_ms,
        expires_at_ms: deadline_ms,
        state,
        reason,
        ..Job::new(b"", task, due_ms)
    };
    if kind & HAS_EXTENSION != 0 {
        take_extension(bytes, &mut job)?;
    }
    job.saga = if bytes.is_empty() { None } else { Some(Box::new(take_saga(bytes)?)) };
    Ok(job)
}

/// A queue with this header and no jobs.
pub(super) fn take_head(field: &[u8]) -> Result<Queue, DecodeError> {
    let mut builder = QueueBuilder::default();
    builder.take(field).map(|()| builder.queue)
}

/// Rebuilds a queue from its snapshot fields.
#[derive(Default)]
pub(crate) struct QueueBuilder {
    queue: Queue,
    has_head: bool,
}

impl QueueBuilder {
    fn take(&mut self, mut field: &[u8]) -> Result<(), DecodeError> {
        if !self.has_head {
            let mut numbers = [0; 11];
            for number in &mut numbers {
                *number = take_varint(&mut field)?;
            }
            let [
                last,
                ready_ms,
                ready_number,
                checked_until_ms,
                tries,
                backoff_ms,
                limit,
                group_limit,
                max_len,
                keep,
                flags,
            ] = numbers;
            let is_paused = flags & !HAS_LOST_JOB == 1;
            let lost = if flags & HAS_LOST_JOB != 0 {
                LostJobs::take(&mut field, last)?
            } else {
                LostJobs::default()
            };
            let mut settings = Settings {
                tries,
                backoff_ms,
                limit,
                group_limit,
                max_len,
                keep,
                is_paused,
                ..Settings::default()
            };
            if !field.is_empty() {
                settings.take_extension(&mut field)?;
            }
            self.queue = Queue {
                ready_to: (ready_ms, ready_number),
                checked_until_ms,
                lost,
                ..Queue::new(settings, last)
            };
            self.has_head = true;
            return self.queue.take_windows(field);
        }
        if let [RESERVATION, rest @ ..] = field {
            return self.queue.reserved.insert(take_reservation(rest)?).then_some(()).ok_or(DecodeError);
        }
        let job = take_job(field)?;
        let before = self.queue.jobs.len().checked_sub(1).and_then(|last| self.queue.jobs.get(last));
        if job.number > self.queue.last_number || before.is_some_and(|before| before.number >= job.number) {
            return Err(DecodeError);
        }
        self.queue.link(&job);
        self.queue.jobs.insert(self.queue.jobs.len(), Arc::new(job));
        Ok(())
    }
}

impl Builder for QueueBuilder {
    fn push(&mut self, field: &[u8]) -> bool {
        self.take(field).is_ok()
    }

    fn finish(self: Box<Self>, layout: u8) -> Option<Value> {
        (layout == 0 && self.has_head).then(|| Value::Queue(Box::new(self.queue)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::queue::{QueueTime, ReleaseMode};

    #[test]
    fn a_queue_comes_back_as_it_was() {
        let mut queue = Queue::default();
        for n in 0..200_u64 {
            let name = if n % 3 == 0 { format!("name{n}") } else { String::new() };
            let group = if n % 2 == 0 { b"even"[..].into() } else { Box::default() };
            let task = Task {
                text: format!("job {n}").as_bytes().into(),
                group,
                caller: (n % 20 == 5).then_some(n),
            };
            let mut job =
                Job { head_start_ms: n % 7, within_ms: n % 4 * 1000, ..Job::new(name.as_bytes(), task, n) };
            if n % 10 == 1 {
                let step =
                    Step { task: job.task.clone(), within_ms: 7, compensation: Some(job.task.clone()) };
                job.saga = Some(Box::new(Saga { steps: vec![step.clone(), step], ..Saga::default() }));
            }
            queue.push(job, false);
        }
        let mut token = 0;
        let now = QueueTime { ms: 150, grace_ms: 0 };
        let claimed = queue.claim(None, now, 10, 60, None, || {
            token += 1;
            token
        });
        assert_eq!(claimed.len(), 60);
        queue.acknowledge(1, 150);
        queue.release_claim(2, ReleaseMode::Failed, 150, None, b"x");
        queue.release_claim(3, ReleaseMode::Fatal, 150, None, b"y");
        queue.push(Job::new(&claimed[5].job.id(), Task::default(), 150), false);
        let mut parts = Box::new(QueueBuilder::default());
        let fields: Vec<_> = queue.fields_from(0).map(Cow::into_owned).collect();
        assert_eq!(fields.len(), queue.field_count());
        assert_eq!(queue.fields_from(7).next().as_deref(), fields.get(7).map(|field| &**field));
        assert!(fields.iter().all(|field| parts.push(field)));
        let Some(Value::Queue(mut again)) = parts.finish(0) else { panic!("the fields form a valid queue") };
        let later = QueueTime { ms: 500, grace_ms: 0 };
        assert_eq!(
            (again.counts(later), again.next_event(later)),
            (queue.counts(later), queue.next_event(later))
        );
        for _ in 0..100 {
            token += 1;
            assert_eq!(
                again.claim(None, later, 10, 1, None, || token),
                queue.claim(None, later, 10, 1, None, || token)
            );
        }
        let mut broken = Box::new(QueueBuilder::default());
        assert!(!broken.push(&fields[1]) || !broken.push(&fields[0]));
    }
}
