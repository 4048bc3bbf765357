//! Rejects a run of a member that lacks entries which an earlier run has acknowledged (R5).
//!
//! The leader has counted those acknowledgements towards commits. If the member voted with a shorter log, a
//! candidate without the committed entries could win.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_env::Instant;
use quorate_inject::inject;

use super::credentials::{Credentials, Refusal, ShardPrefix};
use super::{Identity, RunId};
use crate::types::NodeId;

/// What this node knows about the logs of one shard.
#[derive(Default)]
pub(super) struct LogPositions {
    acknowledged: Acknowledged,
    /// The first result of `position`.
    opened: (u64, u64),
    /// When a member was last rejected for missing log entries, and the message.
    lacking: Option<(Instant, String)>,
    /// When a run was last found to have lost acknowledged entries.
    short_run: Option<(Instant, RunId)>,
    /// Returns this node's last log index and the term of its vote.
    position: Option<Box<dyn Fn() -> (u64, u64) + Send>>,
}

/// What the members have acknowledged to this node as the leader of one term.
#[derive(Default)]
struct Acknowledged {
    /// The term in which this node leads or last led.
    term: u64,
    members: BTreeMap<NodeId, Acknowledgement>,
}

#[derive(Default)]
struct Acknowledgement {
    /// The highest index that any run of the member has acknowledged.
    index: u64,
    /// The run that has sent the last acknowledgement.
    run: RunId,
}

impl Identity {
    /// Sets the function that returns this node's last log index and the term of its vote.
    pub(crate) fn set_position(&self, position: impl Fn() -> (u64, u64) + Send + 'static) {
        let mut logs = self.logs();
        logs.opened = position();
        logs.position = Some(Box::new(position));
    }

    /// The prefix of this shard's control messages. Shard 0 has none.
    pub(crate) fn shard_prefix(&self) -> Option<ShardPrefix> {
        (!self.is_shard_zero()).then(|| ShardPrefix { shard: self.shard.0, opened: self.logs().opened })
    }

    /// What this node presents in a handshake of this shard.
    pub(crate) fn credentials(&self) -> Credentials {
        let stored = self.stored().clone();
        let (last, term) = self.logs().position.as_ref().map_or((0, 0), |position| position());
        Credentials { incarnation: stored.incarnation, start: stored.start, nonce: self.nonce, last, term }
    }

    /// Records that a run of member `id` acknowledged the log up to `index`. Call it before the leader of
    /// `term` counts the acknowledgement.
    ///
    /// # Errors
    /// If a later run of the member was admitted meanwhile. That run was checked against the acknowledgements
    /// up to then, so the disk of the earlier run no longer counts.
    pub(crate) fn record_acknowledged(
        &self,
        term: u64,
        id: NodeId,
        run: RunId,
        index: u64,
    ) -> Result<(), String> {
        // `known` stays locked, so that no later run is admitted between the check and the record.
        let known = self.known();
        known.check_run(id, run)?;

        let acknowledged = &mut self.logs().acknowledged;
        if term > acknowledged.term {
            *acknowledged = Acknowledged { term, members: BTreeMap::new() };
        }
        if term == acknowledged.term {
            let last = acknowledged.members.entry(id).or_default();
            *last = Acknowledgement { index: index.max(last.index), run };
        }
        Ok(())
    }

    /// Forgets the acknowledgements because this node does not lead in `term`. Another leader may have
    /// truncated those entries.
    pub(crate) fn forget_acknowledged(&self, term: u64) {
        let mut logs = self.logs();
        if logs.acknowledged.term <= term {
            logs.acknowledged = Acknowledged { term, members: BTreeMap::new() };
        }
    }

    /// Checks that a run of a member still has the entries that its earlier runs acknowledged in this shard,
    /// given its last index and vote term.
    pub(crate) fn check_log(&self, id: NodeId, run: RunId, (last, term): (u64, u64)) -> Result<(), Refusal> {
        let mut logs = self.logs();
        // A run cannot lose entries, but the position that it reports may predate its latest acknowledgement.
        let lacking = logs.acknowledged.members.get(&id).filter(|it| it.run != run && last < it.index);
        let Some(&Acknowledgement { index: acknowledged, .. }) = lacking else { return Ok(()) };

        // A recovering run knows that its log may be short, and does not vote until it has caught up (R143).
        let is_recovering = self.recovering().others.get(&id) == Some(&run);
        if is_recovering {
            return Ok(());
        }
        if !self.is_shard_zero() {
            inject!(OnlyFirstLogIsChecked => return Ok(()));
        }

        let of =
            if self.is_shard_zero() { String::new() } else { format!(" of shard {}", self.shard.number()) };
        let why = format!(
            "node {id} comes back with less than it acknowledged: its log{of} ends at index {last}, but it \
             had index {acknowledged} on disk. Its data directory is an older copy or was damaged. If the \
             cluster serves, run QUORATE NODE REMOVE {id} and start the node with --join on an empty \
             directory. Otherwise follow the runbook \"Volume restore\""
        );
        logs.lacking = Some((Instant::now(), why.clone()));

        // The leader of a later term may have truncated the log legitimately.
        let distrust = term <= logs.acknowledged.term;
        if distrust {
            logs.short_run = Some((Instant::now(), run));
        }
        Err(Refusal { why, distrust })
    }

    /// The run that [`Self::check_log`] has last distrusted, if that happened within `within`.
    pub(crate) fn recent_short_run(&self, within: Duration) -> Option<RunId> {
        self.logs().short_run.filter(|(at, _)| at.elapsed() < within).map(|(_, run)| run)
    }

    /// The message of the last rejection for missing acknowledged entries in this shard, if it happened
    /// within `within`.
    #[must_use]
    pub fn recent_log_rejection(&self, within: Duration) -> Option<String> {
        self.logs().lacking.clone().filter(|(at, _)| at.elapsed() < within).map(|(_, why)| why)
    }
}
