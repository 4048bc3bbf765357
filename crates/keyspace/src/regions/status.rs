//! What operators and the node see of the region state.

use quorate_inject::inject;

use crate::state::regions::changeset::number_in;
use crate::state::regions::conflicts::Reason;
use crate::state::regions::progress::{Peer, Presence};
use crate::state::regions::table::{RegionId, RegionSet};
use crate::state::regions::{Link, LinkState, NEXT_VOID_UNKNOWN, Phase, Regions};

/// A member, or a removed region whose last changesets are not agreed on yet.
#[derive(Clone, Debug)]
pub struct RegionReport {
    /// Its ID.
    pub id: RegionId,
    /// Its name.
    pub name: String,
    /// `primary`, `writer` or `removed`.
    pub role: &'static str,
    /// Its client addresses.
    pub addresses: Vec<String>,
    /// Whether a changeset of it has arrived.
    pub has_started: bool,
    /// Whether its next changesets need a rebuild.
    pub is_detached: bool,
    /// All its writes before this time of its clock are applied here.
    pub closed_ms: u64,
    /// The last changeset of this region that it is known to have applied.
    pub confirmed: u64,
    /// How its changesets arrive.
    pub link: Link,
    /// How many of its writes have lost.
    pub conflicts: u64,
}

/// How much a region has of the changesets of one region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The number and the checksum of the last changeset or part that the live state has.
    pub received: (u64, u64),
    /// The number and the closing time of the last whole changeset, which may be in a rebuild.
    pub closed: (u64, u64),
}

impl Regions {
    /// This region.
    #[must_use]
    pub fn me(&self) -> RegionId {
        self.core.me
    }

    /// Tells this group of regions from others.
    #[must_use]
    pub fn group(&self) -> u64 {
        self.core.group
    }

    /// Identifies this membership: the group, and this region.
    #[must_use]
    pub fn identity(&self) -> (u64, RegionId) {
        (self.core.group, self.core.me)
    }

    /// What the live state and the rebuild have of a region.
    fn peers_of(&self, region: RegionId) -> impl Iterator<Item = &Peer> {
        let rebuild = self.rebuild.iter().filter(move |_| !self.live.progress.is(region, Presence::Gone));
        rebuild.chain([&self.live]).filter_map(move |state| state.progress.peers.get(&region))
    }

    /// The position of each region that is or was a member.
    pub fn positions(&self) -> impl Iterator<Item = (RegionId, Position)> {
        self.live.progress.peers.iter().map(|(region, peer)| {
            let closed = self.peers_of(*region).map(|peer| (peer.last.number, peer.last.closed_ms)).max();
            (*region, Position { received: peer.received, closed: closed.unwrap_or_default() })
        })
    }

    /// Whether a position is known to belong to another history of a region than the one that this region has
    /// (R206).
    #[must_use]
    pub fn has_other_history(&self, region: RegionId, position: Position) -> bool {
        self.peers_of(region).any(|peer| peer.contradicts(position.closed))
    }

    /// Whether one of these changesets of a region is known to follow a pause, as the first one after a
    /// rollback does.
    #[must_use]
    pub fn has_paused(&self, region: RegionId, numbers: std::ops::RangeInclusive<u64>) -> bool {
        self.peers_of(region).flat_map(|peer| &peer.pauses).any(|pause| numbers.contains(&pause.number))
    }

    /// Whether [`Self::has_other_history`] can recognize a rollback after its changesets are dropped.
    #[must_use]
    pub fn records_pauses(&self) -> bool {
        self.follows_merge_rules
    }

    /// The number of conflicts so far.
    #[must_use]
    pub fn conflict_total(&self) -> u64 {
        self.conflicts.totals.count
    }

    /// The members that the leader asks before it evicts a shared key.
    pub fn asked_members(&self) -> impl Iterator<Item = RegionId> {
        let members = self.live.progress.table.members.iter().map(|member| member.id);
        members
            .filter(|region| *region != self.core.me && self.applied_of(*region) > 0 && !self.is_cut(*region))
    }

