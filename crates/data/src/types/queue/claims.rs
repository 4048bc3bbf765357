//! Claims by workers, and what falls due or expires as time passes.

use quorate_inject::{Bug, is_injected};

use super::{BATCH_SIZE, Job, Queue, QueueTime, State};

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

impl Queue {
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

    /// How many workers could get a job now, in one group or in all. This includes expired claims that will become dead-letter jobs.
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

    /// Catches up with the clock: ends expired name reservations, results and rate windows, makes due jobs ready, and fails the jobs that
    /// have missed their WITHIN, whose dependency has failed, or whose last attempt has timed out.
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
            let reason =
                self.job(number).filter(|job| job.state == State::Dependent).map(|job| job.reason.clone());
            self.fail(number, now.ms, reason.as_deref().unwrap_or(b"it was not done in its time"));
        }
        let before = self.claimed.position(|(until, _)| *until <= self.checked_until_ms);
        let late: Vec<u64> =
            self.claimed.range(before..self.overdue(None, now).max(before)).map(|(_, n)| *n).collect();
        for number in late {
            let is_last = |job: &Job| u64::from(job.tries) >= self.settings.tries && !job.is_compensating();
            if self.job(number).is_some_and(|job| is_last(job) || job.is_cancelled) {
                self.fail(number, now.ms, b"its time was over, and it was taken too often");
            }
        }
        self.checked_until_ms = self.checked_until_ms.max(now.overdue_ms());
    }

    /// Claims up to `count` jobs, from one group or from all, with a visibility timeout of `ms`. `token` issues a fencing token.
    ///
    /// A batch contains at most one redelivered job, because such a job may crash its worker and take the rest of the batch with it.
    pub fn claim(
        &mut self,
        group: Option<&[u8]>,
        now: QueueTime,
        ms: u64,
        count: usize,
        mut token: impl FnMut() -> u64,
    ) -> Vec<Job> {
        self.advance_to(now);
        let (mut claimed, mut has_redelivery) = (Vec::new(), false);
        while claimed.len() < count && !self.settings.is_paused && self.rate_room(now) > 0 {
            let has_room = (self.claimed.len() as u64) < self.settings.limit;
            let ready = self.groups.next(group).filter(|_| has_room);
            let late = group.map_or(Some(&self.claimed), |group| self.groups.claimed(group));
            let late =
                late.and_then(|claimed| claimed.get(0)).filter(|(until, _)| *until <= now.overdue_ms());
            let late = late.filter(|_| !has_redelivery);
            let Some((_, number)) = ready.into_iter().chain(late.copied()).min() else {
                // The ready jobs may all belong to groups that are at their limit.
                if has_room && self.make_ready(now) {
                    continue;
                }
                break;
            };
            let is_redelivery = self.job(number).is_some_and(|job| job.tries > 0);
            if is_redelivery && has_redelivery {
                break;
            }
            has_redelivery |= is_redelivery;
            let state = State::Claimed { token: token(), until_ms: now.ms + ms };
            self.update_job(number, |job| {
                job.tries = job.tries.saturating_add(u32::from(!is_injected(Bug::OnlyFailuresCount)));
                job.state = state;
            });
            if let Some(job) = self.job(number).cloned() {
                self.count_claim(&job.task.group, now);
                claimed.push(job);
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

    /// Acknowledges a job as done. Returns false if the fencing token is stale.
    pub fn acknowledge(&mut self, token: u64, now_ms: u64) -> bool {
        self.claimed_job(token).map(|number| self.complete(number, now_ms, None)).is_some()
    }

    /// Extends the visibility timeout of a claim to at least `until_ms`. Returns false if the fencing token is stale.
    pub fn extend(&mut self, token: u64, until_ms: u64) -> bool {
        let longer = |job: &mut Job| {
            if let State::Claimed { until_ms: end, .. } = &mut job.state {
                *end = until_ms.max(*end);
            }
        };
        self.claimed_job(token).map(|number| self.update_job(number, longer)).is_some()
    }

    /// Releases a claim. Unless the job fails for good, it is due again after `delay_ms`, or by default after the backoff. Returns false if
    /// the fencing token is stale.
    pub fn release_claim(
        &mut self,
        token: u64,
        how: ReleaseMode,
        now_ms: u64,
        delay_ms: Option<u64>,
        reason: &[u8],
    ) -> bool {
        let Some(number) = self.claimed_job(token) else { return false };
        let is_last = |job: &Job| u64::from(job.tries) >= self.settings.tries && !job.is_compensating();
        let ends = self.job(number).is_some_and(|job| match how {
            _ if job.is_cancelled => true,
            ReleaseMode::Silent => false,
            ReleaseMode::Failed => is_last(job),
            ReleaseMode::Fatal => !job.is_compensating(),
        });
        if ends {
            // The worker has stopped, so nothing has to wait for its visibility timeout.
            self.update_job(number, |job| job.state = State::Waiting);
            self.fail(number, now_ms, reason);
            return true;
        }
        let delay_ms = delay_ms.or((how == ReleaseMode::Silent).then_some(0));
        self.retry_later(number, now_ms, delay_ms, reason);
        self.update_job(number, |job| {
            job.tries = job.tries.saturating_sub(u32::from(how == ReleaseMode::Silent))
        });
        true
    }
}
