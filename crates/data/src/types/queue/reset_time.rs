//! Moves a queue back in time, after the time of the log was wrong.

use super::rate_limit::{GroupWindow, QueueWindow};
use super::reserved::Reservation;
use super::{Job, Queue, Schedule, State};

/// A change of the log's time to an earlier one.
#[derive(Clone, Copy)]
struct Reset {
    from_ms: u64,
    to_ms: u64,
}

impl Reset {
    /// The new end of a timeout, which keeps the time that it had left.
    fn timeout(self, end_ms: u64) -> u64 {
        end_ms.min(self.to_ms + end_ms.saturating_sub(self.from_ms))
    }

    fn due_ms(self, job: &Job) -> u64 {
        let is_retry = job.tries > 0 || job.is_compensating();
        if job.due_ms <= self.from_ms || is_retry {
            return self.timeout(job.due_ms);
        }
        // A job without a schedule may have been added for an absolute time, and must not run before it.
        let next_run = Schedule::parse(&job.schedule).and_then(|schedule| schedule.next(self.to_ms));
        next_run.map_or(job.due_ms, |next_ms| next_ms.min(job.due_ms))
    }

    fn apply(self, job: &mut Job) {
        // WITHIN counts from the due time.
        let due_ms = self.due_ms(job);
        if job.expires_at_ms >= job.due_ms {
            job.expires_at_ms -= job.due_ms - due_ms;
        }
        job.due_ms = due_ms;

        match &mut job.state {
            State::Claimed { until_ms, .. } => *until_ms = self.timeout(*until_ms),
            State::Ended { since_ms, .. } => *since_ms = self.to_ms.min(*since_ms),
            _ => {}
        }
    }
}

impl Queue {
    /// Adapts the queue to a log whose time goes back from `from_ms` to `to_ms`. Due jobs stay due, timeouts
    /// keep the time that they have left, and schedules continue from `to_ms`. Other delayed jobs keep their
    /// due time.
    pub fn reset_time(&mut self, from_ms: u64, to_ms: u64) {
        let reset = Reset { from_ms, to_ms };

        // Otherwise every job that is added with a delay would count as ready.
        let ready = self.waiting.position(|order| *order <= self.ready_to);
        for (_, number) in Vec::from_iter(self.waiting.range(0..ready).copied()) {
            let job = self.job(number).expect("every index entry refers to a job");
            let (group, claim_order) = (job.task.group.clone(), job.claim_order());
            self.groups.remove_ready(&group, claim_order);
        }
        self.ready_to = (0, 0);
        self.checked_until_ms = 0;

        for number in Vec::from_iter(self.jobs.iter().map(|job| job.number)) {
            self.update_job(number, |job| reset.apply(job));
        }
        for reservation in std::mem::take(&mut self.reserved).iter_from(0) {
            let until_ms = reset.timeout(reservation.until_ms);
            self.reserved.insert(Reservation { until_ms, ..reservation.clone() });
        }

        self.window = QueueWindow::default();
        self.groups.set_window(GroupWindow::default());
    }
}
