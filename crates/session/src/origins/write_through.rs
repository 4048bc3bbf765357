//! Write-through: the reply to a write waits until the origins of its keys have accepted it.
//!
//! A job that has left its queue was accepted only if the shard of the queue has recorded no loss since the
//! write. Whenever that is not certain, the reply is an error.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use quorate_cluster::config::WritePolicy;
use quorate_keyspace::command::{self, Nested};
use quorate_keyspace::number::parse_i64;
use quorate_keyspace::{CommandError, JobStatus, Keyspace, WriteLoss, keys_of};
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
const UNKNOWN: CommandError = CommandError::fixed(
    "ORIGINDOWN the write was applied, but whether its origin has accepted it is unknown",
);
const UNREACHABLE: CommandError =
    CommandError::fixed("ORIGINDOWN the command was not applied: the leader of a shard does not answer");

/// The write of one key.
#[derive(Clone)]
struct KeyWrite {
    key: Vec<u8>,
    queue: Vec<u8>,
    /// The shard of the queue before the write.
    shard: Replica,
    /// The first entry of that shard that can have lost the write.
    since: u64,
    /// The number of its job, or of a later job of the key.
    job: Option<u64>,
}

/// Executes a write, and returns its reply once the origins have accepted it.
pub(super) async fn write(
    node: &Rc<Node>,
    connection: &Rc<Connection>,
    args: &[Vec<u8>],
) -> Result<Vec<u8>, CommandError> {
    let Some(origins) = &node.origins else { return Err(UNREACHABLE) };
    let line: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();

    // In this order, an earlier attempt is either found, or its losses are still to come.
    let mut writes = key_writes(node, origins, &line).await.or(Err(UNREACHABLE))?;
    let is_repeated = is_repeated(node, &line).await.or(Err(UNREACHABLE))?;

    let shard = node.shards.with_key(keys_of(&line).next().unwrap_or_default());
    let call = Call::write_for(connection, shard, &line).await;
    let mut lookups = vec![find_jobs(shard, connection, &writes)];
    let answer = call.answer().await?;
    connection.position.seen.set(answer.index);
    connection.position.written.set(answer.index);

    if node.shards.is_multi_shard() {
        // With several shards, also check each queue's shard, after the commit at that participant.
        let queues = BTreeSet::from_iter(writes.iter().map(|write| &write.queue));
        lookups
            .extend(queues.iter().map(|queue| find_jobs(node.shards.with_key(queue), connection, &writes)));
    }
    for (at, found) in join_all(lookups).await.into_iter().flatten().flatten() {
        if writes[at].job.is_none() {
            writes[at] = found;
        }
    }

    let accepted = quorate_env::timeout(ORIGIN_TIMEOUT, async {
        for write in &mut writes {
            if write.job.is_none() {
                let job = write.shard.last_job(DB, write.queue.clone(), write.key.clone()).await;
                write.job = job.or(Err(NOT_YET))?.map(|(number, _)| number);
            }
        }
        for write in &writes {
            write.until_accepted(origins, is_repeated).await?;
        }
        Ok(())
    });
    accepted.await.unwrap_or(Err(NOT_YET)).map(|()| answer.bytes)
}

/// Whether a shard can be asked for its losses and ONCE results. The leader of a shard that this node does
/// not host may be a release without these queries.
fn reports_losses(shard: &Replica) -> bool {
    !shard.is_non_hosting() || shard.with_keyspace(|k| k.level().protects_origins)
}

/// The keys of a command that have an origin with write-through, before the command is executed.
async fn key_writes(node: &Node, origins: &Origins, line: &[&[u8]]) -> Result<Vec<KeyWrite>, CommandError> {
    let mut writes = Vec::new();
    let mut indexes = BTreeMap::new();
    for key in keys_of(line) {
        let Some(origin) = origins.of(key).filter(|origin| origin.writes == WritePolicy::Through) else {
            continue;
        };

        let queue = queue_of(origin);
        if !indexes.contains_key(&queue) {
            let shard = node.shards.with_key(&queue).clone();
            let index = if reports_losses(&shard) { shard.before_write(None).await?.0 } else { 0 };
            indexes.insert(queue.clone(), (shard, index));
        }
        let (shard, index) = indexes[&queue].clone();
        writes.push(KeyWrite { key: key.to_vec(), queue, shard, since: index + 1, job: None });
    }
    Ok(writes)
}

/// Whether a command is a ONCE request that has been applied before.
async fn is_repeated(node: &Node, line: &[&[u8]]) -> Result<bool, CommandError> {
    let is_once = command::resolve(line).is_ok_and(|command| command.nested == Nested::Once);
    let number = |at: usize| u64::try_from(parse_i64(line.get(at)?)?).ok();
    let Some(request) = number(1).zip(number(2)).filter(|_| is_once) else { return Ok(false) };

    let shards = Vec::from_iter(node.shards.all().iter().filter(|shard| reports_losses(shard)).cloned());
    let answers = try_join_all(shards.iter().map(|shard| shard.before_write(Some(request)))).await?;
    Ok(answers.iter().any(|(_, has_result)| *has_result))
}

/// Looks up the jobs behind the writes of a connection. Directly after a write, the latest job of each key is
/// that write's job. The result has the writes with a job, and their positions.
fn find_jobs(
    shard: &Replica,
    connection: &Connection,
    writes: &[KeyWrite],
) -> oneshot::Receiver<Vec<(usize, KeyWrite)>> {
    let (sender, receiver) = oneshot::channel();
    let (writes, found_in) = (writes.to_vec(), shard.clone());
    let find = move |keyspace: &Keyspace, index: u64| {
        let with_job = writes.into_iter().enumerate().filter_map(|(at, write)| {
            let (number, _) = keyspace.last_job(DB, &write.queue, &write.key)?;
            Some((at, KeyWrite { shard: found_in.clone(), since: index, job: Some(number), ..write }))
        });
        let _ = sender.send(with_job.collect());
    };
    shard.local_behind_writes(connection.id, Box::new(find));
    receiver
}

fn refused(why: &[u8]) -> CommandError {
    let why = String::from_utf8_lossy(why);
    CommandError::new(format!("ORIGINREFUSED {why}. What was written is not here any more, either"))
}

impl KeyWrite {
    /// Waits until the origin has accepted this write or a later one. Without a job, the command has not
    /// changed a string, or the job has already ended.
    async fn until_accepted(&self, origins: &Origins, is_repeated: bool) -> Result<(), CommandError> {
        let Self { key, queue, shard, since, job } = self;
        loop {
            let applied = origins.applied.notified();
            let status = match job {
                Some(number) => shard.job_status(DB, queue.clone(), *number).await.or(Err(NOT_YET))?,
                None if is_repeated => return Err(UNKNOWN),
                None => JobStatus::Done,
            };
            // The losses are read second, so they include the entry that has ended the job.
            let loss = match reports_losses(shard) {
                true => {
                    shard.origin_loss(DB, queue.clone(), key.clone(), *job, *since).await.or(Err(NOT_YET))?
                }
                false => None,
            };

            match (loss, status) {
                (Some(WriteLoss::Rejected(why)), _) | (None, JobStatus::Failed(why)) => {
                    return Err(refused(&why));
                }
                (Some(WriteLoss::Unknown), _) => return Err(UNKNOWN),
                (None, JobStatus::Done) => return Ok(()),
                (None, JobStatus::Open) => applied.await,
            }
        }
    }
}
