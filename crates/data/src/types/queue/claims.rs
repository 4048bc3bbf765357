//! Claims by workers, and what falls due or expires as time passes.

use quorate_inject::{Bug, is_injected};

use super::{BATCH_SIZE, ClaimRequest, Job, Queue, QueueTime, State, TRACE_BYTES_MAX};

/// The reason why a worker releases a job, which decides what happens to the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseMode {
    /// `FAIL`: the attempt failed. The job is retried after a backoff.
    Failed,
    /// `SILENT`: the worker did not start. The claim does not count as an attempt.
    Silent,
    /// `FATAL`: the job can never succeed and is not retried, unless it is a compensation.
    Fatal,
}

/// A job as its worker gets it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The claimed job.
    pub job: Job,
    /// Its limit on attempts.
    pub max_tries: u64,
    /// The worker must start the claim before it runs the job: this is the last attempt, or the job may have
    /// crashed another worker.
    pub must_start: bool,
}

/// A request claims no further job beyond this size. A reply that is too large to be delivered would be
/// repeated without end.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The most batches of due jobs that one job with a priority makes ready.
const PRIORITY_BATCHES_MAX: usize = 100;
/// The most late jobs that one claim fails on its way to a job that is still in time.
const LATE_JOBS_MAX: usize = 10 * BATCH_SIZE;

impl Queue {
    /// The limit on the attempts of a job.
    #[must_use]
    pub fn max_tries(&self, job: &Job) -> u64 {
        job.details().max_tries.unwrap_or(self.settings.tries)
    }

    fn is_last_attempt(&self, job: &Job) -> bool {
        u64::from(job.tries) >= self.max_tries(job) && !job.is_compensating()
    }

    pub(super) fn describe_claim(&self, job: Job, is_redelivery: bool) -> Claim {
        Claim {
            max_tries: self.max_tries(&job),
            must_start: is_redelivery || self.is_last_attempt(&job),
            job,
        }
    }

    /// Called after a job with a priority was added. It can overtake others only when all jobs that were due
    /// before it are ready.
    pub fn order_due_jobs(&mut self, now: QueueTime) {
        for _ in 0..PRIORITY_BATCHES_MAX {
            if !self.make_ready(now) {
                break;
            }
        }
    }

    /// Replaces the stack trace of a claimed job.
    pub fn set_trace(&mut self, token: u64, trace: &[u8]) {
        let differs = |number: &u64| self.job(*number).is_some_and(|job| job.details().trace != trace);
        if let Some(number) = self.claimed_job(token).filter(differs) {
            let trace = trace[..trace.len().min(TRACE_BYTES_MAX)].into();
            self.update_job(number, |job| job.change_details(|details| details.trace = trace));
        }
    }

    pub(super) fn due(&self, now: QueueTime) -> usize {
        self.waiting.position(|(due, _)| *due <= now.ms)
    }

    fn overdue(&self, group: Option<&[u8]>, now: QueueTime) -> usize {
        let is_over = |(until, _): &(u64, u64)| *until <= now.overdue_ms();
        match group {
            Some(group) => self.groups.claimed(group).map_or(0, |claimed| claimed.position(is_over)),
            None => self.claimed.position(is_over),
        }
    }

    /// How many workers could get a job now, in one group or in all. This includes expired claims that will
    /// become dead-letter jobs.
    #[must_use]
    pub fn available(&self, group: Option<&[u8]>, now: QueueTime) -> usize {
        if self.settings.is_paused {
            return 0;
        }
        let new = self.due(now).saturating_sub(self.waiting.position(|order| *order <= self.ready_to));
        let room = (self.settings.limit as usize).saturating_sub(self.claimed.len());
        // The next claim drops outdated counts, after which any due job may be claimable.
        let ready =
            if self.has_outdated_counts(now) { self.due(now) } else { new + self.groups.claimable(group) };
        (ready.min(room) + self.overdue(group, now)).min(self.rate_room(now))
    }

    /// The next time at which a job becomes available to workers.
    #[must_use]
    pub fn next_event(&self, now: QueueTime) -> Option<u64> {
        let due = self.waiting.get(self.due(now)).map(|(due, _)| *due);
        let overdue = self.claimed.get(self.overdue(None, now)).map(|(until, _)| (*until).max(now.grace_ms));
        due.into_iter().chain(overdue).chain(self.next_window(now)).min().filter(|_| !self.settings.is_paused)
    }

