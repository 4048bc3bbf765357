//! The results and the progress that workers report.
//!
//! A job that completes with a result stays in its queue as a finished job, until it is older than `RETAIN`
//! or is beyond the `KEEP` limit. It stays longer while a job that depends on it may still run.

use quorate_inject::{Bug, is_injected};

use super::index::numbers_at;
use super::{BATCH_SIZE, Job, Queue, QueueTime};

/// The size limit of a progress report.
pub const PROGRESS_BYTES_MAX: usize = 4096;

/// Results expire at multiples of this time, so that an idle queue needs few log entries to remove them.
const EXPIRY_STEP_MS: u64 = 1000;

/// Whether a dependent could miss this result. The client packages store `null` for a handler that returns
/// nothing.
pub(super) fn has_content(result: &[u8]) -> bool {
    !matches!(result, b"" | b"null")
}

impl Queue {
    /// Acknowledges a job as done, and stores its result. Returns false if the fencing token is stale.
    pub fn acknowledge_with(&mut self, token: u64, now_ms: u64, result: &[u8]) -> bool {
        let Some(number) = self.claimed_job(token) else { return false };
        self.complete(number, now_ms, Some(result));
        true
    }

    /// Stores the progress of a claimed job. Returns false if the fencing token is stale.
    pub fn report_progress(&mut self, token: u64, progress: &[u8]) -> bool {
        let number = self.claimed_job(token);
        number.map(|number| self.update_job(number, |job| job.progress = progress.into())).is_some()
    }

    /// The number of completed jobs that are kept for their results.
    #[must_use]
    pub fn result_count(&self) -> usize {
        self.results.len() + self.retained
    }

    /// Whether a job that may still run depends on this one.
    pub(super) fn has_readers(&self, number: u64) -> bool {
        numbers_at(&self.readers, number).next().is_some() && !is_injected(Bug::NeededResultIsDropped)
    }

    /// Removes a finished job whose retention has ended, unless another job needs its result.
    pub(super) fn end_retention(&mut self, number: u64) {
        if self.has_readers(number) && self.job(number).is_some_and(Job::is_done) {
            // Without inputs, its removal cannot recurse through a chain of results.
            self.update_job(number, |job| {
                job.change_details(|details| (details.is_retained, details.inputs) = (true, Vec::new()))
            });
        } else {
            self.remove(number);
        }
    }

    /// Removes those of these results that were kept only for a job that no longer needs them.
    pub(super) fn release_inputs(&mut self, inputs: &[u64]) {
        for input in inputs {
            if self.job(*input).is_some_and(|job| job.details().is_retained) && !self.has_readers(*input) {
                self.remove(*input);
            }
        }
    }

    /// The time at which the oldest result expires, and the number of its job.
    pub(super) fn next_result_expiry(&self) -> Option<(u64, u64)> {
        let (since_ms, number) = self.results.get(0).filter(|_| !is_injected(Bug::ResultsNeverExpire))?;
        let end_ms = since_ms.saturating_add(self.settings.retain_ms);
        Some((end_ms.div_ceil(EXPIRY_STEP_MS).saturating_mul(EXPIRY_STEP_MS), *number))
    }

    /// Removes one batch of expired results.
    pub(super) fn expire_results(&mut self, now: QueueTime) {
        for _ in 0..BATCH_SIZE {
            let expired = self.next_result_expiry().filter(|(end_ms, _)| *end_ms <= now.ms);
            let Some((_, number)) = expired else { break };
            self.end_retention(number);
        }
    }
}
