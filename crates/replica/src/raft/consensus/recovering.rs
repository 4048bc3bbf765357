//! Decides when the log that all shards of a node share is trusted again (R49).

use std::collections::BTreeSet;

use quorate_log::ShardId;

/// The shards that are still recovering.
#[derive(Default)]
pub(super) struct RecoveringShards {
    known: BTreeSet<ShardId>,
    /// The log may have lost all entries of a shard. Only shard 0 then knows that the shard exists.
    may_lack_shards: bool,
}

impl RecoveringShards {
    /// The state of a node that starts with doubts about its log, which has entries of `shards`.
    pub(super) fn of_suspect_log(shards: Vec<ShardId>) -> Self {
        Self { known: shards.into_iter().collect(), may_lack_shards: true }
    }

    pub(super) fn contains(&self, shard: ShardId) -> bool {
        self.known.contains(&shard)
    }

    /// Whether a shard that is not open yet may be one whose entries were all lost.
    pub(super) fn may_lack_shards(&self) -> bool {
        self.may_lack_shards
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_that_has_lost_all_entries_keeps_the_log_suspect() {
        let mut recovering = RecoveringShards::of_suspect_log(vec![ShardId(0)]);
        assert!(!recovering.remove(ShardId(0)));
        recovering.insert(ShardId(1));
        assert!(!recovering.mark_complete());
        assert!(recovering.remove(ShardId(1)));
    }

    #[test]
    fn the_log_is_trusted_once_no_further_shard_turns_up() {
        let mut recovering = RecoveringShards::of_suspect_log(vec![ShardId(0)]);
        assert!(!recovering.remove(ShardId(0)));
        assert!(recovering.mark_complete());
    }
}
