//! `QADD … AFTER id`: resolves the jobs that a new job waits for.

use std::collections::BTreeSet;

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_data::types::queue::{DEPENDENCIES_MAX, Job, Queue};

const TOO_MANY: CommandError = CommandError::fixed("ERR a job can wait for at most 1000 jobs");
const TOO_MANY_DEPENDENTS: CommandError =
    CommandError::fixed("OVERLOADED at most 1000 jobs can wait for one job");
const NOT_COMBINED: CommandError =
    CommandError::fixed("ERR AFTER cannot be combined with REPLACE, EVERY or CRON");
const FOREIGN_UID: CommandError =
    CommandError::fixed("ERR AFTER names a UID that no job of this queue has had");

/// Makes a job depend on those with these IDs.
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
    if queue.is_some_and(|queue| queue.duplicate_of(job).is_some()) {
        return Ok(());
    }
    let mut inputs = Vec::new();
    for id in ids {
        inputs.extend(find(queue, id, level)?);
    }
    let Some(queue) = queue else { return Ok(()) };

    let mut seen = BTreeSet::new();
    inputs.retain(|number| seen.insert(*number));
    job.after = seen.iter().copied().filter(|number| !queue.job(*number).is_some_and(Job::is_done)).collect();
    if job.after.iter().any(|number| queue.dependent_count(*number) >= DEPENDENCIES_MAX) {
        return Err(TOO_MANY_DEPENDENTS);
    }
    if level.identifies_jobs {
        let inputs = if level.checks_dependencies { inputs } else { Vec::from_iter(seen) };
        job.change_details(|details| details.inputs = inputs);
    }
    Ok(())
}

/// The number of the job that an ID names, or `None` if it counts as completed. The number of a lost job
/// makes the dependent fail.
fn find(queue: Option<&Queue>, id: &[u8], level: &Behaviour) -> Result<Option<u64>, CommandError> {
    if let Some(job) = queue.and_then(|queue| queue.current(id, level).last()) {
        return Ok(Some(job.number));
    }
    if !level.checks_dependencies {
        return Ok(None);
    }

    // An ID that is neither a UID nor generated is a deduplication key, which need not have had a job.
    let Some(number) = Queue::number_in_uid(id) else {
        return Ok(queue.and_then(|queue| queue.lost_with_generated_id(id)));
    };
    let queue = queue.filter(|queue| queue.has_assigned(number)).ok_or(FOREIGN_UID)?;
    Ok(queue.may_have_lost(number).then_some(number))
}