    /// Moves one batch of due jobs into the ready indexes of their groups. Returns false if there were none.
    fn make_ready(&mut self, now: QueueTime) -> bool {
        let before = self.waiting.position(|order| *order <= self.ready_to);
        let due = self.due(now).max(before);
        let new: Vec<_> = self.waiting.range(before..due.min(before + BATCH_SIZE)).copied().collect();
        for (_, number) in &new {
            let job = self.job(*number).expect("every index entry refers to a job");
            let (group, claim_order) = (job.task.group.clone(), job.claim_order());
            self.groups.add_ready(&group, claim_order);
        }
        let all = self.ready_to.max((now.ms, u64::MAX));
        self.ready_to = new.last().copied().filter(|_| before + new.len() < due).unwrap_or(all);
        !new.is_empty()
    }

    /// Catches up with the clock: ends expired name reservations, results and rate windows, makes due jobs
    /// ready, and fails the jobs that have missed their WITHIN, whose dependency has failed, or whose last
    /// attempt has timed out.
    pub fn advance_to(&mut self, now: QueueTime) {
        self.expire_results(now);
        self.drop_outdated_counts(now);
        for _ in 0..BATCH_SIZE {
            let over = self.reserved.first().filter(|(until, _)| *until <= now.overdue_ms());
            let Some((_, token)) = over else { break };
            self.end_reservation(token);
        }
        self.make_ready(now);
        for _ in 0..BATCH_SIZE {
            let end = self.by_deadline.get(0).copied().filter(|(end, _)| *end <= now.overdue_ms());
            let Some((_, number)) = end else { break };
            self.fail_late_job(number, now.ms);
        }
        let before = self.claimed.position(|(until, _)| *until <= self.checked_until_ms);
        let late: Vec<u64> =
            self.claimed.range(before..self.overdue(None, now).max(before)).map(|(_, n)| *n).collect();
        for number in late {
            if self
                .job(number)
                .is_some_and(|job| self.is_last_attempt(job) && !job.is_unstarted() || job.is_cancelled)
            {
                self.fail(number, now.ms, b"its time was over, and it was taken too often");
            }
        }
        self.checked_until_ms = self.checked_until_ms.max(now.overdue_ms());
    }

    /// Fails a job whose deadline has passed.
    pub fn fail_late_job(&mut self, number: u64, now_ms: u64) {
        let reason =
            self.job(number).filter(|job| job.state == State::Dependent).map(|job| job.reason.clone());
        self.fail(number, now_ms, reason.as_deref().unwrap_or(b"it was not done in its time"));
    }

    fn is_late(&self, number: u64, ms: u64) -> bool {
        self.job(number).is_some_and(|job| job.is_late(ms))
    }

    /// The oldest expired claim, in one group or in all.
    fn first_expired_claim(&self, group: Option<&[u8]>, now: QueueTime) -> Option<(u64, u64)> {
        let claimed = group.map_or(Some(&self.claimed), |group| self.groups.claimed(group))?;
        claimed.get(0).copied().filter(|(until, _)| *until <= now.overdue_ms())
    }

    /// Whether a late job is next in line. After a [claim](Self::claim), jobs that are in time may be left
    /// behind it.
    #[must_use]
    pub fn has_late_backlog(&self, group: Option<&[u8]>, now: QueueTime) -> bool {
        let mut next = self.groups.next(group).into_iter().chain(self.first_expired_claim(group, now));
        next.any(|(_, number)| self.is_late(number, now.ms))
    }

    /// Claims up to `count` jobs, from one group or from all, with a visibility timeout of `ms`. `token`
    /// issues a fencing token. With a `request`, the claims are unstarted.
    ///
    /// A batch contains at most one redelivered job, because such a job may crash its worker and take the
    /// rest of the batch with it.
    pub fn claim(
        &mut self,
        group: Option<&[u8]>,
        now: QueueTime,
        ms: u64,
        count: usize,
        request: Option<ClaimRequest>,
        mut token: impl FnMut() -> u64,
    ) -> Vec<Claim> {
        self.advance_to(now);
        let (mut claimed, mut has_redelivery, mut bytes) = (Vec::new(), false, 0);
        let mut late_jobs = 0;
        while claimed.len() < count
            && bytes < REQUEST_BYTES_MAX
            && !self.settings.is_paused
            && self.rate_room(now) > 0
        {
            let has_room = (self.claimed.len() as u64) < self.settings.limit;
            let ready = self.groups.next(group).filter(|_| has_room);
            let expired = self.first_expired_claim(group, now).filter(|_| !has_redelivery);
            let Some((_, number)) = ready.into_iter().chain(expired).min() else {
                // The ready jobs may all belong to groups that are at their limit.
                if has_room && self.make_ready(now) {
                    continue;
                }
                break;
            };
            // `advance_to` fails only one batch, and none during the grace period.
            if self.checks_deadlines && self.is_late(number, now.ms) {
                if late_jobs == LATE_JOBS_MAX {
                    break;
                }
                self.fail_late_job(number, now.ms);
                late_jobs += 1;
                continue;
            }
            let is_redelivery = self.job(number).is_some_and(|job| job.tries > 0);
            if is_redelivery && has_redelivery {
                break;
            }
            has_redelivery |= is_redelivery;
            let state = State::Claimed { token: token(), until_ms: now.ms + ms };
            self.update_job(number, |job| {
                if job.is_unstarted() {
                    // The attempt stays the same, so the replay of lost writes recognizes the new claim by
                    // this time.
                    job.due_ms = now.ms;
                } else {
                    job.tries = job.tries.saturating_add(u32::from(!is_injected(Bug::OnlyFailuresCount)));
                }
                (job.state, job.request) = (state, request);
            });
            if let Some(job) = self.job(number).cloned() {
                if request.is_some() {
                    bytes += job.task.text.len() + job.name.len() + job.details().task_name.len();
                }
                self.count_claim(&job.task.group, now);
                claimed.push(self.describe_claim(job, is_redelivery));
            }
        }
        claimed
    }

