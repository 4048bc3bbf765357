//! Which changesets a merge state has applied, and what follows from that: the fold point, and what all
//! regions have seen.

use std::collections::BTreeMap;

use quorate_data::level::{behaviour, is_known};
use quorate_inject::{Bug, is_injected};
use serde::{Deserialize, Serialize};

use super::changeset::{Changeset, Header, Vector, number_in};
use super::effect::Origin;
use super::table::{RegionId, Table};

/// A region is detached only if it lags by more than this.
pub(super) const LAG_MAX_MS: u64 = 2000;
/// An idle region closes a changeset every second. A longer interval than this is a pause.
const PAUSE_MS: u64 = 1200;
/// This many pauses of each region are remembered. Those below `LONG_PAUSE_MS` go first.
const PAUSES_MAX: usize = 64;
const LONG_PAUSE_MS: u64 = 10_000;

/// Whether the fold point waits for a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Presence {
    /// It does.
    Attached,
    /// It has gone on without the region, whose further changesets need a rebuild.
    Detached,
    /// The region is no member, and all its valid changesets are applied.
    Gone,
}

/// What is applied of one region, which may be this one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Peer {
    pub(crate) name: String,
    pub(crate) presence: Presence,
    /// Its last whole changeset. Before the first, this has the number 0 and describes the moment at which it
    /// was added.
    pub(crate) last: Header,
    /// The number and checksum of its last changeset or part.
    pub(crate) received: (u64, u64),
    /// From cluster version 8 on. A snapshot has them in an item of their own.
    #[serde(skip)]
    pub(crate) pauses: Vec<Pause>,
}

/// The first changeset after a time without any. A rollback leaves such a pause, which covers the changesets
/// that it has lost (R206).
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Pause {
    pub(crate) number: u64,
    closed_ms: u64,
    length_ms: u64,
}

impl Peer {
    /// Whether a changeset with this number and closing time belongs to another history of the region.
    /// Closing times never decrease.
    pub(crate) fn contradicts(&self, (number, closed_ms): (u64, u64)) -> bool {
        let pauses = self.pauses.iter().filter(|_| !is_injected(Bug::PausesIgnored));
        let ends = |pause: &Pause| {
            [(pause.number - 1, pause.closed_ms - pause.length_ms), (pause.number, pause.closed_ms)]
        };
        let mut known = pauses.flat_map(ends).chain([(self.last.number, self.last.closed_ms)]);
        number.min(self.last.number) > 0
            && known.any(|(at, ms)| at <= number && ms > closed_ms || at >= number && ms < closed_ms)
    }

    /// Called with the header of the next whole changeset.
    fn note_pause(&mut self, next: &Header) {
        let length_ms = next.closed_ms.saturating_sub(self.last.closed_ms);
        if length_ms > PAUSE_MS {
            if self.pauses.len() >= PAUSES_MAX {
                self.pauses.remove(
                    self.pauses.iter().position(|pause| pause.length_ms < LONG_PAUSE_MS).unwrap_or(0),
                );
            }
            let (number, closed_ms) = (self.last.number + 1, next.closed_ms);
            self.pauses.push(Pause { number, closed_ms, length_ms });
        }
    }
}

/// The applied changesets of all regions that are or were members.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) table: Table,
    pub(crate) peers: BTreeMap<RegionId, Peer>,
    /// The fold point: every effect of an attached region with an earlier time is applied.
    pub(crate) point_ms: u64,
    /// Every effect from the fold point on has seen these changesets (R170).
    pub(crate) stable: Vector,
    /// The next value of `stable`, which holds once the fold point has passed this time.
    candidate: (u64, Vector),
    /// When the rebuild last replaced this state. Any key may have expired before that.
    pub(crate) replaced_ms: u64,
}

impl Progress {
    /// The whole changesets that are applied.
    pub(crate) fn applied(&self) -> Vector {
        self.peers.iter().map(|(region, peer)| (*region, peer.last.number)).collect()
    }

    pub(crate) fn number_of(&self, region: RegionId) -> u64 {
        self.peers.get(&region).map_or(0, |peer| peer.last.number)
    }

    /// The last changeset of a region that any other one is known to have applied.
    pub(crate) fn seen_by_any(&self, region: RegionId) -> u64 {
        let others = self.peers.iter().filter(|(other, _)| **other != region);
        others.map(|(_, peer)| number_in(&peer.last.seen, region)).max().unwrap_or(0)
    }

    /// Whether a key that was created after the checkpoint may outlive its deletion in another region. Such a
    /// region lacks the deletion, and shares a later changeset than the checkpoint's with the deleting
    /// region.
    pub(crate) fn may_outlive(&self, deletion: &Origin, checkpoint: &Self) -> bool {
        let of_deleter = |region| {
            if region == deletion.region { deletion.number } else { number_in(&deletion.seen, region) }
        };
        self.attached().any(|(other, last)| {
            let of_other = |region| if region == other { last.number } else { number_in(&last.seen, region) };
            of_other(deletion.region) < deletion.number
                && self
                    .peers
                    .keys()
                    .any(|region| of_other(*region).min(of_deleter(*region)) > checkpoint.number_of(*region))
        })
    }

    pub(crate) fn is(&self, region: RegionId, presence: Presence) -> bool {
        self.peers.get(&region).is_some_and(|peer| peer.presence == presence)
    }

    /// Whether a changeset directly follows the last one of its region.
    pub(crate) fn is_next(&self, header: &Header) -> bool {
        let peer = self.peers.get(&header.region).filter(|peer| peer.presence != Presence::Gone);
        peer.is_some_and(|peer| (peer.received.0 + 1, peer.received.1) == (header.number, header.previous))
    }

