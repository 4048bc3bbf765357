//! Cross-shard transactions: two-phase commit, lock contention and lock resolution.
//!
//! This crate executes the commands, scripts and MULTI/EXEC transactions whose keys are in several shards.
//! The *gateway node*, which the client is connected to, drives each transaction:
//!
//! 1. **Prepare.** It locks the keys through the Raft log of each participating shard. The first shard locked
//!    is the *coordinator shard*.
//! 2. **Execute.** It runs the commands in a [`Workspace`](quorate_keyspace::Workspace), on the locked keys.
//!    This yields the replies and the writes of each participant.
//! 3. **Commit.** It writes the *commit record* to the coordinator shard. That entry is the commit point. The
//!    other participants then apply their writes and release their locks.
//!
//! **Lock contention.** No transaction waits while it holds a lock, so there are no deadlocks (R32). On a
//! conflict it releases all its locks, backs off and retries. A released key goes to the oldest transaction
//! that was refused it (R33). A command that cannot get its locks within `write-timeout` fails with
//! `CLUSTERDOWN HELD`.
//!
//! **Lock resolution.** Locks never expire (R25). If a gateway node fails, the leader of each locked shard
//! asks the coordinator shard for the outcome, and then commits or aborts.
//!
//! | module | contents |
//! |---|---|
//! | `gateway` | the state of the gateway node, and what it needs from the connection layer |
//! | `request` | a client's request, its execution in the workspace, and its buffered replies |
//! | `execute` | the retry loop: lock, execute, commit, reply |
//! | [`two_phase_commit`] | the messages to the shards: prepare, commit record, commit at a participant, abort |
//! | `shared_locks` | pipelines over several logs, which need order but no isolation |
//! | `lock_queue` | queues the transactions of one node that contend for the same keys |
//! | `resolve_locks` | resolves the locks of failed gateway nodes; runs the cross-shard commands of jobs; reports the gaps of captures |
//! | [`read`] | optimistic reads that take no locks, WATCH, and the read barrier |
//! | `spread_read` | optimistic reads of shards that this node does not host |
//! | [`remote_read`] | fetches small values from such shards, and has their leaders execute the commands on large ones |
//! | `blocking` | blocking commands on keys of several shards |
//! | `load_keys` | stores the keys of a restore in a running cluster |
//! | `consistent_cut` | a view of all shards at one instant |
//! | `log_locks` | locks a log while its cluster version is raised |

pub(crate) mod blocking;
pub(crate) mod consistent_cut;
pub(crate) mod execute;
mod gateway;
mod load_keys;
pub(crate) mod lock_queue;
mod log_locks;
pub mod read;
pub mod remote_read;
pub(crate) mod request;
pub(crate) mod resolve_locks;
mod shared_locks;
mod spread_read;
pub mod two_phase_commit;

use std::rc::Rc;

use quorate_keyspace::ShardSet;
use quorate_keyspace::batch::{BatchBuilder, only_element};
use quorate_replica::{Client, Rerouted, Transaction};
use tokio::task::spawn_local;

use request::Request;

pub use consistent_cut::{with_consistent_cut, with_locked_cut};
pub use gateway::{Gateway, Host, TxnState};
pub use load_keys::load_keys;
pub use read::{read_barrier, watch};
pub use resolve_locks::resolve_all_locks;
pub use shared_locks::{PipelinePart, execute_pipeline};

/// Starts the background tasks: lock resolution, pipelines, waking of blocked clients, locks for upgrades,
/// and counting of evictable keys.
pub fn spawn_tasks(node: &Rc<Gateway>) {
    spawn_local(resolve_locks::run_lock_resolver(node.clone()));
    spawn_local(shared_locks::run_pipelines(node.clone()));
    spawn_local(blocking::wake_blocked_clients(node.clone()));
    spawn_local(log_locks::serve_log_locks(node.clone()));
    let node = node.clone();
    spawn_local(async move { node.shards.count_while_full().await });
}

/// Executes a batch of commands atomically. Each command gets its own reply.
pub fn execute_batch(node: Rc<Gateway>, client: Rc<dyn Client>, commands: BatchBuilder, are_reads: bool) {
    let request = Request::new(node, client, commands.finish_alone(), Vec::new());
    spawn_local(run(request, are_reads));
}

/// Tries once to execute a batch of reads without locks. Returns false if the client has no reply.
pub async fn try_reads(node: Rc<Gateway>, client: Rc<dyn Client>, commands: BatchBuilder) -> bool {
    let request = Request::new(node, client, commands.finish_alone(), Vec::new());
    matches!(read::run_up_to(&request, 1).await, read::ReadResult::Replied)
}

/// Executes a request and replies. One that only reads first tries without locks.
async fn run(request: Rc<Request>, only_reads: bool) {
    if only_reads && matches!(read::run(&request).await, read::ReadResult::Replied) {
        return;
    }
    execute::run(request).await;
}

/// Executes a command that `shard` has rerouted, in the right shard or across shards. Then resumes the
/// commands pipelined behind it.
pub async fn execute_rerouted(node: Rc<Gateway>, shard: usize, rerouted: Rerouted) {
    let needed_shards = only_element(&rerouted.payload).shard_set(&node.shards.slot_map());
    match needed_shards {
        ShardSet::One(other) if other != shard => {
            node.shards.opened()[other].resubmit(rerouted.into_pipeline())
        }
        ShardSet::One(_) if shared_locks::may_take(&node, &rerouted) => {
            let rest = shared_locks::execute_rerouted(&node, shard, rerouted).await;
            node.shards.opened()[shard].resubmit(rest);
        }
        _ => {
            let since = rerouted.since();
            let Rerouted { client, payload, locals, rest, .. } = rerouted;
            let request = Request::new(node.clone(), client, payload, locals);
            // The time that the command has spent in the shard counts against its timeout.
            request.start_timeout_at(since);
            execute::run(request).await;

            // Only after the reply, so that the connection's commands keep their order (R40).
            node.shards.opened()[shard].resubmit(rest.restart_timeout());
        }
    }
}

/// Executes a MULTI/EXEC transaction that touches several shards. One that only reads first tries without
/// locks.
pub async fn exec(node: Rc<Gateway>, client: Rc<dyn Client>, transaction: Transaction, only_reads: bool) {
    let (payload, locals) = transaction.into_payload(client.user()).await;
    run(Request::new(node, client, payload, locals), only_reads).await;
}
