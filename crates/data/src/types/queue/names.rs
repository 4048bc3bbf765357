//! Job names: lookup, deduplication, and the order of jobs with the same name.

use quorate_inject::{Bug, is_injected};

use super::job::UID_PREFIX;
use super::{Job, Queue, State};
use crate::level::Behaviour;
use crate::number::parse_i64;

/// Parses a job number as a queue writes it.
pub(super) fn parse_number(text: &[u8]) -> Option<u64> {
    u64::try_from(parse_i64(text)?).ok()
}

fn parse_uid(text: &[u8]) -> Option<u64> {
    parse_number(text.strip_prefix(UID_PREFIX.as_bytes())?)
}

impl Queue {
    /// The job number that an ID may stand for, at any cluster version. Apart from that job, an ID finds only
    /// jobs with it as their name.
    #[must_use]
    pub fn number_in_id(id: &[u8]) -> Option<u64> {
        let as_before_version_8 = || std::str::from_utf8(id).ok()?.parse().ok();
        parse_number(id).or_else(as_before_version_8).or_else(|| parse_uid(id))
    }

    /// The job number in a UID. `None` for any other ID.
    #[must_use]
    pub fn number_in_uid(id: &[u8]) -> Option<u64> {
        parse_uid(id)
    }

    /// The finished or the unfinished jobs with a name.
    pub(super) fn of_name(&self, name: &[u8], is_over: bool) -> impl Iterator<Item = &Job> {
        let names = &self.names[usize::from(is_over)];
        let at = names.position(|(other, _)| &**other < name);
        let same = names.range(at..names.len()).take_while(move |(other, _)| &**other == name);
        same.filter_map(|(_, number)| self.job(*number))
    }

    /// The unfinished jobs with a name that run one after the other. A job that waits for its dependencies is
    /// not yet among them.
    pub(super) fn in_line(&self, name: &[u8]) -> impl Iterator<Item = &Job> {
        self.of_name(name, false).filter(|job| job.state != State::Dependent)
    }

    /// The number of the newest finished job with a name.
    fn last_finished(&self, name: &[u8]) -> Option<u64> {
        let names = &self.names[1];
        let last = names.get(names.position(|(other, _)| &**other <= name).checked_sub(1)?);
        last.filter(|(other, _)| &**other == name).map(|(_, number)| *number)
    }

    /// Resolves a job ID from a client to job numbers. Tries the unfinished jobs with that name, then the
    /// unnamed job with that number, then the newest finished job with that name.
    #[must_use]
    pub fn resolve_id(&self, id: &[u8]) -> Vec<u64> {
        let unfinished: Vec<u64> = self.of_name(id, false).map(|job| job.number).collect();
        if !unfinished.is_empty() {
            return unfinished;
        }
        let number = std::str::from_utf8(id).ok().and_then(|id| id.parse().ok());
        match number.and_then(|number| self.job(number)).filter(|job| job.name.is_empty()) {
            Some(job) => vec![job.number],
            None => self.last_finished(id).into_iter().collect(),
        }
    }

    /// Like [`Self::resolve_id`]. From cluster version 8 on, it also takes a UID, and `007` is only a name.
    /// Follow-up jobs do not hide an unfinished job.
    #[must_use]
    pub fn find(&self, id: &[u8], level: &Behaviour) -> Vec<u64> {
        if let Some(first) =
            self.with_generated_id(id).filter(|job| job.details().has_follow_up && !job.is_finished())
        {
            return [first].into_iter().chain(self.of_name(id, false)).map(|job| job.number).collect();
        }
        if !level.identifies_jobs || parse_number(id).is_some() {
            return self.resolve_id(id);
        }
        let mut numbers = Vec::from_iter(self.of_name(id, false).map(|job| job.number));
        if numbers.is_empty() {
            numbers.extend(self.last_finished(id).or_else(|| Some(self.job(parse_uid(id)?)?.number)));
        }
        numbers
    }

    /// Like [`Self::find`], for `QJOB`. A completed job does not hide its dead follow-up.
    #[must_use]
    pub fn find_to_manage(&self, id: &[u8], level: &Behaviour) -> Vec<u64> {
        let found = self.find(id, level);
        let first = self
            .with_generated_id(id)
            .filter(|job| job.details().has_follow_up && job.is_done() && found == [job.number]);
        let dead = first.and_then(|_| self.job(self.last_finished(id)?)).filter(|job| job.is_dead_letter());
        dead.map_or(found, |job| vec![job.number])
    }

    /// The jobs whose state an ID reports. A name does not fall back to an earlier job when its last job has
    /// left the queue.
    pub fn current(&self, id: &[u8], level: &Behaviour) -> impl Iterator<Item = &Job> {
        let jobs = self.find(id, level).into_iter().filter_map(|number| self.job(number));
        jobs.filter(move |job| {
            !job.details().is_superseded || *job.name != *id || is_injected(Bug::EarlierJobAnswers)
        })
    }

    /// Called for a job that has left the queue.
    pub(super) fn supersede_earlier(&mut self, removed: &Job) {
        if self.identifies_jobs
            && !removed.name.is_empty()
            && let Some(earlier) = self.last_finished(&removed.name).filter(|number| *number < removed.number)
        {
            self.update_job(earlier, |job| job.change_details(|details| details.is_superseded = true));
        }
    }

