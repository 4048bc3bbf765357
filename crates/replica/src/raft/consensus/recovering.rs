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
    /// The state of a node that starts with any doubt about its log, which has entries of `shards`.
    pub(super) fn of_suspect_log(shards: Vec<ShardId>) -> Self {
        Self { known: shards.into_iter().collect(), may_lack_shards: true }
    }

    /// Whether a shard that is opened now must recover, even if it has neither entries nor a vote. Their
    /// absence proves nothing in an older copy of a data directory, and the other nodes do not detect that
    /// copy, because it declares itself as recovering (R143).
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

    /// Records that the shards before `generation` are closed, and will never recover. Returns whether that
    /// makes the log trusted.
    #[must_use]
    pub(super) fn remove_closed(&mut self, generation: u32) -> bool {
        let was_waiting = !self.known.is_empty();
        self.known.retain(|shard| shard.is_in(generation));
        was_waiting && self.known.is_empty() && !self.may_lack_shards
    }

    /// Records that every shard of the node's earlier runs is open. Returns whether that makes the log
    /// trusted.
    #[must_use]
    pub(super) fn mark_complete(&mut self) -> bool {
        std::mem::take(&mut self.may_lack_shards) && self.known.is_empty()
    }
}

/// The doubts of a recovering shard that has no stored vote, given those of the node's log. `was_empty`: it
/// had no entry either.
///
/// Such a shard is usually new, and must not inherit the doubts that could make it wait for ever. It may only
/// lack entries.
pub(super) fn doubts_without_vote(doubts: LogDoubts, was_empty: bool) -> LogDoubts {
    // The first entry is durable before any vote, and only a cut removes it. A lost vote would need responses
    // from all founders.
    let may_have_voted = doubts.vote && (doubts.discarded || !was_empty);
    if may_have_voted || doubts.is_trusted() {
        return doubts;
    }

    // A replica votes before it acknowledges, so no cut has taken what it acknowledged. A cut majority would
    // elect no leader (R141).
    LogDoubts { torn: true, vote: false, discarded: false, ..doubts }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CUT: LogDoubts =
        LogDoubts { torn: false, unsynced: false, vote: false, discarded: true, distrusted: false };

    #[test]
    fn a_shard_without_a_vote_inherits_all_doubts_only_if_it_may_have_voted() {
        let none = LogDoubts::default();
        let (torn, vote_lost, both) = (
            LogDoubts { torn: true, ..none },
            LogDoubts { vote: true, ..none },
            LogDoubts { vote: true, ..CUT },
        );
        for (doubts, was_empty, expected) in [
            (none, false, none),
            (CUT, true, torn),
            (CUT, false, torn),
            (vote_lost, true, torn),
            (vote_lost, false, vote_lost),
            (both, true, both),
        ] {
            assert_eq!(doubts_without_vote(doubts, was_empty), expected, "{doubts:?}, {was_empty}");
        }
    }

    #[test]
    fn a_shard_that_has_lost_all_entries_keeps_the_log_suspect() {
        let mut recovering = RecoveringShards::of_suspect_log(vec![ShardId(0)]);
        assert!(!recovering.remove(ShardId(0)));
        recovering.insert(ShardId(1));
        assert!(!recovering.mark_complete());
        assert!(recovering.remove(ShardId(1)));
    }

    #[test]
    fn closed_shards_do_not_keep_the_log_suspect() {
        let mut recovering = RecoveringShards::of_suspect_log(vec![ShardId(0), ShardId(1)]);
        assert!(!recovering.mark_complete());
        assert!(!recovering.remove(ShardId(0)));
        assert!(recovering.remove_closed(1));

        let mut recovering = RecoveringShards::of_suspect_log(vec![ShardId(0), ShardId(1)]);
        assert!(!recovering.mark_complete());
        assert!(!recovering.remove_closed(1), "shard 0 still recovers");
    }

    #[test]
    fn the_log_is_trusted_once_no_further_shard_turns_up() {
        let mut recovering = RecoveringShards::of_suspect_log(vec![ShardId(0)]);
        assert!(!recovering.remove(ShardId(0)));
        assert!(recovering.mark_complete());
    }
}
