//! Where the nodes of a region are reached.
//!
//! A region sends its addresses in its changesets. If they have changed, those cannot be fetched, so a region
//! also names its addresses when it calls another one. That region stores them as a *hint* in a replicated
//! setting.

use quorate_keyspace::regions::{LinkState, RegionId, Regions};

use crate::node::Node;
use crate::node::call::Call;
use crate::node::tls_address::tls_address_of;

/// Marks the address without TLS of a node that has both. Only a node without TLS uses it, and release
/// b60eeed cannot.
const FALLBACK: &str = "plain://";
const TLS: &str = "rediss://";

fn split(list: &str) -> Vec<String> {
    list.split([' ', ',']).filter(|addr| !addr.is_empty()).map(str::to_owned).collect()
}

impl Node {
    /// The client addresses of the data nodes of this cluster, with or without this node.
    fn member_addresses(&self, with_own: bool) -> Vec<String> {
        let view = self.cluster.view();
        let members = view
            .members
            .iter()
            .filter(|(id, _)| !view.is_witness(**id) && (with_own || **id != self.cluster.node_id()));
        let addresses = members.flat_map(|(id, member)| match tls_address_of(self, *id) {
            Some(tls) => vec![format!("{TLS}{tls}"), format!("{FALLBACK}{}", member.addr)],
            None => vec![member.addr.clone()],
        });
        addresses.collect()
    }

    /// The addresses of the other nodes of this cluster.
    pub(super) fn own_region_addresses(&self) -> Vec<String> {
        self.usable(self.member_addresses(false))
    }

    /// The addresses at which other regions reach this one.
    pub(crate) fn region_addresses(&self) -> Vec<String> {
        Some(split(&self.config.region_addresses()))
            .filter(|all| !all.is_empty())
            .unwrap_or_else(|| self.member_addresses(true))
    }

    /// Whether this node must call a region without TLS, although that offers it.
    pub(super) fn falls_back(&self, addresses: &[String]) -> bool {
        self.config.tls_port() == 0 && addresses.iter().any(|addr| addr.starts_with(FALLBACK))
    }

    /// Those of a region's addresses that this node calls.
    pub(super) fn usable(&self, addresses: Vec<String>) -> Vec<String> {
        let unused = if self.falls_back(&addresses) { TLS } else { FALLBACK };
        let used = addresses.iter().filter(|addr| !addr.starts_with(unused));
        used.map(|addr| addr.trim_start_matches(FALLBACK).to_owned()).collect()
    }

    fn hint_name(&self, region: RegionId) -> String {
        format!("region.addresses.{:x}.{region}", self.with_regions(Regions::group).unwrap_or(0))
    }

    fn hint(&self, region: RegionId) -> Vec<String> {
        let name = self.hint_name(region);
        self.replica
            .with_keyspace(|k| k.metadata().get(&name).map(|list| split(&String::from_utf8_lossy(list))))
            .unwrap_or_default()
    }

    /// The addresses of the regions for which `is_wanted` holds.
    pub(crate) fn addresses_of(&self, is_wanted: impl Fn(RegionId) -> bool) -> Vec<String> {
        let (regions, mut all) = (self.with_regions(Regions::reports).unwrap_or_default(), Vec::new());
        for region in regions.into_iter().filter(|region| is_wanted(region.id)) {
            for addr in
                [self.hint(region.id), region.addresses].into_iter().flat_map(|list| self.usable(list))
            {
                all.extend((!all.contains(&addr)).then_some(addr));
            }
        }
        all
    }

    /// Stores where a region is reached.
    pub(crate) async fn set_hint(&self, region: RegionId, addresses: &[String]) -> bool {
        let (name, list) = (self.hint_name(region), addresses.join(" "));
        Call::write(&self.replica, 0, &[b"\0directory.set", name.as_bytes(), list.as_bytes()])
            .answer()
            .await
            .is_ok()
    }

    /// Stores the addresses that a caller names, if its changesets do not arrive. Removes the hint once they
    /// name the same addresses. The region calls again after a failure.
    pub(crate) async fn learn_addresses(&self, region: RegionId, addresses: &[String]) {
        let reports = self.with_regions(Regions::reports).unwrap_or_default();
        let Some(known) = reports.into_iter().find(|report| report.id == region) else { return };
        let (name, hint) = (self.hint_name(region), self.hint(region));
        if !hint.is_empty() && hint == known.addresses {
            drop(Call::write(&self.replica, 0, &[b"\0directory.remove", name.as_bytes()]).answer().await);
        } else if known.link.state != LinkState::Direct
            && ![&[], &hint[..], &known.addresses].contains(&addresses)
        {
            self.set_hint(region, addresses).await;
        }
    }
}
