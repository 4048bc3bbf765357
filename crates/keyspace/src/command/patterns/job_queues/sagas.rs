//! Sagas: QSAGA adds a job of several steps. If a step fails, the compensations (UNDO) run in reverse order.

use quorate_data::error::CommandError;
use quorate_data::types::queue::{Job, Saga, Step, Task};

use super::{Adding, Outcome, TEXT_BYTES_MAX, TOO_LONG, YEAR_MS, add, is, number};
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;

const STEPS_MAX: usize = 100;
const TOO_MANY: CommandError = CommandError::fixed("ERR a saga has at most 100 steps");

/// `QSAGA key id STEP job [CALL] [GROUP name] [WITHIN ms] [UNDO job [CALL] [GROUP name]] [STEP …]`
pub(crate) fn qsaga(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let (key, id) = (ctx.arg(1), ctx.arg(2));
    let steps = parse(ctx.args.get(3..).unwrap_or_default(), ctx.keyspace.caller)?;
    let tasks = || steps.iter().flat_map(|step| [Some(&step.task), step.compensation.as_ref()]).flatten();
    if id.len() + tasks().map(|task| task.text.len() + task.group.len()).sum::<usize>() > TEXT_BYTES_MAX {
        return Err(TOO_LONG);
    }
    tasks()
        .filter(|task| task.caller.is_some())
        .try_for_each(|task| ctx.keyspace.check_new_job(&task.text))?;
    if id.is_empty() {
        return Err(CommandError::SYNTAX);
    }
    if ctx.get_queue(key)?.is_some_and(|queue| queue.has_saga(id)) {
        reply.null();
        return Ok(());
    }
    let (first, within_ms) = (steps[0].task.clone(), steps[0].within_ms);
    let saga = Some(Box::new(Saga { steps, ..Saga::default() }));
    let job = Job { within_ms, saga, ..Job::new(id, first, ctx.time_ms()) };
    add(ctx, key, job, Adding::default(), reply)
}

fn parse(words: &[&[u8]], caller: u64) -> Result<Vec<Step>, CommandError> {
    let mut steps: Vec<Step> = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let mut value = || words.next().copied().ok_or(CommandError::SYNTAX);
        if is(word, "STEP") {
            steps.push(Step { task: Task { text: value()?.into(), ..Task::default() }, ..Step::default() });
            continue;
        }
        let step = steps.last_mut().ok_or(CommandError::SYNTAX)?;
        match word {
            word if is(word, "UNDO") && step.compensation.is_none() => {
                step.compensation = Some(Task { text: value()?.into(), ..Task::default() });
            }
            word if is(word, "CALL") => {
                step.compensation.as_mut().unwrap_or(&mut step.task).caller = Some(caller)
            }
            word if is(word, "GROUP") => {
                step.compensation.as_mut().unwrap_or(&mut step.task).group = value()?.into();
            }
            word if is(word, "WITHIN") && step.compensation.is_none() => {
                step.within_ms = number(value()?, YEAR_MS)?
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    match steps.len() {
        0 => Err(CommandError::SYNTAX),
        1..=STEPS_MAX => Ok(steps),
        _ => Err(TOO_MANY),
    }
}