    /// Whether a later job has or had the name of this finished job. Below cluster version 8, a later job
    /// that has left the queue is unknown.
    #[must_use]
    pub fn is_outdated(&self, job: &Job) -> bool {
        let mut later = self.of_name(&job.name, false).map(|other| other.number);
        job.details().is_superseded
            || later.any(|number| number > job.number)
            || self.last_finished(&job.name) > Some(job.number)
    }

    /// The job that is claimed with a fencing token.
    #[must_use]
    pub fn job_with_token(&self, token: u64) -> Option<&Job> {
        self.job(self.claimed_job(token)?)
    }

    /// The unnamed job whose generated ID this is.
    #[must_use]
    pub fn with_generated_id(&self, id: &[u8]) -> Option<&Job> {
        self.job(parse_number(id)?).filter(|job| job.name.is_empty())
    }

    pub(super) fn has_name(&self, name: &[u8]) -> bool {
        [false, true].iter().any(|over| self.of_name(name, *over).next().is_some())
    }

    /// Whether a name is a UID, or the generated ID of a job that the new job cannot be a follow-up of. A
    /// follow-up comes from a worker that has had the job, at the latest in the transaction that completes
    /// it, or from another follow-up.
    #[must_use]
    pub fn is_id_of_unrelated_job(queue: Option<&Self>, name: &[u8], now_ms: u64) -> bool {
        let may_continue = |job: &Job| match job.state {
            _ if job.details().has_follow_up => true,
            State::Ended { since_ms, .. } if job.is_done() => since_ms == now_ms,
            _ => job.tries > 0,
        };
        let is_taken = |queue: &Self| {
            queue.with_generated_id(name).is_some_and(|job| !may_continue(job)) && !queue.has_name(name)
        };
        parse_uid(name).is_some() || queue.is_some_and(is_taken)
    }

    /// Called when a job with this name is added.
    pub(super) fn note_follow_up(&mut self, name: &[u8]) {
        let is_first = |job: &&Job| self.identifies_jobs && job.tries > 0 && !job.details().has_follow_up;
        if let Some(number) = self.with_generated_id(name).filter(is_first).map(|job| job.number) {
            self.update_job(number, |job| job.change_details(|details| details.has_follow_up = true));
        }
    }

    /// The number of a new job. An unnamed job skips the numbers that are names of other jobs.
    pub(super) fn next_number(&self, job: &Job) -> Option<u64> {
        let is_name = |number: u64| {
            self.names.iter().any(|names| !names.is_empty()) && self.has_name(number.to_string().as_bytes())
        };
        let skips = self.identifies_jobs && job.name.is_empty();
        (self.last_number.checked_add(1)?..=u64::MAX).find(|number| !skips || !is_name(*number))
    }

    pub(super) fn unblock_next(&mut self, name: &[u8]) {
        if name.is_empty()
            || self.reserved.has_name(name)
            || self.in_line(name).any(|job| job.state != State::Blocked)
        {
            return;
        }
        let next = self.in_line(name).next().map(|job| job.number);
        if let Some(next) = next {
            self.update_job(next, |job| job.state = State::Waiting);
        }
    }

    /// Whether a job that is added under this name has to wait for another job, or for a worker.
    pub(super) fn is_name_in_use(&self, name: &[u8]) -> bool {
        !name.is_empty() && (self.reserved.has_name(name) || self.in_line(name).next().is_some())
    }

    /// Finds a job that makes a new job with this name redundant: one that has never been claimed, or a
    /// recurring one. A job that was claimed does not count, because its worker may have read its input
    /// before the change that the new job is about.
    fn find_duplicate(&self, name: &[u8], has_schedule: bool) -> Option<u64> {
        let is_new = |job: &Job| {
            job.tries == 0 && job.state != State::Running || is_injected(Bug::DedupAgainstRunningJob)
        };
        let is_same =
            |job: &&Job| !job.schedule.is_empty() || !has_schedule && is_new(job) && job.saga.is_none();
        self.of_name(name, false).find(is_same).filter(|_| !name.is_empty()).map(|job| job.number)
    }

    /// The job that [`Self::push`] would keep or replace instead of adding this one.
    #[must_use]
    pub fn duplicate_of(&self, job: &Job) -> Option<&Job> {
        self.job(self.find_duplicate(&job.name, !job.schedule.is_empty())?)
    }

    /// Whether a saga with this name is running, or is finished and still kept.
    #[must_use]
    pub fn has_saga(&self, name: &[u8]) -> bool {
        [false, true].iter().any(|over| self.of_name(name, *over).any(|job| job.saga.is_some()))
    }

    /// Whether a job name equals a step ID of an unfinished saga or, for a saga, whether one of its step IDs
    /// equals the name of an unfinished job. IDs must be distinct because workers deduplicate by them.
    #[must_use]
    pub fn clashes_with_step_id(&self, name: &[u8], is_saga: bool) -> bool {
        let is_number = |text: &[u8]| !text.is_empty() && text.iter().all(u8::is_ascii_digit);
        if is_saga {
            let steps = [name, b"/"].concat();
            let names = &self.names[0];
            let behind = names.range(names.position(|(other, _)| **other < *steps)..names.len());
            let mut behind = behind.map_while(|(other, _)| other.strip_prefix(&steps[..]));
            return behind.any(|rest| is_number(rest.strip_suffix(b"/undo").unwrap_or(rest)));
        }
        let step = name.strip_suffix(b"/undo").unwrap_or(name);
        let slash = step.iter().rposition(|byte| *byte == b'/');
        slash.is_some_and(|at| {
            is_number(&step[at + 1..]) && self.of_name(&step[..at], false).any(|job| job.saga.is_some())
        })
    }
}
