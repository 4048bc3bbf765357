//! A queue as byte strings, for snapshots: its settings, each job in the order of their numbers, then each reserved name.

use std::borrow::Cow;
use std::sync::Arc;

use super::{End, Job, Queue, Reservation, Saga, Settings, State, Step, Task};
use crate::{
    collection::{Builder, Collection, Fields},
    value::Value,
    varint::{Damaged, put_bytes, put_varint, take_bytes, take_varint},
};

/// The first byte of a reserved name. A job begins with its number, which is never 0.
const RESERVATION: u8 = 0;

impl Collection for Queue {
    fn layout(&self) -> u8 {
        0
    }

    fn field_count(&self) -> usize {
        1 + self.jobs.len() + self.reserved.len()
    }

    fn fields_from(&self, start: usize) -> Fields<'_> {
        let head = (start == 0).then(|| Cow::Owned(self.put_head()));
        let (from, count) = (start.saturating_sub(1), self.jobs.len());
        let jobs = self.jobs.range(from.min(count)..count).map(|job| put_job(job));
        let reserved = self.reserved.iter_from(from.saturating_sub(count)).map(put_reservation);
        Box::new(head.into_iter().chain(jobs.chain(reserved).map(Cow::Owned)))
    }

    fn pieces(&self) -> usize {
        1 + self.jobs.len()
    }

    fn release(&mut self, max: usize) -> usize {
        self.jobs.release(max)
    }
}

impl Queue {
    fn put_head(&self) -> Vec<u8> {
        let Settings { tries, backoff_ms, limit, group_limit, most, keep, is_paused } = self.settings;
        let settings = [tries, backoff_ms, limit, group_limit, most, keep, u64::from(is_paused)];
        let mut out = Vec::new();
        [self.last, self.ready_to.0, self.ready_to.1, self.judged_ms]
            .iter()
            .chain(&settings)
            .for_each(|n| put_varint(&mut out, *n));
        out
    }
}

fn put_task(out: &mut Vec<u8>, task: &Task) {
    put_bytes(out, &task.text);
    put_bytes(out, &task.group);
    put_varint(out, task.caller.map_or(0, |caller| caller + 1));
}

pub(super) fn put_job(job: &Job) -> Vec<u8> {
    let mut out = Vec::with_capacity(64 + job.task.text.len());
    let numbers = [job.number, job.tries.into(), job.head_start_ms, job.due_ms, job.within_ms, job.end_ms];
    numbers.iter().for_each(|n| put_varint(&mut out, *n));
    let (kind, first, second) = match job.state {
        State::Waiting => (0, 0, 0),
        State::Behind => (1, 0, 0),
        State::Taken { token, until_ms } => (2, token, until_ms),
        State::Ended { since_ms, how } => (3, since_ms, how as u64),
        State::Running => (4, 0, 0),
        State::Paused { permissions } => (5, permissions, 0),
    };
    [kind, first, second].iter().for_each(|n| put_varint(&mut out, *n));
    put_task(&mut out, &job.task);
    [&job.name, &job.schedule, &job.reason].iter().for_each(|bytes| put_bytes(&mut out, bytes));
    if let Some(saga) = &job.saga {
        [saga.at as u64, u64::from(saga.undoes)].iter().for_each(|n| put_varint(&mut out, *n));
        for step in &saga.steps {
            put_task(&mut out, &step.task);
            put_varint(&mut out, step.within_ms);
            put_varint(&mut out, u64::from(step.undo.is_some()));
            step.undo.iter().for_each(|undo| put_task(&mut out, undo));
        }
    }
    out
}

fn put_reservation(reservation: &Reservation) -> Vec<u8> {
    let mut out = vec![RESERVATION];
    put_varint(&mut out, reservation.token);
    put_varint(&mut out, reservation.until_ms);
    put_bytes(&mut out, &reservation.name);
    out
}

fn take_reservation(mut bytes: &[u8]) -> Result<Reservation, Damaged> {
    let (token, until_ms) = (take_varint(&mut bytes)?, take_varint(&mut bytes)?);
    let name = take_text(&mut bytes)?;
    if bytes.is_empty() { Ok(Reservation { token, until_ms, name }) } else { Err(Damaged) }
}

fn take_text(bytes: &mut &[u8]) -> Result<Box<[u8]>, Damaged> {
    take_bytes(bytes).map(Into::into)
}

fn take_task(bytes: &mut &[u8]) -> Result<Task, Damaged> {
    let [text, group] = [take_text(bytes)?, take_text(bytes)?];
    Ok(Task { text, group, caller: take_varint(bytes)?.checked_sub(1) })
}

fn take_saga(bytes: &mut &[u8]) -> Result<Saga, Damaged> {
    let (at, undoes) = (take_varint(bytes)?, take_varint(bytes)? == 1);
    let mut saga = Saga { steps: Vec::new(), at: usize::try_from(at).map_err(|_| Damaged)?, undoes };
    while !bytes.is_empty() {
        let (task, within_ms) = (take_task(bytes)?, take_varint(bytes)?);
        let undo = if take_varint(bytes)? == 1 { Some(take_task(bytes)?) } else { None };
        saga.steps.push(Step { task, within_ms, undo });
    }
    if saga.at < saga.steps.len() { Ok(saga) } else { Err(Damaged) }
}

