//! Peer discovery: lets members find each other after all their addresses have changed.
//!
//! A member that restarts at a new address reports it to the leader, which updates the membership. That fails
//! if all members move at once. So a node without a leader probes the addresses that its operator gave it,
//! and the addresses that those nodes report. It recognizes members by their incarnation. One correct address
//! per node is enough, as long as the nodes form a connected graph. Nodes that have a leader, and the leader
//! itself, probe any node that calls from an unknown address, because that node could not learn of the leader
//! otherwise.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_env::{Instant, clock};

use super::consensus::Consensus;

/// The interval between rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// A node counts as leaderless if no linearizable read has completed for this long.
const LEADERLESS_AFTER: Duration = Duration::from_secs(1);
/// After this long without a leader, a node without address hints logs how to supply them.
const WARN_AFTER: Duration = Duration::from_secs(10);

impl Consensus {
    /// Searches for the other members whenever no leader responds or a member calls from an unknown address.
    /// Runs until the node stops. `own` is this node's bus address.
    pub async fn discover_peers(self, own: String, hints: Vec<String>) {
        let mut leader_seen = Instant::now();
        let mut has_warned = false;
        loop {
            clock::tick(ROUND_INTERVAL).await;
            // A node whose log was emptied knows no members, but must report its address too.
            if self.view().members.len() == 1 {
                continue;
            }

            let has_leader = self.read_age().is_some_and(|age| age < LEADERLESS_AFTER);
            if has_leader {
                leader_seen = Instant::now();
                has_warned = false;
                if self.peers.has_reported_addrs() {
                    self.probe_addresses(&own, &hints).await;
                    self.peers.clear_reported_addrs();
                }
                continue;
            }

            let is_member_missing = self.probe_addresses(&own, &hints).await;
            if is_member_missing && hints.is_empty() && !has_warned && leader_seen.elapsed() > WARN_AFTER {
                has_warned = true;
                tracing::warn!(
                    "no leader answers, and other members are not where they were. If their addresses have \
                     changed, start this node again with --join and the new address of one of them"
                );
            }
        }
    }

    /// Identifies the node at every candidate address. Returns true if a member is still missing.
    async fn probe_addresses(&self, own: &str, hints: &[String]) -> bool {
        let found = self.addresses_by_incarnation(own, hints).await;

        let me = self.identity.node_id();
        let mut is_member_missing = false;
        for (id, member) in self.view().members.iter().filter(|(id, _)| **id != me) {
            let Some(addresses) = found.get(&member.incarnation) else {
                is_member_missing = true;
                continue;
            };
            // Prefer the address in the membership. A node that also responds at another address is a copy.
            let address = addresses.iter().find(|address| **address == member.bus).unwrap_or(&addresses[0]);
            self.peers.set_discovered_addr(*id, address);
        }
        is_member_missing
    }

    /// Calls all candidate addresses, and groups those that respond by the incarnation of the node there.
    async fn addresses_by_incarnation(&self, own: &str, hints: &[String]) -> BTreeMap<u64, Vec<String>> {
        let mut candidates = self.peers.candidate_addrs();
        candidates.extend(hints.iter().cloned());
        candidates.remove(own);

        let ask = |addr: String| async move {
            let there = self.peers.exchange_addrs(&addr, own).await.ok()?;
            Some((addr, there.incarnation))
        };
        let answers = futures_util::future::join_all(candidates.into_iter().map(ask)).await;

        let mut found = BTreeMap::<u64, Vec<String>>::new();
        for (addr, incarnation) in answers.into_iter().flatten() {
            found.entry(incarnation).or_default().push(addr);
        }
        found
    }
}
