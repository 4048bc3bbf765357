//! The idle links of a node to the other regions.

use std::io;

use quorate_keyspace::regions::RegionId;

use super::link::Link;
use crate::node::Node;

/// The most idle links to one region.
const IDLE_LINKS_MAX: usize = 64;

/// The group, this region and the other one.
pub(super) type Route = (u64, RegionId, RegionId);

/// An idle link, or a new one.
pub(super) async fn take_link(node: &Node, route @ (.., region): Route) -> io::Result<Link> {
    node.regions.idle.borrow_mut().retain(|(group, me, _), _| (*group, *me) == (route.0, route.1));
    let take_idle = || node.regions.idle.borrow_mut().get_mut(&route)?.pop();
    match std::iter::from_fn(take_idle).find_map(|mut link| link.is_usable(node).then_some(link)) {
        Some(link) => Ok(link),
        None => {
            // All addresses are tried at once.
            let addresses = node.addresses_of(|other| other == region);
            let attempts = node.take_descriptors(addresses.len())?;
            let (mut link, _) = Link::connect_to_region(node, &addresses, region).await?;
            drop(attempts);
            link.descriptor = Some(node.take_descriptors(1)?);
            Ok(link)
        }
    }
}

/// Takes back a link that has no request in flight.
pub(super) fn return_link(node: &Node, route: Route, link: Link) {
    let mut idle = node.regions.idle.borrow_mut();
    let idle = idle.entry(route).or_default();
    idle.extend((idle.len() < IDLE_LINKS_MAX).then_some(link));
}
