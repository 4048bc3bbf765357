//! A snapshot or a repair must not erase committed entries that the summary of the other node does not cover
//! (R5).
//!
//! Nothing suggests a rollback then, and the cluster may need this node for a majority. So the node keeps a
//! copy of its files, warns, and continues. If it cannot make the copy, it refuses.

use std::io;
use std::sync::atomic::Ordering;

use quorate_env::Env;
use quorate_inject::inject;
use quorate_log::{IndexTerm, ShardId};

use super::History;
use super::summary::LogSummary;
use crate::dropped::{DroppedData, copies, room_for_copy};
use crate::identity::Identity;
use crate::identity::position::Position;
use crate::raft::consensus::Proposer;
use crate::raft::timelines::logged_level;
use crate::transport::history::{HistoryReport, SINCE_LEVEL};
use crate::types::{LogId, Vote};

/// A copy blocks the whole node. Each log may need one, so a running node divides this limit by the number of
/// its copies.
const BLOCKING_COPY_BYTES_MAX: u64 = 1 << 30;

/// Describes the committed entries that another node could not confirm.
pub(crate) struct Uncompared(String);

impl Uncompared {
    /// `None` if the summary `other` covers this node's entries, or if they need not be kept.
    pub(crate) fn find(
        own: &LogSummary,
        identity: &Identity,
        applied_level: u16,
        other: &[Position],
    ) -> Option<Self> {
        let index = own.commit_not_covered_by(other)?;
        // Earlier releases keep no summary, so a short one is normal for their entries.
        // A log that cannot be read may have later ones.
        if logged_level(&own.log, own.shard).is_ok_and(|logged| applied_level.max(logged) < SINCE_LEVEL) {
            return None;
        }
        Self::up_to(identity, own.shard, (index, own.log.term_of(own.shard, index)?))
    }

    /// The entries up to this committed one, unless they need not be kept.
    pub(crate) fn up_to(identity: &Identity, shard: ShardId, (index, term): IndexTerm) -> Option<Self> {
        inject!(UncomparedLogIsReplaced => return None);

        // A forced recovery has reported its loss itself, and the log of a witness is useless without a
        // snapshot.
        let is_forced = term < identity.proposal_floor();
        if index == 0 || is_forced || identity.is_witness() {
            return None;
        }
        Some(Self(format!(
            "another node could not confirm the history of log {} up to entry {index}",
            shard.number()
        )))
    }

    /// Keeps a copy before a repair drops the entries, or fails. Blocks.
    pub(crate) async fn keep_before_repair(&self, env: &Env, identity: &Identity) -> io::Result<()> {
        if self.keep_copy(env, identity, u64::MAX).await? {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "{}, so a repair must first copy the data directory: free twice its size on this disk, and start \
             the node again",
            self.0
        )))
    }

    /// Copies the node's files, and warns. Returns false if they are too large. Blocks.
    async fn keep_copy(&self, env: &Env, identity: &Identity, bytes_max: u64) -> io::Result<bool> {
        let room = room_for_copy(env, identity.dir()).await;
        // Nothing below yields, so no other shard can choose the same directory.
        let copy = DroppedData::of(env, identity.dir(), self.0.clone(), 1)?;
        let is_kept = copy.copy_up_to(room.min(bytes_max))?;
        if is_kept {
            identity.store_loss(&format!(
                "{}, so {} has a copy of it. Nothing is lost unless a volume was restored",
                self.0,
                copy.path().display()
            ));
        }
        Ok(is_kept)
    }

    /// The message of a node that has made no copy.
    fn refusal(&self) -> String {
        format!(
            "{}, and this node cannot keep a copy, so it refuses a snapshot that would replace that history",
            self.0
        )
    }
}

impl History {
    /// Fails unless a snapshot up to `last` may replace this node's data.
    pub(in crate::raft) async fn keep_uncompared(
        &self,
        proposer: &Proposer,
        leader: &HistoryReport,
        vote: Vote,
        last: LogId,
    ) -> io::Result<()> {
        let level = proposer.level.load(Ordering::Relaxed);
        let found = Uncompared::find(&self.summary, &self.identity, level, &leader.positions);
        let Some(uncompared) = found.filter(|_| self.will_install(vote, last)) else { return Ok(()) };

        // The operator permits the snapshot by deleting the warning.
        let refusal = uncompared.refusal();
        let has_warned = self.refusal.lock().expect("not poisoned").as_ref() == Some(&refusal);
        if has_warned {
            return if self.identity.warns_of(&refusal) { Err(io::Error::other(refusal)) } else { Ok(()) };
        }

        let count = copies(&proposer.env, self.identity.dir()).len() as u64 + 1;
        match uncompared.keep_copy(&proposer.env, &self.identity, BLOCKING_COPY_BYTES_MAX / count).await {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) => tracing::error!(%error, "cannot copy the log and the snapshots"),
        }

        // A warning that could not be stored must not count as deleted.
        self.identity.store_loss(&refusal);
        *self.refusal.lock().expect("not poisoned") =
            self.identity.warns_of(&refusal).then(|| refusal.clone());
        Err(io::Error::other(refusal))
    }
}