    /// Whether the leader cannot ask a member.
    fn is_cut(&self, region: RegionId) -> bool {
        let state = self.core.links.get(&region).map(|link| link.state);
        matches!(state, Some(LinkState::Down | LinkState::Relayed | LinkState::Diverged))
            && self.is_member(region)
            && self.applied_of(region) > 0
    }

    /// The regions, in the order in which they have joined.
    #[must_use]
    pub fn reports(&self) -> Vec<RegionReport> {
        let progress = &self.live.progress;
        let unknown_to_clients = self
            .rebuild
            .iter()
            .flat_map(|rebuild| &rebuild.progress.peers)
            .filter(|(id, _)| !progress.peers.contains_key(id));
        let peers = progress
            .peers
            .iter()
            .chain(unknown_to_clients)
            .filter(|(_, peer)| peer.presence != Presence::Gone);
        peers.map(|(&id, peer)| self.report(id, peer)).collect()
    }

    fn report(&self, id: RegionId, peer: &Peer) -> RegionReport {
        let me = self.core.me;
        let progress = &self.live.progress;

        RegionReport {
            id,
            name: peer.name.clone(),
            role: match progress.table.member(id) {
                _ if id == me && !self.placement.is_active() => "removed",
                None => "removed",
                Some(_) if id == progress.table.primary => "primary",
                Some(_) => "writer",
            },
            addresses: peer.last.addresses.clone(),
            has_started: peer.last.number > 0,
            is_detached: peer.presence == Presence::Detached,
            closed_ms: peer.last.closed_ms,
            confirmed: if id == me { peer.last.number } else { number_in(&peer.last.seen, me) },
            link: self.core.links.get(&id).copied().unwrap_or_default(),
            conflicts: Reason::ALL
                .iter()
                .filter_map(|reason| self.conflicts.totals.by_cause.get(&(id, *reason)))
                .sum(),
        }
    }

    /// The prefixes with the names of their writers, sorted by prefix.
    #[must_use]
    pub fn writers(&self) -> Vec<(Vec<u8>, Vec<String>)> {
        let table = &self.live.progress.table;
        let names = |writers: RegionSet| {
            table
                .members
                .iter()
                .filter(|member| writers.contains(member.id))
                .map(|member| member.name.clone())
                .collect()
        };
        let mut all =
            Vec::from_iter(table.rules.0.iter().map(|(prefix, regions)| (prefix.clone(), names(*regions))));
        all.sort();
        all
    }

    /// A member that has not confirmed the table yet, if there is one.
    #[must_use]
    pub fn unconfirmed(&self) -> Option<&str> {
        let progress = &self.live.progress;
        progress.unconfirmed(self.core.me).next().map(|region| &*progress.peers[&region].name)
    }

    /// The number of the changeset that will contain all writes so far.
    #[must_use]
    pub fn changeset_of_writes(&self) -> u64 {
        let is_open = !self.core.open.is_empty() || self.core.has_config_changed;
        if is_open { self.live.progress.number_of(self.core.me) + 1 } else { self.core.last_written }
    }

    /// The last changeset of a region that clients see.
    #[must_use]
    pub fn applied_of(&self, region: RegionId) -> u64 {
        self.live.progress.number_of(region)
    }

    /// The last valid changeset of a removed region, once all members agree on it.
    #[must_use]
    pub fn last_of_removed(&self, region: RegionId) -> Option<u64> {
        let progress = &self.live.progress;
        progress.is(region, Presence::Gone).then(|| progress.number_of(region))
    }

    /// The regions that are known here, each with its last changeset.
    #[must_use]
    pub fn applied(&self) -> std::collections::BTreeMap<RegionId, u64> {
        self.live.progress.applied().into_iter().collect()
    }

    /// In a removed region: the next changeset whose writes must be listed as void.
    #[must_use]
    pub fn next_void(&self) -> Option<u64> {
        let Phase::Removed { next_void } = self.core.phase else { return None };
        (next_void <= self.live.progress.number_of(self.core.me)).then_some(next_void)
    }

    /// Whether this region takes part in exchanges: it has its first copy, and has not learned that it was
    /// removed.
    #[must_use]
    pub fn exchanges(&self) -> bool {
        matches!(self.core.phase, Phase::Active)
    }