    /// Whether all changesets are applied that the writes of this one had seen.
    pub(crate) fn has_causes_of(&self, header: &Header) -> bool {
        header.seen.iter().all(|(region, number)| self.number_of(*region) >= *number)
    }

    /// Records that the next changeset of a region is applied.
    pub(crate) fn receive(&mut self, changeset: &Changeset) {
        let Some(peer) = self.peers.get_mut(&changeset.region()) else { return };
        peer.received = (changeset.number(), changeset.checksum());
        if !changeset.header.is_partial {
            if is_known(changeset.level()) && behaviour(changeset.level()).follows_merge_rules {
                peer.note_pause(&changeset.header);
            }
            peer.last.clone_from(&changeset.header);
        }
    }

    /// Learns the members of a table that came with this changeset, and follows the table if it is newer.
    /// Returns whether it is.
    ///
    /// A new member starts from a copy that contains the changeset, so its effects are later and have seen
    /// it.
    pub(crate) fn learn(&mut self, table: &Table, carrier: &Header) -> bool {
        for member in &table.members {
            self.peers.entry(member.id).or_insert_with(|| {
                let mut seen = carrier.seen.clone();
                seen.insert(carrier.region, carrier.number);
                let (addresses, closed_ms) = (member.addresses.clone(), carrier.closed_ms);
                let last = Header { region: member.id, closed_ms, seen, addresses, ..Header::default() };
                Peer {
                    name: member.name.clone(),
                    presence: Presence::Attached,
                    last,
                    received: (0, member.cluster),
                    pauses: Vec::new(),
                }
            });
        }
        let is_newer = table.id > self.table.id;
        if is_newer {
            self.table = table.clone();
        }
        is_newer
    }

    /// The members other than `me` that have not confirmed the table.
    pub(crate) fn unconfirmed(&self, me: RegionId) -> impl Iterator<Item = RegionId> {
        let has_confirmed =
            |id: &RegionId| self.peers.get(id).is_some_and(|peer| peer.last.table >= self.table.id);
        self.table.members.iter().map(|member| member.id).filter(move |id| *id != me && !has_confirmed(id))
    }

    /// Whether all members follow the table, and all their writes under earlier tables are applied.
    pub(crate) fn is_settled(&self, me: RegionId) -> bool {
        self.unconfirmed(me).next().is_none()
    }

    fn attached(&self) -> impl Iterator<Item = (RegionId, &Header)> + Clone {
        let attached = self.peers.iter().filter(|(_, peer)| peer.presence == Presence::Attached);
        attached.map(|(region, peer)| (*region, &peer.last))
    }

    /// Advances the fold point and the stable vector.
    pub(crate) fn advance(&mut self, me: RegionId) {
        self.end_removed_regions(me);
        let closings = self.attached().map(|(_, last)| last.closed_ms);
        let (Some(first_ms), Some(last_ms)) = (closings.clone().min(), closings.max()) else { return };
        self.point_ms = self.point_ms.max(first_ms);
        if self.point_ms > self.candidate.0 {
            let seen_by_all = |(region, peer): (&RegionId, &Peer)| {
                let others = self.attached().filter(|(other, _)| other != region);
                (
                    *region,
                    others.map(|(_, last)| number_in(&last.seen, *region)).fold(peer.last.number, u64::min),
                )
            };
            let next = (last_ms, self.peers.iter().map(seen_by_all).collect());
            self.stable = std::mem::replace(&mut self.candidate, next).1;
        }
        if is_injected(Bug::MarksDroppedEarly) {
            self.stable = self.applied();
        }
    }

    /// A removed region's last changeset is the last one that any member had seen when it confirmed the
    /// removal (R158).
    fn end_removed_regions(&mut self, me: RegionId) {
        let members = || self.table.members.iter().filter_map(|member| self.peers.get(&member.id));
        // In a rebuild, this region's own changesets arrive like those of others.
        if self.table.member(me).is_none() || members().any(|peer| peer.last.table < self.table.id) {
            return;
        }
        let is_over = |(region, peer): &(&RegionId, &Peer)| {
            self.table.member(**region).is_none()
                && peer.presence != Presence::Gone
                && members().all(|member| number_in(&member.last.seen, **region) <= peer.last.number)
        };
        for region in Vec::from_iter(self.peers.iter().filter(is_over).map(|(region, _)| *region)) {
            self.set_presence(region, Presence::Gone);
        }
    }

    pub(crate) fn set_presence(&mut self, region: RegionId, presence: Presence) {
        self.peers.entry(region).and_modify(|peer| peer.presence = presence);
    }

    /// The attached regions that hold the fold point far back, furthest first.
    pub(crate) fn laggards(&self) -> Vec<RegionId> {
        let newest_ms = self.attached().map(|(_, last)| last.closed_ms).max().unwrap_or(0);
        let mut laggards =
            Vec::from_iter(self.attached().filter(|(_, last)| last.closed_ms + LAG_MAX_MS < newest_ms));
        laggards.sort_by_key(|(_, last)| last.closed_ms);
        laggards.into_iter().map(|(region, _)| region).collect()
    }

    /// Whether changesets of a removed region may still arrive.
    pub(crate) fn has_leaving(&self) -> bool {
        self.peers
            .iter()
            .any(|(region, peer)| peer.presence != Presence::Gone && self.table.member(*region).is_none())
    }

    pub(crate) fn has_detached(&self) -> bool {
        self.peers.values().any(|peer| peer.presence == Presence::Detached)
    }
}
