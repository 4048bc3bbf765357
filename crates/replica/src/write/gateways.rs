//! Decides, on the leader, which gateway nodes are gone, so that their blocked clients can be dropped (R17).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_env::Instant;

use crate::types::NodeId;

/// The delay before a node is reported again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The leader's state about gateway nodes with blocked clients.
#[derive(Default)]
pub(crate) struct GatewayMonitor {
    /// When this leader started to watch. It knows nothing about earlier contacts.
    since: Option<Instant>,
    /// When each node was last reported as gone.
    asked: BTreeMap<NodeId, Instant>,
}

impl GatewayMonitor {
    /// Resets the state for a new leader or term.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Returns the nodes in `waiting`, given as ID and start count, that are gone: they are not members,
    /// their processes have exited (`down`), or they have been silent for longer than `max_wait`.
    /// `heard` has the last contact with each member.
    pub(crate) fn gone(
        &mut self,
        waiting: Vec<(NodeId, u64)>,
        heard: &BTreeMap<NodeId, Option<Instant>>,
        down: &BTreeSet<NodeId>,
        max_wait: Duration,
    ) -> Vec<(NodeId, u64)> {
        let now = Instant::now();
        let since = *self.since.get_or_insert(now);
        let is_gone = |node: &NodeId| match heard.get(node) {
            None => true,
            Some(_) if down.contains(node) => true,
            Some(last) => now.duration_since(last.map_or(since, |last| last.max(since))) > max_wait,
        };

        // A node that was just reported is left out, because the entry that drops its clients is on its way.
        self.asked.retain(|_, at| now.duration_since(*at) < RETRY_DELAY);
        let mut gone = waiting;
        gone.retain(|(node, _)| is_gone(node) && !self.asked.contains_key(node));
        self.asked.extend(gone.iter().map(|(node, _)| (*node, now)));
        gone
    }
}

#[cfg(test)]
mod tests {
    use quorate_env::clock::{self, Simulated};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn at<T>(ms: u64, look: impl FnOnce() -> T) -> T {
        let _clock = clock::install(Simulated { boot_ns: ms * 1_000_000, wall_ms: 0 });
        look()
    }

    #[test]
    fn a_silent_or_removed_node_is_gone() {
        let mut gateways = GatewayMonitor::default();
        let then = at(5_000, Instant::now);
        let heard = BTreeMap::from([(1, Some(then)), (2, None)]);
        let mut gone = |ms, heard: &_| {
            at(ms, || gateways.gone(vec![(1, 7), (2, 8), (3, 9)], heard, &BTreeSet::new(), TIMEOUT))
        };
        assert_eq!(gone(5_000, &heard), [(3, 9)]);
        assert_eq!(gone(5_900, &heard), [], "it was just reported");
        assert_eq!(gone(6_000, &heard), [(3, 9)], "it is reported again");
        assert_eq!(gone(15_000, &heard), [(3, 9)]);
        assert_eq!(gone(16_001, &heard), [(1, 7), (2, 8), (3, 9)]);
        let now = at(17_500, Instant::now);
        assert_eq!(gone(17_500, &BTreeMap::from([(1, Some(now)), (2, Some(now))])), [(3, 9)]);
        gateways.reset();
        assert_eq!(
            at(90_000, || gateways.gone(vec![(1, 7), (2, 8)], &heard, &BTreeSet::new(), TIMEOUT)),
            [],
            "a new leader restarts the timeout"
        );
    }

    #[test]
    fn an_exited_node_is_gone_at_once() {
        let mut gateways = GatewayMonitor::default();
        let heard = BTreeMap::from([(1, Some(at(5_000, Instant::now))), (2, None)]);
        let gone = at(5_100, || gateways.gone(vec![(1, 7), (2, 8)], &heard, &BTreeSet::from([1]), TIMEOUT));
        assert_eq!(gone, [(1, 7)]);
    }
}
