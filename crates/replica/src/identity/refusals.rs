//! What a node does when a member rejects it as removed, as an older copy, or as a copy of a running node.

use std::time::Duration;

use quorate_env::Instant;

use super::Identity;
use crate::types::{Member, NodeId};

/// When this run was first and last told that it is no longer a member.
#[derive(Clone, Copy)]
pub(super) struct Expulsion {
    first: Instant,
    last: Instant,
}

/// The rejection sent to a removed node. Do not reword it: [`Identity::note_denied`] compares the text, also
/// on released versions.
pub(super) fn not_a_member_message(id: NodeId) -> String {
    format!(
        "node {id} is not a member of the cluster: to join it anew, empty its folder and start it with --join"
    )
}

/// The prefix of the rejection sent to a copy of a running node. Do not reword it: the receiver matches it,
/// also on released versions.
const COPY_PREFIX: &str = "this folder is a copy of that of node ";

/// The full rejection sent to such a copy.
pub(crate) fn copy_message(id: NodeId, member: &Member) -> String {
    format!("{COPY_PREFIX}{id}, which runs, and is reached at {}", member.addr)
}

impl Identity {
    /// Handles a rejection by a member, which may mean that this node was removed from the cluster.
    pub(crate) fn note_denied(&self, why: &str) {
        if why == not_a_member_message(self.node_id()) {
            let now = Instant::now();
            let mut expelled = self.expelled.lock().expect("not poisoned");
            let first = expelled.map_or(now, |earlier| earlier.first);
            *expelled = Some(Expulsion { first, last: now });
        }
    }

    /// How long ago this node was first and last told that it is no longer a member.
    #[must_use]
    pub fn expelled(&self) -> Option<(Duration, Duration)> {
        let expelled = *self.expelled.lock().expect("not poisoned");
        expelled.map(|Expulsion { first, last }| (first.elapsed(), last.elapsed()))
    }

    /// Handles a member's report that this data directory is an older copy, lacks acknowledged entries, or is
    /// a copy of a running node.
    pub(crate) fn set_distrusted(&self, why: &str) {
        if why.starts_with(COPY_PREFIX) {
            self.copied.send_replace(Some(why.to_owned()));
        }

        self.recovering().distrusted_at = Some(Instant::now());
        if self.is_distrusted() {
            self.distrusted.notify_one();
        } else {
            // The report is stored, so that a restart does not make the node vote again.
            self.store_distrust(true);
            // All shards share one log, so the first report affects them all.
            for shard in self.all_distrusted.lock().expect("not poisoned").iter() {
                shard.notify_one();
            }
        }
    }

    /// Whether any shard has received such a report within this time.
    pub(crate) fn was_distrusted_within(&self, time: Duration) -> bool {
        self.recovering().distrusted_at.is_some_and(|at| at.elapsed() < time)
    }

    /// Waits until a member reports that this data directory is a copy of a running node. Returns the message
    /// to exit with.
    pub(crate) async fn wait_for_copy_report(&self) -> String {
        let mut copied = self.copied.subscribe();
        let why = copied.wait_for(Option::is_some).await.expect("`self` owns the sender").clone();
        format!("{}. {}", why.unwrap_or_default(), self.copy_advice())
    }

    /// Waits for the next report that this data directory cannot be trusted. A report since the last call
    /// counts.
    pub(crate) async fn distrusted(&self) {
        self.distrusted.notified().await;
    }
}