    /// Whether this region knows that it is no member any more.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        matches!(self.core.phase, Phase::Removed { .. })
    }

    /// Whether this region has ended its membership by itself, and does not know yet which of its changesets
    /// the others have.
    #[must_use]
    pub fn has_forked(&self) -> bool {
        matches!(self.core.phase, Phase::Removed { next_void: NEXT_VOID_UNKNOWN })
    }

    /// Whether a rebuild is in progress.
    #[must_use]
    pub fn is_rebuilding(&self) -> bool {
        self.rebuild.is_some() || self.is_installing()
    }

    /// Whether a finished rebuild has keys that only commands which name them see with their merged values.
    #[must_use]
    pub fn is_installing(&self) -> bool {
        self.installing.is_some()
    }

    /// Whether the leader cannot ask some member, or has not merged its writes.
    #[must_use]
    pub fn is_partitioned(&self) -> bool {
        inject!(EvictsWithoutAsking => return false);
        self.checkpoint.is_some() || self.core.links.keys().any(|region| self.is_cut(*region))
    }

    /// Whether the writes of another member arrive several seconds late. Its changesets then take memory for
    /// a while.
    #[must_use]
    pub fn is_catching_up(&self) -> bool {
        const LAG_MS: u64 = 3000;
        let peers = &self.live.progress.peers;
        let own_ms = peers.get(&self.core.me).map_or(0, |own| own.last.closed_ms);
        peers.iter().any(|(region, peer)| {
            self.is_member(*region) && peer.last.number > 0 && peer.last.closed_ms + LAG_MS < own_ms
        })
    }

    /// The name of a region that is or was a member.
    #[must_use]
    pub fn name_of(&self, region: RegionId) -> String {
        self.live.progress.peers.get(&region).map(|peer| peer.name.clone()).unwrap_or_default()
    }

    /// Whether the table has a region.
    #[must_use]
    pub fn is_member(&self, region: RegionId) -> bool {
        self.live.progress.table.member(region).is_some()
    }

    /// Whether a region was a member, and is none now.
    #[must_use]
    pub fn was_removed(&self, region: RegionId) -> bool {
        self.live.progress.peers.contains_key(&region) && !self.is_member(region)
    }

    /// The regions that were removed in the last 30 days and whose names no member has, each with its last
    /// addresses.
    #[must_use]
    pub fn former_members(&self) -> Vec<(RegionId, String, Vec<String>)> {
        const REMEMBERED_MS: u64 = 30 * 86_400_000;
        let progress = &self.live.progress;
        let all = progress.peers.iter().filter(|(_, peer)| {
            peer.last.closed_ms + REMEMBERED_MS > progress.point_ms
                && progress.table.members.iter().all(|member| member.name != peer.name)
        });
        all.map(|(region, peer)| (*region, peer.name.clone(), peer.last.addresses.clone())).collect()
    }

    /// The number and the checksum of the last changeset or part of a region that the live state has.
    #[must_use]
    pub fn received_of(&self, region: RegionId) -> (u64, u64) {
        self.live.progress.peers.get(&region).map_or((0, 0), |peer| peer.received)
    }

    /// The last changeset of `region` that `member` is known to have applied.
    #[must_use]
    pub fn seen_by(&self, member: RegionId, region: RegionId) -> u64 {
        let last = self.live.progress.peers.get(&member).map(|peer| &peer.last);
        last.map_or(0, |last| if member == region { last.number } else { number_in(&last.seen, region) })
    }

    /// The number of keys that are not at rest, including those in a checkpoint.
    #[must_use]
    pub fn unsettled_keys(&self) -> usize {
        self.checkpoint
            .iter()
            .chain(&self.rebuild)
            .chain([&self.live])
            .map(|state| state.keys.len())
            .max()
            .unwrap_or(0)
    }

    /// The number of conflicts so far with this reason.
    #[must_use]
    pub fn conflict_count(&self, reason: Reason) -> u64 {
        self.conflicts
            .totals
            .by_cause
            .iter()
            .filter(|((_, other), _)| *other == reason)
            .map(|(_, count)| count)
            .sum()
    }
}
