//! Decides whether the node lacks the memory for its indexes to grow.
//!
//! `search-document-max` bounds one document in one index, but nothing bounds the number of indexes times the
//! number of documents. So during a shortage builds pause, and changes may add only a fixed amount. This is
//! local to the node. It makes searches fail, and never changes their results (R211).

use crate::node::Node;

/// See [`margin_bytes`].
const MARGIN_BYTES_MIN: u64 = 16 << 20;
/// The least growth above the margin of `maxmemory`. It lets a node with a small limit index a large
/// document.
const GROWTH_BYTES_MIN: u64 = 64 << 20;
/// The default `search-memory-limit` leaves at least this much of a small host to the allocator, the stacks
/// and large commands.
const RESERVE_BYTES_MIN: u64 = 160 << 20;

/// The node is above one of its memory limits.
#[derive(Clone, Copy)]
pub(super) struct Shortage {
    /// How much all indexes together may grow while it lasts.
    pub(super) growth_bytes_max: usize,
    /// The limit is `search-memory-limit`. Only this one stops graphs, because `maxmemory` counts a graph
    /// before it is built.
    pub(super) pauses_graphs: bool,
}

impl Shortage {
    /// The current shortage, if there is one. The indexes must not be borrowed.
    pub(super) fn of(node: &Node) -> Option<Self> {
        let in_use = (node.process.memory)();

        // This limit protects the process, so all memory counts, even if it will be freed soon.
        let limit = memory_limit(node);
        if in_use > limit {
            return Some(Self {
                growth_bytes_max: (limit / 16).max(MARGIN_BYTES_MIN) as usize,
                pauses_graphs: true,
            });
        }

        let maxmemory = node.config.own_maxmemory();
        let margin = margin_bytes(maxmemory);
        let excess = in_use.saturating_sub(maxmemory).saturating_sub(margin);
        let is_short =
            maxmemory > 0 && excess > 0 && excess > node.uncounted_memory() + node.retained_bytes();
        is_short
            .then_some(Self { growth_bytes_max: margin.max(GROWTH_BYTES_MIN) as usize, pauses_graphs: false })
    }
}

/// Backfill may exceed `maxmemory` by this much, so that a full node can rebuild its indexes.
pub(crate) fn margin_bytes(maxmemory: u64) -> u64 {
    (maxmemory / 4).max(MARGIN_BYTES_MIN)
}

/// `search-memory-limit`, or its default.
pub(crate) fn memory_limit(node: &Node) -> u64 {
    match node.config.search_memory_limit() {
        0 => default_limit(node.host_memory().unwrap_or(0)),
        limit => limit,
    }
}

/// The default of `search-memory-limit`, given the memory of the host or container. That is 0 if it is
/// unknown.
fn default_limit(available_bytes: u64) -> u64 {
    if available_bytes == 0 {
        return u64::MAX;
    }

    let reserve = (available_bytes / 8).max(RESERVE_BYTES_MIN).min(available_bytes / 2);
    available_bytes - reserve
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_limit_leaves_a_reserve() {
        let limits = [256, 1024, 16_384].map(|mebibytes| default_limit(mebibytes << 20) >> 20);
        assert_eq!(limits, [128, 864, 14_336]);
        assert_eq!(default_limit(0), u64::MAX);
    }
}
