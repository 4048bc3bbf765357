//! Decides when the log that all shards of a node share is trusted again (R49).

use std::collections::BTreeSet;

use quorate_log::ShardId;

use crate::transport::messages::LogDoubts;

/// The shards that are still recovering.
#[derive(Default)]
pub(super) struct RecoveringShards {
    known: BTreeSet<ShardId>,
    /// The log may have lost all entries of a shard. Only shard 0 then knows that the shard exists.
    may_lack_shards: bool,
}

impl RecoveringShards {
    /// The state of a node that starts with `doubts` about its log, which has entries of `shards`.
    pub(super) fn of_suspect_log(doubts: LogDoubts, shards: Vec<ShardId>) -> Self {
        let may_lack_shards = doubts.torn || doubts.unsynced || doubts.discarded;
        Self { known: shards.into_iter().collect(), may_lack_shards }
    }

    /// Whether a shard that is opened now must recover, even if it has neither entries nor a vote. Their absence proves nothing in an
    /// older copy of a data directory, and the other nodes do not detect that copy, because it declares itself as recovering (R143).
    pub(super) fn includes(&self, shard: ShardId) -> bool {
        self.may_lack_shards || self.known.contains(&shard)
    }

    pub(super) fn insert(&mut self, shard: ShardId) {
        self.known.insert(shard);
    }

    /// Records that `shard` has recovered. Returns whether that makes the log trusted.
    #[must_use]
    pub(super) fn remove(&mut self, shard: ShardId) -> bool {
        self.known.remove(&shard);
        self.known.is_empty() && !self.may_lack_shards
    }

    /// Records that every shard of the node's earlier runs is open. Returns whether that makes the log trusted.
    #[must_use]
    pub(super) fn mark_complete(&mut self) -> bool {
        std::mem::take(&mut self.may_lack_shards) && self.known.is_empty()
    }
}

/// The doubts of a recovering shard that has no stored vote, given those of the node's log.
///
/// A cut keeps the votes, so it has taken no acknowledged entry from such a shard. The shard must not count as cut: a new log would elect
/// no leader while most of its voters recover from cuts (R141).
pub(super) fn doubts_without_vote(doubts: LogDoubts) -> LogDoubts {
    if doubts.discarded && !doubts.vote {
        LogDoubts { discarded: false, torn: true, ..doubts }
    } else {
        doubts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CUT: LogDoubts =
        LogDoubts { torn: false, unsynced: false, vote: false, discarded: true, distrusted: false };

    #[test]
    fn a_shard_without_a_vote_recovers_but_counts_as_cut_only_if_the_votes_are_lost() {
        let doubts = doubts_without_vote(CUT);
        assert!(!doubts.is_trusted() && !doubts.discarded);
        assert!(doubts_without_vote(LogDoubts { vote: true, ..CUT }).discarded);
    }

    #[test]
    fn a_shard_that_has_lost_all_entries_keeps_the_log_suspect() {
        let mut recovering = RecoveringShards::of_suspect_log(CUT, vec![ShardId(0)]);
        assert!(!recovering.remove(ShardId(0)));
        recovering.insert(ShardId(1));
        assert!(!recovering.mark_complete());
        assert!(recovering.remove(ShardId(1)));
    }

    #[test]
    fn the_log_is_trusted_once_no_further_shard_turns_up() {
        let mut recovering = RecoveringShards::of_suspect_log(CUT, vec![ShardId(0)]);
        assert!(!recovering.remove(ShardId(0)));
        assert!(recovering.mark_complete());
    }
}