pub(super) fn take_job(mut bytes: &[u8]) -> Result<Job, Damaged> {
    let bytes = &mut bytes;
    let mut numbers = [0; 9];
    for number in &mut numbers {
        *number = take_varint(bytes)?;
    }
    let [number, tries, head_start_ms, due_ms, within_ms, end_ms, kind, first, second] = numbers;
    let state = match (kind, second) {
        (0, _) => State::Waiting,
        (1, _) => State::Behind,
        (2, until_ms) => State::Taken { token: first, until_ms },
        (3, how @ 0..3) => {
            State::Ended { since_ms: first, how: [End::Dead, End::Done, End::Undone][how as usize] }
        }
        (4, _) => State::Running,
        (5, _) => State::Paused { permissions: first },
        _ => return Err(Damaged),
    };
    let task = take_task(bytes)?;
    let [name, schedule, reason] = [take_text(bytes)?, take_text(bytes)?, take_text(bytes)?];
    let saga = if bytes.is_empty() { None } else { Some(Box::new(take_saga(bytes)?)) };
    let tries = u32::try_from(tries).map_err(|_| Damaged)?;
    Ok(Job {
        number,
        name,
        task,
        schedule,
        tries,
        head_start_ms,
        due_ms,
        within_ms,
        end_ms,
        state,
        reason,
        saga,
    })
}

/// A queue of which not everything has arrived.
#[derive(Default)]
pub(crate) struct QueueParts {
    queue: Queue,
    has_head: bool,
}

impl QueueParts {
    fn take(&mut self, mut field: &[u8]) -> Result<(), Damaged> {
        if !self.has_head {
            let mut numbers = [0; 11];
            for number in &mut numbers {
                *number = take_varint(&mut field)?;
            }
            let [
                last,
                ready_ms,
                ready_number,
                judged_ms,
                tries,
                backoff_ms,
                limit,
                group_limit,
                most,
                keep,
                is_paused,
            ] = numbers;
            let is_paused = is_paused == 1;
            let settings = Settings { tries, backoff_ms, limit, group_limit, most, keep, is_paused };
            self.queue =
                Queue { ready_to: (ready_ms, ready_number), judged_ms, ..Queue::new(settings, last) };
            self.has_head = true;
            return if field.is_empty() { Ok(()) } else { Err(Damaged) };
        }
        if let [RESERVATION, rest @ ..] = field {
            return self.queue.reserved.insert(take_reservation(rest)?).then_some(()).ok_or(Damaged);
        }
        let job = take_job(field)?;
        let before = self.queue.jobs.len().checked_sub(1).and_then(|last| self.queue.jobs.get(last));
        if job.number > self.queue.last || before.is_some_and(|before| before.number >= job.number) {
            return Err(Damaged);
        }
        self.queue.link(&job);
        self.queue.jobs.insert(self.queue.jobs.len(), Arc::new(job));
        Ok(())
    }
}

impl Builder for QueueParts {
    fn push(&mut self, field: &[u8]) -> bool {
        self.take(field).is_ok()
    }

    fn finish(self: Box<Self>, layout: u8) -> Option<Value> {
        (layout == 0 && self.has_head).then(|| Value::Queue(Box::new(self.queue)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Now, Return};
    use super::*;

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
                let step = Step { task: job.task.clone(), within_ms: 7, undo: Some(job.task.clone()) };
                job.saga = Some(Box::new(Saga { steps: vec![step.clone(), step], ..Saga::default() }));
            }
            queue.push(job, false);
        }
        let mut token = 0;
        let now = Now { ms: 150, grace_ms: 0 };
        let taken = queue.take(None, now, 10, 60, || {
            token += 1;
            token
        });
        assert_eq!(taken.len(), 60);
        queue.finish(1, 150);
        queue.give_back(2, Return::Failed, 150, None, b"x");
        queue.give_back(3, Return::Hopeless, 150, None, b"y");
        queue.push(Job::new(&taken[5].id(), Task::default(), 150), false);
        let mut parts = Box::new(QueueParts::default());
        let fields: Vec<_> = queue.fields_from(0).map(Cow::into_owned).collect();
        assert_eq!(fields.len(), queue.field_count());
        assert_eq!(queue.fields_from(7).next().as_deref(), fields.get(7).map(|field| &**field));
        assert!(fields.iter().all(|field| parts.push(field)));
        let Some(Value::Queue(mut again)) = parts.finish(0) else { panic!("it is whole") };
        let later = Now { ms: 500, grace_ms: 0 };
        assert_eq!(
            (again.counts(later), again.next_event(later)),
            (queue.counts(later), queue.next_event(later))
        );
        for _ in 0..100 {
            token += 1;
            assert_eq!(again.take(None, later, 10, 1, || token), queue.take(None, later, 10, 1, || token));
        }
        let mut broken = Box::new(QueueParts::default());
        assert!(!broken.push(&fields[1]) || !broken.push(&fields[0]));
    }
}
