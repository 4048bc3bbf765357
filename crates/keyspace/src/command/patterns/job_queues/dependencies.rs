//! `QADD … AFTER id`: resolves the jobs that a new job waits for.

use quorate_data::error::CommandError;
use quorate_data::types::queue::{DEPENDENCIES_MAX, Job, Queue};

const TOO_MANY: CommandError = CommandError::fixed("ERR a job can wait for at most 1000 jobs");
const TOO_MANY_DEPENDENTS: CommandError =
    CommandError::fixed("OVERLOADED at most 1000 jobs can wait for one job");
const NOT_COMBINED: CommandError =
    CommandError::fixed("ERR AFTER cannot be combined with REPLACE, EVERY or CRON");

/// The sorted numbers of the jobs with these IDs that have not completed.
pub(super) fn resolve(
    queue: Option<&Queue>,
    job: &Job,
    replace: bool,
    ids: &[&[u8]],
) -> Result<Box<[u64]>, CommandError> {
    if ids.len() > DEPENDENCIES_MAX {
        return Err(TOO_MANY);
    }
    // A replaced job keeps its number, so it could wait for a job that waits for it.
    if replace || !job.schedule.is_empty() {
        return Err(NOT_COMBINED);
    }
    let Some(queue) = queue.filter(|queue| queue.duplicate_of(job).is_none()) else {
        return Ok(Box::default());
    };
    let mut numbers: Vec<u64> = ids.iter().filter_map(|id| queue.dependency(id)).collect();
    numbers.sort_unstable();
    numbers.dedup();
    if numbers.iter().any(|number| queue.dependent_count(*number) >= DEPENDENCIES_MAX) {
        return Err(TOO_MANY_DEPENDENTS);
    }
    Ok(numbers.into())
}
