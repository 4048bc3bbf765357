//! `QADD … AFTER id`: resolves the jobs that a new job waits for.

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_data::types::queue::{DEPENDENCIES_MAX, Job, Queue};

const TOO_MANY: CommandError = CommandError::fixed("ERR a job can wait for at most 1000 jobs");
const TOO_MANY_DEPENDENTS: CommandError =
    CommandError::fixed("OVERLOADED at most 1000 jobs can wait for one job");
const NOT_COMBINED: CommandError =
    CommandError::fixed("ERR AFTER cannot be combined with REPLACE, EVERY or CRON");

/// Makes a job depend on those with these IDs. It ignores an ID that is not in the queue.
pub(super) fn resolve(
    queue: Option<&Queue>,
    job: &mut Job,
    replace: bool,
    ids: &[&[u8]],
    level: &Behaviour,
) -> Result<(), CommandError> {
    if ids.len() > DEPENDENCIES_MAX {
        return Err(TOO_MANY);
    }
    // A replaced job keeps its number, so it could wait for a job that waits for it.
    if replace || !job.schedule.is_empty() {
        return Err(NOT_COMBINED);
    }
    let Some(queue) = queue.filter(|queue| queue.duplicate_of(job).is_none()) else {
        return Ok(());
    };
    let mut inputs: Vec<u64> =
        ids.iter().filter_map(|id| Some(queue.current(id, level).last()?.number)).collect();
    inputs.sort_unstable();
    inputs.dedup();
    job.after =
        inputs.iter().copied().filter(|number| !queue.job(*number).is_some_and(Job::is_done)).collect();
    if job.after.iter().any(|number| queue.dependent_count(*number) >= DEPENDENCIES_MAX) {
        return Err(TOO_MANY_DEPENDENTS);
    }
    if level.identifies_jobs {
        job.change_details(|details| details.inputs = inputs);
    }
    Ok(())
}
