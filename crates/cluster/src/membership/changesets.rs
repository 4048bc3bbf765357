//! Keeps the changesets of an active-active region when one of its nodes leaves.
//!
//! A snapshot has no changesets, so a new node serves and votes while it still fetches them. Until it has
//! them, the older nodes may have the only copies of writes that another region lacks.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_replica::NodeId;

use super::{Cluster, Inner};

/// The monitoring query for the index of [`Cluster::set_changesets_complete`]. Releases before 0.3.0 have no
/// answer to it.
pub(super) const QUERY: &str = "changesets-complete";
/// Every binary that supports this cluster version answers the query.
const ANSWERS_SINCE: u16 = 9;

/// How long a drain or a removal waits for the voters. A node checks its changesets once per second.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What to do if no running node has some changesets. Their writes are still in the keys of this region.
pub const LOST_CHANGESETS_ADVICE: &str = "Start the nodes of this region that are down. If their data is \
     lost, send this region QUORATE REGION TAKEOVER with FORCE for the regions that lack its writes, and \
     JOIN them again";

impl Cluster {
    /// Records that this node has all changesets that the state at log index `index` retains. `None` means
    /// that it lacks some.
    pub fn set_changesets_complete(&self, index: Option<u64>) {
        self.inner.changesets_complete.store(index.unwrap_or(0), Ordering::Relaxed);
    }

    /// Records whether a recovery has taken this active-active region out of its group.
    pub fn set_recovered_region(&self, is_recovered: bool) {
        self.inner.is_recovered_region.store(is_recovered, Ordering::Relaxed);
    }

    /// Waits briefly until other nodes have the changesets of the node `leaving`.
    ///
    /// # Errors
    /// A message for the operator.
    pub async fn until_changesets_copied(&self, leaving: NodeId) -> Result<(), String> {
        self.inner.until_changesets_copied(leaving).await
    }
}

impl Inner {
    pub(super) async fn until_changesets_copied(&self, leaving: NodeId) -> Result<(), String> {
        if !self.health.is_active_active.load(Ordering::Relaxed) {
            return Ok(());
        }

        let began = Instant::now();
        // An answer about an earlier index may predate the snapshot that has left a gap.
        let index = self.consensus().view().committed;
        while let Some(why) = self.why_changesets_needed(leaving, index).await {
            if began.elapsed() > FETCH_TIMEOUT {
                return Err(why);
            }
            clock::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Why the region cannot do without the changesets that `leaving` has up to log index `index`, if so.
    async fn why_changesets_needed(&self, leaving: NodeId, index: u64) -> Option<String> {
        let view = self.consensus().view();
        if view.is_witness(leaving) {
            return None;
        }
        let liveness = self.liveness();
        let is_source = |id: &NodeId| *id != leaving && !view.is_witness(*id) && !liveness.is_down(*id);

        let is_running = !liveness.is_down(leaving);
        let complete = if is_running { self.changesets_complete_on(leaving).await } else { None };
        // A recovery must be able to remove its lost nodes, and no other region fetches from this one.
        if complete.unwrap_or(0) == 0 && self.is_recovered_region.load(Ordering::Relaxed) {
            return None;
        }

        let can_supply = is_running && complete != Some(0);
        if can_supply {
            for id in view.voters.iter().copied().filter(is_source) {
                if !self.has_all_changesets(id, index).await {
                    return Some(format!(
                        "node {id} still fetches changesets for other regions, and node {leaving} may have \
                         their only copy. Keep it running, and try again"
                    ));
                }
            }
            return None;
        }

        // Nobody knows which ones it has, so it may leave only if another node has them all.
        for id in view.members.keys().copied().filter(is_source) {
            if self.has_all_changesets(id, index).await {
                return None;
            }
        }
        Some(format!(
            "no other running node has all changesets for other regions, and node {leaving} may have the \
             only copy of some. {LOST_CHANGESETS_ADVICE}"
        ))
    }

    /// Whether a member has all changesets up to log index `index`. An earlier release is assumed to.
    async fn has_all_changesets(&self, id: NodeId, index: u64) -> bool {
        match self.changesets_complete_on(id).await {
            Some(complete) => complete >= index,
            None => self.consensus().identity().max_level_of(id) < ANSWERS_SINCE,
        }
    }

    /// The answer of a member to [`QUERY`], if it gives one.
    async fn changesets_complete_on(&self, id: NodeId) -> Option<u64> {
        if id == self.consensus().identity().node_id() {
            return Some(self.changesets_complete.load(Ordering::Relaxed));
        }
        self.consensus().query_monitor(id, QUERY.to_owned()).await?.parse().ok()
    }
}
