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

/// Turns an empty directory into the data directory of the only member of a new cluster that starts with
/// `state`, and that fences the nodes of its `predecessor`.
pub async fn restore_replacing(
    env: &Env,
    mut state: Keyspace,
    dir: &Path,
    predecessor: Option<Predecessor>,
) -> io::Result<NewCluster> {
    check_empty(env, dir)?;
    forget_old_cluster(&mut state);

    env.disk.create_dir(dir)?;
    env.disk.lock(dir)?;
    let options = Options { segment_bytes: SEGMENT_BYTES, ..Options::default() };
    let (log, _) = Log::open(env.disk.clone(), &dir.join("log"), options).map_err(io::Error::other)?;
    let snapshots = SnapshotStore::open(env, dir.join("snapshots"), log.clone())?;

    let id = unused_node_id(&state);
    let incarnation = env.random.next_u64() | 1;
    // The membership lists no old member, so the node never contacts one.
    let alone = only_voter(id, &Membership::default(), incarnation)?;

    // The new term exceeds all known terms of the old cluster, and so do the fencing tokens (R195).
    let last_term = state.term();
    let last_index = state.index();
    let predecessor = predecessor.unwrap_or_default().with_origin_of(&state);
    let term = fork_term(last_term.max(predecessor.last_fork()), wall_ms(), id, state.level().level);
    state.prepare_tokens_for_fork(term);

    let last_log_id = Some(log_id(last_term, last_index));
    let last_membership = StoredMembership::new(last_log_id, alone.clone());
    write_snapshot(&snapshots, &SnapshotMeta { last_log_id, last_membership }, &mut state).await?;
    durable(|done| log.reset(SHARD, (last_index, last_term), done)).await?;
    let last = append_only_voter(&log, SHARD, (id, incarnation), &alone, (term, last_index)).await?;
    close_trusted(&log).await?;

    // The identity comes last, so that no node can start on an incomplete restore.
    let cluster = env.random.next_u64() | 1;
    let secret = predecessor.secret.clone().unwrap_or_else(|| Secret::generate(&*env.random));
    Identity::create_member(env, dir, (id, incarnation), (cluster, predecessor.successor(term)), &secret)?;
    Ok(NewCluster { cluster, node_id: id, last, cut: None })
}

/// Removes what belongs to the old cluster rather than to its data.
fn forget_old_cluster(state: &mut Keyspace) {
    // The backup location belongs to the old cluster, and two clusters must not share one.
    state.remove_setting("config.backup-to");
    // The time since the backup is not an outage of the new cluster.
    state.remove_settings("outage");
    // The other regions would take its changesets for repeats (R154).
    state.forget_regions();
    // That time belongs to the old backups, and `--reset-time` may have set the log's time back.
    state.forget_join_time();
}

/// Durably writes the whole state as a snapshot.
async fn write_snapshot(
    snapshots: &SnapshotStore,
    meta: &SnapshotMeta,
    state: &mut Keyspace,
) -> io::Result<()> {
    let mut writer = snapshots.create(meta);
    state.snapshot_begin();

    let mut is_done = false;
    while !is_done {
        let mut chunk = Vec::new();
        is_done = state.snapshot_slice(&mut chunk, READ_BYTES);
        writer.wait_for_capacity().await?;
        // An empty chunk is the end mark of the file.
        if !chunk.is_empty() {
            writer.write_state(&chunk);
        }
    }

    writer.finish_chunks().await?;
    Ok(())
}