    pub(super) fn claimed_job(&self, token: u64) -> Option<u64> {
        let at = self.tokens.position(|(other, _)| *other < token);
        let is_its = |other: u64| other == token || is_injected(Bug::LateAckCounts);
        self.tokens.get(at).filter(|(other, _)| is_its(*other)).map(|(_, number)| *number)
    }

    /// Whether a fencing token belongs to a current claim.
    #[must_use]
    pub fn is_valid_token(&self, token: u64) -> bool {
        self.claimed_job(token).is_some()
    }

    /// Whether a token belongs to a job that has missed its deadline. The grace period does not apply:
    /// it can differ between the workspace of a transaction and the shard that repeats its commands.
    #[must_use]
    pub fn is_late_claim(&self, token: u64, now_ms: u64) -> bool {
        self.claimed_job(token).is_some_and(|number| self.is_late(number, now_ms))
    }

    /// Fails the job of a token if it has missed its deadline. Its name stays reserved for the worker.
    pub fn fail_late_claim(&mut self, token: u64, now_ms: u64) {
        if let Some(number) = self.claimed_job(token).filter(|number| self.is_late(*number, now_ms)) {
            self.fail_late_job(number, now_ms);
        }
    }

    /// Acknowledges a job as done. Returns false if the fencing token is stale.
    pub fn acknowledge(&mut self, token: u64, now_ms: u64) -> bool {
        self.claimed_job(token).map(|number| self.complete(number, now_ms, None)).is_some()
    }

    /// Extends the visibility timeout of a claim to at least `until_ms`. Returns false if the fencing token
    /// is stale.
    pub fn extend(&mut self, token: u64, until_ms: u64) -> bool {
        let longer = |job: &mut Job| job.extend_claim(until_ms);
        self.claimed_job(token).map(|number| self.update_job(number, longer)).is_some()
    }

    /// Releases a claim. Unless the job fails for good, it is due again after `delay_ms`, or by default after
    /// the backoff. Returns false if the fencing token is stale.
    pub fn release_claim(
        &mut self,
        token: u64,
        how: ReleaseMode,
        now_ms: u64,
        delay_ms: Option<u64>,
        reason: &[u8],
    ) -> bool {
        let Some(number) = self.claimed_job(token) else { return false };
        let ends = self.job(number).is_some_and(|job| match how {
            _ if job.is_cancelled => true,
            ReleaseMode::Silent => false,
            ReleaseMode::Failed => self.is_last_attempt(job),
            ReleaseMode::Fatal => !job.is_compensating(),
        });
        if ends {
            // The worker has stopped, so nothing has to wait for its visibility timeout.
            self.update_job(number, |job| job.state = State::Waiting);
            self.fail(number, now_ms, reason);
            return true;
        }
        // A worker that stops also returns the steps that it has begun. One attempt remains as the record
        // that the step needs its compensation (R76).
        let is_step = |job: &Job| job.saga.is_some() && !job.is_compensating();
        let tries_min = u32::from(self.compensates_released_steps && self.job(number).is_some_and(is_step));
        if how == ReleaseMode::Silent && delay_ms.is_none() && self.job(number).is_some_and(Job::is_unstarted)
        {
            // It keeps its place in the queue.
            self.update_job(number, |job| {
                (job.state, job.tries) = (State::Waiting, job.tries.saturating_sub(1).max(tries_min))
            });
            return true;
        }
        let delay_ms = delay_ms.or((how == ReleaseMode::Silent).then_some(0));
        self.retry_later(number, now_ms, delay_ms, reason);
        self.update_job(number, |job| {
            job.tries = job.tries.saturating_sub(u32::from(how == ReleaseMode::Silent)).max(tries_min)
        });
        true
    }
}
