//! Jobs with CALL, which the server executes.

use super::{Job, Queue, QueueTime, State};

/// The retry delay for a command that the server could not execute.
const CALL_RETRY_MS: u64 = 1000;

/// The result of executing the command of a job with CALL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallResult {
    /// The command succeeded.
    Done,
    /// The command failed with this error.
    Failed(Vec<u8>),
    /// The job's user is disabled or lacks a permission.
    Paused {
        /// A fingerprint of the user's permissions, as in [`State::Paused`].
        permissions: u64,
        /// The reason that QINFO reports.
        reason: Vec<u8>,
    },
    /// The command cannot run now, for lack of memory or replicas.
    RetryLater,
    /// The command needs a cross-shard transaction. The job is due again after 1 s unless that has run by
    /// then.
    CrossShard,
}

impl Queue {
    /// The next due job with CALL.
    #[must_use]
    pub fn due_call(&self, now: QueueTime) -> Option<&Job> {
        let due = self.calls.get(0).filter(|(due, _)| *due <= now.ms && !self.settings.is_paused);
        due.and_then(|(_, number)| self.job(*number))
    }

    /// Marks a job as running before the server executes its command, which may use this queue.
    pub fn start_call(&mut self, number: u64) {
        if self.job(number).is_some_and(|job| job.state == State::Waiting && job.task.caller.is_some()) {
            self.update_job(number, |job| job.state = State::Running);
        }
    }

    /// Records the result of a job that is marked as running. Nothing happens if its command has cancelled
    /// the job or replaced the queue.
    pub fn finish_call(&mut self, number: u64, now_ms: u64, called: CallResult) {
        if self.job(number).is_some_and(|job| job.state == State::Running) {
            self.update_job(number, |job| job.state = State::Waiting);
            self.record_call_result(number, now_ms, called);
        }
    }

    /// Records the result of a job's command.
    pub fn record_call_result(&mut self, number: u64, now_ms: u64, called: CallResult) {
        let Some(is_compensating) =
            self.job(number).filter(|job| !job.is_finished()).map(Job::is_compensating)
        else {
            return;
        };
        match called {
            CallResult::Done => self.complete(number, now_ms, None),
            CallResult::Failed(error) if is_compensating => {
                self.update_job(number, |job| job.tries = job.tries.saturating_add(1));
                self.retry_later(number, now_ms, None, &error);
                self.update_job(number, |job| job.due_ms = job.due_ms.max(now_ms + CALL_RETRY_MS));
            }
            CallResult::Failed(error) => self.fail(number, now_ms, &error),
            CallResult::Paused { permissions, reason } => {
                self.update_job(number, |job| {
                    (job.state, job.reason) = (State::Paused { permissions }, reason.into());
                    // It may have been postponed for a cross-shard transaction.
                    job.due_ms = job.due_ms.min(now_ms);
                });
            }
            CallResult::CrossShard => self.update_job(number, |job| job.due_ms = now_ms + CALL_RETRY_MS),
            CallResult::RetryLater => {
                self.retry_later(number, now_ms, Some(CALL_RETRY_MS), b"short of memory or of replicas")
            }
        }
    }
}
