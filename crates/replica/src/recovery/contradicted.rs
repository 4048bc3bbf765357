//! The start of a node whose history contradicts that of its cluster (R5).
//!
//! The node lists the writes that only it has, informs the other members, and exits. It changes neither its
//! log nor its snapshots.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_bus::secret::Secret;
use quorate_env::Env;
use quorate_log::{Log, Options};

use super::data_directory::shard_count;
use super::rewind::lost_writes::History;
use crate::dropped::DroppedData;
use crate::identity::Identity;
use crate::identity::contradiction::Contradicted;
use crate::identity::timeline::Transition;
use crate::raft::timelines::TimelineClient;
use crate::transport::history::HistoryReport;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a node does not start.
pub struct RefusedStart {
    /// The contradiction, with the remedy.
    pub error: io::Error,
    /// Whether the cluster has continued without the node as a member.
    pub is_removed: bool,
}

/// Returns `None` unless the data directory has stored a contradiction. `hints` are further bus addresses of
/// members. Blocks.
pub async fn refuse_start(
    env: &Env,
    identity: &Arc<Identity>,
    secret: &Secret,
    hints: &[String],
) -> Option<RefusedStart> {
    let contradiction = identity.contradiction()?;

    let client = TimelineClient::new(env, identity, secret);
    // The start is refused in any case, and the next one asks again.
    let mut addresses = client.recorded_peers().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot ask all members");
        BTreeSet::from_iter(identity.timeline().peers)
    });
    addresses.extend(contradiction.addresses.iter().chain(hints).cloned());

    // The exchange also informs each member of the contradiction.
    let TimelineClient(dialer) = &client;
    let exchanges =
        addresses.iter().map(|addr| dialer.exchange_reports(addr, || HistoryReport::of(identity)));
    let reports = join_all(exchanges).await;

    let serves_without_this_node =
        reports.iter().flatten().any(|other| other.quorum.is_serving && other.receiver.is_none());
    let is_removed = serves_without_this_node || is_replaced(&client, identity, &addresses).await;

    // After a failure, `common` stays stored, so that the next start tries again.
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

/// Whether a recovery has started a timeline without this node.
async fn is_replaced(client: &TimelineClient, identity: &Identity, addresses: &BTreeSet<String>) -> bool {
    let reports = join_all(addresses.iter().map(|addr| client.announce("", addr, REQUEST_TIMEOUT))).await;
    reports.iter().flatten().any(|other| {
        identity.transition_to(other.announcement.cluster, other.timeline(), true) == Some(Transition::Stop)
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
