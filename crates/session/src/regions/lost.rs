//! What a node does for its connections when another region is unreachable or removed.

use std::collections::{BTreeMap, BTreeSet};

use quorate_keyspace::UnblockReason;
use quorate_keyspace::regions::{RegionId, Regions};

use super::status::UNREACHABLE_AFTER;
use crate::node::Node;

/// Ends the blocked commands that such a region has forwarded. An element that is popped for them would reach
/// nobody (R57). Their links may stay open, for example behind a load balancer.
pub(super) fn unblock_clients(node: &Node) {
    let mut regions = BTreeMap::new();
    for connection in node.clients().into_iter().filter(|it| it.blocking.may_block.get()) {
        let Some(caller) = connection.link.borrow().caller else { continue };
        let region = regions.entry(caller).or_insert_with(|| node.other_region(caller));

        // A region that this one cannot call may still forward commands. They must not fail in a tight loop.
        let is_silent = connection.last_active.get().elapsed() > UNREACHABLE_AFTER;
        if region.as_ref().is_none_or(|it| it.role == "removed" || (it.state == "unreachable" && is_silent)) {
            connection.unblock(node.replica_of(&connection), UnblockReason::Shutdown);
        }
    }
}

/// Flushes the client-side caches if a region has been removed since the last call, which has set `members`.
/// A forwarded read may have returned a void write, and no change of this region's copy would invalidate it.
pub(super) fn flush_caches(node: &Node, members: &mut BTreeSet<RegionId>) {
    let reports = node.with_regions(Regions::reports).unwrap_or_default();
    let current: BTreeSet<_> = reports.iter().filter(|it| it.role != "removed").map(|it| it.id).collect();
    if !members.is_subset(&current) {
        node.tracking.all_changed();
    }
    *members = current;
}
