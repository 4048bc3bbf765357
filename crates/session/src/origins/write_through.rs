//! Write-through: the reply to a write waits until the origins of its keys have accepted it.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_cluster::config::WritePolicy;
use quorate_keyspace::{CommandError, JobStatus, Keyspace, keys_of};
use quorate_replica::Replica;
use tokio::sync::oneshot;

use super::{DB, Origins, queue_of};
use crate::connection::Connection;
use crate::node::Node;
use crate::node::call::Call;

/// How long a client waits for the origin. After that the write is still sent.
const ORIGIN_TIMEOUT: Duration = Duration::from_secs(10);

const NOT_YET: CommandError = CommandError::fixed(
    "ORIGINDOWN the write is done here, and its origin has not taken it yet: it is sent until it does",
);

/// Executes a write, and returns its reply once the origins have accepted it.
pub(super) async fn write(
    node: &Rc<Node>,
    connection: &Rc<Connection>,
    args: &[Vec<u8>],
) -> Result<Vec<u8>, CommandError> {
    let line: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    let shard = node.shards.with_key(keys_of(&line).next().unwrap_or_default());
    let call = Call::write_for(connection, shard, &line).await;
    // Directly after a write, the latest job of each key is that write's job.
    let find_jobs = |shard: &Replica| {
        let ((sender, receiver), at, names) = (oneshot::channel(), node.clone(), args.to_vec());
        shard.local_behind_writes(
            connection.id,
            Box::new(move |keyspace, _| {
                let jobs = at.origins.as_ref().map(|origins| jobs_for(origins, keyspace, &names));
                let _ = sender.send(jobs.unwrap_or_default());
            }),
        );
        receiver
    };
    let mut lookups = vec![find_jobs(shard)];
    let answer = call.answer().await?;
    connection.position.seen.set(answer.index);
    connection.position.written.set(answer.index);
    if let Some(origins) = node.origins.as_ref().filter(|_| node.shards.is_multi_shard()) {
        // With several shards, also check each queue's shard, after the commit at that participant.
        let queues: BTreeSet<_> = keys_of(&line).filter_map(|key| origins.of(key)).map(queue_of).collect();
        lookups.extend(queues.iter().map(|queue| find_jobs(node.shards.with_key(queue))));
    }
    let mut jobs: Jobs = join_all(lookups).await.into_iter().flatten().flatten().collect();
    let done = quorate_env::timeout(ORIGIN_TIMEOUT, async {
        jobs.extend(remote_jobs(node, &line).await?);
        until_done(node, jobs).await
    });
    done.await.unwrap_or(Err(NOT_YET)).map(|()| answer.bytes)
}

/// The jobs of a command's keys in the queues that this node does not host.
async fn remote_jobs(node: &Node, line: &[&[u8]]) -> Result<Jobs, CommandError> {
    let mut jobs = Vec::new();
    for key in keys_of(line) {
        let origin = node.origins.as_ref().and_then(|origins| origins.of(key));
        let queue = origin.filter(|origin| origin.writes == WritePolicy::Through).map(queue_of);
        if let Some(queue) = queue.filter(|queue| node.shards.with_key(queue).is_non_hosting()) {
            let job = node.shards.with_key(&queue).last_job(DB, queue.clone(), key.to_vec()).await;
            jobs.extend(job.or(Err(NOT_YET))?.map(|(number, _)| (queue, number)));
        }
    }
    Ok(jobs)
}

/// Jobs, each as its queue and its number.
type Jobs = Vec<(Vec<u8>, u64)>;

/// The jobs of all keys that a command may have written.
fn jobs_for(origins: &Origins, keyspace: &Keyspace, args: &[Vec<u8>]) -> Jobs {
    let of_key = |key: &Vec<u8>| {
        let queue = queue_of(origins.of(key).filter(|origin| origin.writes == WritePolicy::Through)?);
        let (number, _) = keyspace.last_job(DB, &queue, key)?;
        Some((queue, number))
    };
    args.iter().skip(1).filter_map(of_key).collect()
}

async fn until_done(node: &Node, mut jobs: Jobs) -> Result<(), CommandError> {
    let Some(origins) = &node.origins else { return Ok(()) };
    while let Some((queue, number)) = jobs.last() {
        let applied = origins.applied.notified();
        match node.shards.with_key(queue).job_status(DB, queue.clone(), *number).await.or(Err(NOT_YET))? {
            JobStatus::Done => drop(jobs.pop()),
            JobStatus::Failed(why) => {
                let why = String::from_utf8_lossy(&why);
                return Err(CommandError::new(format!(
                    "ORIGINREFUSED {why}. What was written is not here any more, either"
                )));
            }
            JobStatus::Open => applied.await,
        }
    }
    Ok(())
}
