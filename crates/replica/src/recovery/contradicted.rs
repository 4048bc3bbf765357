//! The start of a node whose history contradicts that of its cluster (R5).
//!
//! The node lists the writes that only it has, informs the other members, and exits. It changes neither its log nor its snapshots.

use std::io;
use std::sync::Arc;

use futures_util::future::join_all;
use quorate_env::Env;
use quorate_log::{Log, Options};

use super::data_directory::shard_count;
use super::dropped::DroppedData;
use super::rewind::lost_writes::History;
use crate::identity::Identity;
use crate::identity::contradiction::Contradicted;
use crate::identity::secret::Secret;
use crate::raft::timelines::TimelineClient;
use crate::transport::history::HistoryReport;

/// Why a node does not start.
pub struct RefusedStart {
    /// The contradiction, with the remedy.
    pub error: io::Error,
    /// Whether the cluster serves, and no longer lists the node.
    pub is_removed: bool,
}

/// Returns `None` unless the data directory has stored a contradiction. `hints` are further bus addresses of members. Blocks.
pub async fn refuse_start(
    env: &Env,
    identity: &Arc<Identity>,
    secret: &Secret,
    hints: &[String],
) -> Option<RefusedStart> {
    let contradiction = identity.contradiction()?;

    let client = TimelineClient::new(env, identity, secret);
    let mut addresses = client.recorded_peers();
    addresses.extend(contradiction.addresses.iter().chain(hints).cloned());
    let reports = join_all(
        addresses.iter().map(|addr| client.0.exchange_reports(addr, || HistoryReport::of(identity))),
    )
    .await;
    let is_removed =
        reports.iter().flatten().any(|other| other.quorum.is_serving && other.receiver.is_none());

    if let Some(common) = contradiction.common {
        match list_writes_after(env, identity, common) {
            Ok(()) => identity.mark_writes_listed(),
            Err(error) => tracing::warn!(%error, "cannot list the writes that only this node has"),
        }
    }
    Some(RefusedStart {
        error: Contradicted::error(identity.node_id(), contradiction.cause, false),
        is_removed,
    })
}

/// Writes the lost-writes file. That file covers one log, so a node with several has only its data directory.
fn list_writes_after(env: &Env, identity: &Identity, common: u64) -> io::Result<()> {
    let dir = identity.dir();
    let (log, recovery) = Log::open_read_only(env.disk.clone(), &dir.join("log"), Options::default())
        .map_err(io::Error::other)?;
    if shard_count(&log) > 1 {
        return Ok(());
    }
    let origin =
        format!("node {} has another history than its cluster after entry {common}", identity.node_id());
    let copy = DroppedData::of(env, dir, origin, 1)?;
    History::read(env, dir, &log, &recovery, identity.is_witness())?.save_after(common, &copy).map(drop)
}
