//! Creates the data directory of a new cluster from a restored keyspace.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use quorate_bus::secret::Secret;
use quorate_env::{Env, wall_ms};
use quorate_keyspace::{Keyspace, START_PREFIX};
use quorate_log::{Log, Options, ShardId};

use super::predecessor::Predecessor;
use super::unsafe_recovery::{NewCluster, SEGMENT_BYTES, append_only_voter, close_trusted, only_voter};
use crate::durable::durable;
use crate::identity::Identity;
use crate::identity::timeline::fork_term;
use crate::snapshot::{READ_BYTES, SnapshotStore};
use crate::types::{Membership, NodeId, SnapshotMeta, StoredMembership, log_id};

/// A new cluster starts with only this shard.
pub(crate) const SHARD: ShardId = ShardId(0);

/// The only entry allowed in an empty directory, because file systems create it.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// Checks that a backup can be restored into a directory.
///
/// # Errors
/// If the directory is not empty.
pub fn check_empty(env: &Env, dir: &Path) -> io::Result<()> {
    if env.disk.list(dir)?.iter().all(|name| name == LOST_AND_FOUND) {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::AlreadyExists,
        format!(
            "{} is not empty. Restore the backup into a new, empty directory; nothing was changed",
            dir.display()
        ),
    ))
}

/// The lowest node ID that does not occur in the state.
pub(crate) fn unused_node_id(state: &Keyspace) -> NodeId {
    let names = state.metadata().keys().filter_map(|name| name.strip_prefix(START_PREFIX)?.parse().ok());
    let used: BTreeSet<NodeId> = state.nodes().chain(names).collect();
    (1..).find(|id| !used.contains(id)).expect("the range is unbounded")
}

/// Turns an empty directory into the data directory of the only member of a new cluster that starts with
/// `state`. The identity file is written last, so no node can start on an incomplete restore.
///
/// # Errors
/// If the directory is not empty, or on an I/O error.
pub async fn restore(env: &Env, state: Keyspace, dir: &Path) -> io::Result<NewCluster> {
    restore_replacing(env, state, dir, None).await
}

/// Like [`restore`]. The new cluster fences the nodes of its `predecessor`.
pub async fn restore_replacing(
    env: &Env,
    mut state: Keyspace,
    dir: &Path,
    predecessor: Option<Predecessor>,
) -> io::Result<NewCluster> {
    check_empty(env, dir)?;
    // The backup location belongs to the old cluster, and two clusters must not share one.
    state.remove_setting("config.backup-to");
    // The time since the backup is not an outage of the new cluster.
    state.remove_settings("outage");
    // The other regions would take its changesets for repeats (R154).
    state.forget_regions();
    env.disk.create_dir(dir)?;
    env.disk.lock(dir)?;
    let options = Options { segment_bytes: SEGMENT_BYTES, ..Options::default() };
    let (log, _) = Log::open(env.disk.clone(), &dir.join("log"), options).map_err(io::Error::other)?;
    let snapshots = SnapshotStore::open(env, dir.join("snapshots"), log.clone())?;
    let (id, incarnation) = (unused_node_id(&state), env.random.next_u64() | 1);
    // The membership lists no old member, so the node never contacts one.
    let alone = only_voter(id, &Membership::default(), incarnation)?;
    let last = (state.term(), state.index());
    let predecessor = predecessor.unwrap_or_default().with_origin_of(&state);
    let term = fork_term(last.0.max(predecessor.last_fork()), wall_ms(), id, state.level().level);
    state.prepare_tokens_for_fork(term);
    let last_log_id = Some(log_id(last.0, last.1));
    let last_membership = StoredMembership::new(last_log_id, alone.clone());
    let mut writer = snapshots.create(&SnapshotMeta { last_log_id, last_membership });
    state.snapshot_begin();
    let mut is_done = false;
    while !is_done {
        let mut chunk = Vec::new();
        is_done = state.snapshot_slice(&mut chunk, READ_BYTES);
        writer.wait_for_capacity().await?;
        if !chunk.is_empty() {
            writer.write_chunk(&chunk);
        }
    }
    writer.finish_chunks().await?;
    durable(|done| log.reset(SHARD, (last.1, last.0), done)).await?;
    let last = append_only_voter(&log, SHARD, (id, incarnation), &alone, (term, last.1)).await?;
    close_trusted(&log).await?;
    let cluster = env.random.next_u64() | 1;
    let secret = predecessor.secret.clone().unwrap_or_else(|| Secret::generate(&*env.random));
    Identity::create_member(env, dir, (id, incarnation), (cluster, predecessor.successor(term)), &secret)?;
    Ok(NewCluster { cluster, node_id: id, last, cut: None })
}
