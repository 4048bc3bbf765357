//! Keeps a lost acknowledgement from removing a job that a client has requested again since the fork.
//!
//! `QADD … REPLACE` with the same payload changes only the due time of a job, so the merge of a queue takes
//! it for the same attempt.

use std::io;

use quorate_data::encodings::EncodingRules;
use quorate_data::types::queue::{Job, Queue, State};
use quorate_data::{level, rdb};
use quorate_inject::inject;
use quorate_resp::Value;

use super::{Connection, accepted, send_in_databases, words};
use crate::lost_writes::contents::shortened;
use crate::state::timelines::deferred_effects::DbKey;
use crate::state::timelines::footprint::EndedJob;

/// A merge is withheld once its transaction has been aborted this often.
const ABORTS_MAX: usize = 8;

fn decode(payload: &[u8]) -> Option<Queue> {
    let rules = EncodingRules::new([0; 16], |_| None);
    let queue = rdb::restore_queue(payload, &rules, level::behaviour(level::NEWEST)).ok()?;
    let users = vec![0; queue.owners().len()];
    Some(queue.into_queue(&users, 0))
}

/// The users of the jobs with CALL in a payload, if it is that of a queue.
pub(in crate::lost_writes) fn owners(payload: &[u8]) -> Vec<Vec<u8>> {
    let rules = EncodingRules::new([0; 16], |_| None);
    match rdb::restore_queue(payload, &rules, level::behaviour(level::NEWEST)) {
        Ok(queue) => queue.owners().iter().flatten().map(|name| name.to_vec()).collect(),
        Err(_) => Vec::new(),
    }
}

/// The jobs that a merge of these payloads ends whatever their due time is. `None` if a payload is invalid.
pub(in crate::lost_writes) fn ended_jobs(
    queue: &DbKey,
    base: &[u8],
    changed: &[u8],
) -> Option<Vec<EndedJob>> {
    let base = decode(base)?;
    let changed = decode(changed)?;

    let is_ended = |job: &&Job| !job.is_finished() && changed.job(job.number).is_none_or(Job::is_done);
    // A job without a name is repeated only in a queue that was deleted and created again.
    let is_repeatable = |job: &&Job| {
        job.schedule.is_empty()
            && job.request.is_none()
            && (!job.name.is_empty() || job.state == State::Waiting)
    };
    let jobs = base.jobs_from(0).filter(is_ended).filter(is_repeatable).map(|job| EndedJob {
        queue: queue.clone(),
        number: job.number,
        id: job.id(),
        tries: job.tries,
        due_ms: job.due_ms,
    });
    Some(jobs.collect())
}

/// Why a merge must not end these jobs. `aborts` counts its earlier transactions.
pub(super) fn conflicts(
    cluster: &mut dyn Connection,
    jobs: &[EndedJob],
    aborts: usize,
) -> io::Result<Vec<String>> {
    inject!(ReplayRemovesReplacedJob => return Ok(Vec::new()));

    // A busy queue has usually completed them, and is then not watched.
    let open = open_jobs(cluster, jobs)?;
    if open.is_empty() {
        return Ok(Vec::new());
    }
    if aborts >= ABORTS_MAX {
        return Ok(vec!["clients keep changing its queue, and may replace a job that it ends".into()]);
    }

    let watches = open.iter().map(|open| &open.job.queue).map(|(db, key)| (*db, words(&[b"WATCH", key])));
    for reply in send_in_databases(cluster, watches)? {
        accepted(reply)?;
    }

    // A client may have replaced a job before the WATCH, so the jobs are read again.
    let mut reasons = Vec::new();
    for OpenJob { job, has_other_due_time } in open_jobs(cluster, jobs)? {
        if has_other_due_time {
            let (_, queue) = &job.queue;
            reasons.push(format!(
                "job {} of queue {} may have been requested again since the fork",
                shortened(&job.id),
                shortened(queue)
            ));
        }
    }
    Ok(reasons)
}

/// A job that the cluster still has with the same number of attempts, so that a merge would end it.
struct OpenJob<'a> {
    job: &'a EndedJob,
    has_other_due_time: bool,
}

fn open_jobs<'a>(cluster: &mut dyn Connection, jobs: &'a [EndedJob]) -> io::Result<Vec<OpenJob<'a>>> {
    let query = |job: &EndedJob| {
        let (db, queue) = &job.queue;
        (*db, words(&[b"QINFO", queue, b"ID", Job::uid(job.number).as_bytes()]))
    };

    let mut open = Vec::new();
    for (job, reply) in jobs.iter().zip(send_in_databases(cluster, jobs.iter().map(query))?) {
        // The merge reports this itself.
        if reply.as_error().is_some_and(|why| why.starts_with("WRONGTYPE")) {
            continue;
        }
        let reply = accepted(reply)?;
        let field = |name| reply.as_array()?.chunks(2).find(|pair| pair[0].as_str() == Some(name))?.get(1);

        let is_open = field("id").and_then(Value::as_bytes) == Some(&job.id)
            && field("tries").and_then(Value::as_int) == Some(job.tries.into())
            && field("state").and_then(Value::as_str) != Some("done");
        if is_open {
            let has_other_due_time = field("due-ms").and_then(Value::as_int) != Some(job.due_ms as i64);
            open.push(OpenJob { job, has_other_due_time });
        }
    }
    Ok(open)
}
