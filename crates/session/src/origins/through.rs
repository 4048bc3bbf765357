//! Write-through: the answer to a write waits until the sources of its keys have agreed.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_cluster::config::Writes;
use quorate_keyspace::{CommandError, Fate, Keyspace, keys_of};
use quorate_replica::Replica;
use tokio::sync::oneshot;

use super::{DB, Origins, queue_of};
use crate::call::Call;
use crate::connection::Connection;
use crate::node::Node;

/// Nobody waits for longer. The source hears of the write all the same.
const WAIT: Duration = Duration::from_secs(10);

const NOT_YET: CommandError = CommandError::fixed(
    "ORIGINDOWN the write is done here, and its origin has not taken it yet: it is sent until it does",
);

/// Answers a client.
pub(super) async fn write(
    node: &Rc<Node>,
    connection: &Rc<Connection>,
    args: &[Vec<u8>],
) -> Result<Vec<u8>, CommandError> {
    let line: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    let shard = node.shards.with_key(keys_of(&line).next().unwrap_or_default());
    let call = Call::write_for(connection, shard, &line).await;
    // Right behind a write, the last job of a key is its own.
    let look = |shard: &Replica| {
        let ((tell, told), at, names) = (oneshot::channel(), node.clone(), args.to_vec());
        shard.local_behind_writes(
            connection.id,
            Box::new(move |keyspace, _| {
                let jobs = at.origins.as_ref().map(|origins| jobs_for(origins, keyspace, &names));
                let _ = tell.send(jobs.unwrap_or_default());
            }),
        );
        told
    };
    let mut looks = vec![look(shard)];
    let answer = call.answer().await?;
    connection.seen.set(answer.index);
    connection.written.set(answer.index);
    if let Some(origins) = node.origins.as_ref().filter(|_| node.shards.are_several()) {
        // The same behind its part in the shard of a queue.
        let queues: BTreeSet<_> = keys_of(&line).filter_map(|key| origins.of(key)).map(queue_of).collect();
        looks.extend(queues.iter().map(|queue| look(node.shards.with_key(queue))));
    }
    let jobs = join_all(looks).await.into_iter().flatten().flatten().collect();
    let done = quorate_env::timeout(WAIT, until_done(node, jobs)).await;
    done.unwrap_or(Err(NOT_YET)).map(|()| answer.bytes)
}

/// Queues, and the numbers of jobs there.
type Jobs = Vec<(Vec<u8>, u64)>;

/// The jobs of all keys that a command may have written.
fn jobs_for(origins: &Origins, keyspace: &Keyspace, args: &[Vec<u8>]) -> Jobs {
    let of_key = |key: &Vec<u8>| {
        let queue = queue_of(origins.of(key).filter(|origin| origin.writes == Writes::Through)?);
        let (number, _) = keyspace.last_job(DB, &queue, key)?;
        Some((queue, number))
    };
    args.iter().skip(1).filter_map(of_key).collect()
}

async fn until_done(node: &Node, mut jobs: Jobs) -> Result<(), CommandError> {
    let Some(origins) = &node.origins else { return Ok(()) };
    while let Some((queue, number)) = jobs.last() {
        match node.shards.with_key(queue).with_keyspace(|k| k.fate_of_job(DB, queue, *number)) {
            Fate::Done => drop(jobs.pop()),
            Fate::Refused(why) => {
                let why = String::from_utf8_lossy(&why);
                return Err(CommandError::new(format!(
                    "ORIGINREFUSED {why}. What was written is not here any more, either"
                )));
            }
            Fate::Open => origins.applied.notified().await,
        }
    }
    Ok(())
}
